//! Wakes a sleeping end of an attachment. It makes a system call only if the other end really sleeps.
//!
//! Both directions use Dekker's algorithm. The end that goes to sleep first announces it and then checks the ring once
//! more. The end that publishes a record then checks for the announcement. A fence between the two steps, on both
//! sides, ensures that at least one end sees the other. A lane that never sleeps says so once, and its engines need no
//! fence. A thread that waits for several lanes sleeps on the words of all its rings, and any of them wakes it.
//!
//! A takeover's apply thread may stay asleep on the word while a *caller*, a thread of the program, takes the next
//! completion. The word's value then says whom the lane wakes, and each of the two sleeps on a futex bit of its own.

use alloc::sync::Arc;
use core::sync::atomic::{Ordering, compiler_fence};

use super::memory::{AtomicU32, fence};
use super::{EngineEnd, LaneEnd, RingRegion};

/// The lane polls its rings, or will do so before it blocks.
pub(super) const AWAKE: u32 = 0;
/// The lane blocks or is about to.
pub(super) const PARKED: u32 = 1;
const NEVER_PARKS: u32 = 2;
/// The lane blocks and also waits for room in the completion ring.
const PARKED_FOR_ROOM: u32 = 4;
/// The lane has ended and no longer polls the ring.
const GONE: u32 = 3;

/// The engine's thread is awake, or is being woken.
pub(crate) const ENGINE_AWAKE: u32 = 0;
/// The engine's thread sleeps or is about to. This is the value of the futex word to wait on.
pub const ASLEEP: u32 = 1;
/// A caller sleeps on the word, with [`CALLER_BIT`].
#[cfg(feature = "client")]
pub(crate) const CALLER_ASLEEP: u32 = 3;
/// A caller in the lane's process sleeps on the eventfd of [`EngineEnd::caller_event`].
#[cfg(feature = "client")]
pub(crate) const CALLER_POLLS: u32 = 4;
/// The lane has woken the caller.
#[cfg(feature = "client")]
const CALLER_WOKEN: u32 = 5;

/// The futex bit of a caller.
#[cfg(feature = "client")]
pub(crate) const CALLER_BIT: core::num::NonZeroU32 = core::num::NonZeroU32::MIN;

impl LaneEnd {
    /// Announces that the lane never blocks, so that engines need not wake it.
    pub fn never_parks(&self) {
        self.region.lane_word().store(NEVER_PARKS, Ordering::Release);
    }

    /// Announces that the lane is about to block. Call [`fence_before_sleep`] once after doing this for all rings, and
    /// then check each ring again. With `for_room` the lane also waits for the engine to consume completions.
    pub fn enter_park(&self, for_room: bool) {
        self.region.lane_word().store(if for_room { PARKED_FOR_ROOM } else { PARKED }, Ordering::Relaxed);
    }

    /// Announces that the lane is awake again.
    pub fn leave_park(&self) {
        self.region.lane_word().store(AWAKE, Ordering::Relaxed);
    }

    /// Announces that the lane no longer polls the ring. The outcome of unanswered submits is unknown.
    pub fn close(&self) {
        self.region.lane_word().store(GONE, Ordering::Release);
    }

    /// Returns the futex word to wake, once, if the engine's thread sleeps. Call it after publishing a completion.
    pub fn take_sleeper(&self) -> Option<&AtomicU32> {
        take_sleeper(&self.region)
    }
}

/// Lets other threads of an engine wake the one that sleeps on its ring. It must check for their reason before it
/// sleeps.
#[derive(Clone, Debug)]
pub struct EngineWaker {
    region: Arc<RingRegion>,
}

impl EngineWaker {
    /// Returns the futex word to wake if the engine's thread sleeps. Call it after writing the reason for the wakeup.
    /// If the lane has already taken the word, the lane wakes the thread.
    pub fn take_sleeper(&self) -> Option<&AtomicU32> {
        take_sleeper(&self.region)
    }

    /// The futex word.
    pub(crate) fn word(&self) -> &AtomicU32 {
        self.region.engine_word()
    }
}

pub(super) fn take_sleeper(region: &RingRegion) -> Option<&AtomicU32> {
    fence(Ordering::SeqCst);
    let word = region.engine_word();
    if word.load(Ordering::Relaxed) != ASLEEP {
        return None;
    }
    word.store(ENGINE_AWAKE, Ordering::Relaxed);
    Some(word)
}

/// Returns the futex word and its former value, once, if a caller must be woken. Call it after [`take_sleeper`].
#[cfg(feature = "client")]
pub(super) fn take_caller(region: &RingRegion) -> Option<(&AtomicU32, u32)> {
    let word = region.engine_word();
    let seen = Some(word.load(Ordering::Relaxed)).filter(|seen| matches!(*seen, CALLER_ASLEEP | CALLER_POLLS))?;
    // A store could undo the return of the word to the apply thread.
    word.compare_exchange(seen, CALLER_WOKEN, Ordering::Relaxed, Ordering::Relaxed).ok().map(|_| (word, seen))
}

/// Call this between announcing that a lane or an engine's thread will sleep and the last check of its rings.
pub fn fence_before_sleep() {
    fence(Ordering::SeqCst);
}

impl EngineEnd {
    /// Returns `true` to one caller if the lane must be woken. Call it after publishing a submit.
    #[inline]
    pub fn must_wake(&self) -> bool {
        // The lane may be about to stop polling this ring, so its state must not be read long before the submit.
        compiler_fence(Ordering::SeqCst);
        let seen = self.region.lane_word().load(Ordering::Relaxed);
        if seen == NEVER_PARKS {
            return false;
        }
        fence(Ordering::SeqCst);
        let seen = self.region.lane_word().load(Ordering::Relaxed);
        if matches!(seen, PARKED | PARKED_FOR_ROOM) { self.claim_wake(seen) } else { self.ring_if_unwatched(seen) }
    }

    /// Whether the caller must wake the lane because it has more completions. Call it after consuming completions. It
    /// has no fence: a missed wakeup is made up for by the next consumed completion, or by the lane's timers.
    #[inline]
    pub fn must_wake_for_room(&self) -> bool {
        self.region.lane_word().load(Ordering::Relaxed) == PARKED_FOR_ROOM && self.claim_wake(PARKED_FOR_ROOM)
    }

    fn claim_wake(&self, seen: u32) -> bool {
        self.region.lane_word().compare_exchange(seen, AWAKE, Ordering::SeqCst, Ordering::Relaxed).is_ok()
    }

    /// Whether the lane has ended.
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.region.lane_word().load(Ordering::Acquire) == GONE
    }

    /// Announces that the engine's thread is about to sleep. Call [`fence_before_sleep`] once after doing this for all
    /// rings, and then check each ring with [`EngineEnd::has_event`], and any other wakeup reason.
    pub fn enter_sleep(&self) {
        self.sleep_word().store(ASLEEP, Ordering::Relaxed);
    }

    /// The futex word. The thread sleeps while its value is [`ASLEEP`].
    pub fn sleep_word(&self) -> &AtomicU32 {
        self.region.engine_word()
    }

    /// Whether the thread must not sleep: there is a completion, or the lane has ended.
    pub fn has_event(&self) -> bool {
        self.completions.has_record() || self.is_closed()
    }

    /// Announces that the engine's thread is awake again.
    pub fn leave_sleep(&self) {
        self.sleep_word().store(ENGINE_AWAKE, Ordering::Relaxed);
    }

    /// Returns the eventfd for [`CALLER_POLLS`]. Set it before the word gets that value.
    #[cfg(feature = "client")]
    pub(crate) fn caller_event(&self) -> &super::caller_event::CallerEvent {
        &self.region.caller_event
    }

    /// Returns a waker for other threads of the engine.
    pub fn waker(&self) -> EngineWaker {
        EngineWaker { region: Arc::clone(&self.region) }
    }
}
