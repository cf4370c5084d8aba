//! Reasons why a log does not open.

use alloc::string::String;
use core::fmt;

use super::{Gap, batch};
use crate::io::DiskError;

/// Reason why a log does not open. The disk is unchanged.
#[derive(Clone, Debug)]
pub enum OpenError {
    /// The disk failed.
    Disk(DiskError),
    /// The log does not belong to this lane.
    Foreign {
        /// Description of the log on the disk.
        found: String,
        /// Description of the expected log.
        expected: String,
    },
    /// Data that had been durable is no longer readable. This is not a torn tail, so it must not be cut off.
    Corrupt {
        /// Segment with the damage.
        segment: u64,
        /// Offset of the damage in the segment.
        offset: u64,
        /// Description of the damage.
        what: String,
    },
    /// A segment is missing although a later one exists, and the log still needs it.
    Missing(Gap),
    /// The log has a format version that this build does not read.
    Version {
        /// Version on the disk.
        found: u16,
    },
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OpenError::Disk(error) => write!(f, "{error}"),
            OpenError::Foreign { found, expected } => {
                write!(
                    f,
                    "the log does not belong to this lane: found {found}, expected {expected}; check the data \
                     directory and the log device in the configuration"
                )
            }
            OpenError::Corrupt { segment, offset, what } => {
                write!(
                    f,
                    "the log is corrupt in segment {segment} at byte {offset}: {what}; keep the disk, because it may \
                     hold acknowledged records, and run `plimsoll log verify` for details"
                )
            }
            OpenError::Missing(gap) => write!(f, "{gap}"),
            OpenError::Version { found } => {
                write!(f, "the log has format version {found}; this build reads up to {}", batch::VERSION)
            }
        }
    }
}

impl core::error::Error for OpenError {}
