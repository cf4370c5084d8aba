//! Advances idle streams, so that the watermark reaches the records of the other streams.
//!
//! A *notice* is an entry that promises that its stream has no further record up to a timestamp. Two rules keep the
//! number of notices for each record small:
//! - **Rounds.** A round advances the streams to the clock, and so serves all records before it. The next round waits
//!   until that round has committed, or until there is a record for each of its notices. A stream that cannot get its
//!   notice at once gets it later, without a new round.
//! - **Parking.** A stream without records is *parked*: it promises up to a *horizon* far after the clock, and rounds
//!   skip it. Its next record moves the clock past the horizon, so all parked streams need a notice for a new horizon.
//!   A stream is therefore parked only after it has cost as many notices as there are streams.
//!
//! Stream 0 is never parked. It keeps the watermark at or before the clock, and confirmed reads rely on its position.

use core::sync::atomic::{AtomicU32, AtomicU64, Ordering, fence};
use std::sync::{Mutex, MutexGuard};

use super::{CLAIM, StreamSet};
use crate::engine::buffer::StreamBuffer;
use crate::engine::locks::{lock, try_lock};
use crate::engine::port::StreamPort;
use crate::types::{Epoch, ShardId, Stamp, Timestamp};

/// The state that decides whether a round is due, and which streams it visits.
#[derive(Debug)]
pub(super) struct NoticeRounds {
    /// Held during a round.
    parking: Mutex<Parking>,
    epoch: AtomicU32,
    /// The timestamp to which the last round advances the streams.
    target: AtomicU64,
    /// Every stream has an entry at or after this timestamp.
    reached: AtomicU64,
    /// The last known watermark of the tenure.
    safe: AtomicU64,
    /// A bit for each stream that is not parked, and the number of these streams.
    active: Box<[AtomicU64]>,
    active_count: AtomicU32,
}

#[derive(Debug, Default)]
pub(super) struct Parking {
    horizon: Timestamp,
    /// Whether all parked streams have promised up to the horizon.
    is_promised: bool,
}

impl NoticeRounds {
    pub(super) fn new(streams: u32) -> NoticeRounds {
        NoticeRounds {
            parking: Mutex::default(),
            epoch: AtomicU32::new(0),
            target: AtomicU64::new(0),
            reached: AtomicU64::new(0),
            safe: AtomicU64::new(0),
            active: (0..streams.div_ceil(u64::BITS)).map(|_| AtomicU64::new(0)).collect(),
            active_count: AtomicU32::new(0),
        }
    }

    fn is_due(&self, clock: Timestamp) -> bool {
        let target = self.target.load(Ordering::Relaxed);
        let others = u64::from(self.active_count.load(Ordering::Relaxed).saturating_sub(1));
        clock.0 > target && (self.safe.load(Ordering::Relaxed) >= target || clock.0 - target >= others)
    }

    fn is_incomplete(&self) -> bool {
        self.reached.load(Ordering::Relaxed) < self.target.load(Ordering::Relaxed)
    }

    fn set_active(&self, stream: usize, is_active: bool) {
        let (word, bit) = (&self.active[stream / 64], 1 << (stream % 64));
        if is_active {
            word.fetch_or(bit, Ordering::Relaxed);
            self.active_count.fetch_add(1, Ordering::Relaxed);
        } else {
            word.fetch_and(!bit, Ordering::Relaxed);
            self.active_count.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn active_streams(&self) -> impl Iterator<Item = usize> + '_ {
        self.active.iter().enumerate().flat_map(|(at, word)| {
            let mut bits = word.load(Ordering::Relaxed);
            core::iter::from_fn(move || {
                let stream = (bits != 0).then(|| at * 64 + bits.trailing_zeros() as usize)?;
                bits &= bits - 1;
                Some(stream)
            })
        })
    }
}

impl<P: StreamPort> StreamSet<P> {
    /// Parks all streams but stream 0, without a promise. No round begins while the caller holds the result.
    pub(super) fn begin_rounds(&self, epoch: Epoch) -> MutexGuard<'_, Parking> {
        let rounds = &self.rounds;
        let mut parking = lock(&rounds.parking);
        *parking = Parking::default();
        rounds.epoch.store(epoch.0, Ordering::Relaxed);
        rounds.target.store(CLAIM.0, Ordering::Relaxed);
        rounds.reached.store(CLAIM.0, Ordering::Relaxed);
        rounds.safe.store(CLAIM.0, Ordering::Relaxed);
        rounds.active.iter().for_each(|word| word.store(0, Ordering::Relaxed));
        rounds.active_count.store(0, Ordering::Relaxed);
        rounds.set_active(0, true);
        for (stream, used) in self.uses.iter().enumerate() {
            used.last.store(CLAIM.0, Ordering::Relaxed);
            used.notices.store(if stream == 0 { 0 } else { self.options.streams }, Ordering::Relaxed);
        }
        parking
    }

    #[inline]
    fn is_parked(&self, stream: usize) -> bool {
        self.uses[stream].notices.load(Ordering::Relaxed) == self.options.streams
    }

    /// Prepares a stream for a record. The caller holds the lock of its port.
    #[inline]
    pub(super) fn activate(&self, stream: usize) {
        if self.is_parked(stream) {
            self.unpark(stream);
        }
        self.uses[stream].notices.store(0, Ordering::Relaxed);
    }

    /// Moves the clock to the promise of a parked stream.
    #[cold]
    fn unpark(&self, stream: usize) {
        self.rounds.set_active(stream, true);
        let promise = self.last(stream).0;
        let most = promise.saturating_sub(self.clock().0);
        self.skipped.fetch_add(most, Ordering::Relaxed);
        let before = self.clock.fetch_max(promise, Ordering::AcqRel);
        self.skipped.fetch_sub(most.saturating_sub(promise.saturating_sub(before)), Ordering::Relaxed);
    }

    /// Notes the watermark, and begins the round that has waited for it.
    pub(crate) fn on_watermark(&self, watermark: Stamp) {
        if watermark.epoch.0 == self.rounds.epoch.load(Ordering::Relaxed) {
            self.rounds.safe.fetch_max(watermark.timestamp.0, Ordering::Relaxed);
            fence(Ordering::SeqCst);
            self.advance_if_due();
        }
    }

    /// Begins a round for a new record, unless the last round has not committed. [`StreamSet::on_watermark`] then
    /// begins it. So a record becomes safe although no thread asks for its fate.
    #[inline]
    pub(super) fn after_submit(&self) {
        if self.uses.len() == 1 {
            return;
        }
        // Pairs with the fence in `on_watermark`: either this thread sees the watermark, or that thread sees the
        // record.
        fence(Ordering::SeqCst);
        let rounds = &self.rounds;
        if rounds.safe.load(Ordering::Relaxed) >= rounds.target.load(Ordering::Relaxed) || rounds.is_incomplete() {
            self.advance_if_due();
        }
    }

    /// Begins the round that a record needs, if it is due. Otherwise [`StreamSet::on_watermark`] begins it.
    #[inline]
    pub(crate) fn advance_to(&self, record: Stamp) {
        if record.timestamp.0 > self.rounds.reached.load(Ordering::Relaxed) {
            self.advance_if_due();
        }
    }

    fn advance_if_due(&self) {
        if self.uses.len() == 1 {
            return;
        }
        if self.rounds.is_incomplete() && !self.rounds.is_due(self.clock()) {
            self.run_round(false);
        }
        // The round may have become due meanwhile, for a thread that found this thread in the last round.
        if self.rounds.is_due(self.clock()) {
            self.run_round(true);
        }
    }

    /// Advances all streams to the clock, unless another thread does that.
    pub(crate) fn advance(&self) {
        self.run_round(true);
    }

    /// Begins a round, or continues the last one. Leaves out the streams that cannot get a notice now.
    fn run_round(&self, is_new: bool) {
        let rounds = &self.rounds;
        let Some(mut parking) = try_lock(&rounds.parking) else { return };
        let now = self.clock();
        if is_new {
            rounds.target.store(now.0, Ordering::Relaxed);
        }
        if !rounds.is_incomplete() {
            return;
        }
        let target = Timestamp(rounds.target.load(Ordering::Relaxed));
        if now > parking.horizon {
            *parking = Parking { horizon: Timestamp(now.0 + self.options.parking_span), is_promised: false };
        }
        let horizon = parking.horizon;
        let mut is_complete = true;
        let mut advance = |stream: usize| is_complete &= self.advance_stream(stream, target, now, horizon);
        if parking.is_promised {
            rounds.active_streams().for_each(&mut advance);
        } else {
            (0..self.uses.len()).for_each(&mut advance);
        }
        if is_complete {
            parking.is_promised = true;
            rounds.reached.store(target.0, Ordering::Relaxed);
        }
    }

    /// Sends the notice that a stream needs to reach `target`. Returns false if that is not possible now.
    fn advance_stream(&self, stream: usize, target: Timestamp, now: Timestamp, horizon: Timestamp) -> bool {
        let is_behind = || self.last(stream) < if self.is_parked(stream) { horizon } else { target };
        if is_behind() {
            self.with_free_port(stream, |buffer| {
                if is_behind() {
                    self.send_notice(stream, buffer, now, horizon);
                }
            });
        }
        !is_behind()
    }

    fn send_notice(&self, stream: usize, buffer: &mut StreamBuffer<P>, now: Timestamp, horizon: Timestamp) {
        let epoch = Epoch(self.rounds.epoch.load(Ordering::Relaxed));
        let Some(start) = buffer.find_room(0).filter(|_| buffer.is_sending_in(epoch)) else { return };
        let used = &self.uses[stream];
        if stream > 0 && !self.is_parked(stream) {
            used.notices.fetch_add(1, Ordering::Relaxed);
            if self.is_parked(stream) {
                self.rounds.set_active(stream, false);
            }
        }
        let promise = if self.is_parked(stream) { horizon } else { now };
        used.last.store(promise.0, Ordering::Relaxed);
        buffer.push(start, ShardId(stream as u32), promise, &[]);
    }
}
