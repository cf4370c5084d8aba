//! The part of the ledger that any thread reads without a lock: the lead, the applied stamp, and the fates.
//!
//! Only the [`Ledger`](super::ledger::Ledger) writes, so there is one writer at a time. A reader never waits for a
//! writer that was preempted.

use core::fmt;
use core::sync::atomic::{AtomicU64, AtomicUsize, Ordering, fence};

use crossbeam_utils::CachePadded;

use super::SubmitFate;
use crate::types::{Epoch, Stamp, Timestamp};

/// The number of tenures whose records keep their fate.
const TENURES_KEPT: usize = 1024;

/// A number after all epochs.
const ENDED: u64 = u64::MAX;

/// The fates of the records of a tenure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TenureFates {
    pub(super) epoch: Epoch,
    /// The timestamp of the last record. `None` while the engine may submit.
    pub(super) last_submitted: Option<Timestamp>,
    /// All records up to this timestamp are safe.
    pub(super) safe: Timestamp,
    /// The fate of later records.
    pub(super) rest: SubmitFate,
}

/// Words that are read together. The writer fills the copy that readers do not use, and then switches.
#[repr(align(64))]
struct DoubleBuffer<const N: usize> {
    switches: AtomicUsize,
    copies: [[AtomicU64; N]; 2],
}

/// The published state of a takeover.
pub(crate) struct FateBoard {
    /// The epoch in which the engine leads, plus 1.
    leading: AtomicU64,
    /// The fates of earlier epochs are not pending any more. [`ENDED`] once the takeover's threads have ended.
    awaited_from: AtomicU64,
    /// The number of tenures that have begun. Tenure `n` is in place `n` modulo the number of places.
    begun: AtomicUsize,
    tenures: Box<[DoubleBuffer<3>]>,
    applied: CachePadded<DoubleBuffer<2>>,
}

impl<const N: usize> DoubleBuffer<N> {
    fn new() -> DoubleBuffer<N> {
        let zeros = || core::array::from_fn(|_| AtomicU64::new(0));
        DoubleBuffer { switches: AtomicUsize::new(0), copies: [zeros(), zeros()] }
    }

    fn store(&self, words: [u64; N]) {
        let next = self.switches.load(Ordering::Relaxed).wrapping_add(1);
        // A reader that sees one of the new words also sees the last switch, and reads again.
        fence(Ordering::Release);
        for (place, word) in self.copies[next % 2].iter().zip(words) {
            place.store(word, Ordering::Relaxed);
        }
        self.switches.store(next, Ordering::Release);
    }

    #[inline]
    fn load(&self) -> [u64; N] {
        loop {
            let switches = self.switches.load(Ordering::Acquire);
            let words = core::array::from_fn(|at| self.copies[switches % 2][at].load(Ordering::Relaxed));
            fence(Ordering::Acquire);
            if self.switches.load(Ordering::Relaxed) == switches {
                return words;
            }
        }
    }
}

impl TenureFates {
    fn encode(&self) -> [u64; 3] {
        let rest: u64 = match self.rest {
            SubmitFate::Pending => 0,
            SubmitFate::Dead => 1,
            SubmitFate::Safe | SubmitFate::Unknown => 2,
        };
        [u64::from(self.epoch.0) | rest << 32, self.safe.0, self.last_submitted.map_or(u64::MAX, |last| last.0)]
    }

    #[inline]
    fn decode([epoch_and_rest, safe, last]: [u64; 3]) -> TenureFates {
        TenureFates {
            epoch: Epoch(epoch_and_rest as u32),
            last_submitted: (last != u64::MAX).then_some(Timestamp(last)),
            safe: Timestamp(safe),
            rest: match epoch_and_rest >> 32 {
                0 => SubmitFate::Pending,
                1 => SubmitFate::Dead,
                _ => SubmitFate::Unknown,
            },
        }
    }
}

impl Default for FateBoard {
    fn default() -> FateBoard {
        FateBoard {
            leading: AtomicU64::new(0),
            awaited_from: AtomicU64::new(0),
            begun: AtomicUsize::new(0),
            tenures: (0..TENURES_KEPT).map(|_| DoubleBuffer::new()).collect(),
            applied: CachePadded::new(DoubleBuffer::new()),
        }
    }
}

impl FateBoard {
    /// The epoch in which the engine leads.
    #[inline]
    pub(crate) fn leading(&self) -> Option<Epoch> {
        self.leading.load(Ordering::Acquire).checked_sub(1).map(|epoch| Epoch(epoch as u32))
    }

    /// The stamp up to which all safe records are in the tables. [`Stamp::ZERO`] while the engine has no tables.
    #[inline]
    pub(crate) fn applied(&self) -> Stamp {
        let [epoch, timestamp] = self.applied.load();
        Stamp::new(Epoch(epoch as u32), Timestamp(timestamp))
    }

    /// Whether the takeover's threads have ended, so that no further fate is decided.
    #[inline]
    pub(crate) fn has_ended(&self) -> bool {
        self.awaited_from.load(Ordering::Acquire) == ENDED
    }

    /// Returns the fate of a record in the log, whether or not it is applied here.
    #[inline]
    pub(crate) fn log_fate(&self, stamp: Stamp) -> SubmitFate {
        let undecided = self.undecided(stamp.epoch);
        match self.find(stamp.epoch) {
            None => SubmitFate::Unknown,
            Some((_, tenure)) if tenure.last_submitted.is_some_and(|last| stamp.timestamp > last) => {
                SubmitFate::Unknown
            }
            Some((_, tenure)) if stamp.timestamp <= tenure.safe => SubmitFate::Safe,
            Some((_, TenureFates { rest: SubmitFate::Pending, .. })) => undecided,
            Some((_, tenure)) => tenure.rest,
        }
    }

    /// Returns the fate of a record. A safe record is pending until it is in the tables.
    #[inline]
    pub(crate) fn fate(&self, stamp: Stamp) -> SubmitFate {
        let undecided = self.undecided(stamp.epoch);
        match self.log_fate(stamp) {
            SubmitFate::Safe if self.applied() < stamp => undecided,
            fate => fate,
        }
    }

    /// The fate of a record that is not decided. Read it before the record's state, which is final after the end.
    #[inline]
    fn undecided(&self, epoch: Epoch) -> SubmitFate {
        let is_awaited = u64::from(epoch.0) >= self.awaited_from.load(Ordering::Acquire);
        if is_awaited { SubmitFate::Pending } else { SubmitFate::Unknown }
    }

    /// Returns the kept tenures with their numbers, the newest first.
    #[inline]
    pub(super) fn tenures(&self) -> impl Iterator<Item = (usize, TenureFates)> + '_ {
        let begun = self.begun.load(Ordering::Acquire);
        let numbers = (begun.saturating_sub(TENURES_KEPT)..begun).rev();
        numbers.map(|number| (number, TenureFates::decode(self.tenures[number % TENURES_KEPT].load())))
    }

    /// Returns the tenure in an epoch, and its number.
    #[inline]
    pub(super) fn find(&self, epoch: Epoch) -> Option<(usize, TenureFates)> {
        self.tenures().find(|(_, tenure)| tenure.epoch <= epoch).filter(|(_, tenure)| tenure.epoch == epoch)
    }

    pub(super) fn begin_tenure(&self, epoch: Epoch) {
        debug_assert!(
            self.tenures().next().is_none_or(|(_, last)| last.epoch < epoch),
            "epoch {epoch} is claimed again"
        );
        let number = self.begun.load(Ordering::Relaxed);
        self.set_tenure(
            number,
            TenureFates { epoch, last_submitted: None, safe: Timestamp(0), rest: SubmitFate::Pending },
        );
        self.begun.store(number + 1, Ordering::Release);
    }

    pub(super) fn set_tenure(&self, number: usize, tenure: TenureFates) {
        self.tenures[number % TENURES_KEPT].store(tenure.encode());
    }

    pub(super) fn set_leading(&self, epoch: Option<Epoch>) {
        self.leading.store(epoch.map_or(0, |epoch| u64::from(epoch.0) + 1), Ordering::Release);
    }

    pub(super) fn set_applied(&self, applied: Stamp) {
        self.applied.store([applied.epoch.0.into(), applied.timestamp.0]);
    }

    /// Reports the undecided fates up to this epoch as unknown.
    pub(super) fn end_waits_through(&self, epoch: Epoch) {
        self.awaited_from.fetch_max(u64::from(epoch.0) + 1, Ordering::Release);
    }

    #[cfg(feature = "client")]
    pub(super) fn end(&self) {
        self.awaited_from.store(ENDED, Ordering::Release);
    }
}

impl fmt::Debug for FateBoard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.tenures().map(|(_, tenure)| tenure).take(4)).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_never_sees_half_of_a_stamp() {
        const STORES: u32 = if cfg!(miri) { 50 } else { 200_000 };
        let board = FateBoard::default();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for number in 1..=STORES {
                    board.set_applied(Stamp::new(Epoch(number), Timestamp(number.into())));
                }
            });
            let mut last = Stamp::ZERO;
            while last.epoch.0 < STORES {
                let applied = board.applied();
                assert!(applied.timestamp.0 == u64::from(applied.epoch.0) && applied >= last, "{applied} after {last}");
                last = applied;
            }
        });
    }

    #[test]
    fn oldest_tenure_is_forgotten() {
        let board = FateBoard::default();
        let fate = |epoch| board.log_fate(Stamp::new(Epoch(epoch), Timestamp(2)));
        for tenure in 0..=TENURES_KEPT as u32 {
            board.begin_tenure(Epoch(2 * tenure));
        }
        let last = 2 * TENURES_KEPT as u32;
        assert_eq!([fate(2), fate(last)], [SubmitFate::Pending; 2]);
        assert_eq!([fate(0), fate(3), fate(last + 1)], [SubmitFate::Unknown; 3]);
    }
}
