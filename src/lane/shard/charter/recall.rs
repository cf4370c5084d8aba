//! Decides when a node that has lost its journal knows a shard's charter again.
//!
//! Such a node holds a [lost](Charter::is_lost) charter without a version. A peer's version may be outdated, because
//! the peer may have been away during a command. The node therefore takes a version only from the leader, or from
//! enough voters that every majority includes one of them.
//!
//! A node that is elected before that declares the charter as lost. That version outranks all earlier versions, and
//! reaches each follower before any entry. So no peer gets new entries under an outdated rule.

use super::rule::KeepFacts;
use crate::types::{Charter, NodeId, NodeSet, Purpose};

/// The peers that have stated a version since this node has started without its charter.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CharterWitnesses {
    nodes: NodeSet,
    newest: Charter,
}

impl CharterWitnesses {
    pub(super) fn note(&mut self, node: NodeId, charter: Charter) {
        if charter.is_declared() {
            self.nodes.insert(node);
            self.newest = self.newest.max(charter);
        }
    }

    /// Returns the charter that follows a lost charter without a version.
    pub(super) fn recall(&self, held: Charter, facts: &KeepFacts) -> Charter {
        let newest = self.newest;
        let has_leader = facts.leader.is_some_and(|leader| self.nodes.contains(leader));
        let meets_every_majority = facts.voters.difference(self.nodes).len() < facts.voters.majority();
        if newest.is_declared() && (has_leader || meets_every_majority) {
            return newest;
        }
        if !facts.leads {
            return held;
        }
        let purpose = if held.purpose == Purpose::Open { newest.purpose } else { held.purpose };
        let term = facts.term.max(newest.term);
        Charter { term, revision: newest.revision.saturating_add(1), purpose, ..newest }.lost()
    }
}
