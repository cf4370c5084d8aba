//! Turns the answers of all nodes into evidence for [`assess`], and its verdict into text.

use core::fmt;
use std::collections::{BTreeMap, BTreeSet};

use super::{ApplyFailure, EngineActivity, NodeOverview, Overview};
use crate::client::ClientError;
use crate::health::{
    Effect, LOG_USED_NOTICE, Occurrence, Problem, ShardEvidence, Verdict, Witness, assess, successors,
};
use crate::os::shell::shell_word;
use crate::types::{Index, NodeId, NodeSet, Purpose, ShardId};
use crate::wire::client::{GatewayReport, Symptom};
use crate::wire::engine::EngineState;

/// One kind of problem of a cluster, for programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterProblem {
    /// The name of the problem, as in the metric `plimsoll_health_problem`. Later releases may add names.
    pub name: &'static str,
    /// The consequence: `outage`, `unknown`, `node_outage` or `warning`.
    pub effect: &'static str,
    /// The nodes that have the problem. Empty for a problem of whole shards.
    pub nodes: NodeSet,
    /// The number of shards that have the problem.
    pub shards: u32,
}

impl ClusterProblem {
    fn new((problem, Occurrence { nodes, shards, .. }): (Problem, Occurrence)) -> ClusterProblem {
        ClusterProblem { name: problem.name(), effect: problem.effect().name(), nodes, shards }
    }
}

impl Overview {
    /// Returns the highest commit index that a node has reported for each shard.
    pub(super) fn commits(&self) -> Vec<Index> {
        self.shards.clone().map(|shard| self.newest_commit(ShardId(shard))).collect()
    }

    /// Decides on the present answers. `committed_before` has an index for each shard.
    pub(super) fn judge(&mut self, committed_before: &[Index]) {
        (self.verdict, self.unserved) = (Verdict::default(), Vec::new());
        self.shard_problems.clear();
        let foreign = self.foreign();
        for (shard, &committed_before) in self.shards.clone().map(ShardId).zip(committed_before) {
            let witnesses: Vec<Witness> = self.nodes.iter().filter_map(|node| self.witness(node, shard)).collect();
            let evidence = ShardEvidence {
                shard,
                nodes: self.select(|_| true),
                witnesses: &witnesses,
                silent: self.select(|node| node.status(shard).is_none()),
                down: self.select(|node| node.status(shard).is_none()).intersection(self.down),
                foreign,
                expiring: self.select(|node| node.certificate_expires),
                committed_before,
            };
            let verdict = assess(&evidence);
            self.successors.insert(shard, successors(&evidence, &verdict));
            let mut own = verdict.problems().filter(|(problem, it)| it.nodes.is_empty() || *problem == Problem::Behind);
            self.shard_problems.extend(own.next().map(|found| (shard, ClusterProblem::new(found))));
            drop(own);
            if !verdict.commits() {
                self.unserved.push(shard);
            }
            self.verdict = self.verdict.merge(verdict);
        }
    }

    fn witness(&self, node: &NodeOverview, shard: ShardId) -> Option<Witness> {
        let report = *self.reports.get(&(node.node, shard))?;
        Some(Witness { node: node.node, status: *node.status(shard)?, report })
    }

    /// Returns the running nodes that belong to another founding than the first one that answers.
    fn foreign(&self) -> NodeSet {
        let founding = |node: &NodeOverview| self.foundings.get(&node.node).filter(|_| !self.down.contains(node.node));
        let own = self.nodes.iter().filter(|node| node.answers()).find_map(founding);
        self.select(|node| own.zip(founding(node)).is_some_and(|(own, found)| !own.agrees_with(*found)))
    }

    fn select(&self, is_selected: impl Fn(&NodeOverview) -> bool) -> NodeSet {
        self.nodes.iter().filter(|node| is_selected(node)).map(|node| node.node).collect()
    }

    /// Returns the shards that are not known to commit records: they cannot, or no node that knows has answered.
    pub fn unserved(&self) -> Vec<ShardId> {
        self.unserved.clone()
    }

    /// Returns the voters that could take a shard over now: they answer, are not behind, and can write. If the
    /// shard [follows an engine](Overview::follows_engine), they also have a ready engine and no impaired lane.
    pub fn successors(&self, shard: ShardId) -> NodeSet {
        self.successors.get(&shard).copied().unwrap_or_default()
    }

    /// Returns whether the shard is a stream that the nodes keep beside a ready engine, together with shard 0.
    pub fn follows_engine(&self, shard: ShardId) -> bool {
        let report = self.leader(shard).and_then(|leader| self.reports.get(&(leader, shard)));
        report.is_some_and(|report| report.has(Symptom::FollowsEngine))
    }

    /// Returns whether records commit, would still commit after one more failure, and no node has a problem.
    pub fn is_well(&self) -> bool {
        self.verdict.is_well()
    }

    /// Returns how many more voters may fail in every shard. `None` if a shard does not commit, or no leader answers.
    pub fn spare_voters(&self) -> Option<usize> {
        self.verdict.spare_voters().filter(|_| self.unserved.is_empty())
    }

    /// Returns the state of the engine beside each node that tells it. Empty if the cluster has never had a takeover,
    /// or shard 0 was not requested.
    pub fn engines(&self) -> BTreeMap<NodeId, EngineState> {
        let answering = self.nodes.iter().filter_map(|node| self.witness(node, ShardId(0)));
        let reports = answering.map(|witness| (witness.node, witness.report));
        let telling = reports.filter(|(_, report)| report.has(Symptom::HasTakeover));
        telling.map(|(node, report)| (node, report.engines.state_of(node))).collect()
    }

    /// Returns a line with the state of each engine. `None` if [`Overview::engines`] is empty.
    pub fn describe_engines(&self) -> Option<String> {
        let engines = self.engine_activities();
        let state =
            |node: NodeId| engines.iter().find(|it| it.node == node).map_or("unknown", EngineActivity::state_name);
        let parts: Vec<String> = self.nodes.iter().map(|it| format!("node {} {}", it.node, state(it.node))).collect();
        (!engines.is_empty()).then(|| format!("engines: {}", parts.join(", ")))
    }

    /// Returns each kind of problem, the most urgent first. [`Overview::problems`] has the same as text.
    pub fn findings(&self) -> Vec<ClusterProblem> {
        self.verdict.problems().map(ClusterProblem::new).collect()
    }

    /// Returns a line for everything that needs an operator, the most urgent first.
    pub fn problems(&self) -> Vec<String> {
        self.problems_by_node().into_iter().map(|(.., line)| line).collect()
    }

    /// Returns the lines of [`Overview::problems`], each with its kind, and with its node unless whole shards have it.
    pub fn problems_by_node(&self) -> Vec<(ClusterProblem, Option<NodeId>, String)> {
        let mut lines = Vec::new();
        for (problem, occurrence) in self.verdict.problems() {
            let kind = ClusterProblem::new((problem, occurrence));
            let nodes = occurrence.nodes.iter().map(Some).chain(occurrence.nodes.is_empty().then_some(None));
            for (id, general) in nodes.zip(problem.describe(occurrence)) {
                let node = self.nodes.iter().find(|node| Some(node.node) == id);
                let line = match problem {
                    Problem::Unreachable => node.and_then(NodeOverview::describe_silence),
                    Problem::LogFilling => node.and_then(|node| self.describe_log_usage(node)),
                    Problem::KafkaShareFull => Some(self.describe_full_shares()),
                    Problem::FallbackLink => node.map(|node| self.describe_fallback(node.node)),
                    Problem::Awaited => id.map(|awaited| self.describe_wait(awaited)),
                    Problem::CertificateExpires => node.map(NodeOverview::describe_expiry),
                    Problem::NoEngine => Some(self.apply_failure().map_or(general, ApplyFailure::describe)),
                    Problem::BackupSilent | Problem::BackupLags => {
                        id.and_then(|node| self.describe_backups(problem, node)).or(Some(general))
                    }
                    _ => Some(general),
                };
                lines.extend(line.map(|line| (kind, id, line)));
            }
        }
        lines
    }

    /// Returns the most urgent problem of one shard, apart from the problems of whole nodes.
    pub(crate) fn problem_of(&self, shard: ShardId) -> Option<ClusterProblem> {
        self.shard_problems.get(&shard).copied()
    }

    /// Returns the purpose of a shard according to one node. `None` if the node does not answer, or if the shard is
    /// free or reserved there.
    #[cfg(feature = "node")]
    pub(crate) fn owner_outside_kafka(&self, node: NodeId, shard: ShardId) -> Option<Purpose> {
        let report = self.reports.get(&(node, shard)).filter(|report| !report.has(Symptom::ServesKafka))?;
        let purpose = report.whole_charter()?.purpose;
        (purpose != Purpose::Open || report.has(Symptom::HasRecords)).then_some(purpose)
    }

    /// Returns the Kafka topic that has a shard.
    pub(crate) fn topic_of(&self, shard: ShardId) -> Option<String> {
        let reports = self.nodes.iter().filter_map(|node| self.reports.get(&(node.node, shard)));
        let topic = reports.map(|report| report.gateway.topic).find(|topic| topic[0][0] != 0)?;
        Some(topic.as_flattened().iter().copied().filter(u8::is_ascii_graphic).map(char::from).collect())
    }

    /// Returns the Kafka topics with `retention.ms=0`, whose records the log overwrites when it needs the space.
    pub fn topics_without_retention(&self) -> Vec<String> {
        // Reports cut long names, so only the shards distinguish all topics.
        let retained = self.select_shards(|report| report.retention_ms > 0);
        self.topics_of(&self.select_shards(|_| true) - &retained)
    }

    /// Returns the shards with a gateway's report that `is_selected` accepts.
    fn select_shards(&self, is_selected: impl Fn(&GatewayReport) -> bool) -> BTreeSet<ShardId> {
        let selected = self.reports.iter().filter(|(_, report)| is_selected(&report.gateway));
        selected.map(|((_, shard), _)| *shard).collect()
    }

    /// Returns the Kafka topics that have these shards, sorted and without repetitions.
    fn topics_of(&self, shards: BTreeSet<ShardId>) -> Vec<String> {
        let topics: BTreeSet<String> = shards.into_iter().filter_map(|shard| self.topic_of(shard)).collect();
        topics.into_iter().collect()
    }

    fn describe_full_shares(&self) -> String {
        let topics = self.topics_of(self.select_shards(GatewayReport::has_full_share)).join(", ");
        format!(
            "Kafka topics have filled their share of the log, so their producers are refused: {topics}. Raise \
             log.capacity_mib, or choose a retention with `kafka-configs.sh --alter --topic TOPIC --add-config \
             retention.ms=...`. Beside an engine, give the topic retention_ms in kafka.topics instead. Then \
             restart the producers that still fail"
        )
    }

    /// Names the node's own preferred link if the node does not use it, or else a peer's preferred link.
    fn describe_fallback(&self, node: NodeId) -> String {
        let own = self.reports.iter().filter(|((from, _), report)| *from == node && !report.fallback.is_empty());
        let mut reports = own.chain(self.reports.iter().filter(|(_, report)| report.fallback.contains(node)));
        let name = reports.next().map(|(_, report)| report.preferred_link).unwrap_or_default();
        let name: String = name.into_iter().filter(u8::is_ascii_alphanumeric).map(char::from).collect();
        format!("node {node} {}", Problem::FallbackLink.text().replacen("link", &format!("link {name}"), 1))
    }

    /// Names the shards and the nodes that wait for the answer of this node.
    fn describe_wait(&self, awaited: NodeId) -> String {
        let waits = self.reports.iter().filter(|(_, report)| report.awaited.contains(awaited)).map(|(key, _)| *key);
        let nodes: NodeSet = waits.clone().map(|(node, _)| node).collect();
        let shards: BTreeSet<ShardId> = waits.map(|(_, shard)| shard).collect();
        let first_shard = shards.first().copied().unwrap_or_default();
        let shards = crate::health::Occurrence { nodes, shards: shards.len() as u32, first_shard };
        let waiting = format!("node {nodes}, which may have lost entries, goes on with {shards}");
        format!(
            "node {awaited} {}",
            Problem::Awaited.text().replacen("a node that may have lost entries goes on", &waiting, 1)
        )
    }

    /// Says how the entries of a shard go, if a node reserves it for Kafka. Only the gateway may release them.
    fn advise_on_kafka_shard(&self, shard: ShardId) -> Option<String> {
        let reports = self.nodes.iter().filter_map(|node| self.reports.get(&(node.node, shard)));
        let serving = reports.filter(|report| report.has(Symptom::ServesKafka));
        let gateway = serving.map(|report| report.gateway).max_by_key(|gateway| gateway.retention_ms)?;
        if gateway.retention_ms == 0 {
            return Some(format!(
                "The Kafka gateway releases shard {shard} by itself; if it does not, read the log of the shard's leader"
            ));
        }
        let name = self.topic_of(shard).unwrap_or_default();
        Some(format!(
            "Shard {shard} keeps records of the Kafka topic {name}: shorten its retention with `kafka-configs.sh \
             --alter --topic {} --add-config retention.ms=...`, or delete the topic",
            shell_word(&name)
        ))
    }

    fn describe_log_usage(&self, node: &NodeOverview) -> Option<String> {
        let status = node.oldest_shard().filter(|status| status.log_used_permille >= LOG_USED_NOTICE)?;
        let shard = status.shard;
        let holds_state = self.reports.get(&(node.node, shard)).is_some_and(|report| report.has(Symptom::HoldsState));
        let purpose = self.charter(shard).map(|charter| charter.purpose).unwrap_or_default();
        let advice = if let Some(advice) = self.advise_on_kafka_shard(shard) {
            advice
        } else if purpose.is_kafka() {
            format!(
                "Shard {shard} keeps records of Kafka, and no node serves it: add [kafka] again, or free it with \
                 `plimsoll charter --shard {shard} --give-up`"
            )
        } else if !self.engines().is_empty() && !purpose.releases_by_itself() {
            "The log drops only what a checkpoint covers: `plimsoll checkpoint` saves one, or says why it cannot"
                .to_owned()
        } else if holds_state || purpose == Purpose::Machine {
            format!(
                "A state machine needs the entries of shard {shard}: let it store its state again, with `plimsoll kv store \
                 --shard {shard}` or `Replicated::store`. The log keeps room for that, so a state fills about a third of it \
                 at most: delete keys if it is too long"
            )
        } else {
            format!(
                "Let it drop old entries of shard {shard}: by a checkpoint of the engine, or with `plimsoll release` once \
                 no reader needs them"
            )
        };
        Some(format!(
            "node {} uses {} % of its log; leaders reject submits from 87 % on, or earlier in a short log. {advice}. Or \
             raise log.capacity_mib",
            node.node,
            status.log_used_permille / 10,
        ))
    }
}

impl NodeOverview {
    fn first_error(&self) -> Option<&ClientError> {
        self.shards.iter().find_map(|(_, status)| status.as_ref().err())
    }

    fn describe_silence(&self) -> Option<String> {
        let (node, error) = (format!("node {} ", self.node), self.first_error()?.to_string());
        Some(format!("{node}{}: {}", Problem::Unreachable.text(), error.strip_prefix(&node).unwrap_or(&error)))
    }

    fn describe_expiry(&self) -> String {
        format!(
            "the certificate of node {} expires within 30 days; then no new connection with it succeeds. Create a new one \
             with `plimsoll cert`, and run `plimsoll reload` there",
            self.node
        )
    }
}

/// One line that says whether all is well.
impl fmt::Display for Overview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let answering = self.nodes.iter().filter(|node| node.answers()).count();
        let (nodes, shards) = (self.nodes.len(), self.shards.len());
        let verdict = match self.verdict.worst_effect() {
            None if self.is_well() => "all is well",
            None => "records commit, without redundancy",
            Some(Effect::Outage) => "records cannot commit",
            Some(Effect::Unknown) => "the state is unknown",
            Some(Effect::NodeOutage | Effect::Warning) => "records commit, with problems",
        };
        let served = shards - self.unserved.len();
        write!(f, "{verdict}: {answering} of {nodes} nodes answer, {served} of {shards} shards serve")
    }
}
