//! Waits for a starting node on another thread.
//!
//! One loop of a demo submits the records and takes their answers. If that loop waited for a node, the wait would count
//! as the latency of all records in flight.

use std::thread::JoinHandle;

use plimsoll::local::program::CommandError;

/// Dropping it abandons the thread.
#[derive(Debug)]
pub(super) struct BackgroundWait<T>(Option<JoinHandle<Result<T, CommandError>>>);

impl<T: Send + 'static> BackgroundWait<T> {
    pub(super) fn start(
        wait: impl FnOnce() -> Result<T, CommandError> + Send + 'static,
    ) -> Result<BackgroundWait<T>, CommandError> {
        let thread = std::thread::Builder::new().spawn(wait).map_err(CommandError::context("starting a thread"))?;
        Ok(BackgroundWait(Some(thread)))
    }

    /// Returns the result once, after the wait has ended. Never blocks.
    pub(super) fn poll(&mut self) -> Result<Option<T>, CommandError> {
        let Some(thread) = self.0.take_if(|thread| thread.is_finished()) else { return Ok(None) };
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).map(Some)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn caller_goes_on_during_the_wait_and_gets_its_result_once() {
        let (answer, answers) = std::sync::mpsc::channel();
        let patience = std::time::Duration::from_secs(60);
        let mut wait =
            BackgroundWait::start(move || answers.recv_timeout(patience).map_err(CommandError::new)).unwrap();
        assert_eq!(wait.poll().unwrap(), None);
        answer.send(7).unwrap();
        assert_eq!(std::iter::repeat_with(|| wait.poll().unwrap()).flatten().next(), Some(7));
        assert_eq!(wait.poll().unwrap(), None);
    }
}
