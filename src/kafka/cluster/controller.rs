//! Creates, changes and deletes topics. The node that leads the catalog's shard does so, one change at a time.

use std::time::Duration;

use kafka_protocol::ResponseError;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::kafka::broker::Broker;
use crate::kafka::settings::{self, RETENTION, SettingChange};
use crate::kafka::store::catalog::{
    CATALOG_FULL, CatalogChange, CatalogKey, CatalogValue, CatalogWriter, ExplainedError, Topic, TopicId,
    TopicSettings, needs_version_2,
};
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

#[derive(Serialize, Deserialize)]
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
    /// With `replaces_all`, settings that are not named return to their defaults.
    Configure {
        settings: Vec<SettingChange>,
        replaces_all: bool,
    },
    /// With an id, no later topic of the same name is deleted.
    Delete {
        id: Option<TopicId>,
    },
}

pub(in crate::kafka) struct Controller<'a> {
    pub(in crate::kafka) broker: &'a Broker,
    pub(in crate::kafka) writer: &'a CatalogWriter,
}

pub(in crate::kafka) fn unknown_topic(name: &str) -> ExplainedError {
    (ResponseError::UnknownTopicOrPartition, format!("topic {name:.249} does not exist; check its name"))
}

fn set_topic(name: &str, topic: Topic) -> CatalogChange {
    (CatalogKey::Topic(name.to_owned()), Some(CatalogValue::Topic(topic)))
}

impl Controller<'_> {
    pub(super) async fn execute(&self, request: TopicRequest) -> TopicResult {
        let TopicRequest { name, action, validate_only } = request;
        let existing = self.broker.catalog.topic(&name).ok_or_else(|| unknown_topic(&name));
        let changes = match action {
            TopicAction::Declare | TopicAction::Create { .. } if existing.is_ok() => {
                Err((ResponseError::TopicAlreadyExists, format!("topic {name} exists; choose another name")))
            }
            TopicAction::Declare => self.declare(&name),
            TopicAction::Create { partitions, settings } => self.create(&name, partitions, settings),
            TopicAction::Grow { partitions } => self.grow(&name, existing?, partitions),
            TopicAction::Configure { settings, replaces_all } => {
                self.configure(&name, existing?, settings, replaces_all)
            }
            TopicAction::Delete { id } => self.delete(&name, &existing?, id),
        }?;
        if changes.iter().any(needs_version_2) {
            self.check_upgraded()?;
        }
        if validate_only {
            return Ok(());
        }
        let freed = changes.iter().filter_map(|(key, _)| match key {
            CatalogKey::Shard(shard) => Some(ShardId(*shard)),
            _ => None,
        });
        let freed = Vec::from_iter(freed);
        self.writer.write(changes).await.map_err(|error| match error {
            CATALOG_FULL => (ResponseError::PolicyViolation, "the catalog is full; delete groups".to_owned()),
            _ => (
                ResponseError::NotController,
                "the controller cannot write now; retry, and see `plimsoll status`".to_owned(),
            ),
        })?;
        self.await_emptied(&freed).await
    }

    fn check_upgraded(&self) -> TopicResult {
        let Some(node) = self.broker.outdated_member() else { return Ok(()) };
        let what = format!("node {node} may run a release that cannot read this change; upgrade it, and start it once");
        Err((ResponseError::PolicyViolation, what))
    }

    /// Waits until no leader accepts batches for the deleted topic. A new topic of the same name would lose them.
    async fn await_emptied(&self, shards: &[ShardId]) -> TopicResult {
        let emptied = async {
            for partition in shards.iter().filter_map(|shard| self.broker.partition(*shard)) {
                partition.await_generation().await;
            }
        };
        timeout(DELETION_TIMEOUT, emptied).await.map_err(|_| {
            let what = "the topic is deleted, but a partition has not followed yet; see `plimsoll status`";
            (ResponseError::RequestTimedOut, what.to_owned())
        })
    }

    fn declare(&self, name: &str) -> Result<Vec<CatalogChange>, ExplainedError> {
        let catalog = &self.broker.catalog;
        let declared = catalog.declared.get(name).ok_or_else(|| unknown_topic(name))?;
        let is_stream = !declared.streams.is_empty();
        let shards = if is_stream { declared.streams.clone() } else { catalog.free_shards(declared.partitions)? };
        Ok(vec![set_topic(name, Topic { shards, is_stream, retention_ms: declared.retention_ms })])
    }

    fn create(
        &self,
        name: &str,
        partitions: u32,
        mut settings: Vec<SettingChange>,
    ) -> Result<Vec<CatalogChange>, ExplainedError> {
        if self.broker.catalog.declared.contains_key(name) {
            return Err((
                ResponseError::TopicAlreadyExists,
                "kafka.topics has this topic; choose another name".to_owned(),
            ));
        }
        if self.check_upgraded().is_err() {
            settings.retain(settings::has_effect);
        }
        let shards = self.broker.catalog.free_shards(partitions)?;
        self.configure(name, Topic { shards, is_stream: false, retention_ms: 0 }, settings, false)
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
        topic.shards.extend(self.broker.catalog.free_shards(partitions - present)?);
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
        let declared_ms = catalog.declared.get(name).map(|declared| declared.retention_ms);
        let mut after = if replaces_all { TopicSettings::default() } else { before.clone() };
        topic.retention_ms = if replaces_all { declared_ms.unwrap_or(0) } else { retention_before };
        for (key, value) in changes {
            match (key.as_str(), value) {
                (RETENTION, value) => {
                    topic.retention_ms = value.and_then(|it| it.parse().ok()).or(declared_ms).unwrap_or(0)
                }
                (_, Some(value)) => drop(after.values.insert(key, value)),
                (_, None) => drop(after.values.remove(&key)),
            }
        }
        if self.broker.options.watermarks.is_some()
            && topic.retention_ms > retention_before.max(declared_ms.unwrap_or(0))
        {
            let what = format!(
                "{RETENTION}={} could fill the engine's log; remove it, or declare the topic in kafka.topics",
                topic.retention_ms
            );
            return Err((ResponseError::InvalidConfig, what));
        }
        after.replaced_retention_ms = declared_ms.filter(|declared_ms| *declared_ms != topic.retention_ms);
        let mut changes = vec![set_topic(name, topic)];
        if after != before {
            changes.push((CatalogKey::Settings(name.to_owned()), Some(CatalogValue::Settings(after))));
        }
        Ok(changes)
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
        let mut changes = vec![(CatalogKey::Topic(name.to_owned()), None)];
        for &shard in topic.shards.iter().filter(|_| !topic.is_stream) {
            let generation = catalog.generation(ShardId(shard)) + 1;
            changes.push((CatalogKey::Shard(shard), Some(CatalogValue::Generation(generation))));
        }
        Ok(changes)
    }
}
