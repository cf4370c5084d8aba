//! Clients that wait for this node to become a shard's leader. They learn of an election without asking again, even if
//! their connection to the former leader is still open.

use alloc::vec::Vec;

use super::Shard;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::clients::ClientRef;
use crate::raft::Role;
use crate::types::Term;
use crate::wire::client::Reply;

/// The waiting requests of one shard, at most one for each client. They do not keep an idle client connected.
#[derive(Default)]
pub(crate) struct Watchers {
    waiting: Vec<Watcher>,
    /// The last term in which this node has led and committed an entry.
    announced: Term,
}

struct Watcher {
    client: ClientRef,
    request: u64,
    after: Term,
}

impl Watchers {
    pub(crate) fn remove_client(&mut self, client: Option<ClientRef>) {
        self.waiting.retain(|watcher| Some(watcher.client) != client);
    }
}

impl Shard {
    /// Answers with the shard's status as soon as this node leads in a term after `after`. Replaces the client's
    /// earlier request.
    pub(crate) fn watch_leadership<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        after: Term,
    ) {
        self.watchers.remove_client(Some(client));
        let term = self.raft.term();
        if self.raft.role() == Role::Leader && self.watchers.announced == term && term > after {
            let status = self.status(cx);
            cx.clients.reply(client, &Reply::Status { request, status });
        } else {
            self.watchers.waiting.push(Watcher { client, request, after });
        }
    }

    /// Answers the waiting clients at a leader's first commit. Its log then shows what became of their earlier submits.
    pub(crate) fn announce_leadership<P: Platform>(&mut self, cx: &mut Context<P>) {
        let term = self.raft.term();
        let is_new = self.watchers.announced != term && self.raft.role() == Role::Leader;
        if !is_new || self.raft.term_at(self.raft.commit()) != Some(term) {
            return;
        }
        self.watchers.announced = term;
        let status = self.status(cx);
        for watcher in self.watchers.waiting.extract_if(.., |watcher| watcher.after < term) {
            cx.clients.reply(watcher.client, &Reply::Status { request: watcher.request, status });
        }
    }
}
