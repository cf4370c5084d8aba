//! Makes a backup from the data directory or the block devices of a stopped node. Needs no other node.
//!
//! A log does not always know its last commits, and a node that was behind lacks some. The backup therefore says which
//! entries the node knew to be committed. It holds the later entries too, because clients may have been promised them.

use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use super::verify::{self, ReadOnlyDisk, ReadOnlyLog, StoppedDirectory};
use crate::backup::{self, Backup, BackupOutput, EpochCut, StoppedNode, StoppedShard};
use crate::checkpoint::{Checkpoint, CheckpointStore};
use crate::config::Config;
use crate::io::pool::BufferPool;
use crate::log::salvage::{SalvagedEnd, SalvagedLog, SalvagedShard};
use crate::log::{LogOptions, Reclaim, record};
use crate::types::{Index, LaneId, ShardId};

/// Options of [`back_up`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct SurvivorOptions {
    /// The node's data directory and block devices. Empty: `data_dir` and `log.device` of the configuration.
    pub places: Vec<PathBuf>,
    /// Whether to leave out the entries that the node did not know to be committed.
    pub committed_only: bool,
}

/// Returns whether the configuration's data directory is on this machine, and no node runs on it.
pub fn is_stopped(config: &Config) -> bool {
    StoppedDirectory::open(&config.data_dir).is_ok()
}

/// Writes a backup of a stopped node to `directory`, which must be empty or missing. `config` may be that of any node
/// of the cluster if `options` name the places. Changes nothing there, and keeps the node from starting meanwhile.
///
/// A damaged log is copied up to the damage: see [`StoppedNode::damage`].
///
/// # Errors
/// If the node runs, a lane's log is missing or belongs to another cluster, no checkpoint fits the log, or a file
/// cannot be read or written. The directory is then empty.
pub fn back_up(config: &Config, options: &SurvivorOptions, directory: &Path) -> Result<(Backup, StoppedNode), String> {
    let (data_dir, logs) = open_places(config, &options.places)?;
    let mut output = BackupOutput::create(directory)?;
    let mut report = StoppedNode { node: logs[0].node.0, torn: Vec::new(), damage: Vec::new(), shard: Vec::new() };
    let mut logs = read_logs(config, logs, &mut report)?;
    let mut shards: Vec<SalvagedShard> = logs.iter().flat_map(SalvagedLog::shards).collect();
    shards.sort_unstable_by_key(|shard| shard.shard);
    report.shard = shards.iter().map(report_of).collect();

    let mut ends: Vec<Index> =
        shards.iter().map(|it| if options.committed_only { it.committed } else { it.last }).collect();
    let streams = &shards[..if config.engine.streams { config.first_reserved_shard().0 as usize } else { 0 }];
    cut_epochs(&mut logs, streams, &mut ends)?;
    let checkpoint = if config.engine.streams && config.log.reclaim == Reclaim::Saved {
        let store = data_dir.as_ref().map(StoppedDirectory::checkpoints);
        choose_checkpoint(config, store.as_ref(), (streams, &ends), &mut report)?
    } else {
        None
    };
    for shard in &shards {
        output.add_shard(shard.before, &shard.base)?;
    }
    for log in &mut logs {
        log.each_entry(|header, bytes| {
            let (shard, index) = (header.shard as usize, Index(header.index));
            if index == shards[shard].last {
                report.shard[shard].held_term = header.term;
            }
            if index <= ends[shard] { output.append(ShardId(header.shard), bytes, index) } else { Ok(()) }
        })?;
    }
    let backup = Backup::without_shards(config.cluster_id(), config.engine.streams, checkpoint.is_some());
    Ok((output.finish(backup, checkpoint.as_ref(), Some(&report))?, report))
}

/// Returns the report of a shard, with the term of its base. The shard's last entry replaces that term.
fn report_of(shard: &SalvagedShard) -> StoppedShard {
    let held_term = record::decode(&shard.base).map_or(0, |(base, _)| base.header.as_base().term.0);
    StoppedShard { committed: shard.committed.0, held: shard.last.0, held_term }
}

/// Opens the data directory, if one is given, and the log of every lane.
fn open_places(config: &Config, places: &[PathBuf]) -> Result<(Option<StoppedDirectory>, Vec<ReadOnlyLog>), String> {
    let configured: Vec<PathBuf> = std::iter::once(&config.data_dir).chain(&config.log.device.0).cloned().collect();
    let places = if places.is_empty() { &configured } else { places };
    let is_device = |path: &&PathBuf| std::fs::metadata(path).is_ok_and(|found| found.file_type().is_block_device());
    let (devices, directories): (Vec<_>, Vec<_>) = places.iter().partition(is_device);
    let mut opened = directories.into_iter().map(|path| StoppedDirectory::open(path)).collect::<Result<Vec<_>, _>>()?;
    let data_dir = opened.pop();
    if !opened.is_empty() {
        return Err("several data directories are given; give the directory of one node".to_owned());
    }
    let mut logs = Vec::new();
    for device in &devices {
        logs.extend(verify::open_device(device)?);
    }
    if let Some(data_dir) = &data_dir {
        data_dir.check_shards(config.shards)?;
        if devices.is_empty() {
            logs = data_dir.logs("give that device, too")?;
        }
    }
    logs.sort_by_key(|log| log.lane);
    if let Some(other) = logs.iter().find(|log| log.cluster != config.cluster_id()) {
        return Err(format!("the log is of cluster {:016x}; give a configuration of that cluster", other.cluster.0));
    }
    let lanes = logs.iter().map(|log| log.lane);
    if !lanes.eq((0..config.lanes).map(LaneId)) || logs.iter().any(|log| log.node != logs[0].node) {
        let (found, lanes) = (logs.len(), config.lanes);
        return Err(format!(
            "found {found} logs, but need those of all {lanes} lanes of one node; give each of its devices once"
        ));
    }
    Ok((data_dir, logs))
}

fn read_logs(
    config: &Config,
    logs: Vec<ReadOnlyLog>,
    report: &mut StoppedNode,
) -> Result<Vec<SalvagedLog<ReadOnlyDisk>>, String> {
    let pool = BufferPool::new(1);
    let mut salvaged = Vec::new();
    for log in logs {
        let lane = log.lane;
        let options = LogOptions { shards: config.shards_of(lane).collect(), ..log.options() };
        let log = SalvagedLog::read(log.disk, pool.clone(), &options).map_err(|what| format!("lane {lane}: {what}"))?;
        match &log.end {
            SalvagedEnd::Clean => {}
            SalvagedEnd::Torn(what) => report.torn.push(format!("lane {lane}, {what}")),
            SalvagedEnd::Damaged(what) => {
                report.damage.push(format!(
                    "lane {lane}, {what}. The backup lacks this lane's entries from there on, and any old entries that \
                     the log had rewritten there; prefer the backup of another node"
                ));
            }
        }
        salvaged.push(log);
    }
    Ok(salvaged)
}

/// Lowers the ends of the streams to one consistent moment.
fn cut_epochs(
    logs: &mut [SalvagedLog<ReadOnlyDisk>],
    streams: &[SalvagedShard],
    ends: &mut [Index],
) -> Result<(), String> {
    if streams.len() < 2 {
        return Ok(());
    }
    let mut cut = EpochCut::default();
    for stream in streams {
        cut.add_stream(&stream.base)?;
    }
    for log in logs {
        log.each_entry(|header, _| {
            if Index(header.index) <= ends[header.shard as usize] {
                cut.apply(header);
            }
            Ok(())
        })?;
    }
    for (end, limit) in ends.iter_mut().zip(cut.ends()) {
        *end = limit.unwrap_or(*end);
    }
    Ok(())
}

/// Returns the newest sound checkpoint that covers all dropped entries, and none after `ends`. A checkpoint that was
/// fetched from a peer may be ahead of the log.
fn choose_checkpoint(
    config: &Config,
    store: Option<&CheckpointStore>,
    (streams, ends): (&[SalvagedShard], &[Index]),
    report: &mut StoppedNode,
) -> Result<Option<Checkpoint>, String> {
    let dropped = streams.iter().map(|stream| backup::last_dropped(&stream.base, stream.shard));
    let dropped = dropped.collect::<Result<Vec<Index>, String>>()?;
    let paths = store.map_or(Ok(Vec::new()), CheckpointStore::finished).map_err(|error| error.to_string())?;
    let mut problems = Vec::new();
    for path in paths.into_iter().rev() {
        let checkpoint = match Checkpoint::open_verified(&path, &mut |_| true) {
            Ok(checkpoint) => checkpoint,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                problems.push(error.to_string());
                report.damage.push(format!("{error}. The backup does not use this checkpoint"));
                continue;
            }
            Err(error) => return Err(error.to_string()),
        };
        let manifest = checkpoint.manifest();
        let is_ahead = manifest.covered.iter().zip(ends).any(|(covered, end)| covered > end);
        if manifest.cluster == config.cluster_id() && !is_ahead && manifest.first_uncovered(&dropped).is_none() {
            return Ok(Some(checkpoint));
        }
        problems.push(format!("{} does not fit the log", path.display()));
    }
    if dropped.iter().all(|index| *index == Index::ZERO) {
        return Ok(None);
    }
    let found = if problems.is_empty() { "there is none".to_owned() } else { problems.join("; ") };
    Err(format!(
        "the log has dropped entries, and no checkpoint covers them: {found}. Give the data directory with the \
         checkpoints, or back up another node"
    ))
}
