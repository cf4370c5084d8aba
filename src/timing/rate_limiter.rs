//! [`RateLimiter`]: a limit on actions that others can trigger.

use core::time::Duration;

use crate::types::Time;

/// A token bucket: allows a burst, and then one action per interval.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    burst: u32,
    interval: Duration,
    tokens: u32,
    refilled_at: Time,
}

impl RateLimiter {
    pub(crate) fn new(burst: u32, pause: Duration) -> RateLimiter {
        RateLimiter { burst, interval: pause, tokens: burst, refilled_at: Time(0) }
    }

    /// Takes a token, if there is one.
    pub(crate) fn try_acquire(&mut self, now: Time) -> bool {
        let more = now.since(self.refilled_at).as_nanos() as u64 / self.interval.as_nanos() as u64;
        if more > 0 {
            self.tokens = u32::try_from(more).unwrap_or(self.burst).saturating_add(self.tokens).min(self.burst);
            self.refilled_at = now;
        }
        let is_left = self.tokens > 0;
        self.tokens -= u32::from(is_left);
        is_left
    }

    /// Returns tokens that were well spent.
    pub(crate) fn refund(&mut self, more: u32) {
        self.tokens = (self.tokens + more).min(self.burst);
    }

    pub(crate) fn refill(&mut self) {
        self.tokens = self.burst;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_a_burst_then_one_per_interval() {
        let mut limiter = RateLimiter::new(3, Duration::from_millis(1));
        let at = |us| Time(1_000_000_000).plus(Duration::from_micros(us));
        let mut taken = |us| (0..10).filter(|_| limiter.try_acquire(at(us))).count();
        assert_eq!([taken(0), taken(999), taken(1_000), taken(2_500), taken(60_000)], [3, 0, 1, 1, 3]);
        assert!(!limiter.try_acquire(at(60_000)));
        limiter.refund(1);
        assert!(limiter.try_acquire(at(60_000)) && !limiter.try_acquire(at(60_000)));
        limiter.refund(5);
        assert_eq!((0..5).filter(|_| limiter.try_acquire(at(60_000))).count(), 3, "and no more than that");
    }
}
