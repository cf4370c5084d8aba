//! Linearizable reads without a log entry (Ongaro's thesis, 6.4).
//!
//! All reads that arrive in one turn share a confirmation round. Every later append carries the round's number, and
//! followers echo it. Once a majority has echoed it, no other leader can have been elected before the round began. The
//! commit index noted at that moment therefore covers every write that completed before the reads. Round numbers are
//! unique within a term, and echoes count only in their own term, so no old heartbeat confirms a read.
//!
//! A new leader does not know the commit index until it has committed an entry of its own term. Reads wait until then.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use super::effects::{Effects, ReadId};
use super::{Raft, RoleState, quorum};
use crate::limits::READ_INDEXES_WAITING_MAX;
use crate::types::{Index, NodeId, Term};

#[derive(Clone, Copy, Debug)]
struct PendingRead {
    read: ReadId,
    round: u64,
    index: Index,
}

/// Reads that wait at a leader.
#[derive(Clone, Debug, Default)]
pub(super) struct PendingReads {
    /// The latest round; 0 before the first.
    pub(super) round: u64,
    /// Reads without a round yet.
    waiting: Vec<ReadId>,
    /// Reads with a round, oldest first.
    in_round: VecDeque<PendingRead>,
}

impl PendingReads {
    pub(super) fn start_round(&mut self, commit: Index) {
        if self.waiting.is_empty() {
            return;
        }
        self.round += 1;
        let round = self.round;
        self.in_round.extend(self.waiting.drain(..).map(|read| PendingRead { read, round, index: commit }));
    }

    /// Answers the reads of all rounds up to `round`, which a majority has echoed.
    pub(super) fn confirm(&mut self, round: u64, effects: &mut Effects) {
        while let Some(pending) = self.in_round.front().filter(|pending| pending.round <= round) {
            effects.reads_ready.push((pending.read, pending.index));
            self.in_round.pop_front();
        }
    }

    pub(super) fn reject_all(&mut self, effects: &mut Effects) {
        effects.reads_rejected.extend(self.in_round.drain(..).map(|pending| pending.read));
        effects.reads_rejected.append(&mut self.waiting);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.in_round.is_empty()
    }

    fn is_full(&self) -> bool {
        self.waiting.len() + self.in_round.len() >= READ_INDEXES_WAITING_MAX
    }
}

impl Raft {
    pub(super) fn on_read_index(&mut self, read: ReadId, effects: &mut Effects) {
        let RoleState::Leader(leader) = &mut self.state else {
            effects.reads_rejected.push(read);
            return;
        };
        if leader.reads.is_full() || self.members.is_founding() {
            effects.reads_rejected.push(read);
        } else if self.members.is_only_elector(self.id) && self.commit >= leader.noop_index {
            effects.reads_ready.push((read, self.commit));
        } else {
            leader.reads.waiting.push(read);
        }
    }

    /// As leader, returns a read index for a follower without a round, if the two nodes are a quorum. The follower was
    /// in `term` after its read began, so neither node had helped to elect a later leader by then.
    pub(crate) fn read_index_for(&self, follower: NodeId, term: Term) -> Option<Index> {
        let RoleState::Leader(leader) = &self.state else { return None };
        let is_quorum = quorum::reached_by_quorum(&self.members, |node| node == self.id || node == follower);
        (is_quorum && term == self.vote.term && self.commit >= leader.noop_index).then_some(self.commit)
    }

    /// As leader, answers the reads whose round a quorum has echoed. The leader counts as having echoed every round.
    #[inline]
    pub(super) fn confirm_reads(&mut self, effects: &mut Effects) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        if leader.reads.in_round.is_empty() {
            return;
        }
        let own = leader.reads.round;
        let confirmed = quorum::reached_by_quorum(&self.members, |node| {
            leader.follower(node).map_or(own, |follower| follower.round_echoed)
        });
        leader.reads.confirm(confirmed, effects);
    }
}
