//! Members of a shard: the nodes that hold its log, and those of them that vote.

use core::fmt;

use bytemuck::{Pod, Zeroable};

use super::NodeId;
use crate::limits::{NODE_ID_MAX, VOTERS_MAX};

/// Set of nodes. Bit `n` holds node `n + 1`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(transparent)]
pub struct NodeSet(pub u64);

/// Tags of the data directories with which nodes have joined: see [`StoreId::tag`](super::StoreId::tag). 0 for the
/// first members of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
#[repr(transparent)]
pub struct StoreTags([u32; NODE_ID_MAX as usize]);

/// Members of a shard. An entry of the shard's log can replace them. They are in force as soon as a node has appended
/// that entry.
///
/// Voters change by joint consensus (Ongaro and Ousterhout 2014, section 6). While `outgoing` is not empty, commits and
/// elections need a majority of both sets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub struct Members {
    /// Nodes that vote and count for commits.
    pub voters: NodeSet,
    /// The previous voters, during a change.
    pub outgoing: NodeSet,
    /// The voters that the shard is to have. New ones receive the log first, and vote once they have caught up.
    pub target: NodeSet,
    /// Nodes that receive the log and never vote, and the marks of [`Members::replacing`].
    pub learners: NodeSet,
    /// The data directory of each node, also of one that has left. A node that returns with another one is a stranger.
    pub stores: StoreTags,
}

impl NodeSet {
    /// Returns whether the node is in the set.
    pub fn contains(self, node: NodeId) -> bool {
        self.0 & bit(node) != 0
    }

    /// Adds a node.
    pub fn insert(&mut self, node: NodeId) {
        self.0 |= bit(node);
    }

    /// Returns the nodes that are in this set or the other.
    pub fn union(self, other: NodeSet) -> NodeSet {
        NodeSet(self.0 | other.0)
    }

    /// Returns the nodes that are in this set and the other.
    pub fn intersection(self, other: NodeSet) -> NodeSet {
        NodeSet(self.0 & other.0)
    }

    /// Returns the nodes that are in this set and not in the other.
    pub fn difference(self, other: NodeSet) -> NodeSet {
        NodeSet(self.0 & !other.0)
    }

    /// Returns the set without this node.
    pub fn without(self, node: NodeId) -> NodeSet {
        NodeSet(self.0 & !bit(node))
    }

    /// Returns the number of nodes.
    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Returns whether the set has no nodes.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns how many nodes are a majority of this set.
    pub fn majority(self) -> usize {
        self.len() / 2 + 1
    }

    /// Returns the nodes, ascending.
    pub fn iter(self) -> impl Iterator<Item = NodeId> + Clone {
        let mut rest = self.0;
        core::iter::from_fn(move || {
            let first = rest.trailing_zeros();
            rest &= rest.checked_sub(1)?;
            Some(NodeId(first + 1))
        })
    }
}

fn bit(node: NodeId) -> u64 {
    if (1..=NODE_ID_MAX).contains(&node.0) { 1 << (node.0 - 1) } else { 0 }
}

impl FromIterator<NodeId> for NodeSet {
    fn from_iter<I: IntoIterator<Item = NodeId>>(nodes: I) -> NodeSet {
        let mut set = NodeSet::default();
        nodes.into_iter().for_each(|node| set.insert(node));
        set
    }
}

impl fmt::Display for NodeSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, node) in self.iter().enumerate() {
            write!(f, "{}{node}", if at == 0 { "" } else { ", " })?;
        }
        Ok(())
    }
}

impl StoreTags {
    /// Returns the tag of a node's directory.
    pub fn of(&self, node: NodeId) -> u32 {
        self.0.get(node.0 as usize - 1).copied().unwrap_or_default()
    }

    /// Sets the tag of a node's directory.
    pub fn set(&mut self, node: NodeId, tag: u32) {
        self.0[node.0 as usize - 1] = tag;
    }
}

impl Default for StoreTags {
    fn default() -> StoreTags {
        Zeroable::zeroed()
    }
}

impl fmt::Debug for StoreTags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries((1..).zip(self.0).filter(|(_, tag)| *tag != 0)).finish()
    }
}

impl Members {
    /// Returns the members of a shard on which these nodes vote, and no others.
    pub fn of_voters(voters: impl IntoIterator<Item = NodeId>) -> Members {
        let voters = voters.into_iter().collect();
        Members { voters, target: voters, ..Members::default() }
    }

    /// Returns whether these can be the members of a shard.
    pub fn is_valid(&self) -> bool {
        let can_vote = |nodes: NodeSet| (1..=VOTERS_MAX).contains(&nodes.len());
        can_vote(self.voters) && can_vote(self.target) && (self.outgoing.is_empty() || can_vote(self.outgoing))
    }

    /// Returns all nodes that receive the log.
    pub fn all(&self) -> NodeSet {
        self.electors().union(self.target).union(self.learners)
    }

    /// Returns the nodes that vote now.
    pub fn electors(&self) -> NodeSet {
        self.voters.union(self.outgoing)
    }

    /// Returns whether the voters are not yet those of the target.
    pub fn is_changing(&self) -> bool {
        !self.outgoing.is_empty() || self.voters != self.target
    }

    /// Returns the voters that are to return with a new data directory. Such a voter is marked by being a learner, too,
    /// which has no effect on nodes that do not know the mark.
    pub fn replacing(&self) -> NodeSet {
        self.learners.intersection(self.target).intersection(self.voters)
    }

    /// Returns the members with which a shard begins on the node that founds its cluster. That node votes alone until
    /// the other members have joined.
    pub(crate) fn founded_by(self, founder: NodeId) -> Members {
        let voters = NodeSet::from_iter([founder]);
        assert!(self.target.contains(founder), "a founder is one of the first voters");
        if self.all() == voters { self } else { Members { voters, learners: self.learners.union(voters), ..self } }
    }

    /// Returns whether the shard still awaits its first members. Its founder then has the mark of
    /// [`Members::replacing`], which no command can give to an only voter.
    #[inline]
    pub(crate) fn is_founding(&self) -> bool {
        if self.learners.is_empty() {
            return false;
        }
        let founder = if self.outgoing.is_empty() { self.voters } else { self.outgoing };
        founder.len() == 1 && self.replacing() == founder
    }

    /// Returns whether this node decides alone.
    pub fn is_only_elector(&self, node: NodeId) -> bool {
        self.electors() == NodeSet::from_iter([node])
    }

    /// Returns the next step to the target, once all of it has caught up or the step before has committed.
    pub fn next_step(&self) -> Members {
        if self.outgoing.is_empty() {
            Members { voters: self.target, outgoing: self.voters, ..*self }
        } else {
            Members { outgoing: NodeSet::default(), ..*self }
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;
    use alloc::vec::Vec;

    use super::*;

    #[test]
    fn sets_hold_their_nodes_in_ascending_order() {
        let set: NodeSet = [64, 3, 1].map(NodeId).into_iter().collect();
        assert_eq!(set.iter().collect::<Vec<_>>(), [1, 3, 64].map(NodeId));
        assert_eq!((set.len(), set.majority(), set.to_string()), (3, 2, "1, 3, 64".to_string()));
        assert!(!set.contains(NodeId(0)) && !set.contains(NodeId(65)) && set.contains(NodeId(64)));
        assert_eq!(NodeSet::default().iter().next(), None);
    }

    #[test]
    fn change_passes_through_both_sets_of_voters() {
        let mut members = Members::of_voters([1, 2, 3].map(NodeId));
        assert!(!members.is_changing());
        members.target = [1, 2, 4].map(NodeId).into_iter().collect();
        let joint = members.next_step();
        assert_eq!((joint.voters, joint.outgoing), (members.target, members.voters));
        assert!(joint.is_changing());
        assert_eq!(joint.next_step(), Members::of_voters([1, 2, 4].map(NodeId)));
    }
}
