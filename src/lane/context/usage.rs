//! The use of the log, as the lane reports it to clients.

use core::time::Duration;

use super::Context;
use crate::lane::Platform;
use crate::limits::CHECKPOINT_OVERDUE_PERMILLE;
use crate::log::NoRoom;
use crate::types::{ShardId, Stamp};
use crate::wire::client::{BusyReason, Outcome};

/// Time for which a rejected record counts as waiting for room. Its client retries sooner.
const SHORTAGE_LIFETIME: Duration = Duration::from_secs(3);

impl<P: Platform> Context<P> {
    /// Returns the shard's part of the log in thousandths, for its status. While a record waits for room, a
    /// stream reports that a checkpoint is overdue.
    pub(crate) fn log_used_permille(&self, shard: ShardId, is_stream: bool) -> u16 {
        if !is_stream {
            return self.log.space().pinned_permille(shard);
        }
        self.streams_used_permille(Some(shard))
    }

    /// Returns [`Context::log_used_permille`] of a stream, or the largest of all streams.
    pub(crate) fn streams_used_permille(&self, shard: Option<ShardId>) -> u16 {
        let used = self.log.space().age_permille(shard);
        if self.is_short_of_room(shard) { used.max(CHECKPOINT_OVERDUE_PERMILLE) } else { used }
    }

    /// Notes that the log has no room for a large record of a stream.
    pub(crate) fn note_starved(&mut self, stamp: Stamp) {
        let has_earlier = self.starved().is_some_and(|known| known.epoch == stamp.epoch && known < stamp);
        if self.streams.is_some() && stamp.is_submittable() && !has_earlier {
            self.admission.starved = Some((stamp, self.now));
        }
    }

    /// Returns the stamp of the large record that gets the next room.
    #[inline]
    pub(crate) fn starved(&self) -> Option<Stamp> {
        self.admission.starved.filter(|(_, at)| self.now.since(*at) < SHORTAGE_LIFETIME).map(|(stamp, _)| stamp)
    }

    /// Rejects the records of a stream whose last stamp has passed a large record which waits for room. They cannot
    /// become safe before it, so no checkpoint would free the room that they take.
    #[inline]
    pub(crate) fn yield_room(&mut self, stamp: Stamp, last: impl FnOnce() -> Option<Stamp>) -> Result<(), Outcome> {
        let Some(starved) = self.starved() else { return Ok(()) };
        self.admission.starved.take_if(|_| stamp == starved);
        let has_passed = stamp.epoch == starved.epoch && stamp > starved && last() > Some(starved);
        if has_passed { Err(Outcome::Busy(BusyReason::Room)) } else { Ok(()) }
    }

    /// Whether the log still has no room for a record that it has rejected a moment ago.
    pub(crate) fn is_short_of_room(&self, shard: Option<ShardId>) -> bool {
        self.admission.shortage.is_some_and(|(len_bytes, rejected_at)| {
            self.now.since(rejected_at) < SHORTAGE_LIFETIME
                && self.log.space().room_for_all(shard, len_bytes) == Err(NoRoom::Full)
        })
    }
}
