//! Simulated clients. They submit unique records, read them back, and report every outcome to the oracle.

use std::collections::BTreeMap;

use super::committed::EntryContent;
use super::environment::{ClientInput, Environment, NodeInput, SimEvent};
use super::net::{node_id, node_index};
use super::oracle::{IndexRead, ReportedOutcome, SubmitRecord};
use crate::io::ClientId;
use crate::limits::ENTRY_PAYLOAD_BYTES_MAX;
use crate::log::record;
use crate::types::random::mix;
use crate::types::{Acks, EntryId, Epoch, Index, NodeSet, ShardId, Term, Timestamp};
use crate::wire::client::{Outcome, Reply, Request, SubmitRequest, decode_replies};
use crate::wire::frame::{FrameBuilder, FrameKind};

/// A record starts with its client, its number and its key.
const PAYLOAD_HEADER_BYTES: usize = 24;

/// The number of registers in each shard.
pub(super) const KEYS: u64 = 3;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ClientMode {
    /// Submit and read as the plan demands.
    Load,
    /// No requests until the load goes on.
    Paused,
    /// Test whether these nodes serve every shard. `served` has a bit for each shard that they do.
    Probe { members: Vec<usize>, since_ns: u64, served: u64 },
    /// Wait for answers, and release entries.
    Quiet,
    /// Append nothing.
    Silent,
}

#[derive(Clone, Debug)]
struct SimRequest {
    node: usize,
    connection: ClientId,
    shard: ShardId,
    call_ns: u64,
    operation: ClientOperation,
}

#[derive(Clone, Copy, Debug)]
enum ClientOperation {
    Submit { serial: u64, acks: Acks },
    Read { from: Index, wait: bool, auditing: bool },
    ReadIndex { key: u64 },
    Transfer,
    Release,
}

struct SimClient {
    /// One for each node.
    connections: Vec<Option<ClientId>>,
    pending: BTreeMap<u64, SimRequest>,
    next_request: u64,
    /// The assumed leader of each shard.
    hints: Vec<usize>,
}

/// All clients. The last one submits nothing and reads every replica at the end.
pub(super) struct SimClients {
    clients: Vec<SimClient>,
    pub(super) mode: ClientMode,
    /// Reads of the final audit that are not finished.
    pub(super) pending_audits: usize,
}

impl SimClients {
    pub(super) fn new(env: &mut Environment) -> SimClients {
        let plan = env.plan.clone();
        let client = |_| SimClient {
            connections: vec![None; plan.nodes],
            pending: BTreeMap::new(),
            next_request: 1,
            hints: vec![0; plan.shards as usize],
        };
        let clients: Vec<SimClient> = (0..=plan.load.clients).map(client).collect();
        env.oracle.submits = vec![Vec::new(); clients.len()];
        for client in 0..plan.load.clients {
            let at_ns = env.random.below(plan.load.think_ns);
            env.schedule(at_ns, SimEvent::Client { client });
        }
        SimClients { clients, mode: ClientMode::Load, pending_audits: 0 }
    }

    pub(super) fn on_timer(&mut self, env: &mut Environment, client: usize) {
        let plan = env.plan.clone();
        let next_ns = match &self.mode {
            ClientMode::Load => {
                self.expire_requests(env, client, plan.load.patience_ns);
                if self.clients[client].pending.len() < plan.load.outstanding_max {
                    self.send_random_request(env, client);
                }
                env.random.skewed(1, 4 * plan.load.think_ns)
            }
            ClientMode::Paused => plan.election_ns,
            ClientMode::Probe { .. } => {
                if client == 0 {
                    self.expire_requests(env, client, plan.election_ns / 2);
                    self.probe(env);
                }
                plan.election_ns / 4
            }
            // Without releases, a full replica could never append the rest.
            ClientMode::Quiet if client == 0 && plan.needs_releases() => {
                self.release_all(env);
                plan.election_ns
            }
            ClientMode::Quiet | ClientMode::Silent => return,
        };
        env.schedule(env.now_ns + next_ns, SimEvent::Client { client });
    }

    fn send_random_request(&mut self, env: &mut Environment, client: usize) {
        let plan = env.plan.clone();
        let load = &plan.load;
        let is_busy = plan.load.busy_shard_ppm > 0 && env.random.chance(plan.load.busy_shard_ppm);
        let shard = ShardId(if is_busy { 0 } else { env.random.below(u64::from(plan.plain_shards())) as u32 });
        let mut leader = self.clients[client].hints[shard.0 as usize];
        if env.random.chance(100_000) {
            leader = env.random.below(plan.nodes as u64) as usize;
        }
        if plan.needs_releases() && env.random.chance(50_000) {
            let kept = env.random.below(30);
            self.release(env, client, leader, shard, kept);
            if let Some(shard) = plan.writer_shard() {
                self.release(env, client, self.clients[client].hints[shard.0 as usize], shard, kept / 10);
            }
        } else if env.random.chance(load.read_ppm) {
            let node = env.random.below(plan.nodes as u64) as usize;
            let from = Index(env.random.between(plan.age.last.index.0, env.oracle.committed_index(shard).0 + 1));
            // A client whose reads all wait would never submit again.
            let may_wait = self.clients[client].pending.len() + 1 < load.outstanding_max;
            let wait = env.random.chance(200_000) && may_wait;
            self.send_read(env, client, node, shard, from, wait);
        } else if env.random.chance(load.read_index_ppm) {
            let key = env.random.below(KEYS);
            self.request(env, client, leader, shard, ClientOperation::ReadIndex { key }, |request| {
                Request::ReadIndex { request, shard }.encode()
            });
        } else {
            let acks = match env.random.chance(load.weak_acks_ppm) {
                true => *env.random.pick(&[Acks::None, Acks::Leader]),
                false => Acks::Quorum,
            };
            let len = env.random.skewed(PAYLOAD_HEADER_BYTES as u64, load.bytes_max.max(PAYLOAD_HEADER_BYTES as u64))
                as usize;
            let large = env.random.chance(load.large_ppm);
            let len = if large { len + ENTRY_PAYLOAD_BYTES_MAX * env.random.between(1, 2) as usize } else { len };
            let len = env.record_bytes(shard, len);
            self.submit(env, client, leader, shard, len, acks);
        }
    }

    /// Releases the committed entries of a shard, except for the last `kept` ones.
    fn release(&mut self, env: &mut Environment, client: usize, node: usize, shard: ShardId, kept: u64) {
        let through = Index(env.oracle.committed_index(shard).0.saturating_sub(kept));
        let Some(through) = env.release_through(shard, through) else { return };
        env.oracle.on_release(shard, through);
        self.request(env, client, node, shard, ClientOperation::Release, |request| {
            Request::Release { request, shard, through }.encode()
        });
    }

    fn release_all(&mut self, env: &mut Environment) {
        for shard in (0..env.plan.plain_shards()).map(ShardId).chain(env.plan.writer_shard()) {
            let hint = self.clients[0].hints[shard.0 as usize];
            self.release(env, 0, hint, shard, 0);
        }
    }

    fn probe(&mut self, env: &mut Environment) {
        if env.plan.needs_releases() {
            self.release_all(env);
        }
        let ClientMode::Probe { members, served, .. } = self.mode.clone() else { return };
        for shard in (0..env.plan.plain_shards()).map(ShardId).filter(|shard| served & 1 << shard.0 == 0) {
            let submitted = |waiting: &SimRequest| matches!(waiting.operation, ClientOperation::Submit { .. });
            if self.clients[0].pending.values().any(|waiting| waiting.shard == shard && submitted(waiting)) {
                continue;
            }
            let hint = self.clients[0].hints[shard.0 as usize];
            // The leader may be another node and still serve. If it does not answer, the client tries a member.
            let known = self.clients[0].connections[hint].is_some() || members.contains(&hint);
            let node = if known || env.random.chance(500_000) { hint } else { *env.random.pick(&members) };
            self.submit(env, 0, node, shard, PAYLOAD_HEADER_BYTES, Acks::Quorum);
        }
    }

    pub(super) fn submit(
        &mut self,
        env: &mut Environment,
        client: usize,
        node: usize,
        shard: ShardId,
        len_bytes: usize,
        acks: Acks,
    ) {
        let serial = env.oracle.submits[client].len() as u64;
        let key = env.random.below(KEYS);
        let Some(connection) = self.connect(env, client, node) else { return };
        let bytes = payload(client as u64 + 1, serial, key, len_bytes);
        let request = self.clients[client].next_request;
        // Short parts give a run many records in parts, at the cost of short records.
        let is_split = env.plan.seed % 4 == 1 && serial % 8 == 7 && len_bytes > PAYLOAD_HEADER_BYTES;
        let parts = bytes.chunks(ENTRY_PAYLOAD_BYTES_MAX.min(if is_split { len_bytes.div_ceil(3) } else { len_bytes }));
        let mut more_bytes = bytes.len();
        let mut last_crc = 0;
        for part in parts {
            more_bytes -= part.len();
            last_crc = record::payload_crc(part);
            let submit = SubmitRequest {
                request,
                shard,
                acks,
                // With an engine, a record without a stamp belongs to no transaction.
                timestamp: Timestamp(if env.plan.engine { 0 } else { serial << 8 | client as u64 }),
                epoch: Epoch(key as u32),
                session: client as u64 + 1,
                serial,
                payload_crc: last_crc,
                more_bytes: more_bytes as u32,
                term: Term(0),
                payload: part.into(),
            };
            send(env, client, node, connection, &Request::Submit(submit).encode(), part);
        }
        let call_ns = env.now_ns;
        let submitted =
            SubmitRecord { shard, key, last_crc, call_ns, return_ns: None, reported: None, committed: None };
        env.oracle.submits[client].push(submitted);
        self.clients[client].next_request += 1;
        let operation = ClientOperation::Submit { serial, acks };
        self.clients[client].pending.insert(request, SimRequest { node, connection, shard, call_ns, operation });
    }

    /// Sends a request without a body.
    fn request(
        &mut self,
        env: &mut Environment,
        client: usize,
        node: usize,
        shard: ShardId,
        operation: ClientOperation,
        row: impl FnOnce(u64) -> [u8; 64],
    ) -> bool {
        let Some(connection) = self.connect(env, client, node) else { return false };
        let request = self.clients[client].next_request;
        self.clients[client].next_request += 1;
        send(env, client, node, connection, &row(request), &[]);
        let call_ns = env.now_ns;
        self.clients[client].pending.insert(request, SimRequest { node, connection, shard, call_ns, operation });
        true
    }

    fn send_read(
        &mut self,
        env: &mut Environment,
        client: usize,
        node: usize,
        shard: ShardId,
        from: Index,
        wait: bool,
    ) -> bool {
        let auditing = client + 1 == self.clients.len();
        self.request(env, client, node, shard, ClientOperation::Read { from, wait, auditing }, |request| {
            Request::Read { request, shard, from, bytes_max: 1 << 20, wait }.encode()
        })
    }

    /// Asks the shard's leader to transfer leadership, as an operator.
    pub(super) fn transfer(&mut self, env: &mut Environment, shard: ShardId, to: usize) {
        let Some(node) = env.oracle.leader(shard) else { return };
        self.request(env, 0, node, shard, ClientOperation::Transfer, |request| {
            Request::Transfer { request, shard, to: node_id(to) }.encode()
        });
    }

    /// Asks the shard's leader to change the members, as an operator.
    pub(super) fn set_members(&mut self, env: &mut Environment, shard: ShardId, voters: NodeSet, learners: NodeSet) {
        let Some(node) = env.oracle.leader(shard) else { return };
        self.request(env, 0, node, shard, ClientOperation::Transfer, |request| {
            Request::SetMembers { request, shard, voters, learners }.encode()
        });
    }

    /// Reads a shard of a replica back completely.
    pub(super) fn audit(&mut self, env: &mut Environment, node: usize, shard: ShardId, from: Index) {
        let auditor = self.clients.len() - 1;
        if self.send_read(env, auditor, node, shard, from, false) {
            self.pending_audits += 1;
        }
    }

    fn connect(&mut self, env: &mut Environment, client: usize, node: usize) -> Option<ClientId> {
        if let Some(connection) = self.clients[client].connections[node] {
            return Some(connection);
        }
        if !env.nodes[node].up {
            let other = env.random.below(env.nodes.len() as u64) as usize;
            let hints = &mut self.clients[client].hints;
            hints.iter_mut().filter(|hint| **hint == node).for_each(|hint| *hint = other);
            return None;
        }
        let connection = ClientId(env.next_connection);
        env.next_connection += 1;
        env.nodes[node].connections.push((connection, client));
        self.clients[client].connections[node] = Some(connection);
        env.send_to_node(client, node, NodeInput::Opened(connection));
        Some(connection)
    }

    /// Disconnects the client from nodes that have not answered in time.
    fn expire_requests(&mut self, env: &mut Environment, client: usize, patience_ns: u64) {
        let now_ns = env.now_ns;
        let is_expired = |waiting: &SimRequest| {
            waiting.call_ns + patience_ns < now_ns
                && !matches!(waiting.operation, ClientOperation::Read { wait: true, .. })
        };
        let waiting = self.clients[client].pending.values();
        let nodes: Vec<usize> = waiting.filter(|waiting| is_expired(waiting)).map(|waiting| waiting.node).collect();
        for node in nodes {
            self.disconnect(env, client, node);
            let other = env.random.below(env.nodes.len() as u64) as usize;
            let hints = &mut self.clients[client].hints;
            hints.iter_mut().filter(|hint| **hint == node).for_each(|hint| *hint = other);
        }
    }

    pub(super) fn disconnect(&mut self, env: &mut Environment, client: usize, node: usize) {
        let Some(connection) = self.clients[client].connections[node].take() else { return };
        env.send_to_node(client, node, NodeInput::Closed(connection));
        env.nodes[node].connections.retain(|&(id, _)| id != connection);
        self.fail_pending(env, client, connection);
    }

    /// Fails the pending requests of a closed connection.
    fn fail_pending(&mut self, env: &mut Environment, client: usize, connection: ClientId) {
        let now_ns = env.now_ns;
        let mut lost = Vec::new();
        self.clients[client].pending.retain(|_, waiting| {
            let stays = waiting.connection != connection;
            if !stays {
                lost.push(waiting.operation);
            }
            stays
        });
        for operation in lost {
            match operation {
                ClientOperation::Submit { serial, .. } => {
                    env.oracle.on_submit_outcome(now_ns, client, serial, ReportedOutcome::Unknown)
                }
                ClientOperation::Read { auditing: true, .. } => {
                    env.oracle.stall("a replica stopped while it was read back".to_owned());
                }
                _ => {}
            }
        }
    }

    /// The number of clients that submit.
    pub(super) fn count(&self) -> usize {
        self.clients.len() - 1
    }

    /// Describes a request that was never answered. Reads that may wait forever do not count.
    pub(super) fn unanswered(&self) -> Option<String> {
        let all = self.clients.iter().enumerate();
        let mut waiting = all.flat_map(|(client, state)| state.pending.iter().map(move |waiting| (client, waiting)));
        let found =
            waiting.find(|(_, (_, waiting))| !matches!(waiting.operation, ClientOperation::Read { wait: true, .. }));
        found.map(|(client, (request, waiting))| {
            let SimRequest { node, shard, operation, .. } = waiting;
            format!(
                "shard {shard}: node {} never answers request {request} of client {}: {operation:?}",
                node + 1,
                client + 1
            )
        })
    }

    pub(super) fn on_input(&mut self, env: &mut Environment, client: usize, input: ClientInput) {
        match input {
            ClientInput::Closed(connection) => {
                let connections = &mut self.clients[client].connections;
                let Some(place) = connections.iter_mut().find(|held| **held == Some(connection)) else {
                    return;
                };
                *place = None;
                self.fail_pending(env, client, connection);
            }
            ClientInput::Frame(connection, bytes) => {
                if !self.clients[client].connections.contains(&Some(connection)) {
                    return;
                }
                match decode_replies(&bytes) {
                    Ok(replies) => replies.for_each(|reply| self.on_reply(env, client, connection, reply)),
                    Err(malformed) => env.oracle.fail(format!("a client received a malformed frame: {malformed}")),
                }
            }
        }
    }

    fn on_reply(&mut self, env: &mut Environment, client: usize, connection: ClientId, reply: Reply<'_>) {
        let request = match reply {
            Reply::Outcome { request, .. }
            | Reply::Records { request, .. }
            | Reply::Status { request, .. }
            | Reply::Members { request, .. }
            | Reply::Addresses { request, .. }
            | Reply::Latencies { request, .. }
            | Reply::ReadIndex { request, .. }
            | Reply::Stream { request, .. }
            | Reply::EpochClosed { request, .. } => request,
            Reply::GoAway => return self.on_go_away(env, client, connection),
        };
        let waiting = self.clients[client].pending.remove(&request).filter(|waiting| waiting.connection == connection);
        let Some(waiting) = waiting else {
            return env.oracle.fail(format!("request {request} of client {} is answered twice: {reply:?}", client + 1));
        };
        match (reply, waiting.operation) {
            (Reply::Outcome { outcome, .. }, operation) => {
                self.on_outcome(env, client, (request, waiting), operation, outcome)
            }
            (Reply::Records { next, commit, records, .. }, ClientOperation::Read { from, auditing, .. }) => {
                self.on_records(env, &waiting, (from, next, commit), records, auditing);
            }
            (Reply::ReadIndex { index, .. }, ClientOperation::ReadIndex { key }) => {
                let (shard, call_ns, return_ns) = (waiting.shard, waiting.call_ns, env.now_ns);
                env.oracle.counts.index_reads += 1;
                env.oracle.index_reads.push(IndexRead { client, shard, key, call_ns, return_ns, index });
            }
            (reply, operation) => env.oracle.fail(format!("{operation:?} is answered with {reply:?}")),
        }
    }

    /// Handles a go-away: the node has not accepted the requests without an answer.
    fn on_go_away(&mut self, env: &mut Environment, client: usize, connection: ClientId) {
        let now_ns = env.now_ns;
        self.clients[client].pending.retain(|_, waiting| {
            if waiting.connection != connection {
                return true;
            }
            let ClientOperation::Submit { serial, .. } = waiting.operation else { return true };
            env.oracle.on_submit_outcome(now_ns, client, serial, ReportedOutcome::Rejected);
            false
        });
        let node = self.clients[client].connections.iter().position(|held| *held == Some(connection));
        if let Some(node) = node {
            self.disconnect(env, client, node);
            let hints = self.clients[client].hints.iter_mut();
            hints.filter(|hint| env.calm && **hint == node).for_each(|hint| *hint = (node + 1) % env.nodes.len());
        }
    }

    fn on_outcome(
        &mut self,
        env: &mut Environment,
        client: usize,
        (request, waiting): (u64, SimRequest),
        operation: ClientOperation,
        outcome: Outcome,
    ) {
        let SimRequest { node, connection, shard, .. } = waiting;
        let hint = &mut self.clients[client].hints[shard.0 as usize];
        match outcome {
            Outcome::NotLeader { leader } => {
                let random = env.random.below(env.nodes.len() as u64) as usize;
                *hint = leader.map_or(random, node_index);
            }
            Outcome::Stopping => *hint = (node + 1) % env.nodes.len(),
            _ => {}
        }
        let ClientOperation::Submit { serial, acks } = operation else {
            if let ClientOperation::Read { auditing: true, from, .. } = operation {
                if let Outcome::Compacted { first } = outcome
                    && first > from
                {
                    self.pending_audits -= 1;
                    return self.audit(env, node, shard, first);
                }
                self.pending_audits -= 1;
                env.oracle.stall(format!("node {} rejects a read of the audit: {outcome:?}", node + 1));
            }
            return;
        };
        let reported = match (outcome, acks) {
            (Outcome::Committed { id, .. }, Acks::Quorum) => ReportedOutcome::Committed(id),
            (Outcome::Committed { id, .. }, _) => ReportedOutcome::AcceptedWeakly(id),
            (Outcome::NotLeader { .. } | Outcome::Busy(_) | Outcome::LogFull | Outcome::TooLong { .. }, _) => {
                ReportedOutcome::Rejected
            }
            (Outcome::Unknown | Outcome::Stopping, _) => ReportedOutcome::Unknown,
            (
                Outcome::Invalid
                | Outcome::Accepted
                | Outcome::Behind { .. }
                | Outcome::Unregistered
                | Outcome::EpochClosed { .. }
                | Outcome::Compacted { .. }
                | Outcome::Forbidden,
                _,
            ) => {
                return env.oracle.fail(format!("a valid submit is answered with {outcome:?}"));
            }
        };
        // A submit without a quorum can be accepted and lost later. Its client hears no more of it.
        let now_ns = env.now_ns;
        env.oracle.on_submit_outcome(now_ns, client, serial, reported);
        if let ReportedOutcome::Committed(id) = reported {
            env.oracle.check_request_order(connection, shard, request, id.index);
            let call_ns = waiting.call_ns;
            if let ClientMode::Probe { served, since_ns, .. } = &mut self.mode
                && call_ns >= *since_ns
            {
                *served |= 1 << shard.0;
            }
        }
    }

    fn on_records(
        &mut self,
        env: &mut Environment,
        waiting: &SimRequest,
        (from, next, commit): (Index, Index, Index),
        records: &[u8],
        auditing: bool,
    ) {
        let &SimRequest { node, shard, .. } = waiting;
        // A read from 0 begins with the first entry that the log holds.
        let first = record::records(records).next().and_then(|record| Some(Index(record.ok()?.header.index)));
        let mut at = if from == Index::ZERO { first.unwrap_or(next) } else { from };
        for record in record::records(records) {
            let header = match record {
                // Checks the payload again, in case the node that appended it did not.
                Ok(record) if record::payload_crc(record.payload) != record.header.payload_crc => {
                    return env.oracle.fail(format!("node {} sends a reader a corrupt payload", node + 1));
                }
                Ok(record) => record.header,
                Err(malformed) => {
                    return env
                        .oracle
                        .fail(format!("node {} sends a reader a malformed record: {malformed}", node + 1));
                }
            };
            if header.shard != shard.0 || header.index != at.0 || at > commit {
                return env.oracle.fail(format!("node {} answers a read from {from} with {header:?}", node + 1));
            }
            let id = EntryId { term: crate::types::Term(header.term), index: at };
            env.oracle.on_committed(node, shard, id, Some(EntryContent::of(&header)));
            at = at.next();
        }
        if records.is_empty() {
            // The log has dropped the last entries before its first one, which must be no records.
            env.oracle.check_skipped(node, shard, at, next);
            at = at.max(next);
        }
        if next != at {
            env.oracle.fail(format!("node {} reports {next} as the next index, instead of {at}", node + 1));
        }
        if auditing {
            self.pending_audits -= 1;
            if at <= commit {
                self.audit(env, node, shard, at);
            }
        }
    }
}

pub(super) fn send(
    env: &mut Environment,
    client: usize,
    node: usize,
    connection: ClientId,
    row: &[u8; 64],
    body: &[u8],
) {
    let mut frame = FrameBuilder::new(FrameKind::Request);
    frame.push(row, body.len());
    let mut bytes = frame.finish().to_vec();
    bytes.extend_from_slice(body);
    env.send_to_node(client, node, NodeInput::Frame(connection, bytes));
}

fn payload(session: u64, serial: u64, key: u64, len_bytes: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(len_bytes);
    for word in [session, serial, key] {
        bytes.extend_from_slice(&word.to_le_bytes());
    }
    bytes.resize(len_bytes, mix(session << 32 ^ serial) as u8);
    bytes
}
