//! The call that confirms a read.

use core::time::Duration;

use super::Takeover;
use crate::engine::ledger::{Ledger, lock};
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
    /// The node is of a release without confirmed reads.
    #[error("the node is of an earlier release, and confirms no reads; upgrade it")]
    EarlierNode,
}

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
    /// After `timeout`, if the takeover has ended, or if its node is of an earlier release.
    pub fn confirm_read(&self, timeout: Duration) -> Result<Stamp, ConfirmError> {
        let shared = &self.0;
        let round = lock(&shared.state.ledger).reads.request();
        shared.leadership_waker.wake();
        let decide = |ledger: &Ledger| match ledger.applied {
            _ if ledger.has_ended || shared.failure.get().is_some() => Some(Err(ConfirmError::Ended)),
            _ if !ledger.has_leases => Some(Err(ConfirmError::EarlierNode)),
            Some(applied) if ledger.reads.confirmed() >= round => Some(Ok(applied)),
            _ => None,
        };
        shared.wait_for(&shared.read_confirmed, timeout, decide).unwrap_or(Err(ConfirmError::TimedOut))
    }
}
