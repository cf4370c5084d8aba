//! A *series*: the directory that `backup --follow` keeps current. A file with a final name never changes.
//! ```text
//! DIRECTORY/steps/000000/0000000041   the entries that committed since step 40; 10,000 steps share a directory
//!           full-0000000041/          an ordinary backup, which began after step 40
//!           unfinished/               files that are being written or deleted
//! ```
//! The steps go on while a full backup is written. The first step that has passed all its entries *adopts* it. Every
//! step names the last adopted full backup, so the files for a moment are the same in every copy of the series.

mod outline;
mod step;

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

pub(crate) use self::outline::SeriesOutline;
pub(crate) use self::step::{PART_BYTES, StepFile, StepSummary, StepWriter};
use super::files::{file_error, lock_directory, sync};
use super::{Backup, CHECKPOINT, shard_path, verify};
use crate::os::flock::LockedFile;
use crate::types::ShardId;

const STEPS: &str = "steps";
const FULL: &str = "full-";
const UNFINISHED: &str = "unfinished";

const STEPS_PER_DIRECTORY: u64 = 10_000;

#[derive(Clone, Debug)]
pub(crate) struct BackupSeries(pub(crate) PathBuf);

/// Returns the numbers after `prefix` in the names of a directory, ascending.
fn numbers(directory: &Path, prefix: &str) -> Result<Vec<u64>, String> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>),
    };
    let entries = entries.map_err(|error| file_error(directory, &error))?;
    let mut numbers: Vec<u64> =
        entries.iter().filter_map(|entry| entry.file_name().to_str()?.strip_prefix(prefix)?.parse().ok()).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

impl BackupSeries {
    /// Returns the series in a directory, if that has any part of a series.
    pub(crate) fn find(directory: &Path) -> Option<BackupSeries> {
        let series = BackupSeries(directory.to_owned());
        (series.steps().is_dir() || series.fulls().is_ok_and(|fulls| !fulls.is_empty())).then_some(series)
    }

    pub(crate) fn steps(&self) -> PathBuf {
        self.0.join(STEPS)
    }

    pub(crate) fn unfinished(&self) -> PathBuf {
        self.0.join(UNFINISHED)
    }

    /// The place of a full backup while it is deleted.
    pub(super) fn trash(&self) -> PathBuf {
        self.unfinished().join("deleted")
    }

    pub(crate) fn full_path(&self, number: u64) -> PathBuf {
        self.0.join(format!("{FULL}{number:010}"))
    }

    fn group_path(&self, group: u64) -> PathBuf {
        self.steps().join(format!("{group:06}"))
    }

    pub(crate) fn step_path(&self, number: u64) -> PathBuf {
        self.group_path(number / STEPS_PER_DIRECTORY).join(format!("{number:010}"))
    }

    /// Returns the numbers of the full backups, ascending.
    pub(crate) fn fulls(&self) -> Result<Vec<u64>, String> {
        numbers(&self.0, FULL)
    }

    /// Returns the lowest number of a step; 1 if there is none.
    pub(crate) fn first_step(&self) -> Result<u64, String> {
        for group in numbers(&self.steps(), "")? {
            if let Some(first) = numbers(&self.group_path(group), "")?.first() {
                return Ok(*first);
            }
        }
        Ok(1)
    }

    /// Returns the highest number of a step; 0 if there is none.
    pub(crate) fn last_step(&self) -> Result<u64, String> {
        for group in numbers(&self.steps(), "")?.into_iter().rev() {
            if let Some(last) = numbers(&self.group_path(group), "")?.pop() {
                return Ok(last);
            }
        }
        Ok(0)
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
        let shards = (0..).map(ShardId).zip(&backup.shard);
        let mut files = Vec::from_iter(shards.map(|(shard, content)| (shard_path(&directory, shard), content.bytes)));
        if backup.checkpoint {
            let path = directory.join(CHECKPOINT);
            files
                .extend(verify::read_manifest(&path)?.files.iter().map(|file| (path.join(&file.name), file.len_bytes)));
        }
        for (path, len_bytes) in files {
            let found = fs::metadata(&path).map_err(|error| file_error(&path, &error))?.len();
            if found != len_bytes {
                return Err(format!("{} has {found} of its {len_bytes} bytes", path.display()));
            }
        }
        Ok(backup)
    }

    /// Checks that a full backup and its steps up to `last` still exist. Opens no step.
    pub(crate) fn check_present(&self, full: u64, last: u64) -> Result<(), String> {
        self.check_lengths(full)?;
        let mut next = full;
        for group in full / STEPS_PER_DIRECTORY..=last / STEPS_PER_DIRECTORY {
            for number in numbers(&self.group_path(group), "")? {
                next += u64::from(number == next);
            }
        }
        if next > last { Ok(()) } else { Err(format!("{} is missing", self.step_path(next).display())) }
    }

    /// Gives a durable file or directory its final name.
    pub(crate) fn publish(&self, from: &Path, to: &Path) -> Result<(), String> {
        let parent = to.parent().expect("the path is in the series");
        if !parent.exists() && from.exists() {
            fs::create_dir_all(parent).map_err(|error| file_error(parent, &error))?;
            sync(&self.0)?;
            sync(&self.steps())?;
        }
        fs::rename(from, to).map_err(|error| file_error(to, &error))?;
        sync(parent)
    }

    /// Deletes all files before a full backup.
    pub(super) fn delete_before(&self, kept: u64) -> Result<(), String> {
        let trash = self.trash();
        for full in self.fulls()?.into_iter().filter(|full| *full < kept) {
            let _ = fs::remove_dir_all(&trash);
            let deleted = fs::rename(self.full_path(full), &trash).and_then(|()| fs::remove_dir_all(&trash));
            deleted.map_err(|error| file_error(&self.full_path(full), &error))?;
        }
        for group in numbers(&self.steps(), "")?.into_iter().filter(|group| *group <= kept / STEPS_PER_DIRECTORY) {
            for number in numbers(&self.group_path(group), "")?.into_iter().filter(|number| *number < kept) {
                fs::remove_file(self.step_path(number)).map_err(|error| file_error(&self.step_path(number), &error))?;
            }
            // This fails for a directory that still has files.
            let _ = fs::remove_dir(self.group_path(group));
        }
        Ok(())
    }
}

/// A series that only this process writes. Its threads share the lock.
pub(crate) struct LockedSeries {
    pub(crate) series: BackupSeries,
    lock: Mutex<LockedFile>,
}

impl LockedSeries {
    /// Locks the directory, and deletes the unfinished files of an earlier run.
    pub(crate) fn open(directory: &Path) -> Result<LockedSeries, String> {
        let lock = lock_directory(directory, BackupSeries::find(directory).is_none())?;
        let series = BackupSeries(directory.to_owned());
        let _ = fs::remove_dir_all(series.unfinished());
        let created = fs::create_dir_all(series.steps()).and_then(|()| fs::create_dir(series.unfinished()));
        let created = created.and_then(|()| fs::File::open(directory)?.sync_all());
        created.map_err(|error| format!("cannot write to {}: {error}", directory.display()))?;
        Ok(LockedSeries { series, lock: Mutex::new(lock) })
    }

    /// Checks that the path still leads to the locked directory. After an unmount it leads to the filesystem below.
    pub(crate) fn check_place(&self) -> Result<(), String> {
        let locked = self.lock.lock().unwrap_or_else(PoisonError::into_inner).metadata();
        match (locked, fs::metadata(&self.series.0)) {
            (Ok(locked), Ok(found)) if locked.dev() == found.dev() && locked.ino() == found.ino() => Ok(()),
            _ => Err(format!(
                "{} no longer leads to the backup's directory; mount its disk there again, or restart the backup to use \
                 another directory",
                self.series.0.display()
            )),
        }
    }

    /// Prepares for the step after `last`. Accepts another directory at the path only if that ends with `last`, as a
    /// disk does that was attached again.
    pub(crate) fn prepare_step(&self, last: &StepSummary) -> Result<(), String> {
        let series = &self.series;
        if let Err(what) = self.check_place() {
            let found = series.last_step().and_then(|number| StepFile::open(series, number));
            if !found.is_ok_and(|step| step.summary.number == last.number && step.summary.time_ms == last.time_ms) {
                return Err(what);
            }
            *self.lock.lock().unwrap_or_else(PoisonError::into_inner) = lock_directory(&series.0, false)?;
        }
        // A clean-up may have removed the empty directory. Opening the step's file reports a failure.
        let _ = fs::create_dir(series.unfinished());
        Ok(())
    }
}
