//! Deferred replay: holds committed entries until a replica may replay them, in queues bounded in bytes.
//!
//! A replica pushes the committed entries of every stream in log order, and drains those that may be replayed. Entries
//! of a stream come out in order, none beyond the watermark and none of the dead. There is no order between streams:
//! for each key, the write with the highest stamp wins.
//!
//! # Full queues cannot deadlock
//! Each stream has its own bound, and one entry always fits an empty queue. A full queue rejects further entries until
//! it is drained, and the log keeps them. The stream that holds the watermark back can always be drained: its last
//! pushed entry is at the watermark, which covers all its queued entries.
//!
//! Queued entries beyond the position of a cut stream are dead at once ([`super::epochs::dead_after`]). The queue of
//! the registry stream therefore drains before the epoch closes, which comes later in the same log.
//!
//! # Any two replicas can be merged
//! A replica replays nothing beyond [`EpochState::replay_limit`], and has read every stream up to that limit. The
//! replica with the higher limit has therefore read all that the other has replayed. Any live entry that it lacks is
//! still in the other's queue. Its tables and both queues thus hold all that either has read: [`ReplayQueue::merge`].

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use super::encoding::{Decoder, put_stamp, put_u32};
use super::{ControlRecord, EpochState, REGISTRY_SHARD, Visibility};
use crate::log::bundle::BundleHead;
use crate::types::{ShardId, Stamp};

/// The stream's queue is full, and the entry was not added. Drain the queue and push the entry again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the stream's queue is full; drain it, and push the entry again")]
pub struct QueueFull;

/// Counts of replayed and dead entries since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplayCounters {
    /// Replayed entries.
    pub replayed: u64,
    /// Entries dropped as dead, because their epoch was cut before them.
    pub dead: u64,
}

/// Memory of a deferred entry besides its payload, in bytes: a place in the queue and an allocation.
pub const ENTRY_OVERHEAD_BYTES: usize = size_of::<(Stamp, Box<[u8]>)>() + 32;

/// Up to this number of queues, an empty queue keeps its memory.
const QUEUES_KEPT: usize = 64;

/// Deferred entries of all streams.
#[derive(Debug)]
pub struct ReplayQueue {
    epochs: EpochState,
    queues: BTreeMap<ShardId, StreamQueue>,
    bytes_max: usize,
    counters: ReplayCounters,
}

#[derive(Debug, Default)]
struct StreamQueue {
    entries: VecDeque<(Stamp, Box<[u8]>)>,
    bytes: usize,
}

impl StreamQueue {
    fn push(&mut self, stamp: Stamp, payload: &[u8]) {
        self.bytes += ENTRY_OVERHEAD_BYTES + payload.len();
        self.entries.push_back((stamp, payload.into()));
    }
}

impl ReplayQueue {
    /// Creates a queue of up to `bytes_max` bytes per stream, with [`ENTRY_OVERHEAD_BYTES`] for each record.
    pub fn new(bytes_max: usize) -> ReplayQueue {
        ReplayQueue {
            epochs: EpochState::default(),
            queues: BTreeMap::new(),
            bytes_max,
            counters: ReplayCounters::default(),
        }
    }

    /// Appends the encoded state: that of the streams, then each deferred entry with its shard, stamp and length. It
    /// takes as much room as the deferred entries.
    pub fn encode(&self, into: &mut Vec<u8>) {
        self.epochs.encode(into);
        for (stream, queue) in &self.queues {
            for (stamp, payload) in &queue.entries {
                put_u32(stream.0, into);
                put_stamp(*stamp, into);
                put_u32(payload.len() as u32, into);
                into.extend_from_slice(payload);
            }
        }
    }

    /// Decodes a queue of up to `bytes_max` bytes per stream, or returns `None` if the bytes hold anything else.
    pub fn decode(bytes: &[u8], bytes_max: usize) -> Option<ReplayQueue> {
        let mut from = Decoder(bytes);
        let mut replay = ReplayQueue { epochs: EpochState::decode(&mut from)?, ..ReplayQueue::new(bytes_max) };
        while !from.0.is_empty() {
            let (stream, stamp, len_bytes) = (ShardId(from.u32()?), from.stamp()?, from.u32()?);
            replay.queues.entry(stream).or_default().push(stamp, from.bytes(len_bytes as usize)?);
        }
        Some(replay)
    }

    /// Whether the other replica may have replayed entries that this one has not read, or has forgotten their epoch.
    /// At most one of two replicas is behind the other.
    pub fn is_behind(&self, other: &ReplayQueue) -> bool {
        let progress = |epochs: &EpochState| (epochs.replay_limit(), epochs.registry().open_epoch());
        progress(&self.epochs) < progress(&other.epochs)
    }

    /// Adds the entries that another replica has read beyond this one. `is_ahead` says whether that replica has read a
    /// stream further. A queue may exceed its bound afterwards, until it is drained.
    ///
    /// # Panics
    /// If this replica [is behind](ReplayQueue::is_behind) the other.
    pub fn merge(&mut self, other: ReplayQueue, is_ahead: impl Fn(ShardId) -> bool) {
        assert!(!self.is_behind(&other), "the other replica has replayed more");
        for (stream, queue) in other.queues {
            let last = self.epochs.position(stream).last();
            for (stamp, payload) in queue.entries.into_iter().filter(|(stamp, _)| *stamp > last) {
                self.queues.entry(stream).or_default().push(stamp, &payload);
            }
        }
        self.epochs.merge(other.epochs, is_ahead);
    }

    /// Adds the stream's next committed entry. `payload` is the whole record, joined if it came in parts. Do not push
    /// records without a stamp: they are not deferred.
    ///
    /// # Errors
    /// The stream's queue is full.
    pub fn push(&mut self, stream: ShardId, control: &ControlRecord, payload: &[u8]) -> Result<(), QueueFull> {
        let ControlRecord::Data(stamp) = *control else {
            self.epochs.apply(stream, control);
            return Ok(());
        };
        if !self.has_room(stream, payload.len()) {
            return Err(QueueFull);
        }
        let queue = self.queues.entry(stream).or_default();
        if self.epochs.apply(stream, control) {
            queue.push(stamp, payload);
        } else {
            self.counters.dead += 1;
        }
        Ok(())
    }

    /// Notes a committed declaration of bundles with this number of streams. Push its registration, too.
    pub(crate) fn declare_bundles(&mut self, streams: u32) {
        self.epochs.declare_bundles(streams);
    }

    /// Moves the position of stream 0 past a committed bundle, which the caller applies. Returns false, and changes
    /// nothing, unless the bundle continues the open epoch.
    pub(crate) fn pass_bundle(&mut self, head: BundleHead) -> bool {
        let is_next = head.first() > self.epochs.position(REGISTRY_SHARD).last()
            && head.last.epoch == self.epochs.registry().open_epoch();
        is_next && self.epochs.apply(REGISTRY_SHARD, &ControlRecord::Advance(head.last))
    }

    /// Whether a record of `len_bytes` fits the stream's queue.
    pub fn has_room(&self, stream: ShardId, len_bytes: usize) -> bool {
        let queue = self.queues.get(&stream);
        queue.is_none_or(|queue| {
            queue.entries.is_empty() || queue.bytes + ENTRY_OVERHEAD_BYTES + len_bytes <= self.bytes_max
        })
    }

    /// Passes all entries that may be replayed to `replay`, each stream in log order. Returns how many.
    pub fn drain(&mut self, mut replay: impl FnMut(ShardId, Stamp, &[u8])) -> usize {
        self.take(usize::MAX, |stream, stamp, payload| replay(stream, stamp, &payload))
    }

    /// Like [`ReplayQueue::drain`], for at most `max` entries, which `replay` may keep.
    pub fn take(&mut self, max: usize, mut replay: impl FnMut(ShardId, Stamp, Box<[u8]>)) -> usize {
        let ReplayQueue { epochs, queues, counters, .. } = self;
        let limit = epochs.replay_limit();
        if queues.len() > QUEUES_KEPT {
            queues.retain(|_, queue| !queue.entries.is_empty());
        }
        let mut count = 0;
        for (&stream, queue) in queues {
            let is_decided =
                |entry: &mut (Stamp, _)| entry.0 <= limit || epochs.visibility(entry.0) == Visibility::Dead;
            while count < max
                && let Some((stamp, payload)) = queue.entries.pop_front_if(is_decided)
            {
                queue.bytes -= ENTRY_OVERHEAD_BYTES + payload.len();
                if epochs.visibility(stamp) == Visibility::Dead {
                    counters.dead += 1;
                } else {
                    replay(stream, stamp, payload);
                    count += 1;
                }
            }
        }
        counters.replayed += count as u64;
        if count < max {
            epochs.forget_closed();
        }
        count
    }

    /// The state of all streams.
    pub fn epochs(&self) -> &EpochState {
        &self.epochs
    }

    /// Counts of replayed and dead entries since the start.
    pub fn counters(&self) -> ReplayCounters {
        self.counters
    }

    /// The highest stamp of a deferred entry.
    pub(super) fn last_deferred(&self) -> Stamp {
        self.queues.values().filter_map(|queue| Some(queue.entries.back()?.0)).max().unwrap_or_default()
    }

    /// The size of all queues in bytes, with [`ENTRY_OVERHEAD_BYTES`] for each entry.
    pub fn deferred_bytes(&self) -> usize {
        self.queues.values().map(|queue| queue.bytes).sum()
    }
}

const _: () = assert!(ENTRY_OVERHEAD_BYTES == 64, "the C header documents this number");
