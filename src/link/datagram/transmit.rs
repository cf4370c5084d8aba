//! Sending: handshakes, frames, fragments, and the control datagrams of a session.

use alloc::vec::Vec;
use core::ops::Range;

use super::flow_control::{CreditClass, ReceiveWindow};
use super::link::{DatagramLink, DatagramState, QueuedReply, ReplyKind};
use super::peer::{DatagramPeer, Session, fallback_bytes};
use super::reassembly::Reassembly;
use super::retransmit::{OutgoingFragment, RetransmitBuffer};
use super::{Carrier, DatagramCounters, LinkNotice};
use crate::io::{Full, LinkQueue};
use crate::types::Time;
use crate::wire::datagram::{
    self, Body, Fragmentation, HEADER_BYTES, HELLO_BYTES, KEEPALIVE_BYTES, Keepalive, NACK_BYTES_MAX, SessionHeader,
};
use crate::wire::hello::Greeting;

/// Fragments sent to one peer in a row.
const FRAGMENTS_AT_ONCE: usize = 64;

/// Unanswered hellos after which a peer is reported as unreachable.
const REPORT_AFTER: u32 = 4;

static ZEROS: [u8; 1024] = [0; 1024];

/// Sends datagrams, and counts them.
struct Transmitter<'a, C: Carrier> {
    carrier: &'a mut C,
    list: &'a mut Vec<&'static [u8]>,
    counters: &'a mut DatagramCounters,
    full_at: &'a mut Option<Time>,
    now: Time,
}

/// Sends the datagrams of one session.
struct SessionTransmitter<'a, C: Carrier> {
    session: &'a mut Session<C::Address>,
    receive_window: &'a mut ReceiveWindow,
    out: Transmitter<'a, C>,
}

impl<C: Carrier> DatagramLink<C> {
    /// Sends everything that is due, including replies.
    pub(super) fn send_due(&mut self) {
        self.send_replies();
        for place in 0..self.state.peers.len() {
            if self.state.peers[place].session.is_some() {
                self.send_repeats(place);
                self.send_control(place);
                self.send_nacks(place);
                self.send_fragments(place);
            } else if self.state.peers[place].dials && self.state.peers[place].dial.retry_at <= self.state.now {
                self.dial(place);
            }
        }
    }

    /// Sends one frame: see [`crate::io::PeerTransport::send`].
    pub(super) fn send_frame(&mut self, place: usize, parts: &[&[u8]], len_bytes: usize) -> Result<(), Full<()>> {
        let Some((mut peer, ..)) = self.transmitter_to(place) else { return Ok(()) };
        if HEADER_BYTES + len_bytes > peer.session.path_bytes {
            return self.send_long_frame(place, parts, len_bytes);
        }
        if !peer.session.credits.allows(CreditClass::Data) {
            peer.session.request_credits(peer.out.now);
            return Err(Full(()));
        }
        let header = peer.next_header();
        peer.send_sealed(&datagram::encode_data_header(header, len_bytes), parts)?;
        if let Some(copies) = &mut peer.session.copies {
            copies.keep(header.number, None, parts);
            peer.session.tail.on_sent(peer.out.now, header.number);
        }
        Ok(())
    }

    /// Sends a frame that exceeds one datagram, without a copy as far as possible. The rest is buffered.
    fn send_long_frame(&mut self, place: usize, parts: &[&[u8]], len_bytes: usize) -> Result<(), Full<()>> {
        let Some((mut peer, retransmit, _)) = self.transmitter_to(place) else { return Ok(()) };
        let cut = retransmit.cut(len_bytes, peer.session.fragment_bytes());
        let mut sent = 0;
        if C::RELIABLE && !retransmit.has_unsent() {
            let count = cut.fragments();
            while sent < count && peer.session.may_send_fragment() {
                let head = fragment_head(peer.next_header(), cut, sent);
                if peer.send_range(&head, parts, cut.range(sent)).is_err() {
                    break;
                }
                peer.on_fragment_sent(cut, sent);
                sent += 1;
            }
            if sent == count {
                retransmit.skip();
                return Ok(());
            }
            if sent == 0 && *peer.out.full_at == Some(peer.out.now) {
                return Err(Full(()));
            }
        }
        // If fragments were sent already, the buffer is empty and the frame fits.
        let DatagramState { peers, counters, now, .. } = &mut self.state;
        let held_bytes = peers[place].retransmit.push(*now, cut, parts, sent, self.pool.as_ref())?;
        counters.held_bytes += held_bytes as u64;
        self.has_loans |= held_bytes > 0;
        self.send_fragments(place);
        Ok(())
    }

    /// Sends as many fragments to one peer as credits and carrier allow.
    pub(super) fn send_fragments(&mut self, place: usize) {
        let Some((mut peer, retransmit, _)) = self.transmitter_to(place) else { return };
        retransmit.recut(peer.session.fragment_bytes());
        let mut left = FRAGMENTS_AT_ONCE;
        while left > 0
            && peer.session.may_send_fragment()
            && let Some(piece) = retransmit.next_fragment()
        {
            if peer.send_kept(retransmit, &piece).is_err() {
                return;
            }
            peer.out.counters.retransmitted += u64::from(piece.is_repair);
            retransmit.on_sent(peer.out.now, &piece, !C::RELIABLE);
            peer.on_fragment_sent(piece.cut, piece.fragment);
            left -= 1;
        }
        if left > 0 && retransmit.has_work() && !peer.session.may_send_fragment() {
            peer.session.request_credits(peer.out.now);
        }
    }

    /// Returns the fragments that have not arrived, if there is a session. With `is_urgent`, asks the peer for news.
    pub(super) fn queue_of(&mut self, place: usize, is_urgent: bool) -> Option<LinkQueue> {
        let (mut peer, retransmit, _) = self.transmitter_to(place)?;
        let in_flight_bytes = peer.session.congestion.in_flight_bytes();
        if is_urgent && in_flight_bytes > 0 && !retransmit.has_work() {
            if peer.session.congestion.take_unprobed() {
                peer.send_probe(CreditClass::Data, 0);
            }
            peer.session.request_credits(peer.out.now);
        }
        let bytes = (retransmit.unsent_bytes() + in_flight_bytes) as u64;
        let recent_round_trip = peer.session.rtt;
        Some(LinkQueue { bytes, round_trip: peer.session.shortest_rtt.min(recent_round_trip), recent_round_trip })
    }

    /// Sends the repeats, the requests for repeats and the tail probe that are due. A send that fails counts as a try.
    fn send_repeats(&mut self, place: usize) {
        let Some((mut peer, ..)) = self.transmitter_to(place) else { return };
        let Session { copies: Some(copies), theirs, address, .. } = peer.session else { return };
        copies.repeat(|number, body, bytes| {
            let head = datagram::encode_header(SessionHeader { session: *theirs, number, limit: 0 }, &body);
            let sent = peer.out.send_list(*address, |list| list.extend([&head, bytes]));
            peer.out.counters.repeated += u64::from(sent.is_ok());
        });
        let now = peer.out.now;
        while let Some(numbers) = peer.session.gaps.next_request(now, peer.session.repair_timeout()) {
            let request = peer.keepalive_body(Keepalive::requesting(numbers));
            let _ = peer.send_body(CreditClass::Data, &request, 0);
        }
        if peer.session.tail_probe_at() <= now {
            peer.session.tail.on_probe(now);
            peer.out.counters.tail_probes += u64::from(peer.send_probe(CreditClass::Control, 0).is_some());
        }
    }

    /// Sends the credits, probes and echoes that are due.
    fn send_control(&mut self, place: usize) {
        let keepalive = self.state.keepalive;
        let Some((mut peer, ..)) = self.transmitter_to(place) else { return };
        let now = peer.out.now;
        let mut narrow = false;
        if peer.session.path.next_at <= now {
            narrow = peer.session.start_path_probe(now);
            if let Some(probe) = peer.send_probe(CreditClass::Control, peer.session.wanted_bytes) {
                peer.session.path.pending_probe = Some(probe);
                if peer.session.path.needs_control_probe() {
                    peer.session.path.control_probe = peer.send_probe(CreditClass::Control, 0);
                }
            }
        }
        peer.search_mtu();
        let starves = peer.session.credit_retry.as_mut().is_some_and(|asking| asking.try_fire_with_backoff(now));
        if starves || peer.session.suspicion.as_mut().is_some_and(|suspicion| suspicion.timer.try_fire(now)) {
            peer.out.counters.credit_requests += u64::from(starves);
            peer.send_probe(CreditClass::Probe, 0);
        }
        let due = peer.session.sent_at.plus(peer.session.keepalive(keepalive)) <= now;
        if peer.session.must_announce {
            peer.session.must_announce = peer.send_probe(CreditClass::Control, 0).is_none();
        } else if due || peer.session.echo.is_some() || peer.receive_window.has_new_credits() {
            if peer.send_keepalive(CreditClass::Control, 0, 0).is_ok() {
                peer.session.echo = None;
            } else if !peer.session.credits.allows(CreditClass::Control) {
                peer.session.request_credits(now);
                peer.session.sent_at = now;
            }
        }
        if narrow {
            let Session { wanted_bytes, path_bytes, .. } = *peer.session;
            let peer = self.state.peers[place].id;
            self.state.notices.push(LinkNotice::PathNarrow { peer, wanted_bytes, path_bytes });
        }
    }

    /// Requests missing fragments of incomplete frames.
    fn send_nacks(&mut self, place: usize) {
        let Some((mut peer, _, reassembly)) = self.transmitter_to(place) else { return };
        let wait = peer.session.repair_timeout();
        while let Some(missing) = reassembly.next_nack(peer.out.now, wait, peer.out.counters) {
            if C::RELIABLE {
                continue;
            }
            let body =
                Body::Nack { cut: missing.cut, first: missing.first, missing: &missing.bitmap[..missing.len_bytes] };
            // In the class of frames, a nack leaves the reserve to credits.
            if peer.send_body(CreditClass::Data, &body, 0).is_ok() {
                peer.out.counters.nacks_sent += 1;
            }
        }
    }

    /// Sends a hello, as long as the path should carry. Some retries are shorter, in case it does not.
    fn dial(&mut self, place: usize) {
        let state = &mut self.state;
        let pause = state.next_backoff(place);
        let DatagramPeer { id, address, .. } = state.peers[place];
        let located = self.carrier.locate(id, address);
        if located.is_some_and(|now_at| now_at != address) {
            // With the same id, an answer from the earlier address would begin a session with the new one.
            state.peers[place].dial.own = state.draw_id();
        }
        let peer = &mut state.peers[place];
        let (now, wanted) = (state.now, state.datagram_bytes_max);
        let dial = &mut peer.dial;
        (dial.sent_at, dial.retry_at) = (now, now.plus(pause));
        let Some(to) = located else { return };
        peer.address = to;
        // The addresses of a name take turns, too. This sequence has no period, so each address gets both lengths.
        let is_short = dial.tries >= 2 && (dial.tries - 2).count_ones().is_multiple_of(2);
        dial.tries = dial.tries.saturating_add(1);
        let (own, tries) = (dial.own, dial.tries);
        if tries == REPORT_AFTER {
            state.notices.push(LinkNotice::Unreachable { peer: id, address: to });
        }
        let len_bytes = if is_short { fallback_bytes(wanted) } else { wanted };
        let at = SessionHeader { session: 0, number: 0, limit: state.window };
        let greeting = Greeting::Hello(state.identity.hello(id).stating(state.registry.origin()));
        let body = Body::Hello(state.offer(own, 0), greeting);
        self.send_handshake(to, at, &body, len_bytes.max(HELLO_BYTES));
    }

    fn send_replies(&mut self) {
        let mut replies = core::mem::take(&mut self.state.replies);
        for QueuedReply { to, session, kind } in replies.drain(..) {
            let state = &self.state;
            let at = SessionHeader { session, number: 0, limit: 0 };
            match kind {
                ReplyKind::Welcome { own, got_bytes } => {
                    let greeting = Greeting::Welcome(state.identity.welcome().stating(state.registry.origin()));
                    let body = Body::Welcome(state.offer(own, got_bytes), greeting);
                    let at = SessionHeader { limit: state.window, ..at };
                    let len_bytes = got_bytes.min(state.datagram_bytes_max).max(HELLO_BYTES);
                    self.send_handshake(to, at, &body, len_bytes);
                }
                ReplyKind::Reject(greeting) => self.send_handshake(to, at, &Body::Reject(greeting), 0),
                ReplyKind::UnknownSession => self.send_handshake(to, at, &Body::UnknownSession, 0),
            }
        }
        self.state.replies = replies;
    }

    /// Sends a datagram that belongs to no session. It is lost if the carrier is full.
    fn send_handshake(&mut self, to: C::Address, at: SessionHeader, body: &Body<'_>, pad_to: usize) {
        let DatagramLink { carrier, list, state, .. } = self;
        let DatagramState { counters, full_at, now, .. } = state;
        let mut out = Transmitter { carrier, list, counters, full_at, now: *now };
        let _ = out.send_padded(to, at, body, pad_to);
    }

    /// Closes all sessions, so that the peers need not wait for a timeout.
    pub(super) fn send_close(&mut self) {
        for place in 0..self.state.peers.len() {
            let Some((mut peer, ..)) = self.transmitter_to(place) else { continue };
            let _ = peer.send_body(CreditClass::Probe, &Body::Close, 0);
        }
        self.carrier.flush();
    }
    /// Borrows everything that sending in the session with one peer needs, if there is one.
    fn transmitter_to(
        &mut self,
        place: usize,
    ) -> Option<(SessionTransmitter<'_, C>, &mut RetransmitBuffer, &mut Reassembly)> {
        let DatagramLink { carrier, list, state, .. } = self;
        let DatagramState { peers, counters, full_at, now, .. } = state;
        let DatagramPeer { session, receive_window, retransmit, reassembly, .. } = &mut peers[place];
        let out = Transmitter { carrier, list, counters, full_at, now: *now };
        Some((SessionTransmitter { session: session.as_mut()?, receive_window, out }, retransmit, reassembly))
    }
}

fn fragment_head(at: SessionHeader, cut: Fragmentation, fragment: usize) -> [u8; 48] {
    datagram::encode_header(at, &Body::Fragment { cut, fragment, bytes: &[] })
}

impl<C: Carrier> SessionTransmitter<'_, C> {
    /// Returns the header of the next datagram, which announces new credits.
    fn next_header(&mut self) -> SessionHeader {
        self.session.next_header(self.receive_window)
    }

    /// Sends a datagram whose header has the session's next number.
    fn send_sealed(&mut self, head: &[u8], parts: &[&[u8]]) -> Result<(), Full<()>> {
        let sent = self.out.send_list(self.session.address, |list| {
            list.push(head);
            list.extend_from_slice(parts);
        });
        self.on_sent(sent)
    }

    /// Sends a fragment of a kept frame.
    fn send_kept(&mut self, retransmit: &RetransmitBuffer, piece: &OutgoingFragment) -> Result<(), Full<()>> {
        let head = fragment_head(self.next_header(), piece.cut, piece.fragment);
        let sent = self.out.send_list(self.session.address, |list| {
            list.push(&head);
            retransmit.gather(piece, list);
        });
        let is_last = piece.cut.range(piece.fragment).end == piece.cut.frame_bytes as usize;
        if let Some(copies) = self.session.copies.as_mut().filter(|_| sent.is_ok() && is_last && !piece.is_repair) {
            let mut list = recycle(core::mem::take(self.out.list));
            retransmit.gather(piece, &mut list);
            copies.keep(self.session.credits.next(), Some(piece.cut), &list);
            *self.out.list = recycle(list);
        }
        self.on_sent(sent)
    }

    /// Sends a range of `parts`, as [`SessionTransmitter::send_sealed`] does.
    fn send_range(&mut self, head: &[u8], parts: &[&[u8]], range: Range<usize>) -> Result<(), Full<()>> {
        let sent = self.out.send_list(self.session.address, |list| {
            list.push(head);
            let mut begin = 0;
            for part in parts {
                let (from, until) = (range.start.max(begin), range.end.min(begin + part.len()));
                if from < until {
                    list.push(&part[from - begin..until - begin]);
                }
                begin += part.len();
            }
        });
        self.on_sent(sent)
    }

    fn on_sent(&mut self, sent: Result<(), Full<()>>) -> Result<(), Full<()>> {
        if sent.is_ok() {
            self.session.credits.spend();
            self.session.sent_at = self.out.now;
        }
        sent
    }

    fn on_fragment_sent(&mut self, cut: Fragmentation, fragment: usize) {
        let number = self.session.credits.next() - 1;
        self.session.tail.on_sent(self.out.now, number);
        if self.session.congestion.on_sent(self.out.now, number, cut, fragment) {
            self.send_probe(CreditClass::Data, 0);
        }
    }

    /// Sends a control datagram, if the credits of its class allow that.
    fn send_body(&mut self, class: CreditClass, body: &Body<'_>, pad_to: usize) -> Result<(), Full<()>> {
        if !self.session.credits.allows(class) {
            return Err(Full(()));
        }
        let at = self.next_header();
        let sent = self.out.send_padded(self.session.address, at, body, pad_to);
        self.on_sent(sent)
    }

    /// Sends credits, the echo that is due, and a probe unless its number is 0.
    fn send_keepalive(&mut self, class: CreditClass, probe: u32, pad_to: usize) -> Result<(), Full<()>> {
        let (echo, got_bytes) = self.session.echo.unwrap_or_default();
        let credit = Keepalive { probe, echo, received_bytes: got_bytes as u32, reserved: 0 };
        self.send_body(class, &self.keepalive_body(credit), pad_to.max(KEEPALIVE_BYTES))
    }

    /// Completes a keepalive that is sent as the next datagram.
    fn keepalive_body(&self, keepalive: Keepalive) -> Body<'static> {
        let count = self.session.copies.as_ref().map_or(0, |copies| self.session.credits.next() - copies.end());
        Body::Keepalive(keepalive.after_unrepeatable(count))
    }

    /// Continues the search on a narrow path, and uses the length that it has found.
    fn search_mtu(&mut self) {
        let Some(mut search) = self.session.path.search.take() else { return };
        if let Some(len_bytes) = search.next_probe(self.out.now, self.session.rtt)
            && let Some(probe) = self.send_probe(CreditClass::Data, len_bytes)
        {
            search.on_sent(probe, len_bytes);
        }
        self.session.path_bytes = search.path_bytes();
        self.session.path.search = Some(search);
    }

    /// Sends a probe. Returns its number if it was sent.
    fn send_probe(&mut self, class: CreditClass, pad_to: usize) -> Option<u32> {
        let probe = self.session.probe.wrapping_add(1).max(1);
        self.send_keepalive(class, probe, pad_to).ok()?;
        // A long probe may not arrive, so a shorter datagram has to repeat the echo.
        if pad_to <= KEEPALIVE_BYTES {
            self.session.echo = None;
        }
        self.session.probe = probe;
        self.session.probe_times[probe as usize % super::peer::TIMED_PROBES] = self.out.now;
        Some(probe)
    }
}

impl<C: Carrier> Transmitter<'_, C> {
    /// Encodes and sends a datagram, padded with zeros to `pad_to` bytes.
    fn send_padded(
        &mut self,
        to: C::Address,
        at: SessionHeader,
        body: &Body<'_>,
        pad_to: usize,
    ) -> Result<(), Full<()>> {
        let head = datagram::encode_header(at, body);
        let mut drawn = [0; NACK_BYTES_MAX];
        let drawn_bytes = datagram::encode_body(body, &mut drawn);
        self.send_list(to, |list| {
            list.push(&head);
            list.push(&drawn[..drawn_bytes]);
            let mut padding = pad_to.saturating_sub(HEADER_BYTES + drawn_bytes);
            while padding > 0 {
                let piece = padding.min(ZEROS.len());
                list.push(&ZEROS[..piece]);
                padding -= piece;
            }
        })
    }

    /// Sends one datagram of the parts that `fill` adds to the list.
    #[inline]
    fn send_list<'a>(&mut self, to: C::Address, fill: impl FnOnce(&mut Vec<&'a [u8]>)) -> Result<(), Full<()>> {
        let mut list = recycle(core::mem::take(self.list));
        fill(&mut list);
        let sent = self.carrier.send(to, &list);
        *self.list = recycle(list);
        match sent {
            Ok(()) => self.counters.datagrams_out += 1,
            Err(_) => *self.full_at = Some(self.now),
        }
        sent
    }
}

/// Reuses the memory for slices of another lifetime. In-place collection keeps the allocation.
fn recycle<'to>(mut parts: Vec<&[u8]>) -> Vec<&'to [u8]> {
    parts.clear();
    parts.into_iter().map(|_| -> &'to [u8] { unreachable!("cleared above") }).collect()
}
