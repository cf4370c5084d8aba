//! The submits that are in a shard's log and have no outcome yet, and the two indexes for which they wait.

use alloc::collections::VecDeque;

use crate::lane::context::clients::{AcceptedSubmit, Clients};
use crate::raft::Raft;
use crate::types::{Acks, Index, ShardId};
use crate::wire::client::Outcome;

pub(crate) struct PendingCommits {
    /// Submits that wait for a quorum, ascending by index.
    awaiting_commit: VecDeque<AcceptedSubmit>,
    /// Submits that wait for this node's own disk, ascending by index.
    awaiting_durable: VecDeque<AcceptedSubmit>,
    durable: Index,
    applied: Index,
}

impl PendingCommits {
    /// Begins with a log that has the entries after `before`, up to `durable`.
    pub(super) fn new(before: Index, durable: Index) -> PendingCommits {
        let awaiting_commit = VecDeque::with_capacity(1024);
        PendingCommits { awaiting_commit, awaiting_durable: VecDeque::new(), durable, applied: before }
    }

    /// Continues with the log that a survey has linked.
    pub(crate) fn resume(&mut self, before: Index, durable: Index) {
        assert_eq!(self.len(), 0, "a suspended shard has accepted no submit");
        self.applied = before;
        self.durable = durable;
    }

    /// Returns the last entry on this node's disk.
    pub(crate) fn durable(&self) -> Index {
        self.durable
    }

    /// Returns the commit index that submits and reads have seen.
    pub(crate) fn applied(&self) -> Index {
        self.applied
    }

    pub(super) fn len(&self) -> usize {
        self.awaiting_commit.len() + self.awaiting_durable.len()
    }

    /// Lets an appended submit wait until it is as durable as the client asked for.
    pub(super) fn await_acks(&mut self, clients: &mut Clients, acks: Acks, submit: AcceptedSubmit) {
        match acks {
            Acks::Quorum => push_ascending(&mut self.awaiting_commit, submit),
            Acks::Leader => push_ascending(&mut self.awaiting_durable, submit),
            Acks::None => return clients.answer(submit.client, submit.request, submit.committed()),
        }
        if let Some(client) = clients.slot(submit.client) {
            client.pending_submits += 1;
        }
    }

    pub(super) fn on_durable(&mut self, last: Index) {
        self.durable = last;
    }

    /// Follows the protocol's commit index. Returns whether it has moved.
    #[inline]
    pub(super) fn on_commit(&mut self, shard: ShardId, commit: Index) -> bool {
        assert!(commit >= self.applied, "shard {shard}: commit went back to {commit}");
        let has_moved = commit > self.applied;
        if has_moved {
            self.applied = commit;
        }
        has_moved
    }

    /// Notes that the log has lost its entries after `last`.
    pub(super) fn on_truncated(&mut self, shard: ShardId, last: Index) {
        assert!(last >= self.applied, "shard {shard}: truncating entries that were reported as committed");
        self.durable = self.durable.min(last);
    }

    /// Removes the next submit whose index has committed, with its own entry or with one that superseded it. A
    /// superseded submit never commits, because committed entries are final. Nothing is known if the log now begins
    /// after it.
    #[inline]
    pub(super) fn pop_committed(&mut self, raft: &Raft) -> Option<(AcceptedSubmit, Outcome)> {
        let submit = self.awaiting_commit.pop_front_if(|submit| submit.id.index <= self.applied)?;
        let outcome = match raft.term_at(submit.id.index) {
            Some(term) if term == submit.id.term => submit.committed(),
            Some(_) => Outcome::NotLeader { leader: raft.leader() },
            None => Outcome::Unknown,
        };
        Some((submit, outcome))
    }

    /// Removes the next submit that has waited only for this node's disk.
    #[inline]
    pub(super) fn pop_durable(&mut self) -> Option<AcceptedSubmit> {
        self.awaiting_durable.pop_front_if(|submit| submit.id.index <= self.durable)
    }

    /// Returns whether a submit waits for a quorum.
    pub(super) fn awaits_commit(&self) -> bool {
        !self.awaiting_commit.is_empty()
    }

    /// Answers the submits that wait for a quorum as unknown.
    pub(crate) fn give_up_commits(&mut self, clients: &mut Clients) {
        clients.answer_unknown(&mut self.awaiting_commit);
    }

    /// Answers the submits that wait for this node's disk as unknown.
    pub(crate) fn give_up_writes(&mut self, clients: &mut Clients) {
        clients.answer_unknown(&mut self.awaiting_durable);
    }

    #[cfg(test)]
    pub(crate) fn awaiting_commit(&mut self) -> &mut VecDeque<AcceptedSubmit> {
        &mut self.awaiting_commit
    }
}

#[inline]
fn push_ascending(queue: &mut VecDeque<AcceptedSubmit>, submit: AcceptedSubmit) {
    debug_assert!(queue.back().is_none_or(|last| last.id.index <= submit.id.index), "waiting submits ascend by index");
    queue.push_back(submit);
}
