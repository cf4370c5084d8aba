//! Detection of stalls: a turn was due, but other threads had the core or the machine was suspended.
//!
//! Messages that peers sent during a stall are still unread, so the silence of a peer proves nothing. The lane extends
//! the deadlines of its peers by the stall: see [`crate::raft::Raft::extend_deadlines`] and
//! [`crate::io::PeerTransport::extend_deadlines`].

use core::time::Duration;

use crate::types::Time;

/// A turn that is this late shows that other threads want the core. Without contention a turn is late by microseconds.
const CONTENTION_DELAY: Duration = Duration::from_millis(2);

/// Lateness of a turn that counts although the turn before had no work.
const LATE_MIN: Duration = Duration::from_micros(100);

/// How long an idle lane does not spin after it found contention. Doubles while each spin meets contention again.
const SPIN_PAUSE_MIN: Duration = Duration::from_millis(100);
const SPIN_PAUSE_MAX: Duration = Duration::from_secs(10);

/// The least time between two readings of the system's count of waits. Each reading costs a system call.
const WAITS_PERIOD: Duration = Duration::from_millis(1);

/// Finds how long a woken lane has waited for its core. Nothing shows when an event should have woken the lane, but the
/// system counts the time until it ran.
#[derive(Debug, Default)]
pub(crate) struct CoreWaits {
    /// The longest block since the last reading, up to when the lane had its core again.
    longest_block: Duration,
    next_reading: Time,
}

impl CoreWaits {
    pub(crate) fn note_block(&mut self, duration: Duration) {
        self.longest_block = self.longest_block.max(duration);
    }

    /// Returns a wait of at least [`LATE_MIN`], if a reading is due and shows one. The count that `read` returns also
    /// has the waits within turns, which are recorded already.
    pub(crate) fn take(&mut self, now: Time, read: impl FnOnce() -> Duration) -> Option<Duration> {
        if now < self.next_reading {
            return None;
        }
        self.next_reading = now.plus(WAITS_PERIOD);
        Some(read().min(core::mem::take(&mut self.longest_block))).filter(|waited| *waited >= LATE_MIN)
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct StallDetector {
    turn_started_at: Time,
    next_turn_at: Time,
    /// The core counts as contended until this time.
    contended_until: Time,
    spin_pause: Duration,
}

impl Default for StallDetector {
    fn default() -> StallDetector {
        StallDetector {
            turn_started_at: Time(0),
            next_turn_at: Time::NEVER,
            contended_until: Time(0),
            spin_pause: SPIN_PAUSE_MIN,
        }
    }
}

impl StallDetector {
    /// Returns how late the turn begins that starts now, if it follows one with work or is late by [`LATE_MIN`].
    #[inline]
    pub(crate) fn lateness(&self, now: Time) -> Option<Duration> {
        let counts = self.next_turn_at == self.turn_started_at || now >= self.next_turn_at.plus(LATE_MIN);
        counts.then(|| now.since(self.next_turn_at))
    }

    /// Sets when the next turn should begin. It may begin earlier.
    pub(crate) fn expect_turn(&mut self, due: Time) {
        self.next_turn_at = due;
    }

    /// Starts a turn. If it is late by more than `heartbeat`, returns by how much to extend the deadlines of peers.
    ///
    /// The stall may have begun right after the last turn, so the extension is the whole time since then, minus one
    /// heartbeat. That one keeps a lane able to find a failed leader even if all its turns are late.
    #[inline]
    pub(crate) fn begin_turn(&mut self, now: Time, heartbeat: Duration) -> Option<Duration> {
        let late = now.since(self.next_turn_at);
        let last = core::mem::replace(&mut self.turn_started_at, now);
        if late >= CONTENTION_DELAY && now >= self.contended_until {
            let again = now.since(self.contended_until) < self.spin_pause;
            self.spin_pause = if again { (2 * self.spin_pause).min(SPIN_PAUSE_MAX) } else { SPIN_PAUSE_MIN };
            self.contended_until = now.plus(self.spin_pause);
        }
        (late > heartbeat).then(|| now.since(last) - heartbeat)
    }

    /// Whether other threads want the core. A lane that spins there loses time: the scheduler makes it wait for its
    /// fair share, or for all other threads after each yield.
    pub(crate) fn is_contended(&self, now: Time) -> bool {
        now < self.contended_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT: Duration = Duration::from_millis(30);

    fn at(millis: u64) -> Time {
        Time(0).plus(Duration::from_millis(millis))
    }

    #[test]
    fn turn_counts_as_stalled_when_late_by_more_than_a_heartbeat() {
        let mut stalls = StallDetector::default();
        assert_eq!(stalls.begin_turn(at(1000), HEARTBEAT), None, "the first turn is never late");
        stalls.expect_turn(at(1100));
        assert_eq!(stalls.begin_turn(at(1050), HEARTBEAT), None);
        assert_eq!(stalls.begin_turn(at(1130), HEARTBEAT), None);
        assert_eq!(stalls.begin_turn(at(1230), HEARTBEAT), Some(Duration::from_millis(70)));
    }

    #[test]
    fn wait_for_the_core_is_read_once_in_a_period_and_limited_by_the_longest_block() {
        let micros = Duration::from_micros;
        let mut waits = CoreWaits::default();
        assert_eq!(waits.take(at(1), || micros(500)), None);
        for block in [300, 50] {
            waits.note_block(micros(block));
            assert_eq!(waits.take(at(1).plus(micros(999)), || panic!("no reading is due")), None);
        }
        assert_eq!(waits.take(at(2), || micros(400)), Some(micros(300)));
        waits.note_block(micros(5000));
        assert_eq!(waits.take(at(7), || micros(99)), None);
    }

    #[test]
    fn spin_pause_doubles_while_core_stays_contended() {
        let mut stalls = StallDetector::default();
        let mut now = at(1000);
        let mut rests = Vec::new();
        for _ in 0..9 {
            stalls.expect_turn(now);
            now = now.plus(CONTENTION_DELAY);
            stalls.begin_turn(now, HEARTBEAT);
            assert!(stalls.is_contended(now));
            rests.push(stalls.contended_until.since(now).as_millis());
            now = stalls.contended_until;
        }
        assert_eq!(rests, [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000]);
        now = now.plus(SPIN_PAUSE_MAX);
        stalls.expect_turn(now);
        stalls.begin_turn(now.plus(CONTENTION_DELAY), HEARTBEAT);
        assert_eq!(stalls.spin_pause, SPIN_PAUSE_MIN, "contention is new after a quiet time");
    }
}
