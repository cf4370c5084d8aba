//! Metrics of a log.

use crate::io::Disk;
use crate::log::Log;
use crate::log::keeper::usage::LogUsage;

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
    /// Returns whether a segment is damaged.
    pub fn is_damaged(&self) -> bool {
        let has_lost_entries = self.entries().shard_damage().next().is_some();
        // A copy of a data directory has doubts without any damage.
        let has_open_hole = self.repairer.doubts().has_any() && !self.shards.holes.is_empty();
        self.writer.head().is_damaged() || self.repairer.has_damage() || has_open_hole || has_lost_entries
    }

    /// Returns the log's metrics. Visits every chunk of the pool, so it is too slow for every turn.
    pub fn metrics(&self) -> LogMetrics {
        let head = self.writer.head();
        LogMetrics {
            writes: head.writes,
            written_bytes: head.written_bytes,
            rewritten_bytes: self.space().rewritten_bytes(),
            writes_in_flight: self.writer.writes_in_flight(),
            segments: head.segments(),
            usage: self.space().usage(),
            no_space: self.writer.lacks_space(),
            is_damaged: self.is_damaged(),
            chunks: self.writer.pool().chunk_count(),
            chunks_free: self.writer.pool().available(),
        }
    }
}
