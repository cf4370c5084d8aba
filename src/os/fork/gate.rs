//! Keeps a fork from falling between the creation of a resource and its registration.
//!
//! A fork waits until no thread is opening a resource, and does not hold up further openings while it waits. An opening
//! thus waits only during the fork itself, when the kernel stalls the threads of the process anyway.

use core::sync::atomic::{AtomicU64, Ordering};
use core::time::Duration;
use std::time::Instant;

/// Longest wait on either side. A signal handler may fork while its own thread is opening a resource.
const WAIT_MAX: Duration = Duration::from_secs(1);

const ONE_OPENING: u64 = 1;
const ONE_FORK: u64 = 1 << 32;
const OPENINGS: u64 = ONE_FORK - 1;
const FORKS: u64 = !OPENINGS;

/// The numbers of openings and of forks in progress.
static IN_PROGRESS: AtomicU64 = AtomicU64::new(0);

/// Delays forks until it is dropped.
pub(super) struct ResourceOpening(());

impl ResourceOpening {
    pub(super) fn begin() -> ResourceOpening {
        super::register_handlers();
        enter(ONE_OPENING, FORKS);
        ResourceOpening(())
    }
}

impl Drop for ResourceOpening {
    fn drop(&mut self) {
        leave(ONE_OPENING, OPENINGS);
    }
}

pub(super) fn begin_fork() {
    enter(ONE_FORK, OPENINGS);
}

pub(super) fn end_fork() {
    leave(ONE_FORK, FORKS);
}

/// Forgets the threads that a child does not have.
pub(super) fn reset() {
    IN_PROGRESS.store(0, Ordering::Relaxed);
}

/// Adds `one` as soon as the count in the bits `others` is zero, or after [`WAIT_MAX`].
fn enter(one: u64, others: u64) {
    let mut waits_since = None;
    let add_if_free = |state: u64| (state & others == 0).then_some(state + one);
    while IN_PROGRESS.try_update(Ordering::Acquire, Ordering::Relaxed, add_if_free).is_err() {
        if waits_since.get_or_insert_with(Instant::now).elapsed() > WAIT_MAX {
            IN_PROGRESS.fetch_add(one, Ordering::Acquire);
            return;
        }
        std::thread::yield_now();
    }
}

/// Subtracts `one` from the count in the bits `own`. That count is already zero after a [`reset`].
fn leave(one: u64, own: u64) {
    let _ =
        IN_PROGRESS.try_update(Ordering::Release, Ordering::Relaxed, |state| (state & own != 0).then(|| state - one));
}
