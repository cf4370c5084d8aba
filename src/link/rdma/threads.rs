//! [`SetupThreads`] run the calls of libibverbs that can sleep, so that the lane never does.
//!
//! On RoCE, connecting a queue pair waits up to a second for the peer's Ethernet address. Creating and destroying
//! objects waits for the card's firmware, and registering memory pins it page by page.

use std::fmt;
use std::io;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};

use crate::os::affinity::use_all_cores;
use crate::os::reactor::Waker;

type Job<T> = Box<dyn FnOnce() -> T + Send>;

/// Threads that run the jobs of one lane in any order, and wake the lane for each result. They end after this is
/// dropped.
pub(super) struct SetupThreads<T> {
    jobs: Sender<Job<T>>,
    results: Receiver<T>,
    /// Jobs whose result was not taken yet.
    pending: usize,
    worker: Worker<T>,
}

/// Everything that one more thread needs.
pub(super) struct Worker<T> {
    jobs: Arc<Mutex<Receiver<Job<T>>>>,
    results: Sender<T>,
    waker: Waker,
}

impl<T: Send + 'static> SetupThreads<T> {
    pub(super) fn start(count: usize, waker: Waker) -> io::Result<SetupThreads<T>> {
        let (jobs, queue) = channel();
        let (sender, results) = channel();
        let worker = Worker { jobs: Arc::new(Mutex::new(queue)), results: sender, waker };
        let threads = SetupThreads { jobs, results, pending: 0, worker };
        for _ in 0..count {
            threads.worker().spawn()?;
        }
        Ok(threads)
    }

    /// Returns the means to start another thread. Starting one can sleep, so a job should do it.
    pub(super) fn worker(&self) -> Worker<T> {
        let Worker { jobs, results, waker } = &self.worker;
        Worker { jobs: Arc::clone(jobs), results: results.clone(), waker: waker.clone() }
    }

    pub(super) fn run(&mut self, job: impl FnOnce() -> T + Send + 'static) {
        self.pending += 1;
        self.jobs.send(Box::new(job)).expect("`worker` keeps the queue open");
    }

    /// Returns the result of a finished job. Never blocks.
    #[inline]
    pub(super) fn next_result(&mut self) -> Option<T> {
        if self.pending == 0 {
            return None;
        }
        let result = self.results.try_recv().ok()?;
        self.pending -= 1;
        Some(result)
    }
}

impl<T: Send + 'static> Worker<T> {
    pub(super) fn spawn(self) -> io::Result<()> {
        crate::os::thread::spawn("plimsoll-rdma", move || self.run()).map(drop)
    }

    fn run(self) {
        use_all_cores();
        while let Some(job) = self.next_job() {
            // Fails if the lane has ended.
            let _ = self.results.send(job());
            self.waker.wake();
        }
    }

    fn next_job(&self) -> Option<Job<T>> {
        self.jobs.lock().unwrap_or_else(PoisonError::into_inner).recv().ok()
    }
}

impl<T> fmt::Debug for SetupThreads<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SetupThreads({} jobs pending)", self.pending)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::io::Parker as _;
    use crate::os::reactor::{Reactor, ReactorKind};
    use crate::support::PATIENCE;

    #[test]
    fn sleeping_job_delays_neither_the_lane_nor_other_jobs() {
        let mut reactor = Reactor::new(ReactorKind::Epoll).unwrap();
        let mut threads = SetupThreads::start(2, reactor.waker()).unwrap();
        let (release, released) = channel();
        threads.run(move || released.recv().unwrap());
        threads.run(|| "quick");
        for expected in ["quick", "slow"] {
            let result = loop {
                match threads.next_result() {
                    Some(result) => break result,
                    None => reactor.park(PATIENCE),
                }
            };
            assert_eq!((result, threads.next_result()), (expected, None));
            let _ = release.send("slow");
        }
    }
}
