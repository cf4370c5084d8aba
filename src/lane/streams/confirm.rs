//! Read indexes of a stream for the engine beside any node. A follower asks its leader over their link.
//!
//! The engine chooses the token of each request, so that a late answer cannot be taken for the answer to a later
//! request, also after a restart of either process.

use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::clients::ClientRef;
use crate::lane::context::engines::ForwardedRead;
use crate::lane::shard::Shard;
use crate::lane::shard::reads::IndexAsker;
use crate::raft::Role;
use crate::types::{Index, NodeId, Term};
use crate::wire::client::{Outcome, Reply};
use crate::wire::engine::EngineMessage;

/// The most requests that wait for the leader's answer.
const FORWARDED_MAX: usize = 64;

impl Shard {
    /// Requests a read index for the own engine.
    pub(in crate::lane) fn confirm<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        token: u64,
    ) {
        if !cx.is_stream(self.id) {
            return cx.clients.answer(client, request, Outcome::Invalid);
        }
        if self.raft.role() == Role::Leader {
            return self.request_index(cx, IndexAsker::Engine { client, request, token });
        }
        let watch = &mut cx.engines;
        match self
            .raft
            .leader()
            .filter(|it| cx.connected_peers.connected().contains(*it) && watch.forwarded.len() < FORWARDED_MAX)
        {
            Some(leader) => {
                let expires_at = cx.now.plus(cx.options.election_timeout);
                let position = self.position;
                watch.next_at = watch.next_at.min(expires_at);
                watch.forwarded.push_back(ForwardedRead { client, request, token, position, leader, expires_at });
                watch.outgoing.push((leader, EngineMessage::Ask { shard: self.id, token, term: self.raft.term() }));
            }
            None => cx.clients.reply(client, &Reply::confirmation(request, token, None)),
        }
    }

    /// Requests a read index for a peer that was in `term` when it asked.
    pub(in crate::lane) fn confirm_for_peer<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        peer: NodeId,
        token: u64,
        term: Term,
    ) {
        // A node on another data directory keeps none of the promises of the former directory.
        let is_known = self.raft.members().stores.of(peer) == cx.connected_peers.last_tag(peer);
        self.raft.note_reader(cx.now, peer);
        cx.timers.set(self.position, self.raft.next_wake());
        match self.raft.read_index_for(peer, term).filter(|_| is_known) {
            Some(index) => cx.engines.answer_peer(peer, token, Some(index)),
            None => self.request_index(cx, IndexAsker::Peer { peer, token }),
        }
    }
}

pub(super) fn on_answer<P: Platform>(cx: &mut Context<P>, token: u64, index: Option<Index>) {
    let forwarded = &mut cx.engines.forwarded;
    if let Some(read) = forwarded.iter().position(|read| read.token == token).and_then(|at| forwarded.remove(at)) {
        read.answer(&mut cx.clients, index);
    }
}

/// Fails the requests whose answer is late, or whose leader was replaced. The engine repeats them.
pub(super) fn expire<P: Platform>(shards: &[Shard], cx: &mut Context<P>) {
    let has_failed = |read: &mut ForwardedRead| {
        cx.now >= read.expires_at || Some(read.leader) != shards[read.position].raft.leader()
    };
    while let Some(read) = cx.engines.forwarded.pop_front_if(has_failed) {
        read.answer(&mut cx.clients, None);
    }
}
