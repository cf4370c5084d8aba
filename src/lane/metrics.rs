//! Statistics of a lane, read between two turns.

use super::Platform;
pub use super::context::rejections::RejectedSubmits;
pub use super::context::turn_stats::{SLOW_TURN_NS, TurnStats};
use super::events::Impairment;
use super::turn::Lane;
use crate::types::{Histogram, Index};
use crate::wire::client::{HealthReport, RecordStage, ShardStatus};
use crate::wire::engine::EngineDetails;

/// Statistics of a shard.
#[derive(Clone, Copy, Debug)]
pub struct ShardMetrics {
    /// The status that clients can query.
    pub status: ShardStatus,
    /// The commit index that submits and reads have seen.
    pub applied: Index,
    /// The index of the log's first entry.
    pub first: Index,
    /// See `SpaceView::pinned_bytes`.
    pub pinned_bytes: u64,
    /// Submits without an outcome.
    pub pending_submits: usize,
    /// See [`crate::raft::Raft::contradictions`].
    pub contradictions: u64,
}

impl<P: Platform> Lane<P> {
    /// Statistics of the lane's shards, ascending by id.
    pub fn shard_metrics(&self) -> impl Iterator<Item = ShardMetrics> + '_ {
        self.shards.iter().map(|shard| ShardMetrics {
            status: shard.public_status(&self.context),
            applied: shard.pending.applied(),
            first: self.context.log.first(shard.id),
            pinned_bytes: self.context.log.space().pinned_bytes(shard.id),
            pending_submits: shard.pending_submits(),
            contradictions: shard.raft.contradictions(),
        })
    }

    /// The reason why this lane cannot serve as leader, or `None` if it can.
    pub fn impairment(&self) -> Option<Impairment> {
        self.health.impairment()
    }

    /// The submits that this lane did not accept.
    pub fn rejected_submits(&self) -> &RejectedSubmits {
        &self.context.clients.rejected_submits
    }

    /// The latencies of each stage of a record's way.
    pub fn latencies(&self) -> impl Iterator<Item = (RecordStage, &Histogram)> {
        self.context.latencies.stages()
    }

    /// Statistics of the lane's log.
    pub fn log_metrics(&self) -> crate::log::LogMetrics {
        self.context.log.metrics()
    }

    /// Returns the status of each shard, and what this node observes about its health. Allocates nothing.
    pub(crate) fn health_reports(&self) -> impl Iterator<Item = (ShardStatus, HealthReport)> + '_ {
        let cx = &self.context;
        self.shards.iter().map(|shard| (shard.public_status(cx), shard.health_report(cx)))
    }

    /// Returns the figures of the engine beside the node, if this is the lane of shard 0.
    pub(crate) fn engine_details(&self) -> EngineDetails {
        self.context.engine_details()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Time;

    #[test]
    fn only_turns_with_work_are_timed() {
        let mut pace = TurnStats::default();
        // The start of each turn in microseconds, and whether it finds work.
        for (at_us, found) in [(10, false), (9_000, true), (9_400, true), (10_500, false), (90_000, true)] {
            pace.begin_turn(Time(at_us * 1000));
            pace.end_turn(found);
        }
        assert_eq!((pace.turns, pace.slow, pace.longest_ns), (5, 1, 1_100_000));
        // No time passes if the clock stands still or goes back.
        pace.begin_turn(Time(0));
        assert_eq!((pace.turns, pace.slow, pace.longest_ns), (6, 1, 1_100_000));
    }
}
