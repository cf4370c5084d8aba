//! `Produce` and `InitProducerId`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::produce_request::PartitionProduceData;
use kafka_protocol::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
use kafka_protocol::messages::{
    InitProducerIdRequest, InitProducerIdResponse, ProduceRequest, ProduceResponse, RequestHeader,
};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{ResponseFrame, error_code, text};
use crate::kafka::broker::Broker;
use crate::kafka::codec::batch::{ProducerSequence, RecordBatch};
use crate::kafka::codec::encode_response;
use crate::kafka::store::partition::{PartitionLeader, ProducedBatch};
use crate::kafka::store::producers::FORGOTTEN_PRODUCER;
use crate::kafka::store::share::SHARE_FULL;
use crate::kafka::{KafkaResult, random_id, settings, wall_clock_ms};
use crate::types::{Access, Acks};

/// The error for transactions. Clients report it at once, and do not retry.
pub(super) const NO_TRANSACTIONS: ResponseError = ResponseError::TransactionalIdAuthorizationFailed;

/// Kafka's `message.timestamp.after.max.ms`. One later timestamp would make all searches before it read the whole log.
const TIMESTAMP_AHEAD_MS_MAX: u64 = 3_600_000;

const SHARE_ADVICE: &str = "the topic has filled its share of the log; raise log.capacity_mib, or set retention.ms on \
                            the topic; beside an engine, give it retention_ms in kafka.topics instead; then \
                            restart the producer if it still fails";

const FORGOTTEN_ADVICE: &str = "the partition has forgotten this producer, and may have the batch already; check that, \
                                and continue with later timestamps or with a new producer";

/// Batches that a connection remembers as unsettled.
const UNSETTLED_MAX: usize = 1024;

/// Time after which the checks of one request's batches give other connections a turn.
const CHECK_SLICE: Duration = Duration::from_millis(2);

/// The last batch of each producer and partition on a connection, while it has no final answer. Such a batch waits for
/// its commit, or was rejected with an error that the producer retries after.
#[derive(Default)]
pub(super) struct UnsettledBatches {
    /// By the hash of topic, partition and producer. A hash is shorter than the name of a topic.
    batches: BTreeMap<u64, ProducerSequence>,
    hasher: RandomState,
}

impl UnsettledBatches {
    /// Notes a batch. Returns whether it follows an unsettled one. A retry does not: it begins with the oldest batch.
    fn arrive(&mut self, topic: &str, partition: i32, batch: ProducerSequence) -> bool {
        if self.batches.len() == UNSETTLED_MAX {
            self.batches.pop_first();
        }
        let earlier = self.batches.insert(self.hasher.hash_one((topic, partition, batch.producer)), batch);
        earlier.is_some_and(|earlier| batch.follows(earlier))
    }

    fn settle(&mut self, topic: &str, partition: i32, batch: ProducerSequence) {
        let key = self.hasher.hash_one((topic, partition, batch.producer));
        if self.batches.get(&key) == Some(&batch) {
            self.batches.remove(&key);
        }
    }
}

/// A batch of a request. `F` yields its base offset.
struct PendingBatch<F> {
    partition: i32,
    sequence: Option<ProducerSequence>,
    /// The partition's first offset, and the queued write.
    queued: KafkaResult<(i64, F)>,
}

/// Queues all batches. The returned future yields the response's frame.
pub(super) async fn begin<'a>(
    broker: &'a Broker,
    unsettled: &'a RefCell<UnsettledBatches>,
    access: &Access,
    header: RequestHeader,
    request: ProduceRequest,
) -> impl Future<Output = ResponseFrame> + use<'a> {
    let acks = match request.acks {
        _ if request.transactional_id.is_some() => Err(NO_TRANSACTIONS),
        -1 => Ok(Acks::Quorum),
        0 | 1 => Ok(Acks::Leader),
        _ => Err(ResponseError::InvalidRequiredAcks),
    };
    let started = Instant::now();
    // Some producers give no time unless they wait for all replicas.
    let is_bounded = request.acks == -1 || request.acks == 1 && request.timeout_ms > 0;
    let deadline = is_bounded.then(|| started + Duration::from_millis(request.timeout_ms.max(0) as u64));
    let named =
        request.topic_data.iter().flat_map(|topic| topic.partition_data.iter().map(|it| (&**topic.name, it.index)));
    broker.look_for(named).await;
    let (mut topics, mut turn_began) = (Vec::new(), started);
    for topic in request.topic_data {
        let mut batches = Vec::new();
        for data in &topic.partition_data {
            if turn_began.elapsed() > CHECK_SLICE {
                yield_now().await;
                turn_began = Instant::now();
            }
            let records = data.records.as_deref().unwrap_or_default();
            let sequence = RecordBatch::beginning_of(records).and_then(RecordBatch::sequence);
            let is_behind = sequence.is_some_and(|it| unsettled.borrow_mut().arrive(&topic.name, data.index, it));
            let queued = async {
                let acks = acks?;
                let leader = find_leader(broker, access, &topic.name, data, started).await?;
                let timestamp_max = check_batch(broker, &topic.name, records)?;
                let batch = ProducedBatch { bytes: records.to_vec(), timestamp_max, acks, is_behind };
                Ok((leader.start_offset(), leader.produce(batch)))
            };
            batches.push(PendingBatch { partition: data.index, sequence, queued: queued.await });
        }
        topics.push((topic.name, batches));
    }
    async move {
        let mut response = ProduceResponse::default();
        for (name, batches) in topics {
            let mut topic = TopicProduceResponse::default().with_name(name);
            for PendingBatch { partition, sequence, queued } in batches {
                let start_offset = queued.as_ref().map_or(-1, |(start_offset, _)| *start_offset);
                let offset = async { await_offset(broker, queued?.1, deadline).await }.await;
                if let Some(sequence) = sequence.filter(|_| !offset.is_err_and(|error| error.is_retriable())) {
                    unsettled.borrow_mut().settle(&topic.name, partition, sequence);
                }
                note_result(broker, &topic.name, offset);
                // Only a closed connection makes a producer without responses look for the leader.
                if let (0, Err(error)) = (request.acks, offset) {
                    return Err(format!("records with acks=0 for partition {partition} were rejected: {error}"));
                }
                topic
                    .partition_responses
                    .push(partition_response(partition, offset).with_log_start_offset(start_offset));
            }
            response.responses.push(topic);
        }
        if request.acks == 0 { Ok(Some(Vec::new())) } else { encode_response(&header, &response).map(Some) }
    }
}

/// Returns the leader of a partition. Waits a moment if this node has just been elected.
async fn find_leader(
    broker: &Broker,
    access: &Access,
    topic: &str,
    data: &PartitionProduceData,
    started: Instant,
) -> KafkaResult<Rc<PartitionLeader>> {
    let shard = broker.shard_of(topic, data.index)?;
    match broker.partition(shard) {
        _ if !access.may_write(shard) => Err(ResponseError::TopicAuthorizationFailed),
        Some(partition) if partition.is_recovering() => {
            let _ = timeout_at(started + broker.cluster.hold, partition.await_recovery()).await;
            // The topic may have been deleted meanwhile.
            let is_same = broker.shard_of(topic, data.index)? == shard;
            if is_same { partition.leader() } else { Err(ResponseError::NotLeaderOrFollower) }
        }
        Some(partition) => partition.leader(),
        None if broker.topic(topic)?.is_stream => Err(ResponseError::InvalidTopicException),
        None => Err(ResponseError::NotLeaderOrFollower),
    }
}

/// Checks a batch, and returns the highest timestamp of its records.
fn check_batch(broker: &Broker, topic: &str, records: &[u8]) -> KafkaResult<i64> {
    if records.len() > settings::batch_bytes_max(&broker.catalog.settings(topic)) {
        return Err(ResponseError::MessageTooLarge);
    }
    let (batch, timestamp_max) = RecordBatch::check(records, &mut broker.record_buffer.borrow_mut())?;
    let latest = (wall_clock_ms() + TIMESTAMP_AHEAD_MS_MAX) as i64;
    if timestamp_max.max(batch.stated_timestamp_max()) > latest {
        Err(ResponseError::InvalidTimestamp)
    } else {
        Ok(timestamp_max)
    }
}

async fn await_offset(
    broker: &Broker,
    offset: impl Future<Output = KafkaResult<i64>>,
    deadline: Option<Instant>,
) -> KafkaResult<i64> {
    tokio::select! {
        biased;
        offset = offset => offset,
        // The lane waits longer for news of the batch. The producer gets it sooner from the majority.
        () = broker.cluster.cut_off.notified() => Err(ResponseError::NotLeaderOrFollower),
        () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => Err(ResponseError::RequestTimedOut),
    }
}

/// Counts a batch, and logs the advice on its refusal. Some clients show their program only the code of an error.
fn note_result(broker: &Broker, topic: &str, offset: KafkaResult<i64>) {
    let metrics = &broker.options.metrics;
    let counter = if offset.is_ok() { &metrics.accepted_batches } else { &metrics.failed_batches };
    counter.fetch_add(1, Ordering::Relaxed);
    if let Some(advice) = offset.err().and_then(advice_on_refusal) {
        broker.warn(format_args!("refused a batch for the Kafka topic {topic}: {advice}"));
    }
}

/// Explains the refusals that clients get as `PolicyViolation`.
fn advice_on_refusal(error: ResponseError) -> Option<&'static str> {
    match error {
        SHARE_FULL => Some(SHARE_ADVICE),
        FORGOTTEN_PRODUCER => Some(FORGOTTEN_ADVICE),
        _ => None,
    }
}

fn partition_response(index: i32, offset: KafkaResult<i64>) -> PartitionProduceResponse {
    let message = match offset {
        Err(ResponseError::InvalidTopicException) => Some("only the engine writes this topic; choose another"),
        Err(ResponseError::KafkaStorageError) => Some("the log is full or busy; retry, and see `plimsoll status`"),
        Err(ResponseError::NotEnoughReplicas) => Some("too many records wait for their commit; retry"),
        Err(ResponseError::InvalidRecord) => Some(
            "the batch is damaged, does not match its header, or is compressed in a way that Java clients cannot \
             read, such as LZ4 with linked blocks",
        ),
        _ => offset.err().and_then(advice_on_refusal),
    };
    // After `UnknownProducerId`, Java's producer would send the same records again and again, and librdkafka would end.
    let offset =
        offset.map_err(|error| if error == FORGOTTEN_PRODUCER { ResponseError::PolicyViolation } else { error });
    PartitionProduceResponse::default()
        .with_index(index)
        .with_error_code(error_code(&offset))
        .with_error_message(message.map(text))
        .with_base_offset(offset.unwrap_or(-1))
}

pub(super) fn init_producer_id(broker: &Broker, request: &InitProducerIdRequest) -> InitProducerIdResponse {
    let id = broker.producer_ids.next(broker.options.node, wall_clock_ms(), random_id());
    match request.transactional_id {
        Some(_) => InitProducerIdResponse::default().with_error_code(NO_TRANSACTIONS.code()),
        None => InitProducerIdResponse::default().with_producer_id(id.into()),
    }
}
