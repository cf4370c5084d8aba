//! Writes zeros over sectors that the device refuses to read, and at which the next batch may begin.
//!
//! Such sectors hold nothing. A start cannot know that, and would have to ask all other voters what it has lost. A
//! write makes a device replace the sectors.

use core::ops::Range;

use crate::io::unreadable::{SECTOR_BYTES, is_unreadable};
use crate::io::{DiskError, DiskWrite, SegmentId, SegmentSource};
use crate::limits::BATCH_BYTES_MAX;
use crate::log::open::scan::{ScanPosition, Scanner};
use crate::log::read::reader::EntryReader;
use crate::log::repair::window::REPAIR_WRITE;
use crate::log::shards::memory_extent::LogPosition;
use crate::log::write::batch_writer::BatchWriter;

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

/// Returns the write of zeros over these positions, if the batch `last` is still the last batch.
pub(super) fn write_of_zeros(
    places: &Range<LogPosition>,
    last: u64,
    writer: &BatchWriter,
    reader: &mut EntryReader,
) -> Option<DiskWrite> {
    let head = writer.head();
    let block = head.block as u32;
    let offsets = places.start.offset.next_multiple_of(block)..places.end.offset.next_multiple_of(block);
    let segment = SegmentId(places.start.segment.into());
    if head.sequence != last || !writer.is_flushed() || offsets.is_empty() || segment.0 >= head.end {
        return None;
    }
    let mut chunk = reader.acquire(writer.pool())?;
    chunk.spare_mut(0..offsets.len()).fill(0);
    Some(DiskWrite {
        sequence: REPAIR_WRITE,
        segment,
        offset: offsets.start.into(),
        bytes: chunk.freeze(offsets.len()),
    })
}
