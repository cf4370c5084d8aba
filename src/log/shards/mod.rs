//! Index of the entries' positions. For entries in memory, a shard has memory extents. For others, it has disk extents
//! of up to a megabyte. Memory extents are merged into disk extents when their batch leaves memory.

mod branches;
pub(super) mod chain;
mod copies;
pub(super) mod disk_extent;
mod fragments;
mod link;
pub(super) mod lost_runs;
pub(super) mod memory_extent;
pub(super) mod non_records;
pub(super) mod patches;
mod queries;
pub(super) mod rewritten;
pub(super) mod sketch;
pub(super) mod term_tree;
mod unlinked;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;

use self::disk_extent::{BatchRange, DiskExtent};
use self::memory_extent::{LogPosition, MemoryExtent};
use self::non_records::{NonRecords, RUN_BYTES};
use self::patches::ShardPatches;
use self::rewritten::ReplayedCopies;
use self::unlinked::ShardFragments;
use crate::limits::SHARDS_MAX;
use crate::log::format::members::{BaseContent, MembersHistory};
use crate::log::format::record::{self, LogTail, RecordHeader, WriterState};
use crate::log::open::error::OpenError;
use crate::log::space::needed::ShardNeed;
use crate::log::space::retention::ShardRetention;
use crate::types::{ClusterId, EntryId, Index, ShardId, Term, Vote};

/// Minimum capacity that a shard keeps for memory extents.
const EXTENTS_CAPACITY_MIN: usize = 64;

#[derive(Debug)]
pub(crate) struct ShardLog {
    pub(in crate::log) shard: ShardId,
    /// The entry before the first one. During recovery its term is 0 until a base confirms it.
    pub(in crate::log) before: EntryId,
    /// The last entry, or `before`.
    pub(in crate::log) last: EntryId,
    pub(in crate::log) vote: Vote,
    /// The last index that is known to be committed.
    pub(in crate::log) committed: Index,
    /// The committed index in the newest vote or base of the log.
    pub(in crate::log) noted_commit: Index,
    pub(in crate::log) retention: ShardRetention,
    pub(in crate::log) non_records: NonRecords,
    /// Segments with the newest copy of the vote and of the base.
    pub(in crate::log) vote_segment: u32,
    pub(in crate::log) base_segment: u32,
    pub(in crate::log) members: MembersHistory,
    /// The newest base as a record. Empty if the log is whole.
    pub(in crate::log) base: Vec<u8>,
    /// The last base that recovery has read.
    pub(in crate::log) newest_base: EntryId,
    /// The term of the vote, and the base, that were durable when the last replayed index was written.
    pub(in crate::log) indexed: (Term, Index),
    /// Rewritten entries that recovery has read. They join the others at its end.
    pub(in crate::log) copies: Option<Box<ReplayedCopies>>,
    pub(in crate::log) patches: ShardPatches,
    /// The parts of the shard's log, if recovery has met a hole and not linked them yet.
    pub(in crate::log) fragments: Option<Box<ShardFragments>>,
    /// The end of the last hole that recovery has met. No extent reaches across it, because a hole can hold damaged
    /// copies of later entries.
    hole_end: LogPosition,
    /// Whether a hole may have taken the shard's last entries or its last vote.
    pub(in crate::log) is_in_doubt: bool,
    /// The last entry when entries were last truncated. The disk keeps those until other entries replace them.
    pub(in crate::log) truncated_after: Option<EntryId>,
    /// The last segment that has lost entries of the ordered part, because they were dropped or rewritten.
    pub(in crate::log) shed_segment: Option<u32>,
    pub(in crate::log) need: ShardNeed,
    /// Entries that are only on the disk, ascending by index. Rewritten extents come first, at any positions. The
    /// others ascend by position, too.
    pub(in crate::log) disk_extents: Vec<DiskExtent>,
    /// Later entries, which are in memory; ascending by index and position.
    pub(in crate::log) memory_extents: VecDeque<MemoryExtent>,
    /// Sequence of a batch, and the shard's position in that batch's summaries. Outdated unless that batch is open.
    pub(in crate::log) open_batch_shard: (u64, u32),
}

impl ShardLog {
    pub(in crate::log) fn new(shard: ShardId) -> ShardLog {
        ShardLog {
            shard,
            before: EntryId::default(),
            last: EntryId::default(),
            vote: Vote::default(),
            committed: Index::ZERO,
            noted_commit: Index::ZERO,
            retention: ShardRetention::default(),
            non_records: NonRecords::default(),
            vote_segment: 0,
            base_segment: 0,
            members: MembersHistory::default(),
            base: Vec::new(),
            newest_base: EntryId::default(),
            indexed: Default::default(),
            copies: None,
            patches: ShardPatches::default(),
            fragments: None,
            hole_end: LogPosition::default(),
            is_in_doubt: false,
            truncated_after: None,
            shed_segment: None,
            need: ShardNeed::default(),
            disk_extents: Vec::new(),
            memory_extents: VecDeque::new(),
            open_batch_shard: (0, 0),
        }
    }

    /// Returns whether this entry can come next: consecutive, and not of an earlier term.
    pub(in crate::log) fn follows(&self, id: EntryId) -> bool {
        id.index == self.last.index.next() && id.term >= self.last.term && id.term > Term(0)
    }

    /// Returns whether the log has this entry.
    pub(in crate::log) fn holds(&self, id: EntryId) -> bool {
        id.index > self.before.index && id.index <= self.last.index && self.term_of(id.index) == id.term
    }

    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn vote(&self) -> Vote {
        self.vote
    }

    /// Returns the shard's vote as a record, with its commit index and the end of its log.
    pub(in crate::log) fn vote_record(&self) -> RecordHeader {
        let tail = match (self.is_in_doubt, self.is_unlinked()) {
            (true, _) => LogTail::InDoubt,
            (false, true) => LogTail::Unstated,
            (false, false) => LogTail::At(self.last),
        };
        RecordHeader::vote_with_tail(self.shard, self.vote, self.committed, tail)
    }

    /// Adds an entry in memory. Returns whether a new extent begins with it.
    fn append(&mut self, id: EntryId, place: LogPosition, len_bytes: u32) -> bool {
        assert!(self.follows(id), "shard {}: {id} does not follow {}", self.shard, self.last);
        self.last = id;
        self.need.bytes += u64::from(len_bytes);
        let begins = !self.memory_extents.back_mut().is_some_and(|extent| extent.try_append(id, place, len_bytes));
        if begins {
            self.memory_extents.push_back(MemoryExtent::new(id, place, len_bytes));
        }
        begins
    }

    /// Adds an entry that is only on the disk, in this batch.
    pub(in crate::log) fn append_on_disk(
        &mut self,
        id: EntryId,
        batch: &BatchRange,
        place: LogPosition,
        len_bytes: u32,
    ) {
        assert!(self.follows(id), "shard {}: {id} does not follow {}", self.shard, self.last);
        assert!(self.memory_extents.is_empty(), "entries in memory come last");
        self.last = id;
        self.push_disk_extent(batch, &MemoryExtent::new(id, place, len_bytes));
    }

    /// Moves the oldest memory extent to the disk extents if it is in this batch, which leaves memory.
    fn evict(&mut self, batch: &BatchRange) {
        let Some(extent) = self.memory_extents.pop_front_if(|extent| extent.place < batch.end) else {
            return;
        };
        assert!(extent.place > batch.begin, "batches leave memory in order");
        self.push_disk_extent(batch, &extent);
        // Frees memory that only a busy period needed.
        if self.memory_extents.capacity() > EXTENTS_CAPACITY_MIN
            && self.memory_extents.len() < self.memory_extents.capacity() / 8
        {
            self.memory_extents.shrink_to(2 * self.memory_extents.len());
        }
    }

    fn push_disk_extent(&mut self, batch: &BatchRange, extent: &MemoryExtent) {
        let last = self.disk_extents.last_mut().filter(|last| last.place >= self.hole_end);
        if !last.is_some_and(|last| last.try_append(batch, extent)) {
            self.disk_extents.push(DiskExtent::new(batch, extent));
        }
    }

    /// Drops the entries after `last`, which must not be before the first one.
    /// Returns the segment of the first dropped entry.
    pub(in crate::log) fn truncate_after(&mut self, last: Index) -> Option<u32> {
        if last >= self.last.index {
            return None;
        }
        assert!(last >= self.before.index, "shard {}: truncating after {last}, before {}", self.shard, self.before);
        assert!(last >= self.rewritten_through(), "shard {}: truncating committed entries after {last}", self.shard);
        self.need.invalidate();
        self.retention.truncate_after(last);
        self.non_records.truncate_after(last);
        self.members.truncate_after(last);
        let dropped = self.segment_of(last.next());
        if last == self.before.index {
            self.restart_after(self.before);
            return dropped;
        }
        while self.memory_extents.pop_back_if(|extent| extent.first > last.0).is_some() {}
        if let Some(extent) = self.memory_extents.back_mut() {
            *extent = extent.until(last.0 + 1);
            self.last = EntryId { term: Term(extent.term), index: last };
            return dropped;
        }
        while self.disk_extents.pop_if(|extent| extent.first > last.0).is_some() {}
        self.last = self.before;
        if let Some(extent) = self.disk_extents.last_mut() {
            *extent = extent.with_count((last.0 + 1 - extent.first) as u32);
            self.last = EntryId { term: Term(extent.term), index: last };
        }
        dropped
    }

    /// Sets the newest base, which is after `before`. Returns its payload: the members there, and `state`. An empty
    /// state is replaced by the last dropped entries that are no records, and the state of a writer begins with them.
    pub(in crate::log) fn set_base(&mut self, cluster: ClusterId, before: EntryId, state: &[u8]) -> Vec<u8> {
        self.non_records.adopt(state);
        let run = self.non_records.encode(before.index);
        let members = self.members.at(before.index);
        let mut payload = members.as_ref().map_or(Vec::new(), |members| bytemuck::bytes_of(members).to_vec());
        if WriterState::of_base(state) != WriterState::Plain {
            payload.extend(run.unwrap_or_default().iter().chain(&state[RUN_BYTES..]));
        } else {
            payload.extend_from_slice(run.as_ref().filter(|_| state.is_empty()).map_or(state, |run| run));
        }
        self.base.resize(record::span_bytes(payload.len()), 0);
        let header = record::RecordHeader::base(cluster, self.shard, before, members.is_some(), &payload);
        record::encode(header, &payload, &mut self.base);
        payload
    }

    /// Returns the newest base's payload, and whether that begins with members.
    pub(in crate::log) fn base_payload(&self) -> (&[u8], bool) {
        record::decode(&self.base).map_or((&[], false), |(record, _)| (record.payload, record.header.has_members()))
    }

    /// Returns what the lane keeps in the newest base.
    pub(crate) fn base_state(&self) -> &[u8] {
        let content = record::decode(&self.base).and_then(|(record, _)| record.base_content());
        content.map_or(&[], |content| content.state)
    }

    /// Applies a base that recovery has read, with its content. Returns whether it replaces the whole log.
    pub(in crate::log) fn replay_base(
        &mut self,
        cluster: ClusterId,
        base: EntryId,
        content: BaseContent<'_>,
        is_restart: bool,
    ) -> bool {
        let replaces = self.replay_beginning(base, is_restart);
        self.members.set_beginning(base.index, content.members);
        self.set_base(cluster, base, content.state);
        replaces
    }

    fn replay_beginning(&mut self, base: EntryId, is_restart: bool) -> bool {
        self.newest_base = base;
        if is_restart {
            self.restart_after(base);
            self.attach();
            return true;
        }
        if base.index < self.before.index {
            // The entries in between were rewritten, or another base follows.
            return false;
        }
        if base.index == self.before.index && self.before.term == Term(0) {
            self.before = base;
            if self.last.index == base.index {
                self.last = base;
            }
            return false;
        }
        let is_held = self.disk_extents.iter().any(|extent| extent.contains(base)) || base == self.before;
        if is_held {
            self.drop_through(base)
        } else {
            self.restart_after(base)
        }
        !is_held
    }

    /// Adds a disk extent whose first entry can come next.
    pub(in crate::log) fn push_extent(&mut self, extent: DiskExtent) {
        self.last = EntryId { term: Term(extent.term), index: Index(extent.end() - 1) };
        self.disk_extents.push(extent);
    }

    /// Returns the disk extents in this segment, ascending by index.
    pub(in crate::log) fn extents_in(&self, segment: u32) -> impl Iterator<Item = &DiskExtent> + Clone {
        let (rewritten, ordered) = self.split_extents();
        let begin = ordered.partition_point(|extent| extent.place.segment < segment);
        let end = ordered.partition_point(|extent| extent.place.segment <= segment);
        rewritten.iter().filter(move |extent| extent.place.segment == segment).chain(&ordered[begin..end])
    }

    /// Returns whether the log holds a part of a state machine's stored state that is not released. Only a release
    /// then lets the log drop further entries.
    pub(crate) fn holds_state(&self) -> bool {
        self.retention.holds_state(self.before.index)
    }

    /// Notes an appended entry.
    pub(in crate::log) fn note_entry(&mut self, header: &RecordHeader) {
        let index = Index(header.index);
        if !header.is_data() {
            if header.kind() == Some(record::RecordKind::Release) {
                self.retention.begun.forget();
            }
            return self.non_records.push(index, index);
        }
        self.retention.last_data = index;
        if header.is_state_part() {
            match (header.len_bytes as usize).saturating_sub(record::STATE_MARKER_BYTES) {
                0 => self.retention.begun.note_marker(),
                len_bytes => self.retention.begun.note_part(len_bytes as u64, header.serial),
            }
            self.retention.last_state = index;
            self.non_records.push(index, index);
        }
    }

    /// Returns the last entry with data up to `through`, or a later one up to there.
    pub(in crate::log) fn last_data_through(&self, through: Index) -> Index {
        // The parts of a state are data, although they are no records.
        let last = self.non_records.last_record(through).max(self.retention.last_state.min(through));
        last.min(self.retention.last_data)
    }

    /// Drops all entries. The log then begins after `before`.
    pub(in crate::log) fn restart_after(&mut self, before: EntryId) {
        self.need.invalidate();
        self.disk_extents.clear();
        self.memory_extents.clear();
        (self.before, self.last) = (before, before);
        self.members.truncate_after(before.index);
        self.retention.truncate_after(before.index);
        self.retention.last_state = Index::ZERO;
        let mut dropped = NonRecords::default();
        dropped.adopt(self.base_state());
        dropped.truncate_after(before.index);
        self.non_records = dropped;
    }

    /// Drops the entries up to `before`, all of which are only on the disk.
    pub(in crate::log) fn drop_through(&mut self, before: EntryId) {
        self.replace_extents(Index::ZERO, before.index, []);
        self.members.drop_through(before.index);
        self.non_records.drop_through(before.index);
        self.patches.drop_through(before.index);
        self.before = before;
    }

    /// Returns the oldest segment with an entry that may not be dropped, if there is one.
    pub(in crate::log) fn oldest_needed_segment(&self) -> Option<u32> {
        let droppable = self.retention.droppable().max(self.before.index);
        let rewritten = self.split_extents().0.iter().filter(|extent| extent.last().index > droppable);
        let first_ordered = droppable.max(self.rewritten_through()).next();
        let ordered = if first_ordered <= self.last.index { self.segment_of(first_ordered) } else { None };
        rewritten.map(|extent| extent.place.segment).chain(ordered).min()
    }

    pub(in crate::log) fn segment_of(&self, index: Index) -> Option<u32> {
        let on_disk = self.on_disk_from(index).first().map(|extent| extent.place);
        on_disk.or_else(|| self.in_memory_from(index).next().map(|extent| extent.place)).map(|place| place.segment)
    }

    /// Returns the last entry in this segment or an earlier one, if there is any.
    pub(in crate::log) fn last_through_segment(&self, segment: u32) -> Option<EntryId> {
        let count =
            partition_from_back(self.memory_extents.len(), |at| self.memory_extents[at].place.segment <= segment);
        let (term, end) = if let Some(at) = count.checked_sub(1) {
            (self.memory_extents[at].term, self.memory_extents[at].end())
        } else {
            let (rewritten, ordered) = self.split_extents();
            let ordered = &ordered[..ordered.partition_point(|extent| extent.place.segment <= segment)];
            let extent = ordered.last().or_else(|| rewritten.iter().rfind(|extent| extent.place.segment <= segment))?;
            (extent.term, extent.end())
        };
        Some(EntryId { term: Term(term), index: Index(end - 1) })
    }

    /// Drops the entries in this segment and earlier ones, and all entries before them. Returns the last of them.
    pub(in crate::log) fn drop_segment(&mut self, segment: u32) -> Option<EntryId> {
        let before = self.last_through_segment(segment)?;
        while self.memory_extents.pop_front_if(|extent| extent.place.segment <= segment).is_some() {}
        self.drop_through(before);
        Some(before)
    }

    /// Returns the disk extents from the one that holds the entry on, or none if the entry is in memory.
    #[inline]
    pub(in crate::log) fn on_disk_from(&self, index: Index) -> &[DiskExtent] {
        self.assert_has(index);
        let in_memory = self.memory_extents.front().map_or(self.last.index.0 + 1, |extent| extent.first);
        if index.0 >= in_memory {
            return &[];
        }
        let after = partition_from_back(self.disk_extents.len(), |number| self.disk_extents[number].first <= index.0);
        &self.disk_extents[after - 1..]
    }

    /// Returns the memory extents from the one that holds the entry on, or all if the entry is only on the disk.
    #[inline]
    pub(in crate::log) fn in_memory_from(&self, index: Index) -> impl Iterator<Item = &MemoryExtent> {
        self.assert_has(index);
        let after =
            partition_from_back(self.memory_extents.len(), |number| self.memory_extents[number].first <= index.0);
        self.memory_extents.range(after.saturating_sub(1)..)
    }

    pub(in crate::log) fn term_of(&self, index: Index) -> Term {
        let on_disk = self.on_disk_from(index).first().map(|extent| extent.term);
        let in_memory = || self.in_memory_from(index).next().map(|extent| extent.term);
        Term(on_disk.or_else(in_memory).expect("an entry is on the disk or in memory"))
    }

    fn assert_has(&self, index: Index) {
        let (before, last) = (self.before.index, self.last.index);
        assert!(
            index > before && index <= last,
            "shard {}: entry {index} is not in {}..={last}",
            self.shard,
            before.next()
        );
    }

    /// Returns the first entry of each term, ascending.
    pub(in crate::log) fn terms(&self) -> Vec<EntryId> {
        let on_disk = self.disk_extents.iter().map(|extent| (extent.term, extent.first));
        let in_memory = self.memory_extents.iter().map(|extent| (extent.term, extent.first));
        let mut terms: Vec<EntryId> = Vec::new();
        for (term, first) in on_disk.chain(in_memory) {
            if terms.last().is_none_or(|id| id.term.0 != term) {
                terms.push(EntryId { term: Term(term), index: Index(first).max(self.before.index.next()) });
            }
        }
        terms
    }
}

/// Returns how many of the numbers below `len` satisfy `holds`. All of those must come before the others. Searches from
/// the end, because callers mostly need recent entries. This takes few steps, which stay in the cache.
pub(in crate::log) fn partition_from_back(len: usize, holds: impl Fn(usize) -> bool) -> usize {
    let mut step = 1;
    while step <= len && !holds(len - step) {
        step *= 2;
    }
    let mut low = (len + 1).saturating_sub(step);
    let mut high = len - step / 2;
    while low < high {
        let middle = low + (high - low) / 2;
        if holds(middle) { low = middle + 1 } else { high = middle }
    }
    low
}

#[derive(Debug)]
pub(in crate::log) struct Shards {
    pub(in crate::log) logs: Vec<ShardLog>,
    /// Position and shard of each memory extent, ascending by position. Dropped extents stay in the list until their
    /// batch leaves memory. With this list, evicting a batch does not visit every shard.
    order: VecDeque<(LogPosition, u32)>,
    /// Whether first entries may be missing: recovery began after segment 0, or the log has rewritten entries.
    pub(in crate::log) begins_late: bool,
    /// Whether a replayed batch has the version of writers.
    pub(in crate::log) has_writers: bool,
    /// First segment of which recovery has replaced entries, and whether a base has replaced a shard's whole log.
    pub(in crate::log) replaced_from: Option<u32>,
    pub(in crate::log) is_restarted: bool,
    /// The holes that recovery has met, ascending. Each lies in one segment.
    pub(in crate::log) holes: Vec<Range<LogPosition>>,
    /// The votes before the last replayed batch, of the shards whose term or vote that batch may have raised.
    pub(in crate::log) earlier_votes: BTreeMap<ShardId, Vote>,
    /// Whether recovery adds the shards that it meets.
    pub(in crate::log) adds_shards: bool,
}

impl Shards {
    pub(in crate::log) fn new(shards: &[ShardId]) -> Shards {
        const { assert!(SHARDS_MAX as usize <= u32::MAX as usize) };
        assert!(shards.is_sorted_by(|a, b| a < b), "a lane's shards are ascending");
        Shards {
            logs: shards.iter().map(|&shard| ShardLog::new(shard)).collect(),
            order: VecDeque::new(),
            begins_late: false,
            has_writers: false,
            replaced_from: None,
            is_restarted: false,
            holes: Vec::new(),
            earlier_votes: BTreeMap::new(),
            adds_shards: false,
        }
    }

    /// Prepares for an entry that recovery has read at `place`. If the log begins late, any entry can be a shard's
    /// first one, and a later base must confirm that. Returns an error if the entry cannot come next.
    pub(in crate::log) fn replay_entry(
        &mut self,
        shard: usize,
        id: EntryId,
        place: LogPosition,
    ) -> Result<(), OpenError> {
        let log = &mut self.logs[shard];
        if !self.holes.is_empty() {
            log.prepare_after_hole(id);
        }
        let previous = id.index.previous();
        let is_confirmed = log.before.term > Term(0);
        if self.begins_late && (previous > log.last.index || previous < log.before.index && !is_confirmed) {
            // An earlier base may already say so: it came before entries that are superseded now.
            let is_known = log.newest_base.index == previous;
            log.restart_after(if is_known { log.newest_base } else { EntryId { term: Term(0), index: previous } });
        }
        if previous >= log.before.index
            && let Some(segment) = log.truncate_after(previous)
        {
            self.replaced_from = Some(self.replaced_from.map_or(segment, |from| from.min(segment)));
        }
        if log.follows(id) {
            return Ok(());
        }
        let what = format!("shard {}: entry {id} does not follow {}", log.shard, log.last);
        Err(OpenError::Corrupt { segment: place.segment.into(), offset: place.offset.into(), what })
    }

    /// Adds an entry in memory. `shard` is a position in `logs`.
    pub(in crate::log) fn append(&mut self, shard: usize, id: EntryId, place: LogPosition, len_bytes: u32) {
        if self.logs[shard].append(id, place, len_bytes) {
            self.order.push_back((place, shard as u32));
        }
    }

    /// Removes the oldest batch from memory. Takes one step for each extent that was created in it.
    pub(in crate::log) fn evict(&mut self, batch: &BatchRange) {
        // A dropped extent's item may evict a later extent of the shard, whose own item then finds nothing.
        while let Some((_, shard)) = self.order.pop_front_if(|(place, _)| *place < batch.end) {
            self.logs[shard as usize].evict(batch);
        }
    }

    /// Returns the number of extents that were created in batches in memory.
    #[cfg(test)]
    pub(in crate::log) fn order_len(&self) -> usize {
        self.order.len()
    }

    pub(in crate::log) fn find(&self, shard: ShardId) -> Option<usize> {
        self.logs.binary_search_by_key(&shard, |log| log.shard).ok()
    }

    /// Returns the position of a shard that recovery has met.
    pub(in crate::log) fn find_or_add(&mut self, shard: ShardId) -> Option<usize> {
        match self.logs.binary_search_by_key(&shard, |log| log.shard) {
            Ok(position) => Some(position),
            Err(position) if self.adds_shards => {
                self.logs.insert(position, ShardLog::new(shard));
                if let Some(hole) = self.holes.last() {
                    self.logs[position].detach(hole.end);
                }
                Some(position)
            }
            Err(_) => None,
        }
    }

    pub(in crate::log) fn position_of(&self, shard: ShardId) -> usize {
        self.find(shard).expect("the shard belongs to this lane")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_from_back_finds_every_partition_point() {
        for len in 0..70 {
            for expected in 0..=len {
                assert_eq!(partition_from_back(len, |number| number < expected), expected, "of {len}");
            }
        }
    }
}
