//! The one run that may change a series.
//!
//! Some filesystems pass no locks between machines. So a run writes each file in a *work directory* of its own and then
//! renames it, and it renames a file into that directory before it deletes the file. A new run first deletes the work
//! directories of all other runs, which can then change nothing.

use std::collections::HashSet;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::runs::SeriesRun;
use super::{BackupSeries, FULL, KEPT, RunId, STEPS, STEPS_PER_DIRECTORY, SharedFiles, StepSummary, is_series};
use super::{names, numbered};
use crate::backup::files::{copy_checked, file_error, lock_directory, open_private, read_manifest, sync};
use crate::backup::{Backup, CHECKPOINT};
use crate::checkpoint::Checkpoint;
use crate::client::overview::gate::BulkGate;
use crate::os::flock::LockedFile;
use crate::os::random::random_u64;

const UNFINISHED: &str = "unfinished";

/// An empty file in a work directory. A directory that was deleted, and created again as a parent of a file, lacks it.
const CLAIM: &str = "claim";

/// An empty file in a work directory. It becomes the window's next note, because a full disk may refuse a new file.
const SPARE: &str = "spare";

/// The reason why a run cannot write.
pub(crate) enum PlaceError {
    /// Another run has taken the series over.
    Taken(String),
    /// A later attempt may succeed.
    Passing(String),
}

impl From<String> for PlaceError {
    fn from(what: String) -> PlaceError {
        PlaceError::Passing(what)
    }
}

/// A series that only this process writes. Its threads share it.
pub(crate) struct LockedSeries {
    directory: PathBuf,
    pub(crate) run: RunId,
    line: Mutex<BackupSeries>,
    lock: Mutex<LockedFile>,
    /// Held while shared files exist that no full backup names yet.
    sharing: Mutex<()>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn exists(path: &Path) -> Result<bool, String> {
    path.try_exists().map_err(|error| file_error(path, &error))
}

fn read_line(directory: &Path) -> Result<BackupSeries, String> {
    Ok(BackupSeries::find(directory)?.unwrap_or_else(|| BackupSeries::empty(directory)))
}

impl LockedSeries {
    /// Locks the directory. Writes nothing into it before [`LockedSeries::take_over`].
    pub(crate) fn open(directory: &Path) -> Result<LockedSeries, String> {
        let lock = Mutex::new(lock_directory(directory, !is_series(directory))?);
        let line = read_line(directory)?;
        let run = line.last_run().draw_next();
        Ok(LockedSeries { directory: directory.to_owned(), run, line: Mutex::new(line), lock, sharing: Mutex::new(()) })
    }

    pub(crate) fn series(&self) -> BackupSeries {
        lock(&self.line).clone()
    }

    /// The work directory of this run.
    pub(crate) fn work(&self) -> PathBuf {
        self.work_of(self.run)
    }

    pub(crate) fn work_of(&self, run: RunId) -> PathBuf {
        self.directory.join(UNFINISHED).join(format!("run{}", run.suffix()))
    }

    /// Returns the unfinished files of other runs.
    fn others(&self) -> Result<Vec<PathBuf>, String> {
        let unfinished = self.directory.join(UNFINISHED);
        Ok(names(&unfinished)?.iter().map(|name| unfinished.join(name)).filter(|it| *it != self.work()).collect())
    }

    fn create_work(&self) -> Result<(), String> {
        let created = fs::create_dir_all(self.directory.join(STEPS)).and_then(|()| fs::create_dir_all(self.work()));
        let created = created.and_then(|()| open_private(&self.work().join(SPARE)));
        let created = created.and_then(|_| open_private(&self.work().join(CLAIM)));
        created.map_err(|error| format!("cannot write to {}: {error}", self.directory.display()))?;
        sync(&self.directory)
    }

    /// Returns whether this run still has the work directory that it has created.
    fn has_work(&self) -> Result<bool, String> {
        exists(&self.work().join(CLAIM))
    }

    fn check_work(&self) -> Result<(), String> {
        self.has_work()?.then_some(()).ok_or_else(|| format!("{} was deleted", self.work().display()))
    }

    /// Returns the step after `last`, if this run has published it although that has seemed to fail.
    pub(crate) fn find_published(&self, last: &StepSummary) -> Result<Option<StepSummary>, String> {
        let series = self.series();
        if !exists(&series.step_path(last.number + 1))? || !self.has_work()? {
            return Ok(None);
        }
        Ok(series.last_state()?.filter(|found| found.number == last.number + 1))
    }

    /// Keeps all other runs from writing, and then reads where the series ends.
    pub(crate) fn take_over(&self) -> Result<(), String> {
        self.check_place()?;
        // The unfinished files may have filled the disk. If two runs start together, one sees the other later.
        self.remove_others()?;
        self.create_work()?;
        self.remove_others()?;
        *lock(&self.line) = read_line(&self.directory)?;
        Ok(())
    }

    fn remove_others(&self) -> Result<(), String> {
        for path in self.others()? {
            match if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) } {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(file_error(&path, &error)),
                _ => {}
            }
        }
        Ok(())
    }

    /// Lets this step and all later ones have format 5, and the names of this run.
    pub(crate) fn begin_run(&self, first: u64) {
        let mut line = lock(&self.line);
        if line.last_run() != self.run {
            line.runs.push(SeriesRun { id: self.run, first });
        }
    }

    /// Checks that the path still leads to the locked directory. After an unmount it leads to the filesystem below.
    pub(crate) fn check_place(&self) -> Result<(), String> {
        let locked = lock(&self.lock).metadata();
        match (locked, fs::metadata(&self.directory)) {
            (Ok(locked), Ok(found)) if locked.dev() == found.dev() && locked.ino() == found.ino() => Ok(()),
            _ => Err(format!(
                "{} no longer leads to the backup's directory; mount its disk there again, or restart the backup to use \
                 another directory",
                self.directory.display()
            )),
        }
    }

    /// Returns whether the directory ends with this step, or has no step.
    fn ends_with(&self, last: &StepSummary) -> Result<Option<bool>, String> {
        let found = read_line(&self.directory)?.last_summary()?;
        Ok(found.map(|step| step.number == last.number && step.time_ms == last.time_ms))
    }

    /// Prepares for the step after `last`. Accepts another directory at the path only if that ends with `last`, as a
    /// disk does that was attached again.
    pub(crate) fn prepare_step(&self, last: &StepSummary) -> Result<(), PlaceError> {
        if let Err(what) = self.check_place() {
            if self.ends_with(last) != Ok(Some(true)) {
                return Err(what.into());
            }
            *lock(&self.lock) = lock_directory(&self.directory, false)?;
        }
        if self.has_work()? {
            return Ok(());
        }
        // A clean-up may have removed the work directory. No other run has started then.
        let is_alone = || Ok::<_, String>(self.others()?.is_empty() && self.ends_with(last)? != Some(false));
        if is_alone()? {
            self.create_work()?;
            if is_alone().inspect_err(|_| drop(fs::remove_dir_all(self.work())))? {
                return Ok(());
            }
            let _ = fs::remove_dir_all(self.work());
        }
        let directory = self.directory.display();
        Err(PlaceError::Taken(format!(
            "another backup has taken over {directory}; run only one backup for a directory"
        )))
    }

    /// Gives a durable file or directory in the work directory its final name. Replaces nothing.
    pub(crate) fn publish(&self, from: &Path, to: &Path) -> Result<(), String> {
        self.check_work()?;
        if exists(to)? {
            return Err(format!("{} exists already", to.display()));
        }
        let parent = to.parent().expect("the path is in the series");
        if !parent.exists() && from.exists() {
            fs::create_dir_all(parent).map_err(|error| file_error(parent, &error))?;
            sync(&self.directory)?;
            sync(&parent.join(".."))?;
        }
        fs::rename(from, to).map_err(|error| file_error(to, &error))?;
        sync(parent)
    }

    fn delete(&self, path: &Path) -> Result<(), String> {
        self.check_work()?;
        let trash = self.work().join(format!("deleted-{:016x}", random_u64()));
        fs::rename(path, &trash).map_err(|error| file_error(path, &error))?;
        let deleted = if trash.is_dir() { fs::remove_dir_all(&trash) } else { fs::remove_file(&trash) };
        deleted.map_err(|error| file_error(&trash, &error))
    }

    fn create_spare(&self) -> Result<PathBuf, String> {
        let path = self.work().join(SPARE);
        open_private(&path).map_err(|error| file_error(&path, &error))?;
        Ok(path)
    }

    /// Deletes all files before a full backup. A note names that backup first, and the steps go last, so the series
    /// verifies at any moment.
    pub(crate) fn delete_before(&self, kept: u64) -> Result<(), String> {
        let series = self.series();
        if series.kept_from()? < kept {
            self.publish(&self.create_spare()?, &series.path_of(KEPT, kept))?;
        }
        for note in series.numbers_of(KEPT)?.into_iter().filter(|note| *note < kept) {
            self.delete(&series.path_of(KEPT, note))?;
        }
        for full in series.fulls()?.into_iter().filter(|full| *full < kept) {
            self.delete(&series.full_path(full))?;
        }
        sync(&self.directory)?;
        // A full backup that is being written deletes the unused files itself.
        if let Ok(_sharing) = self.sharing.try_lock() {
            self.delete_unused(None)?;
        }
        for group in series.groups()?.into_iter().filter(|(group, _)| *group <= kept / STEPS_PER_DIRECTORY) {
            for number in series.steps_in(group)?.into_iter().filter(|number| *number < kept) {
                self.delete(&series.step_path(number))?;
            }
            // This fails for a directory that still has files.
            let _ = fs::remove_dir(series.group_path(group));
        }
        self.create_spare().map(drop)
    }

    /// Deletes the shared files that neither a full backup nor the `next` checkpoint has. Deletes none if the files of
    /// a full backup are not known.
    fn delete_unused(&self, next: Option<&Checkpoint>) -> Result<(), String> {
        let shared = self.series().shared;
        let mut files = next.map(|next| next.manifest().files.clone()).unwrap_or_default();
        for (full, run) in numbered(&self.directory, FULL)? {
            let path = self.directory.join(format!("{FULL}{full:010}{}", run.suffix()));
            match (read_manifest(&path.join(CHECKPOINT)), Backup::load(&path)) {
                (Ok(manifest), _) => files.extend(manifest.files),
                (_, Ok(backup)) if !backup.checkpoint => {}
                _ => return Ok(()),
            }
        }
        let used: HashSet<String> = files.iter().map(|file| file.checksum.to_string()).collect();
        for path in shared.list()?.into_iter().filter(|(sum, _)| !used.contains(sum)).flat_map(|(_, paths)| paths) {
            self.delete(&path)?;
            shared.verified().remove(&path);
        }
        Ok(())
    }

    /// Runs `write`, which may [share](LockedSeries::share) files and then publishes the full backup with them. A
    /// failed attempt leaves no file, because it may have filled the disk.
    pub(crate) fn add_full<T>(&self, write: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
        let _sharing = lock(&self.sharing);
        let written = write();
        // The next full backup tries again, and reports a failure.
        let _ = self.check_place().and_then(|()| self.delete_unused(None));
        written
    }

    /// Stores the shared files of a checkpoint of which the series has no sound copy.
    pub(crate) fn share(&self, checkpoint: &Checkpoint, gate: Option<&BulkGate>) -> Result<(), String> {
        self.delete_unused(Some(checkpoint))?;
        let shared = self.series().shared;
        let mut copies = shared.list()?;
        for file in checkpoint.manifest().files.iter().filter(|file| SharedFiles::takes(file)) {
            let known = copies.entry(file.checksum.to_string()).or_default();
            if known.iter().any(|path| shared.verify(file, path).is_ok()) {
                continue;
            }
            let unfinished = self.work().join("file");
            let path = shared.new_path(file);
            let stored =
                copy_checked(checkpoint, file, &unfinished, gate).and_then(|()| self.publish(&unfinished, &path));
            stored.inspect_err(|_| drop(fs::remove_file(&unfinished)))?;
            shared.verified().insert(path.clone());
            for damaged in std::mem::replace(known, vec![path]) {
                self.delete(&damaged)?;
            }
        }
        Ok(())
    }
}
