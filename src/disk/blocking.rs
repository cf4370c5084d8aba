//! Disk backend with helper threads that block, for systems that forbid io_uring.
//!
//! Three threads write and one reads. So several writes are in flight, and a read never waits behind one. Segments are
//! opened with `O_DSYNC`: a write that returns is on stable storage. No queue is locked during a disk operation.

use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;

use super::medium::OpenSegment;
use super::{CompletedRequest, DiskRequest, spawn_thread};
use crate::io::DiskError;
use crate::limits::{BLOCK_BYTES_MAX, READS_IN_FLIGHT_MAX, WRITES_IN_FLIGHT_MAX};
use crate::os::reactor::{Reactor, Waker};
use crate::os::spin;

/// Number of threads that write.
const WRITERS: usize = 3;

/// Queues of requests, and the threads that execute them.
#[derive(Debug)]
pub(super) struct BlockingDriver {
    writes: Arc<BlockingQueue>,
    reads: Arc<BlockingQueue>,
    done: Receiver<CompletedRequest>,
    threads: Vec<JoinHandle<()>>,
    /// Unit in which a failed read is repeated.
    pub(super) block_bytes: usize,
}

/// A request, its segment, and the length of a block.
type QueuedRequest = (DiskRequest, Arc<OpenSegment>, usize);

impl BlockingDriver {
    /// Starts the threads. Each finished request wakes the reactor.
    pub(super) fn new(place: &str, reactor: &Reactor) -> Result<BlockingDriver, DiskError> {
        let (finished, done) = channel();
        let mut driver = BlockingDriver {
            writes: Arc::new(BlockingQueue::new()),
            reads: Arc::new(BlockingQueue::new()),
            done,
            threads: Vec::new(),
            block_bytes: BLOCK_BYTES_MAX,
        };
        let writers = std::iter::repeat_n(("plimsoll-write", Arc::clone(&driver.writes)), WRITERS);
        for (name, queue) in writers.chain([("plimsoll-read", Arc::clone(&driver.reads))]) {
            let (finished, waker) = (finished.clone(), reactor.waker());
            driver.threads.push(spawn_thread(name, place, move || serve(&queue, &finished, &waker))?);
        }
        Ok(driver)
    }

    pub(super) fn start(&mut self, request: DiskRequest, open: Arc<OpenSegment>) {
        match request {
            DiskRequest::Write(_) => self.writes.push((request, open, self.block_bytes)),
            DiskRequest::Read(_) => self.reads.push((request, open, self.block_bytes)),
        }
    }

    pub(super) fn next_completed(&mut self) -> Option<CompletedRequest> {
        self.done.try_recv().ok()
    }

    pub(super) fn cancel_queued(&mut self) -> (usize, usize) {
        (self.writes.clear(), self.reads.clear())
    }
}

/// Cancels queued requests, and waits for those that have begun.
impl Drop for BlockingDriver {
    fn drop(&mut self) {
        self.writes.close();
        self.reads.close();
        for thread in self.threads.drain(..) {
            // If the thread panicked, it has already printed the message.
            let _ = thread.join();
        }
    }
}

fn serve(queue: &BlockingQueue, finished: &Sender<CompletedRequest>, waker: &Waker) {
    while let Some((mut request, open, block_bytes)) = queue.pop() {
        // A failed write is final: a second flush may "succeed" although nothing was saved.
        let outcome = match &mut request {
            DiskRequest::Write(write) => open.file.write_all_at(&write.bytes, write.offset),
            DiskRequest::Read(read) => {
                let len_bytes = read.len_bytes;
                open.file.read_at(read.into.spare_mut(0..len_bytes), read.offset, block_bytes)
            }
        };
        // Dropped before the result is reported, so that the lane finds the segment free.
        drop(open);
        // Fails only while the disk is being dropped.
        let _ = finished.send(CompletedRequest { request, outcome });
        waker.wake();
    }
}

/// Queue of requests from the lane to threads, which sleep while it is empty.
#[derive(Debug)]
struct BlockingQueue {
    state: Mutex<QueueState>,
    changed: Condvar,
}

#[derive(Debug)]
struct QueueState {
    orders: VecDeque<QueuedRequest>,
    is_closed: bool,
}

impl BlockingQueue {
    fn new() -> BlockingQueue {
        let orders = VecDeque::with_capacity(WRITES_IN_FLIGHT_MAX.max(READS_IN_FLIGHT_MAX));
        BlockingQueue { state: Mutex::new(QueueState { orders, is_closed: false }), changed: Condvar::new() }
    }

    fn push(&self, order: QueuedRequest) {
        self.lock().orders.push_back(order);
        self.changed.notify_one();
    }

    /// Waits for the next request. Returns `None` once the queue is closed.
    fn pop(&self) -> Option<QueuedRequest> {
        let is_idle = |state: &mut QueueState| state.orders.is_empty() && !state.is_closed;
        let waited = self.changed.wait_while(self.lock(), is_idle);
        let mut state = waited.expect("nothing panics under the queue's lock");
        if state.is_closed { None } else { state.orders.pop_front() }
    }

    /// Cancels all queued requests and returns their number.
    fn clear(&self) -> usize {
        let orders = std::mem::take(&mut self.lock().orders);
        orders.len()
    }

    fn close(&self) {
        self.lock().is_closed = true;
        self.clear();
        self.changed.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        spin::lock(&self.state)
    }
}
