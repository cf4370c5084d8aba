//! The records in the ring of an owned stream. A record stays there until the applier takes it, or until its room is
//! needed after its commit. A rejected record moves to the buffer of the stream's port, which resubmits it.

use core::fmt::Debug;
use std::collections::VecDeque;

use super::buffer::{OwnEntry, StreamBuffer};
use super::port::{StreamPort, may_resubmit};
use crate::types::{Epoch, Index, ShardId, Stamp, Timestamp};
use crate::wire::client::Outcome;

/// The ring of an owned stream, as other threads than its owner see it. Its records are numbered from 0.
pub(crate) trait OwnedRing: Debug {
    /// The place of a record in the ring.
    type Place: Copy + Debug;

    /// Passes the records that the owner has published to `each`, and the outcomes that have arrived.
    fn poll(&mut self, each: impl FnMut(RingEvent<Self::Place>));

    /// Whether no further outcome arrives.
    fn has_ended(&self) -> bool;

    /// Whether the node has accepted or rejected all records that were reported. A request through the port cannot
    /// overtake them then.
    fn is_consumed(&self) -> bool;

    /// Appends a copy of a record. Returns false if the record has changed since it was published.
    fn copy(&self, place: Self::Place, into: &mut Vec<u8>) -> bool;

    /// Lets the owner overwrite a record and all records before it.
    fn release(&mut self, place: Self::Place);
}

/// News of an [`OwnedRing`].
pub(crate) enum RingEvent<Place> {
    Published(Stamp, Place),
    /// The outcome of the record with this number, which was reported as published before.
    Outcome(u64, Outcome),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecordState {
    Sent,
    Rejected,
    Committed(Index),
    /// The ring need not keep the record any more.
    Done,
}

#[derive(Clone, Copy, Debug)]
struct RingRecord<Place> {
    stamp: Stamp,
    place: Place,
    state: RecordState,
}

/// The records of one ring, in their order.
#[derive(Debug)]
pub(crate) struct OwnedRecords<R: OwnedRing> {
    pub(crate) ring: R,
    stream: ShardId,
    records: VecDeque<RingRecord<R::Place>>,
    /// The number of the first record in `records`.
    first: u64,
    /// The number of records in the state [`RecordState::Rejected`].
    rejected: usize,
    /// The copy of the record in hand.
    bytes: Vec<u8>,
}

impl<R: OwnedRing> OwnedRecords<R> {
    /// `capacity` is the number of records that fit the ring.
    pub(crate) fn new(ring: R, stream: ShardId, capacity: usize) -> OwnedRecords<R> {
        let records = VecDeque::with_capacity(capacity);
        OwnedRecords { ring, stream, records, first: 0, rejected: 0, bytes: Vec::new() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    pub(crate) fn has_rejected(&self) -> bool {
        self.rejected > 0
    }

    /// Whether a record of this epoch has not committed yet, and has not moved to the buffer.
    pub(crate) fn has_uncommitted(&self, epoch: Option<Epoch>) -> bool {
        let mut records = self.records.iter().rev().take_while(|record| Some(record.stamp.epoch) == epoch);
        records.any(|record| matches!(record.state, RecordState::Sent | RecordState::Rejected))
    }

    /// Whether a request through the port cannot overtake a known record of this epoch. A record of an earlier epoch
    /// may stay in the ring for ever, if its node was killed.
    pub(crate) fn is_consumed(&self, epoch: Option<Epoch>) -> bool {
        self.records.back().is_none_or(|last| Some(last.stamp.epoch) != epoch) || self.ring.is_consumed()
    }

    /// Finds new records and processes outcomes. Marks the buffer as broken if a record of its tenure may be lost.
    /// Returns the timestamp of the last new record of the tenure.
    #[inline]
    pub(crate) fn poll(&mut self, buffer: &mut StreamBuffer<impl StreamPort>) -> Option<Timestamp> {
        let OwnedRecords { ring, records, first, rejected, .. } = self;
        let epoch = buffer.epoch();
        let mut last = None;
        ring.poll(|event| match event {
            RingEvent::Published(stamp, place) => {
                records.push_back(RingRecord { stamp, place, state: RecordState::Sent });
                last = Some(stamp.timestamp).filter(|_| Some(stamp.epoch) == epoch);
            }
            RingEvent::Outcome(request, outcome) => {
                let found = request.checked_sub(*first).and_then(|at| records.get_mut(at as usize));
                let Some(record) = found.filter(|record| record.state == RecordState::Sent) else {
                    return buffer.mark_broken();
                };
                record.state = match outcome {
                    _ if Some(record.stamp.epoch) != epoch => RecordState::Done,
                    Outcome::Committed { id, .. } => RecordState::Committed(id.index),
                    _ => RecordState::Rejected,
                };
                if record.state == RecordState::Rejected {
                    *rejected += 1;
                    if !may_resubmit(outcome) {
                        buffer.mark_broken();
                    }
                }
            }
        });
        let has_ended = self.ring.has_ended();
        if has_ended && self.has_uncommitted(epoch) {
            buffer.mark_broken();
        }
        self.remove_while(|record, _| match record.state {
            RecordState::Done => true,
            RecordState::Sent => has_ended,
            _ => has_ended || Some(record.stamp.epoch) != epoch,
        });
        last
    }

    /// Removes the first committed records, as long as `take` returns true. Returns whether it removed any.
    #[inline]
    pub(crate) fn take_committed(&mut self, take: &mut impl FnMut(OwnEntry<'_>) -> bool) -> bool {
        let stream = self.stream;
        let mut bytes = core::mem::take(&mut self.bytes);
        let has_removed = self.remove_while(|&RingRecord { stamp, place, state }, ring| {
            let RecordState::Committed(index) = state else { return state == RecordState::Done };
            bytes.clear();
            // The applier reads a changed record from the log.
            !ring.copy(place, &mut bytes) || take(OwnEntry { stream, stamp, index, record: &bytes })
        });
        self.bytes = bytes;
        has_removed
    }

    /// Frees the room of the first committed records. The applier reads them from the log.
    pub(crate) fn drop_committed(&mut self) {
        self.remove_while(|record, _| matches!(record.state, RecordState::Committed(_) | RecordState::Done));
    }

    /// Moves rejected records to the buffer, in their order and as far as it has room.
    pub(crate) fn resubmit(&mut self, buffer: &mut StreamBuffer<impl StreamPort>) {
        let OwnedRecords { ring, stream, records, rejected, bytes, .. } = self;
        let answered = records.iter_mut().take_while(|record| record.state != RecordState::Sent);
        for record in answered.filter(|record| record.state == RecordState::Rejected) {
            bytes.clear();
            if !buffer.is_sending_in(record.stamp.epoch) || !ring.copy(record.place, bytes) {
                return buffer.mark_broken();
            }
            let Some(start) = buffer.find_room(bytes.len()) else { return };
            buffer.push(start, *stream, record.stamp.timestamp, &[bytes]);
            record.state = RecordState::Done;
            *rejected -= 1;
        }
    }

    #[inline]
    fn remove_while(&mut self, mut is_removed: impl FnMut(&RingRecord<R::Place>, &R) -> bool) -> bool {
        let mut last = None;
        while let Some(record) = self.records.pop_front_if(|record| is_removed(record, &self.ring)) {
            self.first += 1;
            self.rejected -= usize::from(record.state == RecordState::Rejected);
            last = Some(record.place);
        }
        last.inspect(|place| self.ring.release(*place)).is_some()
    }
}
