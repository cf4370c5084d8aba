//! The digests that engines compare, and a node's count of them. They exist since wire version 7.

use bytemuck::{Pod, Zeroable};

use crate::types::{Epoch, NodeId, NodeSet, Stamp, Timestamp};

/// One comparison of all tables at a stamp. The greatest round that any engine has begun counts. Number 0 is no round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct DigestRound {
    number: u32,
    epoch: u32,
    timestamp: u64,
}

/// An engine's digest in a round, or zeros.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct RoundDigest {
    pub(crate) round: DigestRound,
    pub(crate) version: u64,
    pub(crate) value: u64,
}

/// The digests of the other engines, held against the digest of the engine beside a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct DigestTally {
    /// The own digest to which the other fields refer.
    pub(crate) own: RoundDigest,
    /// The peers with a digest of the same version, from any round.
    pub(crate) comparable: NodeSet,
    /// The comparable peers with the same value in the same round.
    pub(crate) equal: NodeSet,
    /// The comparable peers with another value in the same round.
    pub(crate) different: NodeSet,
    /// The voters that share one value in that round, if they are a majority and at least two.
    pub(crate) majority: NodeSet,
    /// The peers that take part in the rounds, but have had no digest since they loaded their tables.
    pub(crate) newcomers: NodeSet,
}

impl DigestRound {
    pub(crate) fn exists(self) -> bool {
        self.number > 0
    }

    /// Returns the round that follows this round, at a stamp.
    pub(crate) fn next(self, stamp: Stamp) -> DigestRound {
        DigestRound { number: self.number.saturating_add(1), epoch: stamp.epoch.0, timestamp: stamp.timestamp.0 }
    }

    /// The tables of the round hold the entries up to this stamp.
    pub(crate) fn stamp(self) -> Stamp {
        Stamp::new(Epoch(self.epoch), Timestamp(self.timestamp))
    }
}

impl DigestTally {
    /// Counts the digests for the engine of `node`. `trusted` has the engines that are not known to have diverged.
    pub(crate) fn count(
        node: NodeId,
        own: RoundDigest,
        trusted: impl Iterator<Item = (NodeId, RoundDigest)> + Clone,
        voters: NodeSet,
    ) -> DigestTally {
        let comparable = trusted.filter(|(_, it)| own.round.exists() && it.round.exists() && it.version == own.version);
        let of_round = comparable.clone().filter(|(_, digest)| digest.round == own.round);
        let holders = |value: u64| nodes_of(of_round.clone().filter(|(_, digest)| digest.value == value));
        let mut groups = of_round.clone().map(|(_, digest)| holders(digest.value).intersection(voters));
        DigestTally {
            own,
            comparable: nodes_of(comparable).without(node),
            equal: holders(own.value).without(node),
            different: nodes_of(of_round.clone()).difference(holders(own.value)),
            majority: groups.find(|group| group.len() >= voters.majority().max(2)).unwrap_or_default(),
            newcomers: NodeSet::default(),
        }
    }

    /// Whether the own digest differs from the majority's digest. `None` without a majority.
    pub(crate) fn is_outvoted(&self) -> Option<bool> {
        (!self.majority.is_empty()).then(|| !self.majority.intersection(self.different).is_empty())
    }
}

fn nodes_of(digests: impl Iterator<Item = (NodeId, RoundDigest)>) -> NodeSet {
    digests.map(|(node, _)| node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts digests of round, version and value for node 1.
    fn count(voters: u32, digests: &[(u32, u64, u64)]) -> (Option<bool>, usize) {
        let digest = |&(number, version, value): &(u32, u64, u64)| RoundDigest {
            round: DigestRound { number, ..DigestRound::default() },
            version,
            value,
        };
        let all = (1..).map(NodeId).zip(digests.iter().map(digest));
        let tally = DigestTally::count(NodeId(1), digest(&digests[0]), all, (1..=voters).map(NodeId).collect());
        (tally.is_outvoted(), tally.different.len())
    }

    #[test]
    fn only_a_majority_of_voters_with_one_round_and_version_decides() {
        assert_eq!(count(3, &[(1, 1, 7), (1, 1, 8), (1, 1, 8)]), (Some(true), 2));
        assert_eq!(count(3, &[(1, 1, 7), (1, 1, 7), (1, 1, 8)]), (Some(false), 1));
        assert_eq!(count(3, &[(1, 1, 7), (1, 1, 8), (1, 1, 9)]), (None, 2));
        assert_eq!(count(3, &[(1, 1, 7), (1, 2, 8), (1, 2, 8)]), (None, 0));
        assert_eq!(count(3, &[(1, 1, 7), (2, 1, 8), (1, 1, 8)]), (None, 1));
        assert_eq!(count(5, &[(1, 1, 7), (1, 1, 8), (1, 1, 8)]), (None, 2));
        assert_eq!(count(1, &[(1, 1, 7), (1, 1, 8), (1, 1, 8)]), (None, 2), "learners do not vote");
    }
}
