//! Topics, consumer groups and their committed offsets: a map in the journal of the cluster's last shard.
//!
//! The gateway of that shard's leader changes the map. The others follow its records, because they need the topics.

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::journal::{BODY_BYTES_MAX, Journal, JournalRecord, JournalState, JournalWriter, RETRY_PAUSE, encode};
use super::queue::{QueueBudget, WriteQueue};
use crate::kafka::{GatewayMetrics, KafkaResult, TopicConfig};
use crate::types::{Acks, ShardId, Term};

/// Largest encoded size of all keys and values. A snapshot of them, with their number, is one record.
const CATALOG_BYTES_MAX: usize = BODY_BYTES_MAX - 8;

/// Size from which the catalog accepts no further offsets. The rest is for topics and rebalances.
const OFFSETS_BYTES_MAX: usize = CATALOG_BYTES_MAX / 4 * 3;

/// Time after which an unchanged offset is written again, so that it does not expire.
const OFFSET_REFRESH_MS: u64 = 3_600_000;

const TOPIC_NAME_BYTES_MAX: usize = 249;

/// The error for a change that does not fit the catalog.
pub(in crate::kafka) const CATALOG_FULL: ResponseError = ResponseError::InvalidCommitOffsetSize;

/// An error code, and a message with advice.
pub(in crate::kafka) type ExplainedError = (ResponseError, String);

/// Sets a key, or deletes it.
pub(in crate::kafka) type CatalogChange = (CatalogKey, Option<CatalogValue>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(in crate::kafka) enum CatalogKey {
    Topic(String),
    Group(String),
    /// A group, a topic and a partition.
    Offset(String, String, i32),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::kafka) enum CatalogValue {
    Topic(Topic),
    Group(StoredGroup),
    Offset(CommittedOffset),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::kafka) struct Topic {
    /// The shard of each partition.
    pub(in crate::kafka) shards: Vec<u32>,
    pub(in crate::kafka) is_stream: bool,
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

impl Topic {
    /// Returns whether the topic has the partitions that `config` requests.
    pub(in crate::kafka) fn matches(&self, config: &TopicConfig) -> bool {
        if self.is_stream { self.shards == config.streams } else { self.shards.len() == config.partitions as usize }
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

#[derive(Default)]
struct CatalogState {
    entries: BTreeMap<CatalogKey, CatalogValue>,
    /// The encoded size of the entries.
    bytes: usize,
}

fn entry_bytes(key: &CatalogKey, value: Option<&CatalogValue>) -> usize {
    match value {
        None => 0,
        // An offset counts with its longest encoding, so that it can still rise in a full catalog.
        Some(CatalogValue::Offset(it)) => {
            encode(&(key, CatalogValue::Offset(CommittedOffset { offset: i64::MAX, ..it.clone() }))).len()
        }
        Some(value) => encode(&(key, value)).len(),
    }
}

impl CatalogState {
    fn change(&mut self, (key, value): CatalogChange) {
        self.bytes -= entry_bytes(&key, self.entries.remove(&key).as_ref());
        self.bytes += entry_bytes(&key, value.as_ref());
        self.entries.extend(value.map(|value| (key, value)));
    }

    /// Returns whether a change repeats a recent offset. Idle consumers would otherwise overwrite the log with those.
    fn is_repeated(&self, (key, value): &CatalogChange) -> bool {
        let (Some(CatalogValue::Offset(old)), Some(CatalogValue::Offset(new))) = (self.entries.get(key), value) else {
            return false;
        };
        old.offset == new.offset && old.metadata == new.metadata && new.updated_ms < old.updated_ms + OFFSET_REFRESH_MS
    }

    /// Returns by how many bytes a change enlarges the catalog.
    fn growth(&self, (key, value): &CatalogChange) -> usize {
        entry_bytes(key, value.as_ref()).saturating_sub(entry_bytes(key, self.entries.get(key)))
    }
}

impl JournalState for CatalogState {
    fn apply(&mut self, record: &JournalRecord) -> Option<()> {
        let changes: Vec<CatalogChange> = record.decode()?;
        if record.is_snapshot {
            *self = CatalogState::default();
        }
        changes.into_iter().for_each(|change| self.change(change));
        Some(())
    }
}

/// This node's copy of the catalog. It holds only committed changes.
pub(in crate::kafka) struct Catalog {
    pub(in crate::kafka) journal: Journal,
    /// The shards for partitions.
    shards: Range<u32>,
    state: RefCell<CatalogState>,
    is_loaded: Cell<bool>,
    metrics: Arc<GatewayMetrics>,
}

impl Catalog {
    pub(in crate::kafka) fn new(journal: Journal, shards: Range<u32>, metrics: Arc<GatewayMetrics>) -> Catalog {
        Catalog { journal, shards, state: RefCell::default(), is_loaded: Cell::new(false), metrics }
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
            let page = self.journal.shard.await_entries(next, usize::MAX).await?;
            self.journal.visit(&page.entries, |record| self.update(|state| state.apply(&record)))?;
            next = page.next;
        }
    }

    fn update<T>(&self, change: impl FnOnce(&mut CatalogState) -> T) -> T {
        let result = change(&mut self.state.borrow_mut());
        self.metrics.catalog_bytes.store(self.state.borrow().bytes as u64, Ordering::Relaxed);
        result
    }

    fn replace(&self, state: CatalogState) {
        self.update(|old| *old = state);
        self.is_loaded.set(true);
    }

    pub(in crate::kafka) fn is_loaded(&self) -> bool {
        self.is_loaded.get()
    }

    pub(in crate::kafka) fn entries(&self) -> Ref<'_, BTreeMap<CatalogKey, CatalogValue>> {
        Ref::map(self.state.borrow(), |state| &state.entries)
    }

    pub(in crate::kafka) fn topic(&self, name: &str) -> Option<Topic> {
        let name = Some(name).filter(|name| name.len() <= TOPIC_NAME_BYTES_MAX)?;
        match self.entries().get(&CatalogKey::Topic(name.to_owned()))? {
            CatalogValue::Topic(topic) => Some(topic.clone()),
            _ => None,
        }
    }

    pub(in crate::kafka) fn shard_of(&self, topic: &str, partition: i32) -> Option<ShardId> {
        self.topic(topic)?.shards.get(usize::try_from(partition).ok()?).copied().map(ShardId)
    }

    pub(in crate::kafka) fn topics(&self) -> Vec<(String, Topic)> {
        let entries = self.entries();
        let topics = entries.iter().map_while(|entry| match entry {
            (CatalogKey::Topic(name), CatalogValue::Topic(topic)) => Some((name.clone(), topic.clone())),
            _ => None,
        });
        topics.collect()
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

    /// Chooses the shards of a new topic.
    pub(in crate::kafka) fn plan_topic(&self, name: &str, config: &TopicConfig) -> Result<Topic, ExplainedError> {
        check_topic_name(name).map_err(|what| (ResponseError::InvalidTopicException, what))?;
        if self.topic(name).is_some() {
            return Err((ResponseError::TopicAlreadyExists, format!("topic {name} exists; choose another name")));
        }
        let TopicConfig { partitions, streams, retention_ms } = config.clone();
        let used: BTreeSet<u32> = self.topics().into_iter().flat_map(|(_, topic)| topic.shards).collect();
        let free = self.shards.clone().rev().filter(|shard| !used.contains(shard));
        let free: Vec<u32> = free.take(partitions as usize).collect();
        if free.len() < partitions as usize {
            let what =
                format!("{partitions} partitions need as many shards, and {} are free; raise kafka.shards", free.len());
            return Err((ResponseError::InvalidPartitions, what));
        }
        let is_stream = !streams.is_empty();
        Ok(Topic { shards: if is_stream { streams } else { free }, is_stream, retention_ms })
    }
}

/// Changes the catalog during one term in which this node leads its shard.
pub(in crate::kafka) struct CatalogWriter {
    pub(in crate::kafka) catalog: Rc<Catalog>,
    writer: JournalWriter,
    queue: WriteQueue<Vec<CatalogChange>, ()>,
    /// Held from the choice of a topic's shards until its commit.
    creating: Mutex<()>,
}

impl CatalogWriter {
    pub(in crate::kafka) async fn recover(catalog: &Rc<Catalog>, term: Term) -> KafkaResult<CatalogWriter> {
        let (writer, state) = JournalWriter::recover(&catalog.journal, term).await?;
        catalog.replace(state);
        let queue = WriteQueue::new(QueueBudget::default());
        Ok(CatalogWriter { catalog: Rc::clone(catalog), writer, queue, creating: Mutex::default() })
    }

    /// Appends the queued changes until the term ends.
    pub(in crate::kafka) async fn run(&self) {
        tokio::select! {
            () = self.run_appends() => {}
            _ = self.writer.run_releases(|| Some(0)) => {}
        }
    }

    async fn run_appends(&self) {
        let state = &self.catalog.state;
        let snapshot = || encode(&Vec::from_iter(&state.borrow().entries));
        while let Some(writes) = self.writer.next_writes(&self.queue, snapshot).await {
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
            let appended = if changes.is_empty() {
                self.writer.confirm().await
            } else {
                self.writer.append(self.writer.next_header(), &[&encode(&changes)], Acks::Quorum).await.map(drop)
            };
            if appended.is_ok() {
                self.catalog.update(|state| changes.into_iter().for_each(|change| state.change(change)));
            }
            for reply in replies {
                let _ = reply.send(appended);
            }
        }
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

    /// Fails unless a majority confirms that no other node has changed the catalog.
    pub(in crate::kafka) async fn confirm(&self) -> KafkaResult<()> {
        self.writer.confirm().await.map_err(|_| ResponseError::NotCoordinator)
    }

    pub(in crate::kafka) async fn create_topic(
        self: &Rc<Self>,
        name: &str,
        config: &TopicConfig,
    ) -> Result<(), ExplainedError> {
        let (this, name, config) = (Rc::clone(self), name.to_owned(), config.clone());
        // A task of its own keeps the lock even if the client disconnects.
        let created = spawn_local(async move {
            let _creating = this.creating.lock().await;
            let topic = this.catalog.plan_topic(&name, &config)?;
            let written = this.write(vec![(CatalogKey::Topic(name), Some(CatalogValue::Topic(topic)))]).await;
            written.map_err(|error| match error {
                CATALOG_FULL => (ResponseError::PolicyViolation, "the catalog is full; delete groups".to_owned()),
                _ => (ResponseError::NotController, "the controller cannot write now; retry".to_owned()),
            })
        });
        created.await.expect("the task neither panics nor is cancelled")
    }
}
