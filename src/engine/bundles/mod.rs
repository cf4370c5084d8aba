//! Packs the transactions that are ready together into one entry of shard 0, whatever their threads and streams. Any
//! thread may use it. [`crate::log::bundle`] has the format.
//!
//! A stream is only a label here. The log is the order, so a committed bundle is safe, and no stream needs a notice.
//!
//! Most submits only claim a place in the open bundle and copy their transaction. All other work is done in a *step*,
//! under one lock: it processes outcomes, seals the open bundle if that is due, and sends the sealed bundles. These
//! threads take a step:
//! - A submit whose transaction is the first of its bundle, makes it due or full, or makes a sealed bundle whole.
//! - The *sealer*, which the node wakes with an outcome while transactions wait for one, and a submit at the beginning
//!   of a burst. It never calls the engine.
//! - The applier when it takes committed bundles, and the leadership when it resubmits rejected bundles.
//!
//! A submit that says that more follows *owes* its step. The next usual submit takes it, or a wait, or the leadership's
//! tick.

// gather.rs  the open bundle, and the memory that threads write at once
// pace.rs    when the open bundle leaves
// queue.rs   the sealed bundles, until they are applied
// quotas.rs  the limit of each stream
// pool.rs    spare memory

mod gather;
mod pace;
mod pool;
mod queue;
mod quotas;
#[cfg(test)]
mod tests;

/// The types that loom replaces.
mod sync {
    #[cfg(not(all(loom, test)))]
    pub(super) use std::sync::{Mutex, atomic::*};

    #[cfg(all(loom, test))]
    pub(super) use loom::sync::{Mutex, atomic::*};
}

use core::sync::atomic::Ordering;
use std::sync::{PoisonError, TryLockError};

use crossbeam_utils::CachePadded;

pub(crate) use self::gather::BundleMemory;
use self::gather::{ClaimedPlace, GatheredBundle, Gathering, NoPlace, SealRight, copy_parts, prefetch_for_write};
use self::pace::BundlePace;
pub(crate) use self::pace::PaceOptions;
use self::pool::MemoryPool;
use self::queue::BundleQueue;
pub(crate) use self::queue::{BundleUse, SealedBundle};
pub(crate) use self::quotas::StreamLimit;
use self::quotas::StreamQuotas;
use self::sync::{AtomicBool, AtomicU64, Mutex};
use super::SubmitRefusal;
use super::port::{Burst, CLAIM, RecordLimits, StreamPort, SubmittingThread};
use crate::log::bundle::{BundleHead, BundleShape, packed_bytes};
use crate::types::{Epoch, Index, ShardId, Stamp, Timestamp};

/// The length of a full bundle of a real takeover.
pub(crate) const BUNDLE_BYTES: usize = 128 << 10;

/// The numbers of a real takeover's bundles in flight from which later transactions wait.
pub(crate) const PACE: PaceOptions = PaceOptions { few: 2, many: 8 };

/// The settings of a [`Bundler`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct BundleOptions {
    pub(crate) records: RecordLimits,
    /// The length of a full bundle. A transaction that takes more than a quarter of it travels alone.
    pub(crate) bundle_bytes: usize,
    pub(crate) pace: PaceOptions,
    /// The limit of a stream that all threads may use, and of an owned stream.
    pub(crate) shared_limit: StreamLimit,
    pub(crate) owned_limit: StreamLimit,
}

/// A transaction that has its stamp and its place. [`Bundler::write`] must follow.
#[derive(Debug)]
#[must_use]
pub(crate) struct StampedTransaction {
    place: ClaimedPlace,
    stream: ShardId,
    needs_step: bool,
}

/// The bundles of an engine.
#[derive(Debug)]
pub(crate) struct Bundler<P> {
    options: BundleOptions,
    quotas: StreamQuotas,
    gathering: CachePadded<Gathering>,
    /// The state of the last step, for the threads that do not take the lock.
    hints: CachePadded<StepHints>,
    sender: CachePadded<Mutex<BundleSender<P>>>,
}

#[derive(Debug)]
struct StepHints {
    /// The timestamp whose submit takes a step, or 0.
    leaves_at: AtomicU64,
    /// The timestamp of the last transaction that is sealed.
    sealed: AtomicU64,
    /// Whether new transactions wait until rejected bundles are sent again.
    is_held: AtomicBool,
    /// Whether a submit has left its step to a later call.
    is_owed: AtomicBool,
}

/// The thread that takes a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StepCause {
    /// A submit, which further submits may follow.
    Submit,
    Other,
}

/// The state that a step changes.
#[derive(Debug)]
struct BundleSender<P> {
    port: P,
    right: SealRight,
    queue: BundleQueue,
    pace: BundlePace,
    /// The stamp of the last transaction that is sealed. `None` between tenures.
    sealed: Option<Stamp>,
    /// Whether the tenure accepts transactions. A bundle is then open whenever the lock is free.
    is_open: bool,
}

/// These write only changes, because a store takes the hints out of the caches of all threads that submit.
impl StepHints {
    fn set_leaves_at(&self, timestamp: Timestamp) {
        if self.leaves_at.load(Ordering::Relaxed) != timestamp.0 {
            self.leaves_at.store(timestamp.0, Ordering::Relaxed);
        }
    }

    fn set_held(&self, is_held: bool) {
        if self.is_held.load(Ordering::Relaxed) != is_held {
            self.is_held.store(is_held, Ordering::Relaxed);
        }
    }
}

impl StampedTransaction {
    pub(crate) fn stamp(&self) -> Stamp {
        self.place.stamp
    }
}

impl<P> BundleSender<P> {
    /// Returns the stamp of the last sealed transaction, if the tenure accepts transactions of this epoch.
    fn open_in(&self, epoch: Epoch) -> Result<Stamp, SubmitRefusal> {
        self.sealed.filter(|sealed| self.is_open && sealed.epoch == epoch).ok_or(SubmitRefusal::NotLeading)
    }

    /// Gives the next timestamps to a bundle, and queues it.
    fn push(&mut self, shape: BundleShape, memory: BundleMemory, len_bytes: usize) -> Stamp {
        let sealed = self.sealed.as_mut().expect("only a tenure seals bundles");
        sealed.timestamp.0 += u64::from(shape.count());
        self.queue.push(SealedBundle::new(BundleHead { last: *sealed, shape }, memory, len_bytes));
        *sealed
    }
}

/// The calls of threads that submit.
impl<P: StreamPort> Bundler<P> {
    pub(crate) fn new(port: P, options: BundleOptions) -> Bundler<P> {
        let (gathering, right) = Gathering::new(options.bundle_bytes);
        let sender = BundleSender {
            port,
            right,
            queue: BundleQueue::new(MemoryPool::new(options.bundle_bytes)),
            pace: BundlePace::new(options.pace, CLAIM),
            sealed: None,
            is_open: false,
        };
        let hints = StepHints {
            leaves_at: AtomicU64::new(0),
            sealed: AtomicU64::new(0),
            is_held: AtomicBool::new(false),
            is_owed: AtomicBool::new(false),
        };
        Bundler {
            options,
            quotas: StreamQuotas::new(options.records.streams),
            gathering: CachePadded::new(gathering),
            hints: CachePadded::new(hints),
            sender: CachePadded::new(Mutex::new(sender)),
        }
    }

    /// Stamps a transaction that consists of `parts`, and sends it with its bundle.
    #[inline]
    pub(crate) fn submit(
        &self,
        submitter: SubmittingThread,
        stream: ShardId,
        epoch: Epoch,
        parts: &[&[u8]],
        burst: Burst,
    ) -> Result<Stamp, SubmitRefusal> {
        let len_bytes = parts.iter().map(|part| part.len()).sum();
        self.admit(submitter, stream, epoch, len_bytes)?;
        self.submit_admitted(stream, epoch, parts, len_bytes, burst)
    }

    /// Checks that the stream accepts a transaction of this length now.
    #[inline]
    pub(crate) fn admit(
        &self,
        submitter: SubmittingThread,
        stream: ShardId,
        epoch: Epoch,
        len_bytes: usize,
    ) -> Result<(), SubmitRefusal> {
        self.options.records.check(stream, len_bytes)?;
        let quota = self.quotas.of(stream);
        let limit = match submitter {
            SubmittingThread::Owner => self.options.owned_limit,
            SubmittingThread::AnyThread if quota.is_owned.load(Ordering::Relaxed) => {
                return Err(SubmitRefusal::Owned { stream });
            }
            SubmittingThread::AnyThread => self.options.shared_limit,
        };
        let is_held = self.hints.is_held.load(Ordering::Relaxed);
        if !is_held && quota.has_room(len_bytes, limit) && self.gathering.is_open_in(epoch) {
            return Ok(());
        }
        self.admit_after_step(stream, epoch, len_bytes, limit)
    }

    #[cold]
    fn admit_after_step(
        &self,
        stream: ShardId,
        epoch: Epoch,
        len_bytes: usize,
        limit: StreamLimit,
    ) -> Result<(), SubmitRefusal> {
        self.locked(|sender| {
            self.step(sender);
            sender.open_in(epoch)?;
            let has_room = !sender.queue.is_held() && self.quotas.of(stream).has_room(len_bytes, limit);
            if has_room { Ok(()) } else { Err(SubmitRefusal::Busy) }
        })
    }

    /// Submits a transaction that [`Bundler::admit`] has accepted. Never returns [`SubmitRefusal::Busy`].
    #[inline]
    fn submit_admitted(
        &self,
        stream: ShardId,
        epoch: Epoch,
        parts: &[&[u8]],
        len_bytes: usize,
        burst: Burst,
    ) -> Result<Stamp, SubmitRefusal> {
        if self.travels_alone(len_bytes) {
            return self.copy_alone(stream, epoch, parts, len_bytes);
        }
        let transaction = self.stamp(stream, epoch, len_bytes)?;
        let stamp = transaction.stamp();
        self.write(transaction, parts, burst);
        Ok(stamp)
    }

    /// Whether a transaction is too long to share a bundle.
    #[inline]
    pub(crate) fn travels_alone(&self, len_bytes: usize) -> bool {
        packed_bytes(len_bytes) > self.options.bundle_bytes / 4
    }

    /// Gives a short transaction that was admitted its stamp and its place, in one step.
    #[inline]
    pub(crate) fn stamp(
        &self,
        stream: ShardId,
        epoch: Epoch,
        len_bytes: usize,
    ) -> Result<StampedTransaction, SubmitRefusal> {
        let (place, needs_step) = match self.gathering.claim(epoch, len_bytes) {
            Ok(claimed) => claimed,
            Err(_) => (self.claim_in_next_bundle(epoch, len_bytes)?, true),
        };
        self.quotas.of(stream).charge(len_bytes);
        Ok(StampedTransaction { place, stream, needs_step })
    }

    #[cold]
    fn claim_in_next_bundle(&self, epoch: Epoch, len_bytes: usize) -> Result<ClaimedPlace, SubmitRefusal> {
        self.locked(|sender| {
            loop {
                match self.gathering.claim(epoch, len_bytes) {
                    Ok((place, _)) => return Ok(place),
                    Err(NoPlace::Closed) => return Err(SubmitRefusal::NotLeading),
                    Err(NoPlace::Full) => {
                        self.begin_next_bundle(sender);
                        self.step(sender);
                    }
                }
            }
        })
    }

    /// Copies a stamped transaction into its bundle.
    #[inline]
    pub(crate) fn write(&self, transaction: StampedTransaction, parts: &[&[u8]], burst: Burst) {
        let StampedTransaction { place, stream, needs_step } = transaction;
        let timestamp = place.stamp.timestamp;
        let has_completed = place.write(stream, parts);
        let is_due = needs_step || timestamp.0 == self.hints.leaves_at.load(Ordering::Relaxed);
        match burst {
            _ if has_completed => self.take_step(StepCause::Other),
            Burst::Continues if is_due => self.hints.is_owed.store(true, Ordering::Release),
            Burst::Continues => {}
            Burst::MayEnd if self.is_step_owed() => self.take_step(StepCause::Other),
            Burst::MayEnd if is_due => self.take_step(StepCause::Submit),
            Burst::MayEnd => {}
        }
    }

    #[inline]
    fn is_step_owed(&self) -> bool {
        self.hints.is_owed.load(Ordering::Relaxed)
    }

    /// Takes the step that a submit has left to a later call, if there is one.
    #[inline]
    pub(crate) fn end_burst(&self) {
        if self.is_step_owed() {
            self.take_step(StepCause::Other);
        }
    }

    #[inline(never)]
    fn take_step(&self, cause: StepCause) {
        self.expect_step();
        self.locked(|sender| self.step_for(cause, sender));
    }

    #[inline(never)]
    fn copy_alone(
        &self,
        stream: ShardId,
        epoch: Epoch,
        parts: &[&[u8]],
        len_bytes: usize,
    ) -> Result<Stamp, SubmitRefusal> {
        let mut memory = self.memory_alone(len_bytes);
        copy_parts(parts, &mut memory.bytes_mut()[..len_bytes]);
        self.send_alone(stream, epoch, memory, len_bytes)
    }

    /// Returns memory for a transaction that travels alone.
    pub(super) fn memory_alone(&self, len_bytes: usize) -> BundleMemory {
        let capacity = MemoryPool::capacity_for(self.options.bundle_bytes, len_bytes);
        self.locked(|sender| sender.queue.pool.take(capacity)).unwrap_or_else(|| BundleMemory::new(capacity))
    }

    /// Stamps a long transaction, which is already in its memory, and sends it after all earlier transactions.
    fn send_alone(
        &self,
        stream: ShardId,
        epoch: Epoch,
        memory: BundleMemory,
        len_bytes: usize,
    ) -> Result<Stamp, SubmitRefusal> {
        self.locked(|sender| {
            sender.open_in(epoch)?;
            self.seal(sender);
            self.quotas.of(stream).charge(len_bytes);
            let stamp = sender.push(BundleShape::Alone(stream), memory, len_bytes);
            self.open_bundle(sender);
            self.step(sender);
            Ok(stamp)
        })
    }
}

/// The calls of a stream's owner. Its reservation is private memory, so an open reservation delays nobody.
impl<P: StreamPort> Bundler<P> {
    /// Makes the caller the owner of a stream.
    pub(crate) fn own(&self, stream: ShardId) -> Result<(), SubmitRefusal> {
        self.options.records.check(stream, 1)?;
        let was_owned = self.quotas.of(stream).is_owned.swap(true, Ordering::Relaxed);
        if was_owned { Err(SubmitRefusal::Owned { stream }) } else { Ok(()) }
    }

    pub(crate) fn disown(&self, stream: ShardId) {
        self.quotas.of(stream).is_owned.store(false, Ordering::Relaxed);
    }

    /// Submits the first bytes of a reserved room. A long transaction takes the room with it, instead of being copied.
    #[inline]
    pub(crate) fn publish(
        &self,
        stream: ShardId,
        epoch: Epoch,
        len_bytes: usize,
        room: &mut Option<BundleMemory>,
    ) -> Result<Stamp, SubmitRefusal> {
        if self.travels_alone(len_bytes) {
            let capacity = MemoryPool::capacity_for(self.options.bundle_bytes, len_bytes);
            if let Some(memory) = room.take_if(|room| room.capacity() == capacity) {
                return self.send_alone(stream, epoch, memory, len_bytes);
            }
        }
        let bytes = room.as_ref().expect("the room was reserved").bytes(len_bytes);
        self.submit_admitted(stream, epoch, &[bytes], len_bytes, Burst::MayEnd)
    }
}

/// The steps, and the calls of the takeover's own threads.
impl<P: StreamPort> Bundler<P> {
    fn locked<T>(&self, action: impl FnOnce(&mut BundleSender<P>) -> T) -> T {
        action(&mut self.sender.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Begins to fetch the state of a step into this core's cache.
    #[inline]
    pub(crate) fn expect_step(&self) {
        prefetch_for_write(&self.sender);
    }

    fn step(&self, sender: &mut BundleSender<P>) {
        self.step_for(StepCause::Other, sender);
    }

    /// Processes outcomes, seals the open bundle if it is due, and sends what is sealed. Afterwards the sealer is woken
    /// by the next outcome if anything waits for that.
    fn step_for(&self, cause: StepCause, sender: &mut BundleSender<P>) {
        if self.is_step_owed() {
            // The swap makes the owing submit's transaction visible.
            self.hints.is_owed.swap(false, Ordering::Acquire);
        }
        loop {
            let committed = sender.queue.poll(&mut sender.port, &self.quotas);
            if sender.queue.is_broken() {
                self.refuse_transactions(sender);
            }
            let sealed = sender.sealed.unwrap_or_default().timestamp;
            let stamped = Timestamp(sealed.0 + self.gathering.waiting());
            if let Some(committed) = committed {
                sender.pace.on_commit(committed, stamped);
            }
            let mut leaves_at = sender.pace.leaves_at(sender.queue.in_flight(), sealed);
            let mut has_burst = false;
            if leaves_at.is_some_and(|leaves_at| leaves_at <= stamped) {
                leaves_at = sender.pace.begin_burst(stamped).filter(|_| cause == StepCause::Submit);
                has_burst = leaves_at.is_some();
                if !has_burst {
                    self.begin_next_bundle(sender);
                }
            }
            debug_assert!(
                stamped == sealed || sender.queue.in_flight() > 0 || has_burst,
                "transactions wait for no commit"
            );
            self.hints.set_leaves_at(leaves_at.unwrap_or_default());
            sender.queue.send(&mut sender.port);
            self.hints.set_held(sender.queue.is_held());
            if has_burst {
                return sender.port.wake_sealer();
            }
            let is_waiting = self.gathering.waiting() > 0 || sender.queue.has_unsent();
            if !sender.port.wake_sealer_for_outcome(is_waiting && !sender.queue.is_held()) {
                return;
            }
        }
    }

    /// Seals the open bundle, and queues it unless it is empty.
    fn seal(&self, sender: &mut BundleSender<P>) {
        match self.gathering.seal(&mut sender.right) {
            None => {}
            Some(GatheredBundle { memory, count: 0, .. }) => sender.queue.pool.give(memory),
            Some(GatheredBundle { memory, count, len_bytes }) => {
                let last = sender.push(BundleShape::Packed(count), memory, len_bytes);
                self.hints.sealed.store(last.timestamp.0, Ordering::Relaxed);
            }
        }
    }

    fn open_bundle(&self, sender: &mut BundleSender<P>) {
        let last = sender.sealed.filter(|_| sender.is_open).expect("only an open tenure opens bundles");
        self.hints.sealed.store(last.timestamp.0, Ordering::Relaxed);
        self.gathering.open(&mut sender.right, last, sender.queue.pool.take_packed());
    }

    fn begin_next_bundle(&self, sender: &mut BundleSender<P>) {
        self.seal(sender);
        self.open_bundle(sender);
    }

    fn refuse_transactions(&self, sender: &mut BundleSender<P>) {
        self.seal(sender);
        sender.is_open = false;
    }

    fn end_tenure(&self, sender: &mut BundleSender<P>) {
        self.refuse_transactions(sender);
        sender.queue.clear(&self.quotas);
        sender.sealed = None;
        self.hints.is_held.store(false, Ordering::Relaxed);
    }

    /// Begins a tenure.
    pub(crate) fn open(&self, epoch: Epoch) {
        self.locked(|sender| {
            self.end_tenure(sender);
            sender.sealed = Some(Stamp::new(epoch, CLAIM));
            sender.pace = BundlePace::new(self.options.pace, CLAIM);
            sender.is_open = true;
            self.open_bundle(sender);
        });
    }

    /// Accepts no further transactions. The accepted transactions are still sent.
    pub(crate) fn close(&self) {
        self.locked(|sender| {
            self.refuse_transactions(sender);
            self.step(sender);
        });
    }

    /// Ends the tenure, and gives up its bundles.
    pub(crate) fn clear(&self) {
        self.locked(|sender| self.end_tenure(sender));
    }

    /// The timestamp of the last sealed transaction. After [`Bundler::close`], that is the last one of the tenure.
    pub(crate) fn sealed(&self) -> Timestamp {
        Timestamp(self.hints.sealed.load(Ordering::Relaxed))
    }

    /// The timestamp of the last stamped transaction. It may be too low for a moment.
    pub(super) fn stamped(&self) -> Timestamp {
        Timestamp(self.sealed().0 + self.gathering.waiting())
    }

    /// Whether the next bundle waits for a thread that holds the lock, copies its transaction, or owes the first step.
    pub(super) fn awaits_submitter(&self) -> bool {
        let Ok(sender) = self.sender.try_lock() else { return true };
        sender.queue.awaits_copy() || sender.queue.in_flight() == 0 && self.gathering.waiting() > 0
    }

    /// Whether bundles wait for their resubmission, or are lost.
    pub(crate) fn is_held(&self) -> bool {
        self.hints.is_held.load(Ordering::Relaxed)
    }

    /// Sends a forgotten burst, and rejected bundles again, unless another thread takes a step. Returns false if a
    /// bundle of the epoch is known to be lost.
    pub(crate) fn resubmit(&self, epoch: Epoch) -> bool {
        let mut sender = match self.sender.try_lock() {
            Ok(sender) => sender,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => return true,
        };
        self.step(&mut sender);
        sender.queue.rewind();
        self.step(&mut sender);
        !sender.queue.is_broken() && sender.sealed.is_some_and(|sealed| sealed.epoch == epoch)
    }

    /// Takes back the bundles in `taken`, and moves the next committed bundles there for which `decide` says so. It
    /// gets each bundle's head and its place in the log.
    pub(crate) fn take_committed(
        &self,
        taken: &mut Vec<SealedBundle>,
        decide: impl FnMut(BundleHead, Index) -> BundleUse,
    ) {
        self.locked(|sender| {
            self.step(sender);
            sender.queue.take_committed(taken, decide);
        });
    }

    /// Takes a step for the sealer, and then lets it prepare its sleep with the port.
    pub(crate) fn step_as_sealer<T>(&self, prepare: impl FnOnce(&mut P) -> T) -> T {
        self.locked(|sender| {
            self.step(sender);
            prepare(&mut sender.port)
        })
    }

    pub(crate) fn with_port<T>(&self, action: impl FnOnce(&mut P) -> T) -> T {
        self.locked(|sender| action(&mut sender.port))
    }
}
