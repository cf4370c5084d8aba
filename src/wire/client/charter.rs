//! The request that changes a shard's charter.

use super::{CHARTER, RequestRow};
use crate::types::ShardId;
use crate::wire::DecodeError;

/// A change of a shard's charter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CharterChange {
    /// Takes an open shard for a state machine. A machine does that at its first command.
    Claim,
    /// Gives the shard the rule of `log.reclaim = "saved"`.
    Keep,
    /// Gives the shard the rule of `log.reclaim = "oldest"`.
    DropOldest,
    /// Releases all plain records, or all records of a state machine or of Kafka, and opens the shard.
    GiveUp,
}

impl CharterChange {
    pub(super) fn row(self, request: u64, shard: ShardId) -> RequestRow {
        RequestRow { kind: CHARTER, flag: self as u8, shard: shard.0, request, ..RequestRow::default() }
    }

    pub(super) fn from_row(row: &RequestRow) -> Result<CharterChange, DecodeError> {
        let all = [CharterChange::Claim, CharterChange::Keep, CharterChange::DropOldest, CharterChange::GiveUp];
        all.get(usize::from(row.flag)).copied().ok_or(DecodeError::Field("change"))
    }
}
