//! Index of entries that are no longer in memory, with one disk extent per megabyte of the log.
//!
//! A disk extent describes a region of the log that begins with the extent's first entry. The other entries are in the
//! region, among those of other shards and superseded ones. A read recognizes them by term and index. Entries of a
//! shard with equal term and index are equal: a term has one leader, which appends each index once. If a later leader
//! sends a superseded entry again, the region may hold it twice, and either copy will do.

use core::num::NonZeroU32;
use core::ops::Range;

use crate::limits::{ENTRY_BYTES_MAX, RECORD_HEADER_BYTES};
use crate::log::format::batch::{self, BLOCK_BYTES_MIN, BatchHeader, DecodedHeader, HEADER_BYTES};
use crate::log::identity::LogIdentity;
use crate::log::shards::memory_extent::{LogPosition, MemoryExtent};
use crate::types::{EntryId, Index, Term};

/// Maximum length in bytes of a disk extent, which one read brings back.
pub(in crate::log) const FETCH_BYTES: u32 = 1 << 20;

/// Range of a batch in its segment.
#[derive(Clone, Copy, Debug)]
pub(in crate::log) struct BatchRange {
    pub(in crate::log) begin: LogPosition,
    /// End of the last record.
    pub(in crate::log) end: LogPosition,
}

impl BatchRange {
    pub(in crate::log) fn new(header: &BatchHeader) -> BatchRange {
        let begin = LogPosition { segment: header.segment, offset: header.offset };
        BatchRange { begin, end: begin.plus(HEADER_BYTES + header.len_bytes as usize) }
    }
}

/// Consecutive entries of one shard and term, in a region of one segment with at most [`FETCH_BYTES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::log) struct DiskExtent {
    pub(in crate::log) first: u64,
    pub(in crate::log) term: u64,
    /// Position of the first entry.
    pub(in crate::log) place: LogPosition,
    pub(in crate::log) count: u32,
    /// Distance from `place` to the end of the last entry, or of a later one that was superseded.
    pub(in crate::log) len_bytes: u32,
    /// Distance from `place` to the end of the last record in the same batch.
    pub(in crate::log) batch_bytes: u32,
    /// Offset of the next batch that holds entries of this extent, or held superseded ones.
    pub(in crate::log) next_batch: Option<NonZeroU32>,
    /// Length of the entries. An estimate if the extent has lost some.
    pub(in crate::log) entry_bytes: u32,
    /// Whether the entries were written again, out of the shard's order: see [`crate::log::shards::rewritten`].
    pub(in crate::log) is_rewritten: bool,
}

const _: () = assert!(size_of::<DiskExtent>() == 48, "the log's docs state the size");
const _: () = assert!(ENTRY_BYTES_MAX <= FETCH_BYTES as usize, "the largest entry fits an extent");

impl DiskExtent {
    /// Creates a disk extent from a memory extent in this batch.
    pub(in crate::log) fn new(batch: &BatchRange, extent: &MemoryExtent) -> DiskExtent {
        DiskExtent {
            first: extent.first,
            term: extent.term,
            place: extent.place,
            count: u32::from(extent.count),
            len_bytes: extent.len_bytes,
            batch_bytes: batch.end.offset - extent.place.offset,
            next_batch: None,
            entry_bytes: extent.len_bytes,
            is_rewritten: false,
        }
    }

    /// Creates the extent of entries that a hole at this position has taken. Its region is empty.
    pub(in crate::log) fn lost(term: u64, indexes: Range<u64>, place: LogPosition) -> DiskExtent {
        let count = (indexes.end - indexes.start) as u32;
        DiskExtent {
            first: indexes.start,
            term,
            place,
            count,
            len_bytes: 0,
            batch_bytes: 0,
            next_batch: None,
            entry_bytes: count.saturating_mul(RECORD_HEADER_BYTES as u32),
            is_rewritten: false,
        }
    }

    /// Returns whether a hole has taken the entries.
    pub(in crate::log) fn is_lost(&self) -> bool {
        self.len_bytes == 0
    }

    pub(in crate::log) fn indexes(&self) -> Range<u64> {
        self.first..self.end()
    }

    /// Returns the part of the extent with these entries, if there is one. The region stays.
    pub(in crate::log) fn part(&self, term: u64, indexes: &Range<u64>) -> Option<DiskExtent> {
        let (first, end) = (self.first.max(indexes.start), self.end().min(indexes.end));
        (self.term == term && first < end).then(|| self.starting_at(first).with_count((end - first) as u32))
    }

    /// Returns the extent without the entries before `first`, which must not be after its last entry. The region stays.
    pub(in crate::log) fn starting_at(self, first: u64) -> DiskExtent {
        let first = first.max(self.first);
        DiskExtent { first, ..self.with_count((self.end() - first) as u32) }
    }

    /// Returns the extent with only its first `count` entries. The region stays.
    pub(in crate::log) fn with_count(self, count: u32) -> DiskExtent {
        let entry_bytes = (u64::from(self.entry_bytes) * u64::from(count) / u64::from(self.count.max(1))) as u32;
        DiskExtent { count, entry_bytes, ..self }
    }

    pub(in crate::log) fn last(&self) -> EntryId {
        EntryId { term: Term(self.term), index: Index(self.end() - 1) }
    }

    /// Adds a memory extent from this batch if it continues this extent within the limit. Returns whether it did.
    pub(in crate::log) fn try_append(&mut self, batch: &BatchRange, extent: &MemoryExtent) -> bool {
        let follows = !self.is_rewritten
            && !self.is_lost()
            && extent.term == self.term
            && extent.first == self.end()
            && extent.place.segment == self.place.segment
            && extent.end_offset() - self.place.offset <= FETCH_BYTES;
        if follows {
            self.count += u32::from(extent.count);
            self.entry_bytes += extent.len_bytes;
            self.len_bytes = extent.end_offset() - self.place.offset;
            if self.next_batch.is_none() && self.len_bytes > self.batch_bytes {
                self.next_batch = NonZeroU32::new(batch.begin.offset);
            }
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

    pub(in crate::log) fn contains(&self, id: EntryId) -> bool {
        id.term.0 == self.term && (self.first..self.end()).contains(&id.index.0)
    }
}

pub(in crate::log) struct ReadRegion<'a> {
    pub(in crate::log) begin: LogPosition,
    pub(in crate::log) bytes: &'a [u8],
}

impl<'a> ReadRegion<'a> {
    /// Returns the batch after `previous`, which ended at `end`. Without `previous`, the batch must begin at `end`.
    pub(in crate::log) fn find_batch(
        &self,
        identity: &LogIdentity,
        end: LogPosition,
        previous: Option<BatchHeader>,
    ) -> Option<BatchHeader> {
        let elsewhere = previous.into_iter().flat_map(|_| batch::later_beginnings(u64::from(end.offset)));
        let places = core::iter::once(u64::from(end.offset)).chain(elsewhere);
        let successors = places.filter_map(|offset| {
            let header = self.own_header(identity, LogPosition { offset: u32::try_from(offset).ok()?, ..end })?;
            previous.is_none_or(|previous| header.follows(&previous)).then_some(header)
        });
        // The header of a torn batch stays if its replacement begins at a larger block.
        successors.max_by_key(|header| header.incarnation)
    }

    /// Returns the header at this position, if it is of this log and names the position.
    pub(in crate::log) fn own_header(&self, identity: &LogIdentity, place: LogPosition) -> Option<BatchHeader> {
        let block = self.bytes_from(place);
        let block = block.get(..BLOCK_BYTES_MIN).unwrap_or(block);
        if block.len() < HEADER_BYTES || !place.offset.is_multiple_of(BLOCK_BYTES_MIN as u32) {
            return None;
        }
        match BatchHeader::decode(block, identity, place.segment.into(), place.offset.into()) {
            DecodedHeader::Ours(header) => Some(header),
            _ => None,
        }
    }

    /// Returns the first header of this log after this position.
    pub(in crate::log) fn header_after(&self, identity: &LogIdentity, place: LogPosition) -> Option<BatchHeader> {
        let first = (place.offset + 1).next_multiple_of(BLOCK_BYTES_MIN as u32);
        let offsets = (first..self.end().offset).step_by(BLOCK_BYTES_MIN);
        offsets.into_iter().find_map(|offset| self.own_header(identity, LogPosition { offset, ..place }))
    }

    pub(in crate::log) fn end(&self) -> LogPosition {
        self.begin.plus(self.bytes.len())
    }

    /// Returns the region's bytes from `place` on, or nothing if `place` is outside.
    pub(in crate::log) fn bytes_from(&self, place: LogPosition) -> &'a [u8] {
        let at = place.offset.checked_sub(self.begin.offset);
        at.and_then(|at| self.bytes.get(at as usize..)).unwrap_or_default()
    }
}
