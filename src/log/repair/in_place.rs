//! Restores a damaged batch in place, so that the log has the same bytes as before.
//! Where its headers are destroyed, [`super::holes`] and [`super::patch`] take over.
//!
//! A start, a read or the scrubber reports a position. The repair then takes these steps, one batch at a time:
//! 1. Read the disk around the position, and find the batch there.
//! 2. Restore its headers ([`crate::log::repair::mend`]). They name each entry whose payload is damaged.
//! 3. The lane requests these entries from its peers. A copy counts only if its header equals the local header, which
//!    holds the payload's checksum. When a copy arrives, the repair begins again with step 1.
//! 4. Write the blocks that have changed.
//!
//! The log knows all its entries meanwhile, so the node votes and acknowledges as if nothing were damaged. A write
//! changes only damaged bytes, so a crash at any point leaves no more damage than before.

use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;

use crate::io::pool::Chunk;
use crate::io::{Disk, DiskRead, DiskWrite, Full, SegmentId};
use crate::limits::{BATCH_BYTES_MAX, BLOCK_BYTES_MAX, CHUNK_BYTES};
use crate::log::events::{LogEvent, RepairNote};
use crate::log::format::batch::BatchHeader;
use crate::log::format::record::{self, RecordHeader, RecordRef};
use crate::log::read::reader::EntryReader;
use crate::log::repair::mend;
use crate::log::repair::mend::MendedBatch;
use crate::log::repair::window::RepairWindow;
use crate::log::shards::disk_extent::{BatchRange, DiskExtent};
use crate::log::shards::memory_extent::LogPosition;
use crate::log::shards::{ShardLog, Shards};
use crate::log::write::batch_writer::BatchWriter;
use crate::log::write::head::WriteHead;
use crate::types::{EntryId, NodeId, ShardId};

/// Token of the reads of a repair. No other read reaches it.
pub(in crate::log) const REPAIR_READ: u64 = u64::MAX;

/// Number of repairs from which on the log ignores the scrubber. Its next pass finds the rest again.
const JOBS_MAX: usize = 1024;

/// Number of ticks for which the log remembers a finished repair.
const REMEMBERED_TICKS: u32 = 4;

/// Number of times that damage may return at once to the same position. Then the disk does not keep the repair.
const RELAPSES_MAX: u32 = 8;

/// Maximum number of requests that one tick repeats. Each answer can take a megabyte of the link.
const REPEATS_PER_TICK: usize = 4;

/// Ticks without progress after which a repair is overdue.
pub(crate) const OVERDUE_TICKS: u32 = 3;

const _: () = assert!(2 * BATCH_BYTES_MAX <= CHUNK_BYTES, "a chunk holds every batch that can cover a position");

/// The batches that are being restored in place. One read or one series of writes runs at a time.
#[derive(Debug, Default)]
pub(super) struct BatchRepairs {
    /// Whether other nodes may have copies of entries.
    has_peers: bool,
    jobs: Vec<RepairJob>,
    io: RepairIo,
    /// Position in the list of all wanted entries at which the next tick repeats requests.
    next_repeat: usize,
    /// Number of repairs that were written.
    written: u64,
}

/// A batch that cannot be restored in place.
#[derive(Debug)]
pub(super) struct LostBatch {
    pub(super) places: Range<LogPosition>,
    /// Whether the operator has learnt of the damage.
    pub(super) is_reported: bool,
    /// Whether it lacks a payload, and no other node has a copy.
    pub(super) is_irreparable: bool,
}

#[derive(Debug)]
struct RepairJob {
    /// A position in the batch, or in the gap before it.
    place: LogPosition,
    /// Offsets of the batch in its segment, once they are known. A read then needs nothing else.
    batch: Option<Range<u32>>,
    stage: RepairStage,
    wanted: Vec<WantedEntry>,
    /// Whether the damage is certain and was reported. The scrubber also finds writes in flight.
    is_reported: bool,
    /// Whether the log reads the damaged entries from another place.
    is_unused: bool,
    relapses: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RepairStage {
    /// The batch must be read.
    Due,
    /// Copies of entries have been missing for this many ticks.
    Waiting(u32),
    /// The batch has been whole for this many ticks.
    Done(u32),
}

#[derive(Debug)]
struct WantedEntry {
    header: RecordHeader,
    place: LogPosition,
    is_requested: bool,
    /// The sender and the payload.
    copy: Option<(NodeId, Vec<u8>)>,
}

#[derive(Debug, Default)]
enum RepairIo {
    #[default]
    Idle,
    Reading(RepairWindow),
    Writing(RepairWrites),
}

#[derive(Debug)]
struct RepairWrites {
    place: LogPosition,
    /// The positions that the writes leave with whole headers.
    whole: Range<LogPosition>,
    queued: VecDeque<DiskWrite>,
    is_in_flight: bool,
    /// Descriptions of what the writes restore.
    restored: Vec<String>,
}

impl RepairWrites {
    /// Creates writes that no read of entries waits for.
    fn unread(place: LogPosition, queued: VecDeque<DiskWrite>, restored: String) -> RepairWrites {
        RepairWrites { place, whole: place..place, queued, is_in_flight: false, restored: alloc::vec![restored] }
    }
}

impl RepairJob {
    fn lost(&self, is_irreparable: bool) -> LostBatch {
        LostBatch { places: self.places(), is_reported: self.is_reported, is_irreparable }
    }

    fn new(place: LogPosition) -> RepairJob {
        RepairJob {
            place,
            batch: None,
            stage: RepairStage::Due,
            wanted: Vec::new(),
            is_reported: false,
            is_unused: false,
            relapses: 0,
        }
    }

    /// Returns the positions of the batch, or of the damaged block if the batch is unknown.
    fn places(&self) -> Range<LogPosition> {
        let block = self.place.offset - self.place.offset % BLOCK_BYTES_MAX as u32;
        let offsets = self.batch.clone().unwrap_or(block..block + BLOCK_BYTES_MAX as u32);
        let start = offsets.start.min(self.place.offset);
        LogPosition { offset: start, ..self.place }..LogPosition { offset: offsets.end, ..self.place }
    }
}

impl BatchRepairs {
    /// Creates the repairs of the damaged batches that a start has found.
    pub(super) fn new(has_peers: bool, damaged: &[LogPosition]) -> BatchRepairs {
        BatchRepairs {
            has_peers,
            jobs: damaged.iter().copied().map(RepairJob::new).collect(),
            ..BatchRepairs::default()
        }
    }

    pub(super) fn expect_peers(&mut self) {
        self.has_peers = true;
    }

    pub(super) fn has_peers(&self) -> bool {
        self.has_peers
    }

    pub(super) fn written(&self) -> u64 {
        self.written
    }

    /// Repairs the batch at these offsets of a segment if it is damaged.
    pub(super) fn add_batch(&mut self, segment: u32, batch: Range<u32>) {
        if self.jobs.len() < JOBS_MAX {
            let place = LogPosition { segment, offset: batch.start };
            self.add(place).batch = Some(batch);
        }
    }

    /// Starts a repair of damage that a read has found. Returns whether the damage is new.
    pub(super) fn add_from_read(&mut self, place: LogPosition) -> bool {
        !core::mem::replace(&mut self.add(place).is_reported, true)
    }

    /// Returns whether no repair reads or writes.
    #[inline]
    pub(super) fn is_disk_free(&self) -> bool {
        matches!(self.io, RepairIo::Idle)
    }

    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.jobs.is_empty() && self.is_disk_free()
    }

    pub(super) fn has_damage(&self) -> bool {
        matches!(self.io, RepairIo::Writing(_)) || self.jobs.iter().any(|job| job.is_reported)
    }

    /// Returns whether a read or a write of a repair uses this segment.
    pub(super) fn is_using(&self, segment: u32) -> bool {
        match &self.io {
            RepairIo::Idle => false,
            RepairIo::Reading(RepairWindow { place, .. }) | RepairIo::Writing(RepairWrites { place, .. }) => {
                place.segment == segment
            }
        }
    }

    /// Returns whether a batch may be restored in place at any moment.
    pub(super) fn is_mending(&self) -> bool {
        !self.is_disk_free() || self.jobs.iter().any(|job| job.stage == RepairStage::Due)
    }

    /// Returns whether the batch at this position is being written in place.
    pub(super) fn is_restoring(&self, place: LogPosition) -> bool {
        matches!(&self.io, RepairIo::Writing(writes) if writes.whole.contains(&place))
    }

    /// Returns whether a batch waits for the payload of this entry.
    pub(super) fn wants_payload(&self, header: &RecordHeader) -> bool {
        self.jobs.iter().flat_map(|job| &job.wanted).any(|wanted| wanted.header == *header)
    }

    /// Starts a repair at this position, or repeats it.
    fn add(&mut self, place: LogPosition) -> &mut RepairJob {
        let at = self.jobs.iter().position(|job| job.place == place).unwrap_or(self.jobs.len());
        if at == self.jobs.len() {
            self.jobs.push(RepairJob::new(place));
        }
        let job = &mut self.jobs[at];
        job.relapses += u32::from(matches!(job.stage, RepairStage::Done(_)));
        job.stage = RepairStage::Due;
        job
    }

    fn wanted_mut(&mut self) -> impl Iterator<Item = &mut WantedEntry> {
        self.jobs.iter_mut().flat_map(|job| &mut job.wanted).filter(|wanted| wanted.copy.is_none())
    }

    /// Lets time pass. `is_read_elsewhere` tells whether the log reads an entry from another place. While a shard is
    /// unlinked, no repair becomes overdue. Returns the positions of the batches that have become overdue.
    pub(super) fn tick(
        &mut self,
        writer: &BatchWriter,
        shards: &Shards,
        has_unlinked: bool,
        is_read_elsewhere: impl Fn(&RecordHeader) -> bool,
    ) -> Vec<Range<LogPosition>> {
        for job in &mut self.jobs {
            let mut headers = job.wanted.iter().map(|wanted| &wanted.header);
            match &mut job.stage {
                RepairStage::Done(ticks) => *ticks = ticks.saturating_add(1),
                RepairStage::Waiting(_) if headers.clone().any(|header| is_void(header, writer, shards)) => {
                    job.stage = RepairStage::Due;
                }
                // The check needs the extents of a linked shard.
                RepairStage::Waiting(_) if has_unlinked => {}
                RepairStage::Waiting(ticks) if *ticks > OVERDUE_TICKS && headers.all(&is_read_elsewhere) => {
                    job.stage = RepairStage::Due;
                    job.is_unused = true;
                }
                RepairStage::Waiting(ticks) => *ticks += 1,
                RepairStage::Due => {}
            }
        }
        let first = writer.head().first;
        self.jobs
            .retain(|job| u64::from(job.place.segment) >= first && job.stage != RepairStage::Done(REMEMBERED_TICKS));
        let skipped = if self.next_repeat < self.wanted_mut().count() { self.next_repeat } else { 0 };
        for wanted in self.wanted_mut().skip(skipped).take(REPEATS_PER_TICK) {
            wanted.is_requested = false;
        }
        self.next_repeat = skipped + REPEATS_PER_TICK;
        self.jobs.iter().filter(|job| job.stage == RepairStage::Waiting(OVERDUE_TICKS)).map(RepairJob::places).collect()
    }

    /// Returns an entry to request from the peers now.
    pub(super) fn next_wanted(&mut self) -> Option<(ShardId, EntryId)> {
        let wanted = self.wanted_mut().find(|wanted| !wanted.is_requested)?;
        wanted.is_requested = true;
        Some((ShardId(wanted.header.shard), wanted.header.id()))
    }

    /// Takes a peer's copy of an entry, if a batch waits for it.
    pub(super) fn offer_copy(&mut self, from: NodeId, copy: &RecordRef<'_>) {
        for job in &mut self.jobs {
            for wanted in job.wanted.iter_mut().filter(|wanted| wanted.copy.is_none() && wanted.header == copy.header) {
                wanted.copy = Some((from, copy.payload.to_vec()));
                job.stage = RepairStage::Due;
            }
        }
    }

    /// Queues the writes of batches that are still in memory.
    pub(super) fn write_from_memory(&mut self, place: LogPosition, queued: VecDeque<DiskWrite>) {
        let restored = format!("{} batches, from memory", queued.len());
        self.begin_writes(RepairWrites::unread(place, queued, restored));
    }

    /// Notes that the disk has accepted a write of zeros at this position.
    pub(super) fn note_clearing(&mut self, place: LogPosition, len_bytes: usize) {
        let restored = format!("{len_bytes} unused bytes that the device refused to read");
        self.begin_writes(RepairWrites {
            is_in_flight: true,
            ..RepairWrites::unread(place, VecDeque::new(), restored)
        });
    }

    fn begin_writes(&mut self, writes: RepairWrites) {
        assert!(self.is_disk_free(), "one repair at a time uses the disk");
        self.io = RepairIo::Writing(writes);
    }

    /// Starts the next read or write of a repair. Records come first: it takes no memory or write that they wait for.
    pub(super) fn continue_io(&mut self, disk: &mut impl Disk, writer: &BatchWriter, reader: &mut EntryReader) {
        match &mut self.io {
            RepairIo::Idle => self.start_read(disk, writer, reader),
            RepairIo::Writing(writes) if !writes.is_in_flight && !writer.has_waiting_writes() => {
                let Some(write) = writes.queued.pop_front() else { return };
                match disk.write(write) {
                    Ok(()) => writes.is_in_flight = true,
                    Err(Full(write)) => writes.queued.push_front(write),
                }
            }
            RepairIo::Reading(_) | RepairIo::Writing(_) => {}
        }
    }

    fn start_read(&mut self, disk: &mut impl Disk, writer: &BatchWriter, reader: &mut EntryReader) {
        let segments = writer.head().first..=u64::from(writer.head().next.segment);
        let is_due = |job: &&RepairJob| job.stage == RepairStage::Due && segments.contains(&job.place.segment.into());
        // Copies take memory, so they are written first.
        let due = self.jobs.iter().filter(is_due).min_by_key(|job| job.wanted.is_empty());
        let Some(job) = due.filter(|_| writer.has_spare_chunk()) else { return };
        let place = job.place;
        let middle = place.offset.next_multiple_of(BLOCK_BYTES_MAX as u32);
        let around = middle.saturating_sub(BATCH_BYTES_MAX as u32)..middle + BATCH_BYTES_MAX as u32;
        let Range { start, end } = job.batch.clone().unwrap_or(around);
        let batch = job.batch.as_ref().map(|batch| batch.start);
        let Some(into) = reader.acquire(writer.pool()) else { return };
        let begin = start - start % BLOCK_BYTES_MAX as u32;
        let end = u64::from(end).next_multiple_of(BLOCK_BYTES_MAX as u64).min(writer.head().segment_bytes);
        let len_bytes = (end - u64::from(begin)) as usize;
        let segment = SegmentId(place.segment.into());
        if disk.read(DiskRead { token: REPAIR_READ, segment, offset: begin.into(), len_bytes, into }).is_ok() {
            let window = RepairWindow { place, batch, begin, len_bytes, durable: writer.head().durable };
            self.io = RepairIo::Reading(window);
        }
    }

    /// Mends the batch that a repair has read, and queues its writes. Returns the batch if it stays damaged.
    pub(super) fn finish_read(
        &mut self,
        mut chunk: Chunk,
        disk: &impl Disk,
        writer: &BatchWriter,
        shards: &Shards,
        sink: &mut impl FnMut(LogEvent),
    ) -> Option<LostBatch> {
        let RepairIo::Reading(window) = core::mem::take(&mut self.io) else { return None };
        let mut job = self.jobs.remove(self.jobs.iter().position(|job| job.place == window.place)?);
        let head = writer.head();
        let bytes = chunk.spare_mut(0..window.len_bytes);
        let found = window.find_batch(bytes, &head.identity);
        let Some(header) = found.filter(|header| is_in_chain(header, head, window.durable)) else {
            // A start also reports batches that a crash has torn.
            return job.is_reported.then(|| job.lost(false));
        };
        let is_other = job.batch.replace(mend::offsets(&header)).is_some_and(|read| read != mend::offsets(&header));
        let begin = (header.offset - window.begin) as usize;
        let bytes = match bytes.get_mut(begin..begin + mend::record_end(&header)) {
            // A new batch has replaced the torn batch that the scrubber had seen.
            None if is_other => {
                self.jobs.push(RepairJob { stage: RepairStage::Due, ..job });
                return None;
            }
            Some(bytes) if job.relapses <= RELAPSES_MAX => bytes,
            _ => return Some(job.lost(false)),
        };
        let before = bytes.to_vec();
        let Some(mended) = mend::mend_batch(header, bytes).filter(|_| !contradicts(&header, bytes, head, shards))
        else {
            return Some(job.lost(false));
        };
        let first = LogPosition { segment: header.segment, offset: header.offset };
        if !job.is_reported && (mended.corrected > 0 || !mended.damaged.is_empty()) {
            let what = mended.damaged.first().map_or_else(|| "a header".into(), |(_, header)| describe(header));
            sink(LogEvent::Repair(RepairNote::Found(format!("{}: {what}", describe_damage(disk, first)))));
        }
        let (restored, is_repairable) =
            self.restore_payloads(&mut job, &mended, bytes, |it| is_void(it, writer, shards));
        let queued = window.changed_blocks(&header, &before, chunk, head.block);
        let whole = job.place.min(first)..first.plus(mend::record_end(&header));
        self.begin_writes(RepairWrites { place: job.place, whole, queued, is_in_flight: false, restored });
        job.is_reported = !job.wanted.is_empty();
        if is_repairable {
            job.stage = if job.wanted.is_empty() { RepairStage::Done(0) } else { RepairStage::Waiting(0) };
            self.jobs.push(job);
            return None;
        }
        if !self.has_peers {
            let what =
                format!("{}, and cannot be repaired: no other node has a copy", describe_damage(disk, job.place));
            sink(LogEvent::Repair(RepairNote::Failed(what)));
        }
        Some(job.lost(!self.has_peers))
    }

    /// Restores the damaged payloads for which there is a source, and lists the others as wanted. Returns descriptions
    /// of what the batch has regained, and whether the rest may follow.
    fn restore_payloads(
        &self,
        job: &mut RepairJob,
        mended: &MendedBatch,
        bytes: &mut [u8],
        is_void: impl Fn(&RecordHeader) -> bool,
    ) -> (Vec<String>, bool) {
        let begin = LogPosition { segment: mended.header.segment, offset: mended.header.offset };
        let mut restored = Vec::new();
        if mended.corrected > 0 {
            restored.push(String::from("the batch's own data, by its checksums"));
        }
        let earlier = core::mem::take(&mut job.wanted);
        let mut is_repairable = true;
        for &(at, header) in &mended.damaged {
            let payload = record::payload_mut(&mut bytes[at..], header.len_bytes as usize);
            let copy = earlier.iter().filter(|wanted| wanted.header == header).find_map(|wanted| wanted.copy.as_ref());
            let is_void = header.is_entry() && (job.is_unused || is_void(&header));
            if let Some((from, copy)) = copy {
                payload.copy_from_slice(copy);
                restored.push(format!("{}, from node {from}", describe(&header)));
            } else if is_void && mend::correct_payload(payload, header.payload_crc) {
                restored.push(format!("{}, which the log no longer reads there, by its checksum", describe(&header)));
            } else {
                is_repairable &= self.has_peers && header.is_entry() && !is_void;
                job.wanted.push(WantedEntry { header, place: begin.plus(at), is_requested: false, copy: None });
            }
        }
        (restored, is_repairable)
    }

    /// Notes that the write in flight is durable.
    pub(super) fn note_written(&mut self) {
        if let RepairIo::Writing(writes) = &mut self.io {
            writes.is_in_flight = false;
        }
    }

    /// Reports the repair if no write of it is left. Returns its position, and the positions with whole headers.
    pub(super) fn finish_writes(
        &mut self,
        disk: &impl Disk,
        sink: &mut impl FnMut(LogEvent),
    ) -> Option<(LogPosition, Range<LogPosition>)> {
        if !matches!(&self.io, RepairIo::Writing(writes) if writes.queued.is_empty()) {
            return None;
        }
        let RepairIo::Writing(RepairWrites { place, whole, restored, .. }) = core::mem::take(&mut self.io) else {
            return None;
        };
        for what in restored {
            self.written += 1;
            let location = disk.location_of(SegmentId(place.segment.into()));
            sink(LogEvent::Repair(RepairNote::Repaired(format!("{location} at byte {}: {what}", whole.start.offset))));
        }
        if self.jobs.iter().any(|job| job.place == place && job.stage == RepairStage::Done(0)) {
            // Other repairs of this batch may wait for a copy that no peer has any more.
            let others = self.jobs.iter_mut().filter(|job| whole.contains(&job.place));
            for job in others.filter(|job| matches!(job.stage, RepairStage::Waiting(_))) {
                job.stage = RepairStage::Due;
            }
        }
        Some((place, whole))
    }

    /// Returns whether the repair at `place` may have left the payload of the record at `record` damaged.
    pub(super) fn leaves_damaged(&self, place: LogPosition, record: LogPosition) -> bool {
        let job = self.jobs.iter().find(|job| job.place == place);
        job.is_none_or(|job| job.wanted.iter().any(|wanted| wanted.place == record))
    }
}

/// Returns whether an entry on the disk can never count again: it was dropped, or other entries have committed.
fn is_void(header: &RecordHeader, writer: &BatchWriter, shards: &Shards) -> bool {
    let Some(position) = shards.find(ShardId(header.shard)) else { return false };
    let log = &shards.logs[position];
    let id = header.id();
    if id.index <= log.before.index {
        // A crash brings dropped entries back until their base is durable.
        return writer.head().durable >= writer.indexes().newest_state;
    }
    let committed = log.committed.min(log.last.index).min(id.index);
    let term = if committed > log.before.index { log.term_of(committed) } else { log.before.term };
    term > id.term || committed == id.index && term != id.term
}

/// Returns whether a batch is at most the batch `durable`, and the opening has not cut it off.
fn is_in_chain(header: &BatchHeader, head: &WriteHead, durable: u64) -> bool {
    let recovered = head.sequence - head.writes;
    header.sequence <= if header.incarnation < head.incarnation { recovered } else { durable }
}

/// Returns whether the log has entries where this mended batch has other bytes. A lost write has then brought back
/// the header of a batch that a start had cut off, and its repair would overwrite the batches that replaced it.
fn contradicts(header: &BatchHeader, bytes: &[u8], head: &WriteHead, shards: &Shards) -> bool {
    let BatchRange { begin, end } = BatchRange::new(header);
    let places = begin..end;
    let is_absent = |log: &ShardLog, extent: &DiskExtent| {
        let found = record::decode_header(&bytes[(extent.place.offset - begin.offset) as usize..]);
        !found.is_ok_and(|(record, _)| (record.shard, record.term) == (log.shard.0, extent.term))
    };
    header.incarnation < head.incarnation
        && shards.logs.iter().any(|log| {
            log.extents_at(&places)
                .chain(log.unlinked_extents())
                .any(|extent| places.contains(&extent.place) && is_absent(log, extent))
        })
}

pub(in crate::log) fn describe_damage(disk: &impl Disk, place: LogPosition) -> String {
    format!("{} is damaged at byte {}", disk.location_of(SegmentId(place.segment.into())), place.offset)
}

fn describe(header: &RecordHeader) -> String {
    if header.is_entry() {
        format!("entry {} of shard {}", header.index, header.shard)
    } else {
        format!("the base of shard {}", header.shard)
    }
}
