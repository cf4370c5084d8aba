//! Fuzzes the datagram decoder, and a link with sessions, partly received frames and retransmissions in progress.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use super::TargetParts;
use crate::identity::Identity;
use crate::io::{Full, PeerEvent, PeerTransport};
use crate::limits::FRAME_BYTES_MAX;
use crate::link::datagram::{Carrier, CarrierEvent, DatagramLink, DatagramOptions};
use crate::types::{ClusterId, LaneId, NodeId, StoreId, Time, crc32c, crc32c_append};
use crate::wire::datagram::{
    Body, Fragmentation, HEADER_BYTES, HELLO_BYTES, Keepalive, NACK_BYTES_MAX, SessionHeader, SessionParameters,
    decode, encode_body, encode_header,
};
use crate::wire::frame::{self, FrameBuilder, FrameKind};
use crate::wire::hello::{Greeting, HelloError};

pub(super) const DECODER: TargetParts = TargetParts { samples, repair: reseal, attempt: try_decoder };
pub(super) const LINK: TargetParts =
    TargetParts { samples: || vec![sample_script()], repair: |_| {}, attempt: try_link };

const BYTES_MAX: usize = 1472;

const WINDOW: usize = 64;

/// Datagrams that arrive between two polls at most.
const INBOX_MAX: usize = 128;

fn encode(place: SessionHeader, body: &Body<'_>, frame: &[u8]) -> Vec<u8> {
    let mut drawn = [0; NACK_BYTES_MAX];
    let drawn_bytes = encode_body(body, &mut drawn);
    [&encode_header(place, body)[..], &drawn[..drawn_bytes], frame].concat()
}

/// One datagram of each kind.
fn samples() -> Vec<Vec<u8>> {
    let place = SessionHeader { session: 77, number: 3, limit: 48 };
    let offer = SessionParameters { session: 99, datagram_bytes_max: 1472, received_bytes: 0 };
    let cut = Fragmentation { frame: 1, frame_bytes: 700, fragment_bytes: 256 };
    let frame = sample_frame(120);
    let mut hello = encode(
        SessionHeader { session: 0, number: 0, limit: 48 },
        &Body::Hello(offer, Greeting::Hello(identity(1).hello(NodeId(2)))),
        &[],
    );
    hello.resize(512, 0);
    let nowhere = SessionHeader { number: 0, ..place };
    let welcome =
        Body::Welcome(SessionParameters { received_bytes: 512, ..offer }, Greeting::Welcome(identity(3).welcome()));
    let refusal = Body::Reject(Greeting::Reject(HelloError::TooManyClients));
    let credit = Body::Keepalive(Keepalive { probe: 2, echo: 1, received_bytes: 64, reserved: 0 });
    vec![
        hello,
        encode(nowhere, &welcome, &[]),
        encode(SessionHeader { limit: 0, ..nowhere }, &refusal, &[]),
        encode(place, &Body::Data(&frame), &frame),
        encode(place, &Body::Fragment { cut, fragment: 2, bytes: &[] }, &[7; 188]),
        encode(place, &Body::Nack { cut, first: 0, missing: &[5] }, &[]),
        encode(place, &credit, &[0; 40]),
        encode(place, &Body::Close, &[]),
        encode(SessionHeader { limit: 0, ..nowhere }, &Body::UnknownSession, &[]),
    ]
}

/// Corrects the checksum of a datagram.
fn reseal(bytes: &mut [u8]) {
    if bytes.len() < HEADER_BYTES {
        return;
    }
    let drawn = match bytes[4] {
        1 | 2 => HELLO_BYTES,
        7 => HEADER_BYTES + size_of::<Keepalive>(),
        3 | 6 => bytes.len(),
        _ => HEADER_BYTES,
    };
    let end = drawn.min(bytes.len());
    let crc = crc32c_append(crc32c(&bytes[..HEADER_BYTES - 4]), &bytes[HEADER_BYTES..end]);
    bytes[HEADER_BYTES - 4..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
}

/// Checks that an accepted datagram encodes to the same bytes. Greetings ignore reserved fields, which later builds may
/// use, so only their meaning must be the same.
fn try_decoder(input: &[u8]) -> bool {
    let Ok((place, body)) = decode(input) else { return false };
    let rest = match body {
        Body::Data(frame) => frame,
        Body::Fragment { bytes, .. } => bytes,
        _ => &[],
    };
    let mut again = encode(place, &body, rest);
    if let Body::Hello(..) | Body::Welcome(..) | Body::Reject(_) = body {
        again.resize(input.len(), 0);
        assert_eq!(decode(&again), Ok((place, body)));
        return true;
    }
    let (same, padding) = input.split_at(again.len());
    assert!(same == again && padding.iter().all(|&byte| byte == 0), "{place:?} {body:?}");
    if let Body::Fragment { cut, fragment, .. } = body {
        assert!(cut.range(fragment).end <= FRAME_BYTES_MAX && fragment < cut.fragments());
    }
    true
}

fn identity(node: u32) -> Identity {
    Identity {
        cluster: ClusterId(7),
        node: NodeId(node),
        store: StoreId(u64::from(node)),
        lane: LaneId(0),
        lanes: 1,
        incarnation: crate::types::Incarnation::UNKNOWN,
        settings: crate::wire::settings::ClusterSettings::new([], 1, false),
    }
}

fn sample_frame(len_bytes: usize) -> Vec<u8> {
    let mut builder = FrameBuilder::new(FrameKind::Peer);
    builder.push(&[1; 64], len_bytes - HELLO_FRAME_BYTES);
    let mut bytes = builder.finish().to_vec();
    bytes.resize(len_bytes, 5);
    bytes
}

const HELLO_FRAME_BYTES: usize = crate::wire::hello::GREETING_BYTES;

/// The network of the fuzzed link. The link is node 2. Node 1 connects to it, and it connects to node 3.
#[derive(Default)]
struct FuzzNetwork {
    inbox: Vec<(u8, Vec<u8>)>,
    hints: Vec<CarrierEvent<'static, u8>>,
    full: bool,
    /// The session ids that the link has sent to each peer.
    drawn: [u64; 4],
    /// The next datagram number of each peer.
    numbers: [u64; 4],
    sent: usize,
}

struct FuzzSocket(Rc<RefCell<FuzzNetwork>>);

impl Carrier for FuzzSocket {
    type Address = u8;
    const RELIABLE: bool = false;

    fn datagram_bytes_max(&self) -> usize {
        BYTES_MAX
    }

    fn window(&self) -> usize {
        WINDOW
    }

    fn poll(&mut self, _now: Time, sink: &mut impl FnMut(CarrierEvent<'_, u8>)) -> usize {
        let (inbox, hints) = {
            let mut network = self.0.borrow_mut();
            (core::mem::take(&mut network.inbox), core::mem::take(&mut network.hints))
        };
        hints.into_iter().for_each(&mut *sink);
        inbox.iter().for_each(|(from, bytes)| sink(CarrierEvent::Datagram { from: *from, bytes }));
        inbox.len()
    }

    fn send(&mut self, to: u8, parts: &[&[u8]]) -> Result<(), Full<()>> {
        let mut network = self.0.borrow_mut();
        if network.full {
            return Err(Full(()));
        }
        let bytes = parts.concat();
        assert!(bytes.len() <= BYTES_MAX, "a datagram of {} bytes", bytes.len());
        let (_, body) = decode(&bytes).expect("a link sends valid datagrams");
        if let Body::Hello(offer, _) | Body::Welcome(offer, _) = body {
            let place = usize::from(to % 4);
            if network.drawn[place] != offer.session {
                (network.drawn[place], network.numbers[place]) = (offer.session, 0);
            }
        }
        network.sent += 1;
        Ok(())
    }

    fn flush(&mut self) {}
}

/// Runs the events that the input encodes. Every byte sequence is valid.
fn try_link(input: &[u8]) -> bool {
    let network = Rc::new(RefCell::new(FuzzNetwork::default()));
    let peers = vec![(NodeId(1), 1), (NodeId(3), 3)];
    let mut link = DatagramLink::new(DatagramOptions::new(identity(2), peers, 11), FuzzSocket(Rc::clone(&network)));
    let mut now = Time(0);
    let mut ups = 0;
    let mut rest = input;
    while let Some((&op, after)) = rest.split_first() {
        rest = after;
        let mut take = |count: usize| {
            let (taken, after) = rest.split_at(count.min(rest.len()));
            rest = after;
            taken
        };
        match op % 16 {
            0 => now = now.plus(Duration::from_micros(100 * u64::from(take(1).first().map_or(1, |&n| n)))),
            1 => now = now.plus(Duration::from_millis(u64::from(take(1).first().map_or(1, |&n| n)))),
            2 => {
                let bytes = 97 + 40 * usize::from(take(1).first().map_or(0, |&n| n));
                let frame = sample_frame(bytes);
                let to = NodeId(u32::from(op >> 4) % 4);
                let _ = link.send(to, &[&frame[..96], &frame[96..]]);
                link.flush();
            }
            3 => {
                let to = (op >> 4) % 4;
                network.borrow_mut().hints.push(match op >> 6 {
                    0 => CarrierEvent::Unreachable(to),
                    1 => CarrierEvent::Reachable(to),
                    2 => CarrierEvent::PathBroken(to),
                    _ => CarrierEvent::TooLong(to),
                });
            }
            4 => network.borrow_mut().full ^= true,
            _ => {
                let len = take(2).iter().fold(0, |len, &byte| len << 8 | usize::from(byte)) % (BYTES_MAX + 8);
                let bytes = take(len).to_vec();
                receive(&mut network.borrow_mut(), op, bytes);
            }
        }
        let before = network.borrow().sent;
        link.poll(now, &mut |event| match event {
            PeerEvent::Up(_) => ups += 1,
            PeerEvent::Down { .. } => {}
            PeerEvent::Frame { bytes, .. } => assert!(frame::decode(bytes).is_ok(), "frames are whole"),
        });
        let sent = network.borrow().sent - before;
        assert!(sent < 512, "{sent} datagrams at once");
        while link.next_notice().is_some() {}
        let _ = link.next_wake();
    }
    ups > 0
}

/// Delivers a datagram. Depending on `op`, first corrects its session, number and checksum.
fn receive(network: &mut FuzzNetwork, op: u8, mut bytes: Vec<u8>) {
    let from = if op & 0x20 == 0 { 1 } else { 3 };
    let place = usize::from(from);
    let mut put = |at: usize, value: u64| {
        if bytes.len() >= at + 8 {
            bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
        }
    };
    if op & 0x40 == 0 {
        put(8, network.drawn[place]);
        put(16, network.numbers[place]);
        network.numbers[place] += 1;
    }
    if op & 0x80 == 0 {
        reseal(&mut bytes);
    }
    if network.inbox.len() < INBOX_MAX {
        network.inbox.push((from, bytes));
    }
}

/// A script in which both peers connect and datagrams of all kinds arrive.
fn sample_script() -> Vec<u8> {
    let mut course = vec![0, 1];
    let mut receive = |op: u8, bytes: &[u8]| {
        course.push(op);
        course.extend((bytes.len() as u16).to_be_bytes());
        course.extend(bytes);
        course.extend([0, 3]);
    };
    let samples = samples();
    // A hello names no session. A welcome names the session of the link, and no number.
    receive(0x45, &samples[0]);
    receive(0x25, &samples[1]);
    for sample in &samples[3..7] {
        receive(0x05, sample);
    }
    for fragment in 0..3_usize {
        let cut = Fragmentation { frame: 0, frame_bytes: 700, fragment_bytes: 256 };
        let frame = sample_frame(700);
        let bytes = &frame[cut.range(fragment)];
        receive(0x05, &encode(SessionHeader::default(), &Body::Fragment { cut, fragment, bytes }, bytes));
    }
    course.extend([0x12, 90, 1, 120, 0x12, 200, 1, 50]);
    course
}
