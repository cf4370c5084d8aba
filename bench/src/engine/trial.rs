//! Runs one trial: a new cluster, a thread for each partition, an optional kill, and a check of the whole log.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use plimsoll::client::Client;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::node::Config;
use plimsoll::types::ShardId;

use super::case::{Case, PREFERRED_LEADER};
use super::client::Transport;
use super::outcomes::{Findings, RecordOutcome};
use super::partition::{PartitionLoad, Schedule, Times};
use plimsoll::local::program::{CommandError, Interrupt, LocalClusterArgs, histogram};

pub(super) const SEGMENT_MIB: u64 = 64;

/// Maximum number of segments of a log that is not preallocated.
const SEGMENTS_MAX: u64 = 1 << 14;

/// Maximum time to preallocate a segment.
const SEGMENT_TIMEOUT: Duration = Duration::from_secs(5);

const DISK_POLL_PERIOD: Duration = Duration::from_millis(50);

/// Maximum time to transfer all partitions to the preferred leader.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug)]
pub(super) struct TrialPlan {
    pub(super) transport: Transport,
    pub(super) schedule: Schedule,
    pub(super) warm_up: Duration,
    pub(super) duration: Duration,
    /// Time of the leader's kill after the warm-up.
    pub(super) kill_at: Option<Duration>,
    /// Size of logs that are preallocated before the trial.
    pub(super) preallocated_mib: Option<u64>,
    pub(super) read_back: bool,
}

#[derive(Debug)]
pub(super) struct Trial {
    pub(super) latencies: Histogram<u64>,
    pub(super) per_second: f64,
    pub(super) submitted: u64,
    pub(super) committed: u64,
    pub(super) rejected: u64,
    pub(super) unknown: u64,
    pub(super) findings: Findings,
    /// Time from the kill to the first commit of another leader, in the partition that waited longest.
    pub(super) outage: Option<Duration>,
}

pub(super) fn run(
    cluster_args: &LocalClusterArgs,
    case: &Case,
    plan: &TrialPlan,
    interrupt: &Interrupt,
) -> Result<Trial, CommandError> {
    let cluster_args = LocalClusterArgs {
        shards: case.partitions,
        lanes: cluster_args.lanes.min(case.partitions as u16),
        ..cluster_args.clone()
    };
    let tune = |config: &mut Config| config.engine.socket = Some(config.data_dir.with_extension("socket"));
    let segments = plan.preallocated_mib.map(|mib| mib / SEGMENT_MIB);
    let shape = ClusterOptions {
        segment_mib: SEGMENT_MIB,
        capacity_mib: SEGMENT_MIB * segments.unwrap_or(SEGMENTS_MAX),
        preallocate: segments.is_some(),
        tune,
        ..ClusterOptions::default()
    };
    let mut cluster = cluster_args.start("engine", shape)?;
    if let Some(segments) = segments {
        await_segments(&cluster, segments, interrupt)?;
    }
    run_trial(case, plan, &mut cluster, interrupt).map_err(|CommandError(what)| {
        if interrupt.is_set() { CommandError(what) } else { CommandError(format!("{what}{}", cluster.all_log_tails())) }
    })
}

fn run_trial(
    case: &Case,
    plan: &TrialPlan,
    cluster: &mut Cluster,
    interrupt: &Interrupt,
) -> Result<Trial, CommandError> {
    transfer_leadership(cluster, interrupt)?;
    let open = |partition| PartitionLoad::open(plan.transport, cluster, partition, case.bytes, plan.schedule);
    let mut streams = (0..case.partitions).map(open).collect::<Result<Vec<_>, _>>()?;
    let begun = Instant::now();
    let warm = begun + plan.warm_up;
    let times = Times { begun, warm, end: warm + plan.duration };
    let killed = std::thread::scope(|scope| {
        let threads: Vec<_> = streams.iter_mut().map(|stream| scope.spawn(|| stream.run(&times, interrupt))).collect();
        let killed = kill_leader(plan, &times, cluster, interrupt);
        for thread in threads {
            thread.join().map_err(|_| CommandError("an engine thread panicked".to_owned()))??;
        }
        killed
    })?;
    cluster.check_running().map_err(CommandError::new)?;
    let outage = killed.map(|killed| outage(&streams, killed)).transpose()?;
    let mut trial = summarize(&streams, plan, outage);
    if plan.read_back {
        let leaders = cluster.await_leaders().map_err(CommandError::new)?;
        for (at, PartitionLoad { outcomes: account, generator: records, .. }) in streams.iter_mut().enumerate() {
            let (options, shard) = (cluster.client_options(), ShardId(at as u32));
            trial.findings.add(account.read_back(options, leaders[at], shard, records, interrupt)?);
        }
    }
    Ok(trial)
}

/// Waits until each lane of each node has this many segments.
pub(crate) fn await_segments(cluster: &Cluster, segments: u64, interrupt: &Interrupt) -> Result<(), CommandError> {
    let lanes: Vec<PathBuf> = cluster.ids().into_iter().flat_map(|id| cluster.lane_directories(id)).collect();
    let until = Instant::now() + SEGMENT_TIMEOUT * (segments as u32 * lanes.len() as u32);
    for lane in lanes {
        while count_segments(&lane)? < segments {
            interrupt.check()?;
            if Instant::now() >= until {
                return Err(CommandError(format!("{} is not allocated in time; choose a smaller log", lane.display())));
            }
            std::thread::park_timeout(DISK_POLL_PERIOD);
        }
    }
    Ok(())
}

/// Counts the segments in a lane's directory, which may not exist yet. Incomplete segments have another extension.
fn count_segments(lane: &Path) -> Result<u64, CommandError> {
    let names = match std::fs::read_dir(lane) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
        names => names.map_err(CommandError::new)?,
    };
    let is_made = |path: &Path| path.extension().is_some_and(|extension| extension == "log");
    Ok(names.filter_map(Result::ok).filter(|name| is_made(&name.path())).count() as u64)
}

/// Transfers every partition to the preferred leader.
fn transfer_leadership(cluster: &mut Cluster, interrupt: &Interrupt) -> Result<(), CommandError> {
    let until = Instant::now() + TRANSFER_TIMEOUT;
    let mut client = Client::connect(cluster.client_options())?;
    loop {
        interrupt.check()?;
        let leaders = cluster.await_leaders().map_err(CommandError::new)?;
        let elsewhere: Vec<usize> = (0..leaders.len()).filter(|at| leaders[*at] != PREFERRED_LEADER).collect();
        if elsewhere.is_empty() {
            return Ok(());
        }
        if Instant::now() >= until {
            return Err(CommandError(format!(
                "node {PREFERRED_LEADER} does not lead all partitions after {TRANSFER_TIMEOUT:?}"
            )));
        }
        for at in elsewhere {
            // The next round of the loop shows whether it worked.
            let _ = client.transfer(ShardId(at as u32), PREFERRED_LEADER, Duration::from_secs(1));
        }
    }
}

/// Kills the leader at the planned time. Returns when that was.
fn kill_leader(
    plan: &TrialPlan,
    times: &Times,
    cluster: &mut Cluster,
    interrupt: &Interrupt,
) -> Result<Option<Instant>, CommandError> {
    let Some(kill_at) = plan.kill_at else { return Ok(None) };
    let due = times.warm + kill_at;
    while Instant::now() < due {
        interrupt.check()?;
        std::thread::park_timeout(due.saturating_duration_since(Instant::now()).min(Duration::from_millis(20)));
    }
    cluster.kill(PREFERRED_LEADER).map(Some).map_err(CommandError::new)
}

fn outage(streams: &[PartitionLoad], killed: Instant) -> Result<Duration, CommandError> {
    let each = streams.iter().enumerate().map(|(partition, stream)| {
        // Commits of the killed leader may be reported after the kill, so only a later term counts.
        let old = stream.terms.iter().take_while(|(_, at)| *at <= killed).last().map(|(term, _)| *term);
        let next = stream.terms.iter().find(|(term, at)| *at > killed && Some(*term) > old);
        next.map(|(_, at)| at.duration_since(killed)).ok_or_else(|| {
            CommandError(format!("partition {partition} had no commit after its leader was killed; raise --seconds"))
        })
    });
    each.collect::<Result<Vec<_>, _>>().map(|outages| outages.into_iter().max().unwrap_or_default())
}

fn summarize(streams: &[PartitionLoad], plan: &TrialPlan, outage: Option<Duration>) -> Trial {
    let mut latencies = histogram();
    for stream in streams {
        latencies += &stream.latencies;
    }
    let count = |end| streams.iter().map(|stream| stream.outcomes.count(end)).sum();
    let in_window: u64 = streams.iter().map(|stream| stream.committed).sum();
    Trial {
        latencies,
        per_second: in_window as f64 / plan.duration.as_secs_f64(),
        submitted: streams.iter().map(|stream| stream.outcomes.by_number.len() as u64).sum(),
        committed: count(RecordOutcome::Committed),
        rejected: count(RecordOutcome::Rejected),
        unknown: count(RecordOutcome::Unknown),
        findings: Findings::default(),
        outage,
    }
}
