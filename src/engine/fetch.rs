//! Fetches the leaderships to an engine that has caught up, while a node of an earlier release is in the cluster.
//!
//! Such a node does not know how far the engines are, so the engine that wants to lead takes the first step. It asks
//! the leaders for their commit indexes, reads the logs up to them, and then asks the leaders for a transfer.

use core::time::Duration;

use super::leadership::LeadershipRequest;
use super::ledger::Ledger;
use crate::types::{Index, Time};

#[derive(Debug, Default)]
enum FetchStep {
    #[default]
    Idle,
    /// The commit indexes were requested at this time.
    Asking(Time),
    /// The applier must read up to these indexes, which were requested at this time.
    CatchingUp(Time, Vec<Index>),
    /// Nothing happens before this time.
    Pausing(Time),
}

/// The progress of a fetch.
#[derive(Debug, Default)]
pub(crate) struct LeadershipFetch {
    step: FetchStep,
}

impl LeadershipFetch {
    /// Continues the fetch, or ends it if it is not wanted any more. Only finds out whether the engine has caught up if
    /// the program has asked for that. An engine has caught up if it needs at most `patience` to read the committed
    /// entries.
    pub(crate) fn step(
        &mut self,
        now: Time,
        is_wanted: bool,
        ledger: &mut Ledger,
        patience: Duration,
    ) -> Option<LeadershipRequest> {
        let is_needed = is_wanted || (ledger.wants_probe && ledger.has_earlier_node());
        match &self.step {
            FetchStep::Idle if is_needed => {
                self.step = FetchStep::Asking(now);
                return Some(LeadershipRequest::AskIndexes);
            }
            FetchStep::CatchingUp(..) if !is_needed => self.step = FetchStep::Idle,
            FetchStep::CatchingUp(asked_at, _) if now.since(*asked_at) > patience => self.step = FetchStep::Idle,
            FetchStep::CatchingUp(_, indexes) if has_read(&ledger.read, indexes) => {
                ledger.wants_probe = false;
                ledger.caught_up_until = now.plus(patience);
                self.step = if is_wanted { FetchStep::Pausing(now.plus(patience / 2)) } else { FetchStep::Idle };
                return is_wanted.then_some(LeadershipRequest::Fetch);
            }
            FetchStep::Pausing(until) if now >= *until => self.step = FetchStep::Idle,
            _ => {}
        }
        None
    }

    /// Handles the answer to [`LeadershipRequest::AskIndexes`]. `None`: a leader has not answered.
    pub(crate) fn on_indexes(&mut self, retry_at: Time, indexes: Option<Vec<Index>>) {
        if let FetchStep::Asking(asked_at) = self.step {
            self.step = match indexes {
                Some(indexes) => FetchStep::CatchingUp(asked_at, indexes),
                None => FetchStep::Pausing(retry_at),
            };
        }
    }
}

fn has_read(read: &[Index], indexes: &[Index]) -> bool {
    read.len() >= indexes.len() && read.iter().zip(indexes).all(|(read, index)| read >= index)
}
