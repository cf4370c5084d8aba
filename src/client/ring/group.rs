//! Attachments for a takeover: a wait for several rings, and notices of idle streams.

use core::time::Duration;

use super::wait::{self, ThreadWaker, WakeSignal};
use super::{Attachment, RingError};
use crate::client::RequestId;
use crate::ring::attach::AttachError;
use crate::types::{ShardId, Stamp};
use crate::wire::client::Request;

/// Attachments to the first shards, which one thread uses.
#[derive(Debug)]
pub(crate) struct RingGroup {
    rings: Vec<Attachment>,
    signal: WakeSignal,
}

impl Attachment {
    /// Promises that no record up to `stamp` follows. The node rejects that behind a rejected record.
    pub(crate) fn report_idle(&mut self, stamp: Stamp) -> Result<RequestId, RingError> {
        self.send_request(|request, shard| Request::Idle { request, shard, stamp })
    }

    /// Allocates the memory for this number of outstanding requests.
    pub(crate) fn reserve_requests(&mut self, count: usize) {
        self.outstanding.reserve(count);
    }

    /// Whether the attachment is known to have ended. Makes no system call.
    pub(crate) fn has_ended(&self) -> bool {
        self.end_reason.is_some()
    }
}

impl RingGroup {
    pub(crate) fn new(rings: Vec<Attachment>) -> RingGroup {
        RingGroup { signal: WakeSignal::new(rings.first()), rings }
    }

    pub(crate) fn ring(&mut self, shard: ShardId) -> &mut Attachment {
        &mut self.rings[shard.0 as usize]
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Attachment> {
        self.rings.iter_mut()
    }

    /// Waits until a ring has something to poll, or a waker wakes the thread, at most for `timeout`.
    pub(crate) fn wait(&mut self, timeout: Duration) {
        wait::wait(&mut self.rings, Some(&self.signal), timeout);
    }

    pub(crate) fn waker(&self) -> ThreadWaker {
        self.signal.waker()
    }

    /// Whether any attachment is known to have ended.
    pub(crate) fn has_ended(&self) -> bool {
        self.rings.iter().any(Attachment::has_ended)
    }

    /// Ends all attachments and attaches again. No reply to an earlier request follows.
    pub(crate) fn reattach(&mut self) -> Result<(), AttachError> {
        for ring in &mut self.rings {
            ring.mark_ended("another attachment has ended".to_owned());
            ring.reattach()?;
            ring.poll(|_| {});
        }
        self.signal.set_ring(self.rings.first());
        Ok(())
    }
}
