//! The thread that connects an [`Applier`] to the node's log and checkpoints.

use core::task::Waker;
use core::time::Duration;
use std::io;
use std::thread::JoinHandle;

use super::leadership_thread::NODE_ENDED;
use super::options::{ATTACH_PAUSE, NodeTarget};
use super::retries::RetryLog;
use super::{SharedTakeover, spawn};
use crate::checkpoint::{Checkpoint, CheckpointWriter};
use crate::client::ring::{ReadError, Replica};
use crate::engine::applier::{Applier, DueSave};
use crate::engine::ledger::{ApplierTask, lock};
use crate::engine::shortcut::Shortcut;
use crate::engine::{Engine, PinnedView};
use crate::logging::log_info;
use crate::types::{Epoch, Index, ShardId, Stamp, Time};

/// The longest sleep.
const IDLE_TIMEOUT: Duration = Duration::from_millis(20);

/// The pause between two looks for a checkpoint that the node fetches.
const RESUME_PAUSE: Duration = Duration::from_millis(50);

/// Pause before a checkpoint that has found no room is tried again.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(2);

/// The pause between two looks for the node's answer about its history.
const HISTORY_PAUSE: Duration = Duration::from_millis(2);

/// Time for the node to replace a checkpoint that cannot be read.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct ApplyThread<'a, E> {
    shared: &'a SharedTakeover,
    /// Declared before the engine, whose view it may use.
    saving: SavingThread,
    replica: Replica,
    applier: Applier<E>,
    shortcut: Shortcut,
    due: Vec<Waker>,
    /// The epoch that the tables had reached after the last records.
    epoch: Option<Epoch>,
    /// The history that the ledger knows.
    history: u64,
    /// Since when the needed checkpoint cannot be read.
    unreadable_since: Option<Time>,
    retries: RetryLog,
}

/// The thread that writes a pinned view, and makes a checkpoint durable. Dropping it waits for that thread.
#[derive(Default)]
struct SavingThread(Option<JoinHandle<io::Result<()>>>);

impl SavingThread {
    fn start(&mut self, writer: CheckpointWriter, view: Option<PinnedView>) -> Result<(), String> {
        self.0 = Some(spawn("engine-save", move || {
            if let Some(view) = view {
                view.write(writer.path()).map_err(explain("the engine cannot write its pinned view"))?;
            }
            writer.save().map(drop).map_err(explain("cannot finish a checkpoint"))
        })?);
        Ok(())
    }

    fn finish(&mut self) -> io::Result<()> {
        self.0.take().map_or(Ok(()), |thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    }
}

/// Adds the failed step to an error, and keeps its kind.
fn explain(step: &str) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{step}: {error}"))
}

impl Drop for SavingThread {
    fn drop(&mut self) {
        // The takeover has failed for another reason already.
        drop(self.0.take().map(JoinHandle::join));
    }
}

impl<E: Engine> ApplyThread<'_, E> {
    pub(super) fn new(shared: &SharedTakeover, replica: Replica, engine: E) -> ApplyThread<'_, E> {
        ApplyThread {
            shared,
            saving: SavingThread::default(),
            replica,
            applier: Applier::new(engine, &shared.options.for_leadership()),
            shortcut: Shortcut::new(IDLE_TIMEOUT),
            due: Vec::new(),
            epoch: None,
            history: 0,
            unreadable_since: None,
            retries: RetryLog::default(),
        }
    }

    pub(super) fn run(&mut self) -> Result<(), String> {
        let shared = self.shared;
        lock(&shared.state.ledger).saves = shared.options.checkpoints;
        if shared.options.checkpoints && !shared.options.keeps_records {
            self.retries.report(format_args!(
                "saves checkpoints only on request, and cannot restart once the log has dropped a later record; set \
                 `log.reclaim = \"saved\"`"
            ));
        }
        self.note_history();
        if !self.find_bookmark()? {
            return Ok(());
        }
        let newest = if shared.options.checkpoints { self.replica.resume() } else { Ok(None) };
        // Without a readable checkpoint, the log may still have all records.
        let checkpoint = newest.unwrap_or_else(|error| {
            self.retries.report(format_args!("begins with the log, because it cannot read its checkpoint: {error}"));
            None
        });
        // A cluster that began from a database has no empty tables. `follow` then waits for a checkpoint.
        if checkpoint.is_some() || !shared.options.checkpoints || self.may_begin_empty()? {
            self.load(checkpoint)?;
        }
        self.follow()?;
        if shared.failure.get().is_none() {
            self.applier.announce(&shared.state)?;
        }
        self.saving.finish().or_else(|error| self.survive_full_disk(&error))
    }

    /// Lets the applier continue after the engine's bookmark, if it has one. Waits until the node knows its history.
    /// Returns false if the takeover stops meanwhile.
    fn find_bookmark(&mut self) -> Result<bool, String> {
        let Some(bookmark) = self.applier.ask_bookmark()? else { return Ok(true) };
        while self.history == 0 {
            if lock(&self.shared.state.ledger).is_stopping {
                return Ok(false);
            }
            if !self.replica.is_attached() {
                self.reattach()?;
            } else if !self.replica.learns_history() {
                self.retries
                    .report(format_args!("loads the tables, because its node is too old to check their history"));
                return Ok(true);
            }
            self.replica.receive();
            self.note_history();
            std::thread::sleep(HISTORY_PAUSE);
        }
        self.applier.continue_from(bookmark, self.history)?;
        log_info(format_args!("the engine's tables hold the records up to {}", bookmark.stamp));
        Ok(true)
    }

    /// Waits until the log shows whether it has all records. Returns false if the takeover ends first.
    fn may_begin_empty(&mut self) -> Result<bool, String> {
        let shared = self.shared;
        while shared.failure.get().is_none()
            && !shared.is_overdue()
            && shared.final_watermark.get() != Some(&Stamp::ZERO)
        {
            if let Some(has_all) = self.replica.has_first_entry(IDLE_TIMEOUT) {
                return Ok(has_all);
            }
            if self.replica.has_ended() {
                self.reattach()?;
            }
        }
        Ok(false)
    }

    fn note_history(&mut self) {
        if self.history != self.replica.history() {
            self.history = self.replica.history();
            lock(&self.shared.state.ledger).history = self.history;
        }
    }

    fn load(&mut self, checkpoint: Option<Checkpoint>) -> Result<(), String> {
        let state = &self.shared.state;
        self.saving.finish().or_else(|error| self.survive_full_disk(&error))?;
        self.applier.load(checkpoint.as_ref().map(Checkpoint::path), self.replica.replay().epochs(), state)?;
        state.begin(ApplierTask::Applying);
        Ok(())
    }

    fn follow(&mut self) -> Result<(), String> {
        let shared = self.shared;
        while shared.failure.get().is_none() && !shared.is_overdue() {
            shared.state.count_step();
            if self.applier.announce(&shared.state)? {
                shared.signals.publish(lock(&shared.state.ledger), &mut self.due);
            }
            if shared.final_watermark.get().is_some_and(|last| shared.state.board.applied() >= *last) {
                break;
            }
            self.checkpoint_if_due()?;
            self.replica.wait(IDLE_TIMEOUT);
            self.apply()?;
            if self.replica.has_ended() {
                self.reattach()?;
            }
        }
        Ok(())
    }

    /// Applies the safe records that have arrived, and wakes the threads that wait for them, for a new epoch or for a
    /// read.
    fn apply(&mut self) -> Result<(), String> {
        let shared = self.shared;
        self.note_history();
        match self.replica.push_received() {
            Ok(()) => {
                self.shortcut.feed(shared.now(), &shared.state, &mut self.replica);
                let (replay, read, received) = self.replica.read_on();
                self.applier.apply(replay, read, received.chain(self.shortcut.bundles()), &shared.state)?;
            }
            Err(ReadError::Compacted { shard, first }) => self.resume(shard, first)?,
            Err(error) => return Err(error.to_string()),
        }
        let ledger = lock(&shared.state.ledger);
        let epoch = ledger.applied().map(|applied| applied.epoch);
        shared.signals.publish(ledger, &mut self.due);
        if core::mem::replace(&mut self.epoch, epoch) != epoch {
            shared.leadership_waker.wake();
        }
        Ok(())
    }

    fn reattach(&mut self) -> Result<(), String> {
        if matches!(self.shared.options.target, NodeTarget::Embedded(_)) {
            return Err(NODE_ENDED.to_owned());
        }
        if let Err(error) = self.replica.reattach() {
            self.retries.report_attach(&error)?;
            std::thread::sleep(ATTACH_PAUSE);
        }
        Ok(())
    }

    /// Continues from a checkpoint, because the shard's log begins with `first`. The node may have to fetch it first.
    fn resume(&mut self, shard: ShardId, first: Index) -> Result<(), String> {
        let shared = self.shared;
        shared.state.begin(ApplierTask::Loading);
        let resumed = if shared.options.checkpoints { self.replica.resume() } else { Ok(None) };
        match resumed {
            Ok(Some(checkpoint)) => {
                self.unreadable_since = None;
                return self.load(Some(checkpoint));
            }
            Ok(None) if shared.options.checkpoints && shared.options.keeps_records => {
                self.retries.report(format_args!(
                    "waits until its node has fetched a checkpoint, because shard {shard} has dropped records that the \
                     engine lacks"
                ));
            }
            Ok(None) if self.applier.is_ahead() => {
                return Err(format!(
                    "the engine cannot continue after its bookmark, because the log of shard {shard} begins with entry \
                     {first}, and no checkpoint has the state of the streams before it; durable tables need checkpoints \
                     with `log.reclaim = \"saved\"`"
                ));
            }
            Ok(None) => {
                return Err(format!(
                    "the log of shard {shard} has dropped records that the engine lacks, and begins with entry \
                     {first}; use checkpoints with `log.reclaim = \"saved\"`, or a larger log"
                ));
            }
            Err(error) => {
                let since = *self.unreadable_since.get_or_insert(shared.now());
                if shared.now().since(since) >= REPAIR_TIMEOUT {
                    return Err(format!("cannot continue from a checkpoint: {error}"));
                }
                self.retries.report(format_args!("waits until its node has replaced a checkpoint: {error}"));
            }
        }
        std::thread::sleep(RESUME_PAUSE);
        Ok(())
    }

    /// Fails unless a checkpoint was postponed or has lacked room. The disks of all nodes may fill at once.
    fn survive_full_disk(&mut self, error: &io::Error) -> Result<(), String> {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                self.retries.report(format_args!("has no new checkpoint: {error}; free space before the log is full"));
            }
            io::ErrorKind::WouldBlock => {}
            _ => return Err(error.to_string()),
        }
        self.applier.forget_save(&self.shared.state);
        self.applier.pause_checkpoints(self.shared.now().plus(FULL_DISK_PAUSE));
        Ok(())
    }

    fn checkpoint_if_due(&mut self) -> Result<(), String> {
        let shared = self.shared;
        if self.saving.0.as_ref().is_some_and(JoinHandle::is_finished) {
            self.applier.pause_checkpoints(shared.now());
            self.saving.finish().or_else(|error| self.survive_full_disk(&error))?;
        }
        if let Some(error) = self.applier.lack_of_space.take() {
            self.survive_full_disk(&error)?;
        }
        if !shared.options.checkpoints || self.saving.0.is_some() || self.replica.has_ended() {
            return Ok(());
        }
        let Some(due) = self.applier.due_save(shared.now(), &shared.state)? else { return Ok(()) };
        shared.leadership_waker.wake();
        let writer = match self.replica.checkpoint().map_err(explain("cannot begin a checkpoint")) {
            Ok(writer) => writer,
            Err(error) => {
                shared.state.begin(ApplierTask::Applying);
                return self.survive_full_disk(&error);
            }
        };
        match due {
            DueSave::Pinned(view) => self.saving.start(writer, Some(view))?,
            DueSave::Blocking if self.applier.save(writer.path(), &shared.state)? => self.saving.start(writer, None)?,
            DueSave::Blocking => {}
        }
        self.applier.pause_checkpoints(shared.now());
        Ok(())
    }
}
