//! The room on a filesystem.

use std::io;
use std::path::Path;

use rustix::fs::StatVfs;

/// The bytes and the files that a user without privileges can still add to a filesystem.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FreeSpace {
    pub(crate) bytes: u64,
    pub(crate) inodes: u64,
}

impl FreeSpace {
    pub(crate) fn of(path: &Path) -> io::Result<FreeSpace> {
        Ok(rustix::fs::statvfs(path)?.into())
    }
}

impl From<StatVfs> for FreeSpace {
    fn from(found: StatVfs) -> FreeSpace {
        // A filesystem that creates inodes on demand, such as btrfs, reports none at all.
        let inodes = if found.f_files == 0 { u64::MAX } else { found.f_favail };
        // A filesystem without a limit, such as ramfs, reports no blocks.
        let bytes = if found.f_blocks == 0 { u64::MAX } else { found.f_bavail.saturating_mul(found.f_frsize) };
        FreeSpace { bytes, inodes }
    }
}
