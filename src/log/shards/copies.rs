//! Lets a shard read its entries from copies: [rewritten entries](super::rewritten) and [patches](super::patches).

use alloc::format;
use alloc::string::String;
use core::ops::Range;

use crate::log::shards::ShardLog;
use crate::log::shards::disk_extent::DiskExtent;
use crate::log::shards::memory_extent::LogPosition;
use crate::types::Index;

impl ShardLog {
    /// Returns the extents of the rewritten part, and the disk extents of the ordered part.
    pub(in crate::log) fn split_extents(&self) -> (&[DiskExtent], &[DiskExtent]) {
        let extents = &self.disk_extents;
        let has_rewritten = extents.first().is_some_and(|extent| extent.is_rewritten);
        extents.split_at(if has_rewritten { extents.partition_point(|extent| extent.is_rewritten) } else { 0 })
    }

    /// Returns the index before the ordered part.
    pub(in crate::log) fn rewritten_through(&self) -> Index {
        self.split_extents().0.last().map_or(self.before.index, |extent| extent.last().index)
    }

    /// Returns whether the disk holds truncated entries, and no entry of the ordered part comes before them. The first
    /// of them could then be overwritten, and a start could not tell the rest from a log that has lost entries.
    pub(in crate::log) fn has_void_entries(&self) -> bool {
        self.truncated_after == Some(self.last) && self.last.index == self.rewritten_through()
    }

    /// Replaces the disk extents of the entries after `after` up to `through`. An extent must end with `after`, unless
    /// that lies before all of them.
    pub(in crate::log) fn replace_extents(
        &mut self,
        after: Index,
        through: Index,
        new: impl IntoIterator<Item = DiskExtent>,
    ) {
        let begin = self.disk_extents.partition_point(|extent| extent.last().index <= after);
        let end = self.disk_extents.partition_point(|extent| extent.last().index <= through);
        let shed = self.disk_extents[begin..].iter().take_while(|extent| extent.first <= through.0);
        let shed = shed.filter(|extent| !extent.is_rewritten).last();
        self.shed_segment = self.shed_segment.max(shed.map(|extent| extent.place.segment));
        if let Some(cut) = self.disk_extents.get_mut(end) {
            *cut = cut.starting_at(through.next().0);
        }
        self.disk_extents.splice(begin..end, new);
        self.need.invalidate();
    }

    /// Reads entries from a durable copy from now on, as far as the log still has them.
    pub(in crate::log) fn adopt_copy(&mut self, copy: DiskExtent) {
        if copy.last().index <= self.before.index {
            return;
        }
        let copy = copy.starting_at(self.before.index.next().0);
        let first = Index(copy.first);
        assert!(first <= self.rewritten_through().next(), "shard {}: the rewritten part has no gap", self.shard);
        assert!(self.on_disk_from(first)[0].first == copy.first, "shard {}: a copy begins an extent", self.shard);
        self.replace_extents(first.previous(), copy.last().index, [copy]);
        self.patches.remove(&copy);
    }

    /// Ends the recovery of the shard: puts its copies in front of its ordered part. Fails if entries are missing.
    pub(in crate::log) fn join_copies(&mut self) -> Result<(), String> {
        let Some(mut copies) = self.copies.take() else { return Ok(()) };
        let shard = self.shard;
        let base = self.newest_base;
        let chosen = copies.newest_after(base.index, Index::ZERO);
        let end = chosen.last().map_or(base, DiskExtent::last);
        let highest = copies.extents.iter().map(|extent| extent.last().index).max().unwrap_or_default();
        if self.before.index > end.index || highest > end.index.max(self.last.index) {
            return Err(format!("shard {shard} has no entry {}, but later ones", end.index.next()));
        }
        if chosen.is_empty() {
            self.add_patches(&copies.extents);
            return Ok(());
        }
        let is_held = (self.before.index.next()..=self.last.index).contains(&end.index);
        let next_term = (end.index < self.last.index).then(|| self.term_of(end.index.next()));
        let terms = chosen.iter().map(|extent| extent.term).chain(next_term.map(|term| term.0));
        if is_held && self.term_of(end.index) != end.term || !core::iter::once(base.term.0).chain(terms).is_sorted() {
            return Err(format!("shard {shard}: the copies up to {end} contradict the other entries"));
        }
        self.replace_extents(Index::ZERO, end.index, chosen);
        self.before = base;
        if self.last.index <= end.index {
            self.last = end;
        }
        self.committed = self.committed.max(end.index);
        self.add_patches(&copies.extents);
        self.retention.last_data = self.retention.last_data.max(copies.last_data);
        self.retention.last_state = self.retention.last_state.max(copies.last_state);
        self.non_records.merge(copies.non_records);
        for named in copies.members.into_iter().filter(|named| named.index > base.index.0) {
            self.members.insert(named);
        }
        Ok(())
    }

    /// Returns the disk extents and patches whose regions overlap these positions of one segment.
    pub(in crate::log) fn extents_at<'a>(
        &'a self,
        places: &'a Range<LogPosition>,
    ) -> impl Iterator<Item = &'a DiskExtent> {
        let all = self.extents_in(places.start.segment).chain(&self.patches.extents).filter(|extent| !extent.is_lost());
        all.filter(|extent| extent.place < places.end && extent.place.plus(extent.len_bytes as usize) > places.start)
    }

    /// Reads entries from this patch from now on.
    pub(in crate::log) fn add_patch(&mut self, patch: DiskExtent) {
        // Nothing is known of the length of lost entries until they come back.
        for lost in self.disk_extents.iter_mut().filter(|extent| extent.is_lost()) {
            let part = patch.part(lost.term, &lost.indexes());
            lost.entry_bytes = lost.entry_bytes.saturating_add(part.map_or(0, |part| part.entry_bytes));
        }
        self.need.invalidate();
        self.patches.extents.push(patch);
    }

    /// Adds each copy as a patch that is newer than the extent of one of its entries.
    pub(super) fn add_patches(&mut self, copies: &[DiskExtent]) {
        for copy in copies {
            let later = &self.disk_extents[self.disk_extents.partition_point(|extent| extent.end() <= copy.first)..];
            let mut overlapping = later.iter().take_while(|extent| extent.first < copy.end());
            if overlapping.any(|extent| extent.is_lost() || extent.place < copy.place) {
                self.add_patch(*copy);
            }
        }
        self.patches.extents.sort_by_key(|patch| patch.place);
    }

    /// Returns whether this segment has patches or lost extents of the shard.
    pub(in crate::log) fn has_repairs_in(&self, segment: u32) -> bool {
        let is_patched = self.patches.extents.iter().any(|patch| patch.place.segment == segment);
        is_patched || self.extents_in(segment).any(DiskExtent::is_lost)
    }
}
