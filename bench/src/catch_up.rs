//! `plimsoll-bench catch-up`: latency of commits while a follower that is far behind catches up, and its speed. The
//! follower's start, in which it reads its own log, is measured apart from the transfer that follows. With `--replace`
//! its disk was replaced by an empty one. With `--checkpoint` it was away for two laps, and needs a checkpoint.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use hdrhistogram::Histogram;
use plimsoll::checkpoint::CheckpointStore;
use plimsoll::client::{Client, Completion, Submit, SubmitOutcome};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::node::Config;
use plimsoll::types::{Index, NodeId, NodeSet, ShardId};
use serde_json::json;

use crate::open::fill;
use plimsoll::local::program::{
    CommandError, CommandResult, Interrupt, LocalClusterArgs, histogram, print_line, quantiles_header, quantiles_json,
    quantiles_row, record,
};

/// Maximum time for the follower to catch up.
const PATIENCE: Duration = Duration::from_secs(300);

/// Capacity of the log with `--checkpoint`, in MiB.
const LAP_MIB: u64 = 512;

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cluster: LocalClusterArgs,
    /// Data that the follower lacks in MiB, up to 65536
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    mib: u64,
    /// Length of the measured records in bytes, up to 65536
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    bytes: u32,
    /// Submits per second, up to 1000000; latency counts from when a submit was due
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: u64,
    /// Duration of the measurement before and after the catch-up in seconds, up to 600
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Replace the follower's disk
    #[arg(long)]
    replace: bool,
    /// Put the lacking data into a checkpoint, and overwrite a log of 512 MiB twice
    #[arg(long)]
    checkpoint: bool,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

/// Checks that the cluster has one shard and commits without one of its nodes.
pub(crate) fn check_cluster(cluster: &LocalClusterArgs) -> Result<(), CommandError> {
    if cluster.nodes >= 3 && cluster.shards == 1 {
        return Ok(());
    }
    Err(CommandError("give --nodes 3 or more, so that one can be down, and --shards 1".to_owned()))
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    check_cluster(&arguments.cluster)?;
    let mut options = ClusterOptions { segment_mib: 64, capacity_mib: 64 << 11, ..ClusterOptions::default() };
    if arguments.checkpoint {
        options.capacity_mib = LAP_MIB;
        options.tune = |config| config.engine.streams = true;
    }
    let mut cluster = arguments.cluster.start("catch-up", options)?;
    let played = measure(arguments, &interrupt, &mut cluster);
    let CatchUpStats { before, starting, during, after, start_took, took } =
        played.map_err(|CommandError(what)| CommandError(format!("{what}{}", cluster.all_log_tails())))?;
    let mb_per_s = (arguments.mib << 20) as f64 / 1e6 / took.as_secs_f64();
    if arguments.json {
        print_line(
            &json!({
                "catch_up": { "mib": arguments.mib, "seconds": took.as_secs_f64(), "mb_per_s": mb_per_s.round() },
                "start_seconds": start_took.as_secs_f64(),
                "commit_us": {
                    "before": quantiles_json(&before),
                    "starting": quantiles_json(&starting),
                    "during": quantiles_json(&during),
                    "after": quantiles_json(&after),
                },
            })
            .to_string(),
        );
    } else {
        let start_s = start_took.as_secs_f64();
        print_line(&format!(
            "started in {start_s:.2} s; {} MiB in {:.2} s: {mb_per_s:.0} MB/s",
            arguments.mib,
            took.as_secs_f64()
        ));
        print_line(&quantiles_header("microseconds"));
        print_line(&quantiles_row("commit, before", &before));
        print_line(&quantiles_row("while starting", &starting));
        print_line(&quantiles_row("while catching up", &during));
        print_line(&quantiles_row("after", &after));
    }
    Ok(CommandResult::Passed)
}

struct CatchUpStats {
    before: Histogram<u64>,
    starting: Histogram<u64>,
    during: Histogram<u64>,
    after: Histogram<u64>,
    /// Time from the start of the follower's process to its first reply.
    start_took: Duration,
    /// Time from that reply until it had the whole log.
    took: Duration,
}

fn measure(arguments: &Arguments, interrupt: &Interrupt, cluster: &mut Cluster) -> Result<CatchUpStats, CommandError> {
    let leader = cluster.await_leaders().map_err(CommandError::new)?[0];
    let mut options = cluster.client_options();
    options.deadline = Duration::from_secs(30);
    let mut load = Load::new(interrupt, Client::connect(options.clone())?, arguments.bytes, arguments.rate);
    let follower = cluster.ids().into_iter().rev().find(|id| *id != leader).expect("there are three nodes");
    cluster.kill(follower).map_err(CommandError::new)?;
    if arguments.checkpoint {
        write_two_laps(&mut load.client, interrupt, cluster, follower, arguments.mib << 20)?;
    } else {
        fill(&mut load.client, interrupt, arguments.mib << 20)?;
    }

    let period = Duration::from_secs(arguments.seconds);
    let before = load.measure(|passed| Ok(passed >= period))?;
    if arguments.replace {
        std::fs::remove_dir_all(&cluster.config(follower).data_dir).map_err(CommandError::new)?;
    }
    let all = cluster.ids();
    let (watch, client) =
        (CatchUpMonitor { replace: arguments.replace, ..CatchUpMonitor::default() }, Client::connect(options)?);
    let (starting, during, start_took, took) = std::thread::scope(|scope| {
        let watcher = scope.spawn(|| watch.run(client, leader, follower, &all));
        let begun = Instant::now();
        let measured = (|| {
            cluster.start(follower).map_err(CommandError::new)?;
            let until = |stage| {
                let watch = &watch;
                move |passed| match watch.stage.load(Ordering::Acquire) {
                    now if now >= stage => Ok(true),
                    _ if passed < PATIENCE => Ok(false),
                    _ => Err(CommandError(format!("node {follower} has not caught up after {PATIENCE:?}"))),
                }
            };
            let starting = load.measure(until(RESPONDING))?;
            let start_took = begun.elapsed();
            let during = load.measure(until(CAUGHT_UP))?;
            Ok::<_, CommandError>((starting, during, start_took, begun.elapsed().saturating_sub(start_took)))
        })();
        watch.stop.store(true, Ordering::Relaxed);
        watcher.join().map_err(|_| CommandError("the monitor thread panicked".into()))?;
        measured
    })?;
    let after = load.measure(|passed| Ok(passed >= period))?;
    cluster.check_running().map_err(CommandError::new)?;
    Ok(CatchUpStats { before, starting, during, after, start_took, took })
}

/// Overwrites the logs twice. All nodes but `absent` save checkpoints meanwhile. The last one has `tables_bytes`.
fn write_two_laps(
    client: &mut Client,
    interrupt: &Interrupt,
    cluster: &Cluster,
    absent: NodeId,
    tables_bytes: u64,
) -> Result<(), CommandError> {
    const STEPS: u64 = 8;
    for step in 1..=STEPS {
        fill(client, interrupt, (2 * LAP_MIB / STEPS) << 20)?;
        for id in cluster.ids().into_iter().filter(|id| *id != absent) {
            let commit = client.status(id, ShardId(0), PATIENCE).map_err(CommandError::new)?.commit;
            save_checkpoint(cluster.config(id), commit, if step == STEPS { tables_bytes } else { 0 })
                .map_err(CommandError::context("saving a checkpoint"))?;
        }
    }
    Ok(())
}

fn save_checkpoint(config: &Config, covered: Index, tables_bytes: u64) -> io::Result<()> {
    let writer = CheckpointStore::new(config.checkpoints()).begin(config.cluster_id(), vec![covered])?;
    io::copy(&mut io::repeat(1).take(tables_bytes), &mut File::create(writer.path().join("tables"))?)?;
    writer.save().map(drop)
}

/// Stages of the follower's catch-up.
const RESPONDING: u32 = 1;
const CAUGHT_UP: u32 = 2;

/// Polls the status of the nodes. Runs in a thread of its own, because a slow reply would delay the submits.
#[derive(Default)]
struct CatchUpMonitor {
    stage: AtomicU32,
    stop: AtomicBool,
    /// Whether to remove the follower and to take it back.
    replace: bool,
}

impl CatchUpMonitor {
    fn run(&self, mut client: Client, leader: NodeId, follower: NodeId, all: &[NodeId]) {
        const A_MOMENT: Duration = Duration::from_millis(500);
        // Each request costs the nodes some time.
        const PAUSE: Duration = Duration::from_millis(10);
        if self.replace {
            let others = all.iter().copied().filter(|id| *id != follower).collect();
            self.set_voters(&mut client, others);
            self.set_voters(&mut client, all.iter().copied().collect());
        }
        while !self.stop.load(Ordering::Relaxed) && self.stage.load(Ordering::Relaxed) < CAUGHT_UP {
            let led = client.status(leader, ShardId(0), A_MOMENT);
            if let (Ok(led), Ok(status)) = (led, client.status(follower, ShardId(0), A_MOMENT)) {
                // Ignores the entries in flight.
                let is_level = status.durable.0 + 64 >= led.commit.0;
                self.stage.store(if is_level { CAUGHT_UP } else { RESPONDING }, Ordering::Release);
            }
            std::thread::park_timeout(PAUSE);
        }
    }

    fn set_voters(&self, client: &mut Client, voters: NodeSet) {
        const A_MOMENT: Duration = Duration::from_millis(500);
        let has_them = |client: &mut Client| {
            client.members(ShardId(0), A_MOMENT).is_ok_and(|(_, found)| found.is_settled && found.voters == voters)
        };
        while !self.stop.load(Ordering::Relaxed) && !has_them(client) {
            // Rejected while another change is in progress.
            let _ = client.set_members(ShardId(0), voters, NodeSet::default(), A_MOMENT);
            std::thread::park_timeout(Duration::from_millis(10));
        }
    }
}

/// Submits records at a steady rate and measures their latency.
pub(crate) struct Load<'a> {
    interrupt: &'a Interrupt,
    client: Client,
    payload: Vec<u8>,
    rate: u64,
    completions: Vec<Completion>,
    due: BTreeMap<u64, Instant>,
}

impl<'a> Load<'a> {
    /// Creates a load of `rate` records per second, each `len_bytes` long.
    pub(crate) fn new(interrupt: &'a Interrupt, client: Client, len_bytes: u32, rate: u64) -> Load<'a> {
        let payload = (0..len_bytes).map(|at| at as u8).collect();
        Load { interrupt, client, payload, rate, completions: Vec::new(), due: BTreeMap::new() }
    }

    /// Submits at the given rate until `until` returns true for the elapsed time. Then waits for the submits in flight.
    pub(crate) fn measure(
        &mut self,
        mut until: impl FnMut(Duration) -> Result<bool, CommandError>,
    ) -> Result<Histogram<u64>, CommandError> {
        let mut latencies = histogram();
        let begun = Instant::now();
        let mut started = 0_u64;
        while !until(begun.elapsed())? {
            loop {
                let after_ns = u128::from(started) * 1_000_000_000 / u128::from(self.rate);
                let due = begun + Duration::from_nanos(after_ns as u64);
                if due > Instant::now() {
                    break;
                }
                let id = self.client.submit(Submit::new(ShardId(0), &self.payload)).map_err(CommandError::new)?;
                self.due.insert(id.0, due);
                started += 1;
            }
            // Shorter than the gap between two submits, but not a spin: the nodes need the cores.
            self.poll(Duration::from_micros(100), &mut latencies)?;
        }
        while self.client.outstanding() > 0 {
            self.poll(Duration::from_millis(20), &mut latencies)?;
        }
        Ok(latencies)
    }

    fn poll(&mut self, wait: Duration, latencies: &mut Histogram<u64>) -> Result<(), CommandError> {
        self.interrupt.check()?;
        self.client.flush();
        self.client.poll(wait, &mut self.completions);
        for completion in self.completions.drain(..) {
            if !matches!(completion.outcome, SubmitOutcome::Committed { .. }) {
                return Err(CommandError(format!("a submit failed: {}", completion.outcome)));
            }
            let due = self.due.remove(&completion.request.0);
            record(latencies, due.map_or(completion.latency, |due| due.elapsed()));
        }
        Ok(())
    }
}
