//! `plimsoll restore`.

use std::path::PathBuf;
use std::time::Instant;

use clap::Args;
use plimsoll::backup::{self, BackupError, BackupImage, Moment, StoppedNode};
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::node::restore::RestorePlan;

use super::progress::with_progress;
use super::{describe, made_at, print_stopped};
use crate::common::print_error;
use crate::read::parse_stamp;

#[derive(Args, Debug)]
pub(crate) struct RestoreArguments {
    /// Directory with the backup
    directory: PathBuf,
    /// Configuration of the new node. Its cluster needs a new name
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Last stamp or time to restore, as in 3/1500 or 2027-03-01T12:00:00Z [default: all that the backup has]
    #[arg(long, value_name = "MOMENT")]
    through: Option<String>,
    /// Overwrite the block devices for the log, whatever they hold
    #[arg(long)]
    format: bool,
    /// Restore a backup that is known to lack data. Without this option, the command only names the loss
    #[arg(long)]
    accept_loss: bool,
    /// Check that the configuration suits the backup, say how much capacity that needs, and write nothing
    #[arg(long)]
    dry_run: bool,
}

/// A time must name UTC, because an operator may mean the local time otherwise.
pub(crate) fn parse_moment(text: &str) -> Result<Moment, String> {
    let time = || humantime::parse_rfc3339(text).ok().map(Moment::Time);
    let moment = parse_stamp(text).ok().map(Moment::Stamp).or_else(time);
    let remedy = "give a stamp, as in 3/1500, or a time in UTC, as in 2027-03-01T12:00:00Z";
    moment.ok_or_else(|| format!("--through {text:?} is no moment; {remedy}"))
}

pub(crate) fn restore(arguments: &RestoreArguments) -> Result<CommandResult, CommandError> {
    let begun = Instant::now();
    let RestoreArguments { directory, through, .. } = arguments;
    let config = crate::places::load_node(arguments.config.as_deref())?;
    let through = through.as_deref().map(parse_moment).transpose().map_err(CommandError)?;
    let find = if arguments.dry_run { RestorePlan::new } else { RestorePlan::begin };
    let plan = with_progress("checking the backup", || find(directory, through, &config));
    let mut plan = plan.map_err(CommandError::new)?;
    if arguments.accept_loss {
        plan.accept_loss();
    }
    let stopped = StoppedNode::load(directory).map_err(CommandError)?;
    let RestorePlan { image, enough_mib, .. } = &plan;
    let omissions = image.omissions.iter().filter(|what| !image.losses.contains(what));
    omissions.chain(&plan.obstacles).for_each(|what| print_error(&format!("warning: {what}")));
    for what in image.losses.iter().filter(|_| arguments.accept_loss) {
        print_error(&format!("accepted loss: {what}"));
    }
    let capacity_mib = match plan.capacity_mib() {
        Err(BackupError::Files(what)) => {
            print_error(&format!("warning: the size of the device is not checked: {what}"));
            config.log.segments_max().map(|segments| segments * config.log.segment_mib)
        }
        known => Some(known.map_err(CommandError::new)?),
    };
    let is_enough = capacity_mib.is_none_or(|capacity_mib| capacity_mib >= *enough_mib);
    let made = made_at(directory);
    if through.is_some() || backup::is_series(directory) || !image.omissions.is_empty() {
        print_line(&describe_moment(image));
    }
    if arguments.dry_run || !is_enough {
        let has = capacity_mib.map_or("that of its device".to_owned(), |mib| format!("{mib} MiB"));
        print_line(&format!("the backup{made} needs a log.capacity_mib of up to {enough_mib}; this node has {has}"));
    }
    if arguments.dry_run {
        let loss = image.check_losses().err().filter(|_| !arguments.accept_loss);
        loss.iter().for_each(|loss| print_error(&loss.to_string()));
        let fits = is_enough || with_progress("trying the smaller log", || plan.fits());
        if fits && !is_enough {
            print_line("a trial shows that the backup fits this node all the same");
        }
        return Ok(if fits && loss.is_none() { CommandResult::Passed } else { CommandResult::Failed });
    }
    let content = describe(&image.backup);
    with_progress(&format!("restoring {content}"), || plan.write(arguments.format)).map_err(CommandError::new)?;
    print_line(&format!(
        "restored {content}{made} in {:.1?} to {}\n{}",
        begun.elapsed(),
        config.data_dir.display(),
        crate::create::next_step(&config)
    ));
    if let Some(stopped) = &stopped {
        print_stopped(&image.backup, stopped);
    }
    Ok(CommandResult::Passed)
}

fn describe_moment(image: &BackupImage) -> String {
    let stamp = image.stamp.map(|stamp| format!(", with the transactions through {stamp}")).unwrap_or_default();
    let time = image.time.map(|time| format!(", as seen at {}", Moment::Time(time))).unwrap_or_default();
    format!("the moment has the id {:016x}{stamp}{time}", image.digest)
}
