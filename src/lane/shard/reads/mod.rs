//! The reads that wait for a shard, on any replica.

mod serve;

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::clients::{ClientRef, Clients};
use crate::lane::context::engines::EngineWatch;
use crate::raft::ReadId;
use crate::types::{Index, NodeId, ShardId};
use crate::wire::client::{Outcome, Reply};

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

    /// Returns the highest index after which a client waits for records.
    pub(crate) fn furthest_reader(&self) -> Index {
        self.awaiting_commit.iter().map(|read| read.from.previous()).max().unwrap_or_default()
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

    /// Answers a read of dropped records with the index of the next whole record, because the log may begin inside a
    /// record. Returns false while that search waits for the disk.
    #[cold]
    fn answer_dropped<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        shard: ShardId,
        commit: Index,
        read: LogRead,
    ) -> bool {
        let first = &mut self.whole_from;
        *first = cx.log.first(shard).max(*first);
        let is_found = cx.log.fetcher().raise_to_record_start(shard, first, commit);
        if is_found {
            cx.clients.answer(read.client, read.request, Outcome::Compacted { first: *first });
        }
        is_found
    }
}
