//! `ListOffsets`, `OffsetCommit`, `OffsetFetch` and `OffsetDelete`.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::list_offsets_request::ListOffsetsPartition;
use kafka_protocol::messages::list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse};
use kafka_protocol::messages::offset_commit_request::OffsetCommitRequestPartition;
use kafka_protocol::messages::offset_commit_response::{OffsetCommitResponsePartition, OffsetCommitResponseTopic};
use kafka_protocol::messages::offset_delete_response::{OffsetDeleteResponsePartition, OffsetDeleteResponseTopic};
use kafka_protocol::messages::offset_fetch_response::{OffsetFetchResponsePartition, OffsetFetchResponseTopic};
use kafka_protocol::messages::{
    ListOffsetsRequest, ListOffsetsResponse, OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest,
    OffsetDeleteResponse, OffsetFetchRequest, OffsetFetchResponse,
};
use kafka_protocol::protocol::StrBytes;

use super::{KafkaSession, error_code, text};
use crate::kafka::broker::Broker;
use crate::kafka::groups::MemberClaim;
use crate::kafka::store::catalog::{CatalogChange, CatalogKey, CatalogValue, CommittedOffset};
use crate::kafka::store::{FoundOffset, OffsetQuery};
use crate::kafka::{KafkaResult, wall_clock_ms};

/// Kafka's `offset.metadata.max.bytes`.
const METADATA_BYTES_MAX: usize = 4096;

pub(super) async fn list(session: &KafkaSession<'_>, request: ListOffsetsRequest) -> ListOffsetsResponse {
    let (mut response, mut seen) = (ListOffsetsResponse::default(), BTreeSet::new());
    let named =
        request.topics.iter().flat_map(|topic| topic.partitions.iter().map(|it| (&**topic.name, it.partition_index)));
    session.broker.look_for(named).await;
    for topic in request.topics {
        let mut partitions = Vec::new();
        for partition in &topic.partitions {
            let is_new = seen.insert((partition.partition_index, topic.name.clone()));
            let found =
                if is_new { find(session, &topic.name, partition).await } else { Err(ResponseError::InvalidRequest) };
            let FoundOffset { offset, timestamp } = found.unwrap_or(FoundOffset::NONE);
            let answer = ListOffsetsPartitionResponse::default().with_partition_index(partition.partition_index);
            partitions.push(answer.with_error_code(error_code(&found)).with_offset(offset).with_timestamp(timestamp));
        }
        response.topics.push(ListOffsetsTopicResponse::default().with_name(topic.name).with_partitions(partitions));
    }
    response
}

async fn find(
    session: &KafkaSession<'_>,
    topic: &StrBytes,
    partition: &ListOffsetsPartition,
) -> KafkaResult<FoundOffset> {
    let broker = session.broker;
    let query = match partition.timestamp {
        ..-3 => return Err(ResponseError::UnsupportedVersion),
        -3 => OffsetQuery::HighestTimestamp,
        -2 => OffsetQuery::Earliest,
        -1 => OffsetQuery::Latest,
        timestamp => OffsetQuery::Timestamp(timestamp),
    };
    let _permit = broker.readers.acquire().await;
    let found = match broker.reader(topic, partition.partition_index)?.find_offset(query).await {
        // The log has dropped entries during the search. The client retries after this error.
        Err(ResponseError::OffsetOutOfRange) => return Err(ResponseError::LeaderNotAvailable),
        found => found?,
    };
    Ok(match (query, session.resets.note_lookup(broker, topic, partition.partition_index)) {
        (OffsetQuery::Latest, Some(floor)) => FoundOffset { offset: found.offset.min(floor), ..found },
        _ => found,
    })
}

pub(super) async fn commit(session: &KafkaSession<'_>, request: OffsetCommitRequest) -> OffsetCommitResponse {
    let KafkaSession { broker, standing, .. } = session;
    let claim = MemberClaim { id: &request.member_id, instance: request.group_instance_id.as_deref() };
    let coordinator = session.coordinator_of(&request.group_id).and_then(|coordinator| {
        let generation = request.generation_id_or_member_epoch;
        let checked =
            coordinator.with_group(&request.group_id, |group, now| group.check_commit(claim, generation, now));
        if generation >= 0 {
            standing.borrow_mut().note(&request.group_id, error_code(&checked));
        } else if standing.borrow().must_join(&request.group_id) {
            return Err(ResponseError::UnknownMemberId);
        }
        checked.map(|()| coordinator)
    });
    let (mut response, mut changes) = (OffsetCommitResponse::default(), Vec::new());
    for topic in request.topics {
        let answer = |partition: &OffsetCommitRequestPartition| {
            let change = coordinator.clone().and_then(|_| change(broker, &request.group_id, &topic.name, partition));
            let answer = OffsetCommitResponsePartition::default().with_error_code(error_code(&change));
            changes.extend(change);
            answer.with_partition_index(partition.partition_index)
        };
        let partitions = topic.partitions.iter().map(answer).collect();
        response.topics.push(OffsetCommitResponseTopic::default().with_name(topic.name).with_partitions(partitions));
    }
    if let Ok(coordinator) = coordinator
        && let Err(error) = coordinator.writer.write(changes).await
    {
        let partitions = response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
        partitions.filter(|it| it.error_code == 0).for_each(|it| it.error_code = error.code());
    }
    response
}

fn change(
    broker: &Broker,
    group: &str,
    topic: &str,
    partition: &OffsetCommitRequestPartition,
) -> KafkaResult<CatalogChange> {
    let (index, metadata) = (partition.partition_index, partition.committed_metadata.as_deref().unwrap_or_default());
    broker.catalog.shard_of(topic, index).ok_or(ResponseError::UnknownTopicOrPartition)?;
    if metadata.len() > METADATA_BYTES_MAX {
        return Err(ResponseError::OffsetMetadataTooLarge);
    }
    let offset = CommittedOffset {
        offset: partition.committed_offset,
        metadata: metadata.to_owned(),
        updated_ms: wall_clock_ms(),
    };
    Ok((CatalogKey::Offset(group.to_owned(), topic.to_owned(), index), Some(CatalogValue::Offset(offset))))
}

pub(super) async fn fetch(broker: &Broker, request: OffsetFetchRequest) -> OffsetFetchResponse {
    let confirmed = async { broker.coordinator()?.writer.confirm().await }.await;
    let offsets = confirmed.map(|()| broker.catalog.offsets(&request.group_id)).unwrap_or_default();
    let mut wanted = BTreeMap::<&str, BTreeSet<i32>>::new();
    match &request.topics {
        Some(topics) => topics.iter().for_each(|it| wanted.entry(&it.name).or_default().extend(&it.partition_indexes)),
        None => offsets.keys().for_each(|(topic, partition)| wanted.entry(topic).or_default().extend([partition])),
    }
    let topics = wanted.into_iter().map(|(topic, partitions)| {
        let partitions = partitions.into_iter().map(|partition| {
            let committed = offsets.get(&(topic.to_owned(), partition));
            OffsetFetchResponsePartition::default()
                .with_partition_index(partition)
                .with_error_code(error_code(&confirmed))
                .with_committed_offset(committed.map_or(-1, |it| it.offset))
                .with_metadata(Some(text(committed.map_or("", |it| &it.metadata))))
        });
        OffsetFetchResponseTopic::default().with_name(text(topic).into()).with_partitions(partitions.collect())
    });
    OffsetFetchResponse::default().with_error_code(error_code(&confirmed)).with_topics(topics.collect())
}

pub(super) async fn delete(broker: &Broker, request: OffsetDeleteRequest, is_admin: bool) -> OffsetDeleteResponse {
    let (group, mut topics) = (request.group_id.as_str(), Vec::new());
    let deleted = async {
        let coordinator =
            if is_admin { broker.coordinator()? } else { return Err(ResponseError::GroupAuthorizationFailed) };
        coordinator.check_consumers(group)?;
        let mut changes = Vec::new();
        for topic in &request.topics {
            let mut answer = OffsetDeleteResponseTopic::default().with_name(topic.name.clone());
            let unsubscribed = coordinator.check_unsubscribed(group, &topic.name);
            for index in topic.partitions.iter().map(|partition| partition.partition_index) {
                let found = broker.catalog.shard_of(&topic.name, index).ok_or(ResponseError::UnknownTopicOrPartition);
                let checked = found.and(unsubscribed);
                if checked.is_ok() {
                    changes.push((CatalogKey::Offset(group.to_owned(), topic.name.to_string(), index), None));
                }
                let partition = OffsetDeleteResponsePartition::default().with_partition_index(index);
                answer.partitions.push(partition.with_error_code(error_code(&checked)));
            }
            topics.push(answer);
        }
        coordinator.writer.write(changes).await
    };
    match deleted.await {
        Ok(()) => OffsetDeleteResponse::default().with_topics(topics),
        Err(error) => OffsetDeleteResponse::default().with_error_code(error.code()),
    }
}
