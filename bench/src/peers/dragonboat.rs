//! Dragonboat's side of the comparison: three processes of the Go program beside this file. Its clients run inside the
//! leader's process, so that their requests and replies cross no network.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use plimsoll::config::RaftConfig;

use super::etcd::free_ports;
use super::process::{Process, check_interrupt};
use super::stats::{RunStats, Workload};

const REPLICAS: usize = 3;

/// Time for elections, the warm-up, and a slow disk.
const PATIENCE: Duration = Duration::from_secs(60);

/// Duration of the load before a leader is killed.
const WARM_UP: Duration = Duration::from_millis(500);

pub(crate) struct Binary {
    program: PathBuf,
    pub(crate) version: String,
}

/// Builds the program, which takes minutes the first time. Go downloads Dragonboat from its module proxy.
pub(crate) fn build() -> Result<Binary, String> {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/peers/dragonboat");
    let own = std::env::current_exe().map_err(|error| format!("finding this program: {error}"))?;
    let program = own.with_file_name("plimsoll-bench-dragonboat");
    if !sources.is_dir() {
        return Err(format!("{} does not exist; run this benchmark with cargo", sources.display()));
    }
    go(&sources, &["build", "-o", &program.display().to_string(), "."])?;
    let version = go(&sources, &["list", "-m", "-f", "{{.Version}}", "github.com/lni/dragonboat/v4"])?;
    Ok(Binary { program, version })
}

fn go(directory: &Path, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new("go").args(arguments).current_dir(directory).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("go cannot run ({error}); install Go: https://go.dev/dl"))?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        return Err(format!("go {} failed: {}", arguments[0], errors.lines().last().unwrap_or_default()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Starts a fresh cluster in `directory`, loads it for `seconds`, and stops it.
pub(crate) fn measure(own: &Binary, workload: &Workload, seconds: u64, directory: &Path) -> Result<RunStats, String> {
    let addresses: Vec<String> = free_ports(REPLICAS)?.iter().map(ToString::to_string).collect();
    let start = |replica: usize| {
        let name = format!("dragonboat-{replica}");
        let mut command = Command::new(&own.program);
        command.args(["-replica", &replica.to_string(), "-addresses", &addresses.join(",")]);
        command.args(["-bytes", &workload.bytes.to_string(), "-time", &format!("{seconds}s")]);
        command.args(["-clients", &(workload.clients * workload.outstanding).to_string()]);
        command.args(["-rate", &workload.rate.unwrap_or(0).to_string()]);
        command.arg("-dir").arg(directory.join(&name));
        Process::start(&mut command, &name, directory)
    };
    let mut followers = (2..=REPLICAS).map(start).collect::<Result<Vec<_>, _>>()?;
    let report = start(1)?.report(Duration::from_secs(seconds) + PATIENCE)?;
    followers.iter_mut().try_for_each(Process::check_running)?;
    RunStats::from_json(&report).ok_or_else(|| format!("incomplete report of Dragonboat: {report}"))
}

/// Kills the leader of a fresh cluster with Plimsoll's timeouts. Returns the time until the next leader has committed a
/// proposal of its own process.
pub(crate) fn fail_over(own: &Binary, directory: &Path) -> Result<Duration, String> {
    let addresses: Vec<String> = free_ports(REPLICAS)?.iter().map(ToString::to_string).collect();
    let RaftConfig { heartbeat_ms, election_timeout_ms, .. } = RaftConfig::default();
    let mut replicas = Vec::new();
    for replica in 1..=REPLICAS {
        let name = format!("dragonboat-{replica}");
        let mut command = Command::new(&own.program);
        command.args(["-failover", "-replica", &replica.to_string(), "-addresses", &addresses.join(",")]);
        command.args(["-heartbeat-ms", &heartbeat_ms.to_string(), "-election-ms", &election_timeout_ms.to_string()]);
        command.arg("-dir").arg(directory.join(&name));
        replicas.push(Process::start(&mut command, &name, directory)?);
    }
    await_leader(&replicas, UNIX_EPOCH)?;
    sleep(WARM_UP);
    let (_, leader) = await_leader(&replicas, UNIX_EPOCH)?;
    let killed = SystemTime::now();
    replicas[leader].kill()?;
    let (committed, _) = await_leader(&replicas, killed)?;
    Ok(committed.duration_since(killed).unwrap_or_default())
}

/// Waits for a leader whose first commit was after this time. Returns the time of that commit, and the replica.
fn await_leader(replicas: &[Process], after: SystemTime) -> Result<(SystemTime, usize), String> {
    let give_up = Instant::now() + PATIENCE;
    while Instant::now() < give_up {
        check_interrupt()?;
        let leaders = replicas.iter().enumerate().filter_map(|(at, replica)| Some((first_commit(replica)?, at)));
        if let Some(newest) = leaders.max().filter(|(committed, _)| *committed > after) {
            return Ok(newest);
        }
        sleep(Duration::from_millis(10));
    }
    Err(format!("Dragonboat has no new leader after {PATIENCE:?}"))
}

/// Returns the time of the first commit in a replica's latest leadership.
fn first_commit(replica: &Process) -> Option<SystemTime> {
    Some(UNIX_EPOCH + Duration::from_nanos(replica.last_line()?.parse().ok()?))
}
