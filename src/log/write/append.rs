//! Encodes entries, votes and bases in the open batch.

use crate::io::Disk;
use crate::limits::{ENTRY_PAYLOAD_BYTES_MAX, RECORD_HEADER_BYTES};
use crate::log::events::NewEntry;
use crate::log::format::batch::{self, HEADER_BYTES};
use crate::log::format::members::{BaseContent, MEMBERS_BYTES};
use crate::log::format::record::{self, RecordHeader, RecordKind, WriterState};
use crate::log::shards::memory_extent::LogPosition;
use crate::log::shards::{ShardLog, Shards};
use crate::log::write::batch_writer::BatchWriter;
use crate::log::write::head::Priority;
use crate::log::write::in_flight::{BatchShard, forget_shard, truncate_shards};
use crate::types::{ClusterId, EntryId, Index, ShardId, SharedBytes, Vote};

/// Payload in the open batch that has no header yet: see [`Log::reserve`](crate::log::Log::reserve).
#[derive(Debug)]
#[must_use]
pub struct ReservedEntry {
    /// `None` if the log has failed.
    place: Option<LogPosition>,
    len_bytes: usize,
}

/// Error: a payload does not match its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the record's payload does not match its checksum")]
pub struct ChecksumMismatch;

impl BatchWriter {
    /// Returns the log's copy of a reserved payload, which no client can change. `None` if the log has failed.
    pub(crate) fn reserved_payload(&mut self, reserved: &ReservedEntry) -> Option<&[u8]> {
        let record = self.batch_bytes_mut(reserved.place?, record::span_bytes(reserved.len_bytes));
        Some(record::payload_mut(record, reserved.len_bytes))
    }

    /// Copies the payload of a new entry into the open batch.
    pub(in crate::log) fn copy_payload(
        &mut self,
        disk: &mut impl Disk,
        shards: &Shards,
        payload: SharedBytes<'_>,
        priority: Priority,
    ) -> ReservedEntry {
        let len_bytes = payload.len();
        assert!(len_bytes <= ENTRY_PAYLOAD_BYTES_MAX, "an entry of {len_bytes} bytes");
        let span_bytes = record::span_bytes(len_bytes);
        let place = self.allocate(disk, shards, span_bytes, priority, "an entry");
        if let Some(place) = place {
            payload.copy_to(record::payload_mut(self.batch_bytes_mut(place, span_bytes), len_bytes));
        }
        ReservedEntry { place, len_bytes }
    }

    /// Gives the reserved entry its header. Returns the position of its shard and that header, unless the log has
    /// failed.
    #[inline]
    pub(in crate::log) fn append_reserved(
        &mut self,
        shards: &mut Shards,
        reserved: ReservedEntry,
        entry: NewEntry,
    ) -> Option<(usize, RecordHeader)> {
        assert!(entry.kind != RecordKind::Vote, "append_vote appends votes");
        let ReservedEntry { place: Some(place), len_bytes } = reserved else { return None };
        let span_bytes = record::span_bytes(len_bytes);
        self.check_reserved(place, span_bytes);
        let mut header = RecordHeader {
            header_crc: 0,
            payload_crc: entry.payload_crc,
            len_bytes: len_bytes as u32,
            shard: entry.shard.0,
            term: entry.id.term.0,
            index: entry.id.index.0,
            timestamp: entry.timestamp.0,
            session: entry.session,
            serial: entry.serial,
            epoch: entry.epoch.0,
            kind: entry.kind as u8,
            flags: entry.flags,
            reserved: 0,
        };
        let record = self.batch_bytes_mut(place, span_bytes);
        record::encode_header(header, record);
        header.header_crc = bytemuck::pod_read_unaligned(&record[..size_of::<u32>()]);
        let position = shards.position_of(entry.shard);
        self.add_entry(shards, position, &header, place);
        self.end_entries(position, &mut shards.logs[position]);
        Some((position, header))
    }

    /// Removes a reserved entry from the open batch.
    pub(crate) fn cancel_reserved(&mut self, reserved: ReservedEntry) {
        let ReservedEntry { place: Some(place), len_bytes } = reserved else { return };
        let span_bytes = record::span_bytes(len_bytes);
        self.check_reserved(place, span_bytes);
        let open = self.open_batch.as_mut().expect("a reserved entry lies in an open batch");
        open.len_bytes -= span_bytes;
        // A batch that was opened for this entry alone is not written.
        if open.len_bytes == HEADER_BYTES {
            self.open_batch = None;
        }
    }

    fn check_reserved(&self, place: LogPosition, span_bytes: usize) {
        let end = self.open_batch.as_ref().map(|open| open.place.plus(open.len_bytes));
        assert!(end == Some(place.plus(span_bytes)), "a reserved entry is the last one in the open batch");
    }

    /// Copies a leader's records of one shard into the open batch. Returns their place, unless the log has failed. The
    /// caller passes each of them to [`BatchWriter::add_entry`], and then calls [`BatchWriter::end_entries`].
    #[inline]
    pub(in crate::log) fn copy_records(
        &mut self,
        disk: &mut impl Disk,
        shards: &Shards,
        records: &[u8],
    ) -> Option<LogPosition> {
        let begin = self.allocate(disk, shards, records.len(), Priority::of_replicated(records), "entries")?;
        self.batch_bytes_mut(begin, records.len()).copy_from_slice(records);
        Some(begin)
    }

    /// Makes the record at `place` in the open batch the shard's last entry.
    #[inline(always)]
    pub(in crate::log) fn add_entry(
        &mut self,
        shards: &mut Shards,
        position: usize,
        header: &RecordHeader,
        place: LogPosition,
    ) {
        self.journal.note_entry(position, &shards.logs[position], header);
        shards.append(position, header.id(), place, record::span_bytes(header.len_bytes as usize) as u32);
        if header.is_numbered() {
            self.head.require_version(batch::NUMBERED_LOG);
        }
        if header.flags & record::FLAG_BUNDLE != 0 {
            self.head.require_version(batch::BUNDLED_LOG);
        }
        match header.kind() {
            Some(RecordKind::Release) => self.head.require_version(batch::CIRCULAR_LOG),
            Some(RecordKind::Members) => self.append_members(shards, position, Index(header.index), place),
            _ => {}
        }
        let open = self.open_batch.as_mut().expect("a batch is open");
        open.digest = batch::extend_digest(open.digest, header.header_crc);
    }

    /// Reports the shard's last entry once the open batch is durable.
    #[inline]
    pub(in crate::log) fn end_entries(&mut self, position: usize, log: &mut ShardLog) {
        self.batch_shard(position, log).last = Some(log.last);
    }

    /// Drops all entries of the shard, and appends a leader's base after `before`.
    pub(in crate::log) fn restart_after(
        &mut self,
        disk: &mut impl Disk,
        shards: &mut Shards,
        position: usize,
        before: EntryId,
        content: BaseContent<'_>,
    ) {
        self.in_flight.forget(position);
        self.indexes.note_restarted(self.head.sequence);
        if let Some(open) = &mut self.open_batch {
            forget_shard(&mut open.shards, position);
        }
        let log = &mut shards.logs[position];
        log.restart_after(before);
        log.members.set_beginning(before.index, content.members);
        self.journal.note_jump(position, log);
        self.append_base(disk, shards, position, content.state, Priority::High);
        if self.open_batch.is_some() {
            self.end_entries(position, &mut shards.logs[position]);
        }
    }

    /// Drops the shard's entries up to `before`, all of which are only on the disk, and appends its base.
    pub(in crate::log) fn begin_after(
        &mut self,
        disk: &mut impl Disk,
        shards: &mut Shards,
        position: usize,
        before: EntryId,
        state: &[u8],
        priority: Priority,
    ) {
        let log = &mut shards.logs[position];
        log.drop_through(before);
        if let Some(segment) = log.shed_segment {
            self.indexes.forget_through(segment);
        }
        self.append_base(disk, shards, position, state, priority);
    }

    /// Notes that a shard was linked. With `has_new_base`, appends the peer's base with which the shard now begins.
    pub(in crate::log) fn note_linked(
        &mut self,
        disk: &mut impl Disk,
        shards: &mut Shards,
        position: usize,
        has_new_base: bool,
    ) {
        self.indexes.note_restarted(self.head.sequence);
        if has_new_base {
            let log = &shards.logs[position];
            self.journal.note_jump(position, log);
            let state = log.base_state().to_vec();
            let priority = if log.last == log.before { Priority::High } else { Priority::Copy };
            self.append_base(disk, shards, position, &state, priority);
        }
    }

    /// Drops the shard's entries after `last`, so that they are never reported as durable. Returns whether it had any.
    pub(in crate::log) fn truncate_after(&mut self, position: usize, log: &mut ShardLog, last: Index) -> bool {
        let dropped_from = log.truncate_after(last);
        if let Some(segment) = dropped_from {
            self.indexes.note_replaced(segment, self.head.sequence);
            log.truncated_after = Some(log.last);
        }
        self.in_flight.truncate(position, log.last);
        if let Some(open) = &mut self.open_batch {
            truncate_shards(&mut open.shards, position, log.last);
        }
        dropped_from.is_some()
    }

    pub(in crate::log) fn append_vote(
        &mut self,
        disk: &mut impl Disk,
        shards: &mut Shards,
        shard: ShardId,
        vote: Vote,
    ) {
        let Some(place) = self.allocate(disk, shards, RECORD_HEADER_BYTES, Priority::High, "a vote") else { return };
        let position = shards.position_of(shard);
        shards.logs[position].vote = vote;
        self.encode_vote(shards, position, place);
        self.batch_shard(position, &mut shards.logs[position]).vote = Some(vote);
        self.open_batch.as_mut().expect("a batch is open").has_vote = true;
    }

    /// Notes the members that an appended entry names.
    fn append_members(&mut self, shards: &mut Shards, position: usize, index: Index, place: LogPosition) {
        self.head.require_version(batch::CIRCULAR_LOG);
        let record = self.batch_bytes_mut(place, record::span_bytes(MEMBERS_BYTES));
        let mut payload = [0; MEMBERS_BYTES];
        payload.copy_from_slice(record::payload_mut(record, MEMBERS_BYTES));
        shards.logs[position].members.push(index, &payload);
        self.journal.note_members(position, &shards.logs[position]);
    }

    /// Appends the shard's base: a new one with high priority, or a copy. A copy also voids truncated entries.
    pub(in crate::log) fn append_base(
        &mut self,
        disk: &mut impl Disk,
        shards: &mut Shards,
        position: usize,
        state: &[u8],
        priority: Priority,
    ) {
        let cluster = ClusterId(self.head.identity.cluster);
        let log = &mut shards.logs[position];
        let payload = log.set_base(cluster, log.before, state);
        let span_bytes = record::span_bytes(payload.len());
        let Some(place) = self.allocate(disk, shards, span_bytes, priority, "a base") else { return };
        let has_writer = WriterState::of_base(state) != WriterState::Plain;
        self.head.require_version(if has_writer { batch::NUMBERED_LOG } else { batch::CIRCULAR_LOG });
        let log = &mut shards.logs[position];
        let is_restart = priority == Priority::High || log.has_void_entries();
        if is_restart {
            log.truncated_after = None;
        }
        if is_restart && priority != Priority::High {
            self.indexes.note_restarted(self.head.sequence);
        }
        log.base_segment = place.segment;
        log.noted_commit = log.committed;
        self.indexes.newest_state = self.open_batch.as_ref().map_or(0, |open| open.sequence);
        let has_members = log.base_payload().1;
        let mut header = RecordHeader::base(cluster, log.shard, log.before, has_members, &payload);
        header.epoch = is_restart.into();
        header.timestamp = log.committed.0;
        record::encode(header, &payload, self.batch_bytes_mut(place, span_bytes));
        self.digest_record(place);
    }

    /// Appends the shard's vote again. Its first copy has already been reported.
    pub(in crate::log) fn append_vote_again(
        &mut self,
        disk: &mut impl Disk,
        shards: &mut Shards,
        position: usize,
        priority: Priority,
    ) {
        if let Some(place) = self.allocate(disk, shards, RECORD_HEADER_BYTES, priority, "a vote") {
            self.encode_vote(shards, position, place);
        }
    }

    /// Encodes a shard's vote, and the index up to which its log is committed.
    fn encode_vote(&mut self, shards: &mut Shards, position: usize, place: LogPosition) {
        self.journal.note_vote(position, &shards.logs[position]);
        let log = &mut shards.logs[position];
        log.vote_segment = place.segment;
        log.noted_commit = log.committed;
        let header = log.vote_record();
        self.indexes.newest_state = self.open_batch.as_ref().map_or(0, |open| open.sequence);
        record::encode(header, &[], self.batch_bytes_mut(place, RECORD_HEADER_BYTES));
        self.digest_record(place);
    }

    /// Appends the vote of each shard whose commit index has grown, as far as there is room.
    pub(in crate::log) fn note_commits(&mut self, disk: &mut impl Disk, shards: &mut Shards) {
        for position in 0..shards.logs.len() {
            let log = &shards.logs[position];
            let has_grown = log.committed > log.noted_commit;
            if has_grown && self.find_placement(RECORD_HEADER_BYTES, Priority::Normal).is_ok() {
                self.append_vote_again(disk, shards, position, Priority::Normal);
            }
        }
    }

    pub(super) fn batch_bytes_mut(&mut self, place: LogPosition, len_bytes: usize) -> &mut [u8] {
        let open = self.open_batch.as_ref().expect("a batch is open");
        let at = (place.offset - open.place.offset) as usize;
        let chunk = self.chunk.as_mut().expect("an open batch lies in a chunk");
        chunk.spare_mut(at..at + len_bytes)
    }

    /// Adds the record at `place` to the batch's digest.
    #[inline]
    pub(super) fn digest_record(&mut self, place: LogPosition) {
        let crc: u32 = bytemuck::pod_read_unaligned(&self.batch_bytes_mut(place, size_of::<u32>())[..]);
        let open = self.open_batch.as_mut().expect("a batch is open");
        open.digest = batch::extend_digest(open.digest, crc);
    }

    #[inline]
    fn batch_shard(&mut self, shard: usize, log: &mut ShardLog) -> &mut BatchShard {
        let open = self.open_batch.as_mut().expect("a batch is open");
        let known = &mut log.open_batch_shard;
        if known.0 != open.sequence {
            *known = (open.sequence, open.shards.len() as u32);
            open.shards.push(BatchShard { shard, last: None, vote: None });
        }
        &mut open.shards[known.1 as usize]
    }
}
