//! Frees the rings of detached engines beside the lane. Unmapping them can sleep, and takes time for every page.
//! The same holds for adding the pages of a sparse ring.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Sender, channel};

use crate::os::affinity::use_all_cores;
use crate::ring::RingRegion;

/// Handle of a thread that populates and drops regions. The thread ends with it.
#[derive(Debug)]
pub(super) struct Reaper(Sender<RegionJob>);

enum RegionJob {
    Populate(Arc<RingRegion>),
    Release(Arc<RingRegion>),
}

impl Reaper {
    pub(super) fn start() -> Reaper {
        let (sender, jobs) = channel();
        // Without the thread, sending fails and the lane drops the region itself.
        let _ = crate::os::thread::spawn("plimsoll-unmap", move || {
            use_all_cores();
            for job in jobs {
                match job {
                    RegionJob::Populate(region) => region.populate(),
                    RegionJob::Release(region) => drop(region),
                }
            }
        });
        Reaper(sender)
    }

    /// Lets the thread add all pages to the node's mapping. An engine populates only its own mapping.
    #[cold]
    pub(super) fn populate(&self, region: &Arc<RingRegion>) {
        region.is_sparse.store(false, Ordering::Relaxed);
        let _ = self.0.send(RegionJob::Populate(Arc::clone(region)));
    }

    /// Drops `holder`, which has references to `region`, and leaves the last reference to the thread.
    pub(super) fn release<T>(&self, region: Arc<RingRegion>, holder: T) {
        drop(holder);
        let _ = self.0.send(RegionJob::Release(region));
    }
}
