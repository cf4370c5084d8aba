//! Helpers for the tests of all links.
#![allow(clippy::unwrap_used)]

use std::time::{Duration, Instant};

use crate::identity::Identity;
use crate::io::{Parker, PeerEvent, PeerTransport};
use crate::os::reactor::{Reactor, ReactorKind};
use crate::support::PATIENCE;
use crate::types::{ClusterId, Incarnation, LaneId, NodeId, StoreId, Time};
use crate::wire::settings::ClusterSettings;

/// The real time plus the time that the test has skipped.
pub(super) struct TestClock {
    pub(super) start: Instant,
    pub(super) skipped: Duration,
}

impl TestClock {
    pub(super) fn new() -> TestClock {
        TestClock { start: Instant::now(), skipped: Duration::ZERO }
    }

    pub(super) fn now(&self) -> Time {
        Time(1).plus(self.start.elapsed() + self.skipped)
    }
}

/// Runs `test` with each kind of reactor that this system supports.
pub(super) fn on_every_reactor(test: impl Fn(ReactorKind)) {
    let mut ran = 0;
    for kind in [ReactorKind::Epoll, ReactorKind::Uring] {
        match Reactor::new(kind) {
            Ok(_) => {
                eprintln!("over {kind:?}");
                test(kind);
                ran += 1;
            }
            Err(error) => crate::support::skip(format_args!("the reactor {kind:?} ({error})")),
        }
    }
    assert!(ran > 0, "no reactor at all");
}

pub(super) fn identity(node: u32) -> Identity {
    Identity {
        cluster: ClusterId(7),
        node: NodeId(node),
        store: StoreId(u64::from(node) + 100),
        lane: LaneId(0),
        lanes: 1,
        incarnation: Incarnation::UNKNOWN,
        settings: ClusterSettings::new([], 4, false),
    }
}

/// A link with its own reactor, and the events it has reported.
pub(super) struct TestNode<L> {
    pub(super) link: L,
    pub(super) reactor: Reactor,
    pub(super) watch: TestClock,
    pub(super) ups: usize,
    /// For each lost peer, whether its process has most likely ended.
    pub(super) downs: Vec<bool>,
    pub(super) frames: Vec<Vec<u8>>,
}

impl<L: PeerTransport> TestNode<L> {
    pub(super) fn over(link: L, reactor: Reactor) -> TestNode<L> {
        TestNode { link, reactor, watch: TestClock::new(), ups: 0, downs: Vec::new(), frames: Vec::new() }
    }

    /// Runs one turn. Returns the number of events.
    pub(super) fn turn(&mut self) -> usize {
        self.reactor.poll();
        let TestNode { link, ups, downs, frames, watch, .. } = self;
        let count = link.poll(watch.now(), &mut |event| match event {
            PeerEvent::Up(_) => *ups += 1,
            PeerEvent::Down { by_peer, .. } => downs.push(by_peer),
            PeerEvent::Frame { bytes, .. } => frames.push(bytes.to_vec()),
        });
        self.link.flush();
        self.reactor.submit_io();
        count
    }
}

/// Runs turns of all nodes until `done` returns true.
pub(super) fn pump<L: PeerTransport>(
    nodes: &mut [&mut TestNode<L>],
    mut done: impl FnMut(&mut [&mut TestNode<L>]) -> bool,
) {
    let start = Instant::now();
    while !done(nodes) {
        let events = || nodes.iter().map(|node| (node.ups, node.downs.len(), node.frames.len())).collect::<Vec<_>>();
        assert!(start.elapsed() < PATIENCE, "timed out after these connections, losses and frames: {:?}", events());
        if nodes.iter_mut().map(|node| node.turn()).sum::<usize>() == 0 {
            nodes[0].reactor.park(Duration::from_micros(100));
        }
    }
}
