//! A client in a forked child. The connections and the session belong to the parent, so everything fails at once.

use std::time::Instant;

use super::{Client, ClientError, Completion, RequestId, Submit, SubmitError, SubmitOutcome};
use crate::os::fork::{ForkGeneration, INHERITED};

/// Fails if a client of this generation is inherited.
pub(super) fn check_process(generation: ForkGeneration) -> Result<(), ClientError> {
    if generation.is_inherited() { Err(ClientError::AllFailed(INHERITED.to_owned())) } else { Ok(()) }
}

impl Client {
    /// Accepts a submit, and ends it without sending it.
    #[cold]
    pub(super) fn withdraw_in_child(&mut self, submit: Submit<'_>) -> Result<RequestId, SubmitError> {
        self.end_submits_of_parent();
        let now = self.time(Instant::now());
        let request = self.submitter.submit(submit, now)?;
        self.submitter.abandon(SubmitOutcome::Withdrawn, now);
        Ok(request)
    }

    /// Returns the outcomes of all submits, like [`Client::poll`].
    #[cold]
    pub(super) fn poll_in_child(&mut self, completions: &mut Vec<Completion>) -> usize {
        self.end_submits_of_parent();
        let count = self.submitter.completions.len();
        completions.extend(self.submitter.completions.drain(..));
        count
    }

    /// Ends the submits from before the fork. The parent still sends them.
    fn end_submits_of_parent(&mut self) {
        self.last_error = check_process(self.generation).err();
        self.submitter.abandon(SubmitOutcome::Unknown, self.time(Instant::now()));
    }
}
