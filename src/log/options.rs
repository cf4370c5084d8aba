//! The options of a log.

use alloc::vec::Vec;

use crate::log::identity::LogIdentity;
use crate::log::space::retention::Reclaim;
use crate::types::{ClusterId, LaneId, NodeId, ShardId};

/// Options for [`Log::open`](super::Log::open).
#[derive(Clone, Debug)]
pub struct LogOptions {
    /// Cluster that owns the log. Checked against every batch.
    pub cluster: ClusterId,
    /// Node that owns the log. Checked against every batch.
    pub node: NodeId,
    /// Lane that owns the log. Checked against every batch.
    pub lane: LaneId,
    /// Shards of the lane, ascending.
    pub shards: Vec<ShardId>,
    /// Maximum number of segments. When all of them hold entries that are needed, the log is full.
    pub segments_max: u64,
    /// Whether to create all segments at once, in the background. Otherwise only one is ready before it is needed.
    pub preallocate: bool,
    /// Which entries the log may drop when it is full. In a lane, the charters of the shards decide that.
    pub reclaim: Reclaim,
    /// Maximum length of what the lane keeps with all bases together.
    pub base_state_bytes: usize,
    /// Random number that identifies the log once it overwrites segments. A log that has one already keeps it. Clients
    /// must not learn it.
    pub log_id: u32,
}

impl LogOptions {
    pub(super) fn identity(&self) -> LogIdentity {
        LogIdentity { cluster: self.cluster.0, node: self.node.0, lane: self.lane.0, log_id: None }
    }
}
