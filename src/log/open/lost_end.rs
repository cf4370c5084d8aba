//! Traces of durable batches that a log has lost at its end. They serve where a crash has left no closing mark.
//!
//! A log writes an index, and reuses a segment, only after the votes and bases that allow it are durable.

use super::replay::LogReplay;
use crate::io::{DiskError, SegmentSource};
use crate::log::format::batch::{BLOCK_BYTES_MIN, BatchHeader, DecodedHeader};
use crate::log::shards::ShardLog;
use crate::types::{Index, Term};

impl<D: SegmentSource> LogReplay<'_, D> {
    /// Returns whether the log was longer than the scan has found it. Call it at the end of the scan.
    pub(super) fn shows_lost_end(&mut self) -> Result<bool, DiskError> {
        // A hole explains a missing vote or base, too.
        let is_behind_index = self.shards.holes.is_empty() && self.shards.logs.iter().any(is_behind_index);
        Ok(is_behind_index || self.has_reused_needed_segment()?)
    }

    /// Returns whether the last batch needs the segment before the first existing segment, and batches of that segment
    /// stand after the end. A file that was removed leaves none there.
    fn has_reused_needed_segment(&mut self) -> Result<bool, DiskError> {
        let scanner = &mut self.scanner;
        let (Some(last), Some(&first)) = (scanner.previous, scanner.segments.first()) else { return Ok(false) };
        if first <= last.first_segment().into() {
            return Ok(false);
        }
        let identity = scanner.identity;
        for segment in scanner.segments.clone().into_iter().filter(|segment| *segment > last.segment.into()) {
            for offset in (0..scanner.disk.segment_bytes()).step_by(BLOCK_BYTES_MIN) {
                let block = scanner.bytes(segment, offset, BLOCK_BYTES_MIN)?;
                if matches!(BatchHeader::decode(block, &identity, first - 1, offset), DecodedHeader::Ours(_)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

/// Returns whether an index names a later vote than the scan has found, or a base that the shard's entries lack.
fn is_behind_index(log: &ShardLog) -> bool {
    let (term, base) = log.indexed;
    let lacks_base = log.before.index > Index::ZERO && log.before.term == Term(0) && base > log.newest_base.index;
    term > log.vote.term || lacks_base
}
