//! `ApiVersions`, `Metadata`, `DescribeCluster` and `FindCoordinator`: how clients find the right node.

use std::collections::BTreeSet;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::describe_cluster_response::DescribeClusterBroker;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{
    ApiKey, ApiVersionsResponse, BrokerId, DescribeClusterResponse, FindCoordinatorRequest, FindCoordinatorResponse,
    MetadataRequest, MetadataResponse, TopicName,
};
use kafka_protocol::protocol::StrBytes;

use super::produce::NO_TRANSACTIONS;
use super::{error_code, text};
use crate::kafka::broker::Broker;
use crate::kafka::codec::APIS;
use crate::types::{NodeId, ShardId};

pub(super) fn api_versions(is_known_version: bool) -> ApiVersionsResponse {
    let apis = APIS.iter().map(|api| {
        // librdkafka compresses only if version 0 is announced. Kafka 4 announces it for the same reason.
        let first = if api.key == ApiKey::Produce { 0 } else { *api.versions.start() };
        ApiVersion::default().with_api_key(api.key as i16).with_min_version(first).with_max_version(*api.versions.end())
    });
    let error_code = if is_known_version { 0 } else { ResponseError::UnsupportedVersion.code() };
    ApiVersionsResponse::default().with_error_code(error_code).with_api_keys(apis.collect())
}

fn broker_id(node: Option<NodeId>) -> BrokerId {
    BrokerId(node.map_or(-1, |node| node.0 as i32))
}

/// Returns the id, host and port of each broker.
fn endpoints(broker: &Broker) -> impl Iterator<Item = (BrokerId, StrBytes, i32)> {
    broker.options.brokers.iter().map(|(node, at)| (broker_id(Some(*node)), text(at.host()), at.port().into()))
}

pub(super) async fn metadata(broker: &Broker, request: MetadataRequest, version: i16) -> MetadataResponse {
    // Version 0 requests all topics with an empty list.
    let names: BTreeSet<TopicName> = match request.topics.filter(|topics| version > 0 || !topics.is_empty()) {
        Some(topics) => topics.into_iter().filter_map(|topic| topic.name).collect(),
        None => broker.catalog.topics().into_iter().map(|(name, _)| text(name).into()).collect(),
    };
    let mut topics = Vec::new();
    for name in names {
        topics.push(topic_metadata(broker, name).await);
    }
    let describe =
        |(id, host, port)| MetadataResponseBroker::default().with_node_id(id).with_host(host).with_port(port);
    MetadataResponse::default()
        .with_cluster_id(Some(text(&broker.options.cluster)))
        .with_controller_id(broker_id(broker.controller()))
        .with_brokers(endpoints(broker).map(describe).collect())
        .with_topics(topics)
}

/// Describes a topic without leader epochs. Consumers need those to detect truncation, which committed entries exclude.
async fn topic_metadata(broker: &Broker, name: TopicName) -> MetadataResponseTopic {
    let (topic, replicas) = (broker.topic(&name), Vec::from_iter(endpoints(broker).map(|(id, ..)| id)));
    let mut response = MetadataResponseTopic::default().with_name(Some(name)).with_error_code(error_code(&topic));
    for (index, shard) in (0..).zip(topic.into_iter().flat_map(|topic| topic.shards)) {
        let leader = broker.leader_of(ShardId(shard)).await;
        let partition = MetadataResponsePartition::default()
            .with_partition_index(index)
            .with_error_code(error_code(&leader.ok_or(ResponseError::LeaderNotAvailable)))
            .with_leader_id(broker_id(leader))
            .with_replica_nodes(replicas.clone())
            .with_isr_nodes(replicas.clone());
        response.partitions.push(partition);
    }
    response
}

pub(super) fn describe(broker: &Broker) -> DescribeClusterResponse {
    let describe =
        |(id, host, port)| DescribeClusterBroker::default().with_broker_id(id).with_host(host).with_port(port);
    DescribeClusterResponse::default()
        .with_cluster_id(text(&broker.options.cluster))
        .with_controller_id(broker_id(broker.controller()))
        .with_brokers(endpoints(broker).map(describe).collect())
}

pub(super) fn find_coordinator(broker: &Broker, request: &FindCoordinatorRequest) -> FindCoordinatorResponse {
    let response = FindCoordinatorResponse::default().with_node_id(broker_id(None)).with_error_message(None);
    if request.key_type != 0 {
        let message = text("Plimsoll does not support transactions; remove transactional.id");
        return response.with_error_code(NO_TRANSACTIONS.code()).with_error_message(Some(message));
    }
    match endpoints(broker).find(|(id, ..)| *id == broker_id(broker.controller())) {
        Some((id, host, port)) => response.with_node_id(id).with_host(host).with_port(port),
        None => response.with_error_code(ResponseError::CoordinatorNotAvailable.code()),
    }
}
