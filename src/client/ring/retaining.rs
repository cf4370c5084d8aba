//! An attachment in two halves, for two threads: one writes records, and the other keeps them until they are released.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::attach::LaneConnection;
use super::{Attachment, payload_of};
use crate::limits::ENTRY_PAYLOAD_BYTES_MAX;
use crate::log::record::{payload_crc, shared_payload_crc};
use crate::ring::retained::{RetainedRecord, RetainedSubmits};
use crate::ring::transport::REQUEST_ROW_BYTES;
use crate::ring::{EngineEnd, ReservedRecord};
use crate::types::{Acks, ShardId, SharedBytes, Stamp, Term};
use crate::wire::client::{self as wire, Outcome, Reply, Request, SubmitRequest};
use crate::wire::frame::ROW_BYTES;

/// The connection of both halves. The keeper ends it, wherever the writer is.
#[derive(Clone, Debug)]
struct SharedConnection(Arc<Mutex<Option<LaneConnection>>>);

/// The half that writes records. They are numbered from 0.
#[derive(Debug)]
pub(crate) struct RecordWriter {
    end: EngineEnd,
    connection: SharedConnection,
    shard: ShardId,
    session: u64,
    next_request: u64,
}

/// The half that gets the outcomes. Dropping it ends the attachment.
#[derive(Debug)]
pub(crate) struct RecordKeeper {
    end: EngineEnd,
    submits: RetainedSubmits,
    connection: SharedConnection,
    /// Copy of the replies being passed on.
    frame: Vec<u8>,
    has_ended: bool,
    /// The writer, while no thread uses it.
    pub(crate) spare_writer: Option<RecordWriter>,
}

/// News of a [`RecordKeeper`].
pub(crate) enum KeeperEvent {
    Published(Stamp, RetainedRecord),
    /// The outcome of the record with this number, which was reported as published before.
    Outcome(u64, Outcome),
}

impl SharedConnection {
    fn lock(&self) -> MutexGuard<'_, Option<LaneConnection>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[cold]
    fn wake(&self) {
        self.lock().iter().for_each(LaneConnection::wake);
    }
}

impl Attachment {
    /// Divides an unused attachment.
    pub(crate) fn split(self) -> (RecordWriter, RecordKeeper) {
        let Attachment { mut end, connection, options, frame, .. } = self;
        let connection = SharedConnection(Arc::new(Mutex::new(connection)));
        let (submits, second) = end.retain_submits();
        let keeper = RecordKeeper {
            end: second,
            submits,
            connection: connection.clone(),
            frame,
            has_ended: false,
            spare_writer: None,
        };
        (RecordWriter { end, connection, shard: options.shard, session: options.session, next_request: 0 }, keeper)
    }
}

impl RecordWriter {
    /// The length of the longest record.
    #[inline]
    pub(crate) fn len_max(&self) -> usize {
        ENTRY_PAYLOAD_BYTES_MAX.min(self.end.submits.len_max() - REQUEST_ROW_BYTES)
    }

    /// Gives the rings all their pages, unless they have them.
    pub(crate) fn populate(&self) {
        self.end.populate();
    }

    /// Makes room for the next record. Returns false if there is none. The other calls need that room.
    #[inline]
    pub(crate) fn make_room(&mut self, len_bytes: usize) -> bool {
        self.end.submits.reserve(REQUEST_ROW_BYTES + len_bytes).is_ok()
    }

    #[inline]
    fn reserved(&mut self, len_bytes: usize) -> ReservedRecord<'_> {
        self.end.submits.reserve(REQUEST_ROW_BYTES + len_bytes).expect("the room was made before")
    }

    /// Copies `bytes` to offset `at` of the next record, which has `len_bytes`.
    #[inline]
    pub(crate) fn write(&mut self, len_bytes: usize, at: usize, bytes: &[u8]) {
        self.reserved(len_bytes).write(REQUEST_ROW_BYTES + at, bytes);
    }

    /// Writes the whole next record, and returns its checksum.
    #[inline]
    pub(crate) fn write_whole(&mut self, record: &[u8]) -> u32 {
        self.write(record.len(), 0, record);
        payload_crc(record)
    }

    /// Returns the first byte of the next record.
    #[inline]
    pub(crate) fn as_mut_ptr(&mut self, len_bytes: usize) -> *mut u8 {
        self.reserved(len_bytes).into_ptr().as_ptr().wrapping_add(REQUEST_ROW_BYTES)
    }

    /// Computes the checksum of the next record.
    #[inline]
    pub(crate) fn checksum(&mut self, len_bytes: usize) -> u32 {
        shared_payload_crc(payload_of(&mut self.reserved(len_bytes)))
    }

    /// Publishes the next record. Call [`RecordWriter::wake_lane`] afterwards.
    #[inline]
    pub(crate) fn publish(&mut self, len_bytes: usize, payload_crc: u32, stamp: Stamp) {
        let RecordWriter { shard, session, next_request: request, .. } = *self;
        self.next_request += 1;
        let mut reserved = self.reserved(len_bytes);
        let submit = SubmitRequest {
            request,
            shard,
            acks: Acks::Quorum,
            timestamp: stamp.timestamp,
            epoch: stamp.epoch,
            session,
            serial: request + 1,
            payload_crc,
            more_bytes: 0,
            term: Term(0),
            payload: payload_of(&mut reserved),
        };
        let encoded = Request::Submit(submit).encode();
        reserved.write(0, &encoded[..REQUEST_ROW_BYTES]);
        reserved.publish();
    }

    #[inline]
    pub(crate) fn wake_lane(&self) {
        if self.end.must_wake() {
            self.connection.wake();
        }
    }

    /// Whether the node still serves the attachment. Makes a system call if the node is another process.
    pub(crate) fn is_attached(&self) -> bool {
        !self.end.is_closed() && self.connection.lock().as_ref().is_some_and(|connection| !connection.is_hung_up())
    }
}

impl RecordKeeper {
    /// Passes the new records and outcomes to `each`.
    #[inline]
    pub(crate) fn poll(&mut self, mut each: impl FnMut(KeeperEvent)) {
        // Read before the ring: everything that the lane wrote before it closed the ring is then visible.
        let is_left = self.end.is_closed();
        if !self.has_ended && (self.read_rings(&mut each).is_none() || is_left) {
            self.has_ended = true;
            *self.connection.lock() = None;
        }
    }

    /// Returns `None` if the node stops, or a ring is damaged.
    fn read_rings(&mut self, each: &mut impl FnMut(KeeperEvent)) -> Option<()> {
        loop {
            // The records that a frame answers are published before it.
            let frame = self.end.completions.peek().ok()?;
            while let Some(record) = self.submits.find_next().ok()? {
                let submit = decode_submit(self.submits.bytes(record))?;
                each(KeeperEvent::Published(Stamp::new(submit.epoch, submit.timestamp), record));
            }
            let Some(frame) = frame else { return Some(()) };
            self.frame.clear();
            frame.append_to(&mut self.frame);
            self.end.completions.advance();
            if self.end.must_wake_for_room() {
                self.connection.wake();
            }
            let mut is_stopping = false;
            let shown = wire::for_each_reply(&self.frame, |reply| match reply {
                Reply::Outcome { request, outcome } => each(KeeperEvent::Outcome(request, outcome)),
                _ => is_stopping = true,
            });
            shown.ok().filter(|()| !is_stopping)?;
        }
    }

    /// Whether no further outcome arrives.
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Whether the lane has accepted or rejected all records that were reported as published.
    pub(crate) fn is_consumed(&self) -> bool {
        self.submits.is_consumed()
    }

    /// Appends a copy of a record. Returns false if the record does not match its checksum.
    #[inline]
    pub(crate) fn copy(&self, record: RetainedRecord, into: &mut Vec<u8>) -> bool {
        let Some(submit) = decode_submit(self.submits.bytes(record)) else { return false };
        let start = into.len();
        submit.payload.append_to(into);
        payload_crc(&into[start..]) == submit.payload_crc
    }

    /// Lets the writer overwrite a record and all records before it. They must have their outcomes.
    #[inline]
    pub(crate) fn release(&mut self, record: RetainedRecord) {
        self.submits.release(record);
    }
}

impl Drop for RecordKeeper {
    fn drop(&mut self) {
        *self.connection.lock() = None;
    }
}

#[inline]
fn decode_submit(record: SharedBytes<'_>) -> Option<SubmitRequest<'_>> {
    let (head, payload) = record.split_at_checked(REQUEST_ROW_BYTES)?;
    let mut row = [0; ROW_BYTES];
    head.copy_to(&mut row[..REQUEST_ROW_BYTES]);
    match wire::decode_request(&row, payload) {
        Ok(Request::Submit(submit)) => Some(submit),
        _ => None,
    }
}
