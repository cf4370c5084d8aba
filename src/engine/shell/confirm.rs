//! The calls that confirm a read.

use core::time::Duration;

use super::{SharedTakeover, Takeover};
use crate::engine::ledger::Ledger;
use crate::engine::locks::lock;
use crate::types::Stamp;

/// The reason why a read was not confirmed. The tables may lack records that other engines have answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfirmError {
    /// No leader with a majority has answered in time, or the engine has not applied the records in time.
    #[error("the read was not confirmed in time; retry, read on another engine, or see `plimsoll status`")]
    TimedOut,
    /// The takeover has stopped or failed.
    #[error("the takeover has ended, and confirms no reads; read on another engine")]
    Ended,
    /// This takeover has not issued the ticket.
    #[error("this takeover has not issued the read's ticket; begin the read again")]
    ForeignTicket,
}

/// A read that [`Takeover::begin_read`] has begun. It holds no resource, so it may be polled any number of times, or
/// forgotten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadTicket(pub(crate) u64);

impl Takeover {
    /// Waits until the tables hold every record that any engine had applied or reported as safe before this call. A
    /// read-only transaction that begins afterwards is linearizable, on the leader and on a follower. Returns the stamp
    /// up to which the records are applied.
    ///
    /// The call writes nothing, and trusts no clock. It costs one round trip between the nodes, which concurrent
    /// callers share. On a follower among four or more voters, and on a learner, it costs two. In a callback it may
    /// wait in vain.
    ///
    /// # Errors
    /// After `timeout`, or if the takeover has ended.
    pub fn confirm_read(&self, timeout: Duration) -> Result<Stamp, ConfirmError> {
        let shared = &self.0;
        let ticket = self.begin_read();
        shared.recall_from_loop();
        let result = shared.wait_for(&shared.signals.reads, timeout, |ledger| shared.result_of(ticket, ledger));
        result.unwrap_or(Err(ConfirmError::TimedOut))
    }

    /// Begins to confirm a read as [`Takeover::confirm_read`] does, and returns at once. Pass the ticket to
    /// [`Takeover::poll_read`] or [`Takeover::when_confirmed`]. Reads are confirmed in the order in which they began.
    pub fn begin_read(&self) -> ReadTicket {
        let shared = &self.0;
        let mut ledger = lock(&shared.state.ledger);
        let round = ledger.reads.request_for_reader();
        let is_applier_resting = ledger.is_applier_resting;
        drop(ledger);
        shared.leadership_waker.wake();
        if is_applier_resting {
            shared.signals.lead.notify_all();
        }
        ReadTicket(shared.first_ticket + round)
    }

    /// Returns the result of a read, or `None` while the read is not confirmed. The result is never
    /// [`ConfirmError::TimedOut`]: a read stays pending for as long as no leader with a majority answers.
    pub fn poll_read(&self, ticket: ReadTicket) -> Option<Result<Stamp, ConfirmError>> {
        self.0.result_of(ticket, &lock(&self.0.state.ledger))
    }
}

impl SharedTakeover {
    fn result_of(&self, ticket: ReadTicket, ledger: &Ledger) -> Option<Result<Stamp, ConfirmError>> {
        let round = ticket.0.wrapping_sub(self.first_ticket);
        match ledger.applied() {
            _ if ledger.board.has_ended() || self.failure.get().is_some() => Some(Err(ConfirmError::Ended)),
            _ if !ledger.reads.was_requested(round) => Some(Err(ConfirmError::ForeignTicket)),
            Some(applied) if ledger.reads.confirmed() >= round => Some(Ok(applied)),
            _ => None,
        }
    }
}
