//! A node whose disk may have lost its last entries or its last vote.
//!
//! The node's *floor* is an entry after which it has acknowledged nothing that can commit. It votes as if it had that
//! entry, and starts no election before it has. A floor stays valid, so it only ever falls.
//!
//! A node that has kept its vote follows at once, with the end of its term as its floor. Any other node gets no message
//! until its caller knows the term of every other node. It may have voted in the highest of these terms, so it votes
//! only in later terms.

use super::effects::Effects;
use super::follower::Follower;
use super::local_log::LocalLog;
use super::{InitialState, Raft, RoleState};
use crate::types::{EntryId, Index, Term, Vote};

impl Raft {
    /// Starts no election until [`Raft::lower_floor`] is called.
    pub(crate) fn suspend(&mut self) {
        self.floor = EntryId { term: Term(u64::MAX), index: Index(u64::MAX) };
    }

    /// Replaces the empty log of a suspended node by the log that it has recovered.
    pub(crate) fn resume_with(&mut self, recovered: InitialState, effects: &mut Effects) {
        assert_eq!(self.log.last(), EntryId::default(), "the log is empty");
        self.log = LocalLog::new(recovered.before, recovered.terms, recovered.last);
        self.commit = recovered.committed;
        self.state = RoleState::Follower(Follower::new(self.commit));
        if self.log.last().term > self.vote.term {
            self.forgo_term(self.log.last().term, effects);
        }
    }

    /// Enters this term if it is not behind, and votes for no other node in it.
    pub(crate) fn forgo_term(&mut self, term: Term, effects: &mut Effects) {
        let term = term.max(self.vote.term);
        if term > self.vote.term || self.vote.candidate.is_none() && term > Term(0) {
            self.vote = Vote { term, candidate: Some(self.id) };
            self.vote_timing.forget_election();
            effects.vote = Some(self.vote);
        }
    }

    pub(crate) fn lower_floor(&mut self, floor: EntryId) {
        self.floor = self.floor.min(floor);
    }

    /// Lowers the floor of a node that has kept its vote. It has never had an entry of a later term.
    pub(crate) fn lower_floor_to_term(&mut self) {
        self.lower_floor(EntryId { term: self.vote.term, index: Index(u64::MAX) });
    }

    pub(crate) fn floor(&self) -> EntryId {
        self.floor
    }

    /// Returns the entry that a candidate's log must reach.
    pub(super) fn last_promised(&self) -> EntryId {
        self.log.last().max(self.floor)
    }

    /// Returns whether the node may lack entries that it has acknowledged.
    pub(crate) fn is_below_floor(&self) -> bool {
        self.log.last() < self.floor
    }
}
