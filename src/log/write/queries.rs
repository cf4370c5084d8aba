//! The facts about a log's writes that the other owners and the lane may read.

use core::ops::Range;

use crate::limits::RECORD_HEADER_BYTES;
use crate::log::events::NoRoom;
use crate::log::format::batch::{self, HEADER_BYTES};
use crate::log::format::index::IndexQueue;
use crate::log::format::members::{BaseContent, MEMBERS_BYTES, NAMED_MEMBERS_BYTES};
use crate::log::format::record::{self, RecordError};
use crate::log::journal::LogJournal;
use crate::log::shards::memory_extent::{LogPosition, MemoryExtent};
use crate::log::space::retention::Reclaim;
use crate::log::write::batch_writer::BatchWriter;
use crate::log::write::head::{Priority, WriteHead};
use crate::log::write::recent_batches::RecentBatches;
use crate::types::{ClusterId, EntryId, ShardId};

impl BatchWriter {
    #[inline]
    pub(in crate::log) fn head(&self) -> &WriteHead {
        &self.head
    }

    pub(in crate::log) fn recent(&self) -> &RecentBatches {
        &self.recent
    }

    /// Returns whether a durable batch at these positions is still in memory.
    pub(in crate::log) fn has_recent(&self, places: &Range<LogPosition>) -> bool {
        self.recent.overlapping(places.clone(), self.head.durable).next().is_some()
    }

    pub(in crate::log) fn indexes(&self) -> &IndexQueue {
        &self.indexes
    }

    pub(in crate::log) fn journal(&self) -> &LogJournal {
        &self.journal
    }

    pub(in crate::log) fn writes_in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Returns the sequence of the open batch, and its length so far.
    pub(in crate::log) fn open_batch(&self) -> Option<(u64, usize)> {
        self.open_batch.as_ref().map(|open| (open.sequence, open.len_bytes))
    }

    /// Returns whether the log has used most of its segment numbers.
    pub(crate) fn is_worn(&self) -> bool {
        self.head.is_worn()
    }

    /// Returns the segments that exist.
    #[cfg(feature = "node")]
    pub(crate) fn segments(&self) -> Range<u64> {
        self.head.first..self.head.end
    }

    /// Returns the offset of the next write.
    pub(crate) fn end_offset(&self) -> u64 {
        self.offset_at(self.head.next)
    }

    /// Returns the *offset* of a position: its distance in bytes from the beginning of segment 0.
    pub(in crate::log) fn offset_at(&self, place: LogPosition) -> u64 {
        u64::from(place.segment) * self.head.segment_bytes + u64::from(place.offset)
    }

    /// Returns the length of all records that were written since the log was opened.
    pub(crate) fn record_bytes(&self) -> u64 {
        self.head.record_bytes
    }

    /// Returns the sequence of the oldest write that is not durable yet.
    pub(crate) fn oldest_write(&self) -> Option<u64> {
        self.in_flight.oldest()
    }

    /// Returns whether the oldest write that is not durable waits for the journal.
    pub(crate) fn awaits_journal(&self) -> bool {
        self.oldest_write().is_some_and(|sequence| self.journal.first_awaiting() <= sequence)
    }

    /// Returns the number of the journal's last finished write, and whether another write is in flight.
    pub(crate) fn journal_progress(&self) -> (u64, bool) {
        self.journal.progress()
    }

    /// Returns the sequence of the write that has the last appended record.
    pub(crate) fn newest_write(&self) -> u64 {
        self.open_batch.as_ref().map_or(self.head.sequence, |open| open.sequence)
    }

    /// Returns whether the write with this sequence is durable.
    pub(crate) fn is_written(&self, sequence: u64) -> bool {
        sequence <= self.head.durable
    }

    /// Returns the bytes of the oldest write in flight, plus the bytes of all later writes that the disk has finished.
    pub(crate) fn oldest_work_bytes(&self) -> usize {
        self.in_flight.oldest_work_bytes()
    }

    /// Returns the length of all writes that are not durable yet.
    pub(crate) fn in_flight_bytes(&self) -> usize {
        self.in_flight.len_bytes()
    }

    /// Returns the sequence of the last batch that was sealed.
    pub(crate) fn last_write(&self) -> u64 {
        self.head.sequence
    }

    /// Returns the sequence up to which all batches are durable.
    pub(crate) fn durable_write(&self) -> u64 {
        self.head.durable
    }

    /// Returns the format version of the batches, or the version of a circular log if that is higher.
    pub(crate) fn written_format(&self) -> u8 {
        self.head.version.max(batch::CIRCULAR_LOG)
    }

    /// Returns whether the filesystem has no space for the next segment.
    pub(crate) fn lacks_space(&self) -> bool {
        self.head.no_space.is_some()
    }

    /// Returns which entries the log may drop.
    pub(crate) fn reclaim(&self) -> Reclaim {
        self.head.reclaim
    }

    /// Checks a base that a leader has sent. Returns its content.
    pub(crate) fn check_base<'a>(
        &self,
        base: &'a [u8],
        shard: ShardId,
        before: EntryId,
    ) -> Result<BaseContent<'a>, RecordError> {
        record::check_base(base, ClusterId(self.head.identity.cluster), shard, before)
    }

    /// Returns the length of the longest append that a log with these sizes can store, because a batch lies within one
    /// segment. Only the simulator has segments so small that this is below the protocol's limit.
    #[inline]
    pub(crate) fn append_bytes_max(&self) -> usize {
        self.head.segment_bytes as usize / 2
    }

    /// Returns whether a leader can append a release now. It may use the part that leaders leave to followers.
    pub(crate) fn room_for_release(&self) -> Result<(), NoRoom> {
        self.find_placement(RECORD_HEADER_BYTES, Priority::Normal).map(drop)
    }

    /// Returns whether a leader can append an entry that names members now. It may use the part that leaders leave to
    /// followers.
    pub(crate) fn room_for_members(&self) -> Result<(), NoRoom> {
        self.find_placement(record::span_bytes(MEMBERS_BYTES), Priority::Normal).map(drop)
    }

    /// Returns whether a vote or a no-op can be appended now. They may use reserved room.
    pub(crate) fn room_for_vote(&self) -> Result<(), NoRoom> {
        self.find_placement(RECORD_HEADER_BYTES, Priority::High).map(drop)
    }

    /// Returns whether a leader's base with this payload can be appended now.
    pub(crate) fn room_for_base(&self, state_bytes: usize) -> Result<(), NoRoom> {
        self.find_placement(record::span_bytes(NAMED_MEMBERS_BYTES + state_bytes), Priority::High).map(drop)
    }

    /// Returns the length of the open batch. It may be as long as the followers' whole part.
    pub(in crate::log) fn open_bytes(&self) -> u64 {
        self.open_batch.as_ref().map_or(HEADER_BYTES, |open| open.len_bytes) as u64
    }

    /// Returns the bytes of a memory extent.
    pub(in crate::log) fn extent_bytes(&self, extent: &MemoryExtent) -> &[u8] {
        let len_bytes = extent.len_bytes as usize;
        if let Some(open) = &self.open_batch
            && extent.place >= open.place
        {
            let at = (extent.place.offset - open.place.offset) as usize;
            let chunk = self.chunk.as_ref().expect("an open batch lies in a chunk");
            return &chunk.spare()[at..at + len_bytes];
        }
        self.recent.get(extent.place, len_bytes).expect("an extent is in memory until its batch is evicted")
    }
}
