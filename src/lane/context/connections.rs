//! The peers that are connected to the lane.

use crate::types::{NodeId, NodeSet, StoreTags};

/// The data directories with which the peers have connected.
#[derive(Default)]
pub(crate) struct ConnectedPeers {
    connected: NodeSet,
    /// The peers that have ever connected to this lane.
    met: NodeSet,
    /// The peers that the configuration no longer has.
    pub(crate) deleted: NodeSet,
    /// Tags of the present and former connections.
    stores: StoreTags,
    /// A peer has granted a vote, or an entry has committed, in this turn.
    pub(crate) have_peers_promised: bool,
    /// A peer has connected or become a member since the link last pinned its peers, or it never has.
    pub(crate) has_new_peers: bool,
}

impl ConnectedPeers {
    pub(super) fn new() -> ConnectedPeers {
        ConnectedPeers { has_new_peers: true, ..ConnectedPeers::default() }
    }

    pub(crate) fn insert(&mut self, peer: NodeId, store_tag: u32) {
        self.connected.insert(peer);
        self.met.insert(peer);
        self.stores.set(peer, store_tag);
    }

    pub(crate) fn remove(&mut self, peer: NodeId) {
        self.connected = self.connected.difference(NodeSet::from_iter([peer]));
    }

    /// Returns the peers that are connected now.
    pub(crate) fn connected(&self) -> NodeSet {
        self.connected
    }

    /// Returns the peers that have ever connected to this lane.
    pub(crate) fn met(&self) -> NodeSet {
        self.met
    }

    /// The tag of a connected peer's directory.
    pub(crate) fn store_tag(&self, peer: NodeId) -> Option<u32> {
        self.connected.contains(peer).then(|| self.stores.of(peer))
    }

    /// The tag of the directory with which a peer connected last.
    pub(crate) fn last_tag(&self, peer: NodeId) -> u32 {
        self.stores.of(peer)
    }
}
