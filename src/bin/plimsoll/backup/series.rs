//! `plimsoll backup --follow`, `--retire` and `--moments`.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use plimsoll::backup::{self, BackupError, BackupImage, Moment, MomentRange};
use plimsoll::client::Client;
use plimsoll::client::overview::Overview;
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, print_line};
use plimsoll::node::Config;
use plimsoll::node::follow::{self, FollowOptions};
use plimsoll::types::NodeId;
use serde_json::json;

use super::progress::with_progress;
use crate::common::{counted, print_error};

#[derive(Args, Debug)]
pub(super) struct FollowArguments {
    /// Keep the backup current until interrupted. The directory may hold the files of an earlier run
    #[arg(long, conflicts_with_all = ["from", "committed_only", "verify", "moments"])]
    pub(super) follow: bool,
    /// Begin in an empty directory, although the cluster knows a continuous backup
    #[arg(long, requires = "follow")]
    new: bool,
    /// Delete the files that only moments older than this need, as in 7d [default: delete nothing]
    #[arg(long, value_name = "TIME", requires = "follow", value_parser = parse_window)]
    window: Option<Duration>,
    /// Time between two files with new entries [default: 500ms]
    #[arg(long, value_name = "TIME", requires = "follow", value_parser = parse_time)]
    every: Option<Duration>,
    /// Serve the lag as /metrics at this address, as in 127.0.0.1:9465
    #[arg(long, value_name = "ADDRESS", requires = "follow")]
    metrics: Option<SocketAddr>,
    /// Let the cluster forget the continuous backup in the directory, so that `status` no longer misses it
    #[arg(long, conflicts_with_all = ["from", "committed_only", "verify", "moments", "follow"])]
    pub(super) retire: bool,
    /// Node beside which the retired backup ran [default: the node of the configuration]
    #[arg(long, value_name = "ID", requires = "retire")]
    node: Option<u32>,
}

fn parse_time(text: &str) -> Result<Duration, &'static str> {
    humantime::parse_duration(text)
        .ok()
        .filter(|time| !time.is_zero())
        .ok_or("give a time with a unit, as in 500ms or 7d")
}

/// Refuses the unit `m`. If it was meant as months, it would delete nearly all moments.
fn parse_window(text: &str) -> Result<Duration, &'static str> {
    if text.split(|it: char| !it.is_alphabetic()).any(|unit| unit == "m") {
        return Err("m could mean minutes or months; write the unit as in 30min, 30d or 1month");
    }
    parse_time(text)
}

pub(super) fn follow(
    arguments: &FollowArguments,
    config: &Config,
    directory: &Path,
) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    let device =
        |path: &Path| Some(std::path::absolute(path).ok()?.ancestors().find_map(|it| it.metadata().ok())?.dev());
    if config.data_dir.exists() && device(directory) == device(&config.data_dir) {
        print_error(
            "warning: the backup is on the filesystem of the node's data, and can fill it; give it another disk",
        );
    }
    let mut options = FollowOptions::default();
    options.period = arguments.every.unwrap_or(options.period);
    options.window = arguments.window;
    options.metrics = arguments.metrics;
    options.is_new = arguments.new;
    match follow::follow(config, &options, directory, || interrupt.is_set()) {
        Err(behind @ BackupError::Behind(_)) => {
            print_error(&behind.to_string());
            Ok(CommandResult::Failed)
        }
        result => result.map(|()| CommandResult::Passed).map_err(CommandError::new),
    }
}

/// Lets every node forget a backup. Changes no file of the backup.
pub(super) fn retire(
    arguments: &FollowArguments,
    config: &Config,
    directory: &Path,
) -> Result<CommandResult, CommandError> {
    let beside = NodeId(arguments.node.unwrap_or(config.node));
    let options = config.client_options();
    let deadline = options.deadline;
    let mut client = Client::connect(options)?;
    let before = Overview::collect(&mut client, 0..1, deadline);
    let known = before.backups();
    let mut result = CommandResult::Passed;
    let mut count = 0;
    for node in before.nodes.iter().filter(|node| !known.is_empty() || !node.answers()).map(|node| node.node) {
        match client.retire_backup(node, beside, directory, deadline) {
            Ok(has_known) => count += usize::from(has_known),
            Err(error) => {
                print_error(&format!("node {node} may still know the backup: {error}; run this again later"));
                result = CommandResult::Failed;
            }
        }
    }
    let named = format!("continuous backup in {} beside node {beside}", directory.display());
    if count > 0 {
        print_line(&format!("the {named} is retired on {}", counted(count as u64, "node", "nodes")));
    } else if matches!(result, CommandResult::Passed) {
        return Err(CommandError(format!("the cluster knows no {named}; `plimsoll status` lists its backups")));
    }
    Ok(result)
}

/// Returns the first and the last time of a range, and its first and last stamp.
fn ends(range: &MomentRange) -> [Option<[String; 2]>; 2] {
    let times = range.times.as_ref().map(|it| [it.start(), it.end()].map(|time| Moment::Time(*time).to_string()));
    [times, range.stamps.as_ref().map(|it| [it.start(), it.end()].map(ToString::to_string))]
}

/// Prints the moments that can be restored. Fails if there is none, or if it `verifies` and finds damage
/// or a loss.
pub(super) fn list(directory: &Path, verifies: bool, as_json: bool) -> Result<CommandResult, CommandError> {
    let list =
        with_progress("reading the backup", || backup::moments(directory, verifies)).map_err(CommandError::new)?;
    let ranges = list.ranges.iter().map(ends);
    if as_json {
        let ranges = Vec::from_iter(ranges.map(|[times, stamps]| json!({ "times": times, "stamps": stamps })));
        let all = json!({ "ranges": ranges, "exceptions": list.exceptions, "gaps": list.gaps, "damage": list.damage });
        print_line(&all.to_string());
    } else {
        for range in ranges {
            let named = ["times", "stamps"].into_iter().zip(range);
            let parts = named.filter_map(|(name, ends)| Some(format!("{name} from {}", ends?.join(" to "))));
            print_line(&Vec::from_iter(parts).join(", "));
        }
        list.exceptions.iter().for_each(|what| print_line(&format!("EXCEPT: {what}")));
        list.gaps.iter().for_each(|what| print_line(&format!("GAP: {what}")));
        list.damage.iter().for_each(|what| print_line(&format!("DAMAGED: {what}")));
    }
    if list.ranges.is_empty() {
        print_error("the backup has no moments to choose from; `plimsoll restore --dry-run` shows whether it restores");
    } else if verifies && !list.damage.is_empty() {
        print_error("the backup is incomplete or damaged, and restores only these moments; copy the named files again");
    } else if verifies && let Err(error) = BackupImage::open(directory, None).and_then(|last| last.check_losses()) {
        print_error(&error.to_string());
    } else {
        if verifies {
            print_line("all files of the backup are sound, and it restores these moments");
        }
        return Ok(CommandResult::Passed);
    }
    Ok(CommandResult::Failed)
}
