//! A link that is up allocates no memory for a frame, once it has seen frames of that size. A submit through a
//! takeover allocates none either.
#![allow(clippy::unwrap_used)]
#![allow(unsafe_code, reason = "a counting allocator implements an unsafe trait")]

mod support;

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::time::Instant;

use plimsoll::engine::{Engine, SafeRecord, SubmitFate, Takeover};
use plimsoll::io::{Parker, PeerEvent, PeerTransport};
use plimsoll::link::datagram::{self, DatagramLink};
use plimsoll::link::tcp::{ConnectionSource, Identity, TcpLink, TcpLinkOptions};
use plimsoll::link::udp::{self, UdpCarrier};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::node::Node;
use plimsoll::os::reactor::{Reactor, ReactorKind};
use plimsoll::types::{ClusterId, LaneId, NodeId, ShardId, StoreId, Time};
use plimsoll::wire::frame::{FrameBuilder, FrameKind, ROW_BYTES};

use crate::support::{PATIENCE, cluster_dir};

/// Counts the allocations of each thread.
struct CountingAllocator;

thread_local! {
    static COUNTED: Cell<u64> = const { Cell::new(0) };
}

fn count() {
    // A thread that is ending has no counter any more, and none is needed.
    let _ = COUNTED.try_with(|counted| counted.set(counted.get() + 1));
}

// SAFETY: all calls go to the system's allocator; counting touches only a thread-local cell.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count();
        // SAFETY: by this function's own contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: by this function's own contract.
        unsafe { System.dealloc(memory, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count();
        // SAFETY: by this function's own contract.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, len_bytes: usize) -> *mut u8 {
        count();
        // SAFETY: by this function's own contract.
        unsafe { System.realloc(memory, layout, len_bytes) }
    }
}

#[global_allocator]
static COUNTING: CountingAllocator = CountingAllocator;

/// Frames of each size, each way, in one round. Two successive rounds must allocate nothing, within `ROUNDS_MAX`
/// rounds.
const FRAMES: u64 = 5000;
const ROUNDS_MAX: usize = 8;

const IN_FLIGHT: u64 = 8;

const SIZES: [usize; 2] = [64, 8192];

struct LinkEndpoint<L> {
    link: L,
    reactor: Reactor,
    start: Instant,
    peer: NodeId,
    is_up: bool,
    builder: FrameBuilder,
    body: Vec<u8>,
    sent: u64,
    received: u64,
    received_bytes: u64,
}

impl<L: PeerTransport> LinkEndpoint<L> {
    fn new(link: L, reactor: Reactor, peer: NodeId) -> LinkEndpoint<L> {
        LinkEndpoint {
            link,
            reactor,
            start: Instant::now(),
            peer,
            is_up: false,
            builder: FrameBuilder::new(FrameKind::Peer),
            body: (0..SIZES[1]).map(|at| (at * 31) as u8).collect(),
            sent: 0,
            received: 0,
            received_bytes: 0,
        }
    }

    fn poll(&mut self) {
        self.reactor.poll();
        let now = Time(1).plus(self.start.elapsed());
        let LinkEndpoint { link, is_up, received, received_bytes, body, .. } = self;
        link.poll(now, &mut |event| match event {
            PeerEvent::Up(_) => *is_up = true,
            PeerEvent::Down { .. } => panic!("the link is down"),
            PeerEvent::Frame { bytes, .. } => {
                let content = &bytes[32 + ROW_BYTES..];
                assert!(content == &body[..content.len()], "a frame has the wrong content");
                *received += 1;
                *received_bytes += content.len() as u64;
            }
        });
        self.link.flush();
        self.reactor.submit_io();
    }

    fn send(&mut self, body_bytes: usize) {
        let mut row = [0; ROW_BYTES];
        row[..8].copy_from_slice(&self.sent.to_le_bytes());
        self.builder.clear();
        self.builder.push(&row, body_bytes);
        if self.link.send(self.peer, &[self.builder.finish(), &self.body[..body_bytes]]).is_ok() {
            self.sent += 1;
        }
    }
}

impl<L: PeerTransport> LinkEndpoint<L> {
    /// Sends until enough frames are in flight or the link is full.
    fn fill(&mut self, frames: u64, came: u64, body_bytes: usize) {
        let mut before = u64::MAX;
        while self.sent < frames.min(came + IN_FLIGHT) && self.sent != before {
            before = self.sent;
            self.send(body_bytes);
        }
    }
}

/// Sends this number of frames of one size each way, and receives them.
fn exchange<L: PeerTransport>(one: &mut LinkEndpoint<L>, other: &mut LinkEndpoint<L>, frames: u64, body_bytes: usize) {
    let until = Instant::now() + PATIENCE;
    for end in [&mut *one, &mut *other] {
        (end.sent, end.received, end.received_bytes) = (0, 0, 0);
    }
    while one.received < frames || other.received < frames {
        assert!(Instant::now() < until, "received {} and {} of {frames} frames", one.received, other.received);
        one.fill(frames, other.received, body_bytes);
        other.fill(frames, one.received, body_bytes);
        one.poll();
        other.poll();
    }
    let expected = frames * body_bytes as u64;
    assert_eq!((one.received_bytes, other.received_bytes), (expected, expected));
}

fn assert_no_allocations<L: PeerTransport>(what: &str, mut one: LinkEndpoint<L>, mut other: LinkEndpoint<L>) {
    let until = Instant::now() + PATIENCE;
    while !(one.is_up && other.is_up) {
        assert!(Instant::now() < until, "{what}: the link does not come up");
        one.poll();
        other.poll();
    }
    for body_bytes in SIZES {
        let mut rounds = Vec::new();
        while !rounds.ends_with(&[0, 0]) {
            // Buffers and queues grow in a few steps, to the maximum in flight.
            assert!(rounds.len() < ROUNDS_MAX, "{what}: {rounds:?} allocations for frames of {body_bytes} bytes");
            let before = COUNTED.get();
            exchange(&mut one, &mut other, FRAMES, body_bytes);
            rounds.push(COUNTED.get() - before);
        }
        let all: u64 = rounds.iter().sum();
        assert!(all < FRAMES / 20, "{what}: {rounds:?} allocations for frames of {body_bytes} bytes");
    }
}

fn identity(node: u32) -> Identity {
    Identity {
        cluster: ClusterId(7),
        node: NodeId(node),
        store: StoreId(u64::from(node) + 100),
        lane: LaneId(0),
        lanes: 1,
        incarnation: plimsoll::types::Incarnation::UNKNOWN,
        settings: plimsoll::wire::settings::ClusterSettings::new([], 4, false),
    }
}

fn reactors() -> Vec<ReactorKind> {
    let kinds = [ReactorKind::Epoll, ReactorKind::Uring].into_iter();
    let kinds: Vec<ReactorKind> = kinds
        .filter(|kind| support::require(&format!("the reactor {kind:?}"), Reactor::new(*kind)).is_some())
        .collect();
    assert!(!kinds.is_empty(), "this system supports no reactor");
    kinds
}

#[test]
fn the_allocator_counts() {
    let before = COUNTED.get();
    drop(std::hint::black_box(vec![1_u8; 100]));
    assert_eq!(COUNTED.get() - before, 1);
}

#[test]
fn a_frame_over_tcp_allocates_nothing() {
    for kind in reactors() {
        let listeners = [1, 2].map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
        let at: [SocketAddr; 2] = listeners.each_ref().map(|listener| listener.local_addr().unwrap());
        let [one, other] = listeners;
        let end = |node: u32, listener, peer: u32, peer_at: SocketAddr| {
            let reactor = Reactor::new(kind).unwrap();
            let peers = vec![(NodeId(peer), peer_at.into())];
            let options = TcpLinkOptions {
                identity: identity(node),
                source: ConnectionSource::Listener(listener),
                peers,
                registry: plimsoll::identity::PeerRecords::unshared(),
            };
            LinkEndpoint::new(TcpLink::new(options, reactor.clone()).unwrap(), reactor, NodeId(peer))
        };
        assert_no_allocations(&format!("tcp over {kind:?}"), end(1, one, 2, at[1]), end(2, other, 1, at[0]));
    }
}

#[test]
fn a_frame_over_udp_allocates_nothing() {
    let mut ran = 0;
    for kind in reactors() {
        for mtu_bytes in [65_536, 1500] {
            let sockets = [1, 2].map(|_| UdpSocket::bind("127.0.0.1:0").unwrap());
            let at: [SocketAddr; 2] = sockets.each_ref().map(|socket| socket.local_addr().unwrap());
            let [one, other] = sockets;
            let end = |node: u32, socket, peer: u32, peer_at| {
                let reactor = Reactor::new(kind).unwrap();
                let options = udp::UdpOptions::new(socket, 1, mtu_bytes);
                let carrier = UdpCarrier::new(options, &reactor).unwrap();
                let peers = vec![(NodeId(peer), peer_at)];
                let options = datagram::DatagramOptions::new(identity(node), peers, node.into());
                LinkEndpoint::new(DatagramLink::new(options, carrier), reactor, NodeId(peer))
            };
            let what = format!("udp over {kind:?}, packets of {mtu_bytes} bytes");
            assert_no_allocations(&what, end(1, one, 2, at[1]), end(2, other, 1, at[0]));
            ran += 1;
        }
    }
    assert!(ran >= 2);
}

/// The driver allows one role per socket name and process. So the socket that both nodes share has two names.
#[cfg(feature = "dpdk")]
#[test]
fn a_frame_over_dpdk_allocates_nothing() {
    use plimsoll::link::dpdk::{DpdkCarrier, DpdkDevice, DpdkOptions, DpdkPortOptions};
    let directory = support::temp_dir();
    let vdev = |number: u32, role: &str, socket: &str| {
        let directory = directory.path().display();
        format!("--vdev=net_memif{number},role={role},id=0,socket={directory}/{socket},socket-abstract=no")
    };
    let eal = ["--no-huge".to_owned(), "--no-pci".to_owned()];
    let eal: Vec<String> =
        eal.into_iter().chain([vdev(1, "server", "socket"), vdev(2, "client", "./socket")]).collect();
    let end = |node: u32, peer: u32| {
        let address = |node: u32| std::net::Ipv4Addr::new(10, 99, 0, node as u8);
        let port = DpdkPortOptions {
            device: DpdkDevice::Name(format!("net_memif{node}")),
            address: address(node),
            prefix_bits: 24,
            mtu: 1500,
            queue_frames: 512,
        };
        let options = DpdkOptions { eal: eal.clone(), ports: vec![port], udp_port: 7100, lanes: 1, peers: 1 };
        let carrier = DpdkCarrier::open(&options, 0).unwrap();
        let peers = vec![(NodeId(peer), std::net::SocketAddrV4::new(address(peer), 7100))];
        let options = datagram::DatagramOptions::new(identity(node), peers, node.into());
        // The link has no descriptor to wait for, so the reactor has nothing to do.
        LinkEndpoint::new(DatagramLink::new(options, carrier), Reactor::new(ReactorKind::Epoll).unwrap(), NodeId(peer))
    };
    let (one, other) = (end(1, 2), end(2, 1));
    assert_no_allocations("dpdk", one, other);
}

struct NoTables;

impl Engine for NoTables {
    fn apply(&mut self, _: SafeRecord<'_>) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
fn submits_through_a_takeover_allocate_nothing() {
    let shape = ClusterOptions { nodes: 1, shards: 2, segment_mib: 8, chunks: 8, ..ClusterOptions::default() };
    let cluster = Cluster::new("".as_ref(), &cluster_dir("allocations"), &shape).unwrap();
    let mut config = cluster.config(NodeId(1)).clone();
    config.engine.streams = true;
    Node::create_empty(&config, false).unwrap();
    let node = Node::start(config).unwrap();
    let mut options = node.takeover_options();
    // The buffers wrap around and fill up.
    options.buffer_bytes = 100_000;
    let takeover = Takeover::new(options).unwrap();
    takeover.start(NoTables).unwrap();
    let epoch = takeover.wait_until_leading(PATIENCE).unwrap();
    let before = COUNTED.get();
    let stamps = (0..5000).map(|at| takeover.submit(ShardId(at % 2), epoch, &[7; 500]).unwrap());
    let fate = takeover.wait(stamps.max().unwrap(), PATIENCE);
    assert_eq!((COUNTED.get() - before, fate), (0, SubmitFate::Safe));
    let mut owned = takeover.own_stream(ShardId(1)).unwrap();
    let before = COUNTED.get();
    let stamps = (0..5000).map(|_| owned.submit(epoch, &[7; 500]).unwrap());
    let fate = takeover.wait(stamps.max().unwrap(), PATIENCE);
    assert_eq!((COUNTED.get() - before, fate), (0, SubmitFate::Safe));
    // The first reservation gives the handle its memory.
    owned.reserve(epoch, 500).unwrap();
    let before = COUNTED.get();
    let stamps = (0..5000).map(|at| owned.reserve(epoch, 1 + at % 500).unwrap().publish().unwrap());
    let fate = takeover.wait(stamps.max().unwrap(), PATIENCE);
    assert_eq!((COUNTED.get() - before, fate), (0, SubmitFate::Safe));
    takeover.stop(PATIENCE).unwrap();
}
