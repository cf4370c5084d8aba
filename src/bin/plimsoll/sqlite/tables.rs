//! The SQLite engine's functions for the takeover, and its directory.
//! ```text
//! main.db      the database
//! changes      the blocks that have changed lately, and the tokens of the last commits
//! parts-NAME   the first parts of a long transaction
//! bookmark     the last sync
//! ```
//! A checkpoint has `main.db`, and `parts` if it was saved within a long transaction.
//!
//! The bookmark moves only in a sync, so after a crash the database has later changes in part. Replaying the records
//! repairs that. Each transaction states the file's sum, and the engine offers nothing while the real sum differs.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use plimsoll::{Bookmark, Engine, Epoch, PinnedView, SafeRecord, Stamp, TableDigest, Timestamp};
use serde::{Deserialize, Serialize};

use super::file::{CHANGES, MAIN, WorkingFile, at_path, lock, open_private, remove_if_present};
use super::record::PartHead;
use super::source;
use super::spool::PartSpool;

const BOOKMARK: &str = "bookmark";
const PARTS: &str = "parts";

const BOOKMARK_FORMAT: u32 = 1;
const DIGEST_VERSION: u32 = 1;

/// Commits wait during a sync. So more new bytes than this are first synced in the background, at most this often.
const UNSYNCED_BYTES_MAX: u64 = 1 << 20;
const BACKGROUND_SYNCS_MAX: u32 = 3;

#[derive(Default, Serialize, Deserialize)]
struct SyncedState {
    format: u32,
    /// The numbers of 64 bits are hex digits, because TOML has no unsigned numbers.
    history: String,
    epoch: u32,
    timestamp: String,
    sum: String,
    parts: Option<(String, u64)>,
}

/// The part of the engine that the sessions use.
pub(super) struct SharedDatabase {
    file: Mutex<Arc<WorkingFile>>,
    /// All records of earlier epochs are applied.
    open_epoch: AtomicU32,
}

pub(super) struct SqliteTables {
    directory: PathBuf,
    /// The directory, which is locked.
    handle: File,
    pub(super) shared: Arc<SharedDatabase>,
    spool: Option<PartSpool>,
    /// The spool that the stored bookmark names.
    synced_spool: Option<String>,
    bookmark: Bookmark,
    /// Whether the files have records after that bookmark.
    is_ahead: bool,
    unsynced_bytes: u64,
    background_syncs: u32,
    background: Option<JoinHandle<io::Result<()>>>,
}

impl SharedDatabase {
    pub(super) fn file(&self) -> Arc<WorkingFile> {
        Arc::clone(&lock(&self.file))
    }

    pub(super) fn has_ended(&self, epoch: u32) -> bool {
        self.open_epoch.load(Ordering::Acquire) > epoch
    }
}

fn parse_hex(digits: &str) -> io::Result<u64> {
    u64::from_str_radix(digits, 16).map_err(io::Error::other)
}

fn move_file(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to).or_else(|_| fs::copy(from, to).map(drop)).map_err(at_path(from))
}

fn not_now<T>() -> io::Result<T> {
    Err(ErrorKind::WouldBlock.into())
}

impl SyncedState {
    /// Reads the bookmark. It counts only beside all its files.
    fn read(directory: &Path) -> io::Result<Option<SyncedState>> {
        for name in [BOOKMARK, MAIN, CHANGES] {
            if !directory.join(name).try_exists()? {
                return Ok(None);
            }
        }
        let path = directory.join(BOOKMARK);
        let found = toml::from_slice::<SyncedState>(&fs::read(&path).map_err(at_path(&path))?);
        let what = "is damaged or from a later release; upgrade the engine, or move its directory away";
        let found = found.ok().filter(|found| found.format == BOOKMARK_FORMAT);
        found.map(Some).ok_or_else(|| io::Error::other(format!("{} {what}", path.display())))
    }
}

impl SqliteTables {
    /// Opens the directory, and creates it if it is missing.
    pub(super) fn open(directory: &Path) -> io::Result<SqliteTables> {
        if !directory.is_dir() {
            DirBuilder::new().mode(0o700).create(directory).map_err(at_path(directory))?;
        }
        File::open(directory.join("..")).and_then(|parent| parent.sync_all()).map_err(at_path(directory))?;
        let handle = File::open(directory).map_err(at_path(directory))?;
        if handle.try_lock().is_err() {
            return Err(io::Error::other(format!("another engine uses {}; stop it first", directory.display())));
        }
        // The first load would replace a database that somebody has put here.
        if directory.join(MAIN).exists() && !directory.join(CHANGES).exists() {
            let path = directory.join(MAIN);
            let what = "was never replicated; move it away, and pass it to `plimsoll import` for a new cluster";
            return Err(io::Error::other(format!("{} {what}", path.display())));
        }
        open_private(&directory.join(CHANGES))?;
        handle.sync_all()?;
        let synced = SyncedState::read(directory)?;
        let file = WorkingFile::open(directory, synced.as_ref().map(|it| parse_hex(&it.sum)).transpose()?)?;
        let parts = synced.and_then(|synced| synced.parts);
        let spool = parts.map(|(name, len_bytes)| PartSpool::open(directory, name, len_bytes)).transpose()?;
        let tables = SqliteTables {
            directory: directory.to_owned(),
            handle,
            shared: Arc::new(SharedDatabase { file: Mutex::new(Arc::new(file)), open_epoch: AtomicU32::new(0) }),
            synced_spool: spool.as_ref().map(|spool| spool.name.clone()),
            spool,
            bookmark: Bookmark::default(),
            is_ahead: false,
            unsynced_bytes: 0,
            background_syncs: 0,
            background: None,
        };
        tables.remove_unused_spools()?;
        Ok(tables)
    }

    pub(super) fn apply_record(&mut self, stamp: Stamp, record: &[u8]) -> io::Result<()> {
        self.is_ahead = true;
        let (head, blocks) = PartHead::decode(record)?;
        if head.is_first() {
            // The writer of an incomplete transaction has given up.
            self.drop_spool()?;
        } else if self.spool.is_none() {
            return Err(io::Error::other(format!("the transaction at stamp {stamp} lacks its first part")));
        }
        self.unsynced_bytes += record.len().max(8 << 10) as u64;
        if !head.is_last() {
            let name = format!("{PARTS}-{}-{}", stamp.epoch.0, stamp.timestamp.0);
            let spool = self.spool.take().map_or_else(|| PartSpool::open(&self.directory, name, 0), Ok)?;
            return self.spool.insert(spool).append(blocks).map_err(at_path(&self.directory));
        }
        self.unsynced_bytes += self.spool.as_ref().map_or(0, |spool| spool.len_bytes);
        self.shared.file().install(&head, |write| {
            self.spool.iter().try_for_each(|spool| spool.each_part(write))?;
            write(blocks)
        })?;
        self.drop_spool()
    }

    fn remove_unused_spools(&self) -> io::Result<()> {
        let used = [self.synced_spool.as_deref(), self.spool.as_ref().map(|spool| spool.name.as_str())];
        for entry in fs::read_dir(&self.directory)? {
            let name = entry?.file_name();
            if name.to_str().is_some_and(|name| name.starts_with(PARTS) && !used.contains(&Some(name))) {
                fs::remove_file(self.directory.join(name))?;
            }
        }
        Ok(())
    }

    fn drop_spool(&mut self) -> io::Result<()> {
        if self.spool.take().is_some() { self.remove_unused_spools() } else { Ok(()) }
    }

    /// Makes the files durable, and then stores the bookmark.
    fn sync(&mut self) -> io::Result<()> {
        let file = self.shared.file();
        let Some(sum) = file.sum() else { return not_now() };
        self.join_background()?;
        if self.unsynced_bytes > UNSYNCED_BYTES_MAX { file.sync_gently() } else { file.sync() }?;
        self.spool.iter().try_for_each(PartSpool::sync)?;
        self.handle.sync_all()?;
        let Bookmark { history, stamp, .. } = self.bookmark;
        let state = SyncedState {
            format: BOOKMARK_FORMAT,
            history: format!("{history:x}"),
            epoch: stamp.epoch.0,
            timestamp: format!("{:x}", stamp.timestamp.0),
            sum: format!("{sum:x}"),
            parts: self.spool.as_ref().map(|spool| (spool.name.clone(), spool.len_bytes)),
        };
        let unfinished = self.directory.join("bookmark.new");
        let mut written = open_private(&unfinished)?;
        written.set_len(0)?;
        written.write_all(toml::to_string(&state).map_err(io::Error::other)?.as_bytes())?;
        written.sync_data()?;
        fs::rename(&unfinished, self.directory.join(BOOKMARK))?;
        self.handle.sync_all()?;
        self.synced_spool = state.parts.map(|(name, _)| name);
        self.unsynced_bytes = 0;
        self.background_syncs = 0;
        self.remove_unused_spools()
    }

    fn join_background(&mut self) -> io::Result<()> {
        self.background.take().map_or(Ok(()), |thread| thread.join().unwrap_or_else(|_| not_now()))
    }
}

impl Engine for SqliteTables {
    fn apply(&mut self, record: SafeRecord<'_>) -> io::Result<()> {
        self.apply_record(record.stamp, record.bytes)
    }

    fn flush(&mut self, through: Stamp) -> io::Result<()> {
        self.is_ahead = false;
        self.shared.open_epoch.fetch_max(through.epoch.0, Ordering::Release);
        Ok(())
    }

    fn epoch_ended(&mut self, last: Stamp) -> io::Result<()> {
        self.shared.open_epoch.fetch_max(last.epoch.0 + 1, Ordering::Release);
        Ok(())
    }

    fn prepare_save(&mut self) -> io::Result<Option<PinnedView>> {
        let Some(snapshot) = self.shared.file().pin() else { return not_now() };
        let spool = self.spool.as_ref().map(PartSpool::pin).transpose()?;
        Ok(Some(PinnedView::new(move |directory| {
            snapshot.copy_to(&File::create(directory.join(MAIN))?, || true)?;
            spool.iter().try_for_each(|spool| spool.copy_to(&File::create(directory.join(PARTS))?))
        })))
    }

    fn load(&mut self, directory: Option<&Path>) -> io::Result<()> {
        let source = directory.map(source::settle).transpose()?;
        remove_if_present(&self.directory.join(BOOKMARK))?;
        self.handle.sync_all()?;
        self.bookmark = Bookmark::default();
        self.synced_spool = None;
        self.spool = None;
        self.remove_unused_spools()?;
        // Snapshots go on with the old files. The database is never without the file `changes`.
        remove_if_present(&self.directory.join(MAIN))?;
        self.handle.sync_all()?;
        remove_if_present(&self.directory.join(CHANGES))?;
        open_private(&self.directory.join(CHANGES))?;
        self.handle.sync_all()?;
        source.iter().try_for_each(|source| move_file(source, &self.directory.join(MAIN)))?;
        if let Some(parts) = directory.map(|directory| directory.join(PARTS)).filter(|parts| parts.exists()) {
            let len_bytes = parts.metadata()?.len();
            move_file(&parts, &self.directory.join(PARTS))?;
            self.spool = Some(PartSpool::open(&self.directory, PARTS.to_owned(), len_bytes)?);
        }
        let file = WorkingFile::open(&self.directory, None)?;
        *lock(&self.shared.file) = Arc::new(file);
        self.unsynced_bytes = self.directory.join(MAIN).metadata()?.len();
        Ok(())
    }

    fn last_bookmark(&mut self) -> io::Result<Option<Bookmark>> {
        let Some(synced) = SyncedState::read(&self.directory)? else { return Ok(Some(Bookmark::default())) };
        let stamp = Stamp::new(Epoch(synced.epoch), Timestamp(parse_hex(&synced.timestamp)?));
        self.bookmark = Bookmark::new(parse_hex(&synced.history)?, stamp);
        Ok(Some(self.bookmark))
    }

    fn store_bookmark(&mut self, bookmark: Bookmark) -> io::Result<()> {
        self.bookmark = bookmark;
        Ok(())
    }

    fn sync_tables(&mut self) -> io::Result<bool> {
        if self.background.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return not_now();
        }
        if self.unsynced_bytes <= UNSYNCED_BYTES_MAX || self.background_syncs == BACKGROUND_SYNCS_MAX {
            return self.sync().map(|()| true);
        }
        self.join_background()?;
        let file = self.shared.file();
        let spool = self.spool.as_ref().map(PartSpool::pin).transpose()?;
        let sync = move || file.sync_gently().and_then(|()| spool.iter().try_for_each(PartSpool::sync));
        self.background = Some(std::thread::Builder::new().name("sqlite-sync".to_owned()).spawn(sync)?);
        self.background_syncs += 1;
        self.unsynced_bytes = 0;
        not_now()
    }

    fn digest_tables(&mut self) -> io::Result<Option<TableDigest>> {
        self.shared.file().sum().map_or_else(not_now, |sum| Ok(Some(TableDigest::new(DIGEST_VERSION, sum))))
    }
}

/// Spares the next start a replay. If the sync fails, the earlier bookmark still holds.
impl Drop for SqliteTables {
    fn drop(&mut self) {
        if self.bookmark.history != 0 && !self.is_ahead {
            let _ = self.sync();
        }
    }
}
