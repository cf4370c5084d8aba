//! The rules by which a shard with a hole draws its conclusions from the [sketches](crate::log::shards::sketch) of its
//! peers. `src/log/recovery.md` argues why they are safe, and the simulator's model of recovery runs them.
//!
//! The hole may have held a change of the members, and so may the holes of other nodes. No log can therefore tell whom
//! the node may pass over. It awaits every peer in its configuration, also learners and former members. Only a node
//! that knows its term can rely on the answer of a leader alone.

use alloc::collections::BTreeMap;

use crate::log::shards::chain::ChainMeans;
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
    /// Whether a journal has the terms and members of the shard's entries.
    pub(crate) has_journal: bool,
    /// Its present floor.
    pub(crate) floor: EntryId,
}

/// The answers to the questions that a shard has asked since a peer has last connected.
///
/// Only a start makes a node forget an entry, and a node that has started connects anew. Each answer therefore comes
/// from a process that still knows the entries which it had at the first question.
#[derive(Clone, Debug, Default)]
pub(crate) struct SurveyAnswers {
    /// The newest sketch of each peer, and the tag of the data directory that it describes.
    sketches: BTreeMap<NodeId, (LogSketch, u32)>,
    /// The peers that have answered in this round with a linked log.
    answered: NodeSet,
}

/// The result of a round in which every awaited node has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RoundEnd {
    /// The highest last entry of all nodes.
    pub(crate) last: EntryId,
    /// The highest entry of the peers that the node may have acknowledged. It has lost none of a term after its floor.
    pub(crate) floor: EntryId,
    /// The highest term in which the node may have voted.
    pub(crate) term: Term,
    /// The voters in doubt.
    pub(crate) doubtful: NodeSet,
    /// Whether the new floor may give up a committed entry. The node must not use this result before an operator has
    /// accepted that loss.
    pub(crate) needs_consent: bool,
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
        let is_named = |peer, tag| self.with_own(surveyor).any(|sketch| sketch.in_force.members.stores.of(peer) == tag);
        let mut missing = self.awaited(surveyor);
        for (&peer, (sketch, tag)) in &self.sketches {
            if passes(peer, sketch) && (!electors.contains(peer) || is_named(peer, *tag)) {
                missing = missing.without(peer);
            }
        }
        missing
    }

    /// Returns the means with which an unlinked shard may find its terms. `has_waited` says whether the peers that run
    /// have had the time to answer.
    pub(crate) fn means(&self, surveyor: &Surveyor, has_waited: bool) -> ChainMeans {
        let has_all_answers = self.missing(surveyor, |_, _| true).is_empty();
        match has_all_answers {
            true => ChainMeans::Loose,
            false if !has_waited => ChainMeans::Entries,
            false if surveyor.has_journal && self.end_of_leader(surveyor).is_some() => ChainMeans::Loose,
            false => ChainMeans::Bases,
        }
    }

    /// Returns the nodes for whose answer the round waits.
    fn silent(&self, surveyor: &Surveyor) -> NodeSet {
        self.missing(surveyor, |peer, _| self.has_answered(peer))
    }

    /// Returns the last entry of a leader whose term is not behind, unless the node may have lost its own term. The
    /// node has never had a later entry, so that entry is a floor.
    pub(crate) fn end_of_leader(&self, surveyor: &Surveyor) -> Option<EntryId> {
        let leaders = self.sketches().filter(|(_, sketch)| sketch.is_leader && !surveyor.own.is_suspended);
        leaders.map(|(_, sketch)| sketch.last).filter(|last| last.term >= surveyor.own.term).min()
    }

    /// Ends the round of a linked shard, if every awaited node has answered in it.
    pub(crate) fn finish_round(&mut self, surveyor: &Surveyor) -> Option<RoundEnd> {
        if !self.silent(surveyor).is_empty() {
            return None;
        }
        self.answered = NodeSet::default();
        let peers = self.sketches().map(|(_, sketch)| sketch);
        let floor = peers.map(|sketch| sketch.last_up_to(surveyor.floor.term)).max().unwrap_or_default();
        let may_have_lost = self.is_majority_in_doubt(surveyor) && self.end_of_leader(surveyor).is_none();
        Some(RoundEnd {
            last: self.with_own(surveyor).map(|sketch| sketch.last).max().unwrap_or_default(),
            floor,
            term: self.term_max(surveyor),
            doubtful: self.doubtful(surveyor).intersection(self.members(surveyor).electors()),
            needs_consent: may_have_lost && floor < surveyor.floor,
        })
    }

    /// Returns the nodes that may lack entries which they have acknowledged.
    fn doubtful(&self, surveyor: &Surveyor) -> NodeSet {
        let all = self.sketches().chain([(surveyor.node, &surveyor.own)]);
        all.filter(|(_, sketch)| sketch.is_in_doubt || sketch.is_suspended).map(|(node, _)| node).collect()
    }

    /// Returns whether a majority of the voters is in doubt. They may have lost every copy of a committed entry, and no
    /// answer would show that. The outgoing voters count by themselves, because a leader without the joint step needs
    /// no others.
    fn is_majority_in_doubt(&self, surveyor: &Surveyor) -> bool {
        let Members { voters, outgoing, .. } = self.members(surveyor);
        let doubtful = self.doubtful(surveyor);
        [voters, outgoing].into_iter().any(|set| set.intersection(doubtful).len() >= set.majority())
    }

    /// Returns the highest term in which a suspended shard may have voted. This node's own sketch counts, too, if
    /// another suspended node may have taken its lost term from there, or if no witness of an election may be left.
    fn term_max(&self, surveyor: &Surveyor) -> Term {
        let others = self.sketches().map(|(_, sketch)| sketch);
        let is_unwitnessed = others.clone().any(|sketch| sketch.is_suspended) || self.is_majority_in_doubt(surveyor);
        others.chain(is_unwitnessed.then_some(&surveyor.own)).map(LogSketch::term_max).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::DoubtfulStarts;
    use crate::log::shards::sketch::{CONTINUES, NAMED, TermRun};
    use crate::types::Index;

    fn id(term: u64, index: u64) -> EntryId {
        EntryId { term: Term(term), index: Index(index) }
    }

    fn surveyor(own: LogSketch, floor_term: u64) -> Surveyor {
        let peers = NodeSet::from_iter([NodeId(2)]);
        Surveyor { node: NodeId(1), peers, has_journal: !own.is_suspended, own, floor: id(floor_term, u64::MAX) }
    }

    #[test]
    fn floor_leaves_out_later_terms_if_the_peer_knows_where_they_begin() {
        let floor = |floor_term, from| {
            let mut peer = LogSketch { last: id(3, 6), is_linked: true, ..LogSketch::default() };
            peer.push(1, 1..4, Index(1), 0);
            peer.push(3, 4..7, Index(1), CONTINUES);
            peer.keep_from(Index(from));
            let mut answers = SurveyAnswers::default();
            answers.add(NodeId(2), 0, peer);
            answers.finish_round(&surveyor(LogSketch::default(), floor_term)).map(|end| end.floor)
        };
        assert_eq!([1, 2, 3].map(|term| floor(term, 1)), [id(1, 3), id(1, 3), id(3, 6)].map(Some));
        assert_eq!(floor(1, 4), Some(id(3, 6)));
    }

    #[test]
    fn floor_is_empty_if_a_whole_log_has_only_later_terms() {
        let mut peer = LogSketch { last: id(2, 3), is_linked: true, ..LogSketch::default() };
        peer.push(2, 1..4, Index::ZERO, 0);
        assert_eq!([0, 1, 2].map(|term| peer.last_up_to(Term(term))), [id(0, 0), id(0, 0), id(2, 3)]);
    }

    /// A node of 0.1.3 leaves out the entries that it has guessed, and only names the last of them.
    #[test]
    fn floor_does_not_rely_on_an_entry_that_is_only_named() {
        let sketch = |known: &[TermRun], guessed: EntryId, next: EntryId| {
            let mut peer = LogSketch { last: id(3, 6), is_linked: true, runs: known.to_vec(), ..LogSketch::default() };
            peer.runs.extend([TermRun::of(guessed, NAMED), TermRun::of(next, NAMED | CONTINUES)]);
            peer.push(3, next.index.0..7, Index::ZERO, 0);
            peer
        };
        assert_eq!(sketch(&[TermRun::of(id(1, 1), 0)], id(1, 2), id(3, 3)).last_up_to(Term(1)), id(3, 6));
        assert_eq!(sketch(&[], id(3, 1), id(3, 2)).last_up_to(Term(1)), id(3, 6));
    }

    #[test]
    fn only_outgoing_voter_needs_consent_and_skips_terms() {
        let alone = Members::of_voters([NodeId(1)]);
        let mut own = LogSketch::default();
        own.in_force.members = alone;
        own.suspend(DoubtfulStarts(1));
        let surveyor = surveyor(own, u64::MAX);

        let mut peer = LogSketch::default();
        peer.in_force.members = Members { target: [1, 2].map(NodeId).into_iter().collect(), ..alone }.next_step();
        peer.last = EntryId { term: Term(1), index: Index(3) };
        peer.is_linked = true;
        let mut answers = SurveyAnswers::default();
        answers.add(NodeId(2), 0, peer);
        let end = answers.finish_round(&surveyor).map(|end| (end.needs_consent, end.term));
        assert_eq!(end, Some((true, surveyor.own.term_max())));
    }

    #[test]
    fn voter_with_an_empty_log_counts_if_the_own_log_names_its_directory() {
        let mut own = LogSketch::default();
        own.in_force.members = Members::of_voters([1, 2].map(NodeId));
        own.in_force.members.stores.set(NodeId(2), 7);
        let surveyor = surveyor(own, 1);
        let has_ended = [7, 8].map(|store_tag| {
            let mut answers = SurveyAnswers::default();
            answers.add(NodeId(2), store_tag, LogSketch { is_linked: true, ..LogSketch::default() });
            answers.finish_round(&surveyor).is_some()
        });
        assert_eq!(has_ended, [true, false]);
    }

    /// Commits await no learner, so its log may lack committed entries.
    #[test]
    fn only_voter_needs_consent_until_its_floor_is_as_low_as_the_log_of_its_learner() {
        let mut sketch = LogSketch { last: id(1, 3), is_linked: true, ..LogSketch::default() };
        sketch.in_force.members =
            Members { learners: NodeSet::from_iter([NodeId(2)]), ..Members::of_voters([NodeId(1)]) };
        for (floor, needs_consent) in [(id(1, u64::MAX), true), (id(1, 4), true), (id(1, 3), false)] {
            let mut answers = SurveyAnswers::default();
            answers.add(NodeId(2), 0, sketch.clone());
            let own = LogSketch { last: id(1, 2), is_in_doubt: true, ..sketch.clone() };
            let end = answers.finish_round(&Surveyor { floor, ..surveyor(own, 1) });
            assert_eq!(end.map(|end| end.needs_consent), Some(needs_consent), "{floor}");
        }
    }

    #[test]
    fn round_waits_for_a_peer_whose_newest_answer_is_unlinked() {
        let mut answers = SurveyAnswers::default();
        answers.add(NodeId(2), 0, LogSketch { last: id(1, 9), is_linked: true, ..LogSketch::default() });
        answers.add(NodeId(2), 0, LogSketch { last: id(1, 3), ..LogSketch::default() });
        assert_eq!(answers.finish_round(&surveyor(LogSketch::default(), 1)), None);
    }
}
