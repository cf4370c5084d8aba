//! Finds out what the connection of a file is doing. SQLite tells a VFS only of locks, reads and writes.
#![allow(unsafe_code, reason = "SQLite's interface is in C")]

use std::ffi::{CStr, c_char, c_void};
use std::ptr::null_mut;

use libsqlite3_sys::{SQLITE_TXN_WRITE, sqlite3, sqlite3_stmt};

use crate::host::call;

/// The connection of SQLite that uses a file. Its pointers are valid within each call for that file.
#[derive(Clone, Copy)]
pub(crate) struct HostConnection {
    /// The name with which SQLite has opened the file.
    name: *const c_char,
    handle: Option<*const *mut sqlite3>,
}

impl HostConnection {
    pub(crate) fn new(name: *const c_char) -> HostConnection {
        HostConnection { name, handle: None }
    }

    /// # Safety
    /// The argument is from `SQLITE_FCNTL_PDB`.
    pub(crate) unsafe fn set_handle(&mut self, argument: *mut c_void) {
        self.handle = Some(argument.cast());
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

    /// Returns whether a running statement writes one of the connection's databases. `VACUUM` does not count: it reads
    /// the schema before it attaches its copy, and may then write only that copy.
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
}
