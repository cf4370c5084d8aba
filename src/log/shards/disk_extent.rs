//! Index of entries that are no longer in memory, with one disk extent per megabyte of the log.
//!
//! A disk extent describes a region of the log that begins with the extent's first entry. The other entries are in the
//! region, among those of other shards and superseded ones. A read recognizes them by term and index. Entries of a
//! shard with equal term and index are equal: a term has one leader, which appends each index once. If a later leader
//! sends a superseded entry again, the region may hold it twice, and either copy will do.

use alloc::vec::Vec;
use core::fmt;
use core::num::NonZeroU32;

use crate::limits::ENTRY_BYTES_MAX;
use crate::log::format::batch::{self, BLOCK_BYTES_MIN, BatchHeader, DecodedHeader, HEADER_BYTES};
use crate::log::record::{self, RecordError, RecordHeader};
use crate::log::shards::memory_extent::{LogPosition, MemoryExtent};
use crate::log::{FETCH_BYTES, LogIdentity};
use crate::types::{EntryId, Index, ShardId, Term};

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

/// Reads the whole entries of an extent from `wanted` on, blocking. Fails if one of them is damaged.
#[cfg(feature = "node")]
pub(in crate::log) fn read_entries(
    disk: &mut impl crate::io::SegmentSource,
    identity: &LogIdentity,
    (shard, wanted): (ShardId, Index),
    extent: &DiskExtent,
) -> Result<Vec<u8>, alloc::string::String> {
    let block = disk.block_bytes() as u32;
    let begin = LogPosition { offset: extent.place.offset - extent.place.offset % block, ..extent.place };
    let segment = crate::io::SegmentId(begin.segment.into());
    let mut bytes = alloc::vec![0; (extent.end_offset() - begin.offset).next_multiple_of(block) as usize];
    disk.read_blocking(segment, begin.offset.into(), &mut bytes).map_err(|error| alloc::format!("{error}"))?;
    let region = ReadRegion { begin, bytes: &bytes };
    let (found, damage) = region.find(identity, (shard, wanted), &[extent.starting_at(wanted.0)]);
    if let Some(damage) = damage.first() {
        return Err(alloc::format!("{}: entry {} of shard {shard}: {damage}", disk.location_of(segment), damage.entry));
    }
    Ok(found.iter().flat_map(|piece| &region.bytes_from(piece.place)[..piece.len_bytes as usize]).copied().collect())
}

/// Error: the region does not hold an entry that was written there.
#[derive(Clone, Copy, Debug)]
pub(in crate::log) struct CorruptEntry {
    /// First missing or damaged entry.
    pub(in crate::log) entry: EntryId,
    pub(in crate::log) place: LogPosition,
    /// The entry's header, if only its payload is damaged.
    pub(in crate::log) header: Option<RecordHeader>,
    cause: CorruptionCause,
}

#[derive(Clone, Copy, Debug)]
enum CorruptionCause {
    /// There is no batch where the next one must begin.
    NoBatch,
    Record(RecordError),
}

impl fmt::Display for CorruptEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.cause {
            CorruptionCause::NoBatch => write!(f, "the batch that was written there is missing"),
            CorruptionCause::Record(malformed) => write!(f, "{malformed}"),
        }
    }
}

impl ReadRegion<'_> {
    /// Finds the entries of consecutive disk extents of one shard, whose regions are parts of this one. Checks every
    /// byte of these entries, and only the headers of the records in between. Returns the whole entries around the
    /// entry `wanted`, without a gap, and the damage that it has met.
    pub(in crate::log) fn find(
        &self,
        identity: &LogIdentity,
        (shard, wanted): (ShardId, Index),
        disk_extents: &[DiskExtent],
    ) -> (Vec<MemoryExtent>, Vec<CorruptEntry>) {
        let entry = EntryId::default();
        let mut search = EntrySearch { shard, wanted, entry, end: 0, extents: Vec::new(), damage: Vec::new() };
        let searched = disk_extents.iter().try_for_each(|extent| self.search_extent(identity, extent, &mut search));
        search.damage.extend(searched.err());
        (search.extents, search.damage)
    }

    fn search_extent(
        &self,
        identity: &LogIdentity,
        disk_extent: &DiskExtent,
        search: &mut EntrySearch,
    ) -> Result<(), CorruptEntry> {
        search.entry = EntryId { term: Term(disk_extent.term), index: Index(disk_extent.first) };
        search.end = disk_extent.end();
        search.search_batch(self, disk_extent.place, disk_extent.place.plus(disk_extent.batch_bytes as usize))?;
        let mut end = LogPosition { offset: disk_extent.next_batch.map_or(0, NonZeroU32::get), ..disk_extent.place };
        let mut previous = None;
        while search.is_incomplete() {
            let Some(header) = self.find_batch(identity, end, previous) else {
                return Err(CorruptEntry {
                    entry: search.entry,
                    place: end,
                    header: None,
                    cause: CorruptionCause::NoBatch,
                });
            };
            let batch = BatchRange::new(&header);
            search.search_batch(self, batch.begin.plus(HEADER_BYTES), batch.end)?;
            end = batch.begin.plus(header.span_bytes());
            previous = Some(header);
        }
        Ok(())
    }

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
            let block = self.bytes_from(LogPosition { offset: u32::try_from(offset).ok()?, ..end });
            let block = block.get(..BLOCK_BYTES_MIN).unwrap_or(block);
            if block.len() < HEADER_BYTES {
                return None;
            }
            let DecodedHeader::Ours(header) = BatchHeader::decode(block, identity, u64::from(end.segment), offset)
            else {
                return None;
            };
            previous.is_none_or(|previous| header.follows(&previous)).then_some(header)
        });
        // The header of a torn batch stays if its replacement begins at a larger block.
        successors.max_by_key(|header| header.incarnation)
    }

    /// Returns the region's bytes from `place` on, or nothing if `place` is outside.
    pub(in crate::log) fn bytes_from(&self, place: LogPosition) -> &[u8] {
        let at = place.offset.checked_sub(self.begin.offset);
        at.and_then(|at| self.bytes.get(at as usize..)).unwrap_or_default()
    }
}

/// Search for consecutive entries of one shard in a region.
struct EntrySearch {
    shard: ShardId,
    /// The search passes over damaged payloads before this entry.
    wanted: Index,
    /// Next entry to find.
    entry: EntryId,
    /// Index after the last entry to find.
    end: u64,
    extents: Vec<MemoryExtent>,
    damage: Vec<CorruptEntry>,
}

impl EntrySearch {
    fn is_incomplete(&self) -> bool {
        self.entry.index.0 < self.end
    }

    /// Searches the records of one batch. The region may end within the batch, but not before the last entry to find.
    fn search_batch(
        &mut self,
        region: &ReadRegion<'_>,
        begin: LogPosition,
        end: LogPosition,
    ) -> Result<(), CorruptEntry> {
        let mut place = begin;
        while place < end && self.is_incomplete() {
            let entry = self.entry;
            let malformed =
                |malformed| CorruptEntry { entry, place, header: None, cause: CorruptionCause::Record(malformed) };
            let bytes = region.bytes_from(place);
            let (header, span_bytes) = record::decode_header(bytes).map_err(malformed)?;
            if header.shard == self.shard.0 && header.id() == entry {
                if let Err(error) = record::decode(bytes) {
                    let damage = CorruptEntry { header: Some(header), ..malformed(error) };
                    if entry.index >= self.wanted {
                        return Err(damage);
                    }
                    self.damage.push(damage);
                    self.extents.clear();
                } else if !self
                    .extents
                    .last_mut()
                    .is_some_and(|extent| extent.try_append(entry, place, span_bytes as u32))
                {
                    self.extents.push(MemoryExtent::new(entry, place, span_bytes as u32));
                }
                self.entry.index = entry.index.next();
            }
            place = place.plus(span_bytes);
        }
        Ok(())
    }
}
