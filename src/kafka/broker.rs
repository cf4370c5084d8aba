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

use super::groups::Coordinator;
use super::store::catalog::{Catalog, CatalogWriter, Topic};
use super::store::journal::{Journal, RETRY_PAUSE};
use super::store::partition::Partition;
use super::store::ring::{LaneRing, ShardClient};
use super::store::stream::StreamPartition;
use super::store::{PartitionReader, QueueBudget};
use super::{GatewayOptions, KafkaResult};
use crate::io::link::Reporter;
use crate::types::{NodeId, ShardId, Term, Time};

/// Requests that read logs at the same time. It bounds the memory of incomplete responses.
const READERS_MAX: usize = 16;

pub(super) struct Broker {
    pub(super) options: GatewayOptions,
    pub(super) catalog: Rc<Catalog>,
    pub(super) readers: Semaphore,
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
        let partition = |shard| (ShardId(shard), Partition::new(journal(shard), budget.clone()));
        let broker = Rc::new(Broker {
            partitions: data_shards.clone().map(partition).collect(),
            catalog: Rc::new(Catalog::new(journal(data_shards.end), data_shards, options.metrics.clone())),
            readers: Semaphore::new(READERS_MAX),
            coordinator: RefCell::default(),
            reporter: RefCell::default(),
            started: Instant::now(),
            options,
            rings,
        });
        for &shard in broker.partitions.keys() {
            let broker = Rc::clone(&broker);
            spawn_local(async move { broker.partitions[&shard].run(|| broker.retention_of(shard)).await });
        }
        spawn_local(Rc::clone(&broker).run_catalog());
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
        let writer = Rc::new(CatalogWriter::recover(&self.catalog, term).await?);
        let coordinator = Rc::new(Coordinator::new(Rc::clone(&writer)));
        self.coordinator.replace(Some(Rc::clone(&coordinator)));
        tokio::select! {
            () = writer.run() => {}
            _ = async { tokio::join!(self.create_declared_topics(&writer), coordinator.run_timers()) } => {}
        }
        self.coordinator.take();
        coordinator.resign();
        Ok(())
    }

    async fn create_declared_topics(&self, writer: &Rc<CatalogWriter>) {
        for (name, declared) in &self.options.topics {
            let what = loop {
                match writer.create_topic(name, declared).await {
                    Err((error, _)) if error.is_retriable() => sleep(Duration::from_millis(100)).await,
                    Err(_) if self.catalog.topic(name).is_some_and(|topic| topic.matches(declared)) => break None,
                    Err((ResponseError::TopicAlreadyExists, _)) => {
                        break Some("the topic exists with other partitions; choose another name".to_owned());
                    }
                    created => break created.err().map(|(_, what)| what),
                }
            };
            if let Some(what) = what {
                self.warn(format_args!("kafka.topics.{name} is not created: {what}"));
            }
        }
    }

    /// Logs a warning, at a limited rate.
    pub(super) fn warn(&self, line: fmt::Arguments<'_>) {
        self.reporter.borrow_mut().log(Time(0).plus(self.started.elapsed()), line);
    }

    pub(super) fn coordinator(&self) -> KafkaResult<Rc<Coordinator>> {
        self.coordinator.borrow().clone().ok_or(ResponseError::NotCoordinator)
    }

    /// Returns the node that creates topics and coordinates all groups.
    pub(super) fn controller(&self) -> Option<NodeId> {
        self.catalog.journal.leader().filter(|node| self.options.brokers.contains_key(node))
    }

    pub(super) fn topic(&self, name: &str) -> KafkaResult<Topic> {
        self.catalog.topic(name).ok_or_else(|| {
            let may_exist = !self.catalog.is_loaded() || self.options.topics.contains_key(name);
            if may_exist { ResponseError::LeaderNotAvailable } else { ResponseError::UnknownTopicOrPartition }
        })
    }

    /// Returns a topic's retention. The configuration overrides the catalog, which a full log cannot change.
    pub(super) fn retention_ms(&self, name: &str, topic: &Topic) -> u64 {
        self.options.topics.get(name).map_or(topic.retention_ms, |declared| declared.retention_ms)
    }

    /// Returns the retention of a shard's records. `None` while this node does not know the shard's topic.
    fn retention_of(&self, shard: ShardId) -> Option<u64> {
        let (name, topic) = self.catalog.topics().into_iter().find(|(_, topic)| topic.shards.contains(&shard.0))?;
        Some(self.retention_ms(&name, &topic))
    }

    /// Returns the shard of a topic's partition.
    pub(super) fn shard_of(&self, topic: &str, partition: i32) -> KafkaResult<ShardId> {
        let shard = self.catalog.shard_of(topic, partition);
        shard.ok_or_else(|| match self.topic(topic) {
            Err(ResponseError::LeaderNotAvailable) => ResponseError::NotLeaderOrFollower,
            _ => ResponseError::UnknownTopicOrPartition,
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
            (None, Some(table)) if self.topic(topic)?.is_stream => {
                Ok(PartitionReader::Stream(StreamPartition::new(ShardClient::new(&self.rings, shard), table)))
            }
            // Another node has a higher `kafka.shards`.
            (None, _) => Err(ResponseError::NotLeaderOrFollower),
        }
    }

    pub(super) async fn leader_of(&self, shard: ShardId) -> Option<NodeId> {
        let leader = match self.partition(shard) {
            Some(partition) => partition.journal.leader(),
            // A subscription to a stream would cost its lane a reply for each commit.
            None => ShardClient::new(&self.rings, shard).status().await.ok()?.leader,
        };
        leader.filter(|node| self.options.brokers.contains_key(node))
    }
}
