//! Refuses a configuration whose `engine.bundles` contradicts the data directory or the log.

use crate::config::Config;
use crate::io::Disk;
use crate::limits::BUNDLED_LOG_VERSION;
use crate::log::Log;
use crate::node::error::StartError;
use crate::types::{Index, LaneId};
use crate::watermark::REGISTRY_SHARD;
use crate::watermark::choice::{base_shows_bundles, entry_shows_bundles};

/// The number of entries at the end of shard 0 that a start searches for the choice.
const SEARCHED_ENTRIES: u64 = 1024;

/// Compares the choice that `place` records with a configuration's choice. The error has the reason and the remedy.
pub(crate) fn compare(place: &str, has_bundles: bool, config: &Config) -> Result<(), String> {
    let wanted = config.engine.bundles;
    if has_bundles == wanted {
        return Ok(());
    }
    Err(format!(
        "{place} belongs to a cluster with engine.bundles = {has_bundles}, but the configuration says {wanted}. A \
         cluster keeps the choice of its founding; its database moves to a new cluster by a checkpoint and `plimsoll \
         import`"
    ))
}

/// Checks the log of a lane, right after it was opened. An edited identity must not change the choice.
pub(crate) fn check_log(config: &Config, lane: LaneId, log: &mut Log<impl Disk>) -> Result<(), StartError> {
    let may_differ = config.engine.bundles || log.writer().written_format() >= BUNDLED_LOG_VERSION;
    if !may_differ || lane != REGISTRY_SHARD.lane(config.lanes) {
        return Ok(());
    }
    let found = base_shows_bundles(log.shard(REGISTRY_SHARD).base_state()).or_else(|| {
        let first = Index(log.last(REGISTRY_SHARD).index.0.saturating_sub(SEARCHED_ENTRIES));
        let first = first.max(log.first(REGISTRY_SHARD));
        log.fetcher().read_last(REGISTRY_SHARD, first, |header, _| entry_shows_bundles(header))
    });
    let compared = found.map_or(Ok(()), |has_bundles| compare("its log", has_bundles, config));
    compared.map_err(|reason| StartError::DataDirMismatch { path: config.data_dir.clone(), reason })
}
