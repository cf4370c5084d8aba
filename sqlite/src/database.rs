//! The replicated file of one connection.
//!
//! | SQLite | Here |
//! |---|---|
//! | shared lock | confirms the read, and pins a snapshot; a statement that writes also waits for the turn |
//! | reserved lock | needs the turn |
//! | write | changes a private block |
//! | second phase of a commit | sends the private blocks, and waits until they are safe |
//!
//! A sync would be the wrong place for the commit, because a rollback syncs, too.

use std::ffi::c_int;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use libsqlite3_sys::{SQLITE_BUSY, SQLITE_BUSY_SNAPSHOT, SQLITE_LOCK_NONE, SQLITE_LOCK_RESERVED, SQLITE_READONLY};
use libsqlite3_sys::{SQLITE_CANTOPEN, SQLITE_IOERR_LOCK, SQLITE_IOERR_READ, SQLITE_IOERR_WRITE, SQLITE_PERM};

use crate::busy::BusyHandler;
use crate::changes::ChangeMap;
use crate::connection::HostConnection;
use crate::fates::UndecidedCommit;
use crate::host::SqlFailure;
use crate::journal::scratch_failure;
use crate::link::{CallPatience, EngineLink};
use crate::methods::VfsFile;
use crate::overlay::WrittenBlocks;
use crate::protocol::{BLOCK_BYTES, NumberedBlock, PART_BLOCKS, SnapshotPlace, SqlReply, SqlRequest, WriteTurn};

/// The codes of a commit that has not happened, and of a commit that may still happen. After an I/O error, SQLite drops
/// its cached pages.
pub(crate) const ABORTED: c_int = libsqlite3_sys::SQLITE_IOERR_ROLLBACK_ATOMIC;
const UNDECIDED: c_int = libsqlite3_sys::SQLITE_IOERR_COMMIT_ATOMIC;

/// The time for which the engine may take even without a busy timeout.
const LEAST_WAIT: Duration = Duration::from_secs(1);

/// A commit may take a further second for this many blocks.
const BLOCKS_A_SECOND: u32 = 2048;

/// The length of the header, which SQLite reads once without a lock.
const HEADER_BYTES: usize = 100;

/// The number of replicated files that this process has open.
pub(crate) static OPEN_FILES: AtomicUsize = AtomicUsize::new(0);

pub(crate) struct ReplicatedFile {
    socket: PathBuf,
    is_read_only: bool,
    pub(crate) host: HostConnection,
    pub(crate) busy: BusyHandler,
    /// Whether a connection has opened the file. A second one would share its cache, and thus its snapshot.
    pub(crate) is_claimed: bool,
    link: Option<EngineLink>,
    shared: Option<SharedFiles>,
    snapshot: Option<SnapshotPlace>,
    pub(crate) turn: Option<WriteTurn>,
    /// Whether the last request for the turn came too late.
    has_missed_turn: bool,
    written: WrittenBlocks,
    len_bytes: u64,
    pub(crate) may_be_stale: bool,
    pub(crate) undecided: UndecidedCommit,
    pub(crate) last_error: Option<String>,
}

/// The engine's files, open for reading.
struct SharedFiles {
    opening: u64,
    database: File,
    changes: ChangeMap,
}

/// Divides a range of the file. Returns each block, the offset in it, and its share of the range.
fn pieces(offset: u64, len_bytes: usize) -> impl Iterator<Item = (u32, usize, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let at = offset + done as u64;
        let within = (at % BLOCK_BYTES as u64) as usize;
        let share = done..len_bytes.min(done + BLOCK_BYTES - within);
        done = share.end;
        (!share.is_empty()).then_some(((at / BLOCK_BYTES as u64) as u32, within, share))
    })
}

pub(crate) fn unexpected(reply: &SqlReply) -> io::Error {
    io::Error::other(format!("the engine has answered {reply:?}"))
}

/// Returns whether a later engine may answer.
fn is_passing(error: &io::Error) -> bool {
    use ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotFound, UnexpectedEof, WouldBlock};
    matches!(error.kind(), BrokenPipe | ConnectionRefused | ConnectionReset | NotFound | UnexpectedEof | WouldBlock)
}

impl ReplicatedFile {
    /// Fails unless an engine runs, or has run since the machine's start.
    pub(crate) fn open(socket: PathBuf, is_read_only: bool, host: HostConnection) -> io::Result<ReplicatedFile> {
        let link = match EngineLink::connect(&socket) {
            Err(error) if is_passing(&error) && error.kind() != ErrorKind::NotFound => None,
            Err(error) => {
                let is_denied = error.kind() == ErrorKind::PermissionDenied;
                let remedy = if is_denied { "add this user to the node's group" } else { "start `plimsoll sqlite`" };
                return Err(io::Error::other(format!("cannot reach {}: {error}; {remedy}", socket.display())));
            }
            Ok(link) => Some(link),
        };
        OPEN_FILES.fetch_add(1, Ordering::Relaxed);
        Ok(ReplicatedFile {
            socket,
            is_read_only,
            host,
            busy: BusyHandler::default(),
            is_claimed: false,
            link,
            shared: None,
            snapshot: None,
            turn: None,
            has_missed_turn: false,
            written: WrittenBlocks::default(),
            len_bytes: 0,
            may_be_stale: false,
            undecided: UndecidedCommit::default(),
            last_error: None,
        })
    }

    fn patience(&self, least: Duration) -> CallPatience {
        CallPatience { busy: self.busy, least }
    }

    /// Uses the present socket, and closes it after an error. The engine then drops the snapshot and the turn.
    fn with_link<T>(&mut self, call: impl FnOnce(&mut EngineLink) -> io::Result<T>) -> io::Result<T> {
        let link = self.link.take().filter(|link| !link.is_inherited());
        let mut link =
            link.ok_or_else(|| io::Error::new(ErrorKind::BrokenPipe, "the connection to the engine is lost"))?;
        let result = call(&mut link)?;
        self.link = Some(link);
        Ok(result)
    }

    fn ask_once(&mut self, request: &SqlRequest, least: Duration) -> io::Result<SqlReply> {
        let patience = self.patience(least);
        self.with_link(|link| {
            // An engine that has closed the connection may have said why.
            link.send(request, &[], patience).or_else(|error| if is_passing(&error) { Ok(()) } else { Err(error) })?;
            match link.receive(patience)? {
                SqlReply::Queued => link.receive(CallPatience { least: Duration::ZERO, ..patience }).map_err(|error| {
                    let what = "another connection has written for longer than the busy timeout";
                    if error.kind() == ErrorKind::TimedOut {
                        io::Error::new(ErrorKind::ResourceBusy, what)
                    } else {
                        error
                    }
                }),
                reply => Ok(reply),
            }
        })
    }

    /// Sends a request that needs no snapshot. Waits for an engine that restarts.
    pub(crate) fn ask(&mut self, request: &SqlRequest) -> io::Result<SqlReply> {
        let end = Instant::now() + LEAST_WAIT;
        let mut is_first = true;
        loop {
            let connected = match self.link.as_ref().filter(|link| !link.is_inherited()) {
                Some(_) => Ok(()),
                None => EngineLink::connect(&self.socket).map(|link| self.link = Some(link)),
            };
            match connected.and_then(|()| self.ask_once(request, end.saturating_duration_since(Instant::now()))) {
                Err(error) if is_passing(&error) => {
                    if std::mem::take(&mut is_first) || self.busy.is_patient() {
                        continue;
                    }
                    let what = format!("no engine runs at {}; start `plimsoll sqlite`", self.socket.display());
                    return Err(io::Error::new(ErrorKind::ResourceBusy, what));
                }
                answer => return answer,
            }
        }
    }

    /// Returns whether the shared lock is surely for a write of this file. It then waits for the turn, so that the
    /// snapshot is still current afterwards. SQLite does not tell which of several databases a statement writes, until
    /// the statement asks for the reserved lock. If that comes too late, SQLite begins again.
    fn will_write(&mut self) -> bool {
        let is_target = std::mem::take(&mut self.has_missed_turn) || !self.host.has_others();
        is_target && !self.is_read_only && self.host.may_write()
    }

    fn begin(&mut self) -> io::Result<()> {
        let opening = self.shared.as_ref().map_or(0, |shared| shared.opening);
        let wants_turn = self.will_write();
        let (place, turn) =
            match self.ask(&SqlRequest::Begin { opening, may_be_stale: self.may_be_stale, wants_turn })? {
                SqlReply::Begun(place, turn) => (place, turn),
                reply => return Err(unexpected(&reply)),
            };
        if place.opening != opening {
            self.shared = Some(self.with_link(|link| {
                let files = <[_; 2]>::try_from(std::mem::take(&mut link.inbox.files));
                let [database, changes] =
                    files.map_err(|_| io::Error::other("this process has too many open files"))?;
                let changes = ChangeMap::new(&changes.into(), false)?;
                Ok(SharedFiles { opening: place.opening, database: database.into(), changes })
            })?);
        }
        self.reset_to(Some(place));
        self.turn = turn;
        self.last_error = None;
        Ok(())
    }

    fn reset_to(&mut self, snapshot: Option<SnapshotPlace>) {
        self.snapshot = snapshot;
        self.len_bytes = snapshot.map_or(0, |place| place.len_bytes);
        self.turn = None;
        if self.written.count() > 0 {
            self.written = WrittenBlocks::default();
        }
    }

    fn reserve(&mut self) -> Result<WriteTurn, SqlFailure> {
        let reply = self.ask_once(&SqlRequest::Reserve, LEAST_WAIT);
        self.has_missed_turn = matches!(reply, Ok(SqlReply::Busy | SqlReply::Outdated));
        match reply {
            Ok(SqlReply::Reserved(turn)) => Ok(turn),
            Ok(SqlReply::Busy) => Err(SqlFailure::new(SQLITE_BUSY, "another connection writes")),
            Ok(SqlReply::Follows) => {
                Err(SqlFailure::new(SQLITE_READONLY, "another node leads; `PRAGMA plimsoll_leader` names it"))
            }
            Ok(_) => {
                Err(SqlFailure::new(SQLITE_BUSY_SNAPSHOT, "the database has changed; begin the transaction again"))
            }
            Err(error) => Err(SqlFailure::new(SQLITE_BUSY_SNAPSHOT, format!("{error}; begin the transaction again"))),
        }
    }

    /// Reads a part of one block.
    fn read_piece(&mut self, block: u32, within: usize, bytes: &mut [u8]) -> io::Result<()> {
        if self.written.read(block, within, bytes)? {
            return Ok(());
        }
        let (Some(place), Some(shared)) = (&self.snapshot, &self.shared) else {
            return Err(io::Error::other("the statement has lost its snapshot; run it again"));
        };
        let offset = u64::from(block) * BLOCK_BYTES as u64 + within as u64;
        let (held, rest) = bytes.split_at_mut(place.len_bytes.saturating_sub(offset).min(bytes.len() as u64) as usize);
        rest.fill(0);
        if held.is_empty()
            || shared.database.read_exact_at(held, offset).is_ok() && shared.changes.is_unchanged(block, place)
        {
            return Ok(());
        }
        let reply = self.ask_once(&SqlRequest::Read { block }, LEAST_WAIT)?;
        self.with_link(|link| {
            held.copy_from_slice(
                link.inbox.payload().get(within..within + held.len()).ok_or_else(|| unexpected(&reply))?,
            );
            Ok(())
        })
    }

    fn write_piece(&mut self, block: u32, within: usize, bytes: &[u8]) -> Result<(), SqlFailure> {
        let mut whole = [0; BLOCK_BYTES];
        if bytes.len() < BLOCK_BYTES {
            self.read_piece(block, 0, &mut whole).map_err(|error| SqlFailure::new(SQLITE_IOERR_READ, error))?;
        }
        whole[within..within + bytes.len()].copy_from_slice(bytes);
        self.written.write(block, &whole).map_err(scratch_failure(SQLITE_IOERR_WRITE))
    }

    fn check_turn(&self) -> Result<(), SqlFailure> {
        let why = "SQLite writes without a lock; do not use `PRAGMA locking_mode = EXCLUSIVE`";
        self.turn.map(drop).ok_or_else(|| SqlFailure::new(SQLITE_IOERR_WRITE, why))
    }

    pub(crate) fn commit(&mut self) -> Result<(), SqlFailure> {
        if self.written.count() == 0 {
            return Ok(());
        }
        self.undecided = UndecidedCommit::default();
        // While a cursor is open, SQLite would repeat this commit's error for all later statements.
        self.submit().inspect_err(|_| self.host.interrupt())
    }

    fn submit(&mut self) -> Result<(), SqlFailure> {
        let turn = self.turn;
        let patience = self.patience(LEAST_WAIT + Duration::from_secs(self.written.count() as u64) / BLOCKS_A_SECOND);
        let sent = self.send_blocks(patience);
        self.reset_to(None);
        if let Err(error) = sent {
            // The engine must drop the parts that it has.
            self.link = None;
            return Err(SqlFailure::new(ABORTED, format!("the commit is aborted: {}", error.why)));
        }
        match self.with_link(|link| link.receive(patience)) {
            Ok(SqlReply::Committed(place)) => {
                self.reset_to(place);
                Ok(())
            }
            Ok(SqlReply::Aborted(why)) => Err(SqlFailure::new(ABORTED, format!("the commit is aborted: {why}"))),
            answer => {
                self.undecided = UndecidedCommit::note(turn);
                let why = answer.map_or_else(|error| error.to_string(), |_| "the engine has stopped".to_owned());
                Err(SqlFailure::new(UNDECIDED, format!("the commit is undecided: {why}; ask `PRAGMA plimsoll_fate`")))
            }
        }
    }

    /// After an error, the engine lacks the end of the last part.
    fn send_blocks(&mut self, patience: CallPatience) -> Result<(), SqlFailure> {
        let len_bytes = self.len_bytes;
        let last = (len_bytes / BLOCK_BYTES as u64) as u32;
        // The engine zeroes the end of a last block that is not whole.
        if !len_bytes.is_multiple_of(BLOCK_BYTES as u64) && !self.written.has(last) {
            self.write_piece(last, 0, &[])?;
        }
        let mut part = Vec::with_capacity(self.written.count().min(PART_BLOCKS));
        let mut bytes = [0; BLOCK_BYTES];
        while let Some(block) = self.written.take_first(&mut bytes).map_err(scratch_failure(ABORTED))? {
            part.push(NumberedBlock { number: block.to_le_bytes(), bytes });
            let is_last = self.written.count() == 0;
            if is_last || part.len() == PART_BLOCKS {
                let request = SqlRequest::Write { len_bytes, is_last };
                let sent = self.with_link(|link| link.send(&request, bytemuck::cast_slice(&part), patience));
                sent.map_err(|error| SqlFailure::new(ABORTED, error))?;
                part.clear();
            }
        }
        self.written = WrittenBlocks::default();
        Ok(())
    }
}

impl VfsFile for ReplicatedFile {
    fn read(&mut self, bytes: &mut [u8], offset: u64) -> Result<usize, SqlFailure> {
        if self.snapshot.is_none() && offset == 0 && bytes.len() == HEADER_BYTES {
            return Ok(0);
        }
        for (block, within, share) in pieces(offset, bytes.len()) {
            self.read_piece(block, within, &mut bytes[share])
                .map_err(|error| SqlFailure::new(SQLITE_IOERR_READ, error))?;
        }
        Ok(self.len_bytes.saturating_sub(offset).min(bytes.len() as u64) as usize)
    }

    fn write(&mut self, bytes: &[u8], offset: u64) -> Result<(), SqlFailure> {
        self.check_turn()?;
        self.len_bytes = self.len_bytes.max(offset + bytes.len() as u64);
        pieces(offset, bytes.len())
            .try_for_each(|(block, within, share)| self.write_piece(block, within, &bytes[share]))
    }

    fn truncate(&mut self, len_bytes: u64) -> Result<(), SqlFailure> {
        self.check_turn()?;
        self.written.truncate(len_bytes.div_ceil(BLOCK_BYTES as u64) as u32);
        self.len_bytes = len_bytes;
        Ok(())
    }

    fn len_bytes(&self) -> u64 {
        self.len_bytes
    }

    fn lock(&mut self, level: c_int) -> Result<(), SqlFailure> {
        if !self.host.is_main() {
            let why = "a replicated database cannot be attached; open it, and attach the other databases to it";
            return Err(SqlFailure::new(SQLITE_CANTOPEN, why));
        }
        if level < SQLITE_LOCK_RESERVED {
            // SQLite does not repeat a busy lock once the busy handler has given up.
            return self.begin().map_err(|error| match error.kind() {
                ErrorKind::ResourceBusy => SqlFailure::new(SQLITE_BUSY, error),
                ErrorKind::TimedOut => SqlFailure::new(
                    SQLITE_BUSY,
                    "the engine or the leader has not answered in time; see `plimsoll status`",
                ),
                _ => SqlFailure::new(SQLITE_IOERR_LOCK, error),
            });
        }
        // Python ignores the result of closing a blob.
        if level == SQLITE_LOCK_RESERVED && self.host.commits_with_blob() {
            return Err(SqlFailure::new(
                SQLITE_PERM,
                "a blob can be written only within a transaction; run BEGIN first",
            ));
        }
        if self.turn.is_none() {
            self.turn = Some(self.reserve()?);
        }
        // Without a link, the commit fails.
        let _ = self.with_link(|link| {
            link.keep_turn();
            Ok(())
        });
        Ok(())
    }

    fn unlock(&mut self, level: c_int) {
        let keeps_snapshot = level != SQLITE_LOCK_NONE;
        if self.turn.is_some() || self.snapshot.is_some() && !keeps_snapshot {
            let patience = self.patience(LEAST_WAIT);
            // A closed socket has the same effect.
            let _ = self.with_link(|link| link.send(&SqlRequest::End { keeps_snapshot }, &[], patience));
        }
        self.reset_to(self.snapshot.filter(|_| keeps_snapshot));
    }

    fn note_failure(&mut self, failure: &SqlFailure) {
        self.last_error = Some(failure.why.clone());
    }

    fn as_database(&mut self) -> Option<&mut ReplicatedFile> {
        Some(self)
    }
}

impl Drop for ReplicatedFile {
    fn drop(&mut self) {
        OPEN_FILES.fetch_sub(1, Ordering::Relaxed);
    }
}
