//! Files that several checkpoints share. An engine declares that a file never changes by linking it into a checkpoint.
//!
//! Such a file inherits its checksum from an earlier checkpoint, unread. Only the [search for decay](super::decay)
//! reads it again. The file is part of the engine's tables, so its decay leaves a mark in the store, and no later
//! checkpoint accepts it.

use std::collections::{HashMap, HashSet};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::{AtPath as _, Checkpoint, CheckpointFile, CheckpointStore, FileChecksum, MANIFEST};

/// The beginning of a mark's name. A mark is a directory, because creating one follows no symbolic link.
const DECAYED: &str = "decayed-";

/// A file under any of its names, until somebody writes to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct FileVersion {
    inode: u64,
    len_bytes: u64,
    modified: (i64, i64),
}

impl FileVersion {
    pub(super) fn of(found: &Metadata) -> FileVersion {
        FileVersion { inode: found.ino(), len_bytes: found.len(), modified: (found.mtime(), found.mtime_nsec()) }
    }

    pub(super) fn at(path: &Path) -> Option<FileVersion> {
        path.symlink_metadata().ok().as_ref().map(FileVersion::of)
    }

    /// Returns whether a file has its listed length, and is no newer than its manifest.
    pub(super) fn fits(self, listed: &CheckpointFile, manifest: FileVersion) -> bool {
        self.len_bytes == listed.len_bytes && self.modified <= manifest.modified
    }

    /// Returns the name of the mark for the file's decay.
    pub(super) fn mark(self) -> String {
        let FileVersion { inode, modified: (seconds, nanoseconds), .. } = self;
        format!("{DECAYED}{inode}-{seconds}-{nanoseconds}")
    }
}

/// The knowledge of a store about the files that an engine may link.
pub(super) struct KnownFiles {
    checksums: HashMap<FileVersion, FileChecksum>,
    marks: HashSet<String>,
    /// Their locks keep the inodes from being used again.
    _checkpoints: Vec<Checkpoint>,
}

impl KnownFiles {
    pub(super) fn of(store: &CheckpointStore) -> io::Result<KnownFiles> {
        let checkpoints = Vec::from_iter(store.open_all()?.into_iter().flatten());
        let mut checksums = HashMap::new();
        for Checkpoint { path, manifest, .. } in &checkpoints {
            let Some(finished) = FileVersion::at(&path.join(MANIFEST)) else { continue };
            for file in manifest.files.iter().filter(|file| file.checksum.identifies_content()) {
                let version = FileVersion::at(&path.join(&file.name)).filter(|version| version.fits(file, finished));
                checksums.extend(version.map(|version| (version, file.checksum)));
            }
        }
        let entries = fs::read_dir(&store.directory).at("read", &store.directory)?;
        let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let marks = names.filter(|name| name.starts_with(DECAYED)).collect();
        Ok(KnownFiles { checksums, marks, _checkpoints: checkpoints })
    }

    /// Returns the checksum that a file has in a finished checkpoint. Fails if the file has decayed.
    pub(super) fn checksum(&self, name: &str, version: FileVersion) -> io::Result<Option<FileChecksum>> {
        if self.marks.contains(&version.mark()) {
            let what = format!(
                "the engine's own file {name} has decayed on this disk; check the disk, and replace the tables with \
                 `plimsoll resync`"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
        Ok(self.checksums.get(&version).copied())
    }
}
