//! Turns the entries of one stream into transactions, and tracks how far the stream has come.

use core::ops::Range;
use std::collections::VecDeque;

use super::search::{base_mark, stamp_after};
use super::{SafeTransaction, TransactionReadError};
use crate::limits::RECORD_HEADER_BYTES;
use crate::log::assemble::{AssembledRecord, Assembler};
use crate::log::bundle::{Bundle, BundleHead};
use crate::log::record::{self, RecordHeader, RecordRef};
use crate::types::{Index, ShardId, Stamp};
use crate::watermark::{ControlRecord, StreamBase};

/// The place of a stream in the order of the merge: the lowest stamp that it may still deliver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FeedRank {
    pub(super) stamp: Stamp,
    /// Whether the stream has a whole transaction with that stamp. Streams that may still get one come first.
    is_certain: bool,
    pub(super) shard: ShardId,
}

/// An entry that concerns other streams, too.
#[derive(Clone, Copy, Debug)]
pub(super) enum FeedEvent {
    /// The stream has cut an epoch. All transactions of that epoch after this stamp are dead.
    Cut(Stamp),
    /// A stream was registered.
    Registered(ShardId),
    /// Bundles were declared with this number of streams.
    Declared(u32),
    /// The log has dropped the first part of a transaction with this stamp.
    Headless(Stamp),
}

/// A transaction of the last record, and its place in that record.
#[derive(Debug)]
struct FeedItem {
    stream: ShardId,
    stamp: Stamp,
    bytes: Range<usize>,
}

/// The reader of one stream. It holds one reply, and the transactions of one record.
#[derive(Debug)]
pub(super) struct StreamFeed {
    rank: FeedRank,
    /// The stream's position before `resumes_at`, as far as its entries were read.
    position: Stamp,
    /// The merge needs no transaction up to this stamp.
    passed: Stamp,
    /// The last entry that the stream's base covers, and the position there.
    base: (Index, Stamp),
    /// The first entry that must be read again after [`StreamFeed::forget`].
    resumes_at: Index,
    /// The entry at `entries[at..]`.
    next: Index,
    entries: Vec<u8>,
    at: usize,
    parts: Assembler,
    /// The place of the last record in `entries`. `None` if it is in `parts`.
    payload: Option<Range<usize>>,
    items: VecDeque<FeedItem>,
}

impl StreamFeed {
    /// Starts at entry `from`, for the transactions after the stamp `passed`.
    pub(super) fn new(shard: ShardId, from: Index, passed: Stamp, base: &StreamBase) -> StreamFeed {
        let mut feed = StreamFeed {
            rank: FeedRank { stamp: Stamp::ZERO, is_certain: false, shard },
            position: Stamp::ZERO,
            passed,
            base: (base.scanned, if base.position.has_ended() { Stamp::MAX } else { base_mark(base) }),
            resumes_at: from,
            next: from,
            entries: Vec::new(),
            at: 0,
            parts: Assembler::default(),
            payload: None,
            items: VecDeque::new(),
        };
        feed.settle();
        feed
    }

    /// The stream's place in the order. It never goes back.
    pub(super) fn rank(&self) -> FeedRank {
        self.rank
    }

    /// The stamp up to which the stream has nothing to deliver.
    pub(super) fn passed(&self) -> Stamp {
        self.passed
    }

    /// Returns the entry that must be read next, if nothing else is left.
    pub(super) fn wanted(&self) -> Option<Index> {
        (self.items.is_empty() && self.at == self.entries.len()).then_some(self.next)
    }

    /// Sets the next checked entries, which begin with `first`.
    pub(super) fn refill(&mut self, first: Index, entries: Vec<u8>) {
        self.next = first;
        self.entries = entries;
        self.at = 0;
        self.settle();
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.entries.capacity() + self.parts.bytes().len() + self.items.capacity() * size_of::<FeedItem>()
    }

    /// Frees the memory. The entries are read again when they are needed.
    pub(super) fn forget(&mut self) {
        self.next = self.resumes_at;
        self.entries = Vec::new();
        self.at = 0;
        self.parts = Assembler::default();
        self.items = VecDeque::new();
    }

    /// Returns the next transaction, if it was read.
    pub(super) fn head(&self) -> Option<SafeTransaction<'_>> {
        let FeedItem { stream, stamp, bytes } = self.items.front()?;
        Some(SafeTransaction { stream: *stream, stamp: *stamp, bytes: &self.record()[bytes.clone()] })
    }

    /// Passes the next transaction.
    pub(super) fn pop(&mut self) {
        let stamp = self.items.pop_front().expect("the stream has a transaction").stamp;
        self.passed = self.passed.max(stamp);
        if self.items.is_empty() {
            self.position = stamp;
        }
        self.settle();
    }

    /// Reads one entry of the reply. `labels` is the number of streams that the log has declared for its bundles.
    pub(super) fn step(&mut self, labels: u32) -> Result<Option<FeedEvent>, TransactionReadError> {
        let index = self.next;
        let event = self.read_entry(labels).map_err(|what| {
            self.forget();
            TransactionReadError::Entry { shard: self.rank.shard, index, what }
        })?;
        if let Some(FeedEvent::Headless(stamp)) = event {
            self.forget();
            return Err(TransactionReadError::Dropped { wanted: stamp_after(self.passed), first: stamp_after(stamp) });
        }
        self.settle();
        Ok(event)
    }

    fn read_entry(&mut self, labels: u32) -> Result<Option<FeedEvent>, String> {
        let (header, span) = record::decode_header(&self.entries[self.at..]).expect("the entries were checked");
        if let Some(last) = header.lost_through() {
            return Err(format!(
                "the entries up to {last} were lost with the disk from which the cluster was restored"
            ));
        }
        let start = self.at + RECORD_HEADER_BYTES;
        let payload = start..start + header.len_bytes as usize;
        self.at += span;
        self.next = self.next.next();
        let assembled = self.parts.push(&RecordRef { header, payload: &self.entries[payload.clone()] });
        let assembled = assembled.map_err(|error| error.to_string())?;
        // Every node ignores a control record that no leader writes.
        match ControlRecord::decode(&header).ok().flatten() {
            Some(ControlRecord::Data(stamp)) if assembled != AssembledRecord::Nothing => {
                self.payload = (assembled == AssembledRecord::Entry).then_some(payload);
                self.add_record(&header, stamp, labels)?;
                Ok(None)
            }
            Some(control) => {
                let event = self.apply(control);
                Ok(header.declared_streams().map(FeedEvent::Declared).or(event))
            }
            None => Ok(None),
        }
    }

    fn record(&self) -> &[u8] {
        self.payload.clone().map_or(self.parts.bytes(), |payload| &self.entries[payload])
    }

    fn add_record(&mut self, header: &RecordHeader, stamp: Stamp, labels: u32) -> Result<(), String> {
        if header.is_bundle() {
            self.add_bundle(header, stamp, labels)?;
        } else if stamp > self.position.max(self.passed) {
            self.items.push_back(FeedItem { stream: self.rank.shard, stamp, bytes: 0..self.record().len() });
        }
        if self.items.is_empty() {
            self.position = self.position.max(stamp);
        }
        Ok(())
    }

    fn add_bundle(&mut self, header: &RecordHeader, last: Stamp, labels: u32) -> Result<(), String> {
        let head = BundleHead::decode(last, header.serial).map_err(|error| error.to_string())?;
        if head.first() <= self.position {
            return Err(format!("the bundle begins with {}, but the log has reached {}", head.first(), self.position));
        }
        let mut items = core::mem::take(&mut self.items);
        let payload = self.record();
        let bundle = Bundle::check(head, payload, labels).map_err(|error| error.to_string())?;
        for transaction in bundle.transactions().filter(|transaction| transaction.stamp > self.passed) {
            let start = transaction.bytes.as_ptr().addr() - payload.as_ptr().addr();
            let bytes = start..start + transaction.bytes.len();
            items.push_back(FeedItem { stream: transaction.stream, stamp: transaction.stamp, bytes });
        }
        self.items = items;
        Ok(())
    }

    /// Applies an entry without a transaction, or the last part of a record that began before the first entry.
    fn apply(&mut self, control: ControlRecord) -> Option<FeedEvent> {
        let reached = self.passed;
        match control {
            ControlRecord::Data(stamp) if stamp > reached => return Some(FeedEvent::Headless(stamp)),
            ControlRecord::Data(stamp) | ControlRecord::Advance(stamp) | ControlRecord::Open { floor: stamp } => {
                self.position = self.position.max(stamp);
            }
            ControlRecord::EndOfStream => self.position = Stamp::MAX,
            ControlRecord::EndOfEpoch { epoch, complete } => {
                self.position = self.position.max(Stamp::epoch_start(epoch.next()));
                // Only the first end of an epoch counts.
                if !complete && reached.epoch <= epoch {
                    return Some(FeedEvent::Cut(reached.max(Stamp::epoch_start(epoch))));
                }
            }
            ControlRecord::Register { stream } => return Some(FeedEvent::Registered(stream)),
            ControlRecord::EpochClosed { .. } => {}
        }
        None
    }

    /// Computes the fields that follow from the entries that were read.
    fn settle(&mut self) {
        let shard = self.rank.shard;
        if let Some(item) = self.items.front() {
            self.rank = self.rank.max(FeedRank { stamp: item.stamp, is_certain: true, shard });
            return;
        }
        if !self.parts.is_incomplete() {
            self.parts = Assembler::default();
            self.resumes_at = self.next;
        }
        let (scanned, position) = self.base;
        if self.next > scanned {
            self.position = self.position.max(position);
        }
        self.passed = self.passed.max(self.position);
        self.rank = self.rank.max(FeedRank { stamp: stamp_after(self.passed), is_certain: false, shard });
    }
}
