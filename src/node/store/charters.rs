//! The charters with which a log starts where its journal has none, and their check against `kafka.shards`.

use std::io;

use serde::{Deserialize, Serialize};

use super::files::{damaged, read_toml, to_checked_toml};
use super::purposes::derive_purpose;
use crate::backup::charters;
use crate::config::Config;
use crate::io::Disk;
use crate::log::Log;
use crate::node::error::StartError;
use crate::os::durable_file;
use crate::types::{Charter, Index, LaneId, Purpose, ShardId};

/// The charters of the backup from which a directory was restored.
pub(crate) const RESTORED_FILE: &str = "charters.restored.toml";

#[derive(Default, Serialize, Deserialize)]
struct RestoredCharters {
    lines: String,
}

pub(crate) fn write_restored(config: &Config, all: &[Charter]) -> io::Result<()> {
    let text = to_checked_toml(&RestoredCharters { lines: charters::encode(all) })?;
    durable_file::replace(&config.data_dir.join(RESTORED_FILE), text.as_bytes())
}

/// Completes the charters of a log whose journal was just opened. Refuses to reserve a shard for Kafka that has
/// another owner or holds records of other clients, because nobody could release them.
pub(crate) fn complete(config: &Config, lane: LaneId, log: &mut Log<impl Disk>) -> Result<(), StartError> {
    let path = config.data_dir.join(RESTORED_FILE);
    let lines = read_toml::<RestoredCharters>(&path)?.unwrap_or_default().lines;
    let restored = charters::decode(&lines, config.shards as usize).map_err(|what| damaged(&path, what))?;
    // Kafka has the last shards, so the search for earlier topics ends at the first shard of other clients.
    let mut may_be_kafka = true;
    for shard in Vec::from_iter(config.shards_of(lane)).into_iter().rev() {
        // A lost charter may have replaced the restored charter.
        if !log.shard(shard).charter().is_journaled() {
            log.set_charter(shard, restored[shard.0 as usize]);
        }
        let charter = log.shard(shard).charter();
        let is_reserved = shard >= config.first_reserved_shard();
        if charter.purpose.is_kafka() || !is_reserved && (charter.is_declared() || !may_be_kafka) {
            continue;
        }
        let purpose = if charter.purpose == Purpose::Open {
            let has_writer = log.fetcher().read_has_writer(shard);
            derive_purpose(shard, config.shards, has_writer, log.fetcher().read_last_record(shard).as_deref())
        } else {
            Some(charter.purpose)
        };
        let Some(purpose) = purpose else { continue };
        if purpose.is_kafka() && !charter.is_declared() {
            log.set_charter(shard, Charter { purpose, ..charter });
        }
        match check_reservation(config, shard, purpose, log.last(shard).index) {
            Err(error) if is_reserved => return Err(error),
            Err(_) => may_be_kafka = false,
            Ok(()) => {}
        }
    }
    Ok(())
}

/// Checks that Kafka may reserve a shard that is in use. `owner` is [`Purpose::Open`] if the shard has unreleased
/// records and no owner. `last` is the shard's last index.
pub(crate) fn check_reservation(
    config: &Config,
    shard: ShardId,
    owner: Purpose,
    last: Index,
) -> Result<(), StartError> {
    let why = match owner {
        Purpose::Partition | Purpose::Catalog => return Ok(()),
        Purpose::Writer => "takes records only from writers. Reserve only the shards after it".to_owned(),
        Purpose::Stream | Purpose::Takeover => {
            format!("is for {owner}. Reserve only the shards after the engine's streams, or remove [kafka]")
        }
        Purpose::Plain | Purpose::Machine => format!(
            "is for {owner}. Reserve only the shards after it. If nobody needs any record of that shard, start \
             without [kafka], run `plimsoll charter --shard {shard} --give-up --force`, and add [kafka] again"
        ),
        Purpose::Open => format!(
            "holds records of other clients. Reserve only the shards after it. If nobody needs any record of that \
             shard, start without [kafka], run `plimsoll release --shard {shard} --through {last} --force`, and add \
             [kafka] again"
        ),
    };
    let what = format!("kafka.shards = {} reserves shard {shard}, which {why}", config.kafka.shards);
    Err(StartError::Kafka(io::Error::other(what)))
}
