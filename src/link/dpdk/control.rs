//! Runs jobs on the thread that started DPDK. Drivers sleep, take locks and start threads when they set up or stop a
//! port, so no lane calls them. A lane waits for a job only before its first turn and after its last.

use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, Sender, channel};

use super::DpdkError;

pub(super) type ControlJob = Box<dyn FnOnce() + Send>;

static JOBS: OnceLock<Sender<ControlJob>> = OnceLock::new();

/// Creates the queue of jobs. Call it once per process, on the thread that will run them.
pub(super) fn open() -> Receiver<ControlJob> {
    let (sender, receiver) = channel();
    assert!(JOBS.set(sender).is_ok(), "DPDK starts once per process");
    receiver
}

/// Runs a job and waits for its result.
pub(super) fn run<T: Send + 'static>(job: impl FnOnce() -> T + Send + 'static) -> Result<T, DpdkError> {
    let (sender, receiver) = channel();
    if let Some(jobs) = JOBS.get() {
        // A job that is not run drops its sender, which ends the wait below.
        let _ = jobs.send(Box::new(move || drop(sender.send(job()))));
    } else {
        drop(sender);
    }
    receiver.recv().map_err(|_| DpdkError("the thread that controls DPDK's ports has ended".to_owned()))
}
