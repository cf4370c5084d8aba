//! The production client's connections, one for each node. They lose requests or answers, deliver requests late, and
//! end with a reset or in silence.

use std::collections::BTreeMap;

use crate::client::submitter::RequestSink;
use crate::io::ClientId;
use crate::sim::environment::{Environment, NodeInput};
use crate::sim::plan::US;
use crate::wire::client::Request;
use crate::wire::frame::{FrameBuilder, FrameKind};

const DELAY_NS_MAX: u64 = 400 * US;

/// The share of broken connections that no reset ends, in parts per million.
const SILENT_PPM: u32 = 100_000;

/// Something that happens to the client's present connection to a node.
pub(super) enum ConnectionEvent {
    Welcome { node: usize },
    Reset { node: usize },
}

enum TcpPacket {
    Hello,
    Frame(Vec<u8>),
    /// The client has closed the connection.
    End,
    /// Travels to the client.
    Reset,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Breakage {
    /// Requests arrive, but nothing returns.
    LosesAnswers,
    LosesAll,
    /// Frames do not leave the client's host.
    Blocked,
}

struct ProducerConnection {
    id: ClientId,
    /// Frames since the last write, each with one request, and whether that is a submit.
    unwritten: Vec<(Vec<u8>, bool)>,
    frames: u64,
    sent_frames: u64,
    last_arrival_ns: u64,
    breakage: Option<Breakage>,
}

pub(super) struct ProducerConnections {
    /// The node and the serial of each submit that was pushed whole, until the caller takes them.
    pub(super) pushed: Vec<(usize, u64)>,
    /// The end of the last fault of a connection.
    pub(super) disturbed_until_ns: u64,
    client: usize,
    /// Whether watches reach the nodes.
    carries_watches: bool,
    open: Vec<Option<ProducerConnection>>,
    /// The last connection that each node has accepted.
    accepted: Vec<Option<ClientId>>,
    /// Packets with their nodes and connections, by their arrival and a sequence number.
    packets: BTreeMap<(u64, u64), (usize, ClientId, TcpPacket)>,
    sequence: u64,
}

impl RequestSink for ProducerConnections {
    fn has_room(&self, slot: usize) -> bool {
        self.open[slot].as_ref().is_some_and(|connection| connection.breakage != Some(Breakage::Blocked))
    }

    fn push(&mut self, slot: usize, request: &Request<'_>, payload: &[u8]) -> u64 {
        let connection = self.open[slot].as_mut().expect("the submitter uses only connected slots");
        if matches!(request, Request::Leadership { .. }) && !self.carries_watches {
            return connection.frames;
        }
        let mut frame = FrameBuilder::new(FrameKind::Request);
        frame.push(&request.encode(), payload.len());
        let is_submit = matches!(request, Request::Submit(_) | Request::Numbered(_) | Request::OpenWriter { .. });
        connection.unwritten.push(([frame.finish(), payload].concat(), is_submit));
        connection.frames += 1;
        if let Request::Submit(submit) = request
            && submit.more_bytes == 0
        {
            self.pushed.push((slot, submit.serial));
        }
        connection.frames
    }

    fn sent_frames(&self, slot: usize) -> u64 {
        self.open[slot].as_ref().map_or(0, |connection| connection.sent_frames)
    }
}

impl ProducerConnections {
    pub(super) fn new(client: usize, nodes: usize, carries_watches: bool) -> ProducerConnections {
        ProducerConnections {
            pushed: Vec::new(),
            disturbed_until_ns: 0,
            client,
            carries_watches,
            open: (0..nodes).map(|_| None).collect(),
            accepted: vec![None; nodes],
            packets: BTreeMap::new(),
            sequence: 0,
        }
    }

    pub(super) fn open(&mut self, env: &mut Environment, node: usize) {
        let id = ClientId(env.next_connection);
        env.next_connection += 1;
        let unwritten = Vec::new();
        self.open[node] =
            Some(ProducerConnection { id, unwritten, frames: 0, sent_frames: 0, last_arrival_ns: 0, breakage: None });
        self.transmit(env, node, TcpPacket::Hello);
    }

    /// Closes a connection. Its frames in transit still arrive. Returns the number of frames that have left the host.
    pub(super) fn close(&mut self, env: &mut Environment, node: usize) -> u64 {
        self.transmit(env, node, TcpPacket::End);
        let connection = self.open[node].take().expect("only an open connection is closed");
        if connection.breakage.is_some() {
            self.disturbed_until_ns = self.disturbed_until_ns.max(env.now_ns);
        }
        connection.sent_frames
    }

    /// Forgets all connections without closing them, as a machine does that loses power.
    pub(super) fn abandon(&mut self) {
        self.open.fill_with(|| None);
        self.pushed.clear();
    }

    /// The node of a connection whose answers reach the client.
    pub(super) fn audible_node(&self, id: ClientId) -> Option<usize> {
        let is_audible = |connection: &ProducerConnection| connection.id == id && connection.breakage.is_none();
        self.open.iter().position(|connection| connection.as_ref().is_some_and(is_audible))
    }

    /// Sends the pushed frames. `fault_ppm` is the share of submits that meet a fault.
    pub(super) fn write(&mut self, env: &mut Environment, fault_ppm: u32) {
        for node in 0..self.open.len() {
            let Some(connection) = &mut self.open[node] else { continue };
            for (frame, is_submit) in core::mem::take(&mut connection.unwritten) {
                if is_submit && env.random.chance(fault_ppm) {
                    self.inject_fault(env, node);
                }
                let connection = self.open[node].as_mut().expect("a fault leaves the connection open");
                connection.sent_frames += u64::from(connection.breakage != Some(Breakage::Blocked));
                self.transmit(env, node, TcpPacket::Frame(frame));
            }
        }
    }

    pub(super) fn next_due_ns(&self) -> u64 {
        self.packets.first_key_value().map_or(u64::MAX, |(&(at_ns, _), _)| at_ns)
    }

    /// Delivers the packets that are due, up to the first one that concerns the client.
    pub(super) fn next_event(&mut self, env: &mut Environment) -> Option<ConnectionEvent> {
        while self.next_due_ns() <= env.now_ns {
            let (_, (node, id, packet)) = self.packets.pop_first()?;
            let is_present = self.open[node].as_ref().is_some_and(|connection| connection.id == id);
            let is_accepted = env.nodes[node].connections.contains(&(id, self.client));
            match packet {
                TcpPacket::Frame(bytes) if is_accepted => deliver(env, node, NodeInput::Frame(id, bytes)),
                TcpPacket::End if is_accepted => {
                    env.nodes[node].connections.retain(|&(other, _)| other != id);
                    deliver(env, node, NodeInput::Closed(id));
                }
                TcpPacket::Reset if is_present => return Some(ConnectionEvent::Reset { node }),
                TcpPacket::Hello if is_present && !env.nodes[node].up => {
                    // A machine without power does not refuse connections.
                    let is_refused = !env.random.chance(SILENT_PPM);
                    if is_refused {
                        return Some(ConnectionEvent::Reset { node });
                    }
                }
                // The production client refuses a node of another founding. Its terms would end a search too early.
                TcpPacket::Hello if is_present && env.nodes[node].is_second_founder => {
                    return Some(ConnectionEvent::Reset { node });
                }
                TcpPacket::Hello if is_present && env.nodes[node].paused => {
                    self.schedule(env.now_ns + env.plan.election_ns / 2, node, id, TcpPacket::Hello);
                }
                TcpPacket::Hello if is_present => {
                    self.accept(env, node, id);
                    return Some(ConnectionEvent::Welcome { node });
                }
                _ => {}
            }
        }
        None
    }

    /// Accepts a connection at its node. As over TCP, the node first drops the client's earlier connection with the
    /// requests that it has not served.
    fn accept(&mut self, env: &mut Environment, node: usize, id: ClientId) {
        let state = &mut env.nodes[node];
        if let Some(earlier) = self.accepted[node].replace(id) {
            state.client_inbox.retain(|input| !matches!(input, NodeInput::Frame(from, _) if *from == earlier));
        }
        for (earlier, _) in state.connections.extract_if(.., |&mut (_, client)| client == self.client) {
            state.client_inbox.push(NodeInput::Closed(earlier));
        }
        state.connections.push((id, self.client));
        deliver(env, node, NodeInput::Opened(id));
    }

    fn inject_fault(&mut self, env: &mut Environment, node: usize) {
        let Some(connection) = self.open[node].as_mut().filter(|connection| connection.breakage.is_none()) else {
            return;
        };
        let timeout_ns = env.plan.election_ns;
        if !env.calm && env.random.chance(300_000) {
            let until_ns = env.now_ns + env.random.below(10 * timeout_ns);
            connection.last_arrival_ns = connection.last_arrival_ns.max(until_ns);
            self.disturbed_until_ns = self.disturbed_until_ns.max(until_ns);
            return;
        }
        let breakages = [Breakage::LosesAnswers, Breakage::LosesAll, Breakage::LosesAll, Breakage::Blocked];
        connection.breakage = Some(*env.random.pick(&breakages));
        let id = connection.id;
        if env.calm || !env.random.chance(SILENT_PPM) {
            let at_ns = env.now_ns + env.random.skewed(1, 4 * timeout_ns);
            self.schedule(at_ns, node, id, TcpPacket::Reset);
        }
    }

    /// Sends a packet to a node, in order, unless the connection loses it.
    fn transmit(&mut self, env: &mut Environment, node: usize, packet: TcpPacket) {
        let Some(connection) = &mut self.open[node] else { return };
        if matches!(connection.breakage, None | Some(Breakage::LosesAnswers)) {
            let at_ns = connection.last_arrival_ns.max(env.now_ns + env.random.skewed(20 * US, DELAY_NS_MAX));
            connection.last_arrival_ns = at_ns;
            let id = connection.id;
            self.schedule(at_ns, node, id, packet);
        }
    }

    fn schedule(&mut self, at_ns: u64, node: usize, id: ClientId, packet: TcpPacket) {
        self.sequence += 1;
        self.packets.insert((at_ns, self.sequence), (node, id, packet));
    }
}

fn deliver(env: &mut Environment, node: usize, input: NodeInput) {
    env.nodes[node].client_inbox.push(input);
    env.wake(node, env.now_ns);
}
