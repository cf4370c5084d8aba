//! Entries read back from the disk, for followers and clients that lag behind the recent batches.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;

use crate::io::pool::{BufferPool, Chunk, Slice};
use crate::io::{Disk, DiskError, DiskRead, SegmentId};
use crate::limits::{CHUNK_BYTES, READS_IN_FLIGHT_MAX};
use crate::log::identity::LogIdentity;
use crate::log::read::crowd::{Crowd, ReadGrant};
use crate::log::read::damaged::DamagedReads;
use crate::log::read::search::DamageCause;
use crate::log::read::sweep::{SweepRead, Sweeps};
use crate::log::shards::disk_extent::{DiskExtent, FETCH_BYTES, ReadRegion};
use crate::log::shards::memory_extent::{LogPosition, MemoryExtent};
use crate::log::shards::{ShardLog, Shards};
use crate::log::write::batch_writer::BatchWriter;
use crate::types::{EntryId, Index, Term};

/// The fewest chunks with which sweeps read ahead.
const READ_AHEAD_CHUNKS_MIN: usize = 4;

/// Read in flight of a region of the log, for one shard.
#[derive(Debug)]
struct InFlightRead {
    token: u64,
    shard: usize,
    /// The entry that the read is for.
    index: Index,
    begin: LogPosition,
    len_bytes: usize,
    /// Disk extents in the region when the read began. Their entries are still there if they are superseded meanwhile.
    disk_extents: Vec<DiskExtent>,
    /// The hole from which the read keeps the whole entries as [`EntryReader::left_over`].
    hole: Option<Range<LogPosition>>,
}

/// Region in memory, and the entries that were found in it.
#[derive(Debug)]
struct CachedRead {
    begin: LogPosition,
    bytes: Slice,
    /// By shard, ascending by index. Superseded entries may remain: lookups are by term and index, so nothing finds
    /// them.
    extents: BTreeMap<usize, Vec<MemoryExtent>>,
    /// Turn in which the region was read or last used. Its memory stays until the end of that turn.
    turn: u64,
}

impl CachedRead {
    /// Returns the number of the extent that holds the entry.
    fn find_extent(&self, shard: usize, id: EntryId) -> Option<usize> {
        let extents = self.extents.get(&shard)?;
        let after = extents.partition_point(|extent| extent.first <= id.index.0);
        let number = after.checked_sub(1)?;
        let extent = &extents[number];
        (extent.term == id.term.0 && id.index.0 < extent.end()).then_some(number)
    }
}

/// The owner of the reads in flight, of their results, and of the damage that they have found. It uses a limited number
/// of chunks.
#[derive(Debug)]
pub(in crate::log) struct EntryReader {
    in_flight: Vec<InFlightRead>,
    cached: VecDeque<CachedRead>,
    chunks_max: usize,
    next_token: u64,
    turn: u64,
    sweeps: Sweeps,
    crowd: Crowd,
    /// Whether a read was rejected in this turn, so that callers must retry in the next one.
    has_rejected: bool,
    /// Shard that was rejected first, and the turn of its last attempt. It goes before the others.
    waiting: Option<(usize, u64)>,
    damaged: DamagedReads,
    /// Whole entries that checks have found in holes, as records.
    left_over: Vec<u8>,
}

impl EntryReader {
    pub(in crate::log) fn new(chunks_max: usize) -> EntryReader {
        assert!(chunks_max > 0, "reads need a chunk");
        EntryReader {
            in_flight: Vec::new(),
            cached: VecDeque::new(),
            chunks_max,
            next_token: 1,
            turn: 1,
            sweeps: Sweeps::default(),
            crowd: Crowd::new(4 * chunks_max.min(READS_IN_FLIGHT_MAX)),
            has_rejected: false,
            waiting: None,
            damaged: DamagedReads::default(),
            left_over: Vec::new(),
        }
    }

    /// Begins a turn, which releases all pinned entries. Returns whether callers should retry a rejected read.
    pub(in crate::log) fn begin_turn(&mut self) -> bool {
        self.turn += 1;
        self.crowd.begin_turn();
        core::mem::take(&mut self.has_rejected)
    }

    pub(in crate::log) fn damaged(&self) -> &DamagedReads {
        &self.damaged
    }

    pub(in crate::log) fn damaged_mut(&mut self) -> &mut DamagedReads {
        &mut self.damaged
    }

    pub(in crate::log) fn take_left_over(&mut self) -> Vec<u8> {
        core::mem::take(&mut self.left_over)
    }

    pub(super) fn sweeps(&self) -> &Sweeps {
        &self.sweeps
    }

    /// Returns the token of the oldest read in flight.
    pub(in crate::log) fn oldest(&self) -> Option<u64> {
        self.in_flight.iter().map(|fetching| fetching.token).min()
    }

    /// Returns the token of the last read that has started.
    pub(in crate::log) fn last_token(&self) -> u64 {
        self.next_token - 1
    }

    /// Returns whether a read of this segment is in flight.
    pub(in crate::log) fn is_reading(&self, segment: u32) -> bool {
        self.in_flight.iter().any(|fetching| fetching.begin.segment == segment)
    }

    /// Returns the numbers of the region and of the extent in it that hold the entry.
    fn find(&self, shard: usize, id: EntryId) -> Option<(usize, usize)> {
        let mut regions = self.cached.iter().enumerate();
        regions.find_map(|(region, fetched)| fetched.find_extent(shard, id).map(|number| (region, number)))
    }

    /// Returns the extents from the one that holds the entry on, with their bytes, or `None` if the entry is not
    /// cached. Another region may continue where they end.
    pub(super) fn extents_from(
        &self,
        shard: usize,
        id: EntryId,
    ) -> Option<impl Iterator<Item = (&MemoryExtent, &[u8])>> {
        let (region, number) = self.find(shard, id)?;
        let fetched = &self.cached[region];
        let with_bytes = |extent: &'_ MemoryExtent| {
            let at = (extent.place.offset - fetched.begin.offset) as usize;
            &fetched.bytes[at..at + extent.len_bytes as usize]
        };
        Some(fetched.extents[&shard][number..].iter().map(move |extent| (extent, with_bytes(extent))))
    }

    /// Keeps cached entries of one term in memory until the turn ends, from `first` up to `end` or to the first gap.
    pub(super) fn pin(&mut self, shard: usize, first: EntryId, end: Index) {
        let mut next = first;
        while next.index < end
            && let Some((region, _)) = self.find(shard, next)
        {
            let fetched = &mut self.cached[region];
            fetched.turn = self.turn;
            // A region's extents of one term are consecutive.
            let extents = &fetched.extents[&shard];
            let after = extents.partition_point(|extent| extent.term <= next.term.0);
            next.index = Index(extents[after - 1].end());
        }
    }

    /// Starts to read the disk extents from the one with `index` on, unless it is being read or there is no room.
    fn start(&mut self, disk: &mut impl Disk, pool: &BufferPool, shard: usize, log: &ShardLog, index: Index) {
        let id = EntryId { term: log.term_of(index), index };
        let on_disk = log.patches.find(id).map_or(log.on_disk_from(index), core::slice::from_ref);
        let is_reading = |fetching: &InFlightRead| {
            fetching.shard == shard && fetching.disk_extents.iter().any(|extent| extent.contains(id))
        };
        if self.in_flight.iter().any(is_reading) {
            return;
        }
        if let Some(lost) = on_disk.first().filter(|extent| extent.is_lost()) {
            self.damaged.add_lost(shard, log, lost);
            self.has_rejected = true;
            return;
        }
        self.start_extents(disk, pool, (shard, index), on_disk);
    }

    /// Starts to read the first of these extents, and the next ones that lie close to it. Returns whether it did.
    fn start_extents(
        &mut self,
        disk: &mut impl Disk,
        pool: &BufferPool,
        (shard, index): (usize, Index),
        on_disk: &[DiskExtent],
    ) -> bool {
        if !self.may_start(shard) {
            return false;
        }
        let block = disk.block_bytes() as u32;
        let place = on_disk.first().expect("entries in memory are not fetched").place;
        let begin = LogPosition { offset: place.offset - place.offset % block, ..place };
        let fits_read = |extent: &DiskExtent| {
            let is_near = extent.place.segment == begin.segment && extent.end_offset() <= begin.offset + FETCH_BYTES;
            is_near && !extent.is_lost()
        };
        // A rewritten extent can lie behind its successor.
        let more = on_disk.windows(2).take_while(|pair| pair[0].place < pair[1].place && fits_read(&pair[1])).count();
        let disk_extents = &on_disk[..=more];
        let len_bytes = (disk_extents[more].end_offset() - begin.offset).next_multiple_of(block) as usize;
        assert!(len_bytes <= CHUNK_BYTES, "a region and two blocks fit a chunk");
        let disk_extents = disk_extents.to_vec();
        let token = self.next_token;
        self.start_read(disk, pool, InFlightRead { token, shard, index, begin, len_bytes, disk_extents, hole: None })
    }

    /// Gives a read to the disk. Returns whether there was memory for it, and the disk has accepted it.
    fn start_read(&mut self, disk: &mut impl Disk, pool: &BufferPool, read: InFlightRead) -> bool {
        let InFlightRead { token, shard, begin, len_bytes, .. } = read;
        let segment = SegmentId(begin.segment.into());
        let request =
            pool.acquire().map(|into| DiskRead { token, segment, offset: begin.offset.into(), len_bytes, into });
        if request.is_none_or(|request| disk.read(request).is_err()) {
            self.reject(shard);
            return false;
        }
        self.next_token += 1;
        self.in_flight.push(read);
        assert!(self.in_flight.len() + self.cached.len() <= self.chunks_max, "reads keep to their part of the pool");
        true
    }

    /// Starts to read an entry that is not in memory, unless it is being read or other shards go first.
    pub(super) fn fetch(
        &mut self,
        disk: &mut impl Disk,
        writer: &BatchWriter,
        shard: usize,
        log: &ShardLog,
        index: Index,
    ) {
        let place = log.on_disk_from(index).first().expect("entries in memory are not fetched").place;
        let token = self.next_token;
        let grant = self.crowd.ask(shard, place);
        match grant {
            ReadGrant::Single => self.start(disk, writer.pool(), shard, log, index),
            ReadGrant::Sweep => self.sweep(disk, writer, shard, log, index, FETCH_BYTES as usize),
            ReadGrant::Wait => self.has_rejected = true,
        }
        if self.next_token != token {
            self.crowd.started(shard, grant);
        }
    }

    /// Starts to read about `wanted_bytes` for all shards from this entry on, or that entry alone if no sweep finds it.
    pub(super) fn sweep(
        &mut self,
        disk: &mut impl Disk,
        writer: &BatchWriter,
        shard: usize,
        log: &ShardLog,
        index: Index,
        wanted_bytes: usize,
    ) {
        let Some(extent) = log.on_disk_from(index).first() else { return };
        let id = EntryId { term: Term(extent.term), index };
        let is_elsewhere = extent.is_rewritten || extent.is_lost() || log.patches.find(id).is_some();
        if is_elsewhere || self.sweeps.has_missed(shard, id) {
            self.start(disk, writer.pool(), shard, log, index);
        } else if !self.sweeps.must_wait(self.sweeps.place_before(shard, index, extent)) && self.may_start(shard) {
            let sweep = self.sweeps.plan(writer, shard, id, extent, wanted_bytes);
            self.start_sweep(disk, writer, (shard, index), sweep);
        }
    }

    /// Starts the read that follows the last sweep, if it begins at one of these offsets of the log. It stays in the
    /// segment of this entry, which the log therefore still has.
    pub(super) fn sweep_ahead(
        &mut self,
        disk: &mut impl Disk,
        writer: &BatchWriter,
        (shard, log, index): (usize, &ShardLog, Index),
        offsets: Range<u64>,
        wanted_bytes: usize,
    ) {
        let Some(extent) = log.on_disk_from(index).first() else { return };
        // It must evict no region that is still to be sent, and delay no read that somebody waits for.
        let has_room = self.chunks_max >= READ_AHEAD_CHUNKS_MIN && self.in_flight.len() < self.chunks_max / 2;
        if has_room
            && !self.has_rejected
            && let Some(sweep) = self.sweeps.plan_ahead(writer, offsets, wanted_bytes)
            && sweep.begin.segment == extent.place.segment
            && self.may_start(shard)
        {
            self.start_sweep(disk, writer, (shard, index), sweep);
        }
    }

    fn start_sweep(&mut self, disk: &mut impl Disk, writer: &BatchWriter, entry: (usize, Index), sweep: SweepRead) {
        let (shard, index) = entry;
        let SweepRead { begin, len_bytes, .. } = sweep;
        let token = self.next_token;
        let read = InFlightRead { token, shard, index, begin, len_bytes, disk_extents: Vec::new(), hole: None };
        if self.start_read(disk, writer.pool(), read) {
            self.sweeps.started(token, sweep);
        }
    }

    /// Finds the entries of a finished read if it is a sweep. Returns whether it is.
    pub(in crate::log) fn complete_sweep(
        &mut self,
        token: u64,
        bytes: &Slice,
        identity: &LogIdentity,
        shards: &Shards,
    ) -> bool {
        let Some(extents) = self.sweeps.finish(token, bytes, identity, shards) else { return false };
        let begin = self.take_read(token).begin;
        self.cached.push_back(CachedRead { begin, bytes: bytes.clone(), extents, turn: self.turn });
        true
    }

    fn take_read(&mut self, token: u64) -> InFlightRead {
        let position = self.in_flight.iter().position(|read| read.token == token);
        self.in_flight.swap_remove(position.expect("a disk finishes only reads in flight"))
    }

    /// Returns whether a read for this shard may start now. It needs room, and no other shard may have waited longer.
    fn may_start(&mut self, shard: usize) -> bool {
        let first = self.waiting.is_none_or(|(waiting, asked)| waiting == shard || asked + 1 < self.turn);
        if first && self.in_flight.len() < READS_IN_FLIGHT_MAX && self.reclaim_chunk() {
            self.waiting = None;
            return true;
        }
        self.reject(shard);
        false
    }

    fn reject(&mut self, shard: usize) {
        self.has_rejected = true;
        match &mut self.waiting {
            Some((waiting, asked)) if *waiting != shard && *asked + 1 >= self.turn => {}
            waiting => *waiting = Some((shard, self.turn)),
        }
    }

    /// Returns whether the cache may use one more chunk. To make room, evicts the region that was used longest ago.
    fn reclaim_chunk(&mut self) -> bool {
        if self.in_flight.len() + self.cached.len() < self.chunks_max {
            return true;
        }
        let oldest = self.cached.iter().enumerate().min_by_key(|(_, fetched)| fetched.turn);
        match oldest.map(|(position, fetched)| (position, fetched.turn)) {
            Some((position, turn)) if turn < self.turn => {
                self.cached.remove(position);
                true
            }
            _ => false,
        }
    }

    /// Evicts all regions that were not used in this turn. Returns whether there were any.
    pub(in crate::log) fn evict(&mut self) -> bool {
        let before = self.cached.len();
        let turn = self.turn;
        self.cached.retain(|fetched| fetched.turn >= turn);
        self.cached.len() < before
    }

    /// Takes a chunk for an index or a repair. The smallest pool has no other chunk than the one for reads.
    pub(in crate::log) fn acquire(&mut self, pool: &BufferPool) -> Option<Chunk> {
        if pool.available() == 0 {
            self.evict();
        }
        pool.acquire()
    }

    /// Evicts everything, pinned or not.
    pub(in crate::log) fn clear(&mut self) {
        self.cached.clear();
    }

    /// Finds the entries of a finished read in `bytes`. Returns a description of each new damage, and its position if
    /// that is known.
    pub(in crate::log) fn complete(
        &mut self,
        token: u64,
        bytes: Slice,
        identity: &LogIdentity,
        shards: &mut Shards,
    ) -> Vec<(Option<LogPosition>, DiskError)> {
        let InFlightRead { shard, index, begin, disk_extents, hole, .. } = self.take_read(token);
        let log = &mut shards.logs[shard];
        let found = ReadRegion { begin, bytes: &bytes }.find(identity, log.shard, &disk_extents);
        let mut errors = Vec::new();
        for damage in &found.damage {
            if !self.damaged.add(shard, log, &disk_extents, damage) {
                continue;
            }
            let error = DiskError {
                operation: format!("read {} bytes of the log", bytes.len()),
                location: format!("segment {} at byte {}", damage.place.segment, damage.place.offset),
                cause: format!(
                    "shard {} is damaged from entry {} on: {}",
                    log.shard, damage.indexes.start, damage.cause
                ),
                no_space: false,
            };
            errors.push(((!matches!(damage.cause, DamageCause::Displaced)).then_some(damage.place), error));
        }
        if !errors.is_empty() {
            log.patches.loose.extend_from_slice(&found.loose);
        }
        let is_in_hole = |extent: &&MemoryExtent| hole.as_ref().is_some_and(|hole| hole.contains(&extent.place));
        for extent in found.extents.iter().filter(is_in_hole) {
            let at = (extent.place.offset - begin.offset) as usize;
            self.left_over.extend_from_slice(&bytes[at..at + extent.len_bytes as usize]);
        }
        let extents = if found.damage.is_empty() { found.extents } else { found.run_around(index.0).to_vec() };
        if !extents.is_empty() {
            let extents = BTreeMap::from([(shard, extents)]);
            self.cached.push_back(CachedRead { begin, bytes, extents, turn: self.turn });
        }
        errors
    }

    /// Starts to read one disk extent of a shard only to find its damage, although its entries may be cached. Returns
    /// whether the read has started.
    pub(in crate::log) fn check(
        &mut self,
        disk: &mut impl Disk,
        pool: &BufferPool,
        shard: usize,
        extent: &DiskExtent,
        hole: Option<Range<LogPosition>>,
    ) -> bool {
        let has_started = self.start_extents(disk, pool, (shard, Index(extent.first)), core::slice::from_ref(extent));
        if let Some(read) = self.in_flight.last_mut().filter(|_| has_started) {
            read.hole = hole;
        }
        has_started
    }

    pub(in crate::log) fn len_bytes(&self, token: u64) -> usize {
        let fetching = self.in_flight.iter().find(|fetching| fetching.token == token);
        fetching.expect("a disk finishes only reads in flight").len_bytes
    }
}
