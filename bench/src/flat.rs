//! `plimsoll-bench flat`: a long run at a steady rate, reported in ten parts of equal length. Neither the memory of a
//! node nor its tail latencies may grow with time. Only a long run shows a small leak in every submit.

use std::time::{Duration, Instant};

use clap::Args;
use hdrhistogram::Histogram;
use plimsoll::client::{Client, Completion, Submit, SubmitError, SubmitOutcome};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::ShardId;
use serde_json::{Value, json};

use plimsoll::local::program::{
    CommandError, CommandResult, Interrupt, LocalClusterArgs, histogram, print_line, quantiles, quantiles_json, record,
};

/// Number of parts that are reported. A run of ten minutes has one per minute.
const PARTS: u32 = 10;

/// Time before the first part, in which every buffer is written once and every queue reaches its size.
const WARM_UP: Duration = Duration::from_secs(5);
const WARM_UP_RECORD_BYTES: usize = 64 << 10;

/// Maximum number of submits in flight: high enough to submit on time during an outage.
const OUTSTANDING_MAX: usize = 32_768;

/// Deadline of a submit: longer than any failover, so that an outage shows as latency.
const DEADLINE: Duration = Duration::from_secs(30);

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cluster: LocalClusterArgs,
    /// Duration of the measurement in seconds, up to 86400
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Submits per second, up to 1000000; latency counts from when a submit was due
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: u64,
    /// Length of each record in bytes, up to 65536
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    bytes: u32,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

/// A tenth of the run.
struct RunPart {
    submits: SubmitStats,
    /// Memory of each node's process at the end of the part.
    resident_kib: Vec<u64>,
}

struct SubmitStats {
    /// Latencies of the committed submits, from when they were due.
    latencies: Histogram<u64>,
    /// Rejected submits and those with an unknown outcome, after the loss of a leader.
    lost: u64,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    let shape = ClusterOptions { segment_mib: 64, capacity_mib: 64 << 14, ..ClusterOptions::default() };
    let chunks = shape.chunks;
    let mut cluster = arguments.cluster.start("flat", shape)?;
    let played = measure(arguments, chunks, &interrupt, &mut cluster);
    let (warm_kib, parts) = played.map_err(|CommandError(what)| {
        let words = if interrupt.is_set() { String::new() } else { cluster.all_log_tails() };
        CommandError(format!("{what}{words}"))
    })?;
    if arguments.json {
        print_line(&as_json(arguments, &warm_kib, &parts).to_string());
    } else {
        print_table(arguments, &warm_kib, &parts);
    }
    Ok(if parts.iter().all(|part| part.submits.lost == 0) { CommandResult::Passed } else { CommandResult::Failed })
}

fn measure(
    arguments: &Arguments,
    chunks: usize,
    interrupt: &Interrupt,
    cluster: &mut Cluster,
) -> Result<(Vec<u64>, Vec<RunPart>), CommandError> {
    cluster.await_leaders().map_err(CommandError::new)?;
    let mut options = cluster.client_options();
    (options.deadline, options.outstanding_max) = (DEADLINE, OUTSTANDING_MAX);
    let mut load = Load {
        client: Client::connect(options)?,
        interrupt,
        shards: arguments.cluster.shards,
        rate: arguments.rate,
        payload: (0..arguments.bytes).map(|at| at as u8).collect(),
        completions: Vec::new(),
    };
    load.fill(2 * chunks * plimsoll::limits::CHUNK_BYTES * usize::from(arguments.cluster.lanes))?;
    load.run(WARM_UP, 1, |_| Ok(()))?;
    let warm_kib = resident_kib(cluster)?;
    let mut parts = Vec::new();
    load.run(Duration::from_secs(arguments.seconds), PARTS, |submits| {
        parts.push(RunPart { submits, resident_kib: resident_kib(cluster)? });
        Ok(())
    })?;
    cluster.check_running().map_err(CommandError::new)?;
    Ok((warm_kib, parts))
}

pub(crate) fn resident_kib(cluster: &Cluster) -> Result<Vec<u64>, CommandError> {
    let of = |id| {
        let pid = cluster.pid(id).ok_or_else(|| CommandError(format!("node {id} has ended")))?;
        let path = format!("/proc/{pid}/status");
        let status = std::fs::read_to_string(&path).map_err(CommandError::context(&path))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = line.and_then(|line| line.trim().trim_end_matches(" kB").parse().ok());
        kib.ok_or_else(|| CommandError(format!("{path} has no valid line VmRSS")))
    };
    cluster.ids().into_iter().map(of).collect()
}

struct Load<'a> {
    client: Client,
    interrupt: &'a Interrupt,
    shards: u32,
    rate: u64,
    payload: Vec<u8>,
    completions: Vec<Completion>,
}

impl Load<'_> {
    fn fill(&mut self, bytes: usize) -> Result<(), CommandError> {
        let record = vec![0x5a; WARM_UP_RECORD_BYTES];
        let mut left = bytes.div_ceil(record.len()) as u64 * u64::from(self.shards);
        while left > 0 || self.client.outstanding() > 0 {
            while left > 0 && self.client.outstanding() < 64 {
                let shard = ShardId((left % u64::from(self.shards)) as u32);
                self.client.submit(Submit::new(shard, &record)).map_err(CommandError::new)?;
                left -= 1;
            }
            self.poll(Duration::from_millis(20), |_, _, _| ())?;
        }
        Ok(())
    }

    /// Submits at the given rate for `duration`, and calls `report` at the end of each of the `parts`. Then waits for
    /// the submits in flight. A completion counts for the part in which it arrives.
    fn run(
        &mut self,
        duration: Duration,
        parts: u32,
        mut report: impl FnMut(SubmitStats) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        let (begun, rate) = (Instant::now(), self.rate);
        let due_at =
            |number: u64| begun + Duration::from_nanos((u128::from(number) * 1_000_000_000 / u128::from(rate)) as u64);
        let (mut number, mut first_request) = (0, None);
        for part in 1..=parts {
            let mut submits = SubmitStats { latencies: histogram(), lost: 0 };
            let end = begun + duration * part / parts;
            while due_at(number) < end || (part == parts && self.client.outstanding() > 0) {
                while due_at(number) < end.min(Instant::now()) {
                    let shard = ShardId((number % u64::from(self.shards)) as u32);
                    match self.client.submit(Submit::new(shard, &self.payload)) {
                        Ok(request) => first_request.get_or_insert(request.0),
                        // The submit follows later; its latency still counts from when it was due.
                        Err(SubmitError::Full) => break,
                        Err(error) => return Err(CommandError::new(error)),
                    };
                    number += 1;
                }
                let first_request = first_request.unwrap_or(0);
                // Shorter than the gap between two submits, but not a spin: the nodes need the cores.
                self.poll(Duration::from_micros(100), |request, is_committed, now| {
                    if is_committed {
                        let due = due_at(request - first_request);
                        record(&mut submits.latencies, now.saturating_duration_since(due));
                    } else {
                        submits.lost += 1;
                    }
                })?;
            }
            report(submits)?;
        }
        Ok(())
    }

    /// Handles the completions. Calls `each` with the request, whether it was committed, and the time.
    fn poll(&mut self, wait: Duration, mut each: impl FnMut(u64, bool, Instant)) -> Result<(), CommandError> {
        self.interrupt.check()?;
        self.client.flush();
        self.client.poll(wait, &mut self.completions);
        let now = Instant::now();
        for completion in self.completions.drain(..) {
            if completion.outcome == SubmitOutcome::LogFull {
                return Err(CommandError("the log is full; give a lower --rate or fewer --seconds".to_owned()));
            }
            each(completion.request.0, completion.outcome.is_committed(), now);
        }
        Ok(())
    }
}

fn as_json(arguments: &Arguments, warm_kib: &[u64], parts: &[RunPart]) -> Value {
    let part = |RunPart { submits, resident_kib }: &RunPart| {
        json!({
            "committed": submits.latencies.len(),
            "lost": submits.lost,
            "commit_us": quantiles_json(&submits.latencies),
            "resident_kib": resident_kib,
        })
    };
    json!({
        "seconds": arguments.seconds,
        "offered_per_s": arguments.rate,
        "bytes": arguments.bytes,
        "resident_kib_warm": warm_kib,
        "parts": parts.iter().map(part).collect::<Vec<_>>(),
    })
}

fn print_table(arguments: &Arguments, warm_kib: &[u64], parts: &[RunPart]) {
    let mib = |kib: &[u64]| -> String { kib.iter().map(|kib| format!("{:>10.1}", *kib as f64 / 1024.0)).collect() };
    let part_s = arguments.seconds as f64 / f64::from(PARTS);
    print_line(&format!(
        "{} submits/s of {} B for {} s; each part is {part_s} s",
        arguments.rate, arguments.bytes, arguments.seconds
    ));
    print_line(&format!(
        "{:<6}{:>12}{:>8}{:>10}{:>10}{:>10}   memory of each node, MiB",
        "part", "committed", "lost", "p50 us", "p99 us", "p99.9 us"
    ));
    print_line(&format!("{:<56}{}", "warm", mib(warm_kib)));
    for (number, RunPart { submits: SubmitStats { latencies, lost }, resident_kib }) in (1..).zip(parts) {
        let [p50, _, p99, p999, _] = quantiles(latencies).map(|(_, micros)| micros);
        let committed = latencies.len();
        let mib = mib(resident_kib);
        print_line(&format!("{number:<6}{committed:>12}{lost:>8}{p50:>10.1}{p99:>10.1}{p999:>10.1}{mib}"));
    }
}
