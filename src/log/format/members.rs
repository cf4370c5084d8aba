//! The members that a shard's log names.

use alloc::vec::Vec;

use bytemuck::{Pod, Zeroable};

use crate::types::{Index, Members};

/// Members, and the entry that names them. Precedes the state in a base's payload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub struct NamedMembers {
    /// Index of the entry.
    pub index: u64,
    /// The members.
    pub members: Members,
}

/// Length in bytes of the payload of an entry that names members.
pub(in crate::log) const MEMBERS_BYTES: usize = size_of::<Members>();

/// Length in bytes of the members in a base.
pub(in crate::log) const NAMED_MEMBERS_BYTES: usize = size_of::<NamedMembers>();

/// Content of a base's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BaseContent<'a> {
    /// The members when the log's first entry was appended, if an earlier entry has named them.
    pub members: Option<NamedMembers>,
    /// State that the lane keeps of the dropped entries.
    pub state: &'a [u8],
}

impl<'a> BaseContent<'a> {
    pub(in crate::log) fn split(has_members: bool, payload: &'a [u8]) -> Option<BaseContent<'a>> {
        if !has_members {
            return Some(BaseContent { members: None, state: payload });
        }
        let (members, state) = payload.split_at_checked(NAMED_MEMBERS_BYTES)?;
        Some(BaseContent { members: Some(bytemuck::pod_read_unaligned(members)), state })
    }
}

/// All entries of a shard's log that name members, ascending. The last one is in force. The first one can be an entry
/// that the log has dropped.
#[derive(Clone, Debug, Default)]
pub(crate) struct MembersHistory(Vec<NamedMembers>);

impl MembersHistory {
    pub(crate) fn push(&mut self, index: Index, payload: &[u8]) {
        self.0.push(NamedMembers { index: index.0, members: bytemuck::pod_read_unaligned(payload) });
    }

    /// Returns the members in force.
    pub(crate) fn last(&self) -> Option<NamedMembers> {
        self.0.last().copied()
    }

    /// Returns the index of the last entry, or 0.
    pub(in crate::log) fn last_index(&self) -> u64 {
        self.0.last().map_or(0, |named| named.index)
    }

    /// Returns the members that were in force at this index. Knows them from the log's beginning on.
    pub(in crate::log) fn at(&self, index: Index) -> Option<NamedMembers> {
        self.0.iter().rfind(|named| named.index <= index.0).copied()
    }

    /// Returns the entries from `first` to `last`.
    pub(crate) fn between(&self, first: Index, last: Index) -> &[NamedMembers] {
        let begin = self.0.partition_point(|named| named.index < first.0);
        let end = self.0.partition_point(|named| named.index <= last.0);
        &self.0[begin..end.max(begin)]
    }

    pub(crate) fn truncate_after(&mut self, last: Index) {
        while self.0.pop_if(|named| named.index > last.0).is_some() {}
    }

    /// Forgets the entries before the one in force at `before`.
    pub(in crate::log) fn drop_through(&mut self, before: Index) {
        let count = self.0.partition_point(|named| named.index <= before.0);
        self.0.drain(..count.saturating_sub(1));
    }

    /// Adds the members of an entry at any index, unless they are known.
    pub(in crate::log) fn insert(&mut self, named: NamedMembers) {
        if let Err(at) = self.0.binary_search_by_key(&named.index, |known| known.index) {
            self.0.insert(at, named);
        }
    }

    /// Replaces what is known of the entries up to `before`.
    pub(in crate::log) fn set_beginning(&mut self, before: Index, members: Option<NamedMembers>) {
        self.0.retain(|named| named.index > before.0);
        if let Some(members) = members {
            self.0.insert(0, members);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;

    fn members(voters: u32) -> Members {
        Members::of_voters((1..=voters).map(NodeId))
    }

    #[test]
    fn history_follows_the_log() {
        let mut history = MembersHistory::default();
        for index in [3, 7, 9] {
            history.push(Index(index), bytemuck::bytes_of(&members(index as u32)));
        }
        assert_eq!(history.last().map(|named| named.members), Some(members(9)));
        assert_eq!(history.between(Index(4), Index(9)).len(), 2);
        history.truncate_after(Index(8));
        assert_eq!(history.last().map(|named| named.index), Some(7));
        history.drop_through(Index(5));
        assert_eq!((history.at(Index(5)), history.at(Index(2))), (Some(history.0[0]), None));
        history.drop_through(Index(7));
        assert_eq!(history.0.len(), 1, "the members in force stay known");
        history.set_beginning(Index(8), None);
        assert_eq!(history.last(), None);
    }
}
