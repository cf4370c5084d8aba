//! The terms that a journal knows of a shard. Each term continues one earlier entry, so the terms form a tree, and
//! every log that the node has had is a path in that tree.

use alloc::collections::BTreeMap;

use crate::limits::INDEX_MAX;
use crate::types::{EntryId, Index, Term};

/// For each term, the entry before its first known entry. The tree of a log without a journal is empty.
#[derive(Debug, Default)]
pub(in crate::log) struct TermTree(pub(in crate::log) BTreeMap<Term, EntryId>);

impl TermTree {
    pub(super) fn highest(&self) -> Term {
        self.0.keys().next_back().copied().unwrap_or_default()
    }

    /// Returns the entry that this entry's term continues.
    pub(super) fn root_of(&self, id: EntryId) -> Option<EntryId> {
        self.0.get(&id.term).copied().filter(|root| root.index < id.index)
    }

    /// Returns whether a log that ends with `last` has the entry `earlier`, if the tree reaches back that far.
    pub(super) fn leads_to(&self, earlier: EntryId, mut last: EntryId) -> Option<bool> {
        while last.index > earlier.index {
            let root = self.root_of(last)?;
            last = if root.index < earlier.index { EntryId { index: earlier.index, ..last } } else { root };
        }
        Some(last == earlier)
    }

    /// Returns the highest term whose leader is known to have had this entry.
    pub(super) fn last_holder(&self, id: EntryId) -> Term {
        let has = |term: &Term| self.leads_to(id, EntryId { term: *term, index: Index(INDEX_MAX) }) == Some(true);
        self.0.keys().rev().copied().find(has).unwrap_or(id.term)
    }
}
