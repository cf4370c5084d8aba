//! The verdicts of a node's lanes, as `/health/ready` and `/metrics` show them.

use std::fmt::{Display, Write as _};

use crate::health::{Occurrence, Problem, Verdict};
use crate::types::NodeId;
use crate::wire::engine::{EngineDetails, EngineState};

/// The verdict of one lane on its shards, from its own observations.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LaneVerdict {
    /// The node that the lane belongs to.
    pub(crate) node: NodeId,
    pub(crate) verdict: Verdict,
    /// The state of the engine beside this node, in the lane of shard 0 of a cluster with a takeover.
    pub(crate) engine: Option<EngineState>,
    /// Whether the node leads shard 0, and its engine accepts transactions.
    pub(crate) is_serving: bool,
    pub(crate) details: EngineDetails,
}

impl LaneVerdict {
    /// Returns a line for each problem that keeps this node from serving.
    pub(super) fn failures(&self, lane: usize) -> String {
        let failures = self.verdict.problems().filter(|(problem, occurrence)| occurrence.disables(*problem, self.node));
        let lines = failures.flat_map(|(problem, occurrence)| match problem {
            Problem::NoLeader | Problem::NoLeaderReached => {
                vec![format!("{} shards without a leader", occurrence.shards)]
            }
            Problem::DiskStalled => vec!["its disk has finished no write for an election timeout".to_owned()],
            _ => problem.describe(occurrence),
        });
        lines.map(|line| format!("lane {lane}: {line}\n")).collect()
    }

    /// Returns a line for each problem. `log_usage` replaces the general text for a log that fills.
    pub(super) fn warnings(&self, lane: usize, log_usage: Option<&str>) -> String {
        let lines = self.verdict.problems().flat_map(|(problem, occurrence)| match (problem, log_usage) {
            (Problem::LogFilling, Some(usage)) => vec![usage.to_owned()],
            _ => problem.describe(occurrence),
        });
        lines.map(|line| format!("warning: lane {lane}: {line}\n")).collect()
    }
}

/// Renders the metrics of a node's health, from the verdicts of lanes 0, 1 and so on.
pub(super) fn render(lanes: &[LaneVerdict], is_ready: bool) -> String {
    let is_well = is_ready && lanes.iter().all(|lane| lane.verdict.is_well());
    let mut spare = Vec::new();
    let mut problems = Vec::new();
    for (lane, LaneVerdict { verdict, .. }) in lanes.iter().enumerate() {
        spare.extend(verdict.spare_voters().map(|voters| (format!("{{lane=\"{lane}\"}}"), voters)));
        for (problem, occurrence) in verdict.problems() {
            problems.extend(problem_samples(lane, problem, occurrence));
        }
    }
    let mut engine = Vec::new();
    if let Some(own) = lanes.iter().find_map(|lane| lane.engine) {
        engine
            .extend(EngineState::ALL.map(|state| (format!("{{state=\"{}\"}}", state.name()), u8::from(state == own))));
    }
    let plain = |is_true: bool| [(String::new(), u8::from(is_true))];
    [
        gauge("ready", "1 if /health/ready answers 200: this node serves, and knows of no outage.", &plain(is_ready)),
        gauge(
            "well",
            "1 if this node knows of no problem. The cluster is well if all nodes report 1.",
            &plain(is_well),
        ),
        gauge("spare_voters", "Voters that may still fail in the shards that this node leads.", &spare),
        gauge("problem", "Shards of the lane with this problem. Absent while there are none.", &problems),
        gauge("engine", "1 for the state of the engine beside this node. Absent without a takeover.", &engine),
    ]
    .concat()
}

/// Returns the labels and the value for each node with a problem, or for the shards that have it.
fn problem_samples(lane: usize, problem: Problem, occurrence: Occurrence) -> Vec<(String, u32)> {
    let labels = format!("lane=\"{lane}\",problem=\"{}\",effect=\"{}\"", problem.name(), problem.effect().name());
    if occurrence.nodes.is_empty() {
        return vec![(format!("{{{labels}}}"), occurrence.shards)];
    }
    occurrence.nodes.iter().map(|node| (format!("{{{labels},member=\"{node}\"}}"), occurrence.shards)).collect()
}

fn gauge(name: &str, help: &str, samples: &[(String, impl Display)]) -> String {
    let mut text = String::new();
    if !samples.is_empty() {
        let _ = writeln!(text, "# HELP plimsoll_health_{name} {help}\n# TYPE plimsoll_health_{name} gauge");
    }
    for (labels, value) in samples {
        let _ = writeln!(text, "plimsoll_health_{name}{labels} {value}");
    }
    text
}
