//! The knowledge that a lane shares with its links and with the other lanes of its node.

use crate::identity::FoundingState;
use crate::io::LinkFallback;
use crate::types::{ClusterLevel, Incarnation, NodeId, NodeSet};

/// The node around a lane: see [`Observer::host`](super::Observer::host). No record waits for these calls.
pub trait LaneHost {
    /// Returns the tag of the data directory with which a peer has connected: see [`crate::types::StoreId::tag`].
    fn tag_of(&self, peer: NodeId) -> u32;

    /// Returns the incarnation of this node's data directory at the start. It is stored outside the log.
    fn own_incarnation(&self) -> u32;

    /// Returns a number that is stored outside the log, and that rises at least at each start with a shard in doubt.
    /// Such a shard may skip to a term of 65,536 times this number.
    fn doubtful_starts(&self) -> u64 {
        self.own_incarnation().into()
    }

    /// Returns the peers whose data directory this node has rejected since they last connected.
    fn rejected(&self) -> NodeSet;

    /// Returns the peers to which the lane fails to hold its lifelines.
    fn missing_lifelines(&self) -> NodeSet;

    /// Returns whether the data directory has vanished since the start.
    fn has_lost_directory(&self) -> bool {
        false
    }

    /// Returns whether the last engine that wanted to attach was refused because of its library.
    fn has_refused_engine(&self) -> bool {
        false
    }

    /// Returns the continuous backups that the node knew at its start, as they were given to
    /// [`LaneHost::store_backups`].
    fn stored_backups(&self) -> &[u8] {
        &[]
    }

    /// Stores the continuous backups that the node knows, without waiting for the disk.
    fn store_backups(&mut self, _rows: &[u8]) {}

    /// Returns whether the last node on this data directory had an earlier release.
    fn is_upgraded(&self) -> bool {
        false
    }

    /// Returns the peers that the preferred link is not used for.
    fn fallback(&self) -> LinkFallback;

    /// Calls `change` with the node's knowledge of its cluster's founding.
    fn change_founding(&mut self, change: &mut dyn FnMut(&mut FoundingState));

    /// Returns the level of the cluster that this node will know after a crash.
    fn durable_level(&self) -> ClusterLevel;

    /// Returns whether a peer has recently greeted with another founding.
    fn has_rival(&self) -> bool {
        false
    }

    /// Returns whether a peer has rejected this node's data directory, because it has met a later one.
    fn is_older_copy(&self) -> bool {
        false
    }

    /// Returns whether this node has an empty data directory, and has not joined a founding.
    fn awaits_cluster(&self) -> bool {
        false
    }

    /// Returns whether this node, whose lane has no entries, may help to elect a leader with an empty log.
    fn allows_founding(&mut self) -> bool;

    /// Records the new number of a peer's data directory. Returns false if that process is not connected.
    fn raise_incarnation(&mut self, peer: NodeId, raised: Incarnation) -> bool;
}

/// The host of a lane in a test or a benchmark. Its peers keep their first data directory.
#[derive(Debug, Default)]
pub struct FixedHost {
    pub(crate) founding: FoundingState,
    pub(crate) incarnation: u32,
    /// Whether each save of a new level fails.
    pub(crate) cannot_save: bool,
}

impl LaneHost for FixedHost {
    fn tag_of(&self, _: NodeId) -> u32 {
        0
    }

    fn own_incarnation(&self) -> u32 {
        self.incarnation
    }

    fn rejected(&self) -> NodeSet {
        NodeSet::default()
    }

    fn missing_lifelines(&self) -> NodeSet {
        NodeSet::default()
    }

    fn fallback(&self) -> LinkFallback {
        LinkFallback::default()
    }

    fn change_founding(&mut self, change: &mut dyn FnMut(&mut FoundingState)) {
        change(&mut self.founding);
    }

    fn durable_level(&self) -> ClusterLevel {
        let saved = &self.founding.saved;
        if self.cannot_save { saved.level.cluster } else { saved.level_to_save().cluster }
    }

    fn allows_founding(&mut self) -> bool {
        self.founding.may_found()
    }

    fn raise_incarnation(&mut self, _: NodeId, _: Incarnation) -> bool {
        true
    }
}
