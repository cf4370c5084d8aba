//! The messages and formats that each peer understands. A peer's greeting is the only source.

use super::hello::{Extensions, LIFELINES_SINCE};
use crate::limits::REWRITTEN_LOG_VERSION;
use crate::types::{NodeId, NodeSet};

/// An ability that the nodes of some release lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Feature {
    /// Entries with releases, members and stored states.
    Releases,
    /// Frames that raise an incarnation.
    Incarnations,
    /// Notes on the founding, and requests for copies of entries.
    Founding,
    /// Heartbeats of a whole lane, and messages of gateways.
    LaneFrames,
    /// Lifelines.
    Lifelines,
    /// Log format 3, with rewritten entries.
    Rewrites,
    /// Notes on engines, and surveys of logs.
    Surveys,
    /// Writers, and log format 4.
    Writers,
    /// No `compatible_with` holds version 2 of Kafka's journals back.
    AllowsJournal2,
    /// No `compatible_with` holds writers back.
    AllowsWriters,
    /// Sketches of logs with a checksum.
    CheckedSketches,
    /// Read indexes of every stream for the engine of a follower.
    StreamReads,
    /// Notes with the progress of an engine.
    EngineProgress,
    /// Notes with the charter of a shard.
    Charters,
    /// The node holds no way back open.
    LeavesEarlier,
    /// Acknowledgements that report a spent reserve of the log.
    SpentReserves,
}

impl Feature {
    const ALL: [Feature; 16] = [
        Feature::Releases,
        Feature::Incarnations,
        Feature::Founding,
        Feature::LaneFrames,
        Feature::Lifelines,
        Feature::Rewrites,
        Feature::Surveys,
        Feature::Writers,
        Feature::AllowsJournal2,
        Feature::AllowsWriters,
        Feature::CheckedSketches,
        Feature::StreamReads,
        Feature::EngineProgress,
        Feature::Charters,
        Feature::LeavesEarlier,
        Feature::SpentReserves,
    ];

    /// Returns whether the sender of a greeting has this feature.
    pub(crate) fn is_stated_in(self, greeting: &Extensions) -> bool {
        let versions = greeting.versions;
        match self {
            Feature::Releases => greeting.incarnation.is_known(),
            Feature::Incarnations => versions.wire_max >= super::incarnation::WIRE_VERSION,
            Feature::Founding | Feature::LaneFrames => greeting.shape != 0,
            Feature::Lifelines => versions.wire_max >= LIFELINES_SINCE,
            Feature::Rewrites => versions.format_max >= REWRITTEN_LOG_VERSION,
            Feature::Surveys => versions.wire_max >= super::engine::LEASES_SINCE,
            Feature::Writers => versions.wire_max >= super::client::WRITERS_SINCE,
            Feature::CheckedSketches => versions.wire_max >= super::repair::CHECKED_SKETCHES_SINCE,
            Feature::StreamReads | Feature::EngineProgress => versions.wire_max >= super::engine::ADVICE_SINCE,
            Feature::Charters => versions.wire_max >= super::charter::CHARTERS_SINCE,
            Feature::SpentReserves => versions.wire_max >= super::peer::SPENT_RESERVES_SINCE,
            Feature::LeavesEarlier => greeting.origin.held_format == 0,
            Feature::AllowsJournal2 => !(1..REWRITTEN_LOG_VERSION).contains(&greeting.origin.held_format),
            Feature::AllowsWriters => !(1..=REWRITTEN_LOG_VERSION).contains(&greeting.origin.held_format),
        }
    }
}

/// The features of each peer, as of its last connection. Nothing is known of a peer that has never connected.
#[derive(Clone, Copy, Debug, Default)]
pub struct PeerFeatures {
    with: [NodeSet; Feature::ALL.len()],
    without: [NodeSet; Feature::ALL.len()],
}

impl PeerFeatures {
    /// Replaces the record of a peer that has connected.
    pub(crate) fn note_greeting(&mut self, peer: NodeId, greeting: &Extensions) {
        for feature in Feature::ALL {
            self.set(peer, feature, feature.is_stated_in(greeting));
        }
    }

    /// Records whether a peer has a feature.
    pub fn set(&mut self, peer: NodeId, feature: Feature, has_it: bool) {
        let sets = (&mut self.with[feature as usize], &mut self.without[feature as usize]);
        let (joined, left) = if has_it { sets } else { (sets.1, sets.0) };
        joined.insert(peer);
        *left = left.without(peer);
    }

    /// Returns the peers that are known to have a feature.
    pub(crate) fn with(&self, feature: Feature) -> NodeSet {
        self.with[feature as usize]
    }

    /// Returns the peers that are known to lack a feature.
    pub(crate) fn without(&self, feature: Feature) -> NodeSet {
        self.without[feature as usize]
    }
}
