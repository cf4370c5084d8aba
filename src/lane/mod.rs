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
use crate::identity::FoundingState;
use crate::io::{ClientTransport, Clock, Disk, DiskError, Parker, PeerTransport};
use crate::log::{LogUsage, RepairNote};
use crate::raft::effects::LostCommit;
use crate::raft::{LostEntries, RoleChange};
use crate::types::{Incarnation, Index, LaneId, Members, NodeId, NodeSet, ShardId};
use crate::wire::features::Feature;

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

    /// A shard goes on, although holes may have taken every copy of something that was committed.
    #[doc(hidden)]
    fn possible_loss(&mut self, shard: ShardId, what: &dyn core::fmt::Display) {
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

    /// From now on, only releases that read this log format open the lane's data.
    fn way_back_ended(&mut self, needed_format: u8) {
        let _ = needed_format;
    }

    /// A request was rejected, because the cluster has bundles, or because it has none.
    fn request_contradicts_bundles(&mut self, has_bundles: bool) {
        let _ = has_bundles;
    }

    /// A peer of a release without writers has connected. It gets no entries of the shards that have a writer.
    fn peer_lacks_writers(&mut self, peer: NodeId) {
        let _ = peer;
    }

    /// A frame of a peer was dropped because its content is invalid.
    fn malformed_frame(&mut self, peer: NodeId, what: &dyn core::fmt::Display) {
        let _ = (peer, what);
    }

    /// Returns the node around the lane. By default, the methods after [`Observer::host_mut`] stand in for it.
    fn host(&self) -> &dyn LaneHost
    where
        Self: Sized,
    {
        self
    }

    /// Returns [`Observer::host`] for changes.
    fn host_mut(&mut self) -> &mut dyn LaneHost
    where
        Self: Sized,
    {
        self
    }

    /// The tag of the data directory with which a peer has connected: see [`crate::types::StoreId::tag`].
    fn store_tag(&self, peer: NodeId) -> u32 {
        let _ = peer;
        0
    }

    /// The peers whose data directory this node has rejected since they last connected.
    fn rejected_peers(&self) -> NodeSet {
        NodeSet::default()
    }

    /// The peers that the preferred link is not used for.
    fn link_fallback(&self) -> crate::io::LinkFallback {
        crate::io::LinkFallback::default()
    }

    /// Calls `change` with the node's knowledge of its cluster's founding. Returns `None` if the node keeps none.
    fn with_founding<T>(&mut self, change: impl FnOnce(&mut FoundingState) -> T) -> Option<T>
    where
        Self: Sized,
    {
        let _ = change;
        None
    }

    /// Whether this node, whose lane has no entries, may help to elect a leader with an empty log.
    fn may_found(&mut self) -> bool
    where
        Self: Sized,
    {
        self.with_founding(|state| state.may_found()).unwrap_or(true)
    }

    /// Whether a peer has connected last as a node of release 55a4f9f.
    fn is_legacy(&self, peer: NodeId) -> bool {
        let _ = peer;
        false
    }

    /// Whether a peer has connected last with wire version 4 or a later one.
    fn speaks_version_4(&mut self, peer: NodeId) -> bool
    where
        Self: Sized,
    {
        self.with_founding(|state| state.features.with(Feature::LaneFrames).contains(peer)).unwrap_or(false)
    }

    /// A peer has raised the number of its data directory.
    fn incarnation_raised(&mut self, peer: NodeId, raised: Incarnation) {
        let _ = (peer, raised);
    }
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
