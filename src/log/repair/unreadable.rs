//! Entries that reads have found damaged. The log does not read them again before their repair.

use alloc::vec::Vec;
use core::ops::Range;

use crate::io::Disk;
use crate::log::Log;
use crate::log::record::RecordHeader;
use crate::log::shards::ShardLog;
use crate::log::shards::disk_extent::{CorruptEntry, DiskExtent};
use crate::log::shards::memory_extent::LogPosition;
use crate::types::{Index, ShardId};

/// Consecutive entries of one disk extent that cannot be read.
#[derive(Debug)]
struct DamagedRead {
    shard: usize,
    /// Position of the disk extent.
    extent: LogPosition,
    indexes: Range<u64>,
    /// Position of the damage.
    place: LogPosition,
    /// The entry's header, if only its payload is damaged.
    header: Option<RecordHeader>,
    /// Number of ticks since the read.
    ticks: u32,
    /// Value of `ticks` when a caller last waited for one of the entries.
    needed_at: Option<u32>,
}

/// All entries that reads have found damaged.
#[derive(Debug, Default)]
pub(in crate::log) struct DamagedReads(Vec<DamagedRead>);

/// Consecutive unreadable entries of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ShardDamage {
    pub(crate) shard: ShardId,
    /// The first of them.
    pub(crate) first: Index,
    /// Number of calls of [`Log::tick_repairs`] since a read has found the damage.
    pub(crate) ticks: u32,
    /// Whether a caller has waited for one of the entries lately.
    pub(crate) is_needed: bool,
}

impl DamagedReads {
    /// Adds damage that a read of these disk extents has found. Without headers, the rest of its extent is unreadable.
    pub(in crate::log) fn add(&mut self, shard: usize, extents: &[DiskExtent], damage: &CorruptEntry) {
        let CorruptEntry { entry, place, header, .. } = *damage;
        let extent = extents.iter().find(|extent| extent.contains(entry)).expect("a read searches its extents");
        let indexes = entry.index.0..if header.is_some() { entry.index.0 + 1 } else { extent.end() };
        if !self.0.iter().any(|known| (known.extent, &known.indexes) == (extent.place, &indexes)) {
            let extent = extent.place;
            self.0.push(DamagedRead { shard, extent, indexes, place, header, ticks: 0, needed_at: None });
        }
    }

    /// Returns the position of the damage that this entry has, in the list.
    fn find(&self, log: &ShardLog, index: Index) -> Option<usize> {
        self.0.iter().position(|read| {
            read.indexes.contains(&index.0) && log.on_disk_from(index).first().is_some_and(|it| it.place == read.extent)
        })
    }

    pub(in crate::log) fn contains(&self, log: &ShardLog, index: Index) -> bool {
        self.find(log, index).is_some()
    }

    /// Notes that a caller waits for this entry, if it is damaged.
    pub(in crate::log) fn need(&mut self, log: &ShardLog, index: Index) {
        if let Some(at) = self.find(log, index) {
            self.0[at].needed_at = Some(self.0[at].ticks);
        }
    }

    /// Forgets the damage in a range whose headers are whole, except in the records whose payload is still wanted.
    pub(in crate::log) fn forget(&mut self, range: Range<LogPosition>, is_wanted: impl Fn(LogPosition) -> bool) {
        self.0.retain(|read| !range.contains(&read.place) || read.header.is_some() && is_wanted(read.place));
    }

    /// Counts a tick, and forgets the damage before the log's first segment.
    pub(in crate::log) fn tick(&mut self, first_segment: u64) {
        self.0.retain(|read| u64::from(read.place.segment) >= first_segment);
        for read in &mut self.0 {
            read.ticks = read.ticks.saturating_add(1);
        }
    }
}

impl<D: Disk> Log<D> {
    /// Returns for how many calls of [`Log::tick_repairs`] this entry has been unreadable, if it is.
    pub(crate) fn unreadable_ticks(&self, shard: ShardId, index: Index) -> Option<u32> {
        self.damaged_read(shard, index).map(|read| read.ticks)
    }

    /// Returns the header of an entry whose payload alone is unreadable.
    pub(crate) fn unreadable_header(&self, shard: ShardId, index: Index) -> Option<RecordHeader> {
        self.damaged_read(shard, index)?.header
    }

    fn damaged_read(&self, shard: ShardId, index: Index) -> Option<&DamagedRead> {
        let damaged = &self.read_cache.damaged;
        let at = damaged.find(&self.shards.logs[self.shards.position_of(shard)], index)?;
        Some(&damaged.0[at])
    }

    /// Returns each range of unreadable entries that a shard still has.
    pub(crate) fn shard_damage(&self) -> impl Iterator<Item = ShardDamage> {
        self.read_cache.damaged.0.iter().filter_map(|read| {
            let log = &self.shards.logs[read.shard];
            let first = Index(read.indexes.start).max(log.before.index.next());
            let is_held = first <= log.last.index && self.read_cache.damaged.contains(log, first);
            let is_needed = read.needed_at.is_some_and(|at| read.ticks - at <= 2);
            is_held.then_some(ShardDamage { shard: log.shard, first, ticks: read.ticks, is_needed })
        })
    }
}
