//! Reads of entries: from recent batches, and from regions that were fetched from the disk.

mod boundaries;
pub(super) mod cache;
pub(super) mod search;

use alloc::vec::Vec;

use crate::io::Disk;
use crate::log::Log;
use crate::log::format::record;
use crate::log::shards::memory_extent::MemoryExtent;
use crate::raft::effects::Span;
use crate::types::{EntryId, Index, ShardId, Term};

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

impl<D: Disk> Log<D> {
    /// Returns how many entries from `from` on can be read from memory. The span ends at `bytes_max` or where the term
    /// changes, and is valid until the next [`Log::poll`]. Starts to fetch entries that are only on the disk.
    ///
    /// A first entry that is longer than `bytes_max` is a span by itself.
    ///
    /// A damaged entry is being fetched until it is repaired. [`Log::is_unreadable`] tells the difference.
    ///
    /// # Panics
    /// If the shard has no entry `from`.
    #[inline]
    pub fn span(&mut self, shard: ShardId, from: Index, bytes_max: usize) -> Span {
        if self.writer.has_failed() {
            // Entries that were appended after the failure are not in memory.
            return Span::Fetching;
        }
        let position = self.shards.position_of(shard);
        match self.shards.logs[position].newest_extent(from) {
            Some(&MemoryExtent { count, len_bytes, .. }) if len_bytes as usize <= bytes_max => {
                Span::Ready { count: count.into(), bytes: len_bytes as usize }
            }
            _ => self.search_span(position, from, bytes_max),
        }
    }

    #[inline(never)]
    fn search_span(&mut self, position: usize, from: Index, bytes_max: usize) -> Span {
        let term = self.shards.logs[position].term_of(from);
        let mut span = GrowingSpan::new(from, bytes_max);
        let missing =
            self.visit_extents(position, from, |extent, memory| extent.term == term.0 && span.take(extent, memory));
        let GrowingSpan { count, bytes, .. } = span;
        // This must come before the next read starts, because a read evicts everything that is not pinned in this turn.
        self.read_cache.pin(position, EntryId { term, index: from }, Index(from.0 + u64::from(count)));
        let log = &self.shards.logs[position];
        if let Some(index) = missing
            && log.term_of(index) == term
        {
            if !self.read_cache.damaged.contains(log, position, index) {
                self.fetch(position, index);
            } else if count == 0 {
                self.read_cache.damaged.need(log, position, index);
            }
        }
        if count == 0 { Span::Fetching } else { Span::Ready { count, bytes } }
    }

    /// Returns whether a read of this entry from the disk has found damage that is not repaired yet.
    pub fn is_unreadable(&self, shard: ShardId, index: Index) -> bool {
        let position = self.shards.position_of(shard);
        self.read_cache.damaged.contains(&self.shards.logs[position], position, index)
    }

    /// Appends the bytes of `count` entries from `from` on to `pieces`.
    ///
    /// # Panics
    /// If [`Log::span`] has not reported the entries as ready in this turn.
    pub fn pieces<'a>(&'a self, shard: ShardId, from: Index, count: u32, pieces: &mut Vec<&'a [u8]>) {
        self.each_piece(shard, from, count, |piece| pieces.push(piece));
    }

    /// Calls `give` with the headers of `count` entries from `from` on.
    ///
    /// # Panics
    /// If [`Log::span`] has not reported the entries as ready in this turn.
    pub fn each_header(&self, shard: ShardId, from: Index, count: u32, mut give: impl FnMut(&record::RecordHeader)) {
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
    /// If [`Log::span`] has not reported the entries as ready in this turn.
    pub fn bytes_of(&self, shard: ShardId, from: Index, count: u32) -> usize {
        let mut bytes = 0;
        self.each_piece(shard, from, count, |piece| bytes += piece.len());
        bytes
    }

    /// Returns how many of `count` entries from `from` on fit `bytes_max`, but at least 1.
    ///
    /// # Panics
    /// If [`Log::span`] has not reported the entries as ready in this turn.
    pub fn count_within(&self, shard: ShardId, from: Index, count: u32, bytes_max: usize) -> u32 {
        if self.bytes_of(shard, from, count) <= bytes_max {
            return count;
        }
        let (mut fits, mut too_many) = (1, count);
        while too_many - fits > 1 {
            let middle = fits + (too_many - fits) / 2;
            if self.bytes_of(shard, from, middle) <= bytes_max { fits = middle } else { too_many = middle }
        }
        fits
    }

    fn each_piece<'a>(&'a self, shard: ShardId, from: Index, count: u32, mut give: impl FnMut(&'a [u8])) {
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

    /// Visits the extents from the one that holds `from` on, with their bytes, until `give` returns false. Ends at the
    /// first entry that is not in memory, and returns its index.
    pub(in crate::log) fn visit_extents<'a>(
        &'a self,
        shard: usize,
        from: Index,
        mut give: impl FnMut(&MemoryExtent, &'a [u8]) -> bool,
    ) -> Option<Index> {
        let log = &self.shards.logs[shard];
        let mut next = from.0;
        for disk_extent in log.on_disk_from(from) {
            while next < disk_extent.end() {
                let id = EntryId { term: Term(disk_extent.term), index: Index(next) };
                let Some(extents) = self.read_cache.extents_from(shard, id) else { return Some(Index(next)) };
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

    /// Reads the shard's last whole record that is not released, or its first part. Blocks, so call it only before the
    /// first append. Returns `None` if there is no such record.
    #[cfg(feature = "node")]
    pub(crate) fn read_last_record(&mut self, shard: ShardId) -> Option<Vec<u8>> {
        let log = &self.shards.logs[self.shards.position_of(shard)];
        let first = log.retention.released.max(log.before.index).next();
        self.read_last(shard, first, |header, payload| header.begins_record().then(|| payload.to_vec()))
    }

    /// Returns whether a writer has opened the shard. Blocks like [`Log::read_last_record`].
    #[cfg(feature = "node")]
    pub(crate) fn read_has_writer(&mut self, shard: ShardId) -> bool {
        use record::WriterState;
        let first = self.first(shard);
        let found = self.has_writers().then(|| self.read_last(shard, first, |header, _| WriterState::of_entry(header)));
        found.flatten().unwrap_or(WriterState::of_base(self.shard(shard).base_state())) != WriterState::Plain
    }

    /// Returns the last value that `pick` finds among the whole entries from `first` up to the last data entry.
    /// Blocks like [`Log::read_last_record`].
    #[cfg(feature = "node")]
    pub(crate) fn read_last<T>(
        &mut self,
        shard: ShardId,
        first: Index,
        pick: impl Fn(&record::RecordHeader, &[u8]) -> Option<T>,
    ) -> Option<T> {
        let log = &self.shards.logs[self.shards.position_of(shard)];
        let extents = if first <= log.retention.last_data.min(log.last.index) { log.on_disk_from(first) } else { &[] };
        for extent in extents.iter().rev().skip_while(|extent| extent.first > log.retention.last_data.0) {
            let (begin, bytes) = search::read_region(&mut self.disk, extent).ok()?;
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

    /// Returns the header of one entry if it is in memory. Fetches nothing.
    pub fn peek(&self, shard: ShardId, index: Index) -> Option<record::RecordHeader> {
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
}
