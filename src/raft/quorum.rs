//! Majorities and election results. Pure arithmetic over at most [`VOTERS_MAX`] values, without allocation. Nothing
//! else counts voters.

use crate::limits::VOTERS_MAX;
use crate::types::{Members, NodeId, NodeSet};

/// Returns the highest value that a quorum has reached: a majority of the voters, and during a change also of the
/// previous ones. The leader applies it to durable indices (commit), to echoed rounds (reads) and to times of last
/// contact (check-quorum).
pub(crate) fn reached_by_quorum<T: Copy + Ord + Default>(members: &Members, value_of: impl Fn(NodeId) -> T) -> T {
    let reached = reached_by_majority(members.voters.iter().map(&value_of));
    if members.outgoing.is_empty() {
        return reached;
    }
    reached.min(reached_by_majority(members.outgoing.iter().map(&value_of)))
}

/// Returns the highest value that a majority has reached, given one value per voter.
fn reached_by_majority<T: Copy + Ord + Default>(values: impl IntoIterator<Item = T>) -> T {
    let mut sorted = [T::default(); VOTERS_MAX];
    let mut count = 0;
    for value in values {
        assert!(count < VOTERS_MAX, "a shard has at most {VOTERS_MAX} voters");
        // Insertion sort, highest first: there are only a handful of voters.
        let mut at = count;
        while at > 0 && sorted[at - 1] < value {
            sorted[at] = sorted[at - 1];
            at -= 1;
        }
        sorted[at] = value;
        count += 1;
    }
    assert!(count > 0, "a shard has at least one voter");
    sorted[count / 2]
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoteResult {
    Won,
    Lost,
    Pending,
}

/// The replies in one election. Only a voter's first reply counts.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Votes {
    granted: NodeSet,
    rejected: NodeSet,
}

impl Votes {
    /// Records the reply of a node. It counts if the node is a voter.
    pub(crate) fn record(&mut self, voter: NodeId, granted: bool) {
        if self.is_pending(voter) {
            if granted { self.granted.insert(voter) } else { self.rejected.insert(voter) }
        }
    }

    /// Forgets a rejection, so that the voter's next reply counts. Returns whether there was one.
    pub(super) fn forget_rejection(&mut self, voter: NodeId) -> bool {
        let has_rejected = self.rejected.contains(voter);
        self.rejected = self.rejected.without(voter);
        has_rejected
    }

    /// Returns the voters that have not replied.
    pub(super) fn silent(&self, members: &Members) -> NodeSet {
        members.electors().difference(self.granted.union(self.rejected))
    }

    pub(super) fn is_pending(&self, voter: NodeId) -> bool {
        !self.granted.union(self.rejected).contains(voter)
    }

    /// Returns the result. During a change, both sets of voters must grant.
    pub(crate) fn result(&self, members: &Members) -> VoteResult {
        let of_new = self.result_in(members.voters);
        if members.outgoing.is_empty() {
            return of_new;
        }
        match (of_new, self.result_in(members.outgoing)) {
            (VoteResult::Won, VoteResult::Won) => VoteResult::Won,
            (VoteResult::Lost, _) | (_, VoteResult::Lost) => VoteResult::Lost,
            _ => VoteResult::Pending,
        }
    }

    fn result_in(&self, voters: NodeSet) -> VoteResult {
        if voters.intersection(self.granted).len() >= voters.majority() {
            VoteResult::Won
        } else if voters.difference(self.rejected).len() < voters.majority() {
            VoteResult::Lost
        } else {
            VoteResult::Pending
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::random::Random;
    use alloc::vec::Vec;

    /// The definition: the highest value that a majority of the values reaches.
    fn reached_slowly(values: &[u64]) -> u64 {
        let holds = |candidate: u64| 2 * values.iter().filter(|value| **value >= candidate).count() > values.len();
        values.iter().copied().filter(|value| holds(*value)).max().expect("the lowest is reached by all")
    }

    #[test]
    fn reached_by_majority_matches_the_definition() {
        let mut random = Random::new(0x51ab);
        for case in 0..50_000 {
            let voters = 1 + (random.draw() as usize) % VOTERS_MAX;
            let spread = 1 + random.draw() % 20;
            let values: Vec<u64> = (0..voters).map(|_| random.draw() % spread).collect();
            assert_eq!(reached_by_majority(values.iter().copied()), reached_slowly(&values), "case {case}: {values:?}");
        }
    }

    fn draw_set(random: &mut Random) -> NodeSet {
        loop {
            let set = NodeSet(random.draw() & random.draw() & 0xffff);
            if (1..=VOTERS_MAX).contains(&set.len()) {
                return set;
            }
        }
    }

    #[test]
    fn vote_results_match_the_definition() {
        let mut random = Random::new(0x707e);
        for case in 0..50_000 {
            let joint = random.draw().is_multiple_of(2);
            let outgoing = if joint { draw_set(&mut random) } else { NodeSet::default() };
            let members = Members { voters: draw_set(&mut random), outgoing, ..Members::default() };
            let mut votes = Votes::default();
            let mut said: Vec<(NodeId, bool)> = Vec::new();
            for _ in 0..random.draw() % 40 {
                let (voter, granted) = (NodeId(1 + random.draw() as u32 % 16), random.draw().is_multiple_of(2));
                votes.record(voter, granted);
                if said.iter().all(|(earlier, _)| *earlier != voter) {
                    said.push((voter, granted));
                }
            }
            // The definition: won once a majority of each set granted, lost once one of them cannot grant any more.
            let count = |set: NodeSet, granted| {
                said.iter().filter(|(voter, said)| *said == granted && set.contains(*voter)).count()
            };
            let sets = [members.voters, if joint { members.outgoing } else { members.voters }];
            let expected = if sets.iter().all(|&set| 2 * count(set, true) > set.len()) {
                VoteResult::Won
            } else if sets.iter().any(|&set| 2 * (set.len() - count(set, false)) <= set.len()) {
                VoteResult::Lost
            } else {
                VoteResult::Pending
            };
            assert_eq!(votes.result(&members), expected, "case {case}: {members:?}, {said:?}");
        }
    }

    #[test]
    fn change_needs_a_majority_of_both_sets() {
        let voters = |ids: &[u32]| ids.iter().copied().map(NodeId).collect::<NodeSet>();
        let members = Members { voters: voters(&[3, 4, 5]), outgoing: voters(&[1, 2, 3]), ..Members::default() };
        let reached = |values: [u64; 5]| reached_by_quorum(&members, |node| values[node.0 as usize - 1]);
        assert_eq!(reached([9, 9, 9, 1, 1]), 1);
        assert_eq!(reached([9, 9, 1, 7, 7]), 7);
        assert_eq!(reached([9, 1, 1, 7, 7]), 1);
    }
}
