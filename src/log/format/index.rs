//! Index of a full segment: everything that opening a log must know of it. Without one, the whole segment is read.
//!
//! A log writes a segment's index when its last entry has left memory. The last part of each segment is kept for it.
//! ```text
//!  0  crc           u32   CRC32C of bytes 4..len_bytes
//!  4  magic         u32   "PLI2"; "PLI3" if the segment's last batch has version 3 or a later one
//!  8  len_bytes     u32   of the index
//! 12  segment       u32
//! 16  shards        u32   number of shards with something in this segment
//! 20  previous_crc  u32   header_crc of the batch before the segment's first one
//! 24  first         u64   sequence of the segment's first batch
//! 32  last          64 B  header of the segment's last batch
//! 96  each shard: 64 bytes, then 40 for each of its disk extents and of its entries that name members, then the
//!     payload of its base
//! ```
//! An index describes its segment as it was when the log moved on to the next one. If later records replace entries of
//! a segment that has no index yet, it gets none. Otherwise the records in between would not fit the rest. A segment
//! with [patches](crate::log::shards::patches) gets none either, because an index cannot describe them.

use alloc::collections::VecDeque;
use alloc::vec;
use alloc::vec::Vec;
use core::num::NonZeroU32;

use bytemuck::{Pod, Zeroable};

use crate::io::pool::Chunk;
use crate::io::{DiskError, DiskWrite, SegmentId, SegmentSource};
use crate::limits::BLOCK_BYTES_MAX;
use crate::log::format::batch::{BatchHeader, REWRITTEN_LOG};
use crate::log::format::members::{BaseContent, NAMED_MEMBERS_BYTES, NamedMembers};
use crate::log::format::record::RecordError;
use crate::log::identity::LogIdentity;
use crate::log::open::error::OpenError;
use crate::log::shards::Shards;
use crate::log::shards::disk_extent::DiskExtent;
use crate::log::shards::memory_extent::LogPosition;
use crate::types::{ClusterId, EntryId, Index, NodeId, ShardId, Term, Vote, WriteSequence, crc32c, read_rows};

/// Sequence of writes that hold an index. No batch reaches it.
pub(in crate::log) const INDEX_WRITE: WriteSequence = WriteSequence(u64::MAX);

/// Bits in [`ExtentRow::bytes_and_flags`].
const HAS_STATE: u32 = 1;
const IS_REWRITTEN: u32 = 2;
/// The extent has entries up to [`ShardRow::released`], and none of them is a record.
const RELEASES_NO_RECORD: u32 = 4;
const FLAGS: u32 = 7;

/// Part of a segment that is kept for its index: room for 13,000 extents in 64 MiB.
const SEGMENT_DIVISOR: u64 = 128;
const INDEX_BYTES_MAX: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, Pod, Zeroable)]
#[repr(C)]
struct IndexHeader {
    crc: u32,
    magic: u32,
    len_bytes: u32,
    segment: u32,
    shards: u32,
    previous_crc: u32,
    first: u64,
    last: BatchHeader,
}

#[derive(Clone, Copy, Debug, Pod, Zeroable)]
#[repr(C)]
struct ShardRow {
    shard: u32,
    extents: u32,
    vote_term: u64,
    candidate: u32,
    /// Whether the segment holds the shard's vote.
    has_vote: u8,
    /// Number of its entries that name members.
    members: u8,
    /// 1 if it holds the shard's base, 2 if that begins with members.
    has_base: u16,
    base_term: u64,
    base_index: u64,
    released: u64,
    last_data: u64,
    base_bytes: u32,
    /// Number of entries after `base_index` that are certainly committed.
    committed: u32,
}

#[derive(Clone, Copy, Debug, Pod, Zeroable)]
#[repr(C)]
struct ExtentRow {
    first: u64,
    term: u64,
    offset: u32,
    count: u32,
    len_bytes: u32,
    batch_bytes: u32,
    next_batch: u32,
    /// Length of the entries, a multiple of 8; 0 if it is unknown. Plus [`HAS_STATE`] if an entry of this extent or a
    /// later one is a part of a stored state that is not released, [`IS_REWRITTEN`], and [`RELEASES_NO_RECORD`].
    bytes_and_flags: u32,
}

/// Returns the magic number of an index. Builds that know no rewritten entries must not trust an index with them.
fn magic(last: &BatchHeader) -> u32 {
    u32::from_le_bytes(if last.version >= REWRITTEN_LOG { *b"PLI3" } else { *b"PLI2" })
}

/// Returns the offset in a segment at which its index begins. Batches end before it.
pub(in crate::log) fn index_offset(segment_bytes: u64) -> u64 {
    let wanted = (segment_bytes / SEGMENT_DIVISOR).min(INDEX_BYTES_MAX);
    segment_bytes - wanted.next_multiple_of(BLOCK_BYTES_MAX as u64)
}

/// First and last batch of a segment.
#[derive(Clone, Copy, Debug)]
struct SegmentSpan {
    first: BatchHeader,
    last: BatchHeader,
    /// Whether the segment must have no index.
    is_excluded: bool,
}

/// Full segments that have no index yet, oldest first.
#[derive(Debug, Default)]
pub(in crate::log) struct IndexQueue {
    full: VecDeque<SegmentSpan>,
    /// The segment that is being written.
    current: Option<SegmentSpan>,
    /// Segments from this one on get no index if a batch up to this sequence lies in a later one: that batch may
    /// replace their entries.
    changed: (u32, u64),
    /// The log was replaced in a batch up to this sequence.
    restarted: u64,
    /// Batch with the newest vote or base. An index may omit earlier ones only when it is durable.
    pub(in crate::log) newest_state: u64,
    /// Segment whose index is being written.
    in_flight: Option<u32>,
    /// Whether indexes are written as release 6ba5879 writes them. Only the simulator and tests set it.
    pub(in crate::log) writes_earlier: bool,
}

impl IndexQueue {
    /// Adds the next batch of the log.
    pub(in crate::log) fn add_batch(&mut self, header: &BatchHeader) {
        match &mut self.current {
            Some(current) if current.first.segment == header.segment => current.last = *header,
            current => {
                let next = SegmentSpan { first: *header, last: *header, is_excluded: false };
                self.full.extend(current.replace(next).filter(|span| !span.is_excluded));
            }
        }
        if header.sequence <= self.changed.1 {
            self.full.retain(|span| span.first.segment < self.changed.0);
        }
        if header.sequence <= self.restarted {
            self.full.clear();
            self.current.iter_mut().for_each(|current| current.is_excluded = true);
        }
    }

    /// Skips a segment that has an index, and ends with this batch.
    pub(in crate::log) fn skip(&mut self, last: BatchHeader) {
        let next = SegmentSpan { first: last, last, is_excluded: true };
        self.full.extend(self.current.replace(next).filter(|span| !span.is_excluded));
    }

    /// Notes that entries from this segment on were replaced. The replacement is in one of the next two batches.
    pub(in crate::log) fn note_replaced(&mut self, segment: u32, sequence: u64) {
        let from = if sequence <= self.changed.1 { self.changed.0.min(segment) } else { segment };
        self.changed = (from, sequence + 2);
        self.full.retain(|span| span.first.segment < from);
    }

    /// Notes that all entries of a shard were replaced by a base, which is in one of the next two batches.
    pub(in crate::log) fn note_restarted(&mut self, sequence: u64) {
        self.restarted = sequence + 2;
        self.full.clear();
        self.current.iter_mut().for_each(|current| current.is_excluded = true);
    }

    /// Forgets the segments up to this one, which lose their entries.
    pub(in crate::log) fn forget_through(&mut self, segment: u32) {
        self.full.retain(|span| span.first.segment > segment);
        // The next segment may have begun with a batch that is still open.
        let current = self.current.iter_mut().filter(|current| current.first.segment <= segment);
        current.for_each(|current| current.is_excluded = true);
    }

    /// Returns the oldest segment that needs an index, if its write may begin when the batch `durable` is durable.
    #[inline]
    pub(in crate::log) fn due_segment(&self, durable: u64) -> Option<u32> {
        let span = self.full.front()?;
        (self.in_flight.is_none() && durable >= self.newest_state).then_some(span.first.segment)
    }

    /// Takes the due segment off the queue. Returns the write of its index, unless the segment cannot have one.
    pub(in crate::log) fn next_write(
        &mut self,
        shards: &Shards,
        segment_bytes: u64,
        version: u8,
        mut chunk: Chunk,
    ) -> Option<DiskWrite> {
        let span = self.full.pop_front().expect("an index is due");
        let segment = span.first.segment;
        let offset = index_offset(segment_bytes);
        let end = u64::from(span.last.offset) + span.last.span_bytes() as u64;
        if end > offset || shards.logs.iter().any(|log| log.has_repairs_in(segment)) {
            return None;
        }
        let is_earlier = self.writes_earlier && version < REWRITTEN_LOG;
        let len_bytes = encode(&span, shards, is_earlier, chunk.spare_mut(0..(segment_bytes - offset) as usize))?;
        let bytes = chunk.freeze(len_bytes.next_multiple_of(BLOCK_BYTES_MAX));
        Some(DiskWrite { sequence: INDEX_WRITE, segment: SegmentId(segment.into()), offset, bytes })
    }

    /// Notes that the disk has accepted the index of this segment.
    pub(in crate::log) fn started(&mut self, segment: u32) {
        self.in_flight = Some(segment);
    }

    pub(in crate::log) fn is_writing(&self, segment: u32) -> bool {
        self.in_flight == Some(segment)
    }

    pub(in crate::log) fn written(&mut self) {
        self.in_flight = None;
    }
}

/// Encodes the index of a segment and returns its length, or `None` if it is too long.
fn encode(span: &SegmentSpan, shards: &Shards, is_earlier: bool, into: &mut [u8]) -> Option<usize> {
    let segment = span.first.segment;
    let mut at = size_of::<IndexHeader>();
    let mut put = |bytes: &[u8]| {
        into.get_mut(at..at + bytes.len())?.copy_from_slice(bytes);
        at += bytes.len();
        Some(())
    };
    let mut count = 0;
    for log in &shards.logs {
        let extents: Vec<&DiskExtent> = log.extents_in(segment).collect();
        let has_vote = log.vote != Vote::default() && log.vote_segment == segment;
        let has_base = log.before.index > Index::ZERO && log.base_segment == segment;
        if extents.is_empty() && !has_vote && !has_base {
            continue;
        }
        count += 1;
        // Later batches may be lost in a crash, and then earlier versions of later entries come back.
        let (base_payload, base_has_members) = if has_base { log.base_payload() } else { (&[][..], false) };
        let kept = log.last_through_segment(segment).unwrap_or_default().index.max(log.rewritten_through());
        let named = extents.iter().flat_map(|extent| log.members.between(Index(extent.first), extent.last().index));
        let members: Vec<NamedMembers> = named.copied().collect();
        let released = log.retention.released.min(kept);
        put(bytemuck::bytes_of(&ShardRow {
            shard: log.shard.0,
            extents: extents.len() as u32,
            vote_term: log.vote.term.0,
            candidate: log.vote.candidate.map_or(0, |node| node.0),
            has_vote: has_vote.into(),
            members: members.len().try_into().ok()?,
            has_base: u16::from(has_base) + u16::from(base_has_members),
            base_term: log.before.term.0,
            base_index: log.before.index.0,
            released: released.0,
            last_data: log.last_data_through(kept).0,
            base_bytes: base_payload.len() as u32,
            committed: log.committed.min(kept).0.saturating_sub(log.before.index.0).try_into().unwrap_or(u32::MAX),
        }))?;
        for extent in extents {
            let has_state = log.holds_state() && extent.first <= log.retention.last_state.0;
            let mut row = ExtentRow::new(extent, has_state);
            if (log.non_records.last_record(released).next().0..=released.0).contains(&extent.first) {
                row.bytes_and_flags |= RELEASES_NO_RECORD;
            }
            put(bytemuck::bytes_of(&if is_earlier { ExtentRow { bytes_and_flags: 0, ..row } } else { row }))?;
        }
        put(bytemuck::cast_slice(&members))?;
        put(base_payload)?;
    }
    let mut header = IndexHeader {
        crc: 0,
        magic: magic(&span.last),
        len_bytes: at as u32,
        segment,
        shards: count,
        previous_crc: span.first.previous_crc,
        first: span.first.sequence,
        last: span.last,
    };
    into[at..at.next_multiple_of(BLOCK_BYTES_MAX)].fill(0);
    into[..size_of::<IndexHeader>()].copy_from_slice(bytemuck::bytes_of(&header));
    header.crc = crc32c(&into[4..at]);
    into[..4].copy_from_slice(&header.crc.to_le_bytes());
    Some(at)
}

/// Whether recovery uses the indexes of release 6ba5879. They do not say which entries are parts of a stored state,
/// although a later leader may have sent such parts.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::log) struct IndexTrust {
    pub(in crate::log) accepts_earlier: bool,
    /// Whether recovery has read a segment instead of such an index.
    pub(in crate::log) has_passed_over: bool,
}

/// Index that was read from the disk, with a valid checksum.
pub(in crate::log) struct SegmentIndex {
    header: IndexHeader,
    bytes: Vec<u8>,
}

impl SegmentIndex {
    pub(in crate::log) fn segment(&self) -> u64 {
        self.header.segment.into()
    }

    pub(in crate::log) fn last_batch(&self) -> BatchHeader {
        self.header.last
    }

    /// Returns whether the index belongs to this log, and its segment begins right after the batch `previous`.
    pub(in crate::log) fn continues(
        &self,
        previous: Option<&BatchHeader>,
        identity: &LogIdentity,
        shards: &Shards,
    ) -> bool {
        let header = &self.header;
        let follows = match previous {
            Some(previous) => (header.first, header.previous_crc) == (previous.sequence + 1, previous.header_crc),
            None => header.segment > 0 || header.first == 1,
        };
        let is_ours =
            identity.owns(&header.last) && (identity.log_id.is_none() || header.last.log_id() == identity.log_id);
        follows && is_ours && self.has_shards_of(shards)
    }

    /// Reads the index of a segment, if it has one.
    pub(in crate::log) fn read(disk: &mut impl SegmentSource, segment: u64) -> Result<Option<SegmentIndex>, DiskError> {
        let offset = index_offset(disk.segment_bytes());
        let mut bytes = vec![0; BLOCK_BYTES_MAX];
        disk.read_blocking(SegmentId(segment), offset, &mut bytes)?;
        let header: IndexHeader = bytemuck::pod_read_unaligned(&bytes[..size_of::<IndexHeader>()]);
        let len_bytes = header.len_bytes as usize;
        let room = disk.segment_bytes() - offset;
        // The segment may have been overwritten: then it still holds the index of an earlier one.
        let is_valid = header.magic == magic(&header.last) && u64::from(header.segment) == segment;
        if !is_valid || len_bytes < size_of::<IndexHeader>() || header.len_bytes as u64 > room {
            return Ok(None);
        }
        if len_bytes > bytes.len() {
            bytes.resize(len_bytes.next_multiple_of(BLOCK_BYTES_MAX), 0);
            disk.read_blocking(SegmentId(segment), offset, &mut bytes)?;
        }
        bytes.truncate(len_bytes);
        if crc32c(&bytes[4..]) != header.crc {
            return Ok(None);
        }
        // Older builds wrote batches here, so a client's payload can imitate an index. But it cannot name a later
        // batch.
        let index = SegmentIndex { header, bytes };
        let begin = u64::from(header.last.offset) / BLOCK_BYTES_MAX as u64 * BLOCK_BYTES_MAX as u64;
        if begin >= offset || !index.has_whole_rows() {
            return Ok(None);
        }
        let mut block = vec![0; BLOCK_BYTES_MAX];
        disk.read_blocking(SegmentId(segment), begin, &mut block)?;
        let at = header.last.offset as usize % BLOCK_BYTES_MAX;
        let is_there = block.get(at..at + size_of::<BatchHeader>()) == Some(bytemuck::bytes_of(&header.last));
        Ok((is_there || index.is_followed(disk)?).then_some(index))
    }

    /// Returns whether the first batch of the next segment names the last batch of this index, which is damaged.
    fn is_followed(&self, disk: &mut impl SegmentSource) -> Result<bool, DiskError> {
        let next = SegmentId(u64::from(self.header.segment) + 1);
        if !disk.segments()?.contains(&next) {
            return Ok(false);
        }
        let mut block = vec![0; BLOCK_BYTES_MAX];
        disk.read_blocking(next, 0, &mut block)?;
        Ok(BatchHeader::sealed(&block).is_some_and(|first| first.follows(&self.header.last)))
    }

    fn has_whole_rows(&self) -> bool {
        let mut at = size_of::<IndexHeader>();
        for _ in 0..self.header.shards {
            let Some(row) = self.bytes.get(at..at + size_of::<ShardRow>()) else { return false };
            let row: ShardRow = bytemuck::pod_read_unaligned(row);
            let members_bytes = usize::from(row.members) * NAMED_MEMBERS_BYTES;
            let extents_bytes = row.extents as usize * size_of::<ExtentRow>();
            at += size_of::<ShardRow>() + extents_bytes + members_bytes + row.base_bytes as usize;
        }
        at == self.bytes.len()
    }

    /// Returns whether release 6ba5879 has written the index. It notes neither the length of entries nor any flag.
    pub(in crate::log) fn is_earlier(&self) -> bool {
        self.rows().flat_map(|(_, extents, ..)| extents).any(|extent| extent.bytes_and_flags == 0)
    }

    /// Returns whether all shards of the segment are in this list.
    fn has_shards_of(&self, shards: &Shards) -> bool {
        self.rows().all(|(row, ..)| shards.find(ShardId(row.shard)).is_some())
    }

    /// Adds the segment's content to the shards.
    pub(in crate::log) fn replay(&self, cluster: ClusterId, shards: &mut Shards) -> Result<(), OpenError> {
        // Earlier releases did not note the length of entries.
        let entries: u64 = self.rows().flat_map(|(_, extents, ..)| extents).map(|extent| u64::from(extent.count)).sum();
        let mean_bytes = u64::from(self.header.last.offset) / entries.max(1);
        shards.begins_late |= self.header.last.version >= REWRITTEN_LOG;
        for (row, extents, members, base_payload) in self.rows() {
            let position = shards.position_of(ShardId(row.shard));
            let log = &mut shards.logs[position];
            log.retention.released = log.retention.released.max(Index(row.released));
            log.committed = log.committed.max(Index(row.base_index + u64::from(row.committed)));
            log.indexed = (Term(row.vote_term), Index(row.base_index));
            if row.has_vote > 0 {
                let candidate = (row.candidate != 0).then_some(NodeId(row.candidate));
                log.vote = Vote { term: Term(row.vote_term), candidate };
                log.vote_segment = self.header.segment;
            }
            if row.has_base > 0 {
                let base = EntryId { term: Term(row.base_term), index: Index(row.base_index) };
                let corrupt = |malformed: RecordError| {
                    let (segment, offset) = (u64::from(self.header.segment), 0);
                    OpenError::Corrupt { segment, offset, what: alloc::format!("{malformed}") }
                };
                let content = BaseContent::split(row.has_base > 1, base_payload)
                    .ok_or(RecordError::Field("members of a base"))
                    .map_err(corrupt)?;
                shards.is_restarted |= log.replay_base(cluster, base, content, false);
                log.base_segment = self.header.segment;
            }
            let mut last_copy = Index::ZERO;
            for extent in extents {
                let has_state = extent.bytes_and_flags & HAS_STATE != 0;
                let releases_no_record = extent.bytes_and_flags & RELEASES_NO_RECORD != 0;
                let extent = extent.decode(self.header.segment, mean_bytes);
                if extent.is_rewritten {
                    last_copy = extent.last().index;
                    let copies = shards.logs[position].copies.get_or_insert_default();
                    copies.add_extent(extent, Index(row.last_data), has_state);
                    continue;
                }
                let first = EntryId { term: Term(extent.term), index: Index(extent.first) };
                shards.replay_entry(position, first, extent.place)?;
                let log = &mut shards.logs[position];
                log.push_extent(extent);
                if releases_no_record {
                    log.non_records.push(first.index, log.last.index.min(Index(row.released.min(row.last_data))));
                }
                log.non_records.push(first.index.max(Index(row.last_data).next()), log.last.index);
                if has_state {
                    log.retention.last_state = log.last.index;
                }
            }
            let log = &mut shards.logs[position];
            for named in members {
                match &mut log.copies {
                    Some(copies) if named.index <= last_copy.0 => copies.members.push(named),
                    _ => log.members.push(Index(named.index), bytemuck::bytes_of(&named.members)),
                }
            }
            log.retention.last_data = log.retention.last_data.max(Index(row.last_data));
        }
        Ok(())
    }

    /// Returns each shard's row, its extents, the members that its entries name, and the payload of its base.
    fn rows(
        &self,
    ) -> impl Iterator<Item = (ShardRow, impl Iterator<Item = ExtentRow>, impl Iterator<Item = NamedMembers>, &[u8])>
    {
        let mut at = size_of::<IndexHeader>();
        (0..self.header.shards).map(move |_| {
            let row: ShardRow = bytemuck::pod_read_unaligned(&self.bytes[at..at + size_of::<ShardRow>()]);
            at += size_of::<ShardRow>();
            let len_bytes = row.extents as usize * size_of::<ExtentRow>();
            let extents = read_rows(&self.bytes[at..at + len_bytes]);
            at += len_bytes;
            let len_bytes = usize::from(row.members) * NAMED_MEMBERS_BYTES;
            let members = read_rows(&self.bytes[at..at + len_bytes]);
            at += len_bytes;
            let base_payload = &self.bytes[at..at + row.base_bytes as usize];
            at += base_payload.len();
            (row, extents, members, base_payload)
        })
    }
}

impl ExtentRow {
    fn new(extent: &DiskExtent, has_state: bool) -> ExtentRow {
        let flags = if has_state { HAS_STATE } else { 0 } | if extent.is_rewritten { IS_REWRITTEN } else { 0 };
        ExtentRow {
            first: extent.first,
            term: extent.term,
            offset: extent.place.offset,
            count: extent.count,
            len_bytes: extent.len_bytes,
            batch_bytes: extent.batch_bytes,
            next_batch: extent.next_batch.map_or(0, NonZeroU32::get),
            bytes_and_flags: (extent.entry_bytes & !FLAGS) | flags,
        }
    }

    /// Assumes entries of `mean_bytes` if the row does not have their length.
    fn decode(&self, segment: u32, mean_bytes: u64) -> DiskExtent {
        let entry_bytes = match self.bytes_and_flags & !FLAGS {
            0 => (mean_bytes * u64::from(self.count)).min(self.len_bytes.into()) as u32,
            known => known,
        };
        DiskExtent {
            first: self.first,
            term: self.term,
            place: LogPosition { segment, offset: self.offset },
            count: self.count,
            len_bytes: self.len_bytes,
            batch_bytes: self.batch_bytes,
            next_batch: NonZeroU32::new(self.next_batch),
            entry_bytes,
            is_rewritten: self.bytes_and_flags & IS_REWRITTEN != 0,
        }
    }
}
