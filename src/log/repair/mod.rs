//! Repairs damaged batches in place, so that the log has the same bytes as before the damage.
//!
//! A start, a read or the scrubber reports a position. The repair then takes these steps, one batch at a time:
//! 1. Read the disk around the position, and find the batch there.
//! 2. Restore its headers ([`crate::log::repair::mend`]). They name each entry whose payload is damaged.
//! 3. The lane requests these entries from its peers. A copy counts only if its header equals the local header, which
//!    holds the payload's checksum. When a copy arrives, the repair begins again with step 1.
//! 4. Write the blocks that have changed.
//!
//! If a lost block has destroyed headers of records, the repair guesses that they continue the entry before them, and
//! requests these entries. It writes them only if the batch's checksum confirms the guess.
//!
//! The log knows all its entries meanwhile, so the node votes and acknowledges as if nothing were damaged. A write
//! changes only damaged bytes, so a crash at any point leaves no more damage than before.

pub mod decay;
pub(super) mod mend;
pub(super) mod unreadable;

use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;

use self::mend::MendedBatch;
use crate::io::pool::Chunk;
use crate::io::{Disk, DiskRead, DiskWrite, Full, SegmentId};
use crate::limits::{BATCH_BYTES_MAX, BLOCK_BYTES_MAX, CHUNK_BYTES};
use crate::log::format::batch::{BLOCK_BYTES_MIN, BatchHeader};
use crate::log::open::scan::ScanPosition;
use crate::log::record::{self, RecordHeader};
use crate::log::shards::memory_extent::LogPosition;
use crate::log::{Log, LogEvent, LogIdentity, Reclaim};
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

/// Maximum number of guessed entries in a batch. Each costs a round trip, and a wrong guess shows only at the end.
const GUESSES_MAX: usize = 256;

const HEADERS_DESTROYED: &str = "its headers are destroyed";

const _: () = assert!(2 * BATCH_BYTES_MAX <= CHUNK_BYTES, "a chunk holds every batch that can cover a position");

/// A step in the repair of a log, described for an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RepairNote {
    /// The log has found damage, and repairs it.
    Found(String),
    /// The repair is on the disk.
    Repaired(String),
    /// The damage cannot be repaired.
    Failed(String),
}

/// The repairs of a log.
#[derive(Debug, Default)]
pub(in crate::log) struct Repairs {
    /// Whether other nodes may have copies of entries.
    has_peers: bool,
    jobs: Vec<RepairJob>,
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
    relapses: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RepairStage {
    /// The batch must be read.
    Due,
    /// Copies of entries are missing.
    Waiting,
    /// The batch has been whole for this many ticks.
    Done(u32),
    /// The damage stays until its segment is overwritten.
    Failed,
}

#[derive(Debug)]
struct WantedEntry {
    header: RecordHeader,
    /// Whether the header is destroyed, so that `header` has only the shard, term and index of a guess.
    is_guess: bool,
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

/// The part of a segment that a repair reads.
#[derive(Clone, Copy, Debug)]
struct RepairWindow {
    place: LogPosition,
    /// Offset of the batch, if it is known.
    batch: Option<u32>,
    begin: u32,
    len_bytes: usize,
    /// The last batch that was durable when the read began.
    durable: u64,
}

#[derive(Debug)]
struct RepairWrites {
    place: LogPosition,
    batch: BatchHeader,
    queued: VecDeque<DiskWrite>,
    is_in_flight: bool,
    /// Descriptions of what the writes restore.
    restored: Vec<String>,
}

impl Repairs {
    /// Creates the repairs of a log, in which the opening has found damaged batches at these positions.
    pub(in crate::log) fn new(has_peers: bool, damaged: &[LogPosition]) -> Repairs {
        Repairs { has_peers, jobs: damaged.iter().copied().map(RepairJob::new).collect(), ..Repairs::default() }
    }

    /// Starts a repair at this position, or repeats it.
    fn add(&mut self, place: LogPosition) -> &mut RepairJob {
        let at = self.jobs.iter().position(|job| job.place == place).unwrap_or(self.jobs.len());
        if at == self.jobs.len() {
            self.jobs.push(RepairJob::new(place));
        }
        let job = &mut self.jobs[at];
        job.relapses += u32::from(matches!(job.stage, RepairStage::Done(_)));
        if job.stage != RepairStage::Failed {
            job.stage = RepairStage::Due;
        }
        job
    }

    /// Starts a repair of damage that a read has found. Returns whether the damage is new.
    pub(in crate::log) fn add_from_read(&mut self, place: LogPosition) -> bool {
        !core::mem::replace(&mut self.add(place).is_reported, true)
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
        matches!(self.io, RepairIo::Writing(_)) || self.jobs.iter().any(|job| job.is_reported)
    }

    fn wanted_mut(&mut self) -> impl Iterator<Item = &mut WantedEntry> {
        self.jobs.iter_mut().flat_map(|job| &mut job.wanted).filter(|wanted| wanted.copy.is_none())
    }
}

impl RepairJob {
    fn new(place: LogPosition) -> RepairJob {
        RepairJob { place, batch: None, stage: RepairStage::Due, wanted: Vec::new(), is_reported: false, relapses: 0 }
    }
}

impl WantedEntry {
    fn new(header: RecordHeader, place: LogPosition, is_guess: bool) -> WantedEntry {
        WantedEntry { header, is_guess, place, is_requested: false, copy: None }
    }

    fn accepts(&self, copy: &RecordHeader) -> bool {
        let is_guessed = self.is_guess && (copy.shard, copy.id()) == (self.header.shard, self.header.id());
        self.copy.is_none() && (is_guessed || *copy == self.header)
    }
}

impl RepairWindow {
    /// Returns the batch that holds the position, or that follows the gap with the position.
    fn find_batch(&self, bytes: &[u8], identity: &LogIdentity) -> Option<BatchHeader> {
        let mut previous = None;
        let place = self.batch.unwrap_or(self.place.offset);
        let first = self.batch.unwrap_or(self.begin);
        for offset in (first..=place.next_multiple_of(BLOCK_BYTES_MAX as u32)).step_by(BLOCK_BYTES_MIN) {
            let rest = bytes.get((offset - self.begin) as usize..)?;
            let at = ScanPosition { segment: self.place.segment.into(), offset: offset.into() };
            let Some(header) = mend::decode_header(rest, identity, at) else { continue };
            if mend::is_overwritten(&header, rest, identity) {
                continue;
            }
            if offset as usize + mend::record_end(&header) <= place as usize {
                previous = Some(header);
            } else if offset <= place || previous.is_some_and(|previous| header.follows(&previous)) {
                return Some(header);
            }
        }
        None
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

    /// Notes damage that cannot be repaired, without reading it again.
    pub(crate) fn note_irreparable(&mut self, segment: u32, offset: u32) {
        let job = self.repairs.add(LogPosition { segment, offset });
        (job.stage, job.is_reported) = (RepairStage::Failed, true);
        self.overwrite_if_released(segment);
    }

    /// Returns whether [`Log::tick_repairs`] has work.
    pub(crate) fn has_repairs(&self) -> bool {
        !self.repairs.jobs.is_empty() || !matches!(self.repairs.io, RepairIo::Idle)
    }

    /// Returns the number of repairs that were written since the log was opened.
    pub(crate) fn repairs_written(&self) -> u64 {
        self.repairs.written
    }

    /// Lets time pass for the repairs. Call it at equal intervals. Requests without an answer become due again.
    pub(crate) fn tick_repairs(&mut self) {
        let first = self.head.first;
        self.read_cache.damaged.tick(first);
        let mut jobs = core::mem::take(&mut self.repairs.jobs);
        for job in &mut jobs {
            match &mut job.stage {
                RepairStage::Done(ticks) => *ticks += 1,
                RepairStage::Waiting if job.wanted.iter().any(|wanted| self.is_void(&wanted.header)) => {
                    job.stage = RepairStage::Due;
                }
                _ => {}
            }
        }
        jobs.retain(|job| u64::from(job.place.segment) >= first && job.stage != RepairStage::Done(REMEMBERED_TICKS));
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
        let wanted = self.repairs.wanted_mut().find(|wanted| !wanted.is_requested)?;
        wanted.is_requested = true;
        Some((ShardId(wanted.header.shard), wanted.header.id()))
    }

    /// Takes a peer's copy of an entry, if it is whole and a repair waits for it.
    pub(crate) fn offer_copy(&mut self, from: NodeId, bytes: &[u8]) {
        let Ok((copy, _)) = record::decode(bytes) else { return };
        for job in &mut self.repairs.jobs {
            for wanted in job.wanted.iter_mut().filter(|wanted| wanted.accepts(&copy.header)) {
                wanted.header = copy.header;
                wanted.copy = Some((from, copy.payload.to_vec()));
                job.stage = RepairStage::Due;
            }
        }
    }

    /// Returns whether an entry on the disk can never count again: it was dropped, or other entries have committed.
    fn is_void(&self, header: &RecordHeader) -> bool {
        let Some(position) = self.shards.find(ShardId(header.shard)) else { return false };
        let log = &self.shards.logs[position];
        let id = header.id();
        if id.index <= log.before.index {
            // A crash brings dropped entries back until their base is durable.
            return self.head.durable >= self.indexes.newest_state;
        }
        let committed = log.committed.min(log.last.index).min(id.index);
        let term = if committed > log.before.index { log.term_of(committed) } else { log.before.term };
        term > id.term || committed == id.index && term != id.term
    }

    /// Overwrites a segment with irreparable damage early, if only entries that nobody wants are lost by that.
    fn overwrite_if_released(&mut self, segment: u32) {
        if self.head.reclaim == Reclaim::Saved && !self.shards.logs.iter().any(|log| log.retention.needs_release()) {
            self.overwrite_damaged(SegmentId(segment.into()));
        }
    }

    /// Starts the next read or write of a repair. Records come first: it takes no memory or write that they wait for.
    #[cold]
    pub(in crate::log) fn continue_repairs(&mut self) {
        match &mut self.repairs.io {
            RepairIo::Idle => self.start_repair_read(),
            RepairIo::Writing(writes) if !writes.is_in_flight && self.retry_queue.is_empty() => {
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
        let segments = self.head.first..=u64::from(self.head.next.segment);
        let is_due = |job: &&RepairJob| job.stage == RepairStage::Due && segments.contains(&job.place.segment.into());
        // Copies take memory, so they are written first.
        let due = self.repairs.jobs.iter().filter(is_due).min_by_key(|job| job.wanted.is_empty());
        let Some(job) = due.filter(|_| self.spare_chunk.is_some()) else { return };
        let place = job.place;
        let middle = place.offset.next_multiple_of(BLOCK_BYTES_MAX as u32);
        let around = middle.saturating_sub(BATCH_BYTES_MAX as u32)..middle + BATCH_BYTES_MAX as u32;
        let Range { start, end } = job.batch.clone().unwrap_or(around);
        let batch = job.batch.as_ref().map(|batch| batch.start);
        if self.pool.available() == 0 {
            self.read_cache.evict();
        }
        let Some(into) = self.pool.acquire() else { return };
        let begin = start - start % BLOCK_BYTES_MAX as u32;
        let end = u64::from(end).next_multiple_of(BLOCK_BYTES_MAX as u64).min(self.head.segment_bytes);
        let len_bytes = (end - u64::from(begin)) as usize;
        let segment = SegmentId(place.segment.into());
        if self.disk.read(DiskRead { token: REPAIR_READ, segment, offset: begin.into(), len_bytes, into }).is_ok() {
            let window = RepairWindow { place, batch, begin, len_bytes, durable: self.head.durable };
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
        let found = window.find_batch(bytes, &self.head.identity);
        let Some(header) = found.filter(|header| self.is_in_chain(header, window.durable)) else {
            // The scrubber also reports writes in flight, and batches that a crash has torn.
            if job.is_reported {
                job.stage = self.give_up(&mut job, HEADERS_DESTROYED, sink);
                self.repairs.jobs.push(job);
            }
            return false;
        };
        let is_other = job.batch.replace(mend::offsets(&header)).is_some_and(|read| read != mend::offsets(&header));
        let begin = (header.offset - window.begin) as usize;
        let result = match bytes.get(begin..begin + mend::record_end(&header)) {
            // A new batch has replaced the torn batch that the scrubber had seen.
            None if is_other => Ok(RepairStage::Due),
            None => Err(HEADERS_DESTROYED),
            Some(_) if job.relapses > RELAPSES_MAX => Err("the damage returns after each repair"),
            Some(_) => self.restore_batch(&mut job, (&window, header), chunk, sink),
        };
        job.stage = result.unwrap_or_else(|why| self.give_up(&mut job, why, sink));
        if job.stage != RepairStage::Due {
            job.is_reported = job.stage != RepairStage::Done(0);
        }
        self.repairs.jobs.push(job);
        self.finish_repair_writes(sink)
    }

    /// Returns whether a batch is at most the batch `durable`, and the opening has not cut it off.
    fn is_in_chain(&self, header: &BatchHeader, durable: u64) -> bool {
        let recovered = self.head.sequence - self.head.writes;
        header.sequence <= if header.incarnation < self.head.incarnation { recovered } else { durable }
    }

    /// Restores a batch in the chunk as far as possible, and queues the writes. Returns the next stage of the repair,
    /// or the reason why there is none.
    fn restore_batch(
        &mut self,
        job: &mut RepairJob,
        (window, header): (&RepairWindow, BatchHeader),
        mut chunk: Chunk,
        sink: &mut impl FnMut(LogEvent),
    ) -> Result<RepairStage, &'static str> {
        let begin = (header.offset - window.begin) as usize;
        let bytes = chunk.spare_mut(begin..begin + mend::record_end(&header));
        let before = bytes.to_vec();
        let mut restored = Vec::new();
        let mut mended = mend::mend_batch(header, bytes);
        if mended.is_none() {
            if !core::mem::replace(&mut job.is_reported, true) {
                sink(LogEvent::Repair(RepairNote::Found(format!("{}: headers", self.describe_damage(job.place)))));
            }
            if !self.place_guesses(job, &header, bytes, &mut restored).ok_or(HEADERS_DESTROYED)? {
                return Ok(RepairStage::Waiting);
            }
            mended = mend::mend_batch(header, bytes);
        }
        let is_repairable = self.restore_payloads(job, &mended.ok_or(HEADERS_DESTROYED)?, bytes, &mut restored, sink);
        let queued = self.changed_blocks(window, &header, &before, chunk);
        let writes = RepairWrites { place: job.place, batch: header, queued, is_in_flight: false, restored };
        self.repairs.io = RepairIo::Writing(writes);
        if !is_repairable {
            return Err("no other node has a copy");
        }
        Ok(if job.wanted.is_empty() { RepairStage::Done(0) } else { RepairStage::Waiting })
    }

    /// Replaces each record with a destroyed header by the entry that continues the record before it, in memory.
    /// Returns false if a copy is still wanted for that, and `None` if the log has no entry that fits.
    fn place_guesses(
        &self,
        job: &mut RepairJob,
        batch: &BatchHeader,
        bytes: &mut [u8],
        restored: &mut Vec<String>,
    ) -> Option<bool> {
        while let Some((at, previous)) = mend::first_lost_record(bytes) {
            let log = &self.shards.logs[self.shards.find(ShardId(previous.shard))?];
            let index = previous.id().index.next();
            if !self.repairs.has_peers || !previous.is_entry() || index <= log.before.index || index > log.last.index {
                return None;
            }
            let (shard, term) = (previous.shard, log.term_of(index).0);
            let guess = RecordHeader { shard, term, index: index.0, ..RecordHeader::default() };
            let mut known = job.wanted.iter().filter(|it| (it.header.shard, it.header.id()) == (shard, guess.id()));
            let Some(wanted) = known.next() else {
                if job.wanted.len() >= GUESSES_MAX {
                    return None;
                }
                let place = LogPosition { segment: batch.segment, offset: batch.offset }.plus(at);
                job.wanted.push(WantedEntry::new(guess, place, true));
                return Some(false);
            };
            let Some((from, payload)) = &wanted.copy else { return Some(false) };
            record::encode(wanted.header, payload, bytes.get_mut(at..at + record::span_bytes(payload.len()))?);
            restored.push(format!("{}, from node {from}", describe(&wanted.header)));
        }
        Some(true)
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
            let is_void = header.is_entry() && self.is_void(&header);
            if let Some((from, copy)) = copy {
                payload.copy_from_slice(copy);
                restored.push(format!("{}, from node {from}", describe(&header)));
            } else if is_void && mend::correct_payload(payload, header.payload_crc) {
                restored.push(format!("{}, which the log has dropped, by its checksum", describe(&header)));
            } else {
                is_repairable &= self.repairs.has_peers && header.is_entry() && !is_void;
                // An entry that nobody can supply stays in the list, so that reads do not try it again.
                job.wanted.push(WantedEntry::new(header, begin.plus(at), false));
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
            let end = (at + BLOCK_BYTES_MIN).next_multiple_of(self.head.block);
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

    fn give_up(&mut self, job: &mut RepairJob, why: &str, sink: &mut impl FnMut(LogEvent)) -> RepairStage {
        let what = format!("{}, and cannot be repaired: {why}", self.describe_damage(job.place));
        sink(LogEvent::Repair(RepairNote::Failed(what)));
        self.overwrite_if_released(job.place.segment);
        RepairStage::Failed
    }

    /// Notes that a write of a repair is durable. Returns whether entries may have become readable.
    #[cold]
    pub(in crate::log) fn repair_written(&mut self, sink: &mut impl FnMut(LogEvent)) -> bool {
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
        let RepairWrites { place, batch, restored, .. } = writes;
        let begin = LogPosition { segment: batch.segment, offset: batch.offset };
        for what in restored {
            self.repairs.written += 1;
            let location = self.disk.location_of(SegmentId(batch.segment.into()));
            sink(LogEvent::Repair(RepairNote::Repaired(format!("{location} at byte {}: {what}", batch.offset))));
        }
        let whole = place.min(begin)..begin.plus(mend::record_end(&batch));
        if self.repairs.jobs.iter().any(|job| job.place == place && job.stage == RepairStage::Done(0)) {
            // Other repairs of this batch may wait for a copy that no peer has any more.
            let others = self.repairs.jobs.iter_mut().filter(|job| whole.contains(&job.place));
            others.filter(|job| job.stage == RepairStage::Waiting).for_each(|job| job.stage = RepairStage::Due);
        }
        let job = self.repairs.jobs.iter().find(|job| job.place == place);
        let wanted = job.map_or(&[][..], |job| &job.wanted);
        self.read_cache.damaged.forget(whole, |at| wanted.iter().any(|wanted| wanted.place == at));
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
