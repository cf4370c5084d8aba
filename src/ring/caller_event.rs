//! The eventfd by which a lane wakes an event loop that applies records itself.

use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// The eventfd of a region's event loop. Only a lane in the same process sees it.
#[derive(Debug, Default)]
pub(crate) struct CallerEvent(Mutex<Weak<OwnedFd>>);

impl CallerEvent {
    pub(crate) fn set(&self, event: &Arc<OwnedFd>) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.as_ptr() != Arc::as_ptr(event) {
            *known = Arc::downgrade(event);
        }
    }

    /// Never waits for the lock, because a thread that holds it looks for completions afterwards.
    pub(super) fn signal(&self) {
        if let Some(event) = self.0.try_lock().ok().and_then(|event| event.upgrade()) {
            // A full counter is readable, too.
            let _ = rustix::io::write(&event, &1_u64.to_ne_bytes());
        }
    }
}
