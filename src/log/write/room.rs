//! Finds room for a record: [`crate::log::space::room`] must admit it, and a batch must have a place for it.

use crate::io::Disk;
use crate::limits::{ENTRY_BYTES_MAX, RECORD_HEADER_BYTES};
use crate::log::format::batch::HEADER_BYTES;
use crate::log::format::members::{MEMBERS_BYTES, NAMED_MEMBERS_BYTES};
use crate::log::shards::ShardLog;
use crate::log::space::room::{LogFill, PINNED_EIGHTHS, RecordClass, STATE_EIGHTHS, fills_share};
use crate::log::write::head::Priority;
use crate::log::{Log, NoRoom, record};
use crate::types::ShardId;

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
        self.room_for_class(RecordClass::Record, payload_bytes)
    }

    /// Returns whether a leader can append an entry of this class now.
    #[inline]
    pub(crate) fn room_for_class(&self, class: RecordClass, payload_bytes: usize) -> Result<(), NoRoom> {
        let span_bytes = record::span_bytes(payload_bytes);
        self.admit(class, span_bytes as u64)?;
        if class == RecordClass::Record && self.head.may_be_full_for_leaders(self.open_bytes() + span_bytes as u64) {
            return Err(NoRoom::Busy);
        }
        if self.rewrites.is_active && self.takes_room_of_rewrite(span_bytes) {
            return Err(NoRoom::Busy);
        }
        self.find_placement(span_bytes, Priority::Normal).map(drop)
    }

    #[inline]
    fn admit(&self, class: RecordClass, bytes: u64) -> Result<(), NoRoom> {
        let fill = LogFill {
            free: self.head.allowed_room(self.open_bytes()),
            existing: self.head.existing_room(self.open_bytes()),
            states_bytes: self.needed.states_bytes - self.needed.oversized_bytes,
            head_garbage_bytes: if self.needed.states_bytes > 0 { self.head_garbage_bytes() } else { 0 },
            is_rewriting: self.rewrites.is_active,
        };
        fill.admit(class, bytes, || self.head.used_bytes() - self.held_bytes())
    }

    /// Returns the garbage of a log that needs only the segment of its head, and may rewrite entries.
    #[cold]
    fn head_garbage_bytes(&self) -> u64 {
        let lengths = self.head.lengths();
        let is_freed_later = self.rewrites.is_allowed && !lengths.needs_old_segment;
        if is_freed_later { lengths.used_bytes.saturating_sub(self.needed.at_most(&lengths)) } else { 0 }
    }

    /// Returns whether the shard's machine is too long to accept commands that do not shrink it.
    #[inline]
    pub(crate) fn has_long_machine(&self, shard: ShardId) -> bool {
        if self.needed.states_bytes == 0 {
            return false;
        }
        let ShardLog { need, retention, .. } = &self.shards.logs[self.shards.position_of(shard)];
        let is_shared = need.is_machine && self.needed.machines > 1;
        let content_bytes = need.bytes.saturating_sub(retention.begun.written_bytes);
        need.oversized_bytes > 0
            || is_shared && fills_share(content_bytes, self.head.limit_bytes(), self.head.segment_bytes)
    }

    /// Returns whether a leader has room for all parts of a record. Each part still needs [`Log::room_for`].
    pub(crate) fn room_for_all(&self, len_bytes: usize) -> Result<(), NoRoom> {
        self.admit(RecordClass::Record, self.bytes_of_all(len_bytes))
    }

    /// Like [`Log::room_for_all`], but begins a rewrite if that may make the room. The log would not begin it by
    /// itself, because it has room for shorter records.
    pub(crate) fn make_room_for_all(&mut self, len_bytes: usize) -> Result<(), NoRoom> {
        if self.room_for_all(len_bytes) == Err(NoRoom::Full) {
            self.rewrite_for(self.bytes_of_all(len_bytes));
        }
        self.room_for_all(len_bytes).inspect(|()| self.needed.wanted_bytes = 0)
    }

    fn bytes_of_all(&self, len_bytes: usize) -> u64 {
        let segment_bytes = self.head.segment_bytes;
        let usable_bytes = segment_bytes.saturating_sub(SEGMENT_WASTE_BYTES).max(segment_bytes / 2);
        record::span_bytes(len_bytes) as u64 * segment_bytes / usable_bytes
    }

    /// Returns whether this many more bytes would leave too little room to rewrite the oldest needed segment.
    fn takes_room_of_rewrite(&self, bytes: usize) -> bool {
        let kept_bytes = self.rewrites.kept_bytes;
        kept_bytes > 0 && self.head.rewrite_room_bytes() < self.open_bytes() + kept_bytes + bytes as u64
    }

    /// Returns whether this many more bytes of a shard would leave too little room to rewrite a segment of stored
    /// states. An operator can release other entries, but a state goes only after a new state has found room. With
    /// `may_lag`, the log may not know yet which entries are released.
    #[cold]
    fn takes_room_of_states(&self, shard: ShardId, bytes: usize, may_lag: bool) -> bool {
        let (head, rewrites) = (&self.head, &self.rewrites);
        if rewrites.is_reviewed && !rewrites.is_allowed {
            // Without rewrites, the earlier states of this shard stay, and would take the room of the next states.
            let bytes = bytes as u64 + self.needed.states_bytes;
            return !head.allowed_room(self.open_bytes()).leaves(bytes, STATE_EIGHTHS)
                && self.is_pinned_by_state(shard);
        }
        // At least half of the states' length is always kept for the next states.
        let kept_bytes = self.copies_room_bytes(head.segment_bytes.min(2 * self.needed.states_bytes));
        let room_bytes = head.rewrite_room_bytes();
        if room_bytes >= kept_bytes + self.open_bytes() + bytes as u64 || head.needed >= head.next.segment {
            return false;
        }
        let is_undecided = !rewrites.is_reviewed || !rewrites.has_waited() && self.needed.is_pressing(&head.lengths());
        may_lag && is_undecided || self.is_pinned_by_state(shard) || self.awaits_other_commit(shard)
    }

    /// Returns whether only uncommitted entries of other shards keep the log from a rewrite that would free room.
    fn awaits_other_commit(&self, shard: ShardId) -> bool {
        let pins = |log: &ShardLog| log.last_needed_in(self.head.needed).is_some_and(|last| last > log.committed);
        self.rewrites.is_allowed
            && self.needed.has_garbage(&self.head.lengths())
            && !pins(&self.shards.logs[self.shards.position_of(shard)])
            && self.shards.logs.iter().any(pins)
    }

    /// Returns whether another shard's state holds the oldest needed segment, and new entries of this shard do not help
    /// to free it. They help if they lead to this shard's next state, or commit its entries there.
    fn is_pinned_by_state(&self, shard: ShardId) -> bool {
        let segment = self.head.needed;
        let pins = |log: &&ShardLog| log.holds_state() && log.oldest_needed_segment() == Some(segment);
        let first = self.shards.logs.iter().find(pins).filter(|_| segment < self.head.next.segment);
        let own = &self.shards.logs[self.shards.position_of(shard)];
        let awaits_commit = own.last_through_segment(segment).is_some_and(|last| last.index > own.committed);
        first.is_some_and(|log| log.shard != shard) && !awaits_commit
    }

    /// Like [`Log::room_for_class`], for the entries of a state machine that may use the followers' part.
    pub(crate) fn room_for_machine(&self, shard: ShardId, class: RecordClass, len_bytes: usize) -> Result<(), NoRoom> {
        let class = match class {
            RecordClass::StatePart { remaining_bytes } => RecordClass::StatePart {
                remaining_bytes: remaining_bytes.saturating_add(self.missing_before(shard, remaining_bytes)),
            },
            _ => class,
        };
        self.room_for_class(class, len_bytes)?;
        if self.needed.states_bytes > 0 && self.takes_room_of_states(shard, record::span_bytes(len_bytes), false) {
            return Err(if self.rewrites.is_active { NoRoom::Busy } else { NoRoom::Full });
        }
        Ok(())
    }

    /// Returns the room that a part needs if its copy does not wait for other copies, as those of release 89933f13.
    pub(crate) fn rival_state_bytes(&self, shard: ShardId, remaining_bytes: u64) -> u64 {
        let begun = self.shards.logs.iter().find(|log| log.shard == shard).map(|log| log.retention.begun);
        remaining_bytes.saturating_add(begun.unwrap_or_default().kept_from_rival(remaining_bytes))
    }

    /// Returns the bytes that other shards' states lack, if they lack less than this shard's `remaining_bytes`. Where
    /// the room suffices for only one of two states, they would otherwise share it, and neither would end.
    fn missing_before(&self, shard: ShardId, remaining_bytes: u64) -> u64 {
        let others = self.shards.logs.iter().filter(|log| log.shard != shard);
        let missing = others.map(|log| (log.retention.begun.missing_bytes, log.shard));
        missing.filter(|other| *other < (remaining_bytes, shard)).fold(0, |sum, (bytes, _)| sum.saturating_add(bytes))
    }

    /// Returns whether a leader would reject the longest entry. Such a log is no better than any other full log, even
    /// if it accepts some short entries.
    pub(crate) fn is_filled(&self) -> bool {
        let longest_bytes = (ENTRY_BYTES_MAX as u64).min(self.head.segment_bytes / 2);
        self.admit(RecordClass::Record, longest_bytes) == Err(NoRoom::Full)
    }

    /// Returns the length of the open batch. It may be as long as the followers' whole part.
    fn open_bytes(&self) -> u64 {
        self.open_batch.as_ref().map_or(HEADER_BYTES, |open| open.len_bytes) as u64
    }

    /// Returns whether records from a leader, already checked, can be appended now. A single no-op may use the room
    /// reserved for votes: the leader of a full log cannot serve before its no-op commits.
    pub fn room_for_replicated(&self, records: &[u8]) -> Result<(), NoRoom> {
        let priority = Priority::of_replicated(records);
        let is_nearly_full = !self.head.allowed_room(0).leaves(records.len() as u64, PINNED_EIGHTHS);
        if priority == Priority::Normal && is_nearly_full && self.is_pinned_by_another(records) {
            return Err(NoRoom::Full);
        }
        if priority == Priority::Normal && self.takes_room_of_rewrite(records.len()) {
            return Err(NoRoom::Busy);
        }
        // A single release or no-op makes room.
        if self.needed.states_bytes > 0
            && records.len() > RECORD_HEADER_BYTES
            && let Ok((header, _)) = record::decode_header(records)
            && self.takes_room_of_states(ShardId(header.shard), records.len(), true)
        {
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
        self.room_for_class(RecordClass::Snapshot, payload_bytes)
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
