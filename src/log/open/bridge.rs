//! Finds where a log goes on after a hole, and the entries that are left in the hole. Batches name their own place, so
//! that needs nothing of the lost batches.

use alloc::vec::Vec;
use core::ops::Range;

use crate::io::unreadable::{SECTOR_BYTES, is_unreadable};
use crate::io::{DiskError, SegmentSource};
use crate::limits::{BATCH_BYTES_MAX, ENTRY_BYTES_MAX};
use crate::log::format::batch::{BLOCK_BYTES_MIN, BatchHeader};
use crate::log::open::scan::{ScanPosition, Scanner};
use crate::log::record::RecordRef;
use crate::log::shards::disk_extent::{BatchRange, ReadRegion};
use crate::log::shards::memory_extent::LogPosition;

impl<D: SegmentSource> Scanner<'_, D> {
    /// Continues with the first whole batch of the log after the next batch, which is lost. Returns its position, or
    /// `None` if there is no such batch.
    pub(in crate::log) fn bridge_hole(&mut self) -> Result<Option<LogPosition>, DiskError> {
        let previous = self.previous.unwrap_or_default();
        let mut from = self.next;
        while let Some(header) = self.next_whole_batch(from)? {
            from = ScanPosition::after(&header);
            let is_later = header.sequence > previous.sequence + 1 && header.incarnation >= previous.incarnation;
            if is_later && self.leaves_room_for_lost(&header) && !self.is_orphan(&header)? {
                // The scan needs only these fields of the last lost batch.
                let (sequence, header_crc) = (header.sequence - 1, header.previous_crc);
                self.previous = Some(BatchHeader { sequence, header_crc, ..header });
                self.next = ScanPosition { segment: header.segment.into(), offset: header.offset.into() };
                return Ok(Some(BatchRange::new(&header).begin));
            }
        }
        Ok(None)
    }

    /// Returns whether the batches between the last good batch and this later batch fit into the hole before it.
    fn leaves_room_for_lost(&self, header: &BatchHeader) -> bool {
        let segments = u64::from(header.segment) - self.next.segment;
        let hole_bytes = segments * self.disk.segment_bytes() + u64::from(header.offset) - self.next.offset;
        // A circular log begins with any sequence.
        let lost = self.previous.map_or(1, |previous| header.sequence - previous.sequence - 1);
        lost <= hole_bytes / BLOCK_BYTES_MIN as u64
    }

    /// Returns whether this position has the header of a batch, or a sector that the device refuses to read.
    pub(super) fn may_hide_batch(&mut self, at: ScanPosition) -> Result<bool, DiskError> {
        Ok(self.header_at(at)?.is_some() || is_unreadable(self.bytes(at.segment, at.offset, SECTOR_BYTES)?))
    }

    /// Returns whether a start has cut this batch off, so that a later process has used its place or its sequence
    /// again. A damaged batch is such an orphan if the disk has gone back to an earlier version of its header.
    pub(in crate::log) fn is_orphan(&mut self, header: &BatchHeader) -> Result<bool, DiskError> {
        let end = ScanPosition::after(header);
        let mut from =
            ScanPosition { segment: header.segment.into(), offset: u64::from(header.offset) + BLOCK_BYTES_MIN as u64 };
        while let Some(later) = self.next_whole_batch(from)? {
            let is_within = u64::from(later.segment) == end.segment && u64::from(later.offset) < end.offset;
            if later.incarnation > header.incarnation {
                // The lost batches in between must have had room after this one.
                let lost_bytes =
                    later.sequence.saturating_sub(header.sequence + 1).saturating_mul(BLOCK_BYTES_MIN as u64);
                let reach_bytes = u64::from(later.segment).saturating_sub(end.segment) * self.disk.segment_bytes();
                let is_close = reach_bytes + u64::from(later.offset) < end.offset.saturating_add(lost_bytes);
                return Ok(is_close || later.sequence <= header.sequence + 1 && !later.follows(header));
            }
            if later.incarnation == header.incarnation && later.durable >= header.sequence && !is_within {
                break;
            }
            from = ScanPosition::after(&later);
        }
        Ok(false)
    }

    /// Passes each [loose entry](crate::log::format::loose) in a part of one segment to `visit`. `incarnation` is that
    /// of the batch before the hole.
    pub(in crate::log) fn each_loose_entry(
        &mut self,
        (places, incarnation): (&Range<LogPosition>, u32),
        mut visit: impl FnMut(LogPosition, RecordRef<'_>),
    ) -> Result<(), DiskError> {
        let (identity, segment_bytes) = (self.identity, self.disk.segment_bytes() as usize);
        if !self.segments.contains(&places.start.segment.into()) {
            return Ok(());
        }
        for offset in (places.start.offset..places.end.offset).step_by(BATCH_BYTES_MAX) {
            let begin = LogPosition { offset, ..places.start };
            let end = begin.plus(BATCH_BYTES_MAX).min(places.end);
            let reach = (end.offset as usize + ENTRY_BYTES_MAX + BLOCK_BYTES_MIN).min(segment_bytes);
            let bytes = self.bytes(begin.segment.into(), offset.into(), reach - offset as usize)?;
            ReadRegion { begin, bytes }.each_loose_entry(&identity, (begin..end, incarnation), &mut visit);
        }
        Ok(())
    }
}

/// Splits positions at the ends of segments.
pub(in crate::log) fn split_by_segment(places: Range<LogPosition>, segment_bytes: u64) -> Vec<Range<LogPosition>> {
    let parts = (places.start.segment..=places.end.segment).map(|segment| {
        let (begin, end) = (LogPosition { segment, offset: 0 }, LogPosition { segment, offset: segment_bytes as u32 });
        places.start.max(begin)..places.end.min(end)
    });
    parts.filter(|part| !part.is_empty()).collect()
}
