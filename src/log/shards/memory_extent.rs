//! Positions in the log, and extents of entries that lie one after another in memory.

use crate::limits::RECORD_HEADER_BYTES;
use crate::log::format::record::{self, RecordHeader};
use crate::types::EntryId;

/// Maximum length of a memory extent, unless a single record is longer. This limits the bytes to walk to find an entry.
pub(in crate::log) const EXTENT_BYTES_MAX: u32 = 16 << 10;

/// Position in the log. The order is that in which the log is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::log) struct LogPosition {
    pub(in crate::log) segment: u32,
    pub(in crate::log) offset: u32,
}

impl LogPosition {
    pub(in crate::log) const MAX: LogPosition = LogPosition { segment: u32::MAX, offset: u32::MAX };

    pub(in crate::log) fn plus(self, bytes: usize) -> LogPosition {
        LogPosition { offset: self.offset + bytes as u32, ..self }
    }
}

/// Consecutive entries of one shard and term that lie one after another in one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::log) struct MemoryExtent {
    pub(in crate::log) first: u64,
    pub(in crate::log) term: u64,
    pub(in crate::log) place: LogPosition,
    /// Length of the entries. In a truncated extent, superseded entries count, too.
    pub(in crate::log) len_bytes: u32,
    pub(in crate::log) count: u16,
    /// Whether the last entries were superseded. Then only walking the records shows where the extent ends.
    pub(in crate::log) is_truncated: bool,
}

const _: () = assert!(size_of::<MemoryExtent>() == 32, "the log's docs state the size");
const _: () = assert!(EXTENT_BYTES_MAX as usize / RECORD_HEADER_BYTES <= u16::MAX as usize, "a count fits");

impl MemoryExtent {
    pub(in crate::log) fn new(id: EntryId, place: LogPosition, len_bytes: u32) -> MemoryExtent {
        MemoryExtent { first: id.index.0, term: id.term.0, place, len_bytes, count: 1, is_truncated: false }
    }

    /// Adds the next entry if it directly follows the last one and the extent has room. Returns whether it did.
    #[inline]
    pub(in crate::log) fn try_append(&mut self, id: EntryId, place: LogPosition, len_bytes: u32) -> bool {
        let follows = !self.is_truncated
            && self.term == id.term.0
            && self.place.segment == place.segment
            && self.end_offset() == place.offset
            && self.len_bytes + len_bytes <= EXTENT_BYTES_MAX;
        if follows {
            self.len_bytes += len_bytes;
            self.count += 1;
        }
        follows
    }

    /// Returns the index after the last entry.
    pub(in crate::log) fn end(&self) -> u64 {
        self.first + u64::from(self.count)
    }

    pub(in crate::log) fn end_offset(&self) -> u32 {
        self.place.offset + self.len_bytes
    }

    /// Returns the extent without the entries from index `end` on. `end` must be after the first entry.
    pub(in crate::log) fn until(self, end: u64) -> MemoryExtent {
        if self.end() <= end {
            return self;
        }
        MemoryExtent { count: (end - self.first) as u16, is_truncated: true, ..self }
    }

    /// Selects entries after the first `skip` ones: at most `count`, with at most `bytes_max` bytes. `bytes` are the
    /// bytes of the extent. Returns the number of selected entries and their range in `bytes`.
    pub(in crate::log) fn part(
        &self,
        bytes: &[u8],
        skip: u64,
        count: u64,
        bytes_max: usize,
    ) -> (u32, core::ops::Range<usize>) {
        if skip == 0 && !self.is_truncated && count >= u64::from(self.count) && self.len_bytes as usize <= bytes_max {
            return (u32::from(self.count), 0..self.len_bytes as usize);
        }
        let mut begin = 0;
        for _ in 0..skip {
            begin += span_at(bytes, begin);
        }
        let mut end = begin;
        let mut taken = 0;
        while taken < count.min(u64::from(self.count) - skip) {
            let span = span_at(bytes, end);
            if end + span - begin > bytes_max {
                break;
            }
            end += span;
            taken += 1;
        }
        (taken as u32, begin..end)
    }
}

/// Returns the length of the record at `offset`. `bytes` must have been checked before.
fn span_at(bytes: &[u8], offset: usize) -> usize {
    let header: RecordHeader = bytemuck::pod_read_unaligned(&bytes[offset..offset + RECORD_HEADER_BYTES]);
    record::span_bytes(header.len_bytes as usize)
}
