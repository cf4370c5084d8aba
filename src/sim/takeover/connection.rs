//! The connections of a simulated engine to its node. A request's number carries its stream in the low bits.

use std::collections::{BTreeSet, VecDeque};

use crate::engine::port::StreamPort;
use crate::io::ClientId;
use crate::log::bundle::{BUNDLE_SESSION, Bundle, BundleHead, BundleShape};
use crate::log::record::payload_crc;
use crate::sim::environment::{ClientInput, Environment, NodeInput};
use crate::sim::oracle::SubmitRecord;
use crate::types::{Acks, ShardId, Stamp, Term};
use crate::wire::client::{Outcome, Reply, Request, SubmitRequest, decode_replies};
use crate::wire::frame::{FrameBuilder, FrameKind};

const STREAM_BITS: u32 = 8;

/// A term that no leader has. The leader rejects a record for it, as it does during a transfer that fails.
const WRONG_TERM: Term = Term(1 << 40);

/// Requests that a port holds before it has no room.
const PORT_REQUESTS_MAX: usize = 6;

/// One connection, which keeps its replies until its thread runs.
#[derive(Debug)]
pub(super) struct EngineConnection {
    pub(super) client: usize,
    node: usize,
    id: Option<ClientId>,
    frames: VecDeque<Vec<u8>>,
    has_ended: bool,
}

/// The port of some streams. The process moves its requests to a connection, and the outcomes back.
#[derive(Debug, Default)]
pub(super) struct SimPort {
    pub(super) unsent: Vec<(u64, ShardId, Stamp, Vec<u8>)>,
    pub(super) unsent_bundles: Vec<(u64, BundleHead, Vec<u8>)>,
    outstanding: BTreeSet<u64>,
    outcomes: Vec<(u64, Outcome)>,
    next_request: u64,
    pub(super) has_ended: bool,
    /// Whether the next outcome wakes the sealer, and whether an outcome has done that.
    wakes_sealer: bool,
    has_woken_sealer: bool,
}

impl StreamPort for SimPort {
    fn send(&mut self, stream: ShardId, stamp: Stamp, record: &[u8]) -> Option<u64> {
        if self.has_ended || self.unsent.len() == PORT_REQUESTS_MAX {
            return None;
        }
        self.next_request += 1;
        self.outstanding.insert(self.next_request);
        self.unsent.push((self.next_request, stream, stamp, record.to_vec()));
        Some(self.next_request)
    }

    fn send_bundle(&mut self, bundle: Bundle<'_>) -> Option<u64> {
        if self.has_ended || self.unsent_bundles.len() == PORT_REQUESTS_MAX {
            return None;
        }
        self.next_request += 1;
        self.outstanding.insert(self.next_request);
        self.unsent_bundles.push((self.next_request, bundle.head(), bundle.payload().to_vec()));
        Some(self.next_request)
    }

    fn wake_sealer_for_outcome(&mut self, is_wanted: bool) -> bool {
        self.wakes_sealer = is_wanted;
        is_wanted && !self.outcomes.is_empty()
    }

    fn wake_sealer(&mut self) {
        self.has_woken_sealer = true;
    }

    fn poll(&mut self, mut each: impl FnMut(u64, Outcome)) {
        for (request, outcome) in self.outcomes.drain(..) {
            each(request, outcome);
        }
    }

    fn has_ended(&self) -> bool {
        self.has_ended
    }
}

impl SimPort {
    pub(super) fn on_outcome(&mut self, request: u64, outcome: Outcome) {
        if self.outstanding.remove(&request) {
            self.outcomes.push((request, outcome));
            self.has_woken_sealer |= core::mem::take(&mut self.wakes_sealer);
        }
    }

    /// Returns whether the sealer was woken since the last call.
    pub(super) fn take_wake(&mut self) -> bool {
        core::mem::take(&mut self.has_woken_sealer)
    }

    /// Rejects this share of the unsent notices, as a leader does during a transfer that fails.
    pub(super) fn reject_notices(&mut self, env: &mut Environment, ppm: u32) {
        let rejected: Vec<_> =
            self.unsent.extract_if(.., |(.., bytes)| bytes.is_empty() && env.random.chance(ppm)).collect();
        for (request, ..) in rejected {
            self.on_outcome(request, Outcome::NotLeader { leader: None });
        }
    }

    /// Ends the port with its node.
    pub(super) fn end(&mut self) {
        self.has_ended = true;
        self.unsent.clear();
        self.unsent_bundles.clear();
        self.outcomes.extend(core::mem::take(&mut self.outstanding).into_iter().map(|it| (it, Outcome::Unknown)));
    }
}

/// Returns the number of a request on the wire.
pub(super) fn request_number(stream: ShardId, request: u64) -> u64 {
    request << STREAM_BITS | u64::from(stream.0)
}

impl EngineConnection {
    pub(super) fn new(client: usize, node: usize) -> EngineConnection {
        EngineConnection { client, node, id: None, frames: VecDeque::new(), has_ended: true }
    }

    /// Whether the node has ended the connection, or it was never opened.
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Replaces the connection by a new connection to a node that runs.
    pub(super) fn open(&mut self, env: &mut Environment) {
        self.close(env);
        let id = ClientId(env.next_connection);
        env.next_connection += 1;
        env.nodes[self.node].connections.push((id, self.client));
        env.send_to_node(self.client, self.node, NodeInput::Opened(id));
        self.id = Some(id);
        self.has_ended = false;
    }

    pub(super) fn close(&mut self, env: &mut Environment) {
        if let Some(id) = self.id.take() {
            env.send_to_node(self.client, self.node, NodeInput::Closed(id));
            env.nodes[self.node].connections.retain(|&(other, _)| other != id);
        }
        self.frames.clear();
        self.has_ended = true;
    }

    pub(super) fn on_input(&mut self, input: ClientInput) {
        match input {
            ClientInput::Frame(id, bytes) if Some(id) == self.id => self.frames.push_back(bytes),
            ClientInput::Closed(id) if Some(id) == self.id => self.has_ended = true,
            _ => {}
        }
    }

    /// Passes each reply to `each`, with its stream and the number of its request within the stream.
    pub(super) fn poll(&mut self, mut each: impl FnMut(ShardId, u64, Reply<'_>)) {
        for frame in self.frames.drain(..) {
            for reply in decode_replies(&frame).expect("a node sends valid frames") {
                match reply {
                    Reply::Outcome { request, .. }
                    | Reply::Records { request, .. }
                    | Reply::Status { request, .. }
                    | Reply::Stream { request, .. }
                    | Reply::EpochClosed { request, .. } => {
                        each(ShardId(request as u32 % (1 << STREAM_BITS)), request >> STREAM_BITS, reply);
                    }
                    _ => self.has_ended = true,
                }
            }
        }
    }

    pub(super) fn send(&self, env: &mut Environment, request: &Request<'_>, body: &[u8]) {
        let Some(id) = self.id else { return };
        let mut frame = FrameBuilder::new(FrameKind::Request);
        frame.push(&request.encode(), body.len());
        let bytes = [frame.finish(), body].concat();
        env.send_to_node(self.client, self.node, NodeInput::Frame(id, bytes));
    }

    /// Sends the requests of a port, whose first stream is `first`. The leader rejects `rejected_ppm` of the records.
    pub(super) fn send_all(&self, env: &mut Environment, first: ShardId, port: &mut SimPort, rejected_ppm: u32) {
        for (request, shard, stamp, bytes) in port.unsent.drain(..) {
            self.send_entry(env, (first, request), shard, stamp, &bytes, rejected_ppm);
        }
        for (request, head, payload) in port.unsent_bundles.drain(..) {
            self.send_bundle(env, request, head, &payload, rejected_ppm);
        }
    }

    /// Sends a bundle. A transaction that travels alone may take two parts.
    fn send_bundle(&self, env: &mut Environment, request: u64, head: BundleHead, payload: &[u8], rejected_ppm: u32) {
        let has_parts = matches!(head.shape, BundleShape::Alone(_)) && !env.plan.is_rack && env.random.chance(300_000);
        let term = if env.random.chance(rejected_ppm) { WRONG_TERM } else { Term(0) };
        env.oracle.counts.bundles += u64::from(head.count() > 1);
        let mut more_bytes = payload.len();
        for part in payload.chunks(payload.len().div_ceil(if has_parts { 2 } else { 1 })) {
            more_bytes -= part.len();
            let submit = SubmitRequest {
                request: request_number(ShardId(0), request),
                shard: ShardId(0),
                acks: Acks::Quorum,
                timestamp: head.last.timestamp,
                epoch: head.last.epoch,
                session: BUNDLE_SESSION,
                serial: head.serial(),
                payload_crc: payload_crc(part),
                more_bytes: more_bytes as u32,
                term,
                payload: part.into(),
            };
            self.send(env, &Request::Submit(submit), part);
        }
    }

    /// Sends a record, or a notice if `bytes` is empty. The reply goes to the stream `first`.
    fn send_entry(
        &self,
        env: &mut Environment,
        (first, request): (ShardId, u64),
        shard: ShardId,
        stamp: Stamp,
        bytes: &[u8],
        rejected_ppm: u32,
    ) {
        let request = request_number(first, request);
        if bytes.is_empty() {
            return self.send(env, &Request::Idle { request, shard, stamp }, &[]);
        }
        let submits = &mut env.oracle.submits[self.client];
        let submit = SubmitRequest {
            request,
            shard,
            acks: Acks::Quorum,
            timestamp: stamp.timestamp,
            epoch: stamp.epoch,
            session: self.client as u64 + 1,
            serial: submits.len() as u64,
            payload_crc: payload_crc(bytes),
            more_bytes: 0,
            term: if env.random.chance(rejected_ppm) { WRONG_TERM } else { Term(0) },
            payload: bytes.into(),
        };
        submits.push(SubmitRecord {
            shard,
            key: crate::sim::clients::KEYS,
            last_crc: submit.payload_crc,
            call_ns: env.now_ns,
            return_ns: None,
            reported: None,
            committed: None,
        });
        self.send(env, &Request::Submit(submit), bytes);
    }
}
