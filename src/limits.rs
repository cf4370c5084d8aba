//! All limits that modules share or that callers may reach.

use core::time::Duration;

/// Largest supported logical block of a log's device, in bytes. Writes cover whole blocks.
pub const BLOCK_BYTES_MAX: usize = 4096;

/// Smallest MTU for a UDP link, in bytes. IPv6 requires it, so every path provides it.
pub const UDP_MTU_BYTES_MIN: usize = 1280;

/// Size of a memory chunk: two huge pages. The log appends records to it, and disks and links send directly from it.
pub const CHUNK_BYTES: usize = 4 << 20;

/// Length of a record's header, on disk and on the wire.
pub const RECORD_HEADER_BYTES: usize = 64;

/// Alignment of records, so that headers can be read in place.
pub const RECORD_ALIGN_BYTES: usize = 8;

/// Largest payload of one entry. Longer records are divided into several entries.
pub const ENTRY_PAYLOAD_BYTES_MAX: usize = (1 << 20) - RECORD_HEADER_BYTES;

/// Largest record that a client may submit.
pub const RECORD_BYTES_MAX: usize = 64 << 20;

/// Largest write of one turn (a batch), including its block header.
pub const BATCH_BYTES_MAX: usize = 2 << 20;

/// Length of an entry with the largest payload.
pub const ENTRY_BYTES_MAX: usize = RECORD_HEADER_BYTES + ENTRY_PAYLOAD_BYTES_MAX;

/// Smallest segment. It holds several of the largest batches.
pub const SEGMENT_BYTES_MIN: u64 = 8 << 20;

/// Largest segment. Offsets within it fit 32 bits.
pub const SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// Writes that a lane keeps in flight at its disk.
pub const WRITES_IN_FLIGHT_MAX: usize = 16;

/// Reads that a lane keeps in flight at its disk, for catch-up of followers and for clients.
pub const READS_IN_FLIGHT_MAX: usize = 8;

/// Largest frame, header included. A link rejects longer ones before it reserves memory for them.
pub const FRAME_BYTES_MAX: usize = 4 << 20;

/// Length of a frame's header.
pub const FRAME_HEADER_BYTES: usize = 32;

/// Maximum number of messages in one frame.
pub const FRAME_MESSAGES_MAX: usize = 1024;

/// Maximum bytes of records in one append.
pub const APPEND_BYTES_MAX: usize = 1 << 20;

/// Maximum bytes of records in flight from a leader to one follower of one shard.
pub const INFLIGHT_BYTES_MAX: u64 = 16 << 20;

/// Maximum number of appends in flight from a leader to one follower of one shard.
pub const INFLIGHT_APPENDS_MAX: usize = 256;

/// Bytes that may wait to be sent to one peer. Further sends return `Full`.
pub const PEER_OUTGOING_BYTES_MAX: usize = 16 << 20;

/// Bytes that may wait to be sent to one client. A client that falls further behind is disconnected.
pub const CLIENT_OUTGOING_BYTES_MAX: usize = 8 << 20;

/// The node reads no further requests of a client while more bytes of replies than this wait for it.
pub const CLIENT_BACKPRESSURE_BYTES: usize = 64 << 10;

/// Memory for the long frames that a lane's clients are sending, and as much again for their waiting replies.
pub const CLIENT_MEMORY_BYTES_MAX: usize = 256 << 20;

/// Smallest value to which a node with little memory reduces [`CLIENT_MEMORY_BYTES_MAX`].
pub const CLIENT_MEMORY_BYTES_MIN: usize = 4 * FRAME_BYTES_MAX;

/// Clients that a lane serves at once.
pub const CLIENTS_MAX: usize = 1024;

/// Smallest ring between an engine thread and a lane. Half of it holds a full frame of outcomes.
pub const RING_BYTES_MIN: usize = 256 << 10;

/// Largest ring between an engine thread and a lane.
pub const RING_BYTES_MAX: usize = 64 << 20;

/// Attached engine threads that a lane serves at once.
pub const ATTACHMENTS_MAX: usize = 1024;

/// The session of a takeover's submits. Its rings get their memory when they are used, because most streams are idle.
#[cfg(feature = "client")]
pub(crate) const TAKEOVER_SUBMITS_SESSION: u64 = 0x7a6b_0001;

/// The session of the owned streams in the library of 0.1.3. Its rings get their memory when they are used, too.
#[cfg(feature = "client")]
pub(crate) const TAKEOVER_OWNED_SESSION: u64 = 0x7a6b_0006;

/// The session with which a takeover reads the log.
#[cfg(feature = "client")]
pub(crate) const TAKEOVER_REPLAY_SESSION: u64 = 0x7a6b_0007;

/// The session with which the library of 0.1.3 reads the log. Nothing else in a hello tells the two libraries apart.
#[cfg(feature = "node")]
pub(crate) const EARLIER_REPLAY_SESSION: u64 = 0x7a6b_0003;

/// The session of bundles. A leader gives the entry of a submit with this session its `FLAG_BUNDLE`.
pub(crate) const BUNDLE_SESSION: u64 = u64::from_le_bytes(*b"\0PLBUNDL");

/// Memory of all rings of a node. A node with little memory uses less.
pub const RING_MEMORY_BYTES_MAX: usize = 1 << 30;

/// Submits of one shard that may wait at once. A client gets `Busy` once it has as many as remain free.
pub const SUBMITS_PENDING_MAX: usize = 2 * 65_536;

/// Submits that a lane accepts per turn. The rest wait in their sockets for the next turn.
pub const SUBMITS_PER_TURN_MAX: usize = 1024;

/// Bytes of submits that a lane accepts per turn; the last frame or submit may exceed it. The node sends and writes
/// each turn's records before it accepts more, so that peers, disks and copying work in parallel. A limit of 2 MiB made
/// all nodes work in lockstep: with 8 records of 286 KB in flight, 390 MB/s committed instead of 540 MB/s.
pub const SUBMIT_BYTES_PER_TURN_MAX: usize = 256 << 10;

/// Bytes of incomplete records that a lane assembles from parts at once. Further parts wait for their turn.
pub const ASSEMBLY_BYTES_MAX: usize = 2 * RECORD_BYTES_MAX;

/// How long a client waits for room for the next part of a record.
pub const PART_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of parts of one record. Each part is an entry and needs some memory.
pub const RECORD_PARTS_MAX: usize = 1024;

/// Reads of one shard that may wait for new records, and as many again that may wait for their answer: one per client
/// of a lane. Beyond that, the client with the most waiting requests gets `Busy` for one of them.
pub const READS_WAITING_MAX: usize = CLIENTS_MAX + ATTACHMENTS_MAX;

/// Linearizable reads of one shard that may wait at once. A client gets `Busy` once it has as many as remain free.
pub const READ_INDEXES_WAITING_MAX: usize = 4096;

/// DPDK ports that a node opens.
pub const DPDK_PORTS_MAX: usize = 16;

/// Largest queue of a DPDK port in each direction, in frames.
pub const DPDK_QUEUE_FRAMES_MAX: u16 = 4096;

/// Smallest queue of a DPDK port in each direction, in frames. It holds a burst.
pub const DPDK_QUEUE_FRAMES_MIN: u16 = 64;

/// Largest MTU of a DPDK port: the length of an IP packet in bytes.
pub const DPDK_MTU_BYTES_MAX: u16 = 9000;

/// Smallest MTU of a DPDK port, in bytes. Every IPv4 host accepts packets of this length.
pub const DPDK_MTU_BYTES_MIN: u16 = 576;

/// Frames that a lane receives from a DPDK port, or sends to it, at once. As many may wait for room in its queue.
pub const DPDK_BURST_FRAMES: usize = 64;

/// Frames that arrived on another lane's queue and wait for their own lane. Further ones are dropped.
pub const DPDK_FORWARD_FRAMES_MAX: u32 = 512;

/// Hosts whose Ethernet addresses a lane remembers, per port.
pub const NEIGHBOURS_MAX: usize = 64;

/// Highest valid term. Sums with it do not overflow. Messages with a higher term are dropped.
pub const TERM_MAX: u64 = 1 << 62;

/// How far a received term may be ahead of both the known term and 2^48. Without this bound, a single damaged message
/// could use up all terms and prevent elections for good.
pub const TERM_JUMP_MAX: u64 = 1 << 32;

/// A term that no cluster exceeds by much, and that even a new node must accept. The stored data of release 0.1.2 may
/// hold a term as high as a node's incarnation times 2^16.
pub(crate) const TERM_REACH: u64 = 1 << 48;

/// How far a received index or confirmation round may be ahead of both the known value and 2^56.
pub const JUMP_MAX: u64 = 1 << 40;

/// An index or round that no cluster reaches, and that even a new node must accept. Ten million a
/// second take 228 years.
pub(crate) const INDEX_REACH: u64 = 1 << 56;

/// Highest valid index. Sums with it do not overflow.
pub const INDEX_MAX: u64 = 1 << 62;

/// The newest log format version that this build reads. A log has the oldest version that can hold its records.
pub const LOG_FORMAT_VERSION: u8 = 5;

/// The first log format version with rewritten entries.
pub(crate) const REWRITTEN_LOG_VERSION: u8 = 3;

/// The first log format version with writers.
pub(crate) const NUMBERED_LOG_VERSION: u8 = 4;

/// The first log format version with bundles.
pub(crate) const BUNDLED_LOG_VERSION: u8 = 5;

/// Highest epoch in a record. The next number means "never".
pub const EPOCH_MAX: u32 = u32::MAX - 1;

/// Highest id of a node. The lowest is 1.
pub const NODE_ID_MAX: u32 = 64;

/// Maximum number of voters of a shard.
pub const VOTERS_MAX: usize = 15;

/// Maximum number of lanes of a cluster.
pub const LANES_MAX: u16 = 256;

/// Maximum number of shards of a cluster.
pub const SHARDS_MAX: u32 = 65_536;

const _: () = assert!(BATCH_BYTES_MAX <= CHUNK_BYTES, "a batch fits one chunk");
const _: () = assert!(ENTRY_BYTES_MAX + 2 * BLOCK_BYTES_MAX <= BATCH_BYTES_MAX, "every entry fits a batch");
const _: () = assert!(ENTRY_BYTES_MAX <= APPEND_BYTES_MAX, "every entry fits an append");
const _: () = assert!(
    APPEND_BYTES_MAX + FRAME_HEADER_BYTES + FRAME_MESSAGES_MAX * 64 <= FRAME_BYTES_MAX,
    "an append and a full table fit a frame"
);
const _: () = assert!(SEGMENT_BYTES_MIN >= 2 * BATCH_BYTES_MAX as u64, "a segment holds more than one batch");
const _: () = assert!(ENTRY_BYTES_MAX.is_multiple_of(RECORD_ALIGN_BYTES), "the largest entry needs no padding");
const _: () = assert!(INFLIGHT_BYTES_MAX >= 2 * APPEND_BYTES_MAX as u64, "more than one append can be in flight");
const _: () = assert!(PEER_OUTGOING_BYTES_MAX >= 2 * FRAME_BYTES_MAX, "a link holds more than one frame");
const _: () =
    assert!(RECORD_PARTS_MAX * ENTRY_PAYLOAD_BYTES_MAX >= RECORD_BYTES_MAX, "the largest record fits its parts");
const _: () = assert!(ASSEMBLY_BYTES_MAX >= RECORD_BYTES_MAX, "the largest record can be assembled");
const _: () = assert!(
    FRAME_HEADER_BYTES + FRAME_MESSAGES_MAX * 64 + 64 <= RING_BYTES_MIN / 2,
    "a full frame of outcomes fits a ring's record"
);
const _: () = assert!(DPDK_QUEUE_FRAMES_MIN as usize >= DPDK_BURST_FRAMES, "a queue holds a burst");
const _: () = assert!(NEIGHBOURS_MAX >= 2 * VOTERS_MAX, "all peers fit, even if they all change their address");

/// A checkpoint is due when this part of a log cannot be overwritten, in thousandths.
pub(crate) const CHECKPOINT_FROM_PERMILLE: u16 = 300;

/// From this part of a log on, in thousandths, a node does not rely on its engine for a checkpoint.
pub(crate) const CHECKPOINT_OVERDUE_PERMILLE: u16 = 750;

/// The timestamp with which the engine of a takeover claims an epoch. Its records follow.
pub(crate) const CLAIM_TIMESTAMP: u64 = 1;
