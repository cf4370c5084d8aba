//! The end of a log's segment numbers. They have 32 bits and never return, so a log writes at most 2^32 segments. A new
//! disk begins at 0.

use alloc::format;

use crate::io::{Disk, DiskError};
use crate::log::Log;

/// The number of segments after which a log fails. The numbers above it leave room for sums.
const SEGMENT_NUMBERS: u64 = (1 << 32) - 16;

/// The number of segments from which on the operator is asked to replace the disk.
const WORN_SEGMENTS: u64 = SEGMENT_NUMBERS / 8 * 7;

impl<D: Disk> Log<D> {
    /// Returns whether the log has used most of its segment numbers.
    pub(crate) fn is_worn(&self) -> bool {
        self.head.end > WORN_SEGMENTS
    }

    /// Returns an error if the log has created a segment beyond its last number.
    pub(in crate::log) fn check_segment_numbers(&self) -> Result<(), DiskError> {
        if self.head.end <= SEGMENT_NUMBERS {
            return Ok(());
        }
        Err(DiskError {
            operation: "begin another segment".into(),
            location: format!("segment {}", self.head.end - 1),
            cause: "the log has used all its segment numbers. Its entries are whole. Give this node an empty data \
                    directory with `plimsoll members replace`"
                .into(),
            no_space: false,
        })
    }
}
