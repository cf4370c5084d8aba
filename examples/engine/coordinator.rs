//! Starts the processes, injects faults into the leading one, waits until all are idle, and checks them.

use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use plimsoll::{CheckpointStore, Client, Cluster, ClusterOptions, Config, NodeId, ShardId, Stamp};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::bank::Random;
use crate::check::{self, Findings};
use crate::common::{EngineError, Settings};
use crate::process_group::{ProcessGroup, ProcessState, TIMEOUT};

const PROCESSES: u32 = 3;

/// Minimum number of replies before a fault. A random delay of up to `LEADERSHIP_MS_MAX` follows.
const SERVED_MIN: u64 = 200;
const LEADERSHIP_MS_MAX: u64 = 500;

/// Longer than an election.
const PAUSE: Duration = Duration::from_millis(600);

/// The size of each lane's log.
const LOG_MIB: u64 = 48;

/// The pause between two records that make a log wrap around.
const FILLER_PAUSE: Duration = Duration::from_millis(10);

/// A margin for the entries that a killed process has beyond the commit index.
const UNCOMMITTED_MAX: u64 = 100;

/// Two ticks of the default length.
const FAULT_DELAY_US_MAX: u64 = 4000;

#[derive(Debug, Default)]
struct FaultStats {
    pauses: u32,
    transfers: u32,
    /// Time from each kill to the first reply of the next leading process.
    failovers: Vec<Duration>,
    repeated: u64,
    dead_records: u64,
    parallel: u64,
    /// Processes that have continued from a checkpoint after a kill.
    resumed: u32,
    dumps: Vec<String>,
}

pub(crate) fn run(
    settings: &Settings,
    kills: u32,
    has_bundles: bool,
    lanes: Option<u16>,
    as_json: bool,
) -> Result<bool, EngineError> {
    let began = Instant::now();
    let within = settings.dir.clone().unwrap_or_else(std::env::temp_dir);
    let directory = Cluster::fresh_directory(&within, "engine").map_err(EngineError::context(within.display()))?;
    let lanes = lanes.unwrap_or(if has_bundles { 1 } else { 2 });
    let shape = ClusterOptions {
        nodes: PROCESSES,
        lanes,
        // With bundles, a stream is a label and needs no shard.
        shards: if has_bundles { lanes.into() } else { settings.workers },
        segment_mib: 8,
        capacity_mib: LOG_MIB,
        tune: if has_bundles { use_bundles } else { use_streams },
        ..ClusterOptions::default()
    };
    // Starts no node: the engine's processes embed them.
    let cluster = Cluster::new(Path::new(""), &directory, &shape).map_err(EngineError::new)?;
    cluster.create().map_err(EngineError::new)?;
    let stats = run_faults(settings, kills, &cluster, began)
        .map_err(|EngineError(what)| EngineError(format!("{what}{}", cluster.all_log_tails())))?;
    let findings = check::check_run(&stats.dumps, settings.accounts, cluster.directory())?;
    let mut wrong = findings.violations(kills);
    if kills > 0 && stats.resumed == 0 {
        wrong.push("no restarted process continued from a checkpoint".to_owned());
    }
    report(&stats, &findings, &wrong, began.elapsed(), as_json);
    Ok(wrong.is_empty())
}

fn use_streams(config: &mut Config) {
    config.engine.streams = true;
}

fn use_bundles(config: &mut Config) {
    use_streams(config);
    config.engine.bundles = true;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// SIGKILL, and an immediate restart on the same data.
    Kill,
    /// SIGSTOP for longer than an election. Then it continues as if it still led.
    Pause,
    /// Another process requests the lead during transactions.
    Transfer,
}

struct FaultRun<'a> {
    members: ProcessGroup<'a>,
    random: Random,
    began: Instant,
    stats: FaultStats,
    /// The last tenure that a fault has hit.
    tenure: u64,
    last_fault: Option<(Fault, Instant)>,
}

fn run_faults(settings: &Settings, kills: u32, cluster: &Cluster, began: Instant) -> Result<FaultStats, EngineError> {
    let members = ProcessGroup::start(settings, cluster)?;
    let stats = FaultStats::default();
    let random = Random::new(settings.seed);
    let mut run = FaultRun { members, random, began, stats, tenure: 0, last_fault: None };
    for _ in 0..kills {
        // A fault that the leading process survives, but without its epoch, precedes every kill.
        let milder = if run.random.below(2) == 0 { Fault::Pause } else { Fault::Transfer };
        run.inject(milder)?;
        run.inject(Fault::Kill)?;
    }
    let (leader, _) = run.await_serving()?;
    run.replace_checkpoints((leader + 1) % PROCESSES as usize)?;
    run.finish()
}

impl FaultRun<'_> {
    /// Waits until a process has served for a while in a new tenure, and returns it. It has a checkpoint, from which it
    /// can continue after a kill.
    fn await_serving(&mut self) -> Result<(usize, ProcessState), EngineError> {
        let last = self.tenure;
        let newest = |states: &[ProcessState]| {
            let newest = (0..states.len()).max_by_key(|&at| states[at].tenure)?;
            (states[newest].tenure > last && states[newest].served > 0).then_some(newest)
        };
        self.members.wait_for("no process serves", newest)?;
        if let Some((Fault::Kill, at)) = self.last_fault.take() {
            self.stats.failovers.push(at.elapsed());
        }
        let until = Instant::now() + Duration::from_millis(self.random.below(LEADERSHIP_MS_MAX));
        let cluster = self.members.cluster;
        let has_checkpoint = |at: usize| {
            let store = CheckpointStore::new(cluster.config(NodeId(at as u32 + 1)).checkpoints());
            store.newest().is_ok_and(|newest| newest.is_some())
        };
        self.members.wait_for("no process serves for long enough", |states| {
            let at = newest(states).filter(|&at| states[at].served >= SERVED_MIN)?;
            (Instant::now() >= until && has_checkpoint(at)).then_some((at, states[at]))
        })
    }

    fn inject(&mut self, fault: Fault) -> Result<(), EngineError> {
        let (at, state) = self.await_serving()?;
        // A random delay, because the process has just reported its state.
        std::thread::park_timeout(Duration::from_micros(self.random.below(FAULT_DELAY_US_MAX)));
        self.last_fault = Some((fault, Instant::now()));
        match fault {
            Fault::Kill => {
                self.kill(at)?;
                self.members.restart(at)?;
            }
            Fault::Pause => {
                self.stats.pauses += 1;
                self.members.signal(at, Signal::STOP)?;
                std::thread::park_timeout(PAUSE);
                self.members.signal(at, Signal::CONT)?;
            }
            Fault::Transfer => {
                self.stats.transfers += 1;
                let successor = (at + 1 + self.random.below(2) as usize) % PROCESSES as usize;
                self.members.send_command(successor, "lead")?;
            }
        }
        self.tenure = state.tenure;
        let (process, epoch) = (at + 1, state.tenure - 1);
        let what = format!("{fault:?} of process {process} after {} replies in epoch {epoch}", state.served);
        log(self.began, &what);
        Ok(())
    }

    fn kill(&mut self, at: usize) -> Result<(), EngineError> {
        let state = self.members.kill(at)?;
        self.stats.count(&state);
        Ok(())
    }

    /// Stops the load, and waits until all processes have applied the same records.
    fn quiet_down(&mut self) -> Result<Vec<ProcessState>, EngineError> {
        self.members.send_command_to_all("quiet")?;
        self.members.wait_for("the processes do not become idle", |states| {
            states.iter().all(|state| state.is_idle && state.applied == states[0].applied).then(|| states.to_vec())
        })
    }

    /// Kills a process, deletes its checkpoints, and restarts it after the logs of the others have wrapped around.
    /// Transactions continue meanwhile, so it can only get them from a peer's checkpoint.
    fn replace_checkpoints(&mut self, at: usize) -> Result<(), EngineError> {
        self.stats.resumed = self.members.wait_for("a process loads no tables", |states| {
            let have_loaded = states.iter().all(|state| state.applied > Stamp::ZERO);
            have_loaded.then(|| states.iter().filter(|state| state.has_resumed).count() as u32)
        })?;
        self.kill(at)?;
        let checkpoints = self.members.cluster.config(NodeId(at as u32 + 1)).checkpoints();
        std::fs::remove_dir_all(&checkpoints).map_err(EngineError::context(checkpoints.display()))?;
        wrap_log(&mut self.members, at)?;
        self.members.restart(at)?;
        self.members
            .wait_for("a process loads no checkpoint of a peer", |states| states[at].has_resumed.then_some(()))?;
        log(self.began, &format!("process {} has continued from a peer's checkpoint", at + 1));
        Ok(())
    }

    /// Waits until all processes are idle, and collects their tables.
    fn finish(mut self) -> Result<FaultStats, EngineError> {
        let states = self.quiet_down()?;
        let FaultRun { mut members, mut stats, .. } = self;
        states.iter().for_each(|state| stats.count(state));
        log(self.began, &format!("all replicas have reached {}", states[0].applied));
        stats.dumps = members.dump_all()?;
        members.stop()?;
        Ok(stats)
    }
}

impl FaultStats {
    /// Adds the counts of a process that ends.
    fn count(&mut self, state: &ProcessState) {
        self.repeated += state.repeated;
        self.dead_records += state.dead;
        self.parallel += state.parallel;
    }
}

/// Lets the running processes fill shard 0, until their logs have dropped everything that the `killed` process has.
fn wrap_log(members: &mut ProcessGroup<'_>, killed: usize) -> Result<(), EngineError> {
    let mut client = Client::connect(members.cluster.client_options()).map_err(EngineError::new)?;
    let (_, end) = client.read_index(ShardId(0), TIMEOUT).map_err(EngineError::new)?;
    let running: Vec<usize> = (0..PROCESSES as usize).filter(|at| *at != killed).collect();
    let until = Instant::now() + TIMEOUT;
    for node in running.iter().map(|at| NodeId(*at as u32 + 1)) {
        while client.base(node, ShardId(0)).map_err(EngineError::new)?.next.0 <= end.0 + UNCOMMITTED_MAX {
            if Instant::now() > until {
                return Err(EngineError(format!("the log of node {node} does not wrap")));
            }
            running.iter().try_for_each(|at| members.send_command(*at, "fill"))?;
            std::thread::park_timeout(FILLER_PAUSE);
        }
    }
    Ok(())
}

fn log(began: Instant, what: &str) {
    let _ = writeln!(std::io::stderr(), "{:7.3} s  {what}", began.elapsed().as_secs_f64());
}

fn report(stats: &FaultStats, findings: &Findings, wrong: &[String], ran: Duration, as_json: bool) {
    let failovers: Vec<f64> = stats.failovers.iter().map(|time| (time.as_secs_f64() * 1e4).round() / 10.0).collect();
    let latencies = quantiles(&findings.latencies_us);
    let mut out = std::io::stdout();
    if as_json {
        let result = json!({
            "kills": failovers.len(),
            "pauses": stats.pauses,
            "deposals": stats.transfers,
            "epochs": findings.epochs,
            "begun": findings.begun,
            "live": findings.live,
            "released": findings.released,
            "dead": findings.dead,
            "dead_records": stats.dead_records,
            "applied_in_parallel": stats.parallel,
            "resumed": stats.resumed,
            "released_dead": findings.released_dead,
            "repeated": stats.repeated,
            "money": findings.money,
            "expected_money": findings.expected_money,
            "replicas_identical": findings.is_identical,
            "tables_crc32c": format!("{:08x}", findings.crc),
            "latency_us": latencies,
            "failover_ms": failovers,
            "run_s": (ran.as_secs_f64() * 10.0).round() / 10.0,
            "wrong": wrong,
        });
        let _ = writeln!(out, "{result}");
        return;
    }
    let _ = writeln!(
        out,
        "{} transactions begun, {} live, {} dead ({} kills, {} pauses, {} transfers, {} epochs); {} replies released, {} for dead ones",
        findings.begun,
        findings.live,
        findings.dead,
        failovers.len(),
        stats.pauses,
        stats.transfers,
        findings.epochs,
        findings.released,
        findings.released_dead,
    );
    let _ = writeln!(
        out,
        "{} transactions executed again; {} records were reported as dead; {} processes continued from a checkpoint",
        stats.repeated, stats.dead_records, stats.resumed
    );
    let _ = writeln!(
        out,
        "money {} of {}; replicas {} (CRC32C {:08x}); {:.1} s",
        findings.money,
        findings.expected_money,
        if findings.is_identical { "identical" } else { "DIFFERENT" },
        findings.crc,
        ran.as_secs_f64()
    );
    let _ = writeln!(out, "{} records were applied in parallel, over all processes", stats.parallel);
    let _ = writeln!(out, "latency from a client's arrival to its reply, us: {latencies}");
    let _ = writeln!(out, "time from a kill to the next reply, ms: {failovers:?}");
    wrong.iter().for_each(|what| drop(writeln!(out, "WRONG: {what}")));
}

fn quantiles(histogram: &Histogram<u64>) -> Value {
    let at = |quantile| histogram.value_at_quantile(quantile);
    json!({
        "p50": at(0.5), "p90": at(0.9), "p99": at(0.99), "p999": at(0.999), "max": histogram.max(),
    })
}
