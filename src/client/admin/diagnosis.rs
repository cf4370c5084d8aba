//! [`Diagnosis`]: where the time of commits goes.
//!
//! A commit waits for the slowest node of the fastest majority. That node's time consists of waiting for its lane, its
//! disk, and the network. The leader adds the wait for its own lane, and for room in its log. The largest part is the
//! cause.

use core::fmt;
use core::time::Duration;

use super::overview::{LaneLatencies, Overview};
use crate::types::{Histogram, NodeId, ShardId};
use crate::wire::client::RecordStage;

/// Commits that a diagnosis needs.
const COMMITS_MIN: u64 = 20;

/// The part of a commit's way that takes longest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The node's disk.
    Disk(NodeId),
    /// The node's lane: other threads had its core, or it had too much to do.
    Core(NodeId),
    /// The network between the leader and this follower.
    Network(NodeId),
    /// The queue before the leader's log, which had no memory or no segment for more records.
    Queue(NodeId),
}

/// The commits of the slowest lane during an interval, and the cause of their latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub struct Diagnosis {
    pub lane: usize,
    pub leader: NodeId,
    /// Half of the commits took at most this long.
    pub p50: Duration,
    /// 99 % of the commits took at most this long.
    pub p99: Duration,
    pub cause: Cause,
    /// Time that the cause takes of a slow commit.
    pub cause_takes: Duration,
}

impl Diagnosis {
    /// Compares two overviews of a cluster. Returns `None` if too few records committed between them.
    pub fn between(before: &Overview, after: &Overview) -> Option<Diagnosis> {
        let elapsed = after.taken_at.duration_since(before.taken_at);
        let lanes = after.nodes.iter().map(|node| node.lanes.len()).max()?;
        let slowest = (0..lanes).filter_map(|lane| {
            let stages = after.nodes.iter().filter_map(|node| {
                let earlier = before.nodes.iter().find(|earlier| earlier.node == node.node)?.lanes.get(lane)?;
                let since = |(stage, latencies): (&RecordStage, &Histogram)| {
                    (*stage, latencies.since(earlier.get(stage).unwrap_or(&Histogram::default())))
                };
                Some((node.node, node.lanes.get(lane)?.iter().map(since).collect::<LaneLatencies>()))
            });
            let voters = after.voters.get(&ShardId(lane as u32))?;
            let nodes: Vec<_> = stages.filter(|(node, _)| voters.contains(*node)).collect();
            diagnose(lane, &nodes, voters.majority(), elapsed)
        });
        slowest.max_by_key(|diagnosis| diagnosis.p99)
    }
}

/// Diagnoses a lane, given its latencies on each voter during `elapsed`.
fn diagnose(lane: usize, voters: &[(NodeId, LaneLatencies)], majority: usize, elapsed: Duration) -> Option<Diagnosis> {
    let of = |node: NodeId, stage: RecordStage| {
        voters.iter().find(|(id, _)| *id == node).and_then(|(_, all)| all.get(&stage))
    };
    let p99 = |node: NodeId, stage: RecordStage| of(node, stage).and_then(|found| found.quantile(0.99));
    // One commit is timed at a time, so slow commits give few samples.
    let fills_time = |node| p99(node, RecordStage::Commit).is_some_and(|time| time * COMMITS_MIN as u32 >= elapsed);
    let has_led = |node: &NodeId| {
        fills_time(*node) || of(*node, RecordStage::Commit).is_some_and(|commits| commits.count() >= COMMITS_MIN)
    };
    let leaders = voters.iter().map(|(node, _)| *node).filter(has_led);
    let leader = leaders.max_by_key(|node| p99(*node, RecordStage::Commit))?;
    let mut confirmed: Vec<(Duration, NodeId)> = Vec::new();
    for &(node, _) in voters {
        let stage = if node == leader { RecordStage::Disk } else { RecordStage::Follower(node) };
        confirmed.extend(p99(leader, stage).map(|time| (time, node)));
    }
    confirmed.sort_unstable();
    let &(whole, slowest) = confirmed.get(majority - 1)?;
    let core_of = |node| of(node, RecordStage::Turn).map_or(Duration::ZERO, |turns| turns.met_by(0.01, elapsed));
    let (core, leader_core) = (core_of(slowest), core_of(leader));
    let disk = p99(slowest, RecordStage::Disk).unwrap_or_default();
    let queue = p99(leader, RecordStage::Queue).unwrap_or_default();
    let parts = [
        (leader_core, Cause::Core(leader)),
        (core, Cause::Core(slowest)),
        (disk.saturating_sub(core), Cause::Disk(slowest)),
        // A leader that runs late reads the answers of its followers late.
        (whole.saturating_sub(disk.max(core) + leader_core), Cause::Network(slowest)),
        (queue.saturating_sub(leader_core), Cause::Queue(leader)),
    ];
    let (cause_takes, cause) = parts.into_iter().max_by_key(|(takes, _)| *takes)?;
    let commits = of(leader, RecordStage::Commit)?;
    Some(Diagnosis { lane, leader, p50: commits.quantile(0.5)?, p99: commits.quantile(0.99)?, cause, cause_takes })
}

/// Three lines: how long commits take, the cause, and the next step.
impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Diagnosis { lane, leader, p50, p99, cause, cause_takes } = self;
        writeln!(
            f,
            "half of the commits take up to {p50:.1?}, and 1 % longer than {p99:.1?} (lane {lane}, led by node {leader})"
        )?;
        match cause {
            Cause::Disk(node) => write!(
                f,
                "slow commits wait for: the disk of node {node}, up to {cause_takes:.1?}\n\
                 next: find what else uses that disk, or give the log a faster one"
            ),
            Cause::Core(node) => write!(
                f,
                "slow commits wait for: the core of node {node}, up to {cause_takes:.1?}\n\
                 next: find what else runs there, and give the lanes cores of their own with cpu.cores"
            ),
            Cause::Queue(node) => write!(
                f,
                "slow commits wait for: room in the log of node {node}, up to {cause_takes:.1?}\n\
                 next: submit less at once, or give the log a faster disk"
            ),
            Cause::Network(node) => write!(
                f,
                "slow commits wait for: the network between nodes {leader} and {node}, up to {cause_takes:.1?}\n\
                 next: run `plimsoll doctor --config FILE` on both nodes, and check the switch between them"
            ),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const ELAPSED: Duration = Duration::from_secs(1);

    fn histogram(count: usize, us: u64) -> Histogram {
        let mut histogram = Histogram::default();
        (0..count).for_each(|_| histogram.record(Duration::from_micros(us)));
        histogram
    }

    /// Three nodes, of which node 1 leads. All stages take 100 us, except those given in microseconds.
    fn cause(slow: &[(u32, RecordStage, u64)]) -> (Cause, u64) {
        let nodes = (1..=3).map(|id| {
            let mut stages = LaneLatencies::from([
                (RecordStage::Turn, histogram(1000, 5)),
                (RecordStage::Queue, histogram(100, 5)),
                (RecordStage::Disk, histogram(100, 100)),
            ]);
            if id == 1 {
                let more = [RecordStage::Commit, RecordStage::Follower(NodeId(2)), RecordStage::Follower(NodeId(3))];
                stages.extend(more.map(|stage| (stage, histogram(100, 150))));
            }
            for (_, stage, us) in slow.iter().filter(|(node, ..)| *node == id) {
                stages.get_mut(stage).unwrap().add(&histogram(50, *us));
            }
            (NodeId(id), stages)
        });
        let found = diagnose(0, &nodes.collect::<Vec<_>>(), 2, ELAPSED).unwrap();
        (found.cause, found.cause_takes.as_micros() as u64)
    }

    #[test]
    fn diagnosis_names_the_stage_and_node_that_commits_wait_for() {
        let [two, three] = [2, 3].map(|id| RecordStage::Follower(NodeId(id)));
        assert_eq!(cause(&[]).0, Cause::Disk(NodeId(2)));
        // One slow follower delays nobody. Two do, and commits wait for the faster one.
        assert_eq!(cause(&[(3, RecordStage::Disk, 9000), (1, three, 9100)]).0, Cause::Disk(NodeId(2)));
        let slow = [(3, RecordStage::Disk, 9000), (1, three, 9100), (2, RecordStage::Disk, 5000), (1, two, 5100)];
        assert_eq!(cause(&slow).0, Cause::Disk(NodeId(2)));
        let lost = [(1, two, 7000), (1, three, 8000)];
        assert_eq!(cause(&lost).0, Cause::Network(NodeId(2)));
        // The core of node 2 belongs to others for half of the time, which delays its disk and its answers, too.
        let hogged =
            [(2, RecordStage::Turn, 10_000), (2, RecordStage::Disk, 10_000), (1, two, 10_000), (1, three, 20_000)];
        let (found, takes) = cause(&hogged);
        assert_eq!(found, Cause::Core(NodeId(2)));
        assert!((10_000..12_000).contains(&takes), "{takes}");
    }

    #[test]
    fn leader_without_its_core_is_not_mistaken_for_a_slow_network() {
        let [two, three] = [2, 3].map(|id| RecordStage::Follower(NodeId(id)));
        let late = [RecordStage::Turn, RecordStage::Queue, RecordStage::Disk, two, three];
        assert_eq!(cause(&late.map(|stage| (1, stage, 10_000))).0, Cause::Core(NodeId(1)));
    }

    #[test]
    fn diagnosis_names_a_queue_before_fast_commits() {
        assert_eq!(cause(&[(1, RecordStage::Queue, 30_000)]).0, Cause::Queue(NodeId(1)));
    }

    #[test]
    fn few_commits_are_diagnosed_if_they_fill_the_time() {
        let cause_of = |us| {
            let stages = [RecordStage::Commit, RecordStage::Disk].map(|stage| (stage, histogram(2, us)));
            diagnose(0, &[(NodeId(1), LaneLatencies::from(stages))], 1, ELAPSED).map(|found| found.cause)
        };
        assert_eq!([cause_of(100), cause_of(500_000)], [None, Some(Cause::Disk(NodeId(1)))]);
    }

    #[test]
    fn idle_lane_has_no_diagnosis() {
        let idle = [(NodeId(1), LaneLatencies::from([(RecordStage::Commit, Histogram::default())]))];
        assert_eq!(diagnose(0, &idle, 1, ELAPSED), None);
    }
}
