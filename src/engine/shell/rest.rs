//! Lets a follower's apply thread *rest* between frequent short steps, and then apply several commits in one step.
//!
//! Each step wakes the thread and its lane, and both take the cores from the next commit. A thread that spins has a
//! core of its own, and never rests.

use core::time::Duration;
use std::sync::PoisonError;

use super::SharedTakeover;
use crate::engine::locks::lock;
use crate::types::{Stamp, Time};

/// The length of a rest.
const REST: Duration = Duration::from_millis(2);

/// After a longer step, the thread may need all its time to keep up.
const STEP_MAX: Duration = Duration::from_micros(50);

/// The time without rests after a read has begun.
const READER_TIME: Duration = Duration::from_millis(100);

/// Decides when the thread rests.
#[derive(Debug, Default)]
pub(super) struct RestSchedule {
    applied: Stamp,
    /// The last round of reads that a caller has requested.
    wanted_round: u64,
    reads_until: Time,
    /// A step that begins before this time counts as frequent.
    frequent_until: Time,
}

impl RestSchedule {
    /// Notes a step, and returns whether a rest follows it.
    fn is_due(&mut self, began: Time, now: Time, applied: Stamp, wanted_round: u64) -> bool {
        if core::mem::replace(&mut self.wanted_round, wanted_round) != wanted_round {
            self.reads_until = now.plus(READER_TIME);
        }
        if core::mem::replace(&mut self.applied, applied) == applied {
            return false;
        }
        let is_due = began < self.frequent_until && now.since(began) < STEP_MAX && now >= self.reads_until;
        self.frequent_until = now.plus(if is_due { 2 * REST } else { REST / 2 });
        is_due
    }

    /// Rests if that is due after the step that `began` then. A read or a change of the leader ends the rest.
    pub(super) fn rest(&mut self, shared: &SharedTakeover, began: Time) {
        let mut ledger = lock(&shared.state.ledger);
        let follows = ledger.leader.is_some_and(|leader| leader != shared.options.node) && ledger.granted.is_none();
        if follows && self.is_due(began, shared.now(), shared.state.board.applied(), ledger.reads.wanted()) {
            ledger.is_applier_resting = true;
            let waited = shared.signals.lead.wait_timeout(ledger, REST);
            waited.unwrap_or_else(PoisonError::into_inner).0.is_applier_resting = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, Timestamp};

    /// Returns which steps a rest follows. A step has its beginning and length in microseconds, the last applied
    /// timestamp, and the last requested round.
    fn rests<const N: usize>(steps: [(u64, u64, u64, u64); N]) -> [bool; N] {
        let mut schedule = RestSchedule::default();
        let at = |micros| Time(0).plus(Duration::from_micros(micros));
        steps.map(|(began, took, applied, round)| {
            schedule.is_due(at(began), at(began + took), Stamp::new(Epoch(1), Timestamp(applied)), round)
        })
    }

    #[test]
    fn thread_rests_only_between_frequent_short_steps_with_records() {
        assert_eq!(rests([(0, 9, 1, 0), (200, 9, 2, 0), (2300, 9, 7, 0), (4400, 9, 7, 0)]), [false, true, true, false]);
        assert_eq!(rests([(0, 9, 1, 0), (1100, 9, 2, 0), (2200, 9, 3, 0)]), [false; 3]);
        assert_eq!(rests([(0, 60, 1, 0), (200, 60, 2, 0), (400, 60, 3, 0)]), [false; 3]);
    }

    #[test]
    fn thread_does_not_rest_while_its_engine_confirms_reads() {
        let steps = [(0, 9, 1, 1), (200, 9, 2, 1), (99_900, 9, 3, 1), (100_100, 9, 4, 1), (102_200, 9, 5, 2)];
        assert_eq!(rests(steps), [false, false, false, true, false]);
    }
}
