//! Finds the damaged batch in the bytes that a repair has read.

use crate::limits::BLOCK_BYTES_MAX;
use crate::log::format::batch::{BLOCK_BYTES_MIN, BatchHeader};
use crate::log::identity::LogIdentity;
use crate::log::open::scan::ScanPosition;
use crate::log::repair::mend;
use crate::log::shards::memory_extent::LogPosition;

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
