//! A leader's view of the health of its followers.

use super::progress::Progress;
use super::{Fitness, Raft, RoleState, quorum};
use crate::types::{Index, NodeId, Time};

impl Raft {
    /// As leader, returns each follower, the last index known to be durable there, and its reported fitness.
    pub(crate) fn followers(&self) -> impl Iterator<Item = (NodeId, Index, Fitness)> + '_ {
        let followers = match &self.state {
            RoleState::Leader(leader) => &leader.followers[..],
            _ => &[],
        };
        followers.iter().map(|follower| (follower.id, follower.matched(), follower.fitness))
    }

    /// As leader, returns whether the next commit may need a follower that has spent its log's reserve. Another
    /// impaired follower replaces it only with all committed entries, because missing ones may spend its own reserve.
    pub(crate) fn needs_spent_follower(&self, now: Time) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let has_room = |follower: &Progress| {
            self.is_fit_follower(follower.id, now) || !follower.has_spent_reserve && follower.matched() >= self.commit
        };
        leader.followers.iter().any(|follower| follower.has_spent_reserve)
            && !quorum::reached_by_quorum(&self.members, |node| leader.follower(node).is_none_or(has_room))
    }

    /// Returns how well this node could serve as leader: see [`Raft::set_fitness`].
    pub(crate) fn fitness(&self) -> Fitness {
        self.fitness
    }
}
