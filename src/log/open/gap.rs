//! Segments that are missing before an existing one.
//!
//! A disk creates segments one after another, and each is durable before the next is begun. The oldest segment is
//! overwritten only after a durable batch has named a later one as the log's first. No crash leaves a gap, so a gap
//! means that an existing segment was lost. It may have held acknowledged records.

use alloc::string::String;

use crate::io::{DiskError, SegmentId, SegmentSource};

/// First missing segment of a log, and the next existing one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "segment {} of the log is missing ({location}), although segment {} exists. Put it back, because it may hold \
     acknowledged records. Without it this node does not start; the other members continue",
    .segment.0, .next.0
)]
pub struct Gap {
    /// The missing segment.
    pub segment: SegmentId,
    /// Expected location of the missing segment.
    pub location: String,
    /// First segment after the gap.
    pub next: SegmentId,
}

impl Gap {
    /// Finds the first gap in the numbers of the existing segments, of which `first` must be one or come later.
    pub(in crate::log) fn find(disk: &impl SegmentSource, first: u32) -> Result<Option<Gap>, DiskError> {
        let segments = disk.segments()?;
        let begin = segments.first().map_or(0, |segment| segment.0.min(u64::from(first)));
        let found = (begin..).map(SegmentId).zip(segments).find(|(expected, found)| expected != found);
        Ok(found.map(|(segment, next)| Gap { segment, location: disk.location_of(segment), next }))
    }
}
