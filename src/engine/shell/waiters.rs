//! The threads that wait for the fate of a record. Only the threads whose record is decided are woken.
//!
//! Consecutive timestamps share a futex word, and each has a bit of its own there. So one system call wakes the threads
//! of many records, and no woken thread displaces the waking thread before the last one is woken. No side takes a lock:
//! a thread marks its bit and then reads the fate, and the waking thread writes the fate and then reads the marks.

use core::num::NonZeroU32;
use core::sync::atomic::{AtomicU32, Ordering, fence};
use core::time::Duration;

use rustix::thread::futex;
use rustix::time::{ClockId, Timespec, clock_gettime};

use crate::engine::SubmitFate;
use crate::engine::news::DecidedRecords;
use crate::types::Timestamp;

/// The number of futex words. Records whose timestamps differ by 32 times as much wake each other's threads.
const WORDS: u64 = 4096;

const BITS: u64 = u32::BITS as u64;

/// Waits for one kind of fate.
pub(super) struct FateWaiters {
    words: Box<[WaitWord]>,
}

#[derive(Default)]
struct WaitWord {
    /// A bit for each timestamp that a thread waits for.
    marks: AtomicU32,
    /// The futex word. It changes whenever marks are cleared.
    wakes: AtomicU32,
}

impl WaitWord {
    fn wake(&self, bits: u32) {
        if self.marks.load(Ordering::Relaxed) & bits == 0 {
            return;
        }
        let Some(marked) = NonZeroU32::new(self.marks.fetch_and(!bits, Ordering::AcqRel) & bits) else { return };
        self.wakes.fetch_add(1, Ordering::Release);
        // The call fails only for an invalid address.
        let _ = futex::wake_bitset(&self.wakes, futex::Flags::PRIVATE, i32::MAX as u32, marked);
    }
}

impl FateWaiters {
    pub(super) fn new() -> FateWaiters {
        FateWaiters { words: (0..WORDS).map(|_| WaitWord::default()).collect() }
    }

    /// Waits until the record with this timestamp is not pending, at most for `timeout`.
    #[inline]
    pub(super) fn wait(&self, timestamp: Timestamp, timeout: Duration, fate: impl Fn() -> SubmitFate) -> SubmitFate {
        match fate() {
            SubmitFate::Pending if !timeout.is_zero() => self.sleep(timestamp, timeout, &fate),
            fate => fate,
        }
    }

    fn sleep(&self, timestamp: Timestamp, timeout: Duration, fate: &dyn Fn() -> SubmitFate) -> SubmitFate {
        let word = self.word(timestamp.0 / BITS);
        let bit = NonZeroU32::new(1 << (timestamp.0 % BITS)).expect("one bit is set");
        // A time that cannot be expressed never comes.
        let until = Timespec::try_from(timeout).ok().and_then(|it| clock_gettime(ClockId::Monotonic).checked_add(it));
        loop {
            let seen = word.wakes.load(Ordering::Acquire);
            word.marks.fetch_or(bit.get(), Ordering::AcqRel);
            fence(Ordering::SeqCst);
            let is_late = fate() == SubmitFate::Pending
                && futex::wait_bitset(&word.wakes, futex::Flags::PRIVATE, seen, until.as_ref(), bit)
                    == Err(rustix::io::Errno::TIMEDOUT);
            let found = fate();
            if found != SubmitFate::Pending || is_late {
                return found;
            }
        }
    }

    /// Wakes the threads that wait for these records. The caller has issued a sequentially consistent fence since the
    /// fates were written.
    pub(super) fn wake(&self, decided: DecidedRecords) {
        match decided {
            DecidedRecords::None => {}
            DecidedRecords::Range { after, through } if through.timestamp.0 - after.0 < WORDS * BITS => {
                let first = after.0 + 1;
                let last = through.timestamp.0;
                for number in first / BITS..=last / BITS {
                    let from_first = u32::MAX << first.saturating_sub(number * BITS);
                    let through_last = u32::MAX >> (number * BITS + (BITS - 1)).saturating_sub(last);
                    self.word(number).wake(from_first & through_last);
                }
            }
            DecidedRecords::Range { .. } | DecidedRecords::Any => {
                for word in &self.words {
                    word.wake(u32::MAX);
                }
            }
        }
    }

    fn word(&self, number: u64) -> &WaitWord {
        &self.words[(number % WORDS) as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, Stamp};

    #[test]
    fn only_the_marks_of_decided_records_are_cleared() {
        let waiters = FateWaiters::new();
        for word in &waiters.words[..4] {
            word.marks.store(u32::MAX, Ordering::Relaxed);
        }
        let through = Stamp::new(Epoch(1), Timestamp(2 * BITS + 1));
        waiters.wake(DecidedRecords::Range { after: Timestamp(3), through });
        let marks: Vec<u32> = waiters.words[..4].iter().map(|word| word.marks.load(Ordering::Relaxed)).collect();
        assert_eq!(marks, [0b1111, 0, !0b11, u32::MAX]);
    }
}
