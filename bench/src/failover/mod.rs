//! `plimsoll-bench failover`: time from the loss of a leader to the next commit, in turn with another build.

pub(crate) mod outage;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clap::{Args, ValueEnum};
use plimsoll::config::{LinkKind, RaftConfig};
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, print_line};
use plimsoll::local::{Cluster, ClusterOptions};
use serde_json::{Map, Value, json};

use self::outage::{Loss, VICTIM};
use crate::peers::stats::middle;

/// Kills in one run of the demo, and the seconds of that run.
const KILLS_PER_DEMO: u32 = 5;
const DEMO_SECONDS: &str = "3";

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// The `plimsoll` command of another build, which is measured in turn with this one
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Cases to measure, separated by commas
    #[arg(long, value_enum, value_delimiter = ',', default_values = ["memory", "demo", "stopped"])]
    cases: Vec<FailoverCase>,
    /// Lost leaders for each case and build, up to 1000; the result is their median
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
    kills: u32,
    /// Memory of the leader's buffers in the case `memory`, in MiB: a multiple of 4 from 16 to 65536
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(16..=65_536))]
    resident_mib: u64,
    /// Submits in flight in the case `demo`, up to 4096
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=4096))]
    outstanding: u32,
    /// Link between the nodes: rdma, dpdk, udp or tcp
    #[arg(long, default_value = "tcp")]
    link: LinkKind,
    /// Directory on the disk to measure, for the case `demo` [default: the system's directory for temporary files]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Directory in memory, for the other cases
    #[arg(long, value_name = "DIR", default_value = "/dev/shm")]
    memory_dir: PathBuf,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FailoverCase {
    /// kill -9 of a leader with much resident memory; the logs are in memory
    Memory,
    /// The kills of `plimsoll demo`; the logs are on disk
    Demo,
    /// A stopped leader, with raft.suspect_after_ms at one and a half heartbeats; the baseline runs without that key
    Stopped,
}

/// Milliseconds of each failover: for this build, and for the baseline if there is one.
type Times = Vec<Vec<f64>>;

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    let own = std::env::current_exe().map_err(CommandError::context("finding this program"))?;
    let mut programs = vec![own.with_file_name("plimsoll")];
    if let Some(baseline) = &arguments.baseline {
        programs.push(baseline.canonicalize().map_err(CommandError::context(baseline.display()))?);
    }
    let mut report = Map::new();
    for &case in &arguments.cases {
        let (name, times) = match case {
            FailoverCase::Memory => ("memory", lose_leaders(arguments, &programs, Loss::Kill, &interrupt)?),
            FailoverCase::Demo => ("demo", run_demos(arguments, &programs, &interrupt)?),
            FailoverCase::Stopped => ("stopped", lose_leaders(arguments, &programs, Loss::Stop, &interrupt)?),
        };
        let result = summarize(case, &times);
        if !arguments.json {
            print_line(&describe(name, &result));
        }
        report.insert(name.to_owned(), result);
    }
    if arguments.json {
        print_line(&Value::Object(report).to_string());
    }
    Ok(CommandResult::Passed)
}

/// Starts one cluster for each program, and lets them lose their leaders in turn.
fn lose_leaders(
    arguments: &Arguments,
    programs: &[PathBuf],
    loss: Loss,
    interrupt: &Interrupt,
) -> Result<Times, CommandError> {
    let mut clusters = Vec::new();
    for (at, program) in programs.iter().enumerate() {
        let started = start_cluster(arguments, program, loss, at == 0);
        clusters.push(started.map_err(CommandError::context(format!("starting a cluster of {}", program.display())))?);
    }
    let mut times = vec![Vec::new(); programs.len()];
    for _ in 0..arguments.kills {
        for (cluster, times) in clusters.iter_mut().zip(&mut times) {
            interrupt.check()?;
            times.push(outage::measure(cluster, loss)?.as_secs_f64() * 1e3);
        }
    }
    Ok(times)
}

fn start_cluster(arguments: &Arguments, program: &Path, loss: Loss, is_own: bool) -> std::io::Result<Cluster> {
    let directory = Cluster::fresh_directory(&arguments.memory_dir, "failover")?;
    let options = ClusterOptions { segment_mib: 16, links: vec![arguments.link], ..ClusterOptions::default() };
    let mut cluster = Cluster::new(program, &directory, &options)?;
    if loss == Loss::Kill {
        cluster.reconfigure(VICTIM, |config| config.memory.buffer_mib = arguments.resident_mib)?;
    } else if is_own {
        for id in cluster.ids() {
            cluster.reconfigure(id, |config| config.raft.suspect_after_ms = Some(3 * config.raft.heartbeat_ms / 2))?;
        }
    }
    cluster.start_all()?;
    cluster.await_leaders()?;
    Ok(cluster)
}

/// Runs the demo of each program in turn.
fn run_demos(arguments: &Arguments, programs: &[PathBuf], interrupt: &Interrupt) -> Result<Times, CommandError> {
    let mut times = vec![Vec::new(); programs.len()];
    for done in (0..arguments.kills).step_by(KILLS_PER_DEMO as usize) {
        for (program, times) in programs.iter().zip(&mut times) {
            interrupt.check()?;
            times.extend(run_demo(arguments, program, KILLS_PER_DEMO.min(arguments.kills - done))?);
        }
    }
    Ok(times)
}

fn run_demo(arguments: &Arguments, program: &Path, kills: u32) -> Result<Vec<f64>, CommandError> {
    let mut command = Command::new(program);
    command.args(["demo", "--json", "--seconds", DEMO_SECONDS, "--link", arguments.link.name()]);
    command.args(["--kills", &kills.to_string(), "--outstanding", &arguments.outstanding.to_string()]);
    if let Some(directory) = &arguments.dir {
        command.arg("--dir").arg(directory);
    }
    let output = command.output().map_err(CommandError::context(program.display()))?;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    match report["failover_ms"].as_array() {
        Some(times) if output.status.success() => Ok(times.iter().filter_map(Value::as_f64).collect()),
        _ => {
            let errors = String::from_utf8_lossy(&output.stderr);
            Err(CommandError(format!("{} demo failed ({}): {}", program.display(), output.status, errors.trim())))
        }
    }
}

fn summarize(case: FailoverCase, times: &Times) -> Value {
    let heartbeat = RaftConfig::default().heartbeat() * plimsoll::local::slowness();
    let mut result = json!({});
    for (build, times) in ["own", "baseline"].into_iter().zip(times) {
        let median_ms = middle(times.clone());
        result[build] = json!({ "median_ms": median_ms, "ms": times });
        if case == FailoverCase::Stopped {
            result[build]["heartbeats"] = json!(Duration::from_secs_f64(median_ms / 1e3).div_duration_f64(heartbeat));
        }
    }
    if let [own, baseline] = &times[..] {
        result["ratio"] = json!(middle(own.clone()) / middle(baseline.clone()));
    }
    result
}

fn describe(name: &str, result: &Value) -> String {
    let mut lines = Vec::new();
    for build in ["own", "baseline"] {
        let Some(median_ms) = result[build]["median_ms"].as_f64() else { continue };
        let times: Vec<f64> = result[build]["ms"].as_array().into_iter().flatten().filter_map(Value::as_f64).collect();
        let shortest = times.iter().copied().fold(f64::INFINITY, f64::min);
        let longest = times.iter().copied().fold(0.0, f64::max);
        let heartbeats = result[build]["heartbeats"].as_f64().map(|count| format!(", {count:.2} heartbeats"));
        lines.push(format!(
            "{name:<8} {build:<9} {median_ms:>8.2} ms, median of {} ({shortest:.2} to {longest:.2}){}",
            times.len(),
            heartbeats.unwrap_or_default()
        ));
    }
    lines.extend(result["ratio"].as_f64().map(|ratio| format!("{name:<8} {:<9} {ratio:>8.4}", "ratio")));
    lines.join("\n")
}
