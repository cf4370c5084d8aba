//! The requests that a client may make, and the kind of its records.

use alloc::sync::Arc;

use super::ShardId;

/// The requests that a client may make. Every client may read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Access {
    /// Everything. Only the node's own gateway has this access.
    Gateway,
    /// Everything except changes of the shards that are reserved for the gateway.
    #[default]
    All,
    /// Transfers of leadership, changes of members, releases and ends of streams.
    Operate,
    /// Everything that concerns only these shards, or any one shard.
    Write(Option<Arc<[ShardId]>>),
    /// Nothing else.
    Read,
}

/// The kind of a client's records, as its greeting states it. A shard accepts only the kind of its owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientKind {
    /// The client states no kind, like the clients of release 0.1.3. Its records may be plain records or commands.
    #[default]
    Unmarked,
    /// Any client but a state machine.
    Plain,
    /// A state machine.
    Machine,
    /// A program that is attached to the node's memory. No hello states this kind.
    Ring,
}

impl Access {
    /// Returns whether the client's role allows records for this shard.
    pub fn may_write(&self, shard: ShardId) -> bool {
        match self {
            Access::Gateway | Access::All | Access::Write(None) => true,
            Access::Write(Some(shards)) => shards.contains(&shard),
            Access::Operate | Access::Read => false,
        }
    }
}
