//! A lane: its shards, their log, and the loop that drives them on one core.
//!
//! Start with [`turn`], the loop, and `shard`, the path of a record. A step takes the shard and a
//! `Context` with the log, the clients, the outbox and the time.
//!
//! Each room uses only the rooms above it in this table.
//!
//! | room | content |
//! |---|---|
//! | `events`, `host` | the lane's reports to its node, and its questions |
//! | `context` | the state that the steps of all shards share |
//! | `shard` | one shard: its records, reads, members, rest and stream |
//! | `streams` | all streams: their watermark, the leases of engines, and which engine is to lead |
//! | `peers` | all shards and a peer: heartbeats, catch-up, repair, founding, lifelines, messages of gateways |
//! | `health` | whether this node can serve, when it did not run, and the upkeep of its log |
//! | `requests`, `drain` | requests of clients; stopping without losing accepted submits |
//! | [`turn`] | the loop, with [`metrics`], and `control` and `inspect` for calls between two turns |
//!
//! A lane reaches its environment only through [`Platform`], so the simulator runs the same code.

mod context;
mod control;
mod drain;
mod events;
mod health;
mod host;
mod inspect;
pub mod metrics;
mod peers;
mod requests;
mod shard;
mod streams;
#[cfg(test)]
mod tests;
pub mod turn;

use alloc::vec::Vec;

pub use self::context::drain::DrainSummary;
pub use self::drain::DRAIN_BOUND;
pub use self::events::{EngineEvent, Impairment};
pub use self::host::{FixedHost, LaneHost};
#[cfg(any(feature = "sim", all(test, feature = "node")))]
pub(crate) use self::peers::shard_survey::SurveyBranch;
pub use self::turn::{Lane, StopReason, Turn};
use crate::io::{ClientTransport, Clock, Disk, DiskError, Parker, PeerTransport};
use crate::log::{LogUsage, RepairNote};
use crate::raft::effects::LostCommit;
use crate::raft::{LostEntries, RoleChange};
use crate::types::{ClusterLevel, Index, LaneId, Members, NodeId, ShardId};

/// The environment of a lane, as one type parameter.
pub trait Platform {
    /// Stores the log.
    type Disk: Disk;
    /// Transport to the peers.
    type PeerTransport: PeerTransport;
    /// Transport to the clients.
    type ClientTransport: ClientTransport;
    /// Source of the time.
    type Clock: Clock;
    /// Blocks the lane's thread.
    type Parker: Parker;
    /// Receives events.
    type Observer: Observer;

    /// Whether the records in open shards are probes that count as a part of the engine, as in the simulator.
    const HAS_PROBES: bool = false;
}

/// Receives events for operators and tests. Its methods run on the lane's thread and must return quickly.
pub trait Observer {
    /// A shard's role, term or leader has changed on this node.
    fn role_changed(&mut self, shard: ShardId, change: RoleChange) {
        let _ = (shard, change);
    }

    /// The shard's members in force have changed on this node.
    fn members_changed(&mut self, shard: ShardId) {
        let _ = shard;
    }

    /// The engine beside this node has come or gone, or this node passes the lead to another engine.
    fn engine_event(&mut self, event: EngineEvent) {
        let _ = event;
    }

    /// A shard's committed prefix has grown to `commit` on this node.
    fn committed(&mut self, shard: ShardId, commit: Index) {
        let _ = (shard, commit);
    }

    /// A follower of this leader lacks entries that it had acknowledged.
    fn follower_lost_entries(&mut self, shard: ShardId, forgotten: LostEntries) {
        let _ = (shard, forgotten);
    }

    /// The shard's leader lacks entries that this node knows to be committed. Reported once for each leader.
    fn committed_entries_lost(&mut self, shard: ShardId, loss: LostCommit) {
        let _ = (shard, loss);
    }

    /// The filesystem has no room for the log's next segment. `None`: it has room again.
    fn disk_space_changed(&mut self, error: Option<&DiskError>) {
        let _ = error;
    }

    /// A read of the log has found damage.
    fn log_damaged(&mut self, error: &DiskError) {
        let _ = error;
    }

    /// A repair of the log has begun or ended.
    fn log_repair(&mut self, note: &RepairNote) {
        let _ = note;
    }

    /// A shard stops, because every copy of something that was committed may be lost.
    #[doc(hidden)]
    fn possible_loss(&mut self, shard: ShardId, what: &dyn core::fmt::Display) {
        let _ = (shard, what);
    }

    /// An operator has let a shard go on after a possible loss.
    #[doc(hidden)]
    fn loss_accepted(&mut self, shard: ShardId, what: &dyn core::fmt::Display) {
        let _ = (shard, what);
    }

    /// Reports how much of the log is used, at most once per heartbeat interval. `rejected` counts the submits that
    /// found no node with room.
    fn log_usage(&mut self, usage: LogUsage, rejected: u64) {
        let _ = (usage, rejected);
    }

    /// This node cannot serve a shard that it leads. It transfers leadership to `to`, or steps down if that is `None`.
    fn leadership_released(&mut self, shard: ShardId, to: Option<NodeId>, why: Impairment) {
        let _ = (shard, to, why);
    }

    /// This node reaches too few nodes that can write, and transfers the leadership of a shard to `to`.
    fn leader_blocked(&mut self, shard: ShardId, to: NodeId) {
        let _ = (shard, to);
    }

    /// The cluster has risen to this level, so no node can return to an earlier release.
    fn level_rose(&mut self, level: ClusterLevel) {
        let _ = level;
    }

    /// A request was rejected, because the cluster has bundles, or because it has none.
    fn request_contradicts_bundles(&mut self, has_bundles: bool) {
        let _ = has_bundles;
    }

    /// A frame of a peer was dropped because its content is invalid.
    fn malformed_frame(&mut self, peer: NodeId, what: &dyn core::fmt::Display) {
        let _ = (peer, what);
    }

    /// Returns the node around the lane.
    fn host(&self) -> &dyn LaneHost;

    /// Returns the node around the lane, for changes.
    fn host_mut(&mut self) -> &mut dyn LaneHost;
}

/// Options of a lane.
#[derive(Clone, Debug)]
pub struct LaneOptions {
    /// This node.
    pub node: NodeId,
    /// The members of every shard whose log names no others. Empty on a node that joins a cluster.
    pub members: Members,
    /// The tag of this node's data directory.
    pub store_tag: u32,
    /// All other nodes that the transport reaches.
    pub peers: Vec<NodeId>,
    /// The client addresses of all members, for clients that request them: [`crate::wire::client::encode_addresses`].
    pub addresses: alloc::string::String,
    /// The number of this lane.
    pub lane: LaneId,
    /// See [`crate::raft::RaftOptions::election_timeout`].
    pub election_timeout: core::time::Duration,
    /// See [`crate::raft::RaftOptions::heartbeat`].
    pub heartbeat: core::time::Duration,
    /// See [`crate::raft::RaftOptions::commit_notice`].
    pub commit_notice: core::time::Duration,
    /// Whether shards return to the nodes that are to lead them, so that all nodes lead equally many.
    pub balance_leaders: bool,
    /// Seed of random timeouts. It must differ from node to node.
    pub seed: u64,
    /// How long an idle lane spins before it blocks.
    pub spin: core::time::Duration,
    /// Whether the lane spins forever instead of blocking.
    pub busy_poll: bool,
    /// How long an engine has to end an epoch in its stream after another stream has ended it. Then the leader cuts it.
    pub epoch_grace: core::time::Duration,
    /// Whether other threads run on this core. A spinning lane then yields the core between two turns.
    pub shares_core: bool,
}
