//! Decides which rings the lane polls. An idle ring leaves that list, and returns when its engine rings the
//! [doorbell](crate::ring::doorbell).
//!
//! The engines of a lane that never blocks use no fence after a submit. One of them may thus miss the request to ring
//! while its record is on the way to memory. The lane therefore polls a ring for one more sweep after the request.

use core::time::Duration;

use super::{AttachedEngine, RingClientTransport};
use crate::ring::doorbell::GROUPS;
use crate::ring::wake;

/// Time between two sweeps. Each takes an idle ring one step further in [`Watch`].
pub(super) const SWEEP_PERIOD: Duration = Duration::from_millis(1);

/// Up to this number of rings, polling costs less than the doorbell.
const FEW_RINGS: usize = 4;

/// Unwatched rings that are checked per [`SWEEP_PERIOD`], in case that another engine has cleared their bit.
const CHECKS_PER_PERIOD: usize = 4;

/// The lane's attention to one ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Watch {
    /// The ring has had work since the last sweep.
    Active,
    /// The ring has had no work since the last sweep.
    Idle,
    /// The engine was asked to ring the doorbell. The lane still polls the ring.
    Leaving,
    Unwatched,
}

impl AttachedEngine {
    /// Whether the engine wakes the lane through the doorbell, and not through its own ring.
    pub(super) fn uses_doorbell(&self) -> bool {
        matches!(self.watch, Watch::Leaving | Watch::Unwatched)
    }

    /// Takes an idle ring one step further. Returns whether the lane still polls it.
    fn age(&mut self, slot: usize) -> bool {
        if self.has_work() {
            return true;
        }
        self.watch = match self.watch {
            Watch::Idle if self.end.has_doorbell() => {
                self.end.request_doorbell(slot % GROUPS);
                Watch::Leaving
            }
            Watch::Active | Watch::Idle => Watch::Idle,
            Watch::Leaving | Watch::Unwatched => Watch::Unwatched,
        };
        self.watch != Watch::Unwatched
    }
}

impl RingClientTransport {
    /// The engines whose rings are polled.
    pub(super) fn watched_engines(&self) -> impl Iterator<Item = &AttachedEngine> {
        self.watched.iter().filter_map(|slot| self.engines[*slot].as_ref())
    }

    /// Polls this ring from now on, until it has been idle for some sweeps.
    #[inline]
    pub(super) fn watch(&mut self, slot: usize) {
        let Some(engine) = &mut self.engines[slot] else { return };
        if engine.uses_doorbell() {
            if self.never_parks { engine.end.never_parks() } else { engine.end.leave_park() }
        }
        if std::mem::replace(&mut engine.watch, Watch::Active) == Watch::Unwatched {
            self.watched.push(slot);
        }
    }

    /// Adds the rings that have rung to the list, and removes idle rings if a sweep is due.
    #[inline]
    pub(super) fn update_watched(&mut self) {
        if self.has_rung() {
            self.answer_doorbell();
        }
        if self.engines.len() > FEW_RINGS && self.now >= self.swept_at.plus(SWEEP_PERIOD) {
            self.sweep();
        }
    }

    #[inline]
    pub(super) fn has_rung(&self) -> bool {
        self.doorbell.as_ref().is_some_and(|doorbell| doorbell.has_rung())
    }

    #[inline(never)]
    fn answer_doorbell(&mut self) {
        let Some(doorbell) = &self.doorbell else { return };
        for group in doorbell.take_groups() {
            for slot in (group..self.engines.len()).step_by(GROUPS) {
                self.watch_if_written(slot);
            }
        }
    }

    fn watch_if_written(&mut self, slot: usize) {
        if self.engines[slot].as_ref().is_some_and(|engine| engine.end.submits.has_record()) {
            self.watch(slot);
        }
    }

    #[cold]
    fn sweep(&mut self) {
        let periods = self.now.since(self.swept_at).as_nanos() / SWEEP_PERIOD.as_nanos();
        self.swept_at = self.now;
        if self.watched.len() > FEW_RINGS {
            // Orders the requests of the last sweep before the checks of this sweep.
            wake::fence_before_sleep();
            let engines = &mut self.engines;
            self.watched.retain(|&slot| engines[slot].as_mut().is_some_and(|engine| engine.age(slot)));
        }
        let checks = (periods * CHECKS_PER_PERIOD as u128).min(self.engines.len() as u128);
        for _ in 0..checks {
            self.checked_slot = (self.checked_slot + 1) % self.engines.len();
            self.watch_if_written(self.checked_slot);
        }
    }
}
