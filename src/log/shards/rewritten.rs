//! The rewritten entries of a shard: their extents, and how recovery finds them.
//!
//! A shard's log is a *rewritten part*, followed by an *ordered part*. Either may be empty. The ordered part lies in
//! the order of the log, and a later record there supersedes earlier ones. The rewritten part consists of *copies*,
//! which lie anywhere.
//!
//! Only committed entries are rewritten, and no record ever supersedes those. A copy is therefore a fact that holds
//! wherever it stands in the log. Recovery replays all other records as if the copies did not exist, and collects the
//! copies beside them. At its end it takes the newest copy of each entry after the shard's last base. Copies
//! that do not continue the base are [patches](super::patches).

use alloc::vec::Vec;

use crate::log::format::members::NamedMembers;
use crate::log::format::record::{RecordHeader, RecordKind};
use crate::log::shards::disk_extent::{DiskExtent, FETCH_BYTES};
use crate::log::shards::memory_extent::LogPosition;
use crate::types::{EntryId, Index};

/// The copies of a shard that recovery has read, and what their entries say.
#[derive(Debug, Default)]
pub(in crate::log) struct ReplayedCopies {
    pub(super) extents: Vec<DiskExtent>,
    pub(in crate::log) members: Vec<NamedMembers>,
    /// First and last index of runs without a record.
    pub(super) non_records: Vec<(Index, Index)>,
    pub(super) last_data: Index,
    pub(super) last_state: Index,
}

/// Adds a copy to the last extent if it follows directly, or else to a new extent.
pub(in crate::log) fn push_copy(extents: &mut Vec<DiskExtent>, id: EntryId, place: LogPosition, len_bytes: u32) {
    if let Some(last) = extents.last_mut()
        && (last.term, last.end()) == (id.term.0, id.index.0)
        && last.place.plus(last.len_bytes as usize) == place
        && last.len_bytes + len_bytes <= FETCH_BYTES
    {
        last.count += 1;
        last.len_bytes += len_bytes;
        (last.batch_bytes, last.entry_bytes) = (last.len_bytes, last.len_bytes);
        return;
    }
    extents.push(DiskExtent {
        first: id.index.0,
        term: id.term.0,
        place,
        count: 1,
        len_bytes,
        batch_bytes: len_bytes,
        next_batch: None,
        entry_bytes: len_bytes,
        is_rewritten: true,
    });
}

impl ReplayedCopies {
    /// Adds a copy that was read from a batch.
    pub(in crate::log) fn add(&mut self, header: &RecordHeader, payload: &[u8], place: LogPosition, len_bytes: u32) {
        let index = Index(header.index);
        push_copy(&mut self.extents, header.id(), place, len_bytes);
        if header.kind() == Some(RecordKind::Members) {
            self.members.push(NamedMembers { index: index.0, members: bytemuck::pod_read_unaligned(payload) });
        }
        if header.is_data() {
            self.last_data = self.last_data.max(index);
        }
        if header.is_state_part() {
            self.last_state = self.last_state.max(index);
        }
        if header.is_state_part() || !header.is_data() {
            self.non_records.push((index, index));
        }
    }

    /// Adds copies that an index describes. No entry of them after `last_data` has data.
    pub(in crate::log) fn add_extent(&mut self, extent: DiskExtent, last_data: Index, has_state: bool) {
        let last = extent.last().index;
        self.extents.push(extent);
        self.non_records.push((Index(extent.first).max(last_data.next()), last));
        self.last_data = self.last_data.max(last_data.min(last));
        if has_state {
            self.last_state = self.last_state.max(last);
        }
    }

    /// Returns the last entry with a copy.
    pub(super) fn highest(&self) -> Option<EntryId> {
        self.extents.iter().map(DiskExtent::last).max()
    }

    /// Returns the newest copy of each entry after `base`, up to the first entry without a copy. Passes over such
    /// entries as long as further copies begin before `gaps_end`.
    pub(super) fn newest_after(&mut self, base: Index, gaps_end: Index) -> Vec<DiskExtent> {
        self.extents.sort_unstable_by_key(|extent| extent.first);
        let mut rest = self.extents.iter().peekable();
        let mut candidates: Vec<&DiskExtent> = Vec::new();
        let mut chosen = Vec::new();
        let mut next = base.next().0;
        loop {
            candidates.extend(core::iter::from_fn(|| rest.next_if(|extent| extent.first <= next)));
            candidates.retain(|extent| extent.end() > next);
            let Some(newest) = candidates.iter().max_by_key(|extent| extent.place) else {
                let Some(later) = rest.peek().filter(|later| later.first < gaps_end.0) else { return chosen };
                next = later.first;
                continue;
            };
            chosen.push(newest.starting_at(next));
            next = newest.end();
        }
    }
}
