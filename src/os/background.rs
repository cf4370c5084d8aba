//! Keeps long files from delaying the commits of a node on the same machine.
#![allow(unsafe_code, reason = "no safe interface has sync_file_range")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

/// [`sync_gently`] keeps two pieces of this length in flight.
const PIECE_BYTES: i64 = 2 << 20;

/// Makes a file durable like [`File::sync_all`], but writes it piece by piece. Use it for large files on a node's disk.
/// A plain sync queues all their bytes before the log's writes, and a leader whose disk stalls passes the lead on.
///
/// # Errors
/// If the file's bytes cannot be written.
pub fn sync_gently(file: &File) -> io::Result<()> {
    let len_bytes = file.metadata()?.len() as i64;
    for offset in (PIECE_BYTES..len_bytes).step_by(PIECE_BYTES as usize) {
        let written = sync_range(file, offset - PIECE_BYTES, 2 * PIECE_BYTES, libc::SYNC_FILE_RANGE_WRITE)
            .and_then(|()| sync_range(file, offset - PIECE_BYTES, PIECE_BYTES, libc::SYNC_FILE_RANGE_WAIT_AFTER));
        match written {
            // A sandbox may lack the call.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM)) => break,
            // The kernel reports a failed write only once.
            written => written?,
        }
    }
    file.sync_all()
}

fn sync_range(file: &File, offset: i64, len_bytes: i64, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: the call takes no memory, and the descriptor is open.
    let code = unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len_bytes, flags) };
    if code == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Begins to write a file's new bytes to its device. Otherwise the next flush would send them all at once, and the
/// log's writes would queue behind them. That flush reports any error.
#[cfg(feature = "node")]
pub(crate) fn write_behind(file: &File) {
    let _ = sync_range(file, 0, 0, libc::SYNC_FILE_RANGE_WRITE);
}
