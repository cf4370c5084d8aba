//! The only place where a lane begins a transfer. It collects the facts for the [choice](crate::raft::succession).

use super::Shard;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::raft::Input;
use crate::raft::succession::{Contender, EngineRank, HandoverReason, successors};
use crate::types::NodeId;
use crate::wire::engine::EngineNote;

impl Shard {
    /// As leader, transfers the shard to its successor, if it has one. `attempts` counts the attempts that have failed.
    #[cold]
    pub(crate) fn hand_over<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        reason: HandoverReason,
        attempts: usize,
    ) -> Option<NodeId> {
        let to = self.successor(cx, reason, attempts)?;
        self.step(cx, Input::Transfer { to }, &[]);
        Some(to)
    }

    /// As leader, returns the node that [`Shard::hand_over`] would choose.
    pub(crate) fn successor<P: Platform>(
        &self,
        cx: &Context<P>,
        reason: HandoverReason,
        attempts: usize,
    ) -> Option<NodeId> {
        let own = Contender { fitness: self.raft.fitness(), ..Contender::sound(cx.options.node) };
        let followers = self.raft.contenders(cx.now).map(|follower| self.complete(cx, follower));
        let found = successors(reason, &self.complete(cx, own), followers);
        // A node can send acknowledgements and still not receive, so the next attempt asks another node.
        found.get(attempts % found.len().max(1)).map(|next| next.node)
    }

    /// Adds the facts that the protocol does not know.
    fn complete<P: Platform>(&self, cx: &Context<P>, mut voter: Contender) -> Contender {
        let node = voter.node;
        voter.is_behind = self.followers_behind().any(|behind| behind == node);
        let Some(hints) = cx.engine_hints(self.id) else { return voter };
        if cx.engines.has_takeover {
            let mut note = if node == cx.options.node { cx.own_note() } else { cx.engines.note_of(node) };
            // An engine that has just caught up leads sooner than any successor.
            note.has_lagged &= node != cx.options.node;
            voter.engine = rank_of(&note);
            voter.has_impaired_lane = note.has_impaired_lane;
        } else {
            voter.engine = if hints.eligible().contains(node) { EngineRank::Ready } else { EngineRank::Unable };
            voter.has_impaired_lane = hints.impaired().contains(node);
        }
        voter
    }
}

fn rank_of(note: &EngineNote) -> EngineRank {
    match note {
        _ if !note.is_eligible() => EngineRank::Unable,
        EngineNote { is_saving: true, .. } => EngineRank::Saving,
        EngineNote { wants_lead: true, .. } => EngineRank::Requesting,
        EngineNote { has_lagged: true, .. } => EngineRank::Unsteady,
        _ => EngineRank::Ready,
    }
}
