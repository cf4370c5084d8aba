//! Leadership transfer (Ongaro's thesis, 3.10). The leader rejects proposals, waits until the target has caught up, and
//! asks it to start an election at once. If the target does not lead within an election timeout, this leader continues.
//! A leader whose journal is slow waits longer. A target whose disk hangs after its request for votes ends this
//! leadership, and another election follows.

use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use super::effects::Effects;
use super::message::{Fitness, Message};
use super::progress::{Progress, ProgressState};
use super::succession::Contender;
use super::{Raft, RoleState};
use crate::types::{NodeId, NodeSet, Time};

/// A transfer in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    pub(super) to: NodeId,
    /// When the leader gives the transfer up.
    pub(super) deadline: Time,
    /// Whether the request was sent. Heartbeats repeat it.
    is_sent: bool,
}

impl Raft {
    /// As leader, returns the transfer targets, best first: responsive ones first, then by fitness, then by log length.
    pub fn transfer_targets(&self, now: Time) -> Vec<NodeId> {
        self.ranked_followers(now).into_iter().map(|follower| follower.id).collect()
    }

    /// As leader, returns the followers that could take over now, best first. All were heard within the election
    /// timeout. `must_respond` leaves out slow ones; on a busy machine that can be all of them.
    pub fn fit_transfer_targets(&self, now: Time, must_respond: bool) -> Vec<NodeId> {
        let is_heard = |it: &Progress| self.is_responsive(it, now) || !must_respond && self.is_peer_alive(it.id, now);
        let fit = self.ranked_followers(now).into_iter().filter(|it| it.fitness == Fitness::Fit && is_heard(it));
        fit.map(|follower| follower.id).collect()
    }

    /// As leader, returns the other voters, with the facts that the protocol knows.
    pub(crate) fn contenders(&self, now: Time) -> impl Iterator<Item = Contender> {
        let followers = match &self.state {
            RoleState::Leader(leader) => &leader.followers[..],
            _ => &[],
        };
        followers.iter().filter(|it| self.members.voters.contains(it.id)).map(move |follower| Contender {
            is_heard: self.is_peer_alive(follower.id, now),
            is_responsive: self.is_responsive(follower, now),
            durable: follower.matched(),
            fitness: follower.fitness,
            ..Contender::sound(follower.id)
        })
    }

    fn ranked_followers(&self, now: Time) -> Vec<&Progress> {
        let RoleState::Leader(leader) = &self.state else { return Vec::new() };
        let voters = self.members.voters;
        let mut followers = leader.followers.iter().filter(|it| voters.contains(it.id)).collect::<Vec<_>>();
        followers.sort_by_key(|follower| {
            (!self.is_responsive(follower, now), follower.fitness, Reverse(follower.matched()))
        });
        followers
    }

    /// As leader, returns whether the responsive followers are a quorum without this node. Also returns true if the
    /// other voters are too few to ever be one, or if this node does not lead.
    pub fn has_quorum_without_self(&self, now: Time) -> bool {
        let RoleState::Leader(leader) = &self.state else { return true };
        let responsive = leader.followers.iter().filter(|follower| self.is_responsive(follower, now));
        let responsive: NodeSet = responsive.map(|follower| follower.id).collect();
        let own = NodeSet::from_iter([self.id]);
        let has_majority = |voters: NodeSet| {
            let needed = voters.majority();
            voters.difference(own).len() < needed || voters.intersection(responsive).len() >= needed
        };
        has_majority(self.members.voters) && (self.members.outgoing.is_empty() || has_majority(self.members.outgoing))
    }

    /// Returns the node to which this leader is transferring leadership. The leader rejects proposals until that ends.
    pub fn transfer_target(&self) -> Option<NodeId> {
        let RoleState::Leader(leader) = &self.state else { return None };
        leader.transfer.map(|transfer| transfer.to)
    }

    /// As leader, returns whether this voter was heard within the election timeout. A silent voter is a poor target: it
    /// will hardly take over, and the leader rejects proposals while it waits.
    pub fn is_peer_alive(&self, id: NodeId, now: Time) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let follower = leader.followers.iter().find(|follower| follower.id == id);
        follower.is_some_and(|follower| now.since(follower.heard_at) < self.peer_timeout.get())
    }

    /// As leader, returns whether this voter was heard within the election timeout and has not reported that it cannot
    /// lead.
    pub fn can_take_over(&self, id: NodeId, now: Time) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let is_stalled = |follower: &Progress| follower.id == id && follower.fitness == Fitness::Stalled;
        self.is_peer_alive(id, now) && !leader.followers.iter().any(is_stalled)
    }

    /// As leader, returns whether this follower was heard within the election timeout and reports no impairment.
    pub(crate) fn is_fit_follower(&self, id: NodeId, now: Time) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        self.is_peer_alive(id, now) && leader.followers.iter().any(|it| it.id == id && it.fitness == Fitness::Fit)
    }

    /// As leader, returns whether a follower is alive and reports an impairment, such as a full log.
    pub fn has_impaired_follower(&self, now: Time) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        leader.followers.iter().any(|it| it.fitness == Fitness::Impaired && self.is_peer_alive(it.id, now))
    }

    /// As leader, returns whether this voter could take over now without a delay: it is fit, answers in time, and lacks
    /// at most what is in transit to it. The caller asks repeatedly.
    pub fn is_ready_to_lead(&mut self, id: NodeId, now: Time) -> bool {
        let (last, timeout) = (self.log.last().index, 2 * self.timeouts.heartbeat);
        let RoleState::Leader(leader) = &mut self.state else { return false };
        let Some(follower) = leader.followers.iter_mut().find(|follower| follower.id == id) else { return false };
        let is_quick = follower.has_caught_up(now, last, timeout);
        is_quick && follower.state == ProgressState::Replicate && follower.fitness == Fitness::Fit
    }

    /// As leader, returns the former leader if it had requested this node's election.
    pub fn election_requested_by(&self) -> Option<NodeId> {
        let RoleState::Leader(leader) = &self.state else { return None };
        leader.requested_by
    }

    /// Returns whether the follower is connected, answers in time and receives appends.
    fn is_responsive(&self, follower: &Progress, now: Time) -> bool {
        follower.state == ProgressState::Replicate && now.since(follower.heard_at) <= 2 * self.timeouts.heartbeat
    }

    /// Gives the target of each later transfer this much more time, because votes are slow to write. A leader that
    /// continued meanwhile would make the target's log too short to win.
    pub(crate) fn allow_for_vote(&mut self, allowance: Duration) {
        self.timeouts.vote_allowance = allowance;
    }

    pub(super) fn on_transfer(&mut self, now: Time, to: NodeId, effects: &mut Effects) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let is_follower = self.members.voters.contains(to) && leader.follower(to).is_some();
        if !is_follower || leader.transfer.is_some_and(|transfer| transfer.to == to) {
            return;
        }
        let deadline = now.plus(self.timeouts.election + self.timeouts.vote_allowance);
        leader.transfer = Some(Transfer { to, deadline, is_sent: false });
        self.send_timeout_now(false, effects);
    }

    /// Gives up leadership. The follower with the longest log starts an election at once, although it may lack entries
    /// that are not committed. Without that request the others would wait for their election timeouts.
    pub(super) fn on_step_down(&mut self, now: Time, effects: &mut Effects) {
        if matches!(self.state, RoleState::Leader(_)) {
            let followers = self.ranked_followers(now).into_iter().filter(|it| it.fitness != Fitness::Stalled);
            // The first of several equals is the best one.
            if let Some(successor) = followers.min_by_key(|follower| Reverse(follower.matched())) {
                effects.messages.push((successor.id, Message::TimeoutNow { term: self.vote.term }));
            }
            self.become_follower(now, self.vote.term, None, effects);
        }
    }

    /// Asks the target to start an election if its log has caught up: once, or again if `repeat` is set.
    pub(super) fn send_timeout_now(&mut self, repeat: bool, effects: &mut Effects) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(transfer) = &mut leader.transfer else { return };
        let last = self.log.last().index;
        let is_caught_up = |id| leader.followers.iter().any(|follower| follower.id == id && follower.matched() == last);
        if (repeat || !transfer.is_sent) && is_caught_up(transfer.to) {
            transfer.is_sent = true;
            effects.messages.push((transfer.to, Message::TimeoutNow { term: self.vote.term }));
        }
    }

    pub(super) fn on_timeout_now(&mut self, now: Time, from: NodeId, effects: &mut Effects) {
        let follows = matches!(self.state, RoleState::Follower(_)) && self.may_campaign();
        // Two nodes that cannot read the same entry would otherwise pass the leadership back and forth.
        if follows && now >= self.abstains_until && self.leader.is_none_or(|leader| leader == from) {
            self.start_election(now, Some(from), effects);
        }
    }
}
