//! The figures of the engines in an overview.

use core::cmp::Reverse;
use core::time::Duration;

use super::Overview;
use crate::health::Problem;
use crate::types::{NodeId, NodeSet, ShardId, Stamp};
use crate::wire::client::Symptom;
use crate::wire::engine::{EngineDetails, EngineState, ReportedTime};

/// The figures of the engine beside a node. A figure is `None` if it does not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EngineActivity {
    /// The node.
    pub node: NodeId,
    /// The state of its engine.
    pub state: EngineState,
    /// Whether the engine's tables differ from the tables of a majority.
    pub has_diverged: bool,
    /// Whether the engine's tables differ from other tables, and no majority says which are right.
    pub is_disputed: bool,
    /// Whether the node has refused the engine, because its library is older than the cluster's level.
    pub is_refused: bool,
    /// The address that the engine advertises.
    pub address: Option<String>,
    /// The transactions that the engine has applied in the last second.
    pub transactions_per_s: Option<u64>,
    /// The 50th, 99th and 99.9th percentile of the time from submit to safe, over the last five to ten seconds.
    pub safe: [Option<Duration>; 3],
    /// For how long the oldest record that the engine lacks has been safe.
    pub lag: Option<Duration>,
    /// The time since the node has saved or fetched its newest checkpoint.
    pub checkpoint_age: Option<Duration>,
    /// Whether any engine has loaded a checkpoint, and found the digest with which it was saved.
    pub are_checkpoints_checked: bool,
    /// The duration of the last checkpoint that the engine's process has saved.
    pub checkpoint_duration: Option<Duration>,
    /// The time since the engine's digest was last compared with another digest.
    pub compared_ago: Option<Duration>,
}

impl EngineActivity {
    /// Returns the name of the state, `diverged` or `refused`.
    pub fn state_name(&self) -> &'static str {
        match self.state {
            EngineState::Behind if self.has_diverged => "diverged",
            EngineState::Absent if self.is_refused => "refused",
            state => state.name(),
        }
    }
}

/// The transactions at which all engines fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ApplyFailure {
    /// The stamp at which `apply` fails, or the first stamp of the batch at which `apply_batch` fails.
    pub first: Stamp,
    /// The last stamp of the failed batch. It equals `first` for a single transaction.
    pub last: Stamp,
    /// The nodes whose engine has ended at these transactions.
    pub nodes: NodeSet,
}

impl ApplyFailure {
    pub(super) fn describe(self) -> String {
        let ApplyFailure { first, last, nodes } = self;
        let place = if first == last {
            format!("at stamp {first}")
        } else {
            format!("in the batch of stamps {first} to {last}")
        };
        let plural = if nodes.len() > 1 { "s" } else { "" };
        format!(
            "the cluster has no leading engine: the engines fail {place} (node{plural} {nodes}). See their logs, and \
             `plimsoll read --transactions --from-stamp {first}`. Mend the engine, or return to the moment before the \
             wrong transaction with `plimsoll restore --through`; docs/restore-a-moment.md has the steps"
        )
    }
}

impl Overview {
    /// Returns the transactions at which all engines fail. `None` if an engine leads, has got past them, or runs and
    /// has not tried them yet.
    pub fn apply_failure(&self) -> Option<ApplyFailure> {
        self.verdict.problems().find(|(problem, _)| *problem == Problem::NoEngine)?;
        let ends = self.details.values().map(|details| details.unfinished);
        let failed = ends.filter(|end| end.has_failed()).max_by_key(|end| (end.first(), Reverse(end.last())))?;
        let mut nodes = NodeSet::default();
        for (node, state) in self.engines() {
            let end = self.details.get(&node).map(|details| details.unfinished).unwrap_or_default();
            if end.overlaps(&failed) {
                nodes.insert(node);
            } else if state != EngineState::Absent || end.first() > failed.last() {
                return None;
            }
        }
        Some(ApplyFailure { first: failed.first(), last: failed.last(), nodes })
    }

    /// Returns the figures of each engine in [`Overview::engines`], ascending by node.
    pub fn engine_activities(&self) -> Vec<EngineActivity> {
        self.engines().into_iter().map(|(node, state)| self.engine_activity(node, state)).collect()
    }

    fn engine_activity(&self, node: NodeId, state: EngineState) -> EngineActivity {
        let EngineDetails { checkpoint_age, address, figures, .. } =
            self.details.get(&node).copied().unwrap_or_default();
        let report = self.reports.get(&(node, ShardId(0))).copied().unwrap_or_default();
        EngineActivity {
            node,
            state,
            has_diverged: report.diverged.contains(node),
            is_disputed: report.has(Symptom::TablesDiffer),
            is_refused: report.has(Symptom::EngineRefused),
            address: address.text(),
            transactions_per_s: figures.lag.get().map(|_| figures.transactions_per_s),
            safe: figures.safe.map(ReportedTime::get),
            lag: figures.lag.get(),
            checkpoint_age: checkpoint_age.get(),
            are_checkpoints_checked: report.has(Symptom::HasProof),
            checkpoint_duration: figures.save_took.get(),
            compared_ago: figures.compared_ago.get(),
        }
    }
}
