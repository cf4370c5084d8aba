//! The descriptors through which event loops learn that a takeover has news.

use core::fmt;
use core::sync::atomic::{AtomicBool, Ordering};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::{Arc, Mutex};

use rustix::event::{EventfdFlags, eventfd};

use super::{MAY_READ_CLOCK, Takeover, TakeoverError, TakeoverErrorKind};
use crate::engine::locks::lock;

/// A descriptor for an event loop. It becomes readable when the fate of a record that this takeover has stamped, a
/// confirmed read, the lead or the failure may have changed. [`Takeover::watch`] creates it.
///
/// When the descriptor is readable, first call [`TakeoverWatch::clear`], and then ask [`Takeover::fate`],
/// [`Takeover::poll_read`], [`Takeover::leading`] and [`Takeover::has_ended`]. In that order no change is missed.
/// Records become safe in the order of their stamps, so a loop asks only for its oldest pending record.
pub struct TakeoverWatch {
    takeover: Takeover,
    event: Arc<OwnedFd>,
}

/// The descriptors of all watches of a takeover.
#[derive(Default)]
pub(super) struct Watches {
    is_in_use: AtomicBool,
    events: Mutex<Vec<Arc<OwnedFd>>>,
}

impl Takeover {
    /// Creates a descriptor for an event loop. Each loop needs a watch of its own. A new watch is readable.
    ///
    /// # Errors
    /// If the system provides no descriptor.
    pub fn watch(&self) -> Result<TakeoverWatch, TakeoverError> {
        let event = crate::os::fork::own(|| eventfd(1, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK));
        let event = Arc::new(event.map_err(|error| {
            TakeoverErrorKind::System
                .error(format!("cannot create a descriptor for a watch: {error}; raise the limit of open files"))
        })?);
        let watches = &self.0.signals.watches;
        let mut events = lock(&watches.events);
        events.push(Arc::clone(&event));
        watches.is_in_use.store(true, Ordering::Relaxed);
        drop(events);
        // Pairs with the fence before `Watches::signal`: either the loop's first look sees a change, or it is
        // signalled.
        core::sync::atomic::fence(Ordering::SeqCst);
        Ok(TakeoverWatch { takeover: self.clone(), event })
    }
}

impl Watches {
    /// Makes all other descriptors readable.
    pub(super) fn signal(&self, except: Option<&Arc<OwnedFd>>) {
        if self.is_in_use.load(Ordering::Relaxed) {
            for event in lock(&self.events).iter().filter(|event| except.is_none_or(|it| !Arc::ptr_eq(it, event))) {
                // Only a full counter could fail the write, and then the descriptor is readable already.
                let _ = rustix::io::write(event, &1_u64.to_ne_bytes());
            }
        }
    }
}

impl TakeoverWatch {
    /// Makes the descriptor unreadable until the next change. Never blocks. Reading 8 bytes from it does the same.
    pub fn clear(&self) {
        MAY_READ_CLOCK.set(true);
        // The read fails if the descriptor is not readable.
        let _ = rustix::io::read(&self.event, &mut [0; 8]);
    }

    /// Clears the descriptor like [`TakeoverWatch::clear`], and applies the leading engine's safe records on this
    /// thread. That saves a hand-off between threads: the next commit makes the descriptor readable directly. The loop
    /// must therefore call this whenever the descriptor is readable. [`Takeover::wait_applying`] has the rules.
    ///
    /// Beside a node in another process, the call only clears the descriptor.
    pub fn apply(&self) {
        self.clear();
        self.takeover.0.apply_for_loop(&self.event);
    }
}

impl AsFd for TakeoverWatch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.event.as_fd()
    }
}

impl AsRawFd for TakeoverWatch {
    fn as_raw_fd(&self) -> RawFd {
        self.event.as_raw_fd()
    }
}

impl Drop for TakeoverWatch {
    fn drop(&mut self) {
        let watches = &self.takeover.0.signals.watches;
        let mut events = lock(&watches.events);
        events.retain(|event| !Arc::ptr_eq(event, &self.event));
        watches.is_in_use.store(!events.is_empty(), Ordering::Relaxed);
        drop(events);
        self.takeover.0.recall_from_loop();
    }
}

impl fmt::Debug for TakeoverWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TakeoverWatch").field("descriptor", &self.as_raw_fd()).finish_non_exhaustive()
    }
}
