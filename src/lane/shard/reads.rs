//! Reads of the committed log, on any replica. Records are sent directly from the log's memory.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use super::Shard;
use crate::io::ClientTransport;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::clients::{ClientRef, Clients, has_share};
use crate::lane::context::engines::EngineWatch;
use crate::lane::context::streams::last_dropped;
use crate::limits::{
    APPEND_BYTES_MAX, ENTRY_BYTES_MAX, READ_INDEXES_WAITING_MAX, READS_WAITING_MAX, RECORD_ALIGN_BYTES,
};
use crate::log::OVERDUE_TICKS;
use crate::raft::{Input, ReadId, Span};
use crate::types::{Index, NodeId};
use crate::watermark::REGISTRY_SHARD;
use crate::wire::client::{BusyReason, Outcome, Reply, UNMATCHED_REQUEST, encode_latencies};
use crate::wire::frame::{FrameKind, encode_head};

/// Reads that a shard serves in one turn, each for a different client. More of them would delay commits.
const READS_PER_TURN: usize = 4;

/// A client with fewer pending requests gets a place for a read even if all places are taken.
const FEW_REQUESTS: usize = 8;

/// Ticks after which a client that cannot read from another node gets an error, if all members are connected.
const ATTACHED_TICKS: u32 = 10;

#[derive(Default)]
pub(crate) struct Reads {
    /// Reads that can be answered as soon as the disk and their client are ready.
    ready: Vec<LogRead>,
    awaiting_commit: Vec<LogRead>,
    /// Requests for the index of a linearizable read.
    indexes: VecDeque<ReadIndexRequest>,
    /// All entries of the log before this index are later parts of a dropped record.
    whole_from: Index,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct LogRead {
    pub(crate) client: ClientRef,
    pub(crate) request: u64,
    pub(crate) from: Index,
    pub(crate) bytes_max: usize,
    /// Whether to wait for a record if there is none.
    pub(crate) wait: bool,
    pub(crate) content: ReadContent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadContent {
    Records,
    /// The shard's base.
    Base,
    /// The client addresses of the members.
    Addresses,
    /// The latencies of the lane.
    Latencies,
    /// The shard's health.
    Health,
    /// The registry of the engine's streams.
    Registry,
}

/// A request for a read index, with its id in the protocol.
#[derive(Clone, Copy, Debug)]
struct ReadIndexRequest {
    id: ReadId,
    asker: IndexAsker,
}

/// The receiver of a read index.
#[derive(Clone, Copy, Debug)]
pub(crate) enum IndexAsker {
    Client {
        client: ClientRef,
        request: u64,
    },
    /// The engine beside this node.
    Engine {
        client: ClientRef,
        request: u64,
        token: u64,
    },
    /// The engine beside a peer.
    Peer {
        peer: NodeId,
        token: u64,
    },
}

impl IndexAsker {
    /// Answers with the index, or says that `leader` leads instead of this node.
    fn answer(self, index: Option<Index>, leader: Option<NodeId>, clients: &mut Clients, engines: &mut EngineWatch) {
        match self {
            IndexAsker::Client { client, request } => {
                clients.remove_request(client);
                match index {
                    Some(index) => clients.reply(client, &Reply::ReadIndex { request, index }),
                    None => clients.answer(client, request, Outcome::NotLeader { leader }),
                }
            }
            IndexAsker::Engine { client, request, token } => {
                clients.reply(client, &Reply::confirmation(request, token, index));
            }
            IndexAsker::Peer { peer, token } => engines.answer_peer(peer, token, index),
        }
    }
}

impl LogRead {
    /// A read of everything that `content` has.
    pub(crate) fn whole(client: ClientRef, request: u64, content: ReadContent) -> LogRead {
        LogRead { client, request, from: Index::ZERO, bytes_max: 0, wait: false, content }
    }
}

impl Reads {
    pub(crate) fn len(&self) -> usize {
        self.ready.len() + self.awaiting_commit.len() + self.indexes.len()
    }

    /// Whether a read waits for the disk, or for its client to take earlier replies.
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Drops all reads of the log without an answer. Their clients retry on other nodes.
    pub(crate) fn clear(&mut self) {
        self.ready.clear();
        self.awaiting_commit.clear();
    }

    /// Drops the log reads of a disconnected client.
    pub(crate) fn remove_client(&mut self, client: Option<ClientRef>) {
        self.ready.retain(|read| Some(read.client) != client);
        self.awaiting_commit.retain(|read| Some(read.client) != client);
    }

    /// Answers the read index requests that the protocol has decided, mostly in order, so the search is short.
    #[inline]
    pub(crate) fn answer_indexes<P: Platform>(&mut self, cx: &mut Context<P>, leader: Option<NodeId>) {
        if !cx.effects.reads_ready.is_empty() || !cx.effects.reads_rejected.is_empty() {
            self.answer_decided_indexes(cx, leader);
        }
    }

    #[inline(never)]
    fn answer_decided_indexes<P: Platform>(&mut self, cx: &mut Context<P>, leader: Option<NodeId>) {
        let Context { effects, clients, engines, .. } = cx;
        for (id, index) in effects.reads_ready.drain(..) {
            self.take_index_request(id).asker.answer(Some(index), leader, clients, engines);
        }
        for id in effects.reads_rejected.drain(..) {
            self.take_index_request(id).asker.answer(None, leader, clients, engines);
        }
    }

    fn take_index_request(&mut self, id: ReadId) -> ReadIndexRequest {
        let place = self.indexes.iter().position(|request| request.id == id);
        place.and_then(|place| self.indexes.remove(place)).expect("the protocol answers each request once")
    }
}

impl Shard {
    /// Requests an index for a linearizable read from the protocol.
    pub(crate) fn read_index<P: Platform>(&mut self, cx: &mut Context<P>, client: ClientRef, request: u64) {
        if !has_share(cx.clients.pending_requests(client), self.reads.indexes.len(), READ_INDEXES_WAITING_MAX) {
            return cx.clients.answer(client, request, Outcome::Busy(BusyReason::Reads));
        }
        cx.clients.add_request(client);
        self.request_index(cx, IndexAsker::Client { client, request });
    }

    /// Passes a request for a read index to the protocol, which rejects it if too many wait.
    pub(crate) fn request_index<P: Platform>(&mut self, cx: &mut Context<P>, asker: IndexAsker) {
        cx.last_read_id.0 += 1;
        let id = cx.last_read_id;
        self.reads.indexes.push_back(ReadIndexRequest { id, asker });
        self.step(cx, Input::ReadIndex(id), &[]);
    }

    /// Accepts a read. It is answered at the end of this turn or of a later one.
    pub(crate) fn read<P: Platform>(&mut self, cx: &mut Context<P>, read: LogRead) {
        let is_early = read.wait && read.from > self.pending.applied();
        let reads = if is_early { &mut self.reads.awaiting_commit } else { &mut self.reads.ready };
        if reads.len() >= READS_WAITING_MAX && !evict_read(reads, &mut cx.clients, read.client) {
            return cx.clients.answer(read.client, read.request, Outcome::Busy(BusyReason::Reads));
        }
        let bytes_max = read.bytes_max.min(APPEND_BYTES_MAX);
        let from = if read.from == Index::ZERO { cx.log.first(self.id) } else { read.from };
        reads.push(LogRead { bytes_max, from, ..read });
        cx.active.insert(self.position);
        cx.clients.add_request(read.client);
    }

    /// Answers reads in order of arrival, at most one per client. Returns how many were answered.
    pub(crate) fn serve_reads<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        transport: &mut P::ClientTransport,
    ) -> usize {
        let Reads { ready, awaiting_commit, .. } = &mut self.reads;
        ready.extend(awaiting_commit.extract_if(.., |read| read.from <= self.pending.applied()));
        let mut served = [None; READS_PER_TURN];
        let (mut count, mut next) = (0, 0);
        while next < self.reads.ready.len() && count < READS_PER_TURN {
            let read = self.reads.ready[next];
            if served.contains(&Some(read.client)) {
                // The next turn serves it.
                cx.active.insert(self.position);
                next += 1;
            } else if serve_read(cx, self, read, transport) {
                self.reads.ready.remove(next);
                cx.clients.remove_request(read.client);
                served[count] = Some(read.client);
                count += 1;
            } else {
                next += 1;
            }
        }
        if count == READS_PER_TURN {
            cx.active.insert(self.position);
        }
        count
    }

    /// Answers a read of dropped records with the index of the next whole record, because the log may begin inside a
    /// record. Returns false while that search waits for the disk.
    #[cold]
    fn answer_dropped<P: Platform>(&mut self, cx: &mut Context<P>, read: LogRead) -> bool {
        let first = &mut self.reads.whole_from;
        *first = cx.log.first(self.id).max(*first);
        let is_found = cx.log.fetcher().raise_to_record_start(self.id, first, self.pending.applied());
        if is_found {
            cx.clients.answer(read.client, read.request, Outcome::Compacted { first: *first });
        }
        is_found
    }

    /// Answers a read of an unreadable entry if its repair is overdue. Returns whether it did.
    #[cold]
    pub(crate) fn answer_unreadable<P: Platform>(
        &self,
        cx: &mut Context<P>,
        read: LogRead,
        transport: &P::ClientTransport,
    ) -> bool {
        let is_attached = cx.clients.id(read.client).is_some_and(|id| transport.is_attached(id));
        if is_attached {
            // The entry counts as needed, because the client can only turn to another node if that node leads.
            cx.log.span(self.id, read.from, ENTRY_BYTES_MAX);
        }
        let is_overdue = self.is_repair_overdue(cx, read.from, is_attached);
        if is_overdue {
            let is_engine = is_attached && cx.is_stream(self.id) && !cx.clients.is_gateway(read.client);
            let is_saved = cx.streams.as_ref().is_some_and(|streams| streams.table.saved(self.id) >= read.from);
            // The peers may have dropped the entry. An engine then continues from the checkpoint that covers it.
            let outcome = if is_engine && is_saved {
                Outcome::Compacted { first: read.from.next() }
            } else {
                Outcome::Busy(BusyReason::Damaged)
            };
            cx.clients.answer(read.client, read.request, outcome);
        }
        is_overdue
    }

    /// Returns whether a read of this entry should fail, because it has waited too long for a repair. An attached
    /// client cannot turn to another node, so it waits as long as a member that is away may have a copy.
    pub(crate) fn is_repair_overdue<P: Platform>(&self, cx: &Context<P>, index: Index, is_attached: bool) -> bool {
        let Some(ticks) = cx.log.entries().unreadable_ticks(self.id, index) else { return false };
        if !is_attached {
            return ticks >= OVERDUE_TICKS;
        }
        let others = self.raft.members().all().without(cx.options.node);
        ticks >= ATTACHED_TICKS && others.iter().all(|node| cx.connected_peers.store_tag(node).is_some())
    }

    /// Answers a request for the members' addresses. With [`UNMATCHED_REQUEST`], the client also gets later lists.
    pub(crate) fn report_addresses<P: Platform>(&mut self, cx: &mut Context<P>, client: ClientRef, request: u64) {
        if let Some(slot) = cx.clients.slot(client) {
            slot.follows_addresses |= request == UNMATCHED_REQUEST;
        }
        self.read(cx, LogRead::whole(client, request, ReadContent::Addresses));
    }
}

/// Answers one read if its records are in memory and the client has room. Returns whether it did.
/// A node with entries that its leader has lost serves no records, because a leader confirms only an index.
fn serve_read<P: Platform>(
    cx: &mut Context<P>,
    source: &mut Shard,
    read: LogRead,
    transport: &mut P::ClientTransport,
) -> bool {
    let LogRead { client, request, from, bytes_max, wait, content } = read;
    let (shard, commit) = (source.id, source.pending.applied());
    let first = cx.log.first(shard);
    let whole = Reply::Records { request, next: first, commit, records: &[] };
    match content {
        ReadContent::Records if source.raft.lost_commit().is_some() => {
            cx.clients.answer(client, request, Outcome::Busy(BusyReason::Damaged));
            return true;
        }
        ReadContent::Records => {}
        ReadContent::Base => return send_whole(&cx.clients, client, &whole, cx.log.shard(shard).base(), transport),
        ReadContent::Addresses => {
            let list = &*cx.options.addresses;
            return send_whole(&cx.clients, client, &Reply::Addresses { request, list }, list.as_bytes(), transport);
        }
        ReadContent::Latencies => {
            let stages = &*encode_latencies(cx.latencies.stages());
            return send_whole(&cx.clients, client, &Reply::Latencies { request, stages }, stages, transport);
        }
        ReadContent::Health => {
            source.review_charter(cx);
            return send_whole(&cx.clients, client, &whole, &source.health_report(cx).encode(), transport);
        }
        ReadContent::Registry => return send_registry(cx, source, read, transport),
    }
    if from < first && misses_records(cx, source, read, transport) {
        return source.answer_dropped(cx, read);
    }
    // The client reads on from there. No record is missing.
    let is_skipping = from < first;
    if is_skipping || from > commit {
        let is_answered = is_skipping || !wait;
        if is_answered {
            cx.clients.reply(client, &Reply::Records { request, next: from.max(first), commit, records: &[] });
        }
        return is_answered;
    }
    if cx.log.entries().is_unreadable(shard, from) {
        return source.answer_unreadable(cx, read, transport);
    }
    // A client that does not take its replies gets no more of them.
    let room = cx.clients.id(client).map_or(0, |client| transport.send_capacity(client));
    if room == 0 {
        return false;
    }
    let Span::Ready { count, .. } = cx.log.span(shard, from, APPEND_BYTES_MAX) else { return false };
    let count = u64::from(count).min(commit.0 - from.0 + 1) as u32;
    let count = cx.log.entries().count_within(shard, from, count, bytes_max.min(room));
    let next = Index(from.0 + u64::from(count));
    let body_bytes = cx.log.entries().bytes_of(shard, from, count);
    let row = Reply::Records { request, next, commit, records: &[] }.encode(body_bytes);
    if let Some(client) = cx.clients.id(client) {
        let head = encode_head(FrameKind::Reply, &row, body_bytes);
        let mut pieces = cx.outbox.lend_pieces();
        pieces.push(&head);
        cx.log.entries().pieces(shard, from, count, &mut pieces);
        transport.send(client, &pieces);
        cx.outbox.return_pieces(pieces);
    }
    true
}

/// Returns whether a read from before the log's first entry would skip records that its client needs.
#[cold]
fn misses_records<P: Platform>(cx: &Context<P>, source: &Shard, read: LogRead, transport: &P::ClientTransport) -> bool {
    // Entry 1 is a no-op, which an index does not tell. In an engine's stream it may stand for an imported database.
    let first_record = if cx.streams.is_some() { read.from } else { read.from.max(Index(2)) };
    let dropped = last_dropped(&cx.log, source.id);
    // An engine reads all shards, and must not wait for a checkpoint of a machine's commands.
    let is_engine = cx.is_stream(source.id) && cx.clients.id(read.client).is_some_and(|id| transport.is_attached(id));
    first_record <= dropped.min(cx.log.shard(source.id).last_dropped_record())
        && (!is_engine || dropped > source.keeper.in_force().foreign_through())
}

/// Answers a request for the registry if the client has room. Returns whether it did.
#[cold]
fn send_registry<P: Platform>(
    cx: &mut Context<P>,
    source: &Shard,
    read: LogRead,
    transport: &mut P::ClientTransport,
) -> bool {
    let LogRead { client, request, .. } = read;
    let Some(streams) = cx.streams.as_ref().filter(|_| source.id == REGISTRY_SHARD) else {
        cx.clients.answer(client, request, Outcome::Invalid);
        return true;
    };
    let mut body = Vec::new();
    streams.registry.encode(&mut body);
    body.resize(body.len().next_multiple_of(RECORD_ALIGN_BYTES), 0);
    let reply = Reply::Records {
        request,
        next: source.stream.scanned().next(),
        commit: source.pending.applied(),
        records: &[],
    };
    send_whole(&cx.clients, client, &reply, &body, transport)
}

/// Sends a reply with its body if the client has room. Returns whether it did.
fn send_whole(
    clients: &Clients,
    client: ClientRef,
    reply: &Reply<'_>,
    body: &[u8],
    transport: &mut impl ClientTransport,
) -> bool {
    let Some(client) = clients.id(client).filter(|client| transport.send_capacity(*client) > 0) else {
        return false;
    };
    transport.send(client, &[&encode_head(FrameKind::Reply, &reply.encode(body.len()), body.len()), body]);
    true
}

/// Makes room for a read of `client` by answering another one as busy, from the client with the most pending requests.
fn evict_read(reads: &mut Vec<LogRead>, clients: &mut Clients, client: ClientRef) -> bool {
    let own = clients.pending_requests(client);
    // This bound keeps two busy clients from displacing each other, and the search rare.
    if own >= FEW_REQUESTS {
        return false;
    }
    let most = (0..reads.len()).max_by_key(|&at| clients.pending_requests(reads[at].client));
    let Some(at) = most.filter(|&at| clients.pending_requests(reads[at].client) > own + 1) else {
        return false;
    };
    let LogRead { client, request, .. } = reads.remove(at);
    clients.remove_request(client);
    clients.answer(client, request, Outcome::Busy(BusyReason::Reads));
    true
}
