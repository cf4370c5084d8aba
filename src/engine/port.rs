//! The way of an engine's records to its node, and the rules that hold with and without bundles.

use super::SubmitRefusal;
use crate::limits::{CLAIM_TIMESTAMP, RECORD_BYTES_MAX};
use crate::log::bundle::Bundle;
use crate::types::{ShardId, Stamp, Timestamp};
use crate::wire::client::Outcome;

/// The timestamp with which an engine claims an epoch. Its records follow.
pub(crate) const CLAIM: Timestamp = Timestamp(CLAIM_TIMESTAMP);

/// The way to the node. The node gets the requests in order.
pub(crate) trait StreamPort {
    /// Sends a record. An empty record means that the stream is idle up to `stamp`. Returns the number of the request,
    /// which ascends. `None`: there is no room or no node, and nothing was sent.
    fn send(&mut self, stream: ShardId, stamp: Stamp, record: &[u8]) -> Option<u64>;

    /// Sends a bundle to shard 0. The result is as for [`StreamPort::send`].
    fn send_bundle(&mut self, bundle: Bundle<'_>) -> Option<u64>;

    /// Passes the outcomes that have arrived to `each`. Every request gets one.
    fn poll(&mut self, each: impl FnMut(u64, Outcome));

    /// Lets the next outcome wake the sealer of bundles, or not. Returns true if a wanted outcome has arrived since the
    /// last poll: it may have woken nobody.
    fn wake_sealer_for_outcome(&mut self, is_wanted: bool) -> bool;

    /// Wakes the sealer of bundles now.
    fn wake_sealer(&mut self);

    /// Returns a call that gives the port all its memory, if it lacks some. The call takes milliseconds.
    fn populator(&self) -> Option<impl FnOnce() + use<Self>> {
        None::<fn()>
    }

    /// Whether the node accepts nothing more through this port.
    fn has_ended(&self) -> bool;
}

/// The thread that submits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubmittingThread {
    AnyThread,
    Owner,
}

/// Whether the submitting thread has further records at hand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Burst {
    /// Nothing is known of further records.
    MayEnd,
    /// The record may wait until the thread submits in the usual way, or asks to send its records.
    Continues,
}

/// The streams and lengths that records may have.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordLimits {
    pub(crate) streams: u32,
    /// The length of the longest record that the log is sure to have room for.
    pub(crate) log_room_bytes: usize,
}

impl RecordLimits {
    /// Checks the stream and the length of a record.
    #[inline]
    pub(crate) fn check(&self, stream: ShardId, len_bytes: usize) -> Result<(), SubmitRefusal> {
        let RecordLimits { streams, log_room_bytes } = *self;
        if stream.0 >= streams {
            return Err(SubmitRefusal::NoStream { stream, streams });
        }
        if !(1..=RECORD_BYTES_MAX).contains(&len_bytes) {
            return Err(SubmitRefusal::Size { len_bytes, max: RECORD_BYTES_MAX });
        }
        if len_bytes > log_room_bytes {
            return Err(SubmitRefusal::ExceedsLog { len_bytes, max: log_room_bytes });
        }
        Ok(())
    }
}

/// Whether an outcome says that the entry is not in the log, and may be accepted later.
pub(crate) fn may_resubmit(outcome: Outcome) -> bool {
    matches!(outcome, Outcome::Busy(_) | Outcome::LogFull | Outcome::NotLeader { .. })
}
