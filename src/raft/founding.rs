//! The change by which the first members join a shard's founder.
//!
//! A command founds a cluster on one node, which is then the only voter of each shard: see [`Members::founded_by`]. The
//! founder leads, so that an operator can remove a first member. It takes no record and confirms no read until the last
//! of these steps:
//! 1. Once all other members are connected, it names their data directories.
//! 2. Once all of them have its whole log, it decides together with the new voters.
//! 3. The new voters decide alone.
//!
//! Each member joins only one founding, so at most one of two foundings with the same members ever takes a record.

use super::{ProposeError, Raft};
use crate::types::{Members, NodeId, Time};

impl Raft {
    /// Like [`Raft::can_propose`], for the entries of clients.
    #[inline]
    pub(crate) fn can_take_records(&self) -> Result<(), ProposeError> {
        self.can_propose()?;
        // Clients go on to other nodes, which may run the cluster that the clients mean.
        if self.members.is_founding() { Err(ProposeError::NotLeader { leader: None }) } else { Ok(()) }
    }

    /// As leader of a shard that awaits its first members, returns the members to append next.
    pub(super) fn next_founding_step(&self, now: Time, store_of: impl Fn(NodeId) -> Option<u32>) -> Option<Members> {
        assert!(self.members.is_founding(), "other changes have other steps");
        if !self.has_committed_step() || self.can_propose().is_err() {
            return None;
        }
        let mut members = self.members;
        let learners = members.learners.difference(members.replacing());
        if !members.outgoing.is_empty() {
            return Some(Members { learners, ..members.next_step() });
        }
        let others = members.all().without(self.id);
        for node in others.iter() {
            members.stores.set(node, store_of(node)?);
        }
        if members != self.members {
            return Some(members);
        }
        if !others.iter().all(|node| self.has_confirmed_members(now, node, &store_of)) {
            return None;
        }
        Some(if members.is_changing() { members.next_step() } else { Members { learners, ..members } })
    }
}
