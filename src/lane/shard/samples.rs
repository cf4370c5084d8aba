//! Samples of a shard's commit index.

use core::time::Duration;

use crate::raft::{Raft, Role};
use crate::types::{Index, NodeId};

/// Shortest interval between two samples of the commit index. A longer election timeout replaces it.
pub(crate) const SAMPLE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Intervals for which entries must have waited without any commit before the shard counts as stalled.
const STALLED_INTERVALS: u8 = 3;

/// Recent commit indexes of a shard. They tell a follower that is behind from one whose entries are in transit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CommitSamples {
    older: Index,
    newer: Index,
    /// Number of samples in a row that found the same commit index, and entries after it.
    waiting: u8,
    /// The commit index in the last append of a leader.
    of_leader: Index,
    /// That index at the older and the newer sample. The first append after a time without a leader sets both.
    goals: Option<[Index; 2]>,
}

impl CommitSamples {
    /// Records the commit index. Called once per interval.
    pub(crate) fn sample(&mut self, raft: &Raft) {
        let commit = raft.commit();
        let before = if commit == self.newer { self.waiting } else { 0 };
        let is_waiting = raft.leader().is_some() && raft.last().index > commit;
        let waiting = if is_waiting { before.saturating_add(1) } else { 0 };
        let goals = self.goals.filter(|_| raft.leader().is_some()).map(|[_, newer]| [newer, self.of_leader]);
        *self = CommitSamples { older: self.newer, newer: commit, waiting, goals, ..*self };
    }

    /// Records the commit index that an append states.
    #[inline]
    pub(super) fn on_append(&mut self, commit: Index) {
        self.of_leader = commit;
        self.goals.get_or_insert([commit; 2]);
    }

    /// Records the commit index of a shard that begins to rest, and so is not sampled.
    pub(crate) fn settle(&mut self, raft: &Raft) {
        *self = CommitSamples { older: raft.commit(), newer: raft.commit(), ..CommitSamples::default() };
    }

    /// As leader, returns the followers that lack entries which were committed a second ago, or earlier.
    pub(crate) fn followers_behind(&self, raft: &Raft) -> impl Iterator<Item = NodeId> {
        raft.followers().filter(|(_, durable, _)| *durable < self.older).map(|(node, ..)| node)
    }

    /// As follower, returns whether this node lacks entries which were committed a second ago, or before it heard the
    /// leader.
    pub(super) fn is_behind(&self, raft: &Raft, durable: Index) -> bool {
        let is_following = raft.role() == Role::Follower && raft.leader().is_some();
        is_following && self.goals.is_some_and(|[older, _]| durable < older)
    }

    /// Returns whether the shard may have committed entries that this node lacks.
    pub(crate) fn may_lack_commits(&self, raft: &Raft) -> bool {
        raft.leader().is_none() || raft.last().index < self.of_leader
    }

    /// Returns whether entries have waited for long without any commit.
    pub(super) fn is_stalled(&self, raft: &Raft) -> bool {
        self.waiting > STALLED_INTERVALS && raft.commit() == self.newer
    }
}
