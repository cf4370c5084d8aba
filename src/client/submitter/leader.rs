//! The search for a shard's leader, for submits and for all other requests.

use core::time::Duration;

use super::Submitter;
use crate::types::{NodeId, ShardId, Time};

/// The member to ask next, and when.
#[derive(Debug, Default)]
pub(crate) struct LeaderSearch {
    /// Index of the presumed leader among the members.
    pub(crate) member: usize,
    /// Nothing is sent before this time.
    pub(crate) not_before: Time,
    attempts: u32,
    /// The members that the search has turned to because another member named them.
    followed: Vec<usize>,
}

impl LeaderSearch {
    /// Ends the search, because a leader has answered.
    pub(super) fn finish(&mut self) {
        self.attempts = 0;
        self.followed.clear();
    }

    /// Returns the member that was `named` as the leader, or else the member that is next `in_turn`. Nodes that are cut
    /// off or removed may name a dead leader for ever, so a search follows each name once.
    fn choose(&mut self, named: Option<usize>, in_turn: usize) -> usize {
        let named = named.filter(|named| *named != self.member && !self.followed.contains(named));
        self.followed.extend(named);
        named.unwrap_or(in_turn)
    }

    /// Turns to a member. The first attempt follows at once, and later attempts after growing pauses.
    pub(super) fn turn_to(&mut self, member: usize, now: Time, pause_max: Duration) {
        self.member = member;
        self.attempts = self.attempts.saturating_add(1);
        let pause = match self.attempts {
            1 => Duration::ZERO,
            attempts => (pause_max / 10 * (1 << (attempts - 2).min(4))).min(pause_max),
        };
        self.not_before = now.plus(pause);
    }
}

impl Submitter {
    /// Starts a search at the member that gets the shard's submits, or else at a connected member.
    pub(crate) fn start_leader_search(&self, shard: ShardId) -> LeaderSearch {
        let member = self.presumed_leader(shard).unwrap_or_else(|| self.slots.first_guess(shard));
        LeaderSearch { member, ..LeaderSearch::default() }
    }

    /// Continues a search whose member is silent, or does not lead. `named` is the leader according to that member.
    pub(crate) fn continue_leader_search(
        &self,
        search: &mut LeaderSearch,
        shard: ShardId,
        named: Option<NodeId>,
        now: Time,
    ) {
        let in_turn = self.slots.next_after(self.slots.of_shard(search.member, shard), now);
        let next = search.choose(named.and_then(|node| self.slots.member_of(node)), in_turn);
        search.turn_to(next, now, self.options.retry_pause);
    }
}
