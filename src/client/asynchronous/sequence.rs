//! Keeps a strict order for each task of an [`AsyncClient`](super::AsyncClient).
//!
//! The appends that one task has outstanding on one shard are a *sequence*. A failure breaks its sequence, and so
//! withdraws the later appends of that task. The [`Client`](crate::client::Client) below has only one order for each
//! shard, so it also fails the records of other tasks. The driver submits those records again.

use core::sync::atomic::{AtomicBool, Ordering};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, ThreadId};

use crate::client::SubmitOutcome;
use crate::types::ShardId;

/// The appends of one task to one shard.
#[derive(Debug, Default)]
pub(super) struct AppendSequence {
    is_broken: AtomicBool,
}

/// The task that polls an append, or the thread if it runs outside a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Appender {
    Task(tokio::task::Id),
    Thread(ThreadId),
}

/// Each sequence with its number of appends.
type SequenceTable = HashMap<(Appender, ShardId), (Arc<AppendSequence>, usize)>;

/// The sequences that new appends join.
#[derive(Debug, Default)]
pub(super) struct OpenSequences(Mutex<SequenceTable>);

/// An append's place in its sequence.
pub(super) struct SequencePlace<'a> {
    open: &'a OpenSequences,
    key: (Appender, ShardId),
    pub(super) sequence: Arc<AppendSequence>,
    /// Whether the task learns of a failure from this append. Its next append then begins a new sequence.
    pub(super) has_failed: bool,
}

/// The failure of a record, which has failed the later records of all tasks in its shard.
#[derive(Clone, Copy, Debug)]
pub(super) struct FirstFailure {
    pub(super) outcome: SubmitOutcome,
    pub(super) len_bytes: usize,
}

impl AppendSequence {
    /// Withdraws the sequence's appends that have not been sent.
    pub(super) fn break_off(&self) {
        self.is_broken.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_broken(&self) -> bool {
        self.is_broken.load(Ordering::Relaxed)
    }
}

impl OpenSequences {
    /// Adds an append of the calling task.
    pub(super) fn join(&self, shard: ShardId) -> SequencePlace<'_> {
        let appender = tokio::task::try_id().map_or_else(|| Appender::Thread(thread::current().id()), Appender::Task);
        let mut table = self.lock();
        let (sequence, count) = table.entry((appender, shard)).or_default();
        *count += 1;
        SequencePlace { open: self, key: (appender, shard), sequence: Arc::clone(sequence), has_failed: false }
    }

    fn lock(&self) -> MutexGuard<'_, SequenceTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for SequencePlace<'_> {
    fn drop(&mut self) {
        let mut table = self.open.lock();
        let Entry::Occupied(mut entry) = table.entry(self.key) else { return };
        let (sequence, count) = entry.get_mut();
        if Arc::ptr_eq(sequence, &self.sequence) {
            *count -= 1;
            if *count == 0 || self.has_failed {
                entry.remove();
            }
        }
    }
}

impl FirstFailure {
    /// Returns the outcome of another task's record that has ended as `outcome` after this failure, and is not in the
    /// log. `None` if the record may commit in another attempt. `is_late` says whether its deadline has passed.
    pub(super) fn outcome_of(self, outcome: SubmitOutcome, len_bytes: usize, is_late: bool) -> Option<SubmitOutcome> {
        match self.outcome {
            SubmitOutcome::NotLeader { .. } | SubmitOutcome::Busy(_) => is_late.then_some(self.outcome),
            SubmitOutcome::LogFull if len_bytes < self.len_bytes => None,
            SubmitOutcome::LogFull | SubmitOutcome::Forbidden | SubmitOutcome::Unregistered => {
                (outcome == self.outcome).then_some(outcome)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_stays_broken_until_its_task_has_seen_the_failure() {
        let open = OpenSequences::default();
        let [committed, mut failed] = [(); 2].map(|()| open.join(ShardId(0)));
        failed.sequence.break_off();
        drop(committed);
        let mut unaware = open.join(ShardId(0));
        assert!(unaware.sequence.is_broken() && !open.join(ShardId(1)).sequence.is_broken());
        failed.has_failed = true;
        drop(failed);
        let aware = open.join(ShardId(0));
        unaware.has_failed = true;
        drop(unaware);
        assert!(!aware.sequence.is_broken() && Arc::ptr_eq(&aware.sequence, &open.join(ShardId(0)).sequence));
        drop(aware);
        assert!(open.lock().is_empty());
    }
}
