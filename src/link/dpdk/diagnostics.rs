//! Diagnostics of libdpdk: its recent warnings, its error texts and its version.
#![allow(unsafe_code, reason = "calls of a C library")]

use std::collections::VecDeque;
use std::ffi::CStr;
use std::sync::{Mutex, PoisonError};

use dpdk_bindings as sys;

/// Recent warnings of libdpdk kept for error messages.
const WARNINGS_MAX: usize = 8;

static WARNINGS: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// Drops the line if another thread holds the lock, because a driver may log on a lane.
pub(super) fn keep_warning(line: &str) {
    let Ok(mut lines) = WARNINGS.try_lock() else { return };
    if lines.len() == WARNINGS_MAX {
        lines.pop_front();
    }
    lines.push_back(line.to_owned());
}

/// Returns the warnings that libdpdk has logged since the last call.
pub(super) fn take_warnings() -> String {
    let mut lines = WARNINGS.lock().unwrap_or_else(PoisonError::into_inner);
    let all = lines.iter().map(String::as_str).collect::<Vec<_>>().join("; ");
    lines.clear();
    all
}

pub(super) fn last_errno() -> i32 {
    // SAFETY: reads a thread-local number.
    unsafe { sys::plimsoll_dpdk_errno() }
}

pub(super) fn error_text(errno: i32) -> String {
    // SAFETY: accepts any number.
    let text = unsafe { sys::rte_strerror(errno.saturating_abs()) };
    if text.is_null() {
        return format!("error {errno}");
    }
    // SAFETY: a thread-local string, which the next call overwrites. It is copied here.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}

pub(super) fn version() -> String {
    // SAFETY: a string of static storage.
    unsafe { CStr::from_ptr(sys::rte_version()) }.to_string_lossy().into_owned()
}
