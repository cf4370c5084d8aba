//! Discards ranges of a device that nobody needs any more.
#![allow(unsafe_code, reason = "there is no safe call for it")]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// `_IO(0x12, 119)` of `linux/fs.h`.
const BLKDISCARD: libc::c_ulong = 0x1277;

/// Maximum length of one call. A call blocks until the device has accepted the range.
const PIECE_BYTES: u64 = 1 << 30;

/// Discards a range. Later reads there return arbitrary bytes. Returns false if the device does not support this.
pub(super) fn discard(device: BorrowedFd<'_>, offset: u64, len_bytes: u64) -> io::Result<bool> {
    let end = offset + len_bytes;
    let mut offset = offset;
    while offset < end {
        let range = [offset, (end - offset).min(PIECE_BYTES)];
        // SAFETY: the call reads two u64 from `range`, which lives until it returns, and changes none of our memory.
        let result = unsafe { libc::ioctl(device.as_raw_fd(), BLKDISCARD as _, range.as_ptr()) };
        if result != 0 {
            let error = io::Error::last_os_error();
            return if error.raw_os_error() == Some(libc::EOPNOTSUPP) { Ok(false) } else { Err(error) };
        }
        offset += range[1];
    }
    Ok(true)
}
