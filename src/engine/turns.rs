//! Decides when an engine whose `save` blocks may save a checkpoint that its log needs.
//!
//! Followers save one after the other, so that another follower can take over meanwhile. The leader's node fetches a
//! follower's checkpoint. The leader saves only if that does not happen. The engines know each other's plans from their
//! leases, a moment late. If two of them save at once, only time is lost.

use core::time::Duration;

use super::ledger::Ledger;
use super::options::LeadershipOptions;
use crate::limits::CHECKPOINT_OVERDUE_PERMILLE;
use crate::types::{NodeId, Stamp, Time};

/// From this part of its log on, in thousandths, a follower does not wait for its turn.
const OUT_OF_TURN_PERMILLE: u16 = 600;

/// Renewals of the leases after which all engines know that an engine waits for its turn.
pub(super) const NOTICE_RENEWALS: u32 = 3;

/// An engine's place among the engines that save.
#[derive(Debug)]
pub(crate) struct SaveTurns {
    node: NodeId,
    notice: Duration,
    timeout: Duration,
    /// Since when this follower has waited for its turn.
    waiting_since: Option<Time>,
    /// Since when this leader has waited in vain for a peer's checkpoint, and how far it was then.
    overdue_since: Option<(Time, Option<Stamp>)>,
}

impl SaveTurns {
    pub(crate) fn new(options: &LeadershipOptions) -> SaveTurns {
        SaveTurns {
            node: options.node,
            notice: NOTICE_RENEWALS * options.long_pause(),
            timeout: options.timeout,
            waiting_since: None,
            overdue_since: None,
        }
    }

    /// Stops waiting: the engine saves, or needs no checkpoint.
    pub(crate) fn leave(&mut self, ledger: &mut Ledger) {
        ledger.awaits_turn = false;
        self.waiting_since = None;
        self.overdue_since = None;
    }

    /// Returns whether the engine saves now. Call it repeatedly while the log needs a checkpoint.
    pub(crate) fn is_own_turn(&mut self, now: Time, ledger: &mut Ledger) -> bool {
        let engines = ledger.engines;
        let is_peer_saving = !engines.saving.without(self.node).is_empty();
        if engines.savers.without(self.node).is_empty() {
            return true;
        }
        ledger.awaits_turn = !ledger.is_home(self.node);
        if !ledger.awaits_turn {
            self.waiting_since = None;
            return self.is_overdue(now, ledger, is_peer_saving);
        }
        let has_told_all = now.since(*self.waiting_since.get_or_insert(now)) >= self.notice;
        let is_next = engines.awaiting_turn.iter().all(|node| node >= self.node);
        (has_told_all && is_next && !is_peer_saving) || ledger.log_used_permille >= OUT_OF_TURN_PERMILLE
    }

    /// Whether the leader's log has been nearly full, or its checkpoint lost, for the timeout. A peer that saves gets
    /// more time, for as long as records still commit.
    fn is_overdue(&mut self, now: Time, ledger: &Ledger, is_peer_saving: bool) -> bool {
        self.overdue_since.take_if(|(_, applied)| is_peer_saving && *applied != ledger.applied());
        if ledger.log_used_permille < CHECKPOINT_OVERDUE_PERMILLE && !ledger.advice.is_lost() {
            self.overdue_since = None;
            return false;
        }
        now.since(self.overdue_since.get_or_insert((now, ledger.applied())).0) >= self.timeout
    }
}
