//! `DescribeConfigs`, `AlterConfigs` and `IncrementalAlterConfigs`. [`crate::kafka::settings`] has their rules.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
};
use kafka_protocol::messages::incremental_alter_configs_request::AlterableConfig;
use kafka_protocol::messages::{
    AlterConfigsRequest, AlterConfigsResponse, DescribeConfigsRequest, DescribeConfigsResponse,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, alter_configs_response,
    incremental_alter_configs_response,
};

use super::topics::{ChangeTerms, count_mentions};
use super::{error_code, explained, text};
use crate::kafka::broker::Broker;
use crate::kafka::cluster::controller::TopicAction;
use crate::kafka::codec::batch::BATCH_BYTES_MAX;
use crate::kafka::settings::{self, DescribedSetting};
use crate::kafka::store::catalog::ExplainedError;

const TOPIC_RESOURCE: i8 = 2;
const BROKER_RESOURCE: i8 = 4;

/// Sources of a setting's value.
const TOPIC_SOURCE: i8 = 1;
const DEFAULT_SOURCE: i8 = 5;

/// Operations of `IncrementalAlterConfigs`.
const SET: i8 = 0;
const DELETE: i8 = 1;

pub(super) fn source_of(setting: &DescribedSetting) -> i8 {
    if setting.is_default { DEFAULT_SOURCE } else { TOPIC_SOURCE }
}

fn broker_settings(broker: &Broker) -> Vec<DescribedSetting> {
    let options = &broker.options;
    let settings = [
        ("auto.create.topics.enable", options.auto_create_topics.to_string()),
        ("default.replication.factor", broker.members().len().to_string()),
        ("delete.topic.enable", "true".to_owned()),
        ("group.initial.rebalance.delay.ms", options.initial_rebalance_delay.as_millis().to_string()),
        ("message.max.bytes", BATCH_BYTES_MAX.to_string()),
        ("num.partitions", options.default_partitions.to_string()),
    ];
    settings.map(|(name, value)| DescribedSetting { name: name.to_owned(), value, is_default: true }).into()
}

pub(super) async fn describe(broker: &Broker, request: DescribeConfigsRequest) -> DescribeConfigsResponse {
    broker.cluster.catch_up().await;
    let mut response = DescribeConfigsResponse::default();
    for resource in request.resources {
        let (name, keys) = (resource.resource_name, resource.configuration_keys.unwrap_or_default());
        let found = match resource.resource_type {
            TOPIC_RESOURCE => broker.topic(&name).map(|topic| broker.describe_settings(&name, &topic)),
            BROKER_RESOURCE => Ok(broker_settings(broker)),
            _ => Err(ResponseError::InvalidRequest),
        };
        let wanted = found.iter().flatten().filter(|it| keys.is_empty() || keys.iter().any(|key| **key == *it.name));
        let configs = wanted.map(|setting| {
            let (name, value, source) = (text(&setting.name), Some(text(&setting.value)), source_of(setting));
            let itself = DescribeConfigsSynonym::default().with_name(name.clone()).with_value(value.clone());
            DescribeConfigsResourceResult::default()
                .with_name(name)
                .with_value(value)
                .with_read_only(resource.resource_type != TOPIC_RESOURCE)
                .with_config_source(source)
                .with_synonyms(Vec::from_iter(request.include_synonyms.then(|| itself.with_source(source))))
        });
        let result = DescribeConfigsResult::default()
            .with_error_code(error_code(&found))
            .with_error_message(None)
            .with_resource_type(resource.resource_type)
            .with_configs(configs.collect());
        response.results.push(result.with_resource_name(name));
    }
    response
}

fn configuration<'a>(
    broker: &Broker,
    resource_type: i8,
    given: impl Iterator<Item = (&'a str, Option<&'a str>)>,
    replaces_all: bool,
) -> Result<TopicAction, ExplainedError> {
    if resource_type != TOPIC_RESOURCE {
        let what = "clients change only the settings of topics; edit the nodes' configuration instead";
        return Err((ResponseError::InvalidRequest, what.to_owned()));
    }
    Ok(TopicAction::Configure { settings: settings::check(given, broker.majority())?, replaces_all })
}

pub(super) async fn replace(broker: &Broker, request: AlterConfigsRequest, is_admin: bool) -> AlterConfigsResponse {
    let terms = ChangeTerms { broker, is_admin, validate_only: request.validate_only };
    let mut response = AlterConfigsResponse::default();
    for (resource, mentions) in count_mentions(&request.resources, |it| (it.resource_type, &it.resource_name)) {
        let given = resource.configs.iter().map(|it| (it.name.as_str(), it.value.as_deref()));
        let action = configuration(broker, resource.resource_type, given, true);
        let (code, message) = explained(&terms.change(&resource.resource_name, mentions, action).await);
        let result = alter_configs_response::AlterConfigsResourceResponse::default()
            .with_resource_type(resource.resource_type)
            .with_resource_name(resource.resource_name.clone());
        response.responses.push(result.with_error_code(code).with_error_message(message));
    }
    response
}

pub(super) async fn alter(
    broker: &Broker,
    request: IncrementalAlterConfigsRequest,
    is_admin: bool,
) -> IncrementalAlterConfigsResponse {
    let terms = ChangeTerms { broker, is_admin, validate_only: request.validate_only };
    let mut response = IncrementalAlterConfigsResponse::default();
    for (resource, mentions) in count_mentions(&request.resources, |it| (it.resource_type, &it.resource_name)) {
        let given = resource.configs.iter().map(operation).collect::<Result<Vec<_>, _>>();
        let action = given.and_then(|given| configuration(broker, resource.resource_type, given.into_iter(), false));
        let (code, message) = explained(&terms.change(&resource.resource_name, mentions, action).await);
        let result = incremental_alter_configs_response::AlterConfigsResourceResponse::default()
            .with_resource_type(resource.resource_type)
            .with_resource_name(resource.resource_name.clone());
        response.responses.push(result.with_error_code(code).with_error_message(message));
    }
    response
}

/// Returns the name of a setting, and its new value.
fn operation(config: &AlterableConfig) -> Result<(&str, Option<&str>), ExplainedError> {
    let name = config.name.as_str();
    match (config.config_operation, config.value.as_deref()) {
        (SET, Some(value)) => Ok((name, Some(value))),
        (SET, None) => Err((ResponseError::InvalidRequest, format!("{name:.64} has no value; give one, or delete it"))),
        (DELETE, _) => Ok((name, None)),
        _ => Err((ResponseError::InvalidConfig, format!("{name:.64} takes no list here; set or delete it"))),
    }
}
