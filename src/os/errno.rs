//! The meaning of error numbers.

use std::io;

/// Returns whether an error of a read means that the device has lost the data. Filesystems with checksums report their
/// mismatches with these numbers, too.
pub(crate) fn is_lost_data(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EIO | libc::ENODATA | libc::EILSEQ | libc::EBADMSG | libc::EUCLEAN))
}
