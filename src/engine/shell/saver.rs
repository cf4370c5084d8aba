//! Writes the checkpoints that are due, and finds out why an attempt has failed.

use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::sync::{Arc, Once};
use std::thread::JoinHandle;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::SharedTakeover;
use super::marker::mark_if_due;
use super::retries::RetryLog;
use super::trial::Trial;
use crate::checkpoint::{CheckpointWriter, READ_ONLY_REMEDY, SealedCheckpoint, is_path_error};
use crate::client::ring::Replica;
use crate::engine::applier::{Applier, DueSave};
use crate::engine::lease::SAVE_TIMEOUTS;
use crate::engine::ledger::ApplierTask;
use crate::engine::locks::lock;
use crate::engine::options::TICK;
use crate::engine::saves::SaveEnd;
use crate::engine::{Engine, PinnedView};
use crate::logging::{Level, log, log_info};
use crate::types::{ClusterLevel, Time};
use crate::wire::client::SaveProblem;
use crate::wire::engine::ProofStage;

/// The length of the file that shows whether a filesystem has room.
const PROBE_BYTES: usize = 256 << 10;

/// The reason why an engine saves nothing after a failed trial.
const FAILED_TRIAL: &str = "the cluster's first checkpoint has failed its trial, as the log of its engine \
                            says; restart at least two engines with a mended build, and then the others";

/// The apply thread's part in checkpoints. Dropping it waits until the engine has written its pinned view.
pub(super) struct Saver {
    shared: Arc<SharedTakeover>,
    running: Option<SavingThread>,
    pub(super) trial: Trial,
    retries: RetryLog,
}

/// The thread that writes a pinned view, and makes a checkpoint durable.
struct SavingThread {
    /// Returns a checkpoint that awaits its trial, or else the end of the attempt.
    thread: JoinHandle<Result<SealedCheckpoint, SaveAttempt>>,
    /// Disconnects when the thread runs no function of the engine any more.
    callbacks: Receiver<()>,
    directory: PathBuf,
    /// The time of the last look at the directory, and the length of its files then.
    looked_at: Time,
    written_bytes: u64,
}

/// The end of an attempt. The text says what has failed.
struct SaveAttempt(SaveEnd, String);

impl SaveAttempt {
    /// Judges the error of an engine's function. The files that it has written must still exist.
    fn of_engine(function: &str, error: &io::Error, store: &Path) -> SaveAttempt {
        if error.kind() == ErrorKind::WouldBlock {
            return SaveAttempt(SaveEnd::Postponed, String::new());
        }
        let problem = shortage(error).or_else(|| probe(store)).unwrap_or(SaveProblem::Engine);
        SaveAttempt(SaveEnd::Failed(problem), format!("the engine's {function} has failed: {error}"))
    }

    fn of_library(error: &io::Error, store: &Path) -> SaveAttempt {
        if error.kind() == ErrorKind::InvalidInput && !is_path_error(error) {
            // The library has refused the engine's files.
            return SaveAttempt(SaveEnd::Failed(SaveProblem::Engine), error.to_string());
        }
        let problem = shortage(error).or_else(|| probe(store)).unwrap_or(SaveProblem::Files);
        let why = match error.kind() {
            ErrorKind::ReadOnlyFilesystem => format!("{error} (under systemd, {READ_ONLY_REMEDY})"),
            _ => error.to_string(),
        };
        SaveAttempt(SaveEnd::Failed(problem), why)
    }
}

fn shortage(error: &io::Error) -> Option<SaveProblem> {
    match (error.kind(), Errno::from_io_error(error)) {
        (ErrorKind::StorageFull | ErrorKind::QuotaExceeded, _) => Some(SaveProblem::NoSpace),
        (_, Some(Errno::MFILE | Errno::NFILE)) => Some(SaveProblem::NoDescriptors),
        _ => None,
    }
}

/// Writes a nameless file beside the checkpoints, because the error of an engine in C has only a text.
fn probe(store: &Path) -> Option<SaveProblem> {
    let file = rustix::fs::open(store, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR);
    let written = file.map_err(io::Error::from).and_then(|file| File::from(file).write_all(&vec![1; PROBE_BYTES]));
    shortage(&written.err()?)
}

/// Returns the length of all files in a directory and its subdirectories.
fn bytes_in(directory: &Path) -> u64 {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    entries
        .map(|entry| entry.metadata().map_or(0, |it| if it.is_dir() { bytes_in(&entry.path()) } else { it.len() }))
        .sum()
}

/// Warns once of a checkpoint without a file of the engine. Such a checkpoint is right only for empty tables.
fn warn_of_no_file() {
    static WARNED: Once = Once::new();
    let advice = "unless its tables are empty, mend its `save` at once, because the log drops the covered records";
    WARNED
        .call_once(|| log(Level::Warning, format_args!("the engine has written no file into a checkpoint; {advice}")));
}

/// Begins a checkpoint, and asks the engine for a view. Leaves the checkpoint or its error in `prepared`, unless the
/// engine has no views.
#[cold]
fn prepare_view(
    engine: &mut impl Engine,
    replica: &Replica,
    prepared: &mut Option<io::Result<CheckpointWriter>>,
) -> io::Result<Option<PinnedView>> {
    let writer = prepared.insert(replica.checkpoint()).as_ref().map_err(io::Error::kind)?;
    let view = engine.prepare_save_in(writer.path());
    if let Some(Ok(unused)) = prepared.take_if(|_| matches!(view, Ok(None))) {
        unused.discard();
    }
    view
}

fn seal(writer: CheckpointWriter, store: &Path) -> Result<SealedCheckpoint, SaveAttempt> {
    if !writer.has_engine_file() && writer.check_strays().is_ok() {
        warn_of_no_file();
    }
    writer.seal().map_err(|error| SaveAttempt::of_library(&error, store))
}

fn publish(sealed: SealedCheckpoint) -> SaveAttempt {
    let covered = sealed.covered().to_vec();
    let store = sealed.store().to_owned();
    match sealed.publish() {
        Ok(newest) if newest.manifest().covered == covered => SaveAttempt(SaveEnd::Saved, String::new()),
        Ok(_) => SaveAttempt(SaveEnd::Overtaken, String::new()),
        Err(error) => SaveAttempt::of_library(&error, &store),
    }
}

impl SavingThread {
    fn start(
        shared: &SharedTakeover,
        writer: CheckpointWriter,
        view: Option<PinnedView>,
        store: &Path,
        is_on_trial: bool,
    ) -> io::Result<SavingThread> {
        let (in_callback, callbacks) = channel();
        let store = store.to_owned();
        // An engine may write beside its directory, and rename the result.
        let directory = writer.path().parent().unwrap_or(writer.path()).to_owned();
        let written_bytes = bytes_in(&directory);
        let thread = shared.spawn("engine-save", move || {
            let written = view.map_or(Ok(()), |view| view.write(writer.path()));
            drop(in_callback);
            written.map_err(|error| SaveAttempt::of_engine("pinned view", &error, &store))?;
            let sealed = seal(writer, &store)?;
            if is_on_trial { Ok(sealed) } else { Err(publish(sealed)) }
        });
        Ok(SavingThread {
            thread: thread.map_err(io::Error::other)?,
            callbacks,
            directory,
            looked_at: shared.now(),
            written_bytes,
        })
    }

    /// Returns true each time that a view has written nothing for as long as a blocking `save` may take.
    fn has_stalled(&mut self, shared: &SharedTakeover) -> bool {
        let now = shared.now();
        if now.since(self.looked_at) / SAVE_TIMEOUTS < shared.options.timeout {
            return false;
        }
        self.looked_at = now;
        let before = core::mem::replace(&mut self.written_bytes, bytes_in(&self.directory));
        before == self.written_bytes && self.callbacks.try_recv() == Err(TryRecvError::Empty)
    }
}

impl Saver {
    pub(super) fn new(shared: Arc<SharedTakeover>) -> Saver {
        Saver { shared, running: None, trial: Trial::default(), retries: RetryLog::default() }
    }

    /// Takes the result of the last checkpoint, and begins the next checkpoint if it is due. Returns whether a trial
    /// has halted the engine.
    pub(super) fn step(
        &mut self,
        shared: &SharedTakeover,
        applier: &mut Applier<impl Engine>,
        replica: &Replica,
    ) -> bool {
        if !shared.options.checkpoints {
            return false;
        }
        self.collect(applier);
        match self.trial.step(shared, applier, replica) {
            Some(Ok(passed)) => self.end(publish(passed), applier),
            Some(Err((error, store))) => self.end(SaveAttempt::of_library(&error, &store), applier),
            None => {}
        }
        let ledger = lock(&shared.state.ledger);
        let is_halted = ledger.proof.halts_engine();
        let has_seen_difference = ledger.proof.has_seen_difference;
        drop(ledger);
        self.trial.store_failure(has_seen_difference, shared, replica);
        if is_halted || replica.has_ended() {
            return is_halted;
        }
        mark_if_due(shared, applier, replica, &mut self.retries);
        self.running.is_none() && self.begin_if_due(shared, applier, replica)
    }

    /// Returns whether a trial has begun.
    fn begin_if_due<E: Engine>(
        &mut self,
        shared: &SharedTakeover,
        applier: &mut Applier<E>,
        replica: &Replica,
    ) -> bool {
        let mut prepared = None;
        let prepare = |engine: &mut E| prepare_view(engine, replica, &mut prepared);
        let Some(due) = applier.due_save(shared.now(), &shared.state, prepare) else { return false };
        shared.leadership_waker.wake();
        // An engine whose `save` is a stub runs on a log that drops its oldest records.
        let begun =
            catch_unwind(AssertUnwindSafe(|| self.begin(due, prepared, applier, replica))).unwrap_or_else(|panic| {
                if !applier.saves.is_invited {
                    std::panic::resume_unwind(panic);
                }
                applier.saves.declines = true;
                Err(SaveAttempt(SaveEnd::Failed(SaveProblem::Engine), "the engine's `save` has panicked".to_owned()))
            });
        shared.state.begin(ApplierTask::Applying);
        match begun {
            Ok(running) => self.running = Some(running),
            Err(attempt) => self.end(attempt, applier),
        }
        lock(&shared.state.ledger).proof.halts_engine()
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Waits for the checkpoint that is being written. Returns false if the takeover's time is up first.
    pub(super) fn finish(&mut self, applier: &mut Applier<impl Engine>) -> bool {
        self.collect(applier);
        while self.running.is_some() && !self.shared.is_overdue() {
            std::thread::sleep(TICK);
            self.collect(applier);
        }
        self.running.is_none()
    }

    /// Warns if the engine cannot save its tables, which are empty. Keeps no checkpoint.
    pub(super) fn try_out(&mut self, engine: &mut impl Engine, replica: &Replica) {
        // An engine whose `save` is a stub runs until its log needs a checkpoint, so only a later panic ends it.
        let result = catch_unwind(AssertUnwindSafe(|| self.save_and_discard(engine, replica)))
            .unwrap_or_else(|_| Err(io::Error::other("the engine has panicked; see standard error")));
        if let Some(error) = result.err().filter(|error| error.kind() != ErrorKind::WouldBlock) {
            self.retries.report(format_args!(
                "cannot save the engine's empty tables, and without checkpoints the log fills up: {error}"
            ));
        }
    }

    fn save_and_discard(&self, engine: &mut impl Engine, replica: &Replica) -> io::Result<()> {
        let writer = replica.checkpoint()?;
        let saved = engine.prepare_save_in(writer.path()).and_then(|view| {
            if view.is_some() {
                return Ok(());
            }
            lock(&self.shared.state.ledger).has_blocking_save = true;
            engine.save(writer.path()).and_then(|()| writer.check_strays())
        });
        writer.discard();
        saved
    }

    #[cold]
    fn begin(
        &mut self,
        due: DueSave,
        prepared: Option<io::Result<CheckpointWriter>>,
        applier: &mut Applier<impl Engine>,
        replica: &Replica,
    ) -> Result<SavingThread, SaveAttempt> {
        // Without its node, the takeover knows no directory.
        let store = replica.checkpoints().map_err(|_| SaveAttempt(SaveEnd::Postponed, String::new()))?;
        let store = store.directory();
        let view = match due {
            DueSave::Pinned(view) => Some(view),
            DueSave::Blocking => None,
            DueSave::Refused => return Err(SaveAttempt(SaveEnd::Failed(SaveProblem::Engine), FAILED_TRIAL.to_owned())),
        };
        let writer = prepared.unwrap_or_else(|| replica.checkpoint());
        let mut writer = writer.map_err(|error| SaveAttempt::of_library(&error, store))?;
        let view = view.transpose().map_err(|error| SaveAttempt::of_engine("`prepare_save`", &error, store))?;
        let is_on_trial = self.add_evidence(&mut writer, applier);
        let is_on_trial = is_on_trial.map_err(|error| SaveAttempt::of_engine("`digest_tables`", &error, store))?;
        if view.is_none()
            && let Err(error) = applier.engine.save(writer.path())
        {
            applier.saves.declines = error.kind() == ErrorKind::Unsupported;
            return Err(SaveAttempt::of_engine("`save`", &error, store));
        }
        let started = SavingThread::start(&self.shared, writer, view, store, is_on_trial);
        started.map_err(|error| SaveAttempt::of_library(&error, store))
    }

    /// Lets the manifest name the author and the digest. Returns whether the checkpoint needs a trial, and fails if
    /// that trial would have no digest.
    fn add_evidence(&mut self, writer: &mut CheckpointWriter, applier: &mut Applier<impl Engine>) -> io::Result<bool> {
        let state = &self.shared.state;
        let ledger = lock(&state.ledger);
        let has_level = ledger.level == ClusterLevel::Own;
        let is_on_trial = ledger.proof.stage == ProofStage::Trying;
        drop(ledger);
        let digest = if has_level || is_on_trial { applier.present_digest(state) } else { Ok(None) };
        self.trial.digest = if is_on_trial { digest? } else { digest.unwrap_or_default() };
        if has_level {
            writer.use_version_2(self.shared.author(), self.trial.digest);
        }
        Ok(is_on_trial && self.trial.digest.is_some())
    }

    #[inline]
    fn collect(&mut self, applier: &mut Applier<impl Engine>) {
        if let Some(ended) = self.running.take_if(|running| running.thread.is_finished()) {
            match ended.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
                Ok(sealed) => self.trial.checkpoint = Some(sealed),
                Err(attempt) => self.end(attempt, applier),
            }
        } else if self.running.as_mut().is_some_and(|running| running.has_stalled(&self.shared)) {
            lock(&self.shared.state.ledger).save_report.problem = Some(SaveProblem::Engine);
            self.retries.report(format_args!(
                "waits for the function from `prepare_save`, which has written nothing for {:?}; if it hangs, restart \
                 the engine, because no other checkpoint and no `load` can begin",
                SAVE_TIMEOUTS * self.shared.options.timeout
            ));
        }
    }

    fn end(&mut self, SaveAttempt(end, why): SaveAttempt, applier: &mut Applier<impl Engine>) {
        let shared = &*self.shared;
        let mut ledger = lock(&shared.state.ledger);
        let before = ledger.save_report.problem;
        applier.saves.end(shared.now(), end, &mut ledger);
        drop(ledger);
        shared.leadership_waker.wake();
        if matches!(end, SaveEnd::Failed(_)) && applier.saves.is_invited {
            self.retries.report_cause("cannot restart once the log has dropped a record, because", &why);
        } else if let SaveEnd::Failed(problem) = end {
            let advice = match problem {
                SaveProblem::NoSpace => "free space on the filesystem of the checkpoints",
                SaveProblem::NoDescriptors => "close files or connections, or raise `ulimit -n`",
                SaveProblem::Engine | SaveProblem::Files => "remove the cause",
            };
            if before != Some(problem) {
                self.retries.clear();
            }
            self.retries
                .report_cause("repeats a failed checkpoint:", &format!("{why}; {advice} before the log is full"));
        } else if end == SaveEnd::Saved && before.is_some() {
            log_info(format_args!("the takeover saves checkpoints again"));
        }
    }
}

impl Drop for Saver {
    fn drop(&mut self) {
        // The thread may go on to make the files durable, which needs nothing of the takeover.
        if let Some(running) = &self.running {
            let _ = running.callbacks.recv();
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::checkpoint::CheckpointStore;
    use crate::types::ClusterId;

    #[test]
    fn missing_slash_is_a_problem_of_the_engine() {
        let directory = crate::support::temp_dir();
        let writer = CheckpointStore::new(directory.path().to_owned()).begin(ClusterId(7), Vec::new()).unwrap();
        std::fs::write(format!("{}tables", writer.path().display()), "rows").unwrap();
        assert!(seal(writer, directory.path()).is_err_and(|it| it.0 == SaveEnd::Failed(SaveProblem::Engine)));
    }
}
