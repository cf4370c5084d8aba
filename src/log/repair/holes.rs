//! Makes good what a *hole* has taken: a part of a segment whose batches cannot be restored from their own bytes.
//!
//! 1. Write the batches again that are still in memory.
//! 2. Read every disk extent that reaches into the hole. [`super::patch`] repairs the entries that turn out lost, and
//!    copies the others out of the hole, because a start may not find them there.
//! 3. Append each shard's vote and base again, because the hole may have held them. The vote also says how the shard's
//!    log ends, so the next start is in no doubt.
//!
//! The hole stays on the disk until its segment is overwritten.

use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;

use crate::io::{Disk, DiskWrite, SegmentId};
use crate::log::Log;
use crate::log::events::{LogEvent, RepairNote};
use crate::log::format::batch::BatchHeader;
use crate::log::format::record;
use crate::log::open::bridge::split_by_segment;
use crate::log::repair::decay::{DamagedContent, FoundDamage};
use crate::log::repair::{REPAIR_WRITE, RepairIo, RepairWrites};
use crate::log::shards::ShardLog;
use crate::log::shards::disk_extent::{BatchRange, DiskExtent};
use crate::log::shards::memory_extent::LogPosition;
use crate::log::write::head::{COPIES_PER_TURN, COPY_BYTES, Priority};
use crate::types::Index;

/// Maximum number of holes at which the log works at a time. The scrubber's next pass finds the rest again.
const OPEN_HOLES_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct LogHole {
    /// Positions in one segment.
    places: Range<LogPosition>,
    stage: HoleStage,
    /// Whether the log has made the hole good before. It then only reads the extents again.
    is_known: bool,
    /// Whether this is no hole, but a batch whose extents are read once.
    is_check: bool,
    /// Whether the check decides if a loss is made good. It copies the whole entries that it finds, because a start may
    /// not look for them there.
    is_fallback: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HoleStage {
    /// Step 1. `is_reported`: the operator has learnt of the damage. `is_batch`: the hole is one batch with a readable
    /// header, which is restored in place if it leaves memory before this step.
    New {
        is_reported: bool,
        is_batch: bool,
    },
    /// Step 2, from this shard on. The extents up to this position were read, the last with this token.
    Checking {
        shard: usize,
        after: Option<(LogPosition, u64)>,
        token: u64,
    },
    /// Step 3, from this shard on.
    Restating(usize),
    /// The votes and bases are in the batches up to this sequence.
    Writing(u64),
    Done,
}

const FIRST_CHECK: HoleStage = HoleStage::Checking { shard: 0, after: None, token: 0 };

impl super::Repairs {
    pub(super) fn hole_places(&self) -> impl Iterator<Item = &Range<LogPosition>> {
        self.holes.iter().filter(|hole| !hole.is_check).map(|hole| &hole.places)
    }
}

impl LogHole {
    fn new(places: Range<LogPosition>, stage: HoleStage) -> LogHole {
        LogHole { places, stage, is_known: false, is_check: false, is_fallback: false }
    }

    /// Creates a hole that a start has bridged.
    pub(super) fn bridged(places: Range<LogPosition>) -> LogHole {
        LogHole { is_known: true, ..LogHole::new(places, HoleStage::Done) }
    }

    /// Creates the task of reading the extents in a batch.
    pub(super) fn check_of(places: Range<LogPosition>) -> LogHole {
        LogHole { is_known: true, is_check: true, ..LogHole::new(places, FIRST_CHECK) }
    }

    /// Creates the task of copying an extent that replaces lost entries. The disk may have lost that extent, too.
    pub(super) fn fallback_to(extent: &DiskExtent) -> LogHole {
        let places = extent.place..extent.place.plus(extent.len_bytes as usize);
        LogHole { is_fallback: true, ..LogHole::check_of(places) }
    }

    pub(super) fn is_open(&self) -> bool {
        self.stage != HoleStage::Done
    }

    /// Returns whether the hole may have taken something that is not made good.
    pub(super) fn is_damage(&self) -> bool {
        self.is_open() && (!self.is_known || self.is_fallback)
    }

    pub(super) fn contains(&self, place: LogPosition) -> bool {
        !self.is_check && self.places.contains(&place)
    }

    pub(super) fn segment(&self) -> u32 {
        self.places.start.segment
    }
}

impl<D: Disk> Log<D> {
    /// Repairs damage that the scrubber has found.
    pub(crate) fn repair_found(&mut self, FoundDamage { places, content }: FoundDamage) {
        let is_batch = match content {
            DamagedContent::Batch => !self.repairs.holes.iter().any(|hole| hole.contains(places.start)),
            DamagedContent::Hole => false,
            DamagedContent::Unwritten { last } => return self.clear_unwritten(places, last),
            DamagedContent::Unproven => return self.check_extents(places),
        };
        if is_batch && !self.is_recent(&places) {
            return self.repair(places.start.segment, places.start.offset..places.end.offset);
        }
        let first = LogPosition { segment: self.writer.head().first as u32, offset: 0 };
        for part in split_by_segment(
            places.start.max(first)..places.end.min(self.writer.head().next),
            self.writer.head().segment_bytes,
        ) {
            self.begin_hole(part, HoleStage::New { is_reported: false, is_batch });
        }
    }

    /// Reads the extents at these positions once.
    pub(super) fn check_extents(&mut self, places: Range<LogPosition>) {
        for part in split_by_segment(places, self.writer.head().segment_bytes) {
            let holes = &mut self.repairs.holes;
            if !holes.iter().any(|hole| hole.is_check && hole.places == part) {
                holes.push(LogHole::check_of(part));
            }
        }
    }

    /// Returns whether the log has entries where this mended batch has other bytes. A lost write has then brought back
    /// the header of a batch that a start had cut off, and its repair would overwrite the batches that replaced it.
    pub(super) fn contradicts(&self, header: &BatchHeader, bytes: &[u8]) -> bool {
        let BatchRange { begin, end } = BatchRange::new(header);
        let places = begin..end;
        let is_absent = |log: &ShardLog, extent: &DiskExtent| {
            let found = record::decode_header(&bytes[(extent.place.offset - begin.offset) as usize..]);
            !found.is_ok_and(|(record, _)| (record.shard, record.term) == (log.shard.0, extent.term))
        };
        header.incarnation < self.writer.head().incarnation
            && self.shards.logs.iter().any(|log| {
                extents_in(log, &places)
                    .chain(log.unlinked_extents())
                    .any(|extent| places.contains(&extent.place) && is_absent(log, extent))
            })
    }

    /// Starts to make a hole good. `is_reported`: the operator has learnt of it.
    pub(super) fn add_hole(&mut self, places: Range<LogPosition>, is_reported: bool) {
        self.begin_hole(places, HoleStage::New { is_reported, is_batch: false });
    }

    fn begin_hole(&mut self, places: Range<LogPosition>, stage: HoleStage) {
        let is_recent = self.is_recent(&places);
        let holes = &mut self.repairs.holes;
        if places.is_empty() || holes.iter().filter(|hole| hole.is_open()).count() >= OPEN_HOLES_MAX {
            return;
        }
        match holes.iter_mut().rfind(|hole| hole.contains(places.start) && places.end <= hole.places.end) {
            Some(LogHole { stage: HoleStage::New { .. }, .. }) => {}
            // The check reads no entry that is in memory.
            Some(known) if !is_recent && known.is_open() => {}
            Some(known) if !is_recent => (known.stage, known.is_known) = (FIRST_CHECK, true),
            _ => holes.push(LogHole::new(places, stage)),
        }
    }

    /// Returns whether a durable batch at these positions is still in memory.
    fn is_recent(&self, places: &Range<LogPosition>) -> bool {
        self.writer.recent().overlapping(places.clone(), self.writer.head().durable).next().is_some()
    }

    /// Takes the next step at the first open hole.
    pub(super) fn continue_holes(&mut self, sink: &mut impl FnMut(LogEvent)) {
        let Some(at) = self.repairs.holes.iter().position(LogHole::is_open) else { return };
        let LogHole { ref places, stage, is_known, is_fallback, .. } = self.repairs.holes[at];
        let places = places.clone();
        if u64::from(places.start.segment) < self.writer.head().first {
            self.repairs.holes.remove(at);
            return;
        }
        self.repairs.holes[at].stage = match stage {
            stage @ HoleStage::New { .. } if !matches!(self.repairs.io, RepairIo::Idle) => stage,
            HoleStage::New { is_batch: true, .. } if !self.is_recent(&places) => {
                self.repairs.holes.remove(at);
                return self.repair(places.start.segment, places.start.offset..places.end.offset);
            }
            HoleStage::New { is_reported, .. } => {
                if !is_reported {
                    let what = format!("{}: {} bytes are lost", self.describe_damage(places.start), len_of(&places));
                    sink(LogEvent::Repair(RepairNote::Found(what)));
                }
                if self.write_from_memory(&places) {
                    self.repairs.holes.remove(at);
                    return;
                }
                FIRST_CHECK
            }
            stage @ HoleStage::Checking { token, .. } if self.reader.oldest().is_some_and(|it| it <= token) => stage,
            HoleStage::Checking { shard, after, token } => {
                match self.check_next(&places, is_fallback || !is_known, (shard, after), token) {
                    HoleStage::Done if !is_known => HoleStage::Restating(0),
                    stage => stage,
                }
            }
            HoleStage::Restating(shard) => self.restate(places.start.segment, shard),
            stage @ HoleStage::Writing(sequence) if self.writer.head().durable < sequence => stage,
            HoleStage::Writing(_) | HoleStage::Done => {
                let location = self.disk.location_of(SegmentId(places.start.segment.into()));
                let what = format!("{location} at byte {}: the votes and bases", places.start.offset);
                self.repairs.written += 1;
                sink(LogEvent::Repair(RepairNote::Repaired(what)));
                HoleStage::Done
            }
        };
        self.repairs.holes.retain(|hole| hole.is_open() || !hole.is_check);
    }

    /// Starts to write the batches in a hole again that are still in memory. Returns whether that closes the hole.
    fn write_from_memory(&mut self, places: &Range<LogPosition>) -> bool {
        let segment = SegmentId(places.start.segment.into());
        let batches = self.writer.recent().overlapping(places.clone(), self.writer.head().durable);
        let queued: Vec<DiskWrite> = batches
            .map(|(at, bytes)| DiskWrite {
                sequence: REPAIR_WRITE,
                segment,
                offset: at.offset.into(),
                bytes: bytes.clone(),
            })
            .collect();
        if !queued.is_empty() {
            self.repairs.io = RepairIo::Writing(RepairWrites::from_memory(places.start, queued.into()));
        }
        self.writer.recent().oldest_place().is_some_and(|oldest| oldest <= places.start)
    }

    /// Starts to read the next extent that reaches into the hole. With `copies`, the whole entries in the hole
    /// become patches. Returns the next stage.
    fn check_next(
        &mut self,
        places: &Range<LogPosition>,
        copies: bool,
        (mut shard, mut after): (usize, Option<(LogPosition, u64)>),
        token: u64,
    ) -> HoleStage {
        self.copy_left_over();
        while let Some(log) = self.shards.logs.get(shard) {
            // An unlinked shard has no extents yet.
            if log.is_unlinked() && copies {
                return HoleStage::Checking { shard, after, token };
            }
            let unread = extents_in(log, places).filter(|extent| Some((extent.place, extent.first)) > after);
            let Some(extent) = unread.min_by_key(|extent| (extent.place, extent.first)) else {
                (shard, after) = (shard + 1, None);
                continue;
            };
            let hole = copies.then(|| places.clone());
            if !self.writer.has_spare_chunk()
                || !self.reader.check(&mut self.disk, self.writer.pool(), shard, extent, hole)
            {
                return HoleStage::Checking { shard, after, token };
            }
            let after = Some((extent.place, extent.first));
            return HoleStage::Checking { shard, after, token: self.reader.last_token() };
        }
        HoleStage::Done
    }

    /// Appends the votes of some shards from `first` on, and their bases if the segment has them. Returns the next
    /// stage.
    fn restate(&mut self, segment: u32, first: usize) -> HoleStage {
        let end = self.shards.logs.len().min(first + COPIES_PER_TURN);
        for position in first..end {
            let log = &self.shards.logs[position];
            let state = log.base_state().to_vec();
            if log.is_unlinked() || self.writer.find_placement(COPY_BYTES + state.len(), Priority::Rewrite).is_err() {
                return HoleStage::Restating(position);
            }
            if log.before.index > Index::ZERO && log.base_segment <= segment {
                self.writer.append_base(&mut self.disk, &mut self.shards, position, &state, Priority::Copy);
            }
            self.writer.append_vote_again(&mut self.disk, &mut self.shards, position, Priority::Copy);
        }
        if end < self.shards.logs.len() {
            HoleStage::Restating(end)
        } else {
            HoleStage::Writing(self.writer.indexes().newest_state)
        }
    }
}

/// Returns the shard's disk extents and patches whose regions overlap these positions.
fn extents_in<'a>(log: &'a ShardLog, places: &'a Range<LogPosition>) -> impl Iterator<Item = &'a DiskExtent> {
    let all = log.extents_in(places.start.segment).chain(&log.patches.extents).filter(|extent| !extent.is_lost());
    all.filter(|extent| extent.place < places.end && extent.place.plus(extent.len_bytes as usize) > places.start)
}

fn len_of(places: &Range<LogPosition>) -> u32 {
    places.end.offset - places.start.offset
}
