//! The peers that lag, and the shards whose entries wait for a round of [catch-up](crate::lane::peers::catch_up).

use alloc::vec::Vec;

use super::shard_set::ShardSet;
use super::timers::Timers;
use crate::lane::LaneOptions;
use crate::limits::APPEND_BYTES_MAX;
use crate::types::progress::TransferMeter;
use crate::types::{Index, NodeId, NodeSet, Time};

/// The part of the log that a round covers, unless there is a hurry.
pub(crate) const ROUND_BYTES: u64 = 256 << 10;

/// The largest part of the log that a round covers. A peer that lacks more than this lags.
pub(crate) const ROUND_BYTES_MAX: u64 = APPEND_BYTES_MAX as u64;

pub(crate) struct CatchUps {
    pub(crate) peers: Vec<PeerCatchUp>,
    pub(crate) lagging: NodeSet,
    /// The shards with unsent entries that the last survey found.
    pub(crate) queue: Vec<Queued>,
}

pub(crate) struct PeerCatchUp {
    pub(crate) id: NodeId,
    /// Shards whose entries go in rounds.
    pub(crate) shards: ShardSet,
    pub(crate) heard_at: Time,
    /// When all shards know what the peer has missed in its last absence.
    pub(crate) surveyed_at: Time,
    /// When to check whether a round can start.
    pub(crate) look_at: Time,
    pub(crate) is_needed: bool,
    /// The entry for which the last read was started, and the position of its shard.
    pub(crate) read_for: Option<(usize, Index)>,
    /// The offset at which the last round began.
    pub(crate) round_offset: u64,
    /// Bytes that the growth of the log entitles the peer to, as of the offset `owed_until`.
    pub(crate) owed_bytes: u64,
    pub(crate) owed_until: u64,
    pub(crate) meter: TransferMeter,
    /// The end of the log when the catch-up began.
    pub(crate) first_end: Option<WrittenEnd>,
}

/// The end of a log, as an offset and as the length of the records that were written.
#[derive(Clone, Copy)]
pub(crate) struct WrittenEnd {
    pub(crate) offset: u64,
    pub(crate) record_bytes: u64,
}

#[derive(Clone, Copy)]
pub(crate) struct Queued {
    pub(crate) position: usize,
    pub(crate) index: Index,
    pub(crate) offset: u64,
    pub(crate) has_room: bool,
}

impl CatchUps {
    pub(crate) fn new(options: &LaneOptions, shards: usize) -> CatchUps {
        let peers = options.peers.iter().map(|id| PeerCatchUp::new(*id, shards)).collect();
        CatchUps { peers, lagging: NodeSet::default(), queue: Vec::new() }
    }

    pub(crate) fn add_peer(&mut self, id: NodeId, shards: usize) {
        self.peers.push(PeerCatchUp::new(id, shards));
    }

    /// Lets the lane check at this time whether a round for a peer can start.
    pub(crate) fn look_at(&mut self, slot: usize, at: Time, timers: &mut Timers) {
        self.peers[slot].look_at = at;
        timers.wake_by(at);
    }

    pub(crate) fn slot_of(&self, peer: NodeId) -> Option<usize> {
        self.peers.iter().position(|it| it.id == peer)
    }
}

impl PeerCatchUp {
    fn new(id: NodeId, shards: usize) -> PeerCatchUp {
        PeerCatchUp {
            id,
            shards: ShardSet::new(shards),
            heard_at: Time(0),
            surveyed_at: Time(0),
            look_at: Time::NEVER,
            is_needed: false,
            read_for: None,
            round_offset: 0,
            owed_bytes: 0,
            owed_until: 0,
            meter: TransferMeter::default(),
            first_end: None,
        }
    }

    /// Estimates the bytes that the peer lacks from an offset on. Small commits lengthen the log mostly by padding,
    /// which is not sent.
    pub(crate) fn left_bytes(&mut self, offset: u64, end: WrittenEnd) -> u64 {
        let first = *self.first_end.get_or_insert(end);
        let grown_bytes = end.offset.saturating_sub(first.offset).max(1);
        let unsent_share = end.offset.saturating_sub(offset.max(first.offset)) as f64 / grown_bytes as f64;
        first.offset.saturating_sub(offset) + (unsent_share * (end.record_bytes - first.record_bytes) as f64) as u64
    }
}
