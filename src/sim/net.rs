//! The simulated network between the nodes. Every directed link has its own loss, delay and faults.

use std::time::Duration;

use super::bandwidth::NarrowPort;
use super::datagrams::CheckedLink;
use super::environment::{Environment, SharedEnvironment, SimEvent};
use super::plan::Plan;
use super::trace::TraceEvent;
use crate::identity::PeerRegistry;
use crate::io::pool::BufferPool;
use crate::io::{Full, LinkQueue, PeerEvent, PeerTransport};
use crate::raft::Message;
use crate::types::random::Random;
use crate::types::{NodeId, Time};
use crate::wire;
use crate::wire::frame::{FrameBuilder, FrameKind};

#[derive(Debug)]
pub(super) enum NetEvent {
    Down {
        peer: NodeId,
        by_peer: bool,
    },
    /// `store_tag` identifies the sender's data directory, and `generation` its process.
    Frame {
        from: NodeId,
        store_tag: u32,
        generation: u32,
        bytes: Vec<u8>,
    },
    Datagram {
        from: NodeId,
        bytes: Vec<u8>,
    },
}

#[derive(Clone, Debug, Default)]
struct DirectedLink {
    cut: bool,
    loss_ppm: u32,
    /// Whether the link drops requests to take over leadership, and nothing else.
    drops_transfers: bool,
    /// Frames arrive no earlier than this.
    delayed_until_ns: u64,
    /// The arrival of the last frame, for links that keep the order.
    last_arrival_ns: u64,
    in_flight: usize,
    port: Option<NarrowPort>,
}

const IN_FLIGHT_MAX: usize = 4096;

pub(super) struct SimNetwork {
    nodes: usize,
    links: Vec<DirectedLink>,
}

impl SimNetwork {
    pub(super) fn new(plan: &Plan, random: &mut Random) -> SimNetwork {
        let loss = plan.net.loss_ppm_max;
        let link = |number| DirectedLink {
            port: NarrowPort::draw(plan, number),
            loss_ppm: random.below(u64::from(loss) + 1) as u32,
            ..DirectedLink::default()
        };
        SimNetwork { nodes: plan.nodes, links: (0..plan.nodes * plan.nodes).map(link).collect() }
    }

    fn link(&mut self, from: usize, to: usize) -> &mut DirectedLink {
        &mut self.links[from * self.nodes + to]
    }

    pub(super) fn port(&self, from: usize, to: usize) -> Option<&NarrowPort> {
        self.links[from * self.nodes + to].port.as_ref()
    }

    pub(super) fn cut(&mut self, from: usize, to: usize, cut: bool) {
        self.link(from, to).cut = cut;
    }

    pub(super) fn is_cut(&self, from: usize, to: usize) -> bool {
        self.links[from * self.nodes + to].cut
    }

    pub(super) fn delay_until(&mut self, from: usize, to: usize, until_ns: u64) {
        self.link(from, to).delayed_until_ns = until_ns;
    }

    /// Gives all links the same loss.
    pub(super) fn set_loss(&mut self, loss_ppm: u32) {
        for link in &mut self.links {
            link.loss_ppm = loss_ppm;
        }
    }

    /// Removes all faults from a link.
    pub(super) fn repair(&mut self, from: usize, to: usize) {
        let link = self.link(from, to);
        (link.cut, link.loss_ppm, link.drops_transfers, link.delayed_until_ns) = (false, 0, false, 0);
    }

    /// Repairs all links of the node. They then only drop requests to take over leadership. For frames only.
    pub(super) fn drop_transfers_to(&mut self, node: usize) {
        for other in (0..self.nodes).filter(|&other| other != node) {
            self.repair(other, node);
            self.repair(node, other);
            self.link(other, node).drops_transfers = true;
        }
    }

    pub(super) fn pass_transfers_to(&mut self, node: usize) {
        (0..self.nodes).for_each(|other| self.link(other, node).drops_transfers = false);
    }

    pub(super) fn drops_transfers_to(&self, node: usize) -> bool {
        (0..self.nodes).any(|other| self.links[other * self.nodes + node].drops_transfers)
    }

    /// The frame without the messages that the link drops, or `None` if nothing remains.
    fn filter_transfers(&self, from: usize, to: usize, bytes: Vec<u8>) -> Option<Vec<u8>> {
        if !self.links[from * self.nodes + to].drops_transfers {
            return Some(bytes);
        }
        let Ok(messages) = wire::peer::decode(&bytes) else { return Some(bytes) };
        let (mut head, mut body) = (FrameBuilder::new(FrameKind::Peer), Vec::new());
        for note in messages.notes() {
            head.push(&note.encode(), 0);
        }
        for (shard, message, records) in messages {
            if !matches!(message, Message::TimeoutNow { .. }) {
                head.push(&wire::peer::encode(shard, &message, records.len()), records.len());
                body.push(records);
            }
        }
        if head.is_empty() {
            return None;
        }
        body.insert(0, head.finish());
        Some(body.concat())
    }

    pub(super) fn is_full(&self, from: usize, to: usize) -> bool {
        self.links[from * self.nodes + to].in_flight >= IN_FLIGHT_MAX
    }

    pub(super) fn on_arrival(&mut self, from: usize, to: usize) {
        self.link(from, to).in_flight -= 1;
    }
}

/// The id of a node. Ids start at 1.
pub(super) fn node_id(node: usize) -> NodeId {
    NodeId(node as u32 + 1)
}

pub(super) fn node_index(id: NodeId) -> usize {
    id.0 as usize - 1
}

impl Environment {
    fn transmit(&mut self, from: usize, to: usize, bytes: Vec<u8>) -> Result<(), Full<()>> {
        if self.net.is_full(from, to) {
            return Err(Full(()));
        }
        if !self.connect(from, to) {
            return Ok(());
        }
        self.count_frame(from);
        self.record_frame(from, to, &bytes);
        let heard = self.net.filter_transfers(from, to, bytes);
        if heard.is_none_or(|heard| self.send_lossy(from, to, heard)) {
            self.record_event(from, TraceEvent::Lost { to: node_id(to) });
        }
        Ok(())
    }

    /// Connects two nodes if both accept each other, by the rules of the production links for greetings.
    fn connect(&mut self, from: usize, to: usize) -> bool {
        if self.plan.misconfigured.is_some_and(|node| node == from || node == to) {
            return false;
        }
        self.greet(from, to) && self.greet(to, from)
    }

    /// Checks and traces a frame that is sent. It can still be lost.
    pub(super) fn record_frame(&mut self, from: usize, to: usize, bytes: &[u8]) {
        self.hash_frame(from, to, bytes);
        if self.nodes[from].is_second_founder {
            return;
        }
        if wire::heartbeat::is_heartbeat(bytes) {
            return self.record_heartbeat(from, to, bytes);
        }
        let mut grants = Vec::new();
        self.oracle.on_frame(from, to, bytes, |shard, message| {
            self.trace.add(self.now_ns, from, TraceEvent::Sent { to: node_id(to), shard, message });
            grants.extend(matches!(message, crate::raft::Message::VoteGranted(_)).then_some((shard, message.term())));
        });
        for (shard, term) in grants {
            self.aim_at_vote(shard, term, from, to);
        }
    }

    /// Sends a frame or a datagram, and returns whether it is lost at once. It can be corrupted or duplicated.
    pub(super) fn send_lossy(&mut self, from: usize, to: usize, mut bytes: Vec<u8>) -> bool {
        let plan = self.plan.clone();
        let random = &mut self.random;
        let link = self.net.link(from, to);
        if link.cut || random.chance(link.loss_ppm) {
            return true;
        }
        let is_shared = plan.is_rack || plan.bandwidth.is_some_and(|ports| ports.is_shared);
        let link = self.net.link(from, if is_shared { from } else { to });
        let left_ns = link.port.as_mut().map_or(Some(self.now_ns), |port| port.offer(self.now_ns, bytes.len() as u64));
        let Some(left_ns) = left_ns else { return true };
        if !self.calm && random.chance(plan.net.corrupt_ppm) {
            let bit = random.below(bytes.len() as u64 * 8);
            bytes[bit as usize / 8] ^= 1 << (bit % 8);
        }
        if !self.calm && random.chance(plan.net.duplicate_ppm) {
            self.schedule_arrival(from, to, left_ns, bytes.clone());
        }
        self.schedule_arrival(from, to, left_ns, bytes);
        false
    }

    fn schedule_arrival(&mut self, from: usize, to: usize, left_ns: u64, bytes: Vec<u8>) {
        let net = &self.plan.net;
        let random = &mut self.random;
        let longest_ns = if self.calm { net.delay_max_ns.min(self.plan.election_ns / 20) } else { net.delay_max_ns };
        let mut at_ns = left_ns + random.skewed(net.delay_min_ns, longest_ns.max(net.delay_min_ns));
        if !self.calm && random.chance(net.straggle_ppm) {
            at_ns += random.between(net.delay_max_ns, 10 * net.delay_max_ns);
        }
        let link = self.net.link(from, to);
        at_ns = at_ns.max(link.delayed_until_ns);
        if net.ordered {
            at_ns = at_ns.max(link.last_arrival_ns);
            link.last_arrival_ns = at_ns;
        }
        link.in_flight += 1;
        let from = node_id(from);
        let event = match self.plan.net.datagrams {
            Some(_) => NetEvent::Datagram { from, bytes },
            None => {
                let store_tag = self.nodes[node_index(from)].store(node_index(from)).tag();
                NetEvent::Frame { from, store_tag, generation: self.nodes[node_index(from)].generation, bytes }
            }
        };
        self.schedule(at_ns, SimEvent::Net { to, event });
    }

    /// Hashes a frame by its header checksum, which covers the messages and the checksums of the records.
    fn hash_frame(&mut self, from: usize, to: usize, bytes: &[u8]) {
        let crc = u32::from_le_bytes(*bytes[28..].first_chunk().expect("a frame has a header"));
        self.record_hash(u64::from(crc) << 16 ^ (bytes.len() as u64) << 8 ^ (from << 4 | to) as u64);
    }

    /// Closes the connections of `node` to all reachable peers.
    pub(super) fn disconnect_peers(&mut self, node: usize, by_peer: bool) {
        for peer in (0..self.nodes.len()).filter(|&peer| peer != node) {
            if self.net.is_cut(node, peer) {
                continue;
            }
            let at_ns = self.now_ns + self.random.between(self.plan.net.delay_min_ns, self.plan.net.delay_max_ns);
            self.schedule(at_ns, SimEvent::Net { to: peer, event: NetEvent::Down { peer: node_id(node), by_peer } });
        }
    }
}

pub(super) enum SimLink {
    /// The network carries frames.
    Frames(FrameLink),
    /// The network carries datagrams, and the production link turns them into frames.
    Datagrams(Box<CheckedLink<false>>),
    /// The network carries datagrams, and loses none while a path works.
    Reliable(Box<CheckedLink<true>>),
}

impl SimLink {
    pub(super) fn new(env: SharedEnvironment, node: usize, pool: &BufferPool) -> SimLink {
        let plan = env.borrow().plan.net.datagrams;
        match plan {
            Some(plan) if plan.reliable => SimLink::Reliable(Box::new(CheckedLink::new(env, node, plan, pool))),
            Some(plan) => SimLink::Datagrams(Box::new(CheckedLink::new(env, node, plan, pool))),
            None => {
                let peers = vec![FramePeer::default(); env.borrow().nodes.len()];
                SimLink::Frames(FrameLink { env, node, spare: Vec::new(), peers })
            }
        }
    }
}

impl PeerTransport for SimLink {
    fn poll(&mut self, now: Time, sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
        match self {
            SimLink::Frames(link) => link.poll(now, sink),
            SimLink::Datagrams(link) => link.poll(now, sink),
            SimLink::Reliable(link) => link.poll(now, sink),
        }
    }

    fn send(&mut self, to: NodeId, parts: &[&[u8]]) -> Result<(), Full<()>> {
        match self {
            SimLink::Frames(link) => link.send(to, parts),
            SimLink::Datagrams(link) => link.send(to, parts),
            SimLink::Reliable(link) => link.send(to, parts),
        }
    }

    fn set_time(&mut self, now: Time) {
        match self {
            SimLink::Frames(_) => {}
            SimLink::Datagrams(link) => link.set_time(now),
            SimLink::Reliable(link) => link.set_time(now),
        }
    }

    fn flush(&mut self) {
        match self {
            SimLink::Frames(_) => {}
            SimLink::Datagrams(link) => link.flush(),
            SimLink::Reliable(link) => link.flush(),
        }
    }

    fn pin_peers(&mut self) {
        match self {
            SimLink::Frames(link) => link.pin_peers(),
            SimLink::Datagrams(link) => link.pin_peers(),
            SimLink::Reliable(link) => link.pin_peers(),
        }
    }

    fn next_wake(&self) -> Time {
        match self {
            SimLink::Frames(link) => link.next_wake(),
            SimLink::Datagrams(link) => link.next_wake(),
            SimLink::Reliable(link) => link.next_wake(),
        }
    }

    fn queue_to(&mut self, to: NodeId, is_urgent: bool) -> Option<LinkQueue> {
        match self {
            SimLink::Frames(link) => link.queue_to(to, is_urgent),
            SimLink::Datagrams(link) => link.queue_to(to, is_urgent),
            SimLink::Reliable(link) => link.queue_to(to, is_urgent),
        }
    }

    fn is_carrying(&self, to: NodeId, given_at: Time) -> bool {
        match self {
            SimLink::Frames(_) => false,
            SimLink::Datagrams(link) => link.is_carrying(to, given_at),
            SimLink::Reliable(link) => link.is_carrying(to, given_at),
        }
    }

    fn extend_deadlines(&mut self, by: Duration) {
        match self {
            SimLink::Frames(_) => {}
            SimLink::Datagrams(link) => link.extend_deadlines(by),
            SimLink::Reliable(link) => link.extend_deadlines(by),
        }
    }
}

/// A transport of whole frames, as over TCP.
pub(super) struct FrameLink {
    env: SharedEnvironment,
    node: usize,
    /// Memory of the last inbox, for reuse.
    spare: Vec<NetEvent>,
    peers: Vec<FramePeer>,
}

/// The newest data directory and process of a peer that a [`FrameLink`] has met.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct FramePeer {
    store_tag: u32,
    generation: u32,
    is_connected: bool,
}

impl FrameLink {
    /// Connects to running peers that have sent no frame since the last connection ended.
    fn dial(&mut self, sink: &mut impl FnMut(PeerEvent<'_>)) {
        for peer in (0..self.peers.len()).filter(|peer| *peer != self.node) {
            let mut env = self.env.borrow_mut();
            let store_tag = env.nodes[peer].store(peer).tag();
            let connected = FramePeer { store_tag, generation: env.nodes[peer].generation, is_connected: true };
            let is_cut = env.net.is_cut(self.node, peer) || env.net.is_cut(peer, self.node);
            if self.peers[peer] != connected && env.nodes[peer].up && !is_cut && env.connect(self.node, peer) {
                env.nodes[self.node].connected_stores.set(node_id(peer), store_tag);
                drop(env);
                self.peers[peer] = connected;
                sink(PeerEvent::Up(node_id(peer)));
            }
        }
    }
}

impl PeerTransport for FrameLink {
    fn poll(&mut self, _now: Time, sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
        let spare = core::mem::take(&mut self.spare);
        let mut inbox = core::mem::replace(&mut self.env.borrow_mut().nodes[self.node].inbox, spare);
        let count = inbox.len();
        for event in inbox.drain(..) {
            match event {
                NetEvent::Down { peer, by_peer } => {
                    self.peers[node_index(peer)].is_connected = false;
                    sink(PeerEvent::Down { peer, by_peer });
                }
                NetEvent::Frame { from, store_tag, generation, bytes } => {
                    let known = &mut self.peers[node_index(from)];
                    // A connection to a new directory replaces the former one.
                    if store_tag >= known.store_tag {
                        let generation = generation.max(known.generation);
                        let connected = FramePeer { store_tag, generation, is_connected: true };
                        if core::mem::replace(known, connected) != connected {
                            self.env.borrow_mut().nodes[self.node].connected_stores.set(from, store_tag);
                            sink(PeerEvent::Up(from));
                        }
                        sink(PeerEvent::Frame { from, bytes: &bytes });
                    }
                }
                NetEvent::Datagram { .. } => unreachable!("this network carries frames"),
            }
        }
        self.spare = inbox;
        self.dial(sink);
        count
    }

    fn pin_peers(&mut self) {
        let registry = self.env.borrow().nodes[self.node].peer_registry();
        for peer in (0..self.peers.len()).filter(|peer| self.peers[*peer].is_connected) {
            registry.pin(node_id(peer));
        }
    }

    fn send(&mut self, to: NodeId, parts: &[&[u8]]) -> Result<(), Full<()>> {
        self.env.borrow_mut().transmit(self.node, node_index(to), parts.concat())
    }

    fn queue_to(&mut self, to: NodeId, _is_urgent: bool) -> Option<LinkQueue> {
        let env = self.env.borrow();
        let is_shared = env.plan.bandwidth.is_some_and(|ports| ports.is_shared);
        let bytes = env
            .net
            .port(self.node, if is_shared { self.node } else { node_index(to) })
            .map_or(0, |port| port.queued_bytes(env.now_ns));
        Some(LinkQueue { bytes, ..LinkQueue::default() })
    }

    fn next_wake(&self) -> Time {
        Time::NEVER
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lane::LaneHost as _;
    use crate::sim::Bounds;
    use crate::sim::host::SimHost;
    use crate::sim::simulator::Simulator;

    #[test]
    fn late_frame_of_a_replaced_disk_does_not_count_for_the_new_disk() {
        let mut plan = Plan::draw(1, &Bounds { nodes: Some(3), ..Bounds::default() });
        plan.net.datagrams = None;
        let simulator = Simulator::new(plan, false);
        let env = simulator.env.clone();
        let from = node_id(1);
        env.borrow_mut().nodes[1].replacements = 1;
        let store_tag = env.borrow().nodes[1].store(1).tag();
        env.borrow_mut().nodes[0].inbox.push(NetEvent::Frame { from, store_tag, generation: 1, bytes: Vec::new() });
        env.borrow_mut().nodes[1].replacements = 2;
        SimLink::new(env.clone(), 0, &BufferPool::new(1)).poll(Time(0), &mut |_| {});
        assert_eq!(SimHost { env, node: 0 }.tag_of(from), store_tag);
    }
}
