//! Decides whether a write waits for the previous write.
//!
//! Some disks work on many writes at once, and a write that waits only loses time. Other disks flush one write after
//! another, so a queue of short writes delays every record; one long write is then faster. No property of a device
//! tells the two kinds apart, so the log tries both ways and keeps the faster way.
//!
//! The measure is the time from a batch's records until its completion. Only batches count that met another write in
//! flight, because the choice makes no difference to the others. Each way is judged by the median of one round of
//! batches. A trial that changes nothing doubles the pause before the next trial.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use crate::limits::WRITES_IN_FLIGHT_MAX;
use crate::types::Time;

/// Batches of one round. The median batch then meets a full queue.
const ROUND_BATCHES: usize = 2 * WRITES_IN_FLIGHT_MAX - 1;

const TRIAL_PAUSE_MIN: Duration = Duration::from_millis(100);
const TRIAL_PAUSE_MAX: Duration = Duration::from_millis(6400);

#[derive(Debug)]
pub(in crate::log) struct WriteWindow {
    /// `None` if the log has no clock. Its writes then always overlap.
    now: Option<Time>,
    /// Whether a write waits until no other write is in flight.
    is_serial: bool,
    open: Option<TimedBatch>,
    in_flight: VecDeque<(u64, TimedBatch)>,
    /// The submits of `open` and `in_flight`.
    backlog: usize,
    round: u32,
    latencies: Vec<Duration>,
    /// During a trial, the median of the other way.
    to_beat: Option<Duration>,
    trial_at: Time,
    trial_pause: Duration,
}

/// A batch that has met another write in flight.
#[derive(Clone, Copy, Debug)]
struct TimedBatch {
    first_submit_at: Time,
    last_submit_at: Time,
    submits: usize,
    len_bytes: usize,
    /// The round in which the batch began.
    round: u32,
}

impl WriteWindow {
    pub(in crate::log) fn new() -> WriteWindow {
        WriteWindow {
            now: None,
            is_serial: false,
            open: None,
            in_flight: VecDeque::with_capacity(2 * WRITES_IN_FLIGHT_MAX),
            backlog: 0,
            round: 0,
            latencies: Vec::with_capacity(ROUND_BATCHES),
            to_beat: None,
            trial_at: Time(0),
            trial_pause: TRIAL_PAUSE_MIN,
        }
    }

    #[inline]
    pub(in crate::log) fn set_time(&mut self, now: Time) {
        self.now = Some(now);
    }

    /// The number of writes that may be in flight.
    pub(in crate::log) fn limit(&self) -> usize {
        if self.is_serial { 1 } else { WRITES_IN_FLIGHT_MAX }
    }

    /// The number of writes that would queue behind the oldest write if every submit started a write.
    pub(in crate::log) fn backlog(&self) -> usize {
        self.backlog
    }

    /// Notes a request to write the open batch, which has this length now.
    #[inline]
    pub(in crate::log) fn on_submit(&mut self, len_bytes: usize, writes_in_flight: usize) {
        let Some(now) = self.now.filter(|_| writes_in_flight > 0) else { return };
        let round = self.round;
        let empty = TimedBatch { first_submit_at: now, last_submit_at: now, submits: 0, len_bytes: 0, round };
        let batch = self.open.get_or_insert(empty);
        if batch.len_bytes != len_bytes {
            *batch = TimedBatch { last_submit_at: now, submits: batch.submits + 1, len_bytes, ..*batch };
            self.backlog += 1;
        }
    }

    /// Notes that the open batch has become the write with this sequence.
    #[inline]
    pub(in crate::log) fn on_write(&mut self, sequence: u64) {
        if let Some(batch) = self.open.take() {
            self.in_flight.push_back((sequence, batch));
        }
    }

    /// Notes that all writes up to this sequence are durable.
    #[inline]
    pub(in crate::log) fn on_durable(&mut self, durable: u64) {
        while let Some((_, batch)) = self.in_flight.pop_front_if(|(sequence, _)| *sequence <= durable) {
            self.backlog -= batch.submits;
            if let Some(now) = self.now.filter(|_| batch.round == self.round) {
                let mean_submit_at = Time(batch.first_submit_at.0.midpoint(batch.last_submit_at.0));
                self.latencies.push(now.since(mean_submit_at));
                if self.latencies.len() == ROUND_BATCHES {
                    self.end_round(now);
                }
            }
        }
    }

    #[cold]
    fn end_round(&mut self, now: Time) {
        let median = *self.latencies.select_nth_unstable(ROUND_BATCHES / 2).1;
        self.latencies.clear();
        let Some(other) = self.to_beat.take() else {
            if now >= self.trial_at {
                self.to_beat = Some(median);
                self.switch();
            }
            return;
        };
        let (serial, overlapping) = if self.is_serial { (median, other) } else { (other, median) };
        // Fewer writes also cost the lane and the disk less, so overlapping writes must be clearly faster.
        let is_serial_better = overlapping > serial - serial / 8;
        if is_serial_better == self.is_serial {
            self.trial_pause = TRIAL_PAUSE_MIN;
        } else {
            self.trial_pause = (2 * self.trial_pause).min(TRIAL_PAUSE_MAX);
            self.switch();
        }
        self.trial_at = now.plus(self.trial_pause);
    }

    fn switch(&mut self) {
        self.is_serial = !self.is_serial;
        self.round = self.round.wrapping_add(1);
    }
}
