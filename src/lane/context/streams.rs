//! The lane's view of the node's table of watermarks, which [`crate::lane::streams`] keeps up to date.

use alloc::sync::Arc;
use alloc::vec::Vec;

use super::shard_set::ShardSet;
use crate::io::Disk;
use crate::limits::{CHECKPOINT_FROM_PERMILLE, CHECKPOINT_OVERDUE_PERMILLE};
use crate::log::Log;
use crate::types::{Epoch, Index, KeepRule, ShardId, Stamp, Time};
use crate::watermark::epochs::Registry;
use crate::watermark::table::WatermarkTable;
use crate::watermark::tracker::WatermarkTracker;
use crate::watermark::{REGISTRY_SHARD, StreamBase};

pub(crate) struct LaneStreams {
    pub(crate) table: Arc<WatermarkTable>,
    pub(crate) tracker: WatermarkTracker,
    /// The table's version when it was last read.
    pub(crate) table_version: u64,
    /// Registrations and closed epochs. Maintained by the lane of the registry shard.
    pub(crate) registry: Registry,
    /// The number of registered streams when the table was last read.
    pub(crate) registered: usize,
    /// The number of checkpoints whose entries this lane's log may drop.
    pub(crate) checkpoints: u64,
    /// The largest watermark reported to subscribers.
    pub(crate) watermark: Stamp,
    pub(crate) next_poll: Time,
    /// The open epoch in which positions were last published.
    pub(crate) published_epoch: Epoch,
    /// Whether a stream had ended the open epoch when the table was last read.
    pub(crate) closing: bool,
    /// Shards whose subscribers get the moves of the watermark.
    pub(crate) subscribed: ShardSet,
    /// Shards whose quiet subscribers lack progress, and the time from which they get it.
    pub(crate) unreported: ShardSet,
    pub(crate) next_progress: Time,
    /// The positions of the shards whose last scan the log does not know yet.
    pub(crate) unreleased: Vec<usize>,
    /// Reused by every turn.
    pub(crate) visited: ShardSet,
}

impl LaneStreams {
    pub(crate) fn new(table: Arc<WatermarkTable>, shards: usize) -> LaneStreams {
        LaneStreams {
            tracker: WatermarkTracker::new(&table),
            table,
            table_version: 0,
            registry: Registry::default(),
            registered: 0,
            checkpoints: 0,
            watermark: Stamp::ZERO,
            next_poll: Time(0),
            published_epoch: Epoch(0),
            closing: false,
            subscribed: ShardSet::new(shards),
            unreported: ShardSet::new(shards),
            next_progress: Time(0),
            unreleased: Vec::with_capacity(shards),
            visited: ShardSet::new(shards),
        }
    }

    /// Whether the streams need an update although no shard is active.
    pub(crate) fn is_due(&self, now: Time, due_streams: &ShardSet) -> bool {
        let has_changed = self.table.version() != self.table_version;
        has_changed || self.closing || !due_streams.is_empty() || now >= self.next_poll
    }

    pub(crate) fn next_wake(&self) -> Time {
        self.next_poll
    }

    /// Checks the state of a stream whose log begins after `before`. Returns the last entry that a checkpoint must
    /// cover before this node's log can begin there, or `None` if the state is malformed.
    pub(crate) fn check_base(shard: ShardId, before: Index, state: &[u8]) -> Option<Index> {
        let base = StreamBase::decode(state)?;
        let is_valid = base.scanned >= before && base.registry.is_some() == (shard == REGISTRY_SHARD);
        is_valid.then_some(base.last_used.min(before))
    }

    /// Returns whether this node's disk needs no entry of the shard up to `through`, because a checkpoint covers them.
    /// If not, the node requests one.
    pub(crate) fn covers<D: Disk>(&self, log: &Log<D>, shard: ShardId, through: Index) -> bool {
        if log.shard(shard).rule() != KeepRule::Checkpointed
            || through > Index::ZERO && through <= log.shard(shard).charter().given_up
        {
            return true;
        }
        self.table.require_checkpoint(shard, through);
        self.table.saved(shard) >= through
    }

    /// Requests a newer checkpoint if most of the log is filled with entries that none on this disk covers, or if the
    /// log is damaged. Requests it earlier if no engine saves checkpoints on this node.
    pub(crate) fn report_log_usage<D: Disk>(&self, log: &Log<D>) {
        let from = if self.table.hints.wants_copy() { CHECKPOINT_FROM_PERMILLE } else { CHECKPOINT_OVERDUE_PERMILLE };
        if log.space().age_permille(None) >= from || log.is_damaged() {
            self.table.report_log_filling();
        }
    }
}

/// Returns the last entry that the shard's log has dropped, or an earlier one if only no-ops follow it.
pub(crate) fn last_dropped<D: Disk>(log: &Log<D>, shard: ShardId) -> Index {
    let before = log.first(shard).previous();
    StreamBase::decode(log.shard(shard).base_state()).map_or(before, |base| base.last_used.min(before))
}
