//! Lets a *caller*, a thread of the program, take the steps of the apply thread while that thread sleeps.
//!
//! The apply thread keeps all slow work: loads, saves, and the beginning and the end of a tenure. It also applies the
//! records whenever no caller does, so a program that stops calling only loses speed.

use core::cell::Cell;
use core::panic::RefUnwindSafe;
use core::sync::atomic::{AtomicBool, Ordering, fence};
use core::time::Duration;
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};

use super::apply_thread::IDLE_TIMEOUT;
use super::{MAY_READ_CLOCK, SharedTakeover, Takeover};
use crate::client::ring::handoff::{Listener, SharedWord};
use crate::engine::SubmitFate;
use crate::types::Stamp;

thread_local! {
    /// The takeover whose step this thread takes. Has no destructor.
    static STEPPING: Cell<*const SharedTakeover> = const { Cell::new(core::ptr::null()) };
}

/// The apply thread's state, whatever its engine.
pub(super) trait SharedApplier: RefUnwindSafe + Send + Sync {
    /// Applies the safe records, and names the step's listener. `None`: the apply thread has the records instead.
    fn step(&self, shared: &SharedTakeover, step: &mut CallerStep<'_>) -> Option<SharedWord>;
}

/// The callers of a takeover.
#[derive(Default)]
pub(super) struct Callers {
    applier: OnceLock<Arc<dyn SharedApplier>>,
    are_willing: AtomicBool,
    /// Whether a caller takes a step, or sleeps between two steps. Other threads then wait in the usual way.
    is_seat_taken: AtomicBool,
    /// Whether an event loop may be the listener.
    has_loop: AtomicBool,
}

/// The wishes of a caller for one step.
pub(super) struct CallerStep<'a> {
    /// The eventfd of an event loop.
    pub(super) event: Option<&'a Arc<OwnedFd>>,
    /// Returns whether a thread goes on waiting.
    is_waiting: &'a dyn Fn() -> bool,
    has_listened: bool,
}

impl<'a> CallerStep<'a> {
    /// Returns the thread that the next commit must wake.
    pub(super) fn listener(&mut self) -> Listener<'a> {
        self.has_listened = (self.is_waiting)();
        self.event.map_or(if self.has_listened { Listener::Caller } else { Listener::OwnThread }, Listener::EventLoop)
    }
}

impl Callers {
    pub(super) fn serve(&self, applier: Arc<dyn SharedApplier>) {
        let _ = self.applier.set(applier);
    }

    /// Whether the program has ever asked to apply records.
    pub(super) fn are_willing(&self) -> bool {
        self.are_willing.load(Ordering::Relaxed)
    }

    /// Wakes a sleeping caller, because the apply thread has applied records or has become the listener.
    pub(super) fn displace(&self, word: impl FnOnce() -> SharedWord) {
        if self.are_willing() {
            fence(Ordering::SeqCst);
            if self.is_seat_taken.load(Ordering::Relaxed) {
                word().wake_caller();
            }
        }
    }
}

impl Takeover {
    /// Waits like [`Takeover::wait`], and meanwhile applies the leading engine's safe records on this thread. That
    /// saves a hand-off between threads. Several threads may call it; one of them applies at a time.
    ///
    /// The call may run `apply`, `apply_batch`, `store_bookmark`, `flush` and `digest_tables`, so the thread must hold
    /// no lock that these functions need. They still run one at a time, and the takeover's thread runs them whenever no
    /// such call is in progress. On a node with several lanes, that is always so unless the cluster has bundles.
    pub fn wait_applying(&self, stamp: Stamp, timeout: Duration) -> SubmitFate {
        let shared = &**self.0;
        let is_pending = || shared.state.board.fate(stamp) == SubmitFate::Pending;
        // Only a timeout that can end needs the clock.
        let begun = (timeout < Duration::MAX).then(|| shared.now());
        let left = || begun.map_or(timeout, |begun| timeout.saturating_sub(shared.now().since(begun)));
        shared.send_for(stamp);
        if is_pending() {
            MAY_READ_CLOCK.set(true);
            shared.as_caller(|applier| {
                let is_waiting = &|| is_pending() && !left().is_zero();
                let mut step = CallerStep { event: None, is_waiting, has_listened: false };
                while let Some(word) = applier.step(shared, &mut step).filter(|_| step.has_listened) {
                    word.sleep_as_caller(shared.options.spin, left().min(IDLE_TIMEOUT));
                }
            });
        }
        if is_pending() { self.wait(stamp, left()) } else { self.fate(stamp) }
    }
}

impl SharedTakeover {
    /// Runs `steps` unless another caller takes steps.
    fn as_caller(&self, steps: impl FnOnce(&dyn SharedApplier)) {
        let callers = &self.callers;
        if !callers.are_willing() {
            callers.are_willing.store(true, Ordering::Relaxed);
            self.apply_waker.wake();
        }
        let Some(applier) = callers.applier.get().filter(|_| self.state.board.leading().is_some()) else { return };
        if callers.is_seat_taken.load(Ordering::Relaxed) || callers.is_seat_taken.swap(true, Ordering::SeqCst) {
            return;
        }
        let outer = STEPPING.replace(self);
        steps(&**applier);
        STEPPING.set(outer);
        callers.is_seat_taken.store(false, Ordering::Release);
    }

    /// Takes a step for an event loop, and makes the loop the listener.
    pub(super) fn apply_for_loop(&self, event: &Arc<OwnedFd>) {
        if !self.options.is_embedded() {
            return;
        }
        self.as_caller(|applier| {
            self.callers.has_loop.store(true, Ordering::Relaxed);
            applier.step(self, &mut CallerStep { event: Some(event), is_waiting: &|| false, has_listened: false });
        });
    }

    /// Lets the apply thread listen again, because the event loop may be the thread that is about to sleep.
    #[inline]
    pub(super) fn recall_from_loop(&self) {
        if self.callers.has_loop.load(Ordering::Relaxed) && self.callers.has_loop.swap(false, Ordering::Relaxed) {
            self.apply_waker.wake();
        }
    }

    /// Whether this thread is within a step that it takes as a caller.
    pub(super) fn is_stepping(&self) -> bool {
        core::ptr::eq(STEPPING.get(), self)
    }
}
