//! A node whose disk may have lost its last entries or its last vote.
//!
//! Such a node gets no message until its caller knows the term and the last entry of every other node. The node may
//! have voted in the highest of these terms, so it votes only in later ones. It may have acknowledged the highest of
//! these entries, so that is its *floor*: it votes as if it had the entry, and starts no election before it has.
//!
//! A node also starts no election while it has only guessed an entry after its members. That entry may name others.

use super::effects::Effects;
use super::follower::Follower;
use super::local_log::LocalLog;
use super::{InitialState, Raft, RoleState};
use crate::types::{EntryId, Index, Term, Vote};

impl Raft {
    /// Starts no election until [`Raft::set_floor`] is called.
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
            effects.vote = Some(self.vote);
        }
    }

    pub(crate) fn set_floor(&mut self, floor: EntryId) {
        self.floor = floor;
    }

    /// Sets the last entry whose content no node knows, or 0.
    pub(crate) fn set_last_guess(&mut self, index: Index) {
        self.last_guess = index;
    }

    /// Returns whether the node may lack entries that it has acknowledged, or that name its members.
    pub(crate) fn lacks_entries(&self) -> bool {
        self.is_below_floor() || self.last_guess > self.members_index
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
