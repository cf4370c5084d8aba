//! The lifelines of the simulated nodes, with true and false signals. Some nodes hold none, as on an old kernel.

use super::environment::{Environment, NodeInput, SimEvent};
use super::net::node_id;
use crate::io::{ClientId, LifelineEvent};
use crate::types::random::Random;

/// The share of nodes that hold lifelines, in parts per million.
const HOLDERS_PPM: u32 = 800_000;

/// The share of stops whose lifelines stay open, as after a loss of power, in parts per million.
const SILENT_STOPS_PPM: u32 = 300_000;

/// The two lifelines from one process to another.
#[derive(Clone, Copy, Debug)]
pub(super) struct SimLifelines {
    ids: [ClientId; 2],
    holder: usize,
    receiver: usize,
}

impl Environment {
    /// Opens the lifelines between a node that has started and all running peers.
    pub(super) fn open_lifelines(&mut self, node: usize) {
        for peer in (0..self.nodes.len()).filter(|peer| *peer != node) {
            self.open_lifeline_pair(node, peer);
            self.open_lifeline_pair(peer, node);
        }
    }

    fn open_lifeline_pair(&mut self, holder: usize, receiver: usize) {
        let is_holder = Random::new(self.plan.seed ^ 0x6c69_6665 ^ (holder as u64) << 32).chance(HOLDERS_PPM);
        let is_connected = [holder, receiver].iter().all(|node| self.nodes[*node].up && !self.nodes[*node].excluded);
        if is_connected && (is_holder || self.plan.has_failover_drill || self.plan.is_rack) {
            let run = self.nodes[holder].incarnation().run;
            let ids = [self.open_lifeline(holder, receiver, run), self.open_lifeline(holder, receiver, run)];
            self.lifelines.push(SimLifelines { ids, holder, receiver });
        }
    }

    /// Opens a lifeline of the holder's process `run`, at once.
    pub(super) fn open_lifeline(&mut self, holder: usize, receiver: usize, run: u64) -> ClientId {
        let id = ClientId(self.next_connection);
        self.next_connection += 1;
        self.send_lifeline_event(receiver, id, LifelineEvent::Opened { peer: node_id(holder), run }, 0);
        id
    }

    /// Closes a node's lifelines when it stops. Some stops close none.
    pub(super) fn stop_lifelines(&mut self, node: usize) {
        if !self.random.chance(SILENT_STOPS_PPM) {
            self.release_lifelines(node);
        }
        self.lifelines.retain(|pair| pair.holder != node && pair.receiver != node);
    }

    /// Closes the lifelines of a killed process: one of each pair at once, and the other after its memory is freed.
    pub(super) fn release_lifelines(&mut self, holder: usize) {
        let freed_ns = self.random.skewed(1, 20 * self.plan.election_ns);
        let pairs: Vec<SimLifelines> = self.lifelines.extract_if(.., |pair| pair.holder == holder).collect();
        for SimLifelines { ids, receiver, .. } in pairs {
            if !self.net.is_cut(holder, receiver) {
                let delay_ns = self.random.between(1, 2 * self.plan.net.delay_max_ns);
                self.send_lifeline_event(receiver, ids[0], LifelineEvent::Released, delay_ns);
                self.send_lifeline_event(receiver, ids[1], LifelineEvent::Released, delay_ns + freed_ns);
            }
        }
    }

    /// Ends the lifelines from a live node to one peer with this event. The node then opens new ones.
    pub(super) fn disturb_lifelines(&mut self, holder: usize, receiver: usize, event: LifelineEvent) {
        let found = self.lifelines.iter().position(|pair| (pair.holder, pair.receiver) == (holder, receiver));
        let Some(at) = found else { return };
        for id in self.lifelines.swap_remove(at).ids {
            self.send_lifeline_event(receiver, id, event, 0);
        }
        self.open_lifeline_pair(holder, receiver);
    }

    /// Breaks some lifelines of a live node, and falsely reports its end to some peers.
    pub(super) fn disturb_some_lifelines(&mut self, holder: usize) {
        for receiver in 0..self.nodes.len() {
            let event = *self.random.pick(&[None, Some(LifelineEvent::Broken), Some(LifelineEvent::Released)]);
            if let Some(event) = event {
                self.disturb_lifelines(holder, receiver, event);
            }
        }
    }

    pub(super) fn send_lifeline_event(&mut self, node: usize, id: ClientId, event: LifelineEvent, delay_ns: u64) {
        let generation = self.nodes[node].generation;
        let event = NodeInput::Lifeline(id, event);
        self.schedule(self.now_ns + delay_ns, SimEvent::ToNode { node, generation, event });
    }
}
