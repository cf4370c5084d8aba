//! [`Overview`]: the state of a whole cluster, as operators see it.

use core::fmt;
use core::ops::Range;
use core::time::Duration;
use std::collections::BTreeMap;
use std::time::Instant;

use super::{Client, ClientError};
use crate::raft::Role;
use crate::types::{Histogram, NodeId, NodeSet, ShardId};
use crate::wire::client::{RecordStage, ShardStatus};

/// Deadline of a request to a node that has already failed to answer one.
const AFTER_FAILURE: Duration = Duration::from_millis(100);

/// Part of a log, in thousandths, from which on its node is reported.
const LOG_USED_NOTICE: u16 = 500;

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
    /// The latencies since the node's start, by lane. Empty if the node does not answer or is too old.
    pub lanes: Vec<LaneLatencies>,
    /// Whether the node's certificate expires within 30 days.
    pub certificate_expires: bool,
}

impl Overview {
    /// Requests the state of these shards, and the latencies, from all members. A node that does not answer costs one
    /// `deadline`.
    pub fn collect(client: &mut Client, shards: Range<u32>, deadline: Duration) -> Overview {
        let mut nodes = Vec::new();
        // Nodes report members that this client does not know while it asks the others.
        while let Some(&(node, _)) = client.known_members().get(nodes.len()) {
            nodes.push(NodeOverview::collect(client, node, shards.clone(), deadline));
        }
        nodes.sort_by_key(|overview| overview.node);
        let mut overview = Overview { taken_at: Instant::now(), nodes, voters: BTreeMap::new(), shards };
        for shard in overview.shards.clone().map(ShardId) {
            if overview.leader(shard).is_some()
                && let Ok((_, members)) = client.members(shard, deadline)
            {
                overview.voters.insert(shard, members.voters);
            }
        }
        overview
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
            let newest = self.nodes.iter().filter_map(|node| node.status(shard)).map(|status| status.commit.0).max();
            behind += newest.unwrap_or(0).saturating_sub(status.last.index.0);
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

    /// Returns the shards that commit nothing: those without a leader, or without a majority of voters that answer.
    pub fn unserved(&self) -> Vec<ShardId> {
        let is_served = |shard: &ShardId| {
            let answering: NodeSet =
                self.nodes.iter().filter(|it| it.status(*shard).is_some()).map(|it| it.node).collect();
            let voters = self.voters.get(shard);
            voters.is_some_and(|voters| voters.intersection(answering).len() >= voters.majority())
        };
        self.shards.clone().map(ShardId).filter(|shard| !is_served(shard)).collect()
    }

    /// Returns a line for everything that needs an operator, the most urgent first.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if let [first, rest @ ..] = &self.unserved()[..] {
            let others = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
            problems
                .push(format!("shard {first}{others} cannot commit: no leader, or no majority of its voters answers"));
        }
        for NodeOverview { node, shards, .. } in &self.nodes {
            if let Some((_, Err(error))) = shards.iter().find(|(_, status)| status.is_err()) {
                problems.push(format!("node {node} does not answer: {error}"));
            }
        }
        for node in &self.nodes {
            if let Some(status) = node.oldest_shard().filter(|status| status.log_used_permille >= LOG_USED_NOTICE) {
                problems.push(format!(
                    "node {} uses {} % of its log; leaders reject submits from 87 % on. Let it drop old entries of shard \
                     {}: by a checkpoint of the engine, or with `plimsoll release`. Or raise log.capacity_mib",
                    node.node,
                    status.log_used_permille / 10,
                    status.shard
                ));
            }
            if node.certificate_expires {
                problems.push(format!(
                    "the certificate of node {0} expires within 30 days; then no new connection with it succeeds. Create a \
                     new one with `plimsoll cert`, and send the node SIGHUP",
                    node.node
                ));
            }
        }
        problems
    }
}

/// One line that says whether all is well.
impl fmt::Display for Overview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let answering = self.nodes.iter().filter(|node| node.answers()).count();
        let (nodes, shards, unserved) = (self.nodes.len(), self.shards.len(), self.unserved().len());
        let verdict = match self.problems().len() {
            0 => "all is well",
            _ if unserved > 0 => "records cannot commit",
            _ => "records commit, with problems",
        };
        write!(f, "{verdict}: {answering} of {nodes} nodes answer, {} of {shards} shards serve", shards - unserved)
    }
}

impl NodeOverview {
    fn collect(client: &mut Client, node: NodeId, shards: Range<u32>, mut deadline: Duration) -> NodeOverview {
        let mut states = Vec::new();
        for shard in shards.map(ShardId) {
            let status = client.status(node, shard, deadline);
            if status.is_err() {
                deadline = deadline.min(AFTER_FAILURE);
            }
            states.push((shard, status));
        }
        let certificate_expires = client.certificate_expires_soon(node);
        let mut overview = NodeOverview { node, shards: states, lanes: Vec::new(), certificate_expires };
        if overview.answers() {
            let lanes = (0..u32::from(client.lanes()).min(client.shards())).map(ShardId);
            let latencies = lanes.map(|lane| client.latencies(node, lane, deadline).unwrap_or_default());
            overview.lanes = latencies.map(|stages| stages.into_iter().collect()).collect();
        }
        overview
    }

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
