//! Shards that are reserved for the node's gateway, which stores the records of Kafka clients in them.
//!
//! The gateway keeps its whole state in these shards, as snapshots and later records. Three rules protect that state:
//! - Only the gateway submits to them and releases their entries.
//! - The log drops their entries only after a release, whatever it does with those of other shards.
//! - The lane requests a new snapshot before an old one keeps the log from overwriting a segment. A log that is full
//!   for other records still accepts that snapshot, and changes of the catalog.

use core::ops::Range;

use super::Shard;
use crate::lane::clients::ClientRef;
use crate::lane::context::Context;
use crate::lane::{Lane, Platform};
use crate::raft::Role;
use crate::types::ShardId;
use crate::wire::client::{Request, StreamRequest, SubmitRequest};

impl<P: Platform> Lane<P> {
    /// Reserves the cluster's last shards for the node's gateway. Call it before any other method.
    pub fn reserve_shards(&mut self, reserved: Range<u32>) {
        for shard in self.shards.iter().filter(|shard| reserved.contains(&shard.id.0)) {
            self.context.log.keep_until_released(shard.id);
        }
        self.context.reserved = reserved;
    }
}

impl<P: Platform> Context<P> {
    pub(crate) fn is_reserved(&self, shard: ShardId) -> bool {
        self.reserved.contains(&shard.0)
    }

    /// Whether the shard holds the gateway's catalog. Operators change that to free a full log.
    pub(crate) fn is_catalog(&self, shard: ShardId) -> bool {
        self.is_reserved(shard) && shard.0 + 1 == self.reserved.end
    }

    /// Whether the shard is a stream of an engine, or may become one.
    pub(crate) fn is_stream(&self, shard: ShardId) -> bool {
        self.streams.is_some() && !self.is_reserved(shard)
    }

    /// Whether the request would change a reserved shard, and its client is not the gateway.
    pub(crate) fn violates_reservation(&self, client: ClientRef, request: &Request<'_>) -> bool {
        match *request {
            Request::Stream { command: StreamRequest::Register(shard), .. }
            | Request::Submit(SubmitRequest { shard, .. })
            | Request::Shrink(SubmitRequest { shard, .. })
            | Request::Release { shard, .. } => self.is_reserved(shard) && !self.clients.is_gateway(client),
            _ => false,
        }
    }
}

impl Shard {
    /// Whether the gateway must release old entries of this shard.
    pub(crate) fn is_release_due<P: Platform>(&self, cx: &Context<P>) -> bool {
        // A follower that catches up gets quiet shards first. Their entries are older in its log than in this one.
        let may_fill_follower = || self.raft.has_impaired_follower(cx.now) && !cx.log.is_filled();
        cx.is_reserved(self.id)
            && self.raft.role() == Role::Leader
            && (cx.log.pins_old_segment(self.id) || may_fill_follower())
    }
}

/// Reports to the gateway which shards need a release. Writes of other shards change that.
pub(crate) fn report_due_releases<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) {
    let first = shards.partition_point(|shard| !cx.is_reserved(shard.id));
    shards[first..].iter_mut().for_each(|shard| shard.report_leadership(cx));
}
