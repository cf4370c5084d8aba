//! A simulated network of datagrams under the production link, which splits frames, repairs losses and joins fragments.
//! Every delivered frame is checked against those that were sent.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use super::environment::{Environment, SharedEnvironment, SimEvent};
use super::net::{NetEvent, node_id, node_index};
use super::plan::DatagramPlan;
use super::trace::TraceEvent;
use crate::identity::Identity;
use crate::io::pool::BufferPool;
use crate::io::{Full, LinkQueue, PeerEvent, PeerTransport};
use crate::limits::FRAME_BYTES_MAX;
use crate::link::datagram::{
    Carrier, CarrierEvent, DatagramCounters, DatagramLink, DatagramOptions, DatagramSession, DialledPeer, KeyExchange,
    LinkNotice, SealedCarrier,
};
use crate::types::random::mix;
use crate::types::{ClusterId, LaneId, NodeId, Time, crc32c};
use crate::wire::hello::HelloError;
use crate::wire::seal::{DatagramKeys, SEALED_MAGIC, SECRET_BYTES};
use crate::wire::settings::ClusterSettings;

const DATAGRAMS_PER_POLL: usize = 256;

/// One node's socket, or its end of reliable connections.
pub(super) struct SimCarrier<const RELIABLE: bool> {
    env: SharedEnvironment,
    node: usize,
    plan: DatagramPlan,
}

impl<const RELIABLE: bool> Carrier for SimCarrier<RELIABLE> {
    type Address = NodeId;
    const RELIABLE: bool = RELIABLE;

    fn datagram_bytes_max(&self) -> usize {
        self.plan.bytes_max
    }

    fn window(&self) -> usize {
        self.plan.window
    }

    fn poll(&mut self, _now: Time, sink: &mut impl FnMut(CarrierEvent<'_, NodeId>)) -> usize {
        let mut inbox = core::mem::take(&mut self.env.borrow_mut().nodes[self.node].inbox);
        let taken = inbox.len().min(DATAGRAMS_PER_POLL);
        for event in inbox.drain(..taken) {
            match event {
                NetEvent::Datagram { from, bytes } => sink(CarrierEvent::Datagram { from, bytes: &bytes }),
                NetEvent::Down { peer, by_peer: true } => sink(CarrierEvent::Unreachable(peer)),
                NetEvent::Down { peer, by_peer: false } => sink(CarrierEvent::PathBroken(peer)),
                NetEvent::Frame { .. } => unreachable!("this network carries datagrams"),
            }
        }
        self.env.borrow_mut().nodes[self.node].inbox = inbox;
        taken
    }

    fn send(&mut self, to: NodeId, parts: &[&[u8]]) -> Result<(), Full<()>> {
        self.env.borrow_mut().transmit_datagram(self.node, node_index(to), parts.concat())
    }

    fn flush(&mut self) {}
}

/// Handshakes over another simulated network, with the same cut links.
pub(super) struct SimKeyExchange {
    env: SharedEnvironment,
    node: usize,
}

impl KeyExchange for SimKeyExchange {
    fn request(&mut self, peer: NodeId) {
        let env = &mut *self.env.borrow_mut();
        let (from, to) = (self.node, node_index(peer));
        let of = |node: usize| (node, env.nodes[node].generation);
        let event = SimEvent::Keys { dialler: of(from), acceptor: of(to) };
        let delay_max_ns = env.plan.net.delay_max_ns;
        let at_ns = env.now_ns + env.random.between(4 * env.plan.net.delay_min_ns, 6 * delay_max_ns);
        env.schedule(at_ns, event);
    }

    fn next(&mut self) -> Option<DatagramSession> {
        self.env.borrow_mut().nodes[self.node].sessions.pop_front()
    }

    fn accepts_plain(&self) -> bool {
        false
    }
}

impl Environment {
    /// Gives both ends their keys, if they can reach each other. The last message may get lost, and with it the keys of
    /// the node that has accepted.
    pub(super) fn finish_handshake(&mut self, dialler: (usize, u32), acceptor: (usize, u32)) {
        let runs = |(node, generation): (usize, u32)| self.nodes[node].up && self.nodes[node].generation == generation;
        let is_cut = self.net.is_cut(dialler.0, acceptor.0) || self.net.is_cut(acceptor.0, dialler.0);
        if is_cut || !runs(dialler) || !runs(acceptor) {
            return;
        }
        let secret: [u8; SECRET_BYTES] = core::array::from_fn(|_| self.random.draw() as u8);
        let keys = |has_dialled| DatagramKeys::new(&secret, has_dialled);
        let dialled = DatagramSession { keys: keys(true), peer: Some(node_id(acceptor.0)) };
        self.nodes[dialler.0].sessions.push_back(dialled);
        if self.calm || !self.random.chance(50_000) {
            self.nodes[acceptor.0].sessions.push_back(DatagramSession { keys: keys(false), peer: None });
        }
    }

    fn transmit_datagram(&mut self, from: usize, to: usize, bytes: Vec<u8>) -> Result<(), Full<()>> {
        // A killed process sends nothing.
        if !self.nodes[from].up {
            return Ok(());
        }
        if self.net.is_full(from, to) {
            return Err(Full(()));
        }
        assert!(
            bytes.len() <= self.plan.net.datagrams.map_or(0, |plan| plan.bytes_max),
            "a datagram has at most the announced length"
        );
        let is_sealed = bytes.starts_with(&SEALED_MAGIC.to_le_bytes());
        assert_eq!(
            is_sealed,
            self.plan.net.datagrams.is_some_and(|plan| plan.sealed),
            "nodes seal all datagrams or none"
        );
        let crc = u32::from_le_bytes(*bytes[44..].first_chunk().expect("a datagram has a header"));
        self.record_hash(u64::from(crc) << 16 ^ (bytes.len() as u64) << 8 ^ (from << 4 | to) as u64);
        self.oracle.counts.datagrams += 1;
        if self.plan.net.datagrams.is_none_or(|plan| bytes.len() <= plan.path_bytes) {
            self.send_lossy(from, to, bytes);
        }
        Ok(())
    }

    /// Whether a node accepts an arriving datagram. If the node is down, the sender is sometimes notified.
    pub(super) fn accepts_datagram(&mut self, from: NodeId, to: usize) -> bool {
        if !self.nodes[to].up {
            let back = node_index(from);
            if !self.net.is_cut(to, back) && self.random.chance(500_000) {
                let plan = &self.plan.net;
                let at_ns = self.now_ns + self.random.between(plan.delay_min_ns, plan.delay_max_ns);
                let event = NetEvent::Down { peer: node_id(to), by_peer: true };
                self.schedule(at_ns, SimEvent::Net { to: back, event });
            }
            return false;
        }
        let of_it = |event: &&NetEvent| matches!(event, NetEvent::Datagram { from: other, .. } if *other == from);
        let waiting = self.nodes[to].inbox.iter().filter(of_it).count();
        let (window, reliable) = self.plan.net.datagrams.map_or((0, false), |plan| (plan.window, plan.reliable));
        // The last datagrams of a session and the first of the next one can arrive together.
        if reliable && waiting >= 2 * window {
            self.oracle.fail(format!("node {from} sends more datagrams than node {} gave it credits for", to + 1));
        }
        reliable || waiting < window
    }
}

/// The production link, with checks of its input and output.
pub(super) struct CheckedLink<const RELIABLE: bool> {
    link: DatagramLink<SealedCarrier<SimCarrier<RELIABLE>, SimKeyExchange>>,
    env: SharedEnvironment,
    node: usize,
    last_counters: DatagramCounters,
}

impl<const RELIABLE: bool> CheckedLink<RELIABLE> {
    pub(super) fn new(env: SharedEnvironment, node: usize, plan: DatagramPlan, pool: &BufferPool) -> Self {
        let (seed, shards, generation, incarnation, store, registry) = {
            let env = env.borrow();
            let (plan, state) = (&env.plan, &env.nodes[node]);
            let (incarnation, store) = (state.incarnation(), state.store(node));
            (plan.seed, plan.shards, state.generation, incarnation, store, Rc::new(state.peer_registry()))
        };
        let members: Vec<usize> = env.borrow().plan.members_of(node).collect();
        let first_voters = members.iter().copied().filter(|_| store.tag() == 0).map(node_id);
        let identity = Identity {
            cluster: ClusterId(seed),
            node: node_id(node),
            store,
            incarnation,
            lane: LaneId(0),
            lanes: 1,
            settings: ClusterSettings::new(first_voters, shards, false),
        };
        let others = members.into_iter().filter(|&other| other != node);
        let peers: Vec<(NodeId, NodeId)> = others.map(|other| (node_id(other), node_id(other))).collect();
        let dialled = peers.iter().filter(|(id, _)| *id > identity.node);
        let dialled = dialled.map(|&(id, address)| DialledPeer { id, address, next_dial: Time(0) }).collect();
        let sealing = plan.sealed.then(|| (SimKeyExchange { env: env.clone(), node }, dialled));
        let drawn = mix(seed ^ 0x7365_7373 ^ (node as u64) << 40 ^ u64::from(generation) << 8);
        let options = DatagramOptions {
            retransmit_bytes: 2 * FRAME_BYTES_MAX,
            idle_timeout: plan.peer_timeout,
            redial_max: plan.redial_max,
            registry,
            busy_poll: env.borrow().plan.is_rack || drawn.is_multiple_of(3),
            ..DatagramOptions::new(identity, peers, drawn.into())
        };
        let carrier = SealedCarrier::new(SimCarrier { env: env.clone(), node, plan }, sealing);
        let mut link = DatagramLink::new(options, carrier);
        // As in a node, where the reliable carrier holds records itself.
        if !RELIABLE {
            link.send_from(pool);
        }
        CheckedLink { link, env, node, last_counters: DatagramCounters::default() }
    }

    pub(super) fn poll(&mut self, now: Time, sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
        let CheckedLink { link, env, node, .. } = self;
        let work = link.poll(now, &mut |event| {
            if let PeerEvent::Frame { from, bytes } = event {
                env.borrow_mut().frame_received(node_index(from), *node, bytes);
            }
            sink(event);
        });
        self.check_counters();
        work
    }

    /// Checks the link's notices and counters. All peers are correct, so it may not reject their datagrams.
    fn check_counters(&mut self) {
        let now = *self.link.counters();
        let env = &mut *self.env.borrow_mut();
        let counts = &mut env.oracle.counts;
        counts.repaired += now.retransmitted - self.last_counters.retransmitted;
        counts.held_bytes += now.held_bytes - self.last_counters.held_bytes;
        counts.spilled_bytes += now.spilled_bytes - self.last_counters.spilled_bytes;
        counts.sessions += now.reconnects - self.last_counters.reconnects;
        let clean = env.plan.net.corrupt_ppm == 0;
        while let Some(notice) = self.link.next_notice() {
            let wrong = match notice {
                LinkNotice::Malformed { .. } => clean,
                // Messages of a killed process can arrive after its successor has started, and its hello after the
                // successor is known. The successor itself must not be rejected as older.
                LinkNotice::Rejected { refusal: HelloError::RolledBack { .. }, .. } => false,
                LinkNotice::Rejected { refusal, .. } | LinkNotice::RejectedBy { refusal, .. } => {
                    refusal != HelloError::AlreadyRunning && !env.nodes.iter().any(|node| node.excluded)
                }
                LinkNotice::WrongNode { .. } => true,
                _ => false,
            };
            if wrong {
                env.oracle.fail(format!("node {}: {notice}", self.node + 1));
            }
        }
        let contrary = now.beyond_window + now.fragments_conflicting;
        if contrary > 0 {
            env.oracle.fail(format!("node {} drops datagrams of correct peers: {now:?}", self.node + 1));
        }
        if clean && now.malformed > 0 {
            env.oracle.fail(format!("node {} rejects datagrams of its peers as malformed", self.node + 1));
        }
        self.last_counters = now;
    }

    pub(super) fn send(&mut self, to: NodeId, parts: &[&[u8]]) -> Result<(), Full<()>> {
        self.link.send(to, parts)?;
        self.env.borrow_mut().frame_sent(self.node, node_index(to), &parts.concat(), self.link.is_up(to));
        Ok(())
    }

    pub(super) fn set_time(&mut self, now: Time) {
        self.link.set_time(now);
    }

    pub(super) fn flush(&mut self) {
        self.link.flush();
    }

    pub(super) fn pin_peers(&mut self) {
        self.link.pin_peers();
    }

    pub(super) fn next_wake(&self) -> Time {
        self.link.next_wake()
    }

    pub(super) fn queue_to(&mut self, to: NodeId, is_urgent: bool) -> Option<LinkQueue> {
        self.link.queue_to(to, is_urgent)
    }

    pub(super) fn is_carrying(&self, to: NodeId, given_at: Time) -> bool {
        self.link.is_carrying(to, given_at)
    }

    pub(super) fn extend_deadlines(&mut self, by: Duration) {
        self.link.extend_deadlines(by);
    }
}

/// Sender, receiver, the receiver's generation, checksum and length of a frame.
type FrameKey = (usize, usize, u32, u32, usize);

/// Frames that were sent and have not arrived.
#[derive(Default)]
pub(super) struct ExpectedFrames(BTreeMap<FrameKey, u32>);

impl Environment {
    fn frame_sent(&mut self, from: usize, to: usize, frame: &[u8], is_up: bool) {
        self.count_frame(from);
        if is_up || !self.nodes[from].excluded {
            self.record_frame(from, to, frame);
        }
        if !is_up {
            self.record_event(from, TraceEvent::Lost { to: node_id(to) });
        } else if self.plan.net.corrupt_ppm == 0 {
            let key = (from, to, self.nodes[to].generation, crc32c(frame), frame.len());
            *self.deliveries.0.entry(key).or_default() += 1;
        }
    }

    fn frame_received(&mut self, from: usize, to: usize, frame: &[u8]) {
        if self.plan.net.corrupt_ppm > 0 {
            return;
        }
        let key = (from, to, self.nodes[to].generation, crc32c(frame), frame.len());
        match self.deliveries.0.get_mut(&key) {
            Some(1) => {
                self.deliveries.0.remove(&key);
            }
            Some(more) => *more -= 1,
            None => self.oracle.fail(format!(
                "node {} received a frame of {} bytes that node {} did not send to this process, or sent less often",
                to + 1,
                frame.len(),
                from + 1
            )),
        }
    }
}
