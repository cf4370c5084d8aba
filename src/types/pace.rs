//! The rule for the rate of bulk work beside commits.
//!
//! Bulk work starts without a limit. A [`CommitBudget`] says when commits have become too slow. A [`BulkPace`] then
//! halves the rate that the work has really had, and doubles it again in each [`DOUBLING_TIME`].
//!
//! The budget is that one commit in [`SLOW_SHARE`] may be *slow*: more than twice as long as nine of ten commits took
//! without bulk work. So the jitter of an idle machine slows no transfer.

use core::time::Duration;

use super::Time;

/// One in this many commits may be slow.
const SLOW_SHARE: u32 = 16;

/// The number of slow commits beyond that share which exceeds the budget.
const EXCESS_MAX: u32 = 3;

/// The share by which a longer commit raises the usual time, as a divisor. A shorter commit lowers it a ninth as much.
const USUAL_STEP: u64 = 8;

/// The bounds of the rate, in bytes a second. No device reaches the upper bound.
const RATE_MIN: u64 = 16 << 20;
const RATE_MAX: u64 = 1 << 36;

const DOUBLING_TIME: Duration = Duration::from_millis(250);

/// The time over which the real rate is measured, and which a lower rate gets to take effect.
const SETTLING_TIME: Duration = Duration::from_millis(10);

/// The lateness of the work that it may make up for.
const SLACK: Duration = Duration::from_millis(1);

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Judges the times of commits.
#[derive(Debug, Default)]
pub(crate) struct CommitBudget {
    /// The estimated 90th percentile without bulk work. Zero before the first commit.
    usual_ns: u64,
    /// The slow commits beyond their share, times [`SLOW_SHARE`].
    excess: u32,
}

impl CommitBudget {
    /// Notes a commit, and returns whether bulk work must yield. `has_bulk`: such work may have slowed the commit.
    pub(crate) fn record(&mut self, took: Duration, has_bulk: bool) -> bool {
        let took_ns = took.as_nanos() as u64;
        let step_ns = self.usual_ns / USUAL_STEP;
        if step_ns == 0 {
            self.usual_ns = took_ns;
        } else if !has_bulk {
            self.usual_ns = if took_ns > self.usual_ns { self.usual_ns + step_ns } else { self.usual_ns - step_ns / 9 };
        } else if took_ns < self.usual_ns / 4 {
            // The load has become lighter.
            self.usual_ns -= step_ns / 9;
        }
        let is_slow = has_bulk && took_ns > 2 * self.usual_ns;
        self.excess = (self.excess + if is_slow { SLOW_SHARE } else { 0 }).saturating_sub(1);
        let is_exceeded = self.excess >= EXCESS_MAX * SLOW_SHARE;
        if is_exceeded {
            self.excess = 0;
        }
        is_exceeded
    }
}

/// The rate of one stream of bulk work.
#[derive(Debug)]
pub(crate) struct BulkPace {
    /// The rate in bytes a second after the work has last yielded, and the time of that.
    lowered: Option<(u64, Time)>,
    next_at: Time,
    /// The real rate: the beginning and the bytes of the last two periods of measurement.
    periods: [(Time, u64); 2],
}

impl Default for BulkPace {
    fn default() -> BulkPace {
        BulkPace { lowered: None, next_at: Time(0), periods: [(Time(0), 0); 2] }
    }
}

impl BulkPace {
    /// Returns the allowed rate in bytes a second.
    fn rate(&self, now: Time) -> u64 {
        let Some((rate, at)) = self.lowered else { return RATE_MAX };
        let thousandths = now.since(at).as_micros() as u64 / DOUBLING_TIME.as_millis() as u64;
        let doubled = rate << (thousandths / 1000).min(16);
        (doubled + doubled / 1000 * (thousandths % 1000)).min(RATE_MAX)
    }

    /// Returns the time from which the rate allows more bytes.
    pub(crate) fn next_at(&self) -> Time {
        self.next_at
    }

    /// Notes bytes that were moved.
    pub(crate) fn charge(&mut self, now: Time, bytes: u64) {
        let [_, last] = self.periods;
        if now.since(last.0) >= SETTLING_TIME {
            let is_resumed = now.since(last.0) >= 4 * SETTLING_TIME;
            self.periods = [if is_resumed { (now, 0) } else { last }, (now, 0)];
        }
        self.periods[1].1 += bytes;
        let begins_at = self.next_at.max(Time(now.0.saturating_sub(SLACK.as_nanos() as u64)));
        self.next_at = begins_at.plus(Duration::from_nanos(bytes * NANOS_PER_SECOND / self.rate(now)));
    }

    /// Halves the rate, because commits have exceeded their budget.
    pub(crate) fn give_way(&mut self, now: Time) {
        if self.lowered.is_some_and(|(_, at)| now.since(at) < SETTLING_TIME) {
            return;
        }
        let [(begun_at, earlier_bytes), (_, bytes)] = self.periods;
        let real = (earlier_bytes + bytes) as f64 / now.since(begun_at).max(SLACK).as_secs_f64();
        self.lowered = Some(((self.rate(now).min(real as u64) / 2).max(RATE_MIN), now));
    }

    /// Returns whether the work is so slow that it is not the cause of slow commits.
    pub(crate) fn is_slowest(&self, now: Time) -> bool {
        self.lowered.is_some_and(|(rate, at)| rate == RATE_MIN && now.since(at) < SETTLING_TIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const PIECE_BYTES: u64 = MIB / 4;
    const USUAL: Duration = Duration::from_micros(300);

    /// Runs a transfer for 20 s, on a device that moves 1,000 MiB a second. `time_of` gets the number of a commit and
    /// the allowed rate. Returns the MiB a second and the slow commits in a hundred, both for the second half.
    fn run(commits_a_second: u64, time_of: impl Fn(u64, u64) -> Duration) -> (u64, u64) {
        let mut budget = CommitBudget::default();
        let mut pace = BulkPace::default();
        for _ in 0..100 {
            budget.record(USUAL, false);
        }
        let mut moved = 0;
        let mut slow = 0;
        for step in 0..80_000 {
            let now = Time(1_000_000_000 + step * 250_000);
            let counts = u64::from(step >= 40_000);
            if now >= pace.next_at() {
                pace.charge(now, PIECE_BYTES);
                moved += counts * PIECE_BYTES;
            }
            if step % (4000 / commits_a_second) == 0 {
                let took = time_of(step / (4000 / commits_a_second), pace.rate(now));
                slow += counts * u64::from(took > 2 * USUAL);
                if budget.record(took, !pace.is_slowest(now)) {
                    pace.give_way(now);
                }
            }
        }
        (moved / MIB / 10, 10 * slow / commits_a_second)
    }

    #[test]
    fn work_that_slows_no_commit_runs_at_full_speed_despite_jitter() {
        for commits_a_second in [1, 20, 2000] {
            let time_of = |number, _| if number % 20 == 0 { 50 * USUAL } else { USUAL };
            assert_eq!(run(commits_a_second, time_of).0, 1000);
        }
    }

    #[test]
    fn rate_stays_below_that_which_slows_the_commits() {
        for limit in [60, 400] {
            let (rate, slow) = run(2000, |_, rate| if rate > limit * MIB { 5 * USUAL } else { USUAL });
            assert!((limit / 2..limit).contains(&rate) && slow <= 1, "{limit}: {rate} MiB/s, {slow} % slow");
        }
    }

    #[test]
    fn commits_that_are_slow_for_another_reason_do_not_hold_the_work_back() {
        assert_eq!(run(2000, |_, _| 10 * USUAL).0, 1000);
    }
}
