//! State of one peer: the current session, and welcomed ones that are not confirmed yet.

use alloc::vec::Vec;
use core::time::Duration;

use super::congestion::Congestion;
use super::flow_control::{CreditClass, Credits, ReceiveWindow};
use super::mtu_search::MtuSearch;
use super::notice::CloseReason;
use super::reassembly::Reassembly;
use super::repeats::{GapRequests, SentCopies, TailProbe};
use super::retransmit::RetransmitBuffer;
use crate::timing::AdaptiveTimeout;
use crate::types::{Incarnation, NodeId, StoreId, Time};
use crate::wire::datagram::{HEADER_BYTES, SessionHeader};
use crate::wire::hello::{Extensions, HelloError};

/// Minimum pause before the first redial. The actual pause is up to twice as long.
pub(super) const REDIAL_MIN: Duration = Duration::from_millis(10);

/// Welcomed sessions of one peer that may wait for confirmation.
pub(super) const PENDING_MAX: usize = 16;

/// Time for the confirmation of a welcomed session.
pub(super) const PENDING_FOR: Duration = Duration::from_secs(2);

/// Maximum interval between datagrams to a peer.
pub(super) const KEEPALIVE_MAX: Duration = Duration::from_millis(100);

/// Minimum of round-trip times and response timeouts.
const RTT_MIN: Duration = Duration::from_micros(200);

/// Minimum of repair timeouts in a link that is polled without sleeping. A tail probe waits twice as long, so that the
/// acknowledgement of a fast write comes first.
const POLLED_REPAIR_MIN: Duration = Duration::from_micros(15);

/// Number of recent probes whose echo measures the round trip.
pub(super) const TIMED_PROBES: usize = 16;

/// Minimum pause between requests for credits. Only few such requests may go unanswered.
const CREDIT_RETRY_MIN: Duration = Duration::from_millis(1);

/// Maximum of round-trip times and response timeouts.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// Maximum pause between requests for credits.
const CREDIT_RETRY_MAX: Duration = Duration::from_millis(250);

/// Minimum time for an answer of a peer that was reported as gone.
const SUSPICION_TIMEOUT: Duration = Duration::from_millis(4);

/// Approximate number of probes within [`SUSPICION_TIMEOUT`].
const SUSPICION_PROBES: u32 = 4;

/// Interval between long probes of a path that carries them. Long datagrams are lost until a narrowed path is detected,
/// while heartbeats pass. With [`LOST_PROBES_MAX`] that takes less than a second.
const PATH_PROBE_INTERVAL: Duration = Duration::from_millis(400);

/// First interval between long probes of a path that does not answer them.
const PATH_PROBE_MIN: Duration = Duration::from_millis(20);

/// Maximum interval between long probes of a narrow path.
const PATH_PROBE_MAX: Duration = Duration::from_secs(2);

/// Long probes without an answer after which the path counts as narrow.
///
/// From the second one on, a loss counts only if a short probe sent with the long one was answered. Otherwise an outage
/// or general loss is to blame, not the length. With 30 % loss, the long probe is answered in 49 of 100 cases, and only
/// the short one in 15. Eleven such losses before an answer have a chance of one in 20 million: once in three months.
/// With a limit of four it would be once a minute.
const LOST_PROBES_MAX: u32 = 12;

/// Number of unanswered probes after which their interval doubles, up to [`PATH_PROBE_INTERVAL`].
const PROBES_BEFORE_BACKOFF: u32 = 16;

/// Unanswered probes after which a new session reports its path as narrow.
const LOST_PROBES_REPORTED: u32 = 4;

/// Returns the datagram length for a path that does not carry the configured one.
pub(super) fn fallback_bytes(wanted: usize) -> usize {
    const USUAL: usize = 1200;
    if wanted > USUAL { USUAL } else { super::DATAGRAM_BYTES_MIN }
}

#[derive(Debug)]
pub(super) struct DatagramPeer<A> {
    pub(super) id: NodeId,
    pub(super) address: A,
    pub(super) dials: bool,
    /// Silence after which the session ends.
    pub(super) idle_timeout: AdaptiveTimeout,
    /// Incarnation of the process in the last session.
    pub(super) incarnation: Incarnation,
    pub(super) dial: DialState,
    pub(super) pending: Vec<PendingSession<A>>,
    /// Number of welcomes so far, which orders the pending sessions.
    pub(super) welcomed: u64,
    pub(super) session: Option<Session<A>>,
    /// Reused by later sessions, as are `retransmit` and `reassembly`.
    pub(super) receive_window: ReceiveWindow,
    pub(super) retransmit: RetransmitBuffer,
    pub(super) reassembly: Reassembly,
    /// The last rejection that was reported.
    pub(super) reported_error: Option<HelloError>,
    pub(super) was_up: bool,
}

/// An attempt to begin a session.
#[derive(Debug)]
pub(super) struct DialState {
    /// Id that this end drew for the session.
    pub(super) own: u64,
    pub(super) tries: u32,
    pub(super) sent_at: Time,
    pub(super) retry_at: Time,
    pub(super) base: Duration,
}

/// A welcomed session that no datagram has confirmed yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingSession<A> {
    pub(super) own: u64,
    pub(super) theirs: u64,
    pub(super) address: A,
    pub(super) store: StoreId,
    pub(super) extensions: Extensions,
    pub(super) datagram_bytes_max: usize,
    pub(super) limit: u64,
    /// Length of the hello on arrival.
    pub(super) hello_bytes: usize,
    pub(super) welcomed: u64,
    pub(super) until: Time,
}

/// An established session.
#[derive(Debug)]
pub(super) struct Session<A> {
    pub(super) address: A,
    /// Id that the peer's datagrams name.
    pub(super) own: u64,
    /// Id that this end's datagrams name.
    pub(super) theirs: u64,
    pub(super) credits: Credits,
    pub(super) congestion: Congestion,
    /// `None` if no datagram is repeated, because the carrier is reliable.
    pub(super) copies: Option<SentCopies>,
    pub(super) gaps: GapRequests,
    pub(super) tail: TailProbe,
    /// Whether the link is polled without sleeping.
    pub(super) busy_poll: bool,
    pub(super) received_at: Time,
    /// The peer has sent a datagram in this session, so it knows that the session is established.
    pub(super) is_confirmed: bool,
    pub(super) sent_at: Time,
    /// Longest datagram that both ends accept.
    pub(super) wanted_bytes: usize,
    /// Longest datagram that the path is known to carry.
    pub(super) path_bytes: usize,
    pub(super) path: MtuDiscovery,
    /// Smoothed round-trip time.
    pub(super) rtt: Duration,
    pub(super) shortest_rtt: Duration,
    /// The last two round trips as measured, without a minimum.
    last_rtts: [Duration; 2],
    pub(super) probe: u32,
    /// When the last probes were sent, by their numbers. Further probes may leave before the first echo arrives.
    pub(super) probe_times: [Time; TIMED_PROBES],
    /// A probe to be answered: its number, and its length on arrival.
    pub(super) echo: Option<(u32, usize)>,
    /// Requests for credits, if a datagram has to wait for them.
    pub(super) credit_retry: Option<RetryTimer>,
    /// Set while the peer may be gone.
    pub(super) suspicion: Option<Suspicion>,
    /// The peer must learn at once that this session is established.
    pub(super) must_announce: bool,
}

/// Probes whether the session is over.
#[derive(Clone, Copy, Debug)]
pub(super) struct Suspicion {
    pub(super) timer: RetryTimer,
    why: CloseReason,
}

/// Timer of a repeated request.
#[derive(Clone, Copy, Debug)]
pub(super) struct RetryTimer {
    pub(super) since: Time,
    pub(super) next_at: Time,
    pub(super) pause: Duration,
}

/// Probes whether the path carries the configured length.
#[derive(Clone, Debug, Default)]
pub(super) struct MtuDiscovery {
    pub(super) next_at: Time,
    pub(super) pause: Duration,
    /// Number of the last long probe, until it is answered.
    pub(super) pending_probe: Option<u32>,
    /// Number of the short probe that accompanied the last long one.
    pub(super) control_probe: Option<u32>,
    control_answered: bool,
    /// Long probes since the last one that was answered.
    tries: u32,
    /// Long probes whose loss counts: see [`LOST_PROBES_MAX`].
    lost_probes: u32,
    /// The path was reported as narrow.
    pub(super) is_reported: bool,
    /// Set while the path is narrow.
    pub(super) search: Option<MtuSearch>,
}

impl<A: Copy> DatagramPeer<A> {
    pub(super) fn must_dial(&self) -> bool {
        self.dials && self.session.is_none()
    }

    /// Whether this end awaits the answer to a hello that stated this session id.
    pub(super) fn has_dialled(&self, session: u64) -> bool {
        self.must_dial() && session == self.dial.own && self.dial.tries > 0
    }

    /// Removes welcomed sessions that were not confirmed in time.
    pub(super) fn expire_pending(&mut self, now: Time) {
        self.pending.retain(|pending| now < pending.until);
    }

    /// Whether a frame may still be on its way: see [`crate::io::PeerTransport::is_carrying`].
    pub(super) fn is_carrying(&self, now: Time, given_at: Time) -> bool {
        let Some(session) = &self.session else { return false };
        // Missing fragments are requested after a timeout, and arrive a round trip later.
        self.retransmit.is_carrying(now, given_at, 2 * session.response_timeout())
    }

    /// Postpones deadlines: see [`crate::io::PeerTransport::extend_deadlines`].
    pub(super) fn extend_deadlines(&mut self, by: Duration) {
        self.pending.iter_mut().for_each(|pending| pending.until = pending.until.plus(by));
        let Some(session) = &mut self.session else { return };
        session.received_at = session.received_at.plus(by);
        session.probe_times = session.probe_times.map(|at| at.plus(by));
        if let Some(suspicion) = &mut session.suspicion {
            suspicion.timer.since = suspicion.timer.since.plus(by);
        }
    }

    /// When to look after this peer although nothing has arrived.
    pub(super) fn next_wake(&self, keepalive: Duration) -> Time {
        let Some(session) = &self.session else {
            return if self.dials { self.dial.retry_at } else { Time::NEVER };
        };
        let asking = |asking: &Option<RetryTimer>| asking.map_or(Time::NEVER, |asking| asking.next_at);
        let timers = [
            session.received_at.plus(self.idle_timeout.get()),
            session.sent_at.plus(session.keepalive(keepalive)),
            session.path.next_at,
            session.path.search.as_ref().map_or(Time::NEVER, MtuSearch::next_wake),
            asking(&session.credit_retry),
            asking(&session.suspicion.map(|suspicion| suspicion.timer)),
            session.gaps.next_wake(),
            session.tail_probe_at(),
            self.reassembly.next_wake(),
            self.receive_window.new_credits_at(),
        ];
        let owes = session.echo.is_some() || self.receive_window.has_new_credits();
        let ready = owes && session.credits.allows(CreditClass::Control)
            || session.must_announce
            || self.retransmit.has_work() && session.may_send_fragment();
        if ready { Time(0) } else { timers.into_iter().min().unwrap_or(Time::NEVER) }
    }
}

impl<A: Copy> Session<A> {
    pub(super) fn new(pending: &PendingSession<A>, own_window: u64, own_max: usize, now: Time) -> Session<A> {
        let wanted_bytes = own_max.min(pending.datagram_bytes_max);
        Session {
            address: pending.address,
            own: pending.own,
            theirs: pending.theirs,
            credits: Credits::new(pending.limit, own_window),
            congestion: Congestion::new(),
            copies: None,
            gaps: GapRequests::new(),
            tail: TailProbe::default(),
            busy_poll: false,
            received_at: now,
            is_confirmed: false,
            sent_at: now,
            wanted_bytes,
            path_bytes: fallback_bytes(wanted_bytes),
            path: MtuDiscovery::new(now),
            rtt: 5 * RTT_MIN,
            shortest_rtt: WAIT_MAX,
            last_rtts: [5 * RTT_MIN; 2],
            probe: 0,
            probe_times: [now; TIMED_PROBES],
            echo: None,
            credit_retry: None,
            suspicion: None,
            must_announce: true,
        }
    }

    /// Returns the header of the next datagram, which announces the credits of `window`.
    pub(super) fn next_header(&self, window: &mut ReceiveWindow) -> SessionHeader {
        SessionHeader { session: self.theirs, number: self.credits.next(), limit: window.advertise() }
    }

    pub(super) fn may_send_fragment(&self) -> bool {
        self.credits.allows(CreditClass::Fragment) && self.congestion.has_room()
    }

    pub(super) fn fragment_bytes(&self) -> usize {
        (self.path_bytes - HEADER_BYTES).min(crate::wire::datagram::FRAGMENT_BYTES_MAX) & !7
    }

    /// Returns the time within which most answers arrive.
    pub(super) fn response_timeout(&self) -> Duration {
        (self.rtt + self.rtt / 2).clamp(RTT_MIN, WAIT_MAX)
    }

    /// Returns the time after which a missing datagram is requested. A timeout that is too short only costs datagrams,
    /// so a polled link ignores a single slow round trip.
    pub(super) fn repair_timeout(&self) -> Duration {
        if !self.busy_poll {
            return self.response_timeout();
        }
        let rtt = self.last_rtts[0].min(self.last_rtts[1]);
        (rtt + rtt / 2).clamp(POLLED_REPAIR_MIN, WAIT_MAX)
    }

    /// Returns when the next tail probe is due. Requests for credits replace the probes that would be no faster.
    pub(super) fn tail_probe_at(&self) -> Time {
        let Some(timeouts) = self.tail.timeouts().filter(|_| self.copies.is_some()) else { return Time::NEVER };
        let pause = timeouts * self.repair_timeout();
        if self.credit_retry.is_some() && pause >= CREDIT_RETRY_MIN {
            Time::NEVER
        } else {
            self.tail.sent_at.plus(pause)
        }
    }

    /// Returns the maximum interval between datagrams to the peer, given the usual one. The interval is shorter until
    /// the peer has confirmed the session, because the peer may not know yet that it is established.
    pub(super) fn keepalive(&self, keepalive: Duration) -> Duration {
        if self.is_confirmed { keepalive } else { keepalive.min(2 * self.response_timeout()) }
    }

    /// Adds a measurement to the smoothed round-trip time.
    pub(super) fn measured(&mut self, rtt: Duration) {
        self.last_rtts = [rtt, self.last_rtts[0]];
        let rtt = rtt.clamp(RTT_MIN, WAIT_MAX);
        self.shortest_rtt = self.shortest_rtt.min(rtt);
        self.rtt = (7 * self.rtt + rtt) / 8;
    }

    /// Replaces the estimated round-trip time by the first measurement.
    pub(super) fn set_rtt(&mut self, rtt: Duration) {
        self.last_rtts = [rtt; 2];
        self.rtt = rtt.clamp(RTT_MIN, WAIT_MAX);
        self.shortest_rtt = self.rtt;
    }

    /// Starts to request credits, because a datagram has to wait for them.
    pub(super) fn request_credits(&mut self, now: Time) {
        let pause = self.response_timeout().max(CREDIT_RETRY_MIN);
        self.credit_retry.get_or_insert(RetryTimer { since: now, next_at: now.plus(pause), pause });
    }

    /// Starts to probe whether the session is over, after a hint with the reason `why`.
    pub(super) fn suspect(&mut self, now: Time, why: CloseReason) {
        let pause = SUSPICION_TIMEOUT.max(4 * self.rtt) / SUSPICION_PROBES;
        let asking = RetryTimer { since: now, next_at: now, pause };
        let suspicion = self.suspicion.get_or_insert(Suspicion { timer: asking, why });
        // A closed port says more than a broken path.
        if why.by_peer() {
            suspicion.why = why;
        }
    }

    /// Returns why the session is over, or `None` while it is not.
    pub(super) fn close_reason(&self, now: Time, idle_timeout: Duration) -> Option<CloseReason> {
        if let Some(Suspicion { timer: RetryTimer { since, pause, .. }, why }) = self.suspicion
            && now.since(since) >= SUSPICION_PROBES * pause
        {
            return Some(why);
        }
        // A new hello needs no credits. Datagrams that the peer still sends here are answered with "unknown session".
        if !self.credits.allows(CreditClass::Probe) && now.since(self.probe_at(self.probe)) >= CREDIT_RETRY_MAX {
            return Some(CloseReason::OutOfCredits);
        }
        (now.since(self.received_at) >= idle_timeout).then_some(CloseReason::TimedOut(idle_timeout))
    }

    /// Evaluates the last long probe and schedules the next one. Returns whether to report the path as narrow.
    pub(super) fn start_path_probe(&mut self, now: Time) -> bool {
        let carries = self.path_bytes == self.wanted_bytes;
        let path = &mut self.path;
        let missed = path.pending_probe.take().is_some();
        let to_blame = !path.needs_control_probe() || path.control_answered || !carries;
        path.lost_probes += u32::from(missed && to_blame);
        (path.control_probe, path.control_answered) = (None, false);
        if carries && path.lost_probes >= LOST_PROBES_MAX {
            self.path_bytes = fallback_bytes(self.wanted_bytes);
            path.pause = PATH_PROBE_MIN;
        }
        path.tries = path.tries.saturating_add(1);
        if self.path_bytes == self.wanted_bytes {
            let doubled = (path.tries / PROBES_BEFORE_BACKOFF).min(8);
            path.next_at = now.plus((PATH_PROBE_MIN * (1 << doubled)).min(PATH_PROBE_INTERVAL).max(2 * self.rtt));
        } else {
            path.next_at = now.plus(path.pause.max(2 * self.rtt));
            path.pause = (2 * path.pause).min(PATH_PROBE_MAX);
        }
        let narrow = self.path_bytes < self.wanted_bytes && path.lost_probes >= LOST_PROBES_REPORTED;
        if narrow {
            path.search.get_or_insert(MtuSearch::new(now, self.path_bytes..self.wanted_bytes));
        }
        narrow && !core::mem::replace(&mut path.is_reported, true)
    }

    /// Probes the path at once after a hint that it carries less than before, unless an answer is already missing.
    pub(super) fn recheck_path(&mut self, now: Time) {
        let path = &mut self.path;
        if self.path_bytes == self.wanted_bytes && path.tries == 0 && path.next_at != Time::NEVER {
            (path.tries, path.lost_probes, path.next_at) = (1, 1, now);
        }
    }

    /// Uses the full length without probes, because the carrier guarantees it.
    pub(super) fn trust_path(&mut self) {
        (self.path_bytes, self.path.next_at) = (self.wanted_bytes, Time::NEVER);
    }

    /// Uses the full length if the peer has received a hello of that length.
    pub(super) fn confirm_path(&mut self, now: Time, got_bytes: usize) {
        if got_bytes >= self.wanted_bytes && self.path.next_at != Time::NEVER {
            self.path_bytes = self.wanted_bytes;
            self.path.answered(now);
        }
    }

    fn probe_at(&self, probe: u32) -> Time {
        self.probe_times[probe as usize % TIMED_PROBES]
    }

    /// Handles the answer to a probe, whose length on arrival was `got_bytes`. Returns whether to report a recovered
    /// path.
    pub(super) fn on_echo(&mut self, now: Time, echo: u32, got_bytes: usize) -> bool {
        if self.probe.checked_sub(echo).is_some_and(|age| (age as usize) < TIMED_PROBES) && got_bytes > 0 {
            self.measured(now.since(self.probe_at(echo)));
        }
        if let Some(search) = &mut self.path.search {
            search.on_echo(now, echo, got_bytes);
        }
        self.path.control_answered |= self.path.control_probe == Some(echo);
        if self.path.pending_probe != Some(echo) || got_bytes < self.wanted_bytes {
            return false;
        }
        self.path_bytes = self.wanted_bytes;
        self.path.answered(now);
        core::mem::replace(&mut self.path.is_reported, false)
    }
}

impl MtuDiscovery {
    fn new(now: Time) -> MtuDiscovery {
        MtuDiscovery { next_at: now, pause: PATH_PROBE_MIN, ..MtuDiscovery::default() }
    }

    /// Restarts the search after a long probe was answered.
    fn answered(&mut self, now: Time) {
        *self = MtuDiscovery { is_reported: self.is_reported, ..MtuDiscovery::new(now.plus(PATH_PROBE_INTERVAL)) };
    }

    /// Whether to send a short probe with the next long one, because an answer is missing.
    pub(super) fn needs_control_probe(&self) -> bool {
        self.lost_probes > 0
    }
}

impl RetryTimer {
    /// Returns whether the request is due, and schedules the next one.
    pub(super) fn try_fire(&mut self, now: Time) -> bool {
        let due = self.next_at <= now;
        if due {
            self.next_at = now.plus(self.pause);
        }
        due
    }

    /// As [`RetryTimer::try_fire`], with growing pauses.
    pub(super) fn try_fire_with_backoff(&mut self, now: Time) -> bool {
        if self.next_at <= now {
            self.pause = (2 * self.pause).min(CREDIT_RETRY_MAX);
        }
        self.try_fire(now)
    }
}
