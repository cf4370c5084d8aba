//! Simulated disks. Writes finish in any order, a crash keeps some sectors in flight, and a few disks corrupt data.
//!
//! The content is sparse: zeros at the end of a segment are not stored.

use std::cell::RefCell;
use std::collections::BTreeMap;

use super::consent::CopyState;
use super::environment::{Environment, SharedEnvironment, SimEvent};
use super::journal::JournalCopies;
use super::plan::Plan;
use super::rot::RotState;
use super::sectors::SectorState;
use super::trace::TraceEvent;
use crate::io::{
    Disk, DiskError, DiskEvent, DiskRead, DiskWrite, Full, JOURNAL_WRITE, JournalWrite, SegmentId, SegmentSource,
};
use crate::limits::{READS_IN_FLIGHT_MAX, WRITES_IN_FLIGHT_MAX};
use crate::log::{ClosingMark, record};
use crate::types::random::Random;
use crate::types::{FlushProof, ShardId, WriteSequence};

/// The unit that a device writes atomically.
const SECTOR_BYTES: usize = 512;

/// Length of a batch's header, after which its records begin.
const BATCH_HEADER_BYTES: usize = 64;

/// Corruption only hits writes with this many later ones, which prove that the write was durable.
const LATER_WRITES_MIN: usize = 2 * WRITES_IN_FLIGHT_MAX + 2;

/// Pause before a segment without room is tried again. Short, so that a healed disk serves in time.
const SPACE_RETRY_NS: u64 = 100_000_000;

thread_local! {
    /// Memory of the segments of earlier runs. The kernel takes longer to map new memory than a run takes to fill it.
    static SPARE_SEGMENTS: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

#[derive(Debug)]
enum DiskOp {
    Write(DiskWrite),
    Read(DiskRead),
    /// Creates a segment, perhaps from an old one.
    Create(SegmentId, Option<SegmentId>),
    Journal(JournalWrite),
}

/// The bytes of a write, and their place.
#[derive(Clone, Copy)]
pub(super) struct PlacedBytes<'a> {
    pub(super) sequence: u64,
    pub(super) segment: u64,
    pub(super) offset: usize,
    pub(super) bytes: &'a [u8],
}

impl PlacedBytes<'_> {
    fn of(write: &DiskWrite) -> PlacedBytes<'_> {
        PlacedBytes {
            sequence: write.sequence.0,
            segment: write.segment.0,
            offset: write.offset as usize,
            bytes: &write.bytes,
        }
    }
}

/// The disk of one node. It survives the node's process.
pub(super) struct DiskState {
    segments: BTreeMap<u64, Vec<u8>>,
    /// Operations in flight, ascending by number.
    in_flight: Vec<(u64, DiskOp)>,
    next_op: u64,
    completed: Vec<DiskEvent>,
    /// Sectors that an ended process left without a flush, with their previous content.
    unsynced: Vec<(u64, usize, Vec<u8>)>,
    /// Completed writes, oldest first.
    recent_writes: Vec<(u64, u64, usize)>,
    /// Place of the newest entry that begins a batch of the running process.
    last_entry: Option<(u64, u64)>,
    pub(super) hung_until_ns: u64,
    /// Whether every operation takes a hundred times as long.
    pub(super) is_slow: bool,
    /// The longest time that a write of the journal takes in addition. The shortest is half of that.
    pub(super) journal_delay_ns: u64,
    pub(super) fail_next_op: bool,
    pub(super) no_space_next: bool,
    pub(super) corrupted: bool,
    /// The mark of the last clean stop.
    pub(super) closed: ClosingMark,
    pub(super) journal: JournalCopies,
    pub(super) copy_state: CopyState,
    pub(super) rot: RotState,
    pub(super) sectors: SectorState,
    tracks_sectors: bool,
    /// Whether a log is being opened. It waits for segments while the simulated time stands still.
    opening: bool,
    block_bytes: usize,
    segment_bytes: u64,
}

impl DiskState {
    pub(super) fn new(plan: &Plan) -> DiskState {
        let mut disk = DiskState::empty(plan.disk.block_bytes, plan.disk.segment_bytes);
        disk.tracks_sectors = plan.loses_sectors;
        disk
    }

    fn empty(block_bytes: usize, segment_bytes: u64) -> DiskState {
        DiskState {
            segments: BTreeMap::new(),
            in_flight: Vec::new(),
            next_op: 1,
            completed: Vec::new(),
            unsynced: Vec::new(),
            recent_writes: Vec::new(),
            last_entry: None,
            hung_until_ns: 0,
            is_slow: false,
            journal_delay_ns: 0,
            fail_next_op: false,
            no_space_next: false,
            corrupted: false,
            closed: ClosingMark::default(),
            journal: JournalCopies::default(),
            copy_state: CopyState::default(),
            rot: RotState::default(),
            sectors: SectorState::default(),
            tracks_sectors: false,
            opening: false,
            block_bytes,
            segment_bytes,
        }
    }

    /// Copies all readable data.
    pub(super) fn copy(&self) -> DiskState {
        let mut copy = DiskState::empty(self.block_bytes, self.segment_bytes);
        self.segments.iter().for_each(|(&segment, bytes)| copy.write_at(segment, 0, bytes));
        copy.unsynced.clone_from(&self.unsynced);
        copy.closed = self.closed;
        copy.journal = self.journal.clone();
        copy
    }

    /// Rewrites a new log, which ends in segment 0, as if it had begun with this segment and after this write.
    pub(super) fn move_log(&mut self, segment: u32, skipped_writes: u64) {
        let batches = self.rot.newest();
        let mut bytes = self.remove(SegmentId(0)).expect("a log has a segment");
        self.remove(SegmentId(1));
        self.sectors = SectorState::default();
        let mut previous_crc = None;
        for batch in batches {
            let header: &mut [u8; BATCH_HEADER_BYTES] = bytes[batch.offset..].first_chunk_mut().expect("a batch");
            let sequences =
                [24, 32].map(|at| bytemuck::pod_read_unaligned::<u64>(&header[at..at + 8]) + skipped_writes);
            header[24..40].copy_from_slice(bytemuck::bytes_of(&sequences));
            // The first segment, the checksum of the previous header, and the segment.
            for (at, word) in [(20, Some(segment)), (40, previous_crc), (56, Some(segment))] {
                header[at..]
                    .iter_mut()
                    .zip(word.into_iter().flat_map(u32::to_le_bytes))
                    .for_each(|(old, new)| *old = new);
            }
            let crc = crate::types::crc32c(&header[4..]);
            header[..4].copy_from_slice(&crc.to_le_bytes());
            previous_crc = Some(crc);
            let bytes = &bytes[batch.offset..batch.end];
            let write = PlacedBytes { sequence: sequences[0], segment: segment.into(), offset: batch.offset, bytes };
            self.note_sectors(write);
            self.write_at(write.segment, write.offset, bytes);
            self.rot.finish_write(write);
        }
    }

    pub(super) fn first_segment(&self) -> Option<u64> {
        self.segments.keys().next().copied()
    }

    pub(super) fn segment_count(&self) -> u64 {
        self.segments.len() as u64
    }

    /// Returns the content of a segment, which is created if it is missing.
    fn segment_mut(&mut self, segment: u64) -> &mut Vec<u8> {
        self.segments.entry(segment).or_insert_with(|| {
            let mut bytes = SPARE_SEGMENTS.with_borrow_mut(Vec::pop).unwrap_or_default();
            bytes.clear();
            bytes.reserve(self.segment_bytes as usize);
            bytes
        })
    }

    pub(super) fn read_into(&self, segment: u64, offset: u64, into: &mut [u8]) {
        let held = self.segments.get(&segment).map_or(&[][..], |bytes| bytes);
        let from = (offset as usize).min(held.len());
        let until = (offset as usize + into.len()).min(held.len());
        into[..until - from].copy_from_slice(&held[from..until]);
        into[until - from..].fill(0);
    }

    pub(super) fn write_at(&mut self, segment: u64, offset: usize, bytes: &[u8]) {
        let held = self.segment_mut(segment);
        held.resize(held.len().max(offset), 0);
        let (replaced, added) = bytes.split_at(bytes.len().min(held.len() - offset));
        held[offset..offset + replaced.len()].copy_from_slice(replaced);
        held.extend_from_slice(added);
    }

    fn create(&mut self, segment: SegmentId, old: Option<SegmentId>) {
        if let Some(bytes) = old.and_then(|old| self.remove(old)) {
            self.segments.entry(segment.0).or_insert(bytes);
        }
        self.segment_mut(segment.0);
    }

    fn remove(&mut self, segment: SegmentId) -> Option<Vec<u8>> {
        self.rot.forget_segment(segment.0);
        self.sectors.forget_segment(segment.0);
        self.recent_writes.retain(|&(written, ..)| written != segment.0);
        self.last_entry.take_if(|(written, _)| *written == segment.0);
        self.segments.remove(&segment.0)
    }

    /// Ends the process. Some sectors in flight remain readable, but are durable only after a flush.
    pub(super) fn crash(&mut self, random: &mut Random, kept_ppm: u32) {
        self.completed.clear();
        self.last_entry = None;
        for (_, op) in core::mem::take(&mut self.in_flight) {
            let kept_ppm = if kept_ppm > 1_000_000 { random.between(0, 1_000_000) as u32 } else { kept_ppm };
            match op {
                DiskOp::Write(write) => {
                    self.note_sectors(PlacedBytes::of(&write));
                    if self.tracks_sectors && write.sequence.0 < u64::MAX - 1 {
                        self.sectors.note_interrupted(PlacedBytes::of(&write));
                    }
                    if self.tracks_sectors && write.sequence.0 < u64::MAX {
                        self.rot.finish_write(PlacedBytes::of(&write));
                    }
                    for at in (0..write.bytes.len()).step_by(SECTOR_BYTES) {
                        if random.chance(kept_ppm) {
                            let offset = write.offset as usize + at;
                            let mut before = vec![0; SECTOR_BYTES];
                            self.read_into(write.segment.0, offset as u64, &mut before);
                            self.unsynced.push((write.segment.0, offset, before));
                            self.write_at(write.segment.0, offset, &write.bytes[at..at + SECTOR_BYTES]);
                        }
                    }
                }
                DiskOp::Create(segment, old) if random.chance(kept_ppm) => self.create(segment, old),
                DiskOp::Journal(write) => self.journal.tear(&write, random),
                DiskOp::Create(..) | DiskOp::Read(_) => {}
            }
        }
    }

    /// Cuts the power, which loses some of the data that was readable but not durable.
    pub(super) fn lose_power(&mut self, random: &mut Random) {
        for (segment, offset, before) in core::mem::take(&mut self.unsynced).into_iter().rev() {
            if random.chance(500_000) {
                self.write_at(segment, offset, &before);
            }
        }
    }

    /// Flips a bit of an old durable write. Returns its place, if there is such a write.
    pub(super) fn flip_bit(&mut self, random: &mut Random) -> Option<(u64, u64)> {
        let old = self.recent_writes.len().checked_sub(LATER_WRITES_MIN).filter(|&old| old > 0)?;
        let (segment, offset, len) = self.recent_writes[random.below(old as u64) as usize];
        let bit = random.below(len as u64 * 8);
        let held = self.segments.get_mut(&segment)?;
        *held.get_mut(offset as usize + bit as usize / 8)? ^= 1 << (bit % 8);
        Some((segment, offset))
    }

    /// Moves an old write over another one. Returns the place where it belongs.
    pub(super) fn misdirect(&mut self, random: &mut Random) -> Option<(u64, u64)> {
        let old = self.recent_writes.len().checked_sub(LATER_WRITES_MIN).filter(|&old| old > 1)?;
        let (from, to) = (random.below(old as u64) as usize, random.below(old as u64) as usize);
        let ((segment, offset, len), (other, place, room)) = (self.recent_writes[from], self.recent_writes[to]);
        if from == to {
            return None;
        }
        let mut bytes = vec![0; len];
        self.read_into(segment, offset, &mut bytes);
        self.write_at(segment, offset as usize, &vec![0; len]);
        bytes.truncate(room);
        self.write_at(other, place as usize, &bytes);
        Some((segment, offset))
    }

    /// Notes the records of a batch that is about to reach the disk, or may do so in a crash.
    fn note_sectors(&mut self, write: PlacedBytes<'_>) {
        if self.tracks_sectors && write.sequence < u64::MAX - 1 {
            let held = self.segments.get(&write.segment).and_then(|bytes| bytes.get(write.offset..));
            self.sectors.note_write(write, held.unwrap_or_default());
        }
    }

    /// Notes a completed write if it is a batch that begins with an entry.
    fn note_entry(&mut self, write: &DiskWrite) {
        let first = record::decode_header(&write.bytes[BATCH_HEADER_BYTES..]);
        if first.is_ok_and(|(header, _)| header.is_entry()) {
            self.last_entry = self.last_entry.max(Some((write.segment.0, write.offset + BATCH_HEADER_BYTES as u64)));
        }
    }

    /// Returns the segment and offset of the newest entry that begins a batch of the running process.
    pub(super) fn last_entry(&self) -> Option<(u64, u64)> {
        self.last_entry
    }

    /// Flips these bits of the byte at this segment and offset.
    pub(super) fn flip_bits(&mut self, (segment, offset): (u64, u64), mask: u8) {
        self.segment_mut(segment)[offset as usize] ^= mask;
    }

    /// Returns the content of a segment, without the zeros at its end.
    pub(super) fn bytes(&self, segment: u64) -> &[u8] {
        &self.segments[&segment]
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Forgets the batches after the last batch that a start has found.
    pub(super) fn cut_off(&mut self, last: u64) {
        if self.tracks_sectors {
            self.forget_torn();
            self.sectors.cut_off(last);
            self.rot.cut_off(last);
        }
    }

    /// While a log is opened, segments are created at once.
    pub(super) fn set_opening(&mut self, opening: bool) {
        self.opening = opening;
    }
}

impl Drop for DiskState {
    fn drop(&mut self) {
        // Fails only while the thread ends.
        let _ = SPARE_SEGMENTS
            .try_with(|spare| spare.borrow_mut().extend(core::mem::take(&mut self.segments).into_values()));
    }
}

impl Environment {
    fn start_op(&mut self, node: usize, op: DiskOp) {
        let plan = self.plan.clone();
        let random = &mut self.random;
        let state = &mut self.nodes[node];
        let mut took = random.skewed(plan.disk.write_min_ns, plan.disk.write_max_ns);
        let is_spike = !self.calm && random.chance(plan.disk.spike_ppm);
        if is_spike || state.disk.is_slow {
            took *= 100;
        }
        if matches!(op, DiskOp::Journal(JournalWrite { is_parallel: false, .. })) {
            took *= 2;
        }
        if matches!(op, DiskOp::Journal(_)) && state.disk.journal_delay_ns > 0 {
            took += random.between(state.disk.journal_delay_ns / 2, state.disk.journal_delay_ns);
        }
        let number = state.disk.next_op;
        state.disk.next_op += 1;
        let generation = state.generation;
        let at_ns = (self.now_ns + took).max(state.disk.hung_until_ns);
        if let DiskOp::Write(write) = &op
            && plan.rots
        {
            state.disk.rot.start_write(write);
        }
        state.disk.in_flight.push((number, op));
        self.record_hash(number << 8 ^ took);
        self.schedule(at_ns, SimEvent::Disk { node, generation, op: number });
    }

    /// Keeps the headers of a batch's entries for the checks of the engine.
    fn note_entries(&mut self, write: &DiskWrite) {
        let mut rest = &write.bytes[BATCH_HEADER_BYTES..];
        while self.plan.engine
            && let Ok((header, span_bytes)) = record::decode_header(rest)
        {
            if header.is_entry() {
                self.written.insert((ShardId(header.shard), header.id()), header);
            }
            rest = &rest[span_bytes..];
        }
    }

    /// Completes an operation, if its process still runs.
    pub(super) fn finish_op(&mut self, node: usize, generation: u32, number: u64) {
        if self.nodes[node].generation != generation || !self.nodes[node].up {
            return;
        }
        self.complete_op(node, generation, number);
    }

    /// Completes all operations in flight at once.
    pub(super) fn complete_ops(&mut self, node: usize) {
        while let Some(&(number, _)) = self.nodes[node].disk.in_flight.first() {
            self.complete_op(node, self.nodes[node].generation, number);
        }
    }

    /// Completes all operations in flight except the oldest write, which is lost. The node must crash next.
    pub(super) fn overtake_oldest_write(&mut self, node: usize) {
        let disk = &mut self.nodes[node].disk;
        disk.hung_until_ns = 0;
        if let Some(oldest) = disk.in_flight.iter().position(|(_, op)| matches!(op, DiskOp::Write(_))) {
            disk.in_flight.remove(oldest);
        }
        self.complete_ops(node);
    }

    fn complete_op(&mut self, node: usize, generation: u32, number: u64) {
        let now_ns = self.now_ns;
        let disk = &mut self.nodes[node].disk;
        if now_ns < disk.hung_until_ns {
            let at_ns = disk.hung_until_ns;
            self.schedule(at_ns, SimEvent::Disk { node, generation, op: number });
            return;
        }
        let Ok(place) = disk.in_flight.binary_search_by_key(&number, |&(number, _)| number) else { return };
        let (_, op) = disk.in_flight.remove(place);
        let event = match op {
            DiskOp::Write(_) | DiskOp::Read(_) | DiskOp::Journal(..) if core::mem::take(&mut disk.fail_next_op) => {
                // Some of it may reach the disk, as in a crash.
                disk.in_flight.push((u64::MAX, op));
                DiskEvent::Failed(failure("write or read", "Input/output error", false))
            }
            DiskOp::Create(segment, None) if core::mem::take(&mut disk.no_space_next) => {
                disk.in_flight.insert(place, (number, op));
                self.schedule(now_ns + SPACE_RETRY_NS, SimEvent::Disk { node, generation, op: number });
                let error = failure("create segment", "No space left on device", true);
                DiskEvent::SegmentDelayed { segment, error }
            }
            DiskOp::Write(write) => {
                disk.note_sectors(PlacedBytes::of(&write));
                disk.write_at(write.segment.0, write.offset as usize, &write.bytes);
                disk.recent_writes.push((write.segment.0, write.offset, write.bytes.len()));
                disk.note_entry(&write);
                disk.rot.finish_write(PlacedBytes::of(&write));
                DiskEvent::Written(FlushProof::by_disk(write.sequence))
            }
            DiskOp::Read(DiskRead { token, segment, offset, len_bytes, mut into }) => {
                disk.read_into(segment.0, offset, into.spare_mut(0..len_bytes));
                DiskEvent::Read { token, chunk: into }
            }
            DiskOp::Journal(write) => {
                disk.journal.write(&write);
                DiskEvent::Written(FlushProof::by_disk(JOURNAL_WRITE))
            }
            DiskOp::Create(segment, old) => {
                disk.create(segment, old);
                DiskEvent::SegmentCreated(segment)
            }
        };
        if let DiskEvent::Written(flushed) = &event {
            let sequence = flushed.sequence();
            self.record_event(node, TraceEvent::Written { sequence });
        }
        self.nodes[node].disk.completed.push(event);
        self.wake(node, now_ns);
    }
}

fn failure(operation: &str, cause: &str, no_space: bool) -> DiskError {
    DiskError {
        operation: operation.to_owned(),
        location: "a simulated disk".to_owned(),
        cause: cause.to_owned(),
        no_space,
    }
}

pub(super) struct SimDisk {
    pub(super) env: SharedEnvironment,
    pub(super) node: usize,
}

impl SimDisk {
    fn count_in_flight(&self, is_kind: impl Fn(&DiskOp) -> bool) -> usize {
        let env = self.env.borrow();
        env.nodes[self.node].disk.in_flight.iter().filter(|(_, op)| is_kind(op)).count()
    }

    fn start(&self, op: DiskOp) {
        self.env.borrow_mut().start_op(self.node, op);
    }
}

impl SegmentSource for SimDisk {
    fn block_bytes(&self) -> usize {
        self.env.borrow().nodes[self.node].disk.block_bytes
    }

    fn segment_bytes(&self) -> u64 {
        self.env.borrow().nodes[self.node].disk.segment_bytes
    }

    fn segments(&self) -> Result<Vec<SegmentId>, DiskError> {
        Ok(self.env.borrow().nodes[self.node].disk.segments.keys().map(|&id| SegmentId(id)).collect())
    }

    fn read_blocking(&mut self, segment: SegmentId, offset: u64, into: &mut [u8]) -> Result<(), DiskError> {
        self.env.borrow().nodes[self.node].disk.read_into(segment.0, offset, into);
        Ok(())
    }
}

impl Disk for SimDisk {
    fn sync_blocking(&mut self, sequence: WriteSequence) -> Result<FlushProof, DiskError> {
        self.env.borrow_mut().nodes[self.node].disk.unsynced.clear();
        Ok(FlushProof::by_disk(sequence))
    }

    fn write(&mut self, write: DiskWrite) -> Result<(), Full<DiskWrite>> {
        assert!(write.offset.is_multiple_of(self.block_bytes() as u64), "a write starts at a block boundary");
        assert!(write.bytes.len().is_multiple_of(self.block_bytes()), "a write is whole blocks");
        let held = self.env.borrow().nodes[self.node].disk.segments.contains_key(&write.segment.0);
        assert!(held, "a write goes to an existing segment");
        if self.count_in_flight(|op| matches!(op, DiskOp::Write(_))) >= WRITES_IN_FLIGHT_MAX {
            return Err(Full(write));
        }
        self.env.borrow_mut().note_rewrite(self.node, &write);
        self.env.borrow_mut().note_entries(&write);
        self.start(DiskOp::Write(write));
        Ok(())
    }

    fn read(&mut self, read: DiskRead) -> Result<(), Full<DiskRead>> {
        if self.count_in_flight(|op| matches!(op, DiskOp::Read(_))) >= READS_IN_FLIGHT_MAX {
            return Err(Full(read));
        }
        self.env.borrow_mut().oracle.counts.reads_back += 1;
        self.start(DiskOp::Read(read));
        Ok(())
    }

    fn create_segment(&mut self, segment: SegmentId, old: Option<SegmentId>) {
        let mut env = self.env.borrow_mut();
        let disk = &mut env.nodes[self.node].disk;
        if disk.opening {
            disk.create(segment, old);
            disk.completed.push(DiskEvent::SegmentCreated(segment));
        } else {
            drop(env);
            self.start(DiskOp::Create(segment, old));
        }
    }

    fn write_journal(&mut self, write: JournalWrite) {
        self.start(DiskOp::Journal(write));
    }

    fn write_journal_blocking(&mut self, write: JournalWrite) -> Result<(), DiskError> {
        self.env.borrow_mut().nodes[self.node].disk.journal.write(&write);
        Ok(())
    }

    fn can_discard(&self) -> bool {
        true
    }

    fn discard_segment(&mut self, segment: SegmentId) {
        let mut env = self.env.borrow_mut();
        let disk = &mut env.nodes[self.node].disk;
        let waiting = disk.in_flight.extract_if(.., |(_, op)| matches!(op, DiskOp::Create(_, None))).next();
        match waiting {
            Some((_, DiskOp::Create(new, _))) => env.start_op(self.node, DiskOp::Create(new, Some(segment))),
            _ => drop(disk.remove(segment)),
        }
    }

    fn poll(&mut self, sink: &mut impl FnMut(DiskEvent)) -> usize {
        let done = core::mem::take(&mut self.env.borrow_mut().nodes[self.node].disk.completed);
        let count = done.len();
        done.into_iter().for_each(sink);
        count
    }
}
