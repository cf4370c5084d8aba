//! Makes good what a *hole* has taken: a part of a segment whose batches cannot be restored from their own bytes.
//!
//! 1. Write the batches again that are still in memory.
//! 2. Read every disk extent that reaches into the hole. [`super::patch`] repairs the entries that turn out lost, and
//!    copies the others out of the hole, because a start may not find them there.
//! 3. Append each shard's vote and base again, because the hole may have held them. The vote also says how the shard's
//!    log ends, so the next start is in no doubt.
//!
//! The hole stays on the disk until its segment is overwritten.

use alloc::collections::VecDeque;
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;

use crate::io::{Disk, DiskWrite, SegmentId};
use crate::log::events::{LogEvent, RepairNote};
use crate::log::open::bridge::split_by_segment;
use crate::log::read::reader::EntryReader;
use crate::log::repair::in_place::{BatchRepairs, describe_damage};
use crate::log::repair::window::REPAIR_WRITE;
use crate::log::shards::Shards;
use crate::log::shards::disk_extent::DiskExtent;
use crate::log::shards::memory_extent::LogPosition;
use crate::log::write::batch_writer::BatchWriter;
use crate::log::write::head::{COPIES_PER_TURN, COPY_BYTES, Priority, WriteHead};
use crate::types::Index;

/// Maximum number of holes at which the log works at a time. The scrubber's next pass finds the rest again.
const OPEN_HOLES_MAX: usize = 1024;

/// The holes of a log, and the batches whose extents are being checked. The log works at the first open hole.
#[derive(Debug)]
pub(super) struct LogHoles {
    holes: Vec<LogHole>,
    /// Number of holes that were made good.
    written: u64,
}

#[derive(Debug)]
struct LogHole {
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
pub(super) enum HoleStage {
    /// Step 1. `is_reported`: the operator has learnt of the damage. `is_batch`: the hole is one batch with a readable
    /// header, which is restored in place if it leaves memory before this step.
    New {
        is_reported: bool,
        is_batch: bool,
    },
    /// Step 2.
    Checking(CheckCursor),
    /// Step 3, from this shard on.
    Restating(usize),
    /// The votes and bases are in the batches up to this sequence.
    Writing(u64),
    Done,
}

/// The progress of a check, which reads one shard's extents after another's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CheckCursor {
    shard: usize,
    /// The position and first index of the shard's last extent that was read.
    after: Option<(LogPosition, u64)>,
    /// The token of the last read.
    token: u64,
}

const FIRST_CHECK: HoleStage = HoleStage::Checking(CheckCursor { shard: 0, after: None, token: 0 });

impl LogHole {
    fn new(places: Range<LogPosition>, stage: HoleStage) -> LogHole {
        LogHole { places, stage, is_known: false, is_check: false, is_fallback: false }
    }

    /// Creates the task of reading the extents in a batch.
    fn check_of(places: Range<LogPosition>) -> LogHole {
        LogHole { is_known: true, is_check: true, ..LogHole::new(places, FIRST_CHECK) }
    }

    fn is_open(&self) -> bool {
        self.stage != HoleStage::Done
    }

    fn contains(&self, place: LogPosition) -> bool {
        !self.is_check && self.places.contains(&place)
    }
}

impl LogHoles {
    /// Creates the list with the holes that a start has bridged.
    pub(super) fn new(bridged: &[Range<LogPosition>]) -> LogHoles {
        let known =
            bridged.iter().map(|places| LogHole { is_known: true, ..LogHole::new(places.clone(), HoleStage::Done) });
        LogHoles { holes: known.collect(), written: 0 }
    }

    pub(super) fn written(&self) -> u64 {
        self.written
    }

    pub(super) fn places(&self) -> impl Iterator<Item = &Range<LogPosition>> {
        self.holes.iter().filter(|hole| !hole.is_check).map(|hole| &hole.places)
    }

    pub(super) fn contains(&self, place: LogPosition) -> bool {
        self.holes.iter().any(|hole| hole.contains(place))
    }

    #[inline]
    pub(super) fn has_open(&self) -> bool {
        self.holes.iter().any(LogHole::is_open)
    }

    /// Returns whether a hole may have taken something that is not made good.
    pub(super) fn has_damage(&self) -> bool {
        self.holes.iter().any(|hole| hole.is_open() && (!hole.is_known || hole.is_fallback))
    }

    /// Forgets the holes before this segment.
    pub(super) fn forget_before(&mut self, first: u64) {
        self.holes.retain(|hole| u64::from(hole.places.start.segment) >= first);
    }

    /// Starts to make a hole in one segment good. `stage` is its first step.
    pub(super) fn add(&mut self, places: Range<LogPosition>, stage: HoleStage, writer: &BatchWriter) {
        if places.is_empty() || self.holes.iter().filter(|hole| hole.is_open()).count() >= OPEN_HOLES_MAX {
            return;
        }
        let is_recent = writer.has_recent(&places);
        match self.holes.iter_mut().rfind(|hole| hole.contains(places.start) && places.end <= hole.places.end) {
            Some(LogHole { stage: HoleStage::New { .. }, .. }) => {}
            // The check reads no entry that is in memory.
            Some(known) if !is_recent && known.is_open() => {}
            Some(known) if !is_recent => {
                known.stage = FIRST_CHECK;
                known.is_known = true;
            }
            _ => self.holes.push(LogHole::new(places, stage)),
        }
    }

    /// Reads the extents at these positions of one segment once.
    pub(super) fn add_check(&mut self, places: Range<LogPosition>) {
        self.holes.push(LogHole::check_of(places));
    }

    /// Reads the extents at these positions once, unless such a check has begun.
    pub(super) fn check_extents(&mut self, places: Range<LogPosition>, segment_bytes: u64) {
        for part in split_by_segment(places, segment_bytes) {
            if !self.holes.iter().any(|hole| hole.is_check && hole.places == part) {
                self.add_check(part);
            }
        }
    }

    /// Copies an extent that replaces lost entries. The disk may have lost that extent, too.
    pub(super) fn add_fallback(&mut self, extent: &DiskExtent) {
        let places = extent.place..extent.place.plus(extent.len_bytes as usize);
        self.holes.push(LogHole { is_fallback: true, ..LogHole::check_of(places) });
    }

    /// Returns the number and the stage of the first open hole, if that hole can take a step now.
    pub(super) fn due_step(
        &mut self,
        head: &WriteHead,
        is_disk_free: bool,
        oldest_read: Option<u64>,
    ) -> Option<(usize, HoleStage)> {
        let at = self.holes.iter().position(LogHole::is_open)?;
        if u64::from(self.holes[at].places.start.segment) < head.first {
            self.holes.remove(at);
            return None;
        }
        let stage = self.holes[at].stage;
        let is_due = match stage {
            HoleStage::New { .. } => is_disk_free,
            HoleStage::Checking(cursor) => oldest_read.is_none_or(|oldest| oldest > cursor.token),
            HoleStage::Writing(sequence) => head.durable >= sequence,
            HoleStage::Restating(_) | HoleStage::Done => true,
        };
        is_due.then_some((at, stage))
    }

    /// Step 1: queues the writes of the hole's batches that are still in memory.
    pub(super) fn begin(
        &mut self,
        at: usize,
        batches: &mut BatchRepairs,
        disk: &impl Disk,
        writer: &BatchWriter,
        sink: &mut impl FnMut(LogEvent),
    ) {
        let LogHole { places: Range { start, end }, stage: HoleStage::New { is_reported, is_batch }, .. } =
            self.holes[at]
        else {
            unreachable!("a hole begins once");
        };
        if is_batch && !writer.has_recent(&(start..end)) {
            self.holes.remove(at);
            return batches.add_batch(start.segment, start.offset..end.offset);
        }
        if !is_reported {
            let what = format!("{}: {} bytes are lost", describe_damage(disk, start), end.offset - start.offset);
            sink(LogEvent::Repair(RepairNote::Found(what)));
        }
        let segment = SegmentId(start.segment.into());
        let mut queued = VecDeque::new();
        for (place, bytes) in writer.recent().overlapping(start..end, writer.head().durable) {
            queued.push_back(DiskWrite {
                sequence: REPAIR_WRITE,
                segment,
                offset: place.offset.into(),
                bytes: bytes.clone(),
            });
        }
        if !queued.is_empty() {
            batches.write_from_memory(start, queued);
        }
        if writer.recent().oldest_place().is_some_and(|oldest| oldest <= start) {
            self.holes.remove(at);
        } else {
            self.holes[at].stage = FIRST_CHECK;
        }
    }

    /// Step 2: starts to read the next extent that reaches into the hole.
    pub(super) fn check(
        &mut self,
        at: usize,
        mut cursor: CheckCursor,
        disk: &mut impl Disk,
        writer: &BatchWriter,
        reader: &mut EntryReader,
        shards: &Shards,
    ) {
        let hole = &mut self.holes[at];
        // The whole entries in these positions become patches.
        let copied = (hole.is_fallback || !hole.is_known).then(|| hole.places.clone());
        while let Some(log) = shards.logs.get(cursor.shard) {
            // An unlinked shard has no extents yet.
            if log.is_unlinked() && copied.is_some() {
                break;
            }
            let unread =
                log.extents_at(&hole.places).filter(|extent| Some((extent.place, extent.first)) > cursor.after);
            let Some(extent) = unread.min_by_key(|extent| (extent.place, extent.first)) else {
                cursor = CheckCursor { shard: cursor.shard + 1, after: None, ..cursor };
                continue;
            };
            if writer.has_spare_chunk() && reader.check(disk, writer.pool(), cursor.shard, extent, copied) {
                cursor =
                    CheckCursor { after: Some((extent.place, extent.first)), token: reader.last_token(), ..cursor };
            }
            break;
        }
        if cursor.shard < shards.logs.len() {
            hole.stage = HoleStage::Checking(cursor);
        } else if hole.is_check {
            self.holes.remove(at);
        } else {
            hole.stage = if hole.is_known { HoleStage::Done } else { HoleStage::Restating(0) };
        }
    }

    /// Step 3: appends the votes of some shards from `first` on, and their bases if the hole's segment has them.
    pub(super) fn restate(
        &mut self,
        at: usize,
        first: usize,
        writer: &mut BatchWriter,
        disk: &mut impl Disk,
        shards: &mut Shards,
    ) {
        let hole = &mut self.holes[at];
        for position in first..shards.logs.len() {
            let log = &shards.logs[position];
            let state = log.base_state().to_vec();
            let has_room = writer.find_placement(COPY_BYTES + state.len(), Priority::Rewrite).is_ok();
            if position == first + COPIES_PER_TURN || log.is_unlinked() || !has_room {
                hole.stage = HoleStage::Restating(position);
                return;
            }
            if log.before.index > Index::ZERO && log.base_segment <= hole.places.start.segment {
                writer.append_base(disk, shards, position, &state, Priority::Copy);
            }
            writer.append_vote_again(disk, shards, position, Priority::Copy);
        }
        hole.stage = HoleStage::Writing(writer.indexes().newest_state);
    }

    /// Reports a hole whose votes and bases are durable again.
    pub(super) fn finish(&mut self, at: usize, disk: &impl Disk, sink: &mut impl FnMut(LogEvent)) {
        let hole = &mut self.holes[at];
        let location = disk.location_of(SegmentId(hole.places.start.segment.into()));
        let what = format!("{location} at byte {}: the votes and bases", hole.places.start.offset);
        hole.stage = HoleStage::Done;
        self.written += 1;
        sink(LogEvent::Repair(RepairNote::Repaired(what)));
    }
}
