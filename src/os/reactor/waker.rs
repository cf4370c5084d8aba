//! Lets another thread end a lane's block.
//!
//! The lane's state is one word: `AWAKE`, `PARKED` or `WOKEN`. A waker swaps in `WOKEN`, and writes to the eventfd only
//! if it swapped out `PARKED`. The lane blocks only after exchanging `AWAKE` for `PARKED`. A wake before that exchange
//! makes it fail. A later one has seen `PARKED`, and its write ends the block. Both sides use acquire and release
//! ordering, so the lane then sees everything published before the wake.
//!
//! A `WOKEN` found by a busy lane costs it one turn without blocking. It is cleared only before a block: clearing it
//! after reading the mailbox would lose messages that arrived in between.
//!
//! Other processes use a separate eventfd. They share the open file, so they can make it blocking, empty it or fill it.
//! The lane therefore reads it with a call that never blocks, and the node never writes to it. A process that empties
//! it can suppress wakes of others until the lane's timers end the block, within a heartbeat.

use std::io::{self, IoSliceMut};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crossbeam_utils::CachePadded;
use rustix::event::{EventfdFlags, eventfd};
use rustix::io::ReadWriteFlags;

use crate::os::fork;

const AWAKE: u32 = 0;
const PARKED: u32 = 1;
const WOKEN: u32 = 2;

/// Wakes one lane from any thread. If the lane is not blocked, this costs one atomic swap. Clones wake the same lane.
#[derive(Clone, Debug)]
pub struct Waker {
    shared: Arc<WakerInner>,
}

#[derive(Debug)]
struct WakerInner {
    /// Has its own cache line, which keeps writes of other threads away from data that the lane reads in every turn.
    state: CachePadded<AtomicU32>,
    event: OwnedFd,
    /// The eventfd for other processes.
    shared_event: OwnedFd,
}

impl Waker {
    pub(super) fn new() -> io::Result<Waker> {
        let event = || fork::own(|| eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK));
        let state = CachePadded::new(AtomicU32::new(AWAKE));
        Ok(Waker { shared: Arc::new(WakerInner { state, event: event()?, shared_event: event()? }) })
    }

    /// Ends the lane's block, or prevents its next one. Call it after publishing the message for the lane. The lane
    /// sees it at the latest after its [`crate::io::Parker::park`] has returned.
    pub fn wake(&self) {
        if self.shared.state.swap(WOKEN, Ordering::SeqCst) == PARKED {
            // Only a full counter could fail the write, and it has 64 bits.
            while rustix::io::write(&self.shared.event, &1u64.to_ne_bytes()) == Err(rustix::io::Errno::INTR) {}
        }
    }

    /// Returns a descriptor for another process. Writing to it ends the current block or the next one.
    pub fn descriptor(&self) -> io::Result<OwnedFd> {
        fork::own(|| self.shared.shared_event.try_clone())
    }

    /// Announces that the lane will block. Returns `false` if it was woken meanwhile and must not block.
    pub(super) fn enter_park(&self) -> bool {
        let state = &self.shared.state;
        if state.compare_exchange(AWAKE, PARKED, Ordering::SeqCst, Ordering::SeqCst).is_ok() {
            return true;
        }
        // A swap instead of a store: it reads the last wake, and thus synchronizes with what was published before.
        state.swap(AWAKE, Ordering::SeqCst);
        false
    }

    pub(super) fn leave_park(&self) {
        self.shared.state.swap(AWAKE, Ordering::SeqCst);
    }

    /// Handles the report that one of the [events](Waker::events) is readable. Each write causes a new report, so the
    /// own eventfd is never read. The other one is emptied, because a process may have filled it.
    pub(super) fn on_event(&self, which: usize) {
        if which == 0 {
            return;
        }
        let mut count = [0u8; 8];
        // Other processes control whether this file blocks, so the call forbids it. Offset -1 is the file's position.
        let into = &mut [IoSliceMut::new(&mut count)];
        let _ = rustix::io::preadv2(&self.shared.shared_event, into, u64::MAX, ReadWriteFlags::NOWAIT);
    }

    /// The eventfds to watch: the one of this process, and the one for others.
    pub(super) fn events(&self) -> [BorrowedFd<'_>; 2] {
        [self.shared.event.as_fd(), self.shared.shared_event.as_fd()]
    }
}
