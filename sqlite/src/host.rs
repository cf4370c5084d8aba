//! Calls into the SQLite that has loaded the extension.
#![allow(unsafe_code, reason = "SQLite's interface is in C")]

use std::cell::{Cell, RefCell};
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::fmt::Display;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, RawFd};
use std::ptr::null_mut;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::time::{Duration, Instant};

use libsqlite3_sys::{SQLITE_TXN_WRITE, sqlite3, sqlite3_api_routines, sqlite3_stmt};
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

/// Calls a function of SQLite that all its versions since 3.39 have.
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
    // SAFETY: `HostConnection::wait` borrows the socket for as long as it is noted.
    let socket = unsafe { BorrowedFd::borrow_raw(socket) };
    // The busy handler counts the whole time, even if a signal has ended the sleep.
    let end = Instant::now() + time;
    while !is_ready(socket, event, end.saturating_duration_since(Instant::now())) && Instant::now() < end {}
    true
}

type BusyHandler = unsafe extern "C" fn(*mut c_void) -> c_int;

/// The connection of SQLite that uses a file. Its pointers are valid within each call for that file.
#[derive(Clone, Copy)]
pub(crate) struct HostConnection {
    /// The name with which SQLite has opened the file.
    name: *const c_char,
    handle: Option<*const *mut sqlite3>,
    busy_handler: Option<(BusyHandler, *mut c_void)>,
}

impl HostConnection {
    pub(crate) fn new(name: *const c_char) -> HostConnection {
        HostConnection { name, handle: None, busy_handler: None }
    }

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

    fn connection(&self) -> Option<*mut sqlite3> {
        // SAFETY: the handle lives as long as the file.
        self.handle.map(|handle| unsafe { *handle })
    }

    /// Returns whether the file is the connection's main database, and not an attached one.
    pub(crate) fn is_main(&self) -> bool {
        // SAFETY: the connection is open.
        self.connection().is_some_and(|it| unsafe { call!(db_filename(it, c"main".as_ptr())) } == self.name)
    }

    /// Returns the running statements that may write.
    fn writers(&self) -> impl Iterator<Item = *mut sqlite3_stmt> {
        let connection = self.connection();
        // SAFETY: this thread holds the connection's mutex, so its statements stay.
        let after = move |last| connection.map(|it| unsafe { call!(next_stmt(it, last)) }).filter(|it| !it.is_null());
        // SAFETY: as above.
        let writes = |it: &*mut sqlite3_stmt| unsafe { call!(stmt_busy(*it)) != 0 && call!(stmt_readonly(*it)) == 0 };
        std::iter::successors(after(null_mut()), move |last| after(*last)).filter(writes)
    }

    /// Returns whether a running statement is likely to write. `VACUUM` begins with a read, and may write only a copy.
    pub(crate) fn may_write(&self) -> bool {
        self.writers().any(|statement| {
            // SAFETY: the text lives as long as the statement.
            let text = unsafe {
                Some(call!(sql(statement))).filter(|it| !it.is_null()).map(|it| CStr::from_ptr(it).to_bytes())
            };
            let begin = text.unwrap_or_default().trim_ascii_start().first_chunk::<6>();
            !begin.is_some_and(|begin| begin.eq_ignore_ascii_case(b"vacuum"))
        })
    }

    /// Returns whether the transaction will commit when a blob is closed. Only a blob's statement has no text.
    pub(crate) fn commits_with_blob(&self) -> bool {
        // SAFETY: the connection is open, and its statements stay.
        self.connection().is_some_and(|connection| unsafe {
            call!(get_autocommit(connection)) != 0 && self.writers().any(|it| call!(sql(it)).is_null())
        })
    }

    /// Returns for each open database besides the main one whether it is a lasting file, and whether it is written.
    fn others(&self) -> impl Iterator<Item = (bool, bool)> {
        let connection = self.connection();
        let describe = move |number| {
            let connection = connection?;
            // SAFETY: this thread holds the connection's mutex, so its databases stay.
            unsafe {
                let schema = Some(call!(db_name(connection, number))).filter(|it| !it.is_null())?;
                let path = Some(call!(db_filename(connection, schema))).filter(|it| !it.is_null());
                let is_written = call!(txn_state(connection, schema)) == SQLITE_TXN_WRITE;
                Some(path.map(|path| (!CStr::from_ptr(path).is_empty(), is_written)))
            }
        };
        (1..).map_while(describe).flatten()
    }

    /// Returns whether the connection has temporary tables, or an attached database.
    pub(crate) fn has_others(&self) -> bool {
        self.others().next().is_some()
    }

    pub(crate) fn writes_other_file(&self) -> bool {
        self.others().any(|(is_lasting, is_written)| is_lasting && is_written)
    }

    /// Lets all statements fail with `SQLITE_INTERRUPT`, until none is running any more.
    pub(crate) fn interrupt(&self) {
        if let Some(connection) = self.connection() {
            // SAFETY: the connection is open.
            unsafe { call!(interruptx(connection)) };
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
