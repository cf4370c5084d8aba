//! Child processes.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Instant;

use crate::child::VARIABLE;
use crate::support::{KillOnDrop, PATIENCE};

pub(crate) struct Process {
    child: KillOnDrop,
    stdin: Option<ChildStdin>,
    lines: Receiver<String>,
    seen: Vec<String>,
    name: String,
}

impl Process {
    /// Starts a child, in a network namespace if one is given.
    pub(crate) fn start(name: &str, within: Option<&str>, args: &[String]) -> Process {
        let this = std::env::current_exe().unwrap();
        let mut command = match within {
            None => Command::new(&this),
            Some(namespace) => {
                let mut command = Command::new("ip");
                command.args(["netns", "exec", namespace]).arg(&this);
                command
            }
        };
        command.args(["--ignored", "--exact", "child", "--nocapture", "--test-threads=1"]);
        command.env(VARIABLE, args.join("\n"));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (sender, lines) = channel();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                // The test harness prints its own text before the first event.
                let Some((_, line)) = line.split_once("> ") else { continue };
                let _ = sender.send(line.to_owned());
            }
        });
        let stdin = child.stdin.take();
        Process { child: KillOnDrop(child), stdin, lines, seen: Vec::new(), name: name.to_owned() }
    }

    /// Waits for the next event that starts with `begin`, and skips others.
    #[track_caller]
    pub(crate) fn expect(&mut self, begin: &str) -> String {
        let until = Instant::now() + PATIENCE;
        while let Ok(line) = self.lines.recv_timeout(until.saturating_duration_since(Instant::now())) {
            self.seen.push(line.clone());
            if line.starts_with(begin) {
                return line;
            }
        }
        panic!("{} has not printed {begin:?}, but {:#?}", self.name, self.seen);
    }

    /// Stops the child, and waits until it has ended successfully.
    #[track_caller]
    pub(crate) fn end(mut self) {
        drop(self.stdin.take());
        self.expect("ended");
        assert!(self.child.wait().unwrap().success(), "{} has failed", self.name);
    }

    /// Requests the child's end. Its further events can still be expected.
    pub(crate) fn stop(&mut self) {
        drop(self.stdin.take());
    }

    pub(crate) fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    #[track_caller]
    pub(crate) fn assert_alive(&mut self) {
        assert_eq!(self.child.try_wait().unwrap(), None, "{} has ended", self.name);
    }
}

/// Returns the value of `name=number` in a line.
#[track_caller]
pub(crate) fn number(line: &str, name: &str) -> u64 {
    let value = line.split(' ').find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
    value.unwrap_or_else(|| panic!("{line:?} has no {name}")).parse().unwrap()
}

/// Returns a child's arguments for one end of a memif link.
pub(crate) fn memif(socket: &Path, role: &str, rest: &[&str]) -> Vec<String> {
    let own = if role == "server" { 1 } else { 2 };
    let mut args = vec![
        "eal=--no-huge".to_owned(),
        "eal=--no-pci".to_owned(),
        format!("eal=--vdev=net_memif0,role={role},id=0,socket={}", socket.display()),
        format!("port=net_memif0,10.9.0.{own},24"),
    ];
    args.extend(rest.iter().map(|&text| text.to_owned()));
    args
}
