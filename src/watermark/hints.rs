//! The knowledge about engines that the lane of shard 0 shares with the other lanes and with the keeper of checkpoints.
//! No promise depends on it: it only decides where leaderships go, when a checkpoint is fetched, and for how long a log
//! keeps entries that it may drop.

use core::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use crate::types::progress::TransferProgress;
use crate::types::{NodeId, NodeSet};

/// Stands for the length of a checkpoint that no peer has. An engine that makes marks then saves one.
pub(crate) const ASKS_FOR_SAVE: u64 = u64::MAX;

/// The shared knowledge. All of it is empty in a cluster without a takeover.
#[derive(Debug, Default)]
pub(crate) struct EngineHints {
    home: AtomicU32,
    eligible: AtomicU64,
    impaired: AtomicU64,
    is_absent: AtomicBool,
    is_leading: AtomicBool,
    wants_copy: AtomicBool,
    saves: AtomicBool,
    has_peer_checkpoint: AtomicBool,
    has_diverged: AtomicBool,
    diverged_peers: AtomicU64,
    fetching_peers: AtomicU64,
    peers_fetched_bytes: AtomicU64,
    has_peer_laggard: AtomicBool,
    /// The lanes that lead a shard in which such a peer lags far behind.
    pub(crate) lanes_with_laggard: LaneTally,
    /// The length of the checkpoint that this node fetches, or catches up after. 0 otherwise, or [`ASKS_FOR_SAVE`].
    pub(crate) fetched_bytes: AtomicU64,
    /// The [`TransferProgress`] of a fetch that runs.
    fetch_progress: AtomicU64,
    /// Whether the catch-up after a fetch has come too late before.
    pub(crate) is_outrun: AtomicBool,
    /// Whether the log drops entries by a mark of the node's engine.
    pub(crate) counts_mark: AtomicBool,
    /// Whether the engine has started with tables that do not reach its mark.
    pub(crate) has_unmatched_mark: AtomicBool,
    /// Whether the node's disk says that a load has given another digest.
    pub(crate) has_differing_load: AtomicBool,
    /// The free space for each lane's log, besides that for the next checkpoint.
    spare_bytes: AtomicU64,
    /// The [`TableStanding`] on the node's disk.
    mark: AtomicU32,
    /// Whether an operator has chosen this node as the source of a resync.
    pub(crate) is_source: AtomicBool,
    /// The nanoseconds since the node has got its newest checkpoint, plus 1. 0 without a checkpoint.
    pub(crate) checkpoint_age: AtomicU64,
    /// The number and the source of an [`OrderedFetch`], and the keeper's encoded receipt.
    ordered_fetch: AtomicU64,
    fetch_receipt: AtomicU64,
    /// The lanes with streams that are full, slow, damaged or stalled.
    pub(crate) impaired_lanes: LaneTally,
    /// The lanes with streams whose disk hangs, or that are cut off.
    pub(crate) stalled_lanes: LaneTally,
}

/// The result of the comparisons of an engine's tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum TableStanding {
    #[default]
    Sound,
    /// They have differed from other tables, and have agreed with none since.
    Doubted,
    /// They have differed from a majority, and have neither agreed with one nor been replaced since.
    Diverged,
}

/// A step in an operator's replacement of the engine's tables. The node fetches nothing else while one is published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OrderedFetch {
    /// Never 0.
    pub(crate) number: u32,
    pub(crate) source: Option<NodeId>,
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
    /// This node's engine leads.
    pub(crate) is_leading: bool,
    /// No engine saves checkpoints on this node.
    pub(crate) wants_copy: bool,
    /// This node's engine can save checkpoints.
    pub(crate) saves: bool,
    /// The tables of this node's engine have diverged.
    pub(crate) has_diverged: bool,
    pub(crate) diverged_peers: NodeSet,
    /// The peers that fetch a checkpoint or catch up after it, and the length of the longest.
    pub(crate) fetching_peers: (NodeSet, u64),
    /// Whether another node leads a shard in which one of them lags far behind.
    pub(crate) has_peer_laggard: bool,
}

impl EngineHints {
    pub(crate) fn set_fetch_progress(&self, progress: Option<TransferProgress>) {
        self.fetch_progress.store(bytemuck::cast(progress.unwrap_or_default()), Ordering::Relaxed);
    }

    pub(crate) fn fetch_progress(&self) -> TransferProgress {
        bytemuck::cast(self.fetch_progress.load(Ordering::Relaxed))
    }

    pub(crate) fn publish(&self, hints: PublishedHints) {
        self.home.store(hints.home.map_or(0, |node| node.0), Ordering::Relaxed);
        self.eligible.store(hints.eligible.0, Ordering::Relaxed);
        self.impaired.store(hints.impaired.0, Ordering::Relaxed);
        self.is_absent.store(hints.is_absent, Ordering::Relaxed);
        self.is_leading.store(hints.is_leading, Ordering::Relaxed);
        self.wants_copy.store(hints.wants_copy, Ordering::Relaxed);
        self.saves.store(hints.saves, Ordering::Relaxed);
        self.has_diverged.store(hints.has_diverged, Ordering::Relaxed);
        self.diverged_peers.store(hints.diverged_peers.0, Ordering::Relaxed);
        let (peers, bytes) = hints.fetching_peers;
        // A lane that still sees the former peers must not see a length of 0.
        if !peers.is_empty() {
            self.peers_fetched_bytes.store(bytes, Ordering::Relaxed);
        }
        self.fetching_peers.store(peers.0, Ordering::Relaxed);
        self.has_peer_laggard.store(hints.has_peer_laggard, Ordering::Relaxed);
    }

    pub(crate) fn has_peer_laggard(&self) -> bool {
        self.has_peer_laggard.load(Ordering::Relaxed)
    }

    pub(crate) fn fetching_peers(&self) -> (NodeSet, u64) {
        (NodeSet(self.fetching_peers.load(Ordering::Relaxed)), self.peers_fetched_bytes.load(Ordering::Relaxed))
    }

    pub(crate) fn spare_bytes(&self) -> u64 {
        self.spare_bytes.load(Ordering::Relaxed)
    }

    #[cfg(any(feature = "node", feature = "sim"))]
    pub(crate) fn set_spare_bytes(&self, bytes: u64) {
        self.spare_bytes.store(bytes, Ordering::Relaxed);
    }

    #[cfg(feature = "node")]
    pub(crate) fn diverged_peers(&self) -> NodeSet {
        NodeSet(self.diverged_peers.load(Ordering::Relaxed))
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

    pub(crate) fn saves(&self) -> bool {
        self.saves.load(Ordering::Relaxed)
    }

    pub(crate) fn is_absent(&self) -> bool {
        self.is_absent.load(Ordering::Relaxed)
    }

    #[inline]
    pub(crate) fn is_leading(&self) -> bool {
        self.is_leading.load(Ordering::Relaxed)
    }

    pub(crate) fn wants_copy(&self) -> bool {
        self.wants_copy.load(Ordering::Relaxed)
    }

    /// Whether peers may fetch this node's checkpoints.
    pub(crate) fn shares_checkpoints(&self) -> bool {
        match self.mark() {
            TableStanding::Sound => !self.has_diverged.load(Ordering::Relaxed),
            TableStanding::Doubted => self.is_source.load(Ordering::Relaxed),
            TableStanding::Diverged => false,
        }
    }

    pub(crate) fn mark(&self) -> TableStanding {
        [TableStanding::Sound, TableStanding::Doubted, TableStanding::Diverged]
            [self.mark.load(Ordering::Relaxed) as usize]
    }

    pub(crate) fn set_mark(&self, standing: TableStanding) {
        self.mark.store(standing as u32, Ordering::Relaxed);
    }

    pub(crate) fn order_fetch(&self, order: Option<OrderedFetch>) {
        let words = order.map_or([0; 2], |order| [order.number, order.source.map_or(0, |node| node.0)]);
        self.ordered_fetch.store(bytemuck::cast(words), Ordering::Release);
    }

    pub(crate) fn ordered_fetch(&self) -> Option<OrderedFetch> {
        let [number, source]: [u32; 2] = bytemuck::cast(self.ordered_fetch.load(Ordering::Acquire));
        (number != 0).then_some(OrderedFetch { number, source: (source != 0).then_some(NodeId(source)) })
    }

    pub(crate) fn report_fetch(&self, receipt: u64) {
        self.fetch_receipt.store(receipt, Ordering::Release);
    }

    pub(crate) fn fetch_receipt(&self) -> u64 {
        self.fetch_receipt.load(Ordering::Acquire)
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
