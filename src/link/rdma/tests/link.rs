//! Frames through the whole link: sessions, fragments and credits over queue pairs.

use super::*;
use crate::io::PeerEvent;
use crate::limits::FRAME_BYTES_MAX;
use crate::link::datagram::tests::net;
use crate::link::datagram::{self, DatagramLink};

struct LinkNode {
    link: DatagramLink<RdmaCarrier>,
    side: TcpLink,
    reactor: Reactor,
    pool: BufferPool,
    start: Instant,
    frames: Vec<Vec<u8>>,
    ups: usize,
    downs: usize,
}

impl LinkNode {
    fn new(node: Node) -> LinkNode {
        let Node { carrier, side, reactor, pool, start, .. } = node;
        let (node, peer) = (carrier.options.node, carrier.options.peers[0]);
        let identity = identity(node.0);
        let options = datagram::DatagramOptions::new(identity, vec![(peer, peer)], u128::from(std::process::id()) + 3);
        let link = DatagramLink::new(options, carrier);
        LinkNode { link, side, reactor, pool, start, frames: Vec::new(), ups: 0, downs: 0 }
    }

    fn is_up(&self) -> bool {
        let peer = self.link.carrier().options.peers[0];
        self.link.is_up(peer) && self.link.carrier().is_up(peer)
    }

    fn turn(&mut self) {
        let now = Time(1).plus(self.start.elapsed());
        self.reactor.poll();
        self.side.poll(now, &mut |_| {});
        let LinkNode { link, side, frames, ups, downs, .. } = self;
        link.carrier_mut().poll_side_channel(now, side);
        link.poll(now, &mut |event| match event {
            PeerEvent::Up(_) => *ups += 1,
            PeerEvent::Down { .. } => *downs += 1,
            PeerEvent::Frame { bytes, .. } => frames.push(bytes.to_vec()),
        });
        link.flush();
        while let Some(notice) = link.carrier_mut().notice() {
            eprintln!("{notice}");
        }
        while let Some(notice) = link.next_notice() {
            eprintln!("{notice}");
        }
    }
}

fn pump_links(nodes: &mut [LinkNode], mut done: impl FnMut(&mut [LinkNode]) -> bool) {
    let start = Instant::now();
    while !done(nodes) {
        nodes.iter_mut().for_each(LinkNode::turn);
        let told = || nodes.iter().map(|node| (node.link.carrier().counters(), node.link.counters()));
        assert!(start.elapsed() < PATIENCE, "timed out: {:?}", told().collect::<Vec<_>>());
        std::thread::yield_now();
    }
}

/// Returns a header, a body in the node's pool, and the whole frame for comparison. The body need not be a record,
/// because the link does not check record checksums.
fn frame(node: &LinkNode, body_bytes: usize) -> (Vec<u8>, crate::io::pool::Slice, Vec<u8>) {
    let whole = net::frame(body_bytes as u64, 96 + body_bytes);
    let mut chunk = node.pool.acquire().expect("earlier frames were released");
    chunk.spare_mut(0..body_bytes).copy_from_slice(&whole[96..]);
    let slice = chunk.freeze(body_bytes);
    (whole[..96].to_vec(), slice, whole)
}

fn sends_every_length(nodes: &mut [LinkNode; 2], from: usize) {
    let lengths = [0, 1, 100, 220, 5000, 32_000, 32_768, 100_000, 1 << 20, FRAME_BYTES_MAX - 96, 3];
    for len_bytes in lengths {
        let to = 1 - from;
        let before = nodes[to].frames.len();
        let (head, body, whole) = frame(&nodes[from], len_bytes);
        let peer = NodeId(2 - from as u32);
        pump_links(nodes, |nodes| nodes[from].link.send(peer, &[&head, &body]).is_ok());
        drop(body);
        pump_links(nodes, |nodes| nodes[to].frames.len() > before && nodes[from].pool.available() == 4);
        assert!(nodes[to].frames.len() == before + 1 && nodes[to].frames[before] == whole, "{len_bytes} bytes");
    }
}

#[test]
fn frames_of_every_length_arrive_whole_through_the_whole_link() {
    if !has_device() {
        return;
    }
    let mut nodes = pair(|_| ()).map(LinkNode::new);
    pump_links(&mut nodes, |nodes| nodes.iter().all(|node| node.ups == 1));
    sends_every_length(&mut nodes, 0);
    sends_every_length(&mut nodes, 1);
    let counters = nodes[0].link.carrier().counters();
    assert!(counters.gathered_bytes > 1 << 20, "records are sent without a copy: {counters:?}");
    assert_eq!(counters.disconnected, 0);
    assert!(nodes.iter().all(|node| node.downs == 0));
}

/// A failing queue pair may lose frames, and the link continues over the next one.
#[test]
fn link_continues_over_a_new_queue_pair() {
    if !has_device() {
        return;
    }
    let mut nodes = pair(|_| ()).map(LinkNode::new);
    pump_links(&mut nodes, |nodes| nodes.iter().all(|node| node.ups == 1));
    for round in 0..4 {
        let (from, to) = (round % 2, 1 - round % 2);
        pump_links(&mut nodes, |nodes| nodes.iter().all(LinkNode::is_up));
        let before = nodes[to].frames.len();
        let (head, body, whole) = frame(&nodes[from], 300_000 + round);
        let peer = NodeId(2 - from as u32);
        assert!(nodes[from].link.send(peer, &[&head, &body]).is_ok());
        nodes[from].link.flush();
        nodes[from].link.carrier_mut().queue_pair().force_error();
        // Retries, as Raft does, until the frame arrives over the new queue pair.
        let connected = nodes[from].link.carrier().counters().connected;
        pump_links(&mut nodes, |nodes| nodes[from].link.carrier().counters().connected > connected);
        let mut again = Instant::now();
        pump_links(&mut nodes, |nodes| {
            if again.elapsed() > Duration::from_millis(300) {
                let _ = nodes[from].link.send(peer, &[&head, &body]);
                again = Instant::now();
            }
            nodes[to].frames.len() > before
        });
        assert!(nodes[to].frames[before..].iter().all(|frame| *frame == whole), "round {round}");
        drop(body);
        pump_links(&mut nodes, |nodes| nodes[from].pool.available() == 4);
    }
    assert!(nodes.iter().all(|node| node.link.carrier().counters().disconnected >= 4));
}
