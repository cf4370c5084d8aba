//! Checkpoints: an engine's tables as files, from which the engine and its replicas continue without earlier records.
//!
//! A node keeps its checkpoints in `checkpoints` in its data directory, or behind a symbolic link of that name:
//! ```text
//! checkpoints/0000000041/              manifest, replica, and the engine's own files
//!             0000000042/
//!             0000000043.unfinished/   being written, in a subdirectory with a random name
//!             fetched.unfinished/      being fetched from another node
//!             founding                 the founding of the cluster that the checkpoints belong to
//!             0000000007.of-FOUNDING/  set aside, because it may belong to another cluster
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
mod damage;
mod divergence;
#[cfg(feature = "node")]
mod label;
mod manifest;
mod merge;
mod misuse;
mod path_error;
#[cfg(test)]
mod tests;
#[cfg(feature = "node")]
mod watch;

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use rustix::io::{Errno, retry_on_intr};

pub(crate) use self::access::{READ_ONLY_REMEDY, create_private, is_own};
pub use self::manifest::{CheckpointFile, Manifest};
pub(crate) use self::merge::Adoption;
use self::path_error::cause_of;
pub(crate) use self::path_error::{AtPath, is_path_error};
#[cfg(feature = "node")]
pub(crate) use self::watch::ChangeWatch;
use crate::os::errno::is_lost_data;
use crate::os::flock::LockedFile;
use crate::os::fork;
use crate::os::random::random_u64;
use crate::types::{ClusterId, Index, ShardId, crc32c_append};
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
    lock: LockedFile,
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
    /// The content of the file `replica`, if the library has written it.
    replica: OnceLock<Vec<u8>>,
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
                    replica: OnceLock::new(),
                    lock,
                });
            }
        }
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

/// Keeps an unfinished checkpoint from being deleted. A forked child keeps this lock, because it may go on writing
/// after its parent was killed.
fn lock_for_writing(directory: &Path) -> io::Result<LockedFile> {
    lock_file(open_directory(directory).at("open", directory)?, FlockOperation::LockExclusive, directory)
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
    pub(crate) fn covered(&self) -> &[Index] {
        &self.covered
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
    /// Files beside the directory, such as `DIRECTORY.tmp`, are deleted. The first with content causes a warning in the
    /// process's log.
    ///
    /// # Errors
    /// If a file cannot be read or written, if the directory contains anything but files, or if all files were
    /// written beside it. Also in a forked child: it may write the files, but its parent saves them.
    pub fn save(self) -> io::Result<Checkpoint> {
        self.lock.check_process()?;
        self.check_strays()?;
        let CheckpointWriter { store, number, path, cluster, covered, replica, lock: _writing } = self;
        // No child keeps the lock that makes readers wait.
        let lock = lock(&path, FlockOperation::LockExclusive)?;
        replica.get().map_or(Ok(()), |state| keep_replica(&path, state))?;
        let mut files = Vec::new();
        // The engine may have given its files any mode.
        store.share(&path)?;
        for entry in fs::read_dir(&path).at("read", &path)? {
            let entry = entry.at("read", &path)?;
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
        write_manifest(&path, &manifest.encode())?;
        store.share(&path)?;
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

/// Makes a file durable, and returns its entry for the manifest.
fn sync_file(directory: &Path, name: String) -> io::Result<CheckpointFile> {
    let path = directory.join(&name);
    let file = File::open(&path).at("open", &path)?;
    file.sync_all().at("flush", &path)?;
    let (len_bytes, crc) = checksum(file, &mut |_| true).at("read", &path)?;
    Ok(CheckpointFile { name, len_bytes, crc })
}

/// Returns the length and the CRC32C of a file. Calls `pace` with the length of each read, and fails as interrupted if
/// that returns false.
fn checksum(file: File, pace: &mut dyn FnMut(usize) -> bool) -> io::Result<(u64, u32)> {
    let (mut len_bytes, mut crc) = (0, 0);
    let mut bytes = vec![0; READ_BYTES];
    loop {
        match retry_on_intr(|| rustix::io::read(&file, &mut bytes[..]))? {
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
        let lock = match lock(path, FlockOperation::LockShared) {
            Err(error) if is_lost_data(cause_of(&error)) => return Err(damage_of(path, &error.to_string())),
            lock => lock?,
        };
        let text = match fs::read(path.join(MANIFEST)) {
            Err(error) if is_damage(&error) => return Err(damage_of(path, &format!("{MANIFEST}: {error}"))),
            text => text.at("read", &path.join(MANIFEST))?,
        };
        let manifest = Manifest::decode(&String::from_utf8_lossy(&text)).map_err(|what| damage_of(path, &what))?;
        match manifest.find_damage(path, |_| true, pace)? {
            Some(what) => Err(damage_of(path, &what)),
            None => Ok(Checkpoint { path: path.to_owned(), manifest, lock }),
        }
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
                Err(error) => return Err(error).at("read", &path),
            }
        }
        Ok(None)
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
