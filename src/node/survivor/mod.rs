//! Makes a backup from the data directory or the block devices of a stopped node. Needs no other node.
//!
//! A log does not always know its last commits, and a node that was behind lacks some. The backup therefore says which
//! entries the node knew to be committed. It holds the later entries too, because clients may have been promised them.

mod losses;

use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use self::losses::ShardPlan;
use crate::backup::{self, Backup, BackupOutput, StoppedNode, StoppedShard, charters};
use crate::checkpoint::{Checkpoint, CheckpointStore};
use crate::config::Config;
use crate::io::pool::BufferPool;
use crate::kafka::CatalogAlignment;
use crate::log::record::RecordRef;
use crate::log::salvage::{SalvagedEntry, SalvagedLog};
use crate::log::{LogOptions, Reclaim};
use crate::node::store::verify::{self, ReadOnlyDisk, ReadOnlyLog, StoppedDirectory};
use crate::types::{Charter, Index, KeepRule, LaneId, ShardId};
use crate::watermark::cut::{CutOrigin, StreamCut};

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
    StoppedDirectory::salvage(&config.data_dir, config).is_ok()
}

/// Writes a backup of a stopped node to `directory`, which must be empty or missing. `config` may be that of any node
/// of the cluster if `options` name the places. Changes nothing there, and keeps the node from starting meanwhile.
///
/// The backup of a damaged log has every entry that is left. [`StoppedNode::damage`] names the others. Its restore
/// then needs [consent](crate::node::restore::RestorePlan::accept_loss).
///
/// # Errors
/// If the node runs, a lane's directory is missing, a log belongs to another cluster, no checkpoint fits the log, or a
/// file cannot be read or written. The directory is then empty.
pub fn back_up(config: &Config, options: &SurvivorOptions, directory: &Path) -> Result<(Backup, StoppedNode), String> {
    let (data_dir, logs) = open_places(config, &options.places)?;
    let mut output = BackupOutput::create(directory)?;
    output.has_bundles = config.engine.bundles;
    let mut report = StoppedNode::of_node(logs[0].node.0);
    let mut logs = read_logs(config, data_dir.as_ref(), logs, &mut report)?;
    let mut shards = plan_shards(config, options, &mut logs)?;
    if report.damage.is_empty() && shards.iter().all(|shard| shard.found.last.index == Index::ZERO) {
        // Its restore would found an empty cluster, whose first `load` empties the engine's tables.
        let what = "has no entries, so its node has never copied the data of a cluster";
        let advice = "Check that its volume is mounted, or back up another node";
        return Err(format!("the log of node {} {what}. {advice}", report.node));
    }
    output.charters = shards.iter().map(|shard| shard.found.charter).collect();
    let first_of_kafka = charters::first_of_kafka(&output.charters, config.first_reserved_shard().0);
    output.alignment = CatalogAlignment::new(first_of_kafka..config.shards);
    let rule = Some(output.charters[0]).filter(Charter::is_declared).map(|charter| charter.rule());
    let stream_count = if config.engine.streams { config.first_reserved_shard().0 as usize } else { 0 };
    let needs_checkpoint =
        config.engine.streams && rule.map_or(config.log.reclaim == Reclaim::Saved, |rule| rule != KeepRule::Oldest);
    let store = data_dir.as_ref().map(StoppedDirectory::checkpoints);
    data_dir.iter().try_for_each(StoppedDirectory::check_checkpoints).map_err(|error| error.to_string())?;
    // A stream that ends earlier may need an older checkpoint, which covers fewer lost entries.
    let checkpoint = loop {
        let streams = &mut shards[..stream_count];
        cut_epochs(&mut logs, streams)?;
        let chosen = config.engine.streams.then(|| choose_checkpoint(config, store.as_ref(), streams, &mut report));
        let checkpoint = chosen.filter(|chosen| needs_checkpoint || chosen.is_ok()).transpose()?.flatten();
        let covered = |shard| checkpoint.as_ref().map_or(Index::ZERO, |checkpoint| checkpoint.covered(shard));
        if streams.iter_mut().map(|it| it.end_stream_at_loss(covered(it.found.shard))).filter(|cut| *cut).count() == 0 {
            break checkpoint;
        }
    };
    let covered = |shard| checkpoint.as_ref().map_or(Index::ZERO, |checkpoint| checkpoint.covered(shard));
    let has_lost_entries = report_losses(&logs, &shards, covered, &mut report);
    let has_tables = checkpoint.is_some() || shards[..stream_count].iter().all(|it| it.before.index == Index::ZERO);
    report.is_damage_harmless = !report.damage.is_empty() && !has_lost_entries && has_tables;
    report.shard = shards.iter().map(report_of).collect();
    copy_entries(&mut logs, &shards, &mut output)?;
    let backup = Backup::without_shards(config.cluster_id(), config.engine.streams, checkpoint.is_some());
    Ok((output.finish(backup, checkpoint.as_ref(), Some(&report))?, report))
}

/// Reads all entries once, to find the lost ones. Returns the plan of each shard, from shard 0 on.
fn plan_shards(
    config: &Config,
    options: &SurvivorOptions,
    logs: &mut [SalvagedLog<ReadOnlyDisk>],
) -> Result<Vec<ShardPlan>, String> {
    let found = logs.iter().flat_map(SalvagedLog::shards);
    let mut shards: Vec<ShardPlan> = found.map(|it| ShardPlan::new(it, config, options.committed_only)).collect();
    shards.sort_unstable_by_key(|shard| shard.found.shard);
    for log in logs {
        log.each_entry(|shard, entry| {
            match entry {
                SalvagedEntry::Whole(header, _) => shards[shard.0 as usize].add_entry(header),
                SalvagedEntry::Lost(term, indexes) => shards[shard.0 as usize].add_loss(term, indexes),
            }
            Ok(())
        })?;
    }
    Ok(shards)
}

fn copy_entries(
    logs: &mut [SalvagedLog<ReadOnlyDisk>],
    shards: &[ShardPlan],
    output: &mut BackupOutput,
) -> Result<(), String> {
    for shard in shards {
        output.add_shard(shard.before.index, &shard.base())?;
    }
    for log in logs {
        log.each_entry(|shard, entry| {
            let plan = &shards[shard.0 as usize];
            match entry {
                SalvagedEntry::Whole(header, bytes) if plan.has(header.index) => {
                    output.append(shard, bytes, Index(header.index))
                }
                SalvagedEntry::Whole(..) => Ok(()),
                SalvagedEntry::Lost(term, indexes) => plan.write_stand_ins(term, indexes, output),
            }
        })?;
    }
    shards.iter().try_for_each(|shard| shard.write_lost_end(output))
}

/// Names the damage and every range of needed entries that it has taken. Damage that has taken none is no news.
/// Returns whether entries may be lost.
fn report_losses(
    logs: &[SalvagedLog<ReadOnlyDisk>],
    shards: &[ShardPlan],
    covered: impl Fn(ShardId) -> Index,
    report: &mut StoppedNode,
) -> bool {
    let losses: Vec<String> = shards.iter().flat_map(|it| it.describe_losses(covered(it.found.shard))).collect();
    for (lane, log) in logs.iter().enumerate().filter(|_| !losses.is_empty()) {
        report.damage.extend(log.damage.iter().map(|what| format!("lane {lane}, {what}")));
    }
    report.damage.extend_from_slice(&losses);
    !losses.is_empty()
}

fn report_of(shard: &ShardPlan) -> StoppedShard {
    let last = shard.found.last;
    StoppedShard { committed: shard.found.committed.0, held: last.index.0, held_term: last.term.0 }
}

/// Opens the data directory, if one is given, and the log of every lane.
fn open_places(config: &Config, places: &[PathBuf]) -> Result<(Option<StoppedDirectory>, Vec<ReadOnlyLog>), String> {
    let configured: Vec<PathBuf> = std::iter::once(&config.data_dir).chain(&config.log.device.0).cloned().collect();
    let places = if places.is_empty() { &configured } else { places };
    let is_device = |path: &&PathBuf| std::fs::metadata(path).is_ok_and(|found| found.file_type().is_block_device());
    let (devices, directories): (Vec<_>, Vec<_>) = places.iter().partition(is_device);
    let opened = directories.into_iter().map(|path| StoppedDirectory::salvage(path, config));
    let mut opened = opened.collect::<Result<Vec<_>, _>>()?;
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
        data_dir.check_bundles(config)?;
        if devices.is_empty() {
            logs = data_dir.logs("give that device, too")?;
        }
        let lost: Vec<_> = (0..config.lanes).map(LaneId).filter(|it| logs.iter().all(|log| log.lane != *it)).collect();
        logs.extend(lost.into_iter().filter_map(|lane| data_dir.log_in_files(lane)));
        for log in &mut logs {
            log.closed = data_dir.closing_mark(log.lane);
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
            "found {found} logs, but need those of all {lanes} lanes of one node; give each of its devices once. \
             If one is lost, give the data directory, with an empty directory such as lane-0001 for that lane"
        ));
    }
    Ok((data_dir, logs))
}

fn read_logs(
    config: &Config,
    data_dir: Option<&StoppedDirectory>,
    logs: Vec<ReadOnlyLog>,
    report: &mut StoppedNode,
) -> Result<Vec<SalvagedLog<ReadOnlyDisk>>, String> {
    let pool = BufferPool::new(1);
    let mut salvaged = Vec::new();
    for log in logs {
        let lane = log.lane;
        let options = LogOptions { shards: config.shards_of(lane).collect(), ..log.options() };
        let [first, second] = data_dir.map(|it| it.journal(lane)).unwrap_or_default();
        let log = SalvagedLog::read(log.disk, &pool, &options, log.closed, [&first, &second]);
        let log = log.map_err(|what| format!("lane {lane}: {what}"))?;
        report.torn.extend(log.torn.iter().map(|what| format!("lane {lane}, {what}")));
        salvaged.push(log);
    }
    Ok(salvaged)
}

/// Lowers the ends of the streams to one consistent moment.
fn cut_epochs(logs: &mut [SalvagedLog<ReadOnlyDisk>], streams: &mut [ShardPlan]) -> Result<(), String> {
    if streams.len() < 2 {
        return Ok(());
    }
    let bases =
        Vec::from_iter(streams.iter().map(|it| backup::copied_base(it.before, &it.found.state, &it.found.charter)));
    let mut cut = StreamCut::new(&bases, &CutOrigin { covered: Vec::new(), replica: None }, None);
    for log in logs {
        log.each_entry(|shard, entry| {
            if let SalvagedEntry::Whole(header, _) = entry
                && streams.get(shard.0 as usize).is_some_and(|stream| stream.has(header.index))
            {
                cut.apply(&RecordRef { header: *header, payload: &[] });
            }
            Ok(())
        })?;
    }
    for ((stream, base), omitted) in streams.iter_mut().zip(&bases).zip(cut.first_omitted()) {
        // Only a restore can end a stream before the state in its base.
        stream.end =
            omitted.map_or(stream.end, |omitted| omitted.max(base.state.scanned.next()).previous().min(stream.end));
    }
    Ok(())
}

/// Returns the newest sound checkpoint that covers all dropped entries, and none after the ends. A checkpoint that was
/// fetched from a peer may be ahead of the log.
fn choose_checkpoint(
    config: &Config,
    store: Option<&CheckpointStore>,
    streams: &[ShardPlan],
    report: &mut StoppedNode,
) -> Result<Option<Checkpoint>, String> {
    let dropped = streams.iter().map(|stream| {
        let dropped = backup::last_dropped(&stream.base(), stream.found.shard)?;
        Ok(if charters::needs_checkpoint(&stream.found.charter, dropped) { dropped } else { Index::ZERO })
    });
    let dropped = dropped.collect::<Result<Vec<Index>, String>>()?;
    let paths = store.map_or(Ok(Vec::new()), CheckpointStore::finished).map_err(|error| error.to_string())?;
    let mut problems = Vec::new();
    for path in paths.into_iter().rev() {
        let checkpoint = match Checkpoint::open_verified(&path, &mut |_| true) {
            Ok(checkpoint) => checkpoint,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                problems.push(error.to_string());
                let what = format!("{error}. The backup does not use this checkpoint");
                if !report.damage.contains(&what) {
                    report.damage.push(what);
                }
                continue;
            }
            Err(error) => return Err(error.to_string()),
        };
        let manifest = checkpoint.manifest();
        let is_ahead = manifest.covered.iter().zip(streams).any(|(covered, stream)| *covered > stream.end);
        if manifest.cluster == config.cluster_id() && !is_ahead && manifest.first_uncovered(&dropped).is_none() {
            return Ok(Some(checkpoint));
        }
        problems.push(format!("{} does not fit the log", path.display()));
    }
    if dropped.iter().all(|index| *index == Index::ZERO) {
        return Ok(None);
    }
    if store.is_some_and(|store| store.read_mark().is_ok_and(|mark| mark.is_some())) {
        return Err(
            "the log has dropped entries that only the engine's own tables hold. Start this node and its engine, \
                    run `plimsoll checkpoint --node` with its id, stop both, and repeat the backup"
                .to_owned(),
        );
    }
    let found = if problems.is_empty() { "there is none".to_owned() } else { problems.join("; ") };
    Err(format!(
        "the log has dropped entries, and no checkpoint covers them: {found}. Give the data directory with the \
         checkpoints, or back up another node"
    ))
}
