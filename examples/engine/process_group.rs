//! The three processes as the coordinator controls them: starting, killing, commands and state reports.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use plimsoll::{Cluster, Epoch, NodeId, Stamp, Timestamp};
use rustix::process::{Pid, Signal};

use crate::common::{EngineError, Settings};

/// Limit for steps that normally take moments.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ProcessState {
    pub(crate) applied: Stamp,
    pub(crate) repeated: u64,
    /// Records that the takeover has reported as dead.
    pub(crate) dead: u64,
    /// Records that several threads have applied together.
    pub(crate) parallel: u64,
    /// The current tenure's epoch plus 1; 0: none.
    pub(crate) tenure: u64,
    pub(crate) served: u64,
    /// Whether the process has continued from a checkpoint.
    pub(crate) has_resumed: bool,
    /// Whether the process begins no transactions, and has applied all that it has answered.
    pub(crate) is_idle: bool,
}

struct ProcessHandle {
    child: Child,
    incarnation: u32,
    state: ProcessState,
    has_dumped: bool,
    /// Whether the coordinator has killed the process.
    is_killed: bool,
}

pub(crate) struct ProcessGroup<'a> {
    settings: &'a Settings,
    pub(crate) cluster: &'a Cluster,
    members: Vec<ProcessHandle>,
    sender: Sender<(usize, u32, String)>,
    lines: Receiver<(usize, u32, String)>,
}

impl<'a> ProcessGroup<'a> {
    pub(crate) fn start(settings: &'a Settings, cluster: &'a Cluster) -> Result<ProcessGroup<'a>, EngineError> {
        let (sender, lines) = channel();
        let mut members = ProcessGroup { settings, cluster, members: Vec::new(), sender, lines };
        for id in cluster.ids() {
            let member = members.spawn(id, 0)?;
            members.members.push(member);
        }
        Ok(members)
    }

    fn spawn(&self, id: NodeId, incarnation: u32) -> Result<ProcessHandle, EngineError> {
        let directory = self.cluster.directory();
        let program = std::env::current_exe().map_err(EngineError::context("finding this program"))?;
        let log = File::options()
            .create(true)
            .append(true)
            .open(directory.join(format!("node-{id}.log")))
            .map_err(EngineError::new)?;
        let mut child = Command::new(program)
            .args(["--process".as_ref(), self.cluster.config_path(id).as_os_str()])
            .args(["--incarnation", &incarnation.to_string()])
            .args(self.settings.arguments(directory))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .map_err(EngineError::context("starting a process"))?;
        let stdout = child.stdout.take().ok_or_else(|| EngineError("a process has no pipe".to_owned()))?;
        let (sender, at) = (self.sender.clone(), id.0 as usize - 1);
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if sender.send((at, incarnation, line)).is_err() {
                    return;
                }
            }
        });
        Ok(ProcessHandle { child, incarnation, state: ProcessState::default(), has_dumped: false, is_killed: false })
    }

    /// Receives state reports until `found` returns a value.
    pub(crate) fn wait_for<T>(
        &mut self,
        what: &str,
        mut found: impl FnMut(&[ProcessState]) -> Option<T>,
    ) -> Result<T, EngineError> {
        let until = Instant::now() + TIMEOUT;
        loop {
            let states: Vec<ProcessState> = self.members.iter().map(|member| member.state).collect();
            if let Some(found) = found(&states) {
                return Ok(found);
            }
            if Instant::now() > until {
                return Err(EngineError(format!("{what}: timed out after {TIMEOUT:?}; last states: {states:#?}")));
            }
            self.receive_line()?;
        }
    }

    fn receive_line(&mut self) -> Result<(), EngineError> {
        let (at, incarnation, line) = match self.lines.recv_timeout(Duration::from_millis(100)) {
            Ok(received) => received,
            Err(RecvTimeoutError::Timeout) => return self.check_running(),
            Err(RecvTimeoutError::Disconnected) => {
                return Err(EngineError("all processes have closed their pipes".to_owned()));
            }
        };
        let member = &mut self.members[at];
        if member.incarnation == incarnation && !member.is_killed {
            let words: Vec<&str> = line.split(' ').collect();
            match words.as_slice() {
                ["state", numbers @ ..] => member.state = parse_state(numbers)?,
                ["dumped"] => member.has_dumped = true,
                _ => return Err(EngineError(format!("unexpected line of process {}: {line:?}", at + 1))),
            }
        }
        Ok(())
    }

    fn check_running(&mut self) -> Result<(), EngineError> {
        for (member, id) in self.members.iter_mut().zip(1..) {
            if let Some(status) = member.child.try_wait().map_err(EngineError::new)?.filter(|_| !member.is_killed) {
                let log = self.cluster.log_tail(NodeId(id));
                return Err(EngineError(format!("process {id} has ended by itself ({status}):\n{log}")));
            }
        }
        Ok(())
    }

    /// Kills a process with SIGKILL. Returns its last state.
    pub(crate) fn kill(&mut self, at: usize) -> Result<ProcessState, EngineError> {
        let member = &mut self.members[at];
        member.child.kill().map_err(EngineError::new)?;
        member.child.wait().map_err(EngineError::new)?;
        member.is_killed = true;
        Ok(std::mem::take(&mut member.state))
    }

    /// Starts a killed process again on its data directory.
    pub(crate) fn restart(&mut self, at: usize) -> Result<(), EngineError> {
        let incarnation = self.members[at].incarnation + 1;
        self.members[at] = self.spawn(NodeId(at as u32 + 1), incarnation)?;
        Ok(())
    }

    pub(crate) fn signal(&self, at: usize, signal: Signal) -> Result<(), EngineError> {
        let pid = Pid::from_child(&self.members[at].child);
        rustix::process::kill_process(pid, signal).map_err(EngineError::context(format!("process {}", at + 1)))
    }

    pub(crate) fn send_command_to_all(&mut self, command: &str) -> Result<(), EngineError> {
        (0..self.members.len()).try_for_each(|at| self.send_command(at, command))
    }

    pub(crate) fn send_command(&mut self, at: usize, command: &str) -> Result<(), EngineError> {
        let stdin = self.members[at].child.stdin.as_mut();
        let stdin = stdin.ok_or_else(|| EngineError("a process has no pipe".to_owned()))?;
        writeln!(stdin, "{command}").map_err(EngineError::context(format!("sending {command:?} to process {}", at + 1)))
    }

    /// Returns each process's tables as text.
    pub(crate) fn dump_all(&mut self) -> Result<Vec<String>, EngineError> {
        let path = |at: usize| self.cluster.directory().join(format!("tables-{}", at + 1));
        let paths: Vec<_> = (0..self.members.len()).map(path).collect();
        for (at, path) in paths.iter().enumerate() {
            self.send_command(at, &format!("dump {}", path.display()))?;
        }
        while self.members.iter().any(|member| !member.has_dumped) {
            self.receive_line()?;
        }
        paths.iter().map(|path| std::fs::read_to_string(path).map_err(EngineError::context(path.display()))).collect()
    }

    pub(crate) fn stop(mut self) -> Result<(), EngineError> {
        self.send_command_to_all("stop")?;
        for (member, id) in self.members.iter_mut().zip(1..) {
            let status = member.child.wait().map_err(EngineError::new)?;
            if !status.success() {
                let log = self.cluster.log_tail(NodeId(id));
                return Err(EngineError(format!("process {id} failed while stopping ({status}):\n{log}")));
            }
        }
        Ok(())
    }
}

impl Drop for ProcessGroup<'_> {
    fn drop(&mut self) {
        for member in &mut self.members {
            let _ = member.child.kill();
            let _ = member.child.wait();
        }
    }
}

fn parse_state(numbers: &[&str]) -> Result<ProcessState, EngineError> {
    let parsed: Result<Vec<u64>, _> = numbers.iter().map(|number| number.parse()).collect();
    let wrong = || EngineError(format!("invalid state report of a process: {numbers:?}"));
    let Ok(&[epoch, timestamp, repeated, dead, parallel, tenure, served, resumed, idle]) = parsed.as_deref() else {
        return Err(wrong());
    };
    let applied = Stamp::new(Epoch(u32::try_from(epoch).map_err(|_| wrong())?), Timestamp(timestamp));
    Ok(ProcessState {
        applied,
        repeated,
        dead,
        parallel,
        tenure,
        served,
        has_resumed: resumed == 1,
        is_idle: idle == 1,
    })
}
