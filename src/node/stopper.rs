//! [`Stopper`]: the request for a clean stop, which reaches every lane.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crossbeam_utils::CachePadded;

use crate::ring::transport::AttachQueue;

/// Stops a node, from any thread. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Stopper {
    pub(super) stopping: Arc<CachePadded<AtomicBool>>,
    pub(super) attach_queues: Arc<Vec<AttachQueue>>,
}

impl Stopper {
    /// Requests a clean stop and returns at once. The lanes finish accepted submits, transfer leadership and flush
    /// their logs, within [`DRAIN_BOUND`](super::DRAIN_BOUND).
    /// [`Node::wait`](super::Node::wait) returns afterwards.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        self.wake_lanes();
    }

    pub(super) fn wake_lanes(&self) {
        self.attach_queues.iter().for_each(|queue| queue.waker().wake());
    }
}
