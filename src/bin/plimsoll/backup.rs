//! `plimsoll backup`.

mod progress;
mod restore;
mod series;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use plimsoll::backup::{self, Backup, BackupImage, BackupSource, StoppedNode, StoppedShard};
use plimsoll::checkpoint::CheckpointStore;
use plimsoll::client::Client;
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::log::Reclaim;
use plimsoll::node::Config;
use plimsoll::node::survivor::{self, SurvivorOptions};
use plimsoll::os::shell::shell_word;
use plimsoll::types::{KeepRule, ShardId};

use self::progress::with_progress;
pub(crate) use self::restore::{RestoreArguments, parse_moment, restore};
use crate::common::{counted, print_error};

#[derive(Args, Debug)]
pub(crate) struct BackupArguments {
    /// Directory for the backup: new or empty
    directory: PathBuf,
    /// Configuration of the node on this machine. That node must run, unless you give --from
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Read this data directory or block device of a stopped node, and ask no other node. Repeat it for each device
    #[arg(long, value_name = "PATH")]
    from: Vec<PathBuf>,
    /// Leave out the entries that a stopped node did not know to be committed. They may have been acknowledged
    #[arg(long, requires = "from")]
    committed_only: bool,
    /// Check every byte of the existing backup in the directory, and write nothing. Fails if the backup has a loss
    #[arg(long, conflicts_with_all = ["config", "from", "committed_only"])]
    verify: bool,
    /// List the times and stamps that `restore --through` accepts for the backup in the directory
    #[arg(long, conflicts_with_all = ["config", "from", "committed_only", "verify"])]
    moments: bool,
    /// List the moments as JSON
    #[arg(long, requires = "moments", conflicts_with_all = ["config", "from", "verify", "follow"])]
    json: bool,
    #[command(flatten)]
    following: series::FollowArguments,
}

/// Deadline of each request. A node that is behind may need some time.
const DEADLINE: Duration = Duration::from_secs(30);

/// Deadline of a request without which the command can go on.
const PROBE_DEADLINE: Duration = Duration::from_secs(3);

pub(crate) fn back_up(arguments: &BackupArguments) -> Result<CommandResult, CommandError> {
    if arguments.moments || arguments.verify && backup::is_series(&arguments.directory) {
        return series::list(&arguments.directory, arguments.verify, arguments.json);
    }
    if arguments.verify {
        return verify(&arguments.directory);
    }
    let config = crate::places::load_node(arguments.config.as_deref())?;
    if arguments.following.follow {
        return series::follow(&arguments.following, &config, &arguments.directory);
    }
    if arguments.following.retire {
        return series::retire(&arguments.following, &config, &arguments.directory);
    }
    if !arguments.from.is_empty() {
        return back_up_stopped(arguments, &config);
    }
    // A running node does not hold the lock of a copy that has replaced its directory.
    if survivor::is_stopped(&config) && !is_answering(&config) {
        let places = std::iter::once(&config.data_dir).chain(&config.log.device.0);
        let from = Vec::from_iter(places.map(|place| format!("--from {}", shell_word(place)))).join(" ");
        return Err(CommandError(format!(
            "node {} is stopped, so its disk may lack acknowledged records; back up a running node, or add `{from}` to \
             copy what this node has",
            config.node
        )));
    }
    back_up_running(&arguments.directory, &config)
}

/// Returns whether the configuration's own node answers.
fn is_answering(config: &Config) -> bool {
    let mut options = config.client_options();
    options.deadline = PROBE_DEADLINE;
    Client::connect(options).is_ok_and(|mut client| client.status(config.node_id(), ShardId(0), PROBE_DEADLINE).is_ok())
}

fn back_up_running(directory: &Path, config: &Config) -> Result<CommandResult, CommandError> {
    let begun = Instant::now();
    let mut cluster = config.client_options();
    cluster.deadline = DEADLINE;
    let streams = config.engine.streams;
    // The backup reports a cluster that does not answer.
    let charter = Client::connect(cluster.clone()).and_then(|mut client| client.charter(ShardId(0), PROBE_DEADLINE));
    let rule = charter.ok().flatten().map(|charter| charter.rule);
    let needs_checkpoints = streams && rule.map_or(config.log.reclaim == Reclaim::Saved, |it| it != KeepRule::Oldest);
    let has_checkpoint = |store: &CheckpointStore| streams && !matches!(store.newest(), Ok(None));
    let checkpoints =
        Some(CheckpointStore::new(config.checkpoints())).filter(|it| needs_checkpoints || has_checkpoint(it));
    let first_reserved = config.first_reserved_shard();
    let source = BackupSource { cluster, node: config.node_id(), streams, checkpoints, first_reserved };
    let write = |source: &BackupSource| with_progress("backing up", || backup::write(source, directory));
    let written = write(&source).or_else(|why| {
        if needs_checkpoints || source.checkpoints.is_none() {
            return Err(why);
        }
        // This log also drops entries that no checkpoint covers.
        let backup = write(&BackupSource { checkpoints: None, ..source.clone() })?;
        print_error(&format!("warning: the backup has no checkpoint, so an engine may not start from it: {why}"));
        Ok(backup)
    });
    let backup = written.map_err(CommandError)?;
    print_line(&format!("backed up {} in {:.1?}", describe(&backup), begun.elapsed()));
    if config.log.reclaim == Reclaim::Oldest {
        for (shard, content) in backup.shard.iter().enumerate().filter(|(_, content)| content.first > 1) {
            print_line(&format!("shard {shard} begins with entry {}: the log drops its oldest entries", content.first));
        }
    }
    Ok(CommandResult::Passed)
}

fn back_up_stopped(arguments: &BackupArguments, config: &Config) -> Result<CommandResult, CommandError> {
    let begun = Instant::now();
    let mut options = SurvivorOptions::default();
    options.places.clone_from(&arguments.from);
    options.committed_only = arguments.committed_only;
    let (backup, stopped) = with_progress("backing up", || survivor::back_up(config, &options, &arguments.directory))
        .map_err(CommandError)?;
    print_line(&format!("backed up {} in {:.1?}", describe(&backup), begun.elapsed()));
    print_stopped(&backup, &stopped);
    // Only the streams of an engine can have a loss without damage.
    if backup.streams || !stopped.damage.is_empty() {
        let image = BackupImage::open(&arguments.directory, None).map_err(CommandError::new)?;
        if let Err(loss) = image.check_losses() {
            print_error(&loss.to_string());
            return Ok(CommandResult::Failed);
        }
    }
    if stopped.damage.is_empty() {
        return Ok(CommandResult::Passed);
    }
    print_error(&format!(
        "the data of node {} is damaged, but the backup lacks no entry; check the disk",
        stopped.node
    ));
    Ok(CommandResult::Failed)
}

fn verify(directory: &Path) -> Result<CommandResult, CommandError> {
    std::fs::read_dir(directory).map_err(CommandError::context(directory.display()))?;
    let image = match with_progress("checking the backup", || BackupImage::open(directory, None)) {
        Ok(image) => image,
        Err(error) => {
            print_error(&format!("{error}; use another copy of this backup, or another backup"));
            return Ok(CommandResult::Failed);
        }
    };
    if let Err(loss) = image.check_losses() {
        print_error(&loss.to_string());
        return Ok(CommandResult::Failed);
    }
    image.omissions.iter().for_each(|what| print_error(&format!("warning: in a restore, {what}")));
    let backup = Backup::load(directory).map_err(CommandError)?;
    print_line(&format!("backup {:016x} is sound: {}{}", image.digest, describe(&backup), made_at(directory)));
    if let Some(stopped) = StoppedNode::load(directory).map_err(CommandError)? {
        print_stopped(&backup, &stopped);
    }
    Ok(CommandResult::Passed)
}

fn made_at(directory: &Path) -> String {
    Backup::made_at(directory).map_or(String::new(), |time| format!(" from {time}"))
}

fn describe(backup: &Backup) -> String {
    let (shards, mib) = (backup.shard.len(), backup.bytes() >> 20);
    let entries: u64 = backup.shard.iter().map(|shard| shard.last + 1 - shard.first).sum();
    let checkpoint = if backup.checkpoint { " and a checkpoint of the engine" } else { "" };
    let entries = counted(entries, "entry", "entries");
    let shards = counted(shards as u64, "shard", "shards");
    let bundles = if backup.has_bundles() { " with bundles" } else { "" };
    format!("{entries} of {shards}{bundles} ({mib} MiB){checkpoint}")
}

/// Prints which entries of a stopped node were known to be committed, and what the others mean.
fn print_stopped(backup: &Backup, stopped: &StoppedNode) {
    print_line(&format!(
        "The backup is of the stopped node {}. If that node was behind, acknowledged records are missing.",
        stopped.node
    ));
    let (mut has_uncertain, mut has_omitted) = (false, false);
    for (shard, (content, report)) in backup.shard.iter().zip(&stopped.shard).enumerate() {
        let &StoppedShard { committed, held, held_term, .. } = report;
        let mut parts = vec![format!("shard {shard}: known as committed up to entry {committed}")];
        // The backup may have added an entry to Kafka's catalog.
        if content.last.min(held) > committed {
            has_uncertain = true;
            parts.push(format!("entries {} to {} are uncertain", committed + 1, content.last.min(held)));
        }
        if content.last < held {
            has_omitted = true;
            parts.push(format!("entries {} to {held} are left out", content.last + 1));
        }
        parts.push(format!("the last entry is {held} of term {held_term}"));
        print_line(&parts.join("; "));
    }
    if has_uncertain {
        print_line(
            "An uncertain entry may have been acknowledged, or may never have committed: its client may have seen it fail, \
             or submitted it again. A restore commits all of them; `backup --committed-only` leaves them out.",
        );
    }
    if has_omitted {
        print_line(
            "Entries are left out with --committed-only, or if they follow a lost entry of their stream, or an epoch \
             whose end this node lacks in another stream. They may have been acknowledged.",
        );
    }
    for what in &stopped.torn {
        print_line(&format!("The last write is incomplete, as after a crash, and is left out: {what}"));
    }
    for what in &stopped.damage {
        print_line(&format!("DAMAGED: {what}"));
    }
}
