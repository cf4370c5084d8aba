//! The arrivals of an open loop.

use std::time::{Duration, Instant};

/// Arrivals at a fixed rate. A latency counts from when its arrival was due, so a pause of the system is not hidden.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrivals {
    begun: Instant,
    per_second: u64,
    taken: u64,
}

impl Arrivals {
    pub(crate) fn new(begun: Instant, per_second: u64) -> Arrivals {
        Arrivals { begun, per_second, taken: 0 }
    }

    /// The time at which the next arrival is due.
    pub(crate) fn next_due(&self) -> Instant {
        let nanos = u128::from(self.taken) * 1_000_000_000 / u128::from(self.per_second);
        self.begun + Duration::from_nanos(nanos as u64)
    }

    /// Goes on to the following arrival.
    pub(crate) fn advance(&mut self) {
        self.taken += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounding_does_not_accumulate() {
        let begun = Instant::now();
        let mut arrivals = Arrivals::new(begun, 3);
        assert_eq!(arrivals.next_due(), begun);
        for _ in 0..3000 {
            arrivals.advance();
        }
        assert_eq!(arrivals.next_due() - begun, Duration::from_secs(1000));
    }
}
