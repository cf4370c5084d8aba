//! Changes of a shard's members, by joint consensus (Ongaro and Ousterhout 2014, section 6).
//!
//! Members are in force on a node as soon as its log names them, and only as long. The leader takes one step at a time,
//! each once the step before has committed:
//! 1. The target names new voters. They receive the log, and do not count yet.
//! 2. Once they have caught up, the old and the new voters decide together.
//! 3. The new voters decide alone. A leader that is not one of them transfers leadership first.
//!
//! Every later leader finds the target in its log and continues. A node that leaves still receives appends for a while,
//! so that it learns that it has left. It starts elections until it knows that the last step has committed: it may have
//! an entry that the remaining voters lack, and they would ask it for votes in vain (Ongaro's thesis, 4.2.2).
//!
//! Nodes answer candidates that they do not know: the entry that names them may not have arrived yet.
//!
//! *Replaced disks.* A node that has lost its log has forgotten its promises. It is removed first, and then joins again
//! with another data directory. Members therefore name the directory of each node. The replies of a node with another
//! one do not count, and a node that receives its log from the start does not campaign on behalf of its former
//! directory.

use super::progress::Progress;
use super::{ProposeError, Raft, RoleState};
use crate::limits::VOTERS_MAX;
use crate::types::{Index, Members, NodeId, NodeSet, Time};

/// Election timeouts for which a node that has left receives appends.
const LEAVING_TIMEOUTS: u32 = 4;

/// Reason why a change of the members was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// See [`ProposeError`].
    #[error(transparent)]
    Propose(ProposeError),
    /// Another change has begun, or the leader has not committed an entry of its own term yet.
    #[error("another change has begun, or the leader is new; retry later")]
    Busy,
    /// There is no voter, there are too many, a node would be both voter and learner, or a founder would leave early.
    #[error("the members have no voter, too many, or a node that is both voter and learner")]
    Invalid,
}

impl Raft {
    /// Returns the members in force.
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Returns the index of the entry that names the members. 0 if no entry does.
    pub fn members_index(&self) -> Index {
        self.members_index
    }

    /// Sets the members in force: those that the newest such entry in the log names. Call it whenever that changes.
    pub fn set_members(&mut self, now: Time, index: Index, members: Members) {
        let before = core::mem::replace(&mut self.members, members);
        self.members_index = index;
        let leaves_at = now.plus(LEAVING_TIMEOUTS * self.timeouts.election);
        let last = self.log.last().index;
        if let RoleState::Leader(leader) = &mut self.state {
            // An only voter has no check pending.
            leader.quorum_check_at = leader.quorum_check_at.min(now.plus(self.timeouts.election));
            let all = members.all();
            // Acknowledgements of a former directory do not count for the new one.
            let is_new = |id| !before.all().contains(id) || before.stores.of(id) != members.stores.of(id);
            leader.followers.retain(|follower| !all.contains(follower.id) || !is_new(follower.id));
            for follower in &mut leader.followers {
                let is_member = all.contains(follower.id);
                follower.leaves_at = if is_member { Time::NEVER } else { follower.leaves_at.min(leaves_at) };
            }
            for node in all.iter().filter(|node| *node != self.id) {
                if leader.followers.iter().all(|follower| follower.id != node) {
                    leader.followers.push(Progress::new(node, last, now));
                }
            }
        } else if members.is_only_elector(self.id) {
            self.election_at = now;
        }
    }

    /// As leader, returns the members with which a change to these voters and learners begins. The caller appends them
    /// with [`Raft::propose`]. Returns `None` if they are the target already. `store_of` returns the tag of a connected
    /// node's data directory.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub fn begin_change(
        &self,
        voters: NodeSet,
        learners: NodeSet,
        store_of: impl Fn(NodeId) -> Option<u32>,
    ) -> Result<Option<Members>, ChangeError> {
        self.can_propose().map_err(ChangeError::Propose)?;
        if !(1..=VOTERS_MAX).contains(&voters.len()) || !voters.intersection(learners).is_empty() {
            return Err(ChangeError::Invalid);
        }
        let before = self.members.all();
        let mut members = Members { target: voters, learners, ..self.members };
        if members == self.members {
            return Ok(None);
        }
        if !self.has_committed_step() || !self.members.outgoing.is_empty() {
            return Err(ChangeError::Busy);
        }
        for node in members.all().difference(before).iter() {
            // If the node is not connected yet, a later step names its directory.
            let store = if node == self.id { Some(self.store_tag) } else { store_of(node) };
            members.stores.set(node, store.unwrap_or_default());
        }
        Ok(Some(members))
    }

    /// As leader, returns the members to append next. `None` if the change is complete, or waits for something.
    pub fn next_members(&mut self, now: Time, store_of: impl Fn(NodeId) -> Option<u32>) -> Option<Members> {
        if !self.has_committed_step() || self.can_propose().is_err() {
            return None;
        }
        let mut members = self.members;
        for node in members.all().difference(members.electors()).iter() {
            members.stores.set(node, store_of(node).unwrap_or(members.stores.of(node)));
        }
        if members != self.members {
            return Some(members);
        }
        if !members.is_changing() {
            return None;
        }
        if !members.outgoing.is_empty() {
            return members.voters.contains(self.id).then(|| members.next_step());
        }
        let (last, timeout) = (self.log.last().index, self.peer_timeout.get());
        let RoleState::Leader(leader) = &mut self.state else { return None };
        let new = members.target.difference(members.voters);
        let mut are_ready = true;
        for follower in leader.followers.iter_mut().filter(|follower| new.contains(follower.id)) {
            are_ready &= follower.has_caught_up(now, last, timeout);
        }
        are_ready.then(|| members.next_step())
    }

    /// Whether this leader is no voter, or will not be one, and can begin a transfer now.
    pub(crate) fn must_leave(&self) -> bool {
        !self.members.voters.contains(self.id) && self.has_committed_step() && self.can_propose().is_ok()
    }

    /// As leader that is no voter, or will not be one, returns a successor: the best one, or after an attempt another.
    pub fn successor_of_leaving(&self, now: Time) -> Option<NodeId> {
        if !self.must_leave() {
            return None;
        }
        let targets = self.transfer_targets(now);
        let attempt = now.0 / self.timeouts.election.as_nanos() as u64;
        targets.get(attempt as usize % targets.len().max(1)).copied()
    }

    /// As leader, sends the log to a node that starts elections although it has left: it was away when that happened.
    pub(super) fn inform_former_member(&mut self, now: Time, node: NodeId) {
        let last = self.log.last().index;
        let leaves_at = now.plus(LEAVING_TIMEOUTS * self.timeouts.election);
        if let RoleState::Leader(leader) = &mut self.state
            && leader.follower(node).is_none()
        {
            let mut former = Progress::new(node, last, now);
            former.leaves_at = leaves_at;
            leader.followers.push(former);
        }
    }

    /// Returns whether this node may start elections. Its own vote counts only if it is a voter.
    pub(super) fn may_campaign(&self) -> bool {
        let is_meant = self.members.stores.of(self.id) == self.store_tag;
        let is_member = self.members.electors().contains(self.id) || self.members_index > self.commit;
        is_meant && is_member && !self.is_below_floor()
    }

    /// Returns whether this leader has committed an entry of its own term, and the members in force.
    pub(super) fn has_committed_step(&self) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        self.commit >= leader.noop_index.max(self.members_index)
    }
}
