//! The time of day, for decisions that a jump of the wall clock must not hasten.
//!
//! The gateway reads the wall clock, and also counts from its own start with the monotonic clock. The two clocks
//! disagree after a jump, and either may be right. A record therefore gets the later time, and expires by the earlier
//! time. A node cannot tell that its clock was ahead from the start, so a majority of the voters must have reached that
//! time, too.

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime};

/// Both clocks at the start of the first gateway in this process.
static ORIGIN: LazyLock<(u64, Instant)> = LazyLock::new(|| (wall_clock_ms(), Instant::now()));

/// Returns the milliseconds since 1970.
pub(super) fn wall_clock_ms() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// The range in which the present time lies, in milliseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimeBounds {
    /// The time by which records may expire, as far as this node knows.
    pub(super) earliest_ms: u64,
    /// The time to store with a record.
    pub(super) latest_ms: u64,
}

impl TimeBounds {
    /// Begins to count. Only later jumps are noticed.
    pub(super) fn start() {
        LazyLock::force(&ORIGIN);
    }

    pub(super) fn now() -> TimeBounds {
        let (started_ms, started) = *ORIGIN;
        TimeBounds::of(started_ms, started.elapsed(), wall_clock_ms())
    }

    fn of(started_ms: u64, elapsed: Duration, wall_ms: u64) -> TimeBounds {
        let counted_ms = started_ms + elapsed.as_millis() as u64;
        TimeBounds { earliest_ms: counted_ms.min(wall_ms), latest_ms: counted_ms.max(wall_ms) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_jump_of_the_wall_clock_shortens_an_age() {
        let at = |elapsed_ms, wall_ms| TimeBounds::of(50_000, Duration::from_millis(elapsed_ms), wall_ms);
        // The record is stored 10 ms after the start, and must stay for 100 ms.
        for stored in [at(10, 50_010), at(10, 7), at(10, 90_000)] {
            for wall_ms in [7, 50_109, 90_099, 1 << 50] {
                assert!(stored.latest_ms > at(109, wall_ms).earliest_ms.saturating_sub(100), "{stored:?} at {wall_ms}");
            }
        }
        assert_eq!(at(10, 50_010).latest_ms, at(110, 90_000).earliest_ms - 100);
    }
}
