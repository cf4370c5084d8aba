//! Clients that wait for this node to become a shard's leader. They learn of an election without asking again, even if
//! their connection to the former leader is still open.

use alloc::vec::Vec;

use crate::lane::context::clients::{ClientRef, Clients};
use crate::raft::{Raft, Role};
use crate::types::Term;
use crate::wire::client::{Reply, ShardStatus};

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

    /// Answers with the shard's status as soon as this node leads in a term after `after`. Replaces the client's
    /// earlier request.
    pub(crate) fn watch(
        &mut self,
        status: ShardStatus,
        clients: &mut Clients,
        client: ClientRef,
        request: u64,
        after: Term,
    ) {
        self.remove_client(Some(client));
        if status.role == Role::Leader && self.announced == status.term && status.term > after {
            clients.reply(client, &Reply::Status { request, status });
        } else {
            self.waiting.push(Watcher { client, request, after });
        }
    }

    /// Returns whether this is a leader's first commit. Its log then shows what became of the clients' earlier submits.
    pub(super) fn is_due(&self, raft: &Raft) -> bool {
        self.announced != raft.term()
            && raft.role() == Role::Leader
            && raft.term_at(raft.commit()) == Some(raft.term())
            && !raft.members().is_founding()
    }

    /// Answers the waiting clients with the status of a new leader.
    pub(super) fn announce(&mut self, status: ShardStatus, clients: &mut Clients) {
        assert!(status.term > self.announced, "shard {}: a term is announced once", status.shard);
        self.announced = status.term;
        for watcher in self.waiting.extract_if(.., |watcher| watcher.after < status.term) {
            clients.reply(watcher.client, &Reply::Status { request: watcher.request, status });
        }
    }
}
