//! Receiving: a datagram belongs to a handshake, to a current session, or to a welcomed one. All others are dropped.

use super::flow_control::{AcceptedNumber, NumberError};
use super::link::{DatagramState, ReplyKind};
use super::notice::{CloseReason, LinkNotice};
use super::peer::Session;
use super::reassembly::FragmentOutcome;
use super::{CarrierEvent, DatagramCounters};
use crate::io::PeerEvent;
use crate::types::{NodeId, Time};
use crate::wire::datagram::{self, Body, Fragmentation, Keepalive, NACK_BYTES_MAX, SessionHeader};
use crate::wire::frame;

impl<A: Copy + Eq> DatagramState<A> {
    /// Handles an event of the carrier. Returns the number of events for the lane.
    pub(super) fn on_event(&mut self, arrival: CarrierEvent<'_, A>, sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
        match arrival {
            CarrierEvent::Datagram { from, bytes } => self.on_datagram(from, bytes, sink),
            CarrierEvent::Unreachable(address) => {
                self.on_hint(address, |session, now| session.suspect(now, CloseReason::Unreachable))
            }
            CarrierEvent::PathBroken(address) => {
                self.on_hint(address, |session, now| session.suspect(now, CloseReason::PathBroken))
            }
            CarrierEvent::TooLong(address) => self.on_hint(address, Session::recheck_path),
            CarrierEvent::Reachable(address) => {
                self.on_path(address);
                0
            }
        }
    }

    /// Applies a hint about an address to the sessions there. Returns 0, because a hint is no event for the lane.
    fn on_hint(&mut self, address: A, what: impl Fn(&mut Session<A>, Time)) -> usize {
        let now = self.now;
        let sessions = self.peers.iter_mut().filter_map(|peer| peer.session.as_mut());
        sessions.filter(|session| session.address == address).for_each(|session| what(session, now));
        0
    }

    fn on_datagram(&mut self, from: A, bytes: &[u8], sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
        self.counters.datagrams_in += 1;
        let (place, body) = match datagram::decode(bytes) {
            Ok(opened) => opened,
            Err(how) => {
                self.counters.malformed += 1;
                self.notices.malformed(self.now, from, how);
                return 0;
            }
        };
        match body {
            Body::Hello(offer, greeting) => {
                self.on_hello(from, place.limit, offer, greeting, bytes.len());
                0
            }
            Body::Welcome(offer, greeting) => self.on_welcome(from, place, offer, greeting, sink),
            Body::Reject(greeting) => {
                self.on_refusal(from, place.session, greeting);
                0
            }
            Body::UnknownSession => {
                // The peer names the id that it drew itself.
                let is_meant = |session: &Session<A>| session.theirs == place.session;
                match self.peers.iter().position(|peer| peer.session.as_ref().is_some_and(is_meant)) {
                    Some(peer) => self.end_session(peer, CloseReason::UnknownSession, sink),
                    None => {
                        self.counters.unexpected += 1;
                        0
                    }
                }
            }
            _ => {
                let is_up = |session: &Session<A>| session.own == place.session;
                let up = self.peers.iter().position(|peer| peer.session.as_ref().is_some_and(is_up));
                let Some((at, events)) = up.map(|at| (at, 0)).or_else(|| self.confirm(place.session, sink)) else {
                    self.counters.unknown_session += 1;
                    if !matches!(body, Body::Close) {
                        self.queue_reply(from, place.session, ReplyKind::UnknownSession);
                    }
                    return 0;
                };
                events + self.process(at, bytes.len(), place, &body, sink)
            }
        }
    }

    /// Handles a datagram of the current session with the peer at `at`.
    fn process(
        &mut self,
        at: usize,
        len_bytes: usize,
        place: SessionHeader,
        body: &Body<'_>,
        sink: &mut impl FnMut(PeerEvent<'_>),
    ) -> usize {
        let DatagramState { peers, counters, now, .. } = self;
        let peer = &mut peers[at];
        let Some(session) = &mut peer.session else { return 0 };
        match peer.receive_window.accept(place.number) {
            Ok(AcceptedNumber { passed: 0, late: false }) => {}
            Ok(fresh) => note_disorder(session, *now, place, body, fresh, counters),
            Err(unfit) => {
                counters.duplicated += u64::from(unfit == NumberError::Duplicate);
                counters.beyond_window += u64::from(unfit == NumberError::Beyond);
                return 0;
            }
        }
        peer.idle_timeout.observe(*now, now.since(session.received_at));
        (session.received_at, session.is_confirmed, session.suspicion) = (*now, true, None);
        if session.credits.raise_limit(place.limit) {
            session.credit_retry = None;
            session.tail.on_passed(session.credits.passed());
            if let Some(round_trip) = session.congestion.on_passed(*now, session.credits.passed()) {
                session.measured(round_trip);
            }
        }
        match *body {
            Body::Data(bytes) => {
                let events = deliver_frame(peer.id, bytes, counters, sink);
                peer.receive_window.adjust_penalty(1, events > 0);
                events
            }
            Body::Fragment { cut, fragment, bytes } => self.on_fragment(at, (cut, fragment, bytes), sink),
            Body::Nack { cut, first, missing } => {
                self.on_nack(at, &cut, first, missing);
                0
            }
            Body::Keepalive(credit) => {
                self.on_credit(at, credit, len_bytes);
                0
            }
            Body::Close => self.end_session(at, CloseReason::ClosedByPeer, sink),
            Body::Hello(..) | Body::Welcome(..) | Body::Reject(_) | Body::UnknownSession => 0,
        }
    }

    fn on_fragment(
        &mut self,
        at: usize,
        piece: (Fragmentation, usize, &[u8]),
        sink: &mut impl FnMut(PeerEvent<'_>),
    ) -> usize {
        let DatagramState { peers, counters, now, .. } = self;
        let peer = &mut peers[at];
        let wait = peer.session.as_ref().map_or_else(Default::default, Session::repair_timeout);
        let outcome = peer.reassembly.insert(*now, wait, piece, counters);
        match outcome {
            FragmentOutcome::Accepted | FragmentOutcome::Complete(_) => counters.fragments_in += 1,
            FragmentOutcome::Duplicate => counters.fragments_duplicated += 1,
            FragmentOutcome::Conflicting => counters.fragments_conflicting += 1,
            FragmentOutcome::Crowded => counters.fragments_crowded += 1,
        }
        peer.receive_window.penalize(peer.reassembly.take_abandoned());
        match outcome {
            FragmentOutcome::Complete(place) => {
                let events = deliver_frame(peer.id, peer.reassembly.frame(place), counters, sink);
                peer.receive_window.adjust_penalty(piece.0.fragments(), events > 0);
                events
            }
            FragmentOutcome::Accepted => 0,
            FragmentOutcome::Duplicate | FragmentOutcome::Conflicting | FragmentOutcome::Crowded => {
                peer.receive_window.penalize(1);
                0
            }
        }
    }

    /// Queues the requested fragments, unless they may still be on their way. A lost fragment means congestion.
    fn on_nack(&mut self, at: usize, cut: &Fragmentation, first: usize, missing: &[u8]) {
        let peer = &mut self.peers[at];
        let Some(session) = &mut peer.session else { return };
        let lost = &mut [0; NACK_BYTES_MAX][..missing.len()];
        lost.copy_from_slice(missing);
        let young = session.congestion.young_fragments(self.now, session.response_timeout(), cut.frame);
        for bit in young.filter_map(|fragment| fragment.checked_sub(first)).filter(|bit| bit / 8 < missing.len()) {
            lost[bit / 8] &= !(1 << (bit % 8));
        }
        if !peer.retransmit.on_nack(cut, first, lost) {
            self.counters.nacks_missed += 1;
        } else if let Some(byte) = lost.iter().position(|bits| *bits != 0)
            && peer.retransmit.has_sent(cut.frame, first + 8 * byte + lost[byte].trailing_zeros() as usize)
        {
            session.congestion.on_loss(session.credits.next());
        }
    }

    fn on_credit(&mut self, at: usize, credit: Keepalive, len_bytes: usize) {
        let now = self.now;
        let peer = &mut self.peers[at];
        let Some(session) = &mut peer.session else { return };
        if let Some((numbers, copies)) = credit.requested(session.credits.next()).zip(session.copies.as_mut()) {
            copies.on_request(numbers);
        }
        if credit.probe != 0 {
            // Only the longest probe is answered, or else the last one.
            let longer = session.echo.is_some_and(|(_, waiting)| waiting > len_bytes);
            session.echo = session.echo.filter(|_| longer).or(Some((credit.probe, len_bytes)));
        }
        if credit.echo != 0 && session.on_echo(now, credit.echo, credit.received_bytes as usize) {
            self.notices.push(LinkNotice::PathRestored { peer: peer.id, path_bytes: session.path_bytes });
        }
    }
}

/// Notes a datagram that follows a gap, or lies in a gap. A repeated datagram still counts as lost.
#[cold]
fn note_disorder<A: Copy>(
    session: &mut Session<A>,
    now: Time,
    header: SessionHeader,
    body: &Body<'_>,
    fresh: AcceptedNumber,
    counters: &mut DatagramCounters,
) {
    let is_repeat = header.limit == 0;
    let reordered = u64::from(fresh.late && !is_repeat);
    counters.lost = (counters.lost + fresh.passed).saturating_sub(reordered);
    counters.reordered += reordered;
    let unrepeatable = if let Body::Keepalive(keepalive) = body { keepalive.unrepeatable() } else { 0 };
    if fresh.late {
        session.gaps.on_late(header.number, is_repeat);
    } else if session.copies.is_some() && fresh.passed > unrepeatable {
        session.gaps.on_gap(now, session.repair_timeout(), header.number - fresh.passed..header.number - unrepeatable);
    }
}

/// Passes a frame to the sink if it is valid. Returns the number of events.
fn deliver_frame(
    from: NodeId,
    bytes: &[u8],
    counters: &mut DatagramCounters,
    sink: &mut impl FnMut(PeerEvent<'_>),
) -> usize {
    if !frame::decode(bytes).is_ok_and(|(kind, _, _)| kind.is_for_lane()) {
        counters.malformed += 1;
        return 0;
    }
    counters.frames_in += 1;
    counters.bytes_in += bytes.len() as u64;
    sink(PeerEvent::Frame { from, bytes });
    1
}
