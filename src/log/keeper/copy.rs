//! Steps 2 and 3 of the [rewrite](super::rewrite) of one segment.

use alloc::vec::Vec;

use crate::io::Disk;
use crate::limits::{ENTRY_BYTES_MAX, RECORD_HEADER_BYTES};
use crate::log::events::{LogEvent, NoRoom};
use crate::log::read::fetch::EntryFetcher;
use crate::log::read::view::EntryView;
use crate::log::shards::disk_extent::DiskExtent;
use crate::log::shards::{ShardLog, Shards};
use crate::log::write::batch_writer::BatchWriter;
use crate::log::write::copies::StagedCopies;
use crate::log::write::head::{COPIES_PER_TURN, COPY_BYTES, Priority};
use crate::raft::effects::Span;
use crate::types::{EntryId, Index, ShardId};

/// A rewritten extent of at most this part of a write is a *fragment*. Fragments in later segments are rewritten with
/// the entries before them. Otherwise a shard that grows slowly would need more reads in every pass through the log.
const FRAGMENT_DIVISOR: usize = 8;

/// The rewrite of one segment.
#[derive(Debug, Default)]
pub(in crate::log) struct SegmentRewrite {
    pub(super) segment: u32,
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
pub(in crate::log) enum Step {
    /// More can be done at once.
    Continue,
    /// The disk must finish something first.
    Wait,
    /// The copies for the next write are complete.
    Staged,
    /// The rewrite is complete.
    Done,
    /// The rewrite cannot continue.
    Blocked,
}

impl Step {
    pub(super) fn of(no_room: NoRoom) -> Step {
        if no_room == NoRoom::Busy { Step::Wait } else { Step::Blocked }
    }
}

impl SegmentRewrite {
    pub(super) fn new(segment: u32, spare_bytes: u64) -> SegmentRewrite {
        SegmentRewrite { segment, spare_bytes, ..SegmentRewrite::default() }
    }

    /// Lets each shard with needed entries in the segment begin with its first needed entry.
    pub(in crate::log) fn drop_unneeded(
        &mut self,
        writer: &mut BatchWriter,
        disk: &mut impl Disk,
        shards: &mut Shards,
        state_of: &mut impl FnMut(ShardId, Index, &mut Vec<u8>),
        sink: &mut impl FnMut(LogEvent),
    ) -> Step {
        if !writer.evict_through(shards, self.segment) {
            return Step::Wait;
        }
        writer.forget_indexes(self.segment);
        let mut state = Vec::new();
        let mut bases = 0;
        while let Some(log) = shards.logs.get(self.next_drop) {
            if log.retention.droppable() > log.before.index && log.last_needed_in(self.segment).is_some() {
                if bases == COPIES_PER_TURN {
                    return Step::Continue;
                }
                state.clear();
                state_of(log.shard, log.last_droppable(), &mut state);
                if let Err(no_room) = writer.find_placement(COPY_BYTES + state.len(), Priority::Rewrite) {
                    return Step::of(no_room);
                }
                let before = EntryId { term: log.term_of(log.retention.droppable()), index: log.retention.droppable() };
                sink(LogEvent::Dropped(log.shard, before));
                shards.logs[self.next_drop].drop_through(before);
                writer.append_base(disk, shards, self.next_drop, &state, Priority::Rewrite);
                bases += 1;
            }
            self.next_drop += 1;
        }
        Step::Done
    }

    /// Stages the next entries, until they fill a write of `write_bytes`.
    pub(in crate::log) fn stage(
        &mut self,
        logs: &[ShardLog],
        fetcher: &mut EntryFetcher<'_, impl Disk>,
        write_bytes: usize,
    ) -> Step {
        while let Some(log) = logs.get(self.next_copy).filter(|_| !self.is_staged) {
            let Some((from, extent)) = self.next_to_copy(log, fetcher.entries(), write_bytes) else {
                self.next_copy += 1;
                self.passed = Index::ZERO;
                continue;
            };
            let shard = log.shard;
            let last = extent.last().index;
            if last > log.committed || fetcher.entries().is_unreadable(shard, from) {
                return Step::Blocked;
            }
            // A fetch would also read ahead, into segments that stay.
            let Span::Ready { count, .. } = fetcher.span_before(shard, from, ENTRY_BYTES_MAX, u64::MAX) else {
                fetcher.fetch(shard, from);
                return Step::Wait;
            };
            let entries = fetcher.entries();
            let staged_bytes = self.staged.len_bytes();
            let room_bytes = write_bytes.saturating_sub(staged_bytes + RECORD_HEADER_BYTES);
            let count = entries.count_within(shard, from, count.min((last.0 - from.0 + 1) as u32), room_bytes);
            if staged_bytes > 0 && entries.bytes_of(shard, from, count) > room_bytes {
                self.is_staged = true;
                break;
            }
            let mut pieces = Vec::new();
            entries.pieces(shard, from, count, &mut pieces);
            self.staged.add(self.next_copy, from, count, &pieces);
            self.passed = Index(from.0 + u64::from(count) - 1);
            if extent.place.segment > self.segment {
                self.spare_bytes = self.spare_bytes.saturating_sub((self.staged.len_bytes() - staged_bytes) as u64);
            }
        }
        if self.staged.is_empty() { Step::Done } else { Step::Staged }
    }

    /// Returns the shard's next entry to copy, and its extent.
    fn next_to_copy(&self, log: &ShardLog, entries: EntryView<'_>, write_bytes: usize) -> Option<(Index, DiskExtent)> {
        let from = self.passed.max(log.before.index).next();
        let extents = if from <= log.last.index { log.on_disk_from(from) } else { &[] };
        let next = extents.first()?;
        let is_fragment = next.is_rewritten
            && next.entry_bytes as usize <= write_bytes / FRAGMENT_DIVISOR
            && u64::from(next.entry_bytes) <= self.spare_bytes;
        if is_fragment && self.staged.is_continued_by(self.next_copy, from) && !entries.is_unreadable(log.shard, from) {
            return Some((from, *next));
        }
        log.last_needed_in(self.segment)?;
        let mut candidates = extents.iter().take_while(|it| it.is_rewritten || it.place.segment <= self.segment);
        let extent = candidates.find(|extent| extent.place.segment <= self.segment)?;
        Some((from.max(Index(extent.first)), *extent))
    }

    pub(super) fn staged(&self) -> &StagedCopies {
        &self.staged
    }

    /// Notes that the staged copies were appended.
    pub(super) fn clear_staged(&mut self) {
        self.staged.clear();
        self.is_staged = false;
    }
}

impl ShardLog {
    /// Returns the last entry in this segment or an earlier one, if it is needed.
    pub(super) fn last_needed_in(&self, segment: u32) -> Option<Index> {
        self.last_through_segment(segment).map(|last| last.index).filter(|last| *last > self.retention.droppable())
    }
}
