//! Tells a committed record from one that was only acknowledged.

use core::time::Duration;

use super::{Client, ClientError, SubmitOutcome};
use crate::log::record;
use crate::types::{Acks, EntryId, ShardId, Term};

/// The state of a record that a leader has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecordFate {
    /// A majority has the record on disk. That is final.
    Committed,
    /// The record is not committed yet. It may still commit, or be lost.
    Pending,
    /// A later leader has committed other entries in its place. That is final.
    Lost,
}

impl SubmitOutcome {
    /// Returns the state of the record that this outcome acknowledges, given the `acks` of its submit. Returns `None`
    /// if it is no acknowledgement.
    ///
    /// [`SubmitOutcome::Committed`] proves a commit only with [`Acks::Quorum`]. Otherwise the record is
    /// [`RecordFate::Pending`], and [`Client::fate`] finds out more.
    pub fn fate(self, acks: Acks) -> Option<RecordFate> {
        let fate = if acks == Acks::Quorum { RecordFate::Committed } else { RecordFate::Pending };
        self.is_committed().then_some(fate)
    }
}

impl Client {
    /// Returns the present state of an acknowledged record. `id` is that of its [`SubmitOutcome::Committed`].
    ///
    /// # Errors
    /// If no leader answers within `timeout`. [`ClientError::Compacted`] if the leader has dropped the entry.
    pub fn fate(&mut self, shard: ShardId, id: EntryId, timeout: Duration) -> Result<RecordFate, ClientError> {
        let (leader, committed) = self.read_index(shard, timeout)?;
        let index = id.index.min(committed);
        let records = self.read(leader, shard, index, 1, None)?.unwrap_or_default();
        if records.bytes.is_empty() && records.next > index {
            return Err(ClientError::Compacted { node: leader, first: records.next });
        }
        let header = record::decode_header(&records.bytes);
        let (header, _) = header.map_err(|error| ClientError::malformed(leader, error))?;
        let found = EntryId { term: Term(header.term), index };
        Ok(if found == id {
            RecordFate::Committed
        } else if index == id.index || found.term > id.term {
            // Terms never fall along a log.
            RecordFate::Lost
        } else {
            RecordFate::Pending
        })
    }
}
