//! A leader that hears a quorum, but commits nothing because some of that quorum cannot write.
//!
//! Check-quorum keeps such a leader, and its followers reject other candidates. Another node may reach the voters that
//! are silent here. Only a trial shows that, so the pauses between trials grow until something commits.

use super::message::Fitness;
use super::progress::Progress;
use super::{Raft, RoleState, quorum};
use crate::types::{Index, Term, Time};

/// Election timeouts without progress before the first trial.
const BLOCKED_TIMEOUTS: u32 = 3;

/// Growth of the pause after each trial, and the number of trials after which it stays the same.
const PAUSE_FACTOR: u32 = 8;
const GROWING_TRIALS: u32 = 4;

/// Observes whether a leader is blocked. It outlasts terms.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BlockedWatch {
    commit: Index,
    /// Number of trials since that index has committed.
    trials: u32,
    /// The term and the sum of the unfit followers' indexes, and the time since which they are unchanged.
    unchanged: Option<((Term, u64), Time)>,
}

impl BlockedWatch {
    /// Returns the number of earlier trials, if another node should lead now. Call it once per heartbeat.
    pub(crate) fn due_trial(&mut self, raft: &Raft, now: Time) -> Option<usize> {
        if self.commit != raft.commit {
            *self = BlockedWatch { commit: raft.commit, ..BlockedWatch::default() };
        }
        let earlier = self.unchanged.take();
        let progress = (raft.vote.term, raft.blocking_progress(now)?);
        let since = earlier.filter(|(before, _)| *before == progress).map_or(now, |(_, since)| since);
        let timeouts = BLOCKED_TIMEOUTS * PAUSE_FACTOR.pow(self.trials.min(GROWING_TRIALS));
        if now.since(since) < timeouts * raft.timeouts.election {
            self.unchanged = Some((progress, since));
            return None;
        }
        Some(self.trials as usize)
    }

    pub(crate) fn count_trial(&mut self) {
        self.trials += 1;
    }
}

impl Raft {
    /// Returns the sum of the unfit followers' indexes, if a commit waits for them while others are silent.
    fn blocking_progress(&self, now: Time) -> Option<u64> {
        let RoleState::Leader(leader) = &self.state else { return None };
        let is_unfit = |follower: &Progress| follower.fitness != Fitness::Fit && self.is_peer_alive(follower.id, now);
        let is_blocked = self.commit < self.log.last().index
            && leader.transfer.is_none()
            && !quorum::reached_by_quorum(&self.members, |node| node == self.id || self.is_fit_follower(node, now))
            && quorum::reached_by_quorum(&self.members, |node| !leader.follower(node).is_some_and(is_unfit));
        let unfit = leader.followers.iter().filter(|follower| is_unfit(follower));
        is_blocked.then(|| unfit.fold(0, |sum: u64, follower| sum.wrapping_add(follower.matched().0)))
    }
}
