//! A leader that cannot read an entry which its followers lack.
//!
//! Such a leader commits nothing, so it steps down. Its log is often the longest, and would win the next election, too.
//!
//! *Discarding.* A node keeps a committed entry for ever. So if the voters that may have an entry are no majority, no
//! earlier leader has committed it. No earlier leader can commit it later, because the other voters have answered in
//! this term. The leader then drops the entry and all later ones (Alagappan et al., "Protocol-Aware Recovery for
//! Consensus-Based Storage", FAST 2018). It never leads this term again, so it reuses no index.
//!
//! *Abstaining.* Otherwise the node keeps the entry, and votes with it. It starts no election for a while.

use super::effects::{AppendPlan, Effects};
use super::{Raft, RoleState, quorum};
use crate::types::{Index, Time};

/// Election timeouts for which a leader that keeps an unreadable entry leaves the elections to the others.
const ABSTAIN_TIMEOUTS: u32 = 4;

impl Raft {
    /// Gives up leadership, because the entry at `unreadable` keeps everything from committing.
    pub(super) fn on_unreadable(&mut self, now: Time, unreadable: Index, effects: &mut Effects) {
        let Some(last_kept) = self.last_possibly_committed() else { return };
        self.on_step_down(now, effects);
        if unreadable > last_kept {
            let last = unreadable.previous();
            self.log.truncate_after(last, self.commit);
            effects.append_plan = Some(AppendPlan { truncate_after: Some(last), skip: 0, append: 0 });
        } else {
            self.abstains_until = now.plus(ABSTAIN_TIMEOUTS * self.timeouts.election);
        }
    }

    /// As leader, returns the last entry that any leader may have committed with the help of this node.
    fn last_possibly_committed(&self) -> Option<Index> {
        let RoleState::Leader(leader) = &self.state else { return None };
        let last = self.log.last().index;
        let may_have = |node| leader.follower(node).map_or(last, |follower| follower.inherited_max);
        // Every quorum for an entry after `members_index` has a majority of these voters. The previous voters of a
        // joint step do not count, because an earlier leader may have completed that step.
        let inherited = quorum::reached_by_majority(self.members.voters.iter().map(may_have));
        Some(inherited.max(self.members_index).max(self.commit))
    }
}
