//! Decides which records a log has room for. The fuller it is, the more important a record must be.
//!
//! Leaders leave a *followers' part* of the log free. Followers batch the same records differently, which may take more
//! blocks, and must not be full before their leader. Records that make room may use some of that part.

use crate::limits::ENTRY_BYTES_MAX;
use crate::log::NoRoom;

/// Eighths of the followers' part that each class of record leaves free.
const RECORD_EIGHTHS: u64 = 8;
const CATALOG_EIGHTHS: u64 = 6;
const SHRINK_EIGHTHS: u64 = 4;
pub(in crate::log) const STATE_EIGHTHS: u64 = 3;

/// Eighths of the followers' part that a follower keeps for a shard whose uncommitted entry pins the log.
pub(in crate::log) const PINNED_EIGHTHS: u64 = 4;

/// Eighths of the followers' part that patches leave free, unless they free the log.
pub(in crate::log) const PATCH_EIGHTHS: u64 = 3;

/// Length by which the last accepted command can take a machine and the room for its next state beyond a log's limit.
const OVERSHOOT_BYTES: u64 = 2 * ENTRY_BYTES_MAX as u64;

/// Returns whether a machine and the room for its next state exceed a log's limit by more than its commands can cause.
/// An earlier release or a longer log has accepted it. Its commands are rejected, but other shards may use that room.
pub(in crate::log) fn is_oversized(needed_bytes: u64, state_room_bytes: u64, limit_bytes: u64) -> bool {
    needed_bytes + state_room_bytes > limit_bytes + OVERSHOOT_BYTES
}

/// Returns whether a machine has its whole share of a log that holds other machines, too. The leader of another machine
/// may lack this one's entries, and accept as much again. It may also accept a state at the same time. The log
/// must then still hold both machines, both next states, and the copies of a segment.
pub(in crate::log) fn fills_share(content_bytes: u64, limit_bytes: u64, segment_bytes: u64) -> bool {
    content_bytes > (limit_bytes - segment_bytes.min(limit_bytes / 4)) / 4
}

/// The purpose of an entry that a leader appends. It decides how full the log may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordClass {
    /// A record of a client.
    Record,
    /// A change of the Kafka catalog, with which operators free a log.
    Catalog,
    /// A command that makes the state of a machine shorter.
    Shrink,
    /// A part of a stored state, which allows a release. It is accepted only if all remaining bytes of the state fit.
    StatePart { remaining_bytes: u64 },
    /// A snapshot of a reserved shard, which allows a release.
    Snapshot,
}

/// Free room of a log, and the part of it that leaders leave to followers.
#[derive(Clone, Copy, Debug)]
pub(in crate::log) struct FreeRoom {
    pub(in crate::log) left_bytes: u64,
    pub(in crate::log) followers_bytes: u64,
}

impl FreeRoom {
    /// Returns whether this many more bytes leave these eighths of the followers' part free.
    pub(in crate::log) fn leaves(self, bytes: u64, eighths: u64) -> bool {
        self.left_bytes.saturating_sub(bytes) >= self.followers_bytes / 8 * eighths
    }
}

/// The fill of a log, after its open batch.
#[derive(Clone, Copy, Debug)]
pub(in crate::log) struct LogFill {
    pub(in crate::log) free: FreeRoom,
    /// The room in the existing segments, if the filesystem has no space for another segment.
    pub(in crate::log) existing: Option<FreeRoom>,
    /// Room for the next states of all state machines.
    pub(in crate::log) states_bytes: u64,
    /// Garbage that counts as room for states, although it is in the head's segment. The head must leave that segment
    /// before a rewrite can free it.
    pub(in crate::log) head_garbage_bytes: u64,
    /// Whether a rewrite is freeing room. Records then wait instead of being rejected.
    pub(in crate::log) is_rewriting: bool,
}

impl LogFill {
    /// Returns whether a leader accepts this many bytes of a class. `garbage_bytes` is called for the room that
    /// rewrites can free.
    #[inline]
    pub(in crate::log) fn admit(
        &self,
        class: RecordClass,
        bytes: u64,
        garbage_bytes: impl FnOnce() -> u64,
    ) -> Result<(), NoRoom> {
        // The room for states also lets rewrites work, so the records that may use it wait for a rewrite first.
        let rewriting_bytes = if self.is_rewriting { self.states_bytes } else { 0 };
        let fits = match class {
            RecordClass::Record => {
                self.leaves(bytes + self.states_bytes.saturating_sub(self.head_garbage_bytes), RECORD_EIGHTHS)
            }
            RecordClass::Catalog => self.leaves(bytes, CATALOG_EIGHTHS),
            RecordClass::Shrink => self.leaves(bytes + rewriting_bytes, SHRINK_EIGHTHS),
            RecordClass::StatePart { remaining_bytes } if self.is_rewriting => {
                self.leaves(remaining_bytes.max(bytes + rewriting_bytes), STATE_EIGHTHS)
            }
            RecordClass::StatePart { remaining_bytes } => {
                self.leaves(remaining_bytes.saturating_sub(garbage_bytes()).max(bytes), STATE_EIGHTHS)
            }
            RecordClass::Snapshot => true,
        };
        match (fits, self.is_rewriting) {
            (true, _) => Ok(()),
            (false, true) => Err(NoRoom::Busy),
            (false, false) => Err(NoRoom::Full),
        }
    }

    fn leaves(&self, bytes: u64, eighths: u64) -> bool {
        self.free.leaves(bytes, eighths) && self.existing.is_none_or(|existing| existing.leaves(bytes, eighths))
    }
}
