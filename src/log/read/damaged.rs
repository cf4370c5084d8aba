//! Entries that the disk has lost or damaged. Only the repairer reads them again before their repair.

use alloc::vec::Vec;
use core::ops::Range;

use crate::log::format::record::RecordHeader;
use crate::log::read::search::DamagedEntries;
use crate::log::shards::ShardLog;
use crate::log::shards::disk_extent::DiskExtent;
use crate::log::shards::memory_extent::LogPosition;
use crate::log::shards::patches::subtract;
use crate::types::{EntryId, Index, ShardId, Term};

/// Consecutive entries of one disk extent that cannot be read.
#[derive(Clone, Debug)]
pub(in crate::log) struct DamagedRead {
    pub(in crate::log) shard: usize,
    /// Position of the disk extent.
    extent: LogPosition,
    pub(in crate::log) term: u64,
    pub(in crate::log) indexes: Range<u64>,
    /// Position of the damage.
    pub(in crate::log) place: LogPosition,
    /// Whether the entries have no place on the disk, so that no repair in place brings them back.
    is_lost: bool,
    /// The entry's header, if only its payload is damaged.
    pub(in crate::log) header: Option<RecordHeader>,
    /// The entries from this index on were requested in the current pass. Requests descend, because a peer may have
    /// dropped the first entries.
    requested_from: u64,
    /// Number of ticks since the read, or since the last copy of one of the entries has arrived.
    pub(in crate::log) ticks: u32,
    /// Number of ticks since a caller last waited for one of the entries.
    unneeded_ticks: u32,
}

/// All entries that cannot be read.
#[derive(Debug, Default)]
pub(in crate::log) struct DamagedReads(Vec<DamagedRead>);

/// Consecutive unreadable entries of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ShardDamage {
    pub(crate) shard: ShardId,
    /// The first of them.
    pub(crate) first: Index,
    /// Number of calls of [`Log::tick_repairs`](crate::log::Log::tick_repairs) in which their repair has made no
    /// progress.
    pub(crate) ticks: u32,
    /// Whether a caller has waited for one of the entries lately.
    pub(crate) is_needed: bool,
}

impl DamagedRead {
    /// Returns whether a caller has ever waited for one of the entries.
    pub(in crate::log) fn is_awaited(&self) -> bool {
        self.unneeded_ticks < u32::MAX
    }

    /// Returns the patch or the disk extent in which the log reads these entries.
    pub(in crate::log) fn source(&self, log: &ShardLog) -> Option<DiskExtent> {
        let index = Index(self.held(log).next()?);
        log.patches.find(EntryId { term: Term(self.term), index }).or(log.on_disk_from(index).first()).copied()
    }

    /// Returns the next of these entries that the current pass has not requested.
    pub(in crate::log) fn next_request(&mut self, among: &Range<u64>) -> Option<EntryId> {
        let end = self.requested_from.min(among.end);
        if end <= among.start {
            return None;
        }
        self.requested_from = end - 1;
        Some(EntryId { term: Term(self.term), index: Index(end - 1) })
    }

    /// Returns the entries that the shard still has in the same disk extent.
    pub(in crate::log) fn held(&self, log: &ShardLog) -> Range<u64> {
        let first = self.indexes.start.max(log.before.index.next().0);
        let is_in_log = first < self.indexes.end && first <= log.last.index.0;
        let extent = if is_in_log { log.on_disk_from(Index(first)).first() } else { None };
        let part = extent.filter(|it| it.place == self.extent).and_then(|it| it.part(self.term, &self.indexes));
        part.map_or(0..0, |part| part.indexes())
    }
}

impl DamagedReads {
    /// Adds damage that a read of these disk extents, or of a patch, has found. Returns whether any of it is new.
    pub(in crate::log) fn add(
        &mut self,
        shard: usize,
        log: &ShardLog,
        read: &[DiskExtent],
        damage: &DamagedEntries,
    ) -> bool {
        let DamagedEntries { term, indexes, place, header, .. } = damage;
        let count = self.0.len();
        for source in read.iter().filter_map(|extent| extent.part(*term, indexes)) {
            let is_patch = !source.is_lost() && log.patches.extents.iter().any(|patch| patch.place == source.place);
            let parts = log.patches.read_from(&source, is_patch);
            for extent in log.disk_extents.iter().filter(|extent| is_patch || extent.place == source.place) {
                for part in parts.iter().filter_map(|part| extent.part(*term, part)) {
                    self.insert(shard, &part, Some(*place), *header);
                }
            }
        }
        self.0.len() > count
    }

    /// Adds the entries of all lost extents of a shard, which starts their repair.
    pub(in crate::log) fn add_all_lost(&mut self, shard: usize, log: &ShardLog) {
        for extent in log.disk_extents.iter().filter(|extent| extent.is_lost()) {
            self.add_lost(shard, log, extent);
        }
    }

    /// Adds the entries of a lost extent that have no patch.
    pub(in crate::log) fn add_lost(&mut self, shard: usize, log: &ShardLog, extent: &DiskExtent) {
        let uncovered = log.patches.uncovered(extent.term, extent.indexes());
        for part in uncovered.iter().filter_map(|indexes| extent.part(extent.term, indexes)) {
            self.insert(shard, &part, None, None);
        }
    }

    /// Adds the entries of a part of a disk extent, as far as they are not known. A lost extent has no `damage`.
    fn insert(&mut self, shard: usize, part: &DiskExtent, damage: Option<LogPosition>, header: Option<RecordHeader>) {
        let (extent, term) = (part.place, part.term);
        let known = self.0.iter().filter(|known| (known.shard, known.extent, known.term) == (shard, extent, term));
        for indexes in subtract(part.indexes(), known.map(|known| known.indexes.clone()).collect()) {
            self.0.push(DamagedRead {
                shard,
                extent,
                term,
                requested_from: indexes.end,
                indexes,
                place: damage.unwrap_or(extent),
                is_lost: damage.is_none(),
                header,
                ticks: 0,
                unneeded_ticks: u32::MAX,
            });
        }
    }

    /// Forgets the damage of the entries that this patch has.
    pub(in crate::log) fn remove(&mut self, shard: usize, patch: &DiskExtent) {
        let is_hit = |read: &mut DamagedRead| read.shard == shard && patch.part(read.term, &read.indexes).is_some();
        let hit: Vec<DamagedRead> = self.0.extract_if(.., is_hit).collect();
        for read in hit {
            for indexes in subtract(read.indexes.clone(), alloc::vec![patch.indexes()]) {
                let requested_from = read.requested_from.clamp(indexes.start, indexes.end);
                self.0.push(DamagedRead { indexes, requested_from, ticks: 0, ..read.clone() });
            }
        }
    }

    /// Returns the position of the damage that this entry has, in the list.
    fn find(&self, log: &ShardLog, shard: usize, index: Index) -> Option<usize> {
        let has = |read: &DamagedRead| read.indexes.contains(&index.0) && read.held(log).contains(&index.0);
        self.0.iter().position(|read| read.shard == shard && has(read))
    }

    pub(in crate::log) fn contains(&self, log: &ShardLog, shard: usize, index: Index) -> bool {
        self.find(log, shard, index).is_some()
    }

    /// Notes that a caller waits for this entry, if it is damaged.
    pub(in crate::log) fn need(&mut self, log: &ShardLog, shard: usize, index: Index) {
        if let Some(at) = self.find(log, shard, index) {
            self.0[at].unneeded_ticks = 0;
        }
    }

    pub(in crate::log) fn get(&self, log: &ShardLog, shard: usize, index: Index) -> Option<&DamagedRead> {
        Some(&self.0[self.find(log, shard, index)?])
    }

    pub(in crate::log) fn all(&self) -> &[DamagedRead] {
        &self.0
    }

    pub(in crate::log) fn all_mut(&mut self) -> &mut [DamagedRead] {
        &mut self.0
    }

    /// Returns each range of unreadable entries that a shard still has.
    pub(in crate::log) fn by_shard(&self, logs: &[ShardLog]) -> impl Iterator<Item = ShardDamage> {
        self.0.iter().filter_map(|read| {
            let log = &logs[read.shard];
            let first = Index(read.held(log).next()?);
            Some(ShardDamage { shard: log.shard, first, ticks: read.ticks, is_needed: read.unneeded_ticks <= 2 })
        })
    }

    /// Moves the first `count` ranges to the end, and begins another pass in the ranges that were wholly requested.
    pub(in crate::log) fn rotate(&mut self, count: usize) {
        let count = count.min(self.0.len());
        self.0.rotate_left(count);
        for read in self.0.iter_mut().filter(|read| read.requested_from <= read.indexes.start) {
            read.requested_from = read.indexes.end;
        }
    }

    pub(in crate::log) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Forgets the damage in a range whose headers are whole, except in the records whose payload is still wanted.
    /// Returns whether there was any.
    pub(in crate::log) fn forget(
        &mut self,
        range: Range<LogPosition>,
        is_wanted: impl Fn(LogPosition) -> bool,
    ) -> bool {
        let stays = |read: &DamagedRead| read.is_lost || read.header.is_some() && is_wanted(read.place);
        self.0.extract_if(.., |read| range.contains(&read.place) && !stays(read)).count() > 0
    }

    /// Counts a tick, and forgets the entries that have left the log.
    pub(in crate::log) fn tick(&mut self, logs: &[ShardLog]) {
        self.0.retain_mut(|read| {
            read.indexes = read.held(&logs[read.shard]);
            read.ticks = read.ticks.saturating_add(1);
            read.unneeded_ticks = read.unneeded_ticks.saturating_add(1);
            !read.indexes.is_empty()
        });
    }
}
