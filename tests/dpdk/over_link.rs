//! The datagram link over shared memory: frames are fragmented and reassembled, and either end restarts.

use std::net::SocketAddrV4;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use plimsoll::identity::Identity;
use plimsoll::io::{Clock, PeerEvent, PeerTransport};
use plimsoll::link::datagram::{self, DatagramLink};
use plimsoll::link::dpdk::DpdkCarrier;
use plimsoll::os::clock::LaneClock;
use plimsoll::types::{ClusterId, LaneId, NodeId, StoreId};
use plimsoll::wire::frame::{FrameBuilder, FrameKind, ROW_BYTES};

use crate::child::{ChildArgs, open, print_event};

const FRAMES: usize = 8;

/// Maximum length of a frame's body: frames need one datagram, several, or thousands.
const BODY_BYTES_MAX: usize = 3 << 20;

/// Runs node `node` of a link to node `other`. Node 1 sends frames, and node 2 returns them.
pub(crate) fn run(args: &ChildArgs, stop: &AtomicBool) {
    let Some(carrier) = open(args, 0) else { return };
    let (node, peer) = (args.number("node") as u32, NodeId(args.number("other") as u32));
    let identity = Identity {
        cluster: ClusterId(7),
        node: NodeId(node),
        store: StoreId(node.into()),
        lane: LaneId(0),
        lanes: 1,
        incarnation: plimsoll::types::Incarnation::UNKNOWN,
        settings: plimsoll::wire::settings::ClusterSettings::new([], 1, false),
    };
    let at = SocketAddrV4::new(args.get("peer").parse().unwrap(), 7100);
    let seed = std::process::id().into();
    let options = datagram::DatagramOptions::new(identity, vec![(peer, at)], seed);
    let link = DatagramLink::new(options, carrier);
    let clock = LaneClock::choose().0;
    if node == 1 { LinkEchoClient::new(link, clock, peer).run(stop) } else { echo(link, &clock, peer, stop) }
}

fn print_link_event(event: &PeerEvent<'_>) {
    match event {
        PeerEvent::Up(_) => print_event(format_args!("up")),
        PeerEvent::Down { .. } => print_event(format_args!("down")),
        PeerEvent::Frame { .. } => {}
    }
}

fn echo(mut link: DatagramLink<DpdkCarrier>, clock: &LaneClock, peer: NodeId, stop: &AtomicBool) {
    let mut waiting: Vec<Vec<u8>> = Vec::new();
    while !stop.load(Ordering::Acquire) {
        let events = link.poll(clock.now(), &mut |event| {
            print_link_event(&event);
            if let PeerEvent::Frame { bytes, .. } = event {
                waiting.push(bytes.to_vec());
            }
        });
        // A reply for which the link has no room waits here. The other end bounds the frames in flight.
        waiting.retain(|bytes| link.send(peer, &[bytes]).is_err());
        assert!(waiting.len() <= 4 * FRAMES);
        link.flush();
        if events == 0 {
            thread::yield_now();
        }
    }
}

/// Sends frames, checks every byte of the replies, and starts anew after the link was down.
struct LinkEchoClient {
    link: DatagramLink<DpdkCarrier>,
    clock: LaneClock,
    peer: NodeId,
    is_up: bool,
    pending: Vec<u64>,
    next: u64,
    answered: u64,
    bytes: u64,
}

impl LinkEchoClient {
    fn new(link: DatagramLink<DpdkCarrier>, clock: LaneClock, peer: NodeId) -> LinkEchoClient {
        LinkEchoClient { link, clock, peer, is_up: false, pending: Vec::new(), next: 0, answered: 0, bytes: 0 }
    }

    fn run(mut self, stop: &AtomicBool) {
        let mut reported = 0;
        while !stop.load(Ordering::Acquire) {
            if self.turn() == 0 {
                thread::yield_now();
            }
            while self.is_up && self.pending.len() < FRAMES {
                let (mut builder, body) = (FrameBuilder::new(FrameKind::Peer), body(self.next));
                let mut row = [0; ROW_BYTES];
                row[..8].copy_from_slice(&self.next.to_le_bytes());
                builder.push(&row, body.len());
                if self
                    .link
                    .send(self.peer, &[builder.finish(), &body[..body.len() / 2], &body[body.len() / 2..]])
                    .is_err()
                {
                    break;
                }
                self.pending.push(self.next);
                self.next += 1;
            }
            self.link.flush();
            if self.answered >= reported + 25 {
                reported += 25;
                print_event(format_args!("answered {reported} bytes={}", self.bytes));
            }
        }
        print_event(format_args!("done answered={} bytes={}", self.answered, self.bytes));
    }

    fn turn(&mut self) -> usize {
        let LinkEchoClient { link, is_up, pending, answered, bytes: total, .. } = self;
        link.poll(self.clock.now(), &mut |event| {
            print_link_event(&event);
            match event {
                PeerEvent::Up(_) => *is_up = true,
                PeerEvent::Down { .. } => {
                    *is_up = false;
                    pending.clear();
                }
                PeerEvent::Frame { bytes, .. } => {
                    let (_, rest) = bytes.split_at(plimsoll::limits::FRAME_HEADER_BYTES);
                    let (row, received) = rest.split_at(ROW_BYTES);
                    let number = u64::from_le_bytes(*row.first_chunk().unwrap());
                    assert!(received == body(number), "frame {number} was altered");
                    // Ignores a reply to a frame sent before the link was down.
                    if let Some(at) = pending.iter().position(|&sent| sent == number) {
                        pending.remove(at);
                        *answered += 1;
                        *total += bytes.len() as u64;
                    }
                }
            }
        })
    }
}

/// Returns the body derived from a frame's number. Every fourth one is long.
fn body(number: u64) -> Vec<u8> {
    let mixed = (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20;
    let most = if number % 4 == 3 { BODY_BYTES_MAX } else { 4000 };
    let len = mixed as usize % most;
    (0..len).map(|at| (mixed as usize + at * 7 + at / 251) as u8).collect()
}
