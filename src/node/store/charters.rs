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
use crate::types::{Charter, LaneId, Purpose};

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
        let why = match purpose {
            Some(purpose) if purpose.is_kafka() && !charter.is_declared() => {
                log.set_charter(shard, Charter { purpose, ..charter });
                continue;
            }
            Some(Purpose::Writer) => "takes records only from writers. Reserve only the shards after it".to_owned(),
            Some(owner @ (Purpose::Stream | Purpose::Takeover)) => {
                format!("is for {owner}. Reserve only the shards after the engine's streams, or remove [kafka]")
            }
            Some(owner @ (Purpose::Plain | Purpose::Machine)) => format!(
                "is for {owner}. Reserve only the shards after it. If nobody needs any record of that shard, start \
                 without [kafka], run `plimsoll charter --shard {shard} --give-up --force`, and add [kafka] again"
            ),
            Some(Purpose::Open) => format!(
                "holds records of other clients. Reserve only the shards after it. If nobody needs any record of that \
                 shard, start without [kafka], run `plimsoll release --shard {shard} --through {} --force`, and add \
                 [kafka] again",
                log.last(shard).index
            ),
            _ => continue,
        };
        if is_reserved {
            let what = format!("kafka.shards = {} reserves shard {shard}, which {why}", config.kafka.shards);
            return Err(StartError::Kafka(io::Error::other(what)));
        }
        may_be_kafka = false;
    }
    Ok(())
}
