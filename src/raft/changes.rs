//! Checks that keep a change of the members from costing the majority. `membership` has the steps of a change.
//!
//! Joint consensus cannot be undone: once the new voters are in force, nothing commits without a majority of them. The
//! leader therefore checks twice. It refuses a change unless a majority of the target is alive, with the data
//! directories that the members name. It begins the joint step only after such a majority has acknowledged the entry
//! that names the target. Until then the old voters decide alone, and an operator can name another target.
//!
//! *Replacing a disk* is one change, whose target stays the same:
//! 1. An entry marks the voter: see [`Members::replacing`]. The voter keeps its vote, so a mistaken command costs
//!    nothing. The leader removes the mark if the node answers with its known directory.
//! 2. Once the node connects with another directory, it leaves the voters by joint consensus, and stays in the target.
//! 3. It is now a new node of the target, and becomes a voter like any other.

use super::membership::ChangeError;
use super::message::Fitness;
use super::progress::Progress;
use super::{Raft, RoleState};
use crate::types::{ChangeStatus, MemberChange, Members, NodeId, NodeSet, Refusal, Time, crc32c_append};

/// The leader's decision about a requested change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "it is only returned, once per command")]
pub(crate) enum Decision {
    /// The caller appends these members.
    Begin(Members),
    /// The change has begun earlier, or is complete.
    Known,
    /// The members stay as they are.
    Refuse(Refusal),
}

impl Raft {
    /// As leader, decides about a change. `store_of` returns the tag of a connected node's data directory.
    pub(crate) fn decide_change(
        &self,
        now: Time,
        change: MemberChange,
        store_of: impl Fn(NodeId) -> Option<u32>,
    ) -> Result<Decision, ChangeError> {
        self.can_propose().map_err(ChangeError::Propose)?;
        let status = self.change_status(now, Some(change), &store_of);
        match change {
            MemberChange::Set { voters, learners } => self.decide_set(voters, learners, &status, store_of),
            MemberChange::Replace(node) => self.decide_replace(node, &status),
        }
    }

    fn decide_set(
        &self,
        voters: NodeSet,
        learners: NodeSet,
        status: &ChangeStatus,
        store_of: impl Fn(NodeId) -> Option<u32>,
    ) -> Result<Decision, ChangeError> {
        let replacing = self.members.replacing();
        if (voters, learners) == (self.members.target, self.members.learners.difference(replacing)) {
            let is_in_vain = status.is_settled && !status.strangers.is_empty();
            return Ok(if is_in_vain {
                Decision::Refuse(Refusal::Strangers(status.strangers))
            } else {
                Decision::Known
            });
        }
        if self.members.is_founding() && replacing.intersection(voters).is_empty() {
            // Only the founder has the data, and its mark must stay.
            return Err(ChangeError::Invalid);
        }
        let Some(members) = self.begin_change(voters, learners, store_of)? else { return Ok(Decision::Known) };
        let learners = learners.union(replacing.intersection(voters));
        // A return to the present voters must always be possible.
        if voters != self.members.voters && !is_majority(voters.difference(status.absent()), voters) {
            return Ok(Decision::Refuse(Refusal::NoMajority(voters)));
        }
        Ok(Decision::Begin(Members { learners, ..members }))
    }

    fn decide_replace(&self, node: NodeId, status: &ChangeStatus) -> Result<Decision, ChangeError> {
        let Members { voters, outgoing, target, mut learners, .. } = self.members;
        if !target.union(learners).contains(node) {
            return Ok(Decision::Refuse(Refusal::NoMember(node)));
        }
        // The members follow the directory of a node without a vote by themselves.
        if !voters.intersection(target).contains(node) || self.members.replacing().contains(node) {
            return Ok(Decision::Known);
        }
        if !self.has_committed_step() || !outgoing.is_empty() {
            return Err(ChangeError::Busy);
        }
        let others = voters.without(node);
        if others.is_empty() {
            return Err(ChangeError::Invalid);
        }
        if !is_majority(others.difference(status.absent()), others) {
            return Ok(Decision::Refuse(Refusal::NoMajority(others)));
        }
        learners.insert(node);
        Ok(Decision::Begin(Members { learners, ..self.members }))
    }

    /// As leader, returns the state of the members, and of the nodes that `change` names.
    pub(crate) fn change_status(
        &self,
        now: Time,
        change: Option<MemberChange>,
        store_of: impl Fn(NodeId) -> Option<u32>,
    ) -> ChangeStatus {
        let members = &self.members;
        let nodes = match change {
            Some(MemberChange::Set { voters, learners }) => members.all().union(voters).union(learners),
            _ => members.all(),
        };
        let mut status = ChangeStatus { is_settled: self.are_members_settled(), ..ChangeStatus::default() };
        for node in nodes.without(self.id).iter() {
            let is_named = store_of(node).map(|store| store == members.stores.of(node));
            match (is_named, members.electors().contains(node)) {
                (None, _) => status.silent.insert(node),
                (Some(false), true) => status.strangers.insert(node),
                (Some(true), true) if self.responding_follower(now, node).is_none() => status.silent.insert(node),
                // The next step names its directory.
                (Some(false), false) if members.all().contains(node) => status.is_settled = false,
                (Some(_), _) => {}
            }
        }
        let tags = members.target.iter().map(|node| members.stores.of(node));
        status.directories = tags.fold(0, |sum, tag| crc32c_append(sum, &tag.to_le_bytes())).max(1);
        status
    }

    /// Returns whether the members in force are committed, and no change is in progress.
    pub(crate) fn are_members_settled(&self) -> bool {
        !self.members.is_changing() && self.members.replacing().is_empty() && self.members_index <= self.commit
    }

    /// As leader, returns the members to append next. `None` if the change is complete, or waits for something.
    pub(crate) fn next_safe_members(&mut self, now: Time, store_of: impl Fn(NodeId) -> Option<u32>) -> Option<Members> {
        if self.members.is_founding() {
            return self.next_founding_step(now, store_of);
        }
        let next = self.next_replacement(now, &store_of).or_else(|| self.next_members(now, &store_of))?;
        let begins_joint_step = self.members.outgoing.is_empty() && !next.outgoing.is_empty();
        let confirmed = next.voters.iter().filter(|node| self.has_confirmed_members(now, *node, &store_of));
        (!begins_joint_step || is_majority(confirmed.collect(), next.voters)).then_some(next)
    }

    /// Returns the next step for a voter that is marked for replacement.
    fn next_replacement(&self, now: Time, store_of: impl Fn(NodeId) -> Option<u32>) -> Option<Members> {
        if !self.has_committed_step() || self.can_propose().is_err() || !self.members.outgoing.is_empty() {
            return None;
        }
        let Members { voters, learners, stores, .. } = self.members;
        self.members.replacing().iter().find_map(|node| {
            let unmarked = Members { learners: learners.without(node), ..self.members };
            if self.has_confirmed_members(now, node, &store_of) {
                return Some(unmarked);
            }
            let has_new_directory = store_of(node).is_some_and(|store| store != stores.of(node));
            has_new_directory.then_some(Members { voters: voters.without(node), outgoing: voters, ..unmarked })
        })
    }

    /// Returns whether the node is alive, and has written the members in force to the directory that they name.
    pub(super) fn has_confirmed_members(
        &self,
        now: Time,
        node: NodeId,
        store_of: impl Fn(NodeId) -> Option<u32>,
    ) -> bool {
        let follower = self.responding_follower(now, node);
        let has_entry = follower.is_some_and(|follower| follower.matched() >= self.members_index);
        node == self.id || has_entry && store_of(node) == Some(self.members.stores.of(node))
    }

    /// Returns the follower if it has recently answered this leader, and its disk does not hang.
    fn responding_follower(&self, now: Time, node: NodeId) -> Option<&Progress> {
        let RoleState::Leader(leader) = &self.state else { return None };
        let follower = leader.follower(node).filter(|follower| follower.matched().0 > 0)?;
        (follower.fitness != Fitness::Stalled && self.is_peer_alive(node, now)).then_some(follower)
    }
}

fn is_majority(nodes: NodeSet, voters: NodeSet) -> bool {
    nodes.len() >= voters.majority()
}
