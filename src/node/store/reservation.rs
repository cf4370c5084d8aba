//! Refuses to reserve a shard for Kafka clients that holds records of other clients. No client could release them.

use std::io;

use crate::config::Config;
use crate::io::Disk;
use crate::log::Log;
use crate::node::error::StartError;
use crate::types::LaneId;

/// The beginning of every record of the gateway, without its version.
pub(crate) const GATEWAY_PREFIX: &[u8] = b"kafka\0\0";

/// Checks the reserved shards of a lane, right after its log was opened. A shard that the gateway has written last is
/// the gateway's already.
pub(crate) fn check(config: &Config, lane: LaneId, log: &mut Log<impl Disk>) -> Result<(), StartError> {
    for shard in config.shards_of(lane).filter(|shard| *shard >= config.first_reserved_shard()) {
        if log.read_has_writer(shard) {
            return Err(StartError::Kafka(io::Error::other(format!(
                "kafka.shards = {} reserves shard {shard}, which takes records only from writers. Reserve only the \
                 shards after it",
                config.kafka.shards
            ))));
        }
        if log.read_last_record(shard).is_some_and(|payload| !payload.starts_with(GATEWAY_PREFIX)) {
            return Err(StartError::Kafka(io::Error::other(format!(
                "kafka.shards = {} reserves shard {shard}, which holds records of other clients. Reserve only the \
                 shards after it. If nobody needs any record of that shard, start without [kafka], run `plimsoll \
                 release --shard {shard} --through {} --force`, and add [kafka] again",
                config.kafka.shards,
                log.last(shard).index
            ))));
        }
    }
    Ok(())
}
