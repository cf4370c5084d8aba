//! The task that owns the [`Client`]: it submits what other tasks queue, and passes the outcomes back.

use core::time::Duration;
use std::collections::BTreeMap;
use std::io;
use std::time::Instant;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, oneshot};

use super::AppendError;
use crate::client::{Client, Completion, RequestId, Submit, SubmitError, SubmitOutcome};
use crate::os::fork;
use crate::types::EntryId;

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
    pub(super) reply: ReplySender,
}

pub(super) struct ClientDriver {
    /// A copy of the client's descriptor.
    events: AsyncFd<std::os::fd::OwnedFd>,
    client: Client,
    queue: mpsc::Receiver<QueuedSubmit>,
    /// Whether a handle still exists.
    is_open: bool,
    /// The next submit, if the client had no room for it.
    held: Option<QueuedSubmit>,
    replies: BTreeMap<RequestId, ReplySender>,
    completions: Vec<Completion>,
}

/// Registers a copy of the client's descriptor with the runtime.
pub(super) fn watch(client: &Client) -> io::Result<AsyncFd<std::os::fd::OwnedFd>> {
    #[allow(deprecated, reason = "it is unsound only for a descriptor that it does not own")]
    AsyncFd::with_interest(fork::own(|| client.epoll.try_clone())?, Interest::READABLE)
}

impl ClientDriver {
    pub(super) fn new(client: Client, queue: mpsc::Receiver<QueuedSubmit>) -> io::Result<ClientDriver> {
        Ok(ClientDriver {
            events: watch(&client)?,
            client,
            queue,
            is_open: true,
            held: None,
            replies: BTreeMap::new(),
            completions: Vec::new(),
        })
    }

    pub(super) async fn run(mut self) {
        while self.is_open || self.held.is_some() || !self.replies.is_empty() {
            self.submit_queued();
            let ended = self.client.poll(Duration::ZERO, &mut self.completions);
            if ended > 0 {
                self.reply();
                // The client sends nothing in a poll that has outcomes.
                if self.held.is_some() || self.client.submitter.has_waiting() {
                    tokio::task::yield_now().await;
                    continue;
                }
            }
            self.wait().await;
        }
    }

    fn submit_queued(&mut self) {
        while let Some(queued) = self.held.take().or_else(|| self.queue.try_recv().ok()) {
            match self.client.submit(Submit { payload: &queued.payload, ..queued.fields }) {
                Ok(request) => {
                    self.replies.insert(request, queued.reply);
                }
                Err(SubmitError::Full) => {
                    self.held = Some(queued);
                    return;
                }
                Err(error) => {
                    // Fails if the caller has dropped its future.
                    let _ = queued.reply.send(Err(AppendError::Invalid(error)));
                }
            }
        }
    }

    fn reply(&mut self) {
        for completion in self.completions.drain(..) {
            let result = match completion.outcome {
                SubmitOutcome::Committed { id, .. } => Ok(id),
                other => Err(AppendError::Outcome(other)),
            };
            if let Some(reply) = self.replies.remove(&completion.request) {
                // Fails if the caller has dropped its future.
                let _ = reply.send(result);
            }
        }
    }

    /// Waits for a submit, for bytes from a node, or for the client's next timer.
    async fn wait(&mut self) {
        if !self.is_open && self.replies.is_empty() {
            return;
        }
        let now = Instant::now();
        let due = now + self.client.next_wait(now, now + WAIT_MAX);
        let is_connected = self.client.slots.iter().any(|slot| slot.is_ready());
        tokio::select! {
            biased;
            queued = self.queue.recv(), if self.is_open && self.held.is_none() => {
                self.is_open = queued.is_some();
                self.held = queued;
            }
            // The poll that follows reads everything that has caused this event.
            Ok(mut ready) = self.events.readable() => ready.clear_ready(),
            () = tokio::time::sleep_until(due.into()), if !self.replies.is_empty() => {}
            () = tokio::time::sleep(REDIAL_PAUSE), if !is_connected => {
                for member in 0..self.client.known_members().len() {
                    self.client.ensure_open(member, crate::types::LaneId(0), Instant::now());
                }
            }
            else => {}
        }
    }
}
