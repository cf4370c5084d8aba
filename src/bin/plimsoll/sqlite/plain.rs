//! Moves a database between a cluster and a plain SQLite file.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::ControlFlow;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use plimsoll::Engine as _;
use plimsoll::backup::BackupImage;
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use rustix::event::PollFlags;
use rustix::fs::{CWD, FlockOperation, RenameFlags, fcntl_lock, renameat_with};
use rustix::process::{Flock, FlockType, fcntl_getlk};
use tempfile::TempDir;

use super::file::{MAIN, at_path, open_private};
use super::protocol::{self, FrameInbox, SqlReply, SqlRequest};
use super::source::{self, JOURNAL, WAL, with_ending};
use super::tables::SqliteTables;
use crate::common::print_error;

/// The time within which the engine must confirm that its database is current.
const CONFIRMATION_TIME: Duration = Duration::from_secs(30);

#[derive(Args, Debug)]
pub(super) struct ExportArguments {
    /// The new file
    file: PathBuf,
    /// Configuration of the node on this machine, whose engine must run
    #[arg(long, value_name = "FILE", conflicts_with = "backup")]
    config: Option<PathBuf>,
    /// Read this backup, and ask no cluster
    #[arg(long, value_name = "DIRECTORY")]
    backup: Option<PathBuf>,
    /// Last stamp or time to include, as in 3/1500 or 2027-03-01T12:00:00Z [default: all that the backup has]
    #[arg(long, value_name = "MOMENT", requires = "backup")]
    through: Option<String>,
    /// Read a backup that is known to lack data. Without this option, the command only names the loss
    #[arg(long, requires = "backup")]
    accept_loss: bool,
}

/// Returns a temporary directory with a copy of a database, as the engine's `save` would write it.
pub(crate) fn stage_import(database: &Path) -> Result<TempDir, CommandError> {
    copy_database(database).map_err(CommandError::context(format!("cannot import {}", database.display())))
}

fn copy_database(database: &Path) -> io::Result<TempDir> {
    // SQLite keeps the other files beside the target of a link.
    let database = database.canonicalize()?;
    let mut file = File::open(&database)?;
    let is_locked = fcntl_lock(&file, FlockOperation::NonBlockingLockShared).is_ok();
    if !is_locked || fcntl_getlk(&file, &Flock::from(FlockType::WriteLock))?.is_some() {
        return Err(io::Error::other("a program uses the database; stop it first"));
    }
    // The directory /tmp is often in memory.
    let parent = std::env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from);
    let staged = TempDir::with_prefix_in("plimsoll-import-", &parent)?;
    let main = staged.path().join(MAIN);
    io::copy(&mut file, &mut open_private(&main)?).map_err(at_path(&main))?;
    for ending in [WAL, JOURNAL] {
        if with_ending(&database, ending).try_exists()? {
            let mut other = File::open(with_ending(&database, ending))?;
            io::copy(&mut other, &mut open_private(&with_ending(&main, ending))?).map_err(at_path(&main))?;
        }
    }
    source::settle(staged.path()).map(|_| staged)
}

pub(super) fn export(arguments: &ExportArguments) -> Result<CommandResult, CommandError> {
    let target = std::path::absolute(&arguments.file).map_err(CommandError::context(arguments.file.display()))?;
    // SQLite would apply an old log or journal to the new file.
    if let Some(taken) = ["", WAL, JOURNAL].map(|ending| with_ending(&target, ending)).iter().find(|it| it.exists()) {
        return Err(CommandError(format!("{} exists; give a new file", taken.display())));
    }
    let parent = target.parent().unwrap_or(&target);
    let failed = || CommandError::context(format!("cannot write {}", target.display()));
    let scratch = TempDir::with_prefix_in(".plimsoll-export-", parent).map_err(failed())?;
    let written = match &arguments.backup {
        Some(backup) => replay_backup(arguments, backup, scratch.path())?,
        None => ask_engine(arguments, scratch.path())?,
    };
    let publish = || {
        plimsoll::sync_gently(&File::open(&written)?)?;
        renameat_with(CWD, &written, CWD, &target, RenameFlags::NOREPLACE)
            .or_else(|_| fs::hard_link(&written, &target))?;
        File::open(parent)?.sync_all()?;
        target.metadata()
    };
    let len_bytes = publish().map_err(failed())?.len();
    print_line(&format!("exported {len_bytes} bytes to {}", arguments.file.display()));
    Ok(CommandResult::Passed)
}

/// Lets the engine write the database, and returns the file.
fn ask_engine(arguments: &ExportArguments, scratch: &Path) -> Result<PathBuf, CommandError> {
    let path = super::socket_of(&crate::places::load_node(arguments.config.as_deref())?)?;
    let socket = UnixStream::connect(&path).map_err(|error| {
        CommandError(format!("cannot reach {}: {error}; start `plimsoll sqlite`, or give --backup", path.display()))
    })?;
    let written = scratch.join(MAIN);
    let exported = open_private(&written).and_then(|file| await_export(&socket, file.as_fd()));
    exported.map(|()| written).map_err(CommandError::context("the engine has not exported its database"))
}

fn await_export(socket: &UnixStream, file: BorrowedFd<'_>) -> io::Result<()> {
    protocol::send(socket, &SqlRequest::Export, &[], &[file], &mut |_, _| Err(ErrorKind::WouldBlock.into()))?;
    let mut inbox = FrameInbox::default();
    let mut time = CONFIRMATION_TIME;
    loop {
        let mut wait = |socket: BorrowedFd<'_>, event: PollFlags| {
            let what = "it cannot confirm that the database is current; see `plimsoll status`";
            let is_late = !protocol::is_ready(socket, event, time) && time != Duration::MAX;
            if is_late { Err(io::Error::other(what)) } else { Ok(()) }
        };
        match inbox.receive(socket, &mut wait)? {
            SqlReply::Done => return Ok(()),
            SqlReply::Failed(what) => return Err(io::Error::other(what)),
            _ => time = Duration::MAX,
        }
    }
}

/// Runs the engine's functions on one moment of a backup, and returns the file.
fn replay_backup(arguments: &ExportArguments, backup: &Path, scratch: &Path) -> Result<PathBuf, CommandError> {
    let through = arguments.through.as_deref().map(crate::backup::parse_moment).transpose().map_err(CommandError)?;
    let image = BackupImage::open(backup, through).map_err(CommandError::new)?;
    if !arguments.accept_loss {
        image.check_losses().map_err(CommandError::new)?;
    }
    for what in &image.omissions {
        print_error(&format!("warning: {what}"));
    }
    let has_checkpoint = image.copy_checkpoint(scratch).map_err(CommandError::new)?;
    let directory = scratch.join("tables");
    let mut tables = SqliteTables::open(&directory).map_err(CommandError::new)?;
    let foreign = || CommandError::context(format!("cannot make a SQLite database from {}", backup.display()));
    tables.load(has_checkpoint.then_some(scratch)).map_err(foreign())?;
    let mut applied = Ok(());
    let read = image.read_transactions(|transaction| {
        applied = tables.apply_record(transaction.stamp, transaction.bytes);
        if applied.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    read.map_err(CommandError::new)?;
    applied.map(|()| directory.join(MAIN)).map_err(foreign())
}
