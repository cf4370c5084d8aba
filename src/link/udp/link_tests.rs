#![allow(clippy::unwrap_used)]

use std::net::{SocketAddr, UdpSocket};
use std::time::Instant;

use super::*;
use crate::io::PeerTransport;
use crate::limits::FRAME_BYTES_MAX;
use crate::link::datagram::tests::net::{frame, number};
use crate::link::datagram::{self, DatagramLink};
use crate::link::tests::{TestNode, identity, on_every_reactor, pump};
use crate::os::reactor::ReactorKind;
use crate::support::PATIENCE;

type Node = TestNode<DatagramLink<UdpCarrier>>;

impl Node {
    fn new(kind: ReactorKind, id: u32, socket: UdpSocket, peer_at: SocketAddr, seed: u128) -> Node {
        let reactor = Reactor::new(kind).unwrap();
        let options = UdpOptions { connected_peers: vec![peer_at], ..UdpOptions::new(socket, 1, 1500) };
        let carrier = UdpCarrier::new(options, &reactor).unwrap();
        let peers = vec![(NodeId(3 - id), peer_at)];
        let link = DatagramLink::new(datagram::DatagramOptions::new(identity(id), peers, seed), carrier);
        TestNode::over(link, reactor)
    }

    fn peer(&self) -> NodeId {
        if self.link.is_up(NodeId(1)) { NodeId(1) } else { NodeId(2) }
    }

    /// Sends a frame, and runs turns while the link is full.
    fn send(&mut self, other: &mut Node, frame: &[u8]) {
        let until = Instant::now() + PATIENCE;
        let (head, body) = frame.split_at(96);
        while self.link.send(self.peer(), &[head, body]).is_err() {
            assert!(Instant::now() < until, "the link stays full");
            self.turn();
            other.turn();
        }
        self.link.flush();
    }
}

fn pair(kind: ReactorKind) -> (Node, Node, SocketAddr) {
    let sockets = [UdpSocket::bind("127.0.0.1:0").unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap()];
    let [one_at, other_at] = sockets.each_ref().map(|socket| socket.local_addr().unwrap());
    let [one, other] = sockets;
    let mut one = Node::new(kind, 1, one, other_at, 11);
    let mut other = Node::new(kind, 2, other, one_at, 12);
    pump(&mut [&mut one, &mut other], |nodes| nodes.iter().all(|node| node.ups > 0));
    (one, other, other_at)
}

#[test]
fn frames_of_every_length_arrive_whole_over_sockets() {
    on_every_reactor(|kind| {
        let (mut one, mut other, _) = pair(kind);
        // Lengths of the bodies, after 96 bytes of headers.
        let lens = [0, 1, 64, 1300, 1472, 8192, 65_536, 1 << 20, FRAME_BYTES_MAX - 96, 64];
        for (number, &len) in lens.iter().enumerate() {
            let sent = frame(number as u64, 96 + len);
            one.send(&mut other, &sent);
            other.send(&mut one, &sent);
            pump(&mut [&mut one, &mut other], |nodes| nodes.iter().all(|node| node.frames.len() > number));
            assert!(one.frames[number] == sent && other.frames[number] == sent, "a frame of {len}");
        }
        assert_eq!((one.ups, one.downs.len(), other.ups, other.downs.len()), (1, 0, 1, 0));
    });
}

/// More frames are in flight than the windows hold, in both directions at once.
#[test]
fn many_frames_both_ways_at_once_arrive_whole() {
    on_every_reactor(|kind| {
        let (mut one, mut other, _) = pair(kind);
        let count = 400;
        for number in 0..count {
            let sent = frame(number, 196 + (number as usize * 997) % 50_000);
            one.send(&mut other, &sent);
            other.send(&mut one, &sent);
        }
        pump(&mut [&mut one, &mut other], |nodes| nodes.iter().all(|node| node.frames.len() == count as usize));
        for node in [&mut one, &mut other] {
            // Short frames may overtake long ones.
            node.frames.sort_by_key(|frame| number(frame));
            for (number, came) in node.frames.iter().enumerate() {
                assert!(*came == frame(number as u64, 196 + (number * 997) % 50_000), "frame {number}");
            }
        }
    });
}

#[test]
fn restarted_peer_reconnects() {
    on_every_reactor(|kind| {
        let (mut one, mut other, other_at) = pair(kind);
        let one_at = one.link.carrier().local_address().unwrap();
        for round in 0..3_u64 {
            let sent = frame(round, 20_000);
            one.send(&mut other, &sent);
            other.send(&mut one, &sent);
            pump(&mut [&mut one, &mut other], |nodes| {
                nodes[0].frames.len() > round as usize && !nodes[1].frames.is_empty()
            });
            assert!(one.frames[round as usize] == sent && other.frames == [sent], "round {round}");
            drop(other);
            other = Node::new(kind, 2, UdpSocket::bind(other_at).unwrap(), one_at, 100 + u128::from(round));
            let ups = one.ups;
            pump(&mut [&mut one, &mut other], |nodes| nodes[0].ups > ups && nodes[1].ups > 0);
            assert_eq!(one.downs.len() as u64, round + 1);
        }
    });
}
