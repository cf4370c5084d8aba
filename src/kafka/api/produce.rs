//! `Produce` and `InitProducerId`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::produce_request::PartitionProduceData;
use kafka_protocol::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
use kafka_protocol::messages::{
    InitProducerIdRequest, InitProducerIdResponse, ProduceRequest, ProduceResponse, RequestHeader,
};
use tokio::time::{Instant, timeout_at};

use super::{error_code, text};
use crate::kafka::broker::Broker;
use crate::kafka::codec::batch::RecordBatch;
use crate::kafka::codec::encode_response;
use crate::kafka::store::journal::BODY_BYTES_MAX;
use crate::kafka::{KafkaResult, random_id, wall_clock_ms};
use crate::types::{Access, Acks};

/// The error for transactions. Clients report it at once, and do not retry.
pub(super) const NO_TRANSACTIONS: ResponseError = ResponseError::TransactionalIdAuthorizationFailed;

/// Kafka's `message.timestamp.after.max.ms`. One later timestamp would make all searches before it read the whole log.
const TIMESTAMP_AHEAD_MS_MAX: u64 = 3_600_000;

/// Queues all batches at once. The future returns the response's frame.
pub(super) fn produce<'a>(
    broker: &'a Broker,
    access: &Access,
    header: RequestHeader,
    request: ProduceRequest,
) -> impl Future<Output = Result<Vec<u8>, String>> + use<'a> {
    let acks = match request.acks {
        _ if request.transactional_id.is_some() => Err(NO_TRANSACTIONS),
        -1 => Ok(Acks::Quorum),
        0 | 1 => Ok(Acks::Leader),
        _ => Err(ResponseError::InvalidRequiredAcks),
    };
    let deadline = Instant::now() + Duration::from_millis(request.timeout_ms.max(0) as u64);
    let mut topics = Vec::new();
    for topic in request.topic_data {
        let queue = |data: &PartitionProduceData| {
            (data.index, acks.and_then(|acks| queue(broker, access, &topic.name, data, acks)))
        };
        topics.push((Vec::from_iter(topic.partition_data.iter().map(queue)), topic.name));
    }
    async move {
        let (mut response, metrics) = (ProduceResponse::default(), &broker.options.metrics);
        for (partitions, name) in topics {
            let mut topic = TopicProduceResponse::default().with_name(name);
            for (index, queued) in partitions {
                let offset = match queued {
                    Ok(offset) if request.acks == -1 => {
                        timeout_at(deadline, offset).await.unwrap_or(Err(ResponseError::RequestTimedOut))
                    }
                    Ok(offset) => offset.await,
                    Err(error) => Err(error),
                };
                let counter = if offset.is_ok() { &metrics.accepted_batches } else { &metrics.failed_batches };
                counter.fetch_add(1, Ordering::Relaxed);
                // Only a closed connection makes a producer without responses look for the leader.
                if let (0, Err(error)) = (request.acks, offset) {
                    return Err(format!("records with acks=0 for partition {index} were rejected: {error}"));
                }
                topic.partition_responses.push(partition_response(index, offset));
            }
            response.responses.push(topic);
        }
        if request.acks == 0 { Ok(Vec::new()) } else { encode_response(&header, &response) }
    }
}

fn queue(
    broker: &Broker,
    access: &Access,
    topic: &str,
    data: &PartitionProduceData,
    acks: Acks,
) -> KafkaResult<impl Future<Output = KafkaResult<i64>> + use<>> {
    let (shard, records) = (broker.shard_of(topic, data.index)?, data.records.as_deref().unwrap_or_default());
    match broker.partition(shard) {
        _ if !access.may_write(shard) => Err(ResponseError::TopicAuthorizationFailed),
        _ if records.len() > BODY_BYTES_MAX => Err(ResponseError::MessageTooLarge),
        Some(partition) => Ok(partition.leader()?.produce(check_batch(records)?, acks)),
        None if broker.topic(topic)?.is_stream => Err(ResponseError::InvalidTopicException),
        None => Err(ResponseError::NotLeaderOrFollower),
    }
}

fn check_batch(records: &[u8]) -> KafkaResult<RecordBatch<'_>> {
    let (batch, latest) = (RecordBatch::check(records)?, wall_clock_ms() + TIMESTAMP_AHEAD_MS_MAX);
    if batch.timestamp_max() > latest as i64 { Err(ResponseError::InvalidTimestamp) } else { Ok(batch) }
}

fn partition_response(index: i32, offset: KafkaResult<i64>) -> PartitionProduceResponse {
    let message = match offset {
        Err(ResponseError::InvalidTopicException) => Some("only the engine writes this topic; choose another"),
        Err(ResponseError::KafkaStorageError) => Some("the log is full or busy; retry, and see `plimsoll status`"),
        Err(ResponseError::NotEnoughReplicas) => Some("too many records wait for their commit; retry"),
        _ => None,
    };
    PartitionProduceResponse::default()
        .with_index(index)
        .with_error_code(error_code(&offset))
        .with_error_message(message.map(text))
        .with_base_offset(offset.unwrap_or(-1))
        // A lower bound. With -1, Java's producer would never recover from `UnknownProducerId`.
        .with_log_start_offset(0)
}

/// Returns a random id, for which the nodes need no agreement.
pub(super) fn init_producer_id(request: &InitProducerIdRequest) -> InitProducerIdResponse {
    match request.transactional_id {
        Some(_) => InitProducerIdResponse::default().with_error_code(NO_TRANSACTIONS.code()),
        None => InitProducerIdResponse::default().with_producer_id(((random_id() >> 1) as i64).into()),
    }
}
