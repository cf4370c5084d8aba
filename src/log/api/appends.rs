//! Calls that append to a log, and to its journal.

use crate::io::{Disk, DiskError};
use crate::limits::RECORD_HEADER_BYTES;
use crate::log::Log;
use crate::log::events::{NewEntry, NoRoom, RecoveredShard};
use crate::log::format::members::BaseContent;
use crate::log::format::record::{self, RecordHeader, RecordKind};
use crate::log::write::append::{ChecksumMismatch, ReservedEntry};
use crate::log::write::head::Priority;
use crate::types::{Charter, EntryId, Index, ShardId, SharedBytes, Vote};

impl<D: Disk> Log<D> {
    /// Appends a new entry. The caller must have checked [`Log::room_for`], except for a no-op.
    ///
    /// # Panics
    /// If the entry does not follow the shard's last one, or there is no room for data.
    pub fn append(&mut self, entry: NewEntry, payload: &[u8]) {
        let priority = if entry.kind == RecordKind::Noop { Priority::High } else { Priority::Normal };
        let reserved = self.writer.copy_payload(&mut self.disk, &self.shards, payload.into(), priority);
        self.append_reserved(reserved, entry);
    }

    /// Copies the payload of a new entry into the open batch and verifies the checksum of the copy. The source may
    /// change at any time, so a checksum of the source would prove nothing. The caller must have checked
    /// [`Log::room_for`], and must next call [`Log::append_reserved`] or cancel the entry.
    ///
    /// # Errors
    /// If the copy does not match `payload_crc`. The log is then unchanged.
    ///
    /// # Panics
    /// If there is no room.
    pub fn reserve(&mut self, payload: SharedBytes<'_>, payload_crc: u32) -> Result<ReservedEntry, ChecksumMismatch> {
        let reserved = self.writer.copy_payload(&mut self.disk, &self.shards, payload, Priority::Normal);
        if self.writer.reserved_payload(&reserved).is_some_and(|copy| record::payload_crc(copy) != payload_crc) {
            self.writer.cancel_reserved(reserved);
            return Err(ChecksumMismatch);
        }
        Ok(reserved)
    }

    /// Appends the reserved entry, with these header fields.
    ///
    /// # Panics
    /// If the entry does not follow the shard's last one, or if anything was appended after [`Log::reserve`].
    pub fn append_reserved(&mut self, reserved: ReservedEntry, entry: NewEntry) {
        if let Some((position, header)) = self.writer.append_reserved(&mut self.shards, reserved, entry) {
            self.keeper.note_appended(&mut self.shards.logs[position], self.writer.head(), &header);
        }
    }

    /// Appends records from a leader, which the caller has checked.
    ///
    /// # Panics
    /// If they do not follow the shard's last entry, are not whole entries of that shard, or find no room.
    pub fn append_replicated(&mut self, shard: ShardId, records: &[u8]) {
        if records.is_empty() {
            return;
        }
        let Some(begin) = self.writer.copy_records(&mut self.disk, &self.shards, records) else { return };
        let position = self.shards.position_of(shard);
        let mut at = 0;
        while at < records.len() {
            let header: RecordHeader = bytemuck::pod_read_unaligned(&records[at..at + RECORD_HEADER_BYTES]);
            assert!(header.shard == shard.0 && header.index > 0, "the caller has checked the records");
            let span_bytes = record::span_bytes(header.len_bytes as usize);
            assert!(at + span_bytes <= records.len(), "the records are whole");
            self.writer.add_entry(&mut self.shards, position, &header, begin.plus(at));
            self.keeper.note_appended(&mut self.shards.logs[position], self.writer.head(), &header);
            at += span_bytes;
        }
        self.writer.end_entries(position, &mut self.shards.logs[position]);
    }

    /// Appends a vote. It may use reserved room. If even that is full, the log fails.
    pub fn append_vote(&mut self, shard: ShardId, vote: Vote) {
        self.writer.append_vote(&mut self.disk, &mut self.shards, shard, vote);
    }

    /// Drops all entries of the shard. Its log then begins after `before`, which a leader's log has as its base, with
    /// this content. The base is reported like an entry once it is durable. The caller must have checked the room for
    /// the base.
    pub fn restart_after(&mut self, shard: ShardId, before: EntryId, content: BaseContent<'_>) {
        let position = self.shards.position_of(shard);
        self.writer.restart_after(&mut self.disk, &mut self.shards, position, before, content);
        self.keeper.update_state_room(&mut self.shards.logs[position], self.writer.head());
    }

    /// Drops the shard's entries after `last`. If they are in flight, they are never reported as durable. The disk
    /// keeps them, so a crash brings them back unless a later record of the shard is durable.
    pub fn truncate_after(&mut self, shard: ShardId, last: Index) {
        let position = self.shards.position_of(shard);
        let log = &mut self.shards.logs[position];
        assert!(last >= log.retention.droppable(), "shard {shard}: truncating droppable entries after {last}");
        if self.writer.truncate_after(position, log, last) {
            self.keeper.note_changed(log, self.writer.head());
        } else {
            self.keeper.update_state_room(log, self.writer.head());
        }
    }

    /// Records how much of each shard's log is committed, if that has grown. Call it now and then: after a restart,
    /// this node notices a leader that has lost some of these entries.
    pub fn note_commits(&mut self) {
        self.writer.note_commits(&mut self.disk, &mut self.shards);
    }

    /// Starts to write everything that was appended since the last submit. At the limit of writes in flight, this waits
    /// until a write has finished. Entries that are appended meanwhile join the same batch.
    #[inline]
    pub fn submit(&mut self) {
        self.writer.submit(&mut self.disk, &self.shards);
    }

    /// Starts to write a proof if the log lacks one, or if more is committed than the disk says.
    ///
    /// # Errors
    /// [`NoRoom::Busy`] while writes are in flight. [`NoRoom::Full`] if even the room for votes is used up.
    pub(crate) fn write_proof(&mut self) -> Result<(), NoRoom> {
        self.writer.write_proof(&mut self.disk, &mut self.shards, |log| log.committed > log.noted_commit)
    }

    /// Like [`Log::write_proof`], for a log that closes.
    pub(crate) fn write_last_proof(&mut self) -> Result<(), NoRoom> {
        self.writer.write_last_proof(&mut self.disk, &mut self.shards)
    }

    /// Lets a log that has just opened keep a journal. `copies` are the present contents of both copies. They must be
    /// durable, and without frames if the log was written without them since. Without a readable journal,
    /// each shard that may have had an entry gets a [lost](Charter::is_lost) charter.
    ///
    /// Updates the votes in `recovered`. Returns the number of shards that the copies have covered. If the log has a
    /// vote that a copy lacks, this blocks until both copies have it, because the node may promise it at once.
    #[cfg_attr(not(any(feature = "node", feature = "sim")), allow(dead_code))]
    pub(crate) fn open_journal(
        &mut self,
        copies: [&[u8]; 2],
        recovered: &mut [RecoveredShard],
    ) -> Result<usize, DiskError> {
        let journal = self.writer.journal_mut();
        let covered = journal.open(copies, &mut self.shards);
        let is_behind = journal.is_behind(&self.shards);
        for (position, (log, shard)) in self.shards.logs.iter_mut().zip(recovered).enumerate() {
            if let Some(vote) = journal.restored_vote(position, log) {
                log.vote = vote;
                *shard = self.repairer.doubts().recovered_shard(log);
            }
            if covered.is_none() && (log.last.index.0 > 0 || log.is_in_doubt) {
                log.retention.charter = Charter::default().lost();
            }
            journal.catch_up(position, log);
            journal.cover(position, log);
        }
        if is_behind {
            self.writer.write_journal_blocking(&mut self.disk, &self.shards)?;
        }
        self.write_journal();
        Ok(covered.unwrap_or(0))
    }

    /// Like [`Log::open_journal`], for a copy of a data directory. The original may have had later votes and entries,
    /// so every shard is in doubt, and only the charters of the journal count.
    ///
    /// Returns the write after which the log and its journal state these doubts. Until that write is durable, each
    /// start must call this function again.
    #[cfg_attr(not(any(feature = "node", feature = "sim")), allow(dead_code))]
    pub(crate) fn open_journal_of_copy(
        &mut self,
        copies: [&[u8]; 2],
        recovered: &mut [RecoveredShard],
    ) -> Result<u64, DiskError> {
        for log in &mut self.shards.logs {
            self.repairer.doubts_mut().begin_doubt(log);
        }
        self.open_journal(copies, recovered)?;
        self.writer.journal_mut().uncover_all();
        for position in 0..self.shards.logs.len() {
            self.writer.append_vote_again(&mut self.disk, &mut self.shards, position, Priority::High);
        }
        Ok(self.writer.newest_write())
    }

    /// Returns whether the journal covers the shard, so that no hole has taken its vote.
    pub(crate) fn is_journaled(&self, shard: ShardId) -> bool {
        self.writer.journal().covers(self.shards.position_of(shard))
    }

    /// Stores the shard's charter, before the open batch and all later batches. [`Log::set_rule`] applies it.
    pub(crate) fn set_charter(&mut self, shard: ShardId, charter: Charter) {
        let position = self.shards.position_of(shard);
        self.shards.logs[position].retention.charter = charter;
        self.keeper.update_state_room(&mut self.shards.logs[position], self.writer.head());
        self.writer.journal_mut().note_charter(&self.shards.logs[position]);
    }

    /// Starts to write the journal's new facts, unless a write of the journal is in flight.
    #[cold]
    pub(crate) fn write_journal(&mut self) {
        self.writer.write_journal(&mut self.disk, &self.shards);
    }
}
