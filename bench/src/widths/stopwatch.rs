//! Measures the time, the processor time and the peak memory of a step.
#![allow(unsafe_code, reason = "no safe interface gives the peak memory of a process that has ended")]

use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use plimsoll::local::Cluster;
use plimsoll::local::program::{CommandError, Interrupt};
use plimsoll::types::NodeId;
use rustix::process::{Pid, Signal, kill_process};
use rustix::time::{ClockId, clock_gettime};

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StepCost {
    pub(super) name: &'static str,
    pub(super) took: Duration,
    /// The time of the command and of all nodes.
    pub(super) processor: Duration,
    /// The peak resident memory of the command, and of the largest node since its start.
    pub(super) command_kib: u64,
    pub(super) node_kib: u64,
}

pub(super) struct Stopwatch<'a> {
    pub(super) interrupt: &'a Interrupt,
    pub(super) costs: Vec<StepCost>,
}

impl<'a> Stopwatch<'a> {
    pub(super) fn new(interrupt: &'a Interrupt) -> Stopwatch<'a> {
        Stopwatch { interrupt, costs: Vec::new() }
    }

    /// Times `cp` and `sync`. The first copy only fills the kernel's caches.
    pub(super) fn floor(&mut self, from: &Path, to: &Path) -> Result<(), CommandError> {
        let mut costs = Vec::new();
        for _ in 0..4 {
            let mut copy = Command::new("sh");
            copy.args(["-c", r#"cp --reflink=never "$0" "$1" && sync "$1""#]).args([from, to]);
            rustix::fs::sync();
            costs.push(run_to_end(&mut copy)?);
            fs::remove_file(to).map_err(CommandError::context(to.display()))?;
        }
        costs[1..].sort_by_key(|cost| cost.took);
        self.costs.push(StepCost { name: "cp and sync", ..costs[2] });
        Ok(())
    }

    /// Times `plimsoll` with these arguments.
    pub(super) fn command(
        &mut self,
        name: &'static str,
        cluster: &mut Cluster,
        arguments: &[&dyn AsRef<OsStr>],
    ) -> Result<(), CommandError> {
        self.step(name, cluster, |_| run_to_end(&mut plimsoll(arguments)?))
    }

    /// Like [`Stopwatch::command`], with the configuration of node 1.
    pub(super) fn configured(
        &mut self,
        name: &'static str,
        cluster: &mut Cluster,
        arguments: &[&dyn AsRef<OsStr>],
    ) -> Result<(), CommandError> {
        self.step(name, cluster, |cluster| configured(cluster, arguments))
    }

    /// Times work of this process, which counts as the command.
    pub(super) fn own(
        &mut self,
        name: &'static str,
        cluster: &mut Cluster,
        work: impl FnOnce(&Cluster) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        let processor = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default();
        self.step(name, cluster, |cluster| {
            reset_peak_memory()?;
            let before = processor();
            work(cluster)?;
            let command_kib = fs::read_to_string("/proc/self/status").ok().and_then(|status| peak_kib(&status));
            Ok(StepCost {
                processor: processor() - before,
                command_kib: command_kib.unwrap_or(0),
                ..StepCost::default()
            })
        })
    }

    /// Times any work beside a cluster. The work returns the cost of its command.
    pub(super) fn step(
        &mut self,
        name: &'static str,
        cluster: &mut Cluster,
        work: impl FnOnce(&mut Cluster) -> Result<StepCost, CommandError>,
    ) -> Result<(), CommandError> {
        self.interrupt.check()?;
        rustix::fs::sync();
        let before = processor_of_nodes(cluster);
        let begun = Instant::now();
        let failed = |CommandError(what)| format!("{name}: {what}");
        let cost = work(cluster).map_err(failed).map_err(|what| CommandError(what + &cluster.all_log_tails()))?;
        let took = begun.elapsed();
        let processor = cost.processor + processor_of_nodes(cluster).saturating_sub(before);
        let node_kib = node_files(cluster, "status").filter_map(|status| peak_kib(&status)).max().unwrap_or(0);
        self.costs.push(StepCost { name, took, processor, node_kib, ..cost });
        Ok(())
    }
}

/// Runs `plimsoll` with the configuration of node 1.
pub(super) fn configured(cluster: &Cluster, arguments: &[&dyn AsRef<OsStr>]) -> Result<StepCost, CommandError> {
    run_to_end(&mut plimsoll(&[arguments, &[&"--config", &cluster.config_path(NodeId(1))]].concat())?)
}

pub(super) fn plimsoll(arguments: &[&dyn AsRef<OsStr>]) -> Result<Command, CommandError> {
    let own = std::env::current_exe().map_err(CommandError::context("finding this program"))?;
    let mut command = Command::new(own.with_file_name("plimsoll"));
    command.args(arguments);
    Ok(command)
}

/// Runs a command that must succeed, and discards its output.
pub(super) fn run_to_end(command: &mut Command) -> Result<StepCost, CommandError> {
    RunningCommand::start(command)?.finish()
}

fn reset_peak_memory() -> Result<(), CommandError> {
    fs::write("/proc/self/clear_refs", "5").map_err(CommandError::context("resetting the peak memory"))
}

/// A command that is killed with this value, unless it has ended.
pub(super) struct RunningCommand {
    child: Option<Child>,
    begun: Instant,
}

impl RunningCommand {
    pub(super) fn start(command: &mut Command) -> Result<RunningCommand, CommandError> {
        // A child begins with the peak memory of its parent.
        reset_peak_memory()?;
        let begun = Instant::now();
        let spawned = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
        let child = spawned.map_err(CommandError::context(command.get_program().display()))?;
        Ok(RunningCommand { child: Some(child), begun })
    }

    /// Asks the command to end, and waits for its success.
    pub(super) fn interrupt(self) -> Result<StepCost, CommandError> {
        let child = self.child.as_ref().expect("the command runs");
        kill_process(Pid::from_child(child), Signal::TERM).map_err(CommandError::new)?;
        self.finish()
    }

    #[expect(clippy::zombie_processes, reason = "wait4 waits for the child")]
    fn finish(mut self) -> Result<StepCost, CommandError> {
        let mut child = self.child.take().expect("the command runs");
        let mut errors = String::new();
        child.stderr.take().expect("it is piped").read_to_string(&mut errors).map_err(CommandError::new)?;
        let mut status = 0;
        // SAFETY: zeros are a valid `rusage`, both pointers are valid for the call, and nobody else waits for the
        // child.
        let (waited, usage) = unsafe {
            let mut usage: libc::rusage = std::mem::zeroed();
            (libc::wait4(child.id().cast_signed(), &raw mut status, 0, &raw mut usage), usage)
        };
        if waited < 0 {
            return Err(CommandError::new(io::Error::last_os_error()));
        } else if status != 0 {
            return Err(CommandError(format!("the command has failed: {errors}")));
        }
        let time = |time: libc::timeval| Duration::new(time.tv_sec as u64, 1000 * time.tv_usec as u32);
        let processor = time(usage.ru_utime) + time(usage.ru_stime);
        let command_kib = usage.ru_maxrss as u64;
        Ok(StepCost { took: self.begun.elapsed(), processor, command_kib, ..StepCost::default() })
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}

/// Returns this file of each running node's directory in `/proc`.
fn node_files(cluster: &Cluster, name: &str) -> impl Iterator<Item = String> {
    let processes = cluster.ids().into_iter().filter_map(|id| cluster.pid(id));
    processes.filter_map(move |pid| fs::read_to_string(format!("/proc/{pid}/{name}")).ok())
}

fn processor_of_nodes(cluster: &Cluster) -> Duration {
    // The fields 14 and 15 count hundredths of a second. The name in field 2 may have spaces.
    let ticks = |stat: String| -> u64 {
        let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
        fields.skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum()
    };
    Duration::from_millis(10 * node_files(cluster, "stat").map(ticks).sum::<u64>())
}

fn peak_kib(status: &str) -> Option<u64> {
    status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse().ok()
}
