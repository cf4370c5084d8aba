//! The rings behind the ways that the parts without I/O have to the node.

use crate::client::ring::bundles::SealerSleep;
use crate::client::ring::{Attachment, Replica};
use crate::engine::buffer::ENTRIES_MAX;
use crate::engine::port::StreamPort;
use crate::engine::shortcut::StreamReaders;
use crate::log::bundle::Bundle;
use crate::ring::attach::AttachError;
use crate::types::{Acks, Index, ShardId, Stamp};
use crate::watermark::replay::ReplayQueue;
use crate::wire::client::{Outcome, Reply};

/// An attachment for submits. `None` after the takeover has ended.
#[derive(Default)]
pub(super) struct RingPort(Option<Attachment>);

impl RingPort {
    pub(super) fn new(mut ring: Attachment) -> RingPort {
        ring.reserve_requests(2 * ENTRIES_MAX);
        RingPort(Some(ring))
    }

    /// Attaches again if the attachment has ended.
    pub(super) fn reattach(&mut self) -> Result<(), AttachError> {
        let Some(ring) = &mut self.0 else { return Ok(()) };
        ring.wake_sealer();
        ring.reattach()
    }

    /// Releases the attachment.
    pub(super) fn end(&mut self) {
        if let Some(ring) = self.0.take() {
            ring.wake_sealer();
        }
    }

    /// Prepares the sleep of the sealer. `None` after the takeover has ended.
    pub(super) fn prepare_sleep(&mut self) -> Option<SealerSleep> {
        self.0.as_ref().map(Attachment::prepare_sealer_sleep)
    }
}

impl StreamPort for RingPort {
    #[inline]
    fn send(&mut self, stream: ShardId, stamp: Stamp, record: &[u8]) -> Option<u64> {
        let ring = self.0.as_mut()?.for_shard(stream);
        let request = match record {
            [] => ring.report_idle(stamp),
            _ => ring.submit(record, stamp.timestamp, stamp.epoch, Acks::Quorum),
        };
        request.ok().map(|request| request.0)
    }

    #[inline]
    fn populator(&self) -> Option<impl FnOnce() + use<>> {
        self.0.as_ref()?.populator()
    }

    fn send_bundle(&mut self, bundle: Bundle<'_>) -> Option<u64> {
        self.0.as_mut()?.submit_bundle(bundle).ok().map(|request| request.0)
    }

    fn wake_sealer_for_outcome(&mut self, is_wanted: bool) -> bool {
        self.0.as_ref().is_some_and(|ring| ring.wake_sealer_for_reply(is_wanted && !ring.has_ended()))
    }

    fn wake_sealer(&mut self) {
        self.0.iter().for_each(Attachment::wake_sealer);
    }

    #[inline]
    fn poll(&mut self, mut each: impl FnMut(u64, Outcome)) {
        let Some(ring) = &mut self.0 else { return };
        ring.poll(|reply| {
            if let Reply::Outcome { request, outcome } = reply {
                each(request, outcome);
            }
        });
    }

    fn has_ended(&self) -> bool {
        self.0.as_ref().is_none_or(Attachment::has_ended)
    }
}

impl StreamReaders for Replica {
    fn replay(&mut self) -> &mut ReplayQueue {
        self.replay_mut()
    }

    fn follow_watermark(&mut self, is_wanted: bool) -> Option<Stamp> {
        Replica::follow_watermark(self, is_wanted)
    }

    fn next_entry(&self, stream: ShardId) -> (Index, bool) {
        Replica::next_entry(self, stream)
    }

    fn skip_entry(&mut self, stream: ShardId) {
        Replica::skip_entry(self, stream);
    }

    fn set_paused(&mut self, stream: ShardId, is_paused: bool) {
        Replica::set_paused(self, stream, is_paused);
    }
}
