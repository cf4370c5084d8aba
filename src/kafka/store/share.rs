//! The *share*: the part of a lane's log that the topics with the default retention may fill together.
//!
//! Such a topic keeps its records for days, although nobody has sized the log for it. Its producers are therefore
//! refused long before the log is full. Each leader decides by the log of its own node, which holds all partitions.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use kafka_protocol::ResponseError;
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use super::catalog::Catalog;
use super::journal::BODY_BYTES_MAX;
use super::ring::ShardClient;
use crate::kafka::KafkaResult;
use crate::types::ShardId;

/// The error for a batch beyond the share. Clients would hide an error that they retry behind their own timeout.
/// kafka-python's idempotent producer ends after this error, as it does after every error that could replace it.
pub(in crate::kafka) const SHARE_FULL: ResponseError = ResponseError::PolicyViolation;

/// The share, in eighths of the length at which a log is full. That is a third of a long log, which leaves a node that
/// catches up the room to move all these records.
const SHARE_EIGHTHS: u64 = 3;

/// A topic may be this many times as long as the free rest of the share. So the longest topic is refused first, and
/// leaves room for the others.
const TOPIC_PER_REST: u64 = 3;

/// A leader measures again after it has admitted this part of the share, because other leaders fill the log, too.
const MEASURES_PER_SHARE: u64 = 32;

const MEASURE_PERIOD: Duration = Duration::from_secs(1);

/// The use of one lane's share. It does no I/O.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ShareUse {
    share_bytes: u64,
    /// The sum of the topics' lengths, each up to the topic's bound.
    used_bytes: u64,
    /// The length of each topic.
    topics: BTreeMap<String, u64>,
    /// The used bytes that no measurement has confirmed.
    admitted_bytes: u64,
}

impl ShareUse {
    /// Takes the length at which the log is full, and the topic and the length of each partition in the share.
    fn new(limit_bytes: u64, partitions: impl Iterator<Item = (String, u64)>) -> ShareUse {
        let mut usage = ShareUse { share_bytes: limit_bytes / 8 * SHARE_EIGHTHS, ..ShareUse::default() };
        for (topic, bytes) in partitions {
            *usage.topics.entry(topic).or_default() += bytes;
        }
        // A topic may enter the share with any length. It counts only with the length to which it could have grown
        // there, after all longer topics, and so leaves room for the shorter topics.
        let mut lengths = Vec::from_iter(usage.topics.values().copied());
        lengths.sort_unstable();
        for bytes in lengths.into_iter().rev() {
            let bound_bytes = (usage.share_bytes - usage.used_bytes) * TOPIC_PER_REST / (TOPIC_PER_REST + 1);
            usage.used_bytes += bytes.min(bound_bytes);
        }
        usage
    }

    fn add(&mut self, topic: String, bytes: u64) {
        self.used_bytes += bytes;
        *self.topics.entry(topic).or_default() += bytes;
    }

    fn has_room(&self, topic: &str, bytes: u64) -> bool {
        let rest_bytes = self.share_bytes.saturating_sub(self.used_bytes + bytes);
        self.topics.get(topic).unwrap_or(&0) + bytes <= TOPIC_PER_REST * rest_bytes
    }

    /// Returns whether a topic with records has no room for a long batch.
    pub(super) fn is_full_for(&self, topic: &str) -> bool {
        self.topics.get(topic).is_some_and(|bytes| *bytes > 0) && !self.has_room(topic, BODY_BYTES_MAX as u64)
    }

    /// Returns whether expired records must be released now, so that they never cause a refusal.
    pub(super) fn is_pressing(&self) -> bool {
        self.used_bytes > self.share_bytes / 2
    }
}

/// Admits batches to the share of one lane.
pub(in crate::kafka) struct LaneShare {
    /// Any shard of the lane.
    lane: ShardClient,
    catalog: Rc<Catalog>,
    /// Locked during a measurement, which would miss the batches that are admitted meanwhile.
    usage: Mutex<ShareUse>,
    /// The last periodic measurement.
    measured: watch::Sender<ShareUse>,
}

impl LaneShare {
    pub(in crate::kafka) fn new(lane: ShardClient, catalog: Rc<Catalog>) -> LaneShare {
        LaneShare { lane, catalog, usage: Mutex::default(), measured: watch::Sender::default() }
    }

    /// Measures the share in every period.
    pub(in crate::kafka) async fn run(&self) -> Infallible {
        loop {
            let mut usage = self.usage.lock().await;
            if let Ok(measured) = self.measure().await {
                usage.clone_from(&measured);
                self.measured.send_if_modified(|before| std::mem::replace(before, measured) != *usage);
            }
            drop(usage);
            sleep(MEASURE_PERIOD).await;
        }
    }

    pub(super) fn measurements(&self) -> watch::Receiver<ShareUse> {
        self.measured.subscribe()
    }

    async fn measure(&self) -> KafkaResult<ShareUse> {
        let needs = self.lane.log_needs().await?;
        let shared = |(shard, bytes)| Some((self.catalog.topic_in_share(shard)?, bytes));
        Ok(ShareUse::new(needs.limit_bytes, needs.shards.into_iter().filter_map(shared)))
    }

    /// Takes room for batches of a partition, which the caller submits at once. Fails with [`SHARE_FULL`].
    pub(super) async fn admit(&self, shard: ShardId, bytes: u64) -> KafkaResult<()> {
        let Some(topic) = self.catalog.topic_in_share(shard) else { return Ok(()) };
        let mut usage = self.usage.lock().await;
        // The last measurement may be older than this node's knowledge of the topic.
        let is_stale =
            !usage.topics.contains_key(&topic) || usage.admitted_bytes >= usage.share_bytes / MEASURES_PER_SHARE;
        if is_stale || !usage.has_room(&topic, bytes) {
            *usage = self.measure().await?;
        }
        if !usage.has_room(&topic, bytes) {
            return Err(SHARE_FULL);
        }
        usage.add(topic, bytes);
        usage.admitted_bytes += bytes;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(usage: &mut ShareUse, topic: &str) -> u64 {
        while usage.has_room(topic, 1) {
            usage.add(topic.to_owned(), 1);
        }
        usage.topics.get(topic).copied().unwrap_or(0)
    }

    #[test]
    fn longest_topic_is_refused_first_and_all_stay_within_the_share() {
        let mut usage = ShareUse::new(3200, std::iter::empty());
        assert_eq!(["a", "b", "c"].map(|topic| fill(&mut usage, topic)), [900, 225, 56]);
        assert!(!usage.has_room("a", 1) && usage.has_room("quiet", 10));
        for topic in 0..100 {
            fill(&mut usage, &topic.to_string());
        }
        assert!(usage.used_bytes <= 1200);
    }

    #[test]
    fn long_topics_that_enter_the_share_leave_room_for_the_others() {
        let topics = [("long", 700), ("long", 700), ("longer", 2000), ("quiet", 1)];
        let mut usage = ShareUse::new(3200, topics.into_iter().map(|(topic, bytes)| (topic.to_owned(), bytes)));
        assert_eq!(["long", "longer", "quiet"].map(|topic| fill(&mut usage, topic)), [1400, 2000, 56]);
    }

    #[test]
    fn measurement_frees_no_room_of_topics_that_have_grown_within_the_share() {
        let mut usage = ShareUse::new(3200, std::iter::empty());
        for topic in ["c", "a", "b"] {
            fill(&mut usage, topic);
        }
        assert_eq!(ShareUse::new(3200, usage.topics.clone().into_iter()), usage);
    }

    #[test]
    fn releases_begin_before_the_first_refusal() {
        let usage = ShareUse::new(3200, [300, 301].into_iter().map(|bytes| ("a".to_owned(), bytes)));
        assert!(usage.is_pressing() && usage.has_room("a", 299) && !usage.has_room("a", 300));
    }
}
