//! Repeats the last datagram of a frame, if that datagram is lost. A short frame has no other datagram.
//!
//! The receiver sees a loss as a gap in the datagrams' numbers, and requests these numbers. The sender keeps copies,
//! and repeats a copy under its first number, so no frame arrives twice. A loss at the end of a burst leaves no gap.
//! A sender whose peer has not confirmed the burst in its credits therefore sends a *tail probe*. The probe reveals
//! the gap, and its echo replaces lost credits. The peer's link answers, so a slow disk causes no further probe.
//!
//! Requests and probes back off, and end after a few tries. Raft's heartbeats reveal the losses that remain.
//! A keepalive states how many datagrams before it have no copy. Otherwise lost requests would cause further requests.

use alloc::collections::VecDeque;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;

use crate::timing::RateLimiter;
use crate::types::Time;
use crate::wire::datagram::{Body, Fragmentation};

/// Limits of the copies for one peer. New copies replace the oldest copies.
const COPIES_MAX: usize = 256;
const COPY_BYTES_MAX: usize = 256 << 10;

/// Maximum number of gaps that are requested at a time.
const GAPS_MAX: usize = 8;

/// Maximum number of requests for one gap, and of repeats of one datagram. A gap stays if the sender has no copy.
pub(super) const REQUESTS_MAX: u32 = 4;

/// Rate limit for requests: a burst, and then one per interval.
const REQUEST_BURST: u32 = 64;
const REQUEST_INTERVAL: Duration = Duration::from_micros(100);

/// Maximum number of tail probes without new credits.
pub(super) const TAIL_PROBES_MAX: u32 = 6;

/// The sender's copies of recent datagrams.
#[derive(Debug)]
pub(super) struct SentCopies {
    ring: Vec<u8>,
    /// The position after the newest copy. A position modulo the ring's length is an offset.
    head: u64,
    copies: VecDeque<SentCopy>,
    /// False if no copy is requested.
    has_requests: bool,
}

#[derive(Debug)]
struct SentCopy {
    number: u64,
    /// The division of the frame, if the datagram is its last fragment.
    cut: Option<Fragmentation>,
    position: u64,
    len_bytes: usize,
    is_requested: bool,
    repeats: u32,
}

fn offset_of(position: u64) -> usize {
    (position % COPY_BYTES_MAX as u64) as usize
}

impl SentCopies {
    pub(super) fn new() -> SentCopies {
        let copies = VecDeque::with_capacity(COPIES_MAX);
        SentCopies { ring: vec![0; COPY_BYTES_MAX], head: 0, copies, has_requests: false }
    }

    /// Copies the body of a datagram: a whole frame, or with `cut` a frame's last fragment.
    pub(super) fn keep(&mut self, number: u64, cut: Option<Fragmentation>, parts: &[&[u8]]) {
        let len_bytes = parts.iter().map(|part| part.len()).sum();
        if len_bytes > COPY_BYTES_MAX {
            return;
        }
        if offset_of(self.head) + len_bytes > COPY_BYTES_MAX {
            self.head = self.head.next_multiple_of(COPY_BYTES_MAX as u64);
        }
        if self.copies.len() == COPIES_MAX {
            self.copies.pop_front();
        }
        let position = self.head;
        self.copies.push_back(SentCopy { number, cut, position, len_bytes, is_requested: false, repeats: 0 });
        for part in parts {
            self.ring[offset_of(self.head)..][..part.len()].copy_from_slice(part);
            self.head += part.len() as u64;
        }
        while self.copies.pop_front_if(|oldest| self.head - oldest.position > COPY_BYTES_MAX as u64).is_some() {}
    }

    /// Returns the number that follows the newest copy.
    pub(super) fn end(&self) -> u64 {
        self.copies.back().map_or(0, |newest| newest.number + 1)
    }

    /// Notes the peer's request for these numbers.
    pub(super) fn on_request(&mut self, numbers: Range<u64>) {
        let first = self.copies.partition_point(|copy| copy.number < numbers.start);
        for copy in self.copies.range_mut(first..).take_while(|copy| copy.number < numbers.end) {
            copy.is_requested = copy.repeats < REQUESTS_MAX;
            self.has_requests |= copy.is_requested;
        }
    }

    /// Passes the number, the body and the bytes of each requested datagram to `send`.
    pub(super) fn repeat(&mut self, mut send: impl FnMut(u64, Body<'_>, &[u8])) {
        if !core::mem::take(&mut self.has_requests) {
            return;
        }
        for copy in self.copies.iter_mut().filter(|copy| copy.is_requested) {
            copy.is_requested = false;
            copy.repeats += 1;
            let bytes = &self.ring[offset_of(copy.position)..][..copy.len_bytes];
            let last_fragment = copy.cut.map(|cut| Body::Fragment { cut, fragment: cut.fragments() - 1, bytes });
            send(copy.number, last_fragment.unwrap_or(Body::Data(bytes)), bytes);
        }
    }
}

/// The gaps that the receiver requests.
#[derive(Debug)]
pub(super) struct GapRequests {
    gaps: VecDeque<NumberGap>,
    limiter: RateLimiter,
    /// Whether the path has ever reordered datagrams. A gap then gets time to close by itself.
    is_reordering: bool,
}

#[derive(Debug)]
struct NumberGap {
    numbers: Range<u64>,
    missing: u64,
    requests: u32,
    request_at: Time,
}

impl GapRequests {
    pub(super) fn new() -> GapRequests {
        let limiter = RateLimiter::new(REQUEST_BURST, REQUEST_INTERVAL);
        GapRequests { gaps: VecDeque::with_capacity(GAPS_MAX), limiter, is_reordering: false }
    }

    /// Notes that these numbers were skipped.
    pub(super) fn on_gap(&mut self, now: Time, timeout: Duration, numbers: Range<u64>) {
        if self.gaps.len() == GAPS_MAX {
            self.gaps.pop_front();
        }
        let request_at = if self.is_reordering { now.plus(timeout) } else { now };
        self.gaps.push_back(NumberGap { missing: numbers.end - numbers.start, numbers, requests: 0, request_at });
    }

    /// Notes the first arrival of a number that was skipped.
    pub(super) fn on_late(&mut self, number: u64, is_repeat: bool) {
        self.is_reordering |= !is_repeat;
        self.gaps.retain_mut(|gap| {
            gap.missing -= u64::from(gap.numbers.contains(&number));
            gap.missing > 0
        });
    }

    pub(super) fn next_wake(&self) -> Time {
        self.gaps.iter().map(|gap| gap.request_at).min().unwrap_or(Time::NEVER)
    }

    /// Returns the numbers of the next request that is due.
    pub(super) fn next_request(&mut self, now: Time, timeout: Duration) -> Option<Range<u64>> {
        loop {
            let place = self.gaps.iter().position(|gap| gap.request_at <= now)?;
            let gap = &mut self.gaps[place];
            gap.request_at = now.plus(timeout * (1 << gap.requests));
            gap.requests += 1;
            let numbers = gap.numbers.clone();
            if gap.requests == REQUESTS_MAX {
                self.gaps.remove(place);
            }
            if self.limiter.try_acquire(now) {
                return Some(numbers);
            }
        }
    }
}

/// The sender's timer for tail probes.
#[derive(Debug, Default)]
pub(super) struct TailProbe {
    /// The number of the last frame or fragment, until the peer's credits show that it has left the network.
    unconfirmed: Option<u64>,
    /// The time of the last frame, fragment or tail probe.
    pub(super) sent_at: Time,
    probes: u32,
}

impl TailProbe {
    pub(super) fn on_sent(&mut self, now: Time, number: u64) {
        self.unconfirmed = Some(number);
        self.sent_at = now;
    }

    /// Notes that the datagrams before the number `end` have left the network.
    pub(super) fn on_passed(&mut self, end: u64) {
        self.unconfirmed.take_if(|number| *number < end);
        self.probes = 0;
    }

    pub(super) fn on_probe(&mut self, now: Time) {
        self.sent_at = now;
        self.probes += 1;
    }

    /// Returns the number of timeouts from `sent_at` to the next probe, if a probe is to follow.
    pub(super) fn timeouts(&self) -> Option<u32> {
        (self.unconfirmed.is_some() && self.probes < TAIL_PROBES_MAX).then(|| 2 << self.probes)
    }
}
