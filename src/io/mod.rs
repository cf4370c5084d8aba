//! Traits for everything that a lane needs from its environment: a [`Disk`], a [`PeerTransport`], a
//! [`ClientTransport`], a [`Clock`], and a [`Parker`] to block in. Production, the simulator and tests implement them.
//! Only `node` names concrete backends.
//!
//! Nothing here is awaited. A lane polls, and each poll returns how much it found.

pub mod pool;
pub(crate) mod unreadable;

use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use self::pool::{Chunk, Slice};
use crate::types::{Access, ClientKind, FlushProof, NodeId, NodeSet, SharedBytes, Time, WriteSequence};

/// Clock that never goes back.
pub trait Clock {
    /// Returns the current time.
    fn now(&self) -> Time;
}

/// Number of a segment in a log. Segments are numbered from 0 in the order in which they are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentId(pub u64);

/// Write of whole blocks to a segment.
#[derive(Debug)]
pub struct DiskWrite {
    /// Sequence of the write, which the confirming [`FlushProof`] names.
    pub sequence: WriteSequence,
    /// Segment to write to.
    pub segment: SegmentId,
    /// Offset in the segment, a multiple of the block.
    pub offset: u64,
    /// Bytes to write: whole blocks, aligned to [`crate::limits::BLOCK_BYTES_MAX`] in memory.
    pub bytes: Slice,
}

/// Read of whole blocks from a segment.
#[derive(Debug)]
pub struct DiskRead {
    /// Token that the [`DiskEvent::Read`] returns.
    pub token: u64,
    /// Segment to read from.
    pub segment: SegmentId,
    /// Offset in the segment, a multiple of the block.
    pub offset: u64,
    /// Length in bytes, a multiple of the block.
    pub len_bytes: usize,
    /// Destination. The bytes go to the start of its spare room.
    pub into: Chunk,
}

/// Error: there is no room for a request now. Returns the request unchanged.
#[derive(Debug)]
pub struct Full<T>(pub T);

/// Event that [`Disk::poll`] reports.
#[derive(Debug)]
pub enum DiskEvent {
    /// This write is on stable storage. That says nothing about earlier or later writes, which finish in any order.
    Written(FlushProof),
    /// A read has finished. Sectors that the device refuses to read have other bytes than were written.
    Read {
        /// Token of the read.
        token: u64,
        /// Chunk with the bytes, at the start of its spare room.
        chunk: Chunk,
    },
    /// The segment exists and survives a crash. It holds zeros, or the data of the segment that it was made from.
    SegmentCreated(SegmentId),
    /// The system has no space for the segment now. Reported once: the disk keeps trying, and reports
    /// [`DiskEvent::SegmentCreated`] when it succeeds. Nothing else is wrong with the disk.
    SegmentDelayed {
        /// The segment.
        segment: SegmentId,
        /// Cause, with `no_space` set.
        error: DiskError,
    },
    /// The disk failed. It reports nothing after this, and nothing is retried.
    Failed(DiskError),
}

/// Failed disk operation, described for an operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{operation} on {location}: {cause}")]
pub struct DiskError {
    /// Operation with offset and length, such as "write 4096 bytes at 0".
    pub operation: String,
    /// Location of the failure, usually a path.
    pub location: String,
    /// Cause, usually the system's error message.
    pub cause: String,
    /// Whether the system lacks disk space, descriptors or memory: a shortage that may pass or can be fixed.
    pub no_space: bool,
}

/// Segments of one lane's log, to be read by calls that block.
pub trait SegmentSource {
    /// Returns the unit of writes in bytes: a power of two, at most [`crate::limits::BLOCK_BYTES_MAX`].
    fn block_bytes(&self) -> usize;

    /// Returns the size of every segment in bytes.
    fn segment_bytes(&self) -> u64;

    /// Returns the existing segments, ascending.
    fn segments(&self) -> Result<Vec<SegmentId>, DiskError>;

    /// Describes the location of a segment for error messages: a path, or a part of a device.
    fn location_of(&self, segment: SegmentId) -> String {
        alloc::format!("segment {}", segment.0)
    }

    /// Reads from a segment. Sectors that the device refuses to read are no error, but have other bytes.
    fn read_blocking(&mut self, segment: SegmentId, offset: u64, into: &mut [u8]) -> Result<(), DiskError>;
}

/// Sequence with which a disk reports a write of the journal. No batch reaches it.
pub(crate) const JOURNAL_WRITE: WriteSequence = WriteSequence(u64::MAX - 2);

/// The same bytes for both copies of a log's journal.
#[doc(hidden)]
#[derive(Debug)]
#[cfg_attr(not(any(feature = "node", feature = "sim")), allow(dead_code))]
pub struct JournalWrite {
    /// The numbers of the copies, 0 and 1, in the order of their writes.
    pub(crate) order: [usize; 2],
    /// Whether the second write may begin before the first copy is durable.
    pub(crate) is_parallel: bool,
    pub(crate) offset: usize,
    pub(crate) bytes: Vec<u8>,
}

/// Disk with one lane's log. The lane owns it and polls it. It reads in a blocking way only at start-up.
pub trait Disk: SegmentSource {
    /// Blocks until everything that [`SegmentSource::read_blocking`] can see is on stable storage. For start-up: the
    /// last writes of a dead process may be readable and still not durable.
    fn sync_blocking(&mut self, sequence: WriteSequence) -> Result<FlushProof, DiskError>;

    /// Starts a write. Several may be in flight, and finish in any order.
    fn write(&mut self, write: DiskWrite) -> Result<(), Full<DiskWrite>>;

    /// Starts a read.
    fn read(&mut self, read: DiskRead) -> Result<(), Full<DiskRead>>;

    /// Starts to create a durable segment in the background. It is zeroed, or made from the segment `old`, which then
    /// no longer exists and whose data stays. Without space for it, the disk keeps trying.
    fn create_segment(&mut self, segment: SegmentId, old: Option<SegmentId>);

    /// Reports that records wait for the segment that is being created.
    #[doc(hidden)]
    fn hurry_segment(&self) {}

    /// Returns whether the disk implements [`Disk::discard_segment`].
    fn can_discard(&self) -> bool {
        false
    }

    /// Gives up the first or the last segment, in the background and before any later creation. If a zeroed segment is
    /// waiting for space, the disk makes that segment from this one. Otherwise it frees the space, and reports nothing.
    fn discard_segment(&mut self, segment: SegmentId) {
        unreachable!("this disk cannot discard segment {}", segment.0);
    }

    /// Starts a write of the log's journal. One such write is in flight at a time, and it is reported with the sequence
    /// `JOURNAL_WRITE`. Only a node's logs keep a journal.
    #[doc(hidden)]
    fn write_journal(&mut self, write: JournalWrite) {
        unreachable!("this disk has no journal for a write at byte {}", write.offset);
    }

    /// Writes the log's journal, and blocks until it is durable. For start-up, before any other write of the journal.
    #[doc(hidden)]
    fn write_journal_blocking(&mut self, write: JournalWrite) -> Result<(), DiskError> {
        unreachable!("this disk has no journal for a write at byte {}", write.offset);
    }

    /// Returns whether the disk has removed the log's journal for lack of space. It then confirms each write of the
    /// journal without making it.
    #[doc(hidden)]
    fn has_dropped_journal(&self) -> bool {
        false
    }

    /// Reports finished operations to `sink` and returns their number. Never blocks.
    fn poll(&mut self, sink: &mut impl FnMut(DiskEvent)) -> usize;
}

/// Event that [`PeerTransport::poll`] reports.
#[derive(Debug)]
pub enum PeerEvent<'a> {
    /// The peer is connected and can receive frames. Each new process of a peer causes this event before its first
    /// frame, also without a [`PeerEvent::Down`] in between.
    Up(NodeId),
    /// The connection to a peer has closed.
    Down {
        /// The peer.
        peer: NodeId,
        /// Whether the peer's system closed it, in order or by reset. Then the peer's process has most likely ended.
        by_peer: bool,
    },
    /// A whole frame with valid bounds and checksum, of at most [`crate::limits::FRAME_BYTES_MAX`] bytes.
    Frame {
        /// Sender of the frame.
        from: NodeId,
        /// Bytes of the frame.
        bytes: &'a [u8],
    },
}

/// Exchange of frames with the same lane of every peer. Frames may be lost, duplicated, reordered or delayed.
pub trait PeerTransport {
    /// Reports a limited number of events to `sink` and returns their number. Never blocks.
    fn poll(&mut self, now: Time, sink: &mut impl FnMut(PeerEvent<'_>)) -> usize;

    /// Sends one frame, made of `parts`. [`Full`] means that nothing of it was accepted. Without a connection the frame
    /// is lost. That is no error, because Raft repeats it.
    fn send(&mut self, to: NodeId, parts: &[&[u8]]) -> Result<(), Full<()>>;

    /// Sets the time of the turn, for frames that are sent before its poll. A link that wraps others must forward it.
    fn set_time(&mut self, _now: Time) {}

    /// Starts to transmit queued frames. Called after the frames to each peer, and at the end of each turn.
    fn flush(&mut self) {}

    /// Accepts each connected peer only with its present data directory from now on. Called when peers may have
    /// acknowledged entries or votes, which another data directory would not contain.
    fn pin_peers(&mut self) {}

    /// Returns when to poll even if nothing arrives, for example to reconnect.
    fn next_wake(&self) -> Time;

    /// Returns whether a frame to this peer may still be in flight, so that later frames may have overtaken it. The
    /// frame was sent in the turn that began at `given_at`. Always false if frames arrive in order.
    fn is_carrying(&self, _to: NodeId, _given_at: Time) -> bool {
        false
    }

    /// Returns the bytes that are on their way to a peer. With `is_urgent`, entries wait for that number to fall.
    /// `None`: the link cannot tell, and gets entries without a bound. A link that wraps others must forward the call.
    fn queue_to(&mut self, _to: NodeId, _is_urgent: bool) -> Option<LinkQueue> {
        None
    }

    /// Extends all deadlines for hearing from peers by the time for which this lane did not run and polled nothing.
    fn extend_deadlines(&mut self, _by: Duration) {}
}

/// The frames that a link has accepted for a peer, and that are not known to have arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkQueue {
    /// Their length.
    pub bytes: u64,
    /// The shortest round-trip time so far, when the path had no queue.
    pub round_trip: Duration,
    /// The smoothed round-trip time of late. Zero if the link does not measure it.
    pub recent_round_trip: Duration,
}

/// The peers that a lane reaches only over a later link than the first of its configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkFallback {
    /// Name of the preferred link.
    pub preferred: &'static str,
    /// The peers that another link is used for.
    pub peers: NodeSet,
}

/// Connection of a client. Unique while the node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(pub u64);

/// Event that [`ClientTransport::poll`] reports.
#[derive(Debug)]
pub enum ClientEvent<'a> {
    /// A client has connected, and its greeting was accepted.
    Opened(ClientId),
    /// This client may make only some requests. Follows [`ClientEvent::Opened`].
    Restricted(ClientId, Access),
    /// This client has stated the kind of its records. Follows [`ClientEvent::Opened`].
    Marked(ClientId, ClientKind),
    /// A whole frame, checked like [`PeerEvent::Frame`].
    Frame {
        /// Sender of the frame.
        from: ClientId,
        /// Bytes of the frame.
        bytes: &'a [u8],
    },
    /// A request from a client on this host, which came through a shared-memory [`ring`] and not in a frame.
    Request {
        /// Sender of the request.
        from: ClientId,
        /// Copy of the request's row ([`crate::wire::client`]).
        row: &'a [u8; 64],
        /// Payload in shared memory, which the client can still change.
        payload: SharedBytes<'a>,
    },
    /// The client has disconnected, so its replies can be dropped.
    Closed(ClientId),
    /// Clients have read pending replies. Where [`ClientTransport::send_capacity`] was 0, there may be room again.
    Writable,
    /// A new client needs a place, all are taken, and this client has been idle for long. [`Flow::Continue`]
    /// disconnects it with a farewell; answer that only if no reply is outstanding. [`Flow::Retry`] keeps it.
    EvictIdle(ClientId),
    /// A peer's lifeline has changed. It is no client, but its id is as unique as a client's.
    Lifeline(ClientId, LifelineEvent),
}

/// Event of a lifeline: a connection that a peer holds only so that its system closes it when its process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LifelineEvent {
    /// A peer has opened the lifeline. [`Flow::Retry`] rejects it.
    Opened {
        /// The peer.
        peer: NodeId,
        /// The random number of the peer's process.
        run: u64,
    },
    /// The peer's system has closed the lifeline in order.
    Released,
    /// The lifeline has ended in another way, for example by a reset or a timeout.
    Broken,
}

/// Answer of a sink to an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    /// Accepted. Continue with the next event.
    Continue,
    /// Accepted. Keep further events for the next turn.
    Stop,
    /// Not accepted, because there is no room for it now. Offer it again in the next turn, before anything else from
    /// this client, and continue with other clients. For [`ClientEvent::EvictIdle`]: keep the client.
    Retry,
}

/// Connections to the clients of one lane.
pub trait ClientTransport {
    /// Reports events to `sink`, fairly across clients, up to a [`Flow::Stop`]. Returns their number. Never blocks.
    fn poll(&mut self, now: Time, sink: &mut impl FnMut(ClientEvent<'_>) -> Flow) -> usize;

    /// Sends one frame. Disconnects a client with more than [`crate::limits::CLIENT_OUTGOING_BYTES_MAX`] unread bytes.
    fn send(&mut self, to: ClientId, parts: &[&[u8]]);

    /// Returns how many bytes of records can be sent to the client now. After 0, wait for [`ClientEvent::Writable`].
    fn send_capacity(&mut self, to: ClientId) -> usize {
        let _ = to;
        usize::MAX
    }

    /// Returns how many long frames may stay with [`Flow::Retry`] for long, while other clients can still send.
    fn retried_frames_max(&self) -> usize {
        usize::MAX
    }

    /// Returns whether the client shares memory with this node, and so cannot read from another one.
    fn is_attached(&self, client: ClientId) -> bool {
        let _ = client;
        false
    }

    /// Returns whether the client has connected over the network, which no takeover does for its records.
    fn is_remote(client: ClientId) -> bool
    where
        Self: Sized,
    {
        let _ = client;
        false
    }

    /// Returns, once, the words that an engine has left in shared memory if it has ended while it applied records.
    #[doc(hidden)]
    fn take_unfinished_apply(&mut self) -> Option<[u64; 4]> {
        None
    }

    /// Disconnects a client that broke the protocol, and logs the reason.
    fn close(&mut self, client: ClientId, why: &str);

    /// Prepares for the lane to block: from now on, senders must wake it. Returns false if something has arrived
    /// meanwhile; then the lane must not block. The next [`ClientTransport::poll`] ends this state.
    fn before_park(&mut self) -> bool {
        true
    }

    /// Returns when to poll even if nothing arrives, for example at a client's deadline.
    fn next_wake(&self) -> Time {
        Time::NEVER
    }
}

/// The only place where a lane blocks.
pub trait Parker {
    /// Collects ready events without blocking. Called before disk and transports are polled.
    fn poll(&mut self);

    /// Like [`Parker::poll`], but may skip system calls that found nothing a moment ago. Called in each turn.
    fn poll_throttled(&mut self, now: Time) {
        let _ = now;
        self.poll();
    }

    /// Starts queued operations, such as disk writes, without waiting for them.
    fn submit_io(&mut self);

    /// Blocks until something is ready or `timeout` has passed.
    fn park(&mut self, timeout: Duration);

    /// Returns for how long this thread has waited for its core since the last call, as far as the system knows.
    fn run_delay(&mut self) -> Duration {
        Duration::ZERO
    }

    /// Offers a shared core to other threads between two turns of a spinning lane. Returns at once if none wants it.
    fn yield_core(&mut self) {}
}
