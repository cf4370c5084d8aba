//! The one interface between the two ways of an engine's records and the rest of the takeover.

use super::SubmitRefusal;
use super::bundles::{BundleMemory, Bundler};
use super::port::{Burst, StreamPort, SubmittingThread};
use super::streams::StreamSet;
use crate::types::{Epoch, ShardId, Stamp, Time, Timestamp};

/// The submitted records of an engine, until they have committed.
#[allow(clippy::large_enum_variant, reason = "a takeover has only one value")]
pub(crate) enum SubmitPath<P: StreamPort> {
    /// Each record is an entry in the shard of its stream.
    Streams(StreamSet<P>),
    /// The records share the entries of shard 0.
    Bundles(Bundler<P>),
}

/// The submits of a tenure up to some time.
#[derive(Clone, Copy, Debug)]
pub(super) struct SubmitMark {
    pub(super) at: Time,
    pub(super) last: Stamp,
    pub(super) records: u64,
}

impl<P: StreamPort> SubmitPath<P> {
    /// Stamps a record that consists of `parts`, and sends it.
    #[inline]
    pub(crate) fn submit(
        &self,
        submitter: SubmittingThread,
        stream: ShardId,
        epoch: Epoch,
        parts: &[&[u8]],
        burst: Burst,
    ) -> Result<Stamp, SubmitRefusal> {
        match self {
            SubmitPath::Streams(streams) => streams.submit(submitter, stream, epoch, parts),
            SubmitPath::Bundles(bundler) => bundler.submit(submitter, stream, epoch, parts, burst),
        }
    }

    /// Sends the records that wait for the end of a burst.
    #[inline]
    pub(crate) fn end_burst(&self) {
        self.bundled().inspect(|bundler| bundler.end_burst());
    }

    /// Makes the caller the owner of a stream.
    pub(crate) fn own(&self, stream: ShardId) -> Result<(), SubmitRefusal> {
        match self {
            SubmitPath::Streams(streams) => streams.own(stream),
            SubmitPath::Bundles(bundler) => bundler.own(stream),
        }
    }

    /// Lets every thread submit to a stream again.
    pub(crate) fn disown(&self, stream: ShardId) {
        match self {
            SubmitPath::Streams(streams) => streams.disown(stream),
            SubmitPath::Bundles(bundler) => bundler.disown(stream),
        }
    }

    /// Admits the owner's next record, and makes its private `room` long enough for it.
    #[inline]
    pub(crate) fn reserve(
        &self,
        stream: ShardId,
        epoch: Epoch,
        len_bytes: usize,
        room: &mut Option<BundleMemory>,
    ) -> Result<(), SubmitRefusal> {
        match self {
            SubmitPath::Streams(streams) => streams.reserve(stream, epoch, len_bytes)?,
            SubmitPath::Bundles(bundler) => bundler.admit(SubmittingThread::Owner, stream, epoch, len_bytes)?,
        }
        if room.as_ref().is_none_or(|room| room.capacity() < len_bytes) {
            *room = Some(self.new_room(len_bytes));
        }
        Ok(())
    }

    /// Returns memory for an owner's record of this length.
    fn new_room(&self, len_bytes: usize) -> BundleMemory {
        match self {
            SubmitPath::Bundles(bundler) if bundler.travels_alone(len_bytes) => bundler.memory_alone(len_bytes),
            _ => BundleMemory::new(len_bytes.next_power_of_two()),
        }
    }

    /// Submits the first bytes of a reserved room. Never returns [`SubmitRefusal::Busy`].
    #[inline]
    pub(crate) fn publish(
        &self,
        stream: ShardId,
        epoch: Epoch,
        len_bytes: usize,
        room: &mut Option<BundleMemory>,
    ) -> Result<Stamp, SubmitRefusal> {
        match self {
            SubmitPath::Streams(streams) => {
                streams.publish(stream, epoch, room.as_ref().expect("the room was reserved").bytes(len_bytes))
            }
            SubmitPath::Bundles(bundler) => bundler.publish(stream, epoch, len_bytes, room),
        }
    }

    /// Begins a tenure.
    pub(crate) fn open(&self, epoch: Epoch) {
        match self {
            SubmitPath::Streams(streams) => streams.open(epoch),
            SubmitPath::Bundles(bundler) => bundler.open(epoch),
        }
    }

    /// Accepts no further records. The accepted records are still sent.
    pub(crate) fn close(&self) {
        match self {
            SubmitPath::Streams(streams) => streams.close(),
            SubmitPath::Bundles(bundler) => bundler.close(),
        }
    }

    /// Ends the tenure, and gives up its records.
    pub(crate) fn clear(&self) {
        match self {
            SubmitPath::Streams(streams) => streams.for_each(|buffer| buffer.clear()),
            SubmitPath::Bundles(bundler) => bundler.clear(),
        }
    }

    /// The timestamp of the last record of a tenure that is closed.
    pub(crate) fn clock(&self) -> Timestamp {
        match self {
            SubmitPath::Streams(streams) => streams.clock(),
            SubmitPath::Bundles(bundler) => bundler.sealed(),
        }
    }

    /// The timestamp of the last record of an open tenure. It may be too low for a moment.
    pub(super) fn stamped(&self) -> Timestamp {
        match self {
            SubmitPath::Streams(streams) => streams.clock(),
            SubmitPath::Bundles(bundler) => bundler.stamped(),
        }
    }

    /// Whether records may wait for a thread that is inside a submit right now.
    pub(super) fn awaits_submitter(&self) -> bool {
        match self {
            SubmitPath::Streams(streams) => streams.has_locked_port(),
            SubmitPath::Bundles(bundler) => bundler.awaits_submitter(),
        }
    }

    /// Counts the records that the tenure in `epoch` has sent. The count may be too low for a moment.
    pub(super) fn mark(&self, now: Time, epoch: Epoch) -> SubmitMark {
        let last = self.clock();
        let records = last.0.saturating_sub(self.sharded().map_or(0, StreamSet::skipped));
        SubmitMark { at: now, last: Stamp::new(epoch, last), records }
    }

    /// The timestamp of the last entry for a shard.
    pub(crate) fn last(&self, shard: usize) -> Timestamp {
        match self {
            SubmitPath::Streams(streams) => streams.last(shard),
            SubmitPath::Bundles(bundler) => bundler.sealed(),
        }
    }

    /// Whether entries for a shard may wait for their resubmission.
    pub(crate) fn has_backlog(&self, shard: usize) -> bool {
        match self {
            SubmitPath::Streams(streams) => streams.has_backlog(shard),
            SubmitPath::Bundles(bundler) => bundler.is_held(),
        }
    }

    /// Resubmits the rejected entries for a shard. Returns false if a record of the epoch is known to be lost.
    pub(crate) fn resubmit(&self, shard: usize, epoch: Epoch) -> bool {
        match self {
            SubmitPath::Streams(streams) => streams.resubmit(shard, epoch),
            SubmitPath::Bundles(bundler) => bundler.resubmit(epoch),
        }
    }

    pub(crate) fn for_each_port(&self, mut each: impl FnMut(&mut P)) {
        match self {
            SubmitPath::Streams(streams) => streams.for_each(|buffer| each(&mut buffer.port)),
            SubmitPath::Bundles(bundler) => bundler.with_port(each),
        }
    }

    /// Returns the streams, if each has a shard. Only such streams need notices.
    #[inline]
    pub(crate) fn sharded(&self) -> Option<&StreamSet<P>> {
        match self {
            SubmitPath::Streams(streams) => Some(streams),
            SubmitPath::Bundles(_) => None,
        }
    }

    #[inline]
    pub(crate) fn bundled(&self) -> Option<&Bundler<P>> {
        match self {
            SubmitPath::Streams(_) => None,
            SubmitPath::Bundles(bundler) => Some(bundler),
        }
    }
}
