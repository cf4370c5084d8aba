//! Reasons why a log does not open.

use alloc::string::String;
use core::fmt;

use crate::io::{DiskError, SegmentId};
use crate::log::format::batch;

/// Reason why a log does not open. The disk is unchanged.
#[derive(Clone, Debug, thiserror::Error)]
pub enum OpenError {
    /// The disk failed.
    #[error(transparent)]
    Disk(DiskError),
    /// The log does not belong to this lane.
    #[error(
        "the log does not belong to this lane: found {found}, expected {expected}; check the data directory and the \
         log device in the configuration"
    )]
    Foreign {
        /// Description of the log on the disk.
        found: String,
        /// Description of the expected log.
        expected: String,
    },
    /// Data that had been durable is no longer readable. This is not a torn tail, so it must not be cut off.
    #[error(
        "the log is corrupt in segment {segment} at byte {offset}: {what}; keep the disk, because it may hold \
         acknowledged records, and run `plimsoll log verify` for details"
    )]
    Corrupt {
        /// Segment with the damage.
        segment: u64,
        /// Offset of the damage in the segment.
        offset: u64,
        /// Description of the damage.
        what: String,
    },
    /// A segment is missing although a later one exists, and the log still needs it.
    #[error(transparent)]
    Missing(Gap),
    /// The log has a format version that this build does not read.
    #[error("the log has format version {found}; this build reads up to {}", batch::VERSION)]
    Version {
        /// Version on the disk.
        found: u16,
    },
}

/// First missing segment of a log, and an existing one that shows it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Gap {
    /// The missing segment.
    pub segment: SegmentId,
    /// Expected location of the missing segment.
    pub location: String,
    /// First segment after the gap. If the newest segments are missing: the last existing one, which is full.
    pub next: SegmentId,
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Gap { segment, location, next } = self;
        let state = if next > segment { "exists" } else { "is full" };
        write!(
            f,
            "segment {} of the log is missing ({location}), although segment {} {state}. Put it back, because it may \
             hold acknowledged records. Without it this node does not start; the other members continue. If you have \
             put back an older segment, which the node had already replaced, move that file away again",
            segment.0, next.0
        )
    }
}
