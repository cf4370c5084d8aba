//! Calls into the SQLite that has loaded the extension.
#![allow(unsafe_code, reason = "SQLite's interface is in C")]

use std::cell::RefCell;
use std::ffi::{CString, c_char, c_int};
use std::fmt::Display;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicPtr, Ordering};

use libsqlite3_sys::sqlite3_api_routines;

/// The table of SQLite's functions. The binding's own wrappers would refuse a SQLite before 3.45, such as Debian 12's.
pub(crate) static API: AtomicPtr<sqlite3_api_routines> = AtomicPtr::new(null_mut());

thread_local! {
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
