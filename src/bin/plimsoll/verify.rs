//! `plimsoll log verify PATH`: reads the logs of a data directory or a block device, and reports their contents and how
//! they end. Also reads the checkpoints of a data directory. Changes nothing.

use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use plimsoll::log::verify::{LogEnd, LogReport};
use plimsoll::node::verify::{CheckpointReport, verify_checkpoints, verify_device, verify_directory};
use plimsoll::types::LaneId;

use plimsoll::local::program::{CommandError, CommandResult, print_line};

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Data directory or block device with the log; its node must not be running
    #[arg(value_name = "PATH")]
    place: PathBuf,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let place = &arguments.place;
    let is_device = std::fs::metadata(place).is_ok_and(|found| found.file_type().is_block_device());
    // A directory whose logs are on a device has checkpoints, too.
    let checkpoints = if is_device { Vec::new() } else { verify_checkpoints(place).map_err(CommandError)? };
    checkpoints.iter().for_each(print_checkpoint);
    let verify = if is_device { verify_device } else { verify_directory };
    let reports = verify(place).map_err(CommandError)?;
    reports.iter().for_each(|(lane, report)| print_report(place, *lane, report));
    let opens = |report: &LogReport| matches!(report.end, LogEnd::Clean | LogEnd::Torn { .. });
    let is_sound = reports.iter().all(|(_, report)| opens(report)) && checkpoints.iter().all(|it| it.damage.is_none());
    Ok(if is_sound { CommandResult::Passed } else { CommandResult::Failed })
}

fn print_checkpoint(report: &CheckpointReport) {
    print_line(&match &report.damage {
        Some(what) => format!("DAMAGED: {what}. A node that starts replaces its newest checkpoint by a peer's"),
        None => format!("checkpoint {}: sound", report.path.display()),
    });
}

fn print_report(place: &Path, lane: LaneId, report: &LogReport) {
    let LogReport { segments, batches, records, bytes, end_segment, end_offset, .. } = report;
    print_line(&format!("lane {lane}: {segments} segments, {batches} batches, {records} records, {bytes} bytes"));
    for shard in &report.shards {
        print_line(&format!(
            "  shard {}: {} entries ({} written) up to {}, {} payload bytes, {} terms, {} votes, the last in term {}",
            shard.shard,
            shard.entries,
            shard.entries_written,
            shard.last,
            shard.payload_bytes,
            shard.terms.len(),
            shard.votes_written,
            shard.vote.term
        ));
    }
    let end = match &report.end {
        LogEnd::Clean => "clean".to_owned(),
        LogEnd::Torn { what } => {
            format!(
                "torn: {what}. After a clean stop or an idle second, that write holds no entry. After a crash under load, \
                 the disk does not show whether it was interrupted or is damaged. The node's next start truncates the log here. The other members have every \
                 acknowledged record; if there are none, back up {} first",
                place.display()
            )
        }
        LogEnd::Missing(gap) => format!("INCOMPLETE: {gap}"),
        LogEnd::Corrupt { what } => {
            format!(
                "CORRUPT: {what}. A node with peers repairs that when it starts; a node without peers may not start. \
                 Keep the disk: it holds acknowledged records. `plimsoll backup --from` saves all that are left"
            )
        }
        LogEnd::Foreign { what } => format!("FOREIGN: {what}"),
        LogEnd::Version { found } => format!("format version {found}, which this build does not read"),
    };
    print_line(&format!("  ends in segment {end_segment} at byte {end_offset}, {end}"));
}
