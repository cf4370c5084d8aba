//! A client's role, in the terms of Kafka's ACLs: a bit for each operation that it allows.

use crate::types::{Access, ShardId};

const READ: i32 = 1 << 3;
const WRITE: i32 = 1 << 4;
const CREATE: i32 = 1 << 5;
const DELETE: i32 = 1 << 6;
const ALTER: i32 = 1 << 7;
const DESCRIBE: i32 = 1 << 8;
const DESCRIBE_CONFIGS: i32 = 1 << 10;
const ALTER_CONFIGS: i32 = 1 << 11;
const IDEMPOTENT_WRITE: i32 = 1 << 12;

/// The operations in a response to a client that has not requested them.
pub(super) const NOT_REQUESTED: i32 = i32::MIN;

/// Returns whether a client may change topics, use every group, and delete groups and their offsets.
pub(super) fn is_admin(access: &Access) -> bool {
    matches!(access, Access::All | Access::Operate | Access::Write(None))
}

fn allowed_if(is_allowed: bool, operations: i32) -> i32 {
    if is_allowed { operations } else { 0 }
}

pub(super) fn cluster_operations(access: &Access) -> i32 {
    DESCRIBE | DESCRIBE_CONFIGS | IDEMPOTENT_WRITE | allowed_if(is_admin(access), CREATE)
}

/// `shards` are the shards of the topic's partitions that producers write.
pub(super) fn topic_operations(access: &Access, shards: &[u32]) -> i32 {
    let writes = allowed_if(shards.iter().any(|shard| access.may_write(ShardId(*shard))), WRITE);
    READ | DESCRIBE | DESCRIBE_CONFIGS | writes | allowed_if(is_admin(access), CREATE | DELETE | ALTER | ALTER_CONFIGS)
}

/// `may_use`: whether the client may join the group, and commit its offsets.
pub(super) fn group_operations(access: &Access, may_use: bool) -> i32 {
    DESCRIBE | allowed_if(may_use, READ) | allowed_if(is_admin(access), DELETE)
}
