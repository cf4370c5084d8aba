//! The positions of all streams of a node, shared by its lanes and by programs on this host. No other engine state
//! crosses lanes.
//!
//! Each stream has a padded cell that only its own lane writes. The registry shard's lane also writes registrations and
//! closed epochs. Readers take no lock and make no system call. They read a cell again if it was being written.
//!
//! # Consistency
//! A watermark combines cells that were written at different times, so the order matters:
//! - The registry shard's lane publishes a registration before the registry stream's position moves beyond it. Readers
//!   read that position first, and everything they read later is at least as new. So no watermark passes a stream whose
//!   registration its reader has not seen.
//! - A cell holds the stream's position in the epoch that was open when it was written. A reader starts again if
//!   another epoch has opened meanwhile, so no cell that it has used is from a later epoch.
//! - A cell from an earlier epoch shows too low a position until the stream's lane polls the table. That only delays
//!   the watermark, but it must not decide where the open epoch ends.
//! - A lane may have read its stream far ahead of the registry shard's log. It then publishes the position at the end
//!   of the open epoch. For a stream that begins in a later epoch, it publishes that nothing of the open one will
//!   follow.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering, fence};

use crossbeam_utils::CachePadded;

use super::epochs::{self, Registry, StreamPosition, StreamProgress};
use super::hints::EngineHints;
use super::{EPOCHS_KEPT, REGISTRY_SHARD};
use crate::types::{Epoch, Index, ShardId, Stamp, Timestamp};

/// The positions, registrations and closed epochs of a node's streams. Any thread can read them without a lock.
#[derive(Debug)]
pub struct WatermarkTable {
    streams: Box<[CachePadded<StreamCells>]>,
    /// No stream from this number on is registered, so readers skip the rest of the cells.
    registered_end: CachePadded<AtomicU32>,
    /// Grows after every write.
    version: CachePadded<AtomicU64>,
    /// Grows after a stream was registered or has ended an epoch.
    shape: CachePadded<AtomicU64>,
    open_epoch: CachePadded<AtomicU32>,
    /// The last live stamps of closed epochs, by number modulo the length. Written before the next epoch opens.
    epoch_ends: Box<[SeqLock]>,
    /// The number of checkpoints that were reported.
    checkpoints: CachePadded<AtomicU64>,
    /// A log fills up with entries that no checkpoint of this node covers.
    is_log_filling: CachePadded<AtomicBool>,
    has_damaged_checkpoint: AtomicBool,
    has_lost_checkpoint: AtomicBool,
    /// Whether the filesystem had no room for the last checkpoint that this node has tried to fetch.
    pub(crate) fetch_lacks_space: AtomicBool,
    /// The number of lanes that cannot scan a stream, because an entry is damaged.
    stuck_scans: AtomicU32,
    pub(crate) hints: CachePadded<EngineHints>,
    /// Whether an engine of the cluster has held a lease. The lane of shard 0 sets it for all lanes.
    pub(crate) has_takeover: AtomicBool,
    /// Whether the node has had a checkpoint since its start, even one that is damaged or not yet reported.
    pub(crate) has_had_checkpoint: AtomicBool,
    /// Whether the cluster has `engine.bundles`.
    has_bundles: bool,
}

/// The state of all registered streams, from one consistent view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamsSummary {
    /// The open epoch.
    pub epoch: Epoch,
    /// The number of registered streams.
    pub registered: usize,
    /// Whether a stream has ended the open epoch, and all others must follow. The end of a stream does not count.
    pub is_closing: bool,
    /// See [`WatermarkTable::watermark`].
    pub watermark: Stamp,
}

#[derive(Debug, Default)]
struct StreamCells {
    /// Whether the shard's charter allows no stream.
    is_taken: AtomicBool,
    position: SeqLock,
    floor: SeqLock,
    /// The last index that the node's newest checkpoint covers.
    saved: AtomicU64,
    /// The last index that any checkpoint of the node is known to have covered.
    once_saved: AtomicU64,
    /// The index that a checkpoint must cover before this node's log can begin behind it.
    required: AtomicU64,
}

/// A stamp and a tag that are always read together: a sequence lock with one writer (Boehm, "Can seqlocks get along
/// with programming language memory models?", 2012).
#[derive(Debug, Default)]
struct SeqLock {
    /// Odd during a write.
    sequence: AtomicU64,
    timestamp: AtomicU64,
    /// The epoch in the lower half, the [`Tag`] in the upper.
    epoch_and_tag: AtomicU64,
}

/// For a position, the number of epochs that the stream has ended. For other stamps, 1 if set.
type Tag = u32;

impl SeqLock {
    fn store(&self, stamp: Stamp, tag: Tag) {
        let sequence = self.sequence.load(Ordering::Relaxed);
        self.sequence.store(sequence + 1, Ordering::Relaxed);
        fence(Ordering::Release);
        self.timestamp.store(stamp.timestamp.0, Ordering::Relaxed);
        self.epoch_and_tag.store(u64::from(tag) << 32 | u64::from(stamp.epoch.0), Ordering::Relaxed);
        self.sequence.store(sequence + 2, Ordering::Release);
    }

    fn load(&self) -> (Stamp, Tag) {
        loop {
            let before = self.sequence.load(Ordering::Acquire);
            let timestamp = self.timestamp.load(Ordering::Relaxed);
            let epoch_and_tag = self.epoch_and_tag.load(Ordering::Relaxed);
            fence(Ordering::Acquire);
            if before.is_multiple_of(2) && self.sequence.load(Ordering::Relaxed) == before {
                return (Stamp::new(Epoch(epoch_and_tag as u32), Timestamp(timestamp)), (epoch_and_tag >> 32) as u32);
            }
            core::hint::spin_loop();
        }
    }
}

impl WatermarkTable {
    /// Creates a table for `shards` streams, none of them registered.
    pub fn new(shards: u32) -> WatermarkTable {
        WatermarkTable {
            streams: (0..shards).map(|_| CachePadded::default()).collect(),
            registered_end: CachePadded::default(),
            version: CachePadded::default(),
            shape: CachePadded::default(),
            open_epoch: CachePadded::new(AtomicU32::new(0)),
            epoch_ends: (0..EPOCHS_KEPT).map(|_| SeqLock::default()).collect(),
            checkpoints: CachePadded::default(),
            is_log_filling: CachePadded::default(),
            has_damaged_checkpoint: AtomicBool::new(false),
            has_lost_checkpoint: AtomicBool::new(false),
            fetch_lacks_space: AtomicBool::new(false),
            stuck_scans: AtomicU32::new(0),
            has_bundles: false,
            hints: CachePadded::default(),
            has_takeover: AtomicBool::default(),
            has_had_checkpoint: AtomicBool::default(),
        }
    }

    /// Returns the table for a cluster with or without `engine.bundles`. Public for `plimsoll-bench path`.
    #[cfg_attr(not(internals), doc(hidden))]
    pub fn with_bundles(self, has_bundles: bool) -> WatermarkTable {
        WatermarkTable { has_bundles, ..self }
    }

    /// Whether the cluster has `engine.bundles`.
    pub(crate) fn has_bundles(&self) -> bool {
        self.has_bundles
    }

    /// The maximum number of streams.
    pub fn shards(&self) -> u32 {
        self.streams.len() as u32
    }

    /// Publishes a stream's position. Called by the stream's lane. Panics if the table has no such stream.
    pub fn publish(&self, stream: ShardId, position: &StreamPosition) {
        let closed = position.ended_through().map_or(0, |epoch| epoch.next().0);
        let (was_at, was_closed) = self.cells(stream).position.load();
        let at = position.stamp_in(self.open_epoch());
        self.cells(stream).position.store(at, closed);
        if (at.epoch, closed) != (was_at.epoch, was_closed) || at < was_at {
            self.shape.fetch_add(1, Ordering::Release);
        }
        self.version.fetch_add(1, Ordering::Release);
    }

    /// Registers a stream. Called by the registry shard's lane, before it publishes the registry stream's position.
    /// Panics if the table has no such stream.
    pub fn register(&self, stream: ShardId, floor: Stamp) {
        self.cells(stream).floor.store(floor, 1);
        self.registered_end.fetch_max(stream.0 + 1, Ordering::Release);
        self.shape.fetch_add(1, Ordering::Release);
        self.version.fetch_add(1, Ordering::Release);
    }

    /// Closes the epoch of `last`, its last live stamp, and opens the next one. Called by the registry shard's lane,
    /// before it publishes the registry stream's position.
    pub fn close_epoch(&self, last: Stamp) {
        // Two leaders may have written such a record one after the other. Only the first one counts.
        if last.epoch == self.open_epoch() {
            self.epoch_ends[(last.epoch.0 % EPOCHS_KEPT) as usize].store(last, 1);
            self.set_open_epoch(last.epoch.next());
        }
    }

    /// Continues with the registrations and closed epochs that a log's base holds. Called by the registry shard's lane,
    /// before it publishes the registry stream's position.
    pub fn restore(&self, registry: &Registry) {
        for last in registry.closed_epochs() {
            self.epoch_ends[(last.epoch.0 % EPOCHS_KEPT) as usize].store(last, 1);
        }
        self.set_open_epoch(registry.open_epoch());
        for stream in registry.streams().filter(|stream| stream.0 < self.shards()) {
            self.register(stream, registry.floor(stream).expect("the stream is registered"));
        }
    }

    /// Reports that a checkpoint on this node's disk covers the first entries of each shard, up to these indexes.
    pub fn set_saved(&self, through: impl Iterator<Item = (ShardId, Index)>) {
        for (shard, index) in through {
            if let Some(cells) = self.streams.get(shard.0 as usize) {
                cells.saved.store(index.0, Ordering::Relaxed);
                self.has_had_checkpoint.fetch_or(index > Index::ZERO, Ordering::Relaxed);
                self.note_once_saved(shard, index);
            }
        }
        self.look_for_lost_checkpoint();
        self.checkpoints.fetch_add(1, Ordering::Release);
        self.version.fetch_add(1, Ordering::Release);
    }

    /// The last index of a shard that the node's newest checkpoint covers.
    pub fn saved(&self, shard: ShardId) -> Index {
        Index(self.cells(shard).saved.load(Ordering::Relaxed))
    }

    /// Notes that a checkpoint of this node has covered a shard up to `through`.
    pub(crate) fn note_once_saved(&self, shard: ShardId, through: Index) {
        self.cells(shard).once_saved.fetch_max(through.0, Ordering::Relaxed);
    }

    /// Returns the last entry of each shard that any checkpoint of this node has covered.
    pub(crate) fn once_saved(&self) -> Vec<Index> {
        self.streams.iter().map(|cells| Index(cells.once_saved.load(Ordering::Relaxed))).collect()
    }

    /// Forgets which entries of a shard a checkpoint must cover, because the shard has another rule now.
    pub(crate) fn forget_needs(&self, shard: ShardId) {
        self.require_checkpoint(shard, Index::ZERO);
        self.cells(shard).once_saved.store(self.saved(shard).0, Ordering::Relaxed);
    }

    /// Notes whether the shard's charter allows no stream. Called by the shard's lane.
    pub(crate) fn set_taken(&self, shard: ShardId, is_taken: bool) {
        if self.is_taken(shard) != is_taken {
            self.cells(shard).is_taken.store(is_taken, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_taken(&self, shard: ShardId) -> bool {
        self.streams.get(shard.0 as usize).is_some_and(|cells| cells.is_taken.load(Ordering::Relaxed))
    }

    pub(crate) fn has_taken_below(&self, shards: u32) -> bool {
        self.streams.iter().take(shards as usize).any(|cells| cells.is_taken.load(Ordering::Relaxed))
    }

    pub(crate) fn has_takeover(&self) -> bool {
        self.has_takeover.load(Ordering::Relaxed)
    }

    /// Finds out whether the newest checkpoint of a takeover covers less than an earlier checkpoint did.
    pub(crate) fn look_for_lost_checkpoint(&self) {
        let mut all = self.streams.iter();
        let is_lost = self.has_takeover.load(Ordering::Relaxed)
            && all.any(|cells| cells.saved.load(Ordering::Relaxed) < cells.once_saved.load(Ordering::Relaxed));
        self.has_lost_checkpoint.store(is_lost, Ordering::Relaxed);
    }

    /// Returns the result of the last [`WatermarkTable::look_for_lost_checkpoint`].
    pub(crate) fn has_lost_checkpoint(&self) -> bool {
        self.has_lost_checkpoint.load(Ordering::Relaxed)
    }

    /// The number of checkpoints that were reported. Read it before [`WatermarkTable::saved`].
    pub fn checkpoints(&self) -> u64 {
        self.checkpoints.load(Ordering::Acquire)
    }

    /// Requires a checkpoint that covers a shard up to `through`: the log begins behind that entry, or is to. Replaces
    /// an earlier requirement. Called by the shard's lane.
    pub fn require_checkpoint(&self, shard: ShardId, through: Index) {
        self.cells(shard).required.store(through.0, Ordering::Relaxed);
    }

    /// Returns the last index of each shard that a checkpoint must cover. `None` if the newest one covers them.
    pub fn missing_checkpoint(&self) -> Option<Vec<Index>> {
        let required = |cells: &CachePadded<StreamCells>| cells.required.load(Ordering::Relaxed);
        let is_missing = self.streams.iter().any(|cells| required(cells) > cells.saved.load(Ordering::Relaxed));
        is_missing.then(|| self.streams.iter().map(required).map(Index).collect())
    }

    /// Reports that a log fills up with entries that no checkpoint covers.
    pub fn report_log_filling(&self) {
        self.is_log_filling.store(true, Ordering::Relaxed);
    }

    /// Returns whether a lane has reported a log that fills up since the last call.
    pub fn take_log_filling(&self) -> bool {
        self.is_log_filling.swap(false, Ordering::Relaxed)
    }

    /// Reports whether the node's newest checkpoint is damaged.
    pub fn set_damaged_checkpoint(&self, is_damaged: bool) {
        self.has_damaged_checkpoint.store(is_damaged, Ordering::Relaxed);
    }

    /// Returns whether the node's newest checkpoint was found to be damaged, and no sound checkpoint has replaced it.
    pub fn has_damaged_checkpoint(&self) -> bool {
        self.has_damaged_checkpoint.load(Ordering::Relaxed)
    }

    /// Reports that the scan of a lane has become stuck at a damaged entry, or that it continues.
    pub(crate) fn count_stuck_scan(&self, is_stuck: bool) {
        if is_stuck {
            self.stuck_scans.fetch_add(1, Ordering::Relaxed);
        } else {
            self.stuck_scans.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Returns whether the position of a stream stands still on this node, because an entry is damaged.
    #[inline]
    pub(crate) fn has_stuck_scan(&self) -> bool {
        self.stuck_scans.load(Ordering::Relaxed) > 0
    }

    /// Opens this epoch. Called by the registry shard's lane, before it publishes the registry stream's position.
    pub fn set_open_epoch(&self, epoch: Epoch) {
        self.open_epoch.store(epoch.0, Ordering::Release);
        self.version.fetch_add(1, Ordering::Release);
    }

    /// A number that has grown if the table has changed since it was last read. Read it before the table.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The last live stamps of the closed epochs from `from` up to `open`, ascending and without `open`. Only the last
    /// 64 epochs are known; older ones are left out.
    pub fn epoch_ends(&self, from: Epoch, open: Epoch) -> impl Iterator<Item = Stamp> + '_ {
        (from.0.max(open.0.saturating_sub(EPOCHS_KEPT))..open.0).filter_map(|epoch| {
            // A newer epoch may have replaced it meanwhile.
            match self.epoch_ends[(epoch % EPOCHS_KEPT) as usize].load() {
                (last, 1) if last.epoch.0 == epoch => Some(last),
                _ => None,
            }
        })
    }

    /// The epoch that accepts records.
    pub fn open_epoch(&self) -> Epoch {
        Epoch(self.open_epoch.load(Ordering::Acquire))
    }

    /// The floor of a stream, or `None` if this node has not seen its registration.
    pub fn floor(&self, stream: ShardId) -> Option<Stamp> {
        match self.streams.get(stream.0 as usize)?.floor.load() {
            (floor, 1) => Some(floor),
            _ => None,
        }
    }

    /// The stamp up to which every registered stream is committed. It can briefly go back after an epoch has opened,
    /// until every lane has published its positions again. Callers should keep the largest one.
    pub fn watermark(&self) -> Stamp {
        self.read_streams(|_, streams| epochs::watermark(streams.map(|(_, progress)| progress)))
    }

    /// The position of each registered stream, ascending by shard. The lowest one is the watermark.
    pub fn vector(&self) -> Vec<(ShardId, Stamp)> {
        self.read_streams(|_, streams| streams.map(|(stream, progress)| (stream, progress.stamp)).collect())
    }

    /// A summary of the registered streams, in one pass.
    pub fn summary(&self) -> StreamsSummary {
        self.read_streams(|epoch, streams| {
            let (mut registered, mut is_closing) = (0, false);
            let watermark = epochs::watermark(streams.map(|(_, progress)| {
                registered += 1;
                is_closing |= progress.has_explicit_end();
                progress
            }));
            StreamsSummary { epoch, registered, is_closing, watermark }
        })
    }

    /// The open epoch and its last live timestamp, once every registered stream has ended it.
    pub fn epoch_to_close(&self) -> Option<(Epoch, Timestamp)> {
        self.read_streams(|open, streams| Some((open, epochs::last_live(open, streams.map(|(_, progress)| progress))?)))
    }

    /// A number that has grown if a summary may have changed in more than its watermark, unless an epoch has opened.
    pub(super) fn shape(&self) -> u64 {
        self.shape.load(Ordering::Acquire)
    }

    /// The position of a registered stream. It holds if `open` is the open epoch afterwards.
    pub(super) fn position_in(&self, stream: ShardId, open: Epoch) -> Stamp {
        let cells = self.cells(stream);
        within_epoch(cells.position.load().0.max(cells.floor.load().0), open)
    }

    /// Computes a result from a consistent view of the registered streams. The order of the reads matters.
    #[inline]
    fn read_streams<T>(&self, make: impl Fn(Epoch, &mut dyn Iterator<Item = (ShardId, StreamProgress)>) -> T) -> T {
        loop {
            let registry = self.cells(REGISTRY_SHARD).position.load();
            let open = self.open_epoch();
            let end = self.registered_end.load(Ordering::Acquire);
            let mut streams = (0..end).map(ShardId).zip(&self.streams).filter_map(|(stream, cells)| {
                let (floor, 1) = cells.floor.load() else { return None };
                let (at, closed) = if stream == REGISTRY_SHARD { registry } else { cells.position.load() };
                // A position in an earlier epoch does not show where the open one ends.
                let closed = closed > open.0 && at.epoch >= open;
                Some((stream, StreamProgress { stamp: within_epoch(at.max(floor), open), epoch_ended: closed }))
            });
            let made = make(open, &mut streams);
            // The writer of a cell had seen the open epoch, and so a reader of that cell sees it too.
            if self.open_epoch() == open {
                return made;
            }
            core::hint::spin_loop();
        }
    }

    fn cells(&self, stream: ShardId) -> &StreamCells {
        &self.streams[stream.0 as usize]
    }
}

/// Limits the position of a stream to the open epoch, unless the stream has ended.
fn within_epoch(at: Stamp, open: Epoch) -> Stamp {
    if at == Stamp::MAX { at } else { at.clamp(Stamp::epoch_start(open), Stamp::epoch_end(open)) }
}
