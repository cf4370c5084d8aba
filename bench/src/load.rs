//! `plimsoll-bench load`: a load on the cluster that is there, with the cause of its latency.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use hdrhistogram::Histogram;
use plimsoll::client::diagnosis::Diagnosis;
use plimsoll::client::overview::Overview;
use plimsoll::client::{Client, ClientError, ClientOptions, Reader};
use plimsoll::limits::RECORD_BYTES_MAX;
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, print_line};
use plimsoll::node::Config;
use plimsoll::types::{Index, ShardId};
use serde_json::{Value, json};

use crate::floor;
use crate::plot::{self, QUANTILES, exceeded_us};
use crate::submitter::{Load, LoadResult, LoadShape, payload};

/// Duration of each measurement of the floor.
const FLOOR_TIME: Duration = Duration::from_secs(1);

/// The columns of the table, with their keys in the report.
const COLUMNS: [(&str, &str); 4] =
    [("commit", "us"), ("pauses", "pauses_us"), ("disk", "disk_us"), ("loopback", "udp_rtt_us")];

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Configuration of any node of the cluster
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Shard that holds nothing else. Its entries are released afterwards
    #[arg(long)]
    shard: u32,
    /// Submits per second, up to 10000000, whether or not earlier ones have ended
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    rate: u64,
    /// Length of each record in bytes, up to 64 MiB
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=RECORD_BYTES_MAX as i64))]
    bytes: u32,
    /// Connections that submit, up to 1000
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1000))]
    clients: u32,
    /// Duration in seconds, up to 3600, after a second of warm-up
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Writes the result as JSON
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Compares the result with an earlier one, written by --json
    #[arg(long, value_name = "FILE")]
    compare: Option<PathBuf>,
    /// Draws the latencies as an SVG picture, together with those of --compare
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    let earlier = arguments.compare.as_deref().map(read_report).transpose()?;
    let config = Config::load(&arguments.config).map_err(CommandError::new)?;
    let options = config.client_options();
    let mut client = Client::connect(options.clone())?;
    let shard = ShardId(arguments.shard);
    let checked = check_unused(&options, shard, Index::ZERO, &interrupt)?;
    let (disk, udp) = (disk_floor(&config, &interrupt), floor::udp(FLOOR_TIME, &interrupt)?);
    let lanes = 0..u32::from(client.lanes()).min(client.shards());
    let &Arguments { bytes, clients, rate, .. } = arguments;
    // As many as are due in a second, so that slow commits do not lower the rate.
    let outstanding = (rate.div_ceil(u64::from(clients)) as u32).clamp(1, 65_536);
    let shape = LoadShape { bytes, clients, outstanding, rate: Some(rate), shards: shard.0..shard.0 + 1 };
    let before = Overview::collect(&mut client, lanes.clone(), options.deadline);
    let mut load = Load::open(shape, &options)?;
    let LoadResult { latencies, pauses, seconds } =
        load.run(Duration::from_secs(arguments.seconds), &mut || interrupt.check())?;
    let after = Overview::collect(&mut client, lanes, options.deadline);
    let report = json!({
        "rate": rate, "bytes": bytes, "clients": clients, "commits": latencies.len(),
        "commits_per_s": (latencies.len() as f64 / seconds).round(),
        "us": us(&latencies), "pauses_us": us(&pauses), "disk_us": disk.as_ref().map(us), "udp_rtt_us": us(&udp),
        "curve_us": exceeded_us(&latencies),
    });
    print_line(&table(&report, earlier.as_ref()));
    if let Some(diagnosis) = Diagnosis::between(&before, &after) {
        print_line(&format!("\n{diagnosis}"));
    }
    if let Some(path) = &arguments.json {
        write(path, &(report.to_string() + "\n"))?;
    }
    if let Some(path) = &arguments.plot {
        let mut curves = vec![("now", curve(&report))];
        curves.extend(earlier.as_ref().map(|earlier| ("earlier", curve(earlier))));
        write(path, &plot::draw(&curves))?;
    }
    let through = check_unused(&options, shard, checked.next(), &interrupt)?;
    // Streams accept no release: engines drop their records with checkpoints.
    if let Err(error) = client.release(shard, through, options.deadline) {
        print_line(&format!("\nthe records stay in the log: {error}"));
    }
    Ok(if latencies.is_empty() { CommandResult::Failed } else { CommandResult::Passed })
}

/// Checks that all committed records from `from` on are those of a load, because a release would drop others, too.
/// Returns the last index that it has checked.
pub(crate) fn check_unused(
    options: &ClientOptions,
    shard: ShardId,
    from: Index,
    interrupt: &Interrupt,
) -> Result<Index, CommandError> {
    let mut reader = Reader::open_any(options.clone(), shard, from)?;
    let (through, mut expected) = (reader.confirm(options.deadline)?, Vec::new());
    loop {
        interrupt.check()?;
        match reader.next_record(Duration::ZERO) {
            Ok(None) => return Ok(through),
            Ok(Some(record)) => {
                if expected.len() != record.payload.len() {
                    expected = payload(record.payload.len());
                }
                if record.payload != expected {
                    let index = record.id.index;
                    return Err(CommandError(format!(
                        "shard {shard} has a record of another client at index {index}; give an unused one with --shard"
                    )));
                }
            }
            Err(ClientError::Compacted { first, .. }) => reader.seek(first),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Measures durable writes beside the node's log. Returns `None` if the log is not in a writable directory here.
pub(crate) fn disk_floor(config: &Config, interrupt: &Interrupt) -> Option<Histogram<u64>> {
    let has_log = config.log.device.0.is_empty() && config.data_dir.is_dir();
    let writes = has_log.then(|| floor::majority(&config.data_dir, 1, FLOOR_TIME, interrupt))?;
    writes.ok().filter(|writes| !writes.is_empty())
}

fn us(latencies: &Histogram<u64>) -> [f64; QUANTILES.len()] {
    QUANTILES.map(|(_, part)| latencies.value_at_quantile(part) as f64 / 1000.0)
}

fn curve(report: &Value) -> Vec<f64> {
    report["curve_us"].as_array().into_iter().flatten().filter_map(Value::as_f64).collect()
}

fn read_report(path: &Path) -> Result<Value, CommandError> {
    let text = fs::read_to_string(path).map_err(CommandError::context(path.display()))?;
    serde_json::from_str(&text).map_err(CommandError::context(path.display()))
}

fn write(path: &Path, text: &str) -> Result<(), CommandError> {
    fs::write(path, text).map_err(CommandError::context(path.display()))
}

fn table(report: &Value, earlier: Option<&Value>) -> String {
    let mut table = format!("{} commits, {} per second\n", report["commits"], report["commits_per_s"]);
    let columns = || COLUMNS.iter().filter(|(_, key)| report[key].is_array());
    let _ = write!(table, "{:<8}", "us");
    table.extend(columns().map(|(name, _)| format!("{name:>12}")));
    if earlier.is_some() {
        let _ = write!(table, "{:>12}{:>8}", "earlier", "ratio");
    }
    for (at, (name, _)) in QUANTILES.iter().enumerate() {
        let now = |key: &str| report[key][at].as_f64().unwrap_or(0.0);
        let _ = write!(table, "\n{name:<8}");
        table.extend(columns().map(|(_, key)| format!("{:>12.1}", now(key))));
        if let Some(before) = earlier.and_then(|earlier| earlier["us"][at].as_f64()) {
            let _ = write!(table, "{before:>12.1}{:>8.2}", now("us") / before);
        }
    }
    table
}
