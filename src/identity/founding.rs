//! A node's knowledge of its cluster's founding.
//!
//! Nodes with empty directories cannot tell a first start from lost disks. If they elect a leader, a second history
//! begins under the same name. Two rules prevent that, or reveal it:
//! - A node without entries takes part in no founding once a peer has shown that the cluster exists.
//! - Each founding has a random id. Nodes and clients reject a node with another one.
//!
//! The id of a restored or imported cluster has two halves. The upper half comes from the backup, so that nodes from
//! different backups reject each other before any election. The first leader draws the lower half, so that two restores
//! of one backup differ. Until a node knows the lower half, it states a *provisional* id, in which that half is 0.

use super::level::LevelStanding;
use crate::types::{ClusterLevel, FoundingId, Index, NodeId, NodeSet};
use crate::wire::founding::Origin;
use crate::wire::hello::{HelloError, Versions};

/// The beginning of a restored or imported cluster. All its first nodes have the same.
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
    /// The configured peers. Other nodes show nothing.
    peers: NodeSet,
    /// Whether some shard has an entry on this node.
    pub(crate) has_entries: bool,
    /// A peer that runs another founding.
    pub(crate) rival: Option<(NodeId, FoundingId)>,
    /// Whether a peer has rejected this directory as an older copy. Peers remember runs from before the founding too,
    /// so that does not show that the cluster exists, and the other nodes may still found it.
    is_older_copy: bool,
    /// Peers that have exchanged a greeting with this process, accepted or not.
    greeted: NodeSet,
    /// Peers that ran the last release when they connected last.
    pub(crate) earlier_peers: NodeSet,
}

impl FoundingState {
    /// Creates the state of a starting process.
    pub(crate) fn new(saved: SavedFounding, peers: NodeSet) -> FoundingState {
        FoundingState { saved, peers, ..FoundingState::default() }
    }

    pub(crate) fn origin(&self) -> Origin {
        let SavedFounding { founding, restored, exists, .. } = self.saved;
        let founding = founding.or(restored.map(|start| start.source.provisional()));
        Origin { founding, exists, rival: self.rival.map(|(_, rival)| rival) }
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
        if let (Some(expected), Some(found)) = (self.origin().founding, theirs.founding)
            && !expected.agrees_with(found)
        {
            self.rival = Some((peer, found));
            return Err(HelloError::Founding { expected, found });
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
            HelloError::Founding { expected, .. } => self.rival = Some((peer, expected)),
            _ => {}
        }
    }

    /// Records a new connection with a peer.
    pub(crate) fn connected(&mut self, peer: NodeId, versions: Versions) {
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
    use crate::types::StoreId;
    use crate::wire::hello::Greeting;
    use crate::wire::settings::ClusterSettings;

    const PEER: NodeId = NodeId(2);

    fn node(founding: u64) -> FoundingState {
        let saved =
            SavedFounding { founding: FoundingId::new(founding), exists: founding != 0, ..SavedFounding::default() };
        FoundingState::new(saved, NodeSet::from_iter([PEER]))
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
        acceptor.connected(PEER, Versions::OWN);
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
    fn older_copy_founds_nothing_and_shows_no_cluster() {
        let mut copy = FoundingState::default();
        copy.rejected_by(NodeId(2), HelloError::RolledBack { expected: 9, found: 3 });
        assert!(!copy.may_found());
        assert!(!copy.origin().exists, "its peers may never have founded one");
    }
}
