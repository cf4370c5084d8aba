//! Chooses who leads next. Every planned transfer states its [`HandoverReason`], and [`successors`] weighs the voters.
//!
//! The caller decides when to try, and takes the next successor after a failed attempt. An engine leads only if its
//! node leads all streams. So for a stream, the engine and all lanes of a node count.

use alloc::vec::Vec;
use core::cmp::Reverse;

use super::Fitness;
use crate::types::{Index, NodeId};

/// The reason why a leader looks for a successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HandoverReason {
    /// The node stops.
    Stopping,
    /// The node is no voter any more.
    Leaving,
    /// The log is full. A successor must hold this entry, because further entries may fill its log, too.
    LogFull(Index),
    /// The leader cannot read this entry.
    LogDamaged(Index),
    /// The log's files are gone. The node still serves, because other voters store the entries.
    LogLost,
    /// The disk finishes no writes. Even a node with a full log or a slow disk serves better.
    DiskStalled,
    /// The disk or the core is slow, but the node serves.
    Slow,
    /// The followers that this leader reaches cannot write.
    Blocked,
    /// The own engine does not lead. It is overdue if it has had its time to begin.
    NoLeadingEngine { is_overdue: bool },
    /// The own engine leads, and another engine has requested the lead.
    EngineRequests,
    /// The own engine leads, and has lagged for long.
    EngineCrawls,
    /// This node leads shard 0, which the other streams follow.
    Following(NodeId),
    /// This node is the shard's preferred leader.
    Balance(NodeId),
    /// A client has named this node.
    Requested(NodeId),
    /// An operator wants the shard on any other node, where it can stay.
    Evacuation,
}

/// How soon the engine beside a node could lead, the worst first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EngineRank {
    /// The node has no eligible engine, or the shard is no stream.
    #[default]
    Unable,
    Saving,
    /// The engine has caught up, but has lagged a moment ago.
    Unsteady,
    Ready,
    Requesting,
}

/// A voter, as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Contender {
    pub(crate) node: NodeId,
    /// Whether the leader has heard it within the election timeout.
    pub(crate) is_heard: bool,
    /// Whether it answers each heartbeat in time, and receives appends.
    pub(crate) is_responsive: bool,
    /// Whether it lacks entries that were committed a while ago.
    pub(crate) is_behind: bool,
    pub(crate) durable: Index,
    /// Its fitness for this shard.
    pub(crate) fitness: Fitness,
    /// For a stream: whether any lane with streams is full, slow or damaged there.
    pub(crate) has_impaired_lane: bool,
    pub(crate) engine: EngineRank,
}

impl Contender {
    /// Creates a voter that has no fault and no engine.
    pub(crate) fn sound(node: NodeId) -> Contender {
        Contender {
            node,
            is_heard: true,
            is_responsive: true,
            is_behind: false,
            durable: Index::ZERO,
            fitness: Fitness::Fit,
            has_impaired_lane: false,
            engine: EngineRank::Unable,
        }
    }

    fn can_take_over(&self) -> bool {
        self.is_heard && self.fitness != Fitness::Stalled
    }

    fn has_engine(&self) -> bool {
        self.engine >= EngineRank::Saving
    }

    fn is_impaired(&self) -> bool {
        self.fitness != Fitness::Fit || self.has_impaired_lane
    }

    fn is_sound(&self) -> bool {
        !self.is_impaired() && !self.is_behind
    }
}

/// Returns the followers that may take over from the leader `own`, the best first.
pub(crate) fn successors(
    reason: HandoverReason,
    own: &Contender,
    followers: impl Iterator<Item = Contender>,
) -> Vec<Contender> {
    let mut found: Vec<Contender> = followers.filter(|next| is_admitted(reason, own, next)).collect();
    // These reasons admit an unsound node only as a last resort.
    if matches!(reason, HandoverReason::NoLeadingEngine { .. } | HandoverReason::Evacuation)
        && found.iter().any(Contender::is_sound)
    {
        found.retain(Contender::is_sound);
    }
    let is_fit = |next: &Contender| next.fitness == Fitness::Fit;
    if reason == HandoverReason::DiskStalled && found.iter().any(is_fit) {
        found.retain(is_fit);
    }
    found.sort_by_key(|next| {
        let engine = (next.has_engine() && next.can_take_over()).then_some((next.is_sound(), next.engine));
        (Reverse(engine), !next.is_responsive, next.fitness, Reverse(next.durable))
    });
    found
}

/// Whether `next` may take over from the leader `own`, if no better follower exists.
pub(crate) fn is_admitted(reason: HandoverReason, own: &Contender, next: &Contender) -> bool {
    let is_fit = next.fitness == Fitness::Fit && (next.is_heard || next.is_responsive);
    // A stream returns to an eligible engine, unless the engine of its new leader can serve.
    let stays_there = |least: EngineRank| !own.has_engine() || next.engine >= least && !next.has_impaired_lane;
    match reason {
        HandoverReason::Stopping | HandoverReason::Leaving => true,
        HandoverReason::DiskStalled => is_fit || next.can_take_over(),
        HandoverReason::Blocked => is_fit,
        HandoverReason::LogDamaged(entry) => is_fit && next.durable >= entry,
        HandoverReason::LogFull(last) => is_fit && next.durable >= last && stays_there(EngineRank::Saving),
        HandoverReason::Slow | HandoverReason::LogLost => {
            is_fit && next.is_responsive && stays_there(EngineRank::Saving)
        }
        _ if !next.can_take_over() => false,
        HandoverReason::NoLeadingEngine { is_overdue } => {
            let is_better = is_overdue || own.is_impaired() || next.engine > own.engine;
            next.has_engine() && (!own.has_engine() || is_better && next.is_sound())
        }
        HandoverReason::EngineRequests => next.is_sound() && next.engine == EngineRank::Requesting,
        HandoverReason::EngineCrawls => next.is_sound() && next.engine >= EngineRank::Ready,
        HandoverReason::Following(node) | HandoverReason::Balance(node) | HandoverReason::Requested(node) => {
            // An impaired node would pass the stream back to an engine that can serve.
            next.node == node && !(next.is_impaired() && own.has_engine() && !own.is_impaired())
        }
        HandoverReason::Evacuation => {
            // A shard loses nothing by a move from one full log to another.
            let is_no_worse = !next.is_impaired() || own.is_impaired();
            !next.is_behind && is_no_worse && (!own.has_engine() || next.engine >= EngineRank::Saving)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::EngineRank::*;
    use super::HandoverReason::*;
    use super::*;

    const LAST: Index = Index::ZERO;

    fn voter(id: u32, engine: EngineRank, has_impaired_lane: bool) -> Contender {
        Contender { engine, has_impaired_lane, ..Contender::sound(NodeId(id)) }
    }

    fn chosen(reason: HandoverReason, own: Contender, followers: &[Contender]) -> Vec<u32> {
        successors(reason, &own, followers.iter().copied()).iter().map(|next| next.node.0).collect()
    }

    #[test]
    fn each_reason_prefers_an_engine_with_sound_lanes() {
        let followers = [voter(2, Unable, false), voter(3, Ready, true), voter(4, Ready, false)];
        for reason in [Stopping, Leaving, DiskStalled, Blocked, LogDamaged(LAST)] {
            assert_eq!(chosen(reason, voter(1, Ready, true), &followers), [4, 3, 2], "{reason:?}");
        }
        for reason in [LogFull(LAST), LogLost, Slow, NoLeadingEngine { is_overdue: false }, EngineCrawls, Evacuation] {
            assert_eq!(chosen(reason, voter(1, Ready, true), &followers), [4], "{reason:?}");
        }
    }

    #[test]
    fn stream_that_leaves_a_full_lane_does_not_return_and_shard_0_joins_it() {
        let full = voter(1, Ready, true);
        let vacancy = NoLeadingEngine { is_overdue: false };
        for engine in [Unable, Saving, Unsteady, Ready, Requesting] {
            for other in [false, true].map(|is_impaired| voter(2, engine, is_impaired)) {
                let leaves = chosen(LogFull(LAST), full, &[other]) == [2];
                assert_eq!(chosen(vacancy, full, &[other]) == [2], leaves, "{other:?}");
                for back in [Following(full.node), Requested(full.node)] {
                    assert_eq!(chosen(back, other, &[full]) == [1], !leaves, "{other:?}");
                }
            }
        }
    }

    #[test]
    fn stalled_leader_yields_to_an_impaired_follower_only_as_a_last_resort() {
        let own = Contender { fitness: Fitness::Stalled, ..voter(1, Ready, true) };
        let stalled = Contender { fitness: Fitness::Stalled, ..voter(2, Ready, true) };
        let full = Contender { fitness: Fitness::Impaired, ..voter(3, Ready, true) };
        assert_eq!(chosen(DiskStalled, own, &[stalled, full]), [3]);
        assert_eq!(chosen(DiskStalled, own, &[stalled, full, voter(4, Unable, false)]), [4]);
    }

    #[test]
    fn crawling_engine_yields_only_to_an_engine_that_keeps_up() {
        let followers = [voter(2, Unsteady, false), voter(3, Saving, false), voter(4, Ready, false)];
        assert_eq!(chosen(EngineCrawls, voter(1, Ready, false), &followers), [4]);
    }
}
