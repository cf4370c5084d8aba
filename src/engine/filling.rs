//! Measures how fast the log fills, and slows the leading engine if its checkpoints cannot keep up.
//!
//! The slowdown depends only on the use of the log. It grows steadily from [`BRAKE_FROM_PERMILLE`] to
//! [`BRAKE_FULL_PERMILLE`] and no further, so the log still fills in the end if no checkpoint comes.

use core::time::Duration;

use super::options::LeadershipOptions;
use crate::limits::CHECKPOINT_FROM_PERMILLE;
use crate::types::Time;

/// More than a segment of the shortest log, so that a checkpoint can free something.
const BRAKE_FROM_PERMILLE: u16 = 550;

/// Well before a checkpoint is overdue, because the leader would then pause for a checkpoint of its own.
const BRAKE_FULL_PERMILLE: u16 = 650;

/// The leader keeps at least this part of the highest rate that it has had before the slowdown.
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
    /// The time for one thousandth, in the last sample.
    permille_time: Option<Duration>,
    /// The least mean time for a record in the samples before the slowdown.
    record_ns: Option<f64>,
    /// Whether that time is from before the last checkpoint, so that the next such sample replaces it.
    is_record_time_old: bool,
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
            self.is_record_time_old = true;
        } else if rise >= LOOK_PERMILLE {
            self.sample = Some(next);
            let passed = now.since(begun.at);
            self.permille_time = Some(passed / rise);
            if records > begun.records && (begun.used_permille < BRAKE_FROM_PERMILLE || self.record_ns.is_none()) {
                let record_ns = passed.as_nanos() as f64 / (records - begun.records) as f64;
                let known = self.record_ns.filter(|_| !core::mem::take(&mut self.is_record_time_old));
                self.record_ns = Some(known.map_or(record_ns, |known| known.min(record_ns)));
            }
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
    pub(super) fn interval_ns(&self) -> u64 {
        let Some(record_ns) = self.record_ns.filter(|_| self.used_permille > BRAKE_FROM_PERMILLE) else { return 0 };
        let beyond = self.used_permille.min(BRAKE_FULL_PERMILLE) - BRAKE_FROM_PERMILLE;
        let share = f64::from(beyond) / f64::from(BRAKE_FULL_PERMILLE - BRAKE_FROM_PERMILLE);
        (record_ns * (1.0 + (SLOWDOWN_MAX - 1.0) * share)) as u64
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
            let submitted = (1e6 / self.meter.interval_ns() as f64).min(10.0);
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
    fn slow_checkpoints_slow_the_leader_before_the_log_is_full() {
        let (used_max, rate_min) = Laps::with_checkpoints(3000);
        assert!((600..800).contains(&used_max) && rate_min >= 0.6, "{used_max} {rate_min}");
    }

    #[test]
    fn pause_of_the_load_does_not_deepen_the_slowdown() {
        for paused_at in [420, 545, 600] {
            let mut laps = Laps { meter: FillMeter::default(), ms: 0, records: 0.0, freed: 0.0 };
            while laps.used() < paused_at {
                laps.step();
            }
            laps.ms += 3_600_000;
            let rate_min = (0..5000).map(|_| laps.step()).fold(f64::MAX, f64::min);
            assert!(rate_min >= 0.6, "{paused_at}: {rate_min}");
        }
    }

    #[test]
    fn log_fills_in_the_end_if_no_checkpoint_comes() {
        let mut laps = Laps { meter: FillMeter::default(), ms: 0, records: 0.0, freed: 0.0 };
        let rate_min = (0..8000).map(|_| laps.step()).fold(f64::MAX, f64::min);
        assert!(laps.used() >= 1000 && (0.6..0.7).contains(&rate_min), "{} {rate_min}", laps.used());
    }
}
