//! The steps of a cluster with plain records.

use std::fs;
use std::time::{Duration, Instant};

use plimsoll::local::program::CommandError;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::NodeId;

use super::stopwatch::{RunningCommand, StepCost, configured, plimsoll};
use super::{PATIENCE, WidthRound};

/// Returns the options of logs that hold the input twice.
pub(super) fn roomy(mib: u64) -> ClusterOptions {
    ClusterOptions { capacity_mib: (4 * mib).next_multiple_of(64).max(512), ..ClusterOptions::default() }
}

pub(super) fn start(round: &WidthRound<'_>) -> Result<Cluster, CommandError> {
    let mut cluster = round.cluster.start("widths", roomy(round.mib))?;
    cluster.await_leaders().map_err(CommandError::new)?;
    Ok(cluster)
}

/// Appends, reads, copies, backs up and restores records of 64 KiB.
pub(super) fn long_records(round: &mut WidthRound<'_>) -> Result<(), CommandError> {
    let cluster = &mut start(round)?;
    let mut restored = round.cluster.create("widths", roomy(round.mib))?;
    let watch = &mut round.watch;
    let backup = cluster.directory().join("backup");
    watch.configured("append, 64 KiB", cluster, &[&"append", &"--record-bytes=65536", &"--input", &round.input])?;
    watch.configured("read, 64 KiB", cluster, &[&"read", &"--output=raw"])?;
    watch.configured("read --output hex, 64 KiB", cluster, &[&"read", &"--output=hex"])?;
    replace_disk(cluster, NodeId(3))?;
    watch.step("members replace", cluster, |cluster| {
        cluster.start(NodeId(3)).map_err(CommandError::new)?;
        configured(cluster, &[&"members", &"replace", &"3"])
    })?;
    watch.configured("backup", cluster, &[&"backup", &backup])?;
    for id in cluster.ids() {
        cluster.kill(id).map_err(CommandError::new)?;
    }
    watch.command("backup --verify", cluster, &[&"backup", &backup, &"--verify"])?;
    watch.command("read --backup", cluster, &[&"read", &"--output=raw", &"--backup", &backup])?;
    watch.configured("restore", &mut restored, &[&"restore", &backup])?;
    fs::remove_dir_all(&backup).map_err(CommandError::context(backup.display()))?;
    let data_dir = cluster.config(NodeId(1)).data_dir.clone();
    watch.command("log verify", cluster, &[&"log", &"verify", &data_dir])?;
    watch.configured("backup --from", cluster, &[&"backup", &backup, &"--from", &data_dir])
}

/// Appends, reads and backs up lines of text.
pub(super) fn short_records(round: &mut WidthRound<'_>) -> Result<(), CommandError> {
    let cluster = &mut start(round)?;
    let watch = &mut round.watch;
    let backup = cluster.directory().join("backup");
    watch.configured("append --resume, lines", cluster, &[&"append", &"--resume", &"--input", &round.input])?;
    watch.configured("read, lines", cluster, &[&"read", &"--output=lines"])?;
    watch.configured("read --output json, lines", cluster, &[&"read", &"--output=json"])?;
    watch.configured("backup, lines", cluster, &[&"backup", &backup])
}

/// Appends records of 64 KiB beside a continuous backup until that backup has them, and restores it.
pub(super) fn continuous_backup(round: &mut WidthRound<'_>) -> Result<(), CommandError> {
    let cluster = &mut start(round)?;
    let mut restored = round.cluster.create("widths", roomy(round.mib))?;
    let series = cluster.directory().join("series");
    let config = cluster.config_path(NodeId(1));
    let following = RunningCommand::start(&mut plimsoll(&[&"backup", &series, &"--follow", &"--config", &config])?)?;
    let begun = Instant::now();
    while plimsoll::backup::moments(&series, false).is_err() && begun.elapsed() < PATIENCE {
        std::thread::sleep(Duration::from_millis(10));
    }
    round.watch.step("append and backup --follow, 64 KiB", cluster, |cluster| {
        let appended = configured(cluster, &[&"append", &"--record-bytes=65536", &"--input", &round.input])?;
        let followed = following.interrupt()?;
        Ok(StepCost { processor: appended.processor + followed.processor, ..followed })
    })?;
    round.watch.command("backup --moments", cluster, &[&"backup", &series, &"--moments"])?;
    round.watch.configured("restore of a continuous backup", &mut restored, &[&"restore", &series])
}

/// Stops a node, and empties its data directory.
fn replace_disk(cluster: &mut Cluster, id: NodeId) -> Result<(), CommandError> {
    cluster.kill(id).map_err(CommandError::new)?;
    fs::remove_dir_all(&cluster.config(id).data_dir).map_err(CommandError::new)?;
    cluster.await_leaders().map(drop).map_err(CommandError::new)
}
