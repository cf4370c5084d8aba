//! Frees the rings of detached engines beside the lane. Unmapping them can sleep, and takes time for every page.

use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};

use crate::os::affinity::use_all_cores;
use crate::ring::RingRegion;

/// Handle of a thread that drops regions. The thread ends with it.
#[derive(Debug)]
pub(super) struct Reaper(Sender<Arc<RingRegion>>);

impl Reaper {
    pub(super) fn start() -> Reaper {
        let (sender, regions) = channel();
        // Without the thread, sending fails and the lane drops the region itself.
        let _ = crate::os::thread::spawn("plimsoll-unmap", move || {
            use_all_cores();
            regions.into_iter().for_each(drop);
        });
        Reaper(sender)
    }

    /// Drops `holder`, which has references to `region`, and leaves the last reference to the thread.
    pub(super) fn release<T>(&self, region: Arc<RingRegion>, holder: T) {
        drop(holder);
        let _ = self.0.send(region);
    }
}
