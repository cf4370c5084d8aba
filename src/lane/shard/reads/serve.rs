//! Serves reads of the committed log. Records are sent directly from the log's memory.

use alloc::vec::Vec;

use super::{IndexAsker, LogRead, ReadContent, ReadIndexRequest, Reads};
use crate::io::ClientTransport;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::clients::{ClientRef, Clients, has_share};
use crate::lane::context::streams::last_dropped;
use crate::lane::shard::Shard;
use crate::limits::{
    APPEND_BYTES_MAX, ENTRY_BYTES_MAX, READ_INDEXES_WAITING_MAX, READS_WAITING_MAX, RECORD_ALIGN_BYTES,
};
use crate::log::OVERDUE_TICKS;
use crate::raft::{Input, Span};
use crate::types::{Index, NodeSet, ShardId};
use crate::watermark::REGISTRY_SHARD;
use crate::wire::client::{BusyReason, Outcome, Reply, UNMATCHED_REQUEST, encode_latencies};
use crate::wire::frame::{FrameKind, encode_head};

/// Reads that a shard serves in one turn, each for a different client. More of them would delay commits.
const READS_PER_TURN: usize = 4;

/// A client with fewer pending requests gets a place for a read even if all places are taken.
const FEW_REQUESTS: usize = 8;

/// Ticks after which a client that cannot read from another node gets an error, if all members are connected.
const ATTACHED_TICKS: u32 = 10;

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
        let mut count = 0;
        let mut next = 0;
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

    /// Answers a request for the members' addresses. With [`UNMATCHED_REQUEST`], the client also gets later lists.
    pub(crate) fn report_addresses<P: Platform>(&mut self, cx: &mut Context<P>, client: ClientRef, request: u64) {
        if let Some(slot) = cx.clients.slot(client) {
            slot.follows_addresses |= request == UNMATCHED_REQUEST;
        }
        self.read(cx, LogRead::whole(client, request, ReadContent::Addresses));
    }
}

/// Answers one read if its records are in memory and the client has room. Returns whether it did.
fn serve_read<P: Platform>(
    cx: &mut Context<P>,
    source: &mut Shard,
    read: LogRead,
    transport: &mut P::ClientTransport,
) -> bool {
    let LogRead { client, request, from, bytes_max, wait, content } = read;
    let shard = source.id;
    let commit = source.pending.applied();
    let first = cx.log.first(shard);
    let whole = Reply::Records { request, next: first, commit, records: &[] };
    match content {
        ReadContent::Records if is_untrusted(cx, source, read) => {
            cx.clients.answer(client, request, Outcome::Busy(BusyReason::Damaged));
            return true;
        }
        // A founding may yet turn out to be a mistake, and its log would look like the cluster's log.
        ReadContent::Records if source.raft.members().is_founding() => return false,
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
        return source.reads.answer_dropped(cx, shard, commit, read);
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
        return answer_unreadable(cx, shard, source.raft.members().all(), read, transport);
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

/// Returns whether the shard's answer to a read could be wrong. A node with entries that its leader has lost serves no
/// records, because a leader confirms only an index. A node that its peers reject never learns of such a loss. A
/// suspended shard does not know where its records end.
fn is_untrusted<P: Platform>(cx: &Context<P>, source: &Shard, read: LogRead) -> bool {
    source.raft.lost_commit().is_some()
        || source.raft.leader().is_none() && cx.host().is_older_copy()
        || !read.wait && read.from > source.pending.applied() && source.recovery.is_suspended()
}

/// Answers a read of an unreadable entry if its repair is overdue. Returns whether it did.
#[cold]
fn answer_unreadable<P: Platform>(
    cx: &mut Context<P>,
    shard: ShardId,
    members: NodeSet,
    read: LogRead,
    transport: &P::ClientTransport,
) -> bool {
    let is_attached = cx.clients.id(read.client).is_some_and(|id| transport.is_attached(id));
    if is_attached {
        // The entry counts as needed, because the client can only turn to another node if that node leads.
        cx.log.span(shard, read.from, ENTRY_BYTES_MAX);
    }
    let is_overdue = cx.log.entries().unreadable_ticks(shard, read.from).is_some_and(|ticks| {
        // An attached client cannot turn to another node, so it waits as long as a member that is away may have a copy.
        let away = members.without(cx.options.node).difference(cx.connected_peers.connected());
        if is_attached { ticks >= ATTACHED_TICKS && away.is_empty() } else { ticks >= OVERDUE_TICKS }
    });
    if is_overdue {
        let is_engine = is_attached && cx.is_stream(shard) && !cx.clients.is_gateway(read.client);
        let is_saved = cx.streams.as_ref().is_some_and(|streams| streams.table.saved(shard) >= read.from);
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
