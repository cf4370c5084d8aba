//! Requests about the broker whose answers never change: `ApiVersions`, `DescribeAcls` and `DescribeLogDirs`.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::describe_log_dirs_response::DescribeLogDirsResult;
use kafka_protocol::messages::{ApiKey, ApiVersionsResponse, DescribeAclsResponse, DescribeLogDirsResponse};

use super::text;
use crate::kafka::codec::APIS;

pub(super) fn api_versions(is_known_version: bool) -> ApiVersionsResponse {
    let apis = APIS.iter().map(|api| {
        // librdkafka compresses only if version 0 is announced. Kafka 4 announces it for the same reason.
        let first = if api.key == ApiKey::Produce { 0 } else { *api.versions.start() };
        ApiVersion::default().with_api_key(api.key as i16).with_min_version(first).with_max_version(*api.versions.end())
    });
    let error_code = if is_known_version { 0 } else { ResponseError::UnsupportedVersion.code() };
    ApiVersionsResponse::default().with_error_code(error_code).with_api_keys(apis.collect())
}

/// Returns no ACLs. Roles decide instead.
pub(super) fn describe_acls() -> DescribeAclsResponse {
    DescribeAclsResponse::default().with_error_message(None)
}

/// Returns one directory without partitions. Partitions share their lane's log, so they have no size of their own.
pub(super) fn describe_log_dirs() -> DescribeLogDirsResponse {
    DescribeLogDirsResponse::default().with_results(vec![DescribeLogDirsResult::default().with_log_dir(text("log"))])
}
