//! Threads that create segments before they are needed, and open segments that are needed again.
//!
//! Both may find that the system lacks disk space, descriptors or memory. That may pass, so it is no failure of the
//! disk. The threads retry, and the lane continues with the segments that it has.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::direct_io::SegmentFile;
use super::medium::Medium;
use super::spawn_thread;
use crate::io::{DiskError, SegmentId};
use crate::os::reactor::Waker;

/// Time between attempts during a shortage.
const SHORTAGE_RETRY: Duration = Duration::from_millis(if cfg!(test) { 20 } else { 1000 });

/// Minimum pause after each piece of a segment that is created early. Up to 32 MiB/s are written then.
const EARLY_PAUSE: Duration = Duration::from_millis(4);

/// How to continue with a new segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pace {
    Continue,
    /// The lane will soon need the segment.
    Hurry,
    /// The disk is being dropped.
    Stop,
}

/// Pauses after a piece of a new segment, usually for the given time, which is fair to the lane's writes. Also
/// gets the number of bytes that are zeroed.
pub(super) type PauseFn<'a> = &'a mut dyn FnMut(Duration, u64) -> Pace;

/// Speed of the thread that creates segments, and its signal to stop.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// Whether the lane will soon need the segment that is being created.
    pub(super) is_urgent: AtomicBool,
    /// Whether the lane has other segments to write before that one.
    pub(super) is_early: AtomicBool,
    /// Bytes of the segment that are zeroed.
    pub(super) zeroed_bytes: AtomicU64,
    /// The thread does not pause until this many bytes are zeroed.
    due_bytes: AtomicU64,
    stop: AtomicBool,
}

impl Pacing {
    /// Publishes the thread's progress. Returns whether a write of the lane may be waiting for it.
    fn advance(&self, zeroed_bytes: u64) -> bool {
        self.zeroed_bytes.swap(zeroed_bytes, Ordering::SeqCst) < self.due_bytes.load(Ordering::SeqCst)
    }

    fn is_behind(&self) -> bool {
        self.zeroed_bytes.load(Ordering::SeqCst) < self.due_bytes.load(Ordering::SeqCst)
    }

    /// Leaves the device to the lane for a while, unless the segment is urgent or its zeros are late.
    fn wait(&self, fair: Duration) -> Pace {
        let until = Instant::now() + if self.is_early.load(Ordering::Relaxed) { fair.max(EARLY_PAUSE) } else { fair };
        while !self.stop.load(Ordering::Relaxed) {
            if self.is_urgent.load(Ordering::Relaxed) {
                return Pace::Hurry;
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() || self.is_behind() {
                return Pace::Continue;
            }
            std::thread::park_timeout(left);
        }
        Pace::Stop
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Job {
    /// Creates a durable segment: zeroed, or from an old one.
    Create,
    /// Opens a segment. That may wait for the disk, so the lane does not do it.
    Open,
}

/// Segment to create or to open.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentOrder {
    pub(super) segment: SegmentId,
    /// The segment that becomes the new one, with its data.
    pub(super) old: Option<SegmentId>,
}

#[derive(Clone, Copy, Debug)]
enum WorkerOrder {
    Segment(SegmentOrder),
    /// See [`crate::io::Disk::discard_segment`].
    Discard(SegmentId),
}

/// The orders of a thread that it has not begun.
struct PendingOrders {
    receiver: Receiver<WorkerOrder>,
    /// PendingOrders that have arrived during a shortage.
    postponed: VecDeque<WorkerOrder>,
}

impl PendingOrders {
    fn next(&mut self) -> Option<WorkerOrder> {
        self.postponed.pop_front().or_else(|| self.receiver.recv().ok())
    }

    /// Waits until another attempt at `order` may succeed. A discarded segment becomes its source, if it creates a
    /// zeroed segment. Returns false if the disk is being dropped.
    fn await_retry(&mut self, job: Job, medium: &Medium, order: &mut SegmentOrder) -> bool {
        loop {
            match self.receiver.recv_timeout(SHORTAGE_RETRY) {
                Ok(WorkerOrder::Discard(old)) if order.old.is_none() => {
                    order.old = Some(old);
                    return true;
                }
                Ok(other) => self.postponed.push_back(other),
                Err(RecvTimeoutError::Timeout) if order.old.is_some() || job.is_worthwhile(medium) => return true,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return false,
            }
        }
    }
}

impl Job {
    /// Makes one attempt. Returns `None` if the disk is being dropped.
    fn attempt(
        self,
        medium: &Medium,
        order: SegmentOrder,
        pause: PauseFn<'_>,
    ) -> Result<Option<SegmentFile>, DiskError> {
        let SegmentOrder { segment, old } = order;
        let opened = match (self, old) {
            (Job::Create, Some(old)) => medium.reuse(old, segment, pause),
            (Job::Create, None) => medium.create(segment, pause),
            (Job::Open, _) => medium.open_segment(segment).map(Some),
        };
        Ok(opened?.inspect(|file| medium.hold(segment, file)))
    }

    /// Returns whether another attempt may succeed. Each attempt to create a segment briefly takes scarce space.
    fn is_worthwhile(self, medium: &Medium) -> bool {
        self == Job::Open || medium.may_have_room()
    }
}

/// Thread that does a job for segment after segment. It reports the first shortage, and retries until it succeeds.
#[derive(Debug)]
pub(super) struct SegmentWorker {
    /// `None` when the thread must end.
    orders: Option<Sender<WorkerOrder>>,
    outcomes: Receiver<JobResult>,
    in_flight: usize,
    pub(super) pacing: Arc<Pacing>,
    thread: Option<JoinHandle<()>>,
}

/// Result for a segment. An error with `no_space` set is preliminary: another result follows.
type JobResult = (SegmentId, Result<SegmentFile, DiskError>);

impl SegmentWorker {
    pub(super) fn new(job: Job, medium: Arc<Medium>, waker: Waker) -> Result<SegmentWorker, DiskError> {
        let (orders, receiver) = channel();
        let (finished, outcomes) = channel();
        let pacing = Arc::new(Pacing::default());
        let thread_pacing = Arc::clone(&pacing);
        let name = if job == Job::Create { "plimsoll-zero" } else { "plimsoll-open" };
        let thread = spawn_thread(name, &medium.location_of(SegmentId(0)), move || {
            let report = |outcome: JobResult| {
                let is_heard = finished.send(outcome).is_ok();
                waker.wake();
                is_heard
            };
            let mut pause = |fair, zeroed_bytes| {
                if thread_pacing.advance(zeroed_bytes) {
                    waker.wake();
                }
                thread_pacing.wait(fair)
            };
            run_orders(job, &medium, PendingOrders { receiver, postponed: VecDeque::new() }, &mut pause, &report);
        })?;
        Ok(SegmentWorker { orders: Some(orders), outcomes, in_flight: 0, pacing, thread: Some(thread) })
    }

    pub(super) fn start(&mut self, order: SegmentOrder, is_early: bool) {
        self.pacing.is_urgent.store(false, Ordering::Relaxed);
        self.pacing.is_early.store(is_early, Ordering::Relaxed);
        self.pacing.zeroed_bytes.store(0, Ordering::Relaxed);
        self.pacing.due_bytes.store(0, Ordering::Relaxed);
        self.send(WorkerOrder::Segment(order));
        self.in_flight += 1;
    }

    /// Makes the segment that is being created urgent.
    pub(super) fn hurry(&self) {
        if !self.pacing.is_urgent.swap(true, Ordering::Relaxed) {
            self.end_pause();
        }
    }

    /// Lets the thread work without pauses until this many bytes of the segment are zeroed.
    pub(super) fn demand(&self, due_bytes: u64) {
        self.pacing.due_bytes.fetch_max(due_bytes, Ordering::SeqCst);
        if self.pacing.is_behind() {
            self.end_pause();
        }
    }

    fn end_pause(&self) {
        if let Some(thread) = &self.thread {
            thread.thread().unpark();
        }
    }

    pub(super) fn discard(&self, segment: SegmentId) {
        self.send(WorkerOrder::Discard(segment));
    }

    fn send(&self, order: WorkerOrder) {
        let orders = self.orders.as_ref().expect("the channel is open until the worker is dropped");
        orders.send(order).expect("the thread runs until the worker is dropped");
    }

    pub(super) fn next_result(&mut self) -> Option<JobResult> {
        if self.in_flight == 0 {
            return None;
        }
        let outcome = self.outcomes.try_recv().ok()?;
        self.in_flight -= usize::from(!is_shortage(&outcome.1));
        Some(outcome)
    }
}

/// Carries out orders until the disk is dropped.
fn run_orders(
    job: Job,
    medium: &Medium,
    mut orders: PendingOrders,
    pause: PauseFn<'_>,
    report: &dyn Fn(JobResult) -> bool,
) {
    // After a failed removal, any other change could leave a gap between the segments.
    let mut removed = Ok(());
    while let Some(order) = orders.next() {
        match order {
            WorkerOrder::Discard(segment) => removed = removed.and_then(|()| medium.remove(segment)),
            WorkerOrder::Segment(order) => {
                let outcome = match &removed {
                    Ok(()) => retry_shortages(job, medium, order, &mut orders, pause, report),
                    Err(error) => Some(Err(DiskError { no_space: false, ..error.clone() })),
                };
                if !outcome.is_some_and(|outcome| report((order.segment, outcome))) {
                    return;
                }
            }
        }
    }
}

/// Does the job. Reports the first shortage, and retries. Returns `None` if the disk is being dropped.
fn retry_shortages(
    job: Job,
    medium: &Medium,
    mut order: SegmentOrder,
    orders: &mut PendingOrders,
    pause: PauseFn<'_>,
    report: &dyn Fn(JobResult) -> bool,
) -> Option<Result<SegmentFile, DiskError>> {
    let mut is_reported = false;
    loop {
        let outcome = job.attempt(medium, order, pause).transpose()?;
        if !is_shortage(&outcome) {
            return Some(outcome);
        }
        if !std::mem::replace(&mut is_reported, true) && !report((order.segment, outcome)) {
            return None;
        }
        if !orders.await_retry(job, medium, &mut order) {
            return None;
        }
    }
}

fn is_shortage(outcome: &Result<SegmentFile, DiskError>) -> bool {
    outcome.as_ref().is_err_and(|error| error.no_space)
}

impl Drop for SegmentWorker {
    fn drop(&mut self) {
        self.orders = None;
        self.pacing.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            // If the thread panicked, it has already printed the message.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOR_EVER: Duration = Duration::from_secs(86_400);

    #[test]
    fn urgent_work_does_not_pause_and_stop_ends_it() {
        let pacing = Pacing::default();
        assert_eq!(pacing.wait(Duration::from_millis(1)), Pace::Continue);
        pacing.is_urgent.store(true, Ordering::Relaxed);
        assert_eq!(pacing.wait(FOR_EVER), Pace::Hurry);
        pacing.is_urgent.store(false, Ordering::Relaxed);
        pacing.stop.store(true, Ordering::Relaxed);
        assert_eq!(pacing.wait(FOR_EVER), Pace::Stop);
    }

    #[test]
    fn late_zeros_do_not_pause_and_wake_the_lane() {
        let pacing = Pacing { due_bytes: 2.into(), ..Pacing::default() };
        assert!(pacing.advance(1));
        assert_eq!(pacing.wait(FOR_EVER), Pace::Continue);
        assert!(pacing.advance(2));
        assert!(!pacing.advance(3));
    }
}
