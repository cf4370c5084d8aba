//! Finds room for a record: [`crate::log::space::room`] must admit it, and a batch must have a place for it.

use crate::limits::{ENTRY_BYTES_MAX, ENTRY_PAYLOAD_BYTES_MAX, RECORD_BYTES_MAX, RECORD_HEADER_BYTES};
use crate::log::events::NoRoom;
use crate::log::format::record;
use crate::log::keeper::view::{LogView, SpaceView};
use crate::log::space::room::{FreeRoom, PATCH_EIGHTHS, PatchRoom, RecordClass, RoomFacts as _};
use crate::log::write::head::Priority;
use crate::types::{KeepRule, ShardId};

/// Bytes of a segment that the parts of a long record may leave unused, because a part lies within one segment.
const SEGMENT_WASTE_BYTES: u64 = 5 * ENTRY_BYTES_MAX as u64 / 4;

/// The limit on an engine's records changes in these steps, so that the entries of elections do not move it.
const LIMIT_STEP_BYTES: u64 = 64 << 10;

/// Returns the length of the longest record that a log has room for whenever it needs only its newest segment.
pub(crate) fn record_bytes_max(log_bytes: u64, segment_bytes: u64) -> u64 {
    let room_bytes = log_bytes
        .saturating_sub(crate::log::write::head::followers_bytes_max(log_bytes, segment_bytes) + segment_bytes);
    let fitting_bytes = u128::from(room_bytes) * u128::from(segment_bytes.saturating_sub(SEGMENT_WASTE_BYTES));
    (fitting_bytes / u128::from(segment_bytes.max(1))) as u64
}

impl SpaceView<'_> {
    #[inline]
    pub(crate) fn has_several_machines(&self) -> bool {
        self.keeper.needed.machines > 1
    }

    /// Returns whether the shard's machine may grow only if this node knows the length of the other machines.
    pub(crate) fn exceeds_share(&self, shard: ShardId) -> bool {
        let fill = LogView(*self, Some(shard)).shard();
        fill.content_bytes > fill.share_bytes()
    }

    /// Returns whether a leader has room for all parts of a record. Each part still needs its own check.
    pub(crate) fn room_for_all(&self, shard: Option<ShardId>, len_bytes: usize) -> Result<(), NoRoom> {
        self.admit(shard, RecordClass::Record, self.bytes_of_all(len_bytes))
    }

    /// Returns the length of the longest record for which the shard's owner can make room. An engine's checkpoint frees
    /// nothing of other owners, and its later records wait for the long record.
    pub(crate) fn record_bytes_max(&self, shard: ShardId) -> u32 {
        let rule = self.shards.find(shard).map(|at| self.shards.logs[at].retention.rule());
        let needed = &self.keeper.needed;
        let others_bytes = (needed.lasting_bytes + needed.states_bytes) / LIMIT_STEP_BYTES * LIMIT_STEP_BYTES;
        let taken_bytes = if rule == Some(KeepRule::Checkpointed) { others_bytes } else { 0 };
        let head = self.head();
        let max_bytes = record_bytes_max(head.total_bytes(), head.segment_bytes).saturating_sub(taken_bytes);
        max_bytes.clamp(ENTRY_PAYLOAD_BYTES_MAX as u64, RECORD_BYTES_MAX as u64) as u32
    }

    /// Returns the bytes of the log that all parts of a record need, including the waste at the ends of segments.
    pub(in crate::log) fn bytes_of_all(&self, len_bytes: usize) -> u64 {
        let segment_bytes = self.head().segment_bytes;
        let usable_bytes = segment_bytes.saturating_sub(SEGMENT_WASTE_BYTES).max(segment_bytes / 2);
        record::span_bytes(len_bytes) as u64 * segment_bytes / usable_bytes
    }

    /// Returns which entries the log has room to patch.
    pub(in crate::log) fn patch_room(&self) -> PatchRoom {
        let head = self.head();
        let leaves_room = |room: FreeRoom| room.leaves(head.copies_write_bytes() as u64, PATCH_EIGHTHS);
        if leaves_room(head.allowed_room(0)) && head.existing_room(0).is_none_or(leaves_room) {
            return PatchRoom::All;
        }
        PatchRoom::Urgent {
            rewritten: self.keeper.needed.has_garbage(&head.lengths()).then_some(head.needed),
            is_rewriting: self.keeper.rewrites.is_active,
        }
    }

    /// Returns whether a follower with this log should get only entries that free it.
    pub(crate) fn has_spent_reserve(&self) -> bool {
        LogView(*self, None).fill().has_spent_reserve()
    }

    /// Returns whether records from a leader, already checked, can be appended now. A single no-op may use the room
    /// reserved for votes: the leader of a full log cannot serve before its no-op commits.
    pub(crate) fn room_for_replicated(&self, records: &[u8]) -> Result<(), NoRoom> {
        let priority = Priority::of_replicated(records);
        if let (Priority::Normal, Some(head)) = (priority, records.first_chunk::<RECORD_HEADER_BYTES>()) {
            let shard = ShardId(bytemuck::pod_read_unaligned::<record::RecordHeader>(head).shard);
            let class = RecordClass::Replicated { has_payload: records.len() > RECORD_HEADER_BYTES };
            self.admit(Some(shard), class, records.len() as u64)?;
        }
        self.writer.find_placement(records.len(), priority).map(drop)
    }
}
