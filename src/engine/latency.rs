//! Measures the time from the return of a submit until its record is safe, for a sample of the records.
//!
//! The sample has one record in 128, chosen by a hash of its stamp, and a few more records at a low rate. No thread on
//! a record's way waits for the lock: it drops its sample, or leaves the work to the next call.
//!
//! Reading the clock is a system call on some machines, and seccomp's strict mode forbids it. A thread may therefore
//! decline to be measured.

use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::collections::VecDeque;
use std::sync::Mutex;

use crossbeam_utils::CachePadded;

use super::SubmitFate;
use super::fates::FateBoard;
use crate::types::{Histogram, Stamp, Time};

/// The highest hash of a sampled stamp.
const USUAL_LIMIT: u64 = u64::MAX / 128;

/// The most samples that wait for their fate.
const PENDING_MAX: usize = 4096;

#[derive(Debug)]
pub(crate) struct SafeLatencies {
    limit: CachePadded<AtomicU64>,
    has_pending: AtomicBool,
    samples: Mutex<LatencySamples>,
}

#[derive(Debug)]
struct LatencySamples {
    pending: VecDeque<(Stamp, Time)>,
    times: Histogram,
    /// Whether a sample has begun since the last look.
    has_begun: bool,
}

impl Default for SafeLatencies {
    fn default() -> SafeLatencies {
        let pending = VecDeque::with_capacity(PENDING_MAX);
        SafeLatencies {
            limit: CachePadded::new(AtomicU64::new(u64::MAX)),
            has_pending: AtomicBool::new(false),
            samples: Mutex::new(LatencySamples { pending, times: Histogram::default(), has_begun: false }),
        }
    }
}

impl SafeLatencies {
    /// Notes a record whose submit returns. `now` is `None` in a thread that must not read the clock.
    #[inline]
    pub(crate) fn on_submit(&self, stamp: Stamp, board: &FateBoard, now: impl FnOnce() -> Option<Time>) {
        if stamp.timestamp.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) <= self.limit.load(Ordering::Relaxed) {
            self.begin(stamp, board, now);
        }
    }

    /// Ends the samples whose records have got their fate.
    #[inline]
    pub(crate) fn on_applied(&self, board: &FateBoard, now: impl FnOnce() -> Time) {
        if self.has_pending.load(Ordering::Relaxed)
            && let Ok(mut samples) = self.samples.try_lock()
        {
            self.settle(&mut samples, board, now());
        }
    }

    /// Returns all times so far. If no record was sampled since the last call, the next record is.
    pub(super) fn look(&self) -> Option<Histogram> {
        let mut samples = self.samples.try_lock().ok()?;
        if !core::mem::take(&mut samples.has_begun) {
            self.limit.store(u64::MAX, Ordering::Relaxed);
        }
        Some(samples.times)
    }

    #[cold]
    #[inline(never)]
    fn begin(&self, stamp: Stamp, board: &FateBoard, now: impl FnOnce() -> Option<Time>) {
        if self.limit.load(Ordering::Relaxed) != USUAL_LIMIT {
            self.limit.store(USUAL_LIMIT, Ordering::Relaxed);
        }
        let Some(now) = now() else { return };
        let Ok(mut samples) = self.samples.try_lock() else { return };
        samples.has_begun = true;
        if samples.pending.len() < PENDING_MAX {
            samples.pending.push_back((stamp, now));
        }
        self.settle(&mut samples, board, now);
    }

    #[inline(never)]
    fn settle(&self, samples: &mut LatencySamples, board: &FateBoard, now: Time) {
        while let Some(&(stamp, submitted_at)) = samples.pending.front() {
            match board.fate(stamp) {
                SubmitFate::Pending => break,
                SubmitFate::Safe => samples.times.record(now.since(submitted_at)),
                SubmitFate::Dead | SubmitFate::Unknown => {}
            }
            samples.pending.pop_front();
        }
        self.has_pending.store(!samples.pending.is_empty(), Ordering::Relaxed);
    }
}
