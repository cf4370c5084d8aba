//! `plimsoll sqlite`: the engine that replicates a SQLite database as blocks of its file. It knows no SQL. The
//! programs of its machine run SQLite themselves, with the extension in the folder `sqlite`.

// protocol.rs  the messages of the extension
// session.rs   serves one connection
// turns.rs     lets one connection write at a time
// draft.rs     turns written blocks into records
// record.rs    their format
// tables.rs    the functions for the takeover
// spool.rs     holds the parts of a long transaction
// file.rs      the working file and its snapshots
// pins.rs      the old blocks of snapshots
// changes.rs   tells readers which blocks have changed
// header.rs    the header of a database
// source.rs    prepares a database that SQLite has written
// plain.rs     import and export

mod changes;
mod draft;
mod file;
mod header;
mod pins;
mod plain;
mod protocol;
mod record;
mod session;
mod source;
mod spool;
mod tables;
#[cfg(test)]
mod tests;
mod turns;

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use plimsoll::local::program::{CommandError, CommandResult, Interrupt};
use plimsoll::{Config, Takeover, TakeoverErrorKind, TakeoverOptions};
use rustix::event::PollFlags;
use rustix::process::{Resource, Rlimit, Signal, geteuid, getrlimit, set_parent_process_death_signal, setrlimit};

pub(crate) use self::plain::stage_import;
use self::session::SqliteService;
use self::tables::SqliteTables;
use crate::common::print_error;

/// The engine's folder in the node's data directory.
const FOLDER: &str = "sqlite";

const LOOK_PERIOD: Duration = Duration::from_millis(100);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Option<SqliteCommand>,
    /// Configuration of the node on this machine. It needs engine.streams and engine.socket
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Address that `PRAGMA plimsoll_leader_address` returns while this engine leads [default: the node's host]
    #[arg(long, value_name = "ADDRESS")]
    advertise: Option<String>,
    /// End when the parent process ends
    #[arg(long, hide = true)]
    with_parent: bool,
}

#[derive(Debug, Subcommand)]
enum SqliteCommand {
    /// Write the present database, or a moment of a backup, as a plain SQLite file
    Export(plain::ExportArguments),
}

/// Returns whether the engine has ever run beside this node.
pub(crate) fn has_tables(config: &Config) -> bool {
    config.data_dir.join(FOLDER).is_dir()
}

/// Returns whether the engine of this node accepts connections.
pub(crate) fn serves(config: &Config) -> bool {
    socket_of(config).is_ok_and(|socket| UnixStream::connect(socket).is_ok())
}

fn socket_of(config: &Config) -> Result<PathBuf, CommandError> {
    let missing = || CommandError("the configuration lacks engine.socket; add it, and restart the node".to_owned());
    config.engine.socket.as_deref().map(protocol::socket_beside).ok_or_else(missing)
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    if let Some(SqliteCommand::Export(export)) = &arguments.command {
        return plain::export(export);
    }
    if arguments.with_parent {
        set_parent_process_death_signal(Some(Signal::KILL)).map_err(CommandError::context("watching the parent"))?;
    }
    let interrupt = Interrupt::listen()?;
    let config = crate::places::load_node(arguments.config.as_deref())?;
    let socket = socket_of(&config)?;
    // Each connection of a program needs a descriptor.
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    check_user(&config)?;
    let users = config.engine.uids().map_err(CommandError::new)?;
    let Some(takeover) = attach(&config, &interrupt)? else { return Ok(CommandResult::Passed) };
    let host = config.own_member().map(|member| member.client.host().to_string());
    takeover.advertise(&arguments.advertise.clone().or(host).unwrap_or_default()).map_err(CommandError::new)?;
    let tables = SqliteTables::open(&config.data_dir.join(FOLDER)).map_err(CommandError::new)?;
    let listener = listen(&socket).map_err(CommandError::context(format!("cannot listen at {}", socket.display())))?;
    let database = Arc::clone(&tables.shared);
    takeover.start(tables).map_err(CommandError::new)?;
    print_error(&format!("the engine for SQLite runs beside node {}", config.node));
    let service = SqliteService { node: config.node_id(), takeover, database, writers: Arc::default() };
    let served = serve(&service, &listener, &users, &interrupt);
    drop(listener);
    served.and(service.takeover.stop(STOP_TIMEOUT).map_err(CommandError::new))?;
    Ok(CommandResult::Passed)
}

/// The socket gets the group of this process, and a later start could not use another user's files.
fn check_user(config: &Config) -> Result<(), CommandError> {
    match config.data_dir.metadata().map(|found| found.uid()) {
        Ok(owner) if owner != geteuid().as_raw() => Err(CommandError(format!(
            "{} belongs to user {owner}; run the engine as the node's user, as the unit plimsoll-sqlite does",
            config.data_dir.display()
        ))),
        _ => Ok(()),
    }
}

/// Waits for the node. Returns `None` after an interrupt.
fn attach(config: &Config, interrupt: &Interrupt) -> Result<Option<Takeover>, CommandError> {
    let mut options: TakeoverOptions = config.takeover_options().map_err(CommandError::new)?;
    options.node_wait = Duration::from_secs(1);
    let mut is_reported = false;
    while !interrupt.is_set() {
        match Takeover::new(options.clone()) {
            Err(error) if error.kind() == TakeoverErrorKind::NodeAway => {
                if !std::mem::replace(&mut is_reported, true) {
                    print_error(&format!("the engine waits for its node: {error}"));
                }
                std::thread::park_timeout(LOOK_PERIOD);
            }
            attached => return attached.map(Some).map_err(CommandError::new),
        }
    }
    Ok(None)
}

/// Listens for the node's user and group. The socket stays after the end, so that programs wait for the next engine.
fn listen(path: &Path) -> io::Result<UnixListener> {
    if path.symlink_metadata().is_ok_and(|found| found.file_type().is_socket()) {
        fs::remove_file(path)?;
    }
    let mask = rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o177));
    let listener = UnixListener::bind(path);
    rustix::process::umask(mask);
    let listener = listener?;
    fs::set_permissions(path, Permissions::from_mode(0o660))?;
    listener.set_nonblocking(true).map(|()| listener)
}

/// Accepts connections until an interrupt or a failure. `users` narrows the access, unless it is empty.
fn serve(
    service: &SqliteService,
    listener: &UnixListener,
    users: &[u32],
    interrupt: &Interrupt,
) -> Result<(), CommandError> {
    while !interrupt.is_set() {
        if let Some(failure) = service.takeover.failure() {
            return Err(CommandError::new(failure));
        }
        if protocol::is_ready(listener.as_fd(), PollFlags::IN, LOOK_PERIOD)
            && let Err(error) = listener.accept().and_then(|(socket, _)| start_session(service, socket, users))
        {
            print_error(&format!("a program cannot connect: {error}"));
            std::thread::park_timeout(LOOK_PERIOD);
        }
        check_file(service).map_err(CommandError::new)?;
    }
    Ok(())
}

fn start_session(service: &SqliteService, socket: UnixStream, users: &[u32]) -> io::Result<()> {
    let user = rustix::net::sockopt::socket_peercred(&socket)?.uid.as_raw();
    if !users.is_empty() && !users.contains(&user) {
        session::refuse(&socket, &format!("engine.users lacks user {user}; add it to the node's configuration"));
        return Ok(());
    }
    let service = service.clone();
    let thread = std::thread::Builder::new().name("sqlite-session".to_owned());
    thread.spawn(move || session::serve(&service, &socket)).map(drop)
}

/// Fails if the file lacks its stated sum although the engine has replayed all that it can have written before.
fn check_file(service: &SqliteService) -> io::Result<()> {
    let file = service.database.file();
    if !file.is_in_doubt() || service.takeover.confirm_read(Duration::from_secs(1)).is_err() {
        return Ok(());
    }
    if file.is_in_doubt() && Arc::ptr_eq(&file, &service.database.file()) { Err(file.damage()) } else { Ok(()) }
}
