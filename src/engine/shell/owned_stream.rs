//! The handle with which one thread writes the records of a stream in place.

use core::fmt;

use super::owned_ring::RingOwner;
use super::rings::RingPort;
use super::{ENDED, SharedTakeover, Takeover, TakeoverError, TakeoverErrorKind, while_busy};
use crate::engine::SubmitRefusal;
use crate::engine::bundles::{BundleMemory, Bundler, SubmittingThread};
use crate::engine::port::RecordLimits;
use crate::engine::submits::SubmitPath;
use crate::limits::ENTRY_PAYLOAD_BYTES_MAX;
use crate::types::{Epoch, ShardId, Stamp};

/// The only way to submit to a stream, for one thread at a time. [`Takeover::own_stream`] creates it.
///
/// The thread writes a record into reserved room, and then publishes it. Without bundles, the room is in the ring from
/// which the node reads. With bundles, the room is the handle's own memory, and publishing copies a short record into
/// its bundle. Stamps, fates and guarantees are as for [`Takeover::submit`].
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
    rooms: RoomSource,
}

/// The place where an owner writes its records.
#[allow(clippy::large_enum_variant, reason = "a handle is created once, and rarely moves")]
enum RoomSource {
    Ring(RingOwner),
    /// `None` until the first reservation, and after a long record has taken the memory with it.
    Private(Option<BundleMemory>),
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
    /// If the stream does not exist or has an owner, the takeover has ended, or the node provides no further ring.
    pub fn own_stream(&self, stream: ShardId) -> Result<OwnedStream, TakeoverError> {
        let shared = &self.0;
        let failed =
            |kind: TakeoverErrorKind, why: &dyn fmt::Display| kind.error(format!("cannot own stream {stream}: {why}"));
        if shared.state.board.has_ended() {
            return Err(self.failure().unwrap_or_else(|| failed(TakeoverErrorKind::Ended, &ENDED)));
        }
        let refused = |refusal| match refusal {
            SubmitRefusal::Owned { .. } => {
                failed(TakeoverErrorKind::Occupied, &"it has an owner; drop that handle first")
            }
            other => failed(TakeoverErrorKind::Invalid, &other),
        };
        let (rooms, len_max) = match &shared.state.streams {
            SubmitPath::Streams(streams) => {
                let spare = streams.own(stream, |ring| ring.spare_writer.take()).map_err(refused)?;
                let mut ring =
                    RingOwner::new(shared, stream, spare.flatten()).map_err(|why| failed(why.kind(), &why))?;
                let len_max = ring.writer().len_max();
                (RoomSource::Ring(ring), len_max)
            }
            SubmitPath::Bundles(bundler) => {
                bundler.own(stream).map_err(refused)?;
                (RoomSource::Private(None), ENTRY_PAYLOAD_BYTES_MAX.min(shared.options.owned_ring_bytes() / 2))
            }
        };
        Ok(OwnedStream { takeover: self.clone(), stream, len_max: len_max.min(shared.options.log_room_bytes), rooms })
    }
}

impl SharedTakeover {
    #[inline]
    fn bundler(&self) -> &Bundler<RingPort> {
        self.state.streams.bundled().expect("only a stream of bundles has private rooms")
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

    /// Copies a record of any allowed length into the stream, and returns its stamp. Without bundles, a
    /// record beyond [`OwnedStream::len_max`] waits until the earlier records have committed, and the next record waits
    /// for it.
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
        let shared = &self.takeover.0;
        shared.state.admit(epoch)?;
        let submitted = match &mut self.rooms {
            RoomSource::Ring(ring) => ring.submit(shared, epoch, record, self.len_max),
            RoomSource::Private(_) => shared.bundler().submit(SubmittingThread::Owner, self.stream, epoch, &[record]),
        };
        submitted.inspect(|stamp| shared.on_submit(*stamp))
    }

    /// Returns the room that was reserved last. It must not have been published.
    #[inline]
    pub(crate) fn reserved(&mut self, epoch: Epoch, len_bytes: usize) -> RecordRoom<'_> {
        RecordRoom { owner: self, epoch, len_bytes }
    }

    #[inline]
    fn make_room(&mut self, epoch: Epoch, len_bytes: usize) -> Result<(), SubmitRefusal> {
        let shared = &self.takeover.0;
        if !(1..=self.len_max).contains(&len_bytes) {
            let limits =
                RecordLimits { streams: shared.options.streams, log_room_bytes: shared.options.log_room_bytes };
            limits.check(self.stream, len_bytes)?;
            return Err(SubmitRefusal::ExceedsRing { len_bytes, max: self.len_max });
        }
        shared.state.admit(epoch)?;
        match &mut self.rooms {
            RoomSource::Ring(ring) => ring.make_room(shared, epoch, len_bytes),
            RoomSource::Private(room) => shared.bundler().reserve(self.stream, epoch, len_bytes, room),
        }
    }
}

impl Drop for OwnedStream {
    fn drop(&mut self) {
        let shared = &self.takeover.0;
        match &mut self.rooms {
            RoomSource::Ring(ring) => ring.disown(shared),
            RoomSource::Private(_) => shared.bundler().disown(self.stream),
        }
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
        match &mut self.owner.rooms {
            RoomSource::Ring(ring) => ring.writer().write(len_bytes, at, bytes),
            RoomSource::Private(room) => reserved(room).bytes_mut()[at..at + bytes.len()].copy_from_slice(bytes),
        }
    }

    /// Returns the record's first byte, which is aligned to 64 bytes. The record may be written through this pointer
    /// until the room is published or dropped.
    #[inline]
    pub fn as_mut_ptr(&mut self) -> *mut u8 {
        match &mut self.owner.rooms {
            RoomSource::Ring(ring) => ring.writer().as_mut_ptr(self.len_bytes),
            RoomSource::Private(room) => reserved(room).as_mut_ptr(),
        }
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
        let RecordRoom { owner: OwnedStream { takeover, stream, len_max, rooms }, epoch, len_bytes } = self;
        if len_bytes == 0 {
            return Err(SubmitRefusal::Size { len_bytes, max: *len_max });
        }
        let shared = &**takeover.0;
        let submitted = match rooms {
            RoomSource::Ring(ring) => {
                let checksum = ring.writer().checksum(len_bytes);
                ring.publish(shared, epoch, len_bytes, checksum)
            }
            RoomSource::Private(room) => shared.bundler().publish(*stream, epoch, len_bytes, room),
        };
        submitted.inspect(|stamp| shared.on_submit(*stamp))
    }
}

#[inline]
fn reserved(room: &mut Option<BundleMemory>) -> &mut BundleMemory {
    room.as_mut().expect("the room was reserved")
}

impl fmt::Debug for OwnedStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OwnedStream").field("stream", &self.stream).finish_non_exhaustive()
    }
}
