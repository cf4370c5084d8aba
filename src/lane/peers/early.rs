//! Appends that have arrived before an earlier append of their shard.
//!
//! A datagram link delivers each frame once it is complete. So frames overtake a longer frame, and a frame that waits
//! for a lost fragment. The follower rejects such an *early* append, but keeps a copy, and processes that copy again
//! once the gap is closed. The leader then need not send it again. To the protocol, the copy is a late duplicate.

use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;

use crate::lane::shard::Shard;
use crate::limits::INFLIGHT_APPENDS_MAX;
use crate::raft::Message;
use crate::types::{Index, NodeId, ShardId, Time};

/// Maximum length of the records of all early appends.
const BYTES_MAX: usize = 4 << 20;

/// The early appends of all shards of a lane.
#[derive(Default)]
pub(super) struct EarlyAppends {
    /// In the order of their arrival.
    appends: Vec<EarlyAppend>,
    /// The records of `appends`, with gaps where other appends were.
    bytes: Vec<u8>,
}

struct EarlyAppend {
    from: NodeId,
    message: Message,
    shard: ShardId,
    previous: Index,
    arrived_at: Time,
    records: Range<usize>,
}

impl EarlyAppends {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.appends.is_empty()
    }

    /// Keeps a message if it is an early append of the shard's leader, and if there is room for it.
    #[inline]
    pub(super) fn note(&mut self, now: Time, shard: &Shard, (from, message): (NodeId, Message), records: &[u8]) {
        if let Message::Append { term, previous, count: 1.., .. } = message
            && previous.index > shard.raft.last().index
            && term == shard.raft.term()
        {
            let append = EarlyAppend {
                from,
                message,
                shard: shard.id,
                previous: previous.index,
                arrived_at: now,
                records: 0..0,
            };
            self.keep(append, records);
        }
    }

    #[cold]
    fn keep(&mut self, append: EarlyAppend, records: &[u8]) {
        if self.is_empty() || self.bytes.len() + records.len() > BYTES_MAX {
            self.close_gaps();
        }
        let place = self.bytes.len()..self.bytes.len() + records.len();
        if place.end <= BYTES_MAX && self.appends.len() < INFLIGHT_APPENDS_MAX {
            self.bytes.extend_from_slice(records);
            self.appends.push(EarlyAppend { records: place, ..append });
        }
    }

    fn close_gaps(&mut self) {
        let mut end = 0;
        for append in &mut self.appends {
            if append.records.start > end {
                self.bytes.copy_within(append.records.clone(), end);
            }
            append.records = end..end + append.records.len();
            end = append.records.end;
        }
        self.bytes.truncate(end);
    }

    /// Forgets the appends that have waited for this long. Their leader has sent them again, or leads no more.
    pub(super) fn forget_older(&mut self, now: Time, age: Duration) {
        self.appends.retain(|append| now.since(append.arrived_at) < age);
    }

    /// Removes an append of the shard that no gap separates from the shard's last entry. Returns its sender, too.
    pub(super) fn take_next(&mut self, shard: &Shard) -> Option<(NodeId, Message, &[u8])> {
        let last = shard.raft.last().index;
        let place = self.appends.iter().position(|append| append.shard == shard.id && append.previous <= last)?;
        let EarlyAppend { from, message, records, .. } = self.appends.remove(place);
        Some((from, message, &self.bytes[records]))
    }
}
