//! The working file of the database, and its snapshots. The file holds only safe transactions.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use super::changes::{CHANGES_BYTES, ChangeMap};
use super::header::change_counter;
use super::pins::KeptBlocks;
use super::protocol::{BLOCK_BYTES, FileBlock, SnapshotPlace};
use super::record::{self, PartHead};

pub(super) const MAIN: &str = "main.db";
pub(super) const CHANGES: &str = "changes";
const KEPT: &str = "kept";

pub(super) const ZEROS: FileBlock = [0; BLOCK_BYTES];

const BUFFER_BYTES: usize = 256 << 10;

pub(super) struct WorkingFile {
    path: PathBuf,
    file: File,
    /// The database and the file `changes`, open for reading only.
    pub(super) for_readers: [File; 2],
    opening: u64,
    state: Mutex<FileState>,
    installed: Condvar,
}

struct FileState {
    changes: ChangeMap,
    kept: KeptBlocks,
    /// The CRC32C of each block.
    crcs: Vec<u32>,
    /// The sum of the [terms](term) of all blocks.
    block_sum: u64,
    len_bytes: u64,
    counter: u32,
    token: u32,
    version: u64,
    /// The sum that the last applied record states. The real sum differs while the file has later changes in part.
    stated_sum: u64,
    is_installing: bool,
}

/// The database as it was at one version.
pub(super) struct FileSnapshot {
    pub(super) file: Arc<WorkingFile>,
    pub(super) place: SnapshotPlace,
    pub(super) counter: u32,
    /// The token of the last transaction, or 0.
    pub(super) token: u32,
    pub(super) block_sum: u64,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn random() -> u64 {
    std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), 0)
}

/// Opens a file that only this user may read, and creates it if it is missing.
pub(super) fn open_private(path: &Path) -> io::Result<File> {
    let opened = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path);
    opened.map_err(at_path(path))
}

pub(super) fn remove_if_present(path: &Path) -> io::Result<()> {
    fs::remove_file(path).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Returns a function that adds a path to an error.
pub(super) fn at_path(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

pub(super) fn blocks_in(len_bytes: u64) -> u32 {
    len_bytes.div_ceil(BLOCK_BYTES as u64) as u32
}

/// Returns a block's share of the file's sum. Blocks of zeros have none, so the sum ignores how a file has grown.
pub(super) fn term(block: u32, crc: u32) -> u64 {
    static ZEROS_CRC: std::sync::LazyLock<u32> = std::sync::LazyLock::new(|| crc32c::crc32c(&ZEROS));
    if crc == *ZEROS_CRC { 0 } else { siphasher::sip::SipHasher13::new().hash(bytemuck::bytes_of(&[block, crc])) }
}

/// Zeroes the bytes of a block that lie after the file's end.
pub(super) fn cut_block(block: u32, bytes: &mut FileBlock, len_bytes: u64) {
    bytes[held_bytes(block, len_bytes)..].fill(0);
}

fn held_bytes(block: u32, len_bytes: u64) -> usize {
    len_bytes.saturating_sub(offset_of(block)).min(BLOCK_BYTES as u64) as usize
}

fn offset_of(block: u32) -> u64 {
    u64::from(block) * BLOCK_BYTES as u64
}

impl WorkingFile {
    /// Opens the files in a directory, and reads the whole database. Without `stated_sum`, any content is right.
    pub(super) fn open(directory: &Path, stated_sum: Option<u64>) -> io::Result<WorkingFile> {
        let path = directory.join(MAIN);
        let file = open_private(&path)?;
        let changes = open_private(&directory.join(CHANGES))?;
        // A write to a hole in a mapped file would end the process if the disk is full.
        rustix::fs::fallocate(&changes, rustix::fs::FallocateFlags::empty(), 0, CHANGES_BYTES)
            .or_else(|_| rustix::fs::ftruncate(&changes, CHANGES_BYTES))?;
        let changes = ChangeMap::new(&changes, true)?;
        let opening = random();
        changes.reopen(opening);
        let kept = KeptBlocks::new(open_private(&directory.join(KEPT))?);
        fs::remove_file(directory.join(KEPT))?;
        let mut state = FileState {
            changes,
            kept,
            crcs: Vec::new(),
            block_sum: 0,
            len_bytes: file.metadata()?.len(),
            counter: 0,
            token: 0,
            version: 0,
            stated_sum: 0,
            is_installing: false,
        };
        state.scan(&file).map_err(at_path(&path))?;
        state.stated_sum = stated_sum.unwrap_or(state.sum());
        let for_readers = [File::open(&path)?, File::open(directory.join(CHANGES))?];
        Ok(WorkingFile { path, file, for_readers, opening, state: Mutex::new(state), installed: Condvar::new() })
    }

    /// Returns the sum of the file, if the file holds exactly the applied transactions.
    pub(super) fn sum(&self) -> Option<u64> {
        let state = self.at_rest();
        Some(state.stated_sum).filter(|stated| *stated == state.sum())
    }

    /// Returns whether the file differs from the applied transactions. Never waits for a long transaction.
    pub(super) fn is_in_doubt(&self) -> bool {
        let state = lock(&self.state);
        !state.is_installing && state.sum() != state.stated_sum
    }

    /// Pins the present version, if the file holds exactly the applied transactions.
    pub(super) fn pin(self: &Arc<WorkingFile>) -> Option<FileSnapshot> {
        let mut state = self.at_rest();
        let FileState { version, len_bytes, counter, token, block_sum, .. } = *state;
        if state.sum() != state.stated_sum {
            return None;
        }
        state.kept.pin(version, blocks_in(len_bytes));
        let place = SnapshotPlace { opening: self.opening, version, len_bytes };
        Some(FileSnapshot { file: Arc::clone(self), place, counter, token, block_sum })
    }

    fn at_rest(&self) -> MutexGuard<'_, FileState> {
        self.installed
            .wait_while(lock(&self.state), |state| state.is_installing)
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes a transaction. `each_part` passes the blocks of each of its parts to a function. After an error, the file
    /// gives no further snapshot.
    pub(super) fn install(
        &self,
        last: &PartHead,
        each_part: impl FnOnce(&mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()>,
    ) -> io::Result<()> {
        let was_exact = self.sum().is_some();
        lock(&self.state).is_installing = true;
        // Older snapshots can be read between two parts.
        let written = each_part(&mut |blocks| lock(&self.state).write(&self.file, blocks, last.len_bytes));
        let mut state = lock(&self.state);
        let written = written.and_then(|()| state.resize(&self.file, last.len_bytes));
        state.changes.note_commit(last.counter, last.token);
        state.version += 1;
        state.token = last.token;
        state.stated_sum = last.sum;
        state.is_installing = false;
        self.installed.notify_all();
        written.map_err(at_path(&self.path))?;
        if was_exact && state.sum() != last.sum { Err(self.damage()) } else { Ok(()) }
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data().map_err(at_path(&self.path))
    }

    /// Looks at the whole file, so it pays only if much is new.
    pub(super) fn sync_gently(&self) -> io::Result<()> {
        plimsoll::sync_gently(&self.file).map_err(at_path(&self.path))
    }

    pub(super) fn damage(&self) -> io::Error {
        at_path(&self.path)(damage())
    }

    pub(super) fn token_after(&self, counter: u32) -> Option<u32> {
        lock(&self.state).changes.token_after(counter)
    }
}

fn damage() -> io::Error {
    let what = "the file differs from the replicated database; move its directory away, and start the engine again";
    io::Error::new(ErrorKind::InvalidData, what)
}

impl FileState {
    fn sum(&self) -> u64 {
        self.block_sum.wrapping_add(self.len_bytes)
    }

    fn scan(&mut self, file: &File) -> io::Result<()> {
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, file);
        let mut bytes = ZEROS;
        for block in 0..blocks_in(self.len_bytes) {
            reader.read_exact(&mut bytes[..held_bytes(block, self.len_bytes)])?;
            cut_block(block, &mut bytes, self.len_bytes);
            self.note(block, &bytes);
        }
        Ok(())
    }

    fn note(&mut self, block: u32, bytes: &FileBlock) {
        self.extend_to(block + 1);
        let crc = crc32c::crc32c(bytes);
        let old = std::mem::replace(&mut self.crcs[block as usize], crc);
        self.block_sum = self.block_sum.wrapping_sub(term(block, old)).wrapping_add(term(block, crc));
        if block == 0 {
            self.counter = change_counter(bytes);
        }
    }

    fn extend_to(&mut self, blocks: u32) {
        if self.crcs.len() < blocks as usize {
            self.crcs.resize(blocks as usize, crc32c::crc32c(&ZEROS));
        }
    }

    /// Reads a block as it is now, and verifies it.
    fn read(&mut self, file: &File, block: u32, bytes: &mut FileBlock) -> io::Result<()> {
        let held = held_bytes(block, self.len_bytes);
        bytes[held..].fill(0);
        let read = file.read_exact_at(&mut bytes[..held], offset_of(block));
        if read.is_ok() && self.crcs.get(block as usize).is_none_or(|crc| *crc == crc32c::crc32c(bytes)) {
            return Ok(());
        }
        // The file no longer has its stated sum.
        self.block_sum = random();
        read.and(Err(damage()))
    }

    fn write(&mut self, file: &File, mut blocks: &[u8], len_bytes: u64) -> io::Result<()> {
        let mut bytes = ZEROS;
        while !blocks.is_empty() {
            let block = record::take_number(&mut blocks)?;
            self.read(file, block, &mut bytes)?;
            self.kept.keep(block, &bytes)?;
            record::patch_block(&mut blocks, &mut bytes)?;
            cut_block(block, &mut bytes, len_bytes);
            self.changes.note_block(block, self.version + 1);
            file.write_all_at(&bytes, offset_of(block))?;
            self.len_bytes = self.len_bytes.max(offset_of(block + 1));
            self.note(block, &bytes);
        }
        Ok(())
    }

    /// Sets the length. The transaction has written the last block if that is not whole.
    fn resize(&mut self, file: &File, len_bytes: u64) -> io::Result<()> {
        let mut bytes = ZEROS;
        for block in blocks_in(len_bytes)..blocks_in(self.len_bytes) {
            if self.kept.needs(block) {
                self.read(file, block, &mut bytes)?;
                self.kept.keep(block, &bytes)?;
            }
            self.changes.note_block(block, self.version + 1);
            self.block_sum = self.block_sum.wrapping_sub(term(block, self.crcs[block as usize]));
        }
        self.crcs.truncate(blocks_in(len_bytes) as usize);
        self.extend_to(blocks_in(len_bytes));
        if std::mem::replace(&mut self.len_bytes, len_bytes) == len_bytes { Ok(()) } else { file.set_len(len_bytes) }
    }
}

impl FileSnapshot {
    /// Reads a block. Blocks after the end hold zeros.
    pub(super) fn read(&self, block: u32, bytes: &mut FileBlock) -> io::Result<()> {
        if block >= blocks_in(self.place.len_bytes) {
            bytes.fill(0);
            return Ok(());
        }
        let mut state = lock(&self.file.state);
        if !state.kept.read(self.place.version, block, bytes)? {
            state.read(&self.file.file, block, bytes).map_err(at_path(&self.file.path))?;
        }
        Ok(())
    }

    pub(super) fn is_current(&self) -> bool {
        self.file.at_rest().version == self.place.version
    }

    /// Writes a plain SQLite file. Stops with an error when `goes_on` returns false.
    pub(super) fn copy_to(&self, file: &File, goes_on: impl Fn() -> bool) -> io::Result<()> {
        let mut writer = BufWriter::with_capacity(BUFFER_BYTES, file);
        let mut bytes = ZEROS;
        for block in 0..blocks_in(self.place.len_bytes) {
            if block.is_multiple_of(1024) && !goes_on() {
                return Err(ErrorKind::ConnectionAborted.into());
            }
            self.read(block, &mut bytes)?;
            writer.write_all(&bytes[..held_bytes(block, self.place.len_bytes)])?;
        }
        writer.flush()
    }
}

impl Drop for FileSnapshot {
    fn drop(&mut self) {
        lock(&self.file.state).kept.unpin(self.place.version);
    }
}
