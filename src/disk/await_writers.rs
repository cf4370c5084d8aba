//! Waits for the last writes of a dead process before its segments are read.
//!
//! *Writes.* The kernel tears down the io_uring of a killed process a moment after the process has ended. Until then,
//! its writes may still be in flight. Suppose that one arrives after the next process has read its place as empty: it
//! would look like an acknowledged record. But such a write keeps its segment's file open, and with it the shared lock
//! that every open segment has. So an exclusive lock proves that no write is left.
//!
//! *Pages.* If writes go through the page cache, a failed write stays there as if it were on the disk. The system
//! reports the failure only once. Reading it back would return data that no disk has, so the cache is dropped.

use std::fs::{File, OpenOptions, TryLockError};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::Advice;

use super::direct_io::{disk_error, disk_failure};
use crate::io::DiskError;
use crate::os::flock::LockedFile;
use crate::os::fork;

/// Time after which a segment or device in use is an error.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) const LOCK_RETRY: Duration = Duration::from_millis(5);

/// Waits until no other process writes to this segment, and drops its cached pages.
pub(super) fn await_writers(path: &Path) -> Result<(), DiskError> {
    await_writers_within(path, LOCK_TIMEOUT)
}

fn await_writers_within(path: &Path, patience: Duration) -> Result<(), DiskError> {
    let failed = |operation: &str, error| disk_error(operation, path.display(), error);
    let file = open(path).map_err(|error| failed("open segment", error))?;
    let until = Instant::now() + patience;
    loop {
        match file.try_lock() {
            Ok(()) => break,
            Err(TryLockError::WouldBlock) if Instant::now() < until => std::thread::park_timeout(LOCK_RETRY),
            Err(TryLockError::WouldBlock) => return Err(in_use(path)),
            Err(TryLockError::Error(error)) if has_no_locks(&error) => break,
            Err(TryLockError::Error(error)) => return Err(failed("lock segment", error)),
        }
    }
    let file = LockedFile::new(file);
    file.sync_data().map_err(|error| failed("flush segment", error))?;
    // This is only advice: without a page cache there is nothing to drop.
    let _ = rustix::fs::fadvise(&*file, 0, None, Advice::DontNeed);
    Ok(())
}

/// Marks an open segment as in use. While anything uses the file, [`await_writers`] waits.
pub(super) fn lock_shared(file: &File, path: &Path) -> Result<(), DiskError> {
    match file.try_lock_shared() {
        Ok(()) => Ok(()),
        Err(TryLockError::WouldBlock) => Err(in_use(path)),
        Err(TryLockError::Error(error)) if has_no_locks(&error) => Ok(()),
        Err(TryLockError::Error(error)) => Err(disk_error("lock segment", path.display(), error)),
    }
}

/// Opens a segment for writing, too: network filesystems require that for an exclusive lock.
fn open(path: &Path) -> std::io::Result<File> {
    fork::own(|| OpenOptions::new().read(true).write(true).open(path))
}

/// Returns whether the filesystem has no file locks. Then only the lock of the directory protects the segments.
fn has_no_locks(error: &std::io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOLCK | libc::EOPNOTSUPP | libc::ENOSYS | libc::EINVAL))
}

fn in_use(path: &Path) -> DiskError {
    let cause = "another process writes to it, or the kernel still writes for a process that has ended";
    disk_failure("lock segment", path.display(), cause)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::support::{PATIENCE, skip};

    fn fresh() -> tempfile::TempPath {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(&[7; 64 << 10]).unwrap();
        file.as_file().sync_all().unwrap();
        file.into_temp_path()
    }

    #[test]
    fn segment_in_use_is_awaited_and_then_rejected() {
        let path = fresh();
        let held = File::open(&path).unwrap();
        lock_shared(&held, &path).unwrap();
        // Represents the kernel's reference while it tears down a ring.
        let kernels = held.try_clone().unwrap();
        drop(held);
        let refused = await_writers_within(&path, LOCK_RETRY).unwrap_err();
        assert!(refused.cause.contains("another process writes to it"), "{refused:?}");
        let ended = std::thread::spawn(move || {
            std::thread::park_timeout(4 * LOCK_RETRY);
            drop(kernels);
        });
        await_writers_within(&path, PATIENCE).unwrap();
        ended.join().unwrap();
    }

    #[test]
    fn segment_is_opened_for_writing_before_it_is_locked() {
        let path = fresh();
        let flags = rustix::fs::fcntl_getfl(open(&path).unwrap()).unwrap();
        assert!(flags.contains(rustix::fs::OFlags::RDWR), "an exclusive lock over NFS needs it: {flags:?}");
    }

    /// Reads the file. Returns whether the disk has delivered all of it, by the system's count for this thread.
    fn is_read_from_disk(path: &Path) -> bool {
        let before = bytes_from_disks();
        let len_bytes = std::fs::read(path).unwrap().len();
        bytes_from_disks() - before >= len_bytes
    }

    fn bytes_from_disks() -> usize {
        let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
        counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok()).unwrap_or(0)
    }

    #[test]
    fn page_cache_is_dropped_before_reading() {
        let path = fresh();
        // Shows that a drop can be seen here, and fills the cache again.
        rustix::fs::fadvise(File::open(&path).unwrap(), 0, None, Advice::DontNeed).unwrap();
        if is_read_from_disk(&path) {
            await_writers(&path).unwrap();
            assert!(is_read_from_disk(&path), "the segment is still in the page cache");
        } else {
            skip("a temporary directory on a disk, and a kernel that counts reads");
        }
    }
}
