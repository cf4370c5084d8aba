//! The agreement on the [level](ClusterLevel) of a cluster.
//!
//! Each node states this release, unless a hold, its last engine or a backup keeps it at the last release. The leader
//! of shard 0 raises the level once every member has stated this release in the leader's term. A deposed leader, which
//! may not know all members, thus raises nothing. The other nodes take the level from any peer.
//!
//! A node rises only after it has saved the level, and only if it still concludes that level then. So a node that
//! cannot save keeps the last level in every respect.
//!
//! A node at the new level has no peer of the last release: it rejects such a peer, and does not rise beside one.

use crate::types::{ClusterLevel, NodeId, NodeSet, Term};
use crate::wire::level::LevelNote;

/// The level that a node knows, and its reasons to keep the last level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LevelStanding {
    pub(crate) cluster: ClusterLevel,
    /// Whether `plimsoll way-back hold` is in force on this node.
    pub(crate) is_held: bool,
    /// Whether the last engine beside this node had the library of the last release.
    pub(crate) has_earlier_engine: bool,
}

impl LevelStanding {
    /// Returns the highest level that the node allows.
    pub(crate) fn stated(&self) -> ClusterLevel {
        if self.is_held || self.has_earlier_engine { self.cluster } else { ClusterLevel::Own }
    }

    /// Takes a level, unless the node has it already. Returns whether the level has risen.
    pub(crate) fn rise_to(&mut self, level: ClusterLevel) -> bool {
        let has_risen = level > self.cluster;
        if has_risen {
            *self = LevelStanding { cluster: level, ..LevelStanding::default() };
        }
        has_risen
    }

    /// Records the library of an engine that holds a lease. Returns whether the cluster's level allows that library.
    pub(crate) fn admit_engine(&mut self, library: ClusterLevel) -> bool {
        self.has_earlier_engine = library < ClusterLevel::Own && self.cluster < ClusterLevel::Own;
        library >= self.cluster
    }
}

/// The facts from which a node concludes the level.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LevelFacts {
    pub(crate) own: LevelNote,
    /// As leader of shard 0: the other members, including learners and the voters that are leaving.
    pub(crate) followers: Option<NodeSet>,
    /// The connected peers that run the last release.
    pub(crate) earlier_peers: NodeSet,
}

/// The statements of the connected peers.
#[derive(Debug, Default)]
pub(crate) struct LevelAgreement {
    /// The newest term of a statement.
    term: Term,
    /// The peers that have stated this release in that term.
    agreeing: NodeSet,
    /// Whether a peer has said that the cluster has risen.
    has_risen_peer: bool,
}

impl LevelAgreement {
    pub(crate) fn on_note(&mut self, peer: NodeId, note: LevelNote) {
        self.has_risen_peer |= note.cluster == ClusterLevel::Own;
        if note.term > self.term {
            self.term = note.term;
            self.agreeing = NodeSet::default();
        }
        self.forget(peer);
        if note.term == self.term && note.stated == ClusterLevel::Own {
            self.agreeing.insert(peer);
        }
    }

    /// Forgets a peer whose connection has begun or ended. It may return with a hold, or with the last release.
    pub(crate) fn forget(&mut self, peer: NodeId) {
        self.agreeing = self.agreeing.without(peer);
    }

    /// Returns the level of the cluster.
    pub(crate) fn conclude(&self, LevelFacts { own, followers, earlier_peers }: LevelFacts) -> ClusterLevel {
        assert!(own.stated >= own.cluster, "a node allows the level that it has");
        let agreeing = if own.term == self.term { self.agreeing } else { NodeSet::default() };
        let is_unanimous = own.stated == ClusterLevel::Own
            && followers.is_some_and(|followers| followers.difference(agreeing).is_empty());
        let may_rise = (is_unanimous || self.has_risen_peer) && earlier_peers.is_empty();
        if may_rise { ClusterLevel::Own } else { own.cluster }
    }
}

#[cfg(test)]
mod tests {
    use super::ClusterLevel::{Last, Own};
    use super::*;

    const TWO: NodeId = NodeId(2);
    const THREE: NodeId = NodeId(3);
    const WILLING: LevelNote = LevelNote { stated: Own, cluster: Last, term: Term(5) };

    fn leader() -> LevelFacts {
        let followers = Some(NodeSet::from_iter([TWO, THREE]));
        LevelFacts { own: WILLING, followers, earlier_peers: NodeSet::default() }
    }

    fn after(notes: &[(NodeId, LevelNote)]) -> LevelAgreement {
        let mut agreement = LevelAgreement::default();
        for (peer, note) in notes {
            agreement.on_note(*peer, *note);
        }
        agreement
    }

    #[test]
    fn leader_rises_only_when_every_member_agrees_in_its_term() {
        let held = LevelNote { stated: Last, ..WILLING };
        let cases: [(&[LevelNote], ClusterLevel); 7] = [
            (&[WILLING], Own),
            (&[held, WILLING], Own),
            (&[], Last),
            (&[held], Last),
            (&[WILLING, held], Last),
            (&[LevelNote { term: Term(4), ..WILLING }], Last),
            (&[WILLING, LevelNote { term: Term(6), ..WILLING }], Last),
        ];
        for (notes, level) in cases {
            let mut agreement = after(&[(TWO, WILLING)]);
            for note in notes {
                agreement.on_note(THREE, *note);
            }
            assert_eq!(agreement.conclude(leader()), level, "{notes:?}");
        }
    }

    #[test]
    fn agreement_of_all_peers_is_not_enough() {
        let mut agreement = after(&[(TWO, WILLING), (THREE, WILLING)]);
        for facts in [
            LevelFacts { own: LevelNote { stated: Last, ..WILLING }, ..leader() },
            LevelFacts { own: LevelNote { term: Term(6), ..WILLING }, ..leader() },
            LevelFacts { followers: None, ..leader() },
            LevelFacts { earlier_peers: NodeSet::from_iter([NodeId(4)]), ..leader() },
        ] {
            assert_eq!(agreement.conclude(facts), Last, "{facts:?}");
        }
        agreement.forget(THREE);
        assert_eq!(agreement.conclude(leader()), Last, "the peer may have gone back");
    }

    #[test]
    fn late_hold_does_not_keep_a_node_below_its_cluster() {
        let agreement = after(&[(TWO, LevelNote { cluster: Own, ..WILLING })]);
        let held = LevelFacts { own: LevelNote { stated: Last, ..WILLING }, followers: None, ..leader() };
        assert_eq!(agreement.conclude(held), Own);
        assert_eq!(agreement.conclude(LevelFacts { earlier_peers: NodeSet::from_iter([THREE]), ..held }), Last);
    }

    #[test]
    fn earlier_engine_keeps_the_last_level_and_is_refused_at_the_new_level() {
        let mut standing = LevelStanding::default();
        assert!(standing.admit_engine(Last));
        assert_eq!(standing.stated(), Last);
        assert!(standing.admit_engine(Own));
        assert_eq!(standing.stated(), Own);
        assert!(standing.rise_to(Own) && !standing.rise_to(Last));
        assert!(!standing.admit_engine(Last));
        assert_eq!(standing.stated(), Own);
    }
}
