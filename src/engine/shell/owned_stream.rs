//! The handle with which one thread writes the records of a stream in place.

use core::fmt;

use super::options::ATTACH_PAUSE;
use super::retries::RetryLog;
use super::{ENDED, SharedTakeover, Takeover, TakeoverError, while_busy};
use crate::client::ring::retaining::RecordWriter;
use crate::engine::SubmitRefusal;
use crate::engine::ledger::lock;
use crate::engine::streams::RING_RECORDS_MAX;
use crate::ring::attach::AttachError;
use crate::types::{Epoch, ShardId, Stamp, Time};
use crate::wire::attach::AttachRejection;

/// The least room that a record takes in a ring.
const RECORD_SPAN_MIN: usize = 128;

/// The only way to submit to a stream, for one thread at a time. [`Takeover::own_stream`] creates it.
///
/// A record is written once, into the ring from which the node reads it, and is published without a lock. The takeover
/// resubmits and applies it from there. Stamps, fates and guarantees are as for [`Takeover::submit`].
///
/// ```no_run
/// # use plimsoll::{Epoch, ShardId, Takeover};
/// # fn run(takeover: &Takeover, epoch: Epoch) -> Result<(), Box<dyn std::error::Error>> {
/// let mut stream = takeover.own_stream(ShardId(0))?;
/// let mut room = stream.reserve(epoch, 8)?;
/// room.write(0, b"a record");
/// let stamp = room.publish()?;
/// println!("{:?}", takeover.wait(stamp, std::time::Duration::from_secs(1)));
/// # Ok(())
/// # }
/// ```
///
/// The handle outlives changes of the leader and restarts of the node. Dropping it gives the stream back; its published
/// records still commit.
pub struct OwnedStream {
    takeover: Takeover,
    stream: ShardId,
    /// `None` only while the handle is dropped.
    writer: Option<RecordWriter>,
    len_max: usize,
    /// The number of rooms that may be made before the gate is checked under the lock.
    unchecked_left: usize,
    /// The last epoch in which the node was found to serve the ring.
    checked_in: Option<Epoch>,
    /// No attempt to attach again is made before this time.
    attaches_at: Time,
    retries: RetryLog,
}

/// Room for a record in the ring of an [`OwnedStream`]. Dropping it without [`RecordRoom::publish`] submits nothing.
/// Other streams do not wait for it.
#[derive(Debug)]
pub struct RecordRoom<'a> {
    owner: &'a mut OwnedStream,
    epoch: Epoch,
    len_bytes: usize,
}

impl Takeover {
    /// Gives the caller a stream for itself. Other submits to the stream are refused until the handle is dropped. The
    /// engine need not lead.
    ///
    /// # Errors
    /// If the stream does not exist or has an owner, the takeover has ended, or the node provides no further ring.
    pub fn own_stream(&self, stream: ShardId) -> Result<OwnedStream, TakeoverError> {
        let shared = &self.0;
        let failed = |why: &dyn fmt::Display| TakeoverError(format!("cannot own stream {stream}: {why}"));
        if shared.state.board.has_ended() {
            return Err(self.failure().unwrap_or_else(|| failed(&ENDED)));
        }
        let spare =
            shared.state.streams.own(stream, |ring| ring.spare_writer.take()).map_err(|refusal| match refusal {
                SubmitRefusal::Owned { .. } => failed(&"it has an owner; drop that handle first"),
                other => failed(&other),
            })?;
        let writer = spare.flatten().map_or_else(|| shared.attach_writer(stream), Ok).map_err(|why| {
            shared.state.streams.disown(stream, |_| {});
            failed(&why)
        })?;
        Ok(OwnedStream {
            takeover: self.clone(),
            stream,
            len_max: writer.len_max().min(shared.options.log_room_bytes),
            writer: Some(writer),
            unchecked_left: 0,
            checked_in: None,
            attaches_at: Time(0),
            retries: RetryLog::default(),
        })
    }
}

impl SharedTakeover {
    /// Gives an owned stream a new ring.
    fn attach_writer(&self, stream: ShardId) -> Result<RecordWriter, String> {
        let attached = self.options.attach_owned(stream).map_err(|error| match error {
            AttachError::Rejected(AttachRejection::Memory { .. }) => {
                format!("{error}; own fewer streams, or lower the takeover's `buffer_bytes`")
            }
            _ => error.to_string(),
        });
        let (writer, keeper) = attached?.split();
        let has_dropped_rings = lock(&self.has_dropped_rings);
        if *has_dropped_rings {
            return Err(ENDED.to_owned());
        }
        let capacity = (self.options.owned_ring_bytes() / RECORD_SPAN_MIN).min(2 * RING_RECORDS_MAX);
        self.state.streams.set_ring(stream, keeper, capacity);
        Ok(writer)
    }

    /// Releases the attachments of all owned streams, wherever their handles are.
    pub(super) fn end_owned_streams(&self) {
        *lock(&self.has_dropped_rings) = true;
        self.state.streams.drop_rings();
    }
}

impl OwnedStream {
    /// The stream that the handle owns.
    pub fn stream(&self) -> ShardId {
        self.stream
    }

    /// The length of the longest record that can be written in place: almost 1 MiB with the default options.
    pub fn len_max(&self) -> usize {
        self.len_max
    }

    /// Reserves room for a record. Waits while the ring is full, or earlier records must be resubmitted. `epoch` is the
    /// epoch in which the engine was leading when it began the transaction. A full log waits for
    /// [`Engine::save`](crate::engine::Engine::save), so callbacks use [`OwnedStream::try_reserve`].
    ///
    /// # Errors
    /// [`SubmitRefusal::NotLeading`] if the engine does not lead in `epoch`. [`SubmitRefusal::ExceedsRing`] beyond
    /// [`OwnedStream::len_max`]. Never [`SubmitRefusal::Busy`].
    #[inline]
    pub fn reserve(&mut self, epoch: Epoch, len_bytes: usize) -> Result<RecordRoom<'_>, SubmitRefusal> {
        while_busy(|| self.make_room(epoch, len_bytes))?;
        Ok(self.reserved(epoch, len_bytes))
    }

    /// Reserves room as [`OwnedStream::reserve`] does. Returns [`SubmitRefusal::Busy`] instead of waiting.
    #[inline]
    pub fn try_reserve(&mut self, epoch: Epoch, len_bytes: usize) -> Result<RecordRoom<'_>, SubmitRefusal> {
        self.make_room(epoch, len_bytes)?;
        Ok(self.reserved(epoch, len_bytes))
    }

    /// Copies a record of any allowed length into the stream, and returns its stamp. A record beyond
    /// [`OwnedStream::len_max`] waits until the earlier records have committed, and the next record waits for it.
    ///
    /// # Errors
    /// As [`Takeover::submit`].
    #[inline]
    pub fn submit(&mut self, epoch: Epoch, record: &[u8]) -> Result<Stamp, SubmitRefusal> {
        while_busy(|| self.try_submit(epoch, record))
    }

    /// Submits a record as [`OwnedStream::submit`] does. Returns [`SubmitRefusal::Busy`] instead of waiting.
    #[inline]
    pub fn try_submit(&mut self, epoch: Epoch, record: &[u8]) -> Result<Stamp, SubmitRefusal> {
        if record.len() > self.len_max {
            return self.takeover.0.state.streams.submit_as(true, self.stream, epoch, &[record]);
        }
        self.make_room(epoch, record.len())?;
        let checksum = self.writer().write_whole(record);
        self.reserved(epoch, record.len()).publish_with(checksum)
    }

    /// Returns the room that was reserved last. It must not have been published.
    #[inline]
    pub(crate) fn reserved(&mut self, epoch: Epoch, len_bytes: usize) -> RecordRoom<'_> {
        RecordRoom { owner: self, epoch, len_bytes }
    }

    #[inline]
    fn writer(&mut self) -> &mut RecordWriter {
        self.writer.as_mut().expect("the handle has its writer until it is dropped")
    }

    #[inline]
    fn make_room(&mut self, epoch: Epoch, len_bytes: usize) -> Result<(), SubmitRefusal> {
        let is_open = self.takeover.0.state.streams.is_gate_open(self.stream, epoch) && self.unchecked_left > 0;
        if is_open && (1..=self.len_max).contains(&len_bytes) && self.writer().make_room(len_bytes) {
            self.unchecked_left -= 1;
            return Ok(());
        }
        self.make_room_locked(epoch, len_bytes)
    }

    #[cold]
    fn make_room_locked(&mut self, epoch: Epoch, len_bytes: usize) -> Result<(), SubmitRefusal> {
        self.takeover.0.state.streams.check(self.stream, len_bytes)?;
        if len_bytes > self.len_max {
            return Err(SubmitRefusal::ExceedsRing { len_bytes, max: self.len_max });
        }
        if self.checked_in != Some(epoch) {
            self.renew_ring(epoch)?;
        }
        self.takeover.0.state.streams.open_gate(self.stream, epoch)?;
        let is_long = self.takeover.0.options.owned_ring_bytes() / RECORD_SPAN_MIN > RING_RECORDS_MAX;
        self.unchecked_left = if is_long { RING_RECORDS_MAX - 1 } else { usize::MAX };
        if !self.writer().make_room(len_bytes) {
            self.takeover.0.state.streams.free_ring(self.stream);
        }
        if self.writer().make_room(len_bytes) { Ok(()) } else { Err(SubmitRefusal::Busy) }
    }

    /// Attaches again if the node has restarted since the last tenure.
    fn renew_ring(&mut self, epoch: Epoch) -> Result<(), SubmitRefusal> {
        if self.takeover.submit_epoch() != Some(epoch) {
            return Err(SubmitRefusal::NotLeading);
        }
        if !self.writer().is_attached() {
            let shared = &self.takeover.0;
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
        self.checked_in = Some(epoch);
        Ok(())
    }
}

impl Drop for OwnedStream {
    fn drop(&mut self) {
        let writer = &mut self.writer;
        self.takeover.0.state.streams.disown(self.stream, |ring| ring.spare_writer = writer.take());
    }
}

impl RecordRoom<'_> {
    /// Copies `bytes` to offset `at` of the record. Unwritten bytes keep the ring's old content.
    ///
    /// # Panics
    /// If the bytes do not fit the record.
    #[inline]
    pub fn write(&mut self, at: usize, bytes: &[u8]) {
        let len_bytes = self.len_bytes;
        assert!(at <= len_bytes && bytes.len() <= len_bytes - at, "{} bytes at {at} of {len_bytes}", bytes.len());
        self.owner.writer().write(len_bytes, at, bytes);
    }

    /// Returns the record's first byte, which is aligned to 64 bytes. The record may be written through this pointer
    /// until the room is published or dropped.
    #[inline]
    pub fn as_mut_ptr(&mut self) -> *mut u8 {
        self.owner.writer().as_mut_ptr(self.len_bytes)
    }

    /// Shortens the record, if its length was not known in advance. Has no effect unless `len_bytes` is shorter.
    #[inline]
    pub fn truncate(&mut self, len_bytes: usize) {
        self.len_bytes = self.len_bytes.min(len_bytes);
    }

    /// Stamps the record and submits it. Never waits for room.
    ///
    /// # Errors
    /// [`SubmitRefusal::NotLeading`] if the engine does not lead in the epoch any more. [`SubmitRefusal::Size`] if the
    /// record was truncated to nothing.
    #[inline]
    pub fn publish(self) -> Result<Stamp, SubmitRefusal> {
        if self.len_bytes == 0 {
            return Err(SubmitRefusal::Size { len_bytes: 0, max: self.owner.len_max });
        }
        let checksum = self.owner.writer().checksum(self.len_bytes);
        self.publish_with(checksum)
    }

    #[inline]
    fn publish_with(self, checksum: u32) -> Result<Stamp, SubmitRefusal> {
        let RecordRoom { owner: OwnedStream { takeover, stream, writer, .. }, epoch, len_bytes } = self;
        let streams = &takeover.0.state.streams;
        let writer = writer.as_mut().expect("the handle has its writer until it is dropped");
        let stamp = if let Some(stamp) = streams.begin_draw(*stream, epoch) {
            writer.publish(len_bytes, checksum, stamp);
            streams.end_draw(*stream);
            stamp
        } else {
            streams.publish_locked(*stream, epoch, |stamp| writer.publish(len_bytes, checksum, stamp))?
        };
        writer.wake_lane();
        streams.after_submit();
        Ok(stamp)
    }
}

impl fmt::Debug for OwnedStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OwnedStream").field("stream", &self.stream).finish_non_exhaustive()
    }
}
