//! Lets one connection write at a time, in the order of their requests.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::file::{lock, random};

#[derive(Default)]
pub(super) struct WriterQueue {
    /// The first token has the turn.
    tokens: Mutex<VecDeque<u32>>,
    moved: Condvar,
    joined_at: Mutex<Option<Instant>>,
}

/// A place in the queue, which ends with this value.
pub(super) struct QueuedWriter {
    queue: Arc<WriterQueue>,
    pub(super) token: u32,
}

impl WriterQueue {
    pub(super) fn join(self: &Arc<WriterQueue>) -> QueuedWriter {
        let mut tokens = lock(&self.tokens);
        let mut token = 0;
        while token == 0 || tokens.contains(&token) {
            token = random() as u32;
        }
        tokens.push_back(token);
        *lock(&self.joined_at) = Some(Instant::now());
        QueuedWriter { queue: Arc::clone(self), token }
    }

    pub(super) fn has(&self, token: u32) -> bool {
        lock(&self.tokens).contains(&token)
    }

    /// Returns whether a further writer waits, or has asked for the turn since then. Not all writers can wait.
    pub(super) fn is_wanted_since(&self, since: Instant) -> bool {
        lock(&self.tokens).len() > 1 || *lock(&self.joined_at) > Some(since)
    }
}

impl QueuedWriter {
    /// Returns whether this writer has got the turn within `time`.
    pub(super) fn await_turn(&self, time: Duration) -> bool {
        let must_wait = |tokens: &mut VecDeque<u32>| tokens.front() != Some(&self.token);
        let waited = self.queue.moved.wait_timeout_while(lock(&self.queue.tokens), time, must_wait);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }
}

impl Drop for QueuedWriter {
    fn drop(&mut self) {
        lock(&self.queue.tokens).retain(|token| *token != self.token);
        self.queue.moved.notify_all();
    }
}
