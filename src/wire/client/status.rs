//! The reply with a shard's state. [`super`] documents its layout.

use super::role::{decode_role, encode_role};
use super::{ReplyRow, entry, node};
use crate::raft::Role;
use crate::types::{EntryId, Index, NodeId, ShardId, Term};
use crate::wire::DecodeError;
use crate::wire::frame::{self, check_position};

/// State of one shard on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub struct ShardStatus {
    pub shard: ShardId,
    pub role: Role,
    pub term: Term,
    pub leader: Option<NodeId>,
    /// The last entry of the node's log.
    pub last: EntryId,
    pub commit: Index,
    /// The last index that is durable on the node's own disk.
    pub durable: Index,
    /// Number of elected leaders that the node has seen since it started, itself included.
    pub elections: u32,
    /// The part of its lane's log that cannot be overwritten for this shard's sake, in thousandths.
    pub log_used_permille: u16,
}

impl ShardStatus {
    pub(super) fn row(&self) -> ReplyRow {
        ReplyRow {
            code: encode_role(self.role),
            extent: self.elections,
            term: self.term.0,
            index: self.last.index.0,
            stamp: self.last.term.0,
            commit: self.commit.0,
            durable: self.durable.0,
            shard: self.shard.0,
            leader: self.leader.map_or(0, |id| id.0),
            log_used: self.log_used_permille,
            ..ReplyRow::default()
        }
    }

    pub(super) fn from_row(row: &ReplyRow) -> Result<ShardStatus, DecodeError> {
        Ok(ShardStatus {
            shard: frame::check_shard(row.shard)?,
            role: decode_role(row.code)?,
            term: Term(check_position("term", row.term)?),
            leader: node(row.leader),
            last: entry(row.stamp, row.index)?,
            commit: Index(check_position("commit", row.commit)?),
            durable: Index(check_position("durable", row.durable)?),
            elections: row.extent,
            log_used_permille: row.log_used,
        })
    }
}
