//! [`DatagramLink`]: its state, and the order of steps in a poll.

use alloc::rc::Rc;
use alloc::vec::Vec;
use core::time::Duration;

use super::flow_control::{ReceiveWindow, window_of};
use super::keyed_random::KeyedRandom;
use super::notice::{CloseReason, NoticeQueue};
use super::peer::{DatagramPeer, DialState, KEEPALIVE_MAX, REDIAL_MIN};
use super::reassembly::Reassembly;
use super::retransmit::RetransmitBuffer;
use super::{Carrier, DATAGRAM_BYTES_MIN, DatagramCounters, LinkNotice, WINDOW_MIN};
use crate::identity::{Identity, PeerRecords, PeerRegistry};
use crate::io::pool::BufferPool;
use crate::io::{Full, LinkQueue, PeerEvent, PeerTransport};
use crate::limits::{FRAME_BYTES_MAX, PEER_OUTGOING_BYTES_MAX};
use crate::timing::AdaptiveTimeout;
use crate::timing::RateLimiter;
use crate::types::{Incarnation, NodeId, Time};
use crate::wire::hello::Greeting;

/// Replies to handshakes and strangers in one poll. Further ones are not sent.
const REPLIES_MAX: usize = 64;

/// Rate limits for replies that strangers can trigger: a burst, and then one per interval. Rejections and welcomes have
/// separate limits. A reply costs more than its trigger, and an honest sender tries again.
const REPLY_BURST: u32 = 8;
const REPLY_INTERVAL: Duration = Duration::from_millis(1);

/// Rate limits for notices about rejected hellos.
const REJECTION_NOTICE_BURST: u32 = 8;
const REJECTION_NOTICE_INTERVAL: Duration = Duration::from_millis(100);

/// Pause before a full carrier is tried again, unless it requests an earlier poll.
const FULL_PAUSE: Duration = Duration::from_micros(50);

/// Longest time for which polls without arrivals skip the sessions. Memory is released and penalties decay that late.
const QUIET_MAX: Duration = Duration::from_micros(100);

/// Response timeouts without a nack after which a frame counts as arrived. The peer requests it three times meanwhile.
const SETTLED_WAITS: u32 = 8;

/// Options of a [`DatagramLink`].
#[derive(Clone, Debug)]
pub struct DatagramOptions<A> {
    /// Identity of this node and lane.
    pub identity: Identity,
    /// The other members and their addresses for this lane. A member that dials this node may use another address, and
    /// is answered there.
    pub peers: Vec<(NodeId, A)>,
    /// Records of the peers' data directories, shared by all links of this node.
    pub registry: Rc<dyn PeerRegistry>,
    /// Key for drawing session ids. It must be unpredictable and new in every run. Known ids do not reveal others.
    pub seed: u128,
    /// Bytes of memory per peer for frames longer than a datagram, which may wait for credits or need retransmission.
    /// At least two of the longest frames. When it is full, sends are rejected as `Full`. Long frames may fill half of
    /// it.
    pub retransmit_bytes: usize,
    /// Silence after which a peer's session ends. The timeout grows if live peers are sometimes silent for longer: see
    /// `AdaptiveTimeout`. Each end sends often enough for a peer with the same setting.
    pub idle_timeout: Duration,
    /// Maximum pause before redialling.
    pub redial_max: Duration,
    /// Whether the owner polls without sleeping. The repair of losses then follows round trips of microseconds.
    pub busy_poll: bool,
}

impl<A> DatagramOptions<A> {
    /// Returns the options that suit most links.
    pub fn new(identity: Identity, peers: Vec<(NodeId, A)>, seed: u128) -> Self {
        DatagramOptions {
            identity,
            peers,
            registry: PeerRecords::unshared(),
            seed,
            retransmit_bytes: 2 * PEER_OUTGOING_BYTES_MAX,
            idle_timeout: Duration::from_secs(2),
            redial_max: Duration::from_millis(200),
            busy_poll: false,
        }
    }
}

/// Exchanges frames with the same lane of every peer, over a [`Carrier`]. Dropping the link closes all sessions.
#[derive(Debug)]
pub struct DatagramLink<C: Carrier> {
    pub(super) carrier: C,
    pub(super) state: DatagramState<C::Address>,
    /// Memory for the parts of a datagram, reused for the next one.
    pub(super) list: Vec<&'static [u8]>,
    /// The pool in which parts of long frames are held instead of being copied.
    pub(super) pool: Option<BufferPool>,
    /// False if no frame holds a part in the pool.
    pub(super) has_loans: bool,
    /// Control datagrams wait for the next poll.
    defers_control: bool,
    /// The sessions need no work before this time, unless something arrives or is sent.
    quiet_until: Time,
    /// The earliest timer of the sessions when `quiet_until` was set.
    sessions_wake: Time,
    retransmit_bytes: usize,
    idle_timeout: Duration,
}

/// Everything except the carrier, which is borrowed while it passes on its events.
#[derive(Debug)]
pub(super) struct DatagramState<A> {
    pub(super) identity: Identity,
    pub(super) peers: Vec<DatagramPeer<A>>,
    pub(super) replies: Vec<QueuedReply<A>>,
    rejection_limiter: RateLimiter,
    /// Limits notices about rejected hellos, because each may have a new reason.
    pub(super) notice_limiter: RateLimiter,
    /// Limit the welcomes for hellos in the name of a live peer, from its own address and from others.
    pub(super) welcome_limiter: RateLimiter,
    pub(super) foreign_welcome_limiter: RateLimiter,
    pub(super) registry: Rc<dyn PeerRegistry>,
    pub(super) notices: NoticeQueue<A>,
    pub(super) counters: DatagramCounters,
    random: KeyedRandom,
    pub(super) reliable: bool,
    pub(super) busy_poll: bool,
    pub(super) datagram_bytes_max: usize,
    /// The window announced to peers.
    pub(super) window: u64,
    /// Maximum interval between datagrams to a peer.
    pub(super) keepalive: Duration,
    pub(super) redial_max: Duration,
    pub(super) now: Time,
    /// When the carrier was full, if that was since the last poll.
    pub(super) full_at: Option<Time>,
}

/// A reply that belongs to no session.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueuedReply<A> {
    pub(super) to: A,
    pub(super) session: u64,
    pub(super) kind: ReplyKind,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum ReplyKind {
    /// Has the id drawn here, and the length of the hello.
    Welcome {
        own: u64,
        got_bytes: usize,
    },
    Reject(Greeting),
    UnknownSession,
}

impl<C: Carrier> PeerTransport for DatagramLink<C> {
    fn poll(&mut self, now: Time, sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
        // A released chunk counts as an event, because the log may wait for it.
        let mut events = usize::from(self.has_loans && self.release_due_loans());
        let DatagramLink { carrier, state, quiet_until, .. } = self;
        (state.now, state.full_at) = (now, None);
        let taken = carrier.poll(now, &mut |arrival| {
            *quiet_until = Time(0);
            events += state.on_event(arrival, sink);
        });
        // Arrived frames may belong to a commit, so they come before timeouts and control datagrams. The datagrams cost
        // a send each, and a flood can trigger them. They wait for the next turn, and no longer.
        self.defers_control = taken > 0 && !self.defers_control;
        if !self.defers_control && now >= self.quiet_until {
            events += self.maintain_sessions(taken > 0, sink);
        }
        self.carrier.flush();
        taken.max(events)
    }

    fn send(&mut self, to: NodeId, parts: &[&[u8]]) -> Result<(), Full<()>> {
        let Some(place) = self.state.peers.iter().position(|peer| peer.id == to) else { return Ok(()) };
        if self.state.peers[place].session.is_none() {
            return Ok(());
        }
        let len_bytes = parts.iter().map(|part| part.len()).sum::<usize>();
        assert!(len_bytes <= FRAME_BYTES_MAX, "a frame of {len_bytes} bytes is too long");
        self.quiet_until = Time(0);
        let sent = self.send_frame(place, parts, len_bytes);
        let counters = &mut self.state.counters;
        if sent.is_ok() {
            counters.frames_out += 1;
            counters.bytes_out += len_bytes as u64;
        } else {
            counters.full += 1;
        }
        sent
    }

    fn set_time(&mut self, now: Time) {
        self.state.now = now;
    }

    fn flush(&mut self) {
        for place in 0..self.state.peers.len() {
            if self.state.peers[place].retransmit.has_work() {
                self.quiet_until = Time(0);
                self.send_fragments(place);
            }
        }
        self.carrier.flush();
    }

    fn pin_peers(&mut self) {
        let connected = self.state.peers.iter().filter(|peer| peer.session.is_some());
        connected.for_each(|peer| self.state.registry.pin(peer.id));
    }

    fn next_wake(&self) -> Time {
        let has_due_loans = self.has_loans && self.state.peers.iter().any(|peer| peer.retransmit.loans().is_due());
        if self.defers_control || has_due_loans {
            return Time(0);
        }
        let state = &self.state;
        let sessions = if self.quiet_until > state.now { self.sessions_wake } else { state.sessions_wake() };
        let not_before = state.full_at.map_or(Time(0), |at| at.plus(FULL_PAUSE));
        sessions.max(not_before).min(self.carrier.next_wake())
    }

    fn queue_to(&mut self, to: NodeId, is_urgent: bool) -> Option<LinkQueue> {
        self.quiet_until = Time(0);
        let place = self.state.peers.iter().position(|peer| peer.id == to);
        Some(place.and_then(|place| self.queue_of(place, is_urgent)).unwrap_or_default())
    }

    fn is_carrying(&self, to: NodeId, given_at: Time) -> bool {
        let peer = self.state.peers.iter().find(|peer| peer.id == to);
        peer.is_some_and(|peer| peer.is_carrying(self.state.now, given_at))
    }

    fn extend_deadlines(&mut self, by: Duration) {
        self.quiet_until = Time(0);
        self.state.peers.iter_mut().for_each(|peer| peer.extend_deadlines(by));
    }
}

impl<C: Carrier> DatagramLink<C> {
    /// Changes [`DatagramOptions::idle_timeout`]. The interval between datagrams to peers stays the same.
    pub fn set_idle_timeout(&mut self, timeout: Duration) {
        self.quiet_until = Time(0);
        self.idle_timeout = timeout;
        let peers = self.state.peers.iter_mut();
        peers.for_each(|peer| peer.idle_timeout = AdaptiveTimeout::new(timeout));
    }

    /// Creates a link that dials at its first poll. Memory is allocated here, when a peer first connects, and when the
    /// first frames of a size are sent or received.
    ///
    /// # Panics
    /// If this node's id is 0 or among `peers`, if the carrier is below [`DATAGRAM_BYTES_MIN`] or [`WINDOW_MIN`], or if
    /// `retransmit_bytes` is less than two of the longest frames.
    pub fn new(options: DatagramOptions<C::Address>, carrier: C) -> DatagramLink<C> {
        let DatagramOptions { identity, peers, registry, seed, retransmit_bytes, idle_timeout, redial_max, busy_poll } =
            options;
        let (datagram_bytes_max, window) = (carrier.datagram_bytes_max(), carrier.window());
        assert!(identity.node != NodeId(0), "node id 0 is invalid");
        assert!(peers.iter().all(|(id, _)| *id != identity.node), "a node cannot be its own peer");
        assert!(datagram_bytes_max >= DATAGRAM_BYTES_MIN, "datagrams of {datagram_bytes_max} bytes are too short");
        assert!(window >= WINDOW_MIN, "a window of {window} datagrams is too small");
        assert!(
            retransmit_bytes >= 2 * FRAME_BYTES_MAX,
            "{retransmit_bytes} bytes hold less than two of the longest frames"
        );
        let window = window_of(window);
        let limiter = || RateLimiter::new(REPLY_BURST, REPLY_INTERVAL);
        let state = DatagramState {
            identity,
            peers: Vec::with_capacity(peers.len()),
            replies: Vec::with_capacity(REPLIES_MAX),
            rejection_limiter: limiter(),
            notice_limiter: RateLimiter::new(REJECTION_NOTICE_BURST, REJECTION_NOTICE_INTERVAL),
            welcome_limiter: limiter(),
            foreign_welcome_limiter: limiter(),
            registry,
            notices: NoticeQueue::new(),
            counters: DatagramCounters::default(),
            random: KeyedRandom::new(seed),
            reliable: C::RELIABLE,
            busy_poll,
            datagram_bytes_max,
            window,
            keepalive: KEEPALIVE_MAX.min(idle_timeout / 4),
            redial_max: redial_max.max(2 * REDIAL_MIN),
            now: Time(0),
            full_at: None,
        };
        let mut link = DatagramLink {
            carrier,
            state,
            list: Vec::with_capacity(1024),
            pool: None,
            has_loans: false,
            defers_control: false,
            quiet_until: Time(0),
            sessions_wake: Time(0),
            retransmit_bytes,
            idle_timeout,
        };
        for (id, address) in peers {
            link.set_peer(id, address);
        }
        link
    }

    /// Keeps the parts of long frames that lie in `pool` without a copy. Such parts must be appended records or frozen.
    #[cfg(any(test, feature = "node", feature = "sim"))]
    pub(crate) fn send_from(&mut self, pool: &BufferPool) {
        self.pool = Some(pool.clone());
    }

    /// Releases the chunks that only links still hold. Returns whether there were any.
    fn release_due_loans(&mut self) -> bool {
        let DatagramState { peers, counters, .. } = &mut self.state;
        let mut has_released = false;
        for peer in peers.iter_mut().filter(|peer| peer.retransmit.loans().is_due()) {
            let session = peer.session.as_ref().expect("the end of a session releases its frames");
            let patience = SETTLED_WAITS * session.response_timeout();
            counters.spilled_bytes += peer.retransmit.release_due(session.received_at, patience) as u64;
            has_released = true;
        }
        self.has_loans = peers.iter().any(|peer| !peer.retransmit.loans().is_empty());
        has_released
    }

    /// Adds a peer, or changes the address at which a peer is dialled next.
    pub(crate) fn set_peer(&mut self, id: NodeId, address: C::Address) {
        let state = &mut self.state;
        self.quiet_until = Time(0);
        if let Some(known) = state.peers.iter_mut().find(|peer| peer.id == id) {
            known.address = address;
            return;
        }
        let own = state.draw_id();
        let dial = DialState { own, tries: 0, sent_at: Time(0), retry_at: Time(0), base: REDIAL_MIN };
        state.peers.push(DatagramPeer {
            id,
            address,
            dials: state.identity.node < id,
            idle_timeout: AdaptiveTimeout::new(self.idle_timeout),
            incarnation: Incarnation::UNKNOWN,
            dial,
            pending: Vec::with_capacity(super::peer::PENDING_MAX),
            welcomed: 0,
            session: None,
            receive_window: ReceiveWindow::new(state.window),
            retransmit: RetransmitBuffer::new(self.retransmit_bytes),
            reassembly: Reassembly::new(),
            reported_error: None,
            was_up: false,
        });
    }

    /// Checks the sessions for timeouts, and sends everything that is due. Returns the number of events.
    fn maintain_sessions(&mut self, is_busy: bool, sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
        let events = (0..self.state.peers.len()).map(|place| self.state.check_session(place, sink)).sum();
        self.send_due();
        if !is_busy {
            self.sessions_wake = self.state.sessions_wake();
            self.quiet_until = self.sessions_wake.min(self.state.now.plus(QUIET_MAX));
        }
        events
    }

    /// Whether a session with this peer is established.
    pub fn is_up(&self, peer: NodeId) -> bool {
        self.state.peers.iter().any(|known| known.id == peer && known.session.is_some())
    }

    /// Returns the counters since creation.
    pub fn counters(&self) -> &DatagramCounters {
        &self.state.counters
    }

    /// Returns the oldest notice for the operator, if there is one. A bounded number is kept.
    pub fn next_notice(&mut self) -> Option<LinkNotice<C::Address>> {
        self.state.notices.pop()
    }

    /// Returns the carrier.
    pub fn carrier(&self) -> &C {
        &self.carrier
    }

    /// Returns the carrier for changes.
    pub fn carrier_mut(&mut self) -> &mut C {
        &mut self.carrier
    }
}

impl<C: Carrier> Drop for DatagramLink<C> {
    fn drop(&mut self) {
        self.send_close();
    }
}

impl<A: Copy + Eq> DatagramState<A> {
    /// Returns the earliest timer of all sessions and dials.
    fn sessions_wake(&self) -> Time {
        self.peers.iter().map(|peer| peer.next_wake(self.keepalive)).min().unwrap_or(Time::NEVER)
    }

    /// Returns a number that cannot be predicted without the seed.
    pub(super) fn draw(&mut self) -> u64 {
        self.random.next_u64()
    }

    /// Returns a new session id, which is never 0.
    pub(super) fn draw_id(&mut self) -> u64 {
        self.draw() | 1
    }

    /// Checks the session with one peer for timeouts. Returns the number of events.
    fn check_session(&mut self, place: usize, sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
        let now = self.now;
        let peer = &mut self.peers[place];
        peer.expire_pending(now);
        let Some(session) = &peer.session else { return 0 };
        peer.retransmit.expire(now);
        peer.receive_window.penalize(peer.reassembly.take_abandoned());
        peer.receive_window.decay_penalty(now);
        let Some(why) = session.close_reason(now, peer.idle_timeout.get()) else { return 0 };
        self.counters.timeouts += u64::from(matches!(why, CloseReason::TimedOut(_) | CloseReason::OutOfCredits));
        self.end_session(place, why, sink)
    }

    /// Ends a session. Returns the number of events.
    pub(super) fn end_session(
        &mut self,
        place: usize,
        why: CloseReason,
        sink: &mut impl FnMut(PeerEvent<'_>),
    ) -> usize {
        let Some(session) = self.peers[place].session.take() else { return 0 };
        let own = self.draw_id();
        let pause = self.next_backoff(place);
        let now = self.now;
        let peer = &mut self.peers[place];
        peer.retransmit.reset();
        (peer.dial.own, peer.dial.tries, peer.dial.retry_at) = (own, 0, now.plus(pause));
        self.notices.push(LinkNotice::Ended { peer: peer.id, address: session.address, why });
        sink(PeerEvent::Down { peer: peer.id, by_peer: why.by_peer() });
        1
    }

    /// Returns a random pause before the next hello, so that nodes do not dial in step.
    pub(super) fn next_backoff(&mut self, place: usize) -> Duration {
        let drawn = self.draw();
        let dial = &mut self.peers[place].dial;
        let base = dial.base;
        dial.base = (base * 2).min(self.redial_max / 2);
        base + Duration::from_nanos(drawn % (base.as_nanos() as u64).max(1))
    }

    /// Queues a reply, which is sent after all arrivals were handled.
    pub(super) fn queue_reply(&mut self, to: A, session: u64, kind: ReplyKind) {
        let welcomes = matches!(kind, ReplyKind::Welcome { .. });
        if self.replies.len() < REPLIES_MAX && (welcomes || self.rejection_limiter.try_acquire(self.now)) {
            self.replies.push(QueuedReply { to, session, kind });
        } else {
            self.counters.unanswered += 1;
        }
    }
}
