//! Calls into the SQLite that has loaded the extension.
#![allow(unsafe_code, reason = "SQLite's interface is in C")]

use std::cell::{Cell, RefCell};
use std::ffi::{CString, c_char, c_int, c_void};
use std::fmt::Display;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, RawFd};
use std::ptr::null_mut;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::time::{Duration, Instant};

use libsqlite3_sys::{sqlite3, sqlite3_api_routines};
use rustix::event::PollFlags;

use crate::protocol::is_ready;

/// The time for which the engine may take before the busy handler is asked.
const USUAL_WAIT: Duration = Duration::from_millis(20);

/// The table of SQLite's functions. The binding's own wrappers would refuse a SQLite before 3.45, such as Debian 12's.
pub(crate) static API: AtomicPtr<sqlite3_api_routines> = AtomicPtr::new(null_mut());

thread_local! {
    /// The event that ends a sleep of the busy handler.
    static AWAITED: Cell<Option<(RawFd, PollFlags)>> = const { Cell::new(None) };

    pub(crate) static LAST_ERROR: RefCell<CString> = RefCell::default();
}

/// Calls a function of SQLite that all its versions since 3.8 have.
macro_rules! call {
    ($name:ident($($argument:expr),*)) => {{
        let api = $crate::host::API.load(std::sync::atomic::Ordering::Acquire);
        (*api).$name.expect(concat!("SQLite has ", stringify!($name)))($($argument),*)
    }};
}
pub(crate) use call;

/// A result code of SQLite, and its cause. SQLite shows only its own text for the code.
pub(crate) struct SqlFailure {
    pub(crate) code: c_int,
    pub(crate) why: String,
}

impl SqlFailure {
    pub(crate) fn new(code: c_int, why: impl Display) -> SqlFailure {
        SqlFailure { code, why: why.to_string() }
    }

    /// Passes the cause to SQLite's log, and returns the code.
    pub(crate) fn report(&self) -> c_int {
        let text = c_text(&self.why);
        // SAFETY: the format takes one text.
        unsafe { call!(log(self.code, c"plimsoll: %s".as_ptr(), text.as_ptr())) };
        let _ = LAST_ERROR.try_with(|last| last.replace(text));
        self.code
    }
}

fn c_text(text: &str) -> CString {
    CString::new(text.replace('\0', " ")).unwrap_or_default()
}

/// Returns a copy of a text that SQLite frees.
pub(crate) fn give_text(text: &str) -> *mut c_char {
    // SAFETY: the format takes one text.
    unsafe { call!(mprintf(c"%s".as_ptr(), c_text(text).as_ptr())) }
}

/// Notes the table of functions. Returns false if another SQLite in this process has loaded the extension.
pub(crate) fn adopt(api: *mut sqlite3_api_routines) -> bool {
    API.compare_exchange(null_mut(), api, Ordering::AcqRel, Ordering::Acquire).err().is_none_or(|known| known == api)
}

/// Sleeps for the busy handler, but only until the engine answers. Returns false if no answer is awaited.
pub(crate) fn sleep_until_answer(time: Duration) -> bool {
    let Some((socket, event)) = AWAITED.get() else { return false };
    // SAFETY: `Connection::wait` borrows the socket for as long as it is noted.
    is_ready(unsafe { BorrowedFd::borrow_raw(socket) }, event, time);
    true
}

type BusyHandler = unsafe extern "C" fn(*mut c_void) -> c_int;

/// The connection of SQLite that uses a file. Its pointers are valid within each call for that file.
#[derive(Clone, Copy, Default)]
pub(crate) struct HostConnection {
    handle: Option<*const *mut sqlite3>,
    busy_handler: Option<(BusyHandler, *mut c_void)>,
}

impl HostConnection {
    /// # Safety
    /// The argument is from `SQLITE_FCNTL_PDB`.
    pub(crate) unsafe fn set_handle(&mut self, argument: *mut c_void) {
        self.handle = Some(argument.cast());
    }

    /// # Safety
    /// The argument is from `SQLITE_FCNTL_BUSYHANDLER`.
    pub(crate) unsafe fn set_busy_handler(&mut self, argument: *mut c_void) {
        // SAFETY: the argument points to a function and to its argument.
        let (handler, context) =
            unsafe { (*argument.cast::<Option<BusyHandler>>(), *argument.cast::<*mut c_void>().add(1)) };
        self.busy_handler = handler.map(|handler| (handler, context));
    }

    /// Returns whether a running statement may write.
    pub(crate) fn may_write(&self) -> bool {
        let Some(handle) = self.handle else { return false };
        let mut statement = null_mut();
        loop {
            // SAFETY: this thread holds the connection's mutex, so its statements stay.
            unsafe {
                statement = call!(next_stmt(*handle, statement));
                if statement.is_null() || call!(stmt_busy(statement)) != 0 && call!(stmt_readonly(statement)) == 0 {
                    return !statement.is_null();
                }
            }
        }
    }

    /// Asks the busy handler whether to go on. It sleeps for a while before it agrees.
    pub(crate) fn is_patient(&self) -> bool {
        // SAFETY: SQLite has given this function to the VFS for that purpose.
        self.busy_handler.is_some_and(|(handler, context)| unsafe { handler(context) } != 0)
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
