//! The values that a log takes from its lane, and reports to it.

use alloc::string::String;
use alloc::vec::Vec;

use crate::io::DiskError;
use crate::log::format::members::NamedMembers;
use crate::log::format::record;
use crate::types::{Durable, EntryId, Index, ShardId, Vote};

/// Header fields of a new entry, set by the leader.
#[derive(Clone, Copy, Debug)]
pub struct NewEntry {
    /// Shard of the entry.
    pub shard: ShardId,
    /// Term and index. The entry must follow the shard's last one.
    pub id: EntryId,
    /// Data, no-op or control record.
    pub kind: record::RecordKind,
    /// Combination of [`record::FLAG_MORE`] and [`record::FLAG_CONTINUES`].
    pub flags: u8,
    /// Commit timestamp from the engine.
    pub timestamp: crate::types::Timestamp,
    /// Epoch from the engine.
    pub epoch: crate::types::Epoch,
    /// Session that submitted the entry; 0 disables the detection of duplicates.
    pub session: u64,
    /// Number of the submit in its session.
    pub serial: u64,
    /// CRC32C of the payload, computed by the submitter and verified on arrival. The log does not compute it again.
    pub payload_crc: u32,
}

/// One shard's state, as recovered from the disk.
#[derive(Clone, Debug)]
pub struct RecoveredShard {
    /// The shard.
    pub shard: ShardId,
    /// Its last vote.
    pub vote: Durable<Vote>,
    /// The entry before its first one; the default if the log is whole.
    pub before: EntryId,
    /// An index that is certainly committed. Only committed entries are dropped or released.
    pub committed: Index,
    /// Its last entry, or `before` if there is none.
    pub last: Durable<EntryId>,
    /// The first entry of each term, ascending.
    pub terms: Vec<EntryId>,
    /// The members that its log names last, if it does.
    pub members: Option<NamedMembers>,
}

/// Error: the log has no room. Nothing was appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoRoom {
    /// Temporary: writes in flight hold all memory, or the next segment is not ready.
    #[error("the log has no free memory or segment at the moment; retry later")]
    Busy,
    /// Temporary if other nodes have room: the shard's last records become garbage once they are committed.
    #[error("the log has no room until its last records are committed; retry later")]
    AwaitsCommit,
    /// Permanent until an operator acts: all segments are full, and options or filesystem allow no other.
    #[error("the log is full; release old entries")]
    Full,
}

/// Event that [`Log::poll`](super::Log::poll) reports.
#[derive(Clone, Debug)]
pub enum LogEvent {
    /// All entries of this shard up to this one are durable.
    Entries(ShardId, Durable<EntryId>),
    /// This vote of this shard is durable.
    Vote(ShardId, Durable<Vote>),
    /// Entries that were being fetched may be in memory now: call [`Log::span`](super::Log::span) again.
    Fetched,
    /// This shard's log now begins after this entry, which was released.
    Dropped(ShardId, EntryId),
    /// A read has found damage. The log repairs it.
    Damaged(DiskError),
    /// A repair has begun or ended.
    Repair(RepairNote),
    /// The disk has no space for the next segment. The log continues until the existing segments are full.
    NoSpace(DiskError),
    /// The disk has space for the next segment again.
    SpaceFreed,
    /// The disk failed. Nothing more becomes durable on this node.
    Failed(DiskError),
}

/// A step in the repair of a log, described for an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RepairNote {
    /// The log has found damage, and repairs it.
    Found(String),
    /// The repair is on the disk.
    Repaired(String),
    /// The damage cannot be repaired.
    Failed(String),
    /// No peer has sent a copy of damaged entries so far.
    Waiting(String),
}
