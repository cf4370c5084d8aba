//! Proof that the last batches are durable, for a log that is idle or closes.
//!
//! Recovery tells damage from a torn write by a later batch whose header says that the damaged batch was durable. Under
//! load every batch soon has such a successor. A *proof* is a batch that is written only to be that successor. It holds
//! copies of votes, which also say how far each shard is committed. No entry or vote is lost if a proof is torn or
//! damaged.

use crate::io::Disk;
use crate::limits::{BLOCK_BYTES_MAX, RECORD_HEADER_BYTES};
use crate::log::closing_mark::ClosingMark;
use crate::log::events::NoRoom;
use crate::log::format::record;
use crate::log::shards::{ShardLog, Shards};
use crate::log::write::batch_writer::BatchWriter;
use crate::log::write::head::Priority;

impl BatchWriter {
    /// Returns the mark of a log that [is proven](BatchWriter::is_proven).
    #[cfg(any(test, feature = "node", feature = "sim"))]
    pub(crate) fn closing_mark(&self) -> ClosingMark {
        ClosingMark { incarnation: self.head.incarnation, sequence: self.head.durable.saturating_sub(1) }
    }

    /// Returns whether a durable proof follows everything that was appended. An empty log needs no proof.
    pub(crate) fn is_proven(&self) -> bool {
        self.is_flushed() && self.head.proof == self.head.sequence
    }

    /// Starts to write a proof with the votes of the shards that are due.
    pub(in crate::log) fn write_proof(
        &mut self,
        disk: &mut impl Disk,
        shards: &mut Shards,
        is_due: impl Fn(&ShardLog) -> bool,
    ) -> Result<(), NoRoom> {
        if !self.is_flushed() {
            return Err(NoRoom::Busy);
        }
        for position in 0..shards.logs.len() {
            let log = &shards.logs[position];
            if is_due(log) && self.room_for_copy_of_vote(Priority::Normal).is_ok() {
                self.append_redundant_vote(disk, shards, position, Priority::Normal);
            }
        }
        if self.open_batch.is_none() && !self.is_proven() {
            self.room_for_copy_of_vote(Priority::High)?;
            self.append_redundant_vote(disk, shards, 0, Priority::High);
        }
        self.seal_batch(disk, shards);
        self.head.proof = self.head.sequence;
        Ok(())
    }

    /// Starts the proof of a log that closes. The proof gets a block of 4 KiB to itself, so that the loss of one
    /// block cannot take both a batch and its proof. Idle logs omit that gap, which would waste most of a slow log.
    /// The proof has the vote of every shard, so that a hole before it leaves the next start in no doubt.
    pub(in crate::log) fn write_last_proof(&mut self, disk: &mut impl Disk, shards: &mut Shards) -> Result<(), NoRoom> {
        let next = self.head.next;
        let has_batches = self.head.sequence > 0;
        if self.is_flushed() && has_batches {
            self.head.next.offset = next.offset.next_multiple_of(BLOCK_BYTES_MAX as u32);
            match self.room_for_copy_of_vote(Priority::Normal) {
                Ok(()) => self.head.proof = 0,
                Err(_) => self.head.next = next,
            }
        }
        self.write_proof(disk, shards, |_| has_batches)
    }

    fn room_for_copy_of_vote(&self, priority: Priority) -> Result<(), NoRoom> {
        self.find_placement(RECORD_HEADER_BYTES, priority).map(drop)
    }

    /// Appends a copy of a shard's vote. Indexes and overwriting still rely on the earlier copy, because nothing proves
    /// a proof.
    fn append_redundant_vote(
        &mut self,
        disk: &mut impl Disk,
        shards: &mut Shards,
        position: usize,
        priority: Priority,
    ) {
        let Some(place) = self.allocate(disk, shards, RECORD_HEADER_BYTES, priority, "a proof") else { return };
        let log = &mut shards.logs[position];
        log.noted_commit = log.committed;
        let header = log.vote_record();
        record::encode(header, &[], self.batch_bytes_mut(place, RECORD_HEADER_BYTES));
        self.digest_record(place);
    }
}
