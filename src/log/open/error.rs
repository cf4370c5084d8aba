//! Reasons why a log does not open.

use alloc::string::String;

use crate::io::DiskError;
use crate::log::format::batch;
use crate::log::open::gap::Gap;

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
