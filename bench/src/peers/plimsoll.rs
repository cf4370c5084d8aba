//! Plimsoll's side of the comparison: `plimsoll-bench commit` in a process of its own.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use plimsoll::local::{Cluster, ClusterOptions};
use serde_json::Value;

use super::process::Process;
use super::stats::{RunStats, Workload};
use super::{RINGS, TAKEOVER, TAKEOVER_SHARED};
use crate::failover::outage::{self, Loss};

/// Runs the workload on a fresh cluster below `directory`. Returns its figures, and the floor measured beside them.
pub(crate) fn measure(
    system: &str,
    workload: &Workload,
    seconds: u64,
    directory: &Path,
    is_later_pass: bool,
) -> Result<(RunStats, Value), String> {
    let own = std::env::current_exe().map_err(|error| format!("finding this program: {error}"))?;
    let mut command = Command::new(own);
    command.args(["commit", "--json", "--nodes", "3"]);
    command.args(["--bytes", &workload.bytes.to_string(), "--clients", &workload.clients.to_string()]);
    command.args(["--outstanding", &workload.outstanding.to_string(), "--seconds", &seconds.to_string()]);
    if is_later_pass {
        command.args(["--capacity-mib", "512"]);
    }
    match system {
        RINGS => command.arg("--rings"),
        TAKEOVER => command.args(["--takeover", "--owned", "--shards", &workload.clients.to_string()]),
        TAKEOVER_SHARED => command.arg("--takeover"),
        _ => &mut command,
    };
    // The nodes use the same disk as the peers. The `plimsoll` command is already built.
    command.env("TMPDIR", directory).env_remove("CARGO");
    let process = Process::start(&mut command, "plimsoll-bench-commit", directory)?;
    let report = process.report(Duration::from_secs(seconds + 60))?;
    let stats =
        RunStats::from_json(&report).ok_or_else(|| format!("incomplete report of plimsoll-bench commit: {report}"))?;
    Ok((stats, report["floor"].clone()))
}

/// Kills the leader of a fresh cluster in `directory`. Returns the time until the next commit of a client over TCP.
pub(crate) fn fail_over(directory: &Path) -> Result<Duration, String> {
    let own = std::env::current_exe().map_err(|error| format!("finding this program: {error}"))?;
    let created = Cluster::new(&own.with_file_name("plimsoll"), directory, &ClusterOptions::default());
    let mut cluster = created.map_err(|error| format!("cannot create a cluster: {error}"))?;
    cluster.start_all().map_err(|error| format!("cannot start a cluster: {error}"))?;
    outage::measure(&mut cluster, Loss::Kill).map_err(|error| error.0)
}
