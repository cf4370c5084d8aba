//! Measures how fast the log fills, and slows the leading engine if its checkpoints cannot keep up.
//!
//! A *shortage* lasts from the time at which the log is used beyond [`SHORT_PERMILLE`] until a checkpoint frees a part
//! of it. The next shortage is expected to last as long as the last one, and the leader spreads its remaining room over
//! that time. If a checkpoint is later than that, the leader slows down further, but the log still fills in the end.

use core::time::Duration;

use super::options::LeadershipOptions;
use crate::limits::{CHECKPOINT_FROM_PERMILLE, CHECKPOINT_OVERDUE_PERMILLE};
use crate::types::Time;

/// More than a segment of the shortest log, so that a checkpoint can free something.
const SHORT_PERMILLE: u16 = 400;

/// The room that the leader always counts on.
const ROOM_PERMILLE_MIN: u16 = 50;

/// The leader keeps at least this part of the rate that it had before the shortage.
const SLOWDOWN_MAX: f64 = 16.0;

/// The least growth of a sample, and the growth between two looks at the use of a log that grows fast.
const LOOK_PERMILLE: u32 = 10;

/// The time that a checkpoint may need besides `save`, in long pauses.
const FORESIGHT_PAUSES: u32 = 8;

/// A log that will soon be used up to this part needs a checkpoint now.
const PRESSING_PERMILLE: u16 = 600;

/// The growth that is worth a checkpoint, however soon after the last one.
pub(super) const WORTH_PERMILLE: u16 = 150;

/// The growth of the log, for the choice of a time to save.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogGrowth {
    /// The thousandths of the log that were seen to be written.
    pub(super) written_permille: u64,
    /// The thousandths that will be written in the time that a checkpoint may need besides `save`.
    pub(super) coming_permille: u16,
}

/// The use of the log over time.
#[derive(Debug, Default)]
pub(super) struct FillMeter {
    used_permille: u16,
    written_permille: u64,
    /// The beginning of the present sample of the growth.
    sample: Option<FillSample>,
    /// The time and the records for one thousandth, in the last sample.
    permille_time: Option<Duration>,
    permille_records: f64,
    /// The time for one thousandth in the last sample outside a shortage.
    unbraked_time: Duration,
    short_since: Option<Time>,
    last_shortage: Duration,
}

#[derive(Clone, Copy, Debug)]
struct FillSample {
    at: Time,
    used_permille: u16,
    records: u64,
}

impl LogGrowth {
    /// Whether a log with this use needs a checkpoint or a mark.
    pub(super) fn lacks_room(self, used_permille: u16) -> bool {
        used_permille >= CHECKPOINT_FROM_PERMILLE || used_permille >= WORTH_PERMILLE && self.is_pressing(used_permille)
    }

    pub(super) fn is_pressing(self, used_permille: u16) -> bool {
        used_permille.saturating_add(self.coming_permille) >= PRESSING_PERMILLE
    }
}

impl FillMeter {
    /// Notes the use of the log, and the number of records that the engine has submitted in its tenure.
    pub(super) fn observe(&mut self, now: Time, used_permille: u16, records: u64) {
        let before = core::mem::replace(&mut self.used_permille, used_permille);
        let next = FillSample { at: now, used_permille, records };
        let Some(begun) = self.sample else {
            self.sample = (used_permille > 0).then_some(next);
            return;
        };
        self.written_permille += u64::from(used_permille.saturating_sub(before));
        let rise = u32::from(used_permille.saturating_sub(begun.used_permille));
        if used_permille < before {
            self.sample = Some(next);
            self.last_shortage = self.short_since.take().map_or(Duration::ZERO, |since| now.since(since));
        } else if rise >= LOOK_PERMILLE {
            self.sample = Some(next);
            let permille_time = *self.permille_time.insert(now.since(begun.at) / rise);
            self.permille_records = records.saturating_sub(begun.records) as f64 / f64::from(rise);
            if self.short_since.is_none() {
                self.unbraked_time = permille_time;
            }
        }
        if used_permille >= SHORT_PERMILLE && self.permille_time.is_some() {
            self.short_since.get_or_insert(now);
        }
    }

    /// Returns the time for one thousandth. It grows while the log stays as it is.
    fn permille_time(&self, now: Time) -> Option<Duration> {
        Some(self.permille_time?.max(now.since(self.sample?.at) / LOOK_PERMILLE))
    }

    pub(super) fn growth(&self, now: Time, options: &LeadershipOptions) -> LogGrowth {
        let foresight = FORESIGHT_PAUSES * options.long_pause();
        let coming = self.permille_time(now).map_or(0.0, |time| foresight.div_duration_f64(time));
        LogGrowth { written_permille: self.written_permille, coming_permille: coming.min(1000.0) as u16 }
    }

    /// Returns the pause until the next look at the use of the log.
    pub(super) fn look_pause(&self, now: Time, options: &LeadershipOptions) -> Duration {
        let pause = self.permille_time(now).map_or(Duration::MAX, |time| time.saturating_mul(LOOK_PERMILLE));
        pause.clamp(options.tick, options.long_pause())
    }

    /// Returns the least time between two records, or 0.
    pub(super) fn interval_ns(&self, now: Time) -> u64 {
        let Some(since) = self.short_since.filter(|_| self.permille_records > 0.0) else { return 0 };
        let passed = now.since(since);
        let remaining = self.last_shortage.saturating_sub(passed).max(passed / 2);
        let room = CHECKPOINT_OVERDUE_PERMILLE.saturating_sub(self.used_permille).max(ROOM_PERMILLE_MIN);
        let permille_time = (remaining / u32::from(room)).min(self.unbraked_time.mul_f64(SLOWDOWN_MAX));
        (permille_time.as_nanos() as f64 / self.permille_records) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log of which an unbraked engine fills one thousandth in a millisecond, with ten records.
    struct Laps {
        meter: FillMeter,
        ms: u64,
        records: f64,
        freed: f64,
    }

    impl Laps {
        fn used(&self) -> u16 {
            ((self.records - self.freed) / 10.0) as u16
        }

        /// Runs for a millisecond. Returns the number of submitted records.
        fn step(&mut self) -> f64 {
            self.ms += 1;
            let now = Time(0).plus(Duration::from_millis(self.ms));
            let submitted = (1e6 / self.meter.interval_ns(now) as f64).min(10.0);
            self.records += submitted;
            self.meter.observe(now, self.used(), self.records as u64);
            submitted
        }

        /// Runs checkpoints of this duration. Returns the highest use and the lowest rate during the last checkpoints.
        fn with_checkpoints(duration_ms: u64) -> (u16, f64) {
            let mut laps = Laps { meter: FillMeter::default(), ms: 0, records: 0.0, freed: 0.0 };
            let mut used_max = 0;
            let mut rate_min = f64::MAX;
            for round in 0..12 {
                while laps.used() < CHECKPOINT_FROM_PERMILLE {
                    laps.step();
                }
                let covered = laps.records;
                let rate = (0..duration_ms).map(|_| laps.step()).fold(f64::MAX, f64::min);
                if round >= 4 {
                    used_max = used_max.max(laps.used());
                    rate_min = rate_min.min(rate);
                }
                laps.freed = covered;
            }
            (used_max, rate_min)
        }
    }

    #[test]
    fn checkpoints_that_keep_up_slow_nobody() {
        assert_eq!(Laps::with_checkpoints(250), (550, 10.0));
    }

    #[test]
    fn slow_checkpoints_spread_the_room_over_their_time() {
        let (used_max, rate_min) = Laps::with_checkpoints(3000);
        assert!((600..800).contains(&used_max) && rate_min >= 0.6, "{used_max} {rate_min}");
    }

    #[test]
    fn log_fills_in_the_end_if_no_checkpoint_comes() {
        let mut laps = Laps { meter: FillMeter::default(), ms: 0, records: 0.0, freed: 0.0 };
        let rate_min = (0..5000).map(|_| laps.step()).fold(f64::MAX, f64::min);
        assert!(laps.used() >= 1000 && (0.6..0.7).contains(&rate_min), "{} {rate_min}", laps.used());
    }
}
