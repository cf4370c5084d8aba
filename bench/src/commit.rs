//! `plimsoll-bench commit`: latency and throughput of commits, on a cluster of its own.

use std::time::Duration;

use clap::Args;
use hdrhistogram::Histogram;
use plimsoll::client::Client;
use plimsoll::limits::RECORD_BYTES_MAX;
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::log::Reclaim;
use plimsoll::node::Config;
use serde_json::json;

use super::engine::trial::await_segments;
use super::floor;
use super::open::fill;
use super::plot::exceeded_us;
use super::ring_load::{self, RingLoad};
use super::submitter::{Load, LoadResult, LoadShape};
use super::takeover_load::{EngineStyle, TakeoverLoad};
use plimsoll::local::program::{
    CommandError, CommandResult, Interrupt, LocalClusterArgs, print_line, quantiles_header, quantiles_json,
    quantiles_row,
};

/// The size of the segments of a log that is created before the load. A full log keeps all segments but two.
const CREATED_SEGMENT_MIB: u64 = 32;

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cluster: LocalClusterArgs,
    /// Length of each record in bytes, up to 64 MiB
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=RECORD_BYTES_MAX as i64))]
    bytes: u32,
    /// Connections that submit, up to 1000
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    clients: u32,
    /// Submits in flight on each connection, up to 65536
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    outstanding: u32,
    /// Duration of the measurement in seconds, up to 3600, after a second of warm-up
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Capacity of each log in MiB, a multiple of 64 from 256 on. The log is filled once before the measurement and
    /// then overwrites its oldest entries [default: no log is ever full]
    #[arg(long, value_parser = clap::value_parser!(u64).range(256..=1 << 20))]
    capacity_mib: Option<u64>,
    /// Capacity of each log in MiB, a multiple of 32 from 128 on. The load begins when the nodes have created their
    /// whole logs, which takes a second for 32 MiB
    #[arg(long, conflicts_with = "capacity_mib", value_parser = clap::value_parser!(u64).range(128..=1 << 20))]
    created_mib: Option<u64>,
    /// Submits per second, up to 10000000, whether or not earlier ones have ended; latency counts from when a submit
    /// was due [default: a new submit for each that ends]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    rate: Option<u64>,
    /// Clients submit through rings in shared memory, not over TCP
    #[arg(long, conflicts_with = "rate")]
    rings: bool,
    /// Clients are threads of an engine, which submit through a takeover and wait until their records are safe. Each
    /// process has an embedded node and an engine, and each shard is a stream
    #[arg(long, conflicts_with_all = ["rings", "capacity_mib"])]
    takeover: bool,
    /// Each thread of the engine owns its stream. Needs a stream for each client
    #[arg(long, requires = "takeover")]
    owned: bool,
    /// The cluster has bundles, and the engine this many streams, up to 65536
    #[arg(long, value_name = "STREAMS", requires = "takeover", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    bundles: Option<u32>,
    /// One thread of the engine serves all clients through one stream, and sleeps on the takeover's descriptor
    #[arg(long, requires = "takeover", conflicts_with = "owned")]
    event_loop: bool,
    /// The engine's own threads apply its records, and an event loop says that more submits follow
    #[arg(long, requires = "takeover")]
    applies: bool,
    /// The engines save empty checkpoints, and the logs keep all later records [default: the logs drop their oldest
    /// records]
    #[arg(long, requires = "takeover")]
    checkpoints: bool,
    /// Do not measure the disk and the network alone
    #[arg(long)]
    no_floor: bool,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

fn tune_for_tcp(config: &mut Config) {
    config.log.reclaim = Reclaim::Oldest;
}

fn tune_for_rings(config: &mut Config) {
    tune_for_tcp(config);
    config.engine.socket = Some(ring_load::socket_path(config));
    // A ring does not follow a new leader.
    relax_timeouts(config);
}

fn tune_for_takeover(config: &mut Config) {
    tune_for_tcp(config);
    config.engine.streams = true;
    relax_timeouts(config);
}

fn tune_for_bundles(config: &mut Config) {
    tune_for_takeover(config);
    config.engine.bundles = true;
}

impl Arguments {
    /// The shards that get the load, or the streams of an engine.
    fn streams(&self) -> u32 {
        self.bundles.unwrap_or(self.cluster.shards)
    }

    fn style(&self) -> EngineStyle {
        if self.event_loop {
            EngineStyle::EventLoop
        } else if self.owned {
            EngineStyle::OwningThreads
        } else {
            EngineStyle::Threads
        }
    }

    fn check(&self) -> Result<(), CommandError> {
        let clients = self.clients;
        let streams = self.streams();
        if self.owned && clients > streams {
            let flag = if self.bundles.is_some() { "--bundles" } else { "--shards" };
            return Err(CommandError(format!("{clients} clients cannot own {streams} streams; give {flag} {clients}")));
        }
        if self.takeover && self.rate.is_some() && !self.event_loop {
            return Err(CommandError("an engine's threads run closed loops; give --event-loop with --rate".to_owned()));
        }
        Ok(())
    }
}

/// Creates the cluster. Starts its nodes, unless they belong to engines.
fn create_cluster(arguments: &Arguments) -> Result<Cluster, CommandError> {
    // Enough for an hour's run on a fast disk; only the used part takes space.
    let capacity_mib = arguments.capacity_mib.or(arguments.created_mib).unwrap_or(64 << 14);
    let preallocate = arguments.created_mib.is_some();
    let segment_mib = if preallocate { CREATED_SEGMENT_MIB } else { 64 };
    let options = |tune| ClusterOptions { segment_mib, capacity_mib, preallocate, tune, ..ClusterOptions::default() };
    if arguments.takeover {
        let tune = if arguments.bundles.is_some() { tune_for_bundles } else { tune_for_takeover };
        let mut cluster = arguments.cluster.create("bench", options(tune))?;
        for id in cluster.ids().into_iter().filter(|_| arguments.checkpoints) {
            let configured = cluster.reconfigure(id, |config| config.log.reclaim = Reclaim::Saved);
            configured.map_err(CommandError::context("configuring the nodes"))?;
        }
        Ok(cluster)
    } else {
        arguments.cluster.start("bench", options(if arguments.rings { tune_for_rings } else { tune_for_tcp }))
    }
}

fn run_load(arguments: &Arguments, cluster: &mut Cluster, interrupt: &Interrupt) -> Result<LoadResult, CommandError> {
    let &Arguments { bytes, clients, outstanding, rate, .. } = arguments;
    let shape = LoadShape { bytes, clients, outstanding, rate, shards: 0..arguments.streams() };
    let duration = Duration::from_secs(arguments.seconds);
    let segments = arguments.created_mib.unwrap_or(0) / CREATED_SEGMENT_MIB;
    if arguments.takeover {
        let mut load = TakeoverLoad::open(
            shape,
            arguments.style(),
            arguments.applies,
            arguments.checkpoints,
            cluster,
            &mut || interrupt.check(),
        )?;
        await_segments(cluster, segments, interrupt)?;
        return load.run(duration, &mut || check(cluster, interrupt));
    }
    await_segments(cluster, segments, interrupt)?;
    if arguments.rings {
        RingLoad::open(&shape, cluster)?.run(duration, &mut || check(cluster, interrupt))
    } else {
        Load::open(shape, &cluster.client_options())?.run(duration, &mut || check(cluster, interrupt))
    }
}

/// Returns the latencies of the disk and of the network alone.
fn measure_floor(arguments: &Arguments, interrupt: &Interrupt) -> Result<[Histogram<u64>; 2], CommandError> {
    let within = arguments.cluster.dir.clone().unwrap_or_else(std::env::temp_dir);
    let disk = floor::majority(&within, arguments.cluster.nodes as usize, Duration::from_secs(2), interrupt)?;
    Ok([disk, floor::udp(Duration::from_secs(1), interrupt)?])
}

fn check(cluster: &mut Cluster, interrupt: &Interrupt) -> Result<(), CommandError> {
    interrupt.check()?;
    cluster.check_running().map_err(CommandError::new)
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    arguments.check()?;
    let interrupt = Interrupt::listen()?;
    let floor = (!arguments.no_floor).then(|| measure_floor(arguments, &interrupt)).transpose()?;
    let mut cluster = create_cluster(arguments)?;
    if let Some(capacity_mib) = arguments.capacity_mib {
        cluster.await_leaders().map_err(CommandError::new)?;
        fill(&mut Client::connect(cluster.client_options())?, &interrupt, capacity_mib << 20)?;
    }
    let measured = run_load(arguments, &mut cluster, &interrupt);
    let LoadResult { latencies, pauses, seconds } = measured.map_err(|CommandError(what)| {
        if interrupt.is_set() { CommandError(what) } else { CommandError(format!("{what}{}", cluster.all_log_tails())) }
    })?;
    let ops_per_s = (latencies.len() as f64 / seconds).round();
    if arguments.json {
        let floor =
            floor.map(|[disk, udp]| json!({ "disk_us": quantiles_json(&disk), "udp_rtt_us": quantiles_json(&udp) }));
        print_line(
            &json!({
                "ops_per_s": ops_per_s,
                "commit_us": quantiles_json(&latencies),
                "curve_us": exceeded_us(&latencies),
                "pauses_us": quantiles_json(&pauses),
                "floor": floor,
            })
            .to_string(),
        );
    } else {
        print_line(&format!("{ops_per_s} commits per second, {} in all", latencies.len()));
        print_line(&quantiles_header("microseconds"));
        print_line(&quantiles_row("commit", &latencies));
        if let Some([disk, udp]) = floor {
            print_line(&quantiles_row("floor: durable", &disk));
            print_line(&quantiles_row("floor: UDP round trip", &udp));
        }
        print_line(&quantiles_row("pauses of the machine", &pauses));
    }
    Ok(if latencies.is_empty() { CommandResult::Failed } else { CommandResult::Passed })
}
