//! Counts a lane's turns.

use crate::types::Time;

/// A turn longer than this counts as slow, in nanoseconds. A whole commit takes less on good hardware.
pub const SLOW_TURN_NS: u64 = 1_000_000;

/// Statistics of a lane's turns.
///
/// Only turns with work are timed, because a lane may block after an idle one. Their time ends when the next turn
/// begins, so it needs no extra reading of the clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TurnStats {
    /// The number of all turns.
    pub turns: u64,
    /// The number of turns with work that took longer than [`SLOW_TURN_NS`].
    pub slow: u64,
    /// The longest turn with work, in nanoseconds.
    pub longest_ns: u64,
    began: Time,
    was_busy: bool,
}

impl TurnStats {
    /// Starts a turn, which ends the time of the last one.
    pub(crate) fn begin_turn(&mut self, now: Time) {
        self.turns += 1;
        if self.was_busy {
            let took_ns = now.0.saturating_sub(self.began.0);
            if took_ns > self.longest_ns {
                self.longest_ns = took_ns;
            }
            self.slow += u64::from(took_ns > SLOW_TURN_NS);
        }
        self.began = now;
    }

    pub(crate) fn was_busy(&self) -> bool {
        self.was_busy
    }

    pub(crate) fn end_turn(&mut self, was_busy: bool) {
        self.was_busy = was_busy;
    }
}
