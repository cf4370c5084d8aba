//! A transaction engine on Plimsoll: SmallBank on three processes, with repeated kills. README.md explains it.
//!
//! ```text
//! coordinator    starts, kills and restarts the processes; finally compares their tables and journals
//! process        an embedded node, its takeover and the workers
//! engine         the functions that the takeover calls
//! worker         a thread with its stream: executes, submits, replies
//! tables         the speculative tables of the leading process: optimistic concurrency control
//! replay         the safe tables of every process, and the format of a record
//! pool           the threads that apply a batch of safe records together
//! bank           SmallBank
//! check          the final checks
//! ```

mod bank;
mod check;
mod common;
mod coordinator;
mod engine;
mod journal;
mod pool;
mod process;
mod process_group;
mod replay;
mod tables;
#[cfg(test)]
mod tests;
mod worker;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

use crate::common::Settings;

#[derive(Debug, Parser)]
#[command(about = "SmallBank on three processes, whose leading one is killed repeatedly")]
struct Arguments {
    #[command(flatten)]
    settings: Settings,
    /// Number of times the leading process is killed
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(0..=1000))]
    kills: u32,
    /// Give each stream a shard of its own, instead of packing the transactions into bundles
    #[arg(long)]
    no_bundles: bool,
    /// Lanes of each node; bundles use only the first [default: 1, or 2 with --no-bundles]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=64))]
    lanes: Option<u16>,
    /// Print the result as JSON on standard output; progress goes to standard error
    #[arg(long)]
    json: bool,
    /// Run as one of the processes, with this configuration
    #[arg(long, hide = true, value_name = "FILE")]
    process: Option<PathBuf>,
    /// Number of restarts of that process so far
    #[arg(long, hide = true, default_value_t = 0)]
    incarnation: u32,
}

fn main() -> ExitCode {
    let Arguments { settings, kills, no_bundles, lanes, json, process, incarnation } = Arguments::parse();
    let done = match process {
        Some(config) => process::run(&settings, &config, incarnation).map(|()| true),
        None => coordinator::run(&settings, kills, !no_bundles, lanes, json),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(failure) => {
            let _ = writeln!(std::io::stderr(), "engine: {}", failure.0);
            ExitCode::from(2)
        }
    }
}
