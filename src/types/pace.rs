//! The rule for the rate of bulk work beside commits.
//!
//! Bulk work starts without a limit. A [`CommitBudget`] says when commits have become too slow. A [`BulkPace`] then
//! halves its rate, and lets it rise again with time.
//!
//! The budget is that one commit in [`SLOW_SHARE`] may be *slow*: more than twice as long as nine of ten commits took
//! without bulk work. So the jitter of an idle machine slows no transfer.

use core::time::Duration;

use super::{Histogram, Time};

/// One in this many commits may be slow.
const SLOW_SHARE: u64 = 16;

/// The least number of slow commits beyond that share which exceeds the budget.
const EXCESS_MAX: u64 = 3;

/// The budget of this time may be spent at once. Without that, the jitter of many commits would often exceed it.
const BURST_TIME: Duration = Duration::from_millis(64);

/// The share by which a longer commit raises the usual time, as a divisor. A shorter commit lowers it a ninth as much.
const USUAL_STEP: u64 = 8;

/// The lowest rate in bytes a second. Work that has never been four times as fast is on a *narrow* link or disk, and
/// goes down to a quarter of its highest rate.
const RATE_MIN: u64 = 16 << 20;

/// No device reaches this rate.
const RATE_MAX: u64 = 1 << 36;

/// The rate doubles when the work has run for this time and moved these bytes, and at least every two seconds. Slow
/// work needs longer to show what it does to the commits.
const DOUBLING_TIME: Duration = Duration::from_millis(250);
const DOUBLING_BYTES: u64 = 16 << 20;

/// The time that a lower rate gets to take effect.
const SETTLING_TIME: Duration = Duration::from_millis(10);

/// A measurement of the real rate takes more bytes than the buffers of a narrow link hold.
const MEASURED_BYTES: u64 = 2 << 20;

/// The measurements before the work may yield. The first does not count, because it fills the link's buffers.
const MEASUREMENTS_MIN: u32 = 3;

/// Slow work moves short pieces, unless it would need more of them than this.
const PIECES_A_SECOND: u64 = 4000;
const PIECE_BYTES_MIN: u64 = 16 << 10;

/// Work that has rested for this long begins anew.
const REST_TIME: Duration = Duration::from_secs(10);

/// The lateness of the work that it may make up for.
const SLACK: Duration = Duration::from_millis(1);

/// Judges the times of commits. `has_bulk` says in each call whether bulk work may have slowed them.
#[derive(Debug, Default)]
pub(crate) struct CommitBudget {
    /// The estimated 90th percentile without bulk work. Zero before the first commit.
    usual_ns: u64,
    /// The slow commits beyond their share, times [`SLOW_SHARE`].
    excess: u64,
    /// About the number of commits within the last [`BURST_TIME`], as of `counted_at`.
    recent: f64,
    counted_at: Time,
}

impl CommitBudget {
    /// Notes a commit, and returns whether bulk work must yield.
    pub(crate) fn record(&mut self, now: Time, took: Duration, has_bulk: bool) -> bool {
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
        self.spend(now, 1, u64::from(has_bulk && took_ns > 2 * self.usual_ns))
    }

    /// Notes many commits, and returns whether bulk work must yield.
    pub(crate) fn record_all(&mut self, now: Time, commits: &Histogram, has_bulk: bool) -> bool {
        if let Some(usual) = commits.quantile(0.9).filter(|_| self.usual_ns == 0 || !has_bulk) {
            self.usual_ns = usual.as_nanos() as u64;
        }
        // Commits without bulk work may be all since a node's start, which would allow a huge burst.
        has_bulk && self.spend(now, commits.count(), commits.count_above(Duration::from_nanos(2 * self.usual_ns)))
    }

    fn spend(&mut self, now: Time, commits: u64, slow: u64) -> bool {
        let passed = now.since(core::mem::replace(&mut self.counted_at, now));
        self.recent = (self.recent + commits as f64) / (1.0 + passed.div_duration_f64(BURST_TIME));
        self.excess = self.excess.saturating_add(slow.saturating_mul(SLOW_SHARE)).saturating_sub(commits);
        let is_exceeded = self.excess >= (EXCESS_MAX * SLOW_SHARE).max(self.recent as u64);
        if is_exceeded {
            self.excess = 0;
        }
        is_exceeded
    }
}

/// The rate of one stream of bulk work. All rates are in bytes a second.
#[derive(Debug)]
pub(crate) struct BulkPace {
    limit: u64,
    rate: u64,
    /// The highest real rate, and the number of its measurements.
    highest: u64,
    measurements: u32,
    /// The time at which it has last yielded, unless it has rested since.
    lowered_at: Option<Time>,
    /// The rate of that time if the work could go no lower, until the rate has risen by a quarter.
    slowest: Option<u64>,
    charged_at: Time,
    next_at: Time,
    /// The beginning and the bytes of the running measurement.
    measured: (Time, u64),
}

impl Default for BulkPace {
    fn default() -> BulkPace {
        BulkPace::up_to(RATE_MAX)
    }
}

impl BulkPace {
    /// Returns a pace that never exceeds an operator's limit.
    pub(crate) fn up_to(limit: u64) -> BulkPace {
        BulkPace {
            limit,
            rate: limit,
            highest: 0,
            measurements: 0,
            lowered_at: None,
            slowest: None,
            charged_at: Time(0),
            next_at: Time(0),
            measured: (Time(0), 0),
        }
    }

    /// Returns the time from which the rate allows more bytes.
    pub(crate) fn next_at(&self) -> Time {
        self.next_at
    }

    /// Returns the bytes that the work should move at once. A commit may have to wait for them.
    pub(crate) fn piece_bytes(&self) -> u64 {
        (self.rate / PIECES_A_SECOND).max(PIECE_BYTES_MIN)
    }

    /// Notes bytes that were moved.
    pub(crate) fn charge(&mut self, now: Time, bytes: u64) {
        if self.next_at == Time(0) || now.since(self.next_at) >= REST_TIME {
            *self = BulkPace { measured: (now, 0), ..BulkPace::up_to(self.limit) };
        }
        self.measure(now, bytes);
        let passed = now.since(core::mem::replace(&mut self.charged_at, now));
        let doublings =
            passed.div_duration_f64(DOUBLING_TIME).min(bytes as f64 / DOUBLING_BYTES.min(2 * self.rate) as f64);
        self.rate = self.limit.min((self.rate as f64 * (1.0 + doublings * core::f64::consts::LN_2)) as u64);
        self.slowest.take_if(|slowest| self.rate > *slowest + *slowest / 4);
        let begins_at = self.next_at.max(Time(now.0.saturating_sub(SLACK.as_nanos() as u64)));
        self.next_at = begins_at.plus(Duration::from_secs_f64(bytes as f64 / self.rate as f64));
    }

    fn measure(&mut self, now: Time, bytes: u64) {
        let (begun_at, moved_bytes) = self.measured;
        if moved_bytes >= MEASURED_BYTES {
            let real = (moved_bytes as f64 / now.since(begun_at).max(SLACK).as_secs_f64()) as u64;
            self.highest = if self.measurements > 1 { self.highest.max(real) } else { real };
            self.measurements = self.measurements.saturating_add(1);
            self.measured = (now, 0);
        }
        self.measured.1 += bytes;
    }

    /// Halves the rate, because commits have exceeded their budget. The work needs at least the rate `needed`.
    pub(crate) fn give_way(&mut self, now: Time, needed: u64) {
        if self.measurements < MEASUREMENTS_MIN || self.lowered_at.is_some_and(|at| now.since(at) < SETTLING_TIME) {
            return;
        }
        let lowest = needed.max((self.highest / 4).clamp(PIECE_BYTES_MIN, RATE_MIN));
        let halved = self.rate.min(self.highest) / 2;
        self.rate = halved.max(lowest).min(self.limit);
        // On a narrow link, even the lowest rate delays many commits.
        let is_narrow = self.highest / 4 < RATE_MIN;
        self.slowest = (!is_narrow && halved <= lowest / 2 + lowest / 8).then_some(self.rate);
        self.lowered_at = Some(now);
    }

    /// Returns whether commits were too slow even at the lowest rate. The work is then not the cause.
    pub(crate) fn is_slowest(&self) -> bool {
        self.slowest.is_some()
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
            budget.record(Time(0), USUAL, false);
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
                let took = time_of(step / (4000 / commits_a_second), pace.rate);
                slow += counts * u64::from(took > 2 * USUAL);
                if budget.record(now, took, !pace.is_slowest()) {
                    pace.give_way(now, 0);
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
    fn bursts_of_slow_commits_within_the_budget_do_not_hold_the_work_back() {
        assert_eq!(run(2000, |number, _| if number % 200 < 8 { 50 * USUAL } else { USUAL }).0, 1000);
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

    /// Returns the lowest KiB a second of work that has run at `real` for a while, and has then yielded again and
    /// again.
    fn lowest_rate(mut pace: BulkPace, real: u64, needed: u64) -> u64 {
        let mut now = Time(1_000_000_000);
        let mut lowest = u64::MAX;
        for piece in 0..8 * real / PIECE_BYTES + 100 {
            pace.charge(now, PIECE_BYTES);
            now = pace.next_at().max(now.plus(Duration::from_secs(PIECE_BYTES) / real as u32));
            if piece >= 8 * real / PIECE_BYTES {
                pace.give_way(now, needed);
                lowest = lowest.min(pace.rate);
            }
        }
        assert!(real >= 4 * RATE_MIN || !pace.is_slowest(), "narrow work stays at its lowest rate");
        (lowest >> 10).next_multiple_of(16)
    }

    #[test]
    fn lowest_rate_leaves_room_on_a_narrow_link_and_outruns_the_log() {
        assert_eq!(lowest_rate(BulkPace::default(), 1000 * MIB, 0), 16 << 10);
        assert_eq!(lowest_rate(BulkPace::default(), MIB, 0), 256);
        assert_eq!(lowest_rate(BulkPace::default(), 1000 * MIB, 300 * MIB), 300 << 10);
        assert_eq!(lowest_rate(BulkPace::up_to(50 * MIB), 1000 * MIB, 300 * MIB), 50 << 10);
    }

    #[test]
    fn stall_of_fast_work_costs_only_half_of_its_rate() {
        let mut pace = BulkPace::default();
        (0..400).for_each(|piece| pace.charge(Time(1_000_000_000 + piece * 250_000), PIECE_BYTES));
        pace.give_way(Time(2_000_000_000), 0);
        assert_eq!(pace.rate / MIB, 500);
    }

    #[test]
    fn histograms_exceed_the_same_budget() {
        let commits = |slow| {
            let mut commits = Histogram::default();
            (0..160).for_each(|number| commits.record(if number < slow { 3 * USUAL } else { USUAL }));
            commits
        };
        let mut budget = CommitBudget::default();
        let mut now = Time(0);
        let mut exceeds = |slow, has_bulk| {
            now = now.plus(Duration::from_secs(1));
            budget.record_all(now, &commits(slow), has_bulk)
        };
        assert!(!exceeds(0, true));
        assert!((0..100).all(|_| !exceeds(10, true)));
        assert!(exceeds(13, true));
        assert!(!exceeds(160, false) && !exceeds(160, true));
    }
}
