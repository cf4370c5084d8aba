//! Simulated connections between clients and nodes, reliable and in order while they last.

use super::environment::{ClientInput, Environment, NodeInput, NodeState, SharedEnvironment, SimEvent};
use super::plan::US;
use crate::io::{ClientEvent, ClientId, ClientTransport, Flow};
use crate::types::{Access, ClientKind, Time};
use crate::wire::client::Request;
use crate::wire::frame::{FrameBuilder, FrameKind};

const DELAY_NS_MAX: u64 = 400 * US;

/// The delay of a ring between two polling cores of a rack.
const RING_DELAY_NS: u64 = 250;

pub(super) struct SimClientTransport {
    pub(super) env: SharedEnvironment,
    pub(super) node: usize,
}

impl SimClientTransport {
    fn is_gateway(&self, client: ClientId) -> bool {
        let env = self.env.borrow();
        env.gateway_client.is_some_and(|gateway| env.nodes[self.node].connections.contains(&(client, gateway)))
    }

    fn kind_of(&self, client: ClientId) -> ClientKind {
        let env = self.env.borrow();
        let found = env.marked_clients.iter().find(|(it, _)| env.nodes[self.node].connections.contains(&(client, *it)));
        found.map_or(ClientKind::Unmarked, |(_, kind)| *kind)
    }
}

impl ClientTransport for SimClientTransport {
    fn poll(&mut self, _now: Time, sink: &mut impl FnMut(ClientEvent<'_>) -> Flow) -> usize {
        let waiting = core::mem::take(&mut self.env.borrow_mut().nodes[self.node].client_inbox);
        let (mut taken, mut left) = (0, Vec::new());
        // Clients with a deferred frame. Their later frames wait too.
        let mut postponed = Vec::new();
        let mut has_enough = false;
        for event in waiting {
            let (NodeInput::Opened(client)
            | NodeInput::Frame(client, _)
            | NodeInput::Closed(client)
            | NodeInput::Lifeline(client, _)) = event;
            if has_enough || postponed.contains(&client) {
                left.push(event);
                continue;
            }
            let flow = match &event {
                NodeInput::Opened(client) if self.is_gateway(*client) => {
                    sink(ClientEvent::Opened(*client));
                    sink(ClientEvent::Restricted(*client, Access::Gateway))
                }
                NodeInput::Opened(client) => {
                    sink(ClientEvent::Opened(*client));
                    sink(ClientEvent::Marked(*client, self.kind_of(*client)))
                }
                NodeInput::Frame(from, bytes) => sink(ClientEvent::Frame { from: *from, bytes }),
                NodeInput::Closed(client) => sink(ClientEvent::Closed(*client)),
                NodeInput::Lifeline(id, event) => sink(ClientEvent::Lifeline(*id, *event)),
            };
            if flow == Flow::Retry {
                postponed.push(client);
                left.push(event);
                continue;
            }
            taken += 1;
            has_enough = flow == Flow::Stop;
        }
        self.env.borrow_mut().nodes[self.node].client_inbox = left;
        taken
    }

    fn send(&mut self, to: ClientId, parts: &[&[u8]]) {
        let bytes = parts.concat();
        let mut env = self.env.borrow_mut();
        let connections = &env.nodes[self.node].connections;
        let Some(&(_, client)) = connections.iter().find(|(id, _)| *id == to) else { return };
        env.record_hash(to.0 << 32 ^ bytes.len() as u64);
        env.send_to_client(self.node, client, ClientInput::Frame(to, bytes));
    }

    fn is_attached(&self, client: ClientId) -> bool {
        let env = self.env.borrow();
        let connections = &env.nodes[self.node].connections;
        connections.iter().any(|(id, owner)| *id == client && env.attached_clients.contains(owner))
    }

    fn close(&mut self, client: ClientId, why: &str) {
        let mut env = self.env.borrow_mut();
        let node = self.node + 1;
        env.oracle.fail(format!("node {node} disconnects the correct client {client:?}: {why}"));
    }
}

impl Environment {
    /// Sends an event to a node, in order. It is lost if the node restarts before it arrives.
    pub(super) fn send_to_node(&mut self, client: usize, node: usize, event: NodeInput) {
        let NodeState { generation, connections, .. } = &self.nodes[node];
        let (NodeInput::Opened(connection)
        | NodeInput::Frame(connection, _)
        | NodeInput::Closed(connection)
        | NodeInput::Lifeline(connection, _)) = &event;
        if !connections.iter().any(|(id, _)| id == connection) {
            return;
        }
        let generation = *generation;
        let at_ns = self.now_ns + self.client_delay_ns();
        let at_ns = self.ordered_arrival(client, node, at_ns, 0);
        self.schedule(at_ns, SimEvent::ToNode { node, generation, event });
    }

    /// Sends an event to a client, in order.
    pub(super) fn send_to_client(&mut self, node: usize, client: usize, event: ClientInput) {
        let at_ns = self.now_ns + self.client_delay_ns();
        let at_ns = self.ordered_arrival(client, node, at_ns, 1);
        self.schedule(at_ns, SimEvent::ToClient { client, event });
    }

    fn client_delay_ns(&mut self) -> u64 {
        if self.plan.is_rack { RING_DELAY_NS } else { self.random.skewed(20 * US, DELAY_NS_MAX) }
    }

    fn ordered_arrival(&mut self, client: usize, node: usize, at_ns: u64, direction: usize) -> u64 {
        let place = (client * self.nodes.len() + node) * 2 + direction;
        if self.last_arrival_ns.len() <= place {
            self.last_arrival_ns.resize(place + 1, 0);
        }
        self.last_arrival_ns[place] = self.last_arrival_ns[place].max(at_ns);
        self.last_arrival_ns[place]
    }

    pub(super) fn close_connections(&mut self, node: usize) {
        let at_once = self.random.chance(500_000);
        for (connection, client) in core::mem::take(&mut self.nodes[node].connections) {
            let event = ClientInput::Closed(connection);
            if at_once {
                // Replies in flight are lost with the connection.
                self.schedule(self.now_ns, SimEvent::ToClient { client, event });
            } else {
                self.send_to_client(node, client, event);
            }
        }
    }
}

impl Environment {
    /// Sends a request for a client that keeps no state. Opens its connection to the node if it has none.
    pub(super) fn send_request(&mut self, client: usize, node: usize, request: &Request<'_>, payload: &[u8]) {
        let open = self.nodes[node].connections.iter().find(|(_, owner)| *owner == client).map(|(id, _)| *id);
        let connection = open.unwrap_or(ClientId(self.next_connection));
        if open.is_none() {
            self.next_connection += 1;
            self.nodes[node].connections.push((connection, client));
            self.send_to_node(client, node, NodeInput::Opened(connection));
        }
        let mut frame = FrameBuilder::new(FrameKind::Request);
        frame.push(&request.encode(), payload.len());
        self.send_to_node(client, node, NodeInput::Frame(connection, [frame.finish(), payload].concat()));
    }
}
