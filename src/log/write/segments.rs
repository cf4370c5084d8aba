//! The changes of a log's segments and format that the other owners and the lane may ask for.

use crate::io::{Disk, DiskError, SegmentId};
use crate::log::format::batch::BUNDLED_LOG;
use crate::log::journal::LogJournal;
use crate::log::shards::Shards;
use crate::log::write::batch_writer::BatchWriter;

impl BatchWriter {
    /// Requests another segment if the log needs one.
    pub(in crate::log) fn create_segments(&mut self, disk: &mut impl Disk) {
        self.head.create_segments(disk);
    }

    pub(in crate::log) fn stretch_by(&mut self, bytes: u64) {
        self.head.stretch = (bytes / self.head.segment_bytes).min(u32::MAX.into());
    }

    /// Raises the capacity of a log that a restore has written with this many segments, unless it has shrunk or wrapped
    /// around since. The log returns to its own capacity once it needs only half of that.
    pub(crate) fn borrow_segments(&mut self, segments: u64) {
        let head = &mut self.head;
        if head.can_discard
            && head.first < segments
            && head.segments_max < segments
            && (head.first == 0 || head.segments() > head.segments_max)
        {
            head.own_segments_max = Some(core::mem::replace(&mut head.segments_max, segments));
        }
    }

    /// Requests a segment beyond the capacity if the log needs one, and may keep its oldest segment.
    #[inline]
    pub(in crate::log) fn stretch(&mut self, disk: &mut impl Disk) {
        if self.head.may_stretch() {
            self.head.create_segments(disk);
        }
    }

    pub(in crate::log) fn note_segment_created(&mut self, disk: &mut impl Disk, segment: SegmentId) {
        self.head.segment_created(segment, disk);
        self.head.check_segment_numbers().unwrap_or_else(|error| self.fail(error));
    }

    pub(in crate::log) fn note_segment_delayed(&mut self, segment: SegmentId, error: DiskError) {
        self.head.segment_delayed(segment, error);
    }

    /// Keeps this segment and all later ones from being overwritten.
    #[inline]
    pub(in crate::log) fn keep_from(&mut self, segment: u32) {
        assert!(
            self.head.first <= segment.into() && segment <= self.head.next.segment,
            "segment {segment} is not in use"
        );
        self.head.needed = segment;
        let needed_segments = u64::from(self.head.next.segment - segment) + 1;
        if let Some(own) = self.head.own_segments_max.take_if(|own| needed_segments <= own.div_ceil(2)) {
            self.head.segments_max = own;
        }
    }

    /// Lets the open batch and all later ones say that the log begins after its oldest segment.
    pub(in crate::log) fn give_up_oldest(&mut self) {
        assert!(self.head.first < self.head.needed.into(), "the oldest segment has needed entries");
        self.head.begins_with = self.head.first as u32 + 1;
    }

    pub(in crate::log) fn overwrite_oldest(&mut self, disk: &mut impl Disk) {
        self.head.overwrite_oldest(disk);
    }

    #[inline]
    pub(in crate::log) fn discard_unused(&mut self, disk: &mut impl Disk) {
        self.head.discard_unused(disk);
    }

    /// Writes no index for the segments up to this one, which lose their entries.
    pub(in crate::log) fn forget_indexes(&mut self, through: u32) {
        self.indexes.forget_through(through);
    }

    /// Evicts the durable batches in this segment and earlier ones. Returns whether no other batch is left there.
    pub(in crate::log) fn evict_through(&mut self, shards: &mut Shards, segment: u32) -> bool {
        self.recent.evict_through(segment, self.head.durable, shards)
    }

    pub(in crate::log) fn evict_durable(&mut self, shards: &mut Shards) {
        self.evict_through(shards, u32::MAX);
    }

    /// Gives new batches at least this format version.
    pub(in crate::log) fn require_version(&mut self, version: u8) {
        self.head.require_version(version);
    }

    pub(in crate::log) fn journal_mut(&mut self) -> &mut LogJournal {
        &mut self.journal
    }

    /// Overwrites the segments up to this one as soon as none of their entries is needed, because it is damaged.
    pub(crate) fn overwrite_damaged(&mut self, segment: SegmentId) {
        self.head.sound_from = self.head.sound_from.max(segment.0 + 1);
    }

    /// Reports that the log holds shard 0 of a cluster with bundles. Call it after each opening. The log then has their
    /// version at once, because a base or a patch may bring bundles before any append does.
    pub(crate) fn expect_bundles(&mut self) {
        self.head.has_bundles = true;
        self.head.require_version(BUNDLED_LOG);
    }

    /// Makes the log write its indexes as release 6ba5879 does.
    #[cfg(any(feature = "sim", all(test, feature = "node")))]
    pub(crate) fn write_earlier_indexes(&mut self) {
        self.indexes.writes_earlier = true;
    }

    /// Moves the next batch.
    #[cfg(test)]
    pub(in crate::log) fn skip_to(&mut self, next: crate::log::shards::memory_extent::LogPosition) {
        self.head.next = next;
    }
}
