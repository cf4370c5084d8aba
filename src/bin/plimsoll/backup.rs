//! `plimsoll backup` and `plimsoll restore`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use plimsoll::backup::{self, Backup, BackupSource};
use plimsoll::checkpoint::CheckpointStore;
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::log::Reclaim;
use plimsoll::node::{Config, Node};

#[derive(Args, Debug)]
pub(crate) struct BackupArguments {
    /// Directory for the backup: new or empty
    directory: PathBuf,
    /// Configuration of the node on this machine, which must be running
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

#[derive(Args, Debug)]
pub(crate) struct RestoreArguments {
    /// Directory with the backup
    directory: PathBuf,
    /// Configuration of the new node. Its cluster needs a new name
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Overwrite the block devices for the log, whatever they hold
    #[arg(long)]
    format: bool,
}

/// Deadline of each request. A node that is behind may need some time.
const DEADLINE: Duration = Duration::from_secs(30);

pub(crate) fn back_up(arguments: &BackupArguments) -> Result<CommandResult, CommandError> {
    let begun = Instant::now();
    let config = Config::load(&arguments.config).map_err(CommandError::new)?;
    let mut cluster = config.client_options();
    cluster.deadline = DEADLINE;
    let streams = config.engine.streams;
    let needs_checkpoints = streams && config.log.reclaim == Reclaim::Saved;
    let checkpoints = needs_checkpoints.then(|| CheckpointStore::new(config.checkpoints()));
    let first_reserved = config.first_reserved_shard();
    let source = BackupSource { cluster, node: config.node_id(), streams, checkpoints, first_reserved };
    let backup = backup::write(&source, &arguments.directory).map_err(CommandError)?;
    print_line(&format!("backed up {} in {:.1?}", describe(&backup), begun.elapsed()));
    Ok(CommandResult::Passed)
}

pub(crate) fn restore(arguments: &RestoreArguments) -> Result<CommandResult, CommandError> {
    let begun = Instant::now();
    let config = Config::load(&arguments.config).map_err(CommandError::new)?;
    let backup = Node::restore(&arguments.directory, &config, arguments.format).map_err(CommandError)?;
    print_line(&format!(
        "restored {} in {:.1?} to {}. Start node {} when all nodes of the cluster are restored",
        describe(&backup),
        begun.elapsed(),
        config.data_dir.display(),
        config.node
    ));
    Ok(CommandResult::Passed)
}

fn describe(backup: &Backup) -> String {
    let (shards, mib) = (backup.shard.len(), backup.bytes() >> 20);
    let entries: u64 = backup.shard.iter().map(|shard| shard.last + 1 - shard.first).sum();
    let checkpoint = if backup.checkpoint { " and a checkpoint of the engine" } else { "" };
    format!("{entries} entries of {shards} shards ({mib} MiB){checkpoint}")
}
