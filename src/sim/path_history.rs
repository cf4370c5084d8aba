//! The invariants that hold in every state of the explorer. Counts votes and copies independently of the protocol.

use std::collections::BTreeMap;

use super::model::ModelNode;
use crate::raft::Role;
use crate::types::{EntryId, Index, Members, NodeId, NodeSet, Term, Vote};

/// Events on the current path with which later states must agree.
#[derive(Clone, Debug, Default)]
pub(super) struct PathHistory {
    leaders: BTreeMap<Term, NodeId>,
    /// Each committed entry, and the term in which it committed.
    committed: Vec<(EntryId, Term)>,
    /// The last committed entry that each node has had on its disk, in the term of the commit or a later one.
    kept: BTreeMap<NodeId, EntryId>,
    /// The nodes whose disks have held a vote for this candidate.
    votes: BTreeMap<(Term, NodeId), NodeSet>,
    /// The members that an entry names.
    named: BTreeMap<EntryId, Members>,
}

impl PathHistory {
    /// Returns whether an entry has committed.
    pub(super) fn has_committed(&self) -> bool {
        !self.committed.is_empty()
    }

    /// Adds a state, and checks it.
    pub(super) fn check<'a>(&mut self, nodes: impl Iterator<Item = &'a ModelNode> + Clone) -> Result<(), String> {
        let nodes = || (1..).map(NodeId).zip(nodes.clone());
        for (id, node) in nodes() {
            if let Vote { term, candidate: Some(candidate) } = node.durable_vote() {
                self.votes.entry((term, candidate)).or_default().insert(id);
            }
            if node.raft.last() != node.last() {
                return Err(format!(
                    "node {id} takes {} for its last entry, which is {}",
                    node.raft.last(),
                    node.last()
                ));
            }
            self.check_members(id, node)?;
        }
        for (id, node) in nodes() {
            for entry in node.committed() {
                let at = entry.index.0 as usize - 1;
                if at == self.committed.len() {
                    let holders = nodes().filter(|(_, node)| node.holds_durably(entry));
                    let holders = holders.map(|(id, _)| id).collect();
                    if !is_quorum(node.raft.members(), holders) {
                        return Err(format!("node {id} commits {entry}, which only {holders} hold"));
                    }
                    self.committed.push((entry, node.raft.term()));
                }
                let (known, _) = self.committed[at];
                if known != entry {
                    return Err(format!("node {id} commits {entry}, but {known} was committed there"));
                }
            }
        }
        for (id, node) in nodes() {
            self.check_kept(id, node)?;
        }
        nodes()
            .filter(|(_, node)| node.raft.role() == Role::Leader)
            .try_for_each(|(id, node)| self.check_leader(id, node))
    }

    /// Checks that a node loses no committed entry. Only a leader of a term before the commit may replace it.
    fn check_kept(&mut self, id: NodeId, node: &ModelNode) -> Result<(), String> {
        if let Some(lost) = self.kept.get(&id).filter(|entry| !node.holds(**entry)) {
            return Err(format!("node {id} loses the committed entry {lost}"));
        }
        let is_kept = |&&(entry, in_term): &&(EntryId, Term)| {
            in_term <= node.durable_vote().term && node.holds(entry) && node.holds_durably(entry)
        };
        if let Some((entry, _)) = self.committed.iter().rfind(is_kept).filter(|_| !node.has_writes()) {
            self.kept.insert(id, *entry);
        }
        Ok(())
    }

    /// Checks that the term has one leader, that a quorum elected it, and that it has all committed entries.
    fn check_leader(&mut self, id: NodeId, node: &ModelNode) -> Result<(), String> {
        let term = node.raft.term();
        let voters = self.votes.get(&(term, id)).copied().unwrap_or_default();
        if !self.leaders.contains_key(&term) && !is_quorum(node.raft.members(), voters) {
            return Err(format!("only {voters} elected node {id} in term {term}"));
        }
        let leader = *self.leaders.entry(term).or_insert(id);
        if leader != id {
            return Err(format!("nodes {leader} and {id} lead in term {term}"));
        }
        if let Some((entry, _)) = self.committed.iter().find(|(entry, in_term)| *in_term < term && !node.holds(*entry))
        {
            return Err(format!("node {id} leads without the committed entry {entry}"));
        }
        Ok(())
    }

    /// Checks that the members in force are those that the log names last. Learns new ones from the leader that names
    /// them.
    fn check_members(&mut self, id: NodeId, node: &ModelNode) -> Result<(), String> {
        let (index, members) = (node.raft.members_index(), *node.raft.members());
        let last = self.named.iter().rfind(|(entry, _)| node.holds(**entry));
        let known = last.map_or((Index::ZERO, node.first_members()), |(entry, named)| (entry.index, *named));
        let own = EntryId { term: node.raft.term(), index };
        if node.raft.role() == Role::Leader && index > known.0 && node.holds(own) {
            self.named.insert(own, members);
            return self.check_change(id, known, members);
        }
        if known != (index, members) {
            return Err(format!("node {id} does not have the members that its log names"));
        }
        Ok(())
    }

    /// Checks that the members before have committed, and that they cannot decide without the new ones.
    fn check_change(&self, id: NodeId, (index, before): (Index, Members), after: Members) -> Result<(), String> {
        if index.0 > self.committed.len() as u64 {
            return Err(format!("node {id} changes the members again before entry {index} has committed"));
        }
        let mut sets = (0..=before.all().union(after.all()).0).map(NodeSet);
        match sets.find(|&set| is_quorum(&before, set) && is_quorum(&after, NodeSet(!set.0))) {
            Some(set) => Err(format!("node {id} changes the members, but {set} can still decide without the new ones")),
            None => Ok(()),
        }
    }
}

/// Returns whether these nodes are a majority of each set of voters.
fn is_quorum(members: &Members, nodes: NodeSet) -> bool {
    let has_majority = |voters: NodeSet| 2 * voters.intersection(nodes).len() > voters.len();
    has_majority(members.voters) && (members.outgoing.is_empty() || has_majority(members.outgoing))
}
