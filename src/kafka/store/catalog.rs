//! Topics, consumer groups and their committed offsets: a map in the journal of the cluster's last shard.
//!
//! The gateway of that shard's leader changes the map. The others follow its records, because they need the topics.

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;

use super::catalog_state::{CatalogState, concerns_topic, needs_version_2};
use super::journal::{BODY_BYTES_MAX, Journal, JournalState as _, JournalWriter, RETRY_PAUSE, encode};
use super::queue::{QueueBudget, WriteQueue};
use crate::kafka::{DEFAULT_RETENTION_MS, GatewayMetrics, GatewayOptions, KafkaResult, TopicConfig, random_id};
use crate::types::{Acks, ClusterLevel, Index, ShardId, Term, crc32c};

/// Largest encoded size of all keys and values. A snapshot of them, with their number, is one record.
const CATALOG_BYTES_MAX: usize = BODY_BYTES_MAX - 8;

/// Size from which the catalog accepts no further offsets. The rest is for topics and rebalances.
pub(super) const OFFSETS_BYTES_MAX: usize = CATALOG_BYTES_MAX / 4 * 3;

const TOPIC_NAME_BYTES_MAX: usize = 249;

/// The error for a change that does not fit the catalog.
pub(in crate::kafka) const CATALOG_FULL: ResponseError = ResponseError::InvalidCommitOffsetSize;

/// An error code, and a message with advice.
pub(in crate::kafka) type ExplainedError = (ResponseError, String);

/// The id of a topic in requests and responses.
pub(in crate::kafka) type TopicId = [u8; 16];

/// Sets a key, or deletes it.
pub(in crate::kafka) type CatalogChange = (CatalogKey, Option<CatalogValue>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(in crate::kafka) enum CatalogKey {
    Topic(String),
    Group(String),
    /// A group, a topic and a partition.
    Offset(String, String, i32),
    /// A shard that a deleted topic had. Only in version 2.
    Shard(u32),
    /// The settings of a topic. Only in version 2.
    Settings(String),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::kafka) enum CatalogValue {
    Topic(Topic),
    Group(StoredGroup),
    Offset(CommittedOffset),
    /// The number of deleted topics that had the shard.
    Generation(u64),
    Settings(TopicSettings),
}

/// The settings that clients have given a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::kafka) struct TopicSettings {
    /// All settings by name, except the retention.
    pub(in crate::kafka) values: BTreeMap<String, String>,
    /// The retention in `kafka.topics` that a client has replaced. Another value there counts again. A missing key
    /// counts as 0, as it does in release 0.1.3, which would otherwise end the topic's retention.
    pub(in crate::kafka) replaced_retention_ms: Option<u64>,
}

impl TopicSettings {
    /// Stands for the replaced retention until the files agree on it.
    pub(in crate::kafka) const ANY_RETENTION_MS: u64 = u64::MAX - 1;
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::kafka) struct Topic {
    /// The shard of each partition.
    pub(in crate::kafka) shards: Vec<u32>,
    pub(in crate::kafka) is_stream: bool,
    /// Minimum time for which a record stays. The highest value means for ever.
    pub(in crate::kafka) retention_ms: u64,
}

/// A generation of a group, with which another coordinator can continue.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::kafka) struct StoredGroup {
    pub(in crate::kafka) generation: i32,
    pub(in crate::kafka) protocol_type: String,
    pub(in crate::kafka) protocol: String,
    /// The first member leads the group.
    pub(in crate::kafka) members: Vec<StoredMember>,
    pub(in crate::kafka) updated_ms: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::kafka) struct StoredMember {
    pub(in crate::kafka) id: String,
    pub(in crate::kafka) instance: Option<String>,
    pub(in crate::kafka) client: String,
    pub(in crate::kafka) host: String,
    pub(in crate::kafka) session_timeout_ms: u32,
    pub(in crate::kafka) rebalance_timeout_ms: u32,
    /// Names of assignment protocols, the preferred one first, and the member's subscription in each.
    pub(in crate::kafka) protocols: Vec<(String, Bytes)>,
    pub(in crate::kafka) assignment: Bytes,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::kafka) struct CommittedOffset {
    pub(in crate::kafka) offset: i64,
    pub(in crate::kafka) metadata: String,
    pub(in crate::kafka) updated_ms: u64,
}

impl CatalogKey {
    /// Returns the topic with whose deletion the key is deleted.
    pub(super) fn owning_topic(&self) -> Option<&String> {
        match self {
            CatalogKey::Offset(_, topic, _) | CatalogKey::Settings(topic) => Some(topic),
            CatalogKey::Topic(_) | CatalogKey::Group(_) | CatalogKey::Shard(_) => None,
        }
    }
}

impl Topic {
    /// Returns whether the topic has the partitions that `config` requests. Clients may have added more.
    pub(in crate::kafka) fn matches(&self, config: &TopicConfig) -> bool {
        if self.is_stream {
            self.shards == config.streams
        } else {
            (1..=self.shards.len()).contains(&(config.partitions as usize))
        }
    }
}

/// Checks a topic's name by Kafka's rules.
pub(crate) fn check_topic_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if (1..=TOPIC_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) && !matches!(name, "." | "..") {
        return Ok(());
    }
    Err(format!("invalid topic name \"{name:.249}\"; use 1 to 249 letters, digits, dots, hyphens and underscores"))
}

/// This node's copy of the catalog. It holds only committed changes.
pub(in crate::kafka) struct Catalog {
    pub(in crate::kafka) journal: Journal,
    /// The shards for partitions.
    pub(in crate::kafka) shards: Range<u32>,
    /// The topics in the node's configuration.
    pub(in crate::kafka) declared: BTreeMap<String, TopicConfig>,
    /// The cluster's level, as far as this node knows.
    pub(in crate::kafka) level: Cell<ClusterLevel>,
    /// The time by which records and offsets expire, in milliseconds since 1970. The voters' clocks have reached it.
    pub(in crate::kafka) agreed_time_ms: Cell<u64>,
    has_engine: bool,
    state: RefCell<CatalogState>,
    /// An index up to which the copy has all changes.
    applied: watch::Sender<Index>,
    topic_changes: watch::Sender<()>,
    /// Wakes only the partitions that a change concerns.
    shard_changes: BTreeMap<u32, watch::Sender<()>>,
    metrics: Arc<GatewayMetrics>,
}

impl Catalog {
    pub(in crate::kafka) fn new(journal: Journal, shards: Range<u32>, options: &GatewayOptions) -> Catalog {
        Catalog {
            journal,
            shard_changes: shards.clone().map(|shard| (shard, watch::Sender::default())).collect(),
            shards,
            declared: options.topics.clone(),
            level: Cell::new(ClusterLevel::Last),
            agreed_time_ms: Cell::new(0),
            has_engine: options.watermarks.is_some(),
            state: RefCell::default(),
            applied: watch::Sender::default(),
            topic_changes: watch::Sender::default(),
            metrics: Arc::clone(&options.metrics),
        }
    }

    /// Keeps the copy current while another node leads.
    pub(in crate::kafka) async fn follow(&self) -> Infallible {
        loop {
            self.journal.await_status(|status| status.leader.is_some()).await;
            let _ = self.load_and_follow().await;
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn load_and_follow(&self) -> KafkaResult<Infallible> {
        let commit = self.journal.shard.status().await?.commit;
        self.replace(self.journal.load(commit).await?.0);
        let mut next = commit.next();
        loop {
            self.applied.send_replace(next.previous());
            let page = self.journal.shard.await_entries(next, usize::MAX).await?;
            self.journal.visit(&page.entries, |record| self.update(|state| state.apply(&record))).await?;
            next = page.next;
        }
    }

    fn update<T>(&self, change: impl FnOnce(&mut CatalogState) -> T) -> T {
        let result = change(&mut self.state.borrow_mut());
        self.metrics.catalog_bytes.store(self.state.borrow().bytes as u64, Ordering::Relaxed);
        let changed = std::mem::take(&mut self.state.borrow_mut().changed_shards);
        for watchers in changed.iter().filter_map(|shard| self.shard_changes.get(shard)) {
            watchers.send_replace(());
        }
        if !changed.is_empty() {
            self.topic_changes.send_replace(());
        }
        result
    }

    fn replace(&self, mut state: CatalogState) {
        state.changed_shards.extend(self.shards.clone());
        self.update(|old| *old = state);
    }

    pub(in crate::kafka) fn state(&self) -> Ref<'_, CatalogState> {
        self.state.borrow()
    }

    /// Returns an index up to which the copy has all changes.
    pub(in crate::kafka) fn applied(&self) -> Index {
        *self.applied.borrow()
    }

    /// Waits until the copy has all changes up to this index.
    pub(in crate::kafka) async fn await_applied(&self, index: Index) {
        let _ = self.applied.subscribe().wait_for(|applied| *applied >= index).await;
    }

    /// Returns a receiver that wakes when the topic, the settings or the generation of a partition's shard change.
    pub(super) fn shard_changes(&self, shard: ShardId) -> watch::Receiver<()> {
        self.shard_changes[&shard.0].subscribe()
    }

    /// Returns whether a topic uses a shard with a lower number.
    pub(in crate::kafka) fn has_partition_below(&self, shard: u32) -> bool {
        self.state.borrow().lowest_owned().is_some_and(|lowest| lowest < shard)
    }

    /// Returns the number of deleted topics that had the shard.
    pub(in crate::kafka) fn generation(&self, shard: ShardId) -> u64 {
        self.state.borrow().generation(shard.0)
    }

    /// Returns whether the cluster has ever deleted a topic that producers write.
    pub(super) fn has_deleted_topic(&self) -> bool {
        self.state.borrow().generations().next().is_some()
    }

    /// Returns the id of a topic. No other topic gets it, also after a deletion. Every node computes the same.
    pub(in crate::kafka) fn topic_id(&self, name: &str, topic: &Topic) -> TopicId {
        let shard = topic.shards.first().copied().unwrap_or_default();
        let generation = self.generation(ShardId(shard));
        // Kafka reserves the ids whose first half is zero.
        let name_and_shard = u64::from(crc32c(name.as_bytes()) >> 1) << 32 | u64::from(shard + 1);
        (u128::from(name_and_shard) << 64 | u128::from(generation)).to_be_bytes()
    }

    /// Returns the name of the topic with this id.
    pub(in crate::kafka) fn name_of(&self, id: &TopicId) -> Option<String> {
        let entries = self.entries();
        let (name, _) = entries.iter().map_while(as_topic).find(|(name, topic)| self.topic_id(name, topic) == *id)?;
        Some(name.clone())
    }

    pub(in crate::kafka) fn settings(&self, name: &str) -> TopicSettings {
        match self.entries().get(&CatalogKey::Settings(name.to_owned())) {
            Some(CatalogValue::Settings(settings)) => settings.clone(),
            _ => TopicSettings::default(),
        }
    }

    /// Returns a topic's retention. This node's file alone can only lengthen it.
    pub(in crate::kafka) fn retention_ms(&self, name: &str, topic: &Topic) -> u64 {
        self.wanted_retention_ms(name, topic).max(topic.retention_ms)
    }

    /// Returns the retention that this node's file asks for, unless a client has replaced that value.
    pub(in crate::kafka) fn wanted_retention_ms(&self, name: &str, topic: &Topic) -> u64 {
        // Only a client asks for ever. A declaration of 0 does not end that.
        let stated = self.stated_retention_ms(name).filter(|stated| *stated > 0 || topic.retention_ms < u64::MAX);
        let is_replaced = |stated: u64| {
            self.replaced_retention_ms(name, topic)
                .is_some_and(|it| it == stated || it == TopicSettings::ANY_RETENTION_MS)
        };
        stated.filter(|stated| !is_replaced(*stated)).unwrap_or(topic.retention_ms)
    }

    /// Returns the retention that this node's file states for a topic.
    pub(in crate::kafka) fn stated_retention_ms(&self, name: &str) -> Option<u64> {
        self.declared.get(name)?.stated_retention_ms()
    }

    /// Returns the file's value that a client has replaced. No client has chosen the default retention.
    pub(in crate::kafka) fn replaced_retention_ms(&self, name: &str, topic: &Topic) -> Option<u64> {
        self.settings(name).replaced_retention_ms.filter(|_| topic.retention_ms != DEFAULT_RETENTION_MS)
    }

    /// Returns whether a topic has a retention from a file, although this node's file has the topic without the key.
    pub(in crate::kafka) fn has_unstated_retention(&self) -> bool {
        let mut unstated = self.declared.keys().filter(|name| self.stated_retention_ms(name).is_none());
        unstated.any(|name| {
            let has_retention = self.topic(name).is_some_and(|topic| topic.retention_ms > 0);
            has_retention && self.settings(name).replaced_retention_ms.is_none()
        })
    }

    /// Returns the name of a shard's topic, if that must stay within the [share](super::share) of the log. Beside an
    /// engine, that includes every retention up to the default that a client has set above the file's value.
    pub(super) fn topic_in_share(&self, shard: ShardId) -> Option<String> {
        let (name, retention_ms) = self.retention_of(shard)?;
        let exceeds_file = retention_ms > self.stated_retention_ms(&name).unwrap_or(0);
        let is_shortened = self.has_engine && exceeds_file && retention_ms < DEFAULT_RETENTION_MS;
        (retention_ms == DEFAULT_RETENTION_MS || is_shortened).then_some(name)
    }

    /// Returns the name and the retention of a shard's topic.
    pub(super) fn retention_of(&self, shard: ShardId) -> Option<(String, u64)> {
        let state = self.state.borrow();
        let name = state.owner(shard.0)?;
        Some((name.to_owned(), self.retention_ms(name, state.topic(name)?)))
    }

    pub(in crate::kafka) fn entries(&self) -> Ref<'_, BTreeMap<CatalogKey, CatalogValue>> {
        Ref::map(self.state.borrow(), |state| &state.entries)
    }

    pub(in crate::kafka) fn topic(&self, name: &str) -> Option<Topic> {
        let name = Some(name).filter(|name| name.len() <= TOPIC_NAME_BYTES_MAX)?;
        self.state.borrow().topic(name).cloned()
    }

    pub(in crate::kafka) fn shard_of(&self, topic: &str, partition: i32) -> Option<ShardId> {
        self.topic(topic)?.shards.get(usize::try_from(partition).ok()?).copied().map(ShardId)
    }

    pub(in crate::kafka) fn topics(&self) -> Vec<(String, Topic)> {
        self.entries().iter().map_while(as_topic).map(|(name, topic)| (name.clone(), topic.clone())).collect()
    }

    /// Returns a group's committed offsets, by topic and partition.
    pub(in crate::kafka) fn offsets(&self, group: &str) -> BTreeMap<(String, i32), CommittedOffset> {
        let (entries, first) = (self.entries(), CatalogKey::Offset(group.to_owned(), String::new(), 0));
        let offsets = entries.range(first..).map_while(|entry| match entry {
            (CatalogKey::Offset(owner, topic, partition), CatalogValue::Offset(offset)) if owner == group => {
                Some(((topic.clone(), *partition), offset.clone()))
            }
            _ => None,
        });
        offsets.collect()
    }

    /// Returns the part of the room for offsets that is used, in thousandths.
    pub(in crate::kafka) fn used_permille(&self) -> u64 {
        (1000 * self.state.borrow().bytes / OFFSETS_BYTES_MAX) as u64
    }
}

/// Returns the topic in an entry. Topics precede all other entries.
fn as_topic<'a>(entry: (&'a CatalogKey, &'a CatalogValue)) -> Option<(&'a String, &'a Topic)> {
    match entry {
        (CatalogKey::Topic(name), CatalogValue::Topic(topic)) => Some((name, topic)),
        _ => None,
    }
}

/// Changes the catalog during one term in which this node leads its shard.
pub(in crate::kafka) struct CatalogWriter {
    pub(in crate::kafka) catalog: Rc<Catalog>,
    writer: JournalWriter,
    queue: WriteQueue<Vec<CatalogChange>, ()>,
}

impl CatalogWriter {
    /// A catalog without records gets a cluster id.
    pub(in crate::kafka) async fn recover(catalog: &Rc<Catalog>, term: Term) -> KafkaResult<CatalogWriter> {
        let (writer, mut state): (_, CatalogState) = JournalWriter::recover(&catalog.journal, term).await?;
        if state.cluster_id.is_none() {
            let header = writer.next_header().with_cluster_id(random_id());
            catalog.applied.send_replace(writer.append_snapshot(header, &state.snapshot()).await?);
            state.cluster_id = Some(header.cluster_id());
        }
        catalog.replace(state);
        let queue = WriteQueue::new(QueueBudget::default());
        Ok(CatalogWriter { catalog: Rc::clone(catalog), writer, queue })
    }

    /// Appends the queued changes until the term ends.
    pub(in crate::kafka) async fn run(&self) {
        let (_, no_pressure) = watch::channel(false);
        let changes = self.catalog.topic_changes.subscribe();
        tokio::select! {
            () = self.run_appends() => {}
            _ = self.writer.run_releases(|| Some(0), &self.catalog.agreed_time_ms, changes, no_pressure) => {}
        }
    }

    async fn run_appends(&self) {
        let state = &self.catalog.state;
        while let Some(writes) = self.writer.next_writes(&self.queue, || state.borrow().snapshot()).await {
            let (mut changes, mut replies, mut bytes) = (BTreeMap::new(), Vec::new(), state.borrow().bytes);
            for write in writes {
                let growth: usize = write.content.iter().map(|change| state.borrow().growth(change)).sum();
                let has_offsets = write.content.iter().any(|(key, _)| matches!(key, CatalogKey::Offset(..)));
                let bytes_max = if has_offsets { OFFSETS_BYTES_MAX } else { CATALOG_BYTES_MAX };
                if growth > 0 && bytes + growth > bytes_max {
                    let _ = write.reply.send(Err(CATALOG_FULL));
                    continue;
                }
                bytes += growth;
                changes.extend(write.content);
                replies.push(write.reply);
            }
            let changes = Vec::from_iter(changes.into_iter().filter(|change| !state.borrow().is_repeated(change)));
            let appended = if changes.is_empty() { self.writer.confirm().await } else { self.append(&changes).await };
            if appended.is_ok() {
                self.catalog.update(|state| changes.into_iter().for_each(|change| state.change(change)));
            }
            for reply in replies {
                let _ = reply.send(appended);
            }
        }
    }

    async fn append(&self, changes: &[CatalogChange]) -> KafkaResult<()> {
        let mut header = self.writer.next_header();
        if changes.iter().any(needs_version_2) {
            header = header.in_version_2();
        }
        let index = match self.writer.append(header, &[&encode(&changes)], Acks::Quorum).await {
            // A deletion or a shorter retention makes room, so changes of topics may use the room of snapshots.
            Err(ResponseError::KafkaStorageError) if changes.iter().any(concerns_topic) => {
                let mut changed = self.catalog.state.borrow().clone();
                for change in changes {
                    changed.change(change.clone());
                }
                self.writer.append_snapshot(header, &changed.snapshot()).await
            }
            appended => appended,
        }?;
        self.catalog.applied.send_replace(index);
        Ok(())
    }

    /// Queues changes at once. The future returns when all of them are committed, or with an error for all.
    pub(in crate::kafka) fn write(&self, changes: Vec<CatalogChange>) -> impl Future<Output = KafkaResult<()>> + use<> {
        let len_bytes = encode(&changes).len();
        let written = (len_bytes <= BODY_BYTES_MAX).then(|| self.queue.push(changes, len_bytes));
        async {
            written.ok_or(CATALOG_FULL)?.await.map_err(|error| match error {
                CATALOG_FULL => error,
                ResponseError::NotLeaderOrFollower => ResponseError::NotCoordinator,
                _ => ResponseError::CoordinatorNotAvailable,
            })
        }
    }

    /// Notes that a member joins a group. Nothing waits for the commit: without it, a later join counts as the first.
    pub(in crate::kafka) fn note_join(&self, now_ms: u64) {
        if self.catalog.update(|state| state.note_join(now_ms)) {
            self.writer.request_snapshot();
        }
    }

    /// Fails unless a majority confirms that no other node has changed the catalog.
    pub(in crate::kafka) async fn confirm(&self) -> KafkaResult<()> {
        self.writer.confirm().await.map_err(|_| ResponseError::NotCoordinator)
    }
}
