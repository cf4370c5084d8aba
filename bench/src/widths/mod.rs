//! `plimsoll-bench widths`: times each command and interface that moves data, at a usual size and at ten times that
//! size, beside `cp` and `sync` of the same bytes. A ratio or memory that grows with the size shows a fault of the
//! design.

mod c_interface;
mod interfaces;
mod records;
mod stopwatch;
mod tables;

use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clap::Args;
use plimsoll::local::Cluster;
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, LocalClusterArgs, print_line};
use serde_json::{Value, json};

use self::stopwatch::{StepCost, Stopwatch};
use crate::catch_up::check_cluster;

/// The length of a line of the input, with its line feed.
const LINE_BYTES: usize = 128;

/// The record that the libraries write.
const RECORD: [u8; 4096] = [7; 4096];

/// The records that a program has in flight.
const IN_FLIGHT: u64 = 256;

/// The longest wait for a commit or a record.
const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cluster: LocalClusterArgs,
    /// The usual size in MiB, up to 1024. The disk needs room for 100 times as much
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=1024))]
    mib: u64,
    /// Rounds at each size, of which the median counts
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    rounds: u32,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

/// The steps of one round at one size.
struct WidthRound<'a> {
    cluster: &'a LocalClusterArgs,
    mib: u64,
    /// A directory whose only file is `input`.
    database: PathBuf,
    /// A file of this size, with lines of text.
    input: PathBuf,
    watch: Stopwatch<'a>,
}

/// A directory that is deleted with this value.
struct ScratchDirectory(PathBuf);

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    check_cluster(&arguments.cluster)?;
    let kcat = Command::new("kcat").arg("-V").output();
    kcat.map_err(|error| CommandError(format!("cannot run kcat: {error}; install the package kcat")))?;
    let mut rows = Vec::new();
    for mib in [arguments.mib, 10 * arguments.mib] {
        let rounds: Vec<Vec<StepCost>> =
            (0..arguments.rounds).map(|_| measure(&arguments.cluster, mib, &interrupt)).collect::<Result<_, _>>()?;
        rows.extend((0..rounds[0].len()).map(|step| median_row(&rounds, step, mib)));
    }
    if arguments.json {
        print_line(&json!({ "steps": rows }).to_string());
        return Ok(CommandResult::Passed);
    }
    print_line(&format!("{:<44}   MiB seconds   to cp  processor s  command MiB  node MiB", "step"));
    for row in rows {
        let [mib, seconds, ratio, processor, command, node] =
            ["mib", "seconds", "to_floor", "processor_s", "command_mib", "node_mib"]
                .map(|key| row[key].as_f64().unwrap_or(0.0));
        let name = row["step"].as_str().unwrap_or_default();
        print_line(&format!(
            "{name:<44} {mib:>5} {seconds:>7.2} {ratio:>7.1} {processor:>12.2} {command:>12.0} {node:>9.0}"
        ));
    }
    Ok(CommandResult::Passed)
}

/// Returns the costs of all steps. The floor comes first.
fn measure(cluster: &LocalClusterArgs, mib: u64, interrupt: &Interrupt) -> Result<Vec<StepCost>, CommandError> {
    let parent = cluster.dir.clone().unwrap_or_else(std::env::temp_dir);
    let scratch = Cluster::fresh_directory(&parent, "widths").map_err(CommandError::context(parent.display()))?;
    let scratch = ScratchDirectory(scratch);
    let database = scratch.0.join("database");
    let input = database.join("tables");
    write_input(&database, &input, mib).map_err(CommandError::context(input.display()))?;
    let mut round = WidthRound { cluster, mib, database, input, watch: Stopwatch::new(interrupt) };
    round.watch.floor(&round.input, &scratch.0.join("copy"))?;
    records::long_records(&mut round)?;
    records::short_records(&mut round)?;
    records::continuous_backup(&mut round)?;
    interfaces::libraries(&mut round)?;
    interfaces::store(&mut round)?;
    interfaces::kafka(&mut round)?;
    tables::checkpoints(&mut round)?;
    tables::transactions(&mut round)?;
    Ok(round.watch.costs)
}

fn write_input(directory: &Path, path: &Path, mib: u64) -> io::Result<()> {
    fs::create_dir(directory)?;
    let mut file = BufWriter::new(File::create(path)?);
    for number in 0..(mib << 20) / LINE_BYTES as u64 {
        writeln!(file, "{number:x<width$}", width = LINE_BYTES - 1)?;
    }
    file.into_inner()?.sync_all()
}

fn median_row(rounds: &[Vec<StepCost>], step: usize, mib: u64) -> Value {
    let median = |of: &dyn Fn(&[StepCost]) -> f64| {
        let mut values: Vec<f64> = rounds.iter().map(|costs| of(costs)).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    };
    json!({
        "step": rounds[0][step].name,
        "mib": mib,
        "seconds": median(&|costs| costs[step].took.as_secs_f64()),
        "to_floor": median(&|costs| costs[step].took.div_duration_f64(costs[0].took)),
        "processor_s": median(&|costs| costs[step].processor.as_secs_f64()),
        "command_mib": median(&|costs| costs[step].command_kib as f64 / 1024.0),
        "node_mib": median(&|costs| costs[step].node_kib as f64 / 1024.0),
    })
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}
