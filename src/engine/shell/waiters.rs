//! The threads that wait for the fate of a record. Only the threads whose record is decided are woken.
//!
//! Consecutive timestamps share a futex word, and each has a bit of its own there. So one system call wakes the threads
//! of many records, and no woken thread displaces the waking thread before the last one is woken.

use core::num::NonZeroU32;
use core::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use core::time::Duration;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

use rustix::thread::futex;
use rustix::time::{ClockId, Timespec, clock_gettime};

use crate::engine::SubmitFate;
use crate::engine::ledger::{Ledger, lock};
use crate::types::{Stamp, Timestamp};

/// The number of futex words. Records whose timestamps differ by 32 times as much wake each other's threads.
const WORDS: usize = 4096;

/// The longest single sleep. A longer timeout might not fit a [`Timespec`].
const SLEEP_MAX: Duration = Duration::from_secs(3600);

/// Waits for one kind of fate.
pub(super) struct FateWaiters {
    fate_of: fn(&Ledger, Stamp) -> SubmitFate,
    /// The awaited stamps, ascending. A thread that holds this lock also holds the ledger's.
    stamps: Mutex<VecDeque<Stamp>>,
    /// A word changes when a record with its number is decided.
    words: Box<[AtomicU32]>,
    /// The epoch of the tenure plus 1, while its records up to `safe` are safe, and all later ones are pending. 0 at
    /// other times.
    tenure: AtomicU64,
    safe: AtomicU64,
}

/// The words and bits whose threads must be woken, once the ledger is unlocked.
#[derive(Default)]
pub(super) struct DueWakes<'a>(Vec<(&'a AtomicU32, NonZeroU32)>);

impl<'a> DueWakes<'a> {
    fn add(&mut self, word: &'a AtomicU32, bit: NonZeroU32) {
        match self.0.last_mut() {
            Some((last, bits)) if core::ptr::eq(*last, word) => *bits |= bit,
            _ => self.0.push((word, bit)),
        }
    }

    pub(super) fn wake_all(&mut self) {
        for (word, bits) in self.0.drain(..) {
            // The call fails only for an invalid address.
            let _ = futex::wake_bitset(word, futex::Flags::PRIVATE, i32::MAX as u32, bits);
        }
    }
}

impl FateWaiters {
    pub(super) fn new(fate_of: fn(&Ledger, Stamp) -> SubmitFate) -> FateWaiters {
        FateWaiters {
            fate_of,
            stamps: Mutex::new(VecDeque::with_capacity(WORDS)),
            words: (0..WORDS).map(|_| AtomicU32::new(0)).collect(),
            tenure: AtomicU64::new(0),
            safe: AtomicU64::new(0),
        }
    }

    /// Waits until the record is not pending, at most for `timeout`. Takes no lock for a record of the present tenure,
    /// unless it sleeps.
    #[inline]
    pub(super) fn wait(&self, ledger: &Mutex<Ledger>, stamp: Stamp, timeout: Duration) -> SubmitFate {
        match self.fate_in_tenure(stamp) {
            Some(fate) if fate == SubmitFate::Safe || timeout.is_zero() => fate,
            _ => self.sleep(ledger, stamp, timeout),
        }
    }

    fn sleep(&self, ledger: &Mutex<Ledger>, stamp: Stamp, timeout: Duration) -> SubmitFate {
        let (begun, word) = (Instant::now(), self.word(stamp));
        let mut left = timeout;
        loop {
            let ledger = lock(ledger);
            let fate = self.decide(&ledger, stamp);
            if fate != SubmitFate::Pending || left.is_zero() {
                return fate;
            }
            let mut stamps = lock(&self.stamps);
            if let Err(at) = stamps.binary_search(&stamp) {
                stamps.insert(at, stamp);
            }
            let seen = word.load(Ordering::Relaxed);
            drop((stamps, ledger));
            let sleep = left.min(SLEEP_MAX);
            let sleep = Timespec { tv_sec: sleep.as_secs() as i64, tv_nsec: sleep.subsec_nanos().into() };
            let until = clock_gettime(ClockId::Monotonic).checked_add(sleep);
            // The loop checks again, whatever has ended the sleep.
            let _ = futex::wait_bitset(word, futex::Flags::PRIVATE, seen, until.as_ref(), bit_of(stamp));
            if self.fate_in_tenure(stamp) == Some(SubmitFate::Safe) {
                return SubmitFate::Safe;
            }
            left = timeout.saturating_sub(begun.elapsed());
        }
    }

    /// Publishes the fates of the tenure, and adds the waits that have ended to `due`. `safe` is the stamp up to which
    /// records have the fate [`SubmitFate::Safe`].
    pub(super) fn review<'a>(&'a self, ledger: &MutexGuard<'_, Ledger>, safe: Option<Stamp>, due: &mut DueWakes<'a>) {
        let safe = safe.filter(|safe| ledger.granted == Some(safe.epoch) && !ledger.has_ended);
        self.publish(safe);
        let mut is_pending = |stamp: &Stamp| {
            let is_pending = self.decide(ledger, *stamp) == SubmitFate::Pending;
            if !is_pending {
                self.word(*stamp).fetch_add(1, Ordering::Relaxed);
                due.add(self.word(*stamp), bit_of(*stamp));
            }
            is_pending
        };
        let mut stamps = lock(&self.stamps);
        if safe.is_some() {
            while stamps.pop_front_if(|stamp| !is_pending(stamp)).is_some() {}
        } else {
            stamps.retain(is_pending);
        }
    }

    fn decide(&self, ledger: &Ledger, stamp: Stamp) -> SubmitFate {
        match (self.fate_of)(ledger, stamp) {
            SubmitFate::Pending if ledger.has_ended => SubmitFate::Unknown,
            fate => fate,
        }
    }

    fn publish(&self, safe: Option<Stamp>) {
        let tenure = safe.map_or(0, |safe| u64::from(safe.epoch.0) + 1);
        if self.tenure.load(Ordering::Relaxed) != tenure {
            self.tenure.store(0, Ordering::Relaxed);
        }
        if let Some(safe) = safe {
            self.safe.store(safe.timestamp.0, Ordering::Release);
            self.tenure.store(tenure, Ordering::Release);
        }
    }

    #[inline]
    fn fate_in_tenure(&self, stamp: Stamp) -> Option<SubmitFate> {
        let is_tenure = || self.tenure.load(Ordering::Acquire) == u64::from(stamp.epoch.0) + 1;
        let safe = is_tenure().then(|| Timestamp(self.safe.load(Ordering::Acquire)))?;
        // A later tenure may have written `safe`.
        is_tenure().then_some(if stamp.timestamp <= safe { SubmitFate::Safe } else { SubmitFate::Pending })
    }

    fn word(&self, stamp: Stamp) -> &AtomicU32 {
        &self.words[(stamp.timestamp.0 / u64::from(u32::BITS)) as usize % WORDS]
    }
}

fn bit_of(stamp: Stamp) -> NonZeroU32 {
    NonZeroU32::new(1 << (stamp.timestamp.0 % u64::from(u32::BITS))).expect("one bit is set")
}
