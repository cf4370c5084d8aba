//! Other places of entries that are damaged where their disk extent says.
//!
//! A *patch* is a copy of such entries, which the log has appended behind a marker like a rewritten entry. It changes
//! only where the entries are read. They stay in their disk extent, and leave the log or are rewritten with its
//! segment.
//!
//! A patch may hold uncommitted entries: their indexes exceed the marker's `timestamp`. Such a copy counts only while
//! the log has an entry with its term and index.

use alloc::vec::Vec;
use core::ops::Range;

use crate::log::shards::disk_extent::DiskExtent;
use crate::types::{EntryId, Index};

/// The patches of a shard.
#[derive(Clone, Debug, Default)]
pub(in crate::log) struct ShardPatches {
    /// The patches, oldest first.
    pub(in crate::log) extents: Vec<DiskExtent>,
    /// Entries that are left in damaged batches. They become patches if no peer sends a copy.
    pub(in crate::log) loose: Vec<DiskExtent>,
}

impl ShardPatches {
    /// Returns the newest patch with this entry.
    pub(in crate::log) fn find(&self, id: EntryId) -> Option<&DiskExtent> {
        self.extents.iter().rfind(|patch| patch.contains(id))
    }

    /// Returns the parts of these entries that no patch has.
    pub(in crate::log) fn uncovered(&self, term: u64, indexes: Range<u64>) -> Vec<Range<u64>> {
        let covered = self.extents.iter().filter_map(|patch| patch.part(term, &indexes));
        subtract(indexes.clone(), covered.map(|part| part.indexes()).collect())
    }

    /// Returns the entries of a disk extent or a patch that the log reads there, and not from a newer patch.
    pub(in crate::log) fn read_from(&self, source: &DiskExtent, is_patch: bool) -> Vec<Range<u64>> {
        let mut parts = Vec::from_iter((!is_patch).then(|| source.indexes()));
        for patch in self.extents.iter().filter_map(|patch| patch.part(source.term, &source.indexes())) {
            parts = parts.into_iter().flat_map(|part| subtract(part, alloc::vec![patch.indexes()])).collect();
            parts.extend((is_patch && patch.place == source.place).then(|| patch.indexes()));
        }
        parts
    }

    /// Removes these entries from the loose entries, and returns those that were there.
    pub(in crate::log) fn take_loose(&mut self, term: u64, indexes: &Range<u64>) -> Vec<DiskExtent> {
        let found: Vec<DiskExtent> = self.loose.extract_if(.., |it| it.part(term, indexes).is_some()).collect();
        self.loose.extend(found.iter().flat_map(|extent| without(extent, indexes.clone())));
        found.iter().filter_map(|extent| extent.part(term, indexes)).collect()
    }

    /// Returns the parts of these entries that neither a patch nor a loose entry has.
    pub(in crate::log) fn missing(&self, term: u64, indexes: Range<u64>) -> Vec<Range<u64>> {
        let found = self.extents.iter().chain(&self.loose).filter_map(|extent| extent.part(term, &indexes));
        subtract(indexes.clone(), found.map(|part| part.indexes()).collect())
    }

    /// Forgets the patches of entries up to `before`.
    pub(in crate::log) fn drop_through(&mut self, before: Index) {
        self.retain(|patch| patch.last().index > before);
    }

    /// Forgets the patches of the entries in this copy.
    pub(in crate::log) fn remove(&mut self, copy: &DiskExtent) {
        self.extents = self.extents.iter().flat_map(|patch| without(patch, copy.indexes())).collect();
    }

    pub(in crate::log) fn retain(&mut self, is_kept: impl Fn(&DiskExtent) -> bool) {
        self.extents.retain(&is_kept);
        self.loose.retain(&is_kept);
    }
}

/// Returns the parts of an extent before and after these indexes.
fn without(extent: &DiskExtent, indexes: Range<u64>) -> impl Iterator<Item = DiskExtent> {
    subtract(extent.indexes(), alloc::vec![indexes]).into_iter().filter_map(|rest| extent.part(extent.term, &rest))
}

/// Returns the parts of a range that none of the others has, ascending.
pub(in crate::log) fn subtract(range: Range<u64>, mut others: Vec<Range<u64>>) -> Vec<Range<u64>> {
    others.sort_unstable_by_key(|other| other.start);
    let mut parts = Vec::new();
    let mut next = range.start;
    for other in others {
        parts.push(next..other.start.min(range.end));
        next = next.max(other.end);
    }
    parts.push(next..range.end);
    parts.retain(|part| !part.is_empty());
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subtraction_leaves_what_no_range_has() {
        assert_eq!(subtract(3..20, alloc::vec![12..14, 0..5, 8..13, 30..40]), [5..8, 14..20]);
        assert!(subtract(3..20, alloc::vec![0..10, 10..20]).is_empty());
    }
}
