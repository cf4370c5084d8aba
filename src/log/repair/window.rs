//! Finds the damaged batch in the bytes that a repair has read, and the blocks that the repair has changed.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::ops::Range;

use crate::io::pool::Chunk;
use crate::io::{DiskWrite, SegmentId};
use crate::limits::BLOCK_BYTES_MAX;
use crate::log::format::batch::{BLOCK_BYTES_MIN, BatchHeader};
use crate::log::identity::LogIdentity;
use crate::log::open::scan::ScanPosition;
use crate::log::repair::mend;
use crate::log::shards::memory_extent::LogPosition;
use crate::types::WriteSequence;

/// Sequence of the writes of a repair. No batch reaches it.
pub(in crate::log) const REPAIR_WRITE: WriteSequence = WriteSequence(u64::MAX - 1);

/// The part of a segment that a repair reads.
#[derive(Clone, Copy, Debug)]
pub(super) struct RepairWindow {
    pub(super) place: LogPosition,
    /// Offset of the batch, if it is known.
    pub(super) batch: Option<u32>,
    pub(super) begin: u32,
    pub(super) len_bytes: usize,
    /// The last batch that was durable when the read began.
    pub(super) durable: u64,
}

impl RepairWindow {
    /// Returns a write for each run of blocks in which the batch differs from `before`.
    pub(super) fn changed_blocks(
        &self,
        batch: &BatchHeader,
        before: &[u8],
        mut chunk: Chunk,
        block: usize,
    ) -> VecDeque<DiskWrite> {
        let bytes = chunk.freeze(self.len_bytes);
        let begin = (batch.offset - self.begin) as usize;
        let mut runs: Vec<Range<usize>> = Vec::new();
        for (at, old) in (begin..).step_by(BLOCK_BYTES_MIN).zip(before.chunks(BLOCK_BYTES_MIN)) {
            if bytes[at..at + old.len()] == *old {
                continue;
            }
            // Memory of a write is aligned to the largest block. The rest of that block may be new since the read.
            let start = at / BLOCK_BYTES_MAX * BLOCK_BYTES_MAX;
            let end = (at + BLOCK_BYTES_MIN).next_multiple_of(block);
            match runs.last_mut() {
                Some(run) if run.end >= start => run.end = end,
                _ => runs.push(start..end),
            }
        }
        let segment = SegmentId(batch.segment.into());
        let writes = runs.into_iter().map(|run| {
            let offset = u64::from(self.begin) + run.start as u64;
            DiskWrite { sequence: REPAIR_WRITE, segment, offset, bytes: bytes.slice(run) }
        });
        writes.collect()
    }

    /// Returns the batch that holds the position, or that follows the gap with the position.
    pub(super) fn find_batch(&self, bytes: &[u8], identity: &LogIdentity) -> Option<BatchHeader> {
        let mut previous = None;
        let place = self.batch.unwrap_or(self.place.offset);
        let first = self.batch.unwrap_or(self.begin);
        for offset in (first..=place.next_multiple_of(BLOCK_BYTES_MAX as u32)).step_by(BLOCK_BYTES_MIN) {
            let rest = bytes.get((offset - self.begin) as usize..)?;
            let at = ScanPosition { segment: self.place.segment.into(), offset: offset.into() };
            let Some(header) = mend::decode_header(rest, identity, at) else { continue };
            if mend::is_overwritten(&header, rest, identity) {
                continue;
            }
            if offset as usize + mend::record_end(&header) <= place as usize {
                previous = Some(header);
            } else if offset <= place || previous.is_some_and(|previous| header.follows(&previous)) {
                return Some(header);
            }
        }
        None
    }
}
