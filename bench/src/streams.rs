//! `plimsoll-bench streams`: the resident memory and the failover of engines with many streams, beside one stream.
//!
//! Each of three processes has an embedded node and an engine without tables. Every measurement has a new cluster.

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::{Args, ValueEnum};
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, print_line};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::log::Reclaim;
use plimsoll::node::Config;
use plimsoll::types::NodeId;
use serde_json::{Map, Value, json};

use crate::engine_process::{APPLIED_LINE, EnginePlan, PATIENCE, SAFE_LINE};
use crate::flat::resident_kib;
use crate::peers::stats::middle;

/// Duration of the load before a leader is killed.
const WARM_UP: Duration = Duration::from_millis(500);

/// Time for which the engines are idle before their memory is read.
const IDLE_TIME: Duration = Duration::from_secs(1);

const POLL_PERIOD: Duration = Duration::from_millis(20);

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Parts to run, separated by commas
    #[arg(long, value_enum, value_delimiter = ',', default_values = ["memory", "failover"])]
    parts: Vec<StreamsPart>,
    /// Streams of the part `memory`, up to 65536
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(2..=65_536))]
    idle_streams: u32,
    /// Each engine owns its idle streams
    #[arg(long)]
    owned: bool,
    /// Streams of the part `failover`, up to 64
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(2..=64))]
    busy_streams: u32,
    /// Leaders to kill for each number of streams, up to 99; the result is their median
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..=99))]
    kills: u32,
    /// Each stream is a shard, and the cluster has no bundles
    #[arg(long)]
    without_bundles: bool,
    /// Directory for the clusters' data [default: the system's directory for temporary files]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum StreamsPart {
    /// Resident memory of the largest process, after 64 transactions in the first stream
    Memory,
    /// Time from kill -9 of the leading process until 64 transactions of the next leader are safe, over all streams
    Failover,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    let mut report = Map::new();
    let mut lines = Vec::new();
    if arguments.parts.contains(&StreamsPart::Memory) {
        let streams = arguments.idle_streams;
        let one = resident_mib(arguments, 1, &interrupt)?;
        let many = resident_mib(arguments, streams, &interrupt)?;
        let more = many - one;
        lines.push(format!("resident: {one:.1} MiB with one stream, {many:.1} MiB with {streams}: {more:+.1} MiB"));
        report.insert("resident_mib".into(), json!({ "streams": streams, "one": one, "many": many, "more": more }));
    }
    if arguments.parts.contains(&StreamsPart::Failover) {
        let streams = arguments.busy_streams;
        let mut with_one = Vec::new();
        let mut with_many = Vec::new();
        for _ in 0..arguments.kills {
            with_one.push(failover_ms(arguments, 1, &interrupt)?);
            with_many.push(failover_ms(arguments, streams, &interrupt)?);
        }
        let one = middle(with_one.clone());
        let many = middle(with_many.clone());
        let ratio = many / one;
        lines.push(format!("failover, median: {one:.1} ms with one stream, {many:.1} ms with {streams}: {ratio:.2}x"));
        let times = json!({ "streams": streams, "one": with_one, "many": with_many, "ratio": ratio });
        report.insert("failover_ms".into(), times);
    }
    print_line(&if arguments.json { Value::Object(report).to_string() } else { lines.join("\n") });
    Ok(CommandResult::Passed)
}

fn tune_for_shards(config: &mut Config) {
    config.log.reclaim = Reclaim::Oldest;
    config.engine.streams = true;
}

fn tune_for_bundles(config: &mut Config) {
    tune_for_shards(config);
    config.engine.bundles = true;
}

/// Starts a cluster, and waits until all engines have applied a transaction.
fn start(arguments: &Arguments, plan: &EnginePlan, interrupt: &Interrupt) -> Result<Cluster, CommandError> {
    let within = arguments.dir.clone().unwrap_or_else(std::env::temp_dir);
    let directory = Cluster::fresh_directory(&within, "streams").map_err(CommandError::context(within.display()))?;
    let mut options = ClusterOptions { segment_mib: 16, tune: tune_for_bundles, ..ClusterOptions::default() };
    if arguments.without_bundles {
        options = ClusterOptions { shards: plan.streams, tune: tune_for_shards, ..options };
    }
    let created = Cluster::new("".as_ref(), &directory, &options).inspect_err(|_| {
        let _ = std::fs::remove_dir_all(&directory);
    });
    let mut cluster = created.map_err(CommandError::context("configuring the nodes"))?;
    plan.install(&mut cluster)?;
    cluster.start_all().map_err(CommandError::context("starting a cluster"))?;
    let have_applied = |cluster: &Cluster| cluster.ids().into_iter().all(|id| cluster.log(id).contains(APPLIED_LINE));
    await_found(&mut cluster, interrupt, |cluster| latest_leader(cluster).filter(|_| have_applied(cluster)))?;
    Ok(cluster)
}

fn resident_mib(arguments: &Arguments, streams: u32, interrupt: &Interrupt) -> Result<f64, CommandError> {
    let plan =
        EnginePlan { rounds: 1, used_streams: 1, owns_idle_streams: arguments.owned, ..EnginePlan::following(streams) };
    let mut cluster = start(arguments, &plan, interrupt)?;
    std::thread::sleep(IDLE_TIME);
    check(&mut cluster, interrupt)?;
    Ok(resident_kib(&cluster)?.into_iter().max().unwrap_or_default() as f64 / 1024.0)
}

fn failover_ms(arguments: &Arguments, streams: u32, interrupt: &Interrupt) -> Result<f64, CommandError> {
    let plan = EnginePlan { rounds: u64::MAX, ..EnginePlan::following(streams) };
    let mut cluster = start(arguments, &plan, interrupt)?;
    std::thread::sleep(WARM_UP);
    let (_, leader) = await_found(&mut cluster, interrupt, latest_leader)?;
    let killed_at = SystemTime::now();
    cluster.kill_without_waiting(leader).map_err(CommandError::new)?;
    let outage = await_found(&mut cluster, interrupt, |cluster| {
        let (safe_at, _) = latest_leader(cluster).filter(|(_, next)| *next != leader)?;
        safe_at.duration_since(killed_at).ok()
    })?;
    Ok(outage.as_secs_f64() * 1e3)
}

/// Returns the engine whose first round was safe most recently, after the time of that event.
fn latest_leader(cluster: &Cluster) -> Option<(SystemTime, NodeId)> {
    let latest_of = |id| {
        let log = cluster.log(id);
        let whole_lines = &log[..log.rfind('\n')?];
        let nanos = whole_lines.lines().rev().find_map(|line| line.split_once(SAFE_LINE)?.1.parse().ok())?;
        Some((UNIX_EPOCH + Duration::from_nanos(nanos), id))
    };
    cluster.ids().into_iter().filter_map(latest_of).max()
}

fn await_found<T>(
    cluster: &mut Cluster,
    interrupt: &Interrupt,
    find: impl Fn(&Cluster) -> Option<T>,
) -> Result<T, CommandError> {
    let until = Instant::now() + PATIENCE;
    while Instant::now() < until {
        if let Some(found) = find(cluster) {
            return Ok(found);
        }
        check(cluster, interrupt)?;
        std::thread::sleep(POLL_PERIOD);
    }
    Err(CommandError(format!("no engine has a safe round after {PATIENCE:?}{}", cluster.all_log_tails())))
}

fn check(cluster: &mut Cluster, interrupt: &Interrupt) -> Result<(), CommandError> {
    interrupt.check()?;
    cluster.check_running().map_err(|error| CommandError(format!("{error}{}", cluster.all_log_tails())))
}
