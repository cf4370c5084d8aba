//! The rings behind the ways that the parts without I/O have to the node.

use crate::client::ring::retaining::{KeeperEvent, RecordKeeper};
use crate::client::ring::{Attachment, Replica};
use crate::engine::buffer::{ENTRIES_MAX, StreamPort};
use crate::engine::owned::{OwnedRing, RingEvent};
use crate::engine::shortcut::StreamReaders;
use crate::ring::retained::RetainedRecord;
use crate::types::{Acks, Index, ShardId, Stamp};
use crate::watermark::replay::ReplayQueue;
use crate::wire::client::{Outcome, Reply};

/// An attachment for submits. `None` after the takeover has ended.
pub(super) struct RingPort(pub(super) Option<Attachment>);

impl RingPort {
    pub(super) fn new(mut ring: Attachment) -> RingPort {
        ring.reserve_requests(2 * ENTRIES_MAX);
        RingPort(Some(ring))
    }
}

impl StreamPort for RingPort {
    type Ring = RecordKeeper;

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

impl OwnedRing for RecordKeeper {
    type Place = RetainedRecord;

    #[inline]
    fn poll(&mut self, mut each: impl FnMut(RingEvent<RetainedRecord>)) {
        RecordKeeper::poll(self, |event| match event {
            KeeperEvent::Published(stamp, place) => each(RingEvent::Published(stamp, place)),
            KeeperEvent::Outcome(request, outcome) => each(RingEvent::Outcome(request, outcome)),
        });
    }

    fn has_ended(&self) -> bool {
        RecordKeeper::has_ended(self)
    }

    fn is_consumed(&self) -> bool {
        RecordKeeper::is_consumed(self)
    }

    fn copy(&self, place: RetainedRecord, into: &mut Vec<u8>) -> bool {
        RecordKeeper::copy(self, place, into)
    }

    fn release(&mut self, place: RetainedRecord) {
        RecordKeeper::release(self, place);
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
