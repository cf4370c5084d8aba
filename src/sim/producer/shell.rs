//! The shell of a production client: it gives a [`Submitter`] simulated connections and a clock.

use std::time::Duration;

use super::connections::{ConnectionEvent, ProducerConnections};
use crate::client::submitter::{Submitter, SubmitterOptions};
use crate::limits::RECORD_BYTES_MAX;
use crate::sim::environment::{ClientInput, Environment};
use crate::sim::net::node_id;
use crate::sim::plan::Plan;
use crate::types::Time;
use crate::wire::client::{Reply, decode_replies};

/// The client's deadline in election timeouts.
const DEADLINE_TIMEOUTS: u32 = 30;

pub(in crate::sim) const OUTSTANDING_MAX: usize = 16;

pub(in crate::sim) struct SubmitterShell {
    pub(in crate::sim) submitter: Submitter,
    pub(super) connections: ProducerConnections,
}

impl SubmitterShell {
    /// Without `watches`, no watch is ever answered, so the client must search for each new leader.
    pub(in crate::sim) fn new(plan: &Plan, client: usize, strict_order: bool, watches: bool) -> SubmitterShell {
        let submitter = new_submitter(plan, client, options_for(plan, strict_order));
        SubmitterShell { submitter, connections: ProducerConnections::new(client, plan.nodes, watches) }
    }

    /// Replaces the client's process by a new one. The packets of the former process still arrive.
    pub(in crate::sim) fn restart(&mut self, env: &Environment, client: usize) {
        self.submitter = new_submitter(&env.plan, client, self.submitter.options);
        self.connections.abandon();
    }

    /// Delivers the packets that are due.
    pub(in crate::sim) fn deliver(&mut self, env: &mut Environment) {
        while let Some(event) = self.connections.next_event(env) {
            match event {
                ConnectionEvent::Welcome { node } => self.submitter.on_connected(node),
                ConnectionEvent::Reset { node } => self.close(env, node),
            }
        }
    }

    /// Handles a frame or the end of a connection. Returns false if the client does not hear of it.
    pub(in crate::sim) fn on_input(&mut self, env: &mut Environment, input: ClientInput) -> bool {
        let (ClientInput::Frame(connection, _) | ClientInput::Closed(connection)) = input;
        let Some(node) = self.connections.audible_node(connection) else { return false };
        match input {
            ClientInput::Frame(_, bytes) => self.on_frame(env, node, &bytes),
            ClientInput::Closed(_) => self.close(env, node),
        }
        true
    }

    /// Runs the submitter's timers.
    pub(in crate::sim) fn expire(&mut self, env: &mut Environment) {
        while let Some(overdue) = self.submitter.expire(&self.connections, Time(env.now_ns)) {
            self.close(env, overdue.slot);
        }
    }

    /// Passes the waiting submits to the connections, and opens the connections that they need.
    pub(in crate::sim) fn send(&mut self, env: &mut Environment) {
        self.submitter.send(&mut self.connections, Time(env.now_ns));
        while let Some(node) = self.submitter.next_dial() {
            self.connections.open(env, node);
        }
    }

    /// Sends the frames, of which `fault_ppm` meet a fault. Returns the time of the next timer or packet.
    pub(in crate::sim) fn write(&mut self, env: &mut Environment, fault_ppm: u32) -> u64 {
        self.connections.write(env, fault_ppm);
        self.submitter.next_wake(Time(env.now_ns)).0.min(self.connections.next_due_ns())
    }

    fn on_frame(&mut self, env: &mut Environment, node: usize, frame: &[u8]) {
        let now = Time(env.now_ns);
        let replies = match decode_replies(frame) {
            Ok(replies) => replies,
            Err(malformed) => return env.oracle.fail(format!("a client received a malformed frame: {malformed}")),
        };
        self.submitter.on_received(node, now);
        for reply in replies {
            if reply == Reply::GoAway {
                self.submitter.on_go_away(node, now);
                return self.close(env, node);
            }
            self.submitter.on_reply(node, &reply, now);
        }
    }

    fn close(&mut self, env: &mut Environment, node: usize) {
        let sent_frames = self.connections.close(env, node);
        self.submitter.on_closed(node, sent_frames, Time(env.now_ns));
    }
}

pub(in crate::sim) fn new_submitter(plan: &Plan, client: usize, options: SubmitterOptions) -> Submitter {
    let mut submitter = Submitter::new(options, client as u64 + 1);
    for node in 0..plan.nodes {
        submitter.add_slot(node, node_id(node));
    }
    submitter.set_shards(plan.shards);
    submitter
}

pub(in crate::sim) fn options_for(plan: &Plan, strict_order: bool) -> SubmitterOptions {
    let election = Duration::from_nanos(plan.election_ns);
    SubmitterOptions {
        deadline: DEADLINE_TIMEOUTS * election,
        connect_timeout: 2 * election,
        outstanding_max: OUTSTANDING_MAX,
        outstanding_bytes_max: OUTSTANDING_MAX * RECORD_BYTES_MAX,
        strict_order,
        retry_pause: election / 2,
        refresh_after: election / 2,
    }
}
