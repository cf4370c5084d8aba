//! Starts the library's threads, which take no signals.
//!
//! The kernel gives a signal for the process to any thread that does not block it. A program that waits in `sigwait`,
//! or expects its handler to interrupt a call, would miss a signal that a thread of the library has taken. A blocked
//! SIGPIPE also makes a write to a closed socket a plain error, however a dependency writes.
#![allow(unsafe_code, reason = "no safe interface changes a thread's signal mask")]

use core::cell::Cell;
use core::mem::MaybeUninit;
use std::io;
use std::thread::JoinHandle;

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
    // A new thread inherits the mask of its creator.
    let own_mask = change_mask(libc::SIG_BLOCK, &all_but_faults());
    let program_mask = PROGRAM_MASK.get().unwrap_or(own_mask);
    let spawned = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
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
