//! [`Overview`]: the state of a whole cluster, as operators see it.

mod backups;
mod engines;
#[cfg(feature = "node")]
pub(crate) mod gate;
mod inquiry;
mod judge;
mod releases;
mod transfers;

use core::ops::Range;
use core::time::Duration;
use std::collections::BTreeMap;
use std::time::Instant;

pub use self::engines::{ApplyFailure, EngineActivity};
use self::inquiry::LaneInquiry;
pub use self::judge::ClusterProblem;
pub use self::releases::WayBack;
pub use self::transfers::{NodeTransfer, TransferKind};
use crate::client::{Client, ClientError, PossibleLoss, ShardCharter};
use crate::health::Verdict;
use crate::raft::Role;
use crate::types::{FoundingId, Histogram, Index, NodeId, NodeSet, ShardId};
use crate::wire::client::{BackupRow, HealthReport, RecordStage, ShardStatus};
use crate::wire::engine::EngineDetails;

/// Shortest time between the first and the second request to a node.
const SECOND_LOOK_AFTER: Duration = Duration::from_millis(250);

/// The latencies of a lane, for each stage of a record's way.
pub type LaneLatencies = BTreeMap<RecordStage, Histogram>;

/// The state of all members that the client knows.
#[derive(Clone, Debug)]
pub struct Overview {
    /// When the last answer came.
    pub taken_at: Instant,
    /// The members, ascending by id.
    pub nodes: Vec<NodeOverview>,
    /// The voters of each shard whose leader answers.
    pub voters: BTreeMap<ShardId, NodeSet>,
    shards: Range<u32>,
    reports: BTreeMap<(NodeId, ShardId), HealthReport>,
    details: BTreeMap<NodeId, EngineDetails>,
    /// The continuous backups that each node knows.
    backups: BTreeMap<NodeId, Vec<BackupRow>>,
    /// The founding that each node has stated last.
    foundings: BTreeMap<NodeId, FoundingId>,
    successors: BTreeMap<ShardId, NodeSet>,
    /// The newest log format of each node that answers.
    formats: BTreeMap<NodeId, u8>,
    /// The most urgent problem of each shard that has one of its own.
    shard_problems: BTreeMap<ShardId, ClusterProblem>,
    /// The nodes whose machine has refused the connection.
    down: NodeSet,
    verdict: Verdict,
    unserved: Vec<ShardId>,
}

/// The activity of a node between two overviews.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct NodeActivity {
    /// The node.
    pub node: NodeId,
    /// Whether the node answers. Otherwise all other fields are zero.
    pub answers: bool,
    /// The number of shards that it leads.
    pub leads: usize,
    /// The committed entries per second in these shards.
    pub commits_per_s: f64,
    /// The 50th, 99th and 99.9th percentile of the time from append to commit in these shards.
    pub commit: [Option<Duration>; 3],
    /// The 99th percentile of the time until its disk has confirmed an entry.
    pub disk_p99: Option<Duration>,
    /// The used part of its fullest log, in thousandths.
    pub log_used_permille: u16,
    /// The committed entries that it lacks.
    pub behind: u64,
}

/// The answers of one node.
#[derive(Clone, Debug)]
pub struct NodeOverview {
    /// The node.
    pub node: NodeId,
    /// The state of each shard there, or why it is not known. The shards ascend without a gap.
    pub shards: Vec<(ShardId, Result<ShardStatus, ClientError>)>,
    /// The latencies since the node's start, by lane. Empty if the node does not answer.
    pub lanes: Vec<LaneLatencies>,
    /// Whether the node's certificate expires within 30 days.
    pub certificate_expires: bool,
}

impl Overview {
    /// Requests the state of these shards, and the latencies, from all members. All nodes that do not answer cost one
    /// `deadline` together. If there is a problem, the nodes that answer are asked once more, a moment later.
    pub fn collect(client: &mut Client, shards: Range<u32>, deadline: Duration) -> Overview {
        let mut overview = Overview::without_answers(shards);
        overview.ask(client, deadline);
        let commits = overview.commits();
        overview.judge(&commits);
        // The nodes have answered at different times. An election, or entries in transit, then look like a problem.
        if overview.verdict.worst_effect().is_some() {
            std::thread::park_timeout(SECOND_LOOK_AFTER.saturating_sub(overview.taken_at.elapsed()));
            overview.ask(client, deadline);
            overview.judge(&commits);
        }
        overview.taken_at = Instant::now();
        overview
    }

    fn without_answers(shards: Range<u32>) -> Overview {
        Overview {
            taken_at: Instant::now(),
            nodes: Vec::new(),
            voters: BTreeMap::new(),
            shards,
            reports: BTreeMap::new(),
            details: BTreeMap::new(),
            backups: BTreeMap::new(),
            foundings: BTreeMap::new(),
            successors: BTreeMap::new(),
            formats: BTreeMap::new(),
            shard_problems: BTreeMap::new(),
            down: NodeSet::default(),
            verdict: Verdict::default(),
            unserved: Vec::new(),
        }
    }

    /// Requests everything from all nodes that have not failed to answer, and replaces their earlier answers.
    fn ask(&mut self, client: &mut Client, deadline: Duration) {
        let is_forgotten = |node: &NodeId| !self.nodes.is_empty() && self.nodes.iter().all(|it| it.node != *node);
        let outsiders: Vec<NodeId> =
            client.known_members().iter().map(|(node, _)| *node).filter(is_forgotten).collect();
        self.nodes.retain(|node| !node.answers());
        self.formats.clear();
        self.down = self.down.intersection(self.nodes.iter().map(|node| node.node).collect());
        let silent: Vec<NodeId> = self.nodes.iter().map(|node| node.node).chain(outsiders).collect();
        for lanes in inquiry::ask_all(client, &silent, &self.shards, deadline) {
            self.add_node(client, lanes);
        }
        self.nodes.sort_by_key(|answers| answers.node);
        self.forget_outsiders();
        self.learn_voters();
    }

    /// Forgets the silent nodes that the cluster has removed, or has not added yet. A configuration may still name
    /// them.
    fn forget_outsiders(&mut self) {
        let mut members = NodeSet::default();
        for shard in self.shards.clone().map(ShardId) {
            let Some(leader) = self.leader(shard) else { return };
            let Some(report) = self.reports.get(&(leader, shard)) else { return };
            members = members.union(report.members);
        }
        self.nodes.retain(|node| node.answers() || members.contains(node.node) || members.is_empty());
    }

    /// Adds the answers of all lanes of one node.
    fn add_node(&mut self, client: &Client, lanes: Vec<LaneInquiry>) {
        let node = lanes[0].node;
        self.details.extend(lanes[0].details.map(|details| (node, details)));
        self.backups.insert(node, lanes[0].backups.clone());
        let mut shards = Vec::new();
        for shard in self.shards.clone().map(ShardId) {
            let lane = &lanes[usize::from(shard.lane(lanes.len() as u16).0)];
            let unasked = ClientError::NoSuchShard { shard, shards: client.shards() };
            let status = lane.statuses.get(&shard).copied().ok_or_else(|| lane.error.clone().unwrap_or(unasked));
            shards.push((shard, status));
            self.reports.extend(lane.reports.get(&shard).map(|report| ((node, shard), *report)));
        }
        let first_failed = shards.iter().find(|(_, status)| status.is_err());
        if first_failed.is_some_and(|(shard, _)| lanes[usize::from(shard.lane(lanes.len() as u16).0)].is_down) {
            self.down.insert(node);
        }
        self.foundings.extend(client.stated_founding(node).map(|founding| (node, founding)));
        let certificate_expires = client.certificate_expires_soon(node);
        let mut answers = NodeOverview { node, shards, lanes: Vec::new(), certificate_expires };
        if answers.answers() {
            self.formats.extend(client.versions(node).map(|versions| (node, versions.format_max)));
            answers.lanes = lanes.into_iter().take(client.shards() as usize).map(|lane| lane.latencies).collect();
        }
        self.nodes.push(answers);
    }

    /// Takes the voters of each shard from the answers of its leader.
    fn learn_voters(&mut self) {
        self.voters.clear();
        for shard in self.shards.clone().map(ShardId) {
            let Some(leader) = self.leader(shard) else { continue };
            if let Some(report) = self.reports.get(&(leader, shard)) {
                self.voters.insert(shard, report.voters);
            }
        }
    }

    /// Returns the activity of each node since an earlier overview.
    pub fn activity_since(&self, earlier: &Overview) -> Vec<NodeActivity> {
        let seconds = self.taken_at.duration_since(earlier.taken_at).as_secs_f64();
        let of_node = |node: &NodeOverview| {
            let before = earlier.nodes.iter().find(|before| before.node == node.node);
            before.filter(|_| node.answers()).map(|before| self.activity_of(node, before, seconds))
        };
        let silent = |node| NodeActivity { node, ..NodeActivity::default() };
        self.nodes.iter().map(|node| of_node(node).unwrap_or_else(|| silent(node.node))).collect()
    }

    fn activity_of(&self, node: &NodeOverview, before: &NodeOverview, seconds: f64) -> NodeActivity {
        let (mut leads, mut commits, mut behind) = (0, 0, 0);
        for (shard, status) in node.shards.iter().filter_map(|(shard, status)| Some((*shard, status.as_ref().ok()?))) {
            if status.role == Role::Leader {
                leads += 1;
                commits += before.status(shard).map_or(0, |before| status.commit.0.saturating_sub(before.commit.0));
            }
            behind += self.newest_commit(shard).0.saturating_sub(status.last.index.0);
        }
        let of_commits = node.latencies_since(before, RecordStage::Commit);
        NodeActivity {
            node: node.node,
            answers: true,
            leads,
            commits_per_s: commits as f64 / seconds,
            commit: [0.5, 0.99, 0.999].map(|part| of_commits.quantile(part)),
            disk_p99: node.latencies_since(before, RecordStage::Disk).quantile(0.99),
            log_used_permille: node.log_used_permille(),
            behind,
        }
    }

    /// Returns the node that leads a shard and accepts records, if it answers.
    pub fn leader(&self, shard: ShardId) -> Option<NodeId> {
        let leads = |node: &&NodeOverview| node.status(shard).is_some_and(|it| it.leader == Some(node.node));
        self.nodes.iter().find(leads).map(|node| node.node)
    }

    /// Returns the charter of a shard according to its leader, if that node answers.
    pub fn charter(&self, shard: ShardId) -> Option<ShardCharter> {
        ShardCharter::of(self.reports.get(&(self.leader(shard)?, shard))?)
    }

    /// Returns the possible losses that keep shards without a leader, by shard and then by node.
    pub fn possible_losses(&self) -> Vec<PossibleLoss> {
        let mut losses = Vec::new();
        for shard in self.shards.clone().map(ShardId).filter(|shard| self.leader(*shard).is_none()) {
            let first = losses.len();
            for node in self.nodes.iter().filter(|node| node.status(shard).is_some()).map(|node| node.node) {
                let report = self.reports.get(&(node, shard));
                losses.extend(report.and_then(|report| PossibleLoss::of(node, shard, report.loss)));
            }
            // One checkpoint or reader forbids the consent of all nodes.
            let checkpoint_on = losses[first..].iter().find_map(|loss: &PossibleLoss| loss.checkpoint_on);
            let reader_on = losses[first..].iter().find_map(|loss| loss.reader_on);
            for loss in &mut losses[first..] {
                loss.checkpoint_on = checkpoint_on;
                loss.reader_on = reader_on;
            }
        }
        losses
    }

    /// Returns one of `nodes` and one of `others` that both answer, and lack a link in some lane.
    pub fn missing_link(&self, nodes: NodeSet, others: NodeSet) -> Option<(NodeId, NodeId)> {
        let answering: NodeSet = self.nodes.iter().filter(|node| node.answers()).map(|node| node.node).collect();
        let mut reports = self.reports.iter().filter(|((node, _), _)| nodes.intersection(answering).contains(*node));
        reports.find_map(|(&(node, _), report)| {
            Some((node, others.intersection(answering).without(node).difference(report.connected).iter().next()?))
        })
    }

    fn newest_commit(&self, shard: ShardId) -> Index {
        self.nodes.iter().filter_map(|node| node.status(shard)).map(|status| status.commit).max().unwrap_or_default()
    }
}

impl NodeOverview {
    /// Whether the node has answered everything.
    pub fn answers(&self) -> bool {
        self.shards.iter().all(|(_, status)| status.is_ok())
    }

    /// The state of a shard on this node, if it answers.
    pub fn status(&self, shard: ShardId) -> Option<&ShardStatus> {
        let first = self.shards.first()?.0;
        self.shards.get(shard.0.checked_sub(first.0)? as usize)?.1.as_ref().ok()
    }

    /// The used part of the node's fullest log, in thousandths.
    pub fn log_used_permille(&self) -> u16 {
        self.oldest_shard().map_or(0, |status| status.log_used_permille)
    }

    /// Returns the shard that pins the largest part of its log.
    fn oldest_shard(&self) -> Option<&ShardStatus> {
        let statuses = self.shards.iter().filter_map(|(_, status)| status.as_ref().ok());
        statuses.max_by_key(|status| status.log_used_permille)
    }

    /// Returns the latencies of one stage since `earlier`, over all lanes.
    fn latencies_since(&self, earlier: &NodeOverview, stage: RecordStage) -> Histogram {
        let mut sum = Histogram::default();
        for (lane, before) in self.lanes.iter().zip(&earlier.lanes) {
            if let Some(latencies) = lane.get(&stage) {
                sum.add(&latencies.since(before.get(&stage).unwrap_or(&Histogram::default())));
            }
        }
        sum
    }
}
