//! Congestion control of a session: how many fragments may be on their way.
//!
//! The receiver's credits tell which datagrams have left the network, and its nacks tell which fragments are lost. So
//! only the sender takes part. A loss shrinks the window. It then grows as in CUBIC (RFC 9438), but by rounds instead
//! of seconds: quickly back to where the loss was, slowly there, and quickly beyond.

use alloc::collections::VecDeque;
use core::time::Duration;

use super::flow_control::FRAGMENTS_IN_FLIGHT_MAX;
use crate::types::Time;
use crate::wire::datagram::Fragmentation;

const WINDOW_MAX: usize = FRAGMENTS_IN_FLIGHT_MAX as usize;
const WINDOW_MIN: usize = 8;

/// Tenths of the window that a loss takes away.
const LOSS_TENTHS: i64 = 3;

/// Rounds after which the window is back where the loss was. A round ends when a window of fragments has arrived.
const RECOVERY_ROUNDS: i64 = 16;

/// Rounds for which the window gains one further fragment. That evens out the shares of competing sessions.
const ROUNDS_PER_FRAGMENT: i64 = 8;

/// Requests for credits in each round of a reduced window. A receiver grants them too rarely by itself.
const PROBES_PER_ROUND: usize = 4;

#[derive(Debug)]
pub(super) struct Congestion {
    /// Ascending by number.
    in_flight: VecDeque<SentFragment>,
    window: usize,
    /// Fragments sent since the last request for credits.
    unprobed: usize,
    last_loss: Option<LossRecovery>,
}

#[derive(Clone, Copy, Debug)]
struct SentFragment {
    /// The number of its datagram.
    number: u64,
    frame: u32,
    fragment: usize,
    len_bytes: usize,
    at: Time,
    /// Whether a request for credits has followed at once.
    is_timed: bool,
}

#[derive(Clone, Copy, Debug)]
struct LossRecovery {
    /// The window that the path is thought to hold.
    peak: i64,
    /// The first datagram that was sent with the reduced window.
    from_number: u64,
    rounds: i64,
    /// Fragments that have arrived in the current round.
    arrived: usize,
}

impl LossRecovery {
    fn window(&self) -> usize {
        let change = self.peak * LOSS_TENTHS * (self.rounds - RECOVERY_ROUNDS).pow(3) / (10 * RECOVERY_ROUNDS.pow(3));
        ((self.peak + change + self.rounds / ROUNDS_PER_FRAGMENT) as usize).clamp(WINDOW_MIN, WINDOW_MAX)
    }
}

impl Congestion {
    pub(super) fn new() -> Congestion {
        Congestion { in_flight: VecDeque::with_capacity(WINDOW_MAX), window: WINDOW_MAX, unprobed: 0, last_loss: None }
    }

    pub(super) fn has_room(&self) -> bool {
        self.in_flight.len() < self.window
    }

    pub(super) fn in_flight_bytes(&self) -> usize {
        self.in_flight.iter().map(|sent| sent.len_bytes).sum()
    }

    /// Records a fragment. Returns whether a request for credits should follow it.
    pub(super) fn on_sent(&mut self, at: Time, number: u64, cut: Fragmentation, fragment: usize) -> bool {
        self.unprobed += 1;
        let is_timed = self.last_loss.is_some() && self.unprobed >= self.window / PROBES_PER_ROUND;
        let len_bytes = cut.range(fragment).len();
        self.in_flight.push_back(SentFragment { number, frame: cut.frame, fragment, len_bytes, at, is_timed });
        is_timed && self.take_unprobed()
    }

    /// Returns whether fragments were sent since the last request for credits. The caller then makes one.
    pub(super) fn take_unprobed(&mut self) -> bool {
        core::mem::take(&mut self.unprobed) > 0
    }

    /// Notes that the datagrams before the number `end` have left the network. May return a round trip.
    #[inline]
    pub(super) fn on_passed(&mut self, now: Time, end: u64) -> Option<Duration> {
        let mut round_trip = None;
        while let Some(sent) = self.in_flight.pop_front_if(|sent| sent.number < end) {
            if sent.is_timed {
                round_trip = Some(now.since(sent.at));
            }
            let Some(loss) = self.last_loss.as_mut().filter(|loss| sent.number >= loss.from_number) else { continue };
            loss.arrived += 1;
            if loss.arrived >= self.window {
                loss.arrived = 0;
                loss.rounds += 1;
                self.window = loss.window();
                self.last_loss.take_if(|_| self.window == WINDOW_MAX);
            }
        }
        round_trip
    }

    /// Returns the fragments of a frame that have been on their way for less than `patience`.
    pub(super) fn young_fragments(&self, now: Time, patience: Duration, frame: u32) -> impl Iterator<Item = usize> {
        let young = self.in_flight.iter().rev().take_while(move |sent| now.since(sent.at) < patience);
        young.filter(move |sent| sent.frame == frame).map(|sent| sent.fragment)
    }

    /// Shrinks the window, at most once for the losses of one round. `next_number` is the number of the next datagram.
    pub(super) fn on_loss(&mut self, next_number: u64) {
        let window = self.window as i64;
        let peak = match self.last_loss.map(|loss| loss.rounds) {
            Some(0) => return,
            // The reduced window was still too large.
            Some(1) => window * (10 - LOSS_TENTHS) / 10,
            _ => window,
        };
        let loss = LossRecovery { peak: peak.max(WINDOW_MIN as i64), from_number: next_number, rounds: 0, arrived: 0 };
        self.window = loss.window();
        self.last_loss = Some(loss);
    }
}
