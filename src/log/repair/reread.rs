//! Reads damaged entries from the log's own disk again while no peer sends them, because a read error may pass.
//!
//! One such read runs at a time. A pause follows a read that finds nothing, since a failing device answers slowly.

use alloc::vec::Vec;

use crate::io::Disk;
use crate::limits::{BATCH_BYTES_MAX, BLOCK_BYTES_MAX, CHUNK_BYTES};
use crate::log::format::batch::{BLOCK_BYTES_MIN, HEADER_BYTES};
use crate::log::format::record;
use crate::log::identity::LogIdentity;
use crate::log::read::damaged::DamagedReads;
use crate::log::read::reader::EntryReader;
use crate::log::repair::holes::LogHoles;
use crate::log::repair::in_place::OVERDUE_TICKS;
use crate::log::shards::disk_extent::{BatchRange, DiskExtent, ReadRegion};
use crate::log::shards::memory_extent::LogPosition;
use crate::log::shards::rewritten::push_copy;
use crate::log::shards::{ShardLog, Shards};
use crate::log::write::batch_writer::BatchWriter;
use crate::log::write::head::WriteHead;
use crate::types::{EntryId, ShardId};

const PAUSE_TICKS: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct RereadProgress {
    /// The last region that was read: an extent, or a part of a hole as an extent without entries.
    last: Option<DiskExtent>,
    /// The token of the read in flight, and the position of its shard.
    in_flight: Option<(u64, usize)>,
    idle_ticks: u32,
}

impl RereadProgress {
    /// Counts a tick. Returns whether a read is due.
    pub(super) fn tick(&mut self) -> bool {
        self.idle_ticks = self.idle_ticks.saturating_add(self.in_flight.is_none().into());
        self.idle_ticks >= PAUSE_TICKS
    }

    /// Takes the whole entries of a finished read, if this module has started it. Returns whether another read is due.
    pub(super) fn finish(
        &mut self,
        token: u64,
        bytes: &[u8],
        head: &WriteHead,
        shards: &mut Shards,
        damaged: &mut DamagedReads,
    ) -> bool {
        let finished = self.in_flight.take_if(|(own, _)| *own == token);
        let Some(((_, shard), source)) = finished.zip(self.last) else { return false };
        let offset = source.place.offset - source.place.offset % head.block as u32;
        let region = ReadRegion { begin: LogPosition { offset, ..source.place }, bytes };
        let has_found = match source.count {
            0 => keep_lost_entries(&region, &head.identity, shards, damaged),
            _ => clear_damage(&region, shard, source, &head.identity, shards, damaged),
        };
        if has_found {
            self.idle_ticks = PAUSE_TICKS;
        }
        has_found
    }

    /// Starts to read the region after the last region, or else the first region.
    pub(super) fn start(
        &mut self,
        disk: &mut impl Disk,
        writer: &BatchWriter,
        reader: &mut EntryReader,
        shards: &Shards,
        holes: &LogHoles,
    ) {
        let last = self.last.map(|last| (last.place, last.first));
        let segments = writer.head().first..writer.head().end;
        let regions = overdue_regions(reader.damaged(), shards, holes, writer.head().segment_bytes)
            .into_iter()
            .filter(|(_, it)| segments.contains(&it.place.segment.into()));
        let next = regions.min_by_key(|(_, it)| (Some((it.place, it.first)) <= last, it.place, it.first));
        // The cache gets an extent without entries, so that it neither keeps nor reports anything.
        if let Some((shard, region)) = next
            && writer.has_spare_chunk()
            && reader.check(disk, writer.pool(), shard, &region.with_count(0), None)
        {
            let in_flight = Some((reader.last_token(), shard));
            *self = RereadProgress { last: Some(region), in_flight, idle_ticks: 0 };
        }
    }
}

/// Returns the regions that may have overdue entries, each with the position of a shard.
fn overdue_regions(
    damaged: &DamagedReads,
    shards: &Shards,
    holes: &LogHoles,
    segment_bytes: u64,
) -> Vec<(usize, DiskExtent)> {
    let overdue = damaged.all().iter().filter(|read| read.ticks >= OVERDUE_TICKS);
    let sources = overdue.filter_map(|read| Some((read.shard, read.source(&shards.logs[read.shard])?)));
    let (lost, mut regions): (Vec<_>, Vec<_>) = sources.partition(|(_, source)| source.is_lost());
    // A start has never seen the lost entries, so any hole may have them. The parts overlap by the longest batch.
    let Some(&(shard, _)) = lost.first() else { return regions };
    for hole in holes.places() {
        let begin = hole.start.offset - hole.start.offset % BLOCK_BYTES_MAX as u32;
        for offset in (begin..hole.end.offset).step_by(BATCH_BYTES_MAX) {
            let len_bytes = (segment_bytes - u64::from(offset)).min(CHUNK_BYTES as u64) as u32;
            let part = DiskExtent::lost(0, 0..0, LogPosition { offset, ..hole.start });
            regions.push((shard, DiskExtent { len_bytes, ..part }));
        }
    }
    regions
}

/// Forgets the damage of the entries that are whole in their source again. Returns whether there were any.
fn clear_damage(
    region: &ReadRegion<'_>,
    shard: usize,
    source: DiskExtent,
    identity: &LogIdentity,
    shards: &Shards,
    damaged: &mut DamagedReads,
) -> bool {
    let found = region.find(identity, shards.logs[shard].shard, &[source]);
    let mut whole = Vec::new();
    for read in damaged.all() {
        if read.shard == shard && read.source(&shards.logs[read.shard]).is_some_and(|it| it.place == source.place) {
            let parts = found.extents.iter().filter_map(|it| source.part(it.term, &(it.first..it.end())));
            whole.extend(parts.filter_map(|part| part.part(read.term, &read.indexes)));
        }
    }
    for part in &whole {
        damaged.remove(shard, part);
    }
    !whole.is_empty()
}

/// Keeps the lost entries in the batches of a region as loose entries, which the next tick turns into patches.
/// Returns whether there were any.
fn keep_lost_entries(
    region: &ReadRegion<'_>,
    identity: &LogIdentity,
    shards: &mut Shards,
    damaged: &DamagedReads,
) -> bool {
    let mut has_found = false;
    for at in (0..region.bytes.len()).step_by(BLOCK_BYTES_MIN) {
        let Some(batch) = region.own_header(identity, region.begin.plus(at)) else { continue };
        let BatchRange { begin, end } = BatchRange::new(&batch);
        let mut place = begin.plus(HEADER_BYTES);
        while place < end
            && let Ok((entry, span_bytes)) = record::decode(region.bytes_from(place))
        {
            let id = entry.header.id();
            if let Some(shard) = shards.find(ShardId(entry.header.shard))
                && entry.header.is_entry()
                && has_no_place(&shards.logs[shard], shard, id, damaged)
            {
                push_copy(&mut shards.logs[shard].patches.loose, id, place, span_bytes as u32);
                has_found = true;
            }
            place = place.plus(span_bytes);
        }
    }
    has_found
}

/// Returns whether the shard has this entry, and knows no place of it.
fn has_no_place(log: &ShardLog, shard: usize, id: EntryId, damaged: &DamagedReads) -> bool {
    let source = damaged.get(log, shard, id.index).and_then(|read| read.source(log));
    source.is_some_and(|it| it.is_lost() && it.contains(id)) && !log.patches.loose.iter().any(|it| it.contains(id))
}
