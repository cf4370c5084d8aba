//! Checkpoints: an engine's tables as files, from which the engine and its replicas continue without earlier records.
//!
//! A node keeps its checkpoints in `checkpoints` in its data directory, or behind a symbolic link of that name:
//! ```text
//! checkpoints/0000000041/              manifest, replica, and the engine's own files
//!             0000000042/
//!             0000000043.unfinished/   being written or loaded, in a subdirectory with a random name
//!             fetched.unfinished/      being fetched from another node
//!             mark                     the entries that the engine's own tables hold durably
//!             searched                 the place of the search for decay
//!             decayed-FILE/            empty: a file that the engine links has decayed
//!             founding                 the founding of the cluster that the checkpoints belong to
//!             0000000007.of-FOUNDING/  set aside, because it may belong to another cluster
//!             0000000007.X.foreign/    set aside, because its author belongs to another cluster
//!             0000000007.X.diverged/   set aside until it is replaced, because its author's tables have diverged
//!             load-differs/            empty: a load has given another digest, so a first checkpoint needs a trial
//!             damage-found/            empty: a reader asks the node to check the newest checkpoint
//!             diverged/ or disputed/   empty: the engine's tables differ from the majority, or from a peer
//! ```
//! `manifest` lists all files with their checksums, and says up to which entry the checkpoint covers each shard.
//! `replica` holds the state of a [`Replica`](crate::client::ring::Replica), which continues there.
//!
//! # Crashes and readers
//! All files are durable before the directory gets its final name. A directory with a final name never changes. A
//! process that writes or reads one holds a lock on it (`flock`), so that the node deletes only unused directories.
//! A writer locks the directory around the engine's, because an engine may replace its own. The random name keeps the
//! child of a killed engine from writing into a later checkpoint.
//!
//! The finished checkpoint with the highest number is the one that counts. No later one covers less, unless it
//! replaces a damaged one.

mod access;
#[cfg(feature = "node")]
mod authors;
mod checksum;
mod damage;
#[cfg(feature = "node")]
mod decay;
mod divergence;
#[cfg(feature = "node")]
mod label;
mod lend;
mod manifest;
mod mark;
#[cfg(feature = "node")]
mod merge;
mod misuse;
mod path_error;
mod shared;
#[cfg(test)]
mod tests;
#[cfg(feature = "node")]
mod transfer;
#[cfg(feature = "node")]
mod watch;
mod writer;

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use rustix::io::{Errno, retry_on_intr};

pub(crate) use self::access::{READ_ONLY_REMEDY, create_private, is_own};
#[cfg(feature = "node")]
pub(crate) use self::authors::AuthorRule;
pub use self::checksum::FileChecksum;
#[cfg(feature = "node")]
pub(crate) use self::decay::{DamageReport, DecaySearch};
pub(crate) use self::lend::LentCheckpoint;
pub use self::manifest::{CheckpointAuthor, CheckpointFile, Manifest};
#[cfg(feature = "node")]
pub(crate) use self::mark::MarkVersion;
pub(crate) use self::mark::TablesMark;
#[cfg(feature = "sim")]
#[doc(hidden)]
pub use self::mark::{repair_mark, try_mark};
use self::path_error::cause_of;
pub(crate) use self::path_error::{AtPath, is_path_error};
#[cfg(feature = "node")]
pub(crate) use self::transfer::{CheckpointTransfer, TransferEnd};
#[cfg(feature = "node")]
pub(crate) use self::watch::ChangeWatch;
pub use self::writer::CheckpointWriter;
pub(crate) use self::writer::SealedCheckpoint;
use crate::os::errno::is_lost_data;
use crate::os::flock::LockedFile;
use crate::os::fork;
use crate::types::{Index, ShardId};
use crate::watermark::replay::ReplayQueue;

/// Name of the file with the state of the replica.
pub(crate) const REPLICA: &str = "replica";

/// Name of the file that lists the others.
pub(crate) const MANIFEST: &str = "manifest";

/// Names that no file of an engine may have.
pub(crate) const RESERVED_NAMES: [&str; 2] = [MANIFEST, REPLICA];

/// Finished checkpoints that a node keeps.
const KEPT: usize = 2;

const UNFINISHED: &str = ".unfinished";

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

    /// Returns the newest finished checkpoint, if there is one. Does not read the engine's files: see
    /// [`Checkpoint::verify`].
    pub fn newest(&self) -> io::Result<Option<Checkpoint>> {
        loop {
            let Some(path) = self.finished()?.pop() else { return Ok(None) };
            if let Some(opened) = open_finished(&path) {
                return opened.map(Some);
            }
        }
    }

    /// Opens all finished checkpoints, from the newest on.
    pub(crate) fn open_all(&self) -> io::Result<Vec<io::Result<Checkpoint>>> {
        Ok(self.finished()?.iter().rev().filter_map(|path| open_finished(path)).collect())
    }

    /// Returns the path of the newest finished checkpoint, unless the store cannot be read.
    #[cfg(feature = "node")]
    pub(crate) fn newest_path(&self) -> Option<PathBuf> {
        self.finished().ok()?.pop()
    }

    /// Returns the finished checkpoints, oldest first.
    pub(crate) fn finished(&self) -> io::Result<Vec<PathBuf>> {
        let mut finished = self.entries()?;
        finished.retain(|(_, path)| path.extension().is_none());
        Ok(finished.into_iter().map(|(_, path)| path).collect())
    }

    /// Gives each checkpoint that may cover entries this extension, with which nobody uses or deletes it. Returns the
    /// new paths.
    #[cfg(feature = "node")]
    pub(crate) fn set_aside(&self, extension: &str) -> io::Result<Vec<PathBuf>> {
        let covers_none = |found: Checkpoint| found.manifest.covered.iter().all(|index| *index == Index::ZERO);
        let mut paths = self.finished()?;
        paths.retain(|path| !Checkpoint::open(path.clone()).is_ok_and(covers_none));
        for path in &mut paths {
            fs::rename(&path, path.with_extension(extension)).at("rename", path)?;
            path.set_extension(extension);
            self.lock()?.sync_all().at("flush", &self.directory)?;
        }
        Ok(paths)
    }

    /// Deletes checkpoints that are neither among the newest nor in use, and those whose writer has ended.
    pub(crate) fn remove_unused(&self) -> io::Result<()> {
        self.remove_all_but(KEPT)
    }

    /// Deletes the unused checkpoints, except this number of the newest finished checkpoints.
    pub(crate) fn remove_all_but(&self, kept: usize) -> io::Result<()> {
        let finished = self.finished()?;
        let mut result = Ok(());
        for path in &finished[..finished.len().saturating_sub(kept)] {
            result = result.and(remove_if_unused(path));
        }
        for path in self.unfinished()? {
            // A new directory is private until its writer has shared it.
            if File::open(&path).is_ok() {
                result = result.and(remove_if_unused(&path));
            }
        }
        result
    }

    /// Returns the checkpoints that are being written, or were abandoned.
    pub(crate) fn unfinished(&self) -> io::Result<Vec<PathBuf>> {
        Ok(self.entries()?.into_iter().map(|(_, path)| path).filter(|path| path.extension().is_some()).collect())
    }

    /// Makes the names of all finished checkpoints durable. Their writers may have ended before they could.
    pub(crate) fn sync(&self) -> io::Result<()> {
        sync(&self.directory)
    }

    /// Waits until no other process gives a checkpoint its final name.
    fn lock(&self) -> io::Result<LockedFile> {
        // The store itself may be a symbolic link.
        let file = fork::own(|| File::open(&self.directory)).at("open", &self.directory)?;
        lock_file(file, FlockOperation::LockExclusive, &self.directory)
    }

    fn path_of(&self, number: u64) -> PathBuf {
        self.directory.join(format!("{number:010}"))
    }

    fn next_number(&self) -> io::Result<u64> {
        Ok(self.entries()?.last().map_or(0, |(number, _)| *number) + 1)
    }

    /// Returns the numbered directories, ascending.
    fn entries(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        self.numbered(UNFINISHED)
    }

    /// Returns the directories whose name is a number, with or without this suffix, ascending.
    fn numbered(&self, suffix: &str) -> io::Result<Vec<(u64, PathBuf)>> {
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.at("read", &self.directory)?,
        };
        let mut numbered = Vec::new();
        for entry in entries {
            let name = entry.at("read", &self.directory)?.file_name();
            let name = name.to_string_lossy();
            if let Ok(number) = name.trim_end_matches(suffix).parse() {
                numbered.push((number, self.directory.join(&*name)));
            }
        }
        numbered.sort_unstable();
        Ok(numbered)
    }
}

/// Opens a finished checkpoint, unless the node has deleted it because a newer checkpoint was finished.
fn open_finished(path: &Path) -> Option<io::Result<Checkpoint>> {
    match Checkpoint::open(path.to_owned()) {
        Err(_) if is_deleted(path) => None,
        Err(error) if is_damage(&error) => Some(Err(damaged(path, &error.to_string()))),
        opened => Some(opened),
    }
}

/// Returns whether a checkpoint is gone. [`Path::exists`] would say so of an unreadable directory, too.
pub(crate) fn is_deleted(path: &Path) -> bool {
    path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Locks the directory of a checkpoint, which must be no symbolic link.
fn lock(directory: &Path, operation: FlockOperation) -> io::Result<LockedFile> {
    let file = fork::own(|| open_directory(directory)).at("open", directory)?;
    lock_file(file, operation, directory)
}

fn open_directory(directory: &Path) -> Result<File, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    retry_on_intr(|| rustix::fs::open(directory, flags, Mode::empty())).map(File::from)
}

fn lock_file(file: File, operation: FlockOperation, path: &Path) -> io::Result<LockedFile> {
    retry_on_intr(|| flock(&file, operation)).at("lock", path)?;
    Ok(LockedFile::new(file))
}

fn remove_if_unused(checkpoint: &Path) -> io::Result<()> {
    match lock(checkpoint, FlockOperation::NonBlockingLockExclusive) {
        // A writer may have finished it meanwhile, which renames it.
        Ok(_unused) if checkpoint.exists() => remove(checkpoint),
        Err(error) if !matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::NotFound) => Err(error),
        _ => Ok(()),
    }
}

fn remove(checkpoint: &Path) -> io::Result<()> {
    fs::remove_dir_all(checkpoint).at("delete", checkpoint)
}

/// Deletes the locked directory around a writer's directory. The node deletes whatever stays.
fn remove_wrapper(written: &Path) {
    let _ = written.parent().map(remove);
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path).and_then(|file| file.sync_all()).at("flush", path)
}

/// Writes the manifest of an unfinished checkpoint, and makes it and all names in the directory durable. Uses no
/// temporary file, whose name an engine's file could have.
pub(crate) fn write_manifest(directory: &Path, text: &str) -> io::Result<()> {
    let path = directory.join(MANIFEST);
    let mut file = File::create_new(&path).at("create", &path)?;
    file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).at("write", &path)?;
    sync(directory)
}

impl Checkpoint {
    pub(crate) fn open(path: PathBuf) -> io::Result<Checkpoint> {
        let lock = lock(&path, FlockOperation::LockShared)?;
        let file = path.join(MANIFEST);
        let text = match fs::read(&file) {
            Err(error) if is_lost_data(&error) => {
                return Err(damaged(&path, &format!("{MANIFEST}: {error}")));
            }
            text => text.at("read", &file)?,
        };
        let manifest = Manifest::decode(&String::from_utf8_lossy(&text)).map_err(|what| damaged(&path, &what))?;
        Ok(Checkpoint { path, manifest, lock })
    }

    /// Opens a finished checkpoint and reads all its files. An error of the kind `InvalidData` describes damage. Calls
    /// `pace` with the length of each read, and fails as interrupted if that returns false.
    pub(crate) fn open_verified(path: &Path, pace: &mut dyn FnMut(usize) -> bool) -> io::Result<Checkpoint> {
        let checkpoint = Checkpoint::open_checked(path)?;
        checkpoint
            .manifest
            .find_damage(path, |_| true, pace)?
            .map_or(Ok(checkpoint), |what| Err(damage_of(path, &what)))
    }

    /// Opens a finished checkpoint, and reads only its manifest. An error of the kind `InvalidData` describes damage.
    fn open_checked(path: &Path) -> io::Result<Checkpoint> {
        let lock = match lock(path, FlockOperation::LockShared) {
            Err(error) if is_lost_data(cause_of(&error)) => return Err(damage_of(path, &error.to_string())),
            lock => lock?,
        };
        let text = match fs::read(path.join(MANIFEST)) {
            Err(error) if is_damage(&error) => return Err(damage_of(path, &format!("{MANIFEST}: {error}"))),
            text => text.at("read", &path.join(MANIFEST))?,
        };
        let manifest = Manifest::decode(&String::from_utf8_lossy(&text)).map_err(|what| damage_of(path, &what))?;
        Ok(Checkpoint { path: path.to_owned(), manifest, lock })
    }

    /// Reads the state of the replica. Each stream gets room for `bytes_max` of deferred records.
    pub(crate) fn read_replica(&self, bytes_max: usize) -> io::Result<ReplayQueue> {
        let path = self.path.join(REPLICA);
        let state = fs::read(&path).at("read", &path)?;
        let unreadable = || io::Error::new(io::ErrorKind::InvalidData, "this build does not know its format");
        ReplayQueue::decode(&state, bytes_max).ok_or_else(unreadable).at("read", &path)
    }

    /// Opens a file of the checkpoint for reading. Refuses a symbolic link.
    pub(crate) fn open_file(&self, name: &str) -> io::Result<File> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        rustix::fs::openat(&*self.lock, name, flags, Mode::empty()).map(File::from).at("open", &self.path.join(name))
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
        self.verify_while(&mut |_| true)
    }

    /// Verifies all files. Calls `pace` with the length of each read, and fails as interrupted if that returns false.
    pub(crate) fn verify_while(&self, pace: &mut dyn FnMut(usize) -> bool) -> io::Result<()> {
        self.manifest.find_damage(&self.path, |_| true, pace)?.map_or(Ok(()), |what| Err(damaged(&self.path, &what)))
    }

    /// Returns the error for this damage, with the remedy on a running node.
    #[cfg(feature = "node")]
    pub(crate) fn damage(&self, what: &str) -> io::Error {
        damaged(&self.path, what)
    }

    /// Verifies and reads the state of the replica, and none of the engine's files.
    pub(crate) fn read_verified_replica(&self, bytes_max: usize) -> io::Result<ReplayQueue> {
        match self.find_damage(|name| name == REPLICA)? {
            Some(what) => Err(damaged(&self.path, &what)),
            None => self.read_replica(bytes_max),
        }
    }

    fn find_damage(&self, is_chosen: impl Fn(&str) -> bool) -> io::Result<Option<String>> {
        self.manifest.find_damage(&self.path, is_chosen, &mut |_| true)
    }
}

/// Returns whether an error shows that a file is missing or unreadable.
fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || is_lost_data(cause_of(error))
}

fn damage_of(path: &Path, what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the checkpoint {} is damaged: {what}", path.display()))
}

/// Like [`damage_of`], with the remedy on a running node.
fn damaged(path: &Path, what: &str) -> io::Error {
    damage_of(path, &format!("{what}; delete this directory; the node then fetches another checkpoint"))
}
