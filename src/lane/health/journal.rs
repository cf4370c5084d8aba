//! Tells a journal that is always slow from a disk that has stalled.
//!
//! A write of the journal holds back the batches of all shards, but only on the nodes that elect at that moment. A
//! leader that took this wait for a stall would transfer its shards. Each transfer is an election, so the journals of
//! other leaders would stall next, and leadership would never settle.

use core::time::Duration;

/// Ratio of the longest write that counts as usual to the usual duration.
const TOLERANCE: u32 = 2;

/// The longest usual duration of a write, in election timeouts.
const USUAL_TIMEOUTS_MAX: u32 = 32;

/// The durations of the journal's writes, as far as checks at intervals can see them.
#[derive(Default)]
pub(super) struct JournalPace {
    /// The number of finished writes at the last check.
    finished: Option<u64>,
    /// The time for which the write in flight has lasted.
    lasted: Duration,
    /// The duration of the last finished write.
    last: Option<Duration>,
    /// The shorter of the last two durations, so that a single hang does not count.
    usual: Duration,
}

impl JournalPace {
    /// Notes the state of the journal, `passed` after the last check.
    pub(super) fn observe(&mut self, finished: u64, is_writing: bool, passed: Duration, election_timeout: Duration) {
        let count = finished - self.finished.replace(finished).unwrap_or(finished);
        // The writes after the first have begun and ended between two checks.
        for _ in 0..count.min(2) {
            let took = core::mem::take(&mut self.lasted);
            self.usual = took.min(self.last.replace(took).unwrap_or(took)).min(USUAL_TIMEOUTS_MAX * election_timeout);
        }
        if is_writing && count == 0 {
            self.lasted += passed;
        }
    }

    /// Returns the longest duration of a write that counts as usual. It is zero for a fast journal.
    pub(super) fn allowance(&self) -> Duration {
        TOLERANCE * self.usual
    }

    /// Returns whether the write in flight is still within the allowance.
    pub(super) fn is_on_time(&self) -> bool {
        self.lasted < self.allowance()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHECK: Duration = Duration::from_millis(30);
    const TIMEOUT: Duration = Duration::from_millis(150);

    /// Finishes writes that last for these numbers of checks. Returns how long a hung write is on time then.
    fn checks_on_time(writes: &[u32]) -> usize {
        let mut pace = JournalPace::default();
        pace.observe(7, false, CHECK, TIMEOUT);
        for (finished, checks) in (7..).zip(writes) {
            for _ in 0..*checks {
                pace.observe(finished, true, CHECK, TIMEOUT);
            }
            pace.observe(finished + 1, false, CHECK, TIMEOUT);
        }
        let mut checks = 0;
        while pace.is_on_time() {
            pace.observe(7 + writes.len() as u64, true, CHECK, TIMEOUT);
            checks += 1;
        }
        checks
    }

    #[test]
    fn only_a_journal_that_is_slow_again_and_again_gets_more_time() {
        assert_eq!(checks_on_time(&[]), 0);
        assert_eq!(checks_on_time(&[10]), 20);
        assert_eq!(checks_on_time(&[0, 10, 12]), 20);
        assert_eq!(checks_on_time(&[0, 1000]), 0, "a disk has hung once");
        assert_eq!(checks_on_time(&[10, 10, 0]), 0, "a disk is fast again");
        assert_eq!(checks_on_time(&[1000, 1000]), 320);
    }
}
