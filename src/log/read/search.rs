//! Finds a shard's entries in a region that was read from the disk. The search goes on after damage, at the next batch.

use alloc::vec::Vec;
use core::fmt;
use core::num::NonZeroU32;
use core::ops::Range;

use crate::io::unreadable::{SECTOR_BYTES, is_unreadable};
use crate::log::format::batch::{BatchHeader, HEADER_BYTES};
use crate::log::format::record::{self, RecordError, RecordHeader};
use crate::log::identity::LogIdentity;
use crate::log::shards::disk_extent::{BatchRange, DiskExtent, ReadRegion};
use crate::log::shards::memory_extent::{LogPosition, MemoryExtent};
use crate::log::shards::rewritten::push_copy;
use crate::types::ShardId;

/// Consecutive entries that were written to a region, and are not whole there.
#[derive(Clone, Debug)]
pub(in crate::log) struct DamagedEntries {
    pub(in crate::log) term: u64,
    pub(in crate::log) indexes: Range<u64>,
    /// Position of the damage.
    pub(in crate::log) place: LogPosition,
    /// The entry's header, if only the payload of one entry is damaged.
    pub(in crate::log) header: Option<RecordHeader>,
    pub(in crate::log) cause: DamageCause,
}

#[derive(Clone, Copy, Debug)]
pub(in crate::log) enum DamageCause {
    /// There is no batch where the next one must begin.
    NoBatch,
    /// Valid records stand in the place of the entries, so the position of the damage is unknown.
    Displaced,
    /// The device refuses to read a sector.
    Unreadable,
    Record(RecordError),
}

impl fmt::Display for DamageCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DamageCause::NoBatch => write!(f, "the batch that was written there is missing"),
            DamageCause::Displaced => write!(f, "other records are in their place"),
            DamageCause::Unreadable => write!(f, "the device refuses to read a sector"),
            DamageCause::Record(malformed) => write!(f, "{malformed}"),
        }
    }
}

/// The result of a search.
#[derive(Debug, Default)]
pub(in crate::log) struct FoundEntries {
    /// The whole entries, ascending. Damage leaves gaps between them.
    pub(in crate::log) extents: Vec<MemoryExtent>,
    pub(in crate::log) damage: Vec<DamagedEntries>,
    /// Damaged entries that [`crate::log::format::loose`] has found.
    pub(in crate::log) loose: Vec<DiskExtent>,
}

impl FoundEntries {
    /// Returns the whole entries around this index, without a gap.
    pub(in crate::log) fn run_around(&self, index: u64) -> &[MemoryExtent] {
        let mut runs = self.extents.chunk_by(|earlier, later| earlier.end() == later.first);
        runs.find(|run| run.last().is_some_and(|last| last.end() > index)).unwrap_or_default()
    }
}

impl ReadRegion<'_> {
    /// Finds the entries of consecutive disk extents of one shard, whose regions are parts of this one. Checks every
    /// byte of these entries, and only the headers of the records in between.
    pub(in crate::log) fn find(&self, identity: &LogIdentity, shard: ShardId, extents: &[DiskExtent]) -> FoundEntries {
        let mut found = FoundEntries::default();
        for extent in extents {
            let (next, passed) = (extent.first, extent.place);
            EntrySearch { region: self, identity, shard, extent, next, passed, fault: None, found: &mut found }.run();
        }
        found
    }
}

/// The search for the entries of one disk extent.
struct EntrySearch<'a> {
    region: &'a ReadRegion<'a>,
    identity: &'a LogIdentity,
    shard: ShardId,
    extent: &'a DiskExtent,
    /// Index of the next entry to find.
    next: u64,
    /// Position after the last entry.
    passed: LogPosition,
    /// The first damage since the last entry. Any later entry of the extent may then come next.
    fault: Option<(LogPosition, DamageCause)>,
    found: &'a mut FoundEntries,
}

impl EntrySearch<'_> {
    fn run(mut self) {
        let DiskExtent { place, batch_bytes, next_batch, .. } = *self.extent;
        let mut damaged_at = self.search_batch(place, place.plus(batch_bytes as usize));
        let mut end = next_batch.map(NonZeroU32::get).map(|offset| LogPosition { offset, ..place });
        let mut previous = None;
        while self.next < self.extent.end() {
            let Some(header) = self.next_batch(end, previous, damaged_at) else { break };
            let batch = BatchRange::new(&header);
            damaged_at = self.search_batch(batch.begin.plus(HEADER_BYTES), batch.end);
            end = Some(batch.begin.plus(header.span_bytes()));
            previous = Some(header);
        }
        self.lose_until(self.extent.end(), self.region.end());
    }

    /// Returns the batch after the batch that has ended at `end`, or else the first batch after the damage.
    fn next_batch(
        &mut self,
        end: Option<LogPosition>,
        previous: Option<BatchHeader>,
        damaged_at: Option<LogPosition>,
    ) -> Option<BatchHeader> {
        if let Some(header) = end.and_then(|end| self.region.find_batch(self.identity, end, previous)) {
            return Some(header);
        }
        let from = damaged_at.or(end).filter(|from| from.offset < self.extent.end_offset())?;
        self.note_fault(from, DamageCause::NoBatch);
        self.region.header_after(self.identity, from)
    }

    /// Searches the records of one batch. Returns the position of a damaged header, which hides the rest of them.
    fn search_batch(&mut self, begin: LogPosition, end: LogPosition) -> Option<LogPosition> {
        let mut place = begin;
        while place < end && place.offset < self.extent.end_offset() && self.next < self.extent.end() {
            let bytes = self.region.bytes_from(place);
            let (header, span_bytes) = match record::decode_header(bytes) {
                Ok(decoded) => decoded,
                Err(malformed) => {
                    self.note_fault(place, DamageCause::Record(malformed));
                    return Some(place);
                }
            };
            let last = if self.fault.is_some() { self.extent.end() - 1 } else { self.next };
            let is_next = header.term == self.extent.term && (self.next..=last).contains(&header.index);
            if header.shard == self.shard.0 && is_next {
                self.lose_until(header.index, place);
                self.take(header, place, &bytes[..span_bytes]);
            }
            place = place.plus(span_bytes);
        }
        None
    }

    fn take(&mut self, header: RecordHeader, place: LogPosition, bytes: &[u8]) {
        let (id, len_bytes) = (header.id(), bytes.len() as u32);
        (self.next, self.passed) = (header.index + 1, place.plus(bytes.len()));
        if let Err(malformed) = record::checked_payload(&header, bytes) {
            let (indexes, cause) = (header.index..self.next, DamageCause::Record(malformed));
            self.found.damage.push(DamagedEntries { term: header.term, indexes, place, header: Some(header), cause });
            return;
        }
        let last = self.found.extents.last_mut().filter(|last| last.end() == header.index);
        if !last.is_some_and(|last| last.try_append(id, place, len_bytes)) {
            self.found.extents.push(MemoryExtent::new(id, place, len_bytes));
        }
    }

    fn note_fault(&mut self, place: LogPosition, cause: DamageCause) {
        let header_end = place.offset + size_of::<RecordHeader>() as u32 - 1;
        let sector = LogPosition { offset: header_end - header_end % SECTOR_BYTES as u32, ..place };
        let is_refused = self.region.bytes_from(sector).get(..SECTOR_BYTES).is_some_and(is_unreadable);
        self.fault.get_or_insert((place, if is_refused { DamageCause::Unreadable } else { cause }));
    }

    /// Notes that the entries before the index `end` are not whole in the region. They were written before `until`.
    fn lose_until(&mut self, end: u64, until: LogPosition) {
        let (place, cause) = self.fault.take().unwrap_or((self.passed, DamageCause::Displaced));
        let (term, indexes) = (self.extent.term, self.next..end);
        if indexes.is_empty() {
            return;
        }
        self.region.each_loose_entry(self.identity, (self.passed..until, 0), |at, entry| {
            let header = entry.header;
            if (header.shard, header.term) == (self.shard.0, term) && indexes.contains(&header.index) {
                push_copy(&mut self.found.loose, header.id(), at, record::span_bytes(entry.payload.len()) as u32);
            }
        });
        self.found.damage.push(DamagedEntries { term, indexes, place, header: None, cause });
    }
}

/// Reads the region of an extent, blocking. Returns where it begins, and its bytes.
pub(in crate::log) fn read_region(
    disk: &mut impl crate::io::SegmentSource,
    extent: &DiskExtent,
) -> Result<(LogPosition, Vec<u8>), crate::io::DiskError> {
    let block = disk.block_bytes() as u32;
    let begin = LogPosition { offset: extent.place.offset - extent.place.offset % block, ..extent.place };
    let mut bytes = alloc::vec![0; (extent.end_offset() - begin.offset).next_multiple_of(block) as usize];
    if !extent.is_lost() {
        disk.read_blocking(crate::io::SegmentId(begin.segment.into()), begin.offset.into(), &mut bytes)?;
    }
    Ok((begin, bytes))
}
