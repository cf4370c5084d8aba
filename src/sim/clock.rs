//! Simulated clocks. Each one starts anywhere, drifts a little, and sometimes jumps forward. It never goes back.

use super::environment::SharedEnvironment;
use crate::io::Clock;
use crate::types::Time;

/// The longest wait, 13 days. No run takes that long, and its product with a drift fits 64 bits.
const AHEAD_NS_MAX: u64 = 1 << 50;

#[derive(Clone, Debug)]
pub(super) struct ClockState {
    pub(super) drift_ppm: i64,
    /// The node's clock at the simulated time `since_ns`.
    base_ns: u64,
    since_ns: u64,
}

impl ClockState {
    pub(super) fn new(drift_ppm: i64, base_ns: u64) -> ClockState {
        ClockState { drift_ppm, base_ns, since_ns: 0 }
    }

    pub(super) fn local_ns(&self, world_ns: u64) -> u64 {
        let passed = (world_ns - self.since_ns) as i64;
        self.base_ns.wrapping_add_signed(passed + passed * self.drift_ppm / 1_000_000)
    }

    /// The simulated time at which the clock shows `local`, or slightly later.
    pub(super) fn world_ns(&self, local: Time) -> u64 {
        if local == Time::NEVER {
            return u64::MAX;
        }
        let ahead = local.0.saturating_sub(self.base_ns).min(AHEAD_NS_MAX) as i64;
        let drift = ahead * self.drift_ppm / 1_000_000;
        // A first-order estimate, rounded up: an early wake-up would have to be repeated.
        self.since_ns + (ahead - drift + ahead / 2_000_000 + 2) as u64
    }

    /// Moves the clock forward by `jump_ns` from `world_ns` on.
    pub(super) fn jump(&mut self, world_ns: u64, jump_ns: u64) {
        self.base_ns = self.local_ns(world_ns) + jump_ns;
        self.since_ns = world_ns;
    }
}

pub(super) struct SimClock {
    pub(super) env: SharedEnvironment,
    pub(super) node: usize,
}

impl Clock for SimClock {
    fn now(&self) -> Time {
        let env = self.env.borrow();
        Time(env.nodes[self.node].clock.local_ns(env.now_ns))
    }
}
