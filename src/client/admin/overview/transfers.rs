//! The catch-ups and the fetches of checkpoints that run in a cluster.

use core::fmt;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::Overview;
use crate::types::NodeId;
use crate::types::progress::TransferProgress;

/// The content of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum TransferKind {
    /// A peer's checkpoint.
    Checkpoint,
    /// The entries that its log lacks.
    Entries,
}

/// A transfer to one node, over all its lanes and peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeTransfer {
    /// The node that receives it.
    pub node: NodeId,
    /// The content.
    pub kind: TransferKind,
    /// The rate of the last seconds.
    pub bytes_per_s: u64,
    /// The time that it still needs at that rate. `None` while the rest does not shrink.
    pub left: Option<Duration>,
}

impl TransferKind {
    /// Returns the name in JSON: `checkpoint` or `entries`.
    pub fn name(self) -> &'static str {
        match self {
            TransferKind::Checkpoint => "checkpoint",
            TransferKind::Entries => "entries",
        }
    }
}

impl Overview {
    /// Returns the transfers that have run for a moment, by node. Nodes of release 0.1.3 report none.
    pub fn transfers(&self) -> Vec<NodeTransfer> {
        let mut sums: BTreeMap<(NodeId, TransferKind), (u64, u32)> = BTreeMap::new();
        let mut add = |key, progress: TransferProgress| {
            let (bytes_per_s, left_ms) = sums.entry(key).or_default();
            *bytes_per_s += u64::from(progress.kib_per_s) << 10;
            *left_ms = progress.left_ms.max(*left_ms);
        };
        for node in self.nodes.iter().filter(|node| !node.lanes.is_empty()) {
            // The reports on all shards of a lane have the same transfers.
            let mut lanes = BTreeSet::new();
            let shards = node.shards.iter().map(|(shard, _)| *shard);
            let firsts = shards.filter(|shard| lanes.insert(shard.lane(node.lanes.len() as u16)));
            for (at, report) in firsts.filter_map(|shard| self.reports.get(&(node.node, shard))).enumerate() {
                if at == 0 && report.fetch.kib_per_s > 0 {
                    add((node.node, TransferKind::Checkpoint), report.fetch);
                }
                for (peer, progress) in report.catching_up.iter().zip(report.catch_ups) {
                    add((peer, TransferKind::Entries), progress);
                }
            }
        }
        let transfer = |((node, kind), (bytes_per_s, left_ms))| {
            let left = (left_ms < u32::MAX).then(|| Duration::from_millis(u64::from(left_ms)));
            NodeTransfer { node, kind, bytes_per_s, left }
        };
        sums.into_iter().map(transfer).collect()
    }
}

impl fmt::Display for NodeTransfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let action = match self.kind {
            TransferKind::Checkpoint => "fetches a checkpoint",
            TransferKind::Entries => "catches up",
        };
        write!(f, "node {} {action} at {:.1} MiB/s, and ", self.node, self.bytes_per_s as f64 / f64::from(1 << 20))?;
        match self.left.map(|left| left.as_secs() + 1) {
            None => write!(f, "is not gaining"),
            Some(seconds @ ..120) => write!(f, "needs about {seconds} s more"),
            Some(seconds) => write!(f, "needs about {} min more", seconds.div_ceil(60)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ClientError;
    use crate::client::overview::{LaneLatencies, NodeOverview};
    use crate::types::ShardId;
    use crate::wire::client::HealthReport;

    #[test]
    fn each_lane_and_each_fetch_counts_once() {
        let mut overview = Overview::without_answers(0..4);
        let shards = || (0..4).map(ShardId);
        for shard in shards() {
            let progress = |left_ms| TransferProgress { kib_per_s: 10 << 10, left_ms };
            let mut report = HealthReport { fetch: progress(600_000), ..HealthReport::default() };
            report.catching_up = [NodeId(2), NodeId(3)].into_iter().collect();
            report.catch_ups[..2].copy_from_slice(&[progress(1500 + 1000 * (shard.0 % 2)), progress(u32::MAX)]);
            overview.reports.insert((NodeId(1), shard), report);
        }
        overview.nodes.push(NodeOverview {
            node: NodeId(1),
            shards: shards().map(|shard| (shard, Err(ClientError::NoSuchShard { shard, shards: 4 }))).collect(),
            lanes: vec![LaneLatencies::new(); 2],
            certificate_expires: false,
        });
        let lines: Vec<String> = overview.transfers().iter().map(ToString::to_string).collect();
        assert_eq!(
            lines,
            [
                "node 1 fetches a checkpoint at 10.0 MiB/s, and needs about 11 min more",
                "node 2 catches up at 20.0 MiB/s, and needs about 3 s more",
                "node 3 catches up at 20.0 MiB/s, and is not gaining",
            ]
        );
    }
}
