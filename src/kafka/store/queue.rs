//! Writes that wait for a journal's next record.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;

use kafka_protocol::ResponseError;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

use crate::kafka::KafkaResult;

const BUDGET_BYTES: usize = 64 << 20;

/// Memory of a write besides its content.
const OVERHEAD_BYTES: usize = 256;

/// Bounds the memory of all queues that have a clone of it.
#[derive(Clone)]
pub(in crate::kafka) struct QueueBudget(Arc<Semaphore>);

impl Default for QueueBudget {
    fn default() -> QueueBudget {
        QueueBudget(Arc::new(Semaphore::new(BUDGET_BYTES)))
    }
}

impl QueueBudget {
    pub(in crate::kafka) fn used_bytes(&self) -> usize {
        BUDGET_BYTES - self.0.available_permits()
    }
}

/// A write of `T` whose result is `R`. Dropping it answers that this node no longer leads.
pub(super) struct QueuedWrite<T, R> {
    pub(super) content: T,
    pub(super) reply: oneshot::Sender<KafkaResult<R>>,
    memory: OwnedSemaphorePermit,
}

pub(super) struct WriteQueue<T, R> {
    writes: RefCell<VecDeque<QueuedWrite<T, R>>>,
    pushed: Notify,
    budget: QueueBudget,
    is_closed: Cell<bool>,
}

impl<T, R> WriteQueue<T, R> {
    pub(super) fn new(budget: QueueBudget) -> WriteQueue<T, R> {
        WriteQueue { writes: RefCell::default(), pushed: Notify::new(), budget, is_closed: Cell::new(false) }
    }

    /// Adds a write at once. It is carried out even if the caller drops the future with its result.
    pub(super) fn push(&self, content: T, len_bytes: usize) -> impl Future<Output = KafkaResult<R>> + use<T, R> {
        let (reply, result) = oneshot::channel();
        match Arc::clone(&self.budget.0).try_acquire_many_owned((len_bytes + OVERHEAD_BYTES) as u32) {
            _ if self.is_closed.get() => {}
            Ok(memory) => self.writes.borrow_mut().push_back(QueuedWrite { content, reply, memory }),
            Err(_) => drop(reply.send(Err(ResponseError::NotEnoughReplicas))),
        }
        self.pushed.notify_one();
        async { result.await.unwrap_or(Err(ResponseError::NotLeaderOrFollower)) }
    }

    /// Waits for a write. Returns it, and the following ones as far as all fit `bytes_max`.
    pub(super) async fn pop(&self, bytes_max: usize) -> Vec<QueuedWrite<T, R>> {
        while self.writes.borrow().is_empty() {
            self.pushed.notified().await;
        }
        let (mut writes, mut len_bytes) = (self.writes.borrow_mut(), 0);
        let fits = |write: &&QueuedWrite<T, R>| {
            len_bytes += write.memory.num_permits();
            len_bytes <= bytes_max
        };
        let count = writes.iter().take_while(fits).count().max(1);
        writes.drain(..count).collect()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    /// Rejects all waiting writes, and all later ones.
    pub(super) fn close(&self) {
        self.is_closed.set(true);
        self.writes.take();
    }
}
