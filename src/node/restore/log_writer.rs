//! Writes the log of one lane, for a node that has never run.

use crate::config::{Config, MemberRole};
use crate::disk::{DiskBackend, DiskOptions, FileDisk};
use crate::io::pool::BufferPool;
use crate::log::restore::{RestoreFailure, RestoredLog, ShardCopy};
use crate::log::{Log, OpenError};
use crate::node::lane::log_options;
use crate::node::store::closing;
use crate::node::store::devices::LogDevices;
use crate::os::reactor::{Reactor, ReactorKind};
use crate::types::{Index, LaneId, Members, ShardId};
use crate::watermark::REGISTRY_SHARD;

/// Writes the shards that `open` returns into the log of a lane. Returns the last entry of shard 0, if the lane has
/// that shard.
pub(super) fn write_log<P: Iterator<Item = Result<Vec<u8>, String>>>(
    config: &Config,
    lane: LaneId,
    devices: &LogDevices,
    open: impl Fn(ShardId) -> Result<ShardCopy<P>, String>,
) -> Result<Option<Index>, RestoreFailure> {
    let failed = |error: &dyn std::fmt::Display| format!("lane {lane}: {error}");
    let (location, segments_max) = devices.locate_log(config, lane);
    let reactor = Reactor::new(ReactorKind::Epoll).map_err(|error| failed(&error))?;
    let pool = BufferPool::new(config.memory.buffers());
    let options = DiskOptions { location, segment_bytes: config.log.segment_bytes() };
    let disk = FileDisk::open(DiskBackend::Blocking, &options, &reactor, &pool)
        .map_err(|error| failed(&OpenError::Disk(error)))?;
    let (mut log, _) =
        Log::open(disk, pool, log_options(config, lane, segments_max)).map_err(|error| failed(&error))?;
    let learners = config.members_as(MemberRole::Learner).collect();
    let members = Members { learners, ..Members::of_voters(config.members_as(MemberRole::Voter)) };
    let shards: Vec<ShardId> = config.shards_of(lane).collect();
    if config.engine.bundles && shards.contains(&REGISTRY_SHARD) {
        log.expect_bundles();
    }
    let log = RestoredLog { log, parker: reactor, members }.fill(&shards, open)?;
    closing::write_mark(&config.data_dir, lane, log.closing_mark());
    Ok(shards.contains(&REGISTRY_SHARD).then(|| log.last(REGISTRY_SHARD).index))
}
