//! A log without bytes.

use std::hash::{Hash, Hasher};
use std::ops::RangeInclusive;

use crate::types::{EntryId, Index, Term};

/// Maximum number of entries in a log.
pub(super) const ENTRIES_MAX: u8 = 14;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ModelEntry {
    pub(super) term: u32,
    /// The term of the entry before it, as its header names it.
    pub(super) previous_term: u32,
    /// The position of the members that it names, in the setting. 0 if it names none.
    pub(super) members: u8,
    /// The same position in the node's journal, which a hole does not take.
    pub(super) journaled_members: u8,
    /// Whether a hole has taken the entry. Once the log is linked, the node knows its term and its members again.
    pub(super) is_lost: bool,
}

impl ModelEntry {
    pub(super) fn is_readable(&self) -> bool {
        !self.is_lost
    }
}

/// The entries of a log, from index 1 on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct EntryList {
    len: u8,
    entries: [ModelEntry; ENTRIES_MAX as usize],
}

impl EntryList {
    pub(super) fn len(&self) -> u8 {
        self.len
    }

    pub(super) fn indexes(&self) -> RangeInclusive<u8> {
        1..=self.len
    }

    pub(super) fn get(&self, index: u8) -> Option<&ModelEntry> {
        self.entries[..usize::from(self.len)].get(usize::from(index).checked_sub(1)?)
    }

    pub(super) fn at(&self, index: u8) -> &ModelEntry {
        self.get(index).expect("the log has this index")
    }

    pub(super) fn at_mut(&mut self, index: u8) -> &mut ModelEntry {
        &mut self.entries[..usize::from(self.len)][usize::from(index) - 1]
    }

    /// Returns the term at an index, or 0 outside the log.
    pub(super) fn term_at(&self, index: u8) -> u32 {
        self.get(index).map_or(0, |entry| entry.term)
    }

    pub(super) fn id_at(&self, index: u8) -> EntryId {
        EntryId { term: Term(self.term_at(index).into()), index: Index(index.into()) }
    }

    pub(super) fn last(&self) -> EntryId {
        self.id_at(self.len)
    }

    pub(super) fn push(&mut self, entry: ModelEntry) {
        self.entries[usize::from(self.len)] = entry;
        self.len += 1;
    }

    /// Appends a new entry of a leader.
    pub(super) fn append(&mut self, term: u32, members: u8) {
        let previous_term = self.term_at(self.len);
        self.push(ModelEntry { term, previous_term, members, journaled_members: members, is_lost: false });
    }

    pub(super) fn truncate_after(&mut self, index: u8) {
        self.len = self.len.min(index);
        self.entries[usize::from(self.len)..].fill(ModelEntry::default());
    }

    /// Makes an entry unreadable, and forgets what the node's log has said of it.
    pub(super) fn destroy(&mut self, index: u8) {
        let entry = self.at_mut(index);
        *entry = ModelEntry { previous_term: 0, members: 0, is_lost: true, ..*entry };
    }

    pub(super) fn is_whole(&self) -> bool {
        self.indexes().all(|index| self.at(index).is_readable())
    }

    /// Returns whether the log can read the entry with this index and term.
    pub(super) fn has_copy(&self, index: u8, term: u32) -> bool {
        self.get(index).is_some_and(|entry| entry.term == term && entry.is_readable())
    }

    /// Returns the index of the last entry that is known to name members, or 0.
    pub(super) fn members_index(&self) -> u8 {
        self.indexes().rfind(|index| self.at(*index).members > 0).unwrap_or(0)
    }

    /// Returns the position of the members in force, in the setting.
    pub(super) fn members_position(&self) -> usize {
        self.get(self.members_index()).map_or(0, |entry| entry.members.into())
    }

    /// Returns the last index at which both logs have the same term. A leader's probes find that index.
    pub(super) fn last_match(&self, other: &EntryList) -> u8 {
        self.indexes().rfind(|index| self.term_at(*index) == other.term_at(*index)).unwrap_or(0)
    }
}

impl Hash for EntryList {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.entries[..usize::from(self.len)].hash(hasher);
    }
}
