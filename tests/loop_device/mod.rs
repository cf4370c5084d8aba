//! A block device for tests: a loop device over a sparse file.
#![allow(dead_code, reason = "each test program uses a part")]

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::require_success;

#[derive(Debug)]
pub(crate) struct LoopDevice {
    path: PathBuf,
    _backing: tempfile::NamedTempFile,
}

impl LoopDevice {
    /// Creates a device of this size and logical block. Skips if the system does not allow it.
    pub(crate) fn attach(mib: u64, block_bytes: u32) -> Option<LoopDevice> {
        let backing = tempfile::NamedTempFile::new().unwrap();
        backing.as_file().set_len(mib << 20).unwrap();
        let mut losetup = Command::new("losetup");
        losetup
            .args(["--find", "--show", "--direct-io=on", "--sector-size", &block_bytes.to_string()])
            .arg(backing.path());
        let path = require_success("root and a loop device", &mut losetup)?;
        Some(LoopDevice { path: path.trim().into(), _backing: backing })
    }

    /// Creates an ext4 filesystem on the device. Skips and returns false if that is impossible.
    pub(crate) fn make_filesystem(&self) -> bool {
        require_success("mkfs.ext4", Command::new("mkfs.ext4").arg("-q").arg(&self.path)).is_some()
    }

    /// Mounts a new filesystem of the device. Skips and returns false if that is impossible.
    pub(crate) fn mount(&self, at: &Path) -> bool {
        self.make_filesystem()
            && require_success("the right to mount", Command::new("mount").arg(&self.path).arg(at)).is_some()
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        // If a killed node's ring still has it open, the kernel removes it a moment later.
        let _ = Command::new("losetup").arg("--detach").arg(&self.path).output();
    }
}
