//! The rate at which a lane sends old entries beyond its own load.
//!
//! The lane compares the latency of its writes with their median before the catch-up. A slow write lowers the rate,
//! and any other write raises it half as much. The rate thus settles where a third of the writes are slow, which keeps
//! the median below the limit for a slow write.

use core::time::Duration;

use crate::types::Time;

/// Bounds and first value of the rate, in bytes per second.
const RATE_MIN: u64 = 16 << 20;
const RATE_MAX: u64 = 4 << 30;
const RATE_INITIAL: u64 = 32 << 20;

/// The share of the rate that a write of usual latency adds, as a divisor.
const RATE_STEP: u64 = 256;

/// The share by which a write moves the estimated median, as a divisor.
const MEDIAN_STEP: u64 = 32;

pub(crate) struct Pacer {
    pub(crate) is_catching_up: bool,
    /// Estimated median latency of writes without a catch-up. Zero before the first write.
    usual_ns: u64,
    /// Time of the last measured write.
    written_at: Option<Time>,
    rate: u64,
    /// When the last bytes were sent, and when the rate allows more.
    sent_at: Time,
    next_at: Time,
}

impl Default for Pacer {
    fn default() -> Pacer {
        Pacer {
            is_catching_up: false,
            usual_ns: 0,
            written_at: None,
            rate: RATE_INITIAL,
            sent_at: Time(0),
            next_at: Time(0),
        }
    }
}

impl Pacer {
    /// Records the latency of a write.
    pub(crate) fn record(&mut self, now: Time, latency: Duration) {
        self.written_at = Some(now);
        let latency_ns = latency.as_nanos() as u64;
        let step_ns = self.usual_ns / MEDIAN_STEP;
        if step_ns == 0 {
            self.usual_ns = latency_ns;
        } else if self.is_catching_up {
            self.adapt(latency_ns);
        } else {
            self.rate = RATE_INITIAL;
            self.usual_ns = if latency_ns > self.usual_ns { self.usual_ns + step_ns } else { self.usual_ns - step_ns };
        }
    }

    fn adapt(&mut self, latency_ns: u64) {
        if latency_ns < self.usual_ns / 2 {
            // The load has become lighter.
            self.usual_ns -= self.usual_ns / MEDIAN_STEP;
        }
        let step = self.rate / RATE_STEP;
        let rate = if latency_ns > 16 * self.usual_ns {
            // A long queue at the disk also makes measurements rare.
            self.rate - 16 * step
        } else if latency_ns > self.usual_ns + self.usual_ns / 2 {
            self.rate - 2 * step
        } else {
            self.rate + step
        };
        self.rate = rate.clamp(RATE_MIN, RATE_MAX);
    }

    /// Whether the lane has finished no write for this long, so that a catch-up disturbs nobody.
    pub(crate) fn is_idle(&self, now: Time, period: Duration) -> bool {
        self.written_at.is_none_or(|at| now.since(at) > period)
    }

    /// When the rate allows more bytes.
    pub(crate) fn next_at(&self) -> Time {
        self.next_at
    }

    /// Records that bytes were sent.
    pub(crate) fn charge(&mut self, now: Time, bytes: u64) {
        // The rate must not grow while something else limits the catch-up.
        if now.since(self.next_at) > self.next_at.since(self.sent_at) {
            self.rate = (self.rate - self.rate / 16).max(RATE_MIN);
        }
        self.sent_at = now;
        self.next_at = now.plus(Duration::from_nanos(bytes * 1_000_000_000 / self.rate));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL: Duration = Duration::from_micros(200);

    /// Returns the rate after many writes to a disk on which they are slow while the rate exceeds `capacity`.
    fn settled_rate(capacity: u64) -> u64 {
        let mut pacer = Pacer::default();
        pacer.record(Time(0), 50 * USUAL);
        for _ in 0..200 {
            pacer.record(Time(0), USUAL);
        }
        pacer.is_catching_up = true;
        for _ in 0..5000 {
            pacer.record(Time(0), if pacer.rate > capacity { 3 * USUAL } else { USUAL });
        }
        pacer.rate
    }

    #[test]
    fn rate_settles_where_writes_become_slow() {
        for capacity in [20 << 20, 100 << 20, 1 << 30] {
            let rate = settled_rate(capacity);
            assert!(rate.abs_diff(capacity) < capacity / 50, "{rate} for {capacity}");
        }
        assert_eq!(settled_rate(0), RATE_MIN, "a disk that is always slow still lets a follower catch up");
    }
}
