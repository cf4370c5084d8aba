//! The attacker: sends bad datagrams, as a stranger or as a member with a session. It encodes them itself, because the
//! link would not send them.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use plimsoll::identity::Identity;
use plimsoll::types::{ClusterId, NodeId};
use plimsoll::wire::datagram::{
    self, Body, Fragmentation, HEADER_BYTES, Keepalive, NACK_BYTES_MAX, SessionHeader, SessionParameters,
};
use plimsoll::wire::hello::{Greeting, Hello};

use super::{DATAGRAM_BYTES_MAX, FloodKind};

/// Window that the attacker grants, so that the target can always reply.
const WINDOW: u64 = 1024;

/// Distance of a datagram's number beyond the attacker's credit, once that is used up.
const BEYOND_CREDIT: u64 = 64;

/// Interval of keepalives: the target closes a session without any.
const KEEPALIVE: Duration = Duration::from_millis(50);

/// Length of a datagram's body that is neither a greeting nor a fragment.
const BODY_BYTES: usize = 200;

/// Length of a fragment, and of a frame that never becomes complete.
const UNIT_BYTES: u16 = 1424;
const INCOMPLETE_FRAME_BYTES: u32 = 100_000;

pub(super) struct Attacker {
    socket: UdpSocket,
    target: SocketAddr,
    /// The attacker's own identity, that of the neighbour, in whose name it sends, and the node under attack.
    identity: Identity,
    neighbour: Identity,
    victim: NodeId,
    /// The target's id for its session with the attacker; 0 if there is none.
    session: u64,
    /// Number of the next datagram in that session, and the target's credit.
    number: u64,
    limit: u64,
    /// The number after the last one from the target.
    received: u64,
    /// Number of the current frame and of its next fragment.
    frame: u32,
    fragment: usize,
    sent_at: Instant,
    random: u64,
}

impl Attacker {
    pub(super) fn new(
        socket: UdpSocket,
        target: SocketAddr,
        (identity, neighbour, victim): (Identity, Identity, NodeId),
    ) -> io::Result<Attacker> {
        socket.set_nonblocking(true)?;
        Ok(Attacker {
            socket,
            target,
            identity,
            neighbour,
            victim,
            session: 0,
            number: 0,
            limit: 0,
            received: 0,
            frame: 0,
            fragment: 0,
            sent_at: Instant::now(),
            random: 1,
        })
    }

    /// Whether the attacker has a session with the target.
    pub(super) fn is_member(&self) -> bool {
        self.session != 0
    }

    /// Receives the target's datagrams, and sends what keeps the session alive.
    pub(super) fn poll(&mut self) {
        let mut bytes = [0; 2048];
        while let Ok((len, from)) = self.socket.recv_from(&mut bytes) {
            let Ok((place, body)) = datagram::decode(&bytes[..len]) else { continue };
            if from != self.target {
                continue;
            }
            match body {
                Body::Hello(offer, _) => self.welcome(offer.session, len),
                Body::Data(_) | Body::Keepalive(_) | Body::Nack { .. } => {
                    self.limit = self.limit.max(place.limit);
                    self.received = self.received.max(place.number + 1);
                }
                _ => {}
            }
        }
        if self.is_member() && self.sent_at.elapsed() >= KEEPALIVE {
            self.sent_at = Instant::now();
            self.keep_alive();
        }
    }

    fn welcome(&mut self, session: u64, got_bytes: usize) {
        (self.session, self.number, self.limit, self.received, self.frame) = (session, 0, 0, 0, 0);
        let offer = SessionParameters {
            session: self.next_random() | 1,
            datagram_bytes_max: DATAGRAM_BYTES_MAX as u32,
            received_bytes: got_bytes as u32,
        };
        let body = Body::Welcome(offer, Greeting::Welcome(self.identity.welcome()));
        let place = SessionHeader { session, number: 0, limit: WINDOW };
        let bytes = encode(place, &body);
        self.send(self.target, &bytes);
    }

    fn keep_alive(&mut self) {
        let place = self.next_place(true);
        let bytes = encode(place, &Body::Keepalive(Keepalive::default()));
        self.send(self.target, &bytes);
    }

    /// Sends one bad datagram to the target or elsewhere. Returns false if that needs a session and there is none.
    pub(super) fn send_bad(&mut self, kind: FloodKind, to: SocketAddr) -> bool {
        let at_target = to == self.target;
        if kind.needs_session() && at_target && !self.is_member() {
            return false;
        }
        let bytes = self.bad_datagram(kind, at_target);
        self.send(to, &bytes);
        true
    }

    fn bad_datagram(&mut self, kind: FloodKind, at_target: bool) -> Vec<u8> {
        let drawn = self.next_random();
        let garbage: Vec<u8> = (0..BODY_BYTES).map(|at| (drawn >> (at % 57)) as u8).collect();
        let alien = SessionHeader { session: drawn | 1, number: drawn % 1000, limit: drawn % 1000 };
        match kind {
            FloodKind::Garbage => garbage,
            FloodKind::Truncated => datagram::encode_data_header(alien, BODY_BYTES)[..HEADER_BYTES - 8].to_vec(),
            FloodKind::Oversized => vec![drawn as u8; 4 * DATAGRAM_BYTES_MAX],
            FloodKind::Alien => [&datagram::encode_data_header(alien, BODY_BYTES)[..], &garbage].concat(),
            FloodKind::OtherCluster => {
                let other = Identity { cluster: ClusterId(drawn | 1), ..self.neighbour };
                self.hello(other.hello(self.victim), drawn)
            }
            FloodKind::ForgedHello => self.hello(self.neighbour.hello(self.victim), drawn),
            FloodKind::Replayed => {
                let place = SessionHeader { session: self.session, number: 0, limit: 0 };
                [&datagram::encode_data_header(place, BODY_BYTES)[..], &garbage].concat()
            }
            FloodKind::BadFrame => {
                let place = self.next_place(at_target);
                [&datagram::encode_data_header(place, BODY_BYTES)[..], &garbage].concat()
            }
            FloodKind::Endless | FloodKind::Overlapping | FloodKind::FirstFragments => self.fragment(kind, at_target),
        }
    }

    fn hello(&self, hello: Hello, session: u64) -> Vec<u8> {
        let offer = SessionParameters {
            session: session | 1,
            datagram_bytes_max: DATAGRAM_BYTES_MAX as u32,
            received_bytes: 0,
        };
        let place = SessionHeader { session: 0, number: 0, limit: WINDOW };
        encode(place, &Body::Hello(offer, Greeting::Hello(hello)))
    }

    fn fragment(&mut self, kind: FloodKind, at_target: bool) -> Vec<u8> {
        let mut cut =
            Fragmentation { frame: self.frame, frame_bytes: INCOMPLETE_FRAME_BYTES, fragment_bytes: UNIT_BYTES };
        let fragment = self.fragment;
        match kind {
            // All fragments except the last one, then the next frame.
            FloodKind::Endless => self.next_fragment(cut.fragments() - 1),
            // Every second fragment claims another fragment length.
            FloodKind::Overlapping => {
                self.next_fragment(cut.fragments() - 1);
                cut.fragment_bytes -= 8 * (fragment % 2) as u16;
            }
            _ => {
                cut.frame_bytes = 4 << 20;
                self.next_fragment(1);
            }
        }
        let place = self.next_place(at_target);
        let bytes = [7; UNIT_BYTES as usize];
        let bytes = &bytes[..cut.range(fragment).len()];
        [&datagram::encode_header(place, &Body::Fragment { cut, fragment, bytes })[..], bytes].concat()
    }

    fn next_fragment(&mut self, fragments: usize) {
        self.fragment += 1;
        if self.fragment >= fragments {
            (self.frame, self.fragment) = (self.frame.wrapping_add(1), 0);
        }
    }

    /// Returns the header of the next datagram. Without credit, its number exceeds the limit. `spend` uses up credit:
    /// false for datagrams that do not go to the target, so that the session keeps its credit.
    fn next_place(&mut self, spend: bool) -> SessionHeader {
        let has_credit = self.number < self.limit;
        let number = if has_credit { self.number } else { self.limit + BEYOND_CREDIT };
        self.number += u64::from(spend && has_credit);
        SessionHeader { session: self.session, number, limit: self.received + WINDOW }
    }

    fn send(&self, to: SocketAddr, bytes: &[u8]) {
        // A datagram that the system rejects is not counted here; the target counts what arrives.
        let _ = self.socket.send_to(bytes, to);
    }

    /// Returns a pseudo-random number (xorshift).
    fn next_random(&mut self) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }
}

fn encode(place: SessionHeader, body: &Body<'_>) -> Vec<u8> {
    let mut buffer = [0; NACK_BYTES_MAX];
    let body_bytes = datagram::encode_body(body, &mut buffer);
    [&datagram::encode_header(place, body)[..], &buffer[..body_bytes]].concat()
}
