//! The newest batches, which stay in memory for followers that keep up.

use alloc::collections::VecDeque;
use core::ops::Range;

use crate::io::pool::Slice;
use crate::log::shards::disk_extent::BatchRange;
use crate::log::shards::memory_extent::LogPosition;
use crate::log::shards::{Shards, partition_from_back};

#[derive(Debug)]
struct RecentBatch {
    sequence: u64,
    range: BatchRange,
    bytes: Slice,
}

/// Ascending by sequence, so batches of one chunk are adjacent.
#[derive(Debug, Default)]
pub(in crate::log) struct RecentBatches {
    batches: VecDeque<RecentBatch>,
    /// Number of chunks in use.
    chunks: usize,
}

impl RecentBatches {
    pub(in crate::log) fn chunks(&self) -> usize {
        self.chunks
    }

    pub(in crate::log) fn push(&mut self, sequence: u64, range: BatchRange, bytes: Slice) {
        let region = bytes.chunk_index();
        if self.batches.back().is_none_or(|last| last.bytes.chunk_index() != region) {
            self.chunks += 1;
        }
        self.batches.push_back(RecentBatch { sequence, range, bytes });
    }

    /// Returns the segment of the oldest batch.
    pub(in crate::log) fn oldest_segment(&self) -> Option<u32> {
        self.batches.front().map(|batch| batch.range.begin.segment)
    }

    /// Returns where the oldest batch begins.
    pub(in crate::log) fn oldest_place(&self) -> Option<LogPosition> {
        self.batches.front().map(|batch| batch.range.begin)
    }

    /// Returns the position and the bytes of each durable batch that overlaps these positions.
    pub(in crate::log) fn overlapping(
        &self,
        places: Range<LogPosition>,
        durable: u64,
    ) -> impl Iterator<Item = (LogPosition, &Slice)> {
        let overlaps = move |batch: &&RecentBatch| batch.range.begin < places.end && batch.range.end > places.start;
        let batches = self.batches.iter().take_while(move |batch| batch.sequence <= durable);
        batches.filter(overlaps).map(|batch| (batch.range.begin, &batch.bytes))
    }

    /// Returns the bytes at `place` if their batch is in memory.
    #[inline]
    pub(in crate::log) fn get(&self, place: LogPosition, len_bytes: usize) -> Option<&[u8]> {
        let reached = partition_from_back(self.batches.len(), |number| self.batches[number].range.begin <= place);
        let position = reached.checked_sub(1)?;
        let batch = &self.batches[position];
        let at = (place.offset - batch.range.begin.offset) as usize;
        if batch.range.begin.segment != place.segment || at >= batch.bytes.len() {
            return None;
        }
        Some(&batch.bytes[at..at + len_bytes])
    }

    /// Evicts the oldest chunk if all its batches are durable and so can be read from the disk. Returns whether it did.
    pub(in crate::log) fn evict_chunk(&mut self, durable: u64, shards: &mut Shards) -> bool {
        let Some(region) = self.batches.front().map(|batch| batch.bytes.chunk_index()) else { return false };
        let of_chunk = |batch: &&RecentBatch| batch.bytes.chunk_index() == region;
        let count = self.batches.iter().take_while(of_chunk).count();
        if self.batches[count - 1].sequence > durable {
            return false;
        }
        for _ in 0..count {
            self.evict(shards);
        }
        true
    }

    /// Evicts the durable batches in this segment and earlier ones. Returns whether no other batch is left there.
    pub(in crate::log) fn evict_through(&mut self, segment: u32, durable: u64, shards: &mut Shards) -> bool {
        while let Some(batch) = self.batches.front().filter(|batch| batch.range.begin.segment <= segment) {
            if batch.sequence > durable {
                return false;
            }
            self.evict(shards);
        }
        true
    }

    fn evict(&mut self, shards: &mut Shards) {
        let batch = self.batches.pop_front().expect("there is a batch");
        let region = batch.bytes.chunk_index();
        if self.batches.front().is_none_or(|next| next.bytes.chunk_index() != region) {
            self.chunks -= 1;
        }
        shards.evict(&batch.range);
    }
}
