//! Plimsoll's side of the comparison: `plimsoll-bench commit` in a process of its own.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use plimsoll::local::{Cluster, ClusterOptions};
use serde_json::Value;

use super::SystemName;
use super::process::Process;
use super::stats::{RunStats, Workload};
use crate::failover::outage::{self, Loss};

/// Time for elections, the creation of the logs, and a slow disk.
const PATIENCE: Duration = Duration::from_secs(300);

/// Runs the workload on a fresh cluster below `directory`, after its logs have `created_mib`. Returns the figures, and
/// for clients over TCP the floor measured beside them.
pub(super) fn measure(
    system: SystemName,
    workload: &Workload,
    seconds: u64,
    directory: &Path,
    created_mib: Option<u64>,
) -> Result<(RunStats, Value), String> {
    let own = std::env::current_exe().map_err(|error| format!("finding this program: {error}"))?;
    let mut command = Command::new(own);
    command.args(["commit", "--json", "--nodes", "3"]);
    command.args(["--bytes", &workload.bytes.to_string(), "--clients", &workload.clients.to_string()]);
    command.args(["--outstanding", &workload.outstanding.to_string(), "--seconds", &seconds.to_string()]);
    command.args(workload.rate.map(|rate| format!("--rate={rate}")));
    command.args(created_mib.map(|mib| format!("--created-mib={mib}")));
    command.args(flags(system, workload.clients).split_whitespace());
    if system != SystemName::Plimsoll {
        command.arg("--no-floor");
    }
    // The nodes use the same disk as the peers. The `plimsoll` command is already built.
    command.env("TMPDIR", directory).env_remove("CARGO");
    let process = Process::start(&mut command, "plimsoll-bench-commit", directory)?;
    let report = process.report(Duration::from_secs(seconds) + PATIENCE)?;
    let stats =
        RunStats::from_json(&report).ok_or_else(|| format!("incomplete report of plimsoll-bench commit: {report}"))?;
    Ok((stats, report["floor"].clone()))
}

/// Returns the flags of `plimsoll-bench commit` that choose a system.
fn flags(system: SystemName, clients: u32) -> String {
    match system {
        SystemName::PlimsollRings => "--rings".to_owned(),
        SystemName::BundlesSubmit => format!("--takeover --bundles {clients} --applies"),
        SystemName::BundlesOwned => format!("--takeover --bundles {clients} --owned"),
        SystemName::BundlesLoop => "--takeover --bundles 1 --event-loop --applies".to_owned(),
        SystemName::BundlesLaps => "--takeover --bundles 1 --event-loop --applies --checkpoints".to_owned(),
        SystemName::StreamsSubmit => format!("--takeover --shards {clients}"),
        SystemName::StreamsOwned => format!("--takeover --shards {clients} --owned"),
        SystemName::StreamsShared => "--takeover".to_owned(),
        SystemName::StreamsLoop => "--takeover --event-loop".to_owned(),
        _ => String::new(),
    }
}

/// Kills the leader of a fresh cluster in `directory`. Returns the time until the next commit of a client over TCP.
pub(crate) fn fail_over(directory: &Path) -> Result<Duration, String> {
    let own = std::env::current_exe().map_err(|error| format!("finding this program: {error}"))?;
    let created = Cluster::new(&own.with_file_name("plimsoll"), directory, &ClusterOptions::default());
    let mut cluster = created.map_err(|error| format!("cannot create a cluster: {error}"))?;
    cluster.start_all().map_err(|error| format!("cannot start a cluster: {error}"))?;
    outage::measure(&mut cluster, Loss::Kill).map_err(|error| error.0)
}
