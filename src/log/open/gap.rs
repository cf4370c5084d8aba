//! Segments that are missing: before an existing one, or at the end.
//!
//! A disk creates segments one after another, and each is durable before the next is begun. The oldest segment is
//! overwritten only after a durable batch has named a later one as the log's first. No crash leaves a gap, so a gap
//! means that an existing segment was lost. It may have held acknowledged records.
//!
//! The next segment must exist before a segment gets an index, and before entries use the room that is kept at its end.

use crate::io::{DiskError, SegmentId, SegmentSource};
use crate::limits::RECORD_HEADER_BYTES;
use crate::log::format::batch::{BatchHeader, WHOLE_LOG, vote_reserve_bytes};
use crate::log::open::error::Gap;
use crate::log::shards::Shards;

/// Bytes that release 55a4f9f keeps free at the end of its last segment.
const FIRST_RESERVE_BYTES: u64 = 512 << 10;

impl Gap {
    /// Finds the first gap in the numbers of the existing segments, of which `first` must be one or come later.
    pub(in crate::log) fn find(disk: &impl SegmentSource, first: u32) -> Result<Option<Gap>, DiskError> {
        let segments = disk.segments()?;
        let begin = segments.first().map_or(0, |segment| segment.0.min(u64::from(first)));
        let found = (begin..).map(SegmentId).zip(segments).find(|(expected, found)| expected != found);
        Ok(found.map(|(segment, next)| Gap { segment, location: disk.location_of(segment), next }))
    }

    /// Returns the segment after the last batch's segment, if it is missing although it has existed.
    pub(in crate::log) fn find_after(
        disk: &impl SegmentSource,
        last: &BatchHeader,
        has_index: bool,
        shards: &Shards,
    ) -> Result<Option<Gap>, DiskError> {
        let kept_bytes = vote_reserve_bytes(disk.segment_bytes());
        let kept_bytes = if last.version > WHOLE_LOG { kept_bytes } else { kept_bytes.min(FIRST_RESERVE_BYTES) };
        // Rewritten entries and no-ops may use the kept room. A no-op is alone in its extent, and has no payload.
        let ordered = shards.logs.iter().flat_map(|log| log.extents_in(last.segment)).filter(|it| !it.is_rewritten);
        let mut ends = ordered.filter(|it| it.len_bytes as usize > RECORD_HEADER_BYTES).map(|it| it.end_offset());
        let is_full = has_index || ends.any(|end| u64::from(end) > disk.segment_bytes() - kept_bytes);
        let (next, segment) = (SegmentId(last.segment.into()), SegmentId(u64::from(last.segment) + 1));
        let is_missing = is_full && disk.segments()?.last() == Some(&next);
        Ok(is_missing.then(|| Gap { segment, location: disk.location_of(segment), next }))
    }
}
