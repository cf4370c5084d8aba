//! Reads the committed entries of an attachment's shard, with one waiting read at a time.

use super::stream::ReadError;
use super::{Attachment, RingError};
use crate::client::RequestId;
use crate::client::records::{Cursor, ItemLocation};
use crate::limits::APPEND_BYTES_MAX;
use crate::ring::RingSizes;
use crate::types::{Index, ShardId};
use crate::wire::client::{BusyReason, Outcome, Reply};
use crate::wire::frame::ROW_BYTES;

#[derive(Debug)]
pub(super) struct TailReader {
    pub(super) cursor: Cursor,
    pending_read: Option<RequestId>,
    /// The first index that the log still holds, if that is behind the next one here.
    compacted: Option<Index>,
    /// Whether the node has answered that the next entry is damaged.
    is_damaged: bool,
    /// Whether the node has answered that the shard is not in the attachment's lane.
    is_elsewhere: bool,
    bytes_max: u32,
    /// The node's commit index, as of its last reply.
    pub(super) commit: Index,
}

impl TailReader {
    /// Starts at `from`. A reply fills at most half of the completion ring.
    pub(super) fn new(shard: ShardId, from: Index, sizes: RingSizes) -> TailReader {
        let bytes_max = APPEND_BYTES_MAX.min(sizes.completion_bytes / 2 - 4 * ROW_BYTES) as u32;
        let cursor = Cursor::new(shard, from);
        TailReader {
            cursor,
            pending_read: None,
            compacted: None,
            is_damaged: false,
            is_elsewhere: false,
            bytes_max,
            commit: Index::ZERO,
        }
    }

    /// Requests the next entries, once all received ones were read.
    pub(super) fn send_read(&mut self, ring: &mut Attachment) -> Result<(), RingError> {
        if self.pending_read.is_none() && self.compacted.is_none() && self.cursor.is_empty() {
            self.pending_read =
                Some(ring.for_shard(self.cursor.shard()).read(self.cursor.position(), self.bytes_max, true)?);
        }
        Ok(())
    }

    /// Continues at `next`, with all received entries read. Returns the read whose reply is now ignored.
    #[inline]
    pub(super) fn skip_to(&mut self, next: Index) -> Option<RequestId> {
        self.cursor.refill(&[], next);
        self.pending_read.take()
    }

    /// Handles a reply to one of its reads. Returns false for other replies.
    pub(super) fn handle_reply(&mut self, reply: &Reply<'_>) -> bool {
        let expected = self.pending_read.map(|RequestId(request)| request);
        match *reply {
            Reply::Records { request, next, commit, records } if Some(request) == expected => {
                self.cursor.refill(records, next.min(commit.next()));
                self.commit = self.commit.max(commit);
            }
            Reply::Outcome { request, outcome: Outcome::Compacted { first } }
                if Some(request) == expected && self.cursor.position() > Index::ZERO =>
            {
                self.compacted = Some(first);
            }
            Reply::Outcome { request, outcome: Outcome::Busy(BusyReason::Damaged) } if Some(request) == expected => {
                self.is_damaged = true;
            }
            Reply::Outcome { request, outcome: Outcome::Invalid } if Some(request) == expected => {
                self.is_elsewhere = true
            }
            // The node is busy or has restarted. The next call retries.
            Reply::Outcome { request, outcome } if Some(request) == expected => {
                debug_assert!(!matches!(outcome, Outcome::Committed { .. }), "a read is not committed");
            }
            _ => return false,
        }
        self.pending_read = None;
        true
    }

    /// Moves to the next item, which the cursor returns.
    pub(super) fn advance(&mut self) -> Result<Option<ItemLocation>, ReadError> {
        if core::mem::take(&mut self.is_damaged) && self.cursor.is_empty() {
            let (index, shard) = (self.cursor.position(), self.cursor.shard());
            return Err(ReadError::Invalid(format!(
                "entry {index} of shard {shard} is damaged, and no peer has sent a copy"
            )));
        }
        if core::mem::take(&mut self.is_elsewhere) {
            return Err(ReadError::Invalid(format!(
                "the node does not have shard {} in the expected lane; use the node's values of `shards` and `lanes`",
                self.cursor.shard()
            )));
        }
        match self.compacted.filter(|_| self.cursor.is_empty()) {
            Some(first) => Err(ReadError::Compacted { shard: self.cursor.shard(), first }),
            None => self.cursor.advance().map_err(ReadError::Invalid),
        }
    }

    /// Whether [`TailReader::advance`] has something to return.
    pub(super) fn has_items(&self) -> bool {
        !self.cursor.is_empty() || self.compacted.is_some() || self.is_damaged || self.is_elsewhere
    }

    pub(super) fn is_reading(&self) -> bool {
        self.pending_read.is_some()
    }

    /// The read that has no reply yet.
    pub(super) fn pending_read(&self) -> Option<RequestId> {
        self.pending_read
    }
}
