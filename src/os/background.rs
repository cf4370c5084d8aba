//! Keeps long files from delaying the commits of a node on the same machine.
#![allow(unsafe_code, reason = "no safe interface has sync_file_range")]

use std::fs::File;
use std::os::fd::AsRawFd as _;

/// Begins to write a file's new bytes to its device. Otherwise the next flush would send them all at once, and the
/// log's writes would queue behind them. That flush reports any error.
pub(crate) fn write_behind(file: &File) {
    // SAFETY: the call takes no memory, and the descriptor is open.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}
