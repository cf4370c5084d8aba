//! The handle with which one thread writes the records of a stream in place.

use core::fmt;

use super::{ENDED, SharedTakeover, Takeover, TakeoverError, TakeoverErrorKind};
use crate::engine::SubmitRefusal;
use crate::engine::bundles::BundleMemory;
use crate::engine::port::{Burst, RecordLimits, SubmittingThread};
use crate::limits::ENTRY_PAYLOAD_BYTES_MAX;
use crate::types::{Epoch, ShardId, Stamp};

/// The only way to submit to a stream, for one thread at a time. [`Takeover::own_stream`] creates it.
///
/// The thread writes a record into reserved room, and then publishes it. The room is the handle's own memory, and
/// publishing copies the record into the stream. Stamps, fates and guarantees are as for [`Takeover::submit`].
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
    len_max: usize,
    /// `None` until the first reservation, and after a long record has taken the memory into its bundle.
    room: Option<BundleMemory>,
}

/// Room for a record of an [`OwnedStream`]. Dropping it without [`RecordRoom::publish`] submits nothing.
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
    /// If the stream does not exist or has an owner, or the takeover has ended.
    pub fn own_stream(&self, stream: ShardId) -> Result<OwnedStream, TakeoverError> {
        let shared = &self.0;
        let failed =
            |kind: TakeoverErrorKind, why: &dyn fmt::Display| kind.error(format!("cannot own stream {stream}: {why}"));
        if shared.state.board.has_ended() {
            return Err(self.failure().unwrap_or_else(|| failed(TakeoverErrorKind::Ended, &ENDED)));
        }
        shared.state.streams.own(stream).map_err(|refusal| match refusal {
            SubmitRefusal::Owned { .. } => {
                failed(TakeoverErrorKind::Occupied, &"it has an owner; drop that handle first")
            }
            other => failed(TakeoverErrorKind::Invalid, &other),
        })?;
        let len_max = ENTRY_PAYLOAD_BYTES_MAX.min(shared.options.owned_bytes() / 2).min(shared.options.log_room_bytes);
        Ok(OwnedStream { takeover: self.clone(), stream, len_max, room: None })
    }
}

impl SharedTakeover {
    /// Admits an owner's next record of at most `len_max` bytes, and makes `room` long enough for it.
    #[inline]
    fn try_reserve(
        &self,
        stream: ShardId,
        epoch: Epoch,
        len_bytes: usize,
        len_max: usize,
        room: &mut Option<BundleMemory>,
    ) -> Result<(), SubmitRefusal> {
        if !(1..=len_max).contains(&len_bytes) {
            let limits = RecordLimits { streams: self.options.streams, log_room_bytes: self.options.log_room_bytes };
            limits.check(stream, len_bytes)?;
            return Err(SubmitRefusal::ExceedsRing { len_bytes, max: len_max });
        }
        self.state.admit(epoch)?;
        self.state.streams.reserve(stream, epoch, len_bytes, room)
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

    /// Reserves room for a record. Waits while the stream's buffer is full, or earlier records must be resubmitted.
    /// `epoch` is the epoch in which the engine was leading when it began the transaction. A full log waits for
    /// [`Engine::save`](crate::engine::Engine::save), so callbacks use [`OwnedStream::try_reserve`].
    ///
    /// # Errors
    /// [`SubmitRefusal::NotLeading`] if the engine does not lead in `epoch`. [`SubmitRefusal::ExceedsRing`] beyond
    /// [`OwnedStream::len_max`]. Never [`SubmitRefusal::Busy`].
    #[inline]
    pub fn reserve(&mut self, epoch: Epoch, len_bytes: usize) -> Result<RecordRoom<'_>, SubmitRefusal> {
        let shared = &**self.takeover.0;
        let turnstile = shared.turnstile(self.stream);
        turnstile.pass(|| shared.try_reserve(self.stream, epoch, len_bytes, self.len_max, &mut self.room))?;
        Ok(self.reserved(epoch, len_bytes))
    }

    /// Reserves room as [`OwnedStream::reserve`] does. Returns [`SubmitRefusal::Busy`] instead of waiting.
    #[inline]
    pub fn try_reserve(&mut self, epoch: Epoch, len_bytes: usize) -> Result<RecordRoom<'_>, SubmitRefusal> {
        self.takeover.0.try_reserve(self.stream, epoch, len_bytes, self.len_max, &mut self.room)?;
        Ok(self.reserved(epoch, len_bytes))
    }

    /// Copies a record of any allowed length into the stream, and returns its stamp.
    ///
    /// # Errors
    /// As [`Takeover::submit`].
    #[inline]
    pub fn submit(&mut self, epoch: Epoch, record: &[u8]) -> Result<Stamp, SubmitRefusal> {
        let shared = &**self.takeover.0;
        shared
            .turnstile(self.stream)
            .pass(|| shared.try_submit(SubmittingThread::Owner, self.stream, epoch, &[record], Burst::MayEnd))
    }

    /// Submits a record as [`OwnedStream::submit`] does. Returns [`SubmitRefusal::Busy`] instead of waiting.
    #[inline]
    pub fn try_submit(&mut self, epoch: Epoch, record: &[u8]) -> Result<Stamp, SubmitRefusal> {
        self.takeover.0.try_submit(SubmittingThread::Owner, self.stream, epoch, &[record], Burst::MayEnd)
    }

    /// Returns the room that was reserved last. It must not have been published.
    #[inline]
    pub(crate) fn reserved(&mut self, epoch: Epoch, len_bytes: usize) -> RecordRoom<'_> {
        RecordRoom { owner: self, epoch, len_bytes }
    }
}

impl Drop for OwnedStream {
    fn drop(&mut self) {
        self.takeover.0.state.streams.disown(self.stream);
    }
}

impl RecordRoom<'_> {
    /// Copies `bytes` to offset `at` of the record. Unwritten bytes keep the room's old content.
    ///
    /// # Panics
    /// If the bytes do not fit the record.
    #[inline]
    pub fn write(&mut self, at: usize, bytes: &[u8]) {
        let len_bytes = self.len_bytes;
        assert!(at <= len_bytes && bytes.len() <= len_bytes - at, "{} bytes at {at} of {len_bytes}", bytes.len());
        self.memory().bytes_mut()[at..at + bytes.len()].copy_from_slice(bytes);
    }

    /// Returns the record's first byte, which is aligned to 64 bytes. The record may be written through this pointer
    /// until the room is published or dropped.
    #[inline]
    pub fn as_mut_ptr(&mut self) -> *mut u8 {
        self.memory().as_mut_ptr()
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
        let RecordRoom { owner: OwnedStream { takeover, stream, len_max, room }, epoch, len_bytes } = self;
        if len_bytes == 0 {
            return Err(SubmitRefusal::Size { len_bytes, max: *len_max });
        }
        let shared = &**takeover.0;
        shared.state.streams.publish(*stream, epoch, len_bytes, room).inspect(|stamp| shared.on_submit(*stamp))
    }

    #[inline]
    fn memory(&mut self) -> &mut BundleMemory {
        self.owner.room.as_mut().expect("the room was reserved")
    }
}

impl fmt::Debug for OwnedStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OwnedStream").field("stream", &self.stream).finish_non_exhaustive()
    }
}
