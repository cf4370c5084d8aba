//! The applier's calls that replace the tables, or copy them: loads, saves and marks.

use std::io;
use std::path::Path;

use super::{Applier, TakeoverState, has_claim, replayable};
use crate::engine::ledger::ApplierTask;
use crate::engine::locks::lock;
use crate::engine::port::StreamPort;
use crate::engine::proof::Clearance;
use crate::engine::{Bookmark, Engine, PinnedView, TableDigest, TakeoverError, TakeoverErrorKind};
use crate::types::Time;
use crate::watermark::EpochState;
use crate::wire::engine::{DigestRound, ProofStage};

/// A checkpoint that is due now.
pub(crate) enum DueSave {
    /// The result of `prepare_save`. Another thread writes the view.
    Pinned(io::Result<PinnedView>),
    /// The caller runs `save`.
    Blocking,
    /// It fails, because the trial of the cluster's first checkpoint has failed.
    Refused,
}

/// The result of a load on trial.
pub(crate) enum TrialEnd {
    Passed,
    /// The tables are not those that were saved, as the text says. The engine must not be used again.
    Failed(String),
    /// The load has failed for this reason, and must be repeated.
    Again(String),
}

/// The tables of a checkpoint.
#[derive(Clone, Copy)]
pub(crate) struct StoredTables<'a> {
    pub(crate) directory: &'a Path,
    /// The digest that the tables had when they were saved.
    pub(crate) digest: Option<TableDigest>,
}

impl<E: Engine> Applier<E> {
    /// Replaces the tables by a checkpoint, or by empty tables. `epochs` is the state of the checkpoint's replica.
    /// Keeps durable tables that hold all records of the checkpoint. After an error, only another load may follow.
    pub(crate) fn load(
        &mut self,
        tables: Option<StoredTables<'_>>,
        epochs: &EpochState,
        state: &TakeoverState<impl StreamPort>,
    ) -> Result<(), TakeoverError> {
        assert_eq!(self.announced, None, "the tables of a leading engine are replaced");
        lock(&state.ledger).has_claim |= has_claim(epochs);
        if !self.keeps_tables(epochs) {
            self.ahead_until = None;
            lock(&state.ledger).audit.on_load();
            let loaded = self.engine.load(tables.map(|tables| tables.directory));
            loaded.map_err(|error| TakeoverError::of_function("load", &error))?;
            tables.and_then(|tables| tables.digest).map_or(Ok(()), |saved| self.check_loaded(saved, state))?;
            self.flushed = Bookmark::default();
        }
        self.epoch = replayable(epochs).epoch;
        self.has_loaded = true;
        let mut ledger = lock(&state.ledger);
        epochs.registry().closed_epochs().for_each(|last| ledger.note_epoch_end(last));
        ledger.give_up_before(self.epoch);
        Ok(())
    }

    /// Replaces the tables by a checkpoint that was just saved from them. Empties them first, so that a table which
    /// the checkpoint lacks does not simply stay, unless a confirmed read could see the empty tables.
    pub(crate) fn load_on_trial(
        &mut self,
        tables: StoredTables<'_>,
        epochs: &EpochState,
        state: &TakeoverState<impl StreamPort>,
    ) -> TrialEnd {
        let has_readers = lock(&state.ledger).reads.has_readers();
        let prepared = if has_readers { Ok(()) } else { self.load(None, epochs, state) };
        let loaded = prepared.and_then(|()| self.load(Some(tables), epochs, state));
        let why = loaded
            .map_or_else(|error| error.to_string(), |()| "the digest has another version after `load`".to_owned());
        let proof = &mut lock(&state.ledger).proof;
        match proof.stage {
            ProofStage::Proved => TrialEnd::Passed,
            ProofStage::Failed => TrialEnd::Failed(why),
            _ => {
                proof.stage = ProofStage::Retrying;
                TrialEnd::Again(why)
            }
        }
    }

    /// Fails if the tables that were just loaded are not the tables that were saved, or if their digest fails.
    fn check_loaded(
        &mut self,
        saved: TableDigest,
        state: &TakeoverState<impl StreamPort>,
    ) -> Result<(), TakeoverError> {
        let mut attempts = 0;
        let loaded = loop {
            match self.present_digest(state) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && (self.await_digest)(attempts) => {
                    attempts += 1
                }
                answer => break answer.map_err(|error| TakeoverError::of_function("digest_tables", &error))?,
            }
        };
        let Some(loaded) = loaded.filter(|it| it.version == saved.version) else { return Ok(()) };
        lock(&state.ledger).proof.on_loaded(loaded == saved);
        if loaded == saved {
            return Ok(());
        }
        Err(TakeoverErrorKind::Engine.error(format!(
            "the engine's tables have the digest {:016x} after `load`, but had {:016x} when they were saved: `save` or \
             `load` leaves something out, or `digest_tables` needs a mend and a new version",
            loaded.value, saved.value
        )))
    }

    /// Returns the digest of the tables as they are, if the engine supplies one.
    pub(crate) fn present_digest(&mut self, state: &TakeoverState<impl StreamPort>) -> io::Result<Option<TableDigest>> {
        if !self.takes_digests || lock(&state.ledger).audit.is_off {
            return Ok(None);
        }
        state.count_step();
        let answer = self.engine.digest_tables();
        state.count_step();
        if let Ok(None) = answer {
            lock(&state.ledger).audit.on_digest(DigestRound::default(), Ok(None));
        }
        answer
    }

    /// Lets the engine sync its tables if a mark is due, and returns its answer. The caller writes the mark before it
    /// reads on, and tells the schedule of the end.
    #[inline]
    pub(crate) fn sync_if_due(
        &mut self,
        now: Time,
        state: &TakeoverState<impl StreamPort>,
    ) -> Option<io::Result<bool>> {
        if !self.saves.marks.is_possible {
            return None;
        }
        let mut ledger = lock(&state.ledger);
        // A mark is of use only to tables whose bookmark reaches it.
        let is_flushed = Some(self.flushed.stamp) >= ledger.applied() && self.flushed.history == ledger.history;
        if !is_flushed || !self.saves.marks.is_due(now, &ledger) {
            return None;
        }
        ledger.task = ApplierTask::Saving;
        drop(ledger);
        Some(self.sync())
    }

    /// Returns whether the engine has synced its tables. Reads their bookmark back, because a restart relies on it.
    pub(crate) fn sync(&mut self) -> io::Result<bool> {
        if !self.engine.sync_tables()? {
            return Ok(false);
        }
        let stored = self.engine.last_bookmark()?.unwrap_or_default();
        if stored == self.flushed {
            return Ok(true);
        }
        let [stored, flushed] = [stored, self.flushed].map(|it| format!("{} of history {:014x}", it.stamp, it.history));
        Err(io::Error::other(format!(
            "`last_bookmark` then returns {stored}, but the last `flush` had to store {flushed}, even without records"
        )))
    }

    /// Returns the checkpoint that is due. The caller begins it before it reads on, and tells the schedule of its end.
    /// `prepare` asks the engine for a view. If the engine is halted afterwards, the checkpoint must pass
    /// [`Applier::load_on_trial`] before it counts.
    pub(crate) fn due_save(
        &mut self,
        now: Time,
        state: &TakeoverState<impl StreamPort>,
        mut prepare: impl FnMut(&mut E) -> io::Result<Option<PinnedView>>,
    ) -> Option<DueSave> {
        let mut ledger = lock(&state.ledger);
        let clearance = self.saves.clear(now, &mut ledger);
        let is_waiting = ledger.audit.before_save.is_some()
            || matches!(ledger.proof.stage, ProofStage::Awaiting | ProofStage::Offering);
        if is_waiting && clearance == Clearance::Wait && ledger.audit.take_first_question() {
            drop(ledger);
            if let Ok(None) = self.engine.digest_tables() {
                lock(&state.ledger).audit.on_digest(DigestRound::default(), Ok(None));
            }
            return None;
        }
        let due = match clearance {
            Clearance::Wait => return None,
            Clearance::Refuse => DueSave::Refused,
            _ if ledger.has_blocking_save => {
                ledger.task = ApplierTask::Saving;
                DueSave::Blocking
            }
            _ => {
                drop(ledger);
                let Some(view) = prepare(&mut self.engine).transpose() else {
                    lock(&state.ledger).has_blocking_save = true;
                    return self.due_save(now, state, prepare);
                };
                ledger = lock(&state.ledger);
                DueSave::Pinned(view)
            }
        };
        self.saves.begin(now, &mut ledger);
        if clearance == Clearance::Trial {
            ledger.proof.stage = ProofStage::Trying;
            ledger.leave_tables(&state.streams);
        }
        Some(due)
    }
}
