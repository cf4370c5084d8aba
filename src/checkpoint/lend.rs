//! Copies of a checkpoint's files. An engine loads a private copy, so that nothing it does can damage the checkpoint.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, linkat};

use super::checksum::Pace;
use super::{AtPath as _, Checkpoint, CheckpointStore, CheckpointWriter, MANIFEST, remove_wrapper, sync};
use crate::os::background::sync_gently;

/// The length of one step of a copy.
const COPY_BYTES: u64 = 64 << 20;

/// A private copy of a checkpoint. Dropping it deletes the copy, and the node deletes the copy of a killed process.
pub(crate) struct LentCheckpoint(CheckpointWriter);

impl LentCheckpoint {
    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for LentCheckpoint {
    fn drop(&mut self) {
        remove_wrapper(self.path());
    }
}

impl CheckpointStore {
    /// Copies a checkpoint durably, because an engine may move the files into its tables. Links only the files that an
    /// engine has linked itself.
    pub(crate) fn lend(&self, checkpoint: &Checkpoint, pace: Pace<'_>) -> io::Result<LentCheckpoint> {
        let lent = LentCheckpoint(self.begin(checkpoint.manifest.cluster, Vec::new())?);
        let files = checkpoint.manifest.files.iter().map(|file| (file.name.as_str(), file.is_linked));
        for (name, is_linked) in files.chain([(MANIFEST, false)]) {
            let to = lent.path().join(name);
            if !(is_linked && checkpoint.link(name, &to)) {
                checkpoint.copy(name, &to, pace)?;
            }
        }
        Ok(lent)
    }
}

impl Checkpoint {
    /// Gives a file a second name, or else copies it. The copy is durable, and so is the file of a finished checkpoint.
    pub(crate) fn link_or_copy(&self, name: &str, to: &Path) -> io::Result<()> {
        if self.link(name, to) { sync(to) } else { self.copy(name, to, &mut |_| true) }
    }

    /// Returns false if the filesystem has no hard links, or if the kernel allows none to a file of another user.
    fn link(&self, name: &str, to: &Path) -> bool {
        // A symbolic link could lead to the node's log or key.
        let is_file = fs::symlink_metadata(self.path.join(name)).is_ok_and(|found| found.is_file());
        is_file && linkat(&*self.lock, name, CWD, to, AtFlags::empty()).is_ok()
    }

    /// The kernel shares the blocks of the two files where the filesystem can do that.
    fn copy(&self, name: &str, to: &Path, pace: Pace<'_>) -> io::Result<()> {
        let file = self.open_file(name)?;
        let mode = file.metadata().at("read", &self.path.join(name))?.permissions().mode() & 0o644 | 0o600;
        let mut copy = File::options().write(true).create_new(true).mode(mode).open(to).at("create", to)?;
        loop {
            match io::copy(&mut (&file).take(COPY_BYTES), &mut copy).at("copy a file to", to)? {
                0 => return sync_gently(&copy).at("flush", to),
                copied if !pace(copied as usize) => return Err(io::ErrorKind::Interrupted.into()),
                _ => {}
            }
        }
    }
}
