//! Temporary directories, waits, child processes and skips, for unit tests and integration tests.
//!
//! The library includes this file, too, so it names nothing of the crate.
#![allow(dead_code, reason = "each test program uses a part")]
#![allow(clippy::unwrap_used)]

use std::fmt::Display;
use std::io::Write as _;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

pub(crate) use tempfile::TempDir;

/// Limit for events that normally take moments. It is generous, because the machine may be busy.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Longest pause between two attempts of a wait.
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// Creates a directory that is removed when the value is dropped. Its path is short enough for Unix sockets.
pub(crate) fn temp_dir() -> TempDir {
    temp_dir_in(std::env::temp_dir())
}

/// Creates a directory under `parent` that is removed when the value is dropped.
pub(crate) fn temp_dir_in(parent: impl AsRef<Path>) -> TempDir {
    TempDir::with_prefix_in("plimsoll-", parent).unwrap()
}

/// Creates a directory for a `Cluster`, which removes it. The paths in the nodes' messages then contain `name`.
pub(crate) fn cluster_dir(name: &str) -> PathBuf {
    TempDir::with_prefix(format!("plimsoll-{name}-")).unwrap().keep()
}

/// Lets one test of a program at a time run, if it depends on timing or needs the whole machine.
pub(crate) fn turn() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Waits until `is_true` returns true. Fails after [`PATIENCE`].
#[track_caller]
pub(crate) fn wait_for(what: impl Display, mut is_true: impl FnMut() -> bool) {
    wait_for_some(what, || is_true().then_some(()));
}

/// Waits until `find` returns a value. Fails after [`PATIENCE`].
#[track_caller]
pub(crate) fn wait_for_some<T>(what: impl Display, find: impl FnMut() -> Option<T>) -> T {
    wait_within(PATIENCE, what, find)
}

/// Waits until `find` returns a value. Fails after `limit`, which an emulated machine multiplies by its slowness.
/// Formats `what` only then, so `fmt::from_fn` can add the state at that time.
#[track_caller]
pub(crate) fn wait_within<T>(limit: Duration, what: impl Display, mut find: impl FnMut() -> Option<T>) -> T {
    let slowness = std::env::var("PLIMSOLL_EMULATED_SLOWNESS").map_or(1, |factor| factor.parse().unwrap());
    let until = Instant::now() + limit * slowness;
    let mut pause = Duration::from_millis(1);
    loop {
        if let Some(found) = find() {
            return found;
        }
        assert!(Instant::now() < until, "timed out: {what}");
        std::thread::sleep(pause);
        pause = PAUSE_MAX.min(2 * pause);
    }
}

/// A child process that is killed when the value is dropped, so that a failed test leaves none behind.
#[derive(Debug)]
pub(crate) struct KillOnDrop(pub(crate) Child);

impl Deref for KillOnDrop {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for KillOnDrop {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the resident memory of a process.
pub(crate) fn resident_bytes(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    1024 * line.trim().trim_end_matches(" kB").parse::<u64>().unwrap()
}

/// Reports that the current test, or a part of it, does not run because the machine lacks something. With
/// `PLIMSOLL_NO_SKIPS=1` the test fails instead.
#[track_caller]
pub(crate) fn skip(lacks: impl Display) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    let is_required = std::env::var("PLIMSOLL_NO_SKIPS").is_ok_and(|value| value == "1");
    assert!(!is_required, "{test} needs {lacks}; with PLIMSOLL_NO_SKIPS=1 no test may be skipped");
    // The harness captures the print macros, but no direct write.
    let _ = std::io::stderr().write_all(format!("SKIPPED {test}: needs {lacks}\n").as_bytes());
}

/// Returns the value, or skips for lack of `what`.
#[track_caller]
pub(crate) fn require<T>(what: &str, found: Result<T, impl Display>) -> Option<T> {
    if let Err(error) = &found {
        skip(format_args!("{what} ({error})"));
    }
    found.ok()
}

/// Runs a command that prepares a test. Returns its output, or skips for lack of `what` if the command fails.
#[track_caller]
pub(crate) fn require_success(what: &str, command: &mut Command) -> Option<String> {
    let outcome = match command.output() {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Ok(output) => Err(String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or("it failed").to_owned()),
        Err(error) => Err(format!("{}: {error}", command.get_program().display())),
    };
    require(what, outcome)
}

/// Returns whether the program is installed, and skips if it is not.
#[track_caller]
pub(crate) fn has_program(name: &str) -> bool {
    let version = match name {
        "openssl" => "version",
        "haproxy" => "-v",
        _ => "--version",
    };
    require_success(&format!("the program {name}"), Command::new(name).arg(version)).is_some()
}
