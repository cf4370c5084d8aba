//! A process of the bank, as the demo sees it.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc::Sender;
use std::thread::JoinHandle;
use std::time::Instant;

use plimsoll::local::program::CommandError;
use plimsoll::{Cluster, NodeId};

use super::server::BankMessage;

/// A line of a process, with the time of its arrival.
pub(super) struct BankEvent {
    pub(super) node: NodeId,
    pub(super) at: Instant,
    pub(super) message: serde_json::Result<BankMessage>,
}

/// Dropping it kills the process with SIGKILL, and waits until all its lines are passed on.
pub(super) struct BankProcess {
    node: NodeId,
    child: Child,
    reader: Option<JoinHandle<()>>,
}

impl BankProcess {
    pub(super) fn start(
        cluster: &Cluster,
        node: NodeId,
        outstanding: u32,
        events: Sender<BankEvent>,
    ) -> Result<BankProcess, CommandError> {
        let log_path = cluster.config_path(node).with_extension("log");
        let log = File::options().create(true).append(true).open(&log_path);
        let log = log.map_err(CommandError::context(log_path.display()))?;
        let mut command = Command::new(cluster.program());
        command.args(["demo", "--outstanding", &outstanding.to_string(), "--bank-process"]);
        command.arg(cluster.config_path(node));
        // Ctrl-C reaches only the demo, which then ends its processes.
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log).process_group(0);
        let child = command.spawn().map_err(CommandError::context("starting an engine"))?;
        let mut process = BankProcess { node, child, reader: None };
        let output = process.child.stdout.take().expect("the output is a pipe");
        let reader = std::thread::Builder::new().spawn(move || forward(node, output, &events));
        process.reader = Some(reader.map_err(CommandError::context("starting a thread"))?);
        Ok(process)
    }

    /// Lets the process take its next step: it first ends the load, and then sends its tables.
    pub(super) fn advance(&mut self) -> Result<(), CommandError> {
        let input = self.child.stdin.as_mut().expect("the input is a pipe");
        input.write_all(b"\n").map_err(CommandError::context(format!("writing to engine {}", self.node)))
    }

    pub(super) fn check_running(&mut self) -> Result<(), CommandError> {
        match self.child.try_wait().map_err(CommandError::context("waiting for an engine"))? {
            Some(status) => Err(CommandError(format!("engine {} has exited ({status})", self.node))),
            None => Ok(()),
        }
    }
}

impl Drop for BankProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if let Some(reader) = self.reader.take() {
            let _ = reader.join();
        }
    }
}

fn forward(node: NodeId, output: ChildStdout, events: &Sender<BankEvent>) {
    let mut output = BufReader::new(output);
    let mut line = Vec::new();
    // A kill may cut the last line.
    while output.read_until(b'\n', &mut line).is_ok() && line.ends_with(b"\n") {
        let _ = events.send(BankEvent { node, at: Instant::now(), message: serde_json::from_slice(&line) });
        line.clear();
    }
}
