//! Finds the facts by which [`crate::log::space::room`] decides.

use crate::limits::ENTRY_BYTES_MAX;
use crate::log::events::NoRoom;
use crate::log::keeper::SpaceKeeper;
use crate::log::shards::{ShardLog, Shards};
use crate::log::space::needed::GARBAGE_DIVISOR;
use crate::log::space::room::{LogFill, RecordClass, RoomFacts, ShardFill, StatesRewrite};
use crate::log::write::batch_writer::BatchWriter;
use crate::log::write::head::WriteHead;
use crate::types::ShardId;

/// The space of a log, for questions about its room and its usage.
#[derive(Clone, Copy)]
pub(crate) struct SpaceView<'a> {
    pub(super) keeper: &'a SpaceKeeper,
    pub(super) writer: &'a BatchWriter,
    pub(super) shards: &'a Shards,
}

impl<'a> SpaceView<'a> {
    #[inline]
    pub(in crate::log) fn new(keeper: &'a SpaceKeeper, writer: &'a BatchWriter, shards: &'a Shards) -> SpaceView<'a> {
        SpaceView { keeper, writer, shards }
    }

    #[inline]
    pub(super) fn head(&self) -> &'a WriteHead {
        self.writer.head()
    }

    #[inline]
    pub(in crate::log) fn admit(&self, shard: Option<ShardId>, class: RecordClass, bytes: u64) -> Result<(), NoRoom> {
        let view = LogView(*self, shard);
        view.fill().admit(class, bytes, &view)
    }

    /// Returns whether a leader would reject the longest entry. Such a log is no better than any other full log, even
    /// if it accepts some short entries.
    pub(crate) fn is_filled(&self) -> bool {
        let longest_bytes = (ENTRY_BYTES_MAX as u64).min(self.head().segment_bytes / 2);
        self.admit(None, RecordClass::Record, longest_bytes) == Err(NoRoom::Full)
    }

    /// Returns the length that rewrites do not free.
    pub(super) fn held_bytes(&self) -> u64 {
        if !self.keeper.can_rewrite() || self.is_filled() {
            return self.head().used_bytes();
        }
        let needed_bytes = self.keeper.needed.at_most(&self.head().lengths());
        self.head().used_bytes().min(needed_bytes + needed_bytes / (GARBAGE_DIVISOR - 1))
    }
}

/// A log, as the entries of one shard see it. Without a shard, they belong to no machine and stay until released.
pub(super) struct LogView<'a>(pub(super) SpaceView<'a>, pub(super) Option<ShardId>);

impl LogView<'_> {
    #[inline]
    pub(super) fn fill(&self) -> LogFill {
        let SpaceKeeper { needed, rewrites, .. } = self.0.keeper;
        let head = self.0.head();
        let open_bytes = self.0.writer.open_bytes();
        LogFill {
            free: head.allowed_room(open_bytes),
            existing: head.existing_room(open_bytes),
            machines: needed.machines as u64,
            states_bytes: needed.states_bytes - needed.oversized_bytes,
            is_rewriting: rewrites.is_active,
            beside_rewrite_bytes: match rewrites.kept_bytes {
                0 => u64::MAX,
                kept_bytes => head.rewrite_room_bytes().saturating_sub(open_bytes + kept_bytes),
            },
        }
    }

    fn own(&self) -> Option<&ShardLog> {
        Some(&self.0.shards.logs[self.0.shards.find(self.1?)?])
    }

    fn is_other(&self, log: &ShardLog) -> bool {
        Some(log.shard) != self.1
    }
}

impl RoomFacts for LogView<'_> {
    fn shard(&self) -> ShardFill {
        let Some(own @ ShardLog { need, retention, .. }) = self.own() else { return ShardFill::default() };
        let head = self.0.head();
        ShardFill {
            total_bytes: head.total_bytes(),
            limit_bytes: head.limit_bytes(),
            segment_bytes: head.segment_bytes,
            content_bytes: if need.is_counted { need.bytes.saturating_sub(retention.begun.written_bytes) } else { 0 },
            holds_state: own.holds_state(),
            is_oversized: need.oversized_bytes > 0,
            is_beside_engine: self.0.keeper.needed.has_engine,
            drops_oldest: retention.drops_oldest(own.before.index),
            drawn_bytes: need.drawn_bytes,
        }
    }

    fn garbage_bytes(&self) -> u64 {
        self.0.head().used_bytes() - self.0.held_bytes()
    }

    fn head_garbage_bytes(&self) -> u64 {
        let lengths = self.0.head().lengths();
        let is_freed_later = self.0.keeper.rewrites.is_allowed && !lengths.needs_old_segment;
        if is_freed_later { lengths.used_bytes.saturating_sub(self.0.keeper.needed.at_most(&lengths)) } else { 0 }
    }

    fn missing_before(&self, remaining_bytes: u64) -> u64 {
        let others = self.0.shards.logs.iter().filter(|log| self.is_other(log));
        let missing = others.map(|log| (log.retention.begun.missing_bytes, Some(log.shard)));
        missing.filter(|other| *other < (remaining_bytes, self.1)).fold(0, |sum, (bytes, _)| sum.saturating_add(bytes))
    }

    fn states_rewrite(&self) -> StatesRewrite {
        let SpaceKeeper { needed, rewrites, .. } = self.0.keeper;
        let head = self.0.head();
        // At least half of the states' length is always kept for the next states.
        let kept_bytes = head.copies_room_bytes(head.segment_bytes.min(2 * needed.states_bytes));
        let spare_bytes = head.rewrite_room_bytes().saturating_sub(kept_bytes + self.0.writer.open_bytes());
        let is_needless = needed.states_bytes == 0 || head.needed >= head.next.segment;
        StatesRewrite {
            spare_bytes: if is_needless { u64::MAX } else { spare_bytes },
            is_undecided: !rewrites.is_allowed || !rewrites.has_waited() && needed.is_pressing(&head.lengths()),
        }
    }

    /// The shard's entries help if they lead to its own next state, or commit its entries in that segment.
    fn is_pinned_by_state(&self) -> bool {
        let segment = self.0.head().needed;
        let pins = |log: &&ShardLog| log.holds_state() && log.oldest_needed_segment() == Some(segment);
        let first = self.0.shards.logs.iter().find(pins).filter(|_| segment < self.0.head().next.segment);
        let awaits_commit =
            |own: &ShardLog| own.last_through_segment(segment).is_some_and(|it| it.index > own.committed);
        first.is_some_and(|log| self.is_other(log)) && !self.own().is_some_and(awaits_commit)
    }

    fn awaits_other_commit(&self) -> bool {
        let SpaceKeeper { needed, rewrites, .. } = self.0.keeper;
        let head = self.0.head();
        let pins = |log: &ShardLog| log.last_needed_in(head.needed).is_some_and(|last| last > log.committed);
        rewrites.is_allowed
            && needed.has_garbage(&head.lengths())
            && !self.own().is_some_and(pins)
            && self.0.shards.logs.iter().any(pins)
    }

    fn garbage_delay(&self) -> Option<NoRoom> {
        let SpaceKeeper { needed, rewrites, .. } = self.0.keeper;
        let own = self.own().filter(|own| own.retention.drops_oldest(own.before.index) && rewrites.is_allowed)?;
        if own.retention.applied() < own.last.index {
            return Some(NoRoom::AwaitsCommit);
        }
        needed.is_stale.then_some(NoRoom::Busy)
    }

    fn is_pinned_by_other(&self) -> bool {
        // The search for needed entries ends at the first shard with any, which may only wait for a checkpoint.
        let Some((first, _)) = self.0.keeper.reclaim.pinned_by else { return false };
        let segment = self.0.head().needed;
        let pins = |log: &&ShardLog| log.last_needed_in(segment).is_some_and(|last| last > log.committed);
        self.0.shards.logs[first..].iter().find(pins).is_some_and(|log| self.is_other(log))
    }
}
