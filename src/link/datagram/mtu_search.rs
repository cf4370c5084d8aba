//! Search for the longest datagram that a narrow path carries, by bisection with padded probes (RFC 8899).
//!
//! Credits count datagrams, so a link's throughput grows with their length. A tunnel that takes 50 bytes of a jumbo
//! frame must not cost six sevenths of it.
//!
//! The search repeats for as long as the path is narrow. Each round first verifies the length in use. A lost probe
//! therefore limits only its own round, and a path that narrows further is detected within a second.

use core::ops::Range;
use core::time::Duration;

use crate::types::Time;

/// Shortest time after which a probe counts as lost.
const PROBE_TIMEOUT_MIN: Duration = Duration::from_millis(20);

const ROUND_PAUSE: Duration = Duration::from_millis(400);

/// Lost probes of the length in use after which the search returns to the shortest one.
const LOST_PROBES_MAX: u32 = 6;

/// A round ends when it could gain no more than one part in this many.
const PRECISION: usize = 16;

#[derive(Clone, Debug)]
pub(super) struct MtuSearch {
    /// From the length in bytes that every path carries to the one that this path does not.
    bounds: Range<usize>,
    /// From the length in use to the shortest one that was lost in this round.
    open: Range<usize>,
    /// Whether the length in use has arrived in this round.
    is_verified: bool,
    lost_probes: u32,
    /// Number and length of the probe in flight.
    probe: Option<(u32, usize)>,
    next_at: Time,
}

impl MtuSearch {
    pub(super) fn new(now: Time, bounds: Range<usize>) -> MtuSearch {
        MtuSearch { open: bounds.clone(), bounds, is_verified: true, lost_probes: 0, probe: None, next_at: now }
    }

    /// The longest datagram that the path is known to carry.
    pub(super) fn path_bytes(&self) -> usize {
        self.open.start
    }

    pub(super) fn next_wake(&self) -> Time {
        self.next_at
    }

    /// Returns the length of the probe that is due, if any. Call [`MtuSearch::on_sent`] after sending it.
    pub(super) fn next_probe(&mut self, now: Time, rtt: Duration) -> Option<usize> {
        if now < self.next_at {
            return None;
        }
        match self.probe.take() {
            Some((_, len_bytes)) if self.is_verified => self.open.end = len_bytes,
            Some(_) => self.lost_probes += 1,
            None => {}
        }
        if self.lost_probes >= LOST_PROBES_MAX {
            *self = MtuSearch::new(now, self.bounds.clone());
        }
        if self.is_verified && self.open.len() <= self.open.start / PRECISION {
            (self.open.end, self.is_verified, self.next_at) = (self.bounds.end, false, now.plus(ROUND_PAUSE));
            return None;
        }
        self.next_at = now.plus(PROBE_TIMEOUT_MIN.max(2 * rtt));
        Some(if self.is_verified { self.open.start.midpoint(self.open.end) } else { self.open.start })
    }

    pub(super) fn on_sent(&mut self, probe: u32, len_bytes: usize) {
        self.probe = Some((probe, len_bytes));
    }

    /// Handles the answer to a probe, whose length on arrival was `got_bytes`.
    pub(super) fn on_echo(&mut self, now: Time, echo: u32, got_bytes: usize) {
        if self.probe.take_if(|probe| *probe == (echo, got_bytes)).is_some() {
            (self.open.start, self.is_verified, self.lost_probes, self.next_at) = (got_bytes, true, 0, now);
        }
    }
}
