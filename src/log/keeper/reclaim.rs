//! Overwrites the oldest segment when the log needs room and nobody needs its entries any more.
//!
//! Nothing is dropped early unless a segment is damaged or rewritten ([`super::rewrite`]), so followers and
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
use crate::log::events::LogEvent;
use crate::log::keeper::{ReclaimProgress, SpaceKeeper};
use crate::log::shards::{ShardLog, Shards};
use crate::log::write::batch_writer::BatchWriter;
use crate::log::write::head::{COPIES_PER_TURN, COPY_BYTES, Priority, WriteHead};
use crate::types::{Index, ShardId, Vote};

/// Maximum number of shards that are checked for needed entries in one turn.
const CHECKS_PER_TURN: usize = 1024;

/// The next step towards overwriting the oldest segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::log) enum ReclaimStep {
    /// Steps 1 and 2.
    CopyBases,
    /// Step 3 for this segment, once no read or write uses it.
    Overwrite(u32),
}

impl SpaceKeeper {
    /// Searches for the oldest segment with entries that are needed. Returns it if the search has passed a segment.
    /// Usually compares two indexes.
    #[inline]
    pub(in crate::log) fn find_needed(&mut self, head: &WriteHead, logs: &[ShardLog]) -> Option<u32> {
        let ReclaimProgress { pinned_by, next_check, .. } = &mut self.reclaim;
        let mut needed = head.needed;
        let mut checks = 0;
        while needed < head.next.segment {
            if let Some((shard, last)) = pinned_by
                && logs[*shard].retention.droppable() < *last
            {
                // Rewritten entries stay as they are, and looking them up is slow.
                if *last > logs[*shard].before.index && *last <= logs[*shard].rewritten_through() {
                    break;
                }
                // The entry may have been superseded since.
                let now = logs[*shard].last_through_segment(needed).map_or(Index::ZERO, |last| last.index);
                *last = now.min(*last);
                if logs[*shard].retention.droppable() < *last {
                    break;
                }
            }
            if checks == CHECKS_PER_TURN {
                break;
            }
            *pinned_by = None;
            let Some(log) = logs.get(*next_check) else {
                *next_check = 0;
                needed += 1;
                continue;
            };
            let last = log.last_through_segment(needed);
            *pinned_by =
                last.map(|last| (*next_check, last.index)).filter(|(_, last)| log.retention.droppable() < *last);
            *next_check += 1;
            checks += 1;
        }
        (needed != head.needed).then_some(needed)
    }

    /// Returns the step that the oldest segment is ready for, if the log needs its room and none of its entries.
    #[inline]
    pub(in crate::log) fn reclaim_step(&self, head: &WriteHead) -> Option<ReclaimStep> {
        if !head.is_oldest_due() || u64::from(head.needed) <= head.first {
            return None;
        }
        match self.reclaim.last_base {
            None => head.has_durable_segments().then_some(ReclaimStep::CopyBases),
            Some(sequence) => (head.durable >= sequence).then_some(ReclaimStep::Overwrite(head.first as u32)),
        }
    }

    pub(in crate::log) fn note_overwritten(&mut self) {
        assert!(self.reclaim.last_base.take().is_some(), "the bases are copied before a segment is overwritten");
    }

    /// Appends what only the oldest segment says, for a limited number of shards. Drops the entries there.
    pub(in crate::log) fn copy_bases(
        &mut self,
        writer: &mut BatchWriter,
        disk: &mut impl Disk,
        shards: &mut Shards,
        state_of: &mut impl FnMut(ShardId, Index, &mut Vec<u8>),
        sink: &mut impl FnMut(LogEvent),
    ) {
        let oldest = writer.head().first as u32;
        let mut copies = 0;
        let mut state = Vec::new();
        writer.forget_indexes(oldest);
        while self.reclaim.next_copy < shards.logs.len() {
            let position = self.reclaim.next_copy;
            let log = &mut shards.logs[position];
            let has_lost_vote = log.vote != Vote::default() && log.vote_segment <= oldest;
            let has_lost_base = log.before.index > Index::ZERO && log.base_segment <= oldest;
            let needs_base = has_lost_base || log.has_void_entries() || log.last_through_segment(oldest).is_some();
            state.clear();
            if needs_base {
                state_of(log.shard, log.last_droppable(), &mut state);
            }
            if copies == COPIES_PER_TURN || writer.find_placement(COPY_BYTES + state.len(), Priority::Copy).is_err() {
                return;
            }
            self.reclaim.next_copy += 1;
            let log = &mut shards.logs[position];
            log.patches.retain(|patch| patch.place.segment > oldest);
            if let Some(before) = log.drop_segment(oldest) {
                let droppable = log.retention.droppable();
                assert!(before.index <= droppable, "shard {}: dropping {before}, needed after {droppable}", log.shard);
                sink(LogEvent::Dropped(log.shard, before));
            }
            if needs_base {
                writer.append_base(disk, shards, position, &state, Priority::Copy);
            }
            if has_lost_vote {
                writer.append_vote_again(disk, shards, position, Priority::Copy);
            }
            copies += usize::from(needs_base || has_lost_vote);
        }
        if writer.open_batch().is_none() {
            // Only a batch can say where the log begins.
            let state = shards.logs[0].base_state().to_vec();
            writer.append_base(disk, shards, 0, &state, Priority::Copy);
        }
        let Some((sequence, _)) = writer.open_batch() else { return };
        self.reclaim.last_base = Some(sequence);
        self.reclaim.next_copy = 0;
        writer.give_up_oldest();
    }
}
