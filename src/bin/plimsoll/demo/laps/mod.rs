//! `plimsoll demo --laps`: an engine writes more records than the logs can hold. It saves checkpoints, so that the logs
//! may overwrite the oldest ones. One node is away for two laps and begins again with a checkpoint. Then leaders are
//! killed.

mod engine;
mod load;
mod table;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use plimsoll::local::program::{CommandError, CommandResult, Interrupt};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::node::Config;
use plimsoll::types::{Epoch, NodeId};

use self::engine::{EngineReport, NodeEngine};
use self::load::EngineLoad;
use self::table::RecordTable;
use super::check::Findings;
use super::progress::ProgressPrinter;
use super::{Arguments, Report, seed, with_log_tails};

const SEGMENT_MIB: u64 = 8;

/// Space for each lane's log.
const CAPACITY_MIB: u64 = 32;

/// Laps after which a follower is stopped, and after which it returns.
const AWAY: (f64, f64) = (0.5, 2.6);

/// Records by which an engine may be behind when the next node is killed.
const NEARLY: u64 = 20_000;

/// Maximum time without progress before the demo fails.
const PATIENCE: Duration = Duration::from_secs(60);

/// Counts of a run with laps, for the report.
pub(super) struct LapCounts {
    pub(super) laps: f64,
    pub(super) log_mib: u64,
    pub(super) checkpoints: u64,
    pub(super) installs: u64,
}

/// The next change to the cluster.
enum DemoStage {
    /// Stops a follower after half a lap.
    StopFollower,
    /// A follower is away.
    Away(NodeId),
    /// A node has restarted and is behind.
    CatchingUp(NodeId),
    /// A leader was killed at this time, and nothing was acknowledged since.
    Leaderless(NodeId, Instant),
    /// All nodes run.
    Complete,
}

struct Demo<'a> {
    cluster: Cluster,
    engines: Vec<NodeEngine>,
    load: EngineLoad,
    seed: u64,
    printer: &'a ProgressPrinter,
    stage: DemoStage,
    kills: u32,
    failovers: Vec<Duration>,
    lap_bytes: f64,
}

pub(super) fn run(arguments: &Arguments, laps: u32, interrupt: &Interrupt) -> Result<CommandResult, CommandError> {
    if arguments.cluster.nodes < 3 {
        return Err(CommandError("--laps stops nodes under load, which needs at least --nodes 3".to_owned()));
    }
    let printer = ProgressPrinter::new(arguments.json, None);
    let seed = seed();
    let tune = |config: &mut Config| {
        config.engine.streams = true;
        config.engine.socket = Some(config.data_dir.with_extension("engine"));
    };
    let shape = ClusterOptions {
        segment_mib: SEGMENT_MIB,
        capacity_mib: CAPACITY_MIB,
        devices: arguments.device.clone(),
        tune,
        ..ClusterOptions::default()
    };
    let cluster = arguments.cluster.start("demo", shape)?;
    printer.print(&format!("started {} nodes in {}", arguments.cluster.nodes, cluster.directory().display()));
    let mut demo = Demo {
        engines: cluster.ids().into_iter().map(NodeEngine::new).collect(),
        cluster,
        load: EngineLoad::new(seed, arguments.cluster.shards),
        seed,
        printer: &printer,
        stage: DemoStage::StopFollower,
        kills: arguments.kills,
        failovers: Vec::new(),
        lap_bytes: (CAPACITY_MIB << 20) as f64 * f64::from(arguments.cluster.lanes),
    };
    let outcome = demo.run(laps, interrupt);
    demo.engines.iter_mut().for_each(NodeEngine::stop);
    outcome.map_err(|error| with_log_tails(error, &demo.cluster, interrupt))?;
    let report = demo.report();
    printer.finish();
    report.print(arguments.json);
    Ok(report.result())
}

impl Demo<'_> {
    fn run(&mut self, laps: u32, interrupt: &Interrupt) -> Result<(), CommandError> {
        let (mut progress_at, mut last) = (Instant::now(), 0);
        let mut lap = 0;
        for engine in &mut self.engines {
            engine.attach(self.cluster.config(engine.node))?;
        }
        loop {
            interrupt.check()?;
            self.cluster.check_running().map_err(CommandError::new)?;
            self.engines.iter_mut().try_for_each(|engine| engine.start_if_attached(self.seed))?;
            let is_full = self.laps() >= f64::from(laps) && matches!(self.stage, DemoStage::Complete);
            if let Some(failure) = self.engines.iter().find_map(|engine| engine.takeover.as_ref()?.failure()) {
                return Err(CommandError::new(failure));
            }
            self.load.step(leader_of(&self.engines), !is_full)?;
            self.change_cluster()?;
            let applied: Vec<u64> = self.engines.iter().map(|engine| engine.report().table.next()).collect();
            let is_applied = applied.iter().all(|next| *next >= self.load.submitted);
            if is_full && is_applied && self.load.acknowledged == self.load.submitted {
                return Ok(());
            }
            if self.laps() as u32 > lap {
                lap = self.laps() as u32;
                self.printer.print(&format!("the logs were filled {lap} times"));
            }
            let progress = self.load.acknowledged + applied.iter().sum::<u64>();
            if progress != last {
                (progress_at, last) = (Instant::now(), progress);
            } else if progress_at.elapsed() > PATIENCE {
                return Err(CommandError(format!("nothing was committed or replayed for {PATIENCE:?}")));
            }
        }
    }

    /// Number of times that the submitted records fill the logs.
    fn laps(&self) -> f64 {
        self.load.submitted_bytes as f64 / self.lap_bytes
    }

    /// Stops, starts or kills the node that is due.
    fn change_cluster(&mut self) -> Result<(), CommandError> {
        let laps = self.laps();
        match self.stage {
            DemoStage::StopFollower
                if laps >= AWAY.0 && self.engines.iter().all(|engine| engine.takeover.is_some()) =>
            {
                let leader = self.leader();
                let Some(follower) = self.cluster.ids().into_iter().find(|id| Some(*id) != leader) else {
                    return Ok(());
                };
                self.kill(follower)?;
                self.printer.print(&format!("killed node {follower}, a follower"));
                self.stage = DemoStage::Away(follower);
            }
            DemoStage::Away(follower) if laps >= AWAY.1 => {
                self.start(follower)?;
                self.printer.print(&format!("restarted node {follower} on its old data"));
            }
            DemoStage::CatchingUp(node) if self.is_nearly_complete(node) => {
                self.printer.print(&format!("node {node} has caught up"));
                self.stage = DemoStage::Complete;
            }
            DemoStage::Complete if (self.failovers.len() as u32) < self.kills => {
                let Some(leader) = self.leader() else { return Ok(()) };
                let killed = self.kill(leader)?;
                self.printer.print(&format!("killed node {leader}, whose engine led"));
                self.load.replied_at = None;
                self.stage = DemoStage::Leaderless(leader, killed);
            }
            DemoStage::Leaderless(node, killed) => {
                let Some(acknowledged) = self.load.replied_at else { return Ok(()) };
                let failover = acknowledged.duration_since(killed);
                self.printer.print(&format!("next reply {:.1} ms after the kill", failover.as_secs_f64() * 1e3));
                self.failovers.push(failover);
                self.start(node)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn leader(&self) -> Option<NodeId> {
        leader_of(&self.engines).map(|(engine, _)| engine.node)
    }

    fn is_nearly_complete(&self, node: NodeId) -> bool {
        let engine = &self.engines[node.0 as usize - 1];
        engine.takeover.is_some() && engine.report().table.next() + NEARLY >= self.load.submitted
    }

    fn kill(&mut self, id: NodeId) -> Result<Instant, CommandError> {
        let killed = self.cluster.kill(id).map_err(CommandError::new)?;
        self.engines[id.0 as usize - 1].on_killed();
        Ok(killed)
    }

    fn start(&mut self, id: NodeId) -> Result<(), CommandError> {
        self.cluster.start(id).map_err(CommandError::new)?;
        self.engines[id.0 as usize - 1].attach(self.cluster.config(id))?;
        self.stage = DemoStage::CatchingUp(id);
        Ok(())
    }

    fn report(&self) -> Report {
        let reports: Vec<EngineReport> = self.engines.iter().map(|engine| engine.report().clone()).collect();
        let worst = |of: fn(&RecordTable) -> u64| reports.iter().map(|report| of(&report.table)).max().unwrap_or(0);
        let digests: BTreeSet<u32> = reports.iter().map(|report| report.table.digest()).collect();
        let findings = Findings {
            lost: worst(RecordTable::lost),
            duplicated: worst(RecordTable::duplicated),
            reordered: worst(RecordTable::reordered),
            replicas_identical: digests.len() == 1,
        };
        let counts = LapCounts {
            laps: self.laps(),
            log_mib: CAPACITY_MIB,
            checkpoints: reports.iter().map(|report| report.checkpoints).sum(),
            installs: reports.iter().map(|report| report.installs).sum(),
        };
        Report {
            submitted: self.load.submitted,
            acknowledged: self.load.acknowledged,
            unknown: self.load.submitted - self.load.acknowledged,
            resubmitted: self.load.resubmitted,
            latencies: self.load.latencies.clone(),
            findings,
            failovers_ms: self.failovers.iter().map(|time| (time.as_secs_f64() * 1e4).round() / 10.0).collect(),
            laps: Some(counts),
            flips: None,
            sectors: None,
        }
    }
}

/// Returns the engine that leads the newest epoch.
fn leader_of(engines: &[NodeEngine]) -> Option<(&NodeEngine, Epoch)> {
    let leading = engines.iter().filter_map(|engine| Some((engine, engine.takeover.as_ref()?.leading()?)));
    leading.max_by_key(|(_, epoch)| *epoch)
}
