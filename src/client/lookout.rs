//! Tells a quiet shard from a node that no longer receives it.
//!
//! A node that is removed or cut off still answers its clients, but has no new records. While a reader's node is
//! silent, the reader therefore asks the other nodes how much is committed. It never waits for their answers. The
//! questions need no leader and wake no resting shard.

use core::time::Duration;
use std::collections::BTreeMap;
use std::time::Instant;

use super::Client;
use super::requests::Response;
use crate::types::{Index, NodeId, ShardId};
use crate::wire::client::Request;

#[derive(Debug, Default)]
pub(super) struct Lookout {
    /// Beginning of the silence, or time of the last questions during it.
    since: Option<Instant>,
    /// The request that each node has not answered yet.
    asked: BTreeMap<NodeId, u64>,
}

impl Lookout {
    /// Notes that the reader begins to wait, unless it waits already.
    pub(super) fn begin_silence(&mut self, now: Instant) {
        self.since.get_or_insert(now);
    }

    pub(super) fn end_silence(&mut self) {
        self.since = None;
    }

    /// Gives up the open questions, because the reader turns to another shard.
    pub(super) fn reset(&mut self, client: &mut Client) {
        for id in core::mem::take(self).asked.into_values() {
            client.requests.remove(&id);
        }
    }

    /// After each `period` of silence, returns the commit indexes that nodes have reported, and asks `others` again.
    pub(super) fn poll(
        &mut self,
        client: &mut Client,
        shard: ShardId,
        others: impl Iterator<Item = NodeId>,
        period: Duration,
    ) -> Vec<(NodeId, Index)> {
        let now = Instant::now();
        let mut commits = Vec::new();
        if self.since.is_none_or(|since| now < since + period) {
            return commits;
        }
        self.since = Some(now);
        for (node, id) in core::mem::take(&mut self.asked) {
            if client.requests.get(&id).is_some_and(|pending| pending.response.is_none()) {
                self.asked.insert(node, id);
            } else if let Some(Ok(Response::Status(status))) = client.requests.remove(&id).and_then(|it| it.response) {
                commits.push((node, status.commit));
            }
        }
        for node in others {
            // Without a connection, this only begins to open one.
            if !self.asked.contains_key(&node)
                && let Ok(id) = client.send_request(node, shard, now, |request| Request::Status { request, shard })
            {
                self.asked.insert(node, id);
            }
        }
        commits
    }
}
