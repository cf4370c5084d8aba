//! Metrics of a log.

use super::Log;
use crate::io::Disk;
use crate::types::ShardId;

/// Used and allowed length of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogUsage {
    /// Distance from the oldest segment that is still needed to the next write.
    pub used_bytes: u64,
    /// Maximum length of the log.
    pub capacity_bytes: u64,
    /// Used length at which leaders reject submits.
    pub limit_bytes: u64,
    /// A shard that needs the oldest of these segments. `None` if that one is still being written.
    pub pinned_by: Option<ShardId>,
}

/// State of a log, and its writes since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogMetrics {
    /// Number of writes started.
    pub writes: u64,
    /// Length of these writes, in whole blocks.
    pub written_bytes: u64,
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
        let capacity_bytes = self.head.total_bytes();
        let limit_bytes = capacity_bytes - self.head.followers_bytes(capacity_bytes);
        LogUsage { used_bytes: self.head.used_bytes(), capacity_bytes, limit_bytes, pinned_by: self.pinned_by() }
    }

    /// Returns whether the search for the oldest needed segment has ended. [`Log::usage`] is too high until then.
    pub(crate) fn is_usage_known(&self) -> bool {
        self.pinned_by().is_some() || self.head.needed >= self.head.next.segment
    }

    /// Returns the distance in bytes from the oldest segment that this shard needs to the next write. The maximum over
    /// all shards is [`LogUsage::used_bytes`].
    pub fn pinned_bytes(&self, shard: ShardId) -> u64 {
        let oldest = self.shards.logs[self.shards.position_of(shard)].oldest_needed_segment();
        self.head.bytes_from(oldest.unwrap_or(self.head.next.segment))
    }

    /// Returns [`Log::pinned_bytes`] in thousandths of the capacity.
    pub fn pinned_permille(&self, shard: ShardId) -> u16 {
        (self.pinned_bytes(shard) / (self.head.total_bytes() / 1000).max(1)).min(1000) as u16
    }

    /// Returns whether a segment is damaged.
    pub fn is_damaged(&self) -> bool {
        self.head.is_damaged() || self.repairs.has_damage()
    }

    /// Returns whether the filesystem has no space for the next segment.
    pub(crate) fn lacks_space(&self) -> bool {
        self.head.no_space.is_some()
    }

    /// Returns the log's metrics. Visits every chunk of the pool, so it is too slow for every turn.
    pub fn metrics(&self) -> LogMetrics {
        let head = &self.head;
        LogMetrics {
            writes: head.writes,
            written_bytes: head.written_bytes,
            writes_in_flight: self.in_flight.len(),
            segments: head.segments(),
            usage: self.usage(),
            no_space: self.lacks_space(),
            is_damaged: self.is_damaged(),
            chunks: self.pool.chunk_count(),
            chunks_free: self.pool.available(),
        }
    }
}
