//! Shards that are reserved for the node's gateway, which stores the records of Kafka clients in them.
//!
//! The gateway keeps its whole state in these shards, as snapshots and later records. Four rules protect that state:
//! - Only the gateway submits to them and releases their entries.
//! - The log drops their entries only after a release, whatever it does with those of other shards.
//! - The lane requests a new snapshot before an old one keeps the log from overwriting a segment. A log that is full
//!   for other records still accepts that snapshot, and changes of the catalog.
//! - Only a commit deletes a topic, so a majority must keep room for a snapshot. Followers report when they have little
//!   else, and a leader that needs them accepts only snapshots.

use super::Context;
use crate::lane::Platform;
use crate::types::ShardId;

impl<P: Platform> Context<P> {
    pub(crate) fn is_reserved(&self, shard: ShardId) -> bool {
        self.reserved.contains(&shard.0)
    }

    /// Whether the shard holds the gateway's catalog. Operators change that to free a full log.
    pub(crate) fn is_catalog(&self, shard: ShardId) -> bool {
        self.is_reserved(shard) && shard.0 + 1 == self.reserved.end
    }

    /// Whether this follower tells the shard's leader that its log has room only for snapshots.
    #[cold]
    pub(crate) fn reports_spent_reserve(&self, shard: ShardId) -> bool {
        self.is_reserved(shard) && self.log.space().has_spent_reserve()
    }

    /// Whether the shard is a stream of an engine, or may become one.
    pub(crate) fn is_stream(&self, shard: ShardId) -> bool {
        self.streams.is_some() && !self.is_reserved(shard)
    }
}
