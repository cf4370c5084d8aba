//! Releases of a shard's entries.

use core::time::Duration;

use super::requests::{Response, unexpected_response};
use super::submitter::request::Repeat;
use super::{Client, ClientError};
use crate::types::{Index, NodeId, ShardId};
use crate::wire::client::{Outcome, Request};

impl Client {
    /// Lets all nodes drop the shard's entries up to `through`, which must be committed. Do that once their effect is
    /// saved elsewhere. A node keeps them until its log needs the space; later reads fail with
    /// [`ClientError::Compacted`]. Returns the leader that has committed the release.
    /// A record in parts that ends after `through` stays whole.
    ///
    /// # Errors
    /// If no leader accepts it within `timeout`, `through` is not committed yet, or the shard belongs to an engine,
    /// a state machine or Kafka.
    pub fn release(&mut self, shard: ShardId, through: Index, timeout: Duration) -> Result<NodeId, ClientError> {
        self.request_leader(shard, timeout, Repeat::UntilDecided, |client, node, until| {
            match client.request(node, shard, until, |request| Request::Release { request, shard, through })? {
                Response::Outcome(Outcome::Committed { .. } | Outcome::Accepted) => Ok(node),
                answer => Err(unexpected_response(node, answer)),
            }
        })
    }
}
