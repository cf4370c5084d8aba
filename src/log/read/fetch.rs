//! Brings entries into memory, and keeps them there for the turn.

use alloc::vec::Vec;

use crate::io::Disk;
use crate::limits::ENTRY_BYTES_MAX;
use crate::log::format::record;
use crate::log::read::reader::EntryReader;
use crate::log::read::view::EntryView;
use crate::log::shards::memory_extent::MemoryExtent;
use crate::log::shards::{ShardLog, Shards};
use crate::log::write::batch_writer::BatchWriter;
use crate::raft::effects::Span;
use crate::types::{EntryId, Index, ShardId};

/// Counts consecutive entries up to a limit of bytes, extent by extent.
struct GrowingSpan {
    from: Index,
    bytes_max: usize,
    count: u32,
    bytes: usize,
}

impl GrowingSpan {
    #[inline]
    fn new(from: Index, bytes_max: usize) -> GrowingSpan {
        GrowingSpan { from, bytes_max, count: 0, bytes: 0 }
    }

    /// Adds the entries of `extent` that fit, and the first entry in any case. Returns whether more may fit.
    #[inline]
    fn take(&mut self, extent: &MemoryExtent, memory: &[u8]) -> bool {
        let skip = (self.from.0 + u64::from(self.count)) - extent.first;
        let (more, range) = extent.part(memory, skip, u64::from(u32::MAX - self.count), self.bytes_max - self.bytes);
        self.count += more;
        self.bytes += range.len();
        let is_whole = skip + u64::from(more) == u64::from(extent.count);
        if !is_whole && self.count == 0 {
            self.count = 1;
            self.bytes = extent.part(memory, skip, 1, usize::MAX).1.len();
        }
        is_whole
    }
}

/// Starts reads for a caller that needs entries. It changes only the reader.
pub(crate) struct EntryFetcher<'a, D> {
    disk: &'a mut D,
    shards: &'a Shards,
    writer: &'a BatchWriter,
    reader: &'a mut EntryReader,
}

impl<'a, D: Disk> EntryFetcher<'a, D> {
    #[inline]
    pub(in crate::log) fn new(
        disk: &'a mut D,
        shards: &'a Shards,
        writer: &'a BatchWriter,
        reader: &'a mut EntryReader,
    ) -> Self {
        EntryFetcher { disk, shards, writer, reader }
    }

    pub(in crate::log) fn entries(&self) -> EntryView<'_> {
        EntryView::new(self.shards, self.writer, self.reader)
    }

    pub(super) fn shard(&self, shard: ShardId) -> &'a ShardLog {
        &self.shards.logs[self.shards.position_of(shard)]
    }

    /// Returns how many entries from `from` on are in memory, as [`Log::span`](crate::log::Log::span) describes. Starts
    /// to fetch the next entry of their term.
    #[inline]
    pub(in crate::log) fn span(&mut self, position: usize, from: Index, bytes_max: usize) -> Span {
        let log = &self.shards.logs[position];
        let term = log.term_of(from);
        let mut span = GrowingSpan::new(from, bytes_max);
        let missing = self
            .entries()
            .visit_extents(position, from, |extent, memory| extent.term == term.0 && span.take(extent, memory));
        let GrowingSpan { count, bytes, .. } = span;
        // This must come before the next read starts, because a read evicts everything that is not pinned in this turn.
        self.reader.pin(position, EntryId { term, index: from }, Index(from.0 + u64::from(count)));
        if let Some(index) = missing
            && log.term_of(index) == term
        {
            if !self.reader.damaged().contains(log, position, index) {
                self.reader.fetch(self.disk, self.writer, position, log, index);
            } else if count == 0 {
                self.reader.damaged_mut().need(log, position, index);
            }
        }
        if count == 0 { Span::Fetching } else { Span::Ready { count, bytes } }
    }

    /// Starts to fetch an entry that is not in memory.
    pub(in crate::log) fn fetch(&mut self, shard: ShardId, index: Index) {
        if !self.writer.has_failed() {
            self.span(self.shards.position_of(shard), index, ENTRY_BYTES_MAX);
        }
    }

    /// Like [`EntryFetcher::span`], but only for entries that begin before the offset `end`. Starts no read.
    pub(crate) fn span_before(&mut self, shard: ShardId, from: Index, bytes_max: usize, end: u64) -> Span {
        if self.writer.has_failed() {
            return Span::Fetching;
        }
        let position = self.shards.position_of(shard);
        let term = self.shards.logs[position].term_of(from);
        let mut span = GrowingSpan::new(from, bytes_max);
        self.entries().visit_extents(position, from, |extent, memory| {
            extent.term == term.0 && self.writer.offset_at(extent.place) < end && span.take(extent, memory)
        });
        let GrowingSpan { count, bytes, .. } = span;
        self.reader.pin(position, EntryId { term, index: from }, Index(from.0 + u64::from(count)));
        if count == 0 { Span::Fetching } else { Span::Ready { count, bytes } }
    }

    /// Starts to read about `wanted_bytes` of the log for all shards, from an entry on that is not in memory. Returns
    /// whether a read has started. Call it again if the entry is still missing after [`crate::log::LogEvent::Fetched`].
    pub(crate) fn sweep_from(&mut self, shard: ShardId, index: Index, wanted_bytes: usize) -> bool {
        let position = self.shards.position_of(shard);
        let token = self.reader.last_token();
        if !self.writer.has_failed() {
            self.reader.sweep(self.disk, self.writer, position, &self.shards.logs[position], index, wanted_bytes);
        }
        self.reader.last_token() != token
    }

    /// Continues the sweeps with a read of about `wanted_bytes`, unless two such reads after `offset` are in memory or
    /// in flight. The shard's entry at `index` lies at that offset.
    pub(crate) fn sweep_ahead(&mut self, shard: ShardId, index: Index, offset: u64, wanted_bytes: u64) {
        if !self.writer.has_failed() {
            let position = self.shards.position_of(shard);
            let entry = (position, &self.shards.logs[position], index);
            let offsets = offset..offset + 2 * wanted_bytes;
            self.reader.sweep_ahead(self.disk, self.writer, entry, offsets, wanted_bytes as usize);
        }
    }

    /// Reads the shard's last whole record that is not released, or its first part. Blocks, so call it only before the
    /// first append. Returns `None` if there is no such record.
    #[cfg(feature = "node")]
    pub(crate) fn read_last_record(&mut self, shard: ShardId) -> Option<Vec<u8>> {
        let log = self.shard(shard);
        let first = log.retention.released.max(log.before.index).next();
        self.read_last(shard, first, |header, payload| header.begins_record().then(|| payload.to_vec()))
    }

    /// Returns whether a writer has opened the shard. Blocks like [`EntryFetcher::read_last_record`].
    #[cfg(feature = "node")]
    pub(crate) fn read_has_writer(&mut self, shard: ShardId) -> bool {
        use record::WriterState;
        let log = self.shard(shard);
        let first = log.before.index.next();
        let found = self
            .writer
            .head()
            .has_writers()
            .then(|| self.read_last(shard, first, |header, _| WriterState::of_entry(header)));
        found.flatten().unwrap_or(WriterState::of_base(log.base_state())) != WriterState::Plain
    }

    /// Returns the last value that `pick` finds among the whole entries from `first` up to the last data entry.
    /// Blocks like [`EntryFetcher::read_last_record`].
    #[cfg(feature = "node")]
    pub(crate) fn read_last<T>(
        &mut self,
        shard: ShardId,
        first: Index,
        pick: impl Fn(&record::RecordHeader, &[u8]) -> Option<T>,
    ) -> Option<T> {
        let log = self.shard(shard);
        let extents = if first <= log.retention.last_data.min(log.last.index) { log.on_disk_from(first) } else { &[] };
        for extent in extents.iter().rev().skip_while(|extent| extent.first > log.retention.last_data.0) {
            let (begin, bytes) = super::search::read_region(self.disk, extent).ok()?;
            let region = crate::log::shards::disk_extent::ReadRegion { begin, bytes: &bytes };
            let found = region.find(&self.writer.head().identity, shard, &[extent.starting_at(first.0)]);
            let pieces = found.extents.iter().map(|piece| &region.bytes_from(piece.place)[..piece.len_bytes as usize]);
            let entries = pieces.flat_map(record::records).flatten();
            if let Some(last) = entries.filter_map(|entry| pick(&entry.header, entry.payload)).last() {
                return Some(last);
            }
        }
        None
    }
}
