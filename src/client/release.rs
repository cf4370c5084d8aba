//! Releases, which end between two records. The client finds that place for leaders before 0.1.3.

use core::time::Duration;
use std::time::Instant;

use super::requests::{Response, unexpected_response};
use super::submitter::request::Repeat;
use super::{Client, ClientError};
use crate::log::record::{self, FLAG_CONTINUES, FLAG_MORE, RecordHeader};
use crate::types::{Index, NodeId, ShardId};
use crate::wire::client::{CHAINS_AND_ROUNDING_SINCE, Outcome, Request};

impl Client {
    /// Lets all nodes drop the shard's entries up to `through`, which must be committed. Do that once their effect is
    /// saved elsewhere. A node keeps them until its log needs the space; later reads fail with
    /// [`ClientError::Compacted`]. Returns the leader that has committed the release. It also gives up the stored state
    /// of a state machine: see [`Client::releases_state`]. A record in parts that ends after `through` stays whole.
    ///
    /// # Errors
    /// If no leader accepts it within `timeout`, `through` is not committed yet, or the shard is left to an
    /// engine's checkpoints.
    pub fn release(&mut self, shard: ShardId, through: Index, timeout: Duration) -> Result<NodeId, ClientError> {
        let (leader, released) = self.release_records(shard, through, timeout, true)?;
        if released == through {
            return Ok(leader);
        }
        // A leader releases only between two records. So a part that still ends the shard was abandoned.
        Ok(self.release_records(shard, through, timeout, false)?.0)
    }

    /// Releases the records that end at `through` or before. Returns the leader and the last released entry.
    /// `may_grow`: the leader may still append further parts of the shard's last record.
    fn release_records(
        &mut self,
        shard: ShardId,
        mut through: Index,
        timeout: Duration,
        may_grow: bool,
    ) -> Result<(NodeId, Index), ClientError> {
        let has_more = |it: RecordHeader| it.flags & FLAG_MORE != 0 && it.len_bytes > 0 && !it.is_state_part();
        let continues = |it: RecordHeader| it.flags & FLAG_CONTINUES != 0;
        // The search goes on in each attempt, because a long record may take more time than one attempt has.
        self.request_leader(shard, timeout, Repeat::UntilDecided, |client, node, until| {
            let is_rounding = client.wire_version(node, shard, until)? >= CHAINS_AND_ROUNDING_SINCE;
            while !is_rounding
                && through > Index::ZERO
                && client.read_header(node, shard, through, until)?.is_some_and(has_more)
                && client.read_header(node, shard, through.next(), until)?.map_or(may_grow, continues)
            {
                through = through.previous();
            }
            match client.request(node, shard, until, |request| Request::Release { request, shard, through })? {
                Response::Outcome(Outcome::Committed { .. } | Outcome::Accepted) => Ok((node, through)),
                answer => Err(unexpected_response(node, answer)),
            }
        })
    }

    /// Returns the header of an entry. `None` if it is dropped, damaged or not committed on this node.
    fn read_header(
        &mut self,
        node: NodeId,
        shard: ShardId,
        from: Index,
        until: Instant,
    ) -> Result<Option<RecordHeader>, ClientError> {
        let ask = |request| Request::Read { request, shard, from, bytes_max: 1, wait: false };
        let Response::Records(records) = self.request(node, shard, until, ask)? else { return Ok(None) };
        Ok(record::decode(&records.bytes).ok().map(|(entry, _)| entry.header).filter(|header| header.index == from.0))
    }
}
