//! The files and directories of backups. Only their owner may read them.

use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Read, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use serde::Serialize;

use crate::checkpoint::{self, Checkpoint, CheckpointFile, Manifest};
use crate::client::overview::gate::BulkGate;
use crate::os::background::write_behind;
use crate::os::flock::LockedFile;

pub(super) const DIRECTORY_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// Creates the directory of a backup if it is missing, and keeps other backups and other users out.
pub(super) fn lock_directory(directory: &Path, must_be_empty: bool) -> Result<LockedFile, String> {
    let failed = |error| file_error(directory, &error);
    fs::create_dir_all(directory).map_err(failed)?;
    let lock = File::open(directory).map_err(failed)?;
    // Some network filesystems lock no directories.
    if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
        return Err(format!("another backup is writing to {}; give a new directory", directory.display()));
    }
    if must_be_empty
        && fs::read_dir(directory).map_err(failed)?.any(|it| !it.is_ok_and(|it| it.file_name() == "lost+found"))
    {
        return Err(format!("{} is not empty; give a new directory", directory.display()));
    }
    // Only its owner can change a directory that existed before. The mode of each file protects the content anyway.
    let _ = fs::set_permissions(directory, Permissions::from_mode(DIRECTORY_MODE));
    Ok(LockedFile::new(lock))
}

pub(super) fn open_private(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(FILE_MODE).open(path)
}

/// A reader that writes all that it reads to a file.
struct CopyingReader {
    from: File,
    to: File,
}

impl Read for CopyingReader {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let len_bytes = self.from.read(bytes)?;
        self.to.write_all(&bytes[..len_bytes])?;
        write_behind(&self.to);
        Ok(len_bytes)
    }
}

/// Copies a file of a checkpoint durably to a new file. Fails if the file does not match its checksum.
pub(super) fn copy_checked(
    checkpoint: &Checkpoint,
    file: &CheckpointFile,
    to: &Path,
    gate: Option<&BulkGate>,
) -> Result<(), String> {
    if copy_matching(file, &checkpoint.path().join(&file.name), to, gate)? {
        return Ok(());
    }
    Err(checkpoint.damage(&format!("{} does not match its checksum", file.name)).to_string())
}

/// Copies a file durably to a new file. Returns whether it matches its checksum.
pub(super) fn copy_matching(
    file: &CheckpointFile,
    from: &Path,
    to: &Path,
    gate: Option<&BulkGate>,
) -> Result<bool, String> {
    let copy = || {
        let mut reader = CopyingReader { from: File::open(from)?, to: open_private(to)? };
        let is_sound = file.matches(&mut reader, &mut |len_bytes| {
            gate.inspect(|gate| gate.pass(len_bytes));
            true
        })?;
        reader.to.sync_all().map(|()| is_sound)
    };
    copy().map_err(|error| format!("cannot copy {} to {}: {error}", from.display(), to.display()))
}

pub(super) fn read_manifest(checkpoint: &Path) -> Result<Manifest, String> {
    let path = checkpoint.join(checkpoint::MANIFEST);
    let text = fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    Manifest::decode(&text).map_err(|what| format!("the checkpoint {} is damaged: {what}", checkpoint.display()))
}

pub(super) fn to_toml(value: &impl Serialize) -> Result<String, String> {
    toml::to_string(value).map_err(|error| format!("cannot describe the backup: {error}"))
}

pub(super) fn sync(path: &Path) -> Result<(), String> {
    File::open(path).and_then(|file| file.sync_all()).map_err(|error| file_error(path, &error))
}

pub(super) fn file_error(path: &Path, error: &io::Error) -> String {
    format!("{}: {error}", path.display())
}
