//! `plimsoll demo`: replicates a log over three processes, kills a leader on the way, and counts lost records.

mod background;
mod bank;
mod check;
mod kills;
mod load;
mod progress;

use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use hdrhistogram::Histogram;
use plimsoll::limits::RECORD_BYTES_MAX;
use plimsoll::local::{Cluster, ClusterOptions};
use serde_json::json;

use self::check::Findings;
use self::kills::LeaderKills;
use self::load::Load;
use self::progress::ProgressPrinter;
use crate::source::{NUMBER_BYTES, RecordSource};
use plimsoll::local::program::{
    CommandError, CommandResult, Interrupt, LocalClusterArgs, print_line, quantiles_header, quantiles_json,
    quantiles_row,
};

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cluster: LocalClusterArgs,
    /// Run a replicated bank with bundles, kill its leading engine under load, and audit every answered transfer
    #[arg(long, conflicts_with = "input")]
    engine: bool,
    /// Run as one process of that bank, with this configuration
    #[arg(long, value_name = "FILE", hide = true)]
    bank_process: Option<PathBuf>,
    /// File to replicate [default: a generated engine log]
    #[arg(long, value_name = "FILE")]
    input: Option<PathBuf>,
    /// Length of the file's records in bytes, up to 64 MiB [default: 64 to 4096, by the file's length]
    #[arg(long, value_name = "N", requires = "input", value_parser = clap::value_parser!(u64).range(1..=(RECORD_BYTES_MAX - NUMBER_BYTES) as u64))]
    record_bytes: Option<u64>,
    /// Duration of the load in seconds, up to 3600; without effect on a file
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Leaders to kill during the run, up to 1000
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(0..=1000))]
    kills: u32,
    /// Submits in flight over all shards, up to 4096
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=4096))]
    outstanding: u32,
    /// Output as JSON; progress goes to standard error
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    if let Some(config) = &arguments.bank_process {
        return bank::serve(config, arguments.outstanding);
    }
    let interrupt = Interrupt::listen()?;
    if arguments.engine {
        return bank::run(arguments, &interrupt);
    }
    let source = match &arguments.input {
        Some(path) => RecordSource::file(path, arguments.record_bytes)?,
        None => RecordSource::Generated { seed: seed() },
    };
    let printer = ProgressPrinter::new(arguments.json, source.count());
    let options = ClusterOptions { segment_mib: 16, capacity_mib: 1 << 18, ..ClusterOptions::default() };
    let mut cluster = arguments.cluster.start("demo", options)?;
    printer.print(&format!("started {} nodes in {}", arguments.cluster.nodes, cluster.directory().display()));
    let outcome = run_load(arguments, &source, &printer, &mut cluster, &interrupt);
    let report = outcome.map_err(|error| with_log_tails(error, &cluster, &interrupt))?;
    printer.finish();
    report.print(arguments.json);
    Ok(report.result())
}

/// Adds the last output of all nodes to an error that no interrupt has caused.
fn with_log_tails(error: CommandError, cluster: &Cluster, interrupt: &Interrupt) -> CommandError {
    if interrupt.is_set() { error } else { CommandError(format!("{error}{}", cluster.all_log_tails())) }
}

/// The result of a run.
struct Report {
    submitted: u64,
    acknowledged: u64,
    /// Submits whose outcome stayed unknown.
    unknown: u64,
    /// Repeated submits of records that were rejected, or were dead after a change of leader.
    resubmitted: u64,
    latencies: Histogram<u64>,
    /// Time from each kill of a leader to the next commit.
    failovers_ms: Vec<f64>,
    findings: Findings,
}

fn run_load(
    arguments: &Arguments,
    source: &RecordSource,
    printer: &ProgressPrinter,
    cluster: &mut Cluster,
    interrupt: &Interrupt,
) -> Result<Report, CommandError> {
    let mut load = Load::open(cluster.client_options(), source, arguments.outstanding, printer)?;
    let mut kills = LeaderKills::plan(arguments.kills, cluster, printer)?;
    load.await_leaders(interrupt, cluster)?;
    printer.print("every shard has a leader");
    let duration = Duration::from_secs(arguments.seconds);
    while !load.is_done() {
        interrupt.check()?;
        cluster.check_running().map_err(CommandError::new)?;
        let progress = load.progress(duration);
        kills.step(progress, &mut load, cluster)?;
        let goal = kills.submit_limit();
        load.step(duration, goal, kills.is_finished())?;
    }
    kills.finish(&mut load, cluster, interrupt)?;
    let totals = load.totals();
    printer
        .print(&format!("submitted {}, acknowledged {}; reading all replicas", totals.submitted, totals.acknowledged));
    let findings = check::check_replicas(&load, source, cluster, interrupt, printer)?;
    Ok(Report {
        submitted: totals.submitted,
        acknowledged: totals.acknowledged,
        unknown: totals.unknown,
        resubmitted: totals.resubmitted,
        latencies: totals.latencies,
        failovers_ms: kills.failovers_ms(),
        findings,
    })
}

impl Report {
    /// Judges the run. An unknown outcome fails it, because that record may be missing.
    fn result(&self) -> CommandResult {
        if self.findings.is_clean() && self.unknown == 0 { CommandResult::Passed } else { CommandResult::Failed }
    }

    fn to_json(&self) -> serde_json::Value {
        let Report { submitted, acknowledged, unknown, resubmitted, latencies, failovers_ms, findings } = self;
        json!({
            "submitted": submitted,
            "acknowledged": acknowledged,
            "unknown": unknown,
            "resubmitted": resubmitted,
            "lost": findings.lost,
            "duplicated": findings.duplicated,
            "reordered": findings.reordered,
            "replicas_identical": findings.replicas_identical,
            "kills": failovers_ms.len(),
            "failover_ms": failovers_ms,
            "commit_us": quantiles_json(latencies),
        })
    }

    fn print(&self, as_json: bool) {
        if as_json {
            return print_line(&self.to_json().to_string());
        }
        let Report { submitted, acknowledged, unknown, resubmitted, latencies, failovers_ms, findings } = self;
        print_line("");
        print_line(&quantiles_header("microseconds"));
        print_line(&quantiles_row("commit", latencies));
        for (at, failover_ms) in failovers_ms.iter().enumerate() {
            print_line(&format!("failover {:<13}{failover_ms:>12.1} ms from the kill to the next commit", at + 1));
        }
        print_line("");
        print_line(&format!(
            "submitted {submitted}, acknowledged {acknowledged}, unknown {unknown}, submitted again {resubmitted}"
        ));
        print_line(&format!(
            "lost {}, duplicated {}, reordered {}, replicas {}",
            findings.lost,
            findings.duplicated,
            findings.reordered,
            if findings.replicas_identical { "identical" } else { "DIFFERENT" }
        ));
    }
}

fn seed() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_nanos() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use plimsoll::local::program::histogram;

    #[test]
    fn unknown_outcome_fails_the_run() {
        let mut report = Report {
            submitted: 2,
            acknowledged: 2,
            unknown: 0,
            resubmitted: 1,
            latencies: histogram(),
            failovers_ms: Vec::new(),
            findings: Findings { replicas_identical: true, ..Findings::default() },
        };
        assert!(matches!(report.result(), CommandResult::Passed));
        report.acknowledged = 1;
        report.unknown = 1;
        assert!(matches!(report.result(), CommandResult::Failed));
    }
}
