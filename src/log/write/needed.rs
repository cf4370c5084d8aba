//! Counts the bytes of the entries that a log needs, and decides whether rewriting them is due and worth its cost.
//!
//! The *used* part of a log reaches from its oldest needed segment to its head. Everything in it that is no needed
//! entry is *garbage*: released and superseded entries, votes and padding.

use crate::io::Disk;
use crate::limits::BATCH_BYTES_MAX;
use crate::log::Log;
use crate::log::shards::ShardLog;
use crate::log::write::head::WriteHead;
use crate::types::Index;

/// A log rewrites entries only while this part of its limit is garbage. That bounds their share of its writes.
pub(in crate::log) const GARBAGE_DIVISOR: u64 = 16;

/// Number of counts while a segment is written.
const COUNTS_PER_SEGMENT: u64 = 8;

/// The bytes that one shard needs.
#[derive(Debug, Default)]
pub(in crate::log) struct ShardNeed {
    /// Length of the entries after `after`. Appends add to it.
    pub(in crate::log) bytes: u64,
    after: Option<Index>,
}

impl ShardNeed {
    /// Notes that the shard's extents have changed.
    pub(in crate::log) fn invalidate(&mut self) {
        self.after = None;
    }
}

impl ShardLog {
    /// Returns the length of the entries that may not be dropped. Visits their extents only if they have changed.
    fn count_needed(&mut self) -> u64 {
        let after = self.droppable;
        if self.need.after != Some(after) {
            let in_memory = self.memory_extents.iter().rev().take_while(|extent| extent.end() > after.next().0);
            let on_disk = self.disk_extents.iter().rev().take_while(|extent| extent.last().index > after);
            let lengths = on_disk.map(|extent| extent.starting_at(after.next().0).entry_bytes);
            let bytes = lengths.chain(in_memory.map(|extent| extent.len_bytes)).map(u64::from).sum();
            self.need = ShardNeed { bytes, after: Some(after) };
        }
        self.need.bytes
    }
}

/// The result of the last count.
#[derive(Debug)]
pub(in crate::log) struct NeededBytes {
    bytes: u64,
    /// Position of the shard that operators should release: the shard with the oldest needed entry, unless that needs
    /// little. Then it is the shard that needs most.
    pub(in crate::log) blamed: usize,
    /// Whether the count may have changed by something other than an append.
    pub(in crate::log) is_stale: bool,
    /// Written bytes at the count, and the written bytes at which the next count is due.
    counted_at: u64,
    due_at: u64,
    /// Bytes written since the count that add no needed entry to it.
    known_bytes: u64,
    /// Garbage that has arisen since the budget was last renewed.
    new_garbage_bytes: u64,
    /// Bytes that may be rewritten. It ends a rewrite that gains nothing, such as a rewrite of long entries which leave
    /// the end of every segment unused.
    budget_bytes: u64,
}

impl NeededBytes {
    pub(in crate::log) fn new(head: &WriteHead) -> NeededBytes {
        NeededBytes {
            bytes: head.used_bytes(),
            blamed: 0,
            is_stale: true,
            counted_at: 0,
            due_at: 0,
            known_bytes: 0,
            new_garbage_bytes: 0,
            budget_bytes: 0,
        }
    }

    pub(in crate::log) fn count_soon(&mut self) {
        self.due_at = 0;
    }

    pub(in crate::log) fn is_due(&self, head: &WriteHead) -> bool {
        head.written_bytes >= self.due_at
    }

    /// Returns whether a count would give another result.
    pub(in crate::log) fn has_changed(&self, head: &WriteHead) -> bool {
        self.is_stale || head.written_bytes != self.counted_at
    }

    /// Returns the needed bytes as of the last count, plus everything that was written since.
    pub(in crate::log) fn at_most(&self, head: &WriteHead) -> u64 {
        self.bytes + (head.written_bytes - self.counted_at).saturating_sub(self.known_bytes)
    }

    /// Notes rewritten entries and their padding.
    pub(in crate::log) fn spend(&mut self, bytes: u64) {
        self.known_bytes += bytes;
        self.budget_bytes = self.budget_bytes.saturating_sub(bytes);
    }

    /// Returns whether the log is so close to its limit that it must free its oldest segment. The more entries it may
    /// have to rewrite before it gains anything, the earlier it begins.
    pub(in crate::log) fn is_pressing(&self, head: &WriteHead) -> bool {
        let limit_bytes = head.limit_bytes();
        let least_bytes = (head.segment_bytes / 2).max(head.segment_bytes.min(2 * BATCH_BYTES_MAX as u64));
        let lead_bytes = (self.bytes / 4).min(limit_bytes.saturating_sub(self.bytes) / 2);
        head.needed < head.next.segment && head.used_bytes() + lead_bytes.max(least_bytes) >= limit_bytes
    }

    /// Returns whether rewriting frees enough.
    pub(in crate::log) fn has_garbage(&self, head: &WriteHead) -> bool {
        self.budget_bytes > 0 && head.used_bytes().saturating_sub(self.bytes) >= head.limit_bytes() / GARBAGE_DIVISOR
    }
}

impl<D: Disk> Log<D> {
    /// Counts the needed bytes. Visits every shard.
    pub(in crate::log) fn count_needed(&mut self) {
        let oldest = self.pinned_by().map(|shard| self.shards.position_of(shard));
        let (head, needed) = (&self.head, &mut self.needed);
        let mut bytes = 0;
        let mut most_bytes = 0;
        for (position, log) in self.shards.logs.iter_mut().enumerate() {
            let shard_bytes = log.count_needed();
            bytes += shard_bytes;
            if shard_bytes > most_bytes {
                (most_bytes, needed.blamed) = (shard_bytes, position);
            }
        }
        if let Some(oldest) = oldest.filter(|oldest| self.shards.logs[*oldest].need.bytes > bytes / 8) {
            needed.blamed = oldest;
        }
        needed.new_garbage_bytes += needed.at_most(head).saturating_sub(bytes);
        if needed.new_garbage_bytes >= head.limit_bytes() / GARBAGE_DIVISOR {
            // One pass through the log frees all garbage.
            (needed.new_garbage_bytes, needed.budget_bytes) = (0, head.total_bytes().max(head.used_bytes()));
        }
        // Entries that are not written yet would count twice.
        let open_bytes = self.open_batch.as_ref().map_or(0, |open| open.len_bytes as u64);
        (needed.bytes, needed.known_bytes, needed.is_stale) = (bytes, open_bytes, false);
        needed.counted_at = head.written_bytes;
        needed.due_at = head.written_bytes + head.segment_bytes / COUNTS_PER_SEGMENT;
    }
}
