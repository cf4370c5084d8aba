//! Counts the submits that a lane has rejected.

use crate::wire::client::Outcome;

/// Submits that a lane did not accept, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RejectedSubmits {
    /// Another node leads the shard, or soon will.
    pub not_leader: u64,
    /// A queue was full, or the engine must resubmit an earlier record first.
    pub busy: u64,
    /// No node had room in its log.
    pub log_full: u64,
    /// The node was stopping.
    pub stopping: u64,
    /// The record was invalid, or its stamp was.
    pub invalid: u64,
}

impl RejectedSubmits {
    pub(crate) fn count(&mut self, outcome: &Outcome) {
        let counter = match outcome {
            Outcome::NotLeader { .. } => &mut self.not_leader,
            Outcome::Busy(_) => &mut self.busy,
            Outcome::LogFull => &mut self.log_full,
            Outcome::Stopping => &mut self.stopping,
            _ => &mut self.invalid,
        };
        *counter += 1;
    }

    /// The name of each reason, with its count.
    pub fn by_reason(&self) -> [(&'static str, u64); 5] {
        let RejectedSubmits { not_leader, busy, log_full, stopping, invalid } = *self;
        [
            ("not_leader", not_leader),
            ("busy", busy),
            ("log_full", log_full),
            ("stopping", stopping),
            ("invalid", invalid),
        ]
    }
}
