//! The thread that connects an [`Applier`] to the node's log and checkpoints.

use core::time::Duration;
use std::io;
use std::thread::JoinHandle;

use super::leadership_thread::{NODE_ENDED, REATTACH_PAUSE};
use super::options::NodeTarget;
use super::{SharedTakeover, spawn};
use crate::client::ring::{ReadError, Replica};
use crate::engine::Engine;
use crate::engine::applier::Applier;
use crate::engine::ledger::lock;
use crate::types::{Index, ShardId, Stamp, Time};

/// The longest sleep.
const IDLE_TIMEOUT: Duration = Duration::from_millis(20);

/// Time for the node to notice a checkpoint, and for the takeover to see the space that it has freed.
const CHECKPOINT_PAUSE: Duration = Duration::from_millis(200);

/// The pause between two looks for a checkpoint that the node fetches.
const RESUME_PAUSE: Duration = Duration::from_millis(50);

/// Time for the node to replace a checkpoint that cannot be read.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct ApplyThread<'a, E> {
    shared: &'a SharedTakeover,
    replica: Replica,
    applier: Applier<E>,
    read: Vec<Index>,
    /// The thread that makes a checkpoint durable.
    saving: Option<JoinHandle<io::Result<()>>>,
    /// Since when the needed checkpoint cannot be read.
    unreadable_since: Option<Time>,
}

impl<E: Engine> ApplyThread<'_, E> {
    pub(super) fn new(shared: &SharedTakeover, replica: Replica, engine: E) -> ApplyThread<'_, E> {
        let applier = Applier::new(engine, shared.options.streams);
        ApplyThread { shared, replica, applier, read: Vec::new(), saving: None, unreadable_since: None }
    }

    pub(super) fn run(mut self) -> Result<(), String> {
        let shared = self.shared;
        // Without a readable checkpoint, the log may still have all records.
        let checkpoint = if shared.options.checkpoints { self.replica.resume().ok().flatten() } else { None };
        let has_nothing_to_apply = || shared.final_watermark.get() == Some(&Stamp::ZERO);
        let gives_up = || shared.failure.get().is_some() || shared.is_overdue() || has_nothing_to_apply();
        // A cluster that began from a database has no empty tables. `follow` then waits for a checkpoint.
        if checkpoint.is_some() || !shared.options.checkpoints || self.replica.await_first_entry(gives_up) {
            self.applier.load(
                checkpoint.as_ref().map(|it| it.path()),
                self.replica.replay().epochs(),
                &shared.state,
            )?;
        }
        drop(checkpoint);
        let result = self.follow();
        if result.is_ok() && shared.failure.get().is_none() {
            self.applier.announce(&shared.state)?;
        }
        result.and(self.finish_checkpoint())
    }

    fn follow(&mut self) -> Result<(), String> {
        let shared = self.shared;
        while shared.failure.get().is_none() && !shared.is_overdue() {
            self.applier.announce(&shared.state)?;
            shared.changed.notify_all();
            let applied = lock(&shared.state.ledger).applied;
            if shared.final_watermark.get().is_some_and(|last| applied.unwrap_or_default() >= *last) {
                break;
            }
            self.checkpoint_if_due()?;
            self.replica.wait(IDLE_TIMEOUT);
            match self.replica.read(&mut self.read) {
                Ok(replay) => self.applier.apply(replay, &self.read, &shared.state)?,
                Err(ReadError::Compacted { shard, first }) => self.resume(shard, first)?,
                Err(error) => return Err(error.to_string()),
            }
            if lock(&shared.state.ledger).applied.map(|it| it.epoch) != applied.map(|it| it.epoch) {
                shared.leadership_waker.wake();
                shared.log_changed.notify_all();
            }
            if self.replica.has_ended() {
                self.reattach()?;
            }
        }
        Ok(())
    }

    fn reattach(&mut self) -> Result<(), String> {
        if matches!(self.shared.options.target, NodeTarget::Embedded(_)) {
            return Err(NODE_ENDED.to_owned());
        }
        if self.replica.reattach().is_err() {
            std::thread::sleep(REATTACH_PAUSE);
        }
        Ok(())
    }

    /// Continues from a checkpoint, because the shard's log begins with `first`. The node may have to fetch it first.
    fn resume(&mut self, shard: ShardId, first: Index) -> Result<(), String> {
        let shared = self.shared;
        let resumed = if shared.options.checkpoints { self.replica.resume() } else { Ok(None) };
        match resumed {
            Ok(Some(checkpoint)) => {
                self.unreadable_since = None;
                return self.applier.load(Some(checkpoint.path()), self.replica.replay().epochs(), &shared.state);
            }
            Ok(None) if shared.options.checkpoints && shared.options.keeps_records => {}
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
            }
        }
        std::thread::sleep(RESUME_PAUSE);
        Ok(())
    }

    fn checkpoint_if_due(&mut self) -> Result<(), String> {
        let shared = self.shared;
        if self.saving.as_ref().is_some_and(JoinHandle::is_finished) {
            self.finish_checkpoint()?;
            self.applier.pause_checkpoints(shared.now(), CHECKPOINT_PAUSE);
        }
        let may_save = shared.options.checkpoints && self.saving.is_none() && !self.replica.has_ended();
        if !may_save || !self.applier.is_checkpoint_due(shared.now(), &lock(&shared.state.ledger)) {
            return Ok(());
        }
        let writer = self.replica.checkpoint().map_err(|error| format!("cannot begin a checkpoint: {error}"))?;
        if self.applier.save(writer.path(), &shared.state)? {
            self.saving = Some(spawn("engine-save", move || writer.save().map(drop))?);
        }
        self.applier.pause_checkpoints(shared.now(), CHECKPOINT_PAUSE);
        Ok(())
    }

    fn finish_checkpoint(&mut self) -> Result<(), String> {
        match self.saving.take().map(JoinHandle::join) {
            None | Some(Ok(Ok(()))) => Ok(()),
            Some(Ok(Err(error))) => Err(format!("cannot finish a checkpoint: {error}")),
            Some(Err(panic)) => std::panic::resume_unwind(panic),
        }
    }
}
