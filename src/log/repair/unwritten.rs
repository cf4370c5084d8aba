//! Writes zeros over sectors that the device refuses to read, and at which the next batch may begin.
//!
//! Such sectors hold nothing. A start cannot know that, and would have to ask all other voters what it has lost. A
//! write makes a device replace the sectors.

use alloc::collections::VecDeque;
use alloc::format;
use core::ops::Range;

use crate::io::unreadable::{SECTOR_BYTES, is_unreadable};
use crate::io::{Disk, DiskError, DiskWrite, SegmentId, SegmentSource};
use crate::limits::BATCH_BYTES_MAX;
use crate::log::Log;
use crate::log::open::scan::{ScanPosition, Scanner};
use crate::log::repair::{REPAIR_WRITE, RepairIo, RepairWrites};
use crate::log::shards::memory_extent::LogPosition;

impl<D: SegmentSource> Scanner<'_, D> {
    /// Returns the refused sectors at the first position at which the next batch may begin, if there are any.
    pub(super) fn refused_end(&mut self) -> Result<Option<Range<LogPosition>>, DiskError> {
        for at in [self.next].into_iter().chain(self.next_segment_in_reach()) {
            let len_bytes = self.refused_bytes(at)?;
            if len_bytes > 0 {
                let begin = LogPosition::from(at);
                return Ok(Some(begin..begin.plus(len_bytes)));
            }
        }
        Ok(None)
    }

    /// Returns the length of the refused sectors from this position on, up to the length of one write.
    fn refused_bytes(&mut self, at: ScanPosition) -> Result<usize, DiskError> {
        let end = self.disk.segment_bytes().min(at.offset + BATCH_BYTES_MAX as u64);
        let mut offset = at.offset;
        while offset < end && is_unreadable(self.bytes(at.segment, offset, SECTOR_BYTES)?) {
            offset += SECTOR_BYTES as u64;
        }
        Ok((offset - at.offset) as usize)
    }
}

impl<D: Disk> Log<D> {
    /// Writes zeros over these positions if the batch `last` is still the last batch. Otherwise, and during another
    /// repair, the scrubber's next pass decides.
    pub(super) fn clear_unwritten(&mut self, places: Range<LogPosition>, last: u64) {
        let block = self.writer.head().block as u32;
        let offsets = places.start.offset.next_multiple_of(block)..places.end.offset.next_multiple_of(block);
        let is_idle =
            self.writer.head().sequence == last && self.is_flushed() && matches!(self.repairs.io, RepairIo::Idle);
        let segment = SegmentId(places.start.segment.into());
        if !is_idle || offsets.is_empty() || segment.0 >= self.writer.head().end {
            return;
        }
        let Some(mut chunk) = self.reader.acquire(self.writer.pool()) else { return };
        chunk.spare_mut(0..offsets.len()).fill(0);
        let bytes = chunk.freeze(offsets.len());
        if self.disk.write(DiskWrite { sequence: REPAIR_WRITE, segment, offset: offsets.start.into(), bytes }).is_ok() {
            self.writer.set_clearing(true);
            self.repairs.io = RepairIo::Writing(RepairWrites {
                place: places.start,
                whole: places.start..places.start,
                queued: VecDeque::new(),
                is_in_flight: true,
                restored: alloc::vec![format!("{} unused bytes that the device refused to read", offsets.len())],
            });
        }
    }
}
