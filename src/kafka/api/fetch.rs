//! `Fetch`: reads batches from partitions, and waits if there are too few.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kafka_protocol::messages::fetch_response::{FetchableTopicResponse, PartitionData};
use kafka_protocol::messages::{FetchRequest, FetchResponse};
use kafka_protocol::protocol::StrBytes;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use super::fetch_session::{FetchPosition, FetchSession};
use super::{KafkaSession, error_code};
use crate::kafka::KafkaResult;
use crate::kafka::codec::batch::BatchBuilder;
use crate::kafka::store::{FetchedBatches, PartitionReader};

/// Bytes of batches in a response. Only a single batch may be longer.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// Interval in which a fetch of an engine's stream checks the watermark. That costs the lanes nothing.
const WATERMARK_POLL_PERIOD: Duration = Duration::from_millis(5);

/// A fetch that has found too few bytes reads them again at most this often.
const REREADS_MAX: u32 = 8;

/// Time by which the wait for a stream exceeds the request's time. kafka-go rounds its time down, and returns to
/// offset 1 if it gets an empty batch before its own deadline.
const STREAM_WAIT_MARGIN: Duration = Duration::from_millis(5);

/// The last gap that a connection has met in each stream. A fetch within that gap reads on at its end, because kafka-go
/// repeats its offset until it gets a record.
#[derive(Default)]
pub(super) struct PassedGaps(RefCell<BTreeMap<(StrBytes, i32), Range<i64>>>);

impl PassedGaps {
    /// Reads a partition. If there is only a gap, returns the gap's batch for this version of `Fetch`.
    async fn fetch(
        &self,
        reader: &PartitionReader,
        position: &FetchPosition,
        bytes_max: usize,
        version: i16,
    ) -> KafkaResult<FetchedBatches> {
        if bytes_max == 0 || matches!(reader, PartitionReader::Produced(_)) {
            return reader.fetch(position.offset, bytes_max).await;
        }
        let key = (position.topic.clone(), position.partition);
        let known_end = self.0.borrow().get(&key).filter(|gap| gap.contains(&position.offset)).map(|gap| gap.end);
        let mut fetched = reader.fetch(known_end.unwrap_or(position.offset), bytes_max).await?;
        if let Some(end) = fetched.gap_end.or(known_end).filter(|_| fetched.bytes.is_empty()) {
            self.0.borrow_mut().insert(key, position.offset..end);
            fetched.gap_end = Some(end);
            fetched.bytes = BatchBuilder::gap(position.offset..end, version);
        }
        Ok(fetched)
    }
}

pub(super) async fn fetch(connection: &KafkaSession<'_>, request: &FetchRequest, version: i16) -> FetchResponse {
    let KafkaSession { broker, fetch: session, .. } = connection;
    let mut updated = match session.take().update(request) {
        Ok(updated) => updated,
        Err(error) => return FetchResponse::default().with_error_code(error.code()),
    };
    broker.look_for(updated.partitions.iter().map(|it| (it.topic.as_str(), it.partition))).await;
    let results = await_batches(connection, &updated.partitions, request, version).await;
    let len_bytes = results.iter().flatten().map(|fetched| fetched.bytes.len() as u64).sum();
    broker.options.metrics.fetched_bytes.fetch_add(len_bytes, Ordering::Relaxed);
    let response = respond(&mut updated, results);
    if updated.id != 0 {
        session.replace(updated);
    }
    response
}

/// Reads the partitions until they have enough bytes or an error, or the request's time has passed.
async fn await_batches(
    connection: &KafkaSession<'_>,
    positions: &[FetchPosition],
    request: &FetchRequest,
    fetch_version: i16,
) -> Vec<KafkaResult<FetchedBatches>> {
    let broker = connection.broker;
    let wait = Duration::from_millis(request.max_wait_ms.max(0) as u64);
    let has_streams = || positions.iter().any(|it| broker.topic(&it.topic).is_ok_and(|topic| topic.is_stream));
    let watermarks = broker.options.watermarks.as_ref().filter(|_| has_streams());
    let margin = if watermarks.is_some() && !wait.is_zero() { STREAM_WAIT_MARGIN } else { Duration::ZERO };
    let deadline = Instant::now() + wait + margin;
    let bytes_max = (request.max_bytes.max(1) as usize).min(RESPONSE_BYTES_MAX);
    loop {
        let (changed, version) = (Rc::new(Notify::new()), watermarks.map(|table| table.version()));
        let results = read(connection, positions, bytes_max, fetch_version, &changed).await;
        let mut without_gaps = results.iter().flatten().filter(|it| it.gap_end.is_none());
        let len_bytes: usize = without_gaps.clone().map(|it| it.bytes.len()).sum();
        let is_final = results.iter().any(Result::is_err) || without_gaps.any(|it| it.has_more);
        if is_final || len_bytes >= request.min_bytes.max(0) as usize || Instant::now() >= deadline {
            return results;
        }
        // A gap is longer than one read.
        if results.iter().flatten().any(|it| it.has_more) {
            continue;
        }
        // A waiting fetch holds no records.
        drop(results);
        let watermark_moved = async {
            sleep(WATERMARK_POLL_PERIOD).await;
            while watermarks.map(|table| table.version()) == version {
                sleep(WATERMARK_POLL_PERIOD).await;
            }
        };
        let more = async {
            if len_bytes > 0 {
                sleep(wait / REREADS_MAX).await;
            }
            tokio::select! {
                () = changed.notified() => {}
                () = watermark_moved, if watermarks.is_some() => {}
            }
        };
        let _ = timeout_at(deadline, more).await;
    }
}

/// Reads each partition once. `changed` is notified when a produced one has more.
async fn read(
    connection: &KafkaSession<'_>,
    positions: &[FetchPosition],
    bytes_max: usize,
    version: i16,
    changed: &Rc<Notify>,
) -> Vec<KafkaResult<FetchedBatches>> {
    let KafkaSession { broker, gaps, resets, .. } = connection;
    let _permit = broker.readers.acquire().await;
    let (mut results, mut room) = (Vec::new(), bytes_max);
    for position in positions {
        let read = async {
            let reader = broker.reader(&position.topic, position.partition)?;
            resets.check_fetch(broker, &reader, position).await?;
            if let PartitionReader::Produced(partition) = &reader {
                partition.notify_of_change(changed);
            }
            let mut fetched = gaps.fetch(&reader, position, position.bytes_max.min(room), version).await?;
            // Only the response's first batch may exceed the limit (KIP-74).
            if fetched.bytes.len() > room && room < bytes_max {
                (fetched.bytes, fetched.has_more, room) = (Vec::new(), true, 0);
                fetched.gap_end = None;
            }
            room = room.saturating_sub(fetched.bytes.len());
            Ok(fetched)
        };
        results.push(read.await);
    }
    results
}

/// Builds the response. Partitions with records move to the session's end, so that all get their turn.
fn respond(session: &mut FetchSession, results: Vec<KafkaResult<FetchedBatches>>) -> FetchResponse {
    let (mut topics, mut served) = (Vec::<FetchableTopicResponse>::new(), Vec::new());
    for (mut position, result) in std::mem::take(&mut session.partitions).into_iter().zip(results) {
        let error_code = error_code(&result);
        let (bytes, high_watermark, start_offset) =
            result.map_or((Vec::new(), -1, -1), |it| (it.bytes, it.high_watermark, it.start_offset));
        let (has_batches, before) = (!bytes.is_empty(), position.reported.replace((start_offset, high_watermark)));
        if has_batches || error_code != 0 || before != position.reported {
            let data = PartitionData::default()
                .with_partition_index(position.partition)
                .with_error_code(error_code)
                .with_high_watermark(high_watermark)
                .with_log_start_offset(start_offset)
                .with_last_stable_offset(high_watermark)
                .with_records(Some(bytes.into()));
            match topics.last_mut().filter(|topic| topic.topic.0 == position.topic) {
                Some(topic) => topic.partitions.push(data),
                None => {
                    let topic = FetchableTopicResponse::default().with_topic(position.topic.clone().into());
                    topics.push(topic.with_partitions(vec![data]));
                }
            }
        }
        if has_batches { served.push(position) } else { session.partitions.push(position) }
    }
    session.partitions.append(&mut served);
    FetchResponse::default().with_session_id(session.id).with_responses(topics)
}
