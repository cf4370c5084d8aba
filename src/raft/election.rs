//! Elections: pre-vote, votes and changes of role.
//!
//! *Leader stickiness.* A node that heard its leader within the election timeout grants neither a pre-vote nor a vote.
//! A vote request with a higher term does not even raise its own term. A leader always counts as hearing itself. Votes
//! that the leader itself requested, for a transfer, are exempt.
//!
//! *Nodes ahead of their leader's term.* Stickiness alone would leave such a node without a leader. It answers the
//! leader's appends with its own term, which makes the leader step down ([`super::follower`]). A node that asks for a
//! pre-vote in too low a term learns the higher one from the answer.
//!
//! *Durable first.* A voter reports its vote once that is durable, and a candidate counts the votes once its own vote
//! is durable. No message names a term above the durable one, except a pre-vote and a request for votes, which promise
//! nothing. A request needs only durable entries: a candidate that crashes may use the same grants again.
//!
//! *Waits.* On a busy machine, the wait for a leader or for votes grows. The wait after a pre-vote does not: another
//! pre-vote disturbs nobody, and this node may be the only one that a majority can elect. Slow disks
//! have their own rules: see [`super::slow_votes`].

use core::time::Duration;

use super::effects::Effects;
use super::follower::Follower;
use super::message::{Fitness, Grant, Message};
use super::quorum::{VoteResult, Votes};
use super::{Raft, RoleState};
use crate::limits::TERM_MAX;
use crate::types::{Durable, EntryId, NodeId, Term, Time, Vote};

/// An election or a pre-vote of this node.
#[derive(Clone, Debug)]
pub(super) struct Campaign {
    pub(super) votes: Votes,
    /// The leader that requested this election, if one did.
    pub(super) requested_by: Option<NodeId>,
    /// When to ask the silent voters again: messages get lost. [`Time::NEVER`] before the first request.
    pub(super) retry_at: Time,
}

impl Raft {
    pub(super) fn on_election_timeout(&mut self, now: Time, effects: &mut Effects) {
        let is_own_vote_pending =
            matches!(self.state, RoleState::Candidate(_)) && *self.vote_durable.get() != self.vote;
        let cannot_lead = self.fitness == Fitness::Stalled || now < self.abstains_until;
        if is_own_vote_pending || self.is_vote_slow(now) || cannot_lead || !self.may_campaign() {
            // A higher term would only wait for the same disk.
            self.reset_election_timer(now);
        } else {
            self.start_prevote(now, effects);
        }
    }

    fn start_prevote(&mut self, now: Time, effects: &mut Effects) {
        if self.vote.term.0 >= TERM_MAX {
            self.reset_election_timer(now);
            return;
        }
        let mut votes = Votes::default();
        votes.record(self.id, true);
        let result = votes.result(&self.members);
        self.leader = None;
        let prevote = RoleState::PreCandidate(Campaign { votes, requested_by: None, retry_at: now });
        if let RoleState::Candidate(campaign) = core::mem::replace(&mut self.state, prevote) {
            self.vote_timing.keep_overdue(campaign);
        }
        self.schedule_prevote(now, self.timeouts.election);
        if result == VoteResult::Won {
            self.start_election(now, None, effects);
        } else {
            self.request_votes(now, effects);
        }
    }

    fn give_up_prevote(&mut self, now: Time) {
        self.state = RoleState::Follower(Follower::new(self.commit));
        self.schedule_prevote(now, self.timeouts.election);
    }

    /// Asks the silent voters again. A patient node that has won its pre-vote starts its election without them.
    pub(super) fn retry_campaign(&mut self, now: Time, effects: &mut Effects) {
        match &self.state {
            RoleState::PreCandidate(campaign) if campaign.votes.result(&self.members) == VoteResult::Won => {
                self.start_election(now, None, effects);
            }
            _ => self.request_votes(now, effects),
        }
    }

    /// Asks the voters that have not answered, now and again after a heartbeat interval.
    fn request_votes(&mut self, now: Time, effects: &mut Effects) {
        let (term, last) = (self.vote.term, self.log.last());
        let (campaign, message) = match &mut self.state {
            RoleState::PreCandidate(campaign) => (campaign, Message::PreVote { term: Term(term.0 + 1), last }),
            RoleState::Candidate(campaign) => {
                let transfer = campaign.requested_by.is_some();
                (campaign, Message::RequestVote { term, last, transfer })
            }
            RoleState::Follower(_) | RoleState::Leader(_) => return,
        };
        campaign.retry_at = now.plus(self.timeouts.heartbeat);
        let votes = &campaign.votes;
        let silent = self.members.electors().iter().filter(|voter| *voter != self.id && votes.is_pending(*voter));
        effects.messages.extend(silent.map(|voter| (voter, message)));
    }

    /// Votes for this node in a new term.
    pub(super) fn start_election(&mut self, now: Time, requested_by: Option<NodeId>, effects: &mut Effects) {
        if self.vote.term.0 >= TERM_MAX {
            return;
        }
        let vote = Vote { term: Term(self.vote.term.0 + 1), candidate: Some(self.id) };
        self.set_vote(now, vote, effects);
        self.leader = None;
        let votes = Votes::default();
        self.state = RoleState::Candidate(Campaign { votes, requested_by, retry_at: Time::NEVER });
        self.reset_election_timer(now);
        self.request_first_votes(now, effects);
    }

    /// As candidate, sends the first requests once all entries are durable. A durable vote implies that.
    pub(super) fn request_first_votes(&mut self, now: Time, effects: &mut Effects) {
        let is_durable = self.log.durable() == self.log.last().index || *self.vote_durable.get() == self.vote;
        if is_durable && matches!(&self.state, RoleState::Candidate(campaign) if campaign.retry_at == Time::NEVER) {
            self.request_votes(now, effects);
        }
    }

    pub(super) fn on_vote_durable(&mut self, now: Time, vote: Durable<Vote>, effects: &mut Effects) {
        assert!(vote.get().term <= self.vote.term, "the disk reports a vote that was never cast");
        if vote.get().term < self.vote_durable.get().term {
            return;
        }
        self.vote_durable = vote;
        if *self.vote_durable.get() == self.vote {
            self.end_vote_write(now);
            match &mut self.state {
                RoleState::Candidate(_) => {
                    self.on_vote_reply(now, self.id, true, effects);
                    self.request_first_votes(now, effects);
                }
                _ if self.is_grant_pending => self.send_vote(effects),
                _ => {}
            }
        }
        self.send_pending_reply(effects);
    }

    pub(super) fn on_pre_vote(&mut self, now: Time, from: NodeId, term: Term, last: EntryId, effects: &mut Effects) {
        let can_vote = self.leader.is_none() && self.vote.candidate.is_none_or(|candidate| candidate == from);
        let is_term_valid = term > self.vote.term || (term == self.vote.term && can_vote);
        let granted = is_term_valid && last >= self.last_promised() && !self.is_leader_alive(now);
        // A stalled disk cannot make the vote durable. The candidate would run for election again and again in vain.
        let granted = granted && self.fitness != Fitness::Stalled && !self.is_vote_slow(now);
        let reply = if granted { term } else { self.vote_durable.get().term };
        effects.messages.push((from, Message::PreVoteReply { term: reply, granted }));
        // A node whose own term is higher would reject the log, and this leader would have to step down.
        if term.0 <= self.vote.term.0 + 1 {
            self.inform_former_member(now, from);
        }
        // Two simultaneous pre-candidates would both start elections and split the votes. The one with the longer log
        // continues, or with equal logs the one with the higher id; the other waits.
        let is_precandidate = matches!(self.state, RoleState::PreCandidate(_));
        if granted && is_precandidate && (last, from) > (self.log.last(), self.id) {
            self.give_up_prevote(now);
        }
        self.answer_lost_follower(now, from, last, effects);
    }

    /// Reacts to the news that a node has lost its leader. A leader shows at once that it lives. A better pre-candidate
    /// asks the node again, if the node has rejected it while it still had the leader.
    fn answer_lost_follower(&mut self, now: Time, node: NodeId, last: EntryId, effects: &mut Effects) {
        let is_better = (self.log.last(), self.id) > (last, node);
        if let RoleState::Leader(leader) = &mut self.state {
            leader.heartbeat_at = leader.heartbeat_at.min(now);
        } else if let RoleState::PreCandidate(campaign) = &mut self.state
            && is_better
            && campaign.votes.forget_rejection(node)
        {
            let term = Term(self.vote.term.0 + 1);
            effects.messages.push((node, Message::PreVote { term, last: self.log.last() }));
        }
    }

    pub(super) fn on_pre_vote_reply(
        &mut self,
        now: Time,
        from: NodeId,
        term: Term,
        granted: bool,
        effects: &mut Effects,
    ) {
        if !granted && term > self.vote.term {
            self.become_follower(now, term, None, effects);
            return;
        }
        // A rejection in a lower term may answer an earlier pre-vote.
        let is_current = if granted { term.0 == self.vote.term.0 + 1 } else { term == self.vote.term };
        let is_patient = self.is_patient(now);
        let RoleState::PreCandidate(campaign) = &mut self.state else { return };
        if is_patient && !granted && term < self.vote.term && self.members.electors().contains(from) {
            return self.give_up_prevote(now);
        }
        if !is_current {
            return;
        }
        campaign.votes.record(from, granted);
        match campaign.votes.result(&self.members) {
            VoteResult::Won if is_patient && !campaign.votes.silent(&self.members).is_empty() => {}
            VoteResult::Won => self.start_election(now, None, effects),
            VoteResult::Lost if self.suspect(now).is_none() => self.give_up_prevote(now),
            VoteResult::Lost | VoteResult::Pending => {}
        }
    }

    pub(super) fn on_request_vote(
        &mut self,
        now: Time,
        from: NodeId,
        (term, last, transfer): (Term, EntryId, bool),
        effects: &mut Effects,
    ) {
        let keeps_leader = self.is_leader_alive(now) && !transfer;
        if term > self.vote.term && !keeps_leader {
            self.become_follower(now, term, None, effects);
        }
        let same = term == self.vote.term;
        if same && self.vote.candidate == Some(from) {
            self.is_grant_pending = true;
        } else if same && self.vote.candidate.is_none() && self.leader.is_none() && last >= self.last_promised() {
            self.become_follower(now, term, None, effects);
            self.set_vote(now, Vote { term, candidate: Some(from) }, effects);
            self.is_grant_pending = true;
        } else {
            effects.messages.push((from, Message::VoteRejected { term: self.vote_durable.get().term }));
        }
        if self.is_grant_pending && *self.vote_durable.get() == self.vote {
            self.send_vote(effects);
        }
    }

    pub(super) fn on_vote_reply(&mut self, now: Time, from: NodeId, granted: bool, effects: &mut Effects) {
        let RoleState::Candidate(campaign) = &mut self.state else {
            if granted {
                self.on_late_vote(now, from, effects);
            }
            return;
        };
        campaign.votes.record(from, granted);
        if *self.vote_durable.get() != self.vote {
            return;
        }
        let silent = campaign.votes.silent(&self.members);
        match campaign.votes.result(&self.members) {
            VoteResult::Won => self.become_leader(now, effects),
            VoteResult::Lost => self.become_follower(now, self.vote.term, None, effects),
            VoteResult::Pending if self.is_split(now, silent) => self.on_election_timeout(now, effects),
            VoteResult::Pending => {}
        }
    }

    /// Handles a closed connection. If it was the leader's, this node may vote for others at once, and starts a
    /// pre-vote after a short random delay. If the leader is alive after all, the others reject that pre-vote.
    pub(super) fn on_peer_down(&mut self, now: Time, peer: NodeId) {
        match &mut self.state {
            RoleState::Leader(leader) => {
                if let Some(follower) = leader.followers.iter_mut().find(|follower| follower.id == peer) {
                    leader.reads.round += 1;
                    follower.on_disconnect(now, leader.reads.round);
                }
            }
            RoleState::Follower(_) if self.leader == Some(peer) => {
                self.leader = None;
                let timeout = self.timeouts.election;
                self.election_at = now.plus(self.random.duration(timeout / 20, timeout / 4));
            }
            _ => {}
        }
    }

    /// Becomes a follower in `term`, which may be the current one. `leader` is its leader, if known.
    pub(super) fn become_follower(&mut self, now: Time, term: Term, leader: Option<NodeId>, effects: &mut Effects) {
        assert!(term >= self.vote.term, "terms never go back");
        if let RoleState::Leader(leader) = &mut self.state {
            leader.reads.reject_all(effects);
        }
        if term > self.vote.term {
            self.set_vote(now, Vote { term, candidate: None }, effects);
        }
        self.leader = leader;
        self.state = RoleState::Follower(Follower::new(self.commit));
        self.reset_election_timer(now);
    }

    fn set_vote(&mut self, now: Time, vote: Vote, effects: &mut Effects) {
        assert!(vote.term > self.vote.term || self.vote.candidate.is_none(), "one vote per term");
        self.vote = vote;
        self.vote_timing.begin_write(now);
        self.is_grant_pending = false;
        effects.vote = Some(vote);
    }

    fn send_vote(&mut self, effects: &mut Effects) {
        self.is_grant_pending = false;
        if let Some(candidate) = self.vote.candidate {
            effects.messages.push((candidate, Message::VoteGranted(Grant::new(&self.vote_durable, candidate))));
        }
    }

    /// Returns whether this node leads or has recently heard its leader.
    fn is_leader_alive(&self, now: Time) -> bool {
        match &self.state {
            RoleState::Leader(_) => true,
            RoleState::Follower(_) => self.leader.is_some() && now.since(self.last_append.1) < self.leader_timeout(),
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => false,
        }
    }

    pub(super) fn reset_election_timer(&mut self, now: Time) {
        if let (Some(silence), Some(_)) = (self.timeouts.suspect_after, self.leader) {
            self.election_at = now.plus(silence);
            return;
        }
        self.schedule_prevote(now, self.peer_timeout.get());
    }

    /// Sets the next pre-vote to `timeout` from now, plus a random delay of up to one configured timeout.
    fn schedule_prevote(&mut self, now: Time, timeout: Duration) {
        self.election_at = now.plus(self.random.duration(timeout, timeout + self.timeouts.election));
    }
}
