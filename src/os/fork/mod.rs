//! Keeps a forked child apart from the library's state in its parent.
//!
//! A child has copies of all handles and descriptors, and none of the library's threads. Handlers that run in `fork`
//! therefore separate the two processes:
//! - The child begins a new [`ForkGeneration`], by which handles recognize that they are inherited.
//! - The child loses the descriptors that [`own`] has marked, and with them the parent's ports, connections and locks.
//! - The child loses the memory that [`share`] has registered.
//!
//! Descriptors and memory are replaced by placeholders, not released. An inherited value that is dropped in the child
//! then releases its placeholder, and nothing that the child has opened since.
//!
//! `posix_spawn`, `vfork` and `_Fork` run no handlers. Their children call `exec`, which closes the descriptors.
#![allow(unsafe_code, reason = "registers handlers with the C library")]

mod descriptors;
mod gate;
mod mappings;
mod statics;

use core::cell::Cell;
use core::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::io;
use std::time::Instant;

#[cfg(feature = "node")]
pub(crate) use self::descriptors::poll_accepted;
pub(crate) use self::descriptors::{own, own_accepted};
pub(crate) use self::mappings::{share, unshare};
pub(crate) use self::statics::{ProcessLocal, ProcessMutex};

/// The error text for a call on an inherited handle.
pub(crate) const INHERITED: &str =
    "this handle was inherited over fork, and works only in the process that opened it; open a new handle in the child";

/// Number of forks between the first process that used the library and this process.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// Milliseconds of the longest fork that has not been reported.
static LONGEST_FORK_MS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Time at which this thread's fork has begun.
    static FORK_BEGUN: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Returns the milliseconds of the longest fork since the last call. The handlers log nothing themselves, because a
/// signal handler may fork.
#[cfg(feature = "node")]
pub(crate) fn take_longest_ms() -> u64 {
    LONGEST_FORK_MS.swap(0, Ordering::Relaxed)
}

/// Identifies the process in which a value was created, among that process and its descendants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ForkGeneration(u32);

impl ForkGeneration {
    /// Returns the generation of this process.
    pub(crate) fn current() -> ForkGeneration {
        register_handlers();
        ForkGeneration(FORKS.load(Ordering::Relaxed))
    }

    /// Whether this process is a forked descendant of the generation's process. Costs one load.
    #[inline]
    pub(crate) fn is_inherited(self) -> bool {
        self.0 != FORKS.load(Ordering::Relaxed)
    }

    /// Fails if the generation is inherited.
    pub(crate) fn check(self) -> io::Result<()> {
        if self.is_inherited() { Err(io::Error::other(INHERITED)) } else { Ok(()) }
    }
}

impl Default for ForkGeneration {
    fn default() -> ForkGeneration {
        ForkGeneration::current()
    }
}

/// Registers the handlers. Threads that race here each register them, which does no harm. A `Once` could be inherited
/// while it runs, and would block the child for ever.
fn register_handlers() {
    static ARE_REGISTERED: AtomicBool = AtomicBool::new(false);
    if cfg!(miri) || ARE_REGISTERED.load(Ordering::Acquire) {
        return;
    }
    // SAFETY: the handlers do not unwind, and the child's handler calls only async-signal-safe functions.
    let error = unsafe { libc::pthread_atfork(Some(before_fork), Some(in_parent), Some(in_child)) };
    assert_eq!(error, 0, "no memory for the handlers of fork");
    ARE_REGISTERED.store(true, Ordering::Release);
}

extern "C" fn before_fork() {
    gate::begin_fork();
    FORK_BEGUN.set(Some(Instant::now()));
}

extern "C" fn in_parent() {
    gate::end_fork();
    if let Some(begun) = FORK_BEGUN.take() {
        LONGEST_FORK_MS.fetch_max(begun.elapsed().as_millis() as u64, Ordering::Relaxed);
    }
}

extern "C" fn in_child() {
    FORKS.fetch_add(1, Ordering::Relaxed);
    gate::reset();
    descriptors::replace_all();
    mappings::replace_all();
    super::thread::restore_program_mask();
}
