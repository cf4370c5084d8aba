//! The state of the whole cluster for the page that the HTTP server shows.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};

use crate::client::diagnosis::Diagnosis;
use crate::client::overview::{NodeActivity, Overview};
use crate::client::{Client, ClientError};
use crate::node::roster::Roster;
use crate::os::affinity::use_all_cores;
use crate::types::NodeId;

/// Interval between two overviews.
const INTERVAL: Duration = Duration::from_secs(1);

/// Overviews between which the cause of slow commits is sought. One interval may have too few samples.
const DIAGNOSED_MAX: usize = 10;

/// Time after the last request after which no more overviews are taken.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Limit for one answer.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// Takes overviews of the cluster while somebody looks at them, on a thread of its own.
#[derive(Clone, Debug)]
pub(crate) struct OverviewFeed {
    cluster: Arc<str>,
    node: NodeId,
    roster: Arc<Roster>,
    state: Arc<Mutex<FeedState>>,
}

#[derive(Debug, Default)]
struct FeedState {
    newest: String,
    requested_at: Option<Instant>,
    is_running: bool,
}

impl OverviewFeed {
    pub(crate) fn new(roster: Arc<Roster>) -> OverviewFeed {
        let config = roster.config();
        let cluster = Arc::from(config.cluster.as_str());
        OverviewFeed { cluster, node: config.node_id(), roster, state: Arc::default() }
    }

    /// Returns the newest overview as JSON, or `null` if there is none yet.
    pub(crate) fn newest(&self) -> String {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.requested_at = Some(Instant::now());
        if !state.is_running {
            let feed = self.clone();
            let thread = crate::os::thread::spawn("overview", move || {
                use_all_cores();
                feed.run();
            });
            // If the system has no thread left, the next request tries again.
            state.is_running = thread.is_ok();
        }
        if state.newest.is_empty() { "null".to_owned() } else { state.newest.clone() }
    }

    fn run(&self) {
        let mut before: Option<(Client, VecDeque<Overview>)> = None;
        loop {
            before = self.take_next(before).inspect_err(|error| self.publish(&self.encode_error(error))).ok();
            std::thread::park_timeout(INTERVAL);
            let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
            if state.requested_at.is_none_or(|at| at.elapsed() > IDLE_TIMEOUT) {
                *state = FeedState::default();
                return;
            }
        }
    }

    fn take_next(
        &self,
        before: Option<(Client, VecDeque<Overview>)>,
    ) -> Result<(Client, VecDeque<Overview>), ClientError> {
        let (mut client, mut earlier) = match before {
            Some(before) => before,
            None => (Client::connect(self.roster.client_options(REQUEST_TIMEOUT))?, VecDeque::new()),
        };
        let shards = 0..client.shards();
        let after = Overview::collect(&mut client, shards, REQUEST_TIMEOUT);
        if let Some(last) = earlier.back() {
            let diagnosis = earlier.iter().rev().find_map(|before| Diagnosis::between(before, &after));
            self.publish(&self.encode(last, &after, diagnosis));
        }
        if earlier.len() == DIAGNOSED_MAX {
            earlier.pop_front();
        }
        earlier.push_back(after);
        Ok((client, earlier))
    }

    fn publish(&self, view: &Value) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).newest = view.to_string();
    }

    /// Encodes a view without nodes, for a client that cannot connect.
    fn encode_error(&self, error: &ClientError) -> Value {
        json!({
            "cluster": &*self.cluster,
            "seen_by": self.node.0,
            "taken": now_ms(),
            "verdict": "the state is unknown: this node cannot ask the cluster",
            "is_well": false,
            "is_served": false,
            "problems": [error.to_string()],
            "why": null,
            "nodes": [],
        })
    }

    fn encode(&self, before: &Overview, after: &Overview, diagnosis: Option<Diagnosis>) -> Value {
        let engines = after.engines();
        let encode_with_engine = |activity: &NodeActivity| {
            let mut node = encode_node(activity);
            if let Some(state) = engines.get(&activity.node) {
                node["engine"] = state.name().into();
            }
            node
        };
        json!({
            "cluster": &*self.cluster,
            "seen_by": self.node.0,
            "taken": now_ms(),
            "verdict": after.to_string(),
            "is_well": after.is_well(),
            "is_served": after.unserved().is_empty(),
            "problems": after.problems(),
            "why": diagnosis.map(|diagnosis| diagnosis.to_string()),
            "nodes": after.activity_since(before).iter().map(encode_with_engine).collect::<Vec<_>>(),
        })
    }
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

fn encode_node(activity: &NodeActivity) -> Value {
    if !activity.answers {
        return json!({ "node": activity.node.0, "answers": false });
    }
    let us = |latency: Option<Duration>| latency.map(|latency| latency.as_nanos() as f64 / 1000.0);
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
