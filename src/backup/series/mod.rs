//! A *series*: the directory that `backup --follow` keeps current. A file with a final name never changes.
//! ```text
//! DIRECTORY/steps/000000-RUN/0000000041   the entries that committed since step 40; 10,000 steps share a directory
//!           full-0000000041-RUN/          a backup that began after step 40
//!           files/SHA256-RANDOM           a file of the checkpoints in the full backups
//!           kept-0000000041-RUN           empty: the window may have deleted the files before full backup 41
//!           unfinished/RUN/               files that are being written or deleted
//! ```
//! The steps go on while a full backup is written. The first step that has passed all its entries *adopts* it. Every
//! step names the last adopted full backup, so the files for a moment are the same in every copy of the series.
//!
//! This is format 5. Format 4 has no `-RUN` in its names, and each of its full backups holds all files of its
//! checkpoint. A series of format 5 may begin with such files.

mod outline;
mod runs;
mod shared;
mod step;
mod times;
mod writer;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub(crate) use self::outline::SeriesOutline;
use self::runs::SeriesRun;
pub(crate) use self::runs::{RunId, check_one_history};
pub(crate) use self::shared::SharedFiles;
pub(crate) use self::step::{PART_BYTES, STEP_BYTES_MAX, StepFile, StepSummary, StepWriter};
pub(crate) use self::times::{StepClock, StepSpan, describe_unrestorable};
pub(crate) use self::writer::{LockedSeries, PlaceError};
use super::files::{file_error, read_manifest};
use super::{Backup, CHECKPOINT, shard_path};
use crate::checkpoint::Manifest;
use crate::types::ShardId;

const STEPS: &str = "steps";
const FULL: &str = "full-";
const KEPT: &str = "kept-";

const STEPS_PER_DIRECTORY: u64 = 10_000;

/// One *line* of a series: runs of which each continues the run before it. A copy may hold several lines.
#[derive(Clone, Debug)]
pub(crate) struct BackupSeries {
    pub(crate) directory: PathBuf,
    /// Ascending, and never empty.
    runs: Vec<SeriesRun>,
    pub(crate) shared: SharedFiles,
}

/// Returns the names in a directory. A missing directory has none.
fn names(directory: &Path) -> Result<Vec<String>, String> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>),
    };
    let entries = entries.map_err(|error| file_error(directory, &error))?;
    Ok(entries.iter().filter_map(|entry| entry.file_name().into_string().ok()).collect())
}

/// Returns the number after `prefix` and the run in each name of a directory, ascending.
fn numbered(directory: &Path, prefix: &str) -> Result<Vec<(u64, RunId)>, String> {
    let names = names(directory)?;
    let mut found = Vec::from_iter(names.iter().filter_map(|name| RunId::split(name.strip_prefix(prefix)?)));
    found.sort_unstable();
    Ok(found)
}

/// Returns whether `plimsoll backup --follow` has written a directory.
pub fn is_series(directory: &Path) -> bool {
    directory.join(STEPS).is_dir() || numbered(directory, FULL).is_ok_and(|fulls| !fulls.is_empty())
}

impl BackupSeries {
    /// Returns the position of the run that has written a step.
    fn run_at(&self, step: u64) -> usize {
        self.runs.partition_point(|run| run.first <= step).saturating_sub(1)
    }

    fn run_of(&self, step: u64) -> RunId {
        self.runs[self.run_at(step)].id
    }

    /// Returns whether a step has format 5. The full backup after such a step shares its files.
    pub(crate) fn is_format_5(&self, step: u64) -> bool {
        self.run_of(step) != RunId::FORMAT_4
    }

    pub(crate) fn full_path(&self, number: u64) -> PathBuf {
        self.path_of(FULL, number)
    }

    /// Returns the path of a full backup, or of the note that names it.
    fn path_of(&self, prefix: &str, full: u64) -> PathBuf {
        self.directory.join(format!("{prefix}{full:010}{}", self.run_of(full.saturating_sub(1)).suffix()))
    }

    fn group_path(&self, (group, run): (u64, RunId)) -> PathBuf {
        self.directory.join(STEPS).join(format!("{group:06}{}", run.suffix()))
    }

    pub(crate) fn step_path(&self, number: u64) -> PathBuf {
        self.group_path((number / STEPS_PER_DIRECTORY, self.run_of(number))).join(format!("{number:010}"))
    }

    /// Returns the numbers of the full backups, ascending.
    pub(crate) fn fulls(&self) -> Result<Vec<u64>, String> {
        self.numbers_of(FULL)
    }

    /// Returns the full backup before which the window may have deleted files, or 0.
    fn kept_from(&self) -> Result<u64, String> {
        Ok(self.numbers_of(KEPT)?.pop().unwrap_or(0))
    }

    /// Returns the numbers of this line's full backups or notes, ascending.
    fn numbers_of(&self, prefix: &str) -> Result<Vec<u64>, String> {
        let all = numbered(&self.directory, prefix)?.into_iter();
        Ok(all.filter(|(full, run)| self.run_of(full.saturating_sub(1)) == *run).map(|(full, _)| full).collect())
    }

    /// Returns the directories with steps, in the order of their steps.
    fn groups(&self) -> Result<Vec<(u64, RunId)>, String> {
        let position = |id: RunId| self.runs.iter().position(|run| run.id == id);
        let mut groups = numbered(&self.directory.join(STEPS), "")?;
        groups.retain(|(_, run)| position(*run).is_some());
        groups.sort_by_key(|(group, run)| (*group, position(*run)));
        Ok(groups)
    }

    /// Returns the numbers of the steps in one directory, ascending.
    fn steps_in(&self, group: (u64, RunId)) -> Result<Vec<u64>, String> {
        let all = numbered(&self.group_path(group), "")?.into_iter().map(|(number, _)| number);
        Ok(all.filter(|number| self.run_of(*number) == group.1).collect())
    }

    /// Returns the lowest number of a step; 1 if there is none.
    pub(crate) fn first_step(&self) -> Result<u64, String> {
        for group in self.groups()? {
            if let Some(first) = self.steps_in(group)?.first() {
                return Ok(*first);
            }
        }
        Ok(1)
    }

    /// Returns the highest number of a step; 0 if there is none.
    pub(crate) fn last_step(&self) -> Result<u64, String> {
        for group in self.groups()?.into_iter().rev() {
            if let Some(last) = self.steps_in(group)?.pop() {
                return Ok(last);
            }
        }
        Ok(0)
    }

    /// Returns the summaries of the readable steps among these numbers. Opens a step only when it is asked for.
    fn summaries<I: Iterator<Item = u64>>(&self, numbers: I) -> impl Iterator<Item = StepSummary> {
        numbers.filter_map(|number| Some(StepFile::open(self, number).ok()?.summary))
    }

    /// Returns the summary of the last readable step.
    pub(crate) fn last_summary(&self) -> Result<Option<StepSummary>, String> {
        Ok(self.summaries((self.first_step()?..=self.last_step()?).rev()).next())
    }

    /// Like [`BackupSeries::last_summary`], with the last index of every shard.
    pub(crate) fn last_state(&self) -> Result<Option<StepSummary>, String> {
        let mut summaries = self.summaries((self.first_step()?..=self.last_step()?).rev()).peekable();
        let Some(mut state) = summaries.peek().cloned() else { return Ok(None) };
        let mut last = vec![0; state.shard_count()];
        for summary in summaries {
            for (at, index) in summary.ends().filter(|(at, _)| *at < state.shard_count()) {
                last[at] = last[at].max(index);
            }
            if summary.has_all_ends() {
                break;
            }
        }
        state.last = last;
        state.moved.clear();
        Ok(Some(state))
    }

    /// Returns the steps that continue a full backup. An error tells why they end before the series does.
    pub(crate) fn steps_after(&self, full: u64) -> Result<impl Iterator<Item = Result<StepFile, String>>, String> {
        let mut has_ended = false;
        let mut previous = None;
        Ok((full..=self.last_step()?).map_while(move |number| {
            let step = (!has_ended).then(|| StepFile::open(self, number))?.and_then(|step| {
                previous
                    .replace(step.summary.clone())
                    .map_or(Ok(()), |previous| step.summary.check_follows(&previous))?;
                if step.summary.unbroken_from >= full { Err(step.summary.describe_gap()) } else { Ok(step) }
            });
            has_ended = step.is_err();
            Some(step)
        }))
    }

    /// Returns the step that has adopted a full backup, if any has.
    pub(crate) fn adoption(&self, full: u64) -> Result<Option<StepSummary>, String> {
        for number in full..=self.last_step()? {
            let summary = StepFile::open(self, number)?.summary;
            if summary.full >= Some(full) || summary.unbroken_from >= full {
                return Ok((summary.full == Some(full)).then_some(summary));
            }
        }
        Ok(None)
    }

    /// Checks that a full backup has all its files, with their lengths. Returns its manifest.
    pub(crate) fn check_lengths(&self, full: u64) -> Result<Backup, String> {
        let directory = self.full_path(full);
        let backup = Backup::load(&directory)?;
        for (shard, content) in (0..).map(ShardId).zip(&backup.shard) {
            shared::check_length(&shard_path(&directory, shard), content.bytes)?;
        }
        if backup.checkpoint {
            let path = directory.join(CHECKPOINT);
            self.shared.check_lengths(&path, &read_manifest(&path)?)?;
        }
        Ok(backup)
    }

    /// Returns the manifest of a full backup's checkpoint, if it can be read.
    pub(crate) fn checkpoint_of(&self, full: u64) -> Option<Manifest> {
        read_manifest(&self.full_path(full).join(CHECKPOINT)).ok()
    }

    /// Checks that a full backup and its steps up to `last` still exist. Opens no step.
    pub(crate) fn check_present(&self, full: u64, last: u64) -> Result<(), String> {
        self.check_lengths(full)?;
        let mut next = full;
        for group in self.groups()?.into_iter().filter(|(group, _)| *group >= full / STEPS_PER_DIRECTORY) {
            for number in self.steps_in(group)? {
                next += u64::from(number == next);
            }
        }
        if next > last { Ok(()) } else { Err(format!("{} is missing", self.step_path(next).display())) }
    }
}
