//! The owner of a log's space. It passes the facts about each shard to [`crate::log::space`], counts the bytes that the
//! shards need, and frees the oldest segment.
//!
//! | File | Subject |
//! |---|---|
//! | [`view`], [`room`], [`usage`] | Whether a record has room, and how full the log is. They change nothing. |
//! | [`reclaim`] | When the oldest segment may be overwritten. |
//! | [`rewrite`], [`copy`] | When needed entries are written again, and how. |

pub(super) mod copy;
pub(super) mod reclaim;
mod rewrite;
pub(super) mod room;
pub(super) mod usage;
pub(super) mod view;

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use self::copy::SegmentRewrite;
use crate::log::format::record::{RecordHeader, RecordKind};
use crate::log::shards::disk_extent::DiskExtent;
use crate::log::shards::{ShardLog, Shards};
use crate::log::space::needed::NeededBytes;
use crate::log::space::retention::RetentionEvent;
use crate::log::space::room::is_oversized;
use crate::log::write::batch_writer::BatchWriter;
use crate::log::write::head::WriteHead;
use crate::types::{Index, Purpose};

/// Number of reviews for which a follower keeps room for a rewrite that does not seem worthwhile. Within that time,
/// heartbeats tell it which of its new entries are released.
const PATIENT_REVIEWS: u32 = 3;

/// Number of reviews for which a rewrite waits for the checkpoint that would make it needless.
const SPARING_REVIEWS: u32 = 20;

/// The owner of the count of needed bytes, and of the work on the oldest segments.
#[derive(Debug)]
pub(in crate::log) struct SpaceKeeper {
    needed: NeededBytes,
    reclaim: ReclaimProgress,
    rewrites: Rewrites,
}

/// Progress of the work on the oldest segment.
#[derive(Debug, Default)]
struct ReclaimProgress {
    /// Shard with an entry that is needed in the segment `needed`, and the index of the last such entry.
    pinned_by: Option<(usize, Index)>,
    /// Next shard to check for such an entry.
    next_check: usize,
    /// Next shard whose vote and base are appended again.
    next_copy: usize,
    /// Batch with the last base. The segment is overwritten when it is durable.
    last_base: Option<u64>,
}

#[derive(Debug, Default)]
struct Rewrites {
    /// Whether the log knows which of its recovered entries are needed. No rewrite begins before that.
    is_allowed: bool,
    /// Whether a rewrite is freeing room. Records then wait instead of being rejected.
    is_active: bool,
    /// Whether a rewrite is due, but impossible.
    is_blocked: bool,
    /// Room that other entries must leave for the rewrite.
    kept_bytes: u64,
    /// Number of reviews since a rewrite became due. `None` if none is due.
    due_reviews: Option<u32>,
    /// Whether a rewrite waits for a checkpoint, and for how many reviews rewrites have done so since the last one.
    is_sparing: bool,
    spared_reviews: u32,
    /// The oldest needed segment when the last checkpoint came. If it is still needed, waiting has not freed it.
    oldest_at_checkpoint: Option<u32>,
    /// The head's segment, if its rest is too short for the next copy.
    too_short_in: Option<u32>,
    job: Option<SegmentRewrite>,
    /// Copies that are not durable yet, each with the position of its shard.
    written: Vec<(usize, DiskExtent)>,
    /// Batch with these copies.
    written_in: u64,
    /// Length of all copies since the log was opened.
    total_bytes: u64,
}

impl Rewrites {
    /// Returns whether a rewrite has been due for so long that heartbeats have reported all released entries.
    fn has_waited(&self) -> bool {
        self.due_reviews.is_some_and(|reviews| reviews >= PATIENT_REVIEWS)
    }
}

impl SpaceKeeper {
    pub(in crate::log) fn new(head: &WriteHead) -> SpaceKeeper {
        SpaceKeeper {
            needed: NeededBytes::new(&head.lengths()),
            reclaim: ReclaimProgress::default(),
            rewrites: Rewrites::default(),
        }
    }

    pub(in crate::log) fn expect_engine(&mut self) {
        self.needed.has_engine = true;
    }

    /// Lets the next turn count the needed bytes.
    pub(in crate::log) fn count_soon(&mut self) {
        self.needed.count_soon();
    }

    /// Begins the search for needed entries in the oldest needed segment again.
    pub(in crate::log) fn search_again(&mut self) {
        self.reclaim.pinned_by = None;
        self.reclaim.next_check = 0;
    }

    /// Passes news to a shard's retention. Returns whether the shard needs entries again that it could drop before.
    #[inline]
    #[must_use]
    pub(in crate::log) fn update_retention(
        &mut self,
        log: &mut ShardLog,
        head: &WriteHead,
        event: RetentionEvent,
    ) -> bool {
        let droppable = log.retention.droppable();
        log.retention.update(event, log.before.index);
        let needs_more = log.retention.droppable() < droppable;
        if needs_more {
            self.search_again();
        }
        if matches!(event, RetentionEvent::Saved(_)) && log.retention.droppable() > droppable {
            self.rewrites.spared_reviews = 0;
            self.rewrites.oldest_at_checkpoint = Some(head.needed);
        }
        // The engine learns of the room at once, although it may write nothing until then.
        if matches!(event, RetentionEvent::Released(_)) && self.needed.has_engine {
            self.needed.count_soon();
        }
        self.note_changed(log, head);
        needs_more
    }

    /// Notes that the shard's needed entries may have changed by something other than an append.
    #[inline(always)]
    pub(in crate::log) fn note_changed(&mut self, log: &mut ShardLog, head: &WriteHead) {
        self.needed.is_stale = true;
        self.update_state_room(log, head);
    }

    /// Notes an appended entry. A release counts at once, because its leader has checked that its entries are
    /// committed.
    #[inline]
    pub(in crate::log) fn note_appended(&mut self, log: &mut ShardLog, head: &WriteHead, header: &RecordHeader) {
        log.note_entry(header);
        self.update_state_room(log, head);
        if header.kind() == Some(RecordKind::Release) {
            log.retention.released = log.retention.released.max(Index(header.serial));
        }
    }

    /// Computes the room for the next state of the shard's machine again, if the shard has a state or had one.
    #[inline(always)]
    pub(in crate::log) fn update_state_room(&mut self, log: &mut ShardLog, head: &WriteHead) {
        if log.need.is_counted || log.holds_state() || self.has_share(log) {
            self.count_state_room(log, head);
        }
    }

    /// Returns whether a shard is limited like a machine. Plain records must leave room for an engine, too.
    #[inline(always)]
    fn has_share(&self, log: &ShardLog) -> bool {
        match log.retention.charter.purpose {
            Purpose::Plain => self.needed.has_engine,
            purpose => purpose == Purpose::Machine,
        }
    }

    #[inline(never)]
    fn count_state_room(&mut self, log: &mut ShardLog, head: &WriteHead) {
        let holds_state = log.holds_state();
        let is_machine = holds_state || self.has_share(log);
        self.needed.machines = self.needed.machines - usize::from(log.need.is_counted) + usize::from(is_machine);
        log.need.is_counted = is_machine;
        let counted_bytes = log.count_needed();
        let needed_bytes = if holds_state { counted_bytes } else { 0 };
        let room_bytes = log.retention.state_room_bytes(needed_bytes, head.total_bytes());
        self.needed.states_bytes = self.needed.states_bytes - log.need.state_room_bytes + room_bytes;
        log.need.state_room_bytes = room_bytes;
        let oversized_bytes = if is_oversized(needed_bytes, room_bytes, head.limit_bytes()) { room_bytes } else { 0 };
        self.needed.oversized_bytes = self.needed.oversized_bytes - log.need.oversized_bytes + oversized_bytes;
        log.need.oversized_bytes = oversized_bytes;
    }

    /// Counts the needed bytes. Visits every shard.
    fn count_needed(&mut self, writer: &BatchWriter, shards: &mut Shards) {
        let head = writer.head();
        let mut bytes = 0;
        let mut most_bytes = 0;
        self.needed.lasting_bytes = 0;
        for (position, log) in shards.logs.iter_mut().enumerate() {
            self.update_state_room(log, head);
            let shard_bytes = log.count_needed();
            bytes += shard_bytes;
            if log.retention.needs_release() || log.holds_state() {
                self.needed.lasting_bytes += shard_bytes;
            }
            if shard_bytes + log.need.state_room_bytes > most_bytes {
                most_bytes = shard_bytes + log.need.state_room_bytes;
                self.needed.blamed = position;
            }
        }
        // A machine needs its old entries, so only its length counts against it.
        if let Some((oldest, _)) = self.reclaim.pinned_by
            && shards.logs[oldest].need.bytes > bytes / 8
            && !shards.logs[oldest].holds_state()
        {
            self.needed.blamed = oldest;
        }
        debug_assert_eq!(self.check_states(shards), Ok(()));
        let open_bytes = writer.open_batch().map_or(0, |(_, len_bytes)| len_bytes as u64);
        self.needed.set_count(bytes, open_bytes, &head.lengths());
    }

    /// Checks that the room for the next states is the sum of the shards' parts.
    pub(in crate::log) fn check_states(&self, shards: &Shards) -> Result<(), String> {
        let states_bytes: u64 = shards.logs.iter().map(|log| log.need.state_room_bytes).sum();
        if states_bytes != self.needed.states_bytes {
            return Err(format!("{} bytes are kept for states of {states_bytes} bytes", self.needed.states_bytes));
        }
        Ok(())
    }

    /// Returns whether only the needed entries count towards the log's limit, because it can free everything else.
    pub(in crate::log) fn can_rewrite(&self) -> bool {
        self.rewrites.is_allowed && !self.rewrites.is_blocked
    }
}

impl ShardLog {
    /// Returns the length of the entries that may not be dropped. Visits their extents only if they have changed.
    pub(in crate::log) fn count_needed(&mut self) -> u64 {
        let after = self.retention.droppable();
        if self.need.after != Some(after) {
            let in_memory = self.memory_extents.iter().rev().take_while(|extent| extent.end() > after.next().0);
            let on_disk = self.disk_extents.iter().rev().take_while(|extent| extent.last().index > after);
            let lengths = on_disk.map(|extent| extent.starting_at(after.next().0).entry_bytes);
            let bytes = lengths.chain(in_memory.map(|extent| extent.len_bytes)).map(u64::from).sum();
            self.need.bytes = bytes;
            self.need.after = Some(after);
        }
        self.need.bytes
    }
}
