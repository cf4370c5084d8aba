//! Starts the library's threads, which take no signals.
//!
//! The kernel gives a signal for the process to any thread that does not block it. A program that waits in `sigwait`,
//! or expects its handler to interrupt a call, would miss a signal that a thread of the library has taken. A blocked
//! SIGPIPE also makes a write to a closed socket a plain error, however a dependency writes.
#![allow(unsafe_code, reason = "no safe interface changes a thread's signal mask")]

use core::cell::Cell;
use core::mem::MaybeUninit;
use std::io;
use std::thread::{Builder, JoinHandle};

use rustix::process::{Resource, getrlimit};

/// Bounds for the stack of a thread that calls the program's functions. Between them, `ulimit -s` decides.
const CALLBACK_STACK_BYTES: core::ops::Range<usize> = 8 << 20..256 << 20;

/// Signals that report a fault of the thread itself. If they were blocked, the program's crash handler would not run.
const FAULTS: [libc::c_int; 7] =
    [libc::SIGABRT, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGSEGV, libc::SIGSYS, libc::SIGTRAP];

thread_local! {
    /// In a thread of the library: the signal mask of the program's thread from which it descends.
    static PROGRAM_MASK: Cell<Option<libc::sigset_t>> = const { Cell::new(None) };
}

/// Starts a thread that blocks all signals except faults, from its first instruction.
pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    body: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    spawn_with(Builder::new().name(name.to_owned()), body)
}

/// Starts a thread like [`spawn`], with the stack that the program's own threads get from `pthread_create`.
pub(crate) fn spawn_for_callbacks<T: Send + 'static>(
    name: &str,
    body: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let limit = getrlimit(Resource::Stack).current.unwrap_or(0) as usize;
    let requested = std::env::var("RUST_MIN_STACK").ok().and_then(|bytes| bytes.parse().ok()).unwrap_or(0);
    let stack_bytes = limit.clamp(CALLBACK_STACK_BYTES.start, CALLBACK_STACK_BYTES.end).max(requested);
    spawn_with(Builder::new().name(name.to_owned()).stack_size(stack_bytes), body)
}

fn spawn_with<T: Send + 'static>(
    builder: Builder,
    body: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    // A new thread inherits the mask of its creator.
    let own_mask = change_mask(libc::SIG_BLOCK, &all_but_faults());
    let program_mask = PROGRAM_MASK.get().unwrap_or(own_mask);
    let spawned = builder.spawn(move || {
        PROGRAM_MASK.set(Some(program_mask));
        body()
    });
    change_mask(libc::SIG_SETMASK, &own_mask);
    spawned
}

/// Gives a thread of the library the program's signal mask. For a child that a callback has forked, which SIGTERM must
/// be able to end.
pub(super) fn restore_program_mask() {
    if let Some(mask) = PROGRAM_MASK.take() {
        change_mask(libc::SIG_SETMASK, &mask);
    }
}

fn all_but_faults() -> libc::sigset_t {
    let mut signals = MaybeUninit::uninit();
    // SAFETY: `sigfillset` initializes the set, and all numbers are valid signals.
    unsafe {
        libc::sigfillset(signals.as_mut_ptr());
        for fault in FAULTS {
            libc::sigdelset(signals.as_mut_ptr(), fault);
        }
        signals.assume_init()
    }
}

/// Changes the mask of the calling thread, and returns the previous mask.
fn change_mask(how: libc::c_int, signals: &libc::sigset_t) -> libc::sigset_t {
    let mut previous = *signals;
    // SAFETY: both pointers refer to initialized sets. The call fails only for an invalid `how`.
    unsafe { libc::pthread_sigmask(how, signals, &raw mut previous) };
    previous
}

#[cfg(test)]
mod tests {
    #[test]
    fn callback_can_use_megabytes_of_stack() {
        let thread = super::spawn_for_callbacks("deep", || core::hint::black_box(&mut [1_u8; 3 << 20])[9]);
        assert_eq!(thread.expect("it starts").join().ok(), Some(1));
    }
}
