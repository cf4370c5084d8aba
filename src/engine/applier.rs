//! Calls the engine: decides the order of the callbacks. Holds no lock during a callback.

mod checkpoints;

use std::sync::{Arc, Mutex};

use crossbeam_utils::CachePadded;

pub(crate) use self::checkpoints::{DueSave, StoredTables, TrialEnd};
use super::batch::{ApplyHalt, ApplyProgress, BatchCollector, BatchMemory, SafeRecords};
use super::brake::SubmitAllowance;
use super::fates::FateBoard;
use super::latency::SafeLatencies;
use super::ledger::{ApplierTask, Ledger, StopCall};
use super::locks::lock;
use super::options::LeadershipOptions;
use super::port::StreamPort;
use super::saves::SaveSchedule;
use super::submits::SubmitPath;
use super::{Bookmark, Engine, StopCause, SubmitRefusal, TakeoverError, TakeoverErrorKind};
use crate::log::bundle::Bundle;
use crate::ring::trace::ApplyTrace;
use crate::types::{Epoch, Index, ShardId, Stamp};
use crate::watermark::EpochState;
use crate::watermark::replay::ReplayQueue;
use crate::wire::engine::DigestRound;

/// The state that an applier shares with the rest of its takeover.
pub(crate) struct TakeoverState<P: StreamPort> {
    pub(crate) ledger: Mutex<Ledger>,
    pub(crate) streams: SubmitPath<P>,
    /// The ledger's board, which needs no lock.
    pub(crate) board: Arc<FateBoard>,
    pub(super) progress: CachePadded<ApplyProgress>,
    pub(super) allowance: CachePadded<SubmitAllowance>,
    pub(crate) latencies: SafeLatencies,
}

impl<P: StreamPort> TakeoverState<P> {
    pub(crate) fn new(streams: SubmitPath<P>) -> TakeoverState<P> {
        let ledger = Ledger::default();
        let board = Arc::clone(&ledger.board);
        TakeoverState {
            ledger: Mutex::new(ledger),
            streams,
            board,
            progress: CachePadded::default(),
            allowance: CachePadded::default(),
            latencies: SafeLatencies::default(),
        }
    }

    /// Refuses a submit that must wait for a spare engine. A submit outside of its tenure gets its refusal elsewhere.
    #[inline]
    pub(crate) fn admit(&self, epoch: Epoch) -> Result<(), SubmitRefusal> {
        if self.allowance.take() || self.board.leading() != Some(epoch) { Ok(()) } else { Err(SubmitRefusal::Busy) }
    }

    /// Shows that the applier makes progress.
    #[inline]
    pub(crate) fn count_step(&self) {
        self.progress.count_step();
    }

    /// Lets the applier end after the callback that runs. It flushes the applied records, and must not be used again.
    pub(crate) fn cut_off(&self) {
        self.progress.cut_off();
    }

    /// Whether the applier must not be used again. It may have skipped records.
    #[cfg(feature = "client")]
    #[inline]
    pub(crate) fn is_cut_off(&self) -> bool {
        self.progress.is_cut_off()
    }

    /// Notes the applier's next work.
    pub(crate) fn begin(&self, task: ApplierTask) {
        self.count_step();
        lock(&self.ledger).task = task;
    }
}

/// The caller of an engine's functions.
pub(crate) struct Applier<E> {
    pub(crate) engine: E,
    streams: u32,
    has_bundles: bool,
    /// Whether the options allow calls of `digest_tables`.
    takes_digests: bool,
    /// Pauses after a digest of loaded tables was postponed this many times before. Returns false to give up.
    pub(crate) await_digest: fn(u32) -> bool,
    /// The first epoch whose end was not passed to the engine.
    epoch: Epoch,
    /// Whether nothing was applied since the last load.
    has_loaded: bool,
    /// The epoch of the last call of `start_leading`, until `stop_leading` is called.
    announced: Option<Epoch>,
    /// The safe records of all streams, while they are sorted and applied.
    merged: Vec<(Stamp, ShardId, Box<[u8]>)>,
    batch: BatchMemory,
    pub(super) trace: ApplyTrace,
    pub(crate) saves: SaveSchedule,
    /// Whether the engine keeps bookmarks.
    is_durable: bool,
    /// The bookmark of the last `flush`, or the default after a load.
    flushed: Bookmark,
    /// The tables hold all records up to this stamp, and the replica has not reached it yet.
    ahead_until: Option<Stamp>,
}

/// The stamp up to which a replica delivers the safe records.
pub(super) fn replayable(epochs: &EpochState) -> Stamp {
    epochs.replayable_watermark().min(Stamp::epoch_end(epochs.registry().open_epoch()))
}

fn has_claim(epochs: &EpochState) -> bool {
    epochs.position(ShardId(0)).last().timestamp.0 > 0
}

/// Returns the error for tables that hold records after the `end` of the log, or of their epoch.
#[cold]
fn beyond_the_log(bookmark: Stamp, end: Stamp) -> TakeoverError {
    TakeoverErrorKind::ForeignTables.error(format!(
        "the engine's tables hold records up to {bookmark}, but the cluster has only reached {end}: it has accepted a \
         loss, or was restored or imported again. Move the tables away, so that the engine loads the cluster's tables"
    ))
}

impl<E: Engine> Applier<E> {
    pub(crate) fn new(engine: E, options: &LeadershipOptions) -> Applier<E> {
        Applier {
            engine,
            streams: options.bundled_streams.unwrap_or(options.streams),
            has_bundles: options.bundled_streams.is_some(),
            takes_digests: options.digest_every.is_some(),
            await_digest: |_| false,
            epoch: Epoch(0),
            has_loaded: false,
            announced: None,
            merged: Vec::new(),
            batch: BatchMemory::new(options.batch_records),
            trace: ApplyTrace::default(),
            saves: SaveSchedule::new(options),
            is_durable: false,
            flushed: Bookmark::default(),
            ahead_until: None,
        }
    }

    /// Asks the engine how far its tables are. Returns a bookmark if it has one.
    pub(crate) fn ask_bookmark(&mut self) -> Result<Option<Bookmark>, TakeoverError> {
        let bookmark =
            self.engine.last_bookmark().map_err(|error| TakeoverError::of_function("last_bookmark", &error))?;
        self.is_durable = bookmark.is_some();
        self.saves.marks.is_possible = self.is_durable;
        Ok(bookmark.filter(|bookmark| bookmark.history != 0))
    }

    /// Continues with the engine's own tables, if they have the cluster's `history`. Call it before the first load.
    pub(crate) fn continue_from(&mut self, bookmark: Bookmark, history: u64) -> Result<(), TakeoverError> {
        if bookmark.history != history {
            return Err(TakeoverErrorKind::ForeignTables.error(format!(
                "the engine's tables have history {:014x}, but the cluster has history {history:014x}: it was founded \
                 anew or restored. Start the nodes on their former data, or move the tables away, so that the engine \
                 loads the cluster's tables",
                bookmark.history
            )));
        }
        self.ahead_until = Some(bookmark.stamp);
        self.flushed = bookmark;
        Ok(())
    }

    /// Whether the engine keeps bookmarks.
    #[cfg(feature = "client")]
    pub(super) fn is_durable(&self) -> bool {
        self.is_durable
    }

    /// Whether the engine has a bookmark that the replica has not reached yet.
    #[cfg(feature = "client")]
    pub(crate) fn is_ahead(&self) -> bool {
        self.ahead_until.is_some()
    }

    /// Whether the engine's durable tables hold all records of an origin with this state.
    pub(crate) fn keeps_tables(&self, epochs: &EpochState) -> bool {
        self.ahead_until.is_some_and(|stamp| stamp >= replayable(epochs))
    }

    /// Lets the next load replace durable tables, too.
    pub(super) fn give_up_bookmark(&mut self) {
        self.ahead_until = None;
    }

    /// Ends all use of the present tables, so that [`Applier::load`] may replace them.
    pub(crate) fn leave_tables(&mut self, state: &TakeoverState<impl StreamPort>) -> Result<(), TakeoverError> {
        lock(&state.ledger).leave_tables(&state.streams);
        self.stop_leading(state)
    }

    /// Applies the safe records of `replay`, and the bundles that it has passed. `read` has the last entry of each
    /// shard that was pushed into it.
    pub(crate) fn apply<'a>(
        &mut self,
        replay: &mut ReplayQueue,
        read: &[Index],
        bundles: impl Iterator<Item = Bundle<'a>>,
        state: &TakeoverState<impl StreamPort>,
    ) -> Result<(), TakeoverError> {
        match self.apply_safe(replay, read, bundles, state) {
            Ok(()) => Ok(()),
            Err(ApplyHalt::Failed(error)) => Err(error),
            Err(ApplyHalt::CutOff(last)) => {
                let bookmark = Bookmark::new(lock(&state.ledger).history, last);
                self.flush(bookmark)?;
                let mut ledger = lock(&state.ledger);
                ledger.note_watermark(last);
                ledger.set_applied(Some(last));
                Ok(())
            }
        }
    }

    #[inline]
    fn apply_safe<'a>(
        &mut self,
        replay: &mut ReplayQueue,
        read: &[Index],
        bundles: impl Iterator<Item = Bundle<'a>>,
        state: &TakeoverState<impl StreamPort>,
    ) -> Result<(), ApplyHalt> {
        let epochs = replay.epochs();
        let registered = self.count_streams(epochs)?;
        self.check_epoch_of_bookmark(epochs)?;
        let through = replayable(epochs);
        if let Some(streams) = state.streams.sharded() {
            streams.on_watermark(through);
        }
        // The queue may forget these ends when it is drained.
        let mut ends: Vec<Stamp> = Vec::new();
        if self.epoch < through.epoch || self.has_loaded {
            ends.extend(epochs.registry().closed_epochs().filter(|last| last.epoch < through.epoch));
        }
        let mut merged = core::mem::take(&mut self.merged);
        replay.take(usize::MAX, |stream, stamp, bytes| merged.push((stamp, stream, bytes)));
        merged.sort_unstable_by_key(|&(stamp, stream, _)| (stamp, stream));
        // A merged checkpoint can hold safe records of epochs before its watermark.
        let first_epoch = merged.first().map_or(self.epoch, |(stamp, ..)| stamp.epoch.min(self.epoch));
        ends.retain(|last| last.epoch >= first_epoch);
        self.has_loaded = false;
        let mut safe = SafeRecords { merged: &merged, bundles: bundles.peekable(), known: Stamp::ZERO };
        if let Some(ahead) = self.ahead_until {
            safe.known = ahead;
            ends.retain(|last| last.epoch >= ahead.epoch);
            self.ahead_until.take_if(|_| through >= ahead);
        }
        for last in ends {
            self.apply_all(&mut safe, last, state)?;
            self.end_epoch(last, state)?;
        }
        self.apply_all(&mut safe, through, state)?;
        assert!(safe.is_empty(), "records after the watermark {through} count as safe");
        merged.clear();
        self.merged = merged;
        self.epoch = self.epoch.max(through.epoch);
        let mut ledger = lock(&state.ledger);
        let hindmost = if ledger.applied() == Some(through) { replay.epochs().stream_at(through) } else { None };
        ledger.hindmost = hindmost.filter(|stream| stream.0 > 0);
        ledger.note_watermark(through);
        ledger.set_applied(self.ahead_until.is_none().then_some(through));
        ledger.task = ApplierTask::Applying;
        ledger.registered = registered;
        ledger.has_claim |= has_claim(replay.epochs());
        read.clone_into(&mut ledger.read);
        ledger.first_position = replay.epochs().position(ShardId(0)).last();
        ledger.advance_reads();
        Ok(self.check_bookmark(&mut ledger, replay.epochs())?)
    }

    /// Fails if the epoch of the engine's bookmark has ended before that bookmark, as it may after an accepted loss.
    fn check_epoch_of_bookmark(&self, epochs: &EpochState) -> Result<(), TakeoverError> {
        let Some(ahead) = self.ahead_until else { return Ok(()) };
        match epochs.registry().last_live(ahead.epoch) {
            Some(last) if last < ahead.timestamp => Err(beyond_the_log(ahead, Stamp::new(ahead.epoch, last))),
            _ => Ok(()),
        }
    }

    /// Fails if the cluster has never reached the engine's bookmark. Two clusters have one history if a release
    /// before 0.1.3 has restored them from the same backup.
    fn check_bookmark(&self, ledger: &mut Ledger, epochs: &EpochState) -> Result<(), TakeoverError> {
        let Some(ahead) = self.ahead_until else { return Ok(()) };
        let Some(index) = ledger.reads.last_index() else {
            ledger.reads.request();
            return Ok(());
        };
        let end = ledger.first_position.max(Stamp::epoch_start(epochs.registry().open_epoch()));
        if ledger.read.first().is_some_and(|read| *read >= index) && end < ahead {
            return Err(beyond_the_log(ahead, end));
        }
        Ok(())
    }

    /// Applies and flushes the records up to `through`.
    fn apply_all<'a, 'b: 'a>(
        &mut self,
        safe: &mut SafeRecords<'a, impl Iterator<Item = Bundle<'b>>>,
        through: Stamp,
        state: &TakeoverState<impl StreamPort>,
    ) -> Result<(), ApplyHalt> {
        let ledger = lock(&state.ledger);
        let (own_epoch, bookmark) = (ledger.last_tenure(), Bookmark::new(ledger.history, through));
        // A round of an earlier epoch is given up, because its digest would delay a failover.
        let is_reached = |stamp: Stamp| {
            stamp.epoch == through.epoch && ledger.applied().is_some_and(|applied| (applied..=through).contains(&stamp))
        };
        let round = ledger.audit.due.is_some_and(is_reached).then_some(ledger.audit.round);
        drop(ledger);
        if let Some(round) = round {
            self.take_digest(round, safe, own_epoch, state)?;
        }
        let mut batch = BatchCollector::new(&mut self.engine, &state.progress, &self.trace, &mut self.batch);
        safe.pass(through, own_epoch, &mut batch)?;
        let has_applied = batch.finish(&mut self.batch)?;
        // A bookmark must keep up with the checkpoints of other engines, also over epochs without records. After a
        // load it replaces any bookmark in the loaded files.
        let is_bookmark_stale = through > self.flushed.stamp || bookmark.history != self.flushed.history;
        if !(has_applied || (self.is_durable && is_bookmark_stale)) {
            return Ok(());
        }
        self.flush(bookmark)?;
        state.count_step();
        Ok(())
    }

    /// Applies and flushes the entries up to the stamp of a round, and asks the engine for its digest.
    #[cold]
    fn take_digest<'a, 'b: 'a>(
        &mut self,
        round: DigestRound,
        safe: &mut SafeRecords<'a, impl Iterator<Item = Bundle<'b>>>,
        own_epoch: Option<Epoch>,
        state: &TakeoverState<impl StreamPort>,
    ) -> Result<(), ApplyHalt> {
        let mut batch = BatchCollector::new(&mut self.engine, &state.progress, &self.trace, &mut self.batch);
        safe.pass(round.stamp(), own_epoch, &mut batch)?;
        if batch.finish(&mut self.batch)? {
            // The round's stamp may lie within the next bundle.
            let bookmark = Bookmark::new(lock(&state.ledger).history, state.progress.last_record());
            self.flush(bookmark)?;
            state.count_step();
        }
        let answer = self.engine.digest_tables();
        state.count_step();
        lock(&state.ledger).audit.on_digest(round, answer);
        Ok(())
    }

    #[inline]
    fn flush(&mut self, bookmark: Bookmark) -> Result<(), TakeoverError> {
        self.flushed = bookmark;
        if self.is_durable {
            self.engine
                .store_bookmark(bookmark)
                .map_err(|error| TakeoverError::of_function("store_bookmark", &error))?;
        }
        self.engine.flush(bookmark.stamp).map_err(|error| TakeoverError::of_function("flush", &error))
    }

    fn end_epoch(&mut self, last: Stamp, state: &TakeoverState<impl StreamPort>) -> Result<(), TakeoverError> {
        let mut ledger = lock(&state.ledger);
        if ledger.granted.is_some_and(|granted| granted <= last.epoch) {
            ledger.revoke(&state.streams);
        }
        ledger.note_epoch_end(last);
        ledger.set_applied(Some(last));
        drop(ledger);
        self.stop_leading(state)?;
        self.engine.epoch_ended(last).map_err(|error| TakeoverError::of_function("epoch_ended", &error))
    }

    /// Returns the number of streams, from 0, that are registered. Fails if the log has streams that hold the watermark
    /// back or accept nothing.
    fn count_streams(&self, epochs: &EpochState) -> Result<u32, TakeoverError> {
        if self.has_bundles {
            let declared = epochs.registry().bundled_streams();
            return if declared <= self.streams { Ok(declared) } else { Err(self.lacks_stream(ShardId(declared - 1))) };
        }
        if let Some(registered) = epochs.count_plain_streams().filter(|registered| *registered <= self.streams) {
            return Ok(registered);
        }
        let mut registered = 0;
        for stream in epochs.registry().streams() {
            if stream.0 >= self.streams {
                return Err(self.lacks_stream(stream));
            }
            if epochs.position(stream).has_ended() {
                return Err(TakeoverErrorKind::Invalid
                    .error(format!("stream {stream} has ended for good; use new data directories")));
            }
            registered += u32::from(stream.0 == registered);
        }
        Ok(registered)
    }

    fn lacks_stream(&self, stream: ShardId) -> TakeoverError {
        TakeoverErrorKind::Invalid.error(format!(
            "the log has a stream {stream}, but the engine has only {} streams, counted from 0; give it as many \
             streams as before, or use new data directories",
            self.streams
        ))
    }

    /// Tells the engine that a tenure has ended or begun. Returns whether it did.
    pub(crate) fn announce(&mut self, state: &TakeoverState<impl StreamPort>) -> Result<bool, TakeoverError> {
        let mut ledger = lock(&state.ledger);
        if ledger.granted.is_some_and(|granted| ledger.applied().is_some_and(|applied| applied.epoch != granted)) {
            // The tables were replaced after the claim.
            ledger.revoke(&state.streams);
        }
        let granted = ledger.granted.filter(|_| ledger.applied().is_some());
        drop(ledger);
        if granted == self.announced {
            return Ok(false);
        }
        self.stop_leading(state)?;
        if let Some(epoch) = granted {
            self.announced = granted;
            state.begin(ApplierTask::Starting);
            self.engine.start_leading(epoch).map_err(|error| TakeoverError::of_function("start_leading", &error))?;
            state.begin(ApplierTask::Applying);
            lock(&state.ledger).announce(epoch);
        }
        Ok(true)
    }

    fn stop_leading(&mut self, state: &TakeoverState<impl StreamPort>) -> Result<(), TakeoverError> {
        let Some(epoch) = self.announced.take() else { return Ok(()) };
        let mut ledger = lock(&state.ledger);
        let cause = if ledger.is_stopping { StopCause::Stopping } else { StopCause::Lost };
        ledger.stop_call = Some(StopCall { epoch, seen_at: None });
        drop(ledger);
        let stopped = self.engine.stop_leading(cause);
        lock(&state.ledger).stop_call = None;
        stopped.map_err(|error| TakeoverError::of_function("stop_leading", &error))
    }
}
