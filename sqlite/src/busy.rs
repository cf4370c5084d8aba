//! Waits for the engine for as long as the program's busy handler agrees.
#![allow(unsafe_code, reason = "SQLite's interface is in C")]

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, RawFd};
use std::time::{Duration, Instant};

use rustix::event::PollFlags;

use crate::protocol::is_ready;

/// The time for which the engine may take before the busy handler is asked.
const USUAL_WAIT: Duration = Duration::from_millis(20);

thread_local! {
    /// The event that ends a sleep of the busy handler.
    static AWAITED: Cell<Option<(RawFd, PollFlags)>> = const { Cell::new(None) };
}

type BusyFunction = unsafe extern "C" fn(*mut c_void) -> c_int;

/// The busy handler of the connection that uses a file. It is valid within each call for that file.
#[derive(Clone, Copy, Default)]
pub(crate) struct BusyHandler(Option<(BusyFunction, *mut c_void)>);

impl BusyHandler {
    /// # Safety
    /// The argument is from `SQLITE_FCNTL_BUSYHANDLER`.
    pub(crate) unsafe fn new(argument: *mut c_void) -> BusyHandler {
        // SAFETY: the argument points to a function and to its argument.
        let (function, context) =
            unsafe { (*argument.cast::<Option<BusyFunction>>(), *argument.cast::<*mut c_void>().add(1)) };
        BusyHandler(function.map(|function| (function, context)))
    }

    /// Asks the busy handler whether to go on. It sleeps for a while before it agrees.
    pub(crate) fn is_patient(&self) -> bool {
        // SAFETY: SQLite has given this function to the VFS for that purpose.
        self.0.is_some_and(|(function, context)| unsafe { function(context) } != 0)
    }

    /// Waits for an event of the socket until the busy handler gives up, and at least until `earliest_end`.
    pub(crate) fn wait(&self, socket: BorrowedFd<'_>, event: PollFlags, earliest_end: Instant) -> io::Result<()> {
        let mut time = USUAL_WAIT;
        while !is_ready(socket, event, time) {
            let outer = AWAITED.replace(Some((socket.as_raw_fd(), event)));
            let is_patient = self.is_patient();
            AWAITED.set(outer);
            time = if is_patient { Duration::ZERO } else { earliest_end.saturating_duration_since(Instant::now()) };
            if !is_patient && time.is_zero() {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the busy timeout is over"));
            }
        }
        Ok(())
    }
}

/// Sleeps for the busy handler, but only until the engine answers. Returns false if no answer is awaited.
pub(crate) fn sleep_until_answer(time: Duration) -> bool {
    let Some((socket, event)) = AWAITED.get() else { return false };
    // SAFETY: `BusyHandler::wait` borrows the socket for as long as it is noted.
    let socket = unsafe { BorrowedFd::borrow_raw(socket) };
    // The busy handler counts the whole time, even if a signal has ended the sleep.
    let end = Instant::now() + time;
    while !is_ready(socket, event, end.saturating_duration_since(Instant::now())) && Instant::now() < end {}
    true
}
