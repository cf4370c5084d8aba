//! A node's knowledge of its cluster's founding.
//!
//! A node with an empty directory cannot tell a first start from a lost disk, so it only joins. A command founds a
//! cluster on one node. Each founding has a random id, and nodes and clients reject a node with another id.
//!
//! The id has two halves. The command draws the upper half, and the founder states that *provisional* id. The founder
//! draws the lower half once all first members are connected. An empty directory joins only a whole id, so it stays
//! free while two founders reject each other.
//!
//! Two kinds of directories are founded by their first election instead:
//! - All first members were formatted alike: by Mako's drop-in, or by a release up to 0.1.3. Such a node takes part in
//!   no founding once a peer has shown that the cluster exists.
//! - A release up to 0.1.3 has restored or imported each first member. The upper half of the id comes from the backup,
//!   and the first leader draws the lower half.

use alloc::collections::BTreeMap;

use super::level::LevelStanding;
use crate::types::{ClusterLevel, FoundingId, Index, NodeId, NodeSet, StoreId};
use crate::wire::founding::Origin;
use crate::wire::hello::{Extensions, HelloError};

/// How far a node's files have come with its founding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum FoundingStage {
    /// The directory is empty, and has saved no founding.
    Waiting,
    /// A command has founded a cluster on this node, which has not saved the whole id.
    Inviting,
    /// The node may exchange entries with the peers of its founding.
    #[default]
    Member,
}

/// The beginning of a cluster whose first nodes were all restored or imported. All of them have the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RestoredStart {
    /// A digest of the cluster's name and the backup.
    pub(crate) source: FoundingId,
    /// The first entry of shard 0 after the restored entries.
    pub(crate) entry: Index,
}

/// The part of a [`FoundingState`] that a node saves in its data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SavedFounding {
    /// The id, which is provisional only on a founder.
    pub(crate) founding: Option<FoundingId>,
    /// The beginning of a restored node, until it knows its founding.
    pub(crate) restored: Option<RestoredStart>,
    /// Whether a peer has shown that the cluster exists, or this node has seen a commit.
    pub(crate) exists: bool,
    /// Whether an engine of the cluster has ever held a lease.
    pub(crate) has_takeover: bool,
    pub(crate) level: LevelStanding,
    /// The level that the node has concluded last. The node rises to it after the save, if it still concludes it.
    pub(crate) concluded_level: ClusterLevel,
}

impl SavedFounding {
    /// Returns the standing that the node's files must have.
    pub(crate) fn level_to_save(&self) -> LevelStanding {
        LevelStanding { cluster: self.level.cluster.max(self.concluded_level), ..self.level }
    }
}

/// A node's knowledge of its cluster's founding and level. All lanes of the node share it.
#[derive(Clone, Debug, Default)]
pub struct FoundingState {
    pub(crate) saved: SavedFounding,
    pub(crate) stage: FoundingStage,
    /// The founding that each peer has stated last, and the data directory from which it did.
    stated: BTreeMap<NodeId, (StoreId, Option<FoundingId>)>,
    /// The configured peers. Other nodes show nothing.
    peers: NodeSet,
    /// Whether some shard has an entry on this node.
    pub(crate) has_entries: bool,
    /// A peer that runs another founding.
    pub(crate) rival: Option<(NodeId, FoundingId)>,
    /// Whether a peer has rejected this directory as an older copy. Peers remember runs from before the founding too,
    /// so that does not show that the cluster exists, and the other nodes may still found it.
    pub(crate) is_older_copy: bool,
    /// Peers that have exchanged a greeting with this process, accepted or not.
    greeted: NodeSet,
    /// Peers that ran the last release when they connected last.
    pub(crate) earlier_peers: NodeSet,
}

impl FoundingState {
    /// Creates the state of a starting process. `is_empty` says whether its directory has never joined a founding.
    pub(crate) fn new(saved: SavedFounding, is_empty: bool, peers: NodeSet) -> FoundingState {
        let stage = match saved.founding {
            None if is_empty => FoundingStage::Waiting,
            Some(founding) if founding.is_provisional() => FoundingStage::Inviting,
            _ => FoundingStage::Member,
        };
        FoundingState { saved, stage, peers, ..FoundingState::default() }
    }

    /// Returns the id in this node's memory, which may be provisional.
    fn own(&self) -> Option<FoundingId> {
        self.saved.founding.or(self.saved.restored.map(|start| start.source.provisional()))
    }

    /// Returns the node's statement for its peers. A new id is stated only after it was saved.
    pub(crate) fn origin(&self) -> Origin {
        let founding = match self.stage {
            FoundingStage::Waiting => None,
            FoundingStage::Inviting => self.own().map(FoundingId::provisional),
            FoundingStage::Member => self.own(),
        };
        Origin { founding, exists: self.saved.exists, rival: self.rival.map(|(_, rival)| rival) }
    }

    /// Records that the node's files hold this state.
    pub(crate) fn on_saved(&mut self, saved: SavedFounding) {
        if saved.founding.is_some_and(|founding| !founding.is_provisional()) {
            self.stage = FoundingStage::Member;
        }
    }

    /// Draws the lower half of a founder's id, if each of the `others` has stated that it belongs to no founding. Call
    /// it while these first members are connected.
    pub(crate) fn complete(&mut self, others: NodeSet, random: FoundingId) {
        let is_free = |peer| self.stated.get(&peer).is_some_and(|(_, founding)| founding.is_none());
        if let Some(own) = self.saved.founding.filter(|own| own.is_provisional() && others.iter().all(is_free)) {
            self.saved.founding = Some(own.completed_by(random));
        }
    }

    /// Returns whether this node may process a connected peer's messages. A greeting alone cannot show that, because
    /// an end without a founding may join any founding afterwards.
    pub(crate) fn is_proven(&self, peer: NodeId) -> bool {
        let (store, theirs) = self.stated.get(&peer).copied().unwrap_or_default();
        self.stage == FoundingStage::Member
            && self.own().is_none_or(|own| theirs.map_or(store.tag() == 0, |theirs| own.agrees_with(theirs)))
    }

    /// Handles the founding that a connected peer states in a note.
    pub(crate) fn on_note(&mut self, peer: NodeId, theirs: Origin) {
        let is_accepted = self.review(peer, theirs, Ok(())).is_ok();
        let Some(founding) = theirs.founding else { return };
        self.stated.entry(peer).or_default().1 = Some(founding);
        if is_accepted {
            self.adopt(founding);
        }
    }

    /// Returns whether this node may help to elect a leader whose log is empty.
    pub(crate) fn may_found(&self) -> bool {
        self.has_entries || !(self.saved.exists || self.is_older_copy)
    }

    /// Returns whether every peer has had its chance to show that the cluster exists.
    pub(crate) fn has_heard_all(&self) -> bool {
        self.peers.difference(self.greeted).is_empty()
    }

    /// Takes the founding that the log or a connected peer names, unless this node has one.
    pub(crate) fn adopt(&mut self, founding: FoundingId) {
        let founding = self.saved.founding.or(Some(founding));
        self.saved = SavedFounding { founding, restored: None, exists: true, ..self.saved };
    }

    /// Implements [`PeerRegistry::review`](super::PeerRegistry::review). Adopts no founding, because the peer
    /// may still reject this node.
    pub(crate) fn review(
        &mut self,
        peer: NodeId,
        theirs: Origin,
        verdict: Result<(), HelloError>,
    ) -> Result<(), HelloError> {
        let is_misdirected = matches!(
            verdict,
            Err(HelloError::Cluster { .. } | HelloError::UnknownNode { .. } | HelloError::WrongNode { .. })
        );
        if is_misdirected || !self.peers.contains(peer) {
            return verdict;
        }
        self.greeted.insert(peer);
        self.saved.exists |= theirs.exists;
        if let (Some(expected), Some(found)) = (self.own(), theirs.founding) {
            // A founder knows its whole id before any peer does, so this founder is an older copy.
            let is_outdated = self.saved.founding.is_some_and(FoundingId::is_provisional) && !found.is_provisional();
            if is_outdated || !expected.agrees_with(found) {
                self.note_rival(peer, found);
                return Err(HelloError::Founding { expected, found });
            }
        }
        match verdict {
            // A rejected dialer gets no welcome, so the rejection must show the cluster.
            Err(HelloError::Settings { expected, found }) if self.saved.exists => {
                Err(HelloError::Settings { expected: expected.of_existing_cluster(), found })
            }
            verdict => verdict,
        }
    }

    /// Implements [`PeerRegistry::rejected_by`](super::PeerRegistry::rejected_by).
    pub(crate) fn rejected_by(&mut self, peer: NodeId, error: HelloError) {
        self.greeted.insert(peer);
        match error {
            HelloError::Store { .. } => self.saved.exists = true,
            HelloError::RolledBack { .. } => self.is_older_copy = true,
            HelloError::Settings { expected, .. } => self.saved.exists |= expected.is_of_existing_cluster(),
            HelloError::Founding { expected, .. } => self.note_rival(peer, expected),
            _ => {}
        }
    }

    /// Records a peer of another founding. A founding that has taken no record is no rival of a cluster with a whole
    /// id, so it keeps no client from that cluster.
    fn note_rival(&mut self, peer: NodeId, theirs: FoundingId) {
        if !theirs.is_provisional() || self.stage == FoundingStage::Inviting || self.saved.restored.is_some() {
            self.rival = Some((peer, theirs));
        }
    }

    /// Records a new connection with a peer.
    pub(crate) fn connected(&mut self, peer: NodeId, store: StoreId, Extensions { versions, origin, .. }: Extensions) {
        // Another lane may have heard a later statement already.
        let known = self.stated.get(&peer).filter(|(known, _)| *known == store).and_then(|(_, founding)| *founding);
        self.stated.insert(peer, (store, origin.founding.or(known)));
        // The first members of a founding by this release have no engine of the last release, unless one attaches.
        if self.stage == FoundingStage::Waiting && origin.founding.is_some_and(FoundingId::is_provisional) {
            self.saved.level.has_earlier_engine = false;
        }
        self.earlier_peers = self.earlier_peers.without(peer);
        if ClusterLevel::from_number(versions.wire_max.into()) == ClusterLevel::Last {
            self.earlier_peers.insert(peer);
        }
        self.rival.take_if(|(rival, _)| *rival == peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::hello::Greeting;
    use crate::wire::settings::ClusterSettings;

    const PEER: NodeId = NodeId(2);

    fn node(founding: u64) -> FoundingState {
        let saved =
            SavedFounding { founding: FoundingId::new(founding), exists: founding != 0, ..SavedFounding::default() };
        FoundingState::new(saved, false, NodeSet::from_iter([PEER]))
    }

    fn over_the_wire(verdict: Result<(), HelloError>) -> HelloError {
        match Greeting::decode(&Greeting::Reject(verdict.expect_err("it is rejected")).encode()) {
            Ok(Greeting::Reject(error)) => error,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_empty_node_founds_nothing_once_a_peer_has_shown_the_cluster() {
        let settings = Err(HelloError::Settings { expected: ClusterSettings::new([PEER], 1, false), found: 7 });
        let mut greeted = node(0);
        assert_eq!(greeted.review(NodeId(3), node(5).origin(), Ok(())), Ok(()));
        assert!(greeted.may_found() && !greeted.has_heard_all(), "node 3 is no peer");
        assert_eq!(greeted.review(PEER, node(5).origin(), Ok(())), Ok(()));
        assert!(!greeted.may_found() && greeted.has_heard_all());
        assert_eq!(greeted.origin().founding, None, "the peer may still reject this node");

        let lost_log = Err(HelloError::Store { expected: StoreId(2), found: StoreId(4) });
        for (founding, verdict, may_found) in [(0, settings, true), (5, settings, false), (5, lost_log, false)] {
            let mut dialer = node(0);
            dialer.rejected_by(PEER, over_the_wire(node(founding).review(PEER, dialer.origin(), verdict)));
            assert_eq!(dialer.may_found(), may_found, "{founding}: {verdict:?}");
        }
    }

    #[test]
    fn both_ends_learn_of_two_foundings() {
        let (mut dialer, mut acceptor) = (node(5), node(6));
        dialer.rejected_by(PEER, over_the_wire(acceptor.review(PEER, dialer.origin(), Ok(()))));
        assert_eq!([dialer.origin().rival, acceptor.origin().rival], [6, 5].map(FoundingId::new));
        acceptor.connected(PEER, StoreId::joining(1), Extensions::CLIENT);
        assert_eq!(acceptor.origin().rival, None, "the peer has returned with an empty directory");
    }

    #[test]
    fn restored_node_accepts_only_the_foundings_of_its_backup() {
        let restored = |source: u64| {
            let mut state = node(0);
            state.saved.restored = FoundingId::new(source).map(|source| RestoredStart { source, entry: Index(9) });
            state
        };
        let cases = [
            (restored(0x7_0000_0001), restored(0x7_0000_0001), true),
            (restored(0x7_0000_0001), node(0x7_0000_0002), true),
            (restored(0x7_0000_0001), restored(0x8_0000_0001), false),
            (restored(0x7_0000_0001), node(0x8_0000_0001), false),
            (node(0x7_0000_0001), node(0x7_0000_0002), false),
        ];
        for (mut one, mut other, accepts) in cases {
            assert_eq!(one.review(PEER, other.origin(), Ok(())).is_ok(), accepts, "{one:?} {other:?}");
            assert_eq!(other.review(PEER, one.origin(), Ok(())).is_ok(), accepts, "{one:?} {other:?}");
        }
    }

    #[test]
    fn joined_node_trusts_no_earlier_connection_of_another_founding() {
        let other = NodeId(3);
        let mut joiner = FoundingState::new(SavedFounding::default(), true, NodeSet::from_iter([PEER, other]));
        joiner.connected(PEER, StoreId(2), Extensions { origin: node(0x7_0000_0000).origin(), ..Extensions::CLIENT });
        joiner.connected(other, StoreId::joining(1), Extensions::CLIENT);
        joiner.on_note(PEER, node(0x7_0000_0001).origin());
        joiner.on_saved(joiner.saved);
        assert_eq!([PEER, other].map(|peer| joiner.is_proven(peer)), [true, false]);
        joiner.on_note(other, node(0x8_0000_0001).origin());
        assert!(!joiner.is_proven(other));
    }

    #[test]
    fn founder_without_records_is_no_rival_of_a_running_cluster() {
        for running in [0x8_0000_0001, 0x7_0000_0001] {
            let mut founder = node(0x7_0000_0000);
            let mut member = node(running);
            member.rejected_by(PEER, over_the_wire(founder.review(PEER, member.origin(), Ok(()))));
            assert_eq!([founder.origin().rival, member.origin().rival], [running, 0].map(FoundingId::new));
        }
    }

    #[test]
    fn older_copy_founds_nothing_and_shows_no_cluster() {
        let mut copy = FoundingState::default();
        copy.rejected_by(NodeId(2), HelloError::RolledBack { expected: 9, found: 3 });
        assert!(!copy.may_found());
        assert!(!copy.origin().exists, "its peers may never have founded one");
    }
}
