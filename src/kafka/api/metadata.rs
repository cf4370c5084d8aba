//! `Metadata`, `DescribeCluster` and `FindCoordinator`: how clients find the right node.
//!
//! Clients keep asking a node that they are connected to. A node that is *lost* therefore names the other nodes, and
//! closes the connection. It is lost while it is cut off, lacks changes of the catalog, or misses a leader for long.

use std::collections::BTreeSet;
use std::time::Instant;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_cluster_response::DescribeClusterBroker;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{
    BrokerId, DescribeClusterRequest, DescribeClusterResponse, FindCoordinatorRequest, FindCoordinatorResponse,
    MetadataRequest, MetadataResponse, TopicName,
};
use kafka_protocol::protocol::StrBytes;
use tokio::time::timeout;

use super::produce::NO_TRANSACTIONS;
use super::{error_code, roles, text, uuid};
use crate::kafka::KafkaResult;
use crate::kafka::broker::Broker;
use crate::kafka::cluster::controller::{TopicAction, TopicRequest};
use crate::kafka::store::catalog::{Topic, check_topic_name};
use crate::types::{Access, NodeId, NodeSet, ShardId};

/// The brokers and leaders that this node names in one response.
pub(super) struct Directions<'a> {
    broker: &'a Broker,
    access: &'a Access,
    /// Nodes that have an address for Kafka clients.
    addressed: NodeSet,
    /// Nodes that the response names as leaders.
    leaders: NodeSet,
    is_current: bool,
    pub(super) is_lost: bool,
}

fn broker_id(node: Option<NodeId>) -> BrokerId {
    BrokerId(node.map_or(-1, |node| node.0 as i32))
}

fn broker_ids(first: Option<NodeId>, nodes: NodeSet) -> Vec<BrokerId> {
    first
        .into_iter()
        .chain(nodes.iter().filter(|node| Some(*node) != first))
        .map(|node| broker_id(Some(node)))
        .collect()
}

impl<'a> Directions<'a> {
    pub(super) async fn find(broker: &'a Broker, access: &'a Access) -> Directions<'a> {
        let is_current = broker.cluster.catch_up().await;
        let addressed = (broker.options.brokers)().into_keys().collect();
        Directions { broker, access, addressed, leaders: NodeSet::default(), is_current, is_lost: !is_current }
    }

    /// Notes a leader that the response names. A node that is cut off knows none, even if it still leads.
    fn name(&mut self, leader: Option<NodeId>) -> Option<NodeId> {
        let leader = leader.filter(|node| self.addressed.contains(*node) && !self.broker.cluster.is_cut_off())?;
        self.leaders.insert(leader);
        Some(leader)
    }

    /// Returns the node that changes topics and coordinates all groups.
    fn controller(&mut self) -> Option<NodeId> {
        self.name(self.broker.catalog.journal.leader())
    }

    async fn leader_of(&mut self, shard: ShardId) -> Option<NodeId> {
        let (leader, term) = self.broker.leader_of(shard).await;
        if leader.is_none() {
            self.is_lost |= self.broker.cluster.view.borrow_mut().misses_leader(shard, term, Instant::now());
        }
        self.name(leader)
    }

    /// Returns the id, host and port of each broker. Call it after the leaders are named.
    fn brokers(&self) -> impl Iterator<Item = (BrokerId, StrBytes, i32)> + use<> {
        let (own, members) = (self.broker.options.node, self.broker.members());
        let (view, now) = (self.broker.cluster.view.borrow(), Instant::now());
        // Clients forget the brokers that a response lacks, so only a node in touch with the others leaves one out.
        let listed = if self.broker.cluster.is_cut_off() && !members.without(own).is_empty() {
            members.without(own)
        } else if self.is_lost || !view.hears_majority(now) {
            members
        } else {
            members.intersection(view.live(now))
        };
        let listed = listed.union(self.leaders);
        let addresses = (self.broker.options.brokers)().into_iter().filter(move |(node, _)| listed.contains(*node));
        addresses.map(|(node, at)| (broker_id(Some(node)), text(at.host()), at.port().into()))
    }

    /// Returns `None` for a request for all topics that this node cannot answer: a list has no place for an error.
    pub(super) async fn metadata(&mut self, request: MetadataRequest, version: i16) -> Option<MetadataResponse> {
        let catalog = &self.broker.catalog;
        let (mut response, mut names) = (MetadataResponse::default(), BTreeSet::<TopicName>::new());
        // Version 0 requests all topics with an empty list.
        let requested = request.topics.filter(|topics| version > 0 || !topics.is_empty());
        if requested.is_none() {
            names.extend(self.is_current.then(|| catalog.topics())?.into_iter().map(|(name, _)| text(name).into()));
        }
        for topic in requested.into_iter().flatten() {
            let name = topic.name.filter(|name| !name.is_empty() || topic.topic_id.is_nil());
            match name.or_else(|| Some(text(catalog.name_of(topic.topic_id.as_bytes())?).into())) {
                Some(name) => drop(names.insert(name)),
                None => {
                    let error =
                        if self.is_current { ResponseError::UnknownTopicId } else { ResponseError::LeaderNotAvailable };
                    let unknown = MetadataResponseTopic::default().with_name((version < 12).then(TopicName::default));
                    response.topics.push(unknown.with_topic_id(topic.topic_id).with_error_code(error.code()));
                }
            }
        }
        for name in names {
            let found = self.find_topic(&name, request.allow_auto_topic_creation).await;
            let mut topic = MetadataResponseTopic::default().with_error_code(error_code(&found));
            if let Ok(found) = found {
                topic.topic_id = uuid(catalog.topic_id(&name, &found));
                topic.partitions = self.partitions(&found).await;
                if request.include_topic_authorized_operations {
                    let written = if found.is_stream { &[][..] } else { &found.shards };
                    topic.topic_authorized_operations = roles::topic_operations(self.access, written);
                }
            }
            response.topics.push(topic.with_name(Some(name)));
        }
        response.controller_id = broker_id(self.controller());
        response.cluster_authorized_operations = self.cluster_operations(request.include_cluster_authorized_operations);
        for (id, host, port) in self.brokers() {
            response.brokers.push(MetadataResponseBroker::default().with_node_id(id).with_host(host).with_port(port));
        }
        Some(response.with_cluster_id(self.broker.cluster_id().map(text)))
    }

    /// Returns a topic, and creates it if the client, its role and the configuration allow that.
    async fn find_topic(&self, name: &str, may_create: bool) -> KafkaResult<Topic> {
        let Directions { broker, access, .. } = *self;
        check_topic_name(name).map_err(|_| ResponseError::InvalidTopicException)?;
        let found = broker.topic(name);
        let is_missing = matches!(found, Err(ResponseError::UnknownTopicOrPartition));
        if !(is_missing && may_create && broker.options.auto_create_topics && roles::is_admin(access)) {
            return found;
        }
        let action = TopicAction::Create { partitions: broker.options.default_partitions, settings: Vec::new() };
        let request = TopicRequest { name: name.to_owned(), action, validate_only: false };
        match timeout(2 * broker.cluster.hold, broker.cluster.change_topic(request)).await {
            Ok(Err((error, what))) if !error.is_retriable() && error != ResponseError::TopicAlreadyExists => {
                broker.warn(format_args!("topic {name} is not created on first use: {what}"));
                found
            }
            _ => broker.catalog.topic(name).ok_or(ResponseError::LeaderNotAvailable),
        }
    }

    /// Describes partitions without leader epochs. Consumers need those to detect truncation, which committed entries
    /// exclude. The leader is the first replica, because Kafka's tools would take any other for a fault.
    async fn partitions(&mut self, topic: &Topic) -> Vec<MetadataResponsePartition> {
        let mut partitions = Vec::new();
        for (index, &shard) in (0..).zip(&topic.shards) {
            let leader = self.leader_of(ShardId(shard)).await;
            let (view, members, now) = (self.broker.cluster.view.borrow(), self.broker.members(), Instant::now());
            let in_sync = leader.map(|leader| view.in_sync(leader, now)).unwrap_or_default();
            let partition = MetadataResponsePartition::default()
                .with_partition_index(index)
                .with_error_code(error_code(&leader.ok_or(ResponseError::LeaderNotAvailable)))
                .with_leader_id(broker_id(leader))
                .with_replica_nodes(broker_ids(leader, members))
                .with_isr_nodes(broker_ids(leader, in_sync))
                .with_offline_replicas(broker_ids(None, members.difference(view.live(now)).difference(in_sync)));
            partitions.push(partition);
        }
        partitions
    }

    fn cluster_operations(&self, is_requested: bool) -> i32 {
        if is_requested { roles::cluster_operations(self.access) } else { roles::NOT_REQUESTED }
    }

    pub(super) fn describe_cluster(&mut self, request: &DescribeClusterRequest) -> DescribeClusterResponse {
        let mut response = DescribeClusterResponse::default()
            .with_cluster_id(text(self.broker.cluster_id().unwrap_or_default()))
            .with_controller_id(broker_id(self.controller()))
            .with_cluster_authorized_operations(self.cluster_operations(request.include_cluster_authorized_operations));
        for (id, host, port) in self.brokers() {
            response.brokers.push(DescribeClusterBroker::default().with_broker_id(id).with_host(host).with_port(port));
        }
        response
    }

    pub(super) fn find_coordinator(&mut self, request: &FindCoordinatorRequest) -> FindCoordinatorResponse {
        let response = FindCoordinatorResponse::default().with_node_id(broker_id(None)).with_error_message(None);
        if request.key_type != 0 {
            let message = text("Plimsoll does not support transactions; remove transactional.id");
            return response.with_error_code(NO_TRANSACTIONS.code()).with_error_message(Some(message));
        }
        let controller = broker_id(self.controller());
        match self.brokers().find(|(id, ..)| *id == controller) {
            Some((id, host, port)) => response.with_node_id(id).with_host(host).with_port(port),
            None => response.with_error_code(ResponseError::CoordinatorNotAvailable.code()),
        }
    }
}
