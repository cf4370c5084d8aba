//! Overwrites the oldest segment when the log needs room and nobody needs its entries any more.
//!
//! Nothing is dropped early unless a segment is damaged or rewritten ([`crate::log::write::rewrite`]), so followers and
//! readers find as much as the disk holds. All safety rests on this order:
//! 1. Append again what only the oldest segment says: each shard's last vote, and its *base*, which is the last entry
//!    that it loses. The base carries what the lane must know of the lost entries.
//! 2. From the batch of the last base on, each header names the next segment as the log's first.
//! 3. Once that batch is durable and no read uses the oldest segment, the disk makes it the newest one. A log with more
//!    segments than its capacity deletes it instead.
//!
//! The new segment still holds old batches. Their headers name the old segment, so recovery does not take them for new
//! ones. Segment numbers never return.

use alloc::vec::Vec;

use crate::io::Disk;
use crate::log::Log;
use crate::log::events::LogEvent;
use crate::log::shards::ShardLog;
use crate::log::write::head::{COPIES_PER_TURN, COPY_BYTES, Priority};
use crate::types::{Index, ShardId, Vote};

/// Maximum number of shards that are checked for needed entries in one turn.
const CHECKS_PER_TURN: usize = 1024;

/// Progress of the work on the oldest segment.
#[derive(Debug, Default)]
pub(in crate::log) struct ReclaimProgress {
    /// Shard with an entry that is needed in the segment `needed`, and the index of the last such entry.
    pinned_by: Option<(usize, Index)>,
    /// Next shard to check for such an entry.
    next_check: usize,
    /// Next shard whose vote and base are appended again.
    next_copy: usize,
    /// Batch with the last base. The segment is overwritten when it is durable.
    last_base: Option<u64>,
}

impl ReclaimProgress {
    /// Begins the search for needed entries in the oldest needed segment again.
    pub(in crate::log) fn search_again(&mut self) {
        (self.pinned_by, self.next_check) = (None, 0);
    }
}

impl<D: Disk> Log<D> {
    /// Takes the next step towards overwriting the oldest segment, if the log needs it. Call it once per turn.
    /// `state_of` appends what the lane must know of a shard's entries that may be dropped.
    pub fn reclaim_segment(
        &mut self,
        state_of: &mut impl FnMut(ShardId, &mut Vec<u8>),
        sink: &mut impl FnMut(LogEvent),
    ) {
        self.reclaim_covered(&mut |shard, _, into| state_of(shard, into), sink);
    }

    /// Like [`Log::reclaim_segment`]. `state_of` also gets the last entry that its state must cover.
    #[inline]
    pub(crate) fn reclaim_covered(
        &mut self,
        state_of: &mut impl FnMut(ShardId, Index, &mut Vec<u8>),
        sink: &mut impl FnMut(LogEvent),
    ) {
        // A shard that is not linked yet may need any segment.
        if self.writer.has_failed() || self.doubts.has_unlinked() {
            return;
        }
        self.drop_unreadable(state_of, sink);
        self.update_needed();
        self.writer.discard_unused(&mut self.disk);
        let head = self.writer.head();
        if !head.is_oldest_due() || u64::from(head.needed) <= head.first {
            return;
        }
        let oldest = head.first as u32;
        if self.reclaim.last_base.is_none() && head.has_durable_segments() {
            self.copy_bases(oldest, state_of, sink);
        }
        if let Some(sequence) = self.reclaim.last_base
            && self.writer.head().durable >= sequence
            && !self.reader.is_reading(oldest)
            && !self.writer.indexes().is_writing(oldest)
            && !self.repairs.is_using(oldest)
        {
            self.reclaim.last_base = None;
            self.writer.overwrite_oldest(&mut self.disk);
        }
    }

    /// Returns a shard with a needed entry in the oldest segment that is needed, unless that is the current one.
    pub(in crate::log) fn pinned_by(&self) -> Option<ShardId> {
        self.reclaim.pinned_by.map(|(position, _)| self.shards.logs[position].shard)
    }

    /// Returns the shard whose uncommitted entry is in the oldest segment that is needed, if there is one.
    pub(in crate::log) fn uncommitted_pin(&self) -> Option<&ShardLog> {
        let (position, last) = self.reclaim.pinned_by?;
        Some(&self.shards.logs[position]).filter(|log| log.committed < last)
    }

    /// Finds the oldest segment with entries that are needed. Usually compares two indexes.
    fn update_needed(&mut self) {
        let ReclaimProgress { pinned_by, next_check, .. } = &mut self.reclaim;
        let logs = &self.shards.logs;
        let mut checks = 0;
        while self.writer.head().needed < self.writer.head().next.segment {
            if let Some((shard, last)) = pinned_by
                && logs[*shard].retention.droppable() < *last
            {
                // Rewritten entries stay as they are, and looking them up is slow.
                if *last > logs[*shard].before.index && *last <= logs[*shard].rewritten_through() {
                    return;
                }
                // The entry may have been superseded since.
                let now =
                    logs[*shard].last_through_segment(self.writer.head().needed).map_or(Index::ZERO, |last| last.index);
                *last = now.min(*last);
                if logs[*shard].retention.droppable() < *last {
                    return;
                }
            }
            if checks == CHECKS_PER_TURN {
                return;
            }
            *pinned_by = None;
            let Some(log) = logs.get(*next_check) else {
                *next_check = 0;
                self.writer.keep_from(self.writer.head().needed + 1);
                continue;
            };
            let last = log.last_through_segment(self.writer.head().needed);
            *pinned_by =
                last.map(|last| (*next_check, last.index)).filter(|(_, last)| log.retention.droppable() < *last);
            *next_check += 1;
            checks += 1;
        }
    }

    /// Appends what only the oldest segment says, for a limited number of shards. Drops the entries there.
    fn copy_bases(
        &mut self,
        oldest: u32,
        state_of: &mut impl FnMut(ShardId, Index, &mut Vec<u8>),
        sink: &mut impl FnMut(LogEvent),
    ) {
        let mut copies = 0;
        let mut state = Vec::new();
        self.writer.forget_indexes(oldest);
        while self.reclaim.next_copy < self.shards.logs.len() {
            let position = self.reclaim.next_copy;
            let log = &mut self.shards.logs[position];
            let has_lost_vote = log.vote != Vote::default() && log.vote_segment <= oldest;
            let has_lost_base = log.before.index > Index::ZERO && log.base_segment <= oldest;
            let needs_base = has_lost_base || log.has_void_entries() || log.last_through_segment(oldest).is_some();
            state.clear();
            if needs_base {
                state_of(log.shard, log.last_droppable(), &mut state);
            }
            if copies == COPIES_PER_TURN
                || self.writer.find_placement(COPY_BYTES + state.len(), Priority::Copy).is_err()
            {
                return;
            }
            self.reclaim.next_copy += 1;
            let log = &mut self.shards.logs[position];
            log.patches.retain(|patch| patch.place.segment > oldest);
            if let Some(before) = log.drop_segment(oldest) {
                let droppable = log.retention.droppable();
                assert!(before.index <= droppable, "shard {}: dropping {before}, needed after {droppable}", log.shard);
                sink(LogEvent::Dropped(log.shard, before));
            }
            if needs_base {
                self.writer.append_base(&mut self.disk, &mut self.shards, position, &state, Priority::Copy);
            }
            if has_lost_vote {
                self.writer.append_vote_again(&mut self.disk, &mut self.shards, position, Priority::Copy);
            }
            copies += usize::from(needs_base || has_lost_vote);
        }
        if self.writer.open_batch().is_none() {
            // Only a batch can say where the log begins.
            let state = self.shards.logs[0].base_state().to_vec();
            self.writer.append_base(&mut self.disk, &mut self.shards, 0, &state, Priority::Copy);
        }
        let Some((sequence, _)) = self.writer.open_batch() else { return };
        self.reclaim.last_base = Some(sequence);
        self.reclaim.next_copy = 0;
        self.writer.give_up_oldest();
    }
}
