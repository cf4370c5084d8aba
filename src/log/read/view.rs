//! Finds entries in memory: in the open batch, in recent batches, and in regions that were fetched from the disk.

use alloc::vec::Vec;

use crate::log::format::record::{self, RecordHeader};
use crate::log::read::damaged::{DamagedRead, ShardDamage};
use crate::log::read::reader::EntryReader;
use crate::log::shards::Shards;
use crate::log::shards::memory_extent::{LogPosition, MemoryExtent};
use crate::log::write::batch_writer::BatchWriter;
use crate::types::{EntryId, Index, ShardId, Term};

/// The entries of a log that are in memory, and the damage of the others. It starts no read.
#[derive(Clone, Copy)]
pub(crate) struct EntryView<'a> {
    shards: &'a Shards,
    writer: &'a BatchWriter,
    reader: &'a EntryReader,
}

impl<'a> EntryView<'a> {
    #[inline]
    pub(in crate::log) fn new(shards: &'a Shards, writer: &'a BatchWriter, reader: &'a EntryReader) -> EntryView<'a> {
        EntryView { shards, writer, reader }
    }

    /// Appends the bytes of `count` entries from `from` on to `pieces`.
    ///
    /// # Panics
    /// If the log has not reported the entries as ready in this turn.
    #[inline]
    pub(crate) fn pieces(&self, shard: ShardId, from: Index, count: u32, pieces: &mut Vec<&'a [u8]>) {
        self.each_piece(shard, from, count, |piece| pieces.push(piece));
    }

    /// Calls `give` with the headers of `count` entries from `from` on.
    ///
    /// # Panics
    /// If the log has not reported the entries as ready in this turn.
    #[inline]
    pub(crate) fn each_header(
        &self,
        shard: ShardId,
        from: Index,
        count: u32,
        mut give: impl FnMut(&record::RecordHeader),
    ) {
        self.each_piece(shard, from, count, |piece| {
            let mut rest = piece;
            while !rest.is_empty() {
                let (header, span_bytes) = record::decode_header(rest).expect("entries in memory were checked");
                give(&header);
                rest = &rest[span_bytes..];
            }
        });
    }

    /// Returns the length in bytes of `count` entries from `from` on.
    ///
    /// # Panics
    /// If the log has not reported the entries as ready in this turn.
    #[inline]
    pub(crate) fn bytes_of(&self, shard: ShardId, from: Index, count: u32) -> usize {
        let mut bytes = 0;
        self.each_piece(shard, from, count, |piece| bytes += piece.len());
        bytes
    }

    /// Returns how many of `count` entries from `from` on fit `bytes_max`, but at least 1.
    ///
    /// # Panics
    /// If the log has not reported the entries as ready in this turn.
    pub(crate) fn count_within(&self, shard: ShardId, from: Index, count: u32, bytes_max: usize) -> u32 {
        if self.bytes_of(shard, from, count) <= bytes_max {
            return count;
        }
        let mut fits = 1;
        let mut too_many = count;
        while too_many - fits > 1 {
            let middle = fits + (too_many - fits) / 2;
            if self.bytes_of(shard, from, middle) <= bytes_max { fits = middle } else { too_many = middle }
        }
        fits
    }

    fn each_piece(&self, shard: ShardId, from: Index, count: u32, mut give: impl FnMut(&'a [u8])) {
        let position = self.shards.position_of(shard);
        if let Some(extent) = self.shards.logs[position].newest_extent(from)
            && u32::from(extent.count) == count
        {
            return give(self.writer.extent_bytes(extent));
        }
        let last = self.shards.logs[position].last;
        let end = from.0 + u64::from(count);
        assert!(end <= last.index.0 + 1, "shard {shard} ends with {last}");
        if count == 0 {
            return;
        }
        let mut next = from.0;
        self.visit_extents(position, from, |extent, memory| {
            let (taken, range) = extent.part(memory, next - extent.first, end - next, usize::MAX);
            give(&memory[range]);
            next += u64::from(taken);
            next < end
        });
        assert!(next == end, "a ready span stays in memory for the turn");
    }

    /// Passes a shard's extents and their bytes to `give`, until `give` returns false. Begins with the extent that
    /// holds `from`. Stops at the first entry that is not in memory, and returns the index of that entry.
    pub(super) fn visit_extents(
        &self,
        shard: usize,
        from: Index,
        mut give: impl FnMut(&MemoryExtent, &'a [u8]) -> bool,
    ) -> Option<Index> {
        let log = &self.shards.logs[shard];
        let mut next = from.0;
        for disk_extent in log.on_disk_from(from) {
            while next < disk_extent.end() {
                let id = EntryId { term: Term(disk_extent.term), index: Index(next) };
                let Some(extents) = self.reader.extents_from(shard, id) else { return Some(Index(next)) };
                // The region may continue with entries that were superseded since.
                let is_current =
                    |extent: &MemoryExtent| extent.term == disk_extent.term && extent.first < disk_extent.end();
                for (extent, memory) in extents.take_while(|(extent, _)| is_current(extent)) {
                    let extent = extent.until(disk_extent.end());
                    if !give(&extent, memory) {
                        return None;
                    }
                    next = extent.end();
                }
            }
        }
        for extent in log.in_memory_from(from) {
            if !give(extent, self.writer.extent_bytes(extent)) {
                break;
            }
        }
        None
    }

    /// Returns the header of one entry if it is in memory. Fetches nothing.
    pub(crate) fn peek(&self, shard: ShardId, index: Index) -> Option<record::RecordHeader> {
        let position = self.shards.position_of(shard);
        if index == Index::ZERO || index > self.shards.logs[position].last.index {
            return None;
        }
        let mut found = None;
        self.visit_extents(position, index, |extent, memory| {
            let (_, range) = extent.part(memory, index.0 - extent.first, 1, usize::MAX);
            found = record::decode_header(&memory[range]).ok().map(|(header, _)| header);
            false
        });
        found
    }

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
            found = self.reader.sweeps().place_before(position, index, extent);
        }
        self.writer.offset_at(found)
    }

    /// Returns whether an entry is in memory. Starts no read.
    pub(crate) fn is_in_memory(&self, shard: ShardId, index: Index) -> bool {
        self.visit_extents(self.shards.position_of(shard), index, |_, _| false).is_none()
    }

    /// Returns the token of the oldest read in flight.
    pub(crate) fn oldest_read(&self) -> Option<u64> {
        self.reader.oldest()
    }

    /// Returns whether a read of this entry from the disk has found damage that is not repaired yet.
    pub(crate) fn is_unreadable(&self, shard: ShardId, index: Index) -> bool {
        self.damaged_read(shard, index).is_some()
    }

    /// Returns for how many ticks of the repairs this entry has been unreadable, if it is.
    pub(crate) fn unreadable_ticks(&self, shard: ShardId, index: Index) -> Option<u32> {
        self.damaged_read(shard, index).map(|read| read.ticks)
    }

    /// Returns the header of an entry whose payload alone is unreadable.
    pub(crate) fn unreadable_header(&self, shard: ShardId, index: Index) -> Option<RecordHeader> {
        self.damaged_read(shard, index)?.header
    }

    fn damaged_read(&self, shard: ShardId, index: Index) -> Option<&DamagedRead> {
        let position = self.shards.position_of(shard);
        self.reader.damaged().get(&self.shards.logs[position], position, index)
    }

    /// Returns each range of unreadable entries that a shard still has.
    pub(crate) fn shard_damage(&self) -> impl Iterator<Item = ShardDamage> + use<'a> {
        self.reader.damaged().by_shard(&self.shards.logs)
    }
}
