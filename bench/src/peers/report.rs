//! The report of the comparison: a table, JSON, and pictures.

use std::fs;
use std::io::IsTerminal;
use std::path::Path;

use serde_json::{Map, Value, json};

use super::stats::{RunStats, Workload, median, middle};
use super::{Arguments, RINGS, Results, System, SystemRuns, TAKEOVER, TAKEOVER_SHARED, TCP, WorkloadRuns};
use crate::plot;

/// The workloads with a picture, and the names of the files.
const PICTURES: [(&str, Workload); 2] = [
    ("one-client.svg", Workload { bytes: 64, clients: 1, outstanding: 1 }),
    ("full-load.svg", Workload { bytes: 1024, clients: 64, outstanding: 16 }),
];

/// The systems that the table compares. The clients of both are equally close to their leader.
const PAIRS: [(&str, &str); 5] =
    [(TCP, "etcd"), (RINGS, "dragonboat"), (TAKEOVER, "dragonboat"), (TAKEOVER, RINGS), (TAKEOVER_SHARED, RINGS)];

pub(super) fn progress(workload: &Workload, round: u64, rounds: u64, system: &str) {
    if std::io::stderr().is_terminal() {
        let Workload { bytes, clients, outstanding } = workload;
        eprintln!("{bytes} B, {clients} clients, {outstanding} outstanding, round {round} of {rounds}: {system}");
    }
}

pub(super) fn write(arguments: &Arguments, systems: &[System], results: &Results) -> Result<(), String> {
    let document = document(arguments, systems, results);
    let text = serde_json::to_string_pretty(&document).map_err(|error| error.to_string())?;
    match arguments.json.as_deref() {
        Some("-") => {
            eprint!("{}", tables(results));
            println!("{text}");
        }
        Some(file) => {
            print!("{}", tables(results));
            write_file(Path::new(file), &(text + "\n"))?;
        }
        None => print!("{}", tables(results)),
    }
    let Some(directory) = &arguments.plots else { return Ok(()) };
    for (name, workload) in PICTURES {
        let Some(runs) = results.workloads.iter().find(|runs| runs.workload == workload) else { continue };
        let curve = |runs: &SystemRuns| Some((runs.name, median(&runs.rounds)?.curve_us));
        let curves: Vec<_> = runs.systems.iter().filter_map(curve).collect();
        write_file(&directory.join(name), &plot::draw(&curves))?;
    }
    Ok(())
}

fn write_file(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// Returns Plimsoll's figures relative to a peer's.
fn ratios(ours: &RunStats, theirs: &RunStats) -> [f64; 4] {
    let figures = |stats: &RunStats| [stats.ops_per_s, stats.p50_us, stats.p99_us, stats.p999_us];
    let (ours, theirs) = (figures(ours), figures(theirs));
    std::array::from_fn(|at| ours[at] / theirs[at])
}

fn tables(results: &Results) -> String {
    let mut parts = Vec::new();
    if !results.workloads.is_empty() {
        parts.push(table(&results.workloads));
    }
    if !results.tails.is_empty() {
        parts.push(format!("All processes on one core:\n{}", table(&results.tails)));
    }
    if !results.failovers.is_empty() {
        let mut text = "From kill -9 of the leader to the next commit:\n".to_owned();
        for (name, times) in &results.failovers {
            text += &format!("{name:<14} {:>10.1} ms, median of {}\n", middle(times.clone()), times.len());
        }
        parts.push(text);
    }
    parts.join("\n")
}

fn table(all: &[WorkloadRuns]) -> String {
    let mut text = format!(
        "{:>6} {:>7} {:>11}  {:<32} {:>10} {:>10} {:>10} {:>10}\n",
        "bytes", "clients", "outstanding", "", "ops/s", "p50 us", "p99 us", "p99.9 us"
    );
    for WorkloadRuns { workload, systems } in all {
        let head = format!("{:>6} {:>7} {:>11}", workload.bytes, workload.clients, workload.outstanding);
        let medians: Vec<_> = systems.iter().filter_map(|runs| Some((runs.name, median(&runs.rounds)?))).collect();
        for (name, RunStats { ops_per_s, p50_us, p99_us, p999_us, .. }) in &medians {
            text += &format!("{head}  {name:<32} {ops_per_s:>10.0} {p50_us:>10.0} {p99_us:>10.0} {p999_us:>10.0}\n");
        }
        let median_of = |system: &str| medians.iter().find(|(name, _)| *name == system).map(|(_, stats)| stats);
        for (name, peer) in PAIRS {
            let (Some(ours), Some(theirs)) = (median_of(name), median_of(peer)) else { continue };
            let [ops, p50, p99, p999] = ratios(ours, theirs).map(|ratio| format!("{ratio:.2}x"));
            let pair = format!("{name} / {peer}");
            text += &format!("{head}  {pair:<32} {ops:>10} {p50:>10} {p99:>10} {p999:>10}\n");
        }
    }
    text
}

fn document(arguments: &Arguments, systems: &[System], results: &Results) -> Value {
    let versions: Map<String, Value> =
        systems.iter().map(|system| (system.name.to_owned(), json!(system.version))).collect();
    let workloads: Vec<Value> = results.workloads.iter().map(workload_json).collect();
    let tails: Vec<Value> = results.tails.iter().map(workload_json).collect();
    let failovers: Map<String, Value> =
        results.failovers.iter().map(|(name, times)| ((*name).to_owned(), json!(times))).collect();
    json!({
        "versions": versions,
        "host": {
            "cpus": std::thread::available_parallelism().map_or(0, usize::from),
            "kernel": fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim(),
        },
        "seconds": arguments.seconds,
        "workloads": workloads,
        "tails": tails,
        "failover_ms": failovers,
    })
}

fn workload_json(runs: &WorkloadRuns) -> Value {
    let Workload { bytes, clients, outstanding } = runs.workload;
    let mut value = json!({ "bytes": bytes, "clients": clients, "outstanding": outstanding });
    for system in &runs.systems {
        let rounds: Vec<Value> = system.rounds.iter().map(RunStats::to_json).collect();
        value[system.name] = json!({ "median": median(&system.rounds).map(|stats| stats.to_json()), "rounds": rounds, "floors": system.floors });
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runs(name: &'static str, value: f64) -> SystemRuns {
        let stats = RunStats { ops_per_s: value, p50_us: value, p99_us: value, p999_us: value, ..RunStats::default() };
        SystemRuns { name, rounds: vec![stats], floors: vec![] }
    }

    #[test]
    fn table_compares_etcd_with_tcp_clients_and_dragonboat_with_rings() {
        let workload = Workload { bytes: 64, clients: 1, outstanding: 1 };
        let alone = WorkloadRuns { workload, systems: vec![runs("plimsoll", 2.0)] };
        let all = vec![runs("plimsoll", 2.0), runs(RINGS, 3.0), runs("etcd", 8.0), runs("dragonboat", 4.0)];
        let table = table(&[alone, WorkloadRuns { workload, systems: all }]);
        assert_eq!(table.lines().count(), 1 + 1 + 4 + 2, "{table}");
        let ratios: Vec<&str> = table.lines().filter_map(|line| line.rsplit(' ').next()).collect();
        assert_eq!(ratios[6..], ["0.25x", "0.75x"], "{table}");
    }
}
