//! A timeout after which a silent peer counts as failed.

use core::time::Duration;

use crate::types::Time;

/// Ratio of the timeout to the longest recent silence of a live peer.
const SILENCE_FACTOR: u32 = 3;

/// Ratio of the longest to the shortest timeout. In the worst case, a failed peer is detected that much later.
const GROWTH_MAX: u32 = 4;

/// A silence counts for one to two such periods.
const PERIOD: Duration = Duration::from_secs(10);

/// A timeout that adapts to the pace of the peers.
///
/// On an idle machine peers speak at regular intervals, and the timeout is at its minimum. On a machine that is short
/// of CPU time, live peers are sometimes silent for longer. The timeout then grows, because replacing a live peer costs
/// more than waiting for it. It shrinks again once all peers have been regular for a while.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AdaptiveTimeout {
    min: Duration,
    /// Kept ready, because lanes read it in every turn.
    current: Duration,
    /// The longest silence in the current period.
    longest: Duration,
    /// The longest silence in the previous period.
    longest_before: Duration,
    period_began: Time,
}

impl AdaptiveTimeout {
    /// Creates a timeout that starts at its minimum.
    pub(crate) fn new(min: Duration) -> AdaptiveTimeout {
        let zero = Duration::ZERO;
        AdaptiveTimeout { min, current: min, longest: zero, longest_before: zero, period_began: Time(0) }
    }

    /// Records that a peer has spoken after `silence`. Ignores a silence beyond the largest timeout: that was an
    /// absence, such as a restart, and does not measure the peer's pace.
    #[inline]
    pub(crate) fn observe(&mut self, now: Time, silence: Duration) {
        let age = now.since(self.period_began);
        if age < PERIOD && silence <= self.longest {
            return;
        }
        if age >= PERIOD {
            self.longest_before = if age < 2 * PERIOD { self.longest } else { Duration::ZERO };
            (self.longest, self.period_began) = (Duration::ZERO, now);
        }
        if silence <= GROWTH_MAX * self.min {
            self.longest = self.longest.max(silence);
        }
        let silence = self.longest.max(self.longest_before);
        self.current = (SILENCE_FACTOR * silence).clamp(self.min, GROWTH_MAX * self.min);
    }

    /// Returns the current timeout.
    pub(crate) fn get(&self) -> Duration {
        self.current
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: Duration = Duration::from_millis(150);

    fn at(millis: u64) -> Time {
        Time(0).plus(Duration::from_millis(millis))
    }

    fn observe_every(timeout: &mut AdaptiveTimeout, (from_ms, to_ms): (u64, u64), silence_ms: u64) {
        for now_ms in (from_ms..to_ms).step_by(silence_ms as usize) {
            timeout.observe(at(now_ms), Duration::from_millis(silence_ms));
        }
    }

    #[test]
    fn timeout_stays_minimal_while_peers_speak_regularly() {
        let mut timeout = AdaptiveTimeout::new(MIN);
        assert_eq!(timeout.get(), MIN);
        observe_every(&mut timeout, (0, 60_000), 30);
        assert_eq!(timeout.get(), MIN);
    }

    #[test]
    fn timeout_grows_with_silences_up_to_a_bound_and_shrinks_again() {
        let mut timeout = AdaptiveTimeout::new(MIN);
        observe_every(&mut timeout, (0, 1000), 30);
        timeout.observe(at(1000), Duration::from_millis(100));
        assert_eq!(timeout.get(), Duration::from_millis(300));
        timeout.observe(at(1200), Duration::from_millis(400));
        assert_eq!(timeout.get(), GROWTH_MAX * MIN);
        observe_every(&mut timeout, (1230, 9000), 30);
        assert_eq!(timeout.get(), GROWTH_MAX * MIN, "the silence is recent");
        observe_every(&mut timeout, (9000, 31_000), 30);
        assert_eq!(timeout.get(), MIN);
    }

    #[test]
    fn an_absent_peer_does_not_change_the_timeout() {
        let mut timeout = AdaptiveTimeout::new(MIN);
        timeout.observe(at(1000), Duration::from_secs(5));
        assert_eq!(timeout.get(), MIN);
    }
}
