//! Elections on disks that need longer for a vote than the timers allow.
//!
//! A vote is *slow* if its write takes a heartbeat interval or more. Faster votes fit an election timeout, and none of
//! the first three rules applies to them.
//! - While its vote is slow, a node neither starts nor grants a pre-vote. A higher term would wait for the same disk.
//! - Once a slow vote is durable, the election timer starts again. The voters of a candidate may only begin to write
//!   then.
//! - The node is then *patient* for twice the duration of its write. It still starts pre-votes, but no election while a
//!   voter rejects them in an earlier term, because that voter is still writing. An absent voter costs only a heartbeat
//!   interval, so a disk that has hung once does not delay the next election for as long again.
//! - A vote counts even after the candidate's timeout, because the voters' disks may be slower than the candidate's.

use super::effects::Effects;
use super::election::Campaign;
use super::quorum::VoteResult;
use super::{Raft, RoleState};
use crate::types::{NodeId, Time};

/// Ratio of the patience to the duration of the own write. A voter's write may have to wait for an earlier write.
const PATIENCE_FACTOR: u32 = 2;

/// The longest patience, in election timeouts. The awaited voter's disk may hang for ever.
const PATIENCE_TIMEOUTS_MAX: u32 = 64;

/// The times of a node's vote in its current term.
#[derive(Clone, Debug, Default)]
pub(super) struct VoteTiming {
    /// The time since which the node's vote has not been durable.
    writing_since: Option<Time>,
    patient_until: Time,
    /// The node's election in its current term, after its timeout.
    overdue: Option<Campaign>,
}

impl VoteTiming {
    /// Notes that the node has a new term or vote to write.
    pub(super) fn begin_write(&mut self, now: Time) {
        self.writing_since.get_or_insert(now);
        self.forget_election();
    }

    /// Forgets the election of the node's former term or vote.
    pub(super) fn forget_election(&mut self) {
        self.patient_until = Time(0);
        self.overdue = None;
    }

    /// Keeps the votes of an election whose timeout has passed.
    pub(super) fn keep_overdue(&mut self, campaign: Campaign) {
        self.overdue = Some(campaign);
    }
}

impl Raft {
    /// Returns whether the disk has been writing this node's vote for a heartbeat interval or more.
    pub(super) fn is_vote_slow(&self, now: Time) -> bool {
        self.vote_timing.writing_since.is_some_and(|since| now.since(since) >= self.timeouts.heartbeat)
    }

    /// Notes that the node's current vote has become durable.
    pub(super) fn end_vote_write(&mut self, now: Time) {
        let is_slow = self.is_vote_slow(now);
        let Some(since) = self.vote_timing.writing_since.take() else { return };
        if is_slow && self.leader.is_none() {
            let patience = (PATIENCE_FACTOR * now.since(since)).min(PATIENCE_TIMEOUTS_MAX * self.timeouts.election);
            self.vote_timing.patient_until = now.plus(patience);
            self.reset_election_timer(now);
        }
    }

    /// Returns whether this node waits for the voters that are still writing their votes in its term.
    pub(super) fn is_patient(&self, now: Time) -> bool {
        now < self.vote_timing.patient_until && self.is_election_open()
    }

    /// Counts a vote of the current term that has arrived after the election's timeout.
    pub(super) fn on_late_vote(&mut self, now: Time, from: NodeId, effects: &mut Effects) {
        let may_lead = self.is_election_open() && self.may_campaign();
        let Some(mut campaign) = self.vote_timing.overdue.take().filter(|_| may_lead) else { return };
        campaign.votes.record(from, true);
        if campaign.votes.result(&self.members) == VoteResult::Won {
            self.state = RoleState::Candidate(campaign);
            self.become_leader(now, effects);
        } else {
            self.vote_timing.keep_overdue(campaign);
        }
    }

    /// Returns whether the current term has had no leader, as far as this node knows.
    fn is_election_open(&self) -> bool {
        self.last_append.0 != self.vote.term && self.log.last().term != self.vote.term
    }
}
