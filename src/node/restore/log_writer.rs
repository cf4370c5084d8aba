//! Writes the log of one lane, for the node that founds a cluster.

use crate::config::{Config, MemberRole};
use crate::disk::null::NullDisk;
use crate::disk::{DiskBackend, DiskOptions, FileDisk};
use crate::io::Disk;
use crate::io::pool::BufferPool;
use crate::log::restore::{RestoreFailure, RestoredLog, ShardCopy};
use crate::log::{Log, OpenError};
use crate::node::lane::log_options;
use crate::node::store::closing;
use crate::node::store::devices::LogDevices;
use crate::os::reactor::{Reactor, ReactorKind};
use crate::types::{LaneId, Members, ShardId};
use crate::watermark::REGISTRY_SHARD;

/// Writes the shards that `open` returns into the log of a lane. `borrowed` replaces its number of segments.
pub(super) fn write_log<P: Iterator<Item = Result<Vec<u8>, String>>>(
    config: &Config,
    lane: LaneId,
    devices: &LogDevices,
    borrowed: Option<u64>,
    open: impl Fn(ShardId) -> Result<ShardCopy<P>, String>,
) -> Result<(), RestoreFailure> {
    let failed = |error: &dyn std::fmt::Display| format!("lane {lane}: {error}");
    let (location, segments_max) = devices.locate_log(config, lane);
    let segments_max = borrowed.unwrap_or(segments_max);
    let reactor = Reactor::new(ReactorKind::Epoll).map_err(|error| failed(&error))?;
    let pool = BufferPool::new(config.memory.buffers());
    let options = DiskOptions { location, segment_bytes: config.log.segment_bytes() };
    let disk = FileDisk::open(DiskBackend::Blocking, &options, &reactor, &pool)
        .map_err(|error| failed(&OpenError::Disk(error)))?;
    let (log, _) = Log::open(disk, pool, log_options(config, lane, segments_max)).map_err(|error| failed(&error))?;
    let log = fill_log(config, lane, log, reactor, open)?;
    closing::write_mark(&config.data_dir, lane, log.writer().closing_mark());
    Ok(())
}

/// Like [`write_log`], but discards all writes. Shows whether the shards fit a log of `mib` with such blocks.
pub(super) fn rehearse_log<P: Iterator<Item = Result<Vec<u8>, String>>>(
    config: &Config,
    lane: LaneId,
    mib: u64,
    block_bytes: usize,
    open: impl Fn(ShardId) -> Result<ShardCopy<P>, String>,
) -> Result<(), RestoreFailure> {
    let reactor = Reactor::new(ReactorKind::Epoll).map_err(|error| error.to_string())?;
    let pool = BufferPool::new(config.memory.buffers());
    let disk = NullDisk::with_block(config.log.segment_bytes(), block_bytes);
    let options = log_options(config, lane, mib / config.log.segment_mib);
    let (log, _) = Log::open(disk, pool, options).map_err(|error| error.to_string())?;
    fill_log(config, lane, log, reactor, open).map(drop)
}

fn fill_log<D: Disk, P: Iterator<Item = Result<Vec<u8>, String>>>(
    config: &Config,
    lane: LaneId,
    mut log: Log<D>,
    reactor: Reactor,
    open: impl Fn(ShardId) -> Result<ShardCopy<P>, String>,
) -> Result<Log<D>, RestoreFailure> {
    let learners = config.members_as(MemberRole::Learner).collect();
    let members = Members { learners, ..Members::of_voters(config.members_as(MemberRole::Voter)) };
    let shards: Vec<ShardId> = config.shards_of(lane).collect();
    if config.engine.bundles && shards.contains(&REGISTRY_SHARD) {
        log.writer_mut().expect_bundles();
    }
    RestoredLog { log, parker: reactor, members: members.founded_by(config.node_id()) }.fill(&shards, open)
}
