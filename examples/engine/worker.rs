//! A worker thread: executes the operations of clients, submits them to its stream, and replies when they are safe.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use plimsoll::{OwnedStream, Stamp, SubmitFate, SubmitRefusal, Takeover};

use crate::bank::{Operation, Random, encode_row};
use crate::common::{EngineError, lock};
use crate::engine::{SharedState, Tenure};
use crate::journal::Journal;
use crate::replay;
use crate::tables::OccTransaction;

/// Maximum number of transactions executed before the worker replies again.
const BATCH_MAX: usize = 64;

/// Maximum number of replies that wait.
const WAITING_MAX: usize = 4096;

#[derive(Debug)]
pub(crate) struct WorkerLoad {
    pub(crate) random: Random,
    pub(crate) accounts: u32,
    /// The longest sleep.
    pub(crate) tick: Duration,
    /// Time between two clients.
    pub(crate) period: Duration,
    /// Id of the next transaction, unique among all processes.
    pub(crate) next_id: u64,
    pub(crate) begun: Journal,
    pub(crate) released: Journal,
}

struct PendingReply {
    id: u64,
    stamp: Stamp,
    /// Arrival time of the client. Clients do not wait for the engine: this is an open loop.
    due: Instant,
    tenure: Arc<Tenure>,
}

pub(crate) struct Worker {
    takeover: Takeover,
    stream: OwnedStream,
    load: WorkerLoad,
    shared: Arc<SharedState>,
    /// The worker's tenure, until the takeover refuses one of its transactions.
    tenure: Option<Arc<Tenure>>,
    next_due: Instant,
    waiting: VecDeque<PendingReply>,
}

impl Worker {
    pub(crate) fn new(takeover: Takeover, stream: OwnedStream, load: WorkerLoad, shared: Arc<SharedState>) -> Worker {
        Worker { takeover, stream, load, shared, tenure: None, next_due: Instant::now(), waiting: VecDeque::new() }
    }

    pub(crate) fn run(mut self) -> Result<(), EngineError> {
        let mut is_quiet = false;
        while !self.shared.stop.load(Ordering::Relaxed) {
            if !is_quiet && self.shared.quiet.load(Ordering::Relaxed) {
                is_quiet = true;
                self.shared.quiet_workers.fetch_add(1, Ordering::Release);
            }
            if self.tenure.is_none() || is_quiet {
                self.tenure = lock(&self.shared.tenure).clone().filter(|_| !is_quiet);
                self.next_due = Instant::now() + self.load.period;
            }
            self.execute_due()?;
            let until_due = self.next_due.saturating_duration_since(Instant::now());
            let may_execute = self.tenure.is_some() && self.waiting.len() < WAITING_MAX;
            self.reply(if may_execute { until_due.min(self.load.tick) } else { self.load.tick })?;
        }
        Ok(())
    }

    /// Executes the operations of clients that have arrived. Their writes are visible to other workers at once.
    fn execute_due(&mut self) -> Result<(), EngineError> {
        let Some(tenure) = self.tenure.clone() else { return Ok(()) };
        let now = Instant::now();
        for _ in 0..BATCH_MAX {
            if self.next_due > now || self.waiting.len() >= WAITING_MAX {
                break;
            }
            let id = self.load.next_id;
            self.load.next_id += 1;
            self.load.begun.note([(id, 1)]).map_err(EngineError::new)?;
            self.shared.counts.begun.fetch_add(1, Ordering::Relaxed);
            let operation = Operation::random(&mut self.load.random, self.load.accounts);
            match self.execute(id, &operation, &tenure) {
                Ok(stamp) => {
                    self.waiting.push_back(PendingReply { id, stamp, due: self.next_due, tenure: Arc::clone(&tenure) });
                }
                Err(SubmitRefusal::NotLeading) => {
                    self.shared.counts.ended.fetch_add(1, Ordering::Release);
                    self.tenure = None;
                    break;
                }
                Err(defect) => return Err(EngineError::new(defect)),
            }
            self.next_due += self.load.period;
        }
        Ok(())
    }

    fn execute(&mut self, id: u64, operation: &Operation, tenure: &Tenure) -> Result<Stamp, SubmitRefusal> {
        loop {
            let mut attempt = OccTransaction::new(&tenure.tables);
            let row = encode_row(operation, &operation.execute(&mut attempt));
            let committed = attempt.commit(|writes| {
                let mut room = self.stream.reserve(tenure.epoch, replay::len_bytes(writes.len()))?;
                let mut at = 0;
                replay::encode(id, &row, writes, |field| {
                    room.write(at, field);
                    at += field.len();
                });
                room.publish()
            });
            if let Some(submitted) = committed {
                return submitted;
            }
            self.shared.counts.repeated.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits for the oldest transaction, at most for `timeout`. Then replies for all transactions that are safe.
    fn reply(&mut self, timeout: Duration) -> Result<(), EngineError> {
        let (takeover, SharedState { counts, last_answered, .. }) = (&self.takeover, &*self.shared);
        let Some(oldest) = self.waiting.front() else {
            std::thread::sleep(timeout);
            return Ok(());
        };
        takeover.wait_for_log(oldest.stamp, timeout);
        while let Some(reply) = self.waiting.front() {
            match takeover.log_fate(reply.stamp) {
                SubmitFate::Pending => break,
                SubmitFate::Safe => {
                    let latency_us = reply.due.elapsed().as_micros() as u64;
                    self.load.released.note([(reply.id, latency_us)]).map_err(EngineError::new)?;
                    reply.tenure.served.fetch_add(1, Ordering::Relaxed);
                    let mut last = lock(last_answered);
                    *last = reply.stamp.max(*last);
                }
                SubmitFate::Dead => {
                    counts.dead.fetch_add(1, Ordering::Relaxed);
                }
                // The client gets no reply, as after a kill.
                _ => {}
            }
            counts.ended.fetch_add(1, Ordering::Release);
            self.waiting.pop_front();
        }
        Ok(())
    }
}
