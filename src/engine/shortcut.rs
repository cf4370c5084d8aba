//! Lets the leading engine apply its entries from its own memory, instead of reading them back from the log.
//!
//! The outcome of an entry names its index. If that is the next index of the stream, the entry goes straight into the
//! replay queue, which so gets exactly what a read would have brought. The reads of that stream pause, and the node's
//! watermark wakes the applier instead. They resume when the log must have something else: the watermark has passed the
//! stream, the stream is quiet, or the tenure has ended. That covers entries of others, records in several parts, and
//! entries whose room was needed before the applier came.
//!
//! A bundle only moves the queue's position. The applier gets it in the memory in which it was gathered.

use core::time::Duration;
use std::collections::BTreeMap;

use super::applier::TakeoverState;
use super::buffer::OwnEntry;
use super::bundles::{BundleUse, SealedBundle};
use super::locks::lock;
use super::port::StreamPort;
use super::submits::SubmitPath;
use crate::log::bundle::{Bundle, BundleHead};
use crate::types::{Index, ShardId, Stamp, Time};
use crate::watermark::replay::ReplayQueue;
use crate::watermark::{ControlRecord, REGISTRY_SHARD};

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
    /// The bundles that the replay queue has passed in the last feed.
    bundles: Vec<SealedBundle>,
}

impl Shortcut {
    pub(crate) fn new(quiet_after: Duration) -> Shortcut {
        Shortcut { quiet_after, paused: BTreeMap::new(), bundles: Vec::new() }
    }

    /// Pushes the engine's committed entries into the replay queue, and decides which streams are read. Call it after
    /// the readers have pushed what they have received, and before they request more.
    pub(crate) fn feed(&mut self, now: Time, state: &TakeoverState<impl StreamPort>, readers: &mut impl StreamReaders) {
        let is_leading = lock(&state.ledger).granted.is_some();
        let watermark = readers.follow_watermark(is_leading);
        match &state.streams {
            SubmitPath::Streams(streams) if is_leading => {
                streams.take_committed(|entry| watermark.is_none() || self.push(now, entry, readers));
            }
            SubmitPath::Bundles(bundler) if is_leading || !self.bundles.is_empty() => {
                let mut is_fed = false;
                bundler.take_committed(&mut self.bundles, |head, index| {
                    let found = pass_bundle(head, index, readers);
                    is_fed |= found != BundleUse::Later;
                    found
                });
                if is_fed {
                    self.paused.insert(REGISTRY_SHARD, now);
                }
            }
            _ => {}
        }
        self.paused.retain(|&stream, fed_at| {
            let position = readers.replay().epochs().position(stream).last();
            let is_paused = watermark.is_some_and(|it| position >= it) && now.since(*fed_at) < self.quiet_after;
            readers.set_paused(stream, is_paused);
            is_paused
        });
    }

    /// Returns the bundles of the last feed. They follow the bundles that the readers have received.
    pub(crate) fn bundles(&self) -> impl Iterator<Item = Bundle<'_>> {
        self.bundles.iter().map(SealedBundle::content)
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

/// Lets the replay queue pass a committed bundle, if that is the next entry of the log.
fn pass_bundle(head: BundleHead, index: Index, readers: &mut impl StreamReaders) -> BundleUse {
    let (next, is_unreceived) = readers.next_entry(REGISTRY_SHARD);
    if index < next {
        BundleUse::Discard
    } else if index == next && is_unreceived && readers.replay().pass_bundle(head) {
        readers.skip_entry(REGISTRY_SHARD);
        BundleUse::Apply
    } else {
        BundleUse::Later
    }
}
