//! Writes a checkpoint, and gives it its final name.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use rustix::fs::{FlockOperation, flock};
use rustix::io::retry_on_intr;

use super::checksum::{ChecksumKind, Pace};
use super::shared::{FileVersion, KnownFiles};
use super::{
    AtPath as _, Checkpoint, CheckpointAuthor, CheckpointFile, CheckpointStore, LentCheckpoint, Manifest, REPLICA,
    UNFINISHED,
};
use super::{
    create_private, is_own, lock, lock_file, open_directory, remove_if_unused, remove_wrapper, write_manifest,
};
use crate::os::background::sync_gently;
use crate::os::flock::LockedFile;
use crate::os::random::random_u64;
use crate::types::{ClusterId, Index, TableDigest};
use crate::watermark::replay::ReplayQueue;

/// A checkpoint that is being written. Dropping it without [`CheckpointWriter::save`] abandons it.
#[derive(Debug)]
#[must_use]
pub struct CheckpointWriter {
    store: CheckpointStore,
    pub(super) number: u64,
    pub(super) path: PathBuf,
    cluster: ClusterId,
    covered: Vec<Index>,
    checksums: ChecksumKind,
    author: Option<CheckpointAuthor>,
    digest: Option<TableDigest>,
    /// The content of the file `replica`, if the library has written it.
    replica: OnceLock<Vec<u8>>,
    lock: LockedFile,
}

/// A checkpoint whose files are durable, and that does not count yet. The node deletes it if it is dropped.
pub(crate) struct SealedCheckpoint {
    store: CheckpointStore,
    number: u64,
    checkpoint: Checkpoint,
    _writing: LockedFile,
}

impl CheckpointStore {
    /// Starts a checkpoint that covers each shard up to an entry.
    pub fn begin(&self, cluster: ClusterId, covered: Vec<Index>) -> io::Result<CheckpointWriter> {
        self.create()?;
        let sharing = self.sharing()?;
        if sharing.is_some_and(|sharing| sharing.is_guest) {
            self.remove_own_abandoned()?;
        }
        loop {
            let number = self.next_number()?;
            let path = self.directory.join(format!("{number:010}{UNFINISHED}"));
            match create_private(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
                created => created.at("create", &path)?,
            }
            let lock = lock_for_writing(&path);
            // The node may have deleted it before it was locked.
            if path.exists() {
                let lock = lock?;
                sharing.map_or(Ok(()), |sharing| sharing.share(&path))?;
                let path = path.join(format!("{:016x}", random_u64()));
                create_private(&path).at("create", &path)?;
                sharing.map_or(Ok(()), |sharing| sharing.share(&path))?;
                return Ok(CheckpointWriter {
                    store: self.clone(),
                    number,
                    path,
                    cluster,
                    covered,
                    checksums: ChecksumKind::Crc32c,
                    author: None,
                    digest: None,
                    replica: OnceLock::new(),
                    lock,
                });
            }
        }
    }

    /// Deletes the abandoned checkpoints of this user. They may have private directories, which the node cannot delete.
    fn remove_own_abandoned(&self) -> io::Result<()> {
        for path in self.unfinished()? {
            if path.symlink_metadata().is_ok_and(|found| is_own(&found)) {
                // The node tries, too, and reports a directory that stays.
                let _ = remove_if_unused(&path);
            }
        }
        Ok(())
    }
}

/// Keeps an unfinished checkpoint from being deleted. A forked child keeps this lock, because it may go on writing
/// after its parent was killed.
fn lock_for_writing(directory: &Path) -> io::Result<LockedFile> {
    lock_file(open_directory(directory).at("open", directory)?, FlockOperation::LockExclusive, directory)
}

/// Writes the state of a replica into an unfinished checkpoint.
fn write_replica(directory: &Path, replica: &ReplayQueue) -> io::Result<Vec<u8>> {
    let path = directory.join(REPLICA);
    let mut state = Vec::new();
    replica.encode(&mut state);
    fs::write(&path, &state).at("write", &path)?;
    Ok(state)
}

/// Writes the replica's file again if the engine has emptied or replaced the directory. No engine loads without it.
fn keep_replica(directory: &Path, state: &[u8]) -> io::Result<()> {
    let path = directory.join(REPLICA);
    if !path.exists() {
        return fs::write(&path, state).at("write", &path);
    }
    if fs::read(&path).at("read", &path)? == state {
        return Ok(());
    }
    let what = format!("{}: this name belongs to the library; give the engine's file another one", path.display());
    Err(io::Error::new(io::ErrorKind::InvalidInput, what))
}

impl CheckpointWriter {
    /// The directory for the engine's files. They may have any names but `manifest` and `replica`.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The last entry of each shard that the checkpoint covers.
    #[cfg(feature = "node")]
    pub(crate) fn covered(&self) -> &[Index] {
        &self.covered
    }

    /// Writes the manifest in version 2, with the author and the digest if there are any. Needs the new level.
    pub(crate) fn use_version_2(&mut self, author: Option<CheckpointAuthor>, digest: Option<TableDigest>) {
        self.checksums = ChecksumKind::Sha256;
        self.author = author;
        self.digest = digest;
    }

    /// Abandons the checkpoint, and deletes its files at once.
    pub(crate) fn discard(self) {
        remove_wrapper(&self.path);
    }

    /// Writes the state of the replica.
    pub(crate) fn write_replica(&self, replica: &ReplayQueue) -> io::Result<()> {
        write_replica(&self.path, replica).map(|state| drop(self.replica.set(state)))
    }

    /// Makes all files durable and finishes the checkpoint. The node's log may then drop the entries that it covers.
    /// Returns the node's newest checkpoint. That is another one, and this one is deleted, if this one covers less of a
    /// shard: another replica or node was ahead.
    ///
    /// # Errors
    /// If a file cannot be read or written, if the directory contains anything but files, or if a file such as
    /// `DIRECTORY.tmp` is left beside it. Also in a forked child: it may write the files, but its parent saves them.
    pub fn save(self) -> io::Result<Checkpoint> {
        self.seal()?.publish()
    }

    /// Makes all files and the manifest durable.
    pub(crate) fn seal(self) -> io::Result<SealedCheckpoint> {
        self.lock.check_process()?;
        self.check_strays()?;
        let CheckpointWriter {
            store,
            number,
            path,
            cluster,
            covered,
            checksums,
            author,
            digest,
            replica,
            lock: _writing,
        } = self;
        // No child keeps the lock that makes readers wait.
        let lock = lock(&path, FlockOperation::LockExclusive)?;
        replica.get().map_or(Ok(()), |state| keep_replica(&path, state))?;
        // The engine may have given its files any mode.
        store.share(&path)?;
        let manifest = Manifest { cluster, covered, author, digest, files: list_files(&store, &path, checksums)? };
        write_manifest(&path, &manifest.encode())?;
        store.share(&path)?;
        Ok(SealedCheckpoint { store, number, checkpoint: Checkpoint { path, manifest, lock }, _writing })
    }
}

impl SealedCheckpoint {
    pub(crate) fn covered(&self) -> &[Index] {
        &self.checkpoint.manifest.covered
    }

    /// The directory with all checkpoints.
    pub(crate) fn store(&self) -> &Path {
        &self.store.directory
    }

    /// Returns a private copy for a load.
    pub(crate) fn lend(&self, pace: Pace<'_>) -> io::Result<LentCheckpoint> {
        self.store.lend(&self.checkpoint, pace)
    }

    /// Deletes its files at once.
    pub(crate) fn discard(self) {
        remove_wrapper(&self.checkpoint.path);
    }

    /// Gives it its final name, and returns the node's newest checkpoint: see [`CheckpointWriter::save`].
    pub(crate) fn publish(self) -> io::Result<Checkpoint> {
        let SealedCheckpoint { store, number, checkpoint: Checkpoint { path, manifest, lock }, _writing } = self;
        let names = store.lock()?;
        if let Ok(Some(newest)) = store.newest()
            && newest.manifest.covers_more_than(&manifest)
        {
            remove_wrapper(&path);
            return Ok(newest);
        }
        let mut finished = store.path_of(number);
        if store.finished()?.last() >= Some(&finished) {
            // Another one was started later, and finished earlier.
            finished = store.path_of(store.next_number()?);
        }
        fs::rename(&path, &finished).at("rename", &path)?;
        names.sync_all().at("flush", &store.directory)?;
        remove_wrapper(&path);
        // Others may read it now.
        retry_on_intr(|| flock(&*lock, FlockOperation::LockShared)).at("lock", &finished)?;
        Ok(Checkpoint { path: finished, manifest, lock })
    }
}

/// Makes the files in a directory durable, and returns their entries for the manifest.
fn list_files(store: &CheckpointStore, directory: &Path, kind: ChecksumKind) -> io::Result<Vec<CheckpointFile>> {
    let known = (kind == ChecksumKind::Sha256).then(|| KnownFiles::of(store)).transpose()?;
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).at("read", directory)? {
        let entry = entry.at("read", directory)?;
        let found = entry.metadata().at("read", &entry.path())?;
        let Some(name) = entry.file_name().into_string().ok().filter(|name| !name.contains('\n') && found.is_file())
        else {
            let what = format!("{}: a checkpoint may contain only files with names in UTF-8", entry.path().display());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
        };
        let Some(known) = known.as_ref().filter(|_| found.nlink() > 1) else {
            files.push(sync_file(directory, name, kind)?);
            continue;
        };
        files.push(match known.checksum(&name, FileVersion::of(&found))? {
            Some(checksum) => CheckpointFile { name, len_bytes: found.len(), checksum, is_linked: true },
            None => CheckpointFile { is_linked: true, ..sync_file(directory, name, kind)? },
        });
    }
    files.sort_unstable_by(|one, other| one.name.cmp(&other.name));
    Ok(files)
}

/// Makes a file durable, and returns its entry for the manifest.
pub(super) fn sync_file(directory: &Path, name: String, kind: ChecksumKind) -> io::Result<CheckpointFile> {
    let path = directory.join(&name);
    let file = File::open(&path).at("open", &path)?;
    sync_gently(&file).at("flush", &path)?;
    let (len_bytes, checksum) = kind.sum(file, &mut |_| true).at("read", &path)?;
    Ok(CheckpointFile { name, len_bytes, checksum, is_linked: false })
}
