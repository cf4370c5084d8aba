//! Measures how full a log is, and which shard fills it.

use crate::log::keeper::view::SpaceView;
use crate::log::shards::ShardLog;
use crate::types::{Index, ShardId};

/// Used and allowed length of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogUsage {
    /// Length that counts towards the limit. That is the length of the needed entries and a sixteenth more if the log
    /// can rewrite them. Otherwise it is the distance from the oldest segment that is still needed to the next write.
    /// The room for the next states of state machines counts, too.
    pub used_bytes: u64,
    /// Maximum length of the log.
    pub capacity_bytes: u64,
    /// Used length at which leaders reject submits.
    pub limit_bytes: u64,
    /// The shard that is best released. `None` if only the newest segment is needed.
    pub pinned_by: Option<ShardId>,
}

impl SpaceView<'_> {
    /// Returns how much of the log is used.
    pub(crate) fn usage(&self) -> LogUsage {
        let used_bytes = self.used_bytes();
        let blamed = self.shards.logs.get(self.keeper.needed.blamed).filter(|_| self.blames_by_need());
        let pinned_by = self.pinned_by().map(|oldest| blamed.unwrap_or(oldest).shard);
        LogUsage {
            used_bytes,
            capacity_bytes: self.head().total_bytes(),
            limit_bytes: self.head().limit_bytes(),
            pinned_by,
        }
    }

    /// Returns [`LogUsage::used_bytes`].
    fn used_bytes(&self) -> u64 {
        let held_bytes = self.held_bytes();
        (held_bytes + self.keeper.needed.states_bytes).min(self.head().total_bytes().max(held_bytes))
    }

    /// Returns whether the search for the oldest needed segment has ended. [`SpaceView::usage`] is too high until then.
    pub(crate) fn is_usage_known(&self) -> bool {
        self.pinned_by().is_some() || self.head().needed >= self.head().next.segment
    }

    /// Returns the shard's part of [`LogUsage::used_bytes`]. The shard that is best released answers for all of it.
    pub(crate) fn pinned_bytes(&self, shard: ShardId) -> u64 {
        let position = self.shards.position_of(shard);
        if !self.blames_by_need() {
            self.age_bytes(shard)
        } else if position == self.keeper.needed.blamed {
            self.used_bytes()
        } else {
            self.shards.logs[position].need.bytes.min(self.used_bytes())
        }
    }

    /// Returns whether releasing the blamed shard frees the log, whichever other shards have older entries. If its own
    /// entries block the rewrite of the oldest segment, the release also ends that.
    fn blames_by_need(&self) -> bool {
        let blamed = self.shards.logs.get(self.keeper.needed.blamed);
        let holds_oldest = || blamed.is_some_and(|log| log.oldest_needed_segment() == Some(self.head().needed));
        self.keeper.can_rewrite() || self.keeper.rewrites.is_allowed && holds_oldest()
    }

    /// Returns the distance in bytes from the oldest segment that this shard needs to the next write.
    fn age_bytes(&self, shard: ShardId) -> u64 {
        let oldest = self.shards.logs[self.shards.position_of(shard)].oldest_needed_segment();
        self.head().bytes_from(oldest.unwrap_or(self.head().next.segment))
    }

    /// Returns the distance from the oldest segment that a shard needs to the next write, in thousandths of the
    /// capacity. Without a shard, measures the whole log. An engine's checkpoints follow it, so no rewrite is due.
    pub(crate) fn age_permille(&self, shard: Option<ShardId>) -> u16 {
        self.permille(match shard {
            Some(shard) => self.age_bytes(shard),
            // No checkpoint frees the entries that wait for a release.
            None if self.pinned_by().is_some_and(ShardLog::needs_release) => {
                let others = self.shards.logs.iter().filter(|log| !log.retention.needs_release());
                others.map(|log| self.age_bytes(log.shard)).max().unwrap_or(0)
            }
            None => self.head().used_bytes(),
        })
    }

    fn permille(&self, bytes: u64) -> u16 {
        (bytes / (self.head().total_bytes() / 1000).max(1)).min(1000) as u16
    }

    /// Returns [`SpaceView::pinned_bytes`] in thousandths of the capacity.
    pub(crate) fn pinned_permille(&self, shard: ShardId) -> u16 {
        self.permille(self.pinned_bytes(shard))
    }

    /// Returns whether the shard needs an entry after which about a quarter of the log was written.
    pub(crate) fn pins_old_segment(&self, shard: ShardId) -> bool {
        let log = &self.shards.logs[self.shards.position_of(shard)];
        let old = self.head().next.segment.checked_sub(self.head().segments_allowed().div_ceil(4) as u32);
        old.and_then(|old| log.last_through_segment(old)).is_some_and(|last| log.retention.droppable() < last.index)
    }

    /// Returns whether an entry is dropped, or about half of the capacity was written after it.
    pub(crate) fn is_in_older_half(&self, shard: ShardId, index: Index) -> bool {
        let log = &self.shards.logs[self.shards.position_of(shard)];
        let old = self.head().next.segment.checked_sub(self.head().segments_allowed().div_ceil(2) as u32);
        index <= old.and_then(|old| log.last_through_segment(old)).unwrap_or(log.before).index
    }

    /// Returns the length of the segments beyond the capacity.
    pub(crate) fn stretched_bytes(&self) -> u64 {
        (self.head().segments() * self.head().segment_bytes).saturating_sub(self.head().total_bytes())
    }

    /// Returns a shard with a needed entry in the oldest segment that is needed, unless that is the current one.
    fn pinned_by(&self) -> Option<&ShardLog> {
        self.keeper.reclaim.pinned_by.map(|(position, _)| &self.shards.logs[position])
    }

    /// Returns the length of all rewritten entries since the log was opened.
    pub(in crate::log) fn rewritten_bytes(&self) -> u64 {
        self.keeper.rewrites.total_bytes
    }

    /// Describes the segments and the rewrites, for the report of a failed run of the simulator.
    #[cfg(any(feature = "sim", all(test, feature = "node")))]
    pub(in crate::log) fn describe(&self) -> alloc::string::String {
        let head = self.head();
        let rewrites = &self.keeper.rewrites;
        alloc::format!(
            "segments {}..{}, needed from {} for shard {:?}, next write at {:?}; rewrites allowed {}, possible {}, \
             active {}, keep {} bytes",
            head.first,
            head.end,
            head.needed,
            self.pinned_by().map(|log| log.shard.0),
            (head.next.segment, head.next.offset),
            rewrites.is_allowed,
            self.keeper.can_rewrite(),
            rewrites.is_active,
            rewrites.kept_bytes,
        )
    }
}
