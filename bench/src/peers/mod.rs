//! `plimsoll-bench peers`: compares Plimsoll with etcd, Dragonboat and NuRaft. Each workload runs in alternating
//! rounds, with one cluster at a time. The results are medians over the rounds.
//!
//! The clients of Dragonboat and NuRaft run inside their leader, so they are compared with the takeover, which also
//! applies a record before it answers. etcd is compared with clients over TCP.

mod dragonboat;
mod etcd;
mod grpc;
pub(crate) mod kafka;
mod nuraft;
mod plimsoll;
mod process;
mod report;
pub(crate) mod stats;

use std::fmt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use ::plimsoll::local::program::Interrupt;
use clap::{Args, ValueEnum};
use rustix::thread::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity};
use serde_json::Value;

use crate::{floor, node_program};
use process::{TempDir, check_interrupt};
use stats::{RunStats, Workload};

#[derive(Args)]
pub(crate) struct Arguments {
    /// Duration of each workload in each round in seconds, up to 3600
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Rounds of each workload, up to 99; the result is their median
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=99))]
    rounds: u64,
    /// File for the results as JSON; "-" is standard output
    #[arg(long, value_name = "FILE")]
    json: Option<String>,
    /// Draws the latencies of two workloads into this directory, as SVG pictures
    #[arg(long, value_name = "DIR")]
    plots: Option<PathBuf>,
    /// Directory for the clusters' data, on the disk to measure [default: beside the executable]
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
    /// Size of each of Plimsoll's logs in MiB, a multiple of 32 from 128 on. The nodes create it before the load, which
    /// takes a second for 32 MiB. A follower's engine fails if it falls further behind
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(128..=1 << 20))]
    log_mib: u64,
    /// Plimsoll's nodes create their logs during the load, as in the first minutes of a cluster
    #[arg(long, conflicts_with = "log_mib")]
    new_logs: bool,
    /// Workloads instead of the usual ones, separated by commas: 1024x64x16 is 1024 B, 64 clients, 16 in flight each;
    /// 64@1000 is an open loop of 64 B, 1000 times a second
    #[arg(long, value_name = "WORKLOAD", value_delimiter = ',')]
    workloads: Vec<Workload>,
    /// Workloads of the part `tails` instead of the usual ones
    #[arg(long, value_name = "WORKLOAD", value_delimiter = ',')]
    tails: Vec<Workload>,
    /// Systems to measure, separated by commas
    #[arg(long, value_enum, value_delimiter = ',', default_values = DEFAULT_SYSTEMS)]
    systems: Vec<SystemName>,
    /// Parts to run, separated by commas [default: all, or the parts that --workloads and --tails name]
    #[arg(long, value_enum, value_delimiter = ',')]
    parts: Vec<Part>,
    /// Leaders to kill in each system, up to 99; the result is their median
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=99))]
    kills: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Throughput and latency of each workload, on all cores
    Workloads,
    /// Latency beside the disk's own, with all processes on one core: virtual machines pause when all cores are busy
    Tails,
    /// Time from kill -9 of the leader to the next commit, with Plimsoll's timeouts in all systems
    Failover,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum SystemName {
    /// Plimsoll with clients over TCP
    Plimsoll,
    /// Plimsoll with clients over rings in shared memory
    PlimsollRings,
    /// The takeover with bundles: a thread and a stream for each client, through `submit`
    BundlesSubmit,
    /// The takeover with bundles: a thread for each client, which owns a stream
    BundlesOwned,
    /// The takeover with bundles: one event loop, which applies the records itself
    BundlesLoop,
    /// The same event loop, with empty checkpoints and a log that keeps all later records
    BundlesLaps,
    /// The takeover without bundles: a thread and a stream for each client, through `submit`
    StreamsSubmit,
    /// The takeover without bundles: a thread for each client, which owns a stream
    StreamsOwned,
    /// The takeover without bundles: a thread for each client, and one stream
    StreamsShared,
    /// The takeover without bundles: one event loop on one stream
    StreamsLoop,
    /// etcd with clients over TCP
    Etcd,
    /// Dragonboat, with a goroutine for each submit in flight
    Dragonboat,
    /// NuRaft with one event loop. NURAFT_PREFIX names the directory in which it is installed [default: /usr/local]
    Nuraft,
    /// The second of three durable writes, without any system. Each workload that it can make adds it
    #[value(skip)]
    Disk,
}

impl SystemName {
    fn is_peer(self) -> bool {
        matches!(self, SystemName::Etcd | SystemName::Dragonboat | SystemName::Nuraft)
    }

    /// Whether the system's clients can make this load.
    fn can_run(self, workload: &Workload) -> bool {
        use SystemName::{BundlesLaps, BundlesLoop, Disk, Dragonboat, Nuraft, StreamsLoop};
        match workload.rate {
            Some(_) => matches!(self, BundlesLoop | BundlesLaps | StreamsLoop | Dragonboat | Nuraft | Disk),
            None => self != Disk || workload.clients == 1 && workload.outstanding == 1,
        }
    }
}

impl fmt::Display for SystemName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().as_ref().map_or("disk", |value| value.get_name()))
    }
}

/// One client for the latency, many for the throughput, and the long records of an engine.
const WORKLOADS: [Workload; 5] = [
    Workload::closed(64, 1, 1),
    Workload::closed(64, 64, 1),
    Workload::closed(64, 64, 16),
    Workload::closed(1024, 64, 16),
    Workload::closed(286_000, 1, 4),
];

const TAIL_WORKLOADS: [Workload; 3] =
    [Workload::closed(64, 1, 1), Workload::open(64, 1000), Workload::open(64, 50_000)];

const DEFAULT_SYSTEMS: [&str; 7] =
    ["bundles-loop", "nuraft", "bundles-submit", "dragonboat", "plimsoll-rings", "plimsoll", "etcd"];

type FailoverFn = dyn Fn(&Path) -> Result<Duration, String>;
type MeasureFn = dyn Fn(&Workload, u64, &Path) -> Result<(RunStats, Value), String>;

/// A system that is installed.
struct System {
    name: SystemName,
    version: String,
    /// Loads a fresh cluster for some seconds, with its data below the directory. Also returns the latencies of the
    /// disk and the network alone, if it measures them.
    measure: Box<MeasureFn>,
    /// Kills the leader of a fresh cluster, and returns the time until the next commit. A ring follows no leader.
    fail_over: Option<Box<FailoverFn>>,
}

/// The runs of one system.
struct SystemRuns {
    name: SystemName,
    rounds: Vec<RunStats>,
    floors: Vec<Value>,
}

struct WorkloadRuns {
    workload: Workload,
    systems: Vec<SystemRuns>,
}

/// The results of all parts.
#[derive(Default)]
struct Results {
    workloads: Vec<WorkloadRuns>,
    tails: Vec<WorkloadRuns>,
    /// Milliseconds of each failover, by system.
    failovers: Vec<(SystemName, Vec<f64>)>,
}

impl Arguments {
    fn has_part(&self, part: Part) -> bool {
        let is_default = match part {
            _ if self.workloads.is_empty() && self.tails.is_empty() => true,
            Part::Workloads => !self.workloads.is_empty(),
            Part::Tails => !self.tails.is_empty(),
            Part::Failover => false,
        };
        if self.parts.is_empty() { is_default } else { self.parts.contains(&part) }
    }
}

/// Runs the parts. Prints the tables, and writes the JSON and the pictures if requested.
pub(crate) fn run(arguments: &Arguments) -> Result<(), String> {
    process::watch_signals()?;
    let mut systems = systems(arguments)?;
    let scratch = TempDir::new_in(&parent_directory(arguments)?)?;
    let mut results = Results::default();
    if arguments.has_part(Part::Workloads) || arguments.has_part(Part::Tails) {
        systems.extend(disk().inspect_err(|error| eprintln!("skipped: {error}")));
    }
    if arguments.has_part(Part::Workloads) {
        let workloads = if arguments.workloads.is_empty() { &WORKLOADS[..] } else { &arguments.workloads };
        for &workload in workloads {
            results.workloads.push(measure(arguments, &systems, workload, scratch.path())?);
        }
    }
    if arguments.has_part(Part::Tails) {
        let workloads = if arguments.tails.is_empty() { &TAIL_WORKLOADS[..] } else { &arguments.tails };
        for &workload in workloads {
            let mut tails = on_one_core(|| measure(arguments, &systems, workload, scratch.path()))??;
            for system in &mut tails.systems {
                // The floor of the network needs two cores.
                system.floors.clear();
            }
            results.tails.push(tails);
        }
    }
    if arguments.has_part(Part::Failover) {
        results.failovers = kill_leaders(arguments, &systems, scratch.path())?;
    }
    report::write(arguments, &systems, &results)
}

fn measure(
    arguments: &Arguments,
    systems: &[System],
    workload: Workload,
    scratch: &Path,
) -> Result<WorkloadRuns, String> {
    let (systems, unable): (Vec<_>, Vec<_>) = systems.iter().partition(|system| system.name.can_run(&workload));
    for system in unable.into_iter().filter(|system| system.name != SystemName::Disk) {
        eprintln!("skipped: {} cannot make the load {workload}", system.name);
    }
    let unmeasured = systems.iter().map(|system| SystemRuns { name: system.name, rounds: vec![], floors: vec![] });
    let mut measured: Vec<SystemRuns> = unmeasured.collect();
    for round in 1..=arguments.rounds {
        for (system, runs) in systems.iter().zip(&mut measured) {
            report::progress(&workload, round, arguments.rounds, system.name);
            let own = TempDir::new_in(scratch)?;
            let (stats, floor) = (system.measure)(&workload, arguments.seconds, own.path())?;
            runs.rounds.push(stats);
            runs.floors.extend(Some(floor).filter(|floor| !floor.is_null()));
            check_interrupt()?;
        }
    }
    Ok(WorkloadRuns { workload, systems: measured })
}

/// Runs `measure` on one core. The threads and processes that it starts inherit that core.
fn on_one_core<T>(measure: impl FnOnce() -> T) -> Result<T, String> {
    let all = sched_getaffinity(None).map_err(|error| format!("cannot read the cores of this thread: {error}"))?;
    let mut one = CpuSet::new();
    one.set(sched_getcpu());
    sched_setaffinity(None, &one).map_err(|error| format!("cannot move to one core: {error}"))?;
    let result = measure();
    sched_setaffinity(None, &all).map_err(|error| format!("cannot return to all cores: {error}"))?;
    Ok(result)
}

fn kill_leaders(
    arguments: &Arguments,
    systems: &[System],
    scratch: &Path,
) -> Result<Vec<(SystemName, Vec<f64>)>, String> {
    let systems: Vec<_> = systems.iter().filter_map(|system| Some((system.name, system.fail_over.as_ref()?))).collect();
    let mut failovers: Vec<_> = systems.iter().map(|(name, _)| (*name, Vec::new())).collect();
    for _ in 0..arguments.kills {
        for ((_, fail_over), (_, times)) in systems.iter().zip(&mut failovers) {
            let own = TempDir::new_in(scratch)?;
            times.push(fail_over(own.path())?.as_secs_f64() * 1e3);
            check_interrupt()?;
        }
    }
    Ok(failovers)
}

/// Finds the requested systems. Prints their versions, and the reason for each that is left out.
fn systems(arguments: &Arguments) -> Result<Vec<System>, String> {
    let mut systems = Vec::new();
    for name in &arguments.systems {
        match find(*name, arguments) {
            Ok(system) => {
                eprintln!("{} {}: three processes, every commit flushed", system.name, system.version);
                systems.push(system);
            }
            // Without the program that this benchmark is for, there is nothing to compare.
            Err(error) if !name.is_peer() => return Err(error),
            Err(error) => eprintln!("skipped: {error}"),
        }
    }
    if systems.is_empty() { Err("no system to measure; see the messages above".to_owned()) } else { Ok(systems) }
}

fn find(name: SystemName, arguments: &Arguments) -> Result<System, String> {
    Ok(match name {
        SystemName::Plimsoll => System { fail_over: Some(Box::new(plimsoll::fail_over)), ..own(name, arguments)? },
        SystemName::Etcd => {
            let etcd = Rc::new(etcd::find()?);
            let for_failover = Rc::clone(&etcd);
            System {
                name,
                version: etcd.version.clone(),
                measure: Box::new(move |workload, seconds, directory| {
                    Ok((etcd::measure(&etcd, workload, seconds, directory)?, Value::Null))
                }),
                fail_over: Some(Box::new(move |directory| etcd::fail_over(&for_failover, directory))),
            }
        }
        SystemName::Dragonboat => {
            let dragonboat = Rc::new(dragonboat::build()?);
            let for_failover = Rc::clone(&dragonboat);
            System {
                name,
                version: dragonboat.version.clone(),
                measure: Box::new(move |workload, seconds, directory| {
                    Ok((dragonboat::measure(&dragonboat, workload, seconds, directory)?, Value::Null))
                }),
                fail_over: Some(Box::new(move |directory| dragonboat::fail_over(&for_failover, directory))),
            }
        }
        SystemName::Nuraft => {
            let program = nuraft::build()?;
            System {
                name,
                // Its headers state no version.
                version: "as installed".to_owned(),
                measure: Box::new(move |workload, seconds, directory| {
                    Ok((nuraft::measure(&program, workload, seconds, directory)?, Value::Null))
                }),
                fail_over: None,
            }
        }
        _ => own(name, arguments)?,
    })
}

/// Returns Plimsoll with the clients of this name.
fn own(name: SystemName, arguments: &Arguments) -> Result<System, String> {
    node_program::build()?;
    let created_mib = (!arguments.new_logs).then_some(arguments.log_mib);
    let measure = move |workload: &Workload, seconds: u64, directory: &Path| {
        plimsoll::measure(name, workload, seconds, directory, created_mib)
    };
    Ok(System { name, version: env!("CARGO_PKG_VERSION").to_owned(), measure: Box::new(measure), fail_over: None })
}

/// Returns the disk alone, as a system.
fn disk() -> Result<System, String> {
    io_uring::IoUring::new(1).map_err(|error| format!("the disk's own tail needs io_uring: {error}"))?;
    let interrupt = Interrupt::listen().map_err(|error| error.0)?;
    let measure = move |workload: &Workload, seconds: u64, directory: &Path| {
        let duration = Duration::from_secs(seconds);
        let latencies =
            floor::majority_at(directory, 3, workload.rate, duration, &interrupt).map_err(|error| error.0)?;
        Ok((RunStats::of(&latencies, duration), Value::Null))
    };
    Ok(System { name: SystemName::Disk, version: String::new(), measure: Box::new(measure), fail_over: None })
}

/// Returns the directory for the data. Rejects filesystems in memory, where a flush costs nothing.
fn parent_directory(arguments: &Arguments) -> Result<PathBuf, String> {
    let own = std::env::current_exe().map_err(|error| format!("finding this program: {error}"))?;
    let directory = arguments.directory.clone().or_else(|| own.parent().map(Path::to_owned)).unwrap_or_default();
    let directory =
        directory.canonicalize().map_err(|error| format!("no directory {}: {error}", directory.display()))?;
    const TMPFS_MAGIC: u64 = 0x0102_1994;
    const RAMFS_MAGIC: u64 = 0x8584_58f6;
    let system = rustix::fs::statfs(&directory).map_err(|error| format!("{}: {error}", directory.display()))?;
    if matches!(system.f_type as u64, TMPFS_MAGIC | RAMFS_MAGIC) {
        return Err(format!("{} is in memory; give a directory on a disk with --directory", directory.display()));
    }
    Ok(directory)
}
