//! `plimsoll-bench repair`: latency of commits while the leader repairs lost blocks of its log from its peers. All
//! nodes scrub before the loss, too, so the difference is the repair alone.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use clap::Args;
use hdrhistogram::Histogram;
use plimsoll::client::Client;
use plimsoll::disk::segment_path;
use plimsoll::io::SegmentId;
use plimsoll::local::program::{
    CommandError, CommandResult, Interrupt, LocalClusterArgs, histogram, print_line, quantiles_header, quantiles_json,
    quantiles_row,
};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::node::Config;
use plimsoll::types::NodeId;
use serde_json::json;

use crate::catch_up::{Load, check_cluster};
use crate::open::fill;
use crate::submitter::commit_records;

/// Maximum time until the scrubber finds the damage, and for the repair.
const PATIENCE: Duration = Duration::from_secs(300);

/// Time between two looks at the leader's log lines.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);

const BLOCK_BYTES: usize = 4096;

/// Length of a record. Every block of such records has headers, so that none is repaired in place.
const RECORD_BYTES: u32 = 100;

/// Length of the beginning of the log in which blocks are lost.
const DAMAGED_BYTES: u64 = 8 << 20;

/// Memory of a lane for its log. Later records of this length push the damaged records out of it.
const BUFFER_MIB: u64 = 32;

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cluster: LocalClusterArgs,
    /// Blocks of 4 KiB that the leader loses, up to 100
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..=100))]
    blocks: u64,
    /// Submits per second, up to 1000000; latency counts from when a submit was due
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: u64,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

struct RepairStats {
    before: Histogram<u64>,
    during: Histogram<u64>,
    /// Time in which the leader was repairing.
    took: Duration,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    check_cluster(&arguments.cluster)?;
    let options = ClusterOptions { segment_mib: 64, capacity_mib: 4096, tune, ..ClusterOptions::default() };
    let mut cluster = arguments.cluster.start("repair", options)?;
    let RepairStats { before, during, took } = measure(arguments, &interrupt, &mut cluster)
        .map_err(|CommandError(what)| CommandError(format!("{what}{}", cluster.all_log_tails())))?;
    if arguments.json {
        let report = json!({
            "repair": { "blocks": arguments.blocks, "seconds": took.as_secs_f64() },
            "commit_us": { "before": quantiles_json(&before), "during": quantiles_json(&during) },
        });
        print_line(&report.to_string());
    } else {
        print_line(&format!("{} blocks found and repaired in {:.2} s", arguments.blocks, took.as_secs_f64()));
        print_line(&quantiles_header("microseconds"));
        print_line(&quantiles_row("commit, before", &before));
        print_line(&quantiles_row("during the repair", &during));
    }
    Ok(CommandResult::Passed)
}

fn tune(config: &mut Config) {
    config.log.scrub_interval_s = Some(1);
    config.memory.buffer_mib = BUFFER_MIB;
}

fn measure(arguments: &Arguments, interrupt: &Interrupt, cluster: &mut Cluster) -> Result<RepairStats, CommandError> {
    let leader = cluster.await_leaders().map_err(CommandError::new)?[0];
    let mut options = cluster.client_options();
    options.deadline = Duration::from_secs(30);
    let mut client = Client::connect(options)?;
    commit_records(&mut client, interrupt, (DAMAGED_BYTES / u64::from(RECORD_BYTES), RECORD_BYTES as usize), 64)?;
    fill(&mut client, interrupt, BUFFER_MIB << 20)?;
    let mut load = Load::new(interrupt, client, RECORD_BYTES, arguments.rate);
    let before = load.measure(|passed| Ok(passed >= Duration::from_secs(3)))?;

    lose_blocks(cluster, leader, arguments.blocks).map_err(CommandError::context("damaging the leader's log"))?;
    let repaired = || cluster.log(leader).matches("the votes and bases").count() as u64;
    let (during, took) = measure_repairs(&mut load, arguments.blocks, repaired)?;
    cluster.check_running().map_err(CommandError::new)?;
    Ok(RepairStats { before, during, took })
}

/// Overwrites blocks at equal distances with zeros.
fn lose_blocks(cluster: &Cluster, node: NodeId, blocks: u64) -> io::Result<()> {
    let file = File::options().write(true).open(segment_path(&cluster.lane_directories(node)[0], SegmentId(0)))?;
    for number in 1..=blocks {
        file.write_all_at(&[0; BLOCK_BYTES], (DAMAGED_BYTES * number / blocks).next_multiple_of(BLOCK_BYTES as u64))?;
    }
    file.sync_all()
}

/// Measures until `repaired` counts all blocks. Returns the latencies and the length of the intervals with a repair.
/// The other intervals would hide them, because the scrubber may find some blocks only in its next pass.
fn measure_repairs(
    load: &mut Load<'_>,
    blocks: u64,
    repaired: impl Fn() -> u64,
) -> Result<(Histogram<u64>, Duration), CommandError> {
    let begun = Instant::now();
    let mut during = histogram();
    let mut took = Duration::ZERO;
    let mut count = 0;
    while count < blocks {
        if begun.elapsed() > PATIENCE {
            return Err(CommandError(format!("the leader has repaired {count} of {blocks} blocks in {PATIENCE:?}")));
        }
        let interval = load.measure(|passed| Ok(passed >= LOOK_INTERVAL))?;
        if std::mem::replace(&mut count, repaired()) < count {
            during += interval;
            took += LOOK_INTERVAL;
        }
    }
    Ok((during, took))
}
