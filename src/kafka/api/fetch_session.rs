//! Incremental fetches (KIP-227): requests and responses name only the partitions that have changed.
//!
//! A session belongs to its connection. After a reconnection, the client learns that it must begin another one.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::FetchRequest;
use kafka_protocol::protocol::StrBytes;

use super::text;
use crate::kafka::{KafkaResult, random_id};

/// Memory of a session, in bytes. A client with more partitions names all of them in each request.
const SESSION_BYTES_MAX: usize = 128 << 10;

/// The epoch that begins a session.
const INITIAL_EPOCH: i32 = 0;

/// The epoch that ends a session, or uses none.
const FINAL_EPOCH: i32 = -1;

#[derive(Default)]
pub(super) struct FetchSession {
    /// 0 if the partitions are for one request only.
    pub(super) id: i32,
    next_epoch: i32,
    /// The partitions in the order in which they get room in a response.
    pub(super) partitions: Vec<FetchPosition>,
}

pub(super) struct FetchPosition {
    pub(super) topic: StrBytes,
    pub(super) partition: i32,
    pub(super) offset: i64,
    pub(super) bytes_max: usize,
    /// The first offset and the high watermark that the client knows.
    pub(super) reported: Option<(i64, i64)>,
}

impl FetchSession {
    /// Returns the session after this request. An error ends the session.
    pub(super) fn update(mut self, request: &FetchRequest) -> KafkaResult<FetchSession> {
        match request.session_epoch {
            FINAL_EPOCH => self = FetchSession::default(),
            INITIAL_EPOCH => self = FetchSession { id: (random_id() >> 33) as i32 | 1, ..FetchSession::default() },
            _ if self.id == 0 || self.id != request.session_id => return Err(ResponseError::FetchSessionIdNotFound),
            epoch if epoch != self.next_epoch => return Err(ResponseError::InvalidFetchSessionEpoch),
            _ => {}
        }
        self.next_epoch = self.next_epoch.checked_add(1).unwrap_or(1);
        self.update_partitions(request);
        let bytes = self.partitions.iter().map(|position| size_of::<FetchPosition>() + position.topic.len());
        if bytes.sum::<usize>() > SESSION_BYTES_MAX {
            if request.session_epoch > INITIAL_EPOCH {
                return Err(ResponseError::FetchSessionIdNotFound);
            }
            self.id = 0;
        }
        Ok(self)
    }

    fn update_partitions(&mut self, request: &FetchRequest) {
        let places = self.partitions.iter().enumerate().map(|(at, it)| ((it.partition, it.topic.clone()), at));
        let mut places: BTreeMap<_, _> = places.collect();
        for requested in &request.topics {
            // A copy does not keep the whole request in memory.
            let topic = text(requested.topic.as_str());
            for it in &requested.partitions {
                let (partition, offset, bytes_max) =
                    (it.partition, it.fetch_offset, it.partition_max_bytes.max(1) as usize);
                let at = *places.entry((partition, topic.clone())).or_insert(self.partitions.len());
                match self.partitions.get_mut(at) {
                    Some(known) => (known.offset, known.bytes_max) = (offset, bytes_max),
                    None => self.partitions.push(FetchPosition {
                        topic: topic.clone(),
                        partition,
                        offset,
                        bytes_max,
                        reported: None,
                    }),
                }
            }
        }
        let forgotten = request.forgotten_topics_data.iter();
        let forgotten: BTreeSet<_> =
            forgotten.flat_map(|it| it.partitions.iter().map(|at| (*at, it.topic.as_str()))).collect();
        self.partitions.retain(|position| !forgotten.contains(&(position.partition, position.topic.as_str())));
    }
}
