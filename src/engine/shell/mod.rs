//! The takeover's rings, threads, files and clock.
//!
//! The *leadership thread* runs [`Leadership`](super::leadership::Leadership), and never waits for the engine. The
//! *apply thread* runs [`Applier`](super::applier::Applier), and with it all callbacks. With bundles, the
//! *sealer thread* sends the transactions that have waited for a commit.

mod apply_thread;
mod callers;
mod confirm;
mod divergence;
mod fork_guard;
mod futures;
mod leadership_thread;
mod loader;
mod marker;
mod options;
mod owned_stream;
mod rest;
mod retries;
mod rings;
mod saver;
mod sealer_thread;
mod settings;
mod signals;
mod submit;
mod threads;
mod trial;
mod turnstile;
mod waiters;
mod watch;

use core::cell::Cell;
use core::fmt;
use core::sync::atomic::{AtomicBool, Ordering};
use core::time::Duration;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::Instant;

use self::apply_thread::ApplyThread;
use self::callers::Callers;
pub use self::confirm::{ConfirmError, ReadTicket};
use self::fork_guard::ForkGuard;
use self::leadership_thread::LeadershipThread;
#[cfg(feature = "node")]
pub(crate) use self::options::NodeTarget;
pub use self::options::TakeoverOptions;
pub use self::owned_stream::{OwnedStream, RecordRoom};
use self::rings::RingPort;
use self::signals::TakeoverSignals;
use self::turnstile::Turnstile;
pub use self::watch::TakeoverWatch;
use super::applier::TakeoverState;
use super::ledger::Ledger;
use super::locks::lock;
use super::port::CLAIM;
use super::streams::StreamSet;
use super::submits::SubmitPath;
use super::{Engine, SubmitFate, TakeoverError, TakeoverErrorKind};
use crate::checkpoint::CheckpointAuthor;
use crate::client::ring::group::RingGroup;
use crate::client::ring::{Replica, ThreadWaker};
use crate::logging::{Level, log};
use crate::os::affinity::Cores;
use crate::types::{Epoch, NodeId, Stamp, Time};
use crate::wire::engine::ProofStage;
use crate::wire::engine::{ADDRESS_BYTES_MAX, AdvertisedAddress};

const ENDED: &str = "the takeover has ended; create a new takeover";

thread_local! {
    /// Whether this thread waits for fates in the kernel, and so may read the clock. Has no destructor.
    static MAY_READ_CLOCK: Cell<bool> = const { Cell::new(false) };
}

/// Replicates an [`Engine`] on one node. See the [module documentation](super).
///
/// Any thread may call any method, also while its thread-local variables are destroyed. Clones share one takeover.
/// Dropping them stops nothing: call [`Takeover::stop`] before the node stops. In a forked child, the takeover has
/// failed.
#[derive(Clone)]
pub struct Takeover(ForkGuard);

struct SharedTakeover {
    state: TakeoverState<RingPort>,
    /// One for each buffer: for each port, or for each stream of bundles.
    turnstiles: Box<[Turnstile]>,
    signals: TakeoverSignals,
    callers: Callers,
    /// Whether the ledger knows that the program asks for fates in the log.
    wants_log_fates: AtomicBool,
    /// The ticket of a read is this random number plus its round.
    first_ticket: u64,
    options: TakeoverOptions,
    created: Instant,
    leadership_waker: ThreadWaker,
    apply_waker: ThreadWaker,
    /// The attachments of the threads, until they start.
    unstarted: Mutex<Option<(RingGroup, Replica)>>,
    apply_thread: Mutex<Option<JoinHandle<()>>>,
    /// The cores of the takeover's threads, once it has started.
    cores: OnceLock<Cores>,
    /// The time at which the threads end, whatever is left to do.
    deadline: OnceLock<Time>,
    /// The node's watermark when the leadership thread ended. The apply thread ends there.
    final_watermark: OnceLock<Stamp>,
    failure: OnceLock<TakeoverError>,
    /// The result of the first [`Takeover::stop`].
    stopped: OnceLock<Result<(), TakeoverError>>,
}

impl Takeover {
    /// Attaches to the node. Nothing else happens before [`Takeover::start`].
    ///
    /// # Errors
    /// If an option is invalid, the node does not answer within [`TakeoverOptions::node_wait`], or the node already has
    /// a takeover.
    pub fn new(options: TakeoverOptions) -> Result<Takeover, TakeoverError> {
        options.check()?;
        options.check_apply_core()?;
        let submits = options.attach_submits()?;
        let rings = options.attach_leadership()?;
        let replica = options.attach_replica()?;
        if options.checkpoints {
            let access = replica.checkpoints().and_then(|store| store.check_access());
            access.map_err(|error| TakeoverErrorKind::System.error(error.to_string()))?;
        }
        let streams = options.submit_path(submits.into_iter().map(RingPort::new).collect());
        let standing = replica.checkpoints().map(|store| store.standing()).unwrap_or_default();
        let wakers = (rings.waker(), replica.waker());
        let shared = SharedTakeover::new(options, streams, wakers, Some((rings, replica)));
        let mut ledger = lock(&shared.state.ledger);
        ledger.audit.restore(standing);
        ledger.save_report.takes_requests = shared.options.checkpoints;
        if shared.options.checkpoints && shared.options.for_leadership().digest_every.is_some() {
            ledger.proof.stage = ProofStage::Able;
        }
        drop(ledger);
        Ok(Takeover(ForkGuard::new(shared)))
    }

    /// Starts the takeover's threads. The engine may hold a clone of the takeover. It is dropped when the takeover
    /// ends.
    ///
    /// # Errors
    /// If the takeover was started or stopped before, or the system provides no thread.
    pub fn start(&self, engine: impl Engine) -> Result<(), TakeoverError> {
        self.start_engine(engine, true)
    }

    /// Starts the takeover. With `may_lack_save`, it tries to save empty tables.
    pub(crate) fn start_engine(&self, engine: impl Engine, may_lack_save: bool) -> Result<(), TakeoverError> {
        let mut apply_thread = lock(&self.0.apply_thread);
        let Some((rings, replica)) = lock(&self.0.unstarted).take() else {
            return Err(
                TakeoverErrorKind::Ended.error("the takeover was started or stopped before; create a new takeover")
            );
        };
        let shared = Arc::clone(&self.0);
        match self.0.spawn("engine-apply", move || shared.run(rings, replica, engine, may_lack_save)) {
            Ok(thread) => *apply_thread = Some(thread),
            Err(why) => {
                self.0.fail(why.clone());
                self.0.finish();
                return Err(why);
            }
        }
        Ok(())
    }

    /// Returns the fate of a submitted record. [`SubmitFate::Safe`] also means that this engine has applied the record.
    /// The call takes no lock and makes no system call, so a thread with a core of its own may repeat it.
    #[inline]
    pub fn fate(&self, stamp: Stamp) -> SubmitFate {
        self.0.state.board.fate(stamp)
    }

    /// Waits until [`Takeover::fate`] is not pending, at most for `timeout`. In a callback that waits in vain.
    #[inline]
    pub fn wait(&self, stamp: Stamp, timeout: Duration) -> SubmitFate {
        let shared = &self.0;
        shared.hasten(stamp, timeout);
        shared.signals.fates.wait(stamp.timestamp, timeout, || shared.state.board.fate(stamp))
    }

    /// Returns the fate of a submitted record, whether or not this engine has applied it.
    pub fn log_fate(&self, stamp: Stamp) -> SubmitFate {
        self.wait_for_log(stamp, Duration::ZERO)
    }

    /// Waits until [`Takeover::log_fate`] is not pending, at most for `timeout`. A callback may call it.
    pub fn wait_for_log(&self, stamp: Stamp, timeout: Duration) -> SubmitFate {
        let shared = &self.0;
        if !shared.wants_log_fates.load(Ordering::Relaxed) {
            lock(&shared.state.ledger).wants_log_fates = true;
            shared.wants_log_fates.store(true, Ordering::Relaxed);
            shared.leadership_waker.wake();
        }
        shared.hasten(stamp, timeout);
        shared.signals.log_fates.wait(stamp.timestamp, timeout, || shared.state.board.log_fate(stamp))
    }

    /// The epoch in which the engine leads, once [`Engine::start_leading`] has returned. `None` while the node has
    /// not answered for [`TakeoverOptions::patience`].
    ///
    /// This is a hint: another engine may have begun to lead a moment ago. Only [`SubmitFate::Safe`] and
    /// [`Takeover::confirm_read`] allow an answer to a client. The call takes no lock.
    #[inline]
    pub fn leading(&self) -> Option<Epoch> {
        self.0.state.board.leading()
    }

    /// The epoch in which submits are accepted, even before [`Engine::start_leading`] has returned.
    pub fn submit_epoch(&self) -> Option<Epoch> {
        lock(&self.0.state.ledger).granted
    }

    /// Waits until the engine leads, and returns the epoch. `None` after `timeout`, or if the takeover has ended.
    pub fn wait_until_leading(&self, timeout: Duration) -> Option<Epoch> {
        self.0.wait_for(&self.0.signals.lead, timeout, |ledger| ledger.board.leading())
    }

    /// The node that leads shard 0, as far as the own node knows. Its engine leads, or is about to.
    pub fn leader(&self) -> Option<NodeId> {
        lock(&self.0.state.ledger).leader
    }

    /// Tells the other engines and operators where this engine serves its clients, for example `db1:5432`. Plimsoll
    /// never connects to it. An empty text withdraws the address.
    ///
    /// # Errors
    /// If the text has more than 255 bytes, or other characters than visible ASCII.
    pub fn advertise(&self, address: &str) -> Result<(), TakeoverError> {
        lock(&self.0.state.ledger).address = AdvertisedAddress::new(address).ok_or_else(|| {
            TakeoverErrorKind::Invalid.error(format!(
                "cannot advertise {address:?}; give at most {ADDRESS_BYTES_MAX} visible ASCII characters, without spaces"
            ))
        })?;
        Ok(())
    }

    /// The address that the leading engine [advertises](Takeover::advertise), as far as the own node knows. `None` if
    /// no engine leads, or it advertises no address. This is a hint, like [`Takeover::leader`].
    pub fn leader_address(&self) -> Option<String> {
        let ledger = lock(&self.0.state.ledger);
        let is_current = !ledger.is_node_silent() && !ledger.is_stopping;
        ledger.serving.filter(|(node, _)| is_current && ledger.leader == Some(*node))?.1.text()
    }

    /// Whether the engine's [digest](Engine::digest_tables) has differed from the digests of a majority. The engine
    /// then does not lead, saves no checkpoint and confirms no read, also after a restart. That ends when
    /// `plimsoll resync` has replaced its tables, or when they agree with a majority again.
    pub fn has_diverged(&self) -> bool {
        lock(&self.0.state.ledger).audit.has_diverged()
    }

    /// The stamp up to which the engine has applied all safe records. [`Stamp::ZERO`] while it loads its tables.
    /// The call takes no lock.
    #[inline]
    pub fn applied(&self) -> Stamp {
        self.0.state.board.applied()
    }

    /// Whether the engine leads, or has applied the records that were committed a moment ago. A follower asks the
    /// leader how far it is only from the first call on, so that call returns false. The answer is a hint, which holds
    /// for [`TakeoverOptions::patience`].
    pub fn is_caught_up(&self) -> bool {
        let mut ledger = lock(&self.0.state.ledger);
        let is_caught_up =
            !ledger.is_node_silent() && (ledger.granted.is_some() || self.0.now() < ledger.caught_up_until);
        ledger.wants_probe |= !is_caught_up;
        ledger.keeps_probing = true;
        is_caught_up
    }

    /// Lets this engine take the lead as soon as it has caught up. Returns at once. Records that the leading engine
    /// submits during the change may die.
    pub fn request_lead(&self) {
        lock(&self.0.state.ledger).wants_lead = true;
        self.0.leadership_waker.wake();
    }

    /// Withdraws [`Takeover::request_lead`]. A transfer that has begun continues.
    pub fn cancel_lead_request(&self) {
        lock(&self.0.state.ledger).wants_lead = false;
    }

    /// Lets the engine save a checkpoint soon, even if the log needs none, and without waiting for its turn. Returns at
    /// once. Has no effect without [`TakeoverOptions::checkpoints`].
    pub fn request_checkpoint(&self) {
        lock(&self.0.state.ledger).wants_checkpoint = true;
        self.0.apply_waker.wake();
    }

    /// The reason why the takeover has failed, if it has. The engine then gets no further calls.
    pub fn failure(&self) -> Option<TakeoverError> {
        self.0.failure.get().cloned()
    }

    /// Whether the takeover has failed, or [`Takeover::stop`] has ended it. The call takes no lock.
    pub fn has_ended(&self) -> bool {
        self.0.state.board.has_ended() || self.0.failure.get().is_some()
    }

    /// Stops in order: refuses submits, waits until the submitted records are safe, ends the epoch, and applies all
    /// records that the node knows to be safe. Gives up after `timeout`, but always waits for a running callback. Later
    /// calls return the same result.
    ///
    /// # Errors
    /// If the takeover has failed, a submitted record is not safe, a safe record is not applied, or a callback calls
    /// this.
    pub fn stop(&self, timeout: Duration) -> Result<(), TakeoverError> {
        let shared = &self.0;
        if shared.is_stepping() || lock(&shared.apply_thread).as_ref().is_some_and(is_current) {
            return Err(
                TakeoverErrorKind::Invalid.error("a callback cannot stop its takeover; return an error instead")
            );
        }
        shared.stopped.get_or_init(|| shared.stop(timeout)).clone()
    }
}

impl SharedTakeover {
    fn new(
        options: TakeoverOptions,
        streams: SubmitPath<RingPort>,
        (leadership_waker, apply_waker): (ThreadWaker, ThreadWaker),
        unstarted: Option<(RingGroup, Replica)>,
    ) -> SharedTakeover {
        let buffers = streams.sharded().map_or(options.streams as usize, StreamSet::port_count);
        SharedTakeover {
            turnstiles: (0..buffers).map(|_| Turnstile::default()).collect(),
            state: TakeoverState::new(streams),
            signals: TakeoverSignals::new(),
            callers: Callers::default(),
            wants_log_fates: AtomicBool::new(false),
            first_ticket: crate::os::random::random_u64() >> 1,
            options,
            created: Instant::now(),
            leadership_waker,
            apply_waker,
            unstarted: Mutex::new(unstarted),
            apply_thread: Mutex::new(None),
            cores: OnceLock::new(),
            deadline: OnceLock::new(),
            final_watermark: OnceLock::new(),
            failure: OnceLock::new(),
            stopped: OnceLock::new(),
        }
    }

    fn now(&self) -> Time {
        Time(0).plus(self.created.elapsed())
    }

    /// Returns this engine as the author of a checkpoint, once its history is known.
    fn author(&self) -> Option<CheckpointAuthor> {
        let ledger = lock(&self.state.ledger);
        let is_checked = ledger.proof.stage == ProofStage::Proved;
        let node = self.options.for_leadership().node;
        (ledger.history != 0).then(|| CheckpointAuthor { history: ledger.history, node, is_checked })
    }

    fn is_overdue(&self) -> bool {
        self.deadline.get().is_some_and(|deadline| self.now() >= *deadline)
    }

    /// The body of the apply thread, which owns the other threads.
    fn run(self: Arc<Self>, rings: RingGroup, replica: Replica, engine: impl Engine, may_lack_save: bool) {
        let sealer = self.start_sealer().unwrap_or_else(|why| {
            self.fail(why);
            None
        });
        let shared = Arc::clone(&self);
        let (applier_runs, applier_end) = mpsc::channel();
        let leadership = self.spawn("engine-lead", move || {
            shared.guard(|| LeadershipThread::new(&shared, rings).run());
            let _ = shared.final_watermark.set(lock(&shared.state.ledger).watermark);
            shared.apply_waker.wake();
            leadership_thread::outlast_applier(&shared, &applier_end);
        });
        match leadership {
            Ok(leadership) => {
                let cell = Arc::new(Mutex::new(Some(ApplyThread::new(&self, replica, engine))));
                self.callers.serve(Arc::clone(&cell) as _);
                self.guard(|| self.pin_applier().and_then(|()| apply_thread::run(&self, &cell, may_lack_save)));
                let applying = lock(&cell).take();
                // Waits for the writer of a pinned view, so a failure must be reported before.
                self.guard(|| {
                    drop(applying);
                    Ok(())
                });
                drop(applier_runs);
                let _ = leadership.join();
            }
            Err(why) => self.fail(why),
        }
        self.finish();
        drop(sealer.map(JoinHandle::join));
    }

    /// Starts the sealer thread, if the takeover has bundles.
    fn start_sealer(self: &Arc<Self>) -> Result<Option<JoinHandle<()>>, TakeoverError> {
        let shared = Arc::clone(self);
        let seal = move || {
            shared.guard(|| {
                shared.state.streams.bundled().inspect(|bundler| sealer_thread::run(bundler));
                Ok(())
            });
        };
        self.options.has_bundles.then(|| self.spawn("engine-seal", seal)).transpose()
    }

    /// Runs the loop of a thread. An error or a panic fails the takeover.
    fn guard(&self, run: impl FnOnce() -> Result<(), TakeoverError>) {
        match catch_unwind(AssertUnwindSafe(run)) {
            Ok(Ok(())) => {}
            Ok(Err(why)) => self.fail(why),
            Err(_) => self
                .fail(TakeoverErrorKind::Engine.error("the engine or its takeover has panicked; see standard error")),
        }
    }

    fn fail(&self, why: TakeoverError) {
        if self.failure.set(why.clone()).is_ok() {
            log(Level::Error, format_args!("the takeover has failed, and this engine applies no more records: {why}"));
        }
        self.state.cut_off();
        self.begin_stop(self.options.patience);
    }

    /// Refuses submits, and gives the threads `timeout` to end. Returns the stamp of the last record if it is pending.
    fn begin_stop(&self, timeout: Duration) -> Option<Stamp> {
        let mut ledger = lock(&self.state.ledger);
        ledger.is_stopping = true;
        ledger.has_failed = self.failure.get().is_some();
        ledger.revoke(&self.state.streams);
        let last = ledger.last_submitted().filter(|last| last.timestamp > CLAIM);
        let pending = last.filter(|last| ledger.board.log_fate(*last) == SubmitFate::Pending);
        self.signals.publish(ledger, &mut Vec::new());
        let _ = self.deadline.set(self.now().plus(timeout));
        self.leadership_waker.wake();
        self.apply_waker.wake();
        pending
    }

    /// Releases the attachments, and ends all waits.
    fn finish(&self) {
        self.state.streams.clear();
        self.state.streams.for_each_port(RingPort::end);
        let mut ledger = lock(&self.state.ledger);
        ledger.end();
        self.signals.publish(ledger, &mut Vec::new());
    }

    fn stop(&self, timeout: Duration) -> Result<(), TakeoverError> {
        let pending = self.begin_stop(timeout);
        if lock(&self.unstarted).take().is_some() {
            self.finish();
        }
        self.wait_for(&self.signals.lead, timeout, |_| None::<()>);
        self.state.cut_off();
        self.wait_for(&self.signals.lead, Duration::MAX, |_| None::<()>);
        let apply_thread = lock(&self.apply_thread).take();
        if let Some(thread) = apply_thread {
            let _ = thread.join();
        }
        if let Some(failure) = self.failure.get() {
            return Err(failure.clone());
        }
        let applied = self.state.board.applied();
        let safe = self.final_watermark.get().copied().unwrap_or_default();
        let why = match pending.map(|last| (last, self.state.board.log_fate(last))) {
            Some((last, SubmitFate::Dead)) => {
                format!("the last records, up to {last}, are dead: the leader has changed")
            }
            Some((last, SubmitFate::Pending | SubmitFate::Unknown)) => {
                format!("the last records, up to {last}, were not safe after {timeout:?}; see `plimsoll status`")
            }
            _ if applied < safe => {
                format!("records up to {safe} are safe, but only up to {applied} were applied after {timeout:?}")
            }
            _ => return Ok(()),
        };
        Err(TakeoverErrorKind::Unfinished.error(why))
    }

    /// Waits until `find` returns a value. `None` after `timeout`, or if the takeover has ended.
    fn wait_for<T>(&self, signal: &Condvar, timeout: Duration, find: impl Fn(&Ledger) -> Option<T>) -> Option<T> {
        let ledger = lock(&self.state.ledger);
        if timeout.is_zero() {
            return find(&ledger);
        }
        let waited =
            signal.wait_timeout_while(ledger, timeout, |ledger| find(ledger).is_none() && !ledger.board.has_ended());
        find(&waited.unwrap_or_else(PoisonError::into_inner).0)
    }

    /// Notes that this thread is about to sleep for a record, and sends the notices that the record needs.
    #[inline]
    fn hasten(&self, stamp: Stamp, timeout: Duration) {
        if timeout.is_zero() {
            return;
        }
        MAY_READ_CLOCK.set(true);
        self.send_for(stamp);
        self.recall_from_loop();
    }

    /// Sends all that a record needs to become safe.
    #[inline]
    fn send_for(&self, stamp: Stamp) {
        match &self.state.streams {
            SubmitPath::Streams(streams) => streams.advance_to(stamp),
            SubmitPath::Bundles(bundler) => bundler.end_burst(),
        }
    }
}

fn is_current(thread: &JoinHandle<()>) -> bool {
    thread.thread().id() == std::thread::current().id()
}

impl fmt::Debug for Takeover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Takeover").field("options", &self.0.options).finish_non_exhaustive()
    }
}
