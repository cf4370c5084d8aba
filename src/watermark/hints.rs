//! The knowledge about engines that the lane of shard 0 shares with the other lanes and with the keeper of checkpoints.
//! No promise depends on it: it only decides where leaderships go, and when a checkpoint is fetched.

use core::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use crate::types::{NodeId, NodeSet};

/// The shared knowledge. All of it is empty in a cluster without a takeover.
#[derive(Debug, Default)]
pub(crate) struct EngineHints {
    home: AtomicU32,
    eligible: AtomicU64,
    is_absent: AtomicBool,
    wants_copy: AtomicBool,
    has_peer_checkpoint: AtomicBool,
}

/// The values that the lane of shard 0 publishes together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PublishedHints {
    /// Another node that is to lead all streams, because it leads shard 0 and its engine is eligible. Any other
    /// voter while this node is cut off from shard 0.
    pub(crate) home: Option<NodeId>,
    /// Voters whose engine has caught up and may lead.
    pub(crate) eligible: NodeSet,
    /// The cluster has a takeover, and this node has no engine.
    pub(crate) is_absent: bool,
    /// No engine saves checkpoints on this node.
    pub(crate) wants_copy: bool,
}

impl EngineHints {
    pub(crate) fn publish(&self, hints: PublishedHints) {
        self.home.store(hints.home.map_or(0, |node| node.0), Ordering::Relaxed);
        self.eligible.store(hints.eligible.0, Ordering::Relaxed);
        self.is_absent.store(hints.is_absent, Ordering::Relaxed);
        self.wants_copy.store(hints.wants_copy, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn home(&self) -> Option<NodeId> {
        Some(NodeId(self.home.load(Ordering::Relaxed))).filter(|node| node.0 != 0)
    }

    pub(crate) fn eligible(&self) -> NodeSet {
        NodeSet(self.eligible.load(Ordering::Relaxed))
    }

    pub(crate) fn is_absent(&self) -> bool {
        self.is_absent.load(Ordering::Relaxed)
    }

    pub(crate) fn wants_copy(&self) -> bool {
        self.wants_copy.load(Ordering::Relaxed)
    }

    /// Reports that a peer has a new checkpoint.
    pub(crate) fn report_peer_checkpoint(&self) {
        self.has_peer_checkpoint.store(true, Ordering::Relaxed);
    }

    /// Returns whether a peer has got a new checkpoint since the last call.
    #[cfg(feature = "node")]
    pub(crate) fn take_peer_checkpoint(&self) -> bool {
        self.has_peer_checkpoint.swap(false, Ordering::Relaxed)
    }
}
