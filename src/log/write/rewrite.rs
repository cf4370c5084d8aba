//! Writes the needed entries of the oldest needed segment again at the head, so that the segment can be overwritten.
//!
//! [`crate::log::write::needed`] decides when. Crash safety rests on this order:
//! 1. Check that the entries are committed and durable, and that their copies fit.
//! 2. Drop the entries of their shards that are not needed, and append the bases.
//! 3. Read all remaining entries of these shards in the segment, each shard's in ascending order. Append them behind
//!    markers. The copies thus continue a shard's base or its earlier copies without a gap.
//! 4. Read from a copy only once it is durable. When nothing refers to the segment, [`crate::log::write::reclaim`]
//!    overwrites it.
//!
//! A rewrite may end after any step. It has one short write in flight at a time, so commits wait little for it.

use alloc::vec::Vec;

use crate::io::Disk;
use crate::limits::{ENTRY_BYTES_MAX, RECORD_HEADER_BYTES};
use crate::log::Log;
use crate::log::events::{LogEvent, NoRoom};
use crate::log::format::index::index_offset;
use crate::log::shards::ShardLog;
use crate::log::shards::disk_extent::DiskExtent;
use crate::log::write::batch_writer::Placement;
use crate::log::write::copies::StagedCopies;
use crate::log::write::head::{COPIES_PER_TURN, COPY_BYTES, Priority};
use crate::raft::effects::Span;
use crate::types::{EntryId, Index, ShardId};

/// A rewritten extent of at most this part of a write is a *fragment*. Fragments in later segments are rewritten with
/// the entries before them. Otherwise a shard that grows slowly would need more reads in every pass through the log.
const FRAGMENT_DIVISOR: usize = 8;

/// Number of reviews for which a follower keeps room for a rewrite that does not seem worthwhile. Within that time,
/// heartbeats tell it which of its new entries are released.
const PATIENT_REVIEWS: u32 = 3;

#[derive(Debug, Default)]
pub(in crate::log) struct Rewrites {
    /// Whether the log knows which of its recovered entries are needed. No rewrite begins before that.
    pub(in crate::log) is_allowed: bool,
    /// Whether a rewrite is freeing room. Records then wait instead of being rejected.
    pub(in crate::log) is_active: bool,
    /// Whether a rewrite is due, but impossible.
    is_blocked: bool,
    /// Room that other entries must leave for the rewrite.
    pub(in crate::log) kept_bytes: u64,
    /// Number of reviews since a rewrite became due. `None` if none is due.
    due_reviews: Option<u32>,
    /// The head's segment, if its rest is too short for the next copy.
    too_short_in: Option<u32>,
    job: Option<SegmentRewrite>,
    /// Copies that are not durable yet, each with the position of its shard.
    written: Vec<(usize, DiskExtent)>,
    /// Batch with these copies.
    written_in: u64,
    /// Length of all copies since the log was opened.
    pub(in crate::log) total_bytes: u64,
}

impl Rewrites {
    /// Returns whether a rewrite has been due for so long that heartbeats have reported all released entries.
    pub(super) fn has_waited(&self) -> bool {
        self.due_reviews.is_some_and(|reviews| reviews >= PATIENT_REVIEWS)
    }
}

/// The rewrite of one segment.
#[derive(Debug, Default)]
struct SegmentRewrite {
    segment: u32,
    /// Next shard to drop its entries that are not needed.
    next_drop: usize,
    /// Next shard to copy, and the last of its entries that the rewrite has passed.
    next_copy: usize,
    passed: Index,
    /// Copies for the next write.
    staged: StagedCopies,
    /// Whether the next write is complete. A rewrite that waits for room must not keep the memory of reads.
    is_staged: bool,
    /// Length of the fragments that may still be added.
    spare_bytes: u64,
}

/// Result of a step of a rewrite.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// More can be done at once.
    Continue,
    /// The disk must finish something first.
    Wait,
    /// The rewrite is complete.
    Done,
    /// The rewrite cannot continue.
    Blocked,
}

impl<D: Disk> Log<D> {
    /// Lets time pass for rewrites. Call it once per heartbeat, but not before the log knows which of its recovered
    /// entries are needed. The first rewrite gives the log's format version 3.
    pub(crate) fn review_space(&mut self) {
        let rewrites = &mut self.rewrites;
        rewrites.is_allowed = true;
        if let Some(reviews) = &mut rewrites.due_reviews {
            *reviews = reviews.saturating_add(1);
        }
        if rewrites.due_reviews.is_some() || self.needed.has_changed(&self.writer.head().lengths()) {
            self.needed.count_soon();
        }
    }

    /// Returns whether only the needed entries count towards the log's limit, because it can free everything else.
    pub(in crate::log) fn can_rewrite(&self) -> bool {
        self.rewrites.is_allowed && !self.rewrites.is_blocked
    }

    /// Takes the next step of a rewrite, if one is due. Call it once per turn, right after [`Log::reclaim_segment`] and
    /// with the same arguments. Returns whether another turn should follow at once.
    #[inline]
    pub(crate) fn rewrite_needed(
        &mut self,
        state_of: &mut impl FnMut(ShardId, Index, &mut Vec<u8>),
        sink: &mut impl FnMut(LogEvent),
    ) -> bool {
        let rewrites = &self.rewrites;
        let has_work = rewrites.due_reviews.is_some() || self.needed.is_due(self.writer.head().written_bytes);
        rewrites.is_allowed && has_work && self.advance_rewrite(state_of, sink)
    }

    #[cold]
    fn advance_rewrite(
        &mut self,
        state_of: &mut impl FnMut(ShardId, Index, &mut Vec<u8>),
        sink: &mut impl FnMut(LogEvent),
    ) -> bool {
        if self.writer.has_failed() || !self.rewrites.written.is_empty() || self.doubts.has_unlinked() {
            return false;
        }
        if !self.is_usage_known() {
            return true;
        }
        let segment = self.writer.head().needed;
        let mut job = self.rewrites.job.take().filter(|job| job.segment == segment);
        let may_have_room = self.needed.is_stale && self.is_filled();
        if job.is_none()
            && (self.rewrites.is_active || may_have_room || self.needed.is_due(self.writer.head().written_bytes))
        {
            self.count_needed();
            job = self.plan_rewrite(segment);
        }
        let Some(mut job) = job else { return false };
        let mut step = self.drop_unneeded(&mut job, state_of, sink);
        if step == Step::Done {
            step = self.copy_needed(&mut job);
        }
        match step {
            Step::Continue | Step::Wait => self.rewrites.job = Some(job),
            Step::Done => {}
            Step::Blocked => {
                self.count_needed();
                (self.rewrites.is_active, self.rewrites.is_blocked, self.rewrites.kept_bytes) = (false, true, 0);
            }
        }
        matches!(step, Step::Continue | Step::Done)
    }

    /// Begins to rewrite until the log has room for this many bytes, if garbage is in their way.
    #[cold]
    pub(super) fn rewrite_for(&mut self, bytes: u64) {
        let is_free = self.rewrites.job.is_none() && self.rewrites.written.is_empty() && !self.doubts.has_unlinked();
        if !self.rewrites.is_allowed || !is_free || !self.is_usage_known() {
            return;
        }
        self.count_needed();
        let lengths = self.writer.head().lengths();
        if self.needed.at_most(&lengths) + bytes <= lengths.limit_bytes {
            self.needed.wanted_bytes = bytes;
            self.rewrites.job = self.plan_rewrite(self.writer.head().needed);
        }
        self.needed.count_soon();
    }

    /// Decides whether to rewrite the oldest needed segment now.
    fn plan_rewrite(&mut self, segment: u32) -> Option<SegmentRewrite> {
        let is_due = self.needed.is_pressing(&self.writer.head().lengths());
        let room_bytes = self.usable_room_bytes();
        let required = is_due.then(|| self.copied_bytes(segment)).flatten().map(|bytes| self.copies_room_bytes(bytes));
        let required = required.filter(|bytes| *bytes <= room_bytes);
        let has_garbage = self.needed.has_garbage(&self.writer.head().lengths());
        let margin_bytes = self.margin_bytes();
        let rewrites = &mut self.rewrites;
        rewrites.due_reviews = is_due.then(|| rewrites.due_reviews.unwrap_or(0));
        rewrites.is_blocked = is_due && required.is_none();
        rewrites.is_active = has_garbage && required.is_some();
        if !rewrites.is_active {
            self.needed.wanted_bytes = 0;
        }
        let is_patient = is_due && !rewrites.has_waited();
        rewrites.kept_bytes = required.filter(|_| has_garbage || is_patient).map_or(0, |bytes| bytes + margin_bytes);
        let spare_bytes = ((room_bytes - required?) / 4).min(self.writer.head().segment_bytes / 8);
        has_garbage.then(|| SegmentRewrite { segment, spare_bytes, ..SegmentRewrite::default() })
    }

    /// Returns the room that later rewrites need besides the segments that earlier rewrites free. The copies of a full
    /// segment take a little more than that segment.
    fn margin_bytes(&self) -> u64 {
        let needed_bytes = self.needed.at_most(&self.writer.head().lengths());
        let segment_bytes = self.writer.head().segment_bytes;
        if needed_bytes < segment_bytes / 2 {
            return 0;
        }
        self.copies_room_bytes(needed_bytes) - needed_bytes + (ENTRY_BYTES_MAX as u64).min(segment_bytes / 8)
    }

    /// Returns the room for copies, without the rest of a segment that they cannot use.
    fn usable_room_bytes(&self) -> u64 {
        let next = self.writer.head().next;
        let rest_bytes = index_offset(self.writer.head().segment_bytes).saturating_sub(next.offset.into());
        let unused_bytes = if self.rewrites.too_short_in == Some(next.segment) { rest_bytes } else { 0 };
        self.writer.head().rewrite_room_bytes().saturating_sub(unused_bytes)
    }

    /// Returns the length of a segment's copies and bases. `None` if a needed entry is uncommitted or unreadable.
    fn copied_bytes(&self, segment: u32) -> Option<u64> {
        for damage in self.entries().shard_damage() {
            let log = &self.shards.logs[self.shards.position_of(damage.shard)];
            if damage.first > log.retention.droppable() && log.segment_of(damage.first) == Some(segment) {
                return None;
            }
        }
        let mut bytes = 0;
        for log in &self.shards.logs {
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

    /// Returns the room for copies of this length. Each write has padding, and may leave the end of a segment unused.
    pub(super) fn copies_room_bytes(&self, bytes: u64) -> u64 {
        self.padded_bytes(bytes) + bytes.min(self.writer.head().copies_write_bytes() as u64)
    }

    fn padded_bytes(&self, bytes: u64) -> u64 {
        bytes + bytes / 64 + 2 * self.writer.head().block as u64
    }

    /// Lets each shard with needed entries in the segment begin with its first needed entry.
    fn drop_unneeded(
        &mut self,
        job: &mut SegmentRewrite,
        state_of: &mut impl FnMut(ShardId, Index, &mut Vec<u8>),
        sink: &mut impl FnMut(LogEvent),
    ) -> Step {
        if !self.writer.evict_through(&mut self.shards, job.segment) {
            return Step::Wait;
        }
        self.writer.forget_indexes(job.segment);
        let mut state = Vec::new();
        let mut bases = 0;
        while let Some(log) = self.shards.logs.get(job.next_drop) {
            if log.retention.droppable() > log.before.index && log.last_needed_in(job.segment).is_some() {
                if bases == COPIES_PER_TURN {
                    return Step::Continue;
                }
                state.clear();
                state_of(log.shard, log.last_droppable(), &mut state);
                if let Err(no_room) = self.writer.find_placement(COPY_BYTES + state.len(), Priority::Rewrite) {
                    return Step::of(no_room);
                }
                let before = EntryId { term: log.term_of(log.retention.droppable()), index: log.retention.droppable() };
                sink(LogEvent::Dropped(log.shard, before));
                self.shards.logs[job.next_drop].drop_through(before);
                self.writer.append_base(&mut self.disk, &mut self.shards, job.next_drop, &state, Priority::Rewrite);
                bases += 1;
            }
            job.next_drop += 1;
        }
        Step::Done
    }

    /// Stages the next entries, and appends them once they fill a write.
    fn copy_needed(&mut self, job: &mut SegmentRewrite) -> Step {
        while let Some(log) = self.shards.logs.get(job.next_copy).filter(|_| !job.is_staged) {
            let Some((from, extent)) = self.next_to_copy(job, log) else {
                (job.next_copy, job.passed) = (job.next_copy + 1, Index::ZERO);
                continue;
            };
            let (shard, last) = (log.shard, extent.last().index);
            if last > log.committed || self.entries().is_unreadable(shard, from) {
                return Step::Blocked;
            }
            // `span` would also read ahead, into segments that stay.
            let Span::Ready { count, .. } = self.fetcher().span_before(shard, from, ENTRY_BYTES_MAX, u64::MAX) else {
                self.span(shard, from, ENTRY_BYTES_MAX);
                return Step::Wait;
            };
            let room_bytes =
                self.writer.head().copies_write_bytes().saturating_sub(job.staged.len_bytes() + RECORD_HEADER_BYTES);
            let count = self.entries().count_within(shard, from, count.min((last.0 - from.0 + 1) as u32), room_bytes);
            if !job.staged.is_empty() && self.entries().bytes_of(shard, from, count) > room_bytes {
                job.is_staged = true;
                break;
            }
            let mut pieces = Vec::new();
            self.entries().pieces(shard, from, count, &mut pieces);
            let before_bytes = job.staged.len_bytes();
            job.staged.add(job.next_copy, from, count, &pieces);
            job.passed = Index(from.0 + u64::from(count) - 1);
            if extent.place.segment > job.segment {
                job.spare_bytes = job.spare_bytes.saturating_sub((job.staged.len_bytes() - before_bytes) as u64);
            }
        }
        if job.staged.is_empty() { Step::Done } else { self.append_copies(job) }
    }

    /// Returns the shard's next entry to copy, and its extent.
    fn next_to_copy(&self, job: &SegmentRewrite, log: &ShardLog) -> Option<(Index, DiskExtent)> {
        let from = job.passed.max(log.before.index).next();
        let extents = if from <= log.last.index { log.on_disk_from(from) } else { &[] };
        let next = extents.first()?;
        let is_fragment = next.is_rewritten
            && next.entry_bytes as usize <= self.writer.head().copies_write_bytes() / FRAGMENT_DIVISOR
            && u64::from(next.entry_bytes) <= job.spare_bytes;
        if is_fragment
            && job.staged.is_continued_by(job.next_copy, from)
            && !self.entries().is_unreadable(log.shard, from)
        {
            return Some((from, *next));
        }
        log.last_needed_in(job.segment)?;
        let mut candidates = extents.iter().take_while(|it| it.is_rewritten || it.place.segment <= job.segment);
        let extent = candidates.find(|extent| extent.place.segment <= job.segment)?;
        Some((from.max(Index(extent.first)), *extent))
    }

    /// Appends the staged copies, each run behind its marker.
    fn append_copies(&mut self, job: &mut SegmentRewrite) -> Step {
        let len_bytes = job.staged.len_bytes();
        let placement = match self.writer.find_placement(len_bytes, Priority::Rewrite) {
            Ok(placement) => placement,
            Err(no_room) => return Step::of(no_room),
        };
        // A long entry leaves more of a segment unused than the plan expects. A rewrite that failed at its last copy
        // would leave no room for the entries that free the log.
        let segment = self.writer.head().next.segment;
        if len_bytes > self.writer.head().copies_write_bytes()
            && matches!(placement, Placement::Fresh { place, .. } if place.segment > segment)
        {
            self.rewrites.too_short_in = Some(segment);
            if self.copied_bytes(job.segment).is_none_or(|bytes| self.padded_bytes(bytes) > self.usable_room_bytes()) {
                return Step::Blocked;
            }
        }
        self.rewrites.written = self.writer.append_copies(&mut self.disk, &self.shards, &job.staged);
        job.staged.clear();
        job.is_staged = false;
        self.needed.spend((len_bytes + self.writer.head().block) as u64);
        let rewrites = &mut self.rewrites;
        rewrites.written_in = self.writer.head().sequence + 1;
        rewrites.total_bytes += len_bytes as u64;
        rewrites.kept_bytes = rewrites.kept_bytes.saturating_sub(len_bytes as u64).max(1);
        Step::Wait
    }

    /// Reads entries from their copies from now on, if those have become durable.
    #[inline]
    pub(in crate::log) fn adopt_durable_copies(&mut self) {
        if self.rewrites.written.is_empty() || self.writer.head().durable < self.rewrites.written_in {
            return;
        }
        for (shard, extent) in self.rewrites.written.drain(..) {
            self.shards.logs[shard].adopt_copy(extent);
        }
        self.reclaim.search_again();
    }
}

impl Step {
    fn of(no_room: NoRoom) -> Step {
        if no_room == NoRoom::Busy { Step::Wait } else { Step::Blocked }
    }
}

impl ShardLog {
    /// Returns the last entry in this segment or an earlier one, if it is needed.
    pub(super) fn last_needed_in(&self, segment: u32) -> Option<Index> {
        self.last_through_segment(segment).map(|last| last.index).filter(|last| *last > self.retention.droppable())
    }
}
