//! Lets the leading engine apply its entries from its own memory, instead of reading them back from the log.
//!
//! The outcome of an entry names its index. If that is the next index of the stream, the entry goes straight into the
//! replay queue, which so gets exactly what a read would have brought. The reads of that stream pause, and the node's
//! watermark wakes the applier instead. They resume when the log must have something else: the watermark has passed the
//! stream, the stream is quiet, or the tenure has ended. That covers entries of others, records in several parts, and
//! entries whose room was needed before the applier came.

use core::time::Duration;
use std::collections::BTreeMap;

use super::applier::TakeoverState;
use super::buffer::{OwnEntry, StreamPort};
use super::ledger::lock;
use crate::types::{Index, ShardId, Stamp, Time};
use crate::watermark::ControlRecord;
use crate::watermark::replay::ReplayQueue;

/// The readers that fill a replay queue from the logs of the streams.
pub(crate) trait StreamReaders {
    fn replay(&mut self) -> &mut ReplayQueue;

    /// Lets each move of the watermark wake the applier, or not. Returns the node's watermark while it does.
    fn follow_watermark(&mut self, is_wanted: bool) -> Option<Stamp>;

    /// Returns the first entry of a stream that the queue does not know, and whether none of it was received.
    fn next_entry(&self, stream: ShardId) -> (Index, bool);

    /// Skips the next entry of a stream, which the queue has got.
    fn skip_entry(&mut self, stream: ShardId);

    /// Stops or resumes the reads of a stream.
    fn set_paused(&mut self, stream: ShardId, is_paused: bool);
}

/// The applier's way to the entries of its own engine.
#[derive(Debug)]
pub(crate) struct Shortcut {
    /// The time without an entry after which a stream is read again.
    quiet_after: Duration,
    /// The paused streams, and the time of their last entry.
    paused: BTreeMap<ShardId, Time>,
}

impl Shortcut {
    pub(crate) fn new(quiet_after: Duration) -> Shortcut {
        Shortcut { quiet_after, paused: BTreeMap::new() }
    }

    /// Pushes the engine's committed entries into the replay queue, and decides which streams are read. Call it after
    /// the readers have pushed what they have received, and before they request more.
    pub(crate) fn feed(&mut self, now: Time, state: &TakeoverState<impl StreamPort>, readers: &mut impl StreamReaders) {
        let ledger = lock(&state.ledger);
        let (is_leading, has_leases) = (ledger.granted.is_some(), ledger.has_leases);
        drop(ledger);
        // A node of an earlier release cannot end a subscription, and sends the watermark before the outcomes.
        let watermark = readers.follow_watermark(is_leading && has_leases);
        if is_leading {
            state.streams.take_committed(|entry| watermark.is_none() || self.push(now, entry, readers));
        }
        self.paused.retain(|&stream, fed_at| {
            let position = readers.replay().epochs().position(stream).last();
            let is_paused = watermark.is_some_and(|it| position >= it) && now.since(*fed_at) < self.quiet_after;
            readers.set_paused(stream, is_paused);
            is_paused
        });
    }

    /// Returns whether the queue has the entry.
    #[inline]
    fn push(&mut self, now: Time, entry: OwnEntry<'_>, readers: &mut impl StreamReaders) -> bool {
        let OwnEntry { stream, stamp, index, record } = entry;
        let (next, is_unreceived) = readers.next_entry(stream);
        if index >= next {
            let control = if record.is_empty() { ControlRecord::Advance(stamp) } else { ControlRecord::Data(stamp) };
            if index > next || !is_unreceived || readers.replay().push(stream, &control, record).is_err() {
                return false;
            }
            readers.skip_entry(stream);
        }
        self.paused.insert(stream, now);
        true
    }
}
