//! [`LaneEvent`]: what a lane reports to the node's supervising thread.

use super::error::{NodeError, StartError};
use crate::ring::transport::AttachQueue;
use crate::types::LaneId;

/// Event from a lane to its node. The last one is [`LaneEvent::StartFailed`] or [`LaneEvent::Stopped`].
#[derive(Debug)]
pub(super) enum LaneEvent {
    /// The lane runs. Engines attach through this queue, which also wakes the lane.
    Ready(LaneId, AttachQueue),
    StartFailed(Box<StartError>),
    /// The known data directories of the peers have changed, or the knowledge of the cluster's founding.
    PeersChanged,
    /// The continuous backups that the node knows have changed. These are their rows.
    BackupsChanged(Vec<u8>),
    /// A peer has rejected this node's data directory as an older copy.
    RejectedAsOlder,
    /// The lane's log durably states the doubts of a copied data directory. Sent once.
    DoubtsRecorded,
    /// After a panic, the lane's connections and rings are dropped too, so its clients and engines see the end.
    Stopped(LaneId, Result<(), NodeError>),
}
