//! The thread that connects an [`Applier`] to the node's log and checkpoints.

use core::task::Waker;
use core::time::Duration;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use super::SharedTakeover;
use super::divergence::DivergenceHandler;
use super::leadership_thread::NODE_ENDED;
use super::loader::{FoundOrigin, Loader};
use super::options::{ATTACH_PAUSE, NodeTarget};
use super::retries::RetryLog;
use super::saver::Saver;
use crate::client::ring::{ReadError, Replica};
use crate::client::tail::{TailError, UnrepairedEntry};
use crate::engine::applier::Applier;
use crate::engine::ledger::ApplierTask;
use crate::engine::locks::lock;
use crate::engine::shortcut::Shortcut;
use crate::engine::{Engine, TakeoverError, TakeoverErrorKind};
use crate::logging::log_info;
use crate::types::{Epoch, Index, ShardId, Stamp, Time};

/// The longest sleep.
const IDLE_TIMEOUT: Duration = Duration::from_millis(20);

/// The pause between two looks for a checkpoint that the node fetches.
const RESUME_PAUSE: Duration = Duration::from_millis(50);

/// The pause between two reads of a damaged entry.
const REREAD_PAUSE: Duration = Duration::from_millis(100);

/// The pause between two looks for the node's answer about its history.
const HISTORY_PAUSE: Duration = Duration::from_millis(2);

/// Time for the node to replace a checkpoint that cannot be read.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);

/// The time for which an engine may postpone the digest of loaded tables.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct ApplyThread<'a, E> {
    shared: &'a SharedTakeover,
    /// Declared before the engine, whose view it may use.
    saver: Saver<'a>,
    loader: Loader,
    divergence: DivergenceHandler,
    /// Whether `divergence` had work after the last records.
    is_divergence_due: bool,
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
    /// The time at which damaged entries are read again. `None` while the node reports no damage.
    reread_at: Option<Time>,
    retries: RetryLog,
}

impl<E: Engine> ApplyThread<'_, E> {
    pub(super) fn new(shared: &SharedTakeover, replica: Replica, engine: E) -> ApplyThread<'_, E> {
        let mut applier = Applier::new(engine, &shared.options.for_leadership());
        applier.await_digest = |attempts| {
            std::thread::sleep(IDLE_TIMEOUT);
            IDLE_TIMEOUT * attempts < DIGEST_TIMEOUT
        };
        ApplyThread {
            shared,
            saver: Saver::new(shared),
            loader: Loader::default(),
            divergence: DivergenceHandler::default(),
            is_divergence_due: false,
            replica,
            applier,
            shortcut: Shortcut::new(IDLE_TIMEOUT),
            due: Vec::new(),
            epoch: None,
            history: 0,
            unreadable_since: None,
            reread_at: None,
            retries: RetryLog::default(),
        }
    }

    pub(super) fn run(&mut self, may_lack_save: bool) -> Result<(), TakeoverError> {
        let result = self.serve(may_lack_save);
        if lock(&self.shared.state.ledger).proof.has_seen_difference {
            self.saver.trial.store_failure(true, self.shared, &self.replica);
        }
        result
    }

    fn serve(&mut self, may_lack_save: bool) -> Result<(), TakeoverError> {
        let shared = self.shared;
        lock(&shared.state.ledger).saves = shared.options.checkpoints;
        self.note_history();
        self.saver.trial.restore(shared, &self.replica);
        if !self.find_bookmark()? {
            return Ok(());
        }
        self.begin(may_lack_save)?;
        self.applier.trace = self.replica.trace();
        let followed = catch_unwind(AssertUnwindSafe(|| self.follow()));
        // The program may exit as soon as it learns of the failure.
        if !matches!(followed, Ok(Ok(()))) {
            self.applier.trace.fail();
        }
        followed.unwrap_or_else(|panic| resume_unwind(panic))?;
        self.divergence.update_mark(shared, &self.replica);
        if shared.failure.get().is_none() {
            self.applier.announce(&shared.state)?;
        }
        self.saver.finish(&mut self.applier);
        Ok(())
    }

    /// Gives the engine its first tables.
    fn begin(&mut self, may_lack_save: bool) -> Result<(), TakeoverError> {
        let shared = self.shared;
        let options = &shared.options;
        let found = self.search_origin()?;
        if let Some(error) = &self.loader.unreadable {
            self.retries.report(format_args!("begins without a checkpoint that it cannot read: {error}"));
        }
        // Only a cluster that was created empty has a first entry. Otherwise `follow` waits for a checkpoint.
        if found == FoundOrigin::Beginning && self.may_begin_empty()? {
            if options.checkpoints && !self.applier.is_ahead() {
                self.loader.announce_empty_tables();
            }
            self.applier.load(None, self.replica.replay().epochs(), &shared.state)?;
            if may_lack_save && options.checkpoints && options.keeps_records && !self.applier.is_ahead() {
                self.saver.try_out(&mut self.applier.engine, &self.replica);
            }
            shared.state.begin(ApplierTask::Applying);
        }
        Ok(())
    }

    /// Lets the applier continue after the engine's bookmark, if it has one. Waits until the node has told its history,
    /// if the bookmark or a checkpoint must be held against that. Returns false if the takeover stops meanwhile.
    fn find_bookmark(&mut self) -> Result<bool, TakeoverError> {
        let bookmark = self.applier.ask_bookmark()?;
        let checkpoints = self.replica.checkpoints().and_then(|store| store.open_all()).unwrap_or_default();
        let has_author = checkpoints.into_iter().flatten().any(|checkpoint| checkpoint.manifest().author.is_some());
        let has_mark = self.replica.checkpoints().and_then(|store| store.read_mark()).is_ok_and(|mark| mark.is_some());
        while self.history == 0 && (bookmark.is_some() || has_author || has_mark) {
            if lock(&self.shared.state.ledger).is_stopping {
                return Ok(false);
            }
            if !self.replica.is_attached() {
                self.reattach()?;
            }
            self.replica.receive();
            self.note_history();
            std::thread::sleep(HISTORY_PAUSE);
        }
        let Some(bookmark) = bookmark else { return Ok(true) };
        self.applier.continue_from(bookmark, self.history)?;
        log_info(format_args!("the engine's tables hold the records up to {}", bookmark.stamp));
        Ok(true)
    }

    /// Waits until the log shows whether it has all records. Returns false if the takeover ends first.
    fn may_begin_empty(&mut self) -> Result<bool, TakeoverError> {
        let shared = self.shared;
        while shared.failure.get().is_none()
            && !shared.is_overdue()
            && shared.final_watermark.get() != Some(&Stamp::ZERO)
        {
            match self.replica.has_first_entry(IDLE_TIMEOUT) {
                Ok(Some(has_all)) => return Ok(has_all),
                Ok(None) => {}
                Err(entry) => {
                    self.report_damage(entry);
                    std::thread::sleep(REREAD_PAUSE);
                }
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

    fn search_origin(&mut self) -> Result<FoundOrigin, TakeoverError> {
        let state = &self.shared.state;
        state.begin(ApplierTask::Loading);
        if !self.saver.finish(&mut self.applier) {
            return Ok(FoundOrigin::None);
        }
        let found = self.loader.search(self.shared, &mut self.applier, &mut self.replica)?;
        if found == FoundOrigin::Checkpoint {
            self.unreadable_since = None;
            state.begin(ApplierTask::Applying);
        }
        Ok(found)
    }

    fn follow(&mut self) -> Result<(), TakeoverError> {
        let shared = self.shared;
        while shared.failure.get().is_none() && !shared.is_overdue() {
            shared.state.count_step();
            if self.applier.announce(&shared.state)? {
                shared.signals.publish(lock(&shared.state.ledger), &mut self.due);
            }
            if shared.final_watermark.get().is_some_and(|last| shared.state.board.applied() >= *last) {
                break;
            }
            if self.saver.step(&mut self.applier, &self.replica) {
                if shared.final_watermark.get().is_some() {
                    break;
                }
                std::thread::sleep(IDLE_TIMEOUT);
                continue;
            }
            if self.is_divergence_due
                && self.divergence.step(shared, self.saver.is_running(), &mut self.applier, &mut self.replica)?
            {
                std::thread::sleep(IDLE_TIMEOUT);
                continue;
            }
            if self.reread_at.is_some_and(|due| shared.now() >= due) {
                self.reread();
            }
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
    fn apply(&mut self) -> Result<(), TakeoverError> {
        let shared = self.shared;
        if let Some(bundler) = shared.state.streams.bundled() {
            bundler.expect_step();
        }
        self.note_history();
        match self.replica.push_received() {
            Ok(()) => {
                self.shortcut.feed(shared.now(), &shared.state, &mut self.replica);
                let (replay, read, received) = self.replica.read_on();
                self.applier.apply(replay, read, received.chain(self.shortcut.bundles()), &shared.state)?;
                if self.loader.choice.on_read(read) {
                    lock(&shared.state.ledger).wants_checkpoint = true;
                }
            }
            Err(TailError::Damaged(entry)) => self.await_repair(entry),
            Err(TailError::Read(ReadError::Compacted { shard, first })) => self.resume(shard, first)?,
            Err(TailError::Read(error)) => {
                if let Some((shard, first)) = self.replica.index_after_loss().filter(|_| shared.options.checkpoints) {
                    self.resume(shard, first)?;
                } else if !self.loader.choice.on_unreadable() || self.search_origin()? != FoundOrigin::Checkpoint {
                    return Err(TakeoverErrorKind::MissingRecords.error(error.to_string()));
                }
            }
        }
        shared.state.latencies.on_applied(&shared.state.board, || shared.now());
        let ledger = lock(&shared.state.ledger);
        self.is_divergence_due = DivergenceHandler::has_work(&ledger);
        let epoch = ledger.applied().map(|applied| applied.epoch);
        shared.signals.publish(ledger, &mut self.due);
        if core::mem::replace(&mut self.epoch, epoch) != epoch {
            shared.leadership_waker.wake();
        }
        Ok(())
    }

    /// Suspends the reads of a shard with a damaged entry. The wait has no limit, because a peer may send a copy at any
    /// time. If a checkpoint comes to cover the entry, the node answers a later read with `Compacted`.
    #[cold]
    fn await_repair(&mut self, entry: UnrepairedEntry) {
        self.report_damage(entry);
        self.replica.suspend(entry.shard);
        self.reread_at.get_or_insert(self.shared.now().plus(REREAD_PAUSE));
        lock(&self.shared.state.ledger).awaits_repair = true;
    }

    /// Requests the damaged entries again. Ends the wait if the node has reported no damage since the last call.
    #[cold]
    fn reread(&mut self) {
        let awaits_repair = self.replica.retry_suspended();
        self.reread_at = awaits_repair.then(|| self.shared.now().plus(REREAD_PAUSE));
        lock(&self.shared.state.ledger).awaits_repair = awaits_repair;
    }

    fn report_damage(&mut self, entry: UnrepairedEntry) {
        let cause = format!("{entry}; see `plimsoll status`");
        self.retries.report_cause("waits until its node has repaired its log:", &cause);
    }

    fn reattach(&mut self) -> Result<(), TakeoverError> {
        if matches!(self.shared.options.target, NodeTarget::Embedded(_)) {
            return Err(TakeoverErrorKind::NodeAway.error(NODE_ENDED));
        }
        if let Err(error) = self.replica.reattach() {
            self.retries.report_attach(&error)?;
            std::thread::sleep(ATTACH_PAUSE);
        }
        self.applier.trace = self.replica.trace();
        Ok(())
    }

    /// Continues from a checkpoint, because the shard's log begins with `first`. The node may have to fetch it first.
    fn resume(&mut self, shard: ShardId, first: Index) -> Result<(), TakeoverError> {
        let shared = self.shared;
        // A shard beside the streams may drop its oldest records, of which the engine needs none.
        if shard.0 >= shared.options.stream_shards() {
            self.replica.pass_dropped(shard, first);
            return Ok(());
        }
        self.loader.choice.on_dropped(shard, self.replica.next_entry(shard).0.previous());
        if self.search_origin()? == FoundOrigin::Checkpoint || shared.is_overdue() {
            return Ok(());
        }
        match &self.loader.unreadable {
            None if shared.options.checkpoints && shared.options.keeps_records => {
                self.retries.report(format_args!(
                    "waits until its node has fetched a checkpoint, because shard {shard} has dropped records that the \
                     engine lacks"
                ));
            }
            None if self.applier.is_ahead() => {
                return Err(TakeoverErrorKind::MissingRecords.error(format!(
                    "the engine cannot continue after its bookmark, because the log of shard {shard} begins with entry \
                     {first}, and no checkpoint has the state of the streams before it; durable tables need checkpoints \
                     with `log.reclaim = \"saved\"`"
                )));
            }
            None => {
                return Err(TakeoverErrorKind::MissingRecords.error(format!(
                    "the log of shard {shard} has dropped records that the engine lacks, and begins with entry \
                     {first}; use checkpoints with `log.reclaim = \"saved\"`, or a larger log"
                )));
            }
            Some(error) => {
                let since = *self.unreadable_since.get_or_insert(shared.now());
                if shared.now().since(since) >= REPAIR_TIMEOUT {
                    return Err(
                        TakeoverErrorKind::MissingRecords.error(format!("cannot continue from a checkpoint: {error}"))
                    );
                }
                self.retries.report(format_args!("waits until its node has replaced a checkpoint: {error}"));
            }
        }
        std::thread::sleep(RESUME_PAUSE);
        Ok(())
    }
}
