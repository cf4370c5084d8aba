//! The data of the page: an overview as JSON, with the history of its charts and the age of its problems.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use crate::address::Address;
use crate::client::ClientError;
use crate::client::diagnosis::Diagnosis;
use crate::client::overview::{EngineActivity, NodeActivity, Overview};
use crate::config::Config;
use crate::types::{NodeId, ShardId};

/// The time that the charts show.
const HISTORY_MS: u64 = 5 * 60 * 1000;

/// The most shards on the page. A larger cluster shows only shards with a problem.
const SHARDS_MAX: usize = 256;

/// The fields of a node that the charts show.
const CHARTED: [&str; 8] = [
    "commits_per_s",
    "commit_p99_us",
    "disk_p99_us",
    "behind",
    "transactions_per_s",
    "safe_p99_us",
    "lag_us",
    "checkpoint_age_us",
];

pub(super) type MemberAddressList = Vec<(NodeId, Address)>;

pub(super) struct PageView {
    cluster: String,
    node: NodeId,
    shards: u32,
    /// The time of each earlier overview, and its values of [`CHARTED`] by node.
    history: VecDeque<(u64, BTreeMap<u32, Vec<Value>>)>,
    /// The time at which this node first saw each present problem, by its name and node.
    since: BTreeMap<(&'static str, Option<NodeId>), u64>,
    /// The time of the first view.
    began: Option<u64>,
    /// The last known page of each node. A link to a node that is down must work when the node returns.
    pages: BTreeMap<NodeId, String>,
}

impl PageView {
    pub(super) fn new(config: &Config) -> PageView {
        PageView {
            cluster: config.cluster.clone(),
            node: config.node_id(),
            shards: config.shards,
            history: VecDeque::new(),
            since: BTreeMap::new(),
            began: None,
            pages: BTreeMap::new(),
        }
    }

    /// Encodes a view without nodes, for a client that cannot connect.
    pub(super) fn encode_error(&self, error: &ClientError) -> Value {
        json!({
            "cluster": self.cluster,
            "seen_by": self.node.0,
            "taken": now_ms(),
            "verdict": "the state is unknown: this node cannot ask the cluster",
            "is_well": false,
            "is_served": false,
            "problems": [error.to_string()],
            "findings": [{ "text": error.to_string(), "effect": "unknown" }],
            "transfers": [],
            "why": null,
            "nodes": [],
            "shards": [],
            "history": self.history,
        })
    }

    pub(super) fn encode(
        &mut self,
        before: &Overview,
        after: &Overview,
        addresses: &MemberAddressList,
        diagnosis: Option<Diagnosis>,
    ) -> Value {
        let taken = now_ms();
        let activities = after.activity_since(before);
        let nodes: Vec<Value> = activities.iter().map(|it| self.encode_node(it, after, addresses)).collect();
        let charted = |node: &Value| CHARTED.iter().map(|field| node[field].clone()).collect();
        self.history.push_back((taken, activities.iter().map(|it| it.node.0).zip(nodes.iter().map(charted)).collect()));
        self.history.retain(|(at, _)| at + HISTORY_MS >= taken && *at <= taken);
        json!({
            "cluster": self.cluster,
            "seen_by": self.node.0,
            "taken": taken,
            "began": *self.began.get_or_insert(taken),
            "verdict": after.to_string(),
            "is_well": after.is_well(),
            "is_served": after.unserved().is_empty(),
            "problems": after.problems(),
            "findings": self.encode_findings(after, taken),
            "transfers": after.transfers().iter().map(ToString::to_string).collect::<Vec<String>>(),
            "why": diagnosis.map(|diagnosis| without_advice(&diagnosis.to_string())),
            "way_back": after.way_back().to_string(),
            "nodes": nodes,
            "shard_count": self.shards,
            "shards": self.encode_shards(after),
            "history": self.history,
        })
    }

    fn encode_findings(&mut self, overview: &Overview, taken: u64) -> Vec<Value> {
        let earlier = std::mem::take(&mut self.since);
        let mut findings = Vec::new();
        for (problem, node, text) in overview.problems_by_node() {
            let since = earlier.get(&(problem.name, node)).copied().unwrap_or(taken);
            self.since.insert((problem.name, node), since);
            let node = node.map(|node| node.0);
            findings.push(json!({ "text": text, "effect": problem.effect, "node": node, "since": since }));
        }
        findings
    }

    fn encode_shards(&self, overview: &Overview) -> Vec<Value> {
        let is_shown = |shard: &ShardId| self.shards as usize <= SHARDS_MAX || overview.problem_of(*shard).is_some();
        let encode = |shard: ShardId| {
            let problem = overview.problem_of(shard);
            json!({
                "shard": shard.0,
                "leader": overview.leader(shard).map(|leader| leader.0),
                "topic": overview.topic_of(shard),
                "problem": problem.map(|problem| problem.name),
                "effect": problem.map(|problem| problem.effect),
            })
        };
        (0..self.shards).map(ShardId).filter(is_shown).take(SHARDS_MAX).map(encode).collect()
    }

    fn encode_node(&mut self, activity: &NodeActivity, overview: &Overview, addresses: &MemberAddressList) -> Value {
        let id = activity.node;
        let address = addresses.iter().find(|(node, _)| *node == id).map(|(_, address)| address);
        self.pages.extend(address.and_then(|address| overview.page_of(id, address)).map(|page| (id, page)));
        let mut node = encode_activity(activity);
        node["address"] = address.map(ToString::to_string).into();
        node["page"] = self.pages.get(&id).cloned().into();
        node["release"] = overview.release_of(id).into();
        if let Some(engine) = overview.engine_activities().iter().find(|engine| engine.node == id) {
            add_engine(&mut node, engine);
        }
        node
    }
}

/// Drops the remedy from a diagnosis. Something always takes most of the time, also in a fast cluster.
fn without_advice(diagnosis: &str) -> String {
    diagnosis.split("\nnext: ").next().unwrap_or_default().to_owned()
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

fn us(time: Option<Duration>) -> Option<f64> {
    time.map(|time| time.as_nanos() as f64 / 1000.0)
}

fn add_engine(node: &mut Value, engine: &EngineActivity) {
    node["engine"] = engine.state.name().into();
    node["has_diverged"] = engine.has_diverged.into();
    node["engine_address"] = engine.address.clone().into();
    node["transactions_per_s"] = engine.transactions_per_s.into();
    for (field, time) in [
        ("safe_p50_us", engine.safe[0]),
        ("safe_p99_us", engine.safe[1]),
        ("safe_p999_us", engine.safe[2]),
        ("lag_us", engine.lag),
        ("checkpoint_age_us", engine.checkpoint_age),
        ("checkpoint_duration_us", engine.checkpoint_duration),
        ("comparison_age_us", engine.compared_ago),
    ] {
        node[field] = us(time).into();
    }
}

fn encode_activity(activity: &NodeActivity) -> Value {
    if !activity.answers {
        return json!({ "node": activity.node.0, "answers": false });
    }
    let [p50, p99, p999] = activity.commit.map(us);
    json!({
        "node": activity.node.0,
        "answers": true,
        "leads": activity.leads,
        "commits_per_s": activity.commits_per_s.round(),
        "commit_p50_us": p50,
        "commit_p99_us": p99,
        "commit_p999_us": p999,
        "disk_p99_us": us(activity.disk_p99),
        "log_used_percent": f64::from(activity.log_used_permille) / 10.0,
        "behind": activity.behind,
    })
}
