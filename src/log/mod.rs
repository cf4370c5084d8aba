//! One log per lane. It holds the records and votes of all the lane's shards in one stream.
//!
//! # Format
//! A log is a sequence of *batches* in segments of equal size. A batch is one write: everything that the lane appended
//! between two submits. It begins at a fresh block, lies in one segment, and never changes. A batch that does
//! not fit the rest of a segment begins the next segment, at offset 0. After a move to a device with larger blocks,
//! batches begin at multiples of those.
//! ```text
//! segment n  | batch | batch | ... | batch | zeros          |
//! batch      | header 64 B | record | record | ... | zeros to a multiple of the block |
//!
//! header  0  header_crc    u32  CRC32C of bytes 4..64
//!         4  magic         u32  "PLMB"
//!         8  version       u8   of the format: 1; 2 once the log drops entries; 3 once it rewrites entries;
//!                               4 once it has a writer
//!         9  block_shift   u8   the block is 1 << block_shift bytes: 9 to 12
//!        10  lane          u16
//!        12  node          u32
//!        16  owner         u64  version 1: the cluster; later versions: random log id and first segment, u32 each
//!        24  sequence      u64  of the write: from 1, without gaps, over all segments
//!        32  durable       u64  the sequence up to which everything was durable when this batch was sealed
//!        40  previous_crc  u32  header_crc of the previous batch; 0 in the first
//!        44  records_crc   u32  CRC32C of the records' header_crc fields, one after another
//!        48  len_bytes     u32  of the records, their padding included
//!        52  offset        u32  of this batch in its segment
//!        56  segment       u32  that holds this batch
//!        60  incarnation   u32  one more at each opening of the log than in any header on the disk
//!        64  the records, one after another; each in the format of [`record`]
//! ```
//! Little-endian. `header_crc`, `magic`, `version` and `previous_crc` keep their offsets in every version, and so does
//! the log id from version 2 on. The headers form a chain by `previous_crc`. `records_crc` binds each header to every
//! byte of its records. So a batch can follow exactly one other batch. `log/open/cases.rs` has the decision table
//! for the end of a log.
//!
//! *Supersession.* A record whose index is not beyond the shard's last one replaces that entry and all later ones. Only
//! a shard's last vote counts.
//!
//! *Circular.* A log has a maximum number of segments. Then the oldest one is overwritten, once nobody needs its
//! entries any more ([`LogOptions::reclaim`]). `log/keeper/reclaim.rs` has the steps and their order. Needed entries
//! are written again at the head first: see `log/keeper/rewrite.rs`.
//!
//! *Damage.* A damaged batch gets its bytes back in place, or its entries are appended again: see
//! `log/repair/mod.rs`. Votes, terms and members also stand outside the log: see `log/journal/mod.rs`.
//!
//! # Memory
//! The newest batches stay in the chunks in which they were built, in at most half of the pool. Followers that keep up
//! are served from there. Older entries are read back, checked, and cached in at most a quarter of the pool.
//!
//! The positions of all entries stay in memory, too. Recent entries cost 44 bytes per memory extent: a shard's
//! consecutive entries in one batch. Older ones cost 48 bytes per disk extent, which covers up to 1 MiB of one segment
//! and one term. So a log of 1 GiB costs a shard 48 KiB, however short its records are. Spare capacity can double both.
//!
//! # Turns
//! [`Log::poll`] begins a turn. Entries that [`Log::span`] reports as ready stay in memory until the next turn.

mod api;
mod closing_mark;
mod events;
mod format;
mod identity;
#[cfg(any(feature = "sim", all(test, feature = "node")))]
mod invariants;
mod journal;
mod keeper;
mod metrics;
mod open;
mod options;
mod read;
mod repair;
#[cfg(any(feature = "node", feature = "sim"))]
pub(crate) mod restore;
mod shards;
mod space;
mod write;

#[cfg(test)]
pub(crate) mod tests;

use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::vec::Vec;

pub(crate) use self::closing_mark::ClosingMark;
pub use self::events::{LogEvent, NewEntry, NoRoom, RecoveredShard, RepairNote};
use self::format::batch;
pub(crate) use self::format::bundle;
#[cfg(any(feature = "sim", all(test, feature = "node")))]
pub(crate) use self::format::members::MembersHistory;
pub use self::format::members::{BaseContent, NamedMembers};
pub use self::format::{assemble, record};
#[cfg(any(feature = "node", feature = "sim"))]
pub(crate) use self::journal::first_journal;
#[cfg(any(test, feature = "sim"))]
pub(crate) use self::journal::journaled_terms;
use self::keeper::SpaceKeeper;
#[cfg(feature = "node")]
pub(crate) use self::keeper::room::record_bytes_max;
pub use self::keeper::usage::LogUsage;
use self::keeper::view::SpaceView;
pub use self::metrics::LogMetrics;
pub use self::open::error::{Gap, OpenError};
use self::open::recovery;
#[cfg(any(feature = "node", feature = "sim"))]
pub(crate) use self::open::salvage;
pub use self::open::verify;
pub use self::options::LogOptions;
pub(crate) use self::read::damaged::ShardDamage;
use self::read::fetch::EntryFetcher;
use self::read::reader::EntryReader;
use self::read::view::EntryView;
use self::repair::Repairer;
pub(crate) use self::repair::answers::{RoundEnd, SurveyAnswers, Surveyor};
pub use self::repair::decay;
pub(crate) use self::repair::in_place::OVERDUE_TICKS;
use self::repair::in_place::REPAIR_READ;
use self::repair::window::REPAIR_WRITE;
#[cfg(any(feature = "sim", all(test, feature = "node")))]
pub(crate) use self::shards::chain::{ChainMeans, ChainSearch};
use self::shards::memory_extent::MemoryExtent;
pub(crate) use self::shards::sketch::{DoubtfulStarts, LogSketch};
use self::shards::{ShardLog, Shards};
pub use self::space::retention::Reclaim;
pub(crate) use self::space::room::RecordClass;
pub use self::write::append::{ChecksumMismatch, ReservedEntry};
use self::write::batch_writer::BatchWriter;
use self::write::head::Priority;
use crate::io::pool::BufferPool;
use crate::io::{Disk, DiskEvent};
use crate::limits::{BLOCK_BYTES_MAX, SEGMENT_BYTES_MAX};
use crate::raft::effects::Span;
use crate::types::{EntryId, Index, KeepRule, ShardId};

/// Minimum number of chunks in a log's pool: one for new batches, two for recent ones, one for reads.
pub const POOL_CHUNKS_MIN: usize = 4;

/// One lane's log over its disk.
///
/// The log keeps the disk and the shards, and lends them to four owners for one call at a time. Each owner has private
/// fields. The journal belongs to the writer, because batches wait for it.
#[derive(Debug)]
pub struct Log<D> {
    disk: D,
    shards: Shards,
    writer: BatchWriter,
    reader: EntryReader,
    keeper: SpaceKeeper,
    repairer: Repairer,
    events: VecDeque<DiskEvent>,
    torn: Option<String>,
}

impl<D: Disk> Log<D> {
    /// Opens the log: reads the whole disk, cuts off a torn last write, and prepares for appends. An empty disk becomes
    /// a new log; then the call blocks until the first segment exists.
    ///
    /// # Panics
    /// If the pool has fewer free chunks than [`POOL_CHUNKS_MIN`], or the disk's sizes are out of bounds.
    pub fn open(disk: D, pool: BufferPool, options: LogOptions) -> Result<(Log<D>, Vec<RecoveredShard>), OpenError> {
        Log::open_as(disk, pool, options, false, ClosingMark::default())
    }

    /// Like [`Log::open`]. With `has_peers`, the log also opens with damage that it can repair with their help.
    pub(crate) fn open_as(
        mut disk: D,
        pool: BufferPool,
        options: LogOptions,
        has_peers: bool,
        closed: ClosingMark,
    ) -> Result<(Log<D>, Vec<RecoveredShard>), OpenError> {
        let block = disk.block_bytes();
        assert!(block.is_power_of_two() && (batch::BLOCK_BYTES_MIN..=BLOCK_BYTES_MAX).contains(&block));
        let size = disk.segment_bytes();
        assert!(size <= SEGMENT_BYTES_MAX && size.is_multiple_of(BLOCK_BYTES_MAX as u64), "segment of {size} bytes");
        assert!(pool.available() >= POOL_CHUNKS_MIN, "a log needs {POOL_CHUNKS_MIN} free chunks");

        let mut recovered = recovery::recover_all(&mut disk, &pool, &options, has_peers, closed)?;
        let proof = recovery::sync(&mut disk, recovered.sequence)?;
        let recovered_shards = recovered.shards.logs.iter().map(|log| recovery::recovered_shard(log, &proof)).collect();

        let reader = EntryReader::new((pool.chunk_count() / 4).max(1));
        let writer = BatchWriter::new(&disk, pool, &options, &mut recovered).map_err(OpenError::Disk)?;
        let mut log = Log {
            repairer: Repairer::new(has_peers, &recovered, proof),
            shards: recovered.shards,
            keeper: SpaceKeeper::new(writer.head()),
            writer,
            reader,
            events: VecDeque::new(),
            torn: recovered.torn,
            disk,
        };
        log.await_first_segment()?;
        let rule = if options.reclaim == Reclaim::Oldest { KeepRule::Oldest } else { KeepRule::Checkpointed };
        for position in 0..log.shards.logs.len() {
            log.set_rule(log.shards.logs[position].shard, rule);
            log.reader.damaged_mut().add_all_lost(position, &log.shards.logs[position]);
        }
        if recovered.is_end_doubtful {
            // The next write destroys the reason for the doubt, so the votes must say it.
            for position in 0..log.shards.logs.len() {
                log.writer.append_vote_again(&mut log.disk, &mut log.shards, position, Priority::High);
            }
        }
        Ok((log, recovered_shards))
    }

    fn await_first_segment(&mut self) -> Result<(), OpenError> {
        self.writer.create_segments(&mut self.disk);
        while !self.writer.head().has_segment() {
            let mut failed = None;
            self.poll(&mut |event| {
                // A log cannot start without its first segment, so a lack of space is an error here.
                if let LogEvent::Failed(error) | LogEvent::NoSpace(error) = event {
                    failed = Some(error);
                }
            });
            if let Some(error) = failed {
                return Err(OpenError::Disk(error));
            }
            core::hint::spin_loop();
        }
        Ok(())
    }

    /// Processes finished disk operations and reports events to `sink`. Returns the number of disk events. Begins a new
    /// turn: entries that [`Log::span`] reported as ready before may leave memory.
    #[inline]
    pub fn poll(&mut self, sink: &mut impl FnMut(LogEvent)) -> usize {
        if self.writer.has_ended() {
            return 0;
        }
        let mut fetched = self.reader.begin_turn();
        let had_space = self.writer.head().no_space.is_none();
        let found = self.disk.poll(&mut |event| self.events.push_back(event));
        while let Some(event) = self.events.pop_front() {
            if !self.writer.has_failed() {
                fetched |= self.handle_event(event, sink);
            }
        }
        if self.writer.report_durable(&self.shards.logs, sink) {
            self.keeper.adopt_durable_copies(self.writer.head().durable, &mut self.shards);
        }
        if !self.writer.has_failed() {
            self.writer.resume_writes(&mut self.disk, &self.shards);
            self.writer.reclaim_chunks(&mut self.shards, || self.reader.evict());
            // An index would hide a doubt from the next start.
            if self.writer.is_index_due()
                && !self.repairer.doubts().has_any()
                && let Some(chunk) = self.reader.acquire(self.writer.pool())
            {
                self.writer.write_index(&mut self.disk, &self.shards, chunk);
            }
            if self.has_repairs() {
                fetched |= self.continue_repairs(sink);
            }
        }
        if fetched {
            sink(LogEvent::Fetched);
        }
        match &self.writer.head().no_space {
            Some(error) if had_space => sink(LogEvent::NoSpace(error.clone())),
            None if !had_space => sink(LogEvent::SpaceFreed),
            _ => {}
        }
        if let Some(error) = self.writer.take_failure() {
            sink(LogEvent::Failed(error));
        }
        found
    }

    /// Processes one event. Returns whether a read has ended.
    fn handle_event(&mut self, event: DiskEvent, sink: &mut impl FnMut(LogEvent)) -> bool {
        match event {
            DiskEvent::Written(proof) if proof.sequence() == REPAIR_WRITE => {
                return self.repairer.note_written(&self.disk, &mut self.writer, self.reader.damaged_mut(), sink);
            }
            DiskEvent::Written(proof) => self.writer.note_written(&mut self.disk, &self.shards, proof),
            DiskEvent::SegmentCreated(segment) => self.writer.note_segment_created(&mut self.disk, segment),
            DiskEvent::SegmentDelayed { segment, error } => self.writer.note_segment_delayed(segment, error),
            DiskEvent::Failed(error) => self.writer.fail(error),
            DiskEvent::Read { token: REPAIR_READ, chunk } => {
                let damaged = self.reader.damaged_mut();
                return self.repairer.finish_read(chunk, &self.disk, &self.shards, &mut self.writer, damaged, sink);
            }
            DiskEvent::Read { token, mut chunk } => {
                let bytes = chunk.freeze(self.reader.len_bytes(token));
                if self.reader.complete_sweep(token, &bytes, &self.writer.head().identity, &self.shards) {
                    return true;
                }
                self.repairer.finish_reread(
                    token,
                    &bytes,
                    &mut self.disk,
                    &mut self.shards,
                    &self.writer,
                    &mut self.reader,
                );
                for (place, error) in self.reader.complete(token, bytes, &self.writer.head().identity, &mut self.shards)
                {
                    if place.is_none_or(|place| self.repairer.add_from_read(place)) {
                        sink(LogEvent::Damaged(error));
                    }
                }
                return true;
            }
        }
        false
    }

    /// Returns whether [`Log::tick_repairs`] has work.
    #[inline]
    pub(crate) fn has_repairs(&self) -> bool {
        !self.repairer.is_idle() || !self.reader.damaged().is_empty()
    }

    /// Takes the next steps of all repairs. Returns whether entries have become readable.
    #[cold]
    fn continue_repairs(&mut self, sink: &mut impl FnMut(LogEvent)) -> bool {
        let Log { disk, shards, writer, reader, keeper, repairer, .. } = self;
        repairer.advance(disk, shards, writer, reader, sink);
        let room = SpaceView::new(keeper, writer, shards).patch_room();
        let has_patched = repairer.advance_patches(disk, shards, writer, reader.damaged_mut(), room, sink);
        if has_patched {
            keeper.count_soon();
        }
        has_patched
    }

    /// Evicts all durable entries from memory, so that later reads go to the disk. Entries that [`Log::span`] reported
    /// as ready in this turn leave memory, too. For the simulator and tests.
    pub fn evict_durable(&mut self) {
        self.writer.evict_durable(&mut self.shards);
        self.reader.clear();
    }

    /// Returns a description of the last write if opening cut it off as incomplete. A crash during the write causes
    /// that, but so does damage to the last records before a crash under load.
    pub fn torn_write(&self) -> Option<&str> {
        self.torn.as_deref()
    }

    /// Returns the log of one shard, to read its facts.
    #[inline]
    pub(crate) fn shard(&self, shard: ShardId) -> &ShardLog {
        &self.shards.logs[self.shards.position_of(shard)]
    }

    /// Returns the shard's first index. Earlier entries were dropped.
    pub fn first(&self, shard: ShardId) -> Index {
        self.shard(shard).before.index.next()
    }

    /// Returns the shard's last entry, durable or not.
    pub fn last(&self, shard: ShardId) -> EntryId {
        self.shard(shard).last
    }

    /// Returns whether the log has reached its limit of writes in flight.
    pub fn is_saturated(&self) -> bool {
        self.writer.is_saturated(&self.shards)
    }

    /// Returns whether everything that was appended is durable.
    pub fn is_flushed(&self) -> bool {
        self.writer.is_flushed()
    }

    /// Returns whether any shard of the log may have a writer.
    #[inline]
    pub(crate) fn has_writers(&self) -> bool {
        self.writer.head().has_writers()
    }

    /// Returns how many entries from `from` on can be read from memory. The span ends at `bytes_max` or where the term
    /// changes, and is valid until the next [`Log::poll`]. Starts to fetch entries that are only on the disk.
    ///
    /// A first entry that is longer than `bytes_max` is a span by itself.
    ///
    /// A damaged entry is being fetched until it is repaired. `EntryView::is_unreadable` tells the difference.
    ///
    /// # Panics
    /// If the shard has no entry `from`.
    #[inline]
    pub fn span(&mut self, shard: ShardId, from: Index, bytes_max: usize) -> Span {
        if self.writer.has_failed() {
            // Entries that were appended after the failure are not in memory.
            return Span::Fetching;
        }
        let position = self.shards.position_of(shard);
        match self.shards.logs[position].newest_extent(from) {
            Some(&MemoryExtent { count, len_bytes, .. }) if len_bytes as usize <= bytes_max => {
                Span::Ready { count: count.into(), bytes: len_bytes as usize }
            }
            _ => self.search_span(position, from, bytes_max),
        }
    }

    #[inline(never)]
    fn search_span(&mut self, position: usize, from: Index, bytes_max: usize) -> Span {
        self.fetcher().span(position, from, bytes_max)
    }

    /// Returns the entries that are in memory.
    #[inline]
    pub(crate) fn entries(&self) -> EntryView<'_> {
        EntryView::new(&self.shards, &self.writer, &self.reader)
    }

    /// Returns the means to read entries from the disk.
    #[inline]
    pub(crate) fn fetcher(&mut self) -> EntryFetcher<'_, D> {
        EntryFetcher::new(&mut self.disk, &self.shards, &self.writer, &mut self.reader)
    }

    /// Returns the log's room and usage.
    #[inline]
    pub(crate) fn space(&self) -> SpaceView<'_> {
        SpaceView::new(&self.keeper, &self.writer, &self.shards)
    }

    /// Returns the owner of the batches, to read the progress of their writes and the room for short records.
    #[inline]
    pub(crate) fn writer(&self) -> &BatchWriter {
        &self.writer
    }

    /// Returns the owner of the batches, for the changes that concern no other owner.
    #[inline]
    pub(crate) fn writer_mut(&mut self) -> &mut BatchWriter {
        &mut self.writer
    }

    /// Returns the owner of the repairs.
    pub(crate) fn repairer(&self) -> &Repairer {
        &self.repairer
    }

    /// Returns the owner of the repairs, for the changes that concern no other owner.
    pub(crate) fn repairer_mut(&mut self) -> &mut Repairer {
        &mut self.repairer
    }

    /// Returns the disk.
    pub fn disk(&self) -> &D {
        &self.disk
    }

    /// Returns the disk, to poll it by other means or to read its metrics. Only the log may write to it.
    pub fn disk_mut(&mut self) -> &mut D {
        &mut self.disk
    }
}
