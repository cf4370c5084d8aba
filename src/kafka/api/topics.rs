//! `CreateTopics` and `DescribeConfigs`.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::create_topics_response::CreatableTopicResult;
use kafka_protocol::messages::describe_configs_response::{DescribeConfigsResourceResult, DescribeConfigsResult};
use kafka_protocol::messages::{
    CreateTopicsRequest, CreateTopicsResponse, DescribeConfigsRequest, DescribeConfigsResponse,
};

use super::{error_code, text};
use crate::kafka::TopicConfig;
use crate::kafka::broker::Broker;
use crate::kafka::store::catalog::ExplainedError;
use crate::kafka::store::journal::BODY_BYTES_MAX;

const TOPIC_RESOURCE: i8 = 2;
const BROKER_RESOURCE: i8 = 4;

/// Sources of a setting's value.
const TOPIC_SOURCE: i8 = 1;
const DEFAULT_SOURCE: i8 = 5;

const RETENTION: &str = "retention.ms";

/// Returns the settings of a topic. Only the retention can be chosen.
fn settings(broker: &Broker, retention_ms: u64) -> Vec<(&'static str, String)> {
    vec![
        ("cleanup.policy", "delete".to_owned()),
        ("compression.type", "producer".to_owned()),
        ("flush.messages", "1".to_owned()),
        ("max.message.bytes", BODY_BYTES_MAX.to_string()),
        ("message.timestamp.type", "CreateTime".to_owned()),
        ("min.insync.replicas", (broker.options.brokers.len() / 2 + 1).to_string()),
        ("retention.bytes", "-1".to_owned()),
        (RETENTION, retention_ms.to_string()),
        ("unclean.leader.election.enable", "false".to_owned()),
    ]
}

pub(super) async fn create(broker: &Broker, request: CreateTopicsRequest, is_admin: bool) -> CreateTopicsResponse {
    let mut response = CreateTopicsResponse::default();
    for topic in &request.topics {
        let create = async {
            if !is_admin {
                let what = "only operators and writers of all shards create topics; see security.roles";
                return Err((ResponseError::TopicAuthorizationFailed, what.to_owned()));
            }
            let elsewhere = |_| (ResponseError::NotController, "this node is not the controller; retry".to_owned());
            let (coordinator, config) = (broker.coordinator().map_err(elsewhere)?, requested_config(broker, topic)?);
            broker.catalog.plan_topic(&topic.name, &config)?;
            if !request.validate_only {
                coordinator.writer.create_topic(&topic.name, &config).await?;
            }
            Ok(config.partitions as i32)
        };
        let result = CreatableTopicResult::default().with_name(topic.name.clone()).with_error_message(None);
        response.topics.push(match create.await {
            Ok(count) => result.with_num_partitions(count).with_replication_factor(broker.options.brokers.len() as i16),
            Err((error, what)) => result.with_error_code(error.code()).with_error_message(Some(text(what))),
        });
    }
    response
}

fn requested_config(broker: &Broker, topic: &CreatableTopic) -> Result<TopicConfig, ExplainedError> {
    let (nodes, factor) = (broker.options.brokers.len() as i16, topic.replication_factor);
    if broker.options.topics.contains_key(topic.name.as_str()) {
        return Err((ResponseError::TopicAlreadyExists, "kafka.topics has this topic; choose another name".to_owned()));
    }
    if !topic.assignments.is_empty() {
        let what = "every node holds every partition; give a number of partitions instead";
        return Err((ResponseError::InvalidReplicaAssignment, what.to_owned()));
    }
    if factor != -1 && !(1..=nodes).contains(&factor) {
        let what = format!("the replication factor is {factor}; give {nodes}, the number of nodes");
        return Err((ResponseError::InvalidReplicationFactor, what));
    }
    let partitions = match topic.num_partitions {
        -1 => 1,
        count @ 1.. => count as u32,
        count => {
            return Err((ResponseError::InvalidPartitions, format!("{count} partitions are too few; give 1 or more")));
        }
    };
    let mut config = TopicConfig { partitions, ..TopicConfig::default() };
    for (name, value) in topic.configs.iter().filter_map(|it| Some((it.name.as_str(), it.value.as_deref()?))) {
        let rejected = |advice: &str| (ResponseError::InvalidConfig, format!("{name:.64}={value:.64} {advice}"));
        match settings(broker, 0).into_iter().find(|(known, _)| *known == name) {
            Some((_, fixed)) if fixed == value => {}
            Some((RETENTION, _)) if broker.options.watermarks.is_some() => {
                return Err(rejected("could fill the engine's log; remove it, or declare the topic in kafka.topics"));
            }
            Some((RETENTION, _)) => {
                let advice = "is no time that a log of a fixed size can keep; give milliseconds, or remove it";
                config.retention_ms = value.parse().map_err(|_| rejected(advice))?;
            }
            Some((_, fixed)) => return Err(rejected(&format!("is not supported; give {fixed}, or remove it"))),
            None => return Err(rejected("is not supported; remove it")),
        }
    }
    Ok(config)
}

pub(super) fn describe_configs(broker: &Broker, request: DescribeConfigsRequest) -> DescribeConfigsResponse {
    let results = request.resources.into_iter().map(|resource| {
        let (name, keys) = (resource.resource_name, resource.configuration_keys.unwrap_or_default());
        let found = match resource.resource_type {
            TOPIC_RESOURCE => broker.topic(&name).map(|topic| settings(broker, broker.retention_ms(&name, &topic))),
            BROKER_RESOURCE => Ok(vec![
                ("auto.create.topics.enable", "false".to_owned()),
                ("message.max.bytes", BODY_BYTES_MAX.to_string()),
            ]),
            _ => Err(ResponseError::InvalidRequest),
        };
        let wanted = found.iter().flatten().filter(|(key, _)| keys.is_empty() || keys.iter().any(|it| it == *key));
        let configs = wanted.map(|(key, value)| {
            DescribeConfigsResourceResult::default()
                .with_name(text(key))
                .with_value(Some(text(value)))
                .with_read_only(true)
                .with_config_source(if *key == RETENTION && value != "0" { TOPIC_SOURCE } else { DEFAULT_SOURCE })
        });
        DescribeConfigsResult::default()
            .with_error_code(error_code(&found))
            .with_error_message(None)
            .with_resource_type(resource.resource_type)
            .with_resource_name(name)
            .with_configs(configs.collect())
    });
    DescribeConfigsResponse::default().with_results(results.collect())
}
