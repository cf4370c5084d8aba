//! The rules by which a shard with a hole draws its conclusions from the [sketches](crate::log::shards::sketch) of its
//! peers. `docs/recovery.md` argues why they are safe, and the simulator's model of recovery runs them.
//!
//! The hole may have held a change of the members, and so may the holes of other nodes. No log can therefore tell whom
//! the node may pass over. It awaits every peer in its configuration, also learners and former members.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::log::shards::sketch::LogSketch;
use crate::types::{EntryId, Members, NodeId, NodeSet, Term};

/// The node that asks its peers.
#[derive(Clone, Debug)]
pub(crate) struct Surveyor {
    pub(crate) node: NodeId,
    /// The other nodes in its configuration.
    pub(crate) peers: NodeSet,
    /// The sketch that it gives to its peers.
    pub(crate) own: LogSketch,
}

/// The answers that a shard has got since its node started.
#[derive(Clone, Debug, Default)]
pub(crate) struct SurveyAnswers {
    /// The newest sketch of each peer, and the tag of the data directory that it describes.
    sketches: BTreeMap<NodeId, (LogSketch, u32)>,
    /// The peers that have answered in this round with a linked log.
    answered: NodeSet,
    /// The highest last entry of the previous round.
    previous: Option<EntryId>,
}

/// The result of a round of answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RoundEnd {
    /// The round goes on.
    Pending,
    /// The first round is over. A leader can commit an entry and lose it between the answer of another node and its
    /// own. The next round then finds the entry at that node.
    First,
    /// The node may have acknowledged entries up to `floor`, and voted in terms up to `term`.
    Later { floor: EntryId, term: Term },
}

impl SurveyAnswers {
    /// Adds a peer's answer to a question of this round.
    pub(crate) fn add(&mut self, peer: NodeId, store_tag: u32, sketch: LogSketch) {
        self.answered = self.answered.without(peer);
        if sketch.is_linked {
            self.answered.insert(peer);
        }
        self.sketches.insert(peer, (sketch, store_tag));
    }

    /// Forgets the answers of the nodes that the shard no longer awaits, because their tables were deleted.
    pub(crate) fn forget_deleted(&mut self, surveyor: &Surveyor) {
        let awaited = self.awaited(surveyor);
        self.sketches.retain(|peer, _| awaited.contains(*peer));
    }

    /// Returns the newest sketch of each peer.
    pub(crate) fn sketches(&self) -> impl Iterator<Item = (NodeId, &LogSketch)> + Clone {
        self.sketches.iter().map(|(peer, (sketch, _))| (*peer, sketch))
    }

    /// Returns whether a peer has answered in this round with a linked log.
    pub(crate) fn has_answered(&self, peer: NodeId) -> bool {
        self.answered.contains(peer)
    }

    /// Returns the highest last entry of the previous round, by which the model of recovery tells states apart.
    #[cfg(any(feature = "sim", all(test, feature = "node")))]
    pub(crate) fn previous_round(&self) -> Option<EntryId> {
        self.previous
    }

    fn with_own<'a>(&'a self, surveyor: &'a Surveyor) -> impl Iterator<Item = &'a LogSketch> + Clone {
        self.sketches().map(|(_, sketch)| sketch).chain([&surveyor.own])
    }

    /// Returns the members that the newest known log names. They are empty if this node joins, and knows none yet.
    fn members(&self, surveyor: &Surveyor) -> Members {
        let informed = self.with_own(surveyor).filter(|sketch| !sketch.in_force.members.all().is_empty());
        informed.max_by_key(|sketch| sketch.last).map(|newest| newest.in_force.members).unwrap_or_default()
    }

    /// Returns the nodes that must answer. A deleted table excuses no voter, because the others may count on it.
    fn awaited(&self, surveyor: &Surveyor) -> NodeSet {
        surveyor.peers.union(self.members(surveyor).electors()).without(surveyor.node)
    }

    /// Returns the awaited nodes of which no answer passes this test. A voter must answer from the data directory that
    /// the members name, because another directory knows none of its promises.
    pub(crate) fn missing(&self, surveyor: &Surveyor, passes: impl Fn(NodeId, &LogSketch) -> bool) -> NodeSet {
        let electors = self.members(surveyor).electors();
        let is_named = |peer, tag| self.sketches().any(|(_, sketch)| sketch.in_force.members.stores.of(peer) == tag);
        let mut missing = self.awaited(surveyor);
        for (&peer, (sketch, tag)) in &self.sketches {
            if passes(peer, sketch) && (!electors.contains(peer) || is_named(peer, *tag)) {
                missing = missing.without(peer);
            }
        }
        missing
    }

    /// Returns whether no further sketch can come, so that an unlinked shard may guess.
    pub(crate) fn may_guess(&self, surveyor: &Surveyor) -> bool {
        self.missing(surveyor, |_, _| true).is_empty()
    }

    /// Returns the nodes for whose answer the round waits.
    pub(crate) fn silent(&self, surveyor: &Surveyor) -> NodeSet {
        self.missing(surveyor, |peer, _| self.has_answered(peer))
    }

    /// Ends the round of a linked shard in doubt, if every awaited node has answered in it.
    ///
    /// A suspended node that may have been the only voter never ends a round. It may have committed entries that no
    /// other node has ever had. That includes the only outgoing voter: it can have sent the joint step, lost that step
    /// in a crash, and led alone again.
    pub(crate) fn finish_round(&mut self, surveyor: &Surveyor) -> RoundEnd {
        let Members { voters, outgoing, .. } = self.members(surveyor);
        let is_alone = [voters, outgoing].contains(&NodeSet::from_iter([surveyor.node]));
        if !self.silent(surveyor).is_empty() || is_alone && surveyor.own.is_suspended {
            return RoundEnd::Pending;
        }
        let all: Vec<&LogSketch> = self.with_own(surveyor).collect();
        let highest = self.sketches().map(|(_, sketch)| sketch.last_reachable(&all)).max().unwrap_or_default();
        self.answered = NodeSet::default();
        match self.previous.replace(highest) {
            None => RoundEnd::First,
            Some(previous) => RoundEnd::Later { floor: previous.max(highest), term: self.term_max(surveyor) },
        }
    }

    /// Returns the highest term in which a suspended shard may have voted. Another suspended node may have taken its
    /// lost term from this node's sketch, so that sketch then counts, too.
    fn term_max(&self, surveyor: &Surveyor) -> Term {
        let others = self.sketches().map(|(_, sketch)| sketch);
        let own = others.clone().any(|sketch| sketch.is_suspended).then_some(&surveyor.own);
        others.chain(own).map(LogSketch::term_max).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::DoubtfulStarts;
    use crate::types::Index;

    #[test]
    fn only_outgoing_voter_ends_no_round() {
        let alone = Members::of_voters([NodeId(1)]);
        let mut own = LogSketch::default();
        own.in_force.members = alone;
        own.suspend(DoubtfulStarts(1));
        let surveyor = Surveyor { node: NodeId(1), peers: NodeSet::from_iter([NodeId(2)]), own };

        let mut peer = LogSketch::default();
        peer.in_force.members = Members { target: [1, 2].map(NodeId).into_iter().collect(), ..alone }.next_step();
        peer.last = EntryId { term: Term(1), index: Index(3) };
        peer.is_linked = true;
        let mut answers = SurveyAnswers::default();
        answers.add(NodeId(2), 0, peer);
        assert!(answers.silent(&surveyor).is_empty());
        assert_eq!(answers.finish_round(&surveyor), RoundEnd::Pending);
    }
}
