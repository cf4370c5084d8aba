//! Decides when an engine with durable tables lets the log go on by a *mark*, and which such engine saves for a peer.
//!
//! A mark says that the engine's own tables durably hold the records up to some entries. It costs one sync, but serves
//! only its own node. So the first checkpoint of a cluster is a whole one, and a lone node makes no marks.

use core::time::Duration;

use super::filling::WORTH_PERMILLE;
use super::ledger::Ledger;
use super::options::LeadershipOptions;
use super::saves::{CHECKPOINT_PAUSES, has_usable_tables};
use crate::limits::CHECKPOINT_OVERDUE_PERMILLE;
use crate::types::{ClusterLevel, Index, NodeId, Time};
use crate::watermark::need::covers;
use crate::wire::engine::MarkSurvey;

/// After a failed mark, the log relies on checkpoints for this many pauses.
const FAILURE_PAUSES: u32 = 25;

/// The way in which an attempt to mark has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MarkEnd {
    Marked,
    /// The engine has no `sync_tables`, or that has failed.
    Declined,
    Postponed,
    Failed,
}

/// The times of an engine's marks.
#[derive(Debug)]
pub(crate) struct MarkSchedule {
    pause: Duration,
    /// Whether the engine keeps bookmarks, and has not declined.
    pub(super) is_possible: bool,
    last_end: MarkEnd,
    /// The entries that the node's mark covers. Tables that are behind must not replace it, because the tables that
    /// reach it may only be unmounted.
    marked: Vec<Index>,
    /// The log's written part at the last attempt.
    marked_with_permille: u64,
    next_at: Time,
}

/// Whether this engine must save for its own node, or is the one that saves for the nodes that find no checkpoint. A
/// follower spares the leader.
pub(super) fn is_source(node: NodeId, ledger: &Ledger) -> bool {
    let Ledger { mark_survey: MarkSurvey { asking, sources, has_damage, .. }, engines, .. } = *ledger;
    let source = sources.intersection(engines.ready).iter().chain(sources.intersection(engines.leading).iter()).next();
    has_damage == 1 || !asking.is_empty() && source == Some(node)
}

impl MarkSchedule {
    pub(super) fn new(options: &LeadershipOptions) -> MarkSchedule {
        let pause = CHECKPOINT_PAUSES * options.long_pause();
        MarkSchedule {
            pause,
            is_possible: false,
            last_end: MarkEnd::Marked,
            marked: Vec::new(),
            marked_with_permille: 0,
            next_at: Time(0),
        }
    }

    /// Whether marks make room in the log, so that it needs no checkpoint.
    pub(super) fn makes_room(&self, ledger: &Ledger) -> bool {
        let has_time = self.last_end == MarkEnd::Postponed && ledger.log_used_permille < CHECKPOINT_OVERDUE_PERMILLE;
        self.is_allowed(ledger) && (self.last_end == MarkEnd::Marked || has_time)
    }

    fn is_allowed(&self, ledger: &Ledger) -> bool {
        self.is_possible
            && covers(&ledger.read, &self.marked)
            && ledger.mark_survey.allows_marks()
            && ledger.level == ClusterLevel::Own
            && ledger.history != 0
    }

    /// Notes the mark that an earlier process has made.
    pub(crate) fn restore(&mut self, marked: &[Index], ledger: &mut Ledger) {
        marked.clone_into(&mut self.marked);
        ledger.has_marked = true;
    }

    /// Returns whether a mark must be made now.
    pub(super) fn is_due(&self, now: Time, ledger: &Ledger) -> bool {
        let is_filling = ledger.log_growth.lacks_room(ledger.log_used_permille) && ledger.read != self.marked;
        let has_reason = is_filling || ledger.advice.is_lost();
        let has_grown = self.last_end == MarkEnd::Marked
            && ledger.log_growth.written_permille >= self.marked_with_permille + u64::from(WORTH_PERMILLE);
        has_reason && (now >= self.next_at || has_grown) && self.is_allowed(ledger) && has_usable_tables(ledger)
    }

    /// Notes the end of the attempt.
    pub(crate) fn end(&mut self, now: Time, end: MarkEnd, ledger: &mut Ledger) {
        self.is_possible = end != MarkEnd::Declined;
        self.last_end = end;
        self.marked_with_permille = ledger.log_growth.written_permille;
        self.next_at = now.plus(self.pause * if end == MarkEnd::Failed { FAILURE_PAUSES } else { 1 });
        if end == MarkEnd::Marked {
            self.marked.clone_from(&ledger.read);
            ledger.has_marked = true;
        }
    }
}
