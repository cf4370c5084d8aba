//! Calls that tell a log which entries are needed, ask it for room, and free its oldest segment.

use alloc::vec::Vec;

use crate::io::Disk;
use crate::log::Log;
use crate::log::events::{LogEvent, NoRoom};
use crate::log::format::record;
use crate::log::keeper::copy::Step;
use crate::log::keeper::reclaim::ReclaimStep;
use crate::log::read::fetch::EntryFetcher;
use crate::log::space::retention::RetentionEvent;
use crate::log::space::room::RecordClass;
use crate::log::write::head::Priority;
use crate::types::{Index, KeepRule, ShardId};

impl<D: Disk> Log<D> {
    /// Reports that the shard's entries up to `commit` are committed. Those that its rule allows may then be
    /// dropped. They can be read until their segment is overwritten.
    pub fn set_committed(&mut self, shard: ShardId, commit: Index) {
        let position = self.shards.position_of(shard);
        let log = &mut self.shards.logs[position];
        assert!(commit <= log.last.index, "shard {shard}: commit {commit} is after the last entry {}", log.last);
        log.committed = log.committed.max(commit);
        self.update_retention(position, RetentionEvent::Applied(commit));
    }

    /// Reports that the cluster has released the shard's entries up to `through`, which must be committed.
    pub fn set_released(&mut self, shard: ShardId, through: Index) {
        let position = self.shards.position_of(shard);
        let log = &self.shards.logs[position];
        assert!(through <= log.last.index, "shard {shard}: releasing {through} after the last entry {}", log.last);
        if through > log.retention.droppable() {
            self.keeper.count_soon();
        }
        // Every heartbeat repeats the released index.
        if through > log.retention.droppable().min(log.retention.released) {
            self.update_retention(position, RetentionEvent::Released(through));
            self.shards.logs[position].need.drawn_bytes = 0;
        }
    }

    /// Reports that a checkpoint on this node's disk covers the shard's entries up to `through`, which must be
    /// committed. If that is less than before, because a checkpoint was deleted, the log keeps what it still holds.
    pub fn set_saved(&mut self, shard: ShardId, through: Index) {
        self.update_retention(self.shards.position_of(shard), RetentionEvent::Saved(through));
    }

    /// Reports that the shard's entry at `index` is a record, although the log may not have it yet. No-ops before it
    /// then stay as long as that record would.
    pub(crate) fn expect_record(&mut self, shard: ShardId, index: Index) {
        let position = self.shards.position_of(shard);
        let retention = &mut self.shards.logs[position].retention;
        retention.expected_data = retention.expected_data.max(index);
    }

    /// Returns the length of the shard's entries that may not be dropped.
    pub(crate) fn count_needed_bytes(&mut self, shard: ShardId) -> u64 {
        let position = self.shards.position_of(shard);
        self.shards.logs[position].count_needed()
    }

    /// Sets the rule by which the log drops the shard's entries. Returns whether that is another rule.
    pub(crate) fn set_rule(&mut self, shard: ShardId, rule: KeepRule) -> bool {
        let is_other = self.shard(shard).rule() != rule;
        if is_other {
            self.update_retention(self.shards.position_of(shard), RetentionEvent::Rule(rule));
            self.keeper.count_soon();
        }
        is_other
    }

    #[inline]
    fn update_retention(&mut self, position: usize, event: RetentionEvent) {
        if self.keeper.update_retention(&mut self.shards.logs[position], self.writer.head(), event) {
            self.writer.keep_from(self.writer.head().first as u32);
        }
    }

    /// Reports that the log serves an engine. Its machines then have one share together.
    pub(crate) fn expect_engine(&mut self) {
        self.keeper.expect_engine();
    }

    /// Lets the log exceed its capacity by this length before it overwrites a segment. That leaves no more room for
    /// needed entries, and has no effect on a device. After a smaller value, the log deletes its oldest segments.
    pub(crate) fn stretch_by(&mut self, bytes: u64) {
        self.writer.stretch_by(bytes);
    }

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
        self.space().admit(shard, class, span_bytes as u64)?;
        if class == RecordClass::Record
            && self.writer.head().may_be_full_for_leaders(self.writer.open_bytes() + span_bytes as u64)
        {
            self.disk.hurry_segment();
            return Err(NoRoom::Busy);
        }
        self.writer.find_placement(span_bytes, Priority::Normal).map(drop)
    }

    /// Notes that a leader has appended an entry that is no plain record. In a full log, it uses the shard's allowance.
    #[cold]
    pub(crate) fn draw_allowance(&mut self, shard: ShardId, payload_bytes: usize) {
        if self.space().room_for_all(None, 0).is_err() {
            let position = self.shards.position_of(shard);
            self.shards.logs[position].need.drawn_bytes += record::span_bytes(payload_bytes) as u64;
        }
    }

    /// Returns whether a leader has room for all parts of a record, and begins a rewrite if that may make the room. The
    /// log would not begin it by itself, because it has room for shorter records.
    pub(crate) fn make_room_for_all(&mut self, shard: ShardId, len_bytes: usize) -> Result<(), NoRoom> {
        let space = self.space();
        let is_full = space.room_for_all(Some(shard), len_bytes) == Err(NoRoom::Full);
        if is_full && space.is_usage_known() && !self.repairer.doubts().has_unlinked() {
            let bytes = space.bytes_of_all(len_bytes);
            self.keeper.rewrite_for(bytes, &self.writer, &mut self.shards, self.reader.damaged());
        }
        self.space().room_for_all(Some(shard), len_bytes).inspect(|()| self.keeper.note_room_found())
    }

    /// Takes the next step towards overwriting the oldest segment, if the log needs it. Call it once per turn.
    /// `state_of` appends what the lane must know of a shard's entries that may be dropped, up to the given index.
    #[inline]
    pub(crate) fn reclaim_segment(
        &mut self,
        state_of: &mut impl FnMut(ShardId, Index, &mut Vec<u8>),
        sink: &mut impl FnMut(LogEvent),
    ) {
        // A shard that is not linked yet may need any segment.
        if self.writer.has_failed() || self.repairer.doubts().has_unlinked() {
            return;
        }
        if self.repairer.take_overdue() {
            self.drop_unreadable(state_of, sink);
        }
        if let Some(needed) = self.keeper.find_needed(self.writer.head(), &self.shards.logs) {
            self.writer.keep_from(needed);
        }
        self.writer.discard_unused(&mut self.disk);
        self.writer.stretch(&mut self.disk);
        match self.keeper.reclaim_step(self.writer.head()) {
            Some(ReclaimStep::CopyBases) => {
                self.keeper.copy_bases(&mut self.writer, &mut self.disk, &mut self.shards, state_of, sink)
            }
            Some(ReclaimStep::Overwrite(oldest)) if !self.is_using(oldest) => {
                self.keeper.note_overwritten();
                self.writer.overwrite_oldest(&mut self.disk);
            }
            Some(ReclaimStep::Overwrite(_)) | None => {}
        }
    }

    /// Returns whether a read, an index or a repair uses this segment.
    fn is_using(&self, segment: u32) -> bool {
        self.reader.is_reading(segment) || self.writer.indexes().is_writing(segment) || self.repairer.is_using(segment)
    }

    /// Lets time pass for rewrites. Call it once per heartbeat, but not before the log knows which of its recovered
    /// entries are needed. The first rewrite gives the log's format version 3.
    pub(crate) fn review_space(&mut self) {
        self.keeper.review(self.writer.head());
    }

    /// Takes the next step of a rewrite, if one is due. Call it once per turn, right after [`Log::reclaim_segment`] and
    /// with the same arguments. Returns whether another turn should follow at once.
    #[inline]
    pub(crate) fn rewrite_needed(
        &mut self,
        state_of: &mut impl FnMut(ShardId, Index, &mut Vec<u8>),
        sink: &mut impl FnMut(LogEvent),
    ) -> bool {
        self.keeper.has_work(self.writer.head()) && self.advance_rewrite(state_of, sink)
    }

    #[cold]
    fn advance_rewrite(
        &mut self,
        state_of: &mut impl FnMut(ShardId, Index, &mut Vec<u8>),
        sink: &mut impl FnMut(LogEvent),
    ) -> bool {
        if self.writer.has_failed() || self.keeper.is_copying() || self.repairer.doubts().has_unlinked() {
            return false;
        }
        if !self.space().is_usage_known() {
            return true;
        }
        let is_filled = self.space().is_filled();
        let Log { disk, shards, writer, reader, keeper, .. } = self;
        let Some(mut job) = keeper.take_rewrite(writer, shards, reader.damaged(), is_filled) else { return false };
        let mut step = job.drop_unneeded(writer, disk, shards, state_of, sink);
        if step == Step::Done {
            let mut fetcher = EntryFetcher::new(disk, shards, writer, reader);
            step = job.stage(&shards.logs, &mut fetcher, writer.head().copies_write_bytes());
        }
        if step == Step::Staged {
            step = keeper.append_copies(&mut job, writer, disk, shards, reader.damaged());
        }
        keeper.end_step(job, step, writer, shards)
    }
}
