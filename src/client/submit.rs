//! Submits and their outcomes.

use core::fmt;
use core::time::Duration;

use crate::limits::RECORD_BYTES_MAX;
use crate::types::{Acks, EntryId, Epoch, NodeId, ShardId, Stamp, Timestamp};
use crate::wire::client::{BusyReason, Outcome};

/// A record to replicate.
#[derive(Clone, Copy, Debug)]
pub struct Submit<'a> {
    /// The shard that gets the record.
    pub shard: ShardId,
    /// The record, of 1 to [`RECORD_BYTES_MAX`] bytes.
    pub payload: &'a [u8],
    /// The engine's commit timestamp.
    pub timestamp: Timestamp,
    /// The engine's epoch.
    pub epoch: Epoch,
    /// How durable the record must be when the submit ends.
    pub acks: Acks,
    /// The submitting session. 0: that of the client, which then numbers the submit itself.
    pub session: u64,
    /// The submit's number in its session. No two records of a session may have the same.
    pub serial: u64,
}

/// Identifies a submit of a client in its completion. Later submits have greater ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// The end of a submit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Completion {
    /// The submit.
    pub request: RequestId,
    /// The submit's shard.
    pub shard: ShardId,
    /// Its outcome.
    pub outcome: SubmitOutcome,
    /// Time from [`super::Client::submit`] until the outcome arrived.
    pub latency: Duration,
}

/// The outcome of a submit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
#[non_exhaustive]
pub enum SubmitOutcome {
    /// The record has the acknowledgements that its submit asked for. Only with [`Acks::Quorum`] is it committed. With
    /// [`Acks::Leader`] it may be on one disk, and with [`Acks::None`] on none: a change of leader can still lose it.
    /// The variant and its text are the same in all three cases; `SubmitOutcome::fate` tells them apart. `id` is the
    /// record's entry; for a record in parts, the last one.
    Committed { id: EntryId, timestamp: Timestamp },
    /// Not in the log: no leader accepted the record in time, it was not sent whole, or a later submit overtook it.
    NotLeader { leader: Option<NodeId> },
    /// Rejected for now. Retry later.
    Busy(BusyReason),
    /// Rejected: the node's log is full.
    LogFull,
    /// Rejected: the record is too long for the node's log, which is sure to make room only for `max_bytes`.
    TooLong { max_bytes: u32 },
    /// May be in the log: the connection or the leadership was lost before an answer, and the log could not be read in
    /// time to find out, or has dropped the entries in question.
    Unknown,
    /// May be in the log, now or later: the node did not answer before the deadline, and the log did not show
    /// in time what became of the record.
    Deadline,
    /// Rejected: the node found the request invalid.
    Invalid,
    /// Rejected: the node is stopping. The client retries submits on another node instead of reporting this.
    Stopping,
    /// Rejected: the stream has already reached this stamp.
    Behind { last: Stamp },
    /// Rejected: the stream is not registered, or has ended.
    Unregistered,
    /// Rejected: the stamp's epoch accepts no records. `open` accepts them, or will once the end of the previous epoch
    /// is settled.
    EpochClosed { open: Epoch },
    /// Rejected: the client's certificate has no role that allows the submit, or the shard has another kind of
    /// owner. [`Client::charter`](super::Client::charter) names that owner.
    Forbidden,
    /// Not in the log: an earlier submit of the shard failed
    /// ([`ClientOptions::strict_order`](super::ClientOptions::strict_order)), or the client was inherited over
    /// `fork`.
    Withdrawn,
}

/// The reason why a submit was not accepted. Nothing was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum SubmitError {
    /// The limits of [`ClientOptions`](super::ClientOptions) are reached. Poll first.
    #[error("too many submits are outstanding; poll for completions first")]
    Full,
    /// The record is empty, or longer than [`RECORD_BYTES_MAX`] or
    /// [`ClientOptions::outstanding_bytes_max`](super::ClientOptions::outstanding_bytes_max).
    #[error(
        "the record has {len_bytes} bytes; allowed are 1 to {RECORD_BYTES_MAX}, or less if the client's options lower \
         `outstanding_bytes_max`"
    )]
    Size { len_bytes: usize },
    /// The cluster has no such shard. Its shards count from 0.
    #[error("{}", no_such_shard(*.shard, *.shards))]
    Shard { shard: ShardId, shards: u32 },
}

impl<'a> Submit<'a> {
    /// Creates a submit without timestamp, epoch or session that waits for a quorum.
    pub fn new(shard: ShardId, payload: &'a [u8]) -> Submit<'a> {
        let (timestamp, epoch) = (Timestamp(0), Epoch(0));
        Submit { shard, payload, timestamp, epoch, acks: Acks::Quorum, session: 0, serial: 0 }
    }
}

/// The outcome that a node reports, for clients over TCP and over rings.
impl From<Outcome> for SubmitOutcome {
    fn from(outcome: Outcome) -> SubmitOutcome {
        match outcome {
            Outcome::Committed { id, timestamp } => SubmitOutcome::Committed { id, timestamp },
            Outcome::NotLeader { leader } => SubmitOutcome::NotLeader { leader },
            Outcome::Busy(reason) => SubmitOutcome::Busy(reason),
            Outcome::LogFull => SubmitOutcome::LogFull,
            Outcome::TooLong { max_bytes } => SubmitOutcome::TooLong { max_bytes },
            Outcome::Unknown => SubmitOutcome::Unknown,
            // The last two are answers to other requests.
            Outcome::Invalid | Outcome::Accepted | Outcome::Compacted { .. } => SubmitOutcome::Invalid,
            Outcome::Stopping => SubmitOutcome::Stopping,
            Outcome::Forbidden => SubmitOutcome::Forbidden,
            Outcome::Behind { last } => SubmitOutcome::Behind { last },
            Outcome::Unregistered => SubmitOutcome::Unregistered,
            Outcome::EpochClosed { open } => SubmitOutcome::EpochClosed { open },
        }
    }
}

impl SubmitOutcome {
    /// Whether the record may be in the log although no commit was reported.
    pub fn is_unknown(self) -> bool {
        matches!(self, SubmitOutcome::Unknown | SubmitOutcome::Deadline)
    }

    /// Whether the outcome is [`SubmitOutcome::Committed`]. That proves a commit only with [`Acks::Quorum`].
    pub fn is_committed(self) -> bool {
        matches!(self, SubmitOutcome::Committed { .. })
    }

    /// Whether a strict order withdraws the shard's new submits until the caller has seen this outcome. A withdrawal
    /// does not count, or a caller that replaces each ended submit would never commit again.
    pub(crate) fn withdraws_later(self) -> bool {
        !self.is_committed() && self != SubmitOutcome::Withdrawn
    }
}

impl fmt::Display for SubmitOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SubmitOutcome::Committed { id, .. } => write!(f, "committed at {id}"),
            SubmitOutcome::NotLeader { leader: Some(leader) } => {
                write!(
                    f,
                    "rejected: the node does not lead the shard; the last known leader was node {leader}; see `plimsoll status`"
                )
            }
            SubmitOutcome::NotLeader { leader: None } => {
                write!(f, "rejected: no leader was found; `plimsoll status` shows whether a majority of nodes runs")
            }
            SubmitOutcome::Busy(reason) => write!(f, "rejected: {reason}"),
            SubmitOutcome::LogFull => {
                write!(
                    f,
                    "rejected: the log is full; release old entries with `plimsoll release`, or raise log.capacity_mib"
                )
            }
            SubmitOutcome::TooLong { max_bytes } => write!(
                f,
                "rejected: the record is too long for a log that takes at most {max_bytes} bytes in one record; split \
                 the record, or raise log.capacity_mib"
            ),
            SubmitOutcome::Unknown => {
                write!(f, "unknown: the leader was lost before it answered; the record may be in the log, now or later")
            }
            SubmitOutcome::Deadline => {
                write!(f, "unknown: no answer before the deadline; the record may be in the log, now or later")
            }
            SubmitOutcome::Invalid => write!(
                f,
                "rejected: no such shard on this node, or the request's checksum, stamp or target is not valid"
            ),
            SubmitOutcome::Stopping => write!(f, "rejected: the node is stopping; retry with another node"),
            SubmitOutcome::Behind { last } => {
                write!(f, "rejected: the stream has reached stamp {last}; give the record a greater one")
            }
            SubmitOutcome::Unregistered => {
                write!(f, "rejected: the stream is not registered, or has ended; register it first")
            }
            SubmitOutcome::EpochClosed { open } => {
                write!(f, "rejected: the epoch is closed; submit the record with epoch {open}")
            }
            SubmitOutcome::Forbidden => {
                write!(
                    f,
                    "rejected: this client may not do that. With TLS, its role in `security.roles` decides: records need \
                     \"writer\", members need \"operator\". Or the shard has another kind of owner: plain records, \
                     writers, a state machine, an engine and Kafka each need shards of their own. A cluster with \
                     `engine.bundles` has no raw streams. `plimsoll charter` shows the owner of each shard, and the \
                     open shards"
                )
            }
            SubmitOutcome::Withdrawn => {
                write!(f, "not sent: an earlier record of the shard failed, or the client was inherited over fork")
            }
        }
    }
}

pub(super) fn no_such_shard(shard: ShardId, shards: u32) -> String {
    format!("shard {shard} does not exist: the cluster has {shards}, counted from 0")
}
