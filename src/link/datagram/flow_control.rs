//! Flow control of a session: which datagram numbers were received, and which may be sent.

use alloc::boxed::Box;
use alloc::vec;
use core::time::Duration;

use crate::types::Time;

/// Maximum window, whatever the carrier can buffer.
const WINDOW_MAX: usize = 8192;

/// Numbers beyond the limit that may be used to request credits. The announced window is smaller by as many.
pub(super) const PROBES_HELD: u64 = 16;

/// Maximum number of fragments in flight. A short frame waits for no more than these.
pub(super) const FRAGMENTS_IN_FLIGHT_MAX: u64 = 256;

/// Time after which one useless datagram is forgiven: see [`ReceiveWindow::penalize`].
const PENALTY_DECAY: Duration = Duration::from_micros(250);

/// Returns the window to announce for a carrier.
pub(super) fn window_of(carrier_window: usize) -> u64 {
    carrier_window.min(WINDOW_MAX) as u64 - PROBES_HELD
}

/// Returns the number of datagrams after which the sender must learn of new credits.
fn step_of(window: u64) -> u64 {
    (window / 4).clamp(1, 64)
}

/// Datagram numbers received, and credits granted.
#[derive(Debug)]
pub(super) struct ReceiveWindow {
    /// One beyond the highest number received.
    end: u64,
    /// Bitmap of the numbers received below `end`. The bit is the number modulo the number of bits.
    received: Box<[u64]>,
    /// Highest limit announced.
    advertised: u64,
    window: u64,
    /// Useless datagrams that are not forgiven. The window is smaller by as many.
    penalty: u64,
    decayed_at: Time,
}

/// A datagram number that was received for the first time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AcceptedNumber {
    /// Numbers skipped just before this one.
    pub(super) passed: u64,
    /// The number had been skipped earlier.
    pub(super) late: bool,
}

/// Why a datagram number is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NumberError {
    /// Received before, or too old to tell.
    Duplicate,
    /// Beyond the credits granted.
    Beyond,
}

impl ReceiveWindow {
    pub(super) fn new(window: u64) -> ReceiveWindow {
        let bits = (2 * window).next_power_of_two().max(1024) as usize;
        ReceiveWindow {
            end: 0,
            received: vec![0; bits / 64].into_boxed_slice(),
            advertised: window,
            window,
            penalty: 0,
            decayed_at: Time(0),
        }
    }

    pub(super) fn reset(&mut self) {
        self.received.fill(0);
        (self.end, self.advertised, self.penalty) = (0, self.window, 0);
    }

    fn bits(&self) -> u64 {
        self.received.len() as u64 * 64
    }

    /// Records a received number.
    pub(super) fn accept(&mut self, number: u64) -> Result<AcceptedNumber, NumberError> {
        if number >= self.advertised + PROBES_HELD {
            return Err(NumberError::Beyond);
        }
        if number + self.bits() < self.end {
            return Err(NumberError::Duplicate);
        }
        let late = number < self.end;
        let passed = number.saturating_sub(self.end);
        let from = self.end;
        if !late {
            // The skipped numbers, at most a window and the probes, are not received yet.
            for passed in from..number {
                let (word, bit) = self.place(passed);
                self.received[word] &= !bit;
            }
            self.end = number + 1;
        }
        let (word, bit) = self.place(number);
        if late && self.received[word] & bit != 0 {
            return Err(NumberError::Duplicate);
        }
        self.received[word] |= bit;
        Ok(AcceptedNumber { passed, late })
    }

    fn place(&self, number: u64) -> (usize, u64) {
        let at = number % self.bits();
        ((at / 64) as usize, 1 << (at % 64))
    }

    /// Returns the limit to announce: the other end may number its datagrams below it.
    pub(super) fn advertise(&mut self) -> u64 {
        self.advertised = self.advertised.max(self.credit_limit());
        self.advertised
    }

    fn credit_limit(&self) -> u64 {
        self.end + self.window - self.penalty
    }

    /// Whether there are enough new credits to announce them.
    pub(super) fn has_new_credits(&self) -> bool {
        self.credit_limit() >= self.advertised + step_of(self.window)
    }

    /// When there will be enough new credits to announce, if nothing else arrives.
    pub(super) fn new_credits_at(&self) -> Time {
        let lacks = (self.advertised + step_of(self.window)).saturating_sub(self.credit_limit());
        if lacks == 0 || lacks > self.penalty {
            Time::NEVER
        } else {
            self.decayed_at.plus(PENALTY_DECAY * lacks as u32)
        }
    }

    /// Shrinks the window because of useless datagrams. Each grant of credits costs a send, so a flood gets them only
    /// with time, or for useful datagrams. Datagrams beyond the window are dropped unread.
    pub(super) fn penalize(&mut self, datagrams: usize) {
        self.penalty = (self.penalty + datagrams as u64).min(self.window);
    }

    /// Grows the window again for useful datagrams, or shrinks it for useless ones.
    pub(super) fn adjust_penalty(&mut self, datagrams: usize, is_useful: bool) {
        if is_useful {
            self.penalty = self.penalty.saturating_sub(datagrams as u64);
        } else {
            self.penalize(datagrams);
        }
    }

    /// Forgives useless datagrams as time passes.
    pub(super) fn decay_penalty(&mut self, now: Time) {
        if self.penalty == 0 {
            self.decayed_at = now;
            return;
        }
        let more = now.since(self.decayed_at).as_nanos() as u64 / PENALTY_DECAY.as_nanos() as u64;
        if more > 0 {
            self.penalty = self.penalty.saturating_sub(more);
            self.decayed_at = now;
        }
    }
}

/// Priority in the use of credits. Each class leaves a reserve to those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CreditClass {
    /// Requests credits when there are none.
    Probe,
    /// Grants credits, and sends and answers probes.
    Control,
    /// A complete frame, or a nack.
    Data,
    /// A fragment of a long frame.
    Fragment,
}

/// Datagram numbers that this end may use.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Credits {
    next: u64,
    /// The next number must be below this limit.
    limit: u64,
    window: u64,
    /// Reserved for granting credits, so that both ends can still do that when neither may send frames.
    reserve: u64,
}

impl Credits {
    /// Begins a session. `limit` is the first limit announced by the other end, which is its window.
    pub(super) fn new(limit: u64, own_window: u64) -> Credits {
        let window = limit.min(WINDOW_MAX as u64);
        // Enough to announce credits for everything that the other end may send.
        let reserve = (own_window / step_of(own_window) + 2).min(window / 2);
        Credits { next: 0, limit: window, window, reserve }
    }

    pub(super) fn allows(&self, class: CreditClass) -> bool {
        let Credits { next, limit, window, reserve } = *self;
        match class {
            CreditClass::Probe => next < limit + PROBES_HELD,
            CreditClass::Control => next < limit,
            CreditClass::Data => next + reserve < limit,
            CreditClass::Fragment => {
                next + reserve + window / 4 < limit && next + window < limit + FRAGMENTS_IN_FLIGHT_MAX
            }
        }
    }

    /// Returns the number of the next datagram. [`Credits::spend`] uses it up.
    pub(super) fn next(&self) -> u64 {
        self.next
    }

    /// Returns the number before which all datagrams have arrived or are lost.
    pub(super) fn passed(&self) -> u64 {
        self.limit - self.window
    }

    pub(super) fn spend(&mut self) {
        self.next += 1;
    }

    /// Applies a limit announced by the other end. Returns whether it grants credits. Ignores any excess over the
    /// window.
    pub(super) fn raise_limit(&mut self, limit: u64) -> bool {
        let limit = limit.min(self.next + self.window);
        let news = limit > self.limit;
        self.limit = self.limit.max(limit);
        news
    }
}
