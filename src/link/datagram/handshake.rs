//! The handshake of a session: hello, welcome, and the first datagram that names the welcomed session.

use super::flow_control::PROBES_HELD;
use super::link::{DatagramState, ReplyKind};
use super::notice::LinkNotice;
use super::peer::{DatagramPeer, DialState, PENDING_FOR, PENDING_MAX, PendingSession, REDIAL_MIN, Session};
use super::repeats::SentCopies;
use super::{DATAGRAM_BYTES_MIN, WINDOW_MIN};
use crate::io::PeerEvent;
use crate::types::StoreId;
use crate::wire::datagram::{SessionHeader, SessionParameters};
use crate::wire::hello::{Extensions, Greeting, Hello, HelloError, Welcome};

/// Smallest window that an end may announce.
const LIMIT_MIN: u64 = WINDOW_MIN as u64 - PROBES_HELD;

/// A live peer is heard within this number of keepalive intervals.
const HEARD_WITHIN: u32 = 2;

/// The upper half of the session id in a hello that a node of 0.1.3 repeats: see [`Hello::has_first_version`].
const REPETITION_MARK: u64 = u32::from_be_bytes(*b"FALL") as u64;

impl<A: Copy + Eq> DatagramState<A> {
    /// Handles a request for a session. The session begins only when a datagram names the id of the welcome.
    pub(super) fn on_hello(
        &mut self,
        from: A,
        limit: u64,
        offer: SessionParameters,
        greeting: Greeting,
        len_bytes: usize,
    ) {
        let Greeting::Hello(hello) = greeting else { return };
        if hello.has_first_version() && offer.session >> 32 == REPETITION_MARK {
            return;
        }
        let at = match self.admit(&hello) {
            Ok(at) => at,
            Err(refusal) => {
                self.counters.rejected += 1;
                self.queue_reply(from, offer.session, ReplyKind::Reject(Greeting::Reject(refusal)));
                let who = hello.node.unwrap_or_default();
                let known = self.peers.iter_mut().find(|peer| peer.id == who);
                let is_told = known.as_ref().is_some_and(|peer| peer.reported_error == Some(refusal));
                if !is_told && self.notice_limiter.try_acquire(self.now) {
                    if let Some(peer) = known {
                        peer.reported_error = Some(refusal);
                    }
                    self.notices.push(LinkNotice::Rejected { who, address: from, refusal });
                }
                return;
            }
        };
        let is_up = |session: &Session<A>| session.theirs == offer.session;
        let fits = offer.datagram_bytes_max as usize >= DATAGRAM_BYTES_MIN && limit >= LIMIT_MIN;
        if !fits || self.peers[at].session.as_ref().is_some_and(is_up) {
            self.counters.unexpected += 1;
            return;
        }
        if !self.may_welcome(at, from) {
            self.counters.hellos_unanswered += 1;
            return;
        }
        let own = self.add_pending(at, from, limit, &offer, (hello.store, hello.extensions), len_bytes);
        self.queue_reply(from, offer.session, ReplyKind::Welcome { own, got_bytes: len_bytes });
    }

    /// Whether to answer a valid hello of this peer.
    ///
    /// While the peer is heard, hellos in its name are probably forged, and the answers are limited. Forged hellos from
    /// other addresses cannot use up the limit for the peer's own. After a restart the old session is silent, because
    /// nobody else can send in it, and every hello is answered.
    fn may_welcome(&mut self, at: usize, from: A) -> bool {
        let Some(session) = &self.peers[at].session else { return true };
        if !self.is_heard(session) {
            return true;
        }
        let is_there = session.address == from;
        let ration = if is_there { &mut self.welcome_limiter } else { &mut self.foreign_welcome_limiter };
        ration.try_acquire(self.now)
    }

    /// Returns the id of a welcomed session. A repeated hello gets the same id, as long as there is room.
    fn add_pending(
        &mut self,
        at: usize,
        address: A,
        limit: u64,
        offer: &SessionParameters,
        (store, extensions): (StoreId, Extensions),
        hello_bytes: usize,
    ) -> u64 {
        let (own, chosen) = (self.draw_id(), self.draw() as usize % PENDING_MAX);
        let now = self.now;
        let peer = &mut self.peers[at];
        peer.expire_pending(now);
        let same = |pending: &&mut PendingSession<A>| pending.theirs == offer.session && pending.address == address;
        if let Some(pending) = peer.pending.iter_mut().find(same) {
            (pending.until, pending.hello_bytes) = (now.plus(PENDING_FOR), hello_bytes);
            return pending.own;
        }
        peer.welcomed += 1;
        let pending = PendingSession {
            own,
            theirs: offer.session,
            address,
            store,
            extensions,
            datagram_bytes_max: offer.datagram_bytes_max as usize,
            limit,
            hello_bytes,
            welcomed: peer.welcomed,
            until: now.plus(PENDING_FOR),
        };
        // Replaces a random entry, so that a flood of forged hellos rarely displaces an honest one.
        if peer.pending.len() < PENDING_MAX {
            peer.pending.push(pending);
        } else {
            peer.pending[chosen] = pending;
        }
        own
    }

    /// Begins the welcomed session that a datagram names. Returns the peer's index and the number of events.
    pub(super) fn confirm(&mut self, session: u64, sink: &mut impl FnMut(PeerEvent<'_>)) -> Option<(usize, usize)> {
        let find = |peer: &DatagramPeer<A>| peer.pending.iter().position(|pending| pending.own == session);
        let (at, place) = self.peers.iter().enumerate().find_map(|(at, peer)| Some((at, find(peer)?)))?;
        let pending = self.peers[at].pending[place];
        self.peers[at].pending.retain(|other| other.welcomed > pending.welcomed);
        if self.registry.check(self.peers[at].id, pending.store, pending.extensions.incarnation).is_err() {
            return None;
        }
        Some((at, self.establish(at, &pending, sink)))
    }

    /// Handles the answer to a hello. Returns the number of events.
    pub(super) fn on_welcome(
        &mut self,
        from: A,
        place: SessionHeader,
        offer: SessionParameters,
        greeting: Greeting,
        sink: &mut impl FnMut(PeerEvent<'_>),
    ) -> usize {
        let Greeting::Welcome(welcome) = greeting else { return 0 };
        let asked = |peer: &DatagramPeer<A>| peer.has_dialled(place.session);
        let fits = offer.datagram_bytes_max as usize >= DATAGRAM_BYTES_MIN && place.limit >= LIMIT_MIN;
        let Some(at) = self.peers.iter().position(asked).filter(|_| fits) else {
            self.counters.unexpected += 1;
            return 0;
        };
        if let Err(refusal) = self.check_welcome(at, &welcome) {
            self.counters.rejected += 1;
            self.back_off(at);
            let peer = &mut self.peers[at];
            if peer.reported_error.replace(refusal) != Some(refusal) {
                self.notices.push(match refusal {
                    HelloError::UnknownNode { found } => {
                        LinkNotice::WrongNode { expected: peer.id, address: from, found }
                    }
                    _ => LinkNotice::Rejected { who: welcome.node, address: from, refusal },
                });
            }
            return 0;
        }
        let DatagramPeer { address, dial: DialState { sent_at, .. }, .. } = self.peers[at];
        let pending = PendingSession {
            own: place.session,
            theirs: offer.session,
            address,
            store: welcome.store,
            extensions: welcome.extensions,
            datagram_bytes_max: offer.datagram_bytes_max as usize,
            limit: place.limit,
            hello_bytes: 0,
            welcomed: 0,
            until: self.now,
        };
        let events = self.establish(at, &pending, sink);
        let now = self.now;
        if let Some(session) = &mut self.peers[at].session {
            session.set_rtt(now.since(sent_at));
            session.confirm_path(now, offer.received_bytes as usize);
        }
        events
    }

    /// Handles the rejection of a hello.
    pub(super) fn on_refusal(&mut self, from: A, session: u64, greeting: Greeting) {
        let Greeting::Reject(refusal) = greeting else { return };
        let asked = |peer: &DatagramPeer<A>| peer.has_dialled(session);
        let Some(at) = self.peers.iter().position(asked) else {
            self.counters.unexpected += 1;
            return;
        };
        self.counters.rejected += 1;
        self.registry.rejected_by(self.peers[at].id, refusal);
        self.back_off(at);
        let peer = &mut self.peers[at];
        if peer.reported_error.replace(refusal) != Some(refusal) {
            self.notices.push(match refusal {
                HelloError::WrongNode { expected, .. } => {
                    LinkNotice::WrongNode { expected: peer.id, address: from, found: expected }
                }
                _ => LinkNotice::RejectedBy { peer: peer.id, address: from, refusal },
            });
        }
    }

    fn establish(&mut self, at: usize, pending: &PendingSession<A>, sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
        let mut events = self.end_session(at, super::CloseReason::Replaced, sink);
        let DatagramState { now, window, datagram_bytes_max, .. } = *self;
        let peer = &mut self.peers[at];
        let mut session = Session::new(pending, window, datagram_bytes_max, now);
        session.busy_poll = self.busy_poll;
        if self.reliable {
            session.trust_path();
        } else {
            session.copies = Some(SentCopies::new());
        }
        peer.receive_window.reset();
        peer.retransmit.reset();
        peer.reassembly.reset();
        self.registry.connected(peer.id, pending.store, pending.extensions);
        let incarnation = pending.extensions.incarnation;
        if peer.was_up && peer.incarnation != incarnation {
            // Whatever ended the last session, its process is gone.
            sink(PeerEvent::Down { peer: peer.id, by_peer: true });
            events += 1;
        }
        peer.incarnation = incarnation;
        self.counters.reconnects += u64::from(core::mem::replace(&mut peer.was_up, true));
        (peer.reported_error, peer.dial.base) = (None, REDIAL_MIN);
        let path_bytes = session.path_bytes;
        self.notices.push(LinkNotice::Connected { peer: peer.id, address: session.address, path_bytes });
        peer.session = Some(session);
        sink(PeerEvent::Up(peer.id));
        events += 1;
        events
    }

    /// Repeats hello or welcome at once, and soon again: earlier ones may have been lost before this path existed.
    pub(super) fn on_path(&mut self, address: A) {
        let now = self.now;
        for at in 0..self.peers.len() {
            let peer = &mut self.peers[at];
            if peer.address == address && peer.must_dial() {
                (peer.dial.base, peer.dial.retry_at) = (REDIAL_MIN, now);
            }
            peer.expire_pending(now);
            let there = peer.pending.iter().filter(|pending| pending.address == address);
            if let Some(&pending) = there.max_by_key(|pending| pending.welcomed) {
                let PendingSession { own, theirs, hello_bytes, .. } = pending;
                self.queue_reply(address, theirs, ReplyKind::Welcome { own, got_bytes: hello_bytes });
            }
        }
    }

    /// Postpones the next hello, because an early retry would not help.
    fn back_off(&mut self, at: usize) {
        self.peers[at].dial.base = self.redial_max / 2;
        let pause = self.next_backoff(at);
        self.peers[at].dial.retry_at = self.now.plus(pause);
    }

    /// Returns the index of the peer that sent `hello`, or why the hello is rejected.
    fn admit(&self, hello: &Hello) -> Result<usize, HelloError> {
        self.identity.review_hello(hello, &*self.registry, |id| {
            let (place, peer) = self.peers.iter().enumerate().find(|(_, peer)| peer.id == id)?;
            let is_alive = peer.session.as_ref().is_some_and(|session| self.is_heard(session));
            Some((place, is_alive.then_some(peer.incarnation)))
        })
    }

    /// Whether the peer still sends in this session.
    fn is_heard(&self, session: &Session<A>) -> bool {
        self.now.since(session.received_at) < HEARD_WITHIN * session.keepalive(self.keepalive)
    }

    fn check_welcome(&self, at: usize, welcome: &Welcome) -> Result<(), HelloError> {
        self.identity.review_welcome(self.peers[at].id, welcome, &*self.registry)
    }

    /// Returns this end's parameters for a session.
    pub(super) fn offer(&self, own: u64, got_bytes: usize) -> SessionParameters {
        SessionParameters {
            session: own,
            datagram_bytes_max: self.datagram_bytes_max as u32,
            received_bytes: got_bytes as u32,
        }
    }
}
