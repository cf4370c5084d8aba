//! Checkpoints: an engine's tables as files, from which the engine and its replicas continue without earlier records.
//!
//! A node keeps its checkpoints in `checkpoints` in its data directory, or behind a symbolic link of that name:
//! ```text
//! checkpoints/0000000041/              manifest, replica, and the engine's own files
//!             0000000042/
//!             0000000043.unfinished/   being written
//!             fetched.unfinished/      being fetched from another node
//! ```
//! `manifest` lists all files with their checksums, and says up to which entry the checkpoint covers each shard.
//! `replica` holds the state of a [`Replica`](crate::client::ring::Replica), which continues there.
//!
//! # Crashes and readers
//! All files are durable before the directory gets its final name. A directory with a final name never changes. A
//! process that writes or reads one holds a lock on it (`flock`), so that the node deletes only unused directories.
//!
//! The finished checkpoint with the highest number is the one that counts. No later one covers less, unless it
//! replaces a damaged one.

mod manifest;
mod merge;
#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

pub use self::manifest::{CheckpointFile, Manifest};
pub(crate) use self::merge::Adoption;
use crate::os::durable_file;
use crate::os::flock::LockedFile;
use crate::types::{ClusterId, Index, ShardId, crc32c_append};
use crate::watermark::replay::ReplayQueue;

/// Name of the file with the state of the replica.
const REPLICA: &str = "replica";

/// Name of the file that lists the others.
pub(crate) const MANIFEST: &str = "manifest";

/// Finished checkpoints that a node keeps.
const KEPT: usize = 2;

const UNFINISHED: &str = ".unfinished";

/// Directory of a transfer that is not complete.
const FETCHED: &str = "fetched.unfinished";

/// Length of one read while checksums are computed.
const READ_BYTES: usize = 1 << 20;

/// The checkpoints of one node. Its methods may run in several processes at once.
#[derive(Clone, Debug)]
pub struct CheckpointStore {
    directory: PathBuf,
}

/// A finished checkpoint. The node does not delete it before this value is dropped.
#[derive(Debug)]
pub struct Checkpoint {
    path: PathBuf,
    manifest: Manifest,
    _lock: LockedFile,
}

/// A checkpoint that is being written. Dropping it without [`CheckpointWriter::save`] abandons it.
#[derive(Debug)]
#[must_use]
pub struct CheckpointWriter {
    store: CheckpointStore,
    number: u64,
    path: PathBuf,
    cluster: ClusterId,
    covered: Vec<Index>,
    lock: LockedFile,
}

impl CheckpointStore {
    /// Uses the checkpoints in this directory, which may not exist yet.
    pub fn new(directory: PathBuf) -> CheckpointStore {
        CheckpointStore { directory }
    }

    /// The directory with all checkpoints.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Starts a checkpoint that covers each shard up to an entry.
    pub fn begin(&self, cluster: ClusterId, covered: Vec<Index>) -> io::Result<CheckpointWriter> {
        fs::create_dir_all(&self.directory)?;
        loop {
            let number = self.next_number()?;
            let path = self.directory.join(format!("{number:010}{UNFINISHED}"));
            match fs::create_dir(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
                created => created?,
            }
            let lock = lock(&path, FlockOperation::LockExclusive);
            // The node may have deleted it before it was locked.
            if path.exists() {
                return Ok(CheckpointWriter { store: self.clone(), number, path, cluster, covered, lock: lock? });
            }
        }
    }

    /// Returns the newest finished checkpoint, if there is one. Does not read the engine's files: see
    /// [`Checkpoint::verify`].
    pub fn newest(&self) -> io::Result<Option<Checkpoint>> {
        loop {
            let Some(path) = self.finished()?.pop() else { return Ok(None) };
            match Checkpoint::open(path.clone()) {
                // The node has deleted it, because a newer one was finished.
                Err(_) if !path.exists() => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    return Err(damaged(&path, &format!("{MANIFEST}: {error}")));
                }
                opened => return opened.map(Some),
            }
        }
    }

    /// Returns the finished checkpoints, oldest first.
    pub(crate) fn finished(&self) -> io::Result<Vec<PathBuf>> {
        let mut finished = self.entries()?;
        finished.retain(|(_, path)| path.extension().is_none());
        Ok(finished.into_iter().map(|(_, path)| path).collect())
    }

    /// Deletes checkpoints that are neither among the newest nor in use, and those whose writer has ended.
    pub(crate) fn remove_unused(&self) -> io::Result<()> {
        let finished = self.finished()?;
        let abandoned = self.entries()?.into_iter().map(|(_, path)| path).filter(|path| path.extension().is_some());
        for path in finished[..finished.len().saturating_sub(KEPT)].iter().cloned().chain(abandoned) {
            let Ok(_unused) = lock(&path, FlockOperation::NonBlockingLockExclusive) else { continue };
            // A writer may have finished it meanwhile, which renames it.
            if path.exists() {
                fs::remove_dir_all(&path)?;
            }
        }
        Ok(())
    }

    /// Makes the names of all finished checkpoints durable. Their writers may have ended before they could.
    pub(crate) fn sync(&self) -> io::Result<()> {
        File::open(&self.directory)?.sync_all()
    }

    /// Waits until no other process gives a checkpoint its final name.
    fn lock(&self) -> io::Result<LockedFile> {
        lock(&self.directory, FlockOperation::LockExclusive)
    }

    fn path_of(&self, number: u64) -> PathBuf {
        self.directory.join(format!("{number:010}"))
    }

    fn next_number(&self) -> io::Result<u64> {
        Ok(self.entries()?.last().map_or(0, |(number, _)| *number) + 1)
    }

    /// Returns the numbered directories, ascending.
    fn entries(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut numbered = Vec::new();
        for entry in entries {
            let name = entry?.file_name();
            let name = name.to_string_lossy();
            if let Ok(number) = name.trim_end_matches(UNFINISHED).parse() {
                numbered.push((number, self.directory.join(&*name)));
            }
        }
        numbered.sort_unstable();
        Ok(numbered)
    }
}

fn lock(directory: &Path, operation: FlockOperation) -> io::Result<LockedFile> {
    let file = File::open(directory)?;
    flock(&file, operation)?;
    Ok(LockedFile::new(file))
}

impl CheckpointWriter {
    /// The directory for the engine's files. They may have any names but `manifest` and `replica`.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes the state of the replica.
    pub(crate) fn write_replica(&self, replica: &ReplayQueue) -> io::Result<()> {
        let mut state = Vec::new();
        replica.encode(&mut state);
        fs::write(self.path.join(REPLICA), state)
    }

    /// Makes all files durable and finishes the checkpoint. The node's log may then drop the entries that it covers.
    /// Returns the node's newest checkpoint. That is another one, and this one is deleted, if this one covers less of a
    /// shard: another replica or node was ahead.
    ///
    /// # Errors
    /// If a file cannot be read or written, or if the directory contains anything but files.
    pub fn save(self) -> io::Result<Checkpoint> {
        let CheckpointWriter { store, number, path, cluster, covered, lock } = self;
        let mut files = Vec::new();
        for entry in fs::read_dir(&path)? {
            let entry = entry?;
            let name = entry.file_name().into_string().ok().filter(|name| !name.contains('\n'));
            let Some(name) = name.filter(|_| entry.file_type().is_ok_and(|kind| kind.is_file())) else {
                let what =
                    format!("{}: a checkpoint may contain only files with names in UTF-8", entry.path().display());
                return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
            };
            files.push(sync_file(&path, name)?);
        }
        files.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        let manifest = Manifest { cluster, covered, files };
        durable_file::replace(&path.join(MANIFEST), manifest.encode().as_bytes())?;
        let names = store.lock()?;
        if let Ok(Some(newest)) = store.newest()
            && newest.manifest.covers_more_than(&manifest)
        {
            fs::remove_dir_all(&path)?;
            return Ok(newest);
        }
        let mut finished = store.path_of(number);
        if store.finished()?.last() >= Some(&finished) {
            // Another one was started later, and finished earlier.
            finished = store.path_of(store.next_number()?);
        }
        fs::rename(&path, &finished)?;
        names.sync_all()?;
        // Others may read it now.
        flock(&*lock, FlockOperation::LockShared)?;
        Ok(Checkpoint { path: finished, manifest, _lock: lock })
    }
}

/// Makes a file durable, and returns its entry for the manifest.
fn sync_file(directory: &Path, name: String) -> io::Result<CheckpointFile> {
    let file = File::open(directory.join(&name))?;
    file.sync_all()?;
    let (len_bytes, crc) = checksum(file, &mut |_| true)?;
    Ok(CheckpointFile { name, len_bytes, crc })
}

/// Returns the length and the CRC32C of a file. Calls `pace` with the length of each read, and fails as interrupted if
/// that returns false.
fn checksum(mut file: File, pace: &mut dyn FnMut(usize) -> bool) -> io::Result<(u64, u32)> {
    let (mut len_bytes, mut crc) = (0, 0);
    let mut bytes = vec![0; READ_BYTES];
    loop {
        match file.read(&mut bytes)? {
            0 => return Ok((len_bytes, crc)),
            read if !pace(read) => return Err(io::ErrorKind::Interrupted.into()),
            read => {
                crc = crc32c_append(crc, &bytes[..read]);
                len_bytes += read as u64;
            }
        }
    }
}

impl Checkpoint {
    pub(crate) fn open(path: PathBuf) -> io::Result<Checkpoint> {
        let lock = lock(&path, FlockOperation::LockShared)?;
        let text = fs::read_to_string(path.join(MANIFEST))?;
        let manifest = Manifest::decode(&text).map_err(|what| damaged(&path, &what))?;
        Ok(Checkpoint { path, manifest, _lock: lock })
    }

    /// Opens a finished checkpoint and reads all its files. An error of the kind `InvalidData` describes damage. Calls
    /// `pace` with the length of each read, and fails as interrupted if that returns false.
    pub(crate) fn open_verified(path: &Path, pace: &mut dyn FnMut(usize) -> bool) -> io::Result<Checkpoint> {
        let lock = lock(path, FlockOperation::LockShared)?;
        let text = match fs::read(path.join(MANIFEST)) {
            Err(error) if is_damage(&error) => return Err(damage_of(path, &format!("{MANIFEST}: {error}"))),
            text => text?,
        };
        let manifest = Manifest::decode(&String::from_utf8_lossy(&text)).map_err(|what| damage_of(path, &what))?;
        match manifest.find_damage(path, |_| true, pace)? {
            Some(what) => Err(damage_of(path, &what)),
            None => Ok(Checkpoint { path: path.to_owned(), manifest, _lock: lock }),
        }
    }

    /// Reads the state of the replica. Each stream gets room for `bytes_max` of deferred records.
    pub(crate) fn read_replica(&self, bytes_max: usize) -> io::Result<ReplayQueue> {
        let state = fs::read(self.path.join(REPLICA))?;
        let unreadable = || io::Error::new(io::ErrorKind::InvalidData, "this build cannot read the replica's state");
        ReplayQueue::decode(&state, bytes_max).ok_or_else(unreadable)
    }

    /// The directory with the files.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The content of the checkpoint.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The last entry of a shard that the checkpoint covers; 0 for none.
    pub fn covered(&self, shard: ShardId) -> Index {
        self.manifest.covered_of(shard)
    }

    /// Reads all files and compares their checksums. Fails if one is missing or damaged, or cannot be read.
    pub fn verify(&self) -> io::Result<()> {
        self.find_damage(|_| true)?.map_or(Ok(()), |what| Err(damaged(&self.path, &what)))
    }

    fn find_damage(&self, is_chosen: impl Fn(&str) -> bool) -> io::Result<Option<String>> {
        self.manifest.find_damage(&self.path, is_chosen, &mut |_| true)
    }
}

impl Manifest {
    /// Describes the first chosen file in `directory` that is missing or damaged. An error says nothing about the
    /// files: the process may lack descriptors, memory or rights, or `pace` has returned false.
    pub(crate) fn find_damage(
        &self,
        directory: &Path,
        is_chosen: impl Fn(&str) -> bool,
        pace: &mut dyn FnMut(usize) -> bool,
    ) -> io::Result<Option<String>> {
        for CheckpointFile { name, len_bytes, crc } in self.files.iter().filter(|file| is_chosen(&file.name)) {
            let path = directory.join(name);
            match File::open(&path).and_then(|file| checksum(file, pace)) {
                Ok(found) if found == (*len_bytes, *crc) => {}
                Ok(_) => return Ok(Some(format!("{name} does not match its checksum"))),
                Err(error) if is_damage(&error) => return Ok(Some(format!("{name}: {error}"))),
                Err(error) => {
                    return Err(io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display())));
                }
            }
        }
        Ok(None)
    }
}

/// Returns whether an error shows that a file is missing or unreadable.
fn is_damage(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::IO))
}

fn damage_of(path: &Path, what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the checkpoint {} is damaged: {what}", path.display()))
}

/// Like [`damage_of`], with the remedy on a running node.
fn damaged(path: &Path, what: &str) -> io::Error {
    damage_of(path, &format!("{what}; delete this directory; the node then fetches another checkpoint"))
}
