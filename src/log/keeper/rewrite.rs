//! Writes the needed entries of the oldest needed segment again at the head, so that the segment can be overwritten.
//!
//! [`crate::log::space::needed`] decides when. Crash safety rests on this order:
//! 1. Check that the entries are committed and durable, and that their copies fit.
//! 2. Drop the entries of their shards that are not needed, and append the bases.
//! 3. Read all remaining entries of these shards in the segment, each shard's in ascending order. Append them behind
//!    markers. The copies thus continue a shard's base or its earlier copies without a gap.
//! 4. Read from a copy only once it is durable. When nothing refers to the segment, [`super::reclaim`]
//!    overwrites it.
//!
//! A segment with an engine's records waits a moment for the checkpoint that frees them, so that they are written once.
//!
//! A rewrite may end after any step. It has one short write in flight at a time, so commits wait little for it.

use crate::io::Disk;
use crate::limits::ENTRY_BYTES_MAX;
use crate::log::format::index::index_offset;
use crate::log::keeper::copy::{SegmentRewrite, Step};
use crate::log::keeper::{SPARING_REVIEWS, SpaceKeeper};
use crate::log::read::damaged::DamagedReads;
use crate::log::shards::{ShardLog, Shards};
use crate::log::write::batch_writer::{BatchWriter, Placement};
use crate::log::write::head::{COPY_BYTES, Priority, WriteHead};
use crate::types::KeepRule;

/// A rewrite of less than this part of a segment waits for no checkpoint, because the wait would cost more.
const SPARED_DIVISOR: u64 = 8;

impl SpaceKeeper {
    /// Counts a heartbeat, and allows rewrites.
    pub(in crate::log) fn review(&mut self, head: &WriteHead) {
        let rewrites = &mut self.rewrites;
        rewrites.is_allowed = true;
        rewrites.spared_reviews += u32::from(rewrites.is_sparing);
        if let Some(reviews) = &mut rewrites.due_reviews {
            *reviews = reviews.saturating_add(1);
        }
        if rewrites.due_reviews.is_some() || self.needed.has_changed(&head.lengths()) {
            self.needed.count_soon();
        }
    }

    /// Returns whether a rewrite or a count is due.
    #[inline]
    pub(in crate::log) fn has_work(&self, head: &WriteHead) -> bool {
        self.rewrites.is_allowed && (self.rewrites.due_reviews.is_some() || self.needed.is_due(head.written_bytes))
    }

    /// Returns whether copies are not durable yet.
    pub(in crate::log) fn is_copying(&self) -> bool {
        !self.rewrites.written.is_empty()
    }

    /// Returns the rewrite that takes a step now, which the caller gives back to [`SpaceKeeper::end_step`].
    /// `is_filled`: a leader would reject the longest entry.
    pub(in crate::log) fn take_rewrite(
        &mut self,
        writer: &BatchWriter,
        shards: &mut Shards,
        damaged: &DamagedReads,
        is_filled: bool,
    ) -> Option<SegmentRewrite> {
        let head = writer.head();
        let job = self.rewrites.job.take().filter(|job| job.segment == head.needed);
        let may_have_room = self.needed.is_stale && is_filled;
        if job.is_none() && (self.rewrites.is_active || may_have_room || self.needed.is_due(head.written_bytes)) {
            self.count_needed(writer, shards);
            return self.plan_rewrite(head, shards, damaged);
        }
        job
    }

    /// Takes the result of a step. Returns whether another turn should follow at once.
    pub(in crate::log) fn end_step(
        &mut self,
        job: SegmentRewrite,
        step: Step,
        writer: &BatchWriter,
        shards: &mut Shards,
    ) -> bool {
        match step {
            Step::Continue | Step::Wait | Step::Staged => self.rewrites.job = Some(job),
            Step::Done => {}
            Step::Blocked => {
                self.count_needed(writer, shards);
                self.rewrites.is_active = false;
                self.rewrites.is_blocked = true;
                self.rewrites.kept_bytes = 0;
            }
        }
        matches!(step, Step::Continue | Step::Done)
    }

    /// Begins to rewrite until the log has room for a record of this length, if garbage is in its way.
    #[cold]
    pub(in crate::log) fn rewrite_for(
        &mut self,
        bytes: u64,
        writer: &BatchWriter,
        shards: &mut Shards,
        damaged: &DamagedReads,
    ) {
        if !self.rewrites.is_allowed || self.rewrites.job.is_some() || self.is_copying() {
            return;
        }
        self.count_needed(writer, shards);
        let lengths = writer.head().lengths();
        if self.needed.at_most(&lengths) + bytes <= lengths.limit_bytes {
            self.needed.wanted_bytes = bytes;
            self.rewrites.job = self.plan_rewrite(writer.head(), shards, damaged);
        }
        self.needed.count_soon();
    }

    /// Notes that no long record waits for room.
    pub(in crate::log) fn note_room_found(&mut self) {
        self.needed.wanted_bytes = 0;
    }

    /// Decides whether to rewrite the oldest needed segment now.
    fn plan_rewrite(&mut self, head: &WriteHead, shards: &Shards, damaged: &DamagedReads) -> Option<SegmentRewrite> {
        let segment = head.needed;
        let is_due = self.needed.is_pressing(&head.lengths());
        let room_bytes = self.usable_room_bytes(head);
        let required =
            is_due.then(|| copied_bytes(shards, damaged, segment)).flatten().map(|bytes| head.copies_room_bytes(bytes));
        let required = required.filter(|bytes| *bytes <= room_bytes);
        let has_garbage = self.needed.has_garbage(&head.lengths());
        let margin_bytes = self.margin_bytes(head);
        let rewrites = &mut self.rewrites;
        let awaits_checkpoint =
            |log: &ShardLog| log.retention.rule() == KeepRule::Checkpointed && log.last_needed_in(segment).is_some();
        rewrites.is_sparing = has_garbage
            && required.is_some_and(|bytes| bytes >= head.segment_bytes / SPARED_DIVISOR)
            && rewrites.oldest_at_checkpoint.is_some_and(|outlasting| outlasting != segment)
            && rewrites.spared_reviews < SPARING_REVIEWS
            && shards.logs.iter().any(awaits_checkpoint);
        rewrites.due_reviews = is_due.then(|| rewrites.due_reviews.unwrap_or(0));
        rewrites.is_blocked = is_due && required.is_none();
        rewrites.is_active = has_garbage && required.is_some();
        if !rewrites.is_active {
            self.needed.wanted_bytes = 0;
        }
        let is_patient = is_due && !rewrites.has_waited();
        rewrites.kept_bytes = required.filter(|_| has_garbage || is_patient).map_or(0, |bytes| bytes + margin_bytes);
        let spare_bytes = ((room_bytes - required?) / 4).min(head.segment_bytes / 8);
        (has_garbage && !rewrites.is_sparing).then(|| SegmentRewrite::new(segment, spare_bytes))
    }

    /// Returns the room that later rewrites need besides the segments that earlier rewrites free. The copies of a full
    /// segment take a little more than that segment.
    fn margin_bytes(&self, head: &WriteHead) -> u64 {
        let needed_bytes = self.needed.at_most(&head.lengths());
        let segment_bytes = head.segment_bytes;
        if needed_bytes < segment_bytes / 2 {
            return 0;
        }
        head.copies_room_bytes(needed_bytes) - needed_bytes + (ENTRY_BYTES_MAX as u64).min(segment_bytes / 8)
    }

    /// Returns the room for copies, without the rest of a segment that they cannot use.
    fn usable_room_bytes(&self, head: &WriteHead) -> u64 {
        let next = head.next;
        let rest_bytes = index_offset(head.segment_bytes).saturating_sub(next.offset.into());
        let unused_bytes = if self.rewrites.too_short_in == Some(next.segment) { rest_bytes } else { 0 };
        head.rewrite_room_bytes().saturating_sub(unused_bytes)
    }

    /// Appends the staged copies, if the rest of the rewrite still fits.
    pub(in crate::log) fn append_copies(
        &mut self,
        job: &mut SegmentRewrite,
        writer: &mut BatchWriter,
        disk: &mut impl Disk,
        shards: &Shards,
        damaged: &DamagedReads,
    ) -> Step {
        let head = writer.head();
        let len_bytes = job.staged().len_bytes();
        let placement = match writer.find_placement(len_bytes, Priority::Rewrite) {
            Ok(placement) => placement,
            Err(no_room) => return Step::of(no_room),
        };
        // A long entry leaves more of a segment unused than the plan expects. A rewrite that failed at its last copy
        // would leave no room for the entries that free the log.
        let segment = head.next.segment;
        if len_bytes > head.copies_write_bytes()
            && matches!(placement, Placement::Fresh { place, .. } if place.segment > segment)
        {
            self.rewrites.too_short_in = Some(segment);
            if copied_bytes(shards, damaged, job.segment)
                .is_none_or(|bytes| head.padded_bytes(bytes) > self.usable_room_bytes(head))
            {
                return Step::Blocked;
            }
        }
        assert!(!self.is_copying(), "a rewrite has one write in flight");
        self.rewrites.written = writer.append_copies(disk, shards, job.staged());
        job.clear_staged();
        self.needed.spend((len_bytes + writer.head().block) as u64);
        let rewrites = &mut self.rewrites;
        rewrites.written_in = writer.head().sequence + 1;
        rewrites.total_bytes += len_bytes as u64;
        rewrites.kept_bytes = rewrites.kept_bytes.saturating_sub(len_bytes as u64).max(1);
        Step::Wait
    }

    /// Reads entries from their copies from now on, if those have become durable.
    #[inline]
    pub(in crate::log) fn adopt_durable_copies(&mut self, durable: u64, shards: &mut Shards) {
        if !self.is_copying() || durable < self.rewrites.written_in {
            return;
        }
        for (shard, extent) in self.rewrites.written.drain(..) {
            shards.logs[shard].adopt_copy(extent);
        }
        self.search_again();
    }
}

/// Returns the length of a segment's copies and bases. `None` if a needed entry is uncommitted or unreadable.
fn copied_bytes(shards: &Shards, damaged: &DamagedReads, segment: u32) -> Option<u64> {
    for damage in damaged.by_shard(&shards.logs) {
        let log = &shards.logs[shards.position_of(damage.shard)];
        if damage.first > log.retention.droppable() && log.segment_of(damage.first) == Some(segment) {
            return None;
        }
    }
    let mut bytes = 0;
    for log in &shards.logs {
        let Some(last) = log.last_needed_in(segment) else { continue };
        if last > log.committed {
            return None;
        }
        let first = log.retention.droppable().next().0;
        let on_disk = log.extents_in(segment).filter(|extent| extent.end() > first);
        let in_memory = log.memory_extents.iter().take_while(|extent| extent.place.segment <= segment);
        let lengths = on_disk.map(|extent| extent.starting_at(first).entry_bytes);
        let lengths = lengths.chain(in_memory.filter(|extent| extent.end() > first).map(|extent| extent.len_bytes));
        bytes += lengths.map(u64::from).sum::<u64>() + (COPY_BYTES + log.base.len()) as u64;
    }
    Some(bytes)
}
