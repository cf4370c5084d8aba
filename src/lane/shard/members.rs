//! Changes of a shard's members: `raft/membership.rs` has the steps, `raft/changes.rs` the checks. Here they enter
//! the log.

use super::{Shard, empty_entry, outcome_of};
use crate::lane::context::Context;
use crate::lane::{Observer, Platform};
use crate::log::record::RecordKind;
use crate::log::{NamedMembers, NewEntry, record};
use crate::raft::succession::HandoverReason;
use crate::raft::{ChangeError, Decision, Raft, Role};
use crate::types::{ChangeStatus, Index, MemberChange, Members, NodeSet, Refusal};
use crate::wire::client::{BusyReason, Outcome, ShardMembers};

impl Shard {
    /// Starts a change of the shard's members, unless it is refused, and returns their state. The leader, and any later
    /// one, then completes the change.
    pub(crate) fn change_members<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        change: Option<MemberChange>,
    ) -> Result<ChangeStatus, Outcome> {
        self.members(cx)?;
        let refusal = match change {
            Some(change) => self.begin_change(cx, change)?,
            None => None,
        };
        let status = self.raft.change_status(cx.now, change, |node| cx.connected_peers.store_tag(node));
        Ok(ChangeStatus { refusal, ..status })
    }

    /// Starts to change the shard's voters and learners, unless that removes the last running engine from the voters.
    pub(crate) fn change_keeping_engine<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        voters: NodeSet,
        learners: NodeSet,
    ) -> Result<ChangeStatus, Outcome> {
        let members = self.raft.members();
        let running = cx.engines_where(|note| note.may_lead);
        let last_engines = running.intersection(members.voters);
        let kept = running.intersection(voters);
        if last_engines.is_empty() || !kept.is_empty() || voters == members.target {
            return self.change_members(cx, Some(MemberChange::Set { voters, learners }));
        }
        Ok(ChangeStatus { last_engines, ..self.change_members(cx, None)? })
    }

    /// Starts to change the shard's voters and learners, for a client that knows no refusals.
    pub(crate) fn set_target<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        voters: NodeSet,
        learners: NodeSet,
    ) -> Outcome {
        match self.begin_change(cx, MemberChange::Set { voters, learners }) {
            Ok(None) => Outcome::Accepted,
            Ok(Some(Refusal::NoMajority(_))) => Outcome::Busy(BusyReason::Target),
            Ok(Some(_)) => Outcome::Invalid,
            Err(outcome) => outcome,
        }
    }

    fn begin_change<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        change: MemberChange,
    ) -> Result<Option<Refusal>, Outcome> {
        if cx.drain.has_started() {
            return Err(Outcome::Stopping);
        }
        if self.is_second_founding(cx) {
            return Err(Outcome::NotLeader { leader: None });
        }
        let known = NodeSet::from_iter(cx.options.peers.iter().copied().chain([cx.options.node]));
        if let MemberChange::Set { voters, learners } = change
            && !voters.union(learners).difference(known).is_empty()
        {
            return Err(Outcome::Invalid);
        }
        match self.raft.decide_change(cx.now, change, |node| cx.connected_peers.store_tag(node)) {
            Ok(Decision::Known) => Ok(None),
            Ok(Decision::Refuse(refusal)) => Ok(Some(refusal)),
            Ok(Decision::Begin(members)) if self.append_members(cx, members) => Ok(None),
            Ok(Decision::Begin(_)) => Err(Outcome::Busy(BusyReason::Room)),
            Err(ChangeError::Busy) => Err(Outcome::Busy(BusyReason::Earlier)),
            Err(ChangeError::Invalid) => Err(Outcome::Invalid),
            Err(ChangeError::Propose(error)) => Err(outcome_of(error)),
        }
    }

    /// Returns the shard's members, or a rejection if this node does not lead.
    pub(crate) fn members<P: Platform>(&self, cx: &Context<P>) -> Result<ShardMembers, Outcome> {
        if self.raft.role() != Role::Leader {
            return Err(Outcome::NotLeader { leader: self.raft.leader() });
        }
        if self.is_second_founding(cx) {
            return Err(Outcome::NotLeader { leader: None });
        }
        let members = self.raft.members();
        let &Members { voters, outgoing, target, .. } = members;
        let learners = members.learners.difference(members.replacing());
        let is_settled = self.raft.are_members_settled();
        Ok(ShardMembers { shard: self.id, voters, outgoing, target, learners, is_settled })
    }

    /// Returns whether the shard awaits first members, although a peer runs another founding. An operator's command
    /// may mean that other cluster.
    pub(super) fn is_second_founding<P: Platform>(&self, cx: &Context<P>) -> bool {
        self.raft.members().is_founding() && cx.host().has_rival()
    }

    /// As leader, takes the next step of a change. Called at each tick.
    pub(crate) fn continue_change<P: Platform>(&mut self, cx: &mut Context<P>) {
        if has_open_change(&self.raft, cx) && !self.append_next_members(cx) && self.raft.must_leave() {
            let attempts = self.duties.count_attempt();
            self.hand_over(cx, HandoverReason::Leaving, attempts);
        }
    }

    /// As leader, tries to append the next members of a change. Returns whether such members are due.
    pub(super) fn append_next_members<P: Platform>(&mut self, cx: &mut Context<P>) -> bool {
        let next = self.raft.next_safe_members(cx.now, |node| cx.connected_peers.store_tag(node));
        let Some(members) = next else { return false };
        self.append_members(cx, members);
        true
    }

    /// Appends an entry that names these members. Returns false if the log has no room for it, or a large record is
    /// being appended.
    fn append_members<P: Platform>(&mut self, cx: &mut Context<P>, members: Members) -> bool {
        if self.large_record.is_some() || cx.log.writer().room_for_members().is_err() {
            return false;
        }
        let Ok(id) = self.raft.propose() else { return false };
        let payload = bytemuck::bytes_of(&members);
        let payload_crc = record::payload_crc(payload);
        cx.log.append(NewEntry { payload_crc, ..empty_entry(self.id, id, RecordKind::Members) }, payload);
        cx.active.insert(self.position);
        self.update_members(cx);
        true
    }

    /// Puts the members in force that the log names last.
    pub(crate) fn update_members<P: Platform>(&mut self, cx: &mut Context<P>) {
        let unnamed = NamedMembers { index: 0, members: cx.options.members };
        let NamedMembers { index, members } = cx.log.shard(self.id).members().unwrap_or(unnamed);
        if (Index(index), &members) != (self.raft.members_index(), self.raft.members()) {
            self.raft.set_members(cx.now, Index(index), members);
            self.balance.restart(cx.now);
            cx.observer.members_changed(self.id);
            cx.timers.set(self.position, self.raft.next_wake());
            // The links must pin the data directories of new members.
            cx.connected_peers.has_new_peers = true;
        }
    }
}

/// Returns whether the members may need another step from this node.
pub(super) fn has_open_change<P: Platform>(raft: &Raft, cx: &Context<P>) -> bool {
    let members = raft.members();
    let is_complete = !members.is_changing() && members.learners.is_empty();
    let is_settled = is_complete && members.voters.contains(cx.options.node);
    !is_settled && !cx.drain.is_requested()
}
