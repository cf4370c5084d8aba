//! Counts the bytes of the entries that a log needs, and decides whether rewriting them is due and worth its cost.
//!
//! The *used* part of a log reaches from its oldest needed segment to its head. Everything in it that is no needed
//! entry is *garbage*: released and superseded entries, votes and padding.

use crate::limits::BATCH_BYTES_MAX;
use crate::types::Index;

/// A log rewrites entries only while this part of its limit is garbage. That bounds their share of its writes.
pub(in crate::log) const GARBAGE_DIVISOR: u64 = 16;

/// Number of counts while a segment is written.
const COUNTS_PER_SEGMENT: u64 = 8;

/// The lengths of a log.
#[derive(Clone, Copy, Debug)]
pub(in crate::log) struct LogLengths {
    pub(in crate::log) segment_bytes: u64,
    pub(in crate::log) total_bytes: u64,
    /// Used length at which leaders reject records.
    pub(in crate::log) limit_bytes: u64,
    pub(in crate::log) used_bytes: u64,
    /// Length of all writes since the log was opened.
    pub(in crate::log) written_bytes: u64,
    /// Whether the used part begins before the segment that is being written.
    pub(in crate::log) needs_old_segment: bool,
}

/// The result of the last count.
#[derive(Debug)]
pub(in crate::log) struct NeededBytes {
    bytes: u64,
    /// The needed bytes that only a release frees.
    pub(in crate::log) lasting_bytes: u64,
    /// Number of shards with a state machine.
    pub(in crate::log) machines: usize,
    /// Whether the log serves an engine, whose records need most of it.
    pub(in crate::log) has_engine: bool,
    /// Room for the next states of all state machines. It is always up to date.
    pub(in crate::log) states_bytes: u64,
    /// The part of that room which belongs to [oversized](super::room::is_oversized) machines.
    pub(in crate::log) oversized_bytes: u64,
    /// Room that a long record waits for.
    pub(in crate::log) wanted_bytes: u64,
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
    pub(in crate::log) fn new(log: &LogLengths) -> NeededBytes {
        NeededBytes {
            bytes: log.used_bytes,
            lasting_bytes: 0,
            machines: 0,
            has_engine: false,
            states_bytes: 0,
            oversized_bytes: 0,
            wanted_bytes: 0,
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

    pub(in crate::log) fn is_due(&self, written_bytes: u64) -> bool {
        written_bytes >= self.due_at
    }

    /// Returns whether a count would give another result.
    pub(in crate::log) fn has_changed(&self, log: &LogLengths) -> bool {
        self.is_stale || log.written_bytes != self.counted_at
    }

    /// Returns the needed bytes as of the last count, plus everything that was written since.
    pub(in crate::log) fn at_most(&self, log: &LogLengths) -> u64 {
        self.bytes + (log.written_bytes - self.counted_at).saturating_sub(self.known_bytes)
    }

    /// Takes a new count. It includes `open_bytes` that are not written yet.
    pub(in crate::log) fn set_count(&mut self, bytes: u64, open_bytes: u64, log: &LogLengths) {
        self.new_garbage_bytes += self.at_most(log).saturating_sub(bytes);
        if self.new_garbage_bytes >= log.limit_bytes / GARBAGE_DIVISOR {
            // One pass through the log frees all garbage.
            self.new_garbage_bytes = 0;
            self.budget_bytes = log.total_bytes.max(log.used_bytes);
        }
        self.bytes = bytes;
        self.known_bytes = open_bytes;
        self.is_stale = false;
        self.counted_at = log.written_bytes;
        self.due_at = log.written_bytes + log.segment_bytes / COUNTS_PER_SEGMENT;
    }

    /// Notes rewritten entries and their padding.
    pub(in crate::log) fn spend(&mut self, bytes: u64) {
        self.known_bytes += bytes;
        self.budget_bytes = self.budget_bytes.saturating_sub(bytes);
    }

    /// Returns whether the log is so close to its limit that it must free its oldest segment. The more entries it may
    /// have to rewrite before it gains anything, the earlier it begins.
    pub(in crate::log) fn is_pressing(&self, log: &LogLengths) -> bool {
        let limit_bytes = log.limit_bytes;
        let least_bytes = (log.segment_bytes / 2).max(log.segment_bytes.min(2 * BATCH_BYTES_MAX as u64));
        let lead_bytes = (self.bytes / 4).min(limit_bytes.saturating_sub(self.bytes + self.states_bytes) / 2);
        let lead_bytes = lead_bytes.max(least_bytes) + self.wanted_bytes;
        log.needs_old_segment && log.used_bytes + self.states_bytes + lead_bytes >= limit_bytes
    }

    /// Returns whether rewriting frees enough.
    pub(in crate::log) fn has_garbage(&self, log: &LogLengths) -> bool {
        self.budget_bytes > 0 && log.used_bytes.saturating_sub(self.bytes) >= log.limit_bytes / GARBAGE_DIVISOR
    }
}

/// The bytes that one shard needs.
#[derive(Debug, Default)]
pub(in crate::log) struct ShardNeed {
    /// Length of the entries after `after`. Appends add to it.
    pub(in crate::log) bytes: u64,
    pub(in crate::log) after: Option<Index>,
    /// Length of the entries with which this leader has drawn on a full log's reserve since the shard's last release.
    pub(in crate::log) drawn_bytes: u64,
    /// Whether the log's number of machines includes the shard.
    pub(in crate::log) is_counted: bool,
    /// Room that the log keeps for the next state of the shard's machine.
    pub(in crate::log) state_room_bytes: u64,
    /// That room if the machine is oversized, or else 0.
    pub(in crate::log) oversized_bytes: u64,
}

impl ShardNeed {
    /// Notes that the shard's extents have changed.
    pub(in crate::log) fn invalidate(&mut self) {
        self.after = None;
    }
}
