//! Decides which records a log has room for. The fuller it is, the more important a record must be.

use crate::io::Disk;
use crate::limits::{ENTRY_BYTES_MAX, RECORD_HEADER_BYTES};
use crate::log::format::batch::HEADER_BYTES;
use crate::log::format::members::{MEMBERS_BYTES, NAMED_MEMBERS_BYTES};
use crate::log::shards::ShardLog;
use crate::log::write::head::Priority;
use crate::log::{Log, NoRoom, record};

/// Bytes of a segment that the parts of a long record may leave unused, because a part lies within one segment.
const SEGMENT_WASTE_BYTES: u64 = 5 * ENTRY_BYTES_MAX as u64 / 4;

/// Returns the length of the longest record that a log has room for whenever it needs only its newest segment.
#[cfg(feature = "node")]
pub(crate) fn record_bytes_max(log_bytes: u64, segment_bytes: u64) -> u64 {
    let room_bytes = log_bytes
        .saturating_sub(crate::log::write::head::followers_bytes_max(log_bytes, segment_bytes) + segment_bytes);
    let fitting_bytes = u128::from(room_bytes) * u128::from(segment_bytes.saturating_sub(SEGMENT_WASTE_BYTES));
    (fitting_bytes / u128::from(segment_bytes.max(1))) as u64
}

impl<D: Disk> Log<D> {
    /// Returns whether a leader can append an entry with this payload now. Room for votes stays free, and so does an
    /// eighth of the log. Followers batch the same records differently, which may take more blocks, and must not be
    /// full before their leader. Without space for another segment, that is an eighth of the existing ones.
    pub fn room_for(&self, payload_bytes: usize) -> Result<(), NoRoom> {
        let span_bytes = record::span_bytes(payload_bytes);
        let laid_bytes = self.laid_bytes(span_bytes as u64);
        if self.head.is_full_for_leaders(laid_bytes) {
            return Err(self.full_unless_rewriting());
        }
        if self.head.may_be_full_for_leaders(laid_bytes) {
            return Err(NoRoom::Busy);
        }
        self.room_for_snapshot(payload_bytes)
    }

    /// Returns whether a leader has room for all parts of a record. Each part still needs [`Log::room_for`].
    pub(crate) fn room_for_all(&self, len_bytes: usize) -> Result<(), NoRoom> {
        let segment_bytes = self.head.segment_bytes;
        let usable_bytes = segment_bytes.saturating_sub(SEGMENT_WASTE_BYTES).max(segment_bytes / 2);
        let laid_bytes = self.laid_bytes(record::span_bytes(len_bytes) as u64 * segment_bytes / usable_bytes);
        if self.head.is_full_for_leaders(laid_bytes) { Err(self.full_unless_rewriting()) } else { Ok(()) }
    }

    /// Returns the answer for a record that the log has no room for, unless a rewrite frees some.
    fn full_unless_rewriting(&self) -> NoRoom {
        if self.rewrites.is_active { NoRoom::Busy } else { NoRoom::Full }
    }

    /// Returns whether this many more bytes would leave too little room to rewrite the oldest needed segment.
    fn takes_room_of_rewrite(&self, bytes: usize) -> bool {
        let kept_bytes = self.rewrites.kept_bytes;
        kept_bytes > 0 && self.head.rewrite_room_bytes() < self.laid_bytes(kept_bytes + bytes as u64)
    }

    /// Returns whether a leader would reject the longest entry. Such a log is no better than any other full log, even
    /// if it accepts some short entries.
    pub(crate) fn is_filled(&self) -> bool {
        let longest_bytes = (ENTRY_BYTES_MAX as u64).min(self.head.segment_bytes / 2);
        self.head.is_full_for_leaders(self.laid_bytes(longest_bytes)) && !self.rewrites.is_active
    }

    /// Returns the length of the open batch with this many more bytes. It may be as long as the followers' whole part.
    fn laid_bytes(&self, more_bytes: u64) -> u64 {
        more_bytes.saturating_add(self.open_batch.as_ref().map_or(HEADER_BYTES, |open| open.len_bytes) as u64)
    }

    /// Like [`Log::room_for`], for a record that an operator needs to make room. It may use a quarter of the part that
    /// leaders leave to followers.
    pub(crate) fn room_in_reserve(&self, payload_bytes: usize) -> Result<(), NoRoom> {
        let span_bytes = record::span_bytes(payload_bytes);
        if self.head.leaves_followers_less(self.laid_bytes(span_bytes as u64), 3) {
            return Err(self.full_unless_rewriting());
        }
        self.room_for_snapshot(payload_bytes)
    }

    /// Returns whether records from a leader, already checked, can be appended now. A single no-op may use the room
    /// reserved for votes: the leader of a full log cannot serve before its no-op commits.
    pub fn room_for_replicated(&self, records: &[u8]) -> Result<(), NoRoom> {
        let priority = Priority::of_replicated(records);
        let is_nearly_full = priority == Priority::Normal && self.head.is_nearly_full(records.len() as u64);
        if is_nearly_full && self.is_pinned_by_another(records) {
            return Err(NoRoom::Full);
        }
        if priority == Priority::Normal && self.takes_room_of_rewrite(records.len()) {
            return Err(NoRoom::Busy);
        }
        self.find_placement(records.len(), priority).map(drop)
    }

    /// Returns whether the log drops nothing until a shard other than the records' shard commits more. The last room
    /// is for that shard. Other shards may have a majority without this node, and would fill it.
    fn is_pinned_by_another(&self, records: &[u8]) -> bool {
        let is_same =
            |log: &ShardLog| record::decode_header(records).is_ok_and(|(header, _)| header.shard == log.shard.0);
        self.uncommitted_pin().is_some_and(|log| !is_same(log))
    }

    /// Returns whether a leader can append a release now. It may use the part that leaders leave to followers.
    pub fn room_for_release(&self) -> Result<(), NoRoom> {
        self.find_placement(RECORD_HEADER_BYTES, Priority::Normal).map(drop)
    }

    /// Returns whether a leader can append a snapshot now, which allows a release. It may use the part that leaders
    /// leave to followers.
    pub fn room_for_snapshot(&self, payload_bytes: usize) -> Result<(), NoRoom> {
        let span_bytes = record::span_bytes(payload_bytes);
        if self.rewrites.is_active && self.takes_room_of_rewrite(span_bytes) {
            return Err(NoRoom::Busy);
        }
        self.find_placement(span_bytes, Priority::Normal).map(drop)
    }

    /// Returns whether a leader can append a part of a stored state now, which allows a release. A state is rejected
    /// at its first part unless all `remaining_bytes` fit. It may use half of the part that leaders leave to followers.
    pub(crate) fn room_for_state(&self, payload_bytes: usize, remaining_bytes: u64) -> Result<(), NoRoom> {
        // Rewrites free the rest while the parts are appended.
        let freed_bytes = self.head.used_bytes() - self.used_bytes();
        if self
            .head
            .is_nearly_full(self.laid_bytes(remaining_bytes.saturating_sub(freed_bytes).max(payload_bytes as u64)))
        {
            return Err(self.full_unless_rewriting());
        }
        self.room_for_snapshot(payload_bytes)
    }

    /// Returns whether a leader can append an entry that names members now. It may use the part that leaders leave to
    /// followers.
    pub fn room_for_members(&self) -> Result<(), NoRoom> {
        self.find_placement(record::span_bytes(MEMBERS_BYTES), Priority::Normal).map(drop)
    }

    /// Returns whether a vote or a no-op can be appended now. They may use reserved room.
    pub fn room_for_vote(&self) -> Result<(), NoRoom> {
        self.find_placement(RECORD_HEADER_BYTES, Priority::High).map(drop)
    }

    /// Returns whether [`Log::restart_after`] can append a base with this payload now.
    pub fn room_for_base(&self, state_bytes: usize) -> Result<(), NoRoom> {
        self.find_placement(record::span_bytes(NAMED_MEMBERS_BYTES + state_bytes), Priority::High).map(drop)
    }

    pub(in crate::log) fn has_room_for_copies(&self, bytes: usize) -> bool {
        self.find_placement(bytes, Priority::Copy).is_ok()
    }
}
