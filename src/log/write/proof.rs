//! Proof that the last batches are durable, for a log that is idle or closes.
//!
//! Recovery tells damage from a torn write by a later batch whose header says that the damaged batch was durable. Under
//! load every batch soon has such a successor. A *proof* is a batch that is written only to be that successor. It holds
//! copies of votes, which also say how far each shard is committed. No entry or vote is lost if a proof is torn or
//! damaged.

use crate::io::Disk;
use crate::limits::{BLOCK_BYTES_MAX, RECORD_HEADER_BYTES};
use crate::log::Log;
use crate::log::events::NoRoom;
use crate::log::format::batch::BatchHeader;
use crate::log::format::record;
use crate::log::shards::ShardLog;
use crate::log::write::head::Priority;

/// A batch that was durable; in a closed log, the last batch before the proof. The mark is kept outside the log, so a
/// start notices the loss of the log's end, although the proof is lost with it. The default says nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClosingMark {
    pub(crate) incarnation: u32,
    pub(crate) sequence: u64,
}

impl ClosingMark {
    /// Returns a later mark for a running log, if there is one. It leaves out the last durable batch, which may be a
    /// proof. Begin with the last batch at the opening: the stored mark must stay until the log has noted its doubts.
    #[cfg(feature = "node")]
    pub(crate) fn advanced(self, durable: u64) -> Option<ClosingMark> {
        let sequence = durable.saturating_sub(1);
        (sequence > self.sequence).then_some(ClosingMark { sequence, ..self })
    }

    /// Returns whether a log that ends with this batch lacks the mark's batch, and no start has noticed that.
    pub(in crate::log) fn is_after(self, last: &BatchHeader) -> bool {
        last.sequence < self.sequence && last.incarnation <= self.incarnation
    }
}

impl<D: Disk> Log<D> {
    /// Returns the mark of a log that [is proven](Log::is_proven).
    #[cfg(any(test, feature = "node", feature = "sim"))]
    pub(crate) fn closing_mark(&self) -> ClosingMark {
        ClosingMark { incarnation: self.head.incarnation, sequence: self.head.durable.saturating_sub(1) }
    }

    /// Returns whether a durable proof follows everything that was appended. An empty log needs no proof.
    pub(crate) fn is_proven(&self) -> bool {
        self.is_flushed() && self.head.proof == self.head.sequence
    }

    /// Returns the sequence of the last batch that was sealed.
    pub(crate) fn last_write(&self) -> u64 {
        self.head.sequence
    }

    /// Returns the sequence up to which all batches are durable.
    pub(crate) fn durable_write(&self) -> u64 {
        self.head.durable
    }

    /// Starts to write a proof if the log lacks one, or if more is committed than the disk says.
    ///
    /// # Errors
    /// [`NoRoom::Busy`] while writes are in flight. [`NoRoom::Full`] if even the room for votes is used up.
    pub(crate) fn write_proof(&mut self) -> Result<(), NoRoom> {
        self.write_proof_of(|log| log.committed > log.noted_commit)
    }

    /// Starts to write a proof with the votes of the shards that are due.
    fn write_proof_of(&mut self, is_due: impl Fn(&ShardLog) -> bool) -> Result<(), NoRoom> {
        if !self.is_flushed() {
            return Err(NoRoom::Busy);
        }
        for position in 0..self.shards.logs.len() {
            let log = &self.shards.logs[position];
            if is_due(log) && self.room_for_copy_of_vote(Priority::Normal).is_ok() {
                self.append_redundant_vote(position, Priority::Normal);
            }
        }
        if self.open_batch.is_none() && !self.is_proven() {
            self.room_for_copy_of_vote(Priority::High)?;
            self.append_redundant_vote(0, Priority::High);
        }
        self.seal_batch();
        self.head.proof = self.head.sequence;
        Ok(())
    }

    /// Like [`Log::write_proof`], for a log that closes. The proof gets a block of 4 KiB to itself, so that the loss of
    /// one block cannot take both a batch and its proof. Idle logs omit that gap, which would waste most of a slow log.
    /// The proof has the vote of every shard, so that a hole before it leaves the next start in no doubt.
    pub(crate) fn write_last_proof(&mut self) -> Result<(), NoRoom> {
        let next = self.head.next;
        let has_batches = self.head.sequence > 0;
        if self.is_flushed() && has_batches {
            self.head.next.offset = next.offset.next_multiple_of(BLOCK_BYTES_MAX as u32);
            match self.room_for_copy_of_vote(Priority::Normal) {
                Ok(()) => self.head.proof = 0,
                Err(_) => self.head.next = next,
            }
        }
        self.write_proof_of(|_| has_batches)
    }

    fn room_for_copy_of_vote(&self, priority: Priority) -> Result<(), NoRoom> {
        self.find_placement(RECORD_HEADER_BYTES, priority).map(drop)
    }

    /// Appends a copy of a shard's vote. Indexes and overwriting still rely on the earlier copy, because nothing proves
    /// a proof.
    fn append_redundant_vote(&mut self, position: usize, priority: Priority) {
        let Some(place) = self.allocate(RECORD_HEADER_BYTES, priority, "a proof") else { return };
        let log = &mut self.shards.logs[position];
        log.noted_commit = log.committed;
        let header = log.vote_record();
        record::encode(header, &[], self.batch_bytes_mut(place, RECORD_HEADER_BYTES));
        self.digest_record(place);
    }
}
