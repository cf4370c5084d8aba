//! Decides which records a log has room for. The fuller it is, the more important a record must be.
//!
//! Leaders leave a *followers' part* of the log free. Followers batch the same records differently, which may take more
//! blocks, and must not be full before their leader. Records that make room may use some of that part:
//!
//! | Eighths left free | For | Which also leave |
//! |---|---|---|
//! | 8 | records | the next states, and half as much again |
//! | 6 | deletions, and openings of writers | the next states |
//! | 4 | changes of Kafka's catalog | the next states |
//! | 3 | states, and each shard's *allowance* of deletions or openings between two releases | |
//!
//! So whatever one shard sends, every machine can still store its state, and every other shard keeps its allowance.

use crate::limits::ENTRY_BYTES_MAX;
use crate::log::events::NoRoom;

const RECORD_EIGHTHS: u64 = 8;
const COMMON_EIGHTHS: u64 = 6;
const CATALOG_EIGHTHS: u64 = 4;
const STATE_EIGHTHS: u64 = 3;

/// With a shorter followers' part, the catalog gets no eighths of its own. The votes and a snapshot need them.
const CATALOG_FOLLOWERS_BYTES_MIN: u64 = 12 << 20;

/// Eighths of the followers' part that a follower keeps for a shard whose uncommitted entry pins the log.
const PINNED_EIGHTHS: u64 = 4;

/// Eighths of the followers' part that patches leave free, unless they free the log.
pub(in crate::log) const PATCH_EIGHTHS: u64 = 3;

/// The machines' allowances together have this part of the followers' part.
const ALLOWANCES_DIVISOR: u64 = 32;

/// The allowance of a shard without a machine.
const ALLOWANCE_BYTES_MIN: u64 = 1 << 10;

/// Length by which the last accepted command can take a machine and the room for its next state beyond a log's limit.
const OVERSHOOT_BYTES: u64 = 2 * ENTRY_BYTES_MAX as u64;

/// Returns whether a machine and the room for its next state exceed a log's limit by more than its commands can cause.
/// An earlier release or a longer log has accepted it. Its commands are rejected, but other shards may use that room.
pub(in crate::log) fn is_oversized(needed_bytes: u64, state_room_bytes: u64, limit_bytes: u64) -> bool {
    needed_bytes + state_room_bytes > limit_bytes + OVERSHOOT_BYTES
}

/// The purpose of an entry. It decides how full the log may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordClass {
    /// A record of a client.
    Record,
    /// The opening of a writer, which may have to release the records that fill a log.
    Opening,
    /// A change of the Kafka catalog, with which operators free a log.
    Catalog,
    /// A command that makes the state of a machine shorter.
    Shrink,
    /// A part of a stored state, which allows a release. It is accepted only if all remaining bytes of the state fit.
    StatePart { remaining_bytes: u64 },
    /// A snapshot of a reserved shard, which allows a release.
    Snapshot,
    /// Entries from a leader. A single entry without a payload may be a release, which makes room.
    Replicated { has_payload: bool },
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
    /// The number of shards with a state machine.
    pub(in crate::log) machines: u64,
    /// Room that records leave for the next states of all machines that are not oversized.
    pub(in crate::log) states_bytes: u64,
    /// Whether a rewrite is freeing room. Records then wait instead of being rejected.
    pub(in crate::log) is_rewriting: bool,
    /// The room beyond the copies of a due rewrite. `u64::MAX` if none is due.
    pub(in crate::log) beside_rewrite_bytes: u64,
}

/// The part of one shard in a log.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::log) struct ShardFill {
    pub(in crate::log) total_bytes: u64,
    pub(in crate::log) limit_bytes: u64,
    pub(in crate::log) segment_bytes: u64,
    /// The length of a machine's state and later commands. 0 for other shards.
    pub(in crate::log) content_bytes: u64,
    pub(in crate::log) holds_state: bool,
    pub(in crate::log) is_oversized: bool,
    pub(in crate::log) is_beside_engine: bool,
    pub(in crate::log) drops_oldest: bool,
    /// The part of its allowance that the shard has used.
    pub(in crate::log) drawn_bytes: u64,
}

/// The prospects of rewriting a segment of stored states.
#[derive(Clone, Copy, Debug)]
pub(in crate::log) struct StatesRewrite {
    /// The room that the copies leave.
    pub(in crate::log) spare_bytes: u64,
    /// Whether a follower may not know yet which entries are released.
    pub(in crate::log) is_undecided: bool,
}

/// The facts about a log and the shard of an entry that take time to find. A log with room needs few of them.
pub(in crate::log) trait RoomFacts {
    fn shard(&self) -> ShardFill;
    /// The room that rewrites can free.
    fn garbage_bytes(&self) -> u64;
    /// Garbage that counts as room for states, although the head must leave its segment before a rewrite can free it.
    fn head_garbage_bytes(&self) -> u64;
    /// The bytes that other shards' states lack, if they lack less than `remaining_bytes`.
    fn missing_before(&self, remaining_bytes: u64) -> u64;
    fn states_rewrite(&self) -> StatesRewrite;
    /// Whether another shard's state holds the oldest needed segment, and this shard's entries do not help to free it.
    fn is_pinned_by_state(&self) -> bool;
    /// Whether only uncommitted entries of other shards keep the log from a rewrite that would free room.
    fn awaits_other_commit(&self) -> bool;
    /// The reason why the log does not count the shard's last records as garbage yet, if the shard drops its oldest.
    fn garbage_delay(&self) -> Option<NoRoom>;
    /// Whether the log drops nothing until another shard commits more.
    fn is_pinned_by_other(&self) -> bool;
}

impl ShardFill {
    /// Returns the length up to which a machine grows whatever other machines do. Their leaders may lack its entries,
    /// and accept as much again. The log must then still hold two machines, both next states, and a segment's copies.
    pub(in crate::log) fn share_bytes(&self) -> u64 {
        (self.limit_bytes - self.segment_bytes.min(self.limit_bytes / 4)) / 4
    }
}

impl LogFill {
    /// Returns whether the log accepts this many bytes of a class.
    #[inline]
    pub(in crate::log) fn admit(&self, class: RecordClass, bytes: u64, facts: &impl RoomFacts) -> Result<(), NoRoom> {
        let fits = match class {
            RecordClass::Replicated { has_payload } => return self.admit_replicated(bytes, has_payload, facts),
            RecordClass::Record if self.machines == 0 => self.leaves(bytes, RECORD_EIGHTHS),
            RecordClass::Record if self.is_too_long(&facts.shard()) => return Err(NoRoom::Full),
            _ => self.fits(class, bytes, facts),
        };
        match (fits, self.is_rewriting) {
            (true, false) => Ok(()),
            (true, true) if bytes <= self.beside_rewrite_bytes => Ok(()),
            (_, true) => Err(NoRoom::Busy),
            (false, false) if self.machines > 0 && class == RecordClass::Record => {
                Err(facts.garbage_delay().unwrap_or(NoRoom::Full))
            }
            (false, false) => Err(NoRoom::Full),
        }
    }

    /// Returns whether a follower should get only entries that free its log. Its leader may still have room, because
    /// rewrites free a log only as long as the copies of a whole segment fit.
    pub(in crate::log) fn has_spent_reserve(&self) -> bool {
        !self.is_rewriting && !self.leaves(0, CATALOG_EIGHTHS)
    }

    #[inline(never)]
    fn fits(&self, class: RecordClass, bytes: u64, facts: &impl RoomFacts) -> bool {
        let shard = facts.shard();
        // The room for states also lets rewrites work, so the records that may use it wait for a rewrite first.
        let rewriting_bytes = if self.is_rewriting { self.states_bytes } else { 0 };
        match class {
            RecordClass::Record => {
                let borrowed_bytes = self.borrowed_bytes(&shard);
                let kept_bytes = self.states_bytes.saturating_sub(facts.head_garbage_bytes() + borrowed_bytes);
                self.leaves(bytes + kept_bytes, RECORD_EIGHTHS)
            }
            RecordClass::Opening => self.leaves_reserves(bytes, COMMON_EIGHTHS, &shard),
            RecordClass::Catalog if self.free.followers_bytes < CATALOG_FOLLOWERS_BYTES_MIN => {
                self.leaves_reserves(bytes, COMMON_EIGHTHS, &shard)
            }
            RecordClass::Catalog => self.leaves_reserves(bytes, CATALOG_EIGHTHS, &shard),
            RecordClass::Shrink => {
                // Only deletions help a machine whose state does not fit.
                let is_only_way = shard.holds_state && !self.leaves(shard.content_bytes, STATE_EIGHTHS);
                (is_only_way || self.leaves_reserves(bytes, COMMON_EIGHTHS, &shard))
                    && (self.leaves(bytes + rewriting_bytes, CATALOG_EIGHTHS) || !is_only_way && !self.is_rewriting)
                    && !self.takes_room_of_states(bytes, false, facts)
            }
            RecordClass::StatePart { remaining_bytes } => {
                // Where the room suffices for only one of two states, they would share it, and neither would end.
                let remaining_bytes = remaining_bytes.saturating_add(facts.missing_before(remaining_bytes));
                let garbage_bytes = if self.is_rewriting { 0 } else { facts.garbage_bytes() };
                self.leaves(remaining_bytes.saturating_sub(garbage_bytes).max(bytes + rewriting_bytes), STATE_EIGHTHS)
                    && !self.takes_room_of_states(bytes, false, facts)
            }
            RecordClass::Snapshot | RecordClass::Replicated { .. } => true,
        }
    }

    #[inline]
    fn admit_replicated(&self, bytes: u64, has_payload: bool, facts: &impl RoomFacts) -> Result<(), NoRoom> {
        // The last room is for the shard that pins the log. Other shards may have a majority without this node.
        if !self.free.leaves(bytes, PINNED_EIGHTHS) && facts.is_pinned_by_other() {
            return Err(NoRoom::Full);
        }
        let hinders_states = self.machines > 0 && has_payload && self.takes_room_of_states(bytes, true, facts);
        if bytes > self.beside_rewrite_bytes || hinders_states { Err(NoRoom::Busy) } else { Ok(()) }
    }

    /// Returns the part of the room for states that a shard's records may use, so that a long machine is refused alone.
    fn borrowed_bytes(&self, shard: &ShardFill) -> u64 {
        if self.is_rewriting {
            0
        } else if shard.drops_oldest {
            // These records are garbage at once.
            shard.limit_bytes / 4
        } else if shard.holds_state && self.is_small(shard) && self.next_states_bytes() > shard.share_bytes() {
            (self.states_bytes - self.next_states_bytes()) / 2
        } else {
            0
        }
    }

    /// Returns whether a machine is so short that all such machines together fill an eighth of a share.
    fn is_small(&self, shard: &ShardFill) -> bool {
        shard.content_bytes < shard.share_bytes() / 8 / self.machines.max(1)
    }

    /// Returns whether a machine takes only commands that shrink it.
    fn is_too_long(&self, shard: &ShardFill) -> bool {
        let is_over = if shard.is_beside_engine {
            !self.is_small(shard) && shard.content_bytes.max(self.next_states_bytes()) > shard.share_bytes()
        } else {
            // That is a state of a quarter of the log, and the commands until the next state is due.
            self.machines > 1 && shard.content_bytes > shard.total_bytes / 3
        };
        shard.is_oversized || shard.content_bytes > 0 && is_over
    }

    fn next_states_bytes(&self) -> u64 {
        self.states_bytes / 3 * 2
    }

    /// Returns whether an entry is within its shard's allowance, or leaves the next states and these eighths free.
    fn leaves_reserves(&self, bytes: u64, eighths: u64, shard: &ShardFill) -> bool {
        let machine_bytes = self.free.followers_bytes / ALLOWANCES_DIVISOR / self.machines.max(1);
        let allowance_bytes = if shard.content_bytes > 0 { machine_bytes } else { ALLOWANCE_BYTES_MIN };
        let is_allowed = shard.drawn_bytes < allowance_bytes && bytes <= self.free.followers_bytes / 16;
        // A machine's command also counts for the length of its next state.
        let own_bytes =
            if shard.holds_state { bytes } else { 0 } + if shard.is_oversized { shard.content_bytes } else { 0 };
        is_allowed && self.leaves(bytes, STATE_EIGHTHS)
            || self.leaves(bytes + own_bytes + self.next_states_bytes(), eighths)
    }

    /// Returns whether this many more bytes would leave too little room to rewrite a segment of stored states. An
    /// operator can release other entries, but a state goes only after a new state has found room. With `may_lag`, the
    /// log may not know yet which entries are released.
    #[cold]
    fn takes_room_of_states(&self, bytes: u64, may_lag: bool, facts: &impl RoomFacts) -> bool {
        let StatesRewrite { spare_bytes, is_undecided } = facts.states_rewrite();
        bytes > spare_bytes && (may_lag && is_undecided || facts.is_pinned_by_state() || facts.awaits_other_commit())
    }

    #[inline]
    fn leaves(&self, bytes: u64, eighths: u64) -> bool {
        self.free.leaves(bytes, eighths) && self.existing.is_none_or(|existing| existing.leaves(bytes, eighths))
    }
}

/// The entries that a log has room to patch. Patches must not take the room with which a full log frees itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::log) enum PatchRoom {
    All,
    /// Uncommitted entries, entries that the lane must read before the log drops anything of their shard, and the
    /// needed entries in the segment that waits for its rewrite.
    Urgent {
        rewritten: Option<u32>,
        /// Whether a rewrite is freeing room. The lane's entries then wait for it.
        is_rewriting: bool,
    },
}
