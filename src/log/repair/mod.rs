//! Repairs of damage. [`Repairer`] owns their state, and passes work between these parts:
//!
//! | Part | Task |
//! |---|---|
//! | [`in_place`] | Restores a damaged batch, so that the log has the same bytes as before. |
//! | [`holes`] | Makes good what destroyed batches have taken. |
//! | [`patch`] | Appends peers' copies of the entries whose place is beyond repair. |
//! | [`reread`] | Reads damaged entries again, because a read error may pass. |
//! | [`doubts`] | Counts the shards that a start has left unlinked or in doubt. |

pub(super) mod answers;
pub mod decay;
pub(super) mod doubts;
mod holes;
pub(super) mod in_place;
pub(super) mod mend;
mod patch;
mod reread;
mod unwritten;
pub(super) mod window;

use alloc::format;
use core::ops::Range;

use self::decay::{DamagedContent, FoundDamage};
use self::doubts::OpenDoubts;
use self::holes::{HoleStage, LogHoles};
use self::in_place::{BatchRepairs, LostBatch, describe_damage};
use self::patch::{PatchProgress, describe_entries};
use self::reread::RereadProgress;
use self::unwritten::write_of_zeros;
use crate::io::pool::Chunk;
use crate::io::{Disk, SegmentId};
use crate::log::events::{LogEvent, RepairNote};
use crate::log::format::record;
use crate::log::open::bridge::split_by_segment;
use crate::log::open::recovery::RecoveredLog;
use crate::log::read::damaged::{DamagedRead, DamagedReads};
use crate::log::read::reader::EntryReader;
use crate::log::shards::memory_extent::LogPosition;
use crate::log::shards::{ShardLog, Shards};
use crate::log::space::room::PatchRoom;
use crate::log::write::batch_writer::BatchWriter;
use crate::log::write::head::WriteHead;
use crate::types::{EntryId, FlushProof, NodeId, ShardId};

/// Ticks without progress after which the operator learns that no peer sends a copy.
const WARNING_TICKS: u32 = 10;

/// The owner of a log's repairs.
#[derive(Debug)]
pub(crate) struct Repairer {
    batches: BatchRepairs,
    holes: LogHoles,
    patches: PatchProgress,
    rereads: RereadProgress,
    doubts: OpenDoubts,
    /// Whether a segment's file or the raw device would no longer open. No repair brings it back.
    has_lost_files: bool,
}

impl Repairer {
    /// Begins with the damage that a start has found. `proof` says that everything is durable which the start has read.
    pub(in crate::log) fn new(has_peers: bool, recovered: &RecoveredLog, proof: FlushProof) -> Repairer {
        Repairer {
            batches: BatchRepairs::new(has_peers, &recovered.damaged),
            holes: LogHoles::new(&recovered.shards.holes),
            patches: PatchProgress::default(),
            rereads: RereadProgress::default(),
            doubts: OpenDoubts::new(&recovered.shards, proof),
            has_lost_files: false,
        }
    }

    /// Repairs entries with the help of peers from now on.
    pub(crate) fn expect_peers(&mut self) {
        self.batches.expect_peers();
    }

    /// Repairs the batch at these offsets of a segment if it is damaged.
    pub(crate) fn repair(&mut self, segment: u32, batch: Range<u32>) {
        self.batches.add_batch(segment, batch);
    }

    /// Returns the number of repairs that were written since the log was opened.
    pub(crate) fn repairs_written(&self) -> u64 {
        self.batches.written() + self.holes.written() + self.patches.written()
    }

    /// Returns whether a segment's file or the raw device would no longer open.
    pub(crate) fn has_lost_files(&self) -> bool {
        self.has_lost_files
    }

    /// Notes whether the file of a segment is missing or has the wrong length.
    #[cfg(feature = "node")]
    pub(crate) fn set_lost_files(&mut self, has_lost_files: bool) {
        self.has_lost_files = has_lost_files;
    }

    #[inline]
    pub(in crate::log) fn doubts(&self) -> &OpenDoubts {
        &self.doubts
    }

    pub(in crate::log) fn doubts_mut(&mut self) -> &mut OpenDoubts {
        &mut self.doubts
    }

    #[inline]
    pub(in crate::log) fn is_idle(&self) -> bool {
        self.batches.is_idle() && self.patches.is_idle() && !self.holes.has_open()
    }

    /// Returns whether the log has damage that is not repaired yet.
    pub(in crate::log) fn has_damage(&self) -> bool {
        let is_repairing = self.batches.has_damage() || self.holes.has_damage() || !self.patches.is_idle();
        is_repairing || self.has_lost_files
    }

    /// Returns whether a read or a write of a repair uses this segment.
    pub(in crate::log) fn is_using(&self, segment: u32) -> bool {
        self.batches.is_using(segment)
    }

    /// Returns whether overdue entries have waited to be dropped since the last call.
    #[inline]
    pub(in crate::log) fn take_overdue(&mut self) -> bool {
        self.patches.take_overdue()
    }

    /// Starts a repair of damage that a read has found. Returns whether the damage is new.
    pub(in crate::log) fn add_from_read(&mut self, place: LogPosition) -> bool {
        !self.holes.contains(place) && self.batches.add_from_read(place)
    }

    /// Starts a repair of damage that the scrubber has found.
    pub(in crate::log) fn add_found(
        &mut self,
        FoundDamage { places, content }: FoundDamage,
        disk: &mut impl Disk,
        writer: &mut BatchWriter,
        reader: &mut EntryReader,
    ) {
        let head = writer.head();
        let is_batch = match content {
            DamagedContent::Batch => !self.holes.contains(places.start),
            DamagedContent::Hole => false,
            DamagedContent::Unproven => return self.holes.check_extents(places, head.segment_bytes),
            DamagedContent::Unwritten { last } => {
                // During another repair, the scrubber's next pass decides.
                if self.batches.is_disk_free()
                    && let Some(write) = write_of_zeros(&places, last, writer, reader)
                    && let len_bytes = write.bytes.len()
                    && disk.write(write).is_ok()
                {
                    writer.set_clearing(true);
                    self.batches.note_clearing(places.start, len_bytes);
                }
                return;
            }
        };
        if is_batch && !writer.has_recent(&places) {
            return self.repair(places.start.segment, places.start.offset..places.end.offset);
        }
        let first = LogPosition { segment: head.first as u32, offset: 0 };
        for part in split_by_segment(places.start.max(first)..places.end.min(head.next), head.segment_bytes) {
            self.holes.add(part, HoleStage::New { is_reported: false, is_batch }, writer);
        }
    }

    /// Returns an entry to request from the peers now.
    pub(in crate::log) fn next_wanted(
        &mut self,
        head: &WriteHead,
        shards: &Shards,
        damaged: &mut DamagedReads,
        room: PatchRoom,
    ) -> Option<(ShardId, EntryId)> {
        let in_place = self.batches.next_wanted();
        in_place.or_else(|| self.patches.next_wanted(&self.batches, shards, damaged, room, head.copies_write_bytes()))
    }

    /// Takes a peer's copy of an entry, if it is whole and a repair waits for it.
    pub(in crate::log) fn offer_copy(&mut self, from: NodeId, bytes: &[u8], shards: &Shards, damaged: &DamagedReads) {
        let Ok((copy, span_bytes)) = record::decode(bytes) else { return };
        self.batches.offer_copy(from, &copy);
        self.patches.offer_copy(from, copy.header, &bytes[..span_bytes], &self.batches, shards, damaged);
    }

    /// Lets time pass. Returns whether the log has taken entries that were left in damaged batches.
    pub(in crate::log) fn tick(
        &mut self,
        disk: &mut impl Disk,
        shards: &mut Shards,
        writer: &BatchWriter,
        reader: &mut EntryReader,
        room: PatchRoom,
        sink: &mut impl FnMut(LogEvent),
    ) -> bool {
        let damaged = reader.damaged_mut();
        damaged.tick(&shards.logs);
        self.holes.forget_before(writer.head().first);
        let mut has_taken = false;
        for read in self.patches.tick(shards, damaged, self.batches.has_peers(), sink) {
            has_taken |= self.fall_back(&read, disk, &mut shards.logs[read.shard], damaged, room, sink);
        }
        if self.rereads.tick() {
            self.rereads.start(disk, writer, reader, shards, &self.holes);
        }
        // The check of an overdue batch finds its unreadable entries.
        let is_checked = !self.holes.has_open();
        let overdue = self.batches.tick(writer, shards, self.doubts.has_unlinked(), |header| {
            let Some(position) = shards.find(ShardId(header.shard)) else { return false };
            let log = &shards.logs[position];
            is_checked && log.holds(header.id()) && !reader.damaged().contains(log, position, header.id().index)
        });
        // The log must learn which entries an overdue batch lacks, so that it can drop the unneeded ones.
        for places in overdue {
            self.holes.add_check(places);
        }
        has_taken
    }

    /// Looks for overdue entries in other places of the disk, or else warns. Returns whether it has found loose
    /// entries, which become patches.
    fn fall_back(
        &mut self,
        read: &DamagedRead,
        disk: &impl Disk,
        log: &mut ShardLog,
        damaged: &mut DamagedReads,
        room: PatchRoom,
        sink: &mut impl FnMut(LogEvent),
    ) -> bool {
        let found = log.patches.take_loose(read.term, &read.indexes);
        for patch in &found {
            damaged.remove(read.shard, patch);
            log.add_patch(*patch);
            self.holes.add_fallback(patch);
            sink(LogEvent::Fetched);
        }
        if !found.is_empty() {
            return true;
        }
        if let Some(part) = read.patched_part(log) {
            // The patch is damaged, so the log tries the first place of its entries again.
            log.patches.remove(&part);
            damaged.remove(read.shard, &part);
            self.holes.add_fallback(&part);
            sink(LogEvent::Fetched);
        } else if read.ticks == WARNING_TICKS && (self.batches.has_peers() || read.header.is_none()) {
            let entries = describe_entries(log.shard, read.indexes.start, read.indexes.end);
            let damage = describe_damage(disk, read.place);
            let what = match room {
                PatchRoom::All => format!("{damage}, and no other node has sent {entries}"),
                PatchRoom::Urgent { .. } => format!("{damage}, and the log is too full for a copy of {entries}"),
            };
            sink(LogEvent::Repair(RepairNote::Waiting(what)));
        }
        false
    }

    /// Takes the next step at the first open hole, and of the repairs in place.
    pub(in crate::log) fn advance(
        &mut self,
        disk: &mut impl Disk,
        shards: &mut Shards,
        writer: &mut BatchWriter,
        reader: &mut EntryReader,
        sink: &mut impl FnMut(LogEvent),
    ) {
        if let Some((at, stage)) = self.holes.due_step(writer.head(), self.batches.is_disk_free(), reader.oldest()) {
            match stage {
                HoleStage::New { .. } => self.holes.begin(at, &mut self.batches, disk, writer, sink),
                HoleStage::Checking(cursor) => {
                    self.patches.keep_left_over(&reader.take_left_over(), shards);
                    self.holes.check(at, cursor, disk, writer, reader, shards);
                }
                HoleStage::Restating(first) => self.holes.restate(at, first, writer, disk, shards),
                HoleStage::Writing(_) | HoleStage::Done => self.holes.finish(at, disk, sink),
            }
        }
        self.batches.continue_io(disk, writer, reader);
    }

    /// Takes the next step of the patches. Returns whether entries have become readable.
    pub(in crate::log) fn advance_patches(
        &mut self,
        disk: &mut impl Disk,
        shards: &mut Shards,
        writer: &mut BatchWriter,
        damaged: &mut DamagedReads,
        room: PatchRoom,
        sink: &mut impl FnMut(LogEvent),
    ) -> bool {
        self.patches.advance(writer, disk, shards, damaged, room, sink)
    }

    /// Takes the whole entries of a finished read of the reader, if that was a second try.
    pub(in crate::log) fn finish_reread(
        &mut self,
        token: u64,
        bytes: &[u8],
        disk: &mut impl Disk,
        shards: &mut Shards,
        writer: &BatchWriter,
        reader: &mut EntryReader,
    ) {
        if self.rereads.finish(token, bytes, writer.head(), shards, reader.damaged_mut()) {
            self.rereads.start(disk, writer, reader, shards, &self.holes);
        }
    }

    /// Mends the batch that a repair has read. Returns whether entries may have become readable.
    #[cold]
    pub(in crate::log) fn finish_read(
        &mut self,
        chunk: Chunk,
        disk: &impl Disk,
        shards: &Shards,
        writer: &mut BatchWriter,
        damaged: &mut DamagedReads,
        sink: &mut impl FnMut(LogEvent),
    ) -> bool {
        if let Some(LostBatch { places, is_reported, is_irreparable }) =
            self.batches.finish_read(chunk, disk, writer, shards, sink)
        {
            // The segment goes early, if only entries that nobody wants are lost by that.
            if is_irreparable && shards.logs.iter().all(|log| log.retention.drops_only_unwanted()) {
                writer.overwrite_damaged(SegmentId(places.start.segment.into()));
            }
            self.holes.add(places, HoleStage::New { is_reported, is_batch: false }, writer);
        }
        self.finish_writes(disk, writer.head(), damaged, sink)
    }

    /// Notes that a write of a repair is durable. Returns whether entries may have become readable.
    #[cold]
    pub(in crate::log) fn note_written(
        &mut self,
        disk: &impl Disk,
        writer: &mut BatchWriter,
        damaged: &mut DamagedReads,
        sink: &mut impl FnMut(LogEvent),
    ) -> bool {
        writer.set_clearing(false);
        self.batches.note_written();
        self.finish_writes(disk, writer.head(), damaged, sink)
    }

    /// Ends a repair in place if no write of it is left. Returns whether it did.
    fn finish_writes(
        &mut self,
        disk: &impl Disk,
        head: &WriteHead,
        damaged: &mut DamagedReads,
        sink: &mut impl FnMut(LogEvent),
    ) -> bool {
        let Some((place, whole)) = self.batches.finish_writes(disk, sink) else { return false };
        // The batch may be an orphan, which does not have these entries.
        if damaged.forget(whole.clone(), |record| self.batches.leaves_damaged(place, record)) {
            self.holes.check_extents(whole, head.segment_bytes);
        }
        true
    }
}
