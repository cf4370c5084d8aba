//! The facts about one shard that its lane and the owners of the log may read.

use crate::log::format::members::NamedMembers;
use crate::log::shards::ShardLog;
use crate::log::shards::memory_extent::MemoryExtent;
use crate::types::{Charter, Index, KeepRule};

impl ShardLog {
    /// Returns the last extent if it holds exactly the entries from `from` on. A reader that keeps up needs no search.
    #[inline]
    pub(in crate::log) fn newest_extent(&self, from: Index) -> Option<&MemoryExtent> {
        self.memory_extents.back().filter(|extent| extent.first == from.0 && !extent.is_truncated)
    }

    /// Returns the base as a record, for followers that must begin their log there. Empty if the log is whole.
    pub(crate) fn base(&self) -> &[u8] {
        &self.base
    }

    /// Returns the members that the log names last, if it does.
    pub(crate) fn members(&self) -> Option<NamedMembers> {
        self.members.last()
    }

    /// Returns the index of the last entry that names members. 0 if there is none.
    pub(crate) fn members_index(&self) -> Index {
        Index(self.members.last_index())
    }

    pub(crate) fn charter(&self) -> Charter {
        self.retention.charter
    }

    pub(crate) fn rule(&self) -> KeepRule {
        self.retention.rule()
    }

    /// Returns the last index that the cluster has released, as far as this node knows.
    pub(crate) fn released(&self) -> Index {
        self.retention.released
    }

    /// Returns whether only a release lets the log drop entries.
    pub(crate) fn needs_release(&self) -> bool {
        self.retention.needs_release()
    }

    /// Returns whether the shard may have records that are neither released nor dropped.
    pub(crate) fn has_records(&self) -> bool {
        self.retention.last_data > self.released().max(self.before.index)
    }

    /// Returns the last part of a stored state, or a later entry.
    pub(crate) fn last_state_part(&self) -> Index {
        self.retention.last_state
    }

    /// Returns the last dropped entry that may have been a record.
    pub(crate) fn last_dropped_record(&self) -> Index {
        self.last_record_through(self.before.index)
    }

    /// Returns the last entry up to `through` that may be a record.
    pub(crate) fn last_record_through(&self, through: Index) -> Index {
        self.non_records.last_record(through)
    }

    /// Returns the last entry that the log may drop, or has dropped.
    pub(crate) fn last_droppable(&self) -> Index {
        self.retention.droppable().max(self.before.index)
    }

    /// Returns whether the shard may have lost its last entries or its last vote.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }

    /// Returns the index from which on an unlinked shard needs the sketches of its peers.
    pub(crate) fn unlinked_from(&self) -> Option<Index> {
        self.is_unlinked().then_some(self.newest_base.index)
    }

    /// Returns whether at most one read brings all entries from `from` on into memory.
    pub(crate) fn is_within_one_read(&self, from: Index) -> bool {
        self.on_disk_from(from).len() <= 1
    }

    #[cfg(test)]
    pub(in crate::log) fn extent_counts(&self) -> (usize, usize) {
        (self.disk_extents.len(), self.memory_extents.len())
    }

    #[cfg(test)]
    pub(in crate::log) fn room(&self) -> usize {
        self.memory_extents.capacity()
    }

    /// Describes the entries, for the report of a failed run of the simulator.
    #[cfg(any(feature = "sim", all(test, feature = "node")))]
    pub(crate) fn describe(&self) -> alloc::string::String {
        alloc::format!(
            "entries after {} up to {}, released {}, saved {}, droppable {}, needs segment {:?} and {} bytes, keeps {}",
            self.before,
            self.last,
            self.retention.released,
            self.retention.saved(),
            self.retention.droppable(),
            self.oldest_needed_segment(),
            self.need.bytes,
            self.need.state_room_bytes,
        )
    }
}
