//! A simulated transaction engine with one thread per shard. `checker` holds its invariants.
//!
//! Each thread begins transactions with stamps of its own clock and submits them in order. It registers its stream,
//! ends epochs when asked to, and sometimes dies. Then the transactions that it had begun are lost.
//!
//! Other transactions can read from one that has begun. If it is lost, for whatever reason, all later transactions of
//! its epoch must be dead. The last invariant checks that.

mod checker;
mod thread;

use self::checker::{EngineChecker, RECORD_BYTES};
use self::thread::{EngineThread, Ownership, PendingOperation, StreamOperation, ThreadState};
use super::environment::{ClientInput, Environment, NodeInput, SimEvent};
use super::net::node_index;
use super::oracle::{ReportedOutcome, SubmitRecord};
use crate::io::ClientId;
use crate::log::record;
use crate::raft::Role;
use crate::types::{Acks, ShardId, Stamp, Term, Timestamp};
use crate::watermark::REGISTRY_SHARD;
use crate::watermark::table::WatermarkTable;
use crate::wire::client::{Outcome, Reply, Request, StreamRequest, StreamStatus, SubmitRequest, decode_replies};
use crate::wire::frame::{FrameBuilder, FrameKind};

/// Transactions that a thread begins before it must submit.
const BEGUN_MAX: usize = 4;

/// The share of threads that begin a transaction as soon as their stream opens, in parts per million.
const BEGINS_AT_ONCE_PPM: u32 = 500_000;

/// The share of late registrations during which another thread cuts the epoch, in parts per million.
const CUT_AT_LATE_REGISTRATION_PPM: u32 = 500_000;

/// The share of threads that die with the leader on the same node, in parts per million.
const DIES_WITH_LEADER_PPM: u32 = 500_000;

/// The whole engine. Has no threads if the plan has no engine, or a takeover.
pub(super) struct SimEngine {
    threads: Vec<EngineThread>,
    first_client: usize,
    /// Whether the registry stream is registered, which others must wait for.
    has_registry: bool,
    /// The probability that a thread dies at a timer, in parts per million.
    dies_ppm: u32,
    pub(super) quiet: bool,
    checker: EngineChecker,
}

impl SimEngine {
    pub(super) fn new(env: &mut Environment, first_client: usize) -> SimEngine {
        let plan = env.plan.clone();
        let dies_ppm = if env.random.chance(600_000) { env.random.between(500, 8_000) as u32 } else { 0 };
        let mut threads = Vec::new();
        for shard in 0..if plan.engine && !plan.has_takeover() { plan.shards as usize } else { 0 } {
            let client = first_client + shard;
            let late = env.random.chance(400_000);
            threads.push(EngineThread {
                client,
                connections: vec![None; plan.nodes],
                leader: env.random.below(plan.nodes as u64) as usize,
                registry_leader: env.random.below(plan.nodes as u64) as usize,
                register_ns: if late { env.random.below(plan.horizon_ns.max(1)) } else { 0 },
                dead_until_ns: 0,
                state: ThreadState::new(Ownership::Owned, &mut env.random),
                pending: None,
                next_request: 1,
            });
            threads.last_mut().expect("it was just added").state.advance_clock(plan.age.timestamp);
            let at_ns = env.random.below(plan.load.think_ns);
            env.schedule(at_ns, SimEvent::Client { client });
        }
        env.oracle.submits.resize(first_client + threads.len(), Vec::new());
        let checker = EngineChecker::new(plan.nodes);
        SimEngine { threads, first_client, has_registry: false, dies_ppm, quiet: false, checker }
    }

    /// The engine thread with this client number, if any.
    pub(super) fn thread_of(&self, client: usize) -> Option<usize> {
        client.checked_sub(self.first_client).filter(|thread| *thread < self.threads.len())
    }

    pub(super) fn on_timer(&mut self, env: &mut Environment, at: usize) {
        if self.quiet {
            return;
        }
        if self.threads[at].dead_until_ns <= env.now_ns {
            self.act(env, at);
        }
        let next_ns = env.random.skewed(1, 2 * env.plan.load.think_ns);
        env.schedule(env.now_ns + next_ns, SimEvent::Client { client: self.threads[at].client });
    }

    fn act(&mut self, env: &mut Environment, at: usize) {
        if env.random.chance(self.dies_ppm) {
            return self.kill(env, at, Ownership::NeedsCut);
        }
        self.expire_request(env, at);
        let begins_ppm = if self.threads[at].state.closing { 100_000 } else { 600_000 };
        self.begin_transaction(env, at, begins_ppm);
        if self.threads[at].pending.is_none() {
            self.send_next_request(env, at);
        }
    }

    /// Kills a thread. It loses the transactions that it had begun, and all its state.
    fn kill(&mut self, env: &mut Environment, at: usize, ownership: Ownership) {
        for node in 0..env.nodes.len() {
            self.disconnect(env, at, node);
        }
        let SimEngine { threads, .. } = self;
        let thread = &mut threads[at];
        if let Some(PendingOperation { operation: StreamOperation::Submit { serial, .. }, .. }) = thread.pending.take()
        {
            env.oracle.on_submit_outcome(env.now_ns, thread.client, serial, ReportedOutcome::Unknown);
        }
        // If its predecessor's epoch has yet to be cut, that remains so.
        let ownership = if thread.state.ownership == Ownership::NeedsCut { Ownership::NeedsCut } else { ownership };
        thread.state = ThreadState::new(ownership, &mut env.random);
        thread.dead_until_ns = env.now_ns + env.random.skewed(1, 10 * env.plan.election_ns);
        env.oracle.counts.deaths += 1;
    }

    /// Kills some of the threads whose stream's leader was on the stopped node.
    pub(super) fn on_node_stop(&mut self, env: &mut Environment, node: usize) {
        for at in 0..self.threads.len() {
            let thread = &self.threads[at];
            let leads = env.oracle.leader(ShardId(at as u32)) == Some(node);
            let beside = thread.leader == node && thread.connections[node].is_some() && thread.state.open;
            if leads && beside && env.random.chance(DIES_WITH_LEADER_PPM) {
                self.kill(env, at, Ownership::NeedsPromise);
            }
        }
    }

    fn begin_transaction(&mut self, env: &mut Environment, at: usize, begins_ppm: u32) {
        let state = &mut self.threads[at].state;
        let may = state.open
            && state.ownership == Ownership::Owned
            && !state.finished
            && state.ended != Some(state.epoch)
            && state.begun.len() < BEGUN_MAX;
        if may && env.random.chance(begins_ppm) {
            let stamp = state.next_stamp(self.checker.latest(state.epoch), &mut env.random);
            state.begun.push_back(stamp);
            self.checker.on_begin(ShardId(at as u32), stamp);
        }
    }

    fn send_next_request(&mut self, env: &mut Environment, at: usize) {
        let EngineThread { state, leader, registry_leader, register_ns, .. } = &mut self.threads[at];
        let (node, registry_leader) = (*leader, *registry_leader);
        if !state.registered {
            if env.now_ns >= *register_ns && (at == 0 || self.has_registry) {
                let command = StreamRequest::Register(ShardId(at as u32));
                let is_late = core::mem::take(register_ns) > 0;
                self.send_stream_request(env, at, registry_leader, StreamOperation::Register, command);
                if is_late && env.random.chance(CUT_AT_LATE_REGISTRATION_PPM) {
                    self.kill_another_and_cut(env, at);
                }
            }
            return;
        }
        match state.ownership {
            Ownership::Owned => {}
            Ownership::NeedsCut => {
                let epoch = state.epoch;
                let command = StreamRequest::CutEpoch(epoch);
                return self.send_stream_request(env, at, node, StreamOperation::CutEpoch(epoch), command);
            }
            // A thread without more records ends its stream at once. The leader first cuts the epoch.
            Ownership::NeedsPromise if state.finished => {}
            Ownership::NeedsPromise => {
                state.finished = at > 0 && env.random.chance(100_000);
                let stamp = state.next_stamp(Timestamp(0), &mut env.random);
                return self.send_stream_request(
                    env,
                    at,
                    node,
                    StreamOperation::Advance(stamp),
                    StreamRequest::Advance(stamp),
                );
            }
        }
        if let Some(&stamp) = state.begun.front() {
            return self.submit(env, at, node, stamp);
        }
        // The registry stream never ends, because late streams need it. A thread that has asked to end its stream
        // begins nothing more, whatever the answer.
        let finishes_ppm = if state.closing { 20_000 } else { 2_000 };
        state.finished |= at > 0 && state.open && env.random.chance(finishes_ppm);
        if state.finished {
            return self.send_stream_request(env, at, node, StreamOperation::EndOfStream, StreamRequest::EndOfStream);
        }
        if state.ended == Some(state.epoch) {
            return;
        }
        if state.closing && env.random.chance(500_000) {
            state.ended = Some(state.epoch);
            let command = StreamRequest::EndOfEpoch(state.epoch);
            self.send_stream_request(env, at, node, StreamOperation::EndOfEpoch, command);
        } else if state.clock > 0 && env.random.chance(300_000) {
            // All later transactions get later stamps.
            let stamp = Stamp::new(state.epoch, Timestamp(state.clock));
            self.send_stream_request(env, at, node, StreamOperation::Advance(stamp), StreamRequest::Advance(stamp));
        }
    }

    /// Kills another thread. Its successor knows the engine's epoch and cuts it at once.
    fn kill_another_and_cut(&mut self, env: &mut Environment, at: usize) {
        let holds = |(other, thread): &(usize, &EngineThread)| {
            let state = &thread.state;
            *other != at && state.registered && state.open && state.ownership == Ownership::Owned && !state.finished
        };
        let holding: Vec<usize> = self.threads.iter().enumerate().filter(holds).map(|(other, _)| other).collect();
        if holding.is_empty() {
            return;
        }
        let other = *env.random.pick(&holding);
        let epoch = self.threads[other].state.epoch;
        self.kill(env, other, Ownership::NeedsCut);
        let thread = &mut self.threads[other];
        thread.dead_until_ns = env.now_ns;
        thread.state.registered = true;
        thread.state.epoch = epoch;
        self.send_next_request(env, other);
    }

    fn submit(&mut self, env: &mut Environment, at: usize, node: usize, stamp: Stamp) {
        let Some(connection) = self.connect(env, at, node) else { return };
        let thread = &mut self.threads[at];
        let (client, shard) = (thread.client, ShardId(at as u32));
        let serial = env.oracle.submits[client].len() as u64;
        let mut payload = [at as u8; RECORD_BYTES];
        payload[..8].copy_from_slice(&serial.to_le_bytes());
        let payload_crc = record::payload_crc(&payload);
        let request = Request::Submit(SubmitRequest {
            request: thread.next_request,
            shard,
            acks: Acks::Quorum,
            timestamp: stamp.timestamp,
            epoch: stamp.epoch,
            session: client as u64 + 1,
            serial,
            payload_crc,
            more_bytes: 0,
            term: Term(0),
            payload: payload[..].into(),
        });
        let (call_ns, key) = (env.now_ns, super::clients::KEYS);
        let submitted = SubmitRecord {
            shard,
            key,
            last_crc: payload_crc,
            call_ns,
            return_ns: None,
            reported: None,
            committed: None,
        };
        env.oracle.submits[client].push(submitted);
        self.send_request(env, at, (node, connection), &request, &payload, StreamOperation::Submit { serial, stamp });
    }

    fn send_stream_request(
        &mut self,
        env: &mut Environment,
        at: usize,
        node: usize,
        operation: StreamOperation,
        command: StreamRequest,
    ) {
        let Some(connection) = self.connect(env, at, node) else { return };
        let shard = if matches!(command, StreamRequest::Register(_)) { REGISTRY_SHARD } else { ShardId(at as u32) };
        let request = Request::Stream { request: self.threads[at].next_request, shard, command };
        self.send_request(env, at, (node, connection), &request, &[], operation);
    }

    fn send_request(
        &mut self,
        env: &mut Environment,
        at: usize,
        (node, connection): (usize, ClientId),
        request: &Request<'_>,
        body: &[u8],
        operation: StreamOperation,
    ) {
        let thread = &mut self.threads[at];
        let (number, since_ns) = (thread.next_request, env.now_ns);
        thread.pending = Some(PendingOperation { request: number, node, operation, since_ns });
        thread.next_request += 1;
        env.send_to_node(thread.client, node, NodeInput::Frame(connection, frame(request, body)));
    }

    /// Returns the connection to a node. A new one subscribes to the stream.
    fn connect(&mut self, env: &mut Environment, at: usize, node: usize) -> Option<ClientId> {
        let nodes = env.nodes.len() as u64;
        let thread = &mut self.threads[at];
        if thread.connections[node].is_some() {
            return thread.connections[node];
        }
        if !env.nodes[node].up {
            thread.leader = env.random.below(nodes) as usize;
            thread.registry_leader = env.random.below(nodes) as usize;
            return None;
        }
        let connection = ClientId(env.next_connection);
        env.next_connection += 1;
        env.nodes[node].connections.push((connection, thread.client));
        thread.connections[node] = Some(connection);
        env.send_to_node(thread.client, node, NodeInput::Opened(connection));
        let request = Request::Subscribe { request: thread.next_request, shard: ShardId(at as u32) };
        thread.next_request += 1;
        env.send_to_node(thread.client, node, NodeInput::Frame(connection, frame(&request, &[])));
        Some(connection)
    }

    /// Disconnects from a node that has not answered in time.
    fn expire_request(&mut self, env: &mut Environment, at: usize) {
        let Some(PendingOperation { node, since_ns, .. }) = self.threads[at].pending else { return };
        if since_ns + env.plan.load.patience_ns < env.now_ns {
            self.disconnect(env, at, node);
            self.on_node_lost(env, at, node);
        }
    }

    fn disconnect(&mut self, env: &mut Environment, at: usize, node: usize) {
        let thread = &mut self.threads[at];
        if let Some(connection) = thread.connections[node].take() {
            env.send_to_node(thread.client, node, NodeInput::Closed(connection));
            env.nodes[node].connections.retain(|&(id, _)| id != connection);
        }
    }

    /// Handles the loss of a node, which leaves its request without an answer.
    fn on_node_lost(&mut self, env: &mut Environment, at: usize, node: usize) {
        let thread = &mut self.threads[at];
        let nodes = env.nodes.len() as u64;
        if thread.leader == node {
            thread.leader = env.random.below(nodes) as usize;
        }
        if thread.registry_leader == node {
            thread.registry_leader = env.random.below(nodes) as usize;
        }
        self.complete_pending(env, at, node, Outcome::Unknown);
    }

    /// Completes the request to a node without its answer.
    fn complete_pending(&mut self, env: &mut Environment, at: usize, node: usize, outcome: Outcome) {
        if let Some(waiting) = self.threads[at].pending.take_if(|waiting| waiting.node == node) {
            self.on_outcome(env, at, waiting.operation, outcome);
        }
    }

    pub(super) fn on_input(&mut self, env: &mut Environment, at: usize, input: ClientInput) {
        match input {
            ClientInput::Closed(connection) => {
                let held = self.threads[at].connections.iter().position(|held| *held == Some(connection));
                if let Some(node) = held {
                    self.threads[at].connections[node] = None;
                    self.on_node_lost(env, at, node);
                }
            }
            ClientInput::Frame(connection, bytes) => {
                let held = self.threads[at].connections.iter().position(|held| *held == Some(connection));
                let Some(node) = held else { return };
                match decode_replies(&bytes) {
                    Ok(replies) => replies.for_each(|reply| self.on_reply(env, at, node, reply)),
                    Err(malformed) => {
                        env.oracle.fail(format!("an engine received a malformed frame: {malformed}"));
                    }
                }
            }
        }
    }

    fn on_reply(&mut self, env: &mut Environment, at: usize, node: usize, reply: Reply<'_>) {
        match reply {
            Reply::Stream { status, .. } => self.on_status(env, at, &status),
            Reply::EpochClosed { last, .. } => self.checker.on_epoch_closed(env, last),
            Reply::Outcome { request, outcome } => {
                let waiting = &mut self.threads[at].pending;
                if let Some(waiting) = waiting.take_if(|waiting| waiting.request == request) {
                    self.on_outcome(env, at, waiting.operation, outcome);
                }
            }
            Reply::GoAway => {
                self.disconnect(env, at, node);
                // A request without an answer before the go-away was not accepted.
                self.complete_pending(env, at, node, Outcome::Stopping);
            }
            Reply::Records { .. }
            | Reply::Status { .. }
            | Reply::Members { .. }
            | Reply::Addresses { .. }
            | Reply::Latencies { .. }
            | Reply::ReadIndex { .. } => {
                env.oracle.fail(format!("an engine received the unexpected reply {reply:?}"));
            }
        }
    }

    fn on_status(&mut self, env: &mut Environment, at: usize, status: &StreamStatus) {
        let may_take = status.role == Role::Leader && status.open && !status.closing;
        if status.takes_records && !may_take {
            env.oracle.fail(format!("stream {at} is reported as accepting records, but cannot: {status:?}"));
        }
        if status.open && status.stands_at.0 == u64::MAX {
            env.oracle.fail(format!("stream {at} is reported as open without any stamp left: {status:?}"));
        }
        let state = &mut self.threads[at].state;
        if status.epoch > state.epoch {
            state.enter_epoch(status.epoch, &mut env.random);
        }
        let opens = status.open && !state.open;
        state.open |= status.open;
        if status.epoch == state.epoch {
            state.closing = status.closing;
            state.advance_clock(status.stands_at);
        }
        if opens {
            self.begin_transaction(env, at, BEGINS_AT_ONCE_PPM);
        }
    }

    fn on_outcome(&mut self, env: &mut Environment, at: usize, operation: StreamOperation, outcome: Outcome) {
        let random = env.random.below(env.nodes.len() as u64) as usize;
        let EngineThread { client, state, leader, registry_leader, .. } = &mut self.threads[at];
        if let StreamOperation::Submit { serial, stamp } = operation {
            on_submit_outcome(env, *client, state, (serial, stamp), outcome);
        }
        match (operation, outcome) {
            (StreamOperation::Register, Outcome::Committed { .. }) => {
                state.registered = true;
                self.has_registry = true;
            }
            (StreamOperation::Register, Outcome::NotLeader { leader }) => {
                *registry_leader = leader.map_or(random, node_index)
            }
            (_, Outcome::NotLeader { leader: known }) => *leader = known.map_or(random, node_index),
            (StreamOperation::CutEpoch(epoch), Outcome::Committed { .. }) => {
                state.ownership = Ownership::Owned;
                state.ended = Some(epoch);
                env.oracle.counts.cuts += 1;
            }
            (StreamOperation::Advance(_), Outcome::Committed { .. }) => state.ownership = Ownership::Owned,
            (StreamOperation::Advance(stamp), Outcome::Behind { last }) if stamp.epoch == state.epoch => {
                state.advance_clock(last.timestamp);
            }
            (StreamOperation::EndOfStream, Outcome::EpochClosed { .. }) | (_, Outcome::Invalid) => {
                env.oracle.fail(format!("stream {at}: {operation:?} is answered with {outcome:?}"));
            }
            (_, Outcome::EpochClosed { open }) if open > state.epoch => state.enter_epoch(open, &mut env.random),
            _ => {}
        }
    }

    /// Checks the watermark and the positions that a node reports after a turn. `None`: the node has just started.
    pub(super) fn observe(&mut self, env: &mut Environment, node: usize, table: Option<&WatermarkTable>) {
        self.checker.observe(env, node, table.map(WatermarkTable::watermark));
        if let Some(table) = table {
            self.checker.observe_positions(table);
        }
    }

    pub(super) fn check(&self, env: &mut Environment) -> Result<(), String> {
        if !env.plan.engine || env.oracle.violation.is_some() {
            return Ok(());
        }
        self.checker.check(env)
    }
}

fn on_submit_outcome(
    env: &mut Environment,
    client: usize,
    state: &mut ThreadState,
    (serial, stamp): (u64, Stamp),
    outcome: Outcome,
) {
    let reported = match outcome {
        Outcome::Committed { id, .. } => ReportedOutcome::Committed(id),
        Outcome::Unknown => ReportedOutcome::Unknown,
        _ => ReportedOutcome::Rejected,
    };
    env.oracle.on_submit_outcome(env.now_ns, client, serial, reported);
    // An unknown submit is repeated. If it had been accepted, the stream has already passed its stamp.
    let is_behind = matches!(outcome, Outcome::Behind { .. });
    if is_behind && !state.in_doubt && stamp.epoch == state.epoch {
        env.oracle
            .fail(format!("client {}: {stamp} is beyond the last stamp, but answered with {outcome:?}", client + 1));
    }
    // Records of an earlier epoch were already given up.
    if state.begun.front() == Some(&stamp) {
        if is_behind || matches!(outcome, Outcome::Committed { .. }) {
            state.begun.pop_front();
            state.in_doubt = false;
        }
        state.in_doubt |= reported == ReportedOutcome::Unknown;
    }
}

fn frame(request: &Request<'_>, body: &[u8]) -> Vec<u8> {
    let mut frame = FrameBuilder::new(FrameKind::Request);
    frame.push(&request.encode(), body.len());
    let mut bytes = frame.finish().to_vec();
    bytes.extend_from_slice(body);
    bytes
}
