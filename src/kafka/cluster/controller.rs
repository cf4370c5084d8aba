//! Creates, changes and deletes topics. The node that leads the catalog's shard does so, one change at a time.

use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::kafka::DEFAULT_RETENTION_MS;
use crate::kafka::broker::Broker;
use crate::kafka::settings::{self, RETENTION, SettingChange};
use crate::kafka::store::catalog::{
    CATALOG_FULL, CatalogChange, CatalogKey, CatalogValue, CatalogWriter, ExplainedError, Topic, TopicId, TopicSettings,
};
use crate::kafka::store::deletions::{DELETION_PENDING, PendingDeletions, deletion};
use crate::kafka::store::journal::RETRY_PAUSE;
use crate::types::ShardId;

/// Time for which a deletion waits until the leaders of the topic's partitions have carried it out.
const DELETION_TIMEOUT: Duration = Duration::from_secs(10);

pub(in crate::kafka) type TopicResult = Result<(), ExplainedError>;

/// A change of a topic. The gateway that makes it has checked the name, the settings, and the client's role.
#[derive(Serialize, Deserialize)]
pub(in crate::kafka) struct TopicRequest {
    pub(in crate::kafka) name: String,
    pub(in crate::kafka) action: TopicAction,
    pub(in crate::kafka) validate_only: bool,
}

#[derive(Clone, Serialize, Deserialize)]
pub(in crate::kafka) enum TopicAction {
    /// Creates a topic of the controller's configuration.
    Declare,
    Create {
        partitions: u32,
        settings: Vec<SettingChange>,
    },
    /// Raises the number of partitions.
    Grow {
        partitions: u32,
    },
    /// With `replaces_all`, settings that are not named return to their defaults, unless that shortens the retention.
    Configure {
        settings: Vec<SettingChange>,
        replaces_all: bool,
    },
    /// With an id, no later topic of the same name is deleted.
    Delete {
        id: Option<TopicId>,
    },
    /// Raises the retention to the value in some node's file, unless a client has replaced a file's value.
    Lengthen {
        retention_ms: u64,
    },
    /// Takes the retention from the files, if all are equal. A topic outside the files keeps its retention.
    AdoptFiles,
}

pub(in crate::kafka) struct Controller<'a> {
    broker: &'a Broker,
    writer: &'a CatalogWriter,
    deletions: PendingDeletions,
}

pub(in crate::kafka) fn unknown_topic(name: &str) -> ExplainedError {
    (ResponseError::UnknownTopicOrPartition, format!("topic {name:.249} does not exist; check its name"))
}

fn set_topic(name: &str, topic: Topic) -> CatalogChange {
    (CatalogKey::Topic(name.to_owned()), Some(CatalogValue::Topic(topic)))
}

impl<'a> Controller<'a> {
    pub(in crate::kafka) fn new(broker: &'a Broker, writer: &'a CatalogWriter) -> Controller<'a> {
        Controller { broker, writer, deletions: PendingDeletions::recover(&broker.catalog.state()) }
    }

    pub(super) async fn execute(&mut self, request: TopicRequest) -> TopicResult {
        let TopicRequest { name, action, validate_only } = request;
        let changes = self.plan_after_deletions(&name, action).await?;
        if validate_only {
            return Ok(());
        }
        self.writer.write(changes.clone()).await.map_err(|error| match error {
            CATALOG_FULL => (ResponseError::PolicyViolation, "the catalog is full; delete groups".to_owned()),
            _ => (
                ResponseError::NotController,
                "the controller cannot write now; retry, and see `plimsoll status`".to_owned(),
            ),
        })?;
        let emptying = self.deletions.note_change(&name, &changes);
        self.await_emptied(emptying).await
    }

    /// Plans an action. Waits a moment if it needs the name or the shards of a topic whose deletion is pending.
    async fn plan_after_deletions(
        &mut self,
        name: &str,
        action: TopicAction,
    ) -> Result<Vec<CatalogChange>, ExplainedError> {
        let deadline = Instant::now() + self.broker.cluster.hold;
        let takes_shards =
            matches!(action, TopicAction::Declare | TopicAction::Create { .. } | TopicAction::Grow { .. });
        loop {
            if takes_shards {
                self.read_journals(&self.deletions.shards()).await;
            }
            match self.plan(name, action.clone()) {
                Err((DELETION_PENDING, _)) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
                planned => return planned,
            }
        }
    }

    /// Returns the changes of the catalog that carry out an action.
    fn plan(&self, name: &str, action: TopicAction) -> Result<Vec<CatalogChange>, ExplainedError> {
        let existing = self.broker.catalog.topic(name).ok_or_else(|| unknown_topic(name));
        match action {
            TopicAction::Declare | TopicAction::Create { .. } if existing.is_ok() => {
                Err((ResponseError::TopicAlreadyExists, format!("topic {name} exists; choose another name")))
            }
            TopicAction::Declare => self.declare(name),
            TopicAction::Create { partitions, settings } => self.create(name, partitions, settings),
            TopicAction::Grow { partitions } => self.grow(name, existing?, partitions),
            TopicAction::Configure { settings, replaces_all } => {
                self.configure(name, existing?, settings, replaces_all)
            }
            TopicAction::Delete { id } => self.delete(name, &existing?, id),
            TopicAction::Lengthen { retention_ms } => {
                let topic = existing?;
                let is_replaced = self.broker.catalog.replaced_retention_ms(name, &topic).is_some();
                let is_due = retention_ms > topic.retention_ms && !is_replaced;
                Ok(Vec::from_iter(is_due.then(|| set_topic(name, Topic { retention_ms, ..topic }))))
            }
            TopicAction::AdoptFiles if self.broker.has_equal_files() => {
                let topic = existing?;
                let retention_ms = self.broker.catalog.wanted_retention_ms(name, &topic).to_string();
                self.configure(name, topic, vec![(RETENTION.to_owned(), Some(retention_ms))], false)
            }
            TopicAction::AdoptFiles => Ok(Vec::new()),
        }
    }

    /// Ends the deletions that the journals of these shards have carried out. An unreadable journal proves nothing.
    async fn read_journals(&mut self, shards: &[u32]) {
        for &shard in shards {
            let generation = match self.broker.partition(ShardId(shard)) {
                Some(partition) => partition.committed_generation().await.ok(),
                // `kafka.shards` was lowered. No leader serves a shard that no gateway reserves.
                None => (!self.broker.cluster.view.borrow().is_reserved_by_peer(shard)).then_some(u64::MAX),
            };
            if let Some(generation) = generation {
                self.deletions.note_journal(shard, generation);
            }
        }
    }

    fn free_shards(&self, partitions: u32) -> Result<Vec<u32>, ExplainedError> {
        let catalog = &self.broker.catalog;
        let shards = self.deletions.free_shards(&catalog.state(), catalog.shards.clone(), partitions)?;
        // A node may drop the records of a shard that it does not reserve, and let other clients write there.
        match (self.broker.cluster.view.borrow().shortest_reservation(), shards.iter().min()) {
            (Some((node, first)), Some(&shard)) if shard < first => Err((
                ResponseError::LeaderNotAvailable,
                format!("node {node} does not reserve shard {shard}; raise kafka.shards there, restart it, and retry"),
            )),
            _ => Ok(shards),
        }
    }

    /// Waits until no leader accepts batches for the deleted topic that had these shards.
    async fn await_emptied(&mut self, mut shards: Vec<u32>) -> TopicResult {
        let deadline = Instant::now() + DELETION_TIMEOUT;
        loop {
            self.read_journals(&shards).await;
            shards.retain(|shard| self.deletions.contains(*shard));
            let Some(shard) = shards.first() else { return Ok(()) };
            if Instant::now() >= deadline {
                let what = format!(
                    "the topic is deleted, but the leader of shard {shard} has not followed; see `plimsoll status`"
                );
                return Err((ResponseError::RequestTimedOut, what));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn declare(&self, name: &str) -> Result<Vec<CatalogChange>, ExplainedError> {
        let catalog = &self.broker.catalog;
        let declared = catalog.declared.get(name).ok_or_else(|| unknown_topic(name))?;
        self.deletions.check_name(name)?;
        let is_stream = !declared.streams.is_empty();
        let shards = if is_stream { declared.streams.clone() } else { self.free_shards(declared.partitions)? };
        let topic = Topic { shards, is_stream, retention_ms: declared.stated_retention_ms().unwrap_or(0) };
        if is_stream || declared.stated_retention_ms().is_some() {
            return Ok(vec![set_topic(name, topic)]);
        }
        self.configure(name, topic, Vec::new(), true)
    }

    fn create(
        &self,
        name: &str,
        partitions: u32,
        settings: Vec<SettingChange>,
    ) -> Result<Vec<CatalogChange>, ExplainedError> {
        if self.broker.catalog.declared.contains_key(name) {
            return Err((
                ResponseError::TopicAlreadyExists,
                "kafka.topics has this topic; choose another name".to_owned(),
            ));
        }
        self.deletions.check_name(name)?;
        let shards = self.free_shards(partitions)?;
        self.configure(name, Topic { shards, is_stream: false, retention_ms: 0 }, settings, true)
    }

    fn grow(&self, name: &str, mut topic: Topic, partitions: u32) -> Result<Vec<CatalogChange>, ExplainedError> {
        let present = topic.shards.len() as u32;
        if topic.is_stream {
            return Err((
                ResponseError::InvalidPartitions,
                format!("topic {name} shows an engine's streams; choose another"),
            ));
        }
        if partitions <= present {
            return Err((
                ResponseError::InvalidPartitions,
                format!("topic {name} has {present} partitions; give more"),
            ));
        }
        topic.shards.extend(self.free_shards(partitions - present)?);
        Ok(vec![set_topic(name, topic)])
    }

    fn configure(
        &self,
        name: &str,
        mut topic: Topic,
        changes: Vec<SettingChange>,
        replaces_all: bool,
    ) -> Result<Vec<CatalogChange>, ExplainedError> {
        let catalog = &self.broker.catalog;
        let (before, retention_before) = (catalog.settings(name), catalog.retention_ms(name, &topic));
        let stated_ms = catalog.stated_retention_ms(name);
        let default_ms = stated_ms.unwrap_or(if topic.is_stream { 0 } else { DEFAULT_RETENTION_MS });
        let mut after = if replaces_all { TopicSettings::default() } else { before.clone() };
        let sets_retention = replaces_all || changes.iter().any(|(key, _)| key == RETENTION);
        if replaces_all {
            topic.retention_ms = default_ms.max(retention_before);
        }
        for (key, value) in changes {
            match (key.as_str(), value) {
                (RETENTION, None) if replaces_all => {}
                (RETENTION, value) => topic.retention_ms = value.and_then(|it| it.parse().ok()).unwrap_or(default_ms),
                (_, Some(value)) => drop(after.values.insert(key, value)),
                (_, None) => drop(after.values.remove(&key)),
            }
        }
        // Beside an engine, the share bounds every retention up to the default.
        let shared_ms = if topic.is_stream { 0 } else { DEFAULT_RETENTION_MS };
        let allowed_ms = shared_ms.max(default_ms).max(retention_before);
        if self.broker.options.watermarks.is_some() && topic.retention_ms > allowed_ms {
            let what = format!(
                "{RETENTION}={} could fill the engine's log; choose at most {}, or give the topic retention_ms in \
                 kafka.topics",
                settings::retention_text(topic.retention_ms),
                if allowed_ms == DEFAULT_RETENTION_MS { "seven days".to_owned() } else { allowed_ms.to_string() }
            );
            return Err((ResponseError::InvalidConfig, what));
        }
        if sets_retention {
            after.replaced_retention_ms = if catalog.declared.contains_key(name) {
                self.replaced_ms(stated_ms.unwrap_or(0), topic.retention_ms)
            } else {
                (topic.retention_ms > 0).then_some(0)
            };
        }
        let mut changes = vec![set_topic(name, topic)];
        if after != before {
            changes.push((CatalogKey::Settings(name.to_owned()), Some(CatalogValue::Settings(after))));
        }
        Ok(changes)
    }

    /// Returns the file's value that a client's retention replaces. The setting ends when the files state another
    /// value, and the correction of this node's stray file must not look like that.
    fn replaced_ms(&self, declared_ms: u64, retention_ms: u64) -> Option<u64> {
        let view = self.broker.cluster.view.borrow();
        if !view.with_other_settings(&self.broker.options, Instant::now()).is_empty() {
            return Some(TopicSettings::ANY_RETENTION_MS);
        }
        (declared_ms != retention_ms).then_some(declared_ms)
    }

    fn delete(&self, name: &str, topic: &Topic, id: Option<TopicId>) -> Result<Vec<CatalogChange>, ExplainedError> {
        let catalog = &self.broker.catalog;
        if id.is_some_and(|id| id != catalog.topic_id(name, topic)) {
            return Err((ResponseError::UnknownTopicId, format!("topic {name} has another id by now")));
        }
        if catalog.declared.contains_key(name) {
            let what =
                format!("kafka.topics would create {name} again; remove it there, and restart the nodes in turn");
            return Err((ResponseError::PolicyViolation, what));
        }
        Ok(deletion(&catalog.state(), name, topic))
    }
}
