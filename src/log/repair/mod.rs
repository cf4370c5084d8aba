//! Repairs of damage. This module restores a damaged batch in place, so that the log has the same bytes as before.
//! Where its headers are destroyed, [`holes`] and [`patch`] take over.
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

pub(super) mod answers;
pub mod decay;
pub(super) mod doubts;
mod holes;
pub(super) mod mend;
mod patch;
mod reread;
mod unwritten;
mod window;

use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;

use self::holes::LogHole;
use self::mend::MendedBatch;
use self::patch::PatchProgress;
use self::window::RepairWindow;
use crate::io::pool::Chunk;
use crate::io::{Disk, DiskRead, DiskWrite, Full, SegmentId};
use crate::limits::{BATCH_BYTES_MAX, BLOCK_BYTES_MAX, CHUNK_BYTES};
use crate::log::Log;
use crate::log::events::{LogEvent, RepairNote};
use crate::log::format::batch::{BLOCK_BYTES_MIN, BatchHeader};
use crate::log::format::record::{self, RecordHeader};
use crate::log::shards::memory_extent::LogPosition;
use crate::types::{EntryId, NodeId, ShardId, WriteSequence};

/// Sequence of the writes of a repair. No batch reaches it.
pub(in crate::log) const REPAIR_WRITE: WriteSequence = WriteSequence(u64::MAX - 1);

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

/// The repairs of a log.
#[derive(Debug, Default)]
pub(in crate::log) struct Repairs {
    /// Whether other nodes may have copies of entries.
    has_peers: bool,
    /// Whether a segment's file or the raw device would no longer open. No repair brings it back.
    has_lost_files: bool,
    jobs: Vec<RepairJob>,
    holes: Vec<LogHole>,
    patching: PatchProgress,
    rereads: reread::RereadProgress,
    io: RepairIo,
    /// Position in the list of all wanted entries at which the next tick repeats requests.
    next_repeat: usize,
    /// Number of repairs that were written.
    written: u64,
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
    /// Creates the writes of batches that are still in memory. No read has used their place on the disk.
    fn from_memory(place: LogPosition, queued: VecDeque<DiskWrite>) -> RepairWrites {
        let restored = alloc::vec![format!("{} batches, from memory", queued.len())];
        RepairWrites { place, whole: place..place, queued, is_in_flight: false, restored }
    }
}

impl Repairs {
    /// Creates the repairs of a log, in which the opening has found these damaged batches and holes.
    pub(in crate::log) fn new(has_peers: bool, damaged: &[LogPosition], holes: &[Range<LogPosition>]) -> Repairs {
        let jobs = damaged.iter().copied().map(RepairJob::new).collect();
        Repairs { has_peers, jobs, holes: holes.iter().cloned().map(LogHole::bridged).collect(), ..Repairs::default() }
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

    /// Starts a repair of damage that a read has found. Returns whether the damage is new.
    pub(in crate::log) fn add_from_read(&mut self, place: LogPosition) -> bool {
        let is_in_hole = self.holes.iter().any(|hole| hole.contains(place));
        !is_in_hole && !core::mem::replace(&mut self.add(place).is_reported, true)
    }

    /// Returns whether a read or a write of a repair uses this segment.
    pub(in crate::log) fn is_using(&self, segment: u32) -> bool {
        match &self.io {
            RepairIo::Idle => false,
            RepairIo::Reading(RepairWindow { place, .. }) | RepairIo::Writing(RepairWrites { place, .. }) => {
                place.segment == segment
            }
        }
    }

    /// Returns whether the log has damage that is not repaired yet.
    pub(in crate::log) fn has_damage(&self) -> bool {
        self.has_lost_files
            || matches!(self.io, RepairIo::Writing(_))
            || self.jobs.iter().any(|job| job.is_reported)
            || self.holes.iter().any(LogHole::is_damage)
            || !self.patching.is_idle()
    }

    /// Returns whether a batch may be restored in place at any moment.
    fn is_mending(&self) -> bool {
        !matches!(self.io, RepairIo::Idle) || self.jobs.iter().any(|job| job.stage == RepairStage::Due)
    }

    /// Returns whether the batch at this position is being written in place.
    fn is_restoring(&self, place: LogPosition) -> bool {
        matches!(&self.io, RepairIo::Writing(writes) if writes.whole.contains(&place))
    }

    /// Returns whether a batch waits for the payload of this entry.
    fn wants_payload(&self, header: &RecordHeader) -> bool {
        self.jobs.iter().flat_map(|job| &job.wanted).any(|wanted| wanted.header == *header)
    }

    fn wanted_mut(&mut self) -> impl Iterator<Item = &mut WantedEntry> {
        self.jobs.iter_mut().flat_map(|job| &mut job.wanted).filter(|wanted| wanted.copy.is_none())
    }
}

impl RepairJob {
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

impl<D: Disk> Log<D> {
    /// Repairs entries with the help of peers from now on.
    pub(crate) fn expect_peers(&mut self) {
        self.repairs.has_peers = true;
    }

    /// Repairs the batch at these offsets of a segment if it is damaged.
    pub(crate) fn repair(&mut self, segment: u32, batch: Range<u32>) {
        if self.repairs.jobs.len() < JOBS_MAX {
            let place = LogPosition { segment, offset: batch.start };
            self.repairs.add(place).batch = Some(batch);
        }
    }

    /// Returns whether [`Log::tick_repairs`] has work.
    #[inline]
    pub(crate) fn has_repairs(&self) -> bool {
        let Repairs { jobs, holes, patching, io, .. } = &self.repairs;
        let is_idle = jobs.is_empty() && matches!(io, RepairIo::Idle) && patching.is_idle();
        !is_idle || !self.reader.damaged().is_empty() || holes.iter().any(LogHole::is_open)
    }

    /// Returns the number of repairs that were written since the log was opened.
    pub(crate) fn repairs_written(&self) -> u64 {
        self.repairs.written
    }

    /// Lets time pass for the repairs. Call it at equal intervals. Requests without an answer become due again.
    pub(crate) fn tick_repairs(&mut self, sink: &mut impl FnMut(LogEvent)) {
        let first = self.writer.head().first;
        self.reader.damaged_mut().tick(&self.shards.logs);
        self.repairs.holes.retain(|hole| u64::from(hole.segment()) >= first);
        self.tick_patches(sink);
        self.tick_rereads();
        let mut jobs = core::mem::take(&mut self.repairs.jobs);
        for job in &mut jobs {
            match &mut job.stage {
                RepairStage::Done(ticks) => *ticks = ticks.saturating_add(1),
                RepairStage::Waiting(_) if job.wanted.iter().any(|wanted| self.is_void(&wanted.header)) => {
                    job.stage = RepairStage::Due;
                }
                // The check needs the extents of a linked shard.
                RepairStage::Waiting(_) if self.doubts.has_unlinked() => {}
                RepairStage::Waiting(ticks) if *ticks > OVERDUE_TICKS && self.reads_elsewhere(&job.wanted) => {
                    (job.stage, job.is_unused) = (RepairStage::Due, true);
                }
                RepairStage::Waiting(ticks) => *ticks += 1,
                RepairStage::Due => {}
            }
        }
        jobs.retain(|job| u64::from(job.place.segment) >= first && job.stage != RepairStage::Done(REMEMBERED_TICKS));
        // The log must learn which entries an overdue batch lacks, so that it can drop the unneeded ones.
        for job in jobs.iter().filter(|job| job.stage == RepairStage::Waiting(OVERDUE_TICKS)) {
            self.repairs.holes.push(LogHole::check_of(job.places()));
        }
        let repairs = &mut self.repairs;
        repairs.jobs = jobs;
        let skipped = if repairs.next_repeat < repairs.wanted_mut().count() { repairs.next_repeat } else { 0 };
        for wanted in repairs.wanted_mut().skip(skipped).take(REPEATS_PER_TICK) {
            wanted.is_requested = false;
        }
        repairs.next_repeat = skipped + REPEATS_PER_TICK;
    }

    /// Returns an entry to request from the peers now.
    pub(crate) fn next_wanted(&mut self) -> Option<(ShardId, EntryId)> {
        let Some(wanted) = self.repairs.wanted_mut().find(|wanted| !wanted.is_requested) else {
            return self.next_lost_entry();
        };
        wanted.is_requested = true;
        Some((ShardId(wanted.header.shard), wanted.header.id()))
    }

    /// Takes a peer's copy of an entry, if it is whole and a repair waits for it.
    pub(crate) fn offer_copy(&mut self, from: NodeId, bytes: &[u8]) {
        let Ok((copy, span_bytes)) = record::decode(bytes) else { return };
        for job in &mut self.repairs.jobs {
            for wanted in job.wanted.iter_mut().filter(|wanted| wanted.copy.is_none() && wanted.header == copy.header) {
                wanted.copy = Some((from, copy.payload.to_vec()));
                job.stage = RepairStage::Due;
            }
        }
        self.receive_copy(from, &copy, &bytes[..span_bytes]);
    }

    /// Returns whether the log has all these entries, and the check of their batch has found none of them unreadable.
    fn reads_elsewhere(&self, wanted: &[WantedEntry]) -> bool {
        let is_readable = |WantedEntry { header, .. }: &WantedEntry| {
            let (shard, id) = (ShardId(header.shard), header.id());
            self.shards.find(shard).is_some_and(|at| self.shards.logs[at].holds(id))
                && !self.entries().is_unreadable(shard, id.index)
        };
        !self.repairs.holes.iter().any(LogHole::is_open) && wanted.iter().all(is_readable)
    }

    /// Returns whether an entry on the disk can never count again: it was dropped, or other entries have committed.
    fn is_void(&self, header: &RecordHeader) -> bool {
        let Some(position) = self.shards.find(ShardId(header.shard)) else { return false };
        let log = &self.shards.logs[position];
        let id = header.id();
        if id.index <= log.before.index {
            // A crash brings dropped entries back until their base is durable.
            return self.writer.head().durable >= self.writer.indexes().newest_state;
        }
        let committed = log.committed.min(log.last.index).min(id.index);
        let term = if committed > log.before.index { log.term_of(committed) } else { log.before.term };
        term > id.term || committed == id.index && term != id.term
    }

    /// Takes the next steps of all repairs. Returns whether entries have become readable.
    #[cold]
    pub(in crate::log) fn continue_repairs(&mut self, sink: &mut impl FnMut(LogEvent)) -> bool {
        self.continue_holes(sink);
        self.continue_batch();
        self.continue_patches(sink)
    }

    /// Starts the next read or write of a repair. Records come first: it takes no memory or write that they wait for.
    fn continue_batch(&mut self) {
        match &mut self.repairs.io {
            RepairIo::Idle => self.start_repair_read(),
            RepairIo::Writing(writes) if !writes.is_in_flight && !self.writer.has_waiting_writes() => {
                let Some(write) = writes.queued.pop_front() else { return };
                match self.disk.write(write) {
                    Ok(()) => writes.is_in_flight = true,
                    Err(Full(write)) => writes.queued.push_front(write),
                }
            }
            RepairIo::Reading(_) | RepairIo::Writing(_) => {}
        }
    }

    fn start_repair_read(&mut self) {
        let segments = self.writer.head().first..=u64::from(self.writer.head().next.segment);
        let is_due = |job: &&RepairJob| job.stage == RepairStage::Due && segments.contains(&job.place.segment.into());
        // Copies take memory, so they are written first.
        let due = self.repairs.jobs.iter().filter(is_due).min_by_key(|job| job.wanted.is_empty());
        let Some(job) = due.filter(|_| self.writer.has_spare_chunk()) else { return };
        let place = job.place;
        let middle = place.offset.next_multiple_of(BLOCK_BYTES_MAX as u32);
        let around = middle.saturating_sub(BATCH_BYTES_MAX as u32)..middle + BATCH_BYTES_MAX as u32;
        let Range { start, end } = job.batch.clone().unwrap_or(around);
        let batch = job.batch.as_ref().map(|batch| batch.start);
        let Some(into) = self.reader.acquire(self.writer.pool()) else { return };
        let begin = start - start % BLOCK_BYTES_MAX as u32;
        let end = u64::from(end).next_multiple_of(BLOCK_BYTES_MAX as u64).min(self.writer.head().segment_bytes);
        let len_bytes = (end - u64::from(begin)) as usize;
        let segment = SegmentId(place.segment.into());
        if self.disk.read(DiskRead { token: REPAIR_READ, segment, offset: begin.into(), len_bytes, into }).is_ok() {
            let window = RepairWindow { place, batch, begin, len_bytes, durable: self.writer.head().durable };
            self.repairs.io = RepairIo::Reading(window);
        }
    }

    /// Mends the batch that a repair has read. Returns whether entries may have become readable.
    #[cold]
    pub(in crate::log) fn finish_repair_read(&mut self, mut chunk: Chunk, sink: &mut impl FnMut(LogEvent)) -> bool {
        let RepairIo::Reading(window) = core::mem::take(&mut self.repairs.io) else { return false };
        let Some(at) = self.repairs.jobs.iter().position(|job| job.place == window.place) else { return false };
        let mut job = self.repairs.jobs.remove(at);
        let bytes = chunk.spare_mut(0..window.len_bytes);
        let found = window.find_batch(bytes, &self.writer.head().identity);
        let Some(header) = found.filter(|header| self.is_in_chain(header, window.durable)) else {
            // A start also reports batches that a crash has torn.
            if job.is_reported {
                self.add_hole(job.places(), true);
            }
            return false;
        };
        let is_other = job.batch.replace(mend::offsets(&header)).is_some_and(|read| read != mend::offsets(&header));
        let begin = (header.offset - window.begin) as usize;
        let stage = match bytes.get(begin..begin + mend::record_end(&header)) {
            // A new batch has replaced the torn batch that the scrubber had seen.
            None if is_other => Some(RepairStage::Due),
            Some(_) if job.relapses <= RELAPSES_MAX => self.restore_batch(&mut job, (&window, header), chunk, sink),
            _ => None,
        };
        let Some(stage) = stage else {
            self.add_hole(job.places(), job.is_reported);
            return self.finish_repair_writes(sink);
        };
        job.stage = stage;
        if stage != RepairStage::Due {
            job.is_reported = stage != RepairStage::Done(0);
        }
        self.repairs.jobs.push(job);
        self.finish_repair_writes(sink)
    }

    /// Returns whether a batch is at most the batch `durable`, and the opening has not cut it off.
    fn is_in_chain(&self, header: &BatchHeader, durable: u64) -> bool {
        let recovered = self.writer.head().sequence - self.writer.head().writes;
        header.sequence <= if header.incarnation < self.writer.head().incarnation { recovered } else { durable }
    }

    /// Restores a batch in the chunk as far as possible, and queues the writes. Returns the next stage of the repair,
    /// or `None` if the batch stays damaged.
    fn restore_batch(
        &mut self,
        job: &mut RepairJob,
        (window, header): (&RepairWindow, BatchHeader),
        mut chunk: Chunk,
        sink: &mut impl FnMut(LogEvent),
    ) -> Option<RepairStage> {
        let begin = (header.offset - window.begin) as usize;
        let bytes = chunk.spare_mut(begin..begin + mend::record_end(&header));
        let before = bytes.to_vec();
        let mut restored = Vec::new();
        let mended = mend::mend_batch(header, bytes).filter(|_| !self.contradicts(&header, bytes))?;
        let is_repairable = self.restore_payloads(job, &mended, bytes, &mut restored, sink);
        let queued = self.changed_blocks(window, &header, &before, chunk);
        let first = LogPosition { segment: header.segment, offset: header.offset };
        let whole = job.place.min(first)..first.plus(mend::record_end(&header));
        let place = job.place;
        let writes = RepairWrites { place, whole, queued, is_in_flight: false, restored };
        self.repairs.io = RepairIo::Writing(writes);
        job.is_reported |= !is_repairable;
        if !is_repairable && !self.repairs.has_peers {
            let what = format!("{}, and cannot be repaired: no other node has a copy", self.describe_damage(job.place));
            sink(LogEvent::Repair(RepairNote::Failed(what)));
            self.overwrite_if_released(job.place.segment);
        }
        is_repairable.then_some(if job.wanted.is_empty() { RepairStage::Done(0) } else { RepairStage::Waiting(0) })
    }

    /// Overwrites a segment with irreparable damage early, if only entries that nobody wants are lost by that.
    fn overwrite_if_released(&mut self, segment: u32) {
        if self.shards.logs.iter().all(|log| log.retention.drops_only_unwanted()) {
            self.writer.overwrite_damaged(SegmentId(segment.into()));
        }
    }

    /// Restores the damaged payloads for which there is a source, and lists the others as wanted. Describes what the
    /// batch has regained in `restored`. Returns whether the rest may follow.
    fn restore_payloads(
        &self,
        job: &mut RepairJob,
        mended: &MendedBatch,
        bytes: &mut [u8],
        restored: &mut Vec<String>,
        sink: &mut impl FnMut(LogEvent),
    ) -> bool {
        let begin = LogPosition { segment: mended.header.segment, offset: mended.header.offset };
        if !job.is_reported && (mended.corrected > 0 || !mended.damaged.is_empty()) {
            let what = mended.damaged.first().map_or_else(|| "a header".into(), |(_, header)| describe(header));
            sink(LogEvent::Repair(RepairNote::Found(format!("{}: {what}", self.describe_damage(begin)))));
        }
        if mended.corrected > 0 {
            restored.push(String::from("the batch's own data, by its checksums"));
        }
        let earlier = core::mem::take(&mut job.wanted);
        let mut is_repairable = true;
        for &(at, header) in &mended.damaged {
            let payload = record::payload_mut(&mut bytes[at..], header.len_bytes as usize);
            let copy = earlier.iter().filter(|wanted| wanted.header == header).find_map(|wanted| wanted.copy.as_ref());
            let is_void = header.is_entry() && (job.is_unused || self.is_void(&header));
            if let Some((from, copy)) = copy {
                payload.copy_from_slice(copy);
                restored.push(format!("{}, from node {from}", describe(&header)));
            } else if is_void && mend::correct_payload(payload, header.payload_crc) {
                restored.push(format!("{}, which the log no longer reads there, by its checksum", describe(&header)));
            } else {
                is_repairable &= self.repairs.has_peers && header.is_entry() && !is_void;
                job.wanted.push(WantedEntry { header, place: begin.plus(at), is_requested: false, copy: None });
            }
        }
        is_repairable
    }

    /// Returns a write for each run of blocks in which the batch differs from `before`.
    fn changed_blocks(
        &self,
        window: &RepairWindow,
        batch: &BatchHeader,
        before: &[u8],
        mut chunk: Chunk,
    ) -> VecDeque<DiskWrite> {
        let bytes = chunk.freeze(window.len_bytes);
        let begin = (batch.offset - window.begin) as usize;
        let mut runs: Vec<Range<usize>> = Vec::new();
        for (at, old) in (begin..).step_by(BLOCK_BYTES_MIN).zip(before.chunks(BLOCK_BYTES_MIN)) {
            if bytes[at..at + old.len()] == *old {
                continue;
            }
            // Memory of a write is aligned to the largest block. The rest of that block may be new since the read.
            let start = at / BLOCK_BYTES_MAX * BLOCK_BYTES_MAX;
            let end = (at + BLOCK_BYTES_MIN).next_multiple_of(self.writer.head().block);
            match runs.last_mut() {
                Some(run) if run.end >= start => run.end = end,
                _ => runs.push(start..end),
            }
        }
        let segment = SegmentId(batch.segment.into());
        let writes = runs.into_iter().map(|run| {
            let offset = u64::from(window.begin) + run.start as u64;
            DiskWrite { sequence: REPAIR_WRITE, segment, offset, bytes: bytes.slice(run) }
        });
        writes.collect()
    }

    /// Notes that a write of a repair is durable. Returns whether entries may have become readable.
    #[cold]
    pub(in crate::log) fn repair_written(&mut self, sink: &mut impl FnMut(LogEvent)) -> bool {
        self.writer.set_clearing(false);
        if let RepairIo::Writing(writes) = &mut self.repairs.io {
            writes.is_in_flight = false;
        }
        self.finish_repair_writes(sink)
    }

    /// Reports the repair if no write of it is left. Returns whether it did.
    fn finish_repair_writes(&mut self, sink: &mut impl FnMut(LogEvent)) -> bool {
        if !matches!(&self.repairs.io, RepairIo::Writing(writes) if writes.queued.is_empty()) {
            return false;
        }
        let RepairIo::Writing(writes) = core::mem::take(&mut self.repairs.io) else { return false };
        let RepairWrites { place, whole, restored, .. } = writes;
        for what in restored {
            self.repairs.written += 1;
            let location = self.disk.location_of(SegmentId(place.segment.into()));
            sink(LogEvent::Repair(RepairNote::Repaired(format!("{location} at byte {}: {what}", whole.start.offset))));
        }
        if self.repairs.jobs.iter().any(|job| job.place == place && job.stage == RepairStage::Done(0)) {
            // Other repairs of this batch may wait for a copy that no peer has any more.
            let others = self.repairs.jobs.iter_mut().filter(|job| whole.contains(&job.place));
            others
                .filter(|job| matches!(job.stage, RepairStage::Waiting(_)))
                .for_each(|job| job.stage = RepairStage::Due);
        }
        let job = self.repairs.jobs.iter().find(|job| job.place == place);
        let is_wanted = |at| job.is_none_or(|job| job.wanted.iter().any(|wanted| wanted.place == at));
        // The batch may be an orphan, which does not have these entries.
        if self.reader.damaged_mut().forget(whole.clone(), is_wanted) {
            self.check_extents(whole);
        }
        true
    }

    fn describe_damage(&self, place: LogPosition) -> String {
        format!("{} is damaged at byte {}", self.disk.location_of(SegmentId(place.segment.into())), place.offset)
    }
}

fn describe(header: &RecordHeader) -> String {
    if header.is_entry() {
        format!("entry {} of shard {}", header.index, header.shard)
    } else {
        format!("the base of shard {}", header.shard)
    }
}
