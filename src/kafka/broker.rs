//! The state that all connections of a gateway share.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use tokio::sync::Semaphore;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::cluster::GatewayCluster;
use super::cluster::controller::{Controller, TopicAction, TopicRequest};
use super::codec::compression::RecordBuffer;
use super::groups::Coordinator;
use super::settings::{self, DescribedSetting};
use super::store::catalog::{Catalog, CatalogWriter, Topic};
use super::store::forgotten::ProducerIds;
use super::store::journal::{Journal, RETRY_PAUSE};
use super::store::partition::Partition;
use super::store::ring::{LaneRing, ShardClient};
use super::store::share::LaneShare;
use super::store::stream::StreamPartition;
use super::store::{PartitionReader, QueueBudget};
use super::{DEFAULT_RETENTION_MS, GatewayOptions, KafkaResult};
use crate::logging::Reporter;
use crate::types::{ClusterLevel, NodeId, NodeSet, ShardId, Term, Time};

/// Requests that read logs at the same time. It bounds the memory of incomplete responses.
const READERS_MAX: usize = 16;

/// Pause between two comparisons of the file's retentions with the catalog.
const RETENTION_PERIOD: Duration = Duration::from_millis(100);

pub(super) struct Broker {
    pub(super) options: GatewayOptions,
    pub(super) catalog: Rc<Catalog>,
    pub(super) cluster: Rc<GatewayCluster>,
    pub(super) budget: QueueBudget,
    pub(super) readers: Semaphore,
    pub(super) record_buffer: RefCell<RecordBuffer>,
    pub(super) producer_ids: ProducerIds,
    rings: Vec<Rc<LaneRing>>,
    partitions: BTreeMap<ShardId, Partition>,
    /// Present while this node leads the catalog's shard.
    coordinator: RefCell<Option<Rc<Coordinator>>>,
    reporter: RefCell<Reporter>,
    started: Instant,
}

impl Broker {
    /// Starts a task for each reserved shard.
    pub(super) fn start(options: GatewayOptions, rings: Vec<Rc<LaneRing>>) -> Rc<Broker> {
        let journal = |shard| Journal::new(ShardClient::new(&rings, ShardId(shard)));
        let (data_shards, budget) = (options.shards.start..options.shards.end - 1, QueueBudget::default());
        let catalog = Rc::new(Catalog::new(journal(data_shards.end), data_shards.clone(), &options));
        let mut shares = BTreeMap::new();
        let mut partitions = BTreeMap::new();
        for shard in data_shards.map(ShardId) {
            let new_share = || Rc::new(LaneShare::new(ShardClient::new(&rings, shard), Rc::clone(&catalog)));
            let share = Rc::clone(shares.entry(shard.lane(rings.len() as u16).0).or_insert_with(new_share));
            partitions.insert(shard, Partition::new(journal(shard.0), Rc::clone(&catalog), budget.clone(), share));
        }
        for share in shares.into_values() {
            spawn_local(async move { share.run().await });
        }
        let broker = Rc::new(Broker {
            partitions,
            cluster: GatewayCluster::start(&options, Rc::clone(&catalog), &rings),
            catalog,
            budget,
            record_buffer: RefCell::default(),
            producer_ids: ProducerIds::default(),
            readers: Semaphore::new(READERS_MAX),
            coordinator: RefCell::default(),
            reporter: RefCell::default(),
            started: Instant::now(),
            options,
            rings,
        });
        for &shard in broker.partitions.keys() {
            let (serving, reporting) = (Rc::clone(&broker), Rc::clone(&broker));
            spawn_local(async move {
                serving.cluster.await_first_read().await;
                serving.partitions[&shard].run(async |since| serving.cluster.await_catalog_of(since).await).await
            });
            spawn_local(async move { reporting.partitions[&shard].report_retention().await });
        }
        spawn_local(Rc::clone(&broker).run_catalog());
        spawn_local(Rc::clone(&broker).store_declared_retentions());
        broker
    }

    async fn run_catalog(self: Rc<Broker>) {
        let journal = &self.catalog.journal;
        loop {
            let term = tokio::select! {
                term = journal.await_leadership() => term,
                never = self.catalog.follow() => match never {},
            };
            let _ = self.coordinate(term).await;
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Serves as controller and group coordinator until this node no longer leads the catalog's shard.
    async fn coordinate(&self, term: Term) -> KafkaResult<()> {
        self.cluster.survey().await?;
        let writer = Rc::new(CatalogWriter::recover(&self.catalog, term).await?);
        let coordinator = Rc::new(Coordinator::new(Rc::clone(&writer)));
        self.coordinator.replace(Some(Rc::clone(&coordinator)));
        tokio::select! {
            () = writer.run() => {}
            () = self.cluster.control(Controller::new(self, &writer)) => {}
            _ = async { tokio::join!(self.create_declared_topics(), coordinator.run_timers()) } => {}
        }
        self.coordinator.take();
        coordinator.resign();
        Ok(())
    }

    async fn create_declared_topics(&self) {
        for (name, declared) in &self.options.topics {
            let what = loop {
                let request = TopicRequest { name: name.clone(), action: TopicAction::Declare, validate_only: false };
                match self.cluster.execute(request).await {
                    Err((error, _)) if error.is_retriable() => sleep(Duration::from_millis(100)).await,
                    Err(_) if self.catalog.topic(name).is_some_and(|topic| topic.matches(declared)) => break None,
                    Err((ResponseError::TopicAlreadyExists, _)) => {
                        break Some("the topic exists with other partitions; add the missing ones with CreatePartitions, or choose another name".to_owned());
                    }
                    created => break created.err().map(|(_, what)| what),
                }
            };
            if let Some(what) = what {
                self.warn(format_args!("kafka.topics.{name} is not created: {what}"));
            }
        }
    }

    /// Passes the retentions of this node's file to the catalog, from which all partitions take them.
    async fn store_declared_retentions(self: Rc<Broker>) {
        loop {
            sleep(RETENTION_PERIOD).await;
            for (name, _) in self.catalog.topics() {
                let Some(action) = self.retention_action(&name) else { continue };
                let request = TopicRequest { name: name.clone(), action, validate_only: false };
                if let Err((error, what)) = self.cluster.change_topic(request).await
                    && !error.is_retriable()
                {
                    self.warn(format_args!("the retention of {name} is not stored: {what}"));
                }
            }
        }
    }

    /// Returns the change that this node's file asks for. A longer retention counts at once. A shorter retention, and
    /// the end of a client's setting, wait until all members have the same file.
    fn retention_action(&self, name: &str) -> Option<TopicAction> {
        let topic = self.catalog.topic(name)?;
        let retention_ms = self.catalog.wanted_retention_ms(name, &topic);
        let replaced_ms = self.catalog.replaced_retention_ms(name, &topic);
        if replaced_ms.is_none() && retention_ms > topic.retention_ms {
            return Some(TopicAction::Lengthen { retention_ms });
        }
        let changes_setting = match self.options.topics.get(name) {
            Some(declared) => replaced_ms.is_some_and(|it| it != declared.stated_retention_ms().unwrap_or(0)),
            None => replaced_ms.is_none() && !matches!(topic.retention_ms, 0 | DEFAULT_RETENTION_MS),
        };
        // At the level of 0.1.3, a single file with 0 would seem to agree with files that lack the key.
        if retention_ms == 0 && topic.retention_ms > 0 && self.catalog.level.get() == ClusterLevel::Last {
            return None;
        }
        let is_due = (changes_setting || retention_ms != topic.retention_ms) && self.coordinator().is_ok();
        (is_due && self.has_equal_files()).then_some(TopicAction::AdoptFiles)
    }

    pub(super) fn has_equal_files(&self) -> bool {
        self.cluster.view.borrow().has_equal_settings(&self.options, Instant::now())
    }

    /// Returns the id that clients see. `None` while this node has not read it yet.
    pub(super) fn cluster_id(&self) -> Option<String> {
        let name = &self.options.cluster;
        match self.catalog.state().cluster_id {
            None => self.coordinator().is_ok().then(|| name.clone()),
            Some(0) => Some(name.clone()),
            Some(id) => Some(format!("{name}-{id:016x}")),
        }
    }

    /// Logs a warning, at a limited rate.
    pub(super) fn warn(&self, line: fmt::Arguments<'_>) {
        self.reporter.borrow_mut().log(Time(0).plus(self.started.elapsed()), line);
    }

    pub(super) fn coordinator(&self) -> KafkaResult<Rc<Coordinator>> {
        self.coordinator.borrow().clone().ok_or(ResponseError::NotCoordinator)
    }

    /// Returns the nodes that hold every partition: the configured nodes, until the log names any.
    pub(super) fn members(&self) -> NodeSet {
        let members = self.cluster.view.borrow().members();
        if members.is_empty() { (self.options.brokers)().into_keys().collect() } else { members }
    }

    /// Returns the number of nodes that have each committed record.
    pub(super) fn majority(&self) -> usize {
        self.cluster.view.borrow().voters().majority()
    }

    /// Brings the catalog up to date if it lacks one of these partitions. The partition may have just been created.
    pub(super) async fn look_for(&self, mut partitions: impl Iterator<Item = (&str, i32)>) {
        if partitions.any(|(topic, partition)| self.catalog.shard_of(topic, partition).is_none()) {
            self.cluster.catch_up().await;
        }
    }

    /// Returns a topic. Denies it only if the catalog was current when a request last looked.
    pub(super) fn topic(&self, name: &str) -> KafkaResult<Topic> {
        self.catalog.topic(name).ok_or_else(|| {
            if self.may_exist(name) {
                ResponseError::LeaderNotAvailable
            } else {
                ResponseError::UnknownTopicOrPartition
            }
        })
    }

    fn may_exist(&self, topic: &str) -> bool {
        !self.cluster.was_current() || self.options.topics.contains_key(topic) && self.catalog.topic(topic).is_none()
    }

    pub(super) fn describe_settings(&self, name: &str, topic: &Topic) -> Vec<DescribedSetting> {
        settings::describe(self.catalog.settings(name), self.catalog.retention_ms(name, topic), self.majority())
    }

    /// Returns the shard of a topic's partition.
    pub(super) fn shard_of(&self, topic: &str, partition: i32) -> KafkaResult<ShardId> {
        let shard = self.catalog.shard_of(topic, partition);
        shard.ok_or_else(|| {
            if self.may_exist(topic) {
                ResponseError::NotLeaderOrFollower
            } else {
                ResponseError::UnknownTopicOrPartition
            }
        })
    }

    /// Returns the partition that producers write to this shard. `None` for an engine's stream.
    pub(super) fn partition(&self, shard: ShardId) -> Option<&Partition> {
        self.partitions.get(&shard)
    }

    pub(super) fn reader(&self, topic: &str, partition: i32) -> KafkaResult<PartitionReader> {
        let shard = self.shard_of(topic, partition)?;
        match (self.partition(shard), &self.options.watermarks) {
            (Some(partition), _) => partition.leader().map(PartitionReader::Produced),
            (None, Some(table)) if self.topic(topic)?.is_stream && self.cluster.has_read_catalog() => {
                let offsets = self.catalog.state().raised.of_stream(shard.0);
                Ok(PartitionReader::Stream(StreamPartition::new(ShardClient::new(&self.rings, shard), table, offsets)))
            }
            // This node has just started, or another node has a higher `kafka.shards`.
            (None, _) => Err(ResponseError::NotLeaderOrFollower),
        }
    }

    /// Returns the leader of a shard as far as this node knows, and the term.
    pub(super) async fn leader_of(&self, shard: ShardId) -> (Option<NodeId>, Term) {
        let known = match self.partition(shard) {
            Some(partition) => partition.journal.status().map(|status| (status.leader, status.term)),
            // A subscription to a stream would cost its lane a reply for each commit.
            None => ShardClient::new(&self.rings, shard).status().await.ok().map(|status| (status.leader, status.term)),
        };
        known.unwrap_or((None, Term(0)))
    }
}
