//! The report of the comparison: a table, JSON, and pictures.

use std::fs;
use std::io::IsTerminal;
use std::path::Path;

use serde_json::{Map, Value, json};

use super::stats::{RunStats, Workload, median, middle};
use super::{Arguments, Results, System, SystemName, SystemRuns, WorkloadRuns};
use crate::plot;

/// The workloads with a picture, and the names of the files.
const PICTURES: [(&str, Workload); 2] =
    [("one-client.svg", Workload::closed(64, 1, 1)), ("full-load.svg", Workload::closed(1024, 64, 16))];

/// Returns the systems with which the table compares a system. The clients of both are equally close to their leader.
fn baselines(system: SystemName) -> &'static [SystemName] {
    use SystemName::*;
    match system {
        Plimsoll => &[Etcd],
        PlimsollRings => &[Dragonboat],
        BundlesSubmit => &[Dragonboat, Nuraft, PlimsollRings, StreamsSubmit],
        BundlesOwned => &[Dragonboat, Nuraft, PlimsollRings, StreamsOwned],
        BundlesLoop => &[Dragonboat, Nuraft, PlimsollRings, StreamsLoop, Disk],
        BundlesLaps => &[Nuraft, BundlesLoop],
        StreamsSubmit | StreamsOwned | StreamsShared | StreamsLoop => &[Dragonboat, Nuraft, PlimsollRings],
        Etcd | Dragonboat | Nuraft | Disk => &[],
    }
}

pub(super) fn progress(workload: &Workload, round: u64, rounds: u64, system: SystemName) {
    if std::io::stderr().is_terminal() {
        eprintln!("{workload}, round {round} of {rounds}: {system}");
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
        let names: Vec<String> = runs.systems.iter().map(|runs| runs.name.to_string()).collect();
        let curve = |runs: &SystemRuns| median(&runs.rounds).unwrap_or_default().curve_us;
        let curves: Vec<_> = names.iter().map(String::as_str).zip(runs.systems.iter().map(curve)).collect();
        write_file(&directory.join(name), &plot::draw(&curves))?;
    }
    Ok(())
}

fn write_file(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))
}

fn figures(stats: &RunStats) -> [f64; 4] {
    [stats.ops_per_s, stats.p50_us, stats.p99_us, stats.p999_us]
}

/// Returns Plimsoll's figures relative to a peer's.
fn ratios(ours: &RunStats, theirs: &RunStats) -> [f64; 4] {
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
    let row = |workload: &str, name: &str, [ops, p50, p99, p999]: [String; 4], rounds: &str| {
        let line = format!("{workload:<12} {name:<32} {ops:>10} {p50:>10} {p99:>10} {p999:>10}  {rounds}");
        format!("{}\n", line.trim_end())
    };
    let mut text = row("workload", "", ["ops/s", "p50 us", "p99 us", "p99.9 us"].map(String::from), "ops/s by round");
    for WorkloadRuns { workload, systems } in all {
        let workload = workload.to_string();
        let medians: Vec<_> = systems.iter().filter_map(|runs| Some((runs, median(&runs.rounds)?))).collect();
        for (runs, stats) in &medians {
            let rounds: Vec<String> = runs.rounds.iter().map(|round| format!("{:.0}", round.ops_per_s)).collect();
            let figures = figures(stats).map(|figure| format!("{figure:.0}"));
            text += &row(&workload, &runs.name.to_string(), figures, &rounds.join(" "));
        }
        for (ours, our_stats) in &medians {
            for (theirs, their_stats) in medians.iter().filter(|(runs, _)| baselines(ours.name).contains(&runs.name)) {
                let ratios = ratios(our_stats, their_stats).map(|ratio| format!("{ratio:.2}x"));
                text += &row(&workload, &format!("{} / {}", ours.name, theirs.name), ratios, "");
            }
        }
    }
    text
}

fn document(arguments: &Arguments, systems: &[System], results: &Results) -> Value {
    let versions: Map<String, Value> =
        systems.iter().map(|system| (system.name.to_string(), json!(system.version))).collect();
    let workloads: Vec<Value> = results.workloads.iter().map(workload_json).collect();
    let tails: Vec<Value> = results.tails.iter().map(workload_json).collect();
    let failovers: Map<String, Value> =
        results.failovers.iter().map(|(name, times)| (name.to_string(), json!(times))).collect();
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
    let Workload { bytes, clients, outstanding, rate } = runs.workload;
    let mut value = json!({ "bytes": bytes, "clients": clients, "outstanding": outstanding, "rate": rate });
    for system in &runs.systems {
        let rounds: Vec<Value> = system.rounds.iter().map(RunStats::to_json).collect();
        value[system.name.to_string()] = json!({ "median": median(&system.rounds).map(|stats| stats.to_json()), "rounds": rounds, "floors": system.floors });
    }
    value
}

#[cfg(test)]
mod tests {
    use super::SystemName::*;
    use super::*;

    fn runs(name: SystemName, value: f64) -> SystemRuns {
        let stats = RunStats { ops_per_s: value, p50_us: value, p99_us: value, p999_us: value, ..RunStats::default() };
        SystemRuns { name, rounds: vec![stats], floors: vec![] }
    }

    #[test]
    fn table_compares_etcd_with_tcp_clients_and_dragonboat_with_rings() {
        let workload = Workload::closed(64, 1, 1);
        let alone = WorkloadRuns { workload, systems: vec![runs(Plimsoll, 2.0)] };
        let all = vec![runs(Plimsoll, 2.0), runs(PlimsollRings, 3.0), runs(Etcd, 8.0), runs(Dragonboat, 4.0)];
        let table = table(&[alone, WorkloadRuns { workload, systems: all }]);
        assert_eq!(table.lines().count(), 1 + 1 + 4 + 2, "{table}");
        let ratios: Vec<&str> = table.lines().filter_map(|line| line.rsplit(' ').next()).collect();
        assert_eq!(ratios[6..], ["0.25x", "0.75x"], "{table}");
    }
}
