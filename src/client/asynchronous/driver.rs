//! The task that owns the [`Client`]: it submits what other tasks queue, and passes the outcomes back.

use core::time::Duration;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, oneshot};

use super::AppendError;
use super::sequence::{AppendSequence, FirstFailure};
use crate::client::{Client, Completion, RequestId, Submit, SubmitError, SubmitOutcome};
use crate::os::fork;
use crate::types::{EntryId, ShardId};

/// Longest wait while submits are outstanding. The client's descriptor does not signal the end of a DNS lookup.
pub(super) const WAIT_MAX: Duration = Duration::from_millis(5);

/// The pause after which an idle client without a connection dials again. It would miss changes of members otherwise.
const REDIAL_PAUSE: Duration = Duration::from_secs(1);

type ReplySender = oneshot::Sender<Result<EntryId, AppendError>>;

#[derive(Debug)]
pub(super) struct QueuedSubmit {
    /// The submit without its payload.
    pub(super) fields: Submit<'static>,
    pub(super) payload: Vec<u8>,
    /// `None` without a strict order.
    pub(super) sequence: Option<Arc<AppendSequence>>,
    pub(super) reply: ReplySender,
}

/// A submit that has left the queue.
struct TakenSubmit {
    queued: QueuedSubmit,
    /// Its place in the order of the queue.
    number: u64,
    taken_at: Instant,
}

pub(super) struct ClientDriver {
    /// A copy of the client's descriptor.
    events: AsyncFd<std::os::fd::OwnedFd>,
    client: Client,
    queue: mpsc::Receiver<QueuedSubmit>,
    /// Whether a handle still exists.
    is_open: bool,
    taken_count: u64,
    /// The submits that the client gets next, by their numbers: it had no room, or they get another attempt.
    held: BTreeMap<u64, TakenSubmit>,
    submitted: BTreeMap<RequestId, TakenSubmit>,
    /// The last failure of each shard that no earlier failure has caused, and the last request that it has affected.
    failures: BTreeMap<ShardId, (FirstFailure, RequestId)>,
    completions: Vec<Completion>,
}

/// Registers a copy of the client's descriptor with the runtime.
pub(super) fn watch(client: &Client) -> io::Result<AsyncFd<std::os::fd::OwnedFd>> {
    #[allow(deprecated, reason = "it is unsound only for a descriptor that it does not own")]
    AsyncFd::with_interest(fork::own(|| client.epoll.try_clone())?, Interest::READABLE)
}

impl TakenSubmit {
    /// Passes the result to the caller. A failure withdraws the later submits of its task.
    fn finish(self, result: Result<EntryId, AppendError>) {
        if let Some(sequence) = self.queued.sequence.filter(|_| result.is_err()) {
            sequence.break_off();
        }
        // Fails if the caller has dropped its future.
        let _ = self.queued.reply.send(result);
    }
}

impl ClientDriver {
    pub(super) fn new(client: Client, queue: mpsc::Receiver<QueuedSubmit>) -> io::Result<ClientDriver> {
        Ok(ClientDriver {
            events: watch(&client)?,
            client,
            queue,
            is_open: true,
            taken_count: 0,
            held: BTreeMap::new(),
            submitted: BTreeMap::new(),
            failures: BTreeMap::new(),
            completions: Vec::new(),
        })
    }

    pub(super) async fn run(mut self) {
        while self.is_open || !self.held.is_empty() || !self.submitted.is_empty() {
            self.submit_queued();
            let ended = self.client.poll(Duration::ZERO, &mut self.completions);
            if ended > 0 {
                self.reply();
                // The client sends nothing in a poll that has outcomes.
                if !self.held.is_empty() || self.client.submitter.has_waiting() {
                    tokio::task::yield_now().await;
                    continue;
                }
            }
            self.wait().await;
        }
    }

    fn take(&mut self, queued: QueuedSubmit) -> TakenSubmit {
        self.taken_count += 1;
        TakenSubmit { queued, number: self.taken_count, taken_at: Instant::now() }
    }

    fn next_submit(&mut self) -> Option<TakenSubmit> {
        match self.held.pop_first() {
            Some((_, held)) => Some(held),
            None => self.queue.try_recv().ok().map(|queued| self.take(queued)),
        }
    }

    fn submit_queued(&mut self) {
        while let Some(taken) = self.next_submit() {
            let queued = &taken.queued;
            if queued.sequence.as_ref().is_some_and(|sequence| sequence.is_broken()) {
                taken.finish(Err(AppendError::Outcome(SubmitOutcome::Withdrawn)));
                continue;
            }
            match self.client.submit(Submit { payload: &queued.payload, ..queued.fields }) {
                Ok(request) => {
                    self.submitted.insert(request, taken);
                }
                Err(SubmitError::Full) => {
                    self.held.insert(taken.number, taken);
                    return;
                }
                Err(error) => taken.finish(Err(AppendError::Invalid(error))),
            }
        }
    }

    fn reply(&mut self) {
        let mut completions = core::mem::take(&mut self.completions);
        for Completion { request, outcome, .. } in completions.drain(..) {
            let Some(taken) = self.submitted.remove(&request) else { continue };
            if let SubmitOutcome::Committed { id, .. } = outcome {
                taken.finish(Ok(id));
            } else if let Some(outcome) = self.final_failure(request, &taken, outcome) {
                taken.finish(Err(AppendError::Outcome(outcome)));
            } else {
                self.held.insert(taken.number, taken);
            }
        }
        self.completions = completions;
    }

    /// Returns the outcome for the caller of a failed submit. `None` if only the record of another task is to blame.
    fn final_failure(
        &mut self,
        request: RequestId,
        taken: &TakenSubmit,
        outcome: SubmitOutcome,
    ) -> Option<SubmitOutcome> {
        let QueuedSubmit { fields: Submit { shard, .. }, payload, sequence, .. } = &taken.queued;
        let Some(sequence) = sequence.as_ref().filter(|_| !self.client.generation.is_inherited()) else {
            return Some(outcome);
        };
        let cause = self.failures.get(shard).filter(|(_, last)| request <= *last).map(|(cause, _)| *cause);
        if cause.is_none() && outcome.withdraws_later() {
            let last = self.submitted.keys().next_back().copied().unwrap_or(request);
            self.failures.insert(*shard, (FirstFailure { outcome, len_bytes: payload.len() }, last));
        }
        match cause {
            _ if outcome.is_unknown() => Some(outcome),
            _ if sequence.is_broken() => Some(SubmitOutcome::Withdrawn),
            Some(cause) => {
                cause.outcome_of(outcome, payload.len(), taken.taken_at.elapsed() >= self.client.options.deadline)
            }
            None => outcome.withdraws_later().then_some(outcome),
        }
    }

    /// Waits for a submit, for bytes from a node, or for the client's next timer.
    async fn wait(&mut self) {
        if !self.is_open && self.submitted.is_empty() {
            return;
        }
        let now = Instant::now();
        let due = now + self.client.next_wait(now, now + WAIT_MAX);
        let is_connected = self.client.slots.iter().any(|slot| slot.is_ready());
        tokio::select! {
            biased;
            queued = self.queue.recv(), if self.is_open && self.held.is_empty() => {
                self.is_open = queued.is_some();
                if let Some(taken) = queued.map(|queued| self.take(queued)) {
                    self.held.insert(taken.number, taken);
                }
            }
            // The poll that follows reads everything that has caused this event.
            Ok(mut ready) = self.events.readable() => ready.clear_ready(),
            () = tokio::time::sleep_until(due.into()), if !self.submitted.is_empty() => {}
            () = tokio::time::sleep(REDIAL_PAUSE), if !is_connected => {
                for member in 0..self.client.known_members().len() {
                    self.client.ensure_open(member, crate::types::LaneId(0), Instant::now());
                }
            }
            else => {}
        }
    }
}
