//! The purpose of a shard whose data is from a release without charters. No other code concludes it from a payload.

use crate::types::{Purpose, ShardId};

/// The beginning of every record of the Kafka gateway, without its version.
const GATEWAY_PREFIX: &[u8] = b"kafka\0\0";

/// Returns the purpose that a shard's last unreleased record shows, or `None` if nobody uses the shard. A record that
/// looks like the gateway's counts as one, because that keeps the records. Machines and streams count as open: their
/// entries declare them.
pub(crate) fn derive_purpose(shard: ShardId, shards: u32, has_writer: bool, last: Option<&[u8]>) -> Option<Purpose> {
    if has_writer {
        return Some(Purpose::Writer);
    }
    Some(if last?.starts_with(GATEWAY_PREFIX) { Purpose::of_kafka(shard, shards) } else { Purpose::Open })
}
