//! The shards that rest with each peer, and so share the lane's [heartbeats](crate::lane::peers::heartbeats).

use alloc::vec::Vec;
use core::time::Duration;

use super::shard_set::ShardSet;
use crate::lane::LaneOptions;
use crate::types::{NodeId, Time};
use crate::wire::frame::{FrameBuilder, FrameKind};

pub(crate) struct Heartbeats {
    pub(crate) peers: Vec<PeerHeartbeats>,
    pub(crate) next_at: Time,
    pub(crate) frame: FrameBuilder,
}

pub(crate) struct PeerHeartbeats {
    pub(crate) id: NodeId,
    /// Resting shards that this node leads, in which the peer has the whole log.
    pub(crate) level: ShardSet,
    /// Resting shards that this node leads, in which the peer is absent.
    pub(crate) absent: ShardSet,
    /// When the peer has last answered the lane, or a shard of `level` before its rest.
    pub(crate) answered_at: Time,
    /// Resting shards that the peer leads.
    pub(crate) followed: ShardSet,
    /// When the peer's last heartbeat arrived.
    pub(crate) heard_at: Time,
    /// Shards of that heartbeat that do not rest on this node.
    pub(crate) refused: ShardSet,
    pub(crate) is_answer_due: bool,
}

impl Heartbeats {
    pub(crate) fn new(options: &LaneOptions, shards: usize, now: Time) -> Heartbeats {
        let peers = options.peers.iter().map(|id| PeerHeartbeats::new(*id, shards)).collect();
        let next_at = if shards > 1 && !options.peers.is_empty() { now } else { Time::NEVER };
        Heartbeats { peers, next_at, frame: FrameBuilder::new(FrameKind::Heartbeat) }
    }

    pub(crate) fn add_peer(&mut self, id: NodeId, shards: usize, now: Time) {
        self.peers.push(PeerHeartbeats::new(id, shards));
        if shards > 1 && self.next_at == Time::NEVER {
            self.next_at = now;
        }
    }

    /// Extends all deadlines for peers by a time during which this lane did not run.
    pub(crate) fn extend_deadlines(&mut self, by: Duration) {
        for peer in &mut self.peers {
            peer.answered_at = peer.answered_at.plus(by);
            peer.heard_at = peer.heard_at.plus(by);
        }
    }

    pub(crate) fn slot_of(&self, peer: NodeId) -> Option<usize> {
        self.peers.iter().position(|it| it.id == peer)
    }
}

impl PeerHeartbeats {
    fn new(id: NodeId, shards: usize) -> PeerHeartbeats {
        PeerHeartbeats {
            id,
            level: ShardSet::new(shards),
            absent: ShardSet::new(shards),
            answered_at: Time(0),
            followed: ShardSet::new(shards),
            heard_at: Time(0),
            refused: ShardSet::new(shards),
            is_answer_due: false,
        }
    }
}
