//! Tests on a real device, for which Soft-RoCE suffices. Without a device each test is skipped, or fails if
//! `PLIMSOLL_RDMA=required`. `PLIMSOLL_RDMA_DEVICES=one,other` uses two devices, one per node.

#![allow(clippy::unwrap_used)]

mod faults;
mod flow;
mod link;
mod processes;
mod sealed;

use std::net::{SocketAddr, TcpListener};
use std::time::{Duration, Instant};

use super::verbs::{QueuePair, device_names};
use super::*;
use crate::io::pool::BufferPool;
use crate::io::{Parker, PeerTransport};
use crate::link::datagram::{Carrier, CarrierEvent};
use crate::link::tcp::{ConnectionSource, TcpLink, TcpLinkOptions};
use crate::link::tests::identity;
use crate::os::reactor::{Reactor, ReactorKind};
use crate::support::PATIENCE;
use crate::types::Time;

/// Whether this machine has an RDMA device. Prints a line if not.
fn has_device() -> bool {
    match device_names() {
        Ok(names) if !names.is_empty() => true,
        found => {
            let error = found.map_or_else(|error| error.to_string(), |_| "there is none".to_owned());
            assert!(std::env::var("PLIMSOLL_RDMA").is_err(), "no RDMA device: {error}");
            crate::support::skip(format_args!("an RDMA device ({error})"));
            false
        }
    }
}

/// The device of a node, if `PLIMSOLL_RDMA_DEVICES` names it.
fn device(node: u32) -> Option<String> {
    let names = std::env::var("PLIMSOLL_RDMA_DEVICES").ok()?;
    names.split(',').nth(node as usize - 1).map(str::to_owned)
}

impl RdmaCarrier {
    /// The queue pair of the only peer.
    fn queue_pair(&mut self) -> &mut QueuePair {
        self.paths[0].queue_pair.as_mut().unwrap()
    }
}

/// A carrier with its side channel, and the events that it reported.
struct Node {
    // Declared before the reactor, at which it is registered.
    carrier: RdmaCarrier,
    side: TcpLink,
    reactor: Reactor,
    pool: BufferPool,
    start: Instant,
    received: Vec<Vec<u8>>,
    /// Reported changes of the path, in order: `true` means reachable.
    changes: Vec<bool>,
    /// Number of events which report that the peer's process may have ended.
    unreachable_count: usize,
    notices: Vec<RdmaNotice>,
}

impl Node {
    fn new(node: u32, listener: TcpListener, peer: SocketAddr, change: impl FnOnce(&mut RdmaOptions)) -> Node {
        Node::with_source(node, ConnectionSource::Listener(listener), peer, change)
    }

    fn with_source(
        node: u32,
        source: ConnectionSource,
        peer: SocketAddr,
        change: impl FnOnce(&mut RdmaOptions),
    ) -> Node {
        let reactor = Reactor::new(ReactorKind::Uring)
            .unwrap_or_else(|_| Reactor::new(ReactorKind::Epoll).expect("every Linux has epoll"));
        let pool = BufferPool::new(4);
        let other = NodeId(3 - node);
        let identity = identity(node);
        let side = TcpLinkOptions {
            identity,
            source,
            peers: vec![(other, peer.into())],
            registry: crate::identity::PeerRecords::unshared(),
        };
        let side = TcpLink::new(side, reactor.clone()).unwrap();
        let seed = u64::from(std::process::id()) << 8 | u64::from(node);
        let mut options = RdmaOptions::new(NodeId(node), LaneId(0), vec![other], seed);
        options.device = device(node);
        change(&mut options);
        let carrier = RdmaCarrier::new(options, &pool, reactor.clone()).unwrap();
        let start = Instant::now();
        let (received, changes, notices) = Default::default();
        Node { carrier, side, reactor, pool, start, received, changes, unreachable_count: 0, notices }
    }

    fn now(&self) -> Time {
        Time(1).plus(self.start.elapsed())
    }

    fn peer(&self) -> NodeId {
        self.carrier.options.peers[0]
    }

    /// Runs one turn. Returns the number of events.
    fn turn(&mut self) -> usize {
        let now = self.now();
        self.reactor.poll();
        let mut work = self.side.poll(now, &mut |_| {});
        self.carrier.poll_side_channel(now, &mut self.side);
        let Node { carrier, received, changes, unreachable_count, notices, .. } = self;
        work += carrier.poll(now, &mut |arrival| match arrival {
            CarrierEvent::Datagram { bytes, .. } => received.push(bytes.to_vec()),
            CarrierEvent::Reachable(_) => changes.push(true),
            CarrierEvent::PathBroken(_) => changes.push(false),
            CarrierEvent::Unreachable(_) => {
                *unreachable_count += 1;
                changes.push(false);
            }
            CarrierEvent::TooLong(peer) => panic!("a queue pair carries every datagram that it accepts: {peer}"),
        });
        carrier.flush();
        while let Some(notice) = carrier.notice() {
            eprintln!("node {}: {notice}", carrier.options.node);
            notices.push(notice);
        }
        work
    }

    fn is_up(&self) -> bool {
        self.carrier.is_up(self.peer())
    }

    fn send(&mut self, parts: &[&[u8]]) -> bool {
        let peer = self.peer();
        let taken = self.carrier.send(peer, parts).is_ok();
        self.carrier.flush();
        taken
    }

    fn count_notices(&self, wanted: impl Fn(&RdmaNotice) -> bool) -> usize {
        self.notices.iter().filter(|notice| wanted(notice)).count()
    }

    /// Blocks until something is due, as a lane does.
    fn park(&mut self) {
        let wake = self.side.next_wake().min(self.carrier.next_wake());
        let timeout = wake.since(self.now());
        if !timeout.is_zero() {
            self.reactor.park(timeout);
        }
    }
}

/// Two nodes that are not connected yet.
fn pair(change: impl Fn(&mut RdmaOptions)) -> [Node; 2] {
    let listeners = [1, 2].map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = [0, 1].map(|at: usize| listeners[at].local_addr().unwrap());
    let [one, two] = listeners;
    [Node::new(1, one, addresses[1], &change), Node::new(2, two, addresses[0], &change)]
}

/// Runs turns until `done` returns `true`.
fn pump(nodes: &mut [Node], mut done: impl FnMut(&mut [Node]) -> bool) {
    let start = Instant::now();
    while !done(nodes) {
        for node in nodes.iter_mut() {
            node.turn();
        }
        let counters = || nodes.iter().map(|node| *node.carrier.counters()).collect::<Vec<_>>();
        assert!(start.elapsed() < PATIENCE, "timed out: {:?}", counters());
        std::thread::yield_now();
    }
}

fn connected(change: impl Fn(&mut RdmaOptions)) -> [Node; 2] {
    let mut nodes = pair(change);
    pump(&mut nodes, |nodes| nodes.iter().all(Node::is_up));
    nodes
}

/// Returns two connected nodes. Skips without a device.
fn require_connected(change: impl Fn(&mut RdmaOptions)) -> Option<[Node; 2]> {
    has_device().then(|| connected(change))
}

/// Bytes that depend on the datagram's number and length.
fn pattern(number: usize, len_bytes: usize) -> Vec<u8> {
    (0..len_bytes).map(|at| (at * 31 + number * 7 + len_bytes) as u8).collect()
}
