//! The requests with which gateways exchange messages, and the bodies of their answers. Only a node's own gateway
//! makes these requests, so both ends are of one build.

use alloc::vec::Vec;

use bytemuck::{Pod, Zeroable};

use super::{RELAY, Request, RequestRow};
use crate::limits::RECORD_ALIGN_BYTES;
use crate::types::{NodeId, NodeSet, ShardId, SharedBytes};
use crate::wire::DecodeError;

/// Longest message between gateways.
pub(crate) const RELAYED_BYTES_MAX: usize = 8 << 10;

/// A lane's knowledge of the other nodes: the answer to [`Request::Relay`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct PeerSurvey {
    /// The voters of the request's shard.
    pub(crate) voters: NodeSet,
    /// All nodes that receive the log of that shard.
    pub(crate) members: NodeSet,
    /// Peers that the lane has a link to.
    pub(crate) connected: NodeSet,
    /// Followers that lack entries which this lane, as leader of any shard, committed a second ago or earlier.
    pub(crate) behind: NodeSet,
    /// The number of the cluster's level, as far as the node knows.
    pub(crate) level: u64,
}

/// The use of a lane's log by the reserved shards: the answer to a [`Request::Relay`] of [`LogNeeds::QUERY`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogNeeds {
    /// The used length at which the log rejects records.
    pub(crate) limit_bytes: u64,
    /// The length of the entries that each shard has not released.
    pub(crate) shards: Vec<(ShardId, u64)>,
}

impl LogNeeds {
    /// The message that asks for the needs. It stays on its node.
    pub(crate) const QUERY: &[u8] = &[REPORT_TAG];

    pub(crate) fn encode(&self) -> Vec<u8> {
        let shards = self.shards.iter().flat_map(|(shard, bytes)| [shard.0.into(), *bytes]);
        core::iter::once(self.limit_bytes).chain(shards).flat_map(u64::to_ne_bytes).collect()
    }

    #[cfg(feature = "node")]
    pub(crate) fn decode(body: &[u8]) -> LogNeeds {
        let (limit, shards) = body.split_at(size_of::<u64>());
        let shards = crate::types::read_rows::<[u64; 2]>(shards);
        LogNeeds {
            limit_bytes: bytemuck::pod_read_unaligned(limit),
            shards: shards.map(|[shard, bytes]| (ShardId(shard as u32), bytes)).collect(),
        }
    }
}

/// First byte of a message that holds a [`GatewayReport`] and stays on its node. No MessagePack begins with it.
const REPORT_TAG: u8 = 0xc1;

/// Observations of a node's gateway about one shard. The lane adds them to the shard's health report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct GatewayReport {
    /// In the catalog's shard: the used part of the catalog's room for offsets, in thousandths.
    pub(crate) catalog_permille: u64,
    /// In the catalog's shard: members with another `kafka.shards`, without a gateway, or with too few shards.
    pub(crate) other_shards: NodeSet,
    /// In the catalog's shard: members that differ in other settings of `[kafka]`.
    pub(crate) other_settings: NodeSet,
    /// In a partition's shard: the retention of its topic.
    pub(crate) retention_ms: u64,
    /// In a partition's shard: the topic's name, padded with zeros. A longer name is cut, and ends with `*`.
    pub(crate) topic: [[u8; 32]; 2],
    /// In a partition's shard: 0, [`GatewayReport::IN_SHARE`] or [`GatewayReport::FULL_SHARE`].
    pub(crate) share: u64,
}

impl GatewayReport {
    /// The topic must stay within a share of the log, and has room there.
    pub(crate) const IN_SHARE: u64 = 1;
    /// The topic has filled its share of the log.
    pub(crate) const FULL_SHARE: u64 = 2;

    /// Returns whether the shard's topic has filled its share. Release 0.1.3 uses that field in the catalog's shard.
    pub(crate) fn has_full_share(&self) -> bool {
        self.share == GatewayReport::FULL_SHARE && self.retention_ms > 0
    }

    /// Returns whether the retention of the shard's topic can fill the log.
    pub(crate) fn has_unbounded_retention(&self) -> bool {
        self.retention_ms > 0 && !matches!(self.share, GatewayReport::IN_SHARE | GatewayReport::FULL_SHARE)
    }

    /// Returns the report on a partition of a topic.
    #[cfg(feature = "node")]
    pub(crate) fn of_topic(name: &str, retention_ms: u64) -> GatewayReport {
        let mut report = GatewayReport { retention_ms, ..GatewayReport::default() };
        let topic = report.topic.as_flattened_mut();
        let len_bytes = name.len().min(topic.len());
        topic[..len_bytes].copy_from_slice(&name.as_bytes()[..len_bytes]);
        if len_bytes < name.len() {
            topic[len_bytes - 1] = b'*';
        }
        report
    }

    /// Returns the message of a [`Request::Relay`] that passes this report to the lane.
    #[cfg(feature = "node")]
    pub(crate) fn to_message(self) -> Vec<u8> {
        [&[REPORT_TAG], bytemuck::bytes_of(&self)].concat()
    }

    /// Returns the report in a message. `None` for a message to other gateways.
    pub(crate) fn from_message(message: &[u8]) -> Option<GatewayReport> {
        bytemuck::try_pod_read_unaligned(message.strip_prefix(&[REPORT_TAG])?).ok()
    }
}

pub(super) fn relay_row(request: u64, shard: ShardId, message: SharedBytes<'_>) -> RequestRow {
    RequestRow { kind: RELAY, shard: shard.0, request, body_bytes: message.len() as u32, ..RequestRow::default() }
}

pub(super) fn relay_from_row<'a>(
    row: &RequestRow,
    shard: ShardId,
    next_bytes: impl FnOnce(u32) -> Result<SharedBytes<'a>, DecodeError>,
) -> Result<Request<'a>, DecodeError> {
    if row.body_bytes as usize > RELAYED_BYTES_MAX {
        return Err(DecodeError::Field("body_bytes"));
    }
    Ok(Request::Relay { request: row.request, shard, message: next_bytes(row.body_bytes)? })
}

/// Appends a message to the answer to [`Request::Inbox`]: its sender and length, a `u32` each, and its padded bytes.
pub(crate) fn push_relayed(inbox: &mut Vec<u8>, from: NodeId, message: &[u8]) {
    inbox.extend(from.0.to_le_bytes());
    inbox.extend((message.len() as u32).to_le_bytes());
    inbox.extend(message);
    inbox.resize(inbox.len().next_multiple_of(RECORD_ALIGN_BYTES), 0);
}

/// Returns the messages in the answer to [`Request::Inbox`], with their senders.
#[cfg(feature = "node")]
pub(crate) fn relayed_messages(mut inbox: &[u8]) -> impl Iterator<Item = (NodeId, &[u8])> {
    core::iter::from_fn(move || {
        let [from, len_bytes]: [u32; 2] = bytemuck::pod_read_unaligned(inbox.split_off(..8)?);
        let len_bytes = len_bytes as usize;
        let padded = inbox.split_off(..len_bytes.next_multiple_of(RECORD_ALIGN_BYTES))?;
        Some((NodeId(from), &padded[..len_bytes]))
    })
}
