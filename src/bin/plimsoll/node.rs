//! `plimsoll node`: runs a node until SIGTERM or SIGINT stops it, or its disk fails.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Read as _};
use std::os::unix::net::UnixStream;
use std::panic::PanicHookInfo;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use clap::Args;
use plimsoll::config::Config;
use plimsoll::node::{Node, log_fatal, log_info};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGXFSZ};
use signal_hook::iterator::Signals;

use plimsoll::local::program::CommandError;

use crate::notify::notify;
use crate::reload::NodeReloads;

/// Time between two attempts to listen at an address that this machine does not have yet.
const ADDRESS_RETRY: Duration = Duration::from_millis(250);

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Configuration of the node [default: $PLIMSOLL_CONFIG, or /etc/plimsoll/node.toml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Lanes never block, as with cpu.busy_poll
    #[arg(long)]
    busy_poll: bool,
    /// Format block devices of log.device that hold other data, which is lost. Rejected if this node's log has gone
    /// from them; no effect if it is there
    #[arg(long)]
    format: bool,
    /// End when the parent process ends
    #[arg(long, hide = true)]
    with_parent: bool,
}

/// Runs the node. Writes the final error to the node's log, which never blocks.
pub(crate) fn run(arguments: &Arguments) -> ExitCode {
    std::panic::set_hook(Box::new(report_panic));
    match run_until_stopped(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(CommandError(what)) => {
            log_fatal(format_args!("{what}"));
            ExitCode::from(2)
        }
    }
}

fn report_panic(panic: &PanicHookInfo<'_>) {
    let backtrace = Backtrace::capture();
    let thread = std::thread::current();
    let name = thread.name().unwrap_or("without a name");
    let report = match backtrace.status() {
        BacktraceStatus::Captured => format!("thread {name} {panic}\n{backtrace}"),
        _ => format!("thread {name} {panic}"),
    };
    for line in report.lines() {
        log_fatal(format_args!("{line}"));
    }
}

fn run_until_stopped(arguments: &Arguments) -> Result<(), CommandError> {
    if arguments.with_parent {
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
            .map_err(CommandError::context("asking the kernel for a signal when the parent ends"))?;
    }
    let path = crate::places::node_file(arguments.config.as_deref())?;
    let mut config = Config::load(&path).map_err(CommandError::new)?;
    config.cpu.busy_poll |= arguments.busy_poll;
    raise_descriptor_limit();
    // Signals are handled before the node starts, so that an early one still stops it cleanly.
    let mut signals = signals()?;
    let name = format!("node {} of cluster {}", config.node, config.cluster);
    let hangups = Signals::new([SIGHUP]).map_err(CommandError::context("listening for signals"))?;
    let Some(node) = start(&config, arguments.format, &mut signals)? else { return Ok(()) };
    node.leave_lane_cores();
    let stopper = node.stopper();
    std::thread::Builder::new()
        .name("signals".to_owned())
        .spawn(move || {
            if signals.read_exact(&mut [0]).is_ok() {
                notify("STOPPING=1");
                stopper.stop();
            }
        })
        .map_err(CommandError::context("starting a thread for signals"))?;
    let reloads = NodeReloads { path, busy_poll: arguments.busy_poll, reloader: node.reloader() };
    reloads.serve(hangups).map_err(CommandError::context("starting a thread for reloads"))?;
    notify("READY=1\nSTATUS=");
    node.wait().map_err(CommandError::context(format!("{name} has stopped")))
}

/// Starts the node. Waits while this machine lacks one of its addresses: after a boot the network may come up later
/// than the node. Also waits for the end of a backup of its directory. Returns `None` if a signal ends the wait.
fn start(config: &Config, may_format: bool, signals: &mut UnixStream) -> Result<Option<Node>, CommandError> {
    let start = if may_format { Node::format_and_start } else { Node::start };
    let mut is_waiting = false;
    loop {
        match start(config.clone()) {
            Err(error) if error.is_address_missing() || error.is_being_read() => {
                if !std::mem::replace(&mut is_waiting, true) {
                    let until = if error.is_being_read() { "" } else { " until this machine has the address" };
                    let status = format!("{error}. Waiting{until}");
                    notify(&format!("STATUS={}", status.replace('\n', " ")));
                    log_info(format_args!("{status}"));
                }
            }
            started => {
                signals.set_read_timeout(None).map_err(CommandError::context("listening for signals"))?;
                return started.map(Some).map_err(CommandError::new);
            }
        }
        signals.set_read_timeout(Some(ADDRESS_RETRY)).map_err(CommandError::context("listening for signals"))?;
        match signals.read_exact(&mut [0]) {
            Ok(()) => return Ok(None),
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {}
            Err(error) => return Err(CommandError(format!("listening for signals: {error}"))),
        }
    }
}

/// Raises the limit of open descriptors to the system's maximum. The usual soft limit of 1,024 is for programs that
/// call select(2).
fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    // If this fails, the node serves fewer clients.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

/// Returns a stream that gets a byte for each SIGTERM and SIGINT.
fn signals() -> Result<UnixStream, CommandError> {
    let failed = || CommandError::context("listening for signals");
    let (reader, writer) = UnixStream::pair().map_err(failed())?;
    for signal in [SIGTERM, SIGINT] {
        let writer = writer.try_clone().map_err(failed())?;
        signal_hook::low_level::pipe::register(signal, writer).map_err(failed())?;
    }
    // Handled without effect. SIGXFSZ arrives when the file behind standard error reaches the limit of file sizes; the
    // write then fails instead.
    signal_hook::flag::register(SIGXFSZ, Arc::new(AtomicBool::new(false))).map_err(failed())?;
    Ok(reader)
}
