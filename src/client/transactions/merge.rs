//! Merges the streams in the order of their stamps, and leaves out the dead transactions.
//!
//! The merge only ever reads the stream that may deliver the lowest stamp. When that stream has a transaction, all
//! other streams have reached its stamp or ended its epoch. The transaction is dead if a stream has cut the epoch
//! before that stamp, and safe otherwise. So the merge needs no record of a closed epoch, which the nodes may have
//! forgotten.
//!
//! A stream is registered in shard 0, with the position of stream 0 as its floor. No later stamp is delivered before
//! the merge has read that registration. The registry tells the registrations in entries that the merge has skipped.
//! With bundles, stream 0 is the only stream.

use std::collections::{BTreeMap, BTreeSet};

use super::feed::{FeedEvent, FeedRank, StreamFeed};
use super::search::{dropped_mark, find_start, has_reached, stamp_after, stamp_before};
use super::{SafeTransaction, StreamLogs, TransactionReadError};
use crate::client::ClientError;
use crate::types::{Epoch, Index, ShardId, Stamp};
use crate::watermark::epochs::Registry;
use crate::watermark::{REGISTRY_SHARD, StreamBase};

/// The memory of all streams that wait for their turn. A stream beyond it reads its entries again.
pub(super) const HELD_BYTES_MAX: usize = 64 << 20;

/// The length of the shortest and of the longest reply that a stream asks for.
const READ_BYTES: [usize; 2] = [512, 1 << 20];

/// Searches in one call, if the log keeps dropping the entries that they have found.
const ATTEMPTS: u32 = 10;

/// The transactions of all streams.
#[derive(Debug, Default)]
pub(super) struct StreamMerge {
    /// The next search is for the transactions after this stamp.
    after: Stamp,
    /// Whether the merge may pass over dropped transactions, because it begins with the oldest one.
    seeks_oldest: bool,
    /// The registered streams and their floors.
    floors: BTreeMap<ShardId, Stamp>,
    /// The number of streams that the log has declared for its bundles.
    labels: u32,
    /// Empty until a search has succeeded.
    feeds: BTreeMap<ShardId, StreamFeed>,
    order: BTreeSet<FeedRank>,
    pub(super) held_bytes: usize,
    /// The lowest cut of each epoch that may still have transactions.
    cuts: BTreeMap<Epoch, Stamp>,
    /// The stamp and the shard of the last transaction that was returned.
    returned: Option<(Stamp, ShardId)>,
}

impl StreamMerge {
    /// Starts at a stamp, or at the oldest stamp from which the log has all transactions.
    pub(super) fn new(from: Option<Stamp>) -> StreamMerge {
        let after = from.map_or(Stamp::ZERO, stamp_before);
        StreamMerge { after, seeks_oldest: from.is_none(), ..StreamMerge::default() }
    }

    /// Returns the next safe transaction. `None` if it is not known before `logs` has no more entries.
    pub(super) fn next(
        &mut self,
        logs: &mut impl StreamLogs,
    ) -> Result<Option<SafeTransaction<'_>>, TransactionReadError> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            match self.advance(logs) {
                Err(TransactionReadError::Client(ClientError::Compacted { .. })) if attempts < ATTEMPTS => {
                    self.rewind()
                }
                Err(TransactionReadError::Client(ClientError::Compacted { .. })) => {
                    let what =
                        "they drop entries faster than the reader finds them; read from a later stamp".to_owned();
                    return Err(ClientError::AllFailed(what).into());
                }
                found => return Ok(found?.and_then(|shard| self.feeds[&shard].head())),
            }
        }
    }

    /// Drops the streams. The next search finds out whether the log still has all that they had to deliver.
    fn rewind(&mut self) {
        if let Some(lowest) = self.order.first() {
            self.after = stamp_before(lowest.stamp);
        }
        self.feeds.clear();
        self.order.clear();
        self.held_bytes = 0;
    }

    /// Reads until the lowest stream has a safe transaction. Returns that stream.
    fn advance(&mut self, logs: &mut impl StreamLogs) -> Result<Option<ShardId>, TransactionReadError> {
        if self.feeds.is_empty() {
            self.search(logs)?;
        }
        loop {
            let shard = self.order.first().expect("stream 0 is always read").shard;
            let feed = &self.feeds[&shard];
            if let Some(SafeTransaction { stamp, .. }) = feed.head() {
                if self.returned < Some((stamp, shard)) && !self.is_dead(stamp) {
                    self.returned = Some((stamp, shard));
                    self.seeks_oldest = false;
                    return Ok(Some(shard));
                }
                self.change(shard, StreamFeed::pop);
            } else if let Some(from) = feed.wanted() {
                let Some((first, entries)) = logs.read(shard, from, self.read_bytes())? else { return Ok(None) };
                self.change(shard, |feed| feed.refill(first, entries));
            } else {
                let labels = self.labels;
                if let Some(event) = self.change(shard, |feed| feed.step(labels))? {
                    self.on_event(shard, event);
                }
            }
        }
    }

    fn is_dead(&mut self, stamp: Stamp) -> bool {
        self.forget_cuts_before(stamp.epoch);
        self.cuts.get(&stamp.epoch).is_some_and(|cut| stamp > *cut)
    }

    fn forget_cuts_before(&mut self, needed: Epoch) {
        while self.cuts.first_key_value().is_some_and(|(epoch, _)| *epoch < needed) {
            self.cuts.pop_first();
        }
    }

    fn read_bytes(&self) -> u32 {
        let [shortest, longest] = READ_BYTES;
        (HELD_BYTES_MAX / 2 / self.feeds.len()).clamp(shortest, longest) as u32
    }

    /// Changes a stream, and keeps the order and the bound on memory.
    fn change<T>(&mut self, shard: ShardId, change: impl FnOnce(&mut StreamFeed) -> T) -> T {
        let feed = self.feeds.get_mut(&shard).expect("the stream is in the order");
        let rank = feed.rank();
        self.held_bytes -= feed.held_bytes();
        let result = change(feed);
        if feed.rank() != rank {
            self.order.remove(&rank);
            self.order.insert(feed.rank());
        }
        if self.held_bytes + feed.held_bytes() > HELD_BYTES_MAX && self.order.first() != Some(&feed.rank()) {
            feed.forget();
        }
        self.held_bytes += feed.held_bytes();
        result
    }

    fn on_event(&mut self, shard: ShardId, event: FeedEvent) {
        match event {
            FeedEvent::Cut(stamp) => {
                self.forget_cuts_before(self.order.first().map_or(stamp, |lowest| lowest.stamp).epoch.min(stamp.epoch));
                let cut = self.cuts.entry(stamp.epoch).or_insert(stamp);
                *cut = stamp.min(*cut);
            }
            FeedEvent::Declared(labels) if shard == REGISTRY_SHARD => self.labels = self.labels.max(labels),
            FeedEvent::Registered(stream) if shard == REGISTRY_SHARD && !self.feeds.contains_key(&stream) => {
                let floor = self.feeds[&shard].passed();
                self.floors.insert(stream, floor);
                self.add(StreamFeed::new(stream, Index(1), floor, &StreamBase::default()));
            }
            FeedEvent::Declared(_) | FeedEvent::Registered(_) | FeedEvent::Headless(_) => {}
        }
    }

    fn add(&mut self, feed: StreamFeed) {
        self.order.insert(feed.rank());
        self.feeds.insert(feed.rank().shard, feed);
    }

    /// Starts each stream at the entry that it needs for the transactions after `self.after`.
    fn search(&mut self, logs: &mut impl StreamLogs) -> Result<(), TransactionReadError> {
        let mut extents = BTreeMap::from([(REGISTRY_SHARD, logs.extent(REGISTRY_SHARD)?)]);
        let base = &extents[&REGISTRY_SHARD].base;
        self.learn(base.registry.as_ref());
        let (registry, scanned) = logs.registry()?;
        self.learn(Some(&registry));
        let covered = base.scanned.max(scanned);
        for &stream in self.floors.keys().filter(|stream| **stream != REGISTRY_SHARD) {
            extents.insert(stream, logs.extent(stream)?);
        }
        let mut after = self.after;
        for (&shard, extent) in &extents {
            after = after.max(dropped_mark(logs, shard, extent)?);
        }
        let dropped = TransactionReadError::Dropped { wanted: stamp_after(self.after), first: stamp_after(after) };
        if after > self.after && !self.seeks_oldest {
            return Err(dropped);
        }
        let mut feeds = Vec::new();
        for (&shard, extent) in &extents {
            // A registration that no registry has covered must be read.
            let last = if shard == REGISTRY_SHARD { extent.commit.min(covered) } else { extent.commit };
            let start = find_start(logs, shard, extent.first, last, after)?;
            let floor = self.floors.get(&shard).copied().unwrap_or_default();
            // A reader of the oldest transactions must not skip transactions that are yet to become safe.
            if after > self.after.max(floor) && !has_reached(logs, shard, extent, start, after)? {
                return Err(dropped);
            }
            feeds.push(StreamFeed::new(shard, start, after.max(floor), &extent.base));
        }
        for feed in feeds {
            self.add(feed);
        }
        Ok(())
    }

    /// Takes the streams from a registry. Moves `self.after` over the ends of closed epochs, where nothing is missed.
    fn learn(&mut self, registry: Option<&Registry>) {
        let Some(registry) = registry else { return };
        self.labels = self.labels.max(registry.bundled_streams());
        self.floors.extend(registry.streams().filter_map(|stream| Some((stream, registry.floor(stream)?))));
        while registry.last_live(self.after.epoch).is_some_and(|last| last <= self.after.timestamp) {
            self.after = Stamp::epoch_start(self.after.epoch.next());
        }
    }
}
