//! Appends records to batches and starts to write the batches.

use alloc::vec::Vec;

use crate::io::{Disk, DiskWrite, Full, SegmentId};
use crate::limits::{
    BATCH_BYTES_MAX, BLOCK_BYTES_MAX, CHUNK_BYTES, ENTRY_PAYLOAD_BYTES_MAX, RECORD_HEADER_BYTES, WRITES_IN_FLIGHT_MAX,
};
use crate::log::events::{NewEntry, NoRoom};
use crate::log::format::batch::{self, BLOCK_BYTES_MIN, HEADER_BYTES};
use crate::log::format::members::{BaseContent, MEMBERS_BYTES};
use crate::log::format::record::{self, RecordKind, WriterState};
use crate::log::shards::ShardLog;
use crate::log::shards::disk_extent::BatchRange;
use crate::log::shards::memory_extent::LogPosition;
use crate::log::write::head::{CHUNK_RESERVE_BYTES, Priority};
use crate::log::write::in_flight::{BatchShard, forget_shard, truncate_shards};
use crate::log::{Health, Log};
use crate::types::{ClusterId, EntryId, Index, ShardId, SharedBytes, Time, Vote, WriteSequence};

#[derive(Debug)]
pub(in crate::log) struct OpenBatch {
    pub(in crate::log) place: LogPosition,
    pub(in crate::log) sequence: u64,
    /// Length of the header and the records so far.
    pub(in crate::log) len_bytes: usize,
    digest: u32,
    /// Whether the batch has a new vote, for which an election waits.
    has_vote: bool,
    shards: Vec<BatchShard>,
}

/// Payload in the open batch that has no header yet: see [`Log::reserve`].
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

/// Position for new records.
#[derive(Clone, Copy)]
pub(in crate::log) enum Placement {
    /// The end of the open batch.
    Open,
    /// A new batch at `place`, in the current chunk or in a new one.
    Fresh { place: LogPosition, take_chunk: bool },
}

impl<D: Disk> Log<D> {
    /// Appends a new entry. The caller must have checked [`Log::room_for`], except for a no-op.
    ///
    /// # Panics
    /// If the entry does not follow the shard's last one, or there is no room for data.
    pub fn append(&mut self, entry: NewEntry, payload: &[u8]) {
        let priority = if entry.kind == RecordKind::Noop { Priority::High } else { Priority::Normal };
        let reserved = self.copy_payload(payload.into(), priority);
        self.append_reserved(reserved, entry);
    }

    /// Copies the payload of a new entry into the open batch and verifies the checksum of the copy. The source may
    /// change at any time, so a checksum of the source would prove nothing. The caller must have checked
    /// [`Log::room_for`], and must next call [`Log::append_reserved`] or [`Log::cancel_reserved`].
    ///
    /// # Errors
    /// If the copy does not match `payload_crc`. The log is then unchanged.
    ///
    /// # Panics
    /// If there is no room.
    pub fn reserve(&mut self, payload: SharedBytes<'_>, payload_crc: u32) -> Result<ReservedEntry, ChecksumMismatch> {
        let reserved = self.copy_payload(payload, Priority::Normal);
        if let Some(place) = reserved.place {
            let copy =
                record::payload_mut(self.batch_bytes_mut(place, record::span_bytes(payload.len())), payload.len());
            if record::payload_crc(copy) != payload_crc {
                self.cancel_reserved(reserved);
                return Err(ChecksumMismatch);
            }
        }
        Ok(reserved)
    }

    /// Returns the log's copy of a reserved payload, which no client can change. `None` if the log has failed.
    pub(crate) fn reserved_payload(&mut self, reserved: &ReservedEntry) -> Option<&[u8]> {
        let record = self.batch_bytes_mut(reserved.place?, record::span_bytes(reserved.len_bytes));
        Some(record::payload_mut(record, reserved.len_bytes))
    }

    fn copy_payload(&mut self, payload: SharedBytes<'_>, priority: Priority) -> ReservedEntry {
        let len_bytes = payload.len();
        assert!(len_bytes <= ENTRY_PAYLOAD_BYTES_MAX, "an entry of {len_bytes} bytes");
        let span_bytes = record::span_bytes(len_bytes);
        let place = self.allocate(span_bytes, priority, "an entry");
        if let Some(place) = place {
            payload.copy_to(record::payload_mut(self.batch_bytes_mut(place, span_bytes), len_bytes));
        }
        ReservedEntry { place, len_bytes }
    }

    /// Appends the reserved entry, with these header fields.
    ///
    /// # Panics
    /// If the entry does not follow the shard's last one, or if anything was appended after [`Log::reserve`].
    pub fn append_reserved(&mut self, reserved: ReservedEntry, entry: NewEntry) {
        assert!(entry.kind != RecordKind::Vote, "append_vote appends votes");
        let ReservedEntry { place: Some(place), len_bytes } = reserved else { return };
        let span_bytes = record::span_bytes(len_bytes);
        self.check_reserved(place, span_bytes);
        let header = record::RecordHeader {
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
        record::encode_header(header, self.batch_bytes_mut(place, span_bytes));
        let shard = self.shards.position_of(entry.shard);
        self.journal.note_entry(shard, &self.shards.logs[shard], entry.id);
        self.shards.append(shard, entry.id, place, span_bytes as u32);
        self.note_appended(shard, &header);
        match entry.kind {
            RecordKind::Release => self.append_release(shard, Index(entry.serial)),
            RecordKind::Members => self.append_members(shard, entry.id.index, place),
            _ => {}
        }
        self.digest_record(place);
        self.batch_shard(shard).last = Some(entry.id);
    }

    /// Removes a reserved entry from the open batch.
    pub fn cancel_reserved(&mut self, reserved: ReservedEntry) {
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

    /// Appends records from a leader, which the caller has checked.
    ///
    /// # Panics
    /// If they do not follow the shard's last entry, are not whole entries of that shard, or find no room.
    pub fn append_replicated(&mut self, shard: ShardId, records: &[u8]) {
        if records.is_empty() {
            return;
        }
        let priority = Priority::of_replicated(records);
        let Some(begin) = self.allocate(records.len(), priority, "entries") else { return };
        self.batch_bytes_mut(begin, records.len()).copy_from_slice(records);
        let position = self.shards.position_of(shard);
        let mut at = 0;
        while at < records.len() {
            let header: record::RecordHeader = bytemuck::pod_read_unaligned(&records[at..at + RECORD_HEADER_BYTES]);
            assert!(header.shard == shard.0 && header.index > 0, "the caller has checked the records");
            let span_bytes = record::span_bytes(header.len_bytes as usize);
            assert!(at + span_bytes <= records.len(), "the records are whole");
            let place = begin.plus(at);
            self.journal.note_entry(position, &self.shards.logs[position], header.id());
            self.shards.append(position, header.id(), place, span_bytes as u32);
            self.note_appended(position, &header);
            match header.kind() {
                Some(RecordKind::Release) => self.append_release(position, Index(header.serial)),
                Some(RecordKind::Members) => self.append_members(position, Index(header.index), place),
                _ => {}
            }
            self.digest_record(place);
            at += span_bytes;
        }
        let last = self.shards.logs[position].last;
        self.batch_shard(position).last = Some(last);
    }

    /// Appends a vote. It may use reserved room. If even that is full, the log fails.
    pub fn append_vote(&mut self, shard: ShardId, vote: Vote) {
        let Some(place) = self.allocate(RECORD_HEADER_BYTES, Priority::High, "a vote") else { return };
        let position = self.shards.position_of(shard);
        self.shards.logs[position].vote = vote;
        self.encode_vote(position, place);
        self.batch_shard(position).vote = Some(vote);
        self.open_batch.as_mut().expect("a batch is open").has_vote = true;
    }

    /// Drops all entries of the shard. Its log then begins after `before`, which a leader's log has as its base, with
    /// this content. The base is reported like an entry once it is durable. The caller must have checked
    /// [`Log::room_for_base`].
    pub fn restart_after(&mut self, shard: ShardId, before: EntryId, content: BaseContent<'_>) {
        let position = self.shards.position_of(shard);
        self.in_flight.forget(position);
        self.indexes.note_restarted(self.head.sequence);
        if let Some(open) = &mut self.open_batch {
            forget_shard(&mut open.shards, position);
        }
        self.shards.logs[position].restart_after(before);
        self.shards.logs[position].members.set_beginning(before.index, content.members);
        self.journal.note_jump(position, &self.shards.logs[position]);
        self.update_state_room(position);
        self.append_base(position, content.state, Priority::High);
        if self.open_batch.is_some() {
            self.batch_shard(position).last = Some(before);
        }
    }

    /// A release counts at once, because its leader has checked that the released entries are committed.
    fn append_release(&mut self, position: usize, through: Index) {
        // Older builds do not know releases, and must not mistake them for an incomplete write.
        self.head.require_version(batch::CIRCULAR_LOG);
        let log = &mut self.shards.logs[position];
        log.retention.released = log.retention.released.max(through);
    }

    /// Notes the members that an appended entry names.
    fn append_members(&mut self, position: usize, index: Index, place: LogPosition) {
        // Older builds do not know such entries, and must not mistake them for an incomplete write.
        self.head.require_version(batch::CIRCULAR_LOG);
        let record = self.batch_bytes_mut(place, record::span_bytes(MEMBERS_BYTES));
        let mut payload = [0; MEMBERS_BYTES];
        payload.copy_from_slice(record::payload_mut(record, MEMBERS_BYTES));
        self.shards.logs[position].members.push(index, &payload);
        self.journal.note_members(position, &self.shards.logs[position]);
    }

    /// Appends the shard's base: a new one with high priority, or a copy. A copy also voids truncated entries.
    pub(in crate::log) fn append_base(&mut self, position: usize, state: &[u8], priority: Priority) {
        let cluster = ClusterId(self.head.identity.cluster);
        let log = &mut self.shards.logs[position];
        let payload = log.set_base(cluster, log.before, state);
        let span_bytes = record::span_bytes(payload.len());
        let Some(place) = self.allocate(span_bytes, priority, "a base") else { return };
        // Older builds do not know bases, and must not mistake them for an incomplete write.
        let has_writer = WriterState::of_base(state) != WriterState::Plain;
        self.head.require_version(if has_writer { batch::NUMBERED_LOG } else { batch::CIRCULAR_LOG });
        let log = &mut self.shards.logs[position];
        let is_restart = priority == Priority::High || log.has_void_entries();
        if is_restart {
            log.truncated_after = None;
        }
        if is_restart && priority != Priority::High {
            self.indexes.note_restarted(self.head.sequence);
        }
        (log.base_segment, log.noted_commit) = (place.segment, log.committed);
        self.indexes.newest_state = self.open_batch.as_ref().map_or(0, |open| open.sequence);
        let has_members = log.base_payload().1;
        let mut header = record::RecordHeader::base(cluster, log.shard, log.before, has_members, &payload);
        header.epoch = is_restart.into();
        header.timestamp = log.committed.0;
        record::encode(header, &payload, self.batch_bytes_mut(place, span_bytes));
        self.digest_record(place);
    }

    /// Appends the shard's vote again. Its first copy has already been reported.
    pub(in crate::log) fn append_vote_again(&mut self, position: usize, priority: Priority) {
        if let Some(place) = self.allocate(RECORD_HEADER_BYTES, priority, "a vote") {
            self.encode_vote(position, place);
        }
    }

    /// Encodes a shard's vote, and the index up to which its log is committed.
    fn encode_vote(&mut self, position: usize, place: LogPosition) {
        self.journal.note_vote(position, &self.shards.logs[position]);
        let log = &mut self.shards.logs[position];
        (log.vote_segment, log.noted_commit) = (place.segment, log.committed);
        let header = log.vote_record();
        self.indexes.newest_state = self.open_batch.as_ref().map_or(0, |open| open.sequence);
        record::encode(header, &[], self.batch_bytes_mut(place, RECORD_HEADER_BYTES));
        self.digest_record(place);
    }

    /// Records how much of each shard's log is committed, if that has grown. Call it now and then: after a restart,
    /// this node notices a leader that has lost some of these entries.
    pub fn note_commits(&mut self) {
        for position in 0..self.shards.logs.len() {
            let log = &self.shards.logs[position];
            let has_grown = log.committed > log.noted_commit;
            if has_grown && self.find_placement(RECORD_HEADER_BYTES, Priority::Normal).is_ok() {
                self.append_vote_again(position, Priority::Normal);
            }
        }
    }

    /// Drops the shard's entries after `last`. If they are in flight, they are never reported as durable. The disk
    /// keeps them, so a crash brings them back unless a later record of the shard is durable.
    pub fn truncate_after(&mut self, shard: ShardId, last: Index) {
        let position = self.shards.position_of(shard);
        let log = &mut self.shards.logs[position];
        assert!(last >= log.retention.droppable(), "shard {shard}: truncating droppable entries after {last}");
        if let Some(segment) = log.truncate_after(last) {
            self.indexes.note_replaced(segment, self.head.sequence);
            log.truncated_after = Some(log.last);
            self.needed.is_stale = true;
        }
        let last = log.last;
        self.update_state_room(position);
        self.in_flight.truncate(position, last);
        if let Some(open) = &mut self.open_batch {
            truncate_shards(&mut open.shards, position, last);
        }
    }

    /// Sets the time of the turn. With it, the log finds out how many writes in flight suit its disk.
    #[inline]
    pub(crate) fn set_time(&mut self, now: Time) {
        self.window.set_time(now);
    }

    /// Starts to write everything that was appended since the last submit. At the limit of writes in flight, this waits
    /// until a write has finished. Entries that are appended meanwhile join the same batch.
    #[inline]
    pub fn submit(&mut self) {
        let (Some(open), Health::Good) = (&self.open_batch, &self.health) else { return };
        self.window.on_submit(open.len_bytes, self.in_flight.len());
        let limit = if open.has_vote { WRITES_IN_FLIGHT_MAX } else { self.window.limit() };
        self.is_submit_delayed = self.in_flight.len() >= limit;
        if !self.is_submit_delayed {
            self.seal_batch();
        }
    }

    /// Brings the memory of the next batch into the cache. Each batch begins on a new page, whose lines and address
    /// translation would otherwise be loaded while a record waits.
    pub(crate) fn warm_next_batch(&mut self) {
        if let (None, Some(chunk)) = (&self.open_batch, &mut self.chunk)
            && chunk.spare().len() >= BLOCK_BYTES_MIN
        {
            chunk.spare_mut(0..BLOCK_BYTES_MIN).fill(0);
        }
    }

    /// Returns whether the open batch has an entry that is committed already.
    pub(in crate::log) fn holds_back_committed(&self) -> bool {
        let Some(open) = &self.open_batch else { return false };
        let mut logs = open.shards.iter().map(|batch_shard| &self.shards.logs[batch_shard.shard]);
        logs.any(|log| log.has_committed_from(open.place))
    }

    /// Allocates room for records, in the open batch or in a new one. Returns `None` if the log has failed.
    pub(in crate::log) fn allocate(&mut self, bytes: usize, priority: Priority, what: &str) -> Option<LogPosition> {
        if !matches!(self.health, Health::Good) {
            return None;
        }
        match self.find_placement(bytes, priority) {
            Ok(Placement::Open) => {}
            Ok(Placement::Fresh { place, take_chunk }) => {
                self.seal_batch();
                self.begin_batch(place, take_chunk);
            }
            Err(no_room) => {
                assert!(priority != Priority::Normal, "no room for {what}, which the caller must check: {no_room:?}");
                self.fail_no_room(no_room, what);
                return None;
            }
        }
        let open = self.open_batch.as_mut().expect("a batch is open");
        let place = open.place.plus(open.len_bytes);
        open.len_bytes += bytes;
        Some(place)
    }

    #[inline]
    pub(in crate::log) fn find_placement(&self, bytes: usize, priority: Priority) -> Result<Placement, NoRoom> {
        if !matches!(self.health, Health::Good) {
            return Err(NoRoom::Busy);
        }
        let head = &self.head;
        let spare_bytes = self.chunk.as_ref().map_or(0, |chunk| chunk.spare().len());
        let (place, len_bytes, placement) = match &self.open_batch {
            Some(open) => (open.place, open.len_bytes, Placement::Open),
            None => (head.next, HEADER_BYTES, Placement::Fresh { place: head.next, take_chunk: false }),
        };
        if head.span_bytes(place, len_bytes + bytes) <= head.capacity(place, spare_bytes, priority) {
            return Ok(placement);
        }
        self.find_later_placement(bytes, spare_bytes, priority)
    }

    /// Finds room in the next batch, chunk or segment.
    #[cold]
    fn find_later_placement(
        &self,
        bytes: usize,
        mut spare_bytes: usize,
        priority: Priority,
    ) -> Result<Placement, NoRoom> {
        let head = &self.head;
        let mut next = head.next;
        if let Some(open) = &self.open_batch {
            next = head.after(open.place, open.len_bytes);
            spare_bytes -= open.len_bytes.next_multiple_of(BLOCK_BYTES_MAX);
        }
        let mut wanted = head.span_bytes(next, HEADER_BYTES + bytes);
        assert!(wanted <= BATCH_BYTES_MAX, "{bytes} bytes of records are too long for a batch");
        if wanted > head.capacity(next, CHUNK_BYTES, priority) {
            if head.end <= u64::from(next.segment) + 1 {
                return Err(head.no_segment_after(next.segment));
            }
            next = LogPosition { segment: next.segment + 1, offset: 0 };
            wanted = head.span_bytes(next, HEADER_BYTES + bytes);
            if wanted > head.capacity(next, CHUNK_BYTES, priority) {
                return Err(head.no_segment_after(next.segment));
            }
        }
        let may_wait = matches!(priority, Priority::Normal | Priority::Rewrite);
        if self.open_batch.is_some() && may_wait && self.in_flight.len() >= WRITES_IN_FLIGHT_MAX {
            return Err(NoRoom::Busy);
        }
        let take_chunk = wanted > head.capacity(next, spare_bytes, priority);
        if take_chunk && self.spare_chunk.is_none() && self.pool.available() == 0 {
            return Err(NoRoom::Busy);
        }
        Ok(Placement::Fresh { place: next, take_chunk })
    }

    fn begin_batch(&mut self, place: LogPosition, take_chunk: bool) {
        assert!(self.open_batch.is_none() && place >= self.head.next, "batches follow one another");
        if take_chunk {
            let chunk = self.spare_chunk.take().or_else(|| self.pool.acquire());
            self.chunk = Some(chunk.expect("no other lane uses this pool"));
        }
        let sequence = self.head.sequence + 1;
        if place.segment > self.head.next.segment {
            (self.head.next, self.head.segment_sequence) = (place, sequence);
            self.head.create_segments(&mut self.disk);
        }
        let shards = self.in_flight.list();
        self.open_batch =
            Some(OpenBatch { place, sequence, len_bytes: HEADER_BYTES, digest: 0, has_vote: false, shards });
    }

    pub(in crate::log) fn seal_batch(&mut self) {
        let Some(open) = self.open_batch.take() else { return };
        self.is_submit_delayed = false;
        let head = &mut self.head;
        let block = head.block_of(open.place, open.len_bytes);
        let span_bytes = head.span_bytes(open.place, open.len_bytes);
        let header = batch::BatchHeader {
            header_crc: 0,
            magic: batch::MAGIC,
            version: head.version,
            block_shift: block.trailing_zeros() as u8,
            lane: head.identity.lane,
            node: head.identity.node,
            owner: match head.version {
                batch::WHOLE_LOG => head.identity.cluster,
                _ => batch::BatchHeader::circular_owner(head.log_id, head.begins_with),
            },
            sequence: open.sequence,
            durable: head.durable,
            previous_crc: head.previous_crc,
            records_crc: open.digest,
            len_bytes: (open.len_bytes - HEADER_BYTES) as u32,
            offset: open.place.offset,
            segment: open.place.segment,
            incarnation: head.incarnation,
        }
        .seal();
        let chunk = self.chunk.as_mut().expect("an open batch lies in a chunk");
        // The records in between must not be written: links may be reading them.
        chunk.spare_mut(0..HEADER_BYTES).copy_from_slice(bytemuck::bytes_of(&header));
        chunk.spare_mut(open.len_bytes..span_bytes).fill(0);
        let bytes = chunk.freeze(span_bytes.next_multiple_of(BLOCK_BYTES_MAX)).slice(0..span_bytes);
        head.sequence = open.sequence;
        head.previous_crc = header.header_crc;
        head.next = head.after(open.place, open.len_bytes);
        head.writes += 1;
        head.written_bytes += span_bytes as u64;
        self.journal.note_sealed(open.sequence);
        self.indexes.add_batch(&header);
        self.in_flight.push(open.sequence, span_bytes, open.shards);
        self.window.on_write(open.sequence);
        self.recent.push(open.sequence, BatchRange::new(&header), bytes.clone());
        self.start_write(DiskWrite {
            sequence: WriteSequence(open.sequence),
            segment: SegmentId(u64::from(open.place.segment)),
            offset: u64::from(open.place.offset),
            bytes,
        });
    }

    /// Gives a write to the disk, after those that the disk rejected before, and after its facts are in the journal.
    fn start_write(&mut self, write: DiskWrite) {
        if self.journal.holds_back(write.sequence.0) {
            self.write_journal();
            self.retry_queue.push_back(write);
        } else if !self.retry_queue.is_empty() || self.repairs.is_clearing() {
            self.retry_queue.push_back(write);
        } else if let Err(Full(write)) = self.disk.write(write) {
            self.retry_queue.push_back(write);
        }
    }

    pub(in crate::log) fn batch_bytes_mut(&mut self, place: LogPosition, len_bytes: usize) -> &mut [u8] {
        let open = self.open_batch.as_ref().expect("a batch is open");
        let at = (place.offset - open.place.offset) as usize;
        let chunk = self.chunk.as_mut().expect("an open batch lies in a chunk");
        chunk.spare_mut(at..at + len_bytes)
    }

    /// Adds the record at `place` to the batch's digest.
    #[inline]
    pub(in crate::log) fn digest_record(&mut self, place: LogPosition) {
        let crc: u32 = bytemuck::pod_read_unaligned(&self.batch_bytes_mut(place, size_of::<u32>())[..]);
        let open = self.open_batch.as_mut().expect("a batch is open");
        open.digest = batch::extend_digest(open.digest, crc);
    }

    #[inline]
    fn batch_shard(&mut self, shard: usize) -> &mut BatchShard {
        let open = self.open_batch.as_mut().expect("a batch is open");
        let known = &mut self.shards.logs[shard].open_batch_shard;
        if known.0 != open.sequence {
            *known = (open.sequence, open.shards.len() as u32);
            open.shards.push(BatchShard { shard, last: None, vote: None });
        }
        &mut open.shards[known.1 as usize]
    }
}

impl ShardLog {
    /// Returns whether the last committed entry lies at this position of the log or behind it.
    fn has_committed_from(&self, place: LogPosition) -> bool {
        if self.committed <= self.before.index || self.committed > self.last.index {
            return false;
        }
        let extent = self.in_memory_from(self.committed).next();
        extent.is_some_and(|extent| extent.first <= self.committed.0 && extent.place >= place)
    }
}

const _: () = assert!(BLOCK_BYTES_MIN >= HEADER_BYTES + RECORD_HEADER_BYTES, "a vote fits a block");
const _: () = assert!(CHUNK_RESERVE_BYTES + BATCH_BYTES_MAX <= CHUNK_BYTES, "a fresh chunk holds the largest batch");
