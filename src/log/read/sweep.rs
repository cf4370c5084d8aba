//! Sweeps: reads that serve all shards at once, for a follower that gets the log in its order, or for a crowd.
//!
//! A sweep finds the entries of every shard in its region. The next sweep continues at the first record that was cut
//! off, although the disk extents of most shards begin earlier. A sweep reports no damage: it ends there, and the read
//! for a single shard takes over. That read also fetches rewritten entries, which are out of order.
//!
//! A sweep may also *read ahead*, before the last one has ended. It then overlaps that sweep, and counts only if the
//! record that was cut off begins in its region.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::ops::Range;

use crate::limits::{BLOCK_BYTES_MAX, CHUNK_BYTES, NODE_ID_MAX, RECORD_HEADER_BYTES};
use crate::log::format::batch::{BLOCK_BYTES_MIN, BatchHeader, HEADER_BYTES};
use crate::log::format::record::{self, RecordError, RecordHeader};
use crate::log::identity::LogIdentity;
use crate::log::shards::disk_extent::{BatchRange, DiskExtent, ReadRegion};
use crate::log::shards::memory_extent::{LogPosition, MemoryExtent};
use crate::log::shards::{ShardLog, Shards};
use crate::log::write::batch_writer::BatchWriter;
use crate::log::write::head::WriteHead;
use crate::types::{EntryId, Index, ShardId};

/// Room for the padding of a batch and the headers that follow it.
const SLACK_BYTES: usize = 2 * BLOCK_BYTES_MAX;

/// The shortest read ahead, as a multiple of the bytes that it may repeat.
const OVERLAPS_MIN: usize = 4;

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

/// The read of one sweep.
#[derive(Clone, Copy, Debug)]
pub(super) struct SweepRead {
    pub(super) begin: LogPosition,
    pub(super) len_bytes: usize,
    /// `None` if the sweep reads ahead.
    start: Option<SweepCursor>,
    /// The entry that must be in the region, and its shard. `None` if the sweep continues an earlier sweep.
    expected: Option<(usize, EntryId)>,
}

#[derive(Debug, Default)]
pub(super) struct Sweeps {
    /// The reads in flight in the order of the log, each with its token.
    in_flight: Vec<(u64, SweepRead)>,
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

    /// Returns the latest known place in this disk extent that is not after the shard's entry at `index`.
    pub(super) fn place_before(&self, shard: usize, index: Index, extent: &DiskExtent) -> LogPosition {
        self.cursor_before(shard, index, extent).map_or(extent.place, |cursor| cursor.place)
    }

    pub(super) fn has_missed(&self, shard: usize, id: EntryId) -> bool {
        self.missed.contains(&(shard, id))
    }

    /// Returns whether a sweep from this place on must wait for a sweep in flight.
    pub(super) fn must_wait(&self, place: LogPosition) -> bool {
        let has_place = |read: &SweepRead| (read.begin..read.begin.plus(read.len_bytes)).contains(&place);
        self.in_flight.iter().any(|(_, read)| read.start.is_some() || has_place(read))
    }

    /// Returns the read of about `wanted_bytes` from an entry of this disk extent on.
    pub(super) fn plan(
        &self,
        writer: &BatchWriter,
        shard: usize,
        id: EntryId,
        extent: &DiskExtent,
        wanted_bytes: usize,
    ) -> SweepRead {
        let continued = self.cursor_before(shard, id.index, extent);
        let batch_end = extent.place.plus(extent.batch_bytes as usize);
        let start = continued.unwrap_or(SweepCursor { place: extent.place, batch_end, batch: None, next_bytes: 0 });
        let reach_bytes = match continued {
            // A record that is cut off is read twice. Long records are often of equal length.
            Some(SweepCursor { next_bytes: next @ 1.., .. }) => (wanted_bytes / next).max(1) * next,
            Some(_) => wanted_bytes,
            None => wanted_bytes.max(extent.len_bytes as usize),
        };
        let (begin, len_bytes) = region(writer, start.place, reach_bytes);
        SweepRead { begin, len_bytes, start: Some(start), expected: continued.is_none().then_some((shard, id)) }
    }

    /// Returns the read of about `wanted_bytes` that follows the last sweep, if it begins at one of these offsets.
    pub(super) fn plan_ahead(
        &self,
        writer: &BatchWriter,
        offsets: Range<u64>,
        wanted_bytes: usize,
    ) -> Option<SweepRead> {
        let cursor = self.cursor?;
        // The record that will be cut off is probably as long as the last one.
        let overlap_bytes = cursor.next_bytes + SLACK_BYTES;
        let place = match self.in_flight.last() {
            None => cursor.place,
            Some((_, last)) => last.begin.plus(last.len_bytes.checked_sub(overlap_bytes)?),
        };
        let (begin, len_bytes) = region(writer, place, wanted_bytes);
        let is_useful = offsets.contains(&writer.offset_at(place)) && len_bytes > OVERLAPS_MIN * overlap_bytes;
        is_useful.then_some(SweepRead { begin, len_bytes, start: None, expected: None })
    }

    pub(super) fn started(&mut self, token: u64, read: SweepRead) {
        self.in_flight.push((token, read));
    }

    /// Returns the entries of a finished read by the position of their shard, if that read is a sweep.
    pub(super) fn finish(
        &mut self,
        token: u64,
        bytes: &[u8],
        identity: &LogIdentity,
        shards: &Shards,
    ) -> Option<BTreeMap<usize, Vec<MemoryExtent>>> {
        let position = self.in_flight.iter().position(|(own, _)| *own == token)?;
        let (_, SweepRead { begin, start, expected, .. }) = self.in_flight.remove(position);
        let places = begin..begin.plus(bytes.len());
        let Some(start) = start.or(self.cursor.filter(|cursor| places.contains(&cursor.place))) else {
            return Some(BTreeMap::new());
        };
        let mut walk = Walk { region: ReadRegion { begin, bytes }, shards, found: BTreeMap::new() };
        let end = walk.run(identity, start);
        let end = end.filter(|end| end.place > start.place || end.next_bytes > start.next_bytes);
        let is_seamless = self.cursor.zip(end).is_some_and(|(old, new)| (start.place..=new.place).contains(&old.place));
        if !is_seamless {
            self.unseen.clear();
        }
        self.cursor = end;
        for (shard, extents) in &walk.found {
            self.unseen.extend(extents.last().map(|last| (*shard, Index(last.end()))));
        }
        if let Some((shard, id)) = expected {
            let mut found = walk.found.get(&shard).into_iter().flatten();
            if !found.any(|extent| extent.term == id.term.0 && (extent.first..extent.end()).contains(&id.index.0)) {
                self.missed.truncate(MISSED_MAX - 1);
                self.missed.push_front((shard, id));
            }
        }
        Some(walk.found)
    }
}

/// Returns the blocks with `reach_bytes` from a place on, as far as its segment has them only on the disk.
fn region(writer: &BatchWriter, place: LogPosition, reach_bytes: usize) -> (LogPosition, usize) {
    // Later batches may still be in flight.
    let &WriteHead { next, segment_bytes, block, .. } = writer.head();
    let in_memory = writer.recent().oldest_place().unwrap_or(next);
    let limit = if in_memory.segment == place.segment { in_memory.offset as usize } else { segment_bytes as usize };
    let begin = LogPosition { offset: place.offset - place.offset % block as u32, ..place };
    let end = (place.offset as usize + reach_bytes + SLACK_BYTES).min(limit);
    (begin, end.next_multiple_of(block).saturating_sub(begin.offset as usize).min(CHUNK_BYTES))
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
