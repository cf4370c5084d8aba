//! The owner of a log's end: places records in batches, seals the batches, and follows their writes.

use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::vec::Vec;

use crate::io::pool::{BufferPool, Chunk};
use crate::io::{Disk, DiskError, DiskWrite, Full, JOURNAL_WRITE, SegmentId};
use crate::limits::{BATCH_BYTES_MAX, BLOCK_BYTES_MAX, CHUNK_BYTES, RECORD_HEADER_BYTES, WRITES_IN_FLIGHT_MAX};
use crate::log::events::{LogEvent, NoRoom};
use crate::log::format::batch::{self, BLOCK_BYTES_MIN, HEADER_BYTES};
use crate::log::format::index::{INDEX_WRITE, IndexQueue};
use crate::log::journal::LogJournal;
use crate::log::open::recovery::RecoveredLog;
use crate::log::options::LogOptions;
use crate::log::shards::disk_extent::BatchRange;
use crate::log::shards::memory_extent::LogPosition;
use crate::log::shards::{ShardLog, Shards};
use crate::log::write::head::{CHUNK_RESERVE_BYTES, Priority, WriteHead};
use crate::log::write::in_flight::{BatchShard, InFlightWrites};
use crate::log::write::recent_batches::RecentBatches;
use crate::log::write::window::WriteWindow;
use crate::types::{FlushProof, Time, WriteSequence};

#[derive(Debug)]
pub(super) struct OpenBatch {
    pub(super) place: LogPosition,
    pub(super) sequence: u64,
    /// Length of the header and the records so far.
    pub(super) len_bytes: usize,
    pub(super) digest: u32,
    /// Whether the batch has a new vote, for which an election waits.
    pub(super) has_vote: bool,
    pub(super) shards: Vec<BatchShard>,
}

/// Position for new records.
#[derive(Clone, Copy)]
pub(in crate::log) enum Placement {
    /// The end of the open batch.
    Open,
    /// A new batch at `place`, in the current chunk or in a new one.
    Fresh { place: LogPosition, take_chunk: bool },
}

#[derive(Debug)]
enum Health {
    Good,
    /// Failed, and not reported yet.
    Failed(DiskError),
    /// Failed and reported.
    Reported,
}

/// The batches of a log, from their first record until they leave memory. Only the files of [`super`] see its fields.
///
/// The disk gets the batches in the order of their sequences, and none while the journal holds it back.
#[derive(Debug)]
pub(crate) struct BatchWriter {
    pub(super) head: WriteHead,
    pool: BufferPool,
    /// Batch that is being filled, at the beginning of `chunk`'s spare room.
    pub(super) open_batch: Option<OpenBatch>,
    pub(super) chunk: Option<Chunk>,
    /// Next chunk to fill. It is acquired early, so that no append depends on an eviction in the middle of a turn.
    spare_chunk: Option<Chunk>,
    /// Whether a submit waits because too many writes are in flight.
    is_submit_delayed: bool,
    window: WriteWindow,
    pub(super) in_flight: InFlightWrites,
    /// Writes that wait or that the disk has rejected, in order.
    retry_queue: VecDeque<DiskWrite>,
    /// Whether zeros are being written after the end of the log. Batches wait, or zeros could overtake them.
    is_clearing: bool,
    pub(super) recent: RecentBatches,
    pub(super) indexes: IndexQueue,
    pub(super) journal: LogJournal,
    health: Health,
}

impl BatchWriter {
    /// Continues a log where its recovery has ended.
    pub(in crate::log) fn new(
        disk: &impl Disk,
        pool: BufferPool,
        options: &LogOptions,
        recovered: &mut RecoveredLog,
    ) -> Result<BatchWriter, DiskError> {
        let head = WriteHead::new(disk, options, recovered, &disk.segments()?);
        head.check_segment_numbers()?;
        Ok(BatchWriter {
            open_batch: None,
            chunk: None,
            spare_chunk: pool.acquire(),
            is_submit_delayed: false,
            window: WriteWindow::new(),
            in_flight: InFlightWrites::new(recovered.shards.logs.len()),
            retry_queue: VecDeque::new(),
            is_clearing: false,
            recent: RecentBatches::default(),
            indexes: core::mem::take(&mut recovered.indexes),
            journal: LogJournal::new(head.identity, head.sequence),
            health: Health::Good,
            head,
            pool,
        })
    }

    pub(in crate::log) fn pool(&self) -> &BufferPool {
        &self.pool
    }

    /// Sets the time of the turn. With it, the log finds out how many writes in flight suit its disk.
    #[inline]
    pub(crate) fn set_time(&mut self, now: Time) {
        self.window.set_time(now);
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

    /// Seals the open batch and starts its write, unless too many writes are in flight.
    #[inline]
    pub(in crate::log) fn submit(&mut self, disk: &mut impl Disk, shards: &Shards) {
        let (Some(open), Health::Good) = (&self.open_batch, &self.health) else { return };
        self.window.on_submit(open.len_bytes, self.in_flight.len());
        let limit = if open.has_vote { WRITES_IN_FLIGHT_MAX } else { self.window.limit() };
        self.is_submit_delayed = self.in_flight.len() >= limit;
        if !self.is_submit_delayed {
            self.seal_batch(disk, shards);
        }
    }

    /// Allocates room for records, in the open batch or in a new one. Returns `None` if the log has failed.
    pub(super) fn allocate(
        &mut self,
        disk: &mut impl Disk,
        shards: &Shards,
        bytes: usize,
        priority: Priority,
        what: &str,
    ) -> Option<LogPosition> {
        if self.has_failed() {
            return None;
        }
        match self.find_placement(bytes, priority) {
            Ok(Placement::Open) => {}
            Ok(Placement::Fresh { place, take_chunk }) => {
                self.seal_batch(disk, shards);
                self.begin_batch(disk, place, take_chunk);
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
        if self.has_failed() {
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

    fn begin_batch(&mut self, disk: &mut impl Disk, place: LogPosition, take_chunk: bool) {
        assert!(self.open_batch.is_none() && place >= self.head.next, "batches follow one another");
        if take_chunk {
            let chunk = self.spare_chunk.take().or_else(|| self.pool.acquire());
            self.chunk = Some(chunk.expect("no other lane uses this pool"));
        }
        let sequence = self.head.sequence + 1;
        if place.segment > self.head.next.segment {
            self.head.next = place;
            self.head.segment_sequence = sequence;
            self.head.create_segments(disk);
        }
        let shards = self.in_flight.list();
        self.open_batch =
            Some(OpenBatch { place, sequence, len_bytes: HEADER_BYTES, digest: 0, has_vote: false, shards });
    }

    pub(super) fn seal_batch(&mut self, disk: &mut impl Disk, shards: &Shards) {
        let Some(open) = self.open_batch.take() else { return };
        self.is_submit_delayed = false;
        let head = &mut self.head;
        debug_assert_eq!(open.sequence, head.sequence + 1, "batches are sealed in order");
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
        head.record_bytes += u64::from(header.len_bytes);
        self.journal.note_sealed(open.sequence);
        self.indexes.add_batch(&header);
        self.in_flight.push(open.sequence, span_bytes, open.shards);
        self.window.on_write(open.sequence);
        self.recent.push(open.sequence, BatchRange::new(&header), bytes.clone());
        self.start_write(
            disk,
            shards,
            DiskWrite {
                sequence: WriteSequence(open.sequence),
                segment: SegmentId(u64::from(open.place.segment)),
                offset: u64::from(open.place.offset),
                bytes,
            },
        );
    }

    /// Gives a write to the disk, after those that the disk rejected before, unless the journal holds it back.
    fn start_write(&mut self, disk: &mut impl Disk, shards: &Shards, write: DiskWrite) {
        if self.journal.first_awaiting() <= write.sequence.0 {
            self.write_journal(disk, shards);
        }
        if self.journal.holds_back(write.sequence.0) || !self.retry_queue.is_empty() || self.is_clearing {
            self.retry_queue.push_back(write);
        } else if let Err(Full(write)) = disk.write(write) {
            self.retry_queue.push_back(write);
        }
    }

    /// Starts to write the journal's new facts, unless a write of the journal is in flight.
    #[cold]
    pub(in crate::log) fn write_journal(&mut self, disk: &mut impl Disk, shards: &Shards) {
        if let Some(write) = self.journal.next_write(shards) {
            disk.write_journal(write);
        }
    }

    /// Writes the journal's new facts, and blocks until they are durable. For start-up.
    pub(in crate::log) fn write_journal_blocking(
        &mut self,
        disk: &mut impl Disk,
        shards: &Shards,
    ) -> Result<(), DiskError> {
        let Some(write) = self.journal.next_write(shards) else { return Ok(()) };
        disk.write_journal_blocking(write)?;
        self.journal.note_written();
        Ok(())
    }

    /// Notes that the disk has finished the write of a batch, of an index, or of the journal.
    #[inline]
    pub(in crate::log) fn note_written(&mut self, disk: &mut impl Disk, shards: &Shards, proof: FlushProof) {
        match proof.sequence() {
            INDEX_WRITE => self.indexes.written(),
            JOURNAL_WRITE => {
                self.journal.note_written();
                self.write_journal(disk, shards);
            }
            _ => self.in_flight.complete(proof),
        }
    }

    /// Reports the votes and entries that have become durable. Returns whether any batch has.
    #[inline]
    pub(in crate::log) fn report_durable(&mut self, logs: &[ShardLog], sink: &mut impl FnMut(LogEvent)) -> bool {
        let Some(durable) = self.in_flight.pop_durable(self.journal.first_awaiting(), logs, sink) else { return false };
        debug_assert!(self.head.durable < durable, "batches become durable in order");
        self.head.durable = durable;
        self.window.on_durable(durable);
        true
    }

    /// Starts the writes that have waited.
    #[inline]
    pub(in crate::log) fn resume_writes(&mut self, disk: &mut impl Disk, shards: &Shards) {
        let may_start = |write: &mut DiskWrite| !self.is_clearing && !self.journal.holds_back(write.sequence.0);
        while let Some(write) = self.retry_queue.pop_front_if(may_start) {
            if let Err(Full(write)) = disk.write(write) {
                self.retry_queue.push_front(write);
                return;
            }
        }
        if self.is_submit_delayed {
            self.submit(disk, shards);
        }
    }

    /// Holds back all batches while zeros are written after the end of the log, or lets them continue.
    pub(in crate::log) fn set_clearing(&mut self, is_clearing: bool) {
        assert!(!is_clearing || self.is_flushed(), "zeros would overtake a batch");
        self.is_clearing = is_clearing;
    }

    /// Returns whether a sealed batch waits for the disk to accept it.
    pub(in crate::log) fn has_waiting_writes(&self) -> bool {
        !self.retry_queue.is_empty()
    }

    /// Returns whether records have their next chunk. Indexes and repairs take no memory before that.
    pub(in crate::log) fn has_spare_chunk(&self) -> bool {
        self.spare_chunk.is_some()
    }

    /// Evicts the oldest chunks, so that the next turn finds one for new batches and one for reads. `evict_reads` is
    /// the last resort, and returns whether it has evicted anything.
    #[inline]
    pub(in crate::log) fn reclaim_chunks(&mut self, shards: &mut Shards, mut evict_reads: impl FnMut() -> bool) {
        let tail_max = (self.pool.chunk_count() / 2).max(2);
        while self.recent.chunks() > tail_max && self.recent.evict_chunk(self.head.durable, shards) {}
        while self.spare_chunk.is_none() {
            self.spare_chunk = self.pool.acquire();
            if self.spare_chunk.is_none() && !self.recent.evict_chunk(self.head.durable, shards) && !evict_reads() {
                return;
            }
        }
    }

    /// Returns whether a full segment needs its index, and all its entries are only on the disk. Records come first.
    #[inline]
    pub(in crate::log) fn is_index_due(&self) -> bool {
        let Some(segment) = self.indexes.due_segment(self.head.durable) else { return false };
        let is_in_memory = self.recent.oldest_segment().is_some_and(|oldest| oldest <= segment);
        !is_in_memory && !self.has_waiting_writes() && self.has_spare_chunk()
    }

    /// Starts to write the index that is due.
    #[cold]
    pub(in crate::log) fn write_index(&mut self, disk: &mut impl Disk, shards: &Shards, chunk: Chunk) {
        let Some(write) = self.indexes.next_write(shards, self.head.segment_bytes, self.head.version, chunk) else {
            return;
        };
        let segment = write.segment.0 as u32;
        // Without room for the write, the segment has no index. Opening the log then reads it.
        if disk.write(write).is_ok() {
            self.indexes.started(segment);
        }
    }

    /// Returns whether the limit of writes in flight is reached. A log that writes one batch at a time counts the
    /// writes that it has joined, if other nodes have committed entries that it has not begun to write.
    pub(in crate::log) fn is_saturated(&self, shards: &Shards) -> bool {
        let is_behind = self.window.backlog() >= WRITES_IN_FLIGHT_MAX && self.holds_back_committed(shards);
        self.in_flight.len() >= WRITES_IN_FLIGHT_MAX || is_behind
    }

    /// Returns whether the open batch has an entry that is committed already.
    fn holds_back_committed(&self, shards: &Shards) -> bool {
        let Some(open) = &self.open_batch else { return false };
        open.shards.iter().any(|batch_shard| shards.logs[batch_shard.shard].has_committed_from(open.place))
    }

    /// Returns whether everything that was appended is durable.
    pub(in crate::log) fn is_flushed(&self) -> bool {
        self.open_batch.is_none() && self.in_flight.len() == 0
    }

    /// Ends the log: nothing more is written, and nothing more becomes durable.
    pub(in crate::log) fn fail(&mut self, error: DiskError) {
        if !self.has_failed() {
            self.health = Health::Failed(error);
        }
    }

    /// Fails the log because it has no room for a vote or a no-op, which cannot be rejected.
    fn fail_no_room(&mut self, no_room: NoRoom, what: &str) {
        let (cause, no_space) = match no_room {
            NoRoom::Full if self.head.no_space.is_some() => {
                ("the filesystem has no space for another segment, and the room reserved for votes is full", true)
            }
            NoRoom::Full | NoRoom::AwaitsCommit => {
                ("every segment that the log may have is full, and so is the room reserved for votes", true)
            }
            NoRoom::Busy => ("writes in flight hold all memory, and the disk finishes none of them", false),
        };
        let location = alloc::format!("segment {}", self.head.next.segment);
        self.fail(DiskError {
            operation: alloc::format!("append {what}"),
            location,
            cause: String::from(cause),
            no_space,
        });
    }

    #[inline]
    pub(in crate::log) fn has_failed(&self) -> bool {
        !matches!(self.health, Health::Good)
    }

    /// Returns the failure once.
    #[inline]
    pub(in crate::log) fn take_failure(&mut self) -> Option<DiskError> {
        let Health::Failed(error) = &self.health else { return None };
        let error = error.clone();
        self.health = Health::Reported;
        Some(error)
    }

    /// Returns whether the failure was reported. Nothing uses the disk any more.
    #[inline]
    pub(in crate::log) fn has_ended(&self) -> bool {
        matches!(self.health, Health::Reported)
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
