//! The only place where a lane begins a transfer. It collects the facts for the [choice](crate::raft::succession).

use super::Shard;
use super::duties::{Retreat, is_full};
use crate::lane::context::Context;
use crate::lane::events::Impairment;
use crate::lane::{Observer, Platform};
use crate::raft::succession::{Contender, EngineRank, HandoverReason, successors};
use crate::raft::{Input, Role};
use crate::types::{Index, NodeId, NodeSet, ShardId};
use crate::wire::client::{BusyReason, Outcome};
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
        let behind: NodeSet = self.commit_samples.followers_behind(&self.raft).collect();
        let complete =
            |voter: Contender| with_engine(Contender { is_behind: behind.contains(voter.node), ..voter }, self.id, cx);
        let found = successors(reason, &complete(own), self.raft.contenders(cx.now).map(complete));
        // A node can send acknowledgements and still not receive, so the next attempt asks another node.
        found.get(attempts % found.len().max(1)).map(|next| next.node)
    }

    /// Begins a transfer that a client has requested.
    pub(crate) fn transfer<P: Platform>(&mut self, cx: &mut Context<P>, to: NodeId) -> Outcome {
        if self.raft.role() != Role::Leader {
            return Outcome::NotLeader { leader: self.raft.leader() };
        }
        if !self.raft.members().voters.contains(to) {
            return Outcome::Invalid;
        }
        if to != cx.options.node && self.hand_over(cx, HandoverReason::Requested(to), 0).is_none() {
            return Outcome::Busy(BusyReason::Target);
        }
        Outcome::Accepted
    }

    /// Transfers leadership to a node that can serve, or steps down, if that is due. Returns whether it did either.
    pub(crate) fn transfer_leadership<P: Platform>(&mut self, cx: &mut Context<P>, why: Impairment) -> bool {
        match self.duties.due_retreat(why, self.id, &self.raft, cx) {
            None => return false,
            Some(Retreat::StepDown) => {
                cx.observer.leadership_released(self.id, None, why);
                self.step(cx, Input::StepDown, &[]);
            }
            Some(Retreat::HandOver(reason, attempts)) => {
                let Some(to) = self.hand_over(cx, reason, attempts) else { return false };
                self.duties.note_retreat(why, cx.now, &cx.options);
                cx.observer.leadership_released(self.id, Some(to), why);
            }
        }
        true
    }

    /// Returns the answer to a submit for which the log has no room. [`Outcome::NotLeader`] if another node has room:
    /// it leads soon, and the client retries until then. [`Outcome::LogFull`] if no node has room.
    pub(crate) fn reject_log_full<P: Platform>(&mut self, cx: &mut Context<P>, len_bytes: usize) -> Outcome {
        cx.admission.shortage = Some((len_bytes, cx.now));
        // A fit successor promises only what this log has, too. It would reject the record, and pass leadership back.
        if !is_full(&cx.log) {
            return Outcome::LogFull;
        }
        // An immediate transfer saves the client an error.
        self.transfer_leadership(cx, Impairment::LogFull);
        let leader = self.raft.transfer_target();
        let has_successor = leader.is_some() || self.successor(cx, HandoverReason::LogFull(Index::ZERO), 0).is_some();
        if has_successor { Outcome::NotLeader { leader } } else { Outcome::LogFull }
    }
}

/// Adds the facts about a voter's engine.
fn with_engine<P: Platform>(mut voter: Contender, shard: ShardId, cx: &Context<P>) -> Contender {
    let node = voter.node;
    let Some(hints) = cx.engine_hints(shard) else { return voter };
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

fn rank_of(note: &EngineNote) -> EngineRank {
    match note {
        _ if !note.is_eligible() => EngineRank::Unable,
        EngineNote { is_saving: true, .. } => EngineRank::Saving,
        EngineNote { wants_lead: true, .. } => EngineRank::Requesting,
        EngineNote { has_lagged: true, .. } => EngineRank::Unsteady,
        _ => EngineRank::Ready,
    }
}
