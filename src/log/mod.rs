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
//! entries any more ([`LogOptions::reclaim`]). `log/write/reclaim.rs` has the steps and their order. Needed entries
//! are written again at the head first: see `log/write/rewrite.rs`.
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
mod events;
mod format;
mod identity;
#[cfg(any(feature = "sim", all(test, feature = "node")))]
mod invariants;
mod journal;
mod metrics;
mod open;
mod options;
mod read;
mod repair;
mod shards;
mod space;
mod write;

#[cfg(test)]
pub(crate) mod tests;

pub use self::events::{LogEvent, NewEntry, NoRoom, RecoveredShard, RepairNote};

use alloc::string::String;
use alloc::vec::Vec;

use self::format::batch;
pub(crate) use self::format::bundle;
use self::format::index::{INDEX_WRITE, IndexQueue};
#[cfg(any(feature = "sim", all(test, feature = "node")))]
pub(crate) use self::format::members::MembersHistory;
pub use self::format::members::{BaseContent, NamedMembers};
pub use self::format::{assemble, record};
use self::journal::LogJournal;
pub use self::metrics::{LogMetrics, LogUsage};
pub use self::open::error::OpenError;
pub use self::open::gap::Gap;
use self::open::recovery;
#[cfg(any(feature = "node", feature = "sim"))]
pub(crate) use self::open::salvage;
pub use self::open::verify;
pub use self::options::LogOptions;
use self::read::cache::ReadCache;
use self::read::recent_batches::RecentBatches;
pub(crate) use self::repair::OVERDUE_TICKS;
pub(crate) use self::repair::answers::{RoundEnd, SurveyAnswers, Surveyor};
pub use self::repair::decay;
use self::repair::doubts::OpenDoubts;
pub(crate) use self::repair::unreadable::ShardDamage;
use self::repair::{REPAIR_READ, REPAIR_WRITE, Repairs};
pub(crate) use self::shards::chain::ChainMeans;
#[cfg(any(feature = "sim", all(test, feature = "node")))]
pub(crate) use self::shards::chain::ChainSearch;
pub(crate) use self::shards::sketch::{DoubtfulStarts, LogSketch};
use self::shards::{ShardLog, Shards};
use self::space::needed::NeededBytes;
pub use self::space::retention::Reclaim;
pub(crate) use self::space::room::RecordClass;
use self::write::append::OpenBatch;
pub use self::write::append::{ChecksumMismatch, ReservedEntry};
use self::write::head::WriteHead;
use self::write::in_flight::InFlightWrites;
pub(crate) use self::write::proof::ClosingMark;
use self::write::reclaim::ReclaimProgress;
#[cfg(any(feature = "node", feature = "sim"))]
pub(crate) use self::write::restore;
use self::write::rewrite::Rewrites;
#[cfg(feature = "node")]
pub(crate) use self::write::room::record_bytes_max;
use self::write::window::WriteWindow;
use crate::io::pool::{BufferPool, Chunk};
use crate::io::{Disk, DiskError, DiskEvent, DiskWrite, Full, JOURNAL_WRITE};
use crate::limits::{BLOCK_BYTES_MAX, SEGMENT_BYTES_MAX, WRITES_IN_FLIGHT_MAX};
use crate::types::{EntryId, Index, KeepRule, ShardId};

/// Minimum number of chunks in a log's pool: one for new batches, two for recent ones, one for reads.
pub const POOL_CHUNKS_MIN: usize = 4;

/// One lane's log over its disk.
#[derive(Debug)]
pub struct Log<D> {
    disk: D,
    pool: BufferPool,
    shards: Shards,
    head: WriteHead,
    /// The newest segment with a patch.
    patched_segment: Option<u32>,
    /// Batch that is being filled, at the beginning of `chunk`'s spare room.
    open_batch: Option<OpenBatch>,
    /// Whether a submit waits because too many writes are in flight.
    is_submit_delayed: bool,
    window: WriteWindow,
    chunk: Option<Chunk>,
    /// Next chunk to fill. It is acquired early, so that no append depends on an eviction in the middle of a turn.
    spare_chunk: Option<Chunk>,
    in_flight: InFlightWrites,
    /// Writes that the disk rejected, to be retried in order.
    retry_queue: alloc::collections::VecDeque<DiskWrite>,
    recent: RecentBatches,
    read_cache: ReadCache,
    reclaim: ReclaimProgress,
    needed: NeededBytes,
    rewrites: Rewrites,
    indexes: IndexQueue,
    repairs: Repairs,
    doubts: OpenDoubts,
    journal: LogJournal,
    events: alloc::collections::VecDeque<DiskEvent>,
    health: Health,
    torn: Option<String>,
}

#[derive(Debug)]
enum Health {
    Good,
    /// Failed, and not reported yet.
    Failed(DiskError),
    /// Failed and reported. Nothing uses the disk any more.
    Reported,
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

        let recovered = recovery::recover_all(&mut disk, &pool, &options, has_peers, closed)?;
        let proof = recovery::sync(&mut disk, recovered.sequence)?;
        let recovered_shards = recovered.shards.logs.iter().map(|log| recovery::recovered_shard(log, &proof)).collect();

        let head = WriteHead::new(&disk, &options, &recovered, &disk.segments().map_err(OpenError::Disk)?);
        let mut log = Log {
            in_flight: InFlightWrites::new(recovered.shards.logs.len()),
            repairs: Repairs::new(has_peers, &recovered.damaged, &recovered.shards.holes),
            doubts: OpenDoubts::new(&recovered.shards, proof),
            journal: LogJournal::new(head.identity, head.sequence),
            patched_segment: recovered.shards.patched_segment(),
            shards: recovered.shards,
            needed: NeededBytes::new(&head.lengths()),
            rewrites: Rewrites::default(),
            head,
            open_batch: None,
            is_submit_delayed: false,
            window: WriteWindow::new(),
            chunk: None,
            spare_chunk: pool.acquire(),
            retry_queue: alloc::collections::VecDeque::new(),
            recent: RecentBatches::default(),
            read_cache: ReadCache::new((pool.chunk_count() / 4).max(1)),
            reclaim: ReclaimProgress::default(),
            indexes: recovered.indexes,
            events: alloc::collections::VecDeque::new(),
            health: Health::Good,
            torn: recovered.torn,
            disk,
            pool,
        };
        log.await_first_segment()?;
        let rule = if options.reclaim == Reclaim::Oldest { KeepRule::Oldest } else { KeepRule::Checkpointed };
        for position in 0..log.shards.logs.len() {
            log.set_rule(log.shards.logs[position].shard, rule);
            log.note_lost_entries(position);
        }
        if recovered.is_end_doubtful {
            log.note_doubts();
        }
        Ok((log, recovered_shards))
    }

    fn await_first_segment(&mut self) -> Result<(), OpenError> {
        self.check_segment_numbers().map_err(OpenError::Disk)?;
        self.head.create_segments(&mut self.disk);
        while !self.head.has_segment() {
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
        if matches!(self.health, Health::Reported) {
            return 0;
        }
        let mut fetched = self.read_cache.begin_turn();
        let had_space = self.head.no_space.is_none();
        let found = self.disk.poll(&mut |event| self.events.push_back(event));
        while let Some(event) = self.events.pop_front() {
            if matches!(self.health, Health::Good) {
                fetched |= self.handle_event(event, sink);
            }
        }
        if let Some(durable) = self.in_flight.pop_durable(&self.shards.logs, sink) {
            self.head.durable = durable;
            self.window.on_durable(durable);
            self.adopt_durable_copies();
        }
        if matches!(self.health, Health::Good) {
            self.resume_writes();
            self.reclaim_chunks();
            self.write_index();
            if self.has_repairs() {
                fetched |= self.continue_repairs(sink);
            }
        }
        if fetched {
            sink(LogEvent::Fetched);
        }
        match &self.head.no_space {
            Some(error) if had_space => sink(LogEvent::NoSpace(error.clone())),
            None if !had_space => sink(LogEvent::SpaceFreed),
            _ => {}
        }
        if matches!(self.health, Health::Failed(_))
            && let Health::Failed(error) = core::mem::replace(&mut self.health, Health::Reported)
        {
            sink(LogEvent::Failed(error));
        }
        found
    }

    /// Processes one event. Returns whether a read has ended.
    fn handle_event(&mut self, event: DiskEvent, sink: &mut impl FnMut(LogEvent)) -> bool {
        match event {
            DiskEvent::Written(proof) if proof.sequence() == INDEX_WRITE => self.indexes.written(),
            DiskEvent::Written(proof) if proof.sequence() == REPAIR_WRITE => return self.repair_written(sink),
            DiskEvent::Written(proof) if proof.sequence() == JOURNAL_WRITE => {
                self.journal.note_written();
                self.write_journal();
            }
            DiskEvent::Written(proof) => self.in_flight.complete(proof),
            DiskEvent::SegmentCreated(segment) => {
                self.head.segment_created(segment, &mut self.disk);
                self.check_segment_numbers().unwrap_or_else(|error| self.fail(error));
            }
            DiskEvent::Failed(error) => self.fail(error),
            DiskEvent::Read { token: REPAIR_READ, chunk } => return self.finish_repair_read(chunk, sink),
            DiskEvent::Read { token, mut chunk } => {
                let bytes = chunk.freeze(self.read_cache.len_bytes(token));
                if self.complete_sweep(token, &bytes) {
                    return true;
                }
                self.finish_reread(token, &bytes);
                for (place, error) in self.read_cache.complete(token, bytes, &self.head.identity, &mut self.shards) {
                    if place.is_none_or(|place| self.repairs.add_from_read(place)) {
                        sink(LogEvent::Damaged(error));
                    }
                }
                return true;
            }
            DiskEvent::SegmentDelayed { segment, error } => self.head.segment_delayed(segment, error),
        }
        false
    }

    #[inline]
    fn resume_writes(&mut self) {
        let may_start =
            |write: &mut DiskWrite| !self.repairs.is_clearing() && !self.journal.holds_back(write.sequence.0);
        while let Some(write) = self.retry_queue.pop_front_if(may_start) {
            if let Err(Full(write)) = self.disk.write(write) {
                self.retry_queue.push_front(write);
                return;
            }
        }
        if self.is_submit_delayed {
            self.submit();
        }
    }

    /// Evicts the oldest chunks, so that the next turn finds one for new batches and one for reads.
    #[inline]
    fn reclaim_chunks(&mut self) {
        let tail_max = (self.pool.chunk_count() / 2).max(2);
        while self.recent.chunks() > tail_max && self.evict_chunk() {}
        while self.spare_chunk.is_none() {
            self.spare_chunk = self.pool.acquire();
            if self.spare_chunk.is_none() && !self.evict_chunk() && !self.read_cache.evict() {
                return;
            }
        }
    }

    fn evict_chunk(&mut self) -> bool {
        self.recent.evict_chunk(self.head.durable, &mut self.shards)
    }

    /// Evicts all durable entries from memory, so that later reads go to the disk. Entries that [`Log::span`] reported
    /// as ready in this turn leave memory, too. For the simulator and tests.
    pub fn evict_durable(&mut self) {
        self.recent.evict_durable(self.head.durable, &mut self.shards);
        self.read_cache.clear();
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

    /// Returns the sequence of the oldest write that is not durable yet.
    pub fn oldest_write(&self) -> Option<u64> {
        self.in_flight.oldest()
    }

    /// Returns the sequence of the write that has the last appended record.
    pub(crate) fn newest_write(&self) -> u64 {
        self.open_batch.as_ref().map_or(self.head.sequence, |open| open.sequence)
    }

    /// Returns whether the write with this sequence is durable.
    pub(crate) fn is_written(&self, sequence: u64) -> bool {
        sequence <= self.head.durable
    }

    /// Returns the length of the oldest write in flight, and of the later writes that the disk has finished before it.
    pub(crate) fn oldest_work_bytes(&self) -> usize {
        self.in_flight.oldest_work_bytes()
    }

    /// Returns the length of all writes that are not durable yet.
    pub(crate) fn in_flight_bytes(&self) -> usize {
        self.in_flight.len_bytes()
    }

    /// Returns the token of the oldest read in flight.
    pub fn oldest_read(&self) -> Option<u64> {
        self.read_cache.oldest()
    }

    /// Returns whether the log has reached its limit of writes in flight. A log that writes one batch at a time counts
    /// the writes that it has joined, if other nodes have committed entries that it has not begun to write.
    pub fn is_saturated(&self) -> bool {
        let is_behind = self.window.backlog() >= WRITES_IN_FLIGHT_MAX && self.holds_back_committed();
        self.in_flight.len() >= WRITES_IN_FLIGHT_MAX || is_behind
    }

    /// Returns whether everything that was appended is durable.
    pub fn is_flushed(&self) -> bool {
        self.open_batch.is_none() && self.in_flight.len() == 0
    }

    /// Returns the disk.
    pub fn disk(&self) -> &D {
        &self.disk
    }

    /// Returns the disk, to poll it by other means or to read its metrics. Only the log may write to it.
    pub fn disk_mut(&mut self) -> &mut D {
        &mut self.disk
    }

    /// Ends the log: nothing more is written, and nothing more becomes durable.
    fn fail(&mut self, error: DiskError) {
        if matches!(self.health, Health::Good) {
            self.health = Health::Failed(error);
        }
    }

    /// Fails the log because it has no room for a vote or a no-op, which cannot be rejected.
    fn fail_no_room(&mut self, no_room: NoRoom, what: &str) {
        let (cause, no_space) = match no_room {
            NoRoom::Full if self.head.no_space.is_some() => {
                ("the filesystem has no space for another segment, and the room reserved for votes is full", true)
            }
            NoRoom::Full => {
                ("every segment that the log may have is full, and so is the room reserved for votes", true)
            }
            NoRoom::Busy => ("writes in flight hold all memory, and the disk finishes none of them", false),
        };
        let location = alloc::format!("segment {}", self.head.next.segment);
        self.fail(DiskError {
            operation: alloc::format!("append {what}"),
            location,
            cause: String::from(cause),
            no_space,
        });
    }
}
