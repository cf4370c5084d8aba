//! The programs that use the shards of a [`CharterRun`]. One shard is busy, so that the logs wrap. The other shards
//! get few records and release none, so that every wrong drop shows.

use core::sync::atomic::Ordering;

use super::CharterRun;
use crate::log::record::{STATE_SESSION, payload_crc};
use crate::types::{Acks, ClientKind, Epoch, Index, ShardId, Term, Timestamp};
use crate::wire::client::{CharterChange, Outcome, Request, StreamRequest, SubmitRequest};

/// A stream beside an engine, and otherwise plain records.
const STREAM: ShardId = ShardId(0);
const BUSY: ShardId = ShardId(1);
/// Plain records beside an engine.
const WRITER: ShardId = ShardId(2);
pub(super) const MACHINE: ShardId = ShardId(3);
pub(super) const PARTITION: ShardId = ShardId(4);
const CATALOG: ShardId = ShardId(5);
pub(super) const SHARDS: u32 = 6;

const USER_CLIENT: usize = 100;
const GATEWAY_CLIENT: usize = 101;
const MACHINE_CLIENT: usize = 102;
const UNMARKED_CLIENT: usize = 103;

/// The attempts at a request, one in each election timeout. The faults end after a tenth of them.
const ATTEMPTS: u32 = 60;

static PAYLOAD: [u8; 12_000] = [7; 12_000];

fn record(request: u64, shard: ShardId) -> SubmitRequest<'static> {
    let payload = if shard == BUSY { &PAYLOAD[..] } else { &PAYLOAD[..32] };
    SubmitRequest {
        request,
        shard,
        acks: Acks::Quorum,
        timestamp: Timestamp(if shard == STREAM { request } else { 0 }),
        epoch: Epoch(0),
        session: 0,
        serial: 0,
        payload_crc: payload_crc(payload),
        more_bytes: 0,
        term: Term(0),
        payload: payload.into(),
    }
}

impl CharterRun {
    pub(super) fn declare_purposes(&mut self) {
        self.simulator.env.borrow_mut().oracle.plain_shards = 0;
        self.simulator.env.borrow_mut().gateway_client = Some(GATEWAY_CLIENT);
        self.simulator.env.borrow_mut().marked_clients =
            vec![(USER_CLIENT, ClientKind::Plain), (MACHINE_CLIENT, ClientKind::Machine)];
        if self.simulator.plan.engine {
            let command = StreamRequest::Register(STREAM);
            self.insist(STREAM, |request| Request::Stream { request, shard: STREAM, command });
        } else {
            self.insist(WRITER, |request| Request::OpenWriter { request, shard: WRITER, generation: Epoch(1) });
        }
        self.insist(MACHINE, |request| Request::Charter { request, shard: MACHINE, change: CharterChange::Claim });
        self.insist(MACHINE, |it| Request::Submit(SubmitRequest { session: STATE_SESSION, ..record(it, MACHINE) }));
        for shard in [PARTITION, CATALOG] {
            self.insist(shard, |request| Request::Submit(record(request, shard)));
        }
    }

    /// Sends about as many bytes as a log holds.
    pub(super) fn work(&mut self) {
        let pause_ns = self.simulator.plan.election_ns / 8;
        for step in 0..self.random.between(20, 120) {
            self.send(BUSY, |request| Request::Submit(record(request, BUSY)));
            if step % 8 == 7 {
                self.use_quiet_shard();
                self.free_busy_shard();
            }
            self.run_for(pause_ns);
        }
    }

    fn use_quiet_shard(&mut self) {
        let shard = *self.random.pick(&[STREAM, STREAM, WRITER, WRITER, MACHINE, PARTITION, CATALOG]);
        let through = self.simulator.env.borrow().oracle.committed_index(shard);
        if shard >= MACHINE {
            // The shard's owner refuses that, whatever the file of the leader says.
            self.send(shard, |request| Request::Release { request, shard, through });
        }
        if shard == WRITER && !self.simulator.plan.engine {
            let timestamp = Timestamp(self.last_number() + 1);
            self.send(shard, |it| Request::Numbered(SubmitRequest { epoch: Epoch(1), timestamp, ..record(it, shard) }));
        } else {
            self.send(shard, |request| Request::Submit(record(request, shard)));
        }
    }

    fn last_number(&self) -> u64 {
        let log = &self.simulator.env.borrow().oracle.shards[WRITER.0 as usize];
        let contents = log.between(Index::ZERO, log.last_index()).filter_map(|(_, entry)| entry.content);
        contents.map(|content| content.timestamp).max().unwrap_or(0)
    }

    /// Releases the busy shard, and saves an engine's checkpoint on all nodes. That checkpoint also names the shards
    /// of the machine and of Kafka, as an engine that has read them does. It covers the stream as far as the stream may
    /// be dropped already.
    fn free_busy_shard(&mut self) {
        let env = self.simulator.env.clone();
        let through = env.borrow().oracle.committed_index(BUSY);
        env.borrow_mut().oracle.on_release(BUSY, through);
        self.send(BUSY, |request| Request::Release { request, shard: BUSY, through });
        if !self.simulator.plan.engine {
            return;
        }
        let oracle = &env.borrow().oracle;
        let covered = |shard: ShardId| match oracle.committed_index(shard) {
            committed if shard >= MACHINE => (shard, committed),
            committed => (shard, committed.min(oracle.released[shard.0 as usize])),
        };
        for table in self.simulator.watermark_tables.iter().flatten() {
            table.has_takeover.store(self.has_takeover, Ordering::Relaxed);
            table.set_saved((0..SHARDS).map(ShardId).map(covered));
        }
    }

    pub(super) fn check_service(&mut self) {
        for shard in [BUSY, MACHINE, PARTITION, CATALOG] {
            self.insist(shard, |request| Request::Submit(record(request, shard)));
        }
    }

    /// Repeats a request until it succeeds.
    pub(super) fn insist(&mut self, shard: ShardId, request: impl Fn(u64) -> Request<'static>) {
        for attempt in 0..ATTEMPTS {
            if attempt == ATTEMPTS / 10 {
                self.heal();
            }
            self.free_busy_shard();
            self.send(shard, &request);
            self.run_for(self.simulator.plan.election_ns);
            // A repeated opening finds its own writer.
            if matches!(self.outcome, Some(Outcome::Committed { .. } | Outcome::Accepted | Outcome::Behind { .. })) {
                return;
            }
        }
        self.simulator.env.borrow_mut().oracle.fail(format!("shard {shard} still answers {:?}", self.outcome));
    }

    /// Sends a request to the shard's last leader.
    pub(super) fn send(&mut self, shard: ShardId, request: impl Fn(u64) -> Request<'static>) {
        self.last_request += 1;
        self.outcome = None;
        let env = &mut *self.simulator.env.borrow_mut();
        let Some(node) = env.oracle.leader(shard).filter(|node| env.nodes[*node].up) else { return };
        let request = request(self.last_request);
        let payload = match request {
            Request::Submit(submit) | Request::Numbered(submit) => &PAYLOAD[..submit.payload.len()],
            _ => &[],
        };
        // Beside an engine, a held cluster has no shards for plain records, so the engine writes there.
        let is_left_to_engine = self.simulator.plan.engine && self.simulator.plan.holding_node().is_some();
        let client = match request {
            Request::Release { .. } if shard == MACHINE => *self.random.pick(&[USER_CLIENT, UNMARKED_CLIENT]),
            _ if shard == MACHINE => MACHINE_CLIENT,
            _ if shard >= PARTITION && !payload.is_empty() => GATEWAY_CLIENT,
            _ if is_left_to_engine => UNMARKED_CLIENT,
            _ => USER_CLIENT,
        };
        env.send_request(client, node, &request, payload);
    }
}
