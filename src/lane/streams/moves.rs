//! Brings the leaderships to an engine that can lead.
//!
//! The leader of shard 0 passes that shard to a peer whose engine is eligible, if
//! - its own engine is not eligible, or is saving while the peer's engine is not,
//! - its own engine does not lead, and one of its lanes is impaired,
//! - its own engine leads, and has lagged for long while the peer's engine keeps up,
//! - the peer's engine has requested the lead, or
//! - its own engine is eligible, but has not begun to lead within its patience.
//!
//! All other streams follow shard 0. Without an eligible engine nothing moves. The pauses double while moves bring no
//! leading engine.

use crate::lane::context::Context;
use crate::lane::events::EngineEvent;
use crate::lane::shard::Shard;
use crate::lane::{Observer, Platform};
use crate::raft::succession::HandoverReason;
use crate::raft::{Raft, Role};
use crate::types::NodeId;
use crate::wire::engine::EngineState;

/// Election timeouts without a leader of shard 0 after which a node gives its streams away, and tries the next voter.
const GUESS_TIMEOUTS: u32 = 8;

impl Shard {
    /// As leader of shard 0, transfers it to a peer whose engine should lead instead.
    pub(super) fn pass_lead_if_better<P: Platform>(&mut self, cx: &mut Context<P>) {
        if self.raft.role() != Role::Leader {
            if self.raft.leader().is_some_and(|leader| cx.engines.note_of(leader).state == EngineState::Leading) {
                cx.engines.moves.forget_attempts();
            }
            return;
        }
        let own = cx.own_note();
        if own.state == EngineState::Leading {
            cx.engines.moves.led_at = cx.now;
            if !own.is_crawling && !cx.engines.notes.iter().any(|peer| peer.note.wants_lead) {
                return cx.engines.moves.forget_attempts();
            }
        }
        let is_free = self.raft.transfer_target().is_none() && !cx.drain.is_requested();
        if !is_free || cx.now < cx.engines.moves.next_at {
            return;
        }
        if !cx.engines.notes.iter().any(|peer| peer.note.is_eligible()) {
            return;
        }
        // A resting shard does not know when it has heard its followers.
        self.wake(cx);
        let moves = cx.engines.moves;
        let patience = cx.engines.lease.map(|lease| lease.terms.patience).unwrap_or_default();
        let is_overdue = cx.now.since(moves.led_at) >= patience.saturating_mul(moves.factor());
        let reason = match own.state {
            EngineState::Leading if own.is_crawling => HandoverReason::EngineCrawls,
            EngineState::Leading => HandoverReason::EngineRequests,
            _ => HandoverReason::NoLeadingEngine { is_overdue },
        };
        let Some(to) = self.hand_over(cx, reason, moves.made as usize) else { return };
        let moves = &mut cx.engines.moves;
        moves.next_at = cx.now.plus(moves.factor() * cx.options.election_timeout);
        moves.made = moves.made.saturating_add(1);
        let state = if own.is_crawling { EngineState::Behind } else { own.state };
        cx.observer.engine_event(EngineEvent::LeadPassed(to, state));
    }

    /// As leader of a stream, transfers it to the node that leads shard 0.
    pub(super) fn follow_home<P: Platform>(&mut self, cx: &mut Context<P>, home: NodeId) {
        let is_registered = cx.streams.as_ref().is_some_and(|streams| streams.table.floor(self.id).is_some());
        if self.raft.role() != Role::Leader || !is_registered {
            return;
        }
        self.wake(cx);
        let is_due = self.duties.may_follow(cx.now) && self.raft.transfer_target().is_none();
        if is_due && !cx.drain.is_requested() && self.hand_over(cx, HandoverReason::Following(home), 0).is_some() {
            self.duties.note_followed(cx.now, &cx.options);
        }
    }
}

/// Returns each other voter in turn, once shard 0 has had no known leader for long. Only this lane's link may be
/// cut, and no engine can lead while the node's other lanes keep their streams.
pub(super) fn guess_home<P: Platform>(registry: &Raft, cx: &mut Context<P>) -> Option<NodeId> {
    let since = &mut cx.engines.leaderless_since;
    *since = registry.leader().is_none().then(|| since.unwrap_or(cx.now));
    let periods = cx.now.since((*since)?).as_nanos() / (GUESS_TIMEOUTS * cx.options.election_timeout).as_nanos();
    let others = || registry.members().voters.iter().filter(|voter| *voter != cx.options.node);
    others().nth((periods as usize).checked_sub(1)?.checked_rem(others().count())?)
}
