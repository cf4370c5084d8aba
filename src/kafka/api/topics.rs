//! `CreateTopics`, `CreatePartitions` and `DeleteTopics`. Every node takes them, and asks the controller.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::create_topics_response::{CreatableTopicConfigs, CreatableTopicResult};
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::{
    BrokerId, CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
    DeleteTopicsRequest, DeleteTopicsResponse,
};

use super::configs::source_of;
use super::{explained, text, uuid};
use crate::kafka::broker::Broker;
use crate::kafka::cluster::controller::{TopicAction, TopicRequest, TopicResult, unknown_topic};
use crate::kafka::settings;
use crate::kafka::store::catalog::{ExplainedError, check_topic_name};
use crate::types::NodeSet;

/// The parts of a request that hold for each of its topics.
#[derive(Clone, Copy)]
pub(super) struct ChangeTerms<'a> {
    pub(super) broker: &'a Broker,
    pub(super) is_admin: bool,
    pub(super) validate_only: bool,
}

impl ChangeTerms<'_> {
    /// Carries out an action, unless the request names its topic more than once.
    pub(super) async fn change(
        self,
        name: &str,
        mentions: usize,
        action: Result<TopicAction, ExplainedError>,
    ) -> TopicResult {
        if !self.is_admin {
            let what = "only operators and writers of all shards change topics; see security.roles";
            return Err((ResponseError::TopicAuthorizationFailed, what.to_owned()));
        }
        if mentions > 1 {
            return Err((ResponseError::InvalidRequest, "the request names this topic twice; name it once".to_owned()));
        }
        let action = action?;
        check_topic_name(name).map_err(|what| match action {
            TopicAction::Create { .. } => (ResponseError::InvalidTopicException, what),
            _ => unknown_topic(name),
        })?;
        let request = TopicRequest { name: name.to_owned(), action, validate_only: self.validate_only };
        self.broker.cluster.change_topic(request).await
    }
}

/// Returns the first item with each key, and the number of items with that key.
pub(super) fn count_mentions<'a, T, K: Ord>(items: &'a [T], key: impl Fn(&'a T) -> K) -> Vec<(&'a T, usize)> {
    let (mut places, mut counted) = (std::collections::BTreeMap::new(), Vec::new());
    for item in items {
        let at = *places.entry(key(item)).or_insert(counted.len());
        match counted.get_mut(at) {
            Some((_, mentions)) => *mentions += 1,
            None => counted.push((item, 1)),
        }
    }
    counted
}

/// Accepts replicas that a client has chosen if they are all members, because every node holds every partition.
fn check_replicas(members: NodeSet, replicas: &[BrokerId]) -> TopicResult {
    let mut ids = Vec::from_iter(replicas.iter().map(|id| id.0));
    ids.sort_unstable();
    if ids.into_iter().eq(members.iter().map(|node| node.0 as i32)) {
        return Ok(());
    }
    let what = "every node holds every partition; name all nodes, or give only the number of partitions";
    Err((ResponseError::InvalidReplicaAssignment, what.to_owned()))
}

pub(super) async fn create(broker: &Broker, request: CreateTopicsRequest, is_admin: bool) -> CreateTopicsResponse {
    let terms = ChangeTerms { broker, is_admin, validate_only: request.validate_only };
    let mut response = CreateTopicsResponse::default();
    for (topic, mentions) in count_mentions(&request.topics, |topic| &topic.name) {
        let created = terms.change(&topic.name, mentions, creation(broker, topic)).await;
        let (code, message) = explained(&created);
        let mut result = CreatableTopicResult::default().with_name(topic.name.clone()).with_error_code(code);
        if created.is_ok() {
            result.num_partitions = partitions_of(broker, topic);
            result.replication_factor = broker.members().len() as i16;
        }
        if let (Ok(()), Some(stored)) = (created, broker.catalog.topic(&topic.name)) {
            let configs = broker.describe_settings(&topic.name, &stored).into_iter().map(|setting| {
                let config = CreatableTopicConfigs::default().with_config_source(source_of(&setting));
                config.with_name(text(setting.name)).with_value(Some(text(setting.value)))
            });
            result.configs = Some(configs.collect());
            result.topic_id = uuid(broker.catalog.topic_id(&topic.name, &stored));
        }
        response.topics.push(result.with_error_message(message));
    }
    response
}

fn partitions_of(broker: &Broker, topic: &CreatableTopic) -> i32 {
    match (topic.num_partitions, topic.assignments.len()) {
        (-1, 0) => broker.options.default_partitions as i32,
        (-1, assigned) => assigned as i32,
        (count, _) => count,
    }
}

fn creation(broker: &Broker, topic: &CreatableTopic) -> Result<TopicAction, ExplainedError> {
    let (members, factor) = (broker.members(), topic.replication_factor);
    if !topic.assignments.is_empty() && (topic.num_partitions, factor) != (-1, -1) {
        let what = "the request has both assignments and numbers of partitions or replicas; give only one of them";
        return Err((ResponseError::InvalidRequest, what.to_owned()));
    }
    for assignment in &topic.assignments {
        check_replicas(members, &assignment.broker_ids)?;
    }
    if factor != -1 && !(1..=members.len() as i16).contains(&factor) {
        let what = format!("the replication factor is {factor}; give {}, the number of nodes", members.len());
        return Err((ResponseError::InvalidReplicationFactor, what));
    }
    let partitions = partitions_of(broker, topic);
    if partitions < 1 {
        return Err((ResponseError::InvalidPartitions, format!("{partitions} partitions are too few; give 1 or more")));
    }
    let given = topic.configs.iter().filter(|it| it.value.is_some()).map(|it| (it.name.as_str(), it.value.as_deref()));
    Ok(TopicAction::Create { partitions: partitions as u32, settings: settings::check(given, broker.majority())? })
}

pub(super) async fn grow(
    broker: &Broker,
    request: CreatePartitionsRequest,
    is_admin: bool,
) -> CreatePartitionsResponse {
    let terms = ChangeTerms { broker, is_admin, validate_only: request.validate_only };
    let mut response = CreatePartitionsResponse::default();
    for (topic, mentions) in count_mentions(&request.topics, |topic| &topic.name) {
        let (code, message) = explained(&terms.change(&topic.name, mentions, growth(broker, topic)).await);
        let result = CreatePartitionsTopicResult::default().with_name(topic.name.clone());
        response.results.push(result.with_error_code(code).with_error_message(message));
    }
    response
}

fn growth(broker: &Broker, topic: &CreatePartitionsTopic) -> Result<TopicAction, ExplainedError> {
    for assignment in topic.assignments.iter().flatten() {
        check_replicas(broker.members(), &assignment.broker_ids)?;
    }
    Ok(TopicAction::Grow { partitions: topic.count.max(0) as u32 })
}

pub(super) async fn delete(broker: &Broker, request: DeleteTopicsRequest, is_admin: bool) -> DeleteTopicsResponse {
    let terms = ChangeTerms { broker, is_admin, validate_only: false };
    let mut topics = request.topics;
    topics.extend(request.topic_names.into_iter().map(|name| DeleteTopicState::default().with_name(Some(name))));
    let is_current = broker.cluster.catch_up().await;
    let mut response = DeleteTopicsResponse::default();
    for (topic, mentions) in count_mentions(&topics, |topic| (&topic.name, topic.topic_id)) {
        let id = topic.name.is_none().then(|| topic.topic_id.into_bytes());
        let name = topic.name.clone().or_else(|| Some(text(broker.catalog.name_of(&id?)?).into()));
        let deleted = match &name {
            Some(name) => terms.change(name, mentions, Ok(TopicAction::Delete { id })).await,
            None if is_current => Err((ResponseError::UnknownTopicId, "no topic has this id".to_owned())),
            None => Err((ResponseError::NotController, "this node does not know all topics; retry".to_owned())),
        };
        let (code, message) = explained(&deleted);
        let result = DeletableTopicResult::default().with_name(name).with_topic_id(topic.topic_id);
        response.responses.push(result.with_error_code(code).with_error_message(message));
    }
    response
}
