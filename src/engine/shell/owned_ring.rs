//! The ring into which the owner of a stream writes its records, in a cluster without bundles.

use super::options::{ATTACH_PAUSE, RECORD_SPAN_MIN};
use super::retries::{RetryLog, kind_of};
use super::rings::RingPort;
use super::{ENDED, SharedTakeover, TakeoverError, TakeoverErrorKind};
use crate::client::ring::retaining::RecordWriter;
use crate::engine::SubmitRefusal;
use crate::engine::locks::lock;
use crate::engine::streams::{RING_RECORDS_MAX, StreamSet};
use crate::ring::attach::AttachError;
use crate::types::{Epoch, ShardId, Stamp, Time};
use crate::wire::attach::AttachRejection;

/// The owner's end of the ring of a stream.
pub(super) struct RingOwner {
    stream: ShardId,
    /// `None` only while the handle is dropped.
    writer: Option<RecordWriter>,
    /// The number of rooms that may be made before the gate is checked under the lock.
    unchecked_left: usize,
    /// The last epoch in which the node was found to serve the ring.
    checked_in: Option<Epoch>,
    /// No attempt to attach again is made before this time.
    attaches_at: Time,
    retries: RetryLog,
}

impl SharedTakeover {
    #[inline]
    fn streams(&self) -> &StreamSet<RingPort> {
        self.state.streams.sharded().expect("only a stream with a shard has a ring")
    }

    /// Gives an owned stream a new ring.
    fn attach_writer(&self, stream: ShardId) -> Result<RecordWriter, TakeoverError> {
        let attached = self.options.attach_owned(stream).map_err(|error| match error {
            AttachError::Rejected(AttachRejection::Memory { .. }) => TakeoverErrorKind::Invalid
                .error(format!("{error}; own fewer streams, or lower the takeover's `buffer_bytes`")),
            _ => kind_of(&error).error(error.to_string()),
        });
        let (writer, keeper) = attached?.split();
        let has_dropped_rings = lock(&self.has_dropped_rings);
        if *has_dropped_rings {
            return Err(TakeoverErrorKind::Ended.error(ENDED));
        }
        self.streams().set_ring(stream, keeper, self.options.owned_ring_records());
        Ok(writer)
    }

    /// Releases the attachments of all owned streams, wherever their handles are.
    pub(super) fn end_owned_streams(&self) {
        *lock(&self.has_dropped_rings) = true;
        if let Some(streams) = self.state.streams.sharded() {
            streams.drop_rings();
        }
    }
}

impl RingOwner {
    /// Continues with the `spare` ring of a stream that the caller has just got, or attaches a ring. Gives the stream
    /// back if that fails.
    pub(super) fn new(
        shared: &SharedTakeover,
        stream: ShardId,
        spare: Option<RecordWriter>,
    ) -> Result<RingOwner, TakeoverError> {
        let writer = spare.map_or_else(|| shared.attach_writer(stream), Ok);
        Ok(RingOwner {
            stream,
            writer: Some(writer.inspect_err(|_| shared.streams().disown(stream, |_| {}))?),
            unchecked_left: 0,
            checked_in: None,
            attaches_at: Time(0),
            retries: RetryLog::default(),
        })
    }

    #[inline]
    pub(super) fn writer(&mut self) -> &mut RecordWriter {
        self.writer.as_mut().expect("the handle has its writer until it is dropped")
    }

    /// Copies a record of any allowed length into the stream. A record beyond `len_max` takes the way of the port.
    #[inline]
    pub(super) fn submit(
        &mut self,
        shared: &SharedTakeover,
        epoch: Epoch,
        record: &[u8],
        len_max: usize,
    ) -> Result<Stamp, SubmitRefusal> {
        if !(1..=len_max).contains(&record.len()) {
            return shared.streams().submit_as(true, self.stream, epoch, &[record]);
        }
        self.make_room(shared, epoch, record.len())?;
        let checksum = self.writer().write_whole(record);
        self.publish(shared, epoch, record.len(), checksum)
    }

    /// Makes room for a record that fits the ring.
    #[inline]
    pub(super) fn make_room(
        &mut self,
        shared: &SharedTakeover,
        epoch: Epoch,
        len_bytes: usize,
    ) -> Result<(), SubmitRefusal> {
        let is_open = shared.streams().is_gate_open(self.stream, epoch) && self.unchecked_left > 0;
        if is_open && self.writer().make_room(len_bytes) {
            self.unchecked_left -= 1;
            return Ok(());
        }
        self.make_room_locked(shared, epoch, len_bytes)
    }

    #[cold]
    fn make_room_locked(
        &mut self,
        shared: &SharedTakeover,
        epoch: Epoch,
        len_bytes: usize,
    ) -> Result<(), SubmitRefusal> {
        if self.checked_in != Some(epoch) {
            self.renew_ring(shared, epoch)?;
        }
        shared.streams().open_gate(self.stream, epoch)?;
        let is_long = shared.options.owned_ring_bytes() / RECORD_SPAN_MIN > RING_RECORDS_MAX;
        self.unchecked_left = if is_long { RING_RECORDS_MAX - 1 } else { usize::MAX };
        if !self.writer().make_room(len_bytes) {
            shared.streams().free_ring(self.stream);
        }
        if self.writer().make_room(len_bytes) { Ok(()) } else { Err(SubmitRefusal::Busy) }
    }

    /// Attaches again if the node has restarted since the last tenure. Gives a new ring its pages.
    fn renew_ring(&mut self, shared: &SharedTakeover, epoch: Epoch) -> Result<(), SubmitRefusal> {
        if lock(&shared.state.ledger).granted != Some(epoch) {
            return Err(SubmitRefusal::NotLeading);
        }
        if !self.writer().is_attached() {
            if shared.now() < self.attaches_at {
                return Err(SubmitRefusal::Busy);
            }
            self.attaches_at = shared.now().plus(ATTACH_PAUSE);
            let attached = shared.attach_writer(self.stream).map_err(|why| {
                self.retries.report(format_args!("has no ring for stream {}, and tries again: {why}", self.stream));
                SubmitRefusal::Busy
            });
            self.writer = Some(attached?);
        }
        self.writer().populate();
        self.checked_in = Some(epoch);
        Ok(())
    }

    /// Stamps the record in the room that was made last, and submits it.
    #[inline]
    pub(super) fn publish(
        &mut self,
        shared: &SharedTakeover,
        epoch: Epoch,
        len_bytes: usize,
        checksum: u32,
    ) -> Result<Stamp, SubmitRefusal> {
        let stream = self.stream;
        let streams = shared.streams();
        let writer = self.writer();
        let stamp = if let Some(stamp) = streams.begin_draw(stream, epoch) {
            writer.publish(len_bytes, checksum, stamp);
            streams.end_draw(stream);
            stamp
        } else {
            streams.publish_locked(stream, epoch, |stamp| writer.publish(len_bytes, checksum, stamp))?
        };
        writer.wake_lane();
        streams.after_submit();
        Ok(stamp)
    }

    /// Gives the stream back. Its ring stays until its records have committed.
    pub(super) fn disown(&mut self, shared: &SharedTakeover) {
        let writer = &mut self.writer;
        shared.streams().disown(self.stream, |ring| ring.spare_writer = writer.take());
    }
}
