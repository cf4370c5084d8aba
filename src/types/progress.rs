//! The rate of a transfer, and the time that it still needs.

use core::time::Duration;

use bytemuck::{Pod, Zeroable};

use super::Time;

/// The rate is that of the last one or two such periods.
const PERIOD: Duration = Duration::from_secs(2);

/// A shorter transfer has no rate yet.
const MEASURED_MIN: Duration = Duration::from_millis(100);

/// The progress of a transfer. All zeros stand for no transfer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct TransferProgress {
    /// At least 1.
    pub(crate) kib_per_s: u32,
    /// The highest value says that the rest does not shrink.
    pub(crate) left_ms: u32,
}

#[derive(Clone, Copy, Debug)]
struct TransferSample {
    at: Time,
    moved_bytes: u64,
    left_bytes: u64,
}

/// Measures one transfer. Its rest may grow meanwhile, as that of a catch-up does.
#[derive(Debug, Default)]
pub(crate) struct TransferMeter {
    moved_bytes: u64,
    left_bytes: u64,
    /// The beginnings of the last two periods.
    samples: Option<[TransferSample; 2]>,
}

impl TransferMeter {
    /// Notes further bytes, and the bytes that are left after them.
    pub(crate) fn note(&mut self, now: Time, bytes: u64, left_bytes: u64) {
        self.moved_bytes += bytes;
        self.left_bytes = left_bytes;
        let sample = TransferSample { at: now, moved_bytes: self.moved_bytes, left_bytes };
        let samples = self.samples.get_or_insert([sample; 2]);
        if now.since(samples[1].at) >= PERIOD {
            *samples = [samples[1], sample];
        }
    }

    pub(crate) fn progress(&self, now: Time) -> Option<TransferProgress> {
        let [first, _] = self.samples.filter(|[first, _]| now.since(first.at) >= MEASURED_MIN)?;
        let seconds = now.since(first.at).as_secs_f64();
        let gained_bytes = first.left_bytes.saturating_sub(self.left_bytes);
        let left_ms = 1000.0 * seconds * self.left_bytes.max(1) as f64 / gained_bytes as f64;
        let kib_per_s = (self.moved_bytes - first.moved_bytes) as f64 / 1024.0 / seconds;
        Some(TransferProgress { kib_per_s: (kib_per_s as u32).max(1), left_ms: left_ms as u32 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn at(seconds: u64) -> Time {
        Time(0).plus(Duration::from_secs(seconds))
    }

    #[test]
    fn time_follows_the_recent_gain_on_a_rest_that_grows() {
        let mut meter = TransferMeter::default();
        let mut left_bytes = 10_000 * MIB;
        assert_eq!(meter.progress(at(0)), None);
        let mut run = |seconds: core::ops::Range<u64>, moved_mib: u64, grown_mib: u64| {
            for second in seconds.clone() {
                left_bytes = left_bytes + grown_mib * MIB - moved_mib * MIB;
                meter.note(at(second), moved_mib * MIB, left_bytes);
            }
            meter.progress(at(seconds.end - 1)).map(|it| (it.kib_per_s >> 10, it.left_ms))
        };
        assert_eq!(run(0..10, 100, 0), Some((100, 90_000)));
        assert_eq!(run(10..20, 100, 50), Some((100, 170_000)));
        assert_eq!(run(20..30, 40, 50), Some((40, u32::MAX)));
    }
}
