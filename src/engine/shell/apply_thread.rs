//! The thread that connects an [`Applier`] to the node's log and checkpoints. While it sleeps, a thread of the program
//! may [take its steps](super::callers).

use core::task::Waker;
use core::time::Duration;
use std::os::fd::OwnedFd;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, MutexGuard};

use super::SharedTakeover;
use super::callers::{CallerStep, SharedApplier};
use super::divergence::DivergenceHandler;
use super::leadership_thread::NODE_ENDED;
use super::loader::{FoundOrigin, Loader};
use super::options::ATTACH_PAUSE;
use super::rest::RestSchedule;
use super::retries::RetryLog;
use super::saver::Saver;
use crate::client::ring::handoff::{Listener, SharedWord};
use crate::client::ring::{ReadError, Replica};
use crate::client::tail::{TailError, UnrepairedEntry};
use crate::engine::applier::{Applier, replayable};
use crate::engine::ledger::ApplierTask;
use crate::engine::locks::lock;
use crate::engine::shortcut::Shortcut;
use crate::engine::{Engine, TakeoverError, TakeoverErrorKind};
use crate::logging::log_info;
use crate::types::{ClusterLevel, Epoch, Index, ShardId, Stamp, Time};

/// The longest sleep.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_millis(20);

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

/// The most times that a caller applies records in one step. The apply thread takes any further records.
const CALLER_ROUNDS_MAX: u32 = 4;

/// The state of the apply thread, which holds the lock except during some of its sleeps. `None` after its end.
pub(super) type ApplyCell<E> = Mutex<Option<ApplyThread<E>>>;

pub(super) struct ApplyThread<E> {
    /// Declared before the engine, whose view it may use.
    saver: Saver,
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
    /// Whether the thread sleeps, and lets callers take steps.
    is_lent: bool,
    /// The result of [`Replica::push_received`] that a caller has left to the thread.
    received: Option<Result<(), TailError>>,
}

/// The next action of the thread.
enum NextAction {
    Wait,
    Repeat,
    End,
}

fn running<'a, E>(cell: &'a mut MutexGuard<'_, Option<ApplyThread<E>>>) -> &'a mut ApplyThread<E> {
    cell.as_mut().expect("only the apply thread ends itself")
}

/// Runs the apply thread until the takeover ends.
pub(super) fn run<E: Engine>(
    shared: &SharedTakeover,
    cell: &ApplyCell<E>,
    may_lack_save: bool,
) -> Result<(), TakeoverError> {
    let result = serve(shared, cell, may_lack_save);
    if lock(&shared.state.ledger).proof.has_seen_difference {
        let mut guard = lock(cell);
        let thread = running(&mut guard);
        thread.saver.trial.store_failure(true, shared, &thread.replica);
    }
    result
}

fn serve<E: Engine>(shared: &SharedTakeover, cell: &ApplyCell<E>, may_lack_save: bool) -> Result<(), TakeoverError> {
    if !running(&mut lock(cell)).prepare(shared, may_lack_save)? {
        return Ok(());
    }
    let followed = catch_unwind(AssertUnwindSafe(|| follow(shared, cell)));
    let mut guard = lock(cell);
    let thread = running(&mut guard);
    thread.conclude(followed)?;
    thread.divergence.update_mark(shared, &thread.replica);
    if shared.failure.get().is_none() {
        thread.applier.announce(&shared.state)?;
    }
    thread.saver.finish(&mut thread.applier);
    Ok(())
}

fn follow<E: Engine>(shared: &SharedTakeover, cell: &ApplyCell<E>) -> Result<(), TakeoverError> {
    let mut guard = lock(cell);
    let mut rests = shared.options.lets_applier_rest().then(RestSchedule::default);
    while !shared.state.is_cut_off() && !shared.is_overdue() {
        match running(&mut guard).run_chores(shared)? {
            NextAction::Wait => {}
            NextAction::Repeat => continue,
            NextAction::End => break,
        }
        let mut timeout = IDLE_TIMEOUT;
        if running(&mut guard).may_lend(shared) {
            timeout = Duration::ZERO;
            if let Some(word) = running(&mut guard).lend() {
                drop(guard);
                shared.callers.displace(|| word.clone());
                word.sleep_as_own_thread(&shared.apply_waker, IDLE_TIMEOUT);
                guard = lock(cell);
            }
        } else {
            shared.callers.displace(|| running(&mut guard).replica.shared_word());
        }
        let thread = running(&mut guard);
        thread.is_lent = false;
        thread.replica.wait(timeout);
        if shared.state.is_cut_off() {
            break;
        }
        let resting = rests.as_mut().filter(|_| shared.state.board.leading().is_none()).map(|it| (it, shared.now()));
        thread.apply(shared)?;
        if thread.replica.has_ended() {
            thread.reattach(shared)?;
        } else if let Some((rests, began)) = resting {
            rests.rest(shared, began);
        }
    }
    Ok(())
}

impl<E: Engine> SharedApplier for ApplyCell<E> {
    fn step(&self, shared: &SharedTakeover, step: &mut CallerStep<'_>) -> Option<SharedWord> {
        let mut guard = self.try_lock().ok()?;
        let thread = guard.as_mut().filter(|thread| thread.is_lent)?;
        let word = thread.replica.shared_word();
        let mut has_listener = false;
        shared.guard(|| {
            let stepped = catch_unwind(AssertUnwindSafe(|| thread.step_for_caller(shared, step)));
            has_listener = thread.conclude(stepped)?;
            Ok(())
        });
        if !has_listener {
            thread.is_lent = false;
            drop(guard);
            word.wake_all();
        }
        has_listener.then_some(word)
    }
}

impl<E: Engine> ApplyThread<E> {
    pub(super) fn new(shared: &Arc<SharedTakeover>, replica: Replica, engine: E) -> ApplyThread<E> {
        let mut applier = Applier::new(engine, &shared.options.for_leadership());
        applier.await_digest = |attempts| {
            std::thread::sleep(IDLE_TIMEOUT);
            IDLE_TIMEOUT * attempts < DIGEST_TIMEOUT
        };
        ApplyThread {
            saver: Saver::new(Arc::clone(shared)),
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
            is_lent: false,
            received: None,
        }
    }

    /// Gets ready for the first record. Returns false if the takeover stops meanwhile.
    fn prepare(&mut self, shared: &SharedTakeover, may_lack_save: bool) -> Result<bool, TakeoverError> {
        lock(&shared.state.ledger).saves = shared.options.checkpoints;
        self.note_history(shared);
        self.saver.trial.restore(shared, &self.replica);
        if !self.find_bookmark(shared)? {
            return Ok(false);
        }
        self.begin(shared, may_lack_save)?;
        self.applier.trace = self.replica.trace();
        Ok(true)
    }

    /// Passes on the result of work with callbacks, and tells the node of a failure first. The program may exit as soon
    /// as it learns of that failure.
    fn conclude<T>(&self, result: std::thread::Result<Result<T, TakeoverError>>) -> Result<T, TakeoverError> {
        if !matches!(result, Ok(Ok(_))) {
            self.applier.trace.fail();
        }
        result.unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Gives the engine its first tables.
    fn begin(&mut self, shared: &SharedTakeover, may_lack_save: bool) -> Result<(), TakeoverError> {
        let options = &shared.options;
        let found = self.search_origin(shared)?;
        if let Some(error) = &self.loader.unreadable {
            self.retries.report(format_args!("begins without a checkpoint that it cannot read: {error}"));
        }
        // Only a cluster that was created empty has a first entry. Otherwise `follow` waits for a checkpoint.
        if found == FoundOrigin::Beginning && self.may_begin_empty(shared)? {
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
    fn find_bookmark(&mut self, shared: &SharedTakeover) -> Result<bool, TakeoverError> {
        let bookmark = self.applier.ask_bookmark()?;
        let checkpoints = self.replica.checkpoints().and_then(|store| store.open_all()).unwrap_or_default();
        let has_author = checkpoints.into_iter().flatten().any(|checkpoint| checkpoint.manifest().author.is_some());
        let has_mark = self.replica.checkpoints().and_then(|store| store.read_mark()).is_ok_and(|mark| mark.is_some());
        while self.history == 0 && (bookmark.is_some() || has_author || has_mark) {
            if lock(&shared.state.ledger).is_stopping {
                return Ok(false);
            }
            if !self.replica.is_attached() {
                self.reattach(shared)?;
            }
            self.replica.receive();
            self.note_history(shared);
            std::thread::sleep(HISTORY_PAUSE);
        }
        let Some(bookmark) = bookmark else { return Ok(true) };
        self.applier.continue_from(bookmark, self.history)?;
        log_info(format_args!("the engine's tables hold the records up to {}", bookmark.stamp));
        Ok(true)
    }

    /// Waits until the log shows whether it has all records. Returns false if the takeover ends first.
    fn may_begin_empty(&mut self, shared: &SharedTakeover) -> Result<bool, TakeoverError> {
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
                self.reattach(shared)?;
            }
        }
        Ok(false)
    }

    fn note_history(&mut self, shared: &SharedTakeover) {
        if self.history != self.replica.history() {
            self.history = self.replica.history();
            lock(&shared.state.ledger).history = self.history;
        }
    }

    fn search_origin(&mut self, shared: &SharedTakeover) -> Result<FoundOrigin, TakeoverError> {
        let state = &shared.state;
        state.begin(ApplierTask::Loading);
        if !self.saver.finish(&mut self.applier) {
            return Ok(FoundOrigin::None);
        }
        let found = self.loader.search(shared, &mut self.applier, &mut self.replica)?;
        if found == FoundOrigin::Checkpoint {
            self.unreadable_since = None;
            state.begin(ApplierTask::Applying);
        }
        Ok(found)
    }

    /// Does all work of the thread besides applying records.
    fn run_chores(&mut self, shared: &SharedTakeover) -> Result<NextAction, TakeoverError> {
        shared.state.count_step();
        if self.applier.announce(&shared.state)? {
            shared.signals.publish(lock(&shared.state.ledger), &mut self.due);
        }
        if shared.final_watermark.get().is_some_and(|last| shared.state.board.applied() >= *last) {
            return Ok(NextAction::End);
        }
        let is_on_trial = self.saver.step(shared, &mut self.applier, &self.replica);
        if is_on_trial && shared.final_watermark.get().is_some() {
            return Ok(NextAction::End);
        }
        if is_on_trial
            || self.is_divergence_due
                && self.divergence.step(shared, self.saver.is_running(), &mut self.applier, &mut self.replica)?
        {
            std::thread::sleep(IDLE_TIMEOUT);
            return Ok(NextAction::Repeat);
        }
        if self.reread_at.is_some_and(|due| shared.now() >= due) {
            self.reread(shared);
        }
        Ok(NextAction::Wait)
    }

    /// Whether callers may take steps during the next sleep. All streams must then be in the first ring, and the node
    /// must know how to wake a caller.
    fn may_lend(&self, shared: &SharedTakeover) -> bool {
        let options = &shared.options;
        shared.callers.are_willing()
            && shared.state.board.leading().is_some()
            && options.lanes.min(options.stream_shards()) == 1
            && (options.is_embedded() || lock(&shared.state.ledger).level == ClusterLevel::Own)
    }

    /// Prepares a sleep during which callers take steps, unless there is something to apply.
    fn lend(&mut self) -> Option<SharedWord> {
        self.is_lent = self.replica.listen(Listener::OwnThread);
        self.is_lent.then(|| self.replica.shared_word())
    }

    /// Applies the records of the leading engine's epoch on a caller's thread. Returns false if it leaves work to the
    /// apply thread: an error of the log, and the end of the epoch, because `stop_leading` may join the caller.
    fn step_for_caller(&mut self, shared: &SharedTakeover, step: &mut CallerStep<'_>) -> Result<bool, TakeoverError> {
        let mut listener = step.listener();
        for _ in 0..CALLER_ROUNDS_MAX {
            if shared.state.is_cut_off() {
                return Ok(false);
            }
            let Some(epoch) = shared.state.board.leading().filter(|_| !self.replica.has_ended()) else { break };
            if self.replica.listen(listener) {
                return Ok(true);
            }
            let received = self.replica.push_received();
            if received.is_err() || replayable(self.replica.replay().epochs()).epoch != epoch {
                self.received = Some(received);
                return Ok(false);
            }
            self.apply_received(shared)?;
            self.publish(shared, step.event);
            listener = step.listener();
        }
        Ok(shared.state.board.leading().is_some() && self.replica.listen(listener))
    }

    /// Applies the safe records that have arrived, and wakes the threads that wait for them, for a new epoch or for a
    /// read.
    fn apply(&mut self, shared: &SharedTakeover) -> Result<(), TakeoverError> {
        if let Some(bundler) = shared.state.streams.bundled() {
            bundler.expect_step();
        }
        self.note_history(shared);
        match self.received.take().unwrap_or_else(|| self.replica.push_received()) {
            Ok(()) => self.apply_received(shared)?,
            Err(TailError::Damaged(entry)) => self.await_repair(shared, entry),
            Err(TailError::Read(ReadError::Compacted { shard, first })) => self.resume(shared, shard, first)?,
            Err(TailError::Read(error)) => {
                if let Some((shard, first)) = self.replica.index_after_loss().filter(|_| shared.options.checkpoints) {
                    self.resume(shared, shard, first)?;
                } else if !self.loader.choice.on_unreadable() || self.search_origin(shared)? != FoundOrigin::Checkpoint
                {
                    return Err(TakeoverErrorKind::MissingRecords.error(error.to_string()));
                }
            }
        }
        self.publish(shared, None);
        Ok(())
    }

    #[inline]
    fn apply_received(&mut self, shared: &SharedTakeover) -> Result<(), TakeoverError> {
        self.shortcut.feed(shared.now(), &shared.state, &mut self.replica);
        let (replay, read, received) = self.replica.read_on();
        self.applier.apply(replay, read, received.chain(self.shortcut.bundles()), &shared.state)?;
        if self.loader.choice.on_read(read) {
            lock(&shared.state.ledger).wants_checkpoint = true;
        }
        Ok(())
    }

    /// Wakes all that wait for the applied records, except the event loop with this eventfd.
    fn publish(&mut self, shared: &SharedTakeover, except: Option<&Arc<OwnedFd>>) {
        shared.state.latencies.on_applied(&shared.state.board, || shared.now());
        let ledger = lock(&shared.state.ledger);
        self.is_divergence_due = DivergenceHandler::has_work(&ledger);
        let epoch = ledger.applied().map(|applied| applied.epoch);
        shared.signals.publish_except(except, ledger, &mut self.due);
        if core::mem::replace(&mut self.epoch, epoch) != epoch {
            shared.leadership_waker.wake();
        }
    }

    /// Suspends the reads of a shard with a damaged entry. The wait has no limit, because a peer may send a copy at any
    /// time. If a checkpoint comes to cover the entry, the node answers a later read with `Compacted`.
    #[cold]
    fn await_repair(&mut self, shared: &SharedTakeover, entry: UnrepairedEntry) {
        self.report_damage(entry);
        self.replica.suspend(entry.shard);
        self.reread_at.get_or_insert(shared.now().plus(REREAD_PAUSE));
        lock(&shared.state.ledger).awaits_repair = true;
    }

    /// Requests the damaged entries again. Ends the wait if the node has reported no damage since the last call.
    #[cold]
    fn reread(&mut self, shared: &SharedTakeover) {
        let awaits_repair = self.replica.retry_suspended();
        self.reread_at = awaits_repair.then(|| shared.now().plus(REREAD_PAUSE));
        lock(&shared.state.ledger).awaits_repair = awaits_repair;
    }

    fn report_damage(&mut self, entry: UnrepairedEntry) {
        let cause = format!("{entry}; see `plimsoll status`");
        self.retries.report_cause("waits until its node has repaired its log:", &cause);
    }

    fn reattach(&mut self, shared: &SharedTakeover) -> Result<(), TakeoverError> {
        if shared.options.is_embedded() {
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
    fn resume(&mut self, shared: &SharedTakeover, shard: ShardId, first: Index) -> Result<(), TakeoverError> {
        // A shard beside the streams may drop its oldest records, of which the engine needs none.
        if shard.0 >= shared.options.stream_shards() {
            self.replica.pass_dropped(shard, first);
            return Ok(());
        }
        self.loader.choice.on_dropped(shard, self.replica.next_entry(shard).0.previous());
        if self.search_origin(shared)? == FoundOrigin::Checkpoint || shared.is_overdue() {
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
