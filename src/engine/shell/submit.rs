//! The calls that submit a record.

use super::turnstile::Turnstile;
use super::{MAY_READ_CLOCK, SharedTakeover, Takeover};
use crate::engine::SubmitRefusal;
use crate::engine::locks::lock;
use crate::engine::port::{Burst, SubmittingThread};
use crate::limits::{ENTRY_PAYLOAD_BYTES_MAX, RECORD_BYTES_MAX};
use crate::types::{Epoch, ShardId, Stamp};

impl Takeover {
    /// Copies a record into a stream, and returns its stamp. Waits while the stream's buffer is full. `epoch` is the
    /// epoch in which the engine was leading when it began the transaction.
    ///
    /// Under a steady load, a submit allocates nothing. It makes a system call only to wake a sleeping lane, or to wait
    /// for room or for another thread that uses the stream. A full log waits for [`crate::engine::Engine::save`],
    /// so callbacks use [`Takeover::try_submit`].
    ///
    /// # Errors
    /// [`SubmitRefusal::NotLeading`] if the engine does not lead in `epoch`. Never [`SubmitRefusal::Busy`].
    #[inline]
    pub fn submit(&self, stream: ShardId, epoch: Epoch, record: &[u8]) -> Result<Stamp, SubmitRefusal> {
        self.0.turnstile(stream).pass(|| self.try_submit(stream, epoch, &[record]))
    }

    /// Submits one record that consists of `parts`, as [`Takeover::submit`] does. Returns [`SubmitRefusal::Busy`]
    /// instead of waiting for room.
    #[inline]
    pub fn try_submit(&self, stream: ShardId, epoch: Epoch, parts: &[&[u8]]) -> Result<Stamp, SubmitRefusal> {
        self.0.try_submit(SubmittingThread::AnyThread, stream, epoch, parts, Burst::MayEnd)
    }

    /// Submits a record as [`Takeover::try_submit`] does, and says that more records follow. With bundles, the records
    /// then leave together: at [`Takeover::send_submitted`], at the next usual submit, or when a thread waits for a
    /// fate. If the program forgets that, the takeover sends them after about 10 ms.
    #[inline]
    pub fn try_submit_more(&self, stream: ShardId, epoch: Epoch, parts: &[&[u8]]) -> Result<Stamp, SubmitRefusal> {
        self.0.try_submit(SubmittingThread::AnyThread, stream, epoch, parts, Burst::Continues)
    }

    /// Sends the records of [`Takeover::try_submit_more`]. An event loop calls it before it sleeps. It costs next to
    /// nothing if no record waits.
    #[inline]
    pub fn send_submitted(&self) {
        self.0.state.streams.end_burst();
    }
}

impl SharedTakeover {
    /// Returns the turnstile of a stream's buffer.
    #[inline]
    pub(super) fn turnstile(&self, stream: ShardId) -> &Turnstile {
        let at = stream.0 as usize;
        self.turnstiles.get(at).unwrap_or_else(|| &self.turnstiles[at % self.turnstiles.len()])
    }

    #[inline]
    pub(super) fn try_submit(
        &self,
        submitter: SubmittingThread,
        stream: ShardId,
        epoch: Epoch,
        parts: &[&[u8]],
        burst: Burst,
    ) -> Result<Stamp, SubmitRefusal> {
        let len_bytes = parts.iter().map(|part| part.len()).sum();
        if len_bytes > ENTRY_PAYLOAD_BYTES_MAX {
            self.check_long_record(len_bytes)?;
        }
        self.state.admit(epoch)?;
        self.state.streams.submit(submitter, stream, epoch, parts, burst).inspect(|stamp| self.on_submit(*stamp))
    }

    /// Refuses a record for which other shards leave no room. The node would reject it, which ends the epoch.
    #[cold]
    fn check_long_record(&self, len_bytes: usize) -> Result<(), SubmitRefusal> {
        match lock(&self.state.ledger).record_bytes_max {
            Some(max) if len_bytes > max && len_bytes <= RECORD_BYTES_MAX => {
                Err(SubmitRefusal::ExceedsLog { len_bytes, max })
            }
            _ => Ok(()),
        }
    }

    #[inline]
    pub(super) fn on_submit(&self, stamp: Stamp) {
        self.state.latencies.on_submit(stamp, &self.state.board, || {
            (self.options.times_all_threads || MAY_READ_CLOCK.get()).then(|| self.now())
        });
    }
}
