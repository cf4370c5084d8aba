//! Sweeps: reads that serve all shards at once, for a follower that gets the log in its order, or for a crowd.
//!
//! A sweep finds the entries of every shard in its region. The next sweep continues at the first record that was cut
//! off, although the disk extents of most shards begin earlier. A sweep reports no damage: it ends there, and the read
//! for a single shard takes over. That read also fetches rewritten entries, which are out of order.
//!
//! An *offset* here counts bytes from the beginning of segment 0.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use crate::io::pool::Slice;
use crate::io::{Disk, DiskRead, SegmentId};
use crate::limits::{BLOCK_BYTES_MAX, CHUNK_BYTES, NODE_ID_MAX, RECORD_HEADER_BYTES};
use crate::log::Log;
use crate::log::format::batch::{BLOCK_BYTES_MIN, BatchHeader, HEADER_BYTES};
use crate::log::format::record::{self, RecordError, RecordHeader};
use crate::log::identity::LogIdentity;
use crate::log::read::GrowingSpan;
use crate::log::read::cache::{CachedRead, InFlightRead};
use crate::log::shards::disk_extent::{BatchRange, DiskExtent, ReadRegion};
use crate::log::shards::memory_extent::{LogPosition, MemoryExtent};
use crate::log::shards::{ShardLog, Shards};
use crate::raft::effects::Span;
use crate::types::{EntryId, Index, ShardId, Term};

/// Room for the padding of a batch and the headers that follow it.
const SLACK_BYTES: usize = 2 * BLOCK_BYTES_MAX;

/// Number of missed entries that are remembered. Each lagging peer waits for one.
const MISSED_MAX: usize = NODE_ID_MAX as usize;

/// A place between two records.
#[derive(Clone, Copy, Debug)]
struct SweepCursor {
    place: LogPosition,
    /// End of the last record in the batch.
    batch_end: LogPosition,
    /// Header of the batch, if a sweep has passed it.
    batch: Option<BatchHeader>,
    /// Length of the next record; 0 if unknown.
    next_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
struct InFlightSweep {
    token: u64,
    start: SweepCursor,
    /// The entry that must be in the region, and its shard. `None` if the sweep continues an earlier sweep.
    expected: Option<(usize, EntryId)>,
}

#[derive(Debug, Default)]
pub(super) struct Sweeps {
    in_flight: Option<InFlightSweep>,
    /// Where the last sweep has ended.
    cursor: Option<SweepCursor>,
    /// The first index after the cursor, for each shard that the sweeps have met.
    unseen: BTreeMap<usize, Index>,
    /// The last entries that sweeps have not found in their disk extents, each with its shard.
    missed: VecDeque<(usize, EntryId)>,
}

impl Sweeps {
    /// Returns the cursor if it lies in this disk extent, right before the shard's entry at `index`.
    fn cursor_before(&self, shard: usize, index: Index, extent: &DiskExtent) -> Option<SweepCursor> {
        let places = extent.place..extent.place.plus(extent.len_bytes as usize);
        self.cursor.filter(|cursor| places.contains(&cursor.place) && self.unseen.get(&shard) == Some(&index))
    }
}

impl<D: Disk> Log<D> {
    /// Returns the offset of an entry. It may be up to a megabyte too low if the entry is not in memory.
    pub(crate) fn offset_of(&self, shard: ShardId, index: Index) -> u64 {
        let position = self.shards.position_of(shard);
        let mut found = LogPosition::default();
        let missing = self.visit_extents(position, index, |extent, _| {
            found = extent.place;
            false
        });
        if missing.is_some() {
            let extent = &self.shards.logs[position].on_disk_from(index)[0];
            let cursor = self.read_cache.sweeps.cursor_before(position, index, extent);
            found = cursor.map_or(extent.place, |cursor| cursor.place);
        }
        self.writer.offset_at(found)
    }

    /// Like [`Log::span`], but only for entries that begin before the offset `end`. Starts no read.
    pub(crate) fn span_before(&mut self, shard: ShardId, from: Index, bytes_max: usize, end: u64) -> Span {
        if self.writer.has_failed() {
            return Span::Fetching;
        }
        let position = self.shards.position_of(shard);
        let term = self.shards.logs[position].term_of(from);
        let mut span = GrowingSpan::new(from, bytes_max);
        self.visit_extents(position, from, |extent, memory| {
            extent.term == term.0 && self.writer.offset_at(extent.place) < end && span.take(extent, memory)
        });
        let GrowingSpan { count, bytes, .. } = span;
        self.read_cache.pin(position, EntryId { term, index: from }, Index(from.0 + u64::from(count)));
        if count == 0 { Span::Fetching } else { Span::Ready { count, bytes } }
    }

    /// Returns whether an entry is in memory. Starts no read.
    pub(crate) fn is_in_memory(&self, shard: ShardId, index: Index) -> bool {
        self.visit_extents(self.shards.position_of(shard), index, |_, _| false).is_none()
    }

    /// Starts to read about `wanted_bytes` of the log for all shards, from an entry on that is not in memory. Returns
    /// whether a read has started. Call it again if the entry is still missing after [`crate::log::LogEvent::Fetched`].
    pub(crate) fn sweep_from(&mut self, shard: ShardId, index: Index, wanted_bytes: usize) -> bool {
        if self.writer.has_failed() {
            return false;
        }
        let position = self.shards.position_of(shard);
        let log = &self.shards.logs[position];
        let Some(&extent) = log.on_disk_from(index).first() else { return false };
        let id = EntryId { term: Term(extent.term), index };
        let cache = &mut self.read_cache;
        let token = cache.next_token;
        let is_elsewhere = extent.is_rewritten || extent.is_lost() || log.patches.find(id).is_some();
        if is_elsewhere || cache.sweeps.missed.contains(&(position, id)) {
            cache.start(&mut self.disk, self.writer.pool(), position, log, index);
        } else if cache.sweeps.in_flight.is_none() && cache.may_start(position) {
            self.start_sweep(position, id, &extent, wanted_bytes);
        }
        self.read_cache.next_token != token
    }

    fn start_sweep(&mut self, shard: usize, id: EntryId, extent: &DiskExtent, wanted_bytes: usize) {
        let continued = self.read_cache.sweeps.cursor_before(shard, id.index, extent);
        let batch_end = extent.place.plus(extent.batch_bytes as usize);
        let start = continued.unwrap_or(SweepCursor { place: extent.place, batch_end, batch: None, next_bytes: 0 });
        let reach_bytes = match continued {
            // A record that is cut off is read twice. Long records are often of equal length.
            Some(SweepCursor { next_bytes: next @ 1.., .. }) => (wanted_bytes / next).max(1) * next,
            Some(_) => wanted_bytes,
            None => wanted_bytes.max(extent.len_bytes as usize),
        };
        // Later batches may still be in flight.
        let in_memory = self.writer.recent().oldest_place().unwrap_or(self.writer.head().next);
        let is_last = in_memory.segment == start.place.segment;
        let limit = if is_last { in_memory.offset as usize } else { self.disk.segment_bytes() as usize };
        let block = self.disk.block_bytes();
        let begin = LogPosition { offset: start.place.offset - start.place.offset % block as u32, ..start.place };
        let end = (start.place.offset as usize + reach_bytes + SLACK_BYTES).min(limit);
        let len_bytes = (end.next_multiple_of(block) - begin.offset as usize).min(CHUNK_BYTES);

        let cache = &mut self.read_cache;
        let Some(into) = self.writer.pool().acquire() else { return cache.reject(shard) };
        let token = cache.next_token;
        let segment = SegmentId(u64::from(begin.segment));
        if self.disk.read(DiskRead { token, segment, offset: u64::from(begin.offset), len_bytes, into }).is_err() {
            return cache.reject(shard);
        }
        cache.next_token += 1;
        cache.in_flight.push(InFlightRead {
            hole: None,
            token,
            shard,
            index: id.index,
            begin,
            len_bytes,
            disk_extents: Vec::new(),
        });
        let expected = continued.is_none().then_some((shard, id));
        cache.sweeps.in_flight = Some(InFlightSweep { token, start, expected });
    }

    /// Finds the entries of a finished read if it is a sweep. Returns whether it is.
    pub(in crate::log) fn complete_sweep(&mut self, token: u64, bytes: &Slice) -> bool {
        let cache = &mut self.read_cache;
        let Some(sweep) = cache.sweeps.in_flight.take_if(|sweep| sweep.token == token) else { return false };
        let position = cache.in_flight.iter().position(|read| read.token == token);
        let begin = cache.in_flight.swap_remove(position.expect("a sweep is a read in flight")).begin;
        let mut walk = Walk { region: ReadRegion { begin, bytes }, shards: &self.shards, found: BTreeMap::new() };
        let start = sweep.start;
        let end = walk.run(&self.writer.head().identity, start);
        let end = end.filter(|end| end.place > start.place || end.next_bytes > start.next_bytes);

        let sweeps = &mut cache.sweeps;
        let is_seamless =
            sweeps.cursor.zip(end).is_some_and(|(old, new)| (start.place..=new.place).contains(&old.place));
        if !is_seamless {
            sweeps.unseen.clear();
        }
        sweeps.cursor = end;
        for (shard, extents) in &walk.found {
            sweeps.unseen.extend(extents.last().map(|last| (*shard, Index(last.end()))));
        }
        let read = CachedRead { begin, extents: walk.found, bytes: bytes.clone(), turn: cache.turn };
        if let Some((shard, id)) = sweep.expected
            && read.find_extent(shard, id).is_none()
        {
            sweeps.missed.truncate(MISSED_MAX - 1);
            sweeps.missed.push_front((shard, id));
        }
        cache.cached.push_back(read);
        true
    }
}

/// One pass over the records of a region.
struct Walk<'a> {
    region: ReadRegion<'a>,
    shards: &'a Shards,
    /// Consecutive entries, by the position of their shard.
    found: BTreeMap<usize, Vec<MemoryExtent>>,
}

impl Walk<'_> {
    /// Checks and collects the entries from `cursor` on. Returns where the region cuts them off, or `None` at damage or
    /// after the last batch.
    fn run(&mut self, identity: &LogIdentity, mut cursor: SweepCursor) -> Option<SweepCursor> {
        loop {
            cursor.next_bytes = 0;
            let bytes = self.region.bytes_from(cursor.place);
            if cursor.place >= cursor.batch_end {
                let Some(header) = self.next_batch(identity, &cursor) else {
                    return (bytes.len() < SLACK_BYTES).then_some(cursor);
                };
                let range = BatchRange::new(&header);
                let place = range.begin.plus(HEADER_BYTES);
                cursor = SweepCursor { place, batch_end: range.end, batch: Some(header), next_bytes: 0 };
                continue;
            }
            match record::decode(bytes) {
                Ok((record, span_bytes)) => {
                    self.collect(&record.header, cursor.place, span_bytes as u32);
                    cursor.place = cursor.place.plus(span_bytes);
                }
                Err(RecordError::Truncated) => {
                    // A whole header has passed its checks.
                    let header = bytes.get(..RECORD_HEADER_BYTES).map(bytemuck::pod_read_unaligned::<RecordHeader>);
                    let next_bytes = header.map_or(0, |header| record::span_bytes(header.len_bytes as usize));
                    return Some(SweepCursor { next_bytes, ..cursor });
                }
                Err(_) => return None,
            }
        }
    }

    /// Returns the batch after the cursor's.
    fn next_batch(&self, identity: &LogIdentity, cursor: &SweepCursor) -> Option<BatchHeader> {
        if let Some(batch) = cursor.batch {
            let end = BatchRange::new(&batch).begin.plus(batch.span_bytes());
            return self.region.find_batch(identity, end, cursor.batch);
        }
        // Only the header names the block size. The padding is zeros.
        let first = cursor.batch_end.offset.next_multiple_of(BLOCK_BYTES_MIN as u32);
        let offsets = (first..first + BLOCK_BYTES_MAX as u32).step_by(BLOCK_BYTES_MIN);
        let mut places = offsets.map(|offset| LogPosition { offset, ..cursor.batch_end });
        let end =
            places.find(|place| self.region.bytes_from(*place).iter().take(HEADER_BYTES).any(|byte| *byte != 0))?;
        self.region.find_batch(identity, end, None)
    }

    /// Keeps a record if it is an entry that continues its shard's entries in the region.
    fn collect(&mut self, header: &RecordHeader, place: LogPosition, len_bytes: u32) {
        let Some(shard) = self.shards.find(ShardId(header.shard)) else { return };
        let id = header.id();
        let extents = self.found.entry(shard).or_default();
        let is_next = match extents.last() {
            Some(last) if last.end() != id.index.0 || last.term > id.term.0 => false,
            Some(last) if last.term == id.term.0 => true,
            _ => is_on_disk(&self.shards.logs[shard], id, place),
        };
        if is_next && !extents.last_mut().is_some_and(|last| last.try_append(id, place, len_bytes)) {
            extents.push(MemoryExtent::new(id, place, len_bytes));
        }
    }
}

/// Returns whether the record at `place` is a current entry of the shard that is only on the disk.
fn is_on_disk(log: &ShardLog, id: EntryId, place: LogPosition) -> bool {
    let is_in_log = id.index > log.before.index && id.index <= log.last.index;
    let is_there = |extent: &DiskExtent| !extent.is_rewritten && extent.contains(id) && extent.place <= place;
    is_in_log && log.on_disk_from(id.index).first().is_some_and(is_there)
}
