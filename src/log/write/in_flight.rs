//! Writes in flight. Only the contiguous prefix of finished writes is durable, never a write behind an unfinished one.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use crate::limits::WRITES_IN_FLIGHT_MAX;
use crate::log::events::LogEvent;
use crate::log::shards::ShardLog;
use crate::types::{Durable, EntryId, FlushProof, Vote};

/// Summary of one shard's records in a batch.
#[derive(Clone, Copy, Debug)]
pub(in crate::log) struct BatchShard {
    /// Position of the shard in the lane's list.
    pub(in crate::log) shard: usize,
    /// The shard's last entry in the batch that was not superseded.
    pub(in crate::log) last: Option<EntryId>,
    /// The shard's last vote in the batch.
    pub(in crate::log) vote: Option<Vote>,
}

#[derive(Debug)]
struct InFlightWrite {
    sequence: u64,
    len_bytes: usize,
    shards: Vec<BatchShard>,
    done: Option<FlushProof>,
}

/// Writes in flight, in the order of their sequences.
#[derive(Debug)]
pub(in crate::log) struct InFlightWrites {
    writes: VecDeque<InFlightWrite>,
    /// Empty lists, kept for later batches.
    lists: Vec<Vec<BatchShard>>,
    /// Last entry that became durable in this poll, by the shard's position. `dirty` lists the shards that have one.
    entries: Vec<Option<Durable<EntryId>>>,
    dirty: Vec<usize>,
}

impl InFlightWrites {
    pub(in crate::log) fn new(shards: usize) -> InFlightWrites {
        InFlightWrites {
            writes: VecDeque::with_capacity(WRITES_IN_FLIGHT_MAX),
            lists: Vec::new(),
            entries: alloc::vec![None; shards],
            dirty: Vec::with_capacity(shards),
        }
    }

    pub(in crate::log) fn len(&self) -> usize {
        self.writes.len()
    }

    /// Returns the sequence of the oldest write that is not durable yet.
    pub(in crate::log) fn oldest(&self) -> Option<u64> {
        self.writes.front().map(|write| write.sequence)
    }

    pub(in crate::log) fn len_bytes(&self) -> usize {
        self.writes.iter().map(|write| write.len_bytes).sum()
    }

    /// Returns the length of the oldest write, and of the later writes that have overtaken it.
    pub(in crate::log) fn oldest_work_bytes(&self) -> usize {
        let writes = self.writes.iter().enumerate();
        writes.filter(|(place, write)| *place == 0 || write.done.is_some()).map(|(_, write)| write.len_bytes).sum()
    }

    pub(in crate::log) fn list(&mut self) -> Vec<BatchShard> {
        self.lists.pop().unwrap_or_default()
    }

    pub(in crate::log) fn push(&mut self, sequence: u64, len_bytes: usize, shards: Vec<BatchShard>) {
        assert!(
            self.writes.back().is_none_or(|last| last.sequence + 1 == sequence),
            "writes are numbered without gaps"
        );
        self.writes.push_back(InFlightWrite { sequence, len_bytes, shards, done: None });
    }

    #[inline]
    pub(in crate::log) fn complete(&mut self, proof: FlushProof) {
        let position = self.writes.binary_search_by_key(&proof.sequence().0, |write| write.sequence);
        let write = &mut self.writes[position.expect("a disk confirms only writes in flight")];
        assert!(write.done.is_none(), "a write is confirmed once");
        write.done = Some(proof);
    }

    /// Removes the finished prefix before the sequence `end`. Reports its votes, and then each shard's last durable
    /// entry. Returns the last sequence of the prefix, or `None` if nothing became durable.
    #[inline]
    pub(in crate::log) fn pop_durable(
        &mut self,
        end: u64,
        logs: &[ShardLog],
        sink: &mut impl FnMut(LogEvent),
    ) -> Option<u64> {
        self.writes.front()?.done.as_ref()?;
        let mut durable = None;
        while let Some(InFlightWrite { sequence, mut shards, done: Some(proof), .. }) =
            self.writes.pop_front_if(|write| write.done.is_some() && write.sequence < end)
        {
            durable = Some(sequence);
            for batch_shard in shards.drain(..) {
                if let Some(vote) = batch_shard.vote {
                    sink(LogEvent::Vote(logs[batch_shard.shard].shard, Durable::covered_by(&proof, vote)));
                }
                let Some(last) = batch_shard.last else { continue };
                let last = Durable::covered_by(&proof, last);
                if self.entries[batch_shard.shard].replace(last).is_none() {
                    self.dirty.push(batch_shard.shard);
                }
            }
            self.lists.push(shards);
        }
        for shard in self.dirty.drain(..) {
            let last = self.entries[shard].take().expect("a dirty shard has a durable entry");
            sink(LogEvent::Entries(logs[shard].shard, last));
        }
        durable
    }

    /// Drops all entries of the shard from the writes in flight, so that they are never reported as durable.
    pub(in crate::log) fn forget(&mut self, shard: usize) {
        self.writes.iter_mut().for_each(|write| forget_shard(&mut write.shards, shard));
    }

    /// Drops the shard's entries after `last` from all writes in flight, so that they are never reported as durable.
    pub(in crate::log) fn truncate(&mut self, shard: usize, last: EntryId) {
        for write in &mut self.writes {
            truncate_shards(&mut write.shards, shard, last);
        }
    }
}

/// Drops all entries of the shard from one batch.
pub(in crate::log) fn forget_shard(shards: &mut [BatchShard], shard: usize) {
    shards.iter_mut().filter(|batch_shard| batch_shard.shard == shard).for_each(|batch_shard| batch_shard.last = None);
}

/// Drops the shard's entries after `last` from one batch.
pub(in crate::log) fn truncate_shards(shards: &mut [BatchShard], shard: usize, last: EntryId) {
    let of_shard = shards.iter_mut().filter(|batch_shard| batch_shard.shard == shard);
    for batch_shard in of_shard.filter(|batch_shard| batch_shard.last.is_some_and(|id| id.index > last.index)) {
        batch_shard.last = (last.index.0 > 0).then_some(last);
    }
}
