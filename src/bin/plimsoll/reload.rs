//! `plimsoll reload`, and the node's end of it and of SIGHUP.
//!
//! A signal has no answer. The node therefore also listens at an abstract socket that is named after its process. A
//! connection requests a reload, and gets `ok` or `refused` in a first line, and then the lines for the operator.

use std::io::{self, Read as _, Write as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clap::Args;
use plimsoll::config::{Config, ConfigError};
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::node::{Level, ReloadReport, Reloader, log_answer, log_at};
use rustix::net::sockopt::socket_peercred;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use signal_hook::iterator::Signals;

use crate::common::print_error;
use crate::notify::notify;

/// Each silent peer delays the answer by some seconds.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// The name of the node's thread that answers the command.
const COMMANDS_THREAD: &str = "commands";

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Configuration of the node [default: $PLIMSOLL_CONFIG, or /etc/plimsoll/node.toml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Process of `plimsoll node`, instead of --config. A node that the command cannot reach gets SIGHUP
    #[arg(long, value_name = "ID", conflicts_with = "config", value_parser = clap::value_parser!(i32).range(1..))]
    pid: Option<i32>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let process = arguments.pid.map_or_else(|| find_process(arguments), Ok)?;
    let pid = Pid::from_raw(process);
    let connected = address_of(process).and_then(|address| UnixStream::connect_addr(&address)).ok();
    // Any process can take an abstract name.
    let Some(mut socket) = connected.filter(|socket| socket_peercred(socket).ok().map(|peer| peer.pid) == pid) else {
        let Some(pid) = pid.filter(|_| arguments.pid.is_some()) else {
            return Err(CommandError(format!(
                "no node answers in process {process}; run this where the node runs, or start the node. Let a program \
                 with an embedded node reload it"
            )));
        };
        check_needs_signal(process)?;
        kill_process(pid, Signal::HUP).map_err(CommandError::context(format!("process {process}")))?;
        print_line(&format!("process {process} takes no command, and has got SIGHUP; its log has the result"));
        return Ok(CommandResult::Passed);
    };
    let mut answer = String::new();
    socket.set_read_timeout(Some(ANSWER_TIMEOUT)).and_then(|()| socket.read_to_string(&mut answer)).map_err(
        |error| {
            let why =
                if error.kind() == io::ErrorKind::WouldBlock { "none within a minute" } else { &error.to_string() };
            CommandError(format!("the answer of process {process}: {why}; the node may still reload, so see its log"))
        },
    )?;
    match answer.split_once('\n') {
        Some(("ok", lines)) => print_line(lines.trim_end()),
        Some((_, why)) => {
            print_error(why.trim_end());
            return Ok(CommandResult::Failed);
        }
        None => return Err(CommandError("the node has ended during the reload; see its log".to_owned())),
    }
    Ok(CommandResult::Passed)
}

/// Fails if SIGHUP would end the process, or if the process can answer the command.
fn check_needs_signal(process: i32) -> Result<(), CommandError> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let caught = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigCgt:")?.trim(), 16).ok());
    // SIGHUP has the lowest bit.
    if caught.is_some_and(|signals| signals & 1 == 0) {
        return Err(CommandError(format!("process {process} is no running node; give the id of `plimsoll node`")));
    }
    let threads = std::fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    let mut names = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("comm")).ok());
    if names.any(|name| name.trim_end() == COMMANDS_THREAD) {
        return Err(CommandError(format!("process {process} has other namespaces; run this in the node's container")));
    }
    Ok(())
}

fn find_process(arguments: &Arguments) -> Result<i32, CommandError> {
    let lock = crate::places::load_node(arguments.config.as_deref())?.data_dir.join("lock");
    let advice = "start the node, and run this as root or as the node's user";
    let failed = |why: &dyn std::fmt::Display| CommandError(format!("{}: {why}; {advice}", lock.display()));
    let text = std::fs::read_to_string(&lock).map_err(|error| failed(&error))?;
    text.trim().parse().ok().filter(|process| *process > 0).ok_or_else(|| failed(&"names no process"))
}

fn address_of(process: i32) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("plimsoll-reload-{process}"))
}

/// Reloads a running node from its file.
pub(crate) struct NodeReloads {
    pub(crate) path: PathBuf,
    /// Whether `--busy-poll` overrides the file.
    pub(crate) busy_poll: bool,
    pub(crate) reloader: Reloader,
}

impl NodeReloads {
    /// Starts the threads that serve SIGHUP and the command, one reload at a time.
    pub(crate) fn serve(self, mut hangups: Signals) -> io::Result<()> {
        let for_signals = Arc::new(Mutex::new(self));
        let for_commands = Arc::clone(&for_signals);
        std::thread::Builder::new().name("reload".to_owned()).spawn(move || {
            for _ in hangups.forever() {
                for_signals.lock().unwrap_or_else(PoisonError::into_inner).reload("SIGHUP");
            }
        })?;
        // Containers that share their network may all run their node as process 1.
        let listener = match UnixListener::bind_addr(&address_of(std::process::id() as i32)?) {
            Ok(listener) => listener,
            Err(error) => {
                log_at(Level::Warning, format_args!("`plimsoll reload` cannot reach this node: {error}; use SIGHUP"));
                return Ok(());
            }
        };
        std::thread::Builder::new().name(COMMANDS_THREAD.to_owned()).spawn(move || {
            for socket in listener.incoming() {
                match socket {
                    Ok(socket) => for_commands.lock().unwrap_or_else(PoisonError::into_inner).answer(socket),
                    // The process lacks descriptors.
                    Err(_) => std::thread::park_timeout(Duration::from_millis(100)),
                }
            }
        })?;
        Ok(())
    }

    fn answer(&self, mut socket: UnixStream) {
        let is_allowed = socket_peercred(&socket).is_ok_and(|peer| peer.uid.is_root() || peer.uid == geteuid());
        let answer = if is_allowed {
            self.reload("reload")
        } else {
            "refused\nonly root and the node's user may reload it".to_owned()
        };
        // The command may have ended. The log has the result, too.
        let _ = socket.write_all(answer.as_bytes());
    }

    /// Reloads, and logs the result. Returns the answer for the command.
    fn reload(&self, cause: &str) -> String {
        notify("RELOADING=1");
        let answer = match self.apply() {
            Ok(report) => {
                let nodes: Vec<String> = report.moved.iter().map(ToString::to_string).collect();
                let addresses = if nodes.is_empty() {
                    "no member has a new address".to_owned()
                } else {
                    format!("loaded the addresses of node {}", nodes.join(" and node "))
                };
                let mut answer = "ok\n".to_owned();
                for line in ["certificates and roles are loaded", &addresses] {
                    log_answer(Level::Info, format_args!("{cause}: {line}"));
                    answer += &format!("{line}\n");
                }
                for warning in report.warnings() {
                    log_answer(Level::Warning, format_args!("{cause}: {warning}"));
                    answer += &format!("warning: {warning}\n");
                }
                notify("STATUS=");
                answer
            }
            Err(error) => {
                let why = format!("{error}; addresses, certificates and roles stay as they were");
                log_at(Level::Error, format_args!("{cause}: {why}"));
                notify(&format!("STATUS=the last reload has failed: {}", why.replace('\n', " ")));
                format!("refused\n{why}")
            }
        };
        notify("READY=1");
        answer
    }

    fn apply(&self) -> Result<ReloadReport, ConfigError> {
        let mut config = Config::load(&self.path)?;
        config.cpu.busy_poll |= self.busy_poll;
        self.reloader.apply(&config)
    }
}
