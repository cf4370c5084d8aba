//! Finds room for a record: [`crate::log::space::room`] must admit it, and a batch must have a place for it.

use crate::io::Disk;
use crate::limits::{ENTRY_BYTES_MAX, RECORD_HEADER_BYTES};
use crate::log::Log;
use crate::log::events::NoRoom;
use crate::log::format::record;
use crate::log::space::room::{RecordClass, RoomFacts as _};
use crate::log::write::head::Priority;
use crate::log::write::room_facts::LogView;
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
        self.room_for_class(None, RecordClass::Record, payload_bytes)
    }

    /// Returns whether a leader can append an entry of this class now.
    #[inline]
    pub(crate) fn room_for_class(
        &self,
        shard: Option<ShardId>,
        class: RecordClass,
        payload_bytes: usize,
    ) -> Result<(), NoRoom> {
        let span_bytes = record::span_bytes(payload_bytes);
        self.admit(shard, class, span_bytes as u64)?;
        if class == RecordClass::Record
            && self.writer.head().may_be_full_for_leaders(self.writer.open_bytes() + span_bytes as u64)
        {
            self.disk.hurry_segment();
            return Err(NoRoom::Busy);
        }
        self.writer.find_placement(span_bytes, Priority::Normal).map(drop)
    }

    #[inline]
    fn admit(&self, shard: Option<ShardId>, class: RecordClass, bytes: u64) -> Result<(), NoRoom> {
        let view = LogView(self, shard);
        view.fill().admit(class, bytes, &view)
    }

    /// Reports that the log serves an engine. Its machines then have one share together.
    pub(crate) fn expect_engine(&mut self) {
        self.needed.has_engine = true;
    }

    #[inline]
    pub(crate) fn has_several_machines(&self) -> bool {
        self.needed.machines > 1
    }

    /// Returns whether the shard's machine may grow only if this node knows the length of the other machines.
    pub(crate) fn exceeds_share(&self, shard: ShardId) -> bool {
        let fill = LogView(self, Some(shard)).shard();
        fill.content_bytes > fill.share_bytes()
    }

    /// Notes that a leader has appended an entry that is no plain record. In a full log, it uses the shard's allowance.
    #[cold]
    pub(crate) fn draw_allowance(&mut self, shard: ShardId, payload_bytes: usize) {
        if self.room_for_all(None, 0).is_err() {
            let position = self.shards.position_of(shard);
            self.shards.logs[position].need.drawn_bytes += record::span_bytes(payload_bytes) as u64;
        }
    }

    /// Returns whether a leader has room for all parts of a record. Each part still needs [`Log::room_for`].
    pub(crate) fn room_for_all(&self, shard: Option<ShardId>, len_bytes: usize) -> Result<(), NoRoom> {
        self.admit(shard, RecordClass::Record, self.bytes_of_all(len_bytes))
    }

    /// Like [`Log::room_for_all`], but begins a rewrite if that may make the room. The log would not begin it by
    /// itself, because it has room for shorter records.
    pub(crate) fn make_room_for_all(&mut self, shard: ShardId, len_bytes: usize) -> Result<(), NoRoom> {
        if self.room_for_all(Some(shard), len_bytes) == Err(NoRoom::Full) {
            self.rewrite_for(self.bytes_of_all(len_bytes));
        }
        self.room_for_all(Some(shard), len_bytes).inspect(|()| self.needed.wanted_bytes = 0)
    }

    fn bytes_of_all(&self, len_bytes: usize) -> u64 {
        let segment_bytes = self.writer.head().segment_bytes;
        let usable_bytes = segment_bytes.saturating_sub(SEGMENT_WASTE_BYTES).max(segment_bytes / 2);
        record::span_bytes(len_bytes) as u64 * segment_bytes / usable_bytes
    }

    /// Returns the room that a part needs if its copy does not wait for other copies, as those of release 89933f13.
    pub(crate) fn rival_state_bytes(&self, shard: ShardId, remaining_bytes: u64) -> u64 {
        let begun = self.shards.logs.iter().find(|log| log.shard == shard).map(|log| log.retention.begun);
        remaining_bytes.saturating_add(begun.unwrap_or_default().kept_from_rival(remaining_bytes))
    }

    /// Returns whether a leader would reject the longest entry. Such a log is no better than any other full log, even
    /// if it accepts some short entries.
    pub(crate) fn is_filled(&self) -> bool {
        let longest_bytes = (ENTRY_BYTES_MAX as u64).min(self.writer.head().segment_bytes / 2);
        self.admit(None, RecordClass::Record, longest_bytes) == Err(NoRoom::Full)
    }

    /// Returns whether a follower with this log should get only entries that free it.
    pub(crate) fn has_spent_reserve(&self) -> bool {
        LogView(self, None).fill().has_spent_reserve()
    }

    /// Returns whether records from a leader, already checked, can be appended now. A single no-op may use the room
    /// reserved for votes: the leader of a full log cannot serve before its no-op commits.
    pub fn room_for_replicated(&self, records: &[u8]) -> Result<(), NoRoom> {
        let priority = Priority::of_replicated(records);
        if let (Priority::Normal, Some(head)) = (priority, records.first_chunk::<RECORD_HEADER_BYTES>()) {
            let shard = ShardId(bytemuck::pod_read_unaligned::<record::RecordHeader>(head).shard);
            let class = RecordClass::Replicated { has_payload: records.len() > RECORD_HEADER_BYTES };
            self.admit(Some(shard), class, records.len() as u64)?;
        }
        self.writer.find_placement(records.len(), priority).map(drop)
    }

    /// Returns whether a leader can append a snapshot now, which allows a release. It may use the part that leaders
    /// leave to followers.
    pub fn room_for_snapshot(&self, payload_bytes: usize) -> Result<(), NoRoom> {
        self.room_for_class(None, RecordClass::Snapshot, payload_bytes)
    }
}
