//! The reasons and events that a lane reports to its [`Observer`](super::Observer).

use core::fmt;
use core::time::Duration;

use crate::raft::Fitness;
use crate::types::NodeId;
use crate::wire::engine::EngineState;

/// The reason why a lane cannot serve as leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Impairment {
    /// The log accepts no more records.
    LogFull,
    /// The disk has finished no write for an election timeout.
    DiskStalled,
    /// The disk has been much slower than the disks of a majority.
    DiskSlow,
    /// The lane has been getting its core too late to keep its timers.
    CoreOverloaded,
    /// An entry that the shard needs is damaged, and no peer has sent a copy. Or the log has lost its files.
    LogDamaged,
}

impl Impairment {
    pub(crate) fn fitness(self) -> Fitness {
        if self == Impairment::DiskStalled { Fitness::Stalled } else { Fitness::Impaired }
    }

    /// Whether the lane still serves, but too slowly.
    pub(super) fn is_slowness(self) -> bool {
        matches!(self, Impairment::DiskSlow | Impairment::CoreOverloaded)
    }
}

impl fmt::Display for Impairment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Impairment::LogFull => "the log is full",
            Impairment::DiskStalled => "the disk has finished no write for an election timeout",
            Impairment::DiskSlow => "the disk is much slower than those of the other nodes",
            Impairment::CoreOverloaded => "the lane gets its core too late to keep its timers",
            Impairment::LogDamaged => "a part of the log is damaged or deleted, and no other node has sent a copy",
        })
    }
}

/// An event about engines, for the node's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum EngineEvent {
    /// The engine beside this node has begun a lease.
    Attached,
    /// The engine beside this node has disconnected.
    Ended,
    /// The engine beside this node has not renewed its lease for this time.
    Silent(Duration),
    /// The engine beside this node has a library below the level of the cluster, and gets no lease.
    Refused,
    /// This node passes shard 0 to the node, while its own engine is in the state.
    LeadPassed(NodeId, EngineState),
}

impl fmt::Display for EngineEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EngineEvent::Attached => f.write_str("the engine beside this node has attached"),
            EngineEvent::Ended => f.write_str("the engine beside this node has stopped or was killed"),
            EngineEvent::Silent(timeout) => write!(
                f,
                "the engine beside this node has been silent for {timeout:?}, and counts as absent; check its process"
            ),
            EngineEvent::Refused => f.write_str(
                "refused the engine beside this node, because its library is older than the cluster's level; rebuild \
                 the engine with the library of this release, and restart it",
            ),
            EngineEvent::LeadPassed(to, own) => {
                write!(f, "passes the lead to the engine of node {to}; the engine beside this node is {}", own.name())
            }
        }
    }
}
