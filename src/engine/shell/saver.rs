//! Writes the checkpoints that are due, and finds out why an attempt has failed.

use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::thread::JoinHandle;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::SharedTakeover;
use super::retries::RetryLog;
use crate::checkpoint::CheckpointWriter;
use crate::client::ring::Replica;
use crate::engine::applier::{Applier, DueSave};
use crate::engine::ledger::{ApplierTask, lock};
use crate::engine::options::TICK;
use crate::engine::saves::SaveEnd;
use crate::engine::{Engine, PinnedView};
use crate::logging::log_info;
use crate::wire::client::SaveProblem;

/// The length of the file that shows whether a filesystem has room.
const PROBE_BYTES: usize = 256 << 10;

/// The apply thread's part in checkpoints. Dropping it waits until the engine has written its pinned view.
pub(super) struct Saver<'a> {
    shared: &'a SharedTakeover,
    running: Option<SavingThread>,
    retries: RetryLog,
}

/// The thread that writes a pinned view, and makes a checkpoint durable.
struct SavingThread {
    thread: JoinHandle<SaveAttempt>,
    /// Disconnects when the thread runs no function of the engine any more.
    callbacks: Receiver<()>,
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
        let problem = shortage(error).or_else(|| probe(store)).unwrap_or(SaveProblem::Files);
        SaveAttempt(SaveEnd::Failed(problem), error.to_string())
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

fn make_durable(writer: CheckpointWriter, store: &Path) -> SaveAttempt {
    let covered = writer.covered().to_vec();
    match writer.save() {
        Ok(newest) if newest.manifest().covered == covered => SaveAttempt(SaveEnd::Saved, String::new()),
        Ok(_) => SaveAttempt(SaveEnd::Overtaken, String::new()),
        Err(error) => SaveAttempt::of_library(&error, store),
    }
}

impl SavingThread {
    fn start(
        shared: &SharedTakeover,
        writer: CheckpointWriter,
        view: Option<PinnedView>,
        store: &Path,
    ) -> io::Result<SavingThread> {
        let (in_callback, callbacks) = channel();
        let store = store.to_owned();
        let thread = shared.spawn("engine-save", move || {
            let written = view.map_or(Ok(()), |view| view.write(writer.path()));
            drop(in_callback);
            match written {
                Ok(()) => make_durable(writer, &store),
                Err(error) => SaveAttempt::of_engine("pinned view", &error, &store),
            }
        });
        Ok(SavingThread { thread: thread.map_err(io::Error::other)?, callbacks })
    }
}

impl Saver<'_> {
    pub(super) fn new(shared: &SharedTakeover) -> Saver<'_> {
        Saver { shared, running: None, retries: RetryLog::default() }
    }

    /// Takes the result of the last checkpoint, and begins the next checkpoint if it is due.
    pub(super) fn step(&mut self, applier: &mut Applier<impl Engine>, replica: &Replica) {
        let shared = self.shared;
        self.collect(applier);
        if !shared.options.checkpoints || self.running.is_some() || replica.has_ended() {
            return;
        }
        let Some(due) = applier.due_save(shared.now(), &shared.state) else { return };
        shared.leadership_waker.wake();
        // An engine whose `save` is a stub runs on a log that drops its oldest records.
        let begun = catch_unwind(AssertUnwindSafe(|| self.begin(due, applier, replica))).unwrap_or_else(|panic| {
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
        if engine.prepare_save()?.is_some() {
            return Ok(());
        }
        lock(&self.shared.state.ledger).has_blocking_save = true;
        let writer = replica.checkpoint()?;
        let saved = engine.save(writer.path());
        writer.discard();
        saved
    }

    #[cold]
    fn begin(
        &self,
        due: DueSave,
        applier: &mut Applier<impl Engine>,
        replica: &Replica,
    ) -> Result<SavingThread, SaveAttempt> {
        // Without its node, the takeover knows no directory.
        let store = replica.checkpoints().map_err(|_| SaveAttempt(SaveEnd::Postponed, String::new()))?;
        let store = store.directory();
        let view = match due {
            DueSave::Pinned(view) => {
                Some(view.map_err(|error| SaveAttempt::of_engine("`prepare_save`", &error, store))?)
            }
            DueSave::Blocking => None,
        };
        let writer = replica.checkpoint().map_err(|error| SaveAttempt::of_library(&error, store))?;
        if view.is_none()
            && let Err(error) = applier.engine.save(writer.path())
        {
            applier.saves.declines = error.kind() == ErrorKind::Unsupported;
            return Err(SaveAttempt::of_engine("`save`", &error, store));
        }
        SavingThread::start(self.shared, writer, view, store).map_err(|error| SaveAttempt::of_library(&error, store))
    }

    #[inline]
    fn collect(&mut self, applier: &mut Applier<impl Engine>) {
        if let Some(ended) = self.running.take_if(|running| running.thread.is_finished()) {
            self.end(ended.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), applier);
        }
    }

    fn end(&mut self, SaveAttempt(end, why): SaveAttempt, applier: &mut Applier<impl Engine>) {
        let shared = self.shared;
        let mut ledger = lock(&shared.state.ledger);
        let before = ledger.save_report.problem;
        applier.saves.end(shared.now(), end, &mut ledger);
        drop(ledger);
        shared.leadership_waker.wake();
        if matches!(end, SaveEnd::Failed(_)) && applier.saves.is_invited {
            self.retries.report(format_args!("cannot restart once the log has dropped a record, because {why}"));
        } else if let SaveEnd::Failed(problem) = end {
            let advice = match problem {
                SaveProblem::NoSpace => "free space on the filesystem of the checkpoints",
                SaveProblem::NoDescriptors => "close files or connections, or raise `ulimit -n`",
                SaveProblem::Engine | SaveProblem::Files => "remove the cause",
            };
            if before != Some(problem) {
                self.retries.clear();
            }
            self.retries.report(format_args!("repeats a failed checkpoint: {why}; {advice} before the log is full"));
        } else if end == SaveEnd::Saved && before.is_some() {
            log_info(format_args!("the takeover saves checkpoints again"));
        }
    }
}

impl Drop for Saver<'_> {
    fn drop(&mut self) {
        // The thread may go on to make the files durable, which needs nothing of the takeover.
        if let Some(running) = &self.running {
            let _ = running.callbacks.recv();
        }
    }
}
