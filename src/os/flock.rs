//! File locks that are released explicitly.

use std::fs::File;
use std::io;
use std::ops::Deref;

use super::fork::ForkGeneration;

/// Open file with a lock (`flock`), which is released on drop.
///
/// Closing the file is not enough to release the lock. A child process that another thread is starting shares the open
/// file until it runs its own program. An engine that starts programs could otherwise not restart its node.
#[derive(Debug)]
pub(crate) struct LockedFile(File, ForkGeneration);

impl LockedFile {
    /// Wraps a file that has just been locked.
    pub(crate) fn new(file: File) -> LockedFile {
        LockedFile(file, ForkGeneration::current())
    }

    /// Fails in a forked child, where the lock belongs to the parent.
    pub(crate) fn check_process(&self) -> io::Result<()> {
        self.1.check()
    }
}

impl Deref for LockedFile {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl Drop for LockedFile {
    fn drop(&mut self) {
        if !self.1.is_inherited() {
            // If this fails, closing the file releases the lock.
            let _ = self.0.unlock();
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::TryLockError;

    use super::*;

    #[test]
    fn lock_is_released_while_a_child_has_the_file_open() {
        let (file, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
        // Represents the child's descriptor of the same open file.
        let _childs = file.try_clone().unwrap();
        file.try_lock().unwrap();
        let locked = LockedFile::new(file);
        let other = File::open(&path).unwrap();
        assert!(matches!(other.try_lock(), Err(TryLockError::WouldBlock)));
        drop(locked);
        other.try_lock().unwrap();
    }
}
