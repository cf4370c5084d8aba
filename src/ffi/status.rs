//! [`Status`]: the result of a call or of a request.

/// The result of a call or of a request. 0 is success. A negative value is an error of a call; plimsoll_last_error
/// explains it. A positive value is the outcome of a request, in a plimsoll_completion. A call returns PLIMSOLL_BUSY or
/// PLIMSOLL_COMPACTED at once if that is already known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i32)]
#[non_exhaustive]
pub enum Status {
    /// Success. For a request: accepted.
    Ok = 0,

    /// Outcome: the record has the acknowledgements that `acks` asked for. Only with PLIMSOLL_ACKS_QUORUM is it
    /// committed; with PLIMSOLL_ACKS_NONE it may be on no disk. Otherwise plimsoll_follow shows whether it commits.
    Committed = 1,
    /// Outcome of plimsoll_transfer: the transfer has begun. Outcome of plimsoll_release: the entries were released
    /// before.
    Accepted = 2,
    /// Outcome of plimsoll_read_index: everything acknowledged before the request is at or before `index`.
    Confirmed = 3,
    /// Outcome: rejected, this node does not lead the shard. `leader` is the leader, if known.
    NotLeader = 10,
    /// Rejected, a queue or the ring is full: poll, then retry. Calls return it, too.
    Busy = 11,
    /// Outcome: rejected, the log is full.
    LogFull = 12,
    /// Outcome: accepted, but leadership or the node was lost before the commit. The record is in the log, or never
    /// will be. Once plimsoll_poll has delivered a record that was submitted after this outcome, it has delivered this
    /// one, too, or submitting it again is safe.
    Unknown = 13,
    /// Outcome: rejected, the request is invalid for this shard.
    Invalid = 14,
    /// Outcome: rejected, the node is stopping.
    Stopping = 15,
    /// Outcome: rejected, the stream has already reached `stamp`. Stamps grow along a stream.
    Behind = 16,
    /// Outcome: rejected, the stream is not registered.
    Unregistered = 17,
    /// Outcome: rejected, the record's epoch accepts no records. `stamp.epoch` is the epoch that does, or will.
    EpochClosed = 18,
    /// Outcome: the node has dropped the requested entries. Its log begins with `index`. Functions that read a log
    /// return it, too.
    Compacted = 19,
    /// Outcome: not in the log, because an earlier record of this client and shard has failed. Submit the failed
    /// records again in their order. See plimsoll_client_set_strict_order.
    Withdrawn = 20,
    /// Outcome: rejected, the record is too long for the node's log. Split it, or raise `log.capacity_mib`.
    TooLong = 21,

    /// A pointer is null that must not be.
    NullArgument = -2,
    /// A number is out of range, or the handle was inherited over fork.
    BadArgument = -3,
    /// A string is not UTF-8.
    BadUtf8 = -4,
    /// A record is empty or too long, or the caller's structure is longer than this library's.
    Size = -5,
    /// The array is too small. The count says how many elements there are.
    TooSmall = -6,
    /// Nothing is reserved, so nothing can be published or abandoned.
    NotReserved = -7,
    /// A reservation is open: publish or abandon it first.
    Reserved = -8,
    /// The handle is in use by another thread.
    Reentered = -9,
    /// The stream is already followed. Its start index cannot change.
    Followed = -10,

    /// The attachment has ended, and its events were delivered. Call plimsoll_stream_reattach when the node runs again.
    Ended = -20,
    /// The node rejects the attachment: it belongs to another cluster.
    RefusedCluster = -21,
    /// The node rejects the attachment: the shard does not exist.
    RefusedShard = -22,
    /// The node rejects the attachment: the session is already attached to this shard.
    RefusedHeld = -23,
    /// The node rejects the attachment: a ring's size must be a power of two from 256 KiB to 64 MiB.
    RefusedSizes = -24,
    /// The node rejects the attachment: a session must not be 0.
    RefusedSession = -25,
    /// The node rejects the attachment: it is stopping.
    RefusedStopping = -26,
    /// The node rejects the attachment: its system has no memory for the rings.
    RefusedSystem = -27,
    /// The node rejects the attachment: it speaks another protocol version.
    RefusedVersion = -28,
    /// The node's socket cannot be reached.
    Unreachable = -29,
    /// The node rejects the attachment: engine.users lacks the user of this process.
    RefusedUser = -30,

    /// The configuration is invalid or cannot be read.
    Config = -40,
    /// The node cannot listen on an address.
    Listen = -41,
    /// The node cannot serve engines at engine.socket.
    Socket = -42,
    /// Another process holds the data directory.
    DataHeld = -43,
    /// The data directory belongs to another node or cluster.
    DataForeign = -44,
    /// The data directory cannot be used.
    DataDir = -45,
    /// A lane's log is missing although the lane had one.
    LogLost = -46,
    /// A lane's log cannot be opened.
    Log = -47,
    /// A block device cannot be used.
    Device = -48,
    /// A block device holds something other than this node's log.
    DeviceForeign = -49,
    /// A lane cannot be set up.
    Lane = -50,
    /// A lane's disk has failed, and the node has stopped. Acknowledged records remain committed.
    DiskFailed = -51,
    /// engine.streams is off in the node's configuration, so there are no watermarks.
    NoStreams = -52,

    /// A checkpoint cannot be written or read.
    Checkpoint = -53,
    /// plimsoll_check_engine has found a broken rule.
    CheckFailed = -54,

    /// The node sent an invalid response: verify its log. A poll also returns this for a damaged entry. A later poll
    /// succeeds once the node has repaired that entry.
    Corrupt = -60,
    /// A defect in Plimsoll was caught. Later calls on the handle return this, too. Close it.
    Panicked = -70,
}
