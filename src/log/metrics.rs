//! Metrics of a log.

use crate::io::Disk;
use crate::log::Log;
use crate::log::space::needed::GARBAGE_DIVISOR;
use crate::types::ShardId;

/// Used and allowed length of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogUsage {
    /// Length that counts towards the limit. That is the length of the needed entries and a sixteenth more if the log
    /// can rewrite them. Otherwise it is the distance from the oldest segment that is still needed to the next write.
    /// The room for the next states of state machines counts, too.
    pub used_bytes: u64,
    /// Maximum length of the log.
    pub capacity_bytes: u64,
    /// Used length at which leaders reject submits.
    pub limit_bytes: u64,
    /// The shard that is best released. `None` if only the newest segment is needed.
    pub pinned_by: Option<ShardId>,
}

/// State of a log, and its writes since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogMetrics {
    /// Number of writes started.
    pub writes: u64,
    /// Length of these writes, in whole blocks.
    pub written_bytes: u64,
    /// Length of the entries that were written again, to free old segments.
    pub rewritten_bytes: u64,
    /// Writes in flight: at most [`crate::limits::WRITES_IN_FLIGHT_MAX`], and a few more for votes, which do not wait.
    pub writes_in_flight: usize,
    /// Number of existing segments.
    pub segments: u64,
    /// Used and allowed length.
    pub usage: LogUsage,
    /// Whether the filesystem has no space for the next segment.
    pub no_space: bool,
    /// Whether a segment is damaged.
    pub is_damaged: bool,
    /// Chunks in the lane's pool, of [`crate::limits::CHUNK_BYTES`] each.
    pub chunks: usize,
    /// Chunks that are free.
    pub chunks_free: usize,
}

impl<D: Disk> Log<D> {
    /// Returns how much of the log is used.
    pub fn usage(&self) -> LogUsage {
        let used_bytes = self.used_bytes();
        let blamed = self.shards.logs.get(self.needed.blamed).filter(|_| self.blames_by_need());
        let pinned_by = self.pinned_by().map(|oldest| blamed.map_or(oldest, |log| log.shard));
        LogUsage {
            used_bytes,
            capacity_bytes: self.writer.head().total_bytes(),
            limit_bytes: self.writer.head().limit_bytes(),
            pinned_by,
        }
    }

    /// Returns [`LogUsage::used_bytes`].
    fn used_bytes(&self) -> u64 {
        let held_bytes = self.held_bytes();
        (held_bytes + self.needed.states_bytes).min(self.writer.head().total_bytes().max(held_bytes))
    }

    /// Returns the length that rewrites do not free.
    pub(super) fn held_bytes(&self) -> u64 {
        if !self.can_rewrite() || self.is_filled() {
            return self.writer.head().used_bytes();
        }
        let needed_bytes = self.needed.at_most(&self.writer.head().lengths());
        self.writer.head().used_bytes().min(needed_bytes + needed_bytes / (GARBAGE_DIVISOR - 1))
    }

    /// Returns whether the search for the oldest needed segment has ended. [`Log::usage`] is too high until then.
    pub(crate) fn is_usage_known(&self) -> bool {
        self.pinned_by().is_some() || self.writer.head().needed >= self.writer.head().next.segment
    }

    /// Returns the shard's part of [`LogUsage::used_bytes`]. The shard that is best released answers for all of it.
    pub fn pinned_bytes(&self, shard: ShardId) -> u64 {
        let position = self.shards.position_of(shard);
        if !self.blames_by_need() {
            self.age_bytes(shard)
        } else if position == self.needed.blamed {
            self.used_bytes()
        } else {
            self.shards.logs[position].need.bytes.min(self.used_bytes())
        }
    }

    /// Returns whether releasing the blamed shard frees the log, whichever other shards have older entries. If its own
    /// entries block the rewrite of the oldest segment, the release also ends that.
    fn blames_by_need(&self) -> bool {
        let blamed = self.shards.logs.get(self.needed.blamed);
        let holds_oldest = || blamed.is_some_and(|log| log.oldest_needed_segment() == Some(self.writer.head().needed));
        self.can_rewrite() || self.rewrites.is_allowed && holds_oldest()
    }

    /// Returns the distance in bytes from the oldest segment that this shard needs to the next write.
    fn age_bytes(&self, shard: ShardId) -> u64 {
        let oldest = self.shards.logs[self.shards.position_of(shard)].oldest_needed_segment();
        self.writer.head().bytes_from(oldest.unwrap_or(self.writer.head().next.segment))
    }

    /// Returns the distance from the oldest segment that a shard needs to the next write, in thousandths of the
    /// capacity. Without a shard, measures the whole log. An engine's checkpoints follow it, so no rewrite is due.
    pub(crate) fn age_permille(&self, shard: Option<ShardId>) -> u16 {
        self.permille(match shard {
            Some(shard) => self.age_bytes(shard),
            // No checkpoint frees the entries that wait for a release.
            None if self.pinned_by().is_some_and(|oldest| self.shard(oldest).needs_release()) => {
                let others = self.shards.logs.iter().filter(|log| !log.retention.needs_release());
                others.map(|log| self.age_bytes(log.shard)).max().unwrap_or(0)
            }
            None => self.writer.head().used_bytes(),
        })
    }

    fn permille(&self, bytes: u64) -> u16 {
        (bytes / (self.writer.head().total_bytes() / 1000).max(1)).min(1000) as u16
    }

    /// Returns [`Log::pinned_bytes`] in thousandths of the capacity.
    pub fn pinned_permille(&self, shard: ShardId) -> u16 {
        self.permille(self.pinned_bytes(shard))
    }

    /// Returns whether a segment is damaged.
    pub fn is_damaged(&self) -> bool {
        let has_lost_entries = self.entries().shard_damage().next().is_some();
        self.writer.head().is_damaged() || self.repairs.has_damage() || self.doubts.has_any() || has_lost_entries
    }

    /// Returns the log's metrics. Visits every chunk of the pool, so it is too slow for every turn.
    pub fn metrics(&self) -> LogMetrics {
        let head = self.writer.head();
        LogMetrics {
            writes: head.writes,
            written_bytes: head.written_bytes,
            rewritten_bytes: self.rewrites.total_bytes,
            writes_in_flight: self.writer.writes_in_flight(),
            segments: head.segments(),
            usage: self.usage(),
            no_space: self.writer.lacks_space(),
            is_damaged: self.is_damaged(),
            chunks: self.writer.pool().chunk_count(),
            chunks_free: self.writer.pool().available(),
        }
    }
}

#[cfg(any(feature = "sim", all(test, feature = "node")))]
impl<D: Disk> Log<D> {
    /// Describes the segments and the room that is left, for the report of a failed run of the simulator.
    pub(crate) fn describe_space(&self) -> alloc::string::String {
        let head = self.writer.head();
        alloc::format!(
            "segments {}..{}, needed from {} for shard {:?}, next write at {:?}; room for a record {:?}, a release \
             {:?}, a vote {:?}; rewrites allowed {}, possible {}, active {}, keep {} bytes; damage {:?}",
            head.first,
            head.end,
            head.needed,
            self.pinned_by().map(|shard| shard.0),
            (head.next.segment, head.next.offset),
            self.room_for(0),
            self.writer.room_for_release(),
            self.writer.room_for_vote(),
            self.rewrites.is_allowed,
            self.can_rewrite(),
            self.rewrites.is_active,
            self.rewrites.kept_bytes,
            self.entries()
                .shard_damage()
                .map(|damage| (damage.shard.0, damage.first.0))
                .collect::<alloc::vec::Vec<_>>(),
        )
    }
}
