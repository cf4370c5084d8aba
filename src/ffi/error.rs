//! The text of a thread's last error, and the texts of versions and statuses.
#![allow(unsafe_code, reason = "exports functions that take C pointers")]

use core::ffi::{CStr, c_char};

use super::barrier::OutArray;
use super::call_error::{NO_STATUS, status_text};
use super::last_error;
use super::takeover_error::TakeoverCause;

/// The version of this header. plimsoll_version returns that of the library.
pub const PLIMSOLL_VERSION_MAJOR: u32 = 0;
/// See PLIMSOLL_VERSION_MAJOR.
pub const PLIMSOLL_VERSION_MINOR: u32 = 2;
/// See PLIMSOLL_VERSION_MAJOR.
pub const PLIMSOLL_VERSION_PATCH: u32 = 0;

const VERSION: &CStr = match CStr::from_bytes_with_nul(concat!(env!("CARGO_PKG_VERSION"), "\0").as_bytes()) {
    Ok(version) => version,
    Err(_) => panic!("the version contains a NUL"),
};

/// Returns the library's version, such as "0.1.0". The string is static. Any thread may call it.
#[unsafe(no_mangle)]
pub extern "C" fn plimsoll_version() -> *const c_char {
    VERSION.as_ptr()
}

/// Returns a short text for a status, or for any other number. The string is static. Any thread may call it.
#[unsafe(no_mangle)]
pub extern "C" fn plimsoll_status_text(status: i32) -> *const c_char {
    status_text(status).unwrap_or(NO_STATUS).as_ptr()
}

/// Writes the text of this thread's last error: what failed, where, and what to do. Success does not clear it. Writes
/// at most `capacity` bytes, including the terminating NUL. Returns the text's length without the NUL, also if `buffer`
/// is null or `capacity` is 0. A text of more than 4096 bytes lacks its middle. Works also while the thread ends.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_last_error(buffer: *mut c_char, capacity: usize) -> usize {
    let text = last_error::text();
    // SAFETY: the caller has room for `capacity` bytes at a pointer that is not null.
    unsafe { write(&text, buffer, capacity) }
}

/// Returns the cause of this thread's last error, if a takeover has not opened, has failed, or has not stopped in
/// order. Success does not clear it.
#[unsafe(no_mangle)]
pub extern "C" fn plimsoll_last_takeover_cause() -> TakeoverCause {
    last_error::cause()
}

/// # Safety
/// The buffer is null, or `capacity` bytes may be written there.
unsafe fn write(text: &str, buffer: *mut c_char, capacity: usize) -> usize {
    let Some(room) = capacity.checked_sub(1) else { return text.len() };
    // SAFETY: the caller keeps this function's contract.
    if let Ok(mut out) = unsafe { OutArray::new(buffer, capacity) } {
        text.bytes().take(room).chain([0]).for_each(|byte| out.push(byte as c_char));
    }
    text.len()
}
