//! The knowledge about engines that the lane of shard 0 shares with the other lanes and with the keeper of checkpoints.
//! No promise depends on it: it only decides where leaderships go, and when a checkpoint is fetched.

use core::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use crate::types::{NodeId, NodeSet};

/// The shared knowledge. All of it is empty in a cluster without a takeover.
#[derive(Debug, Default)]
pub(crate) struct EngineHints {
    home: AtomicU32,
    eligible: AtomicU64,
    impaired: AtomicU64,
    is_absent: AtomicBool,
    wants_copy: AtomicBool,
    has_peer_checkpoint: AtomicBool,
    /// The lanes with streams that are full, slow, damaged or stalled.
    pub(crate) impaired_lanes: LaneTally,
    /// The lanes with streams whose disk hangs, or that are cut off.
    pub(crate) stalled_lanes: LaneTally,
}

/// The number of this node's lanes that are in some state.
#[derive(Debug, Default)]
pub(crate) struct LaneTally(AtomicU32);

impl LaneTally {
    /// Notes whether one lane was in the state, and whether it is now.
    pub(crate) fn update(&self, was_in: bool, is_in: bool) {
        self.0.fetch_add(u32::from(is_in).wrapping_sub(was_in.into()), Ordering::Relaxed);
    }

    pub(crate) fn has_any(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }
}

/// The values that the lane of shard 0 publishes together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PublishedHints {
    /// Another node that is to lead all streams, because it leads shard 0 and its engine is eligible. Any other
    /// voter while this node is cut off from shard 0.
    pub(crate) home: Option<NodeId>,
    /// Voters whose engine has caught up and may lead.
    pub(crate) eligible: NodeSet,
    /// Nodes with an impaired lane that has streams.
    pub(crate) impaired: NodeSet,
    /// The cluster has a takeover, and this node has no engine.
    pub(crate) is_absent: bool,
    /// No engine saves checkpoints on this node.
    pub(crate) wants_copy: bool,
}

impl EngineHints {
    pub(crate) fn publish(&self, hints: PublishedHints) {
        self.home.store(hints.home.map_or(0, |node| node.0), Ordering::Relaxed);
        self.eligible.store(hints.eligible.0, Ordering::Relaxed);
        self.impaired.store(hints.impaired.0, Ordering::Relaxed);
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

    pub(crate) fn impaired(&self) -> NodeSet {
        NodeSet(self.impaired.load(Ordering::Relaxed))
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
