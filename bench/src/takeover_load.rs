//! A closed loop of threads that submit through a takeover, and wait until their records are safe.
//!
//! Each process has an embedded node and an engine without tables. This process leads. The other processes run this
//! program's hidden command `node`.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use hdrhistogram::Histogram;
use plimsoll::engine::{Engine, SafeRecord, SubmitFate, Takeover};
use plimsoll::local::program::{CommandError, CommandResult, LocalClusterArgs, histogram, record};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::node::{Config, Node};
use plimsoll::types::{Epoch, NodeId, ShardId};
use rustix::process::{Signal, set_parent_process_death_signal};

use crate::pauses;
use crate::submitter::{CheckFn, LoadResult, LoadShape, payload};

const LEADER: NodeId = NodeId(1);

const WARM_UP: Duration = Duration::from_secs(1);
const CHECK_PERIOD: Duration = Duration::from_millis(100);
const PATIENCE: Duration = Duration::from_secs(60);

/// The arguments with which [`Cluster`] starts a node.
#[derive(Args, Debug)]
pub(crate) struct NodeArguments {
    #[arg(long)]
    config: PathBuf,
    #[arg(long)]
    with_parent: bool,
}

struct EmptyEngine;

impl Engine for EmptyEngine {
    fn apply(&mut self, _: SafeRecord<'_>) -> io::Result<()> {
        Ok(())
    }
}

/// A node and its engine in this process.
struct EmbeddedEngine {
    takeover: Takeover,
    _node: Node,
}

/// The leading engine, and the load that its threads make.
pub(crate) struct TakeoverLoad {
    engine: EmbeddedEngine,
    epoch: Epoch,
    shape: LoadShape,
    /// Whether each thread owns its stream.
    pub(crate) owns_streams: bool,
}

/// The time in which the threads count their latencies, and the signal to end.
struct LoadPhases {
    counts_from: Instant,
    has_ended: AtomicBool,
}

impl EmbeddedEngine {
    fn start(config: Config) -> Result<EmbeddedEngine, CommandError> {
        let may_lead = config.node_id() == LEADER;
        let node = Node::start(config).map_err(CommandError::new)?;
        let mut options = node.takeover_options();
        options.checkpoints = false;
        options.may_lead = may_lead;
        let takeover = Takeover::new(options).map_err(CommandError::new)?;
        takeover.start(EmptyEngine).map_err(CommandError::new)?;
        Ok(EmbeddedEngine { takeover, _node: node })
    }

    fn check(&self) -> Result<(), CommandError> {
        self.takeover.failure().map_or(Ok(()), |failure| Err(CommandError::new(failure)))
    }
}

impl Drop for EmbeddedEngine {
    fn drop(&mut self) {
        let _ = self.takeover.stop(Duration::ZERO);
    }
}

/// Runs a follower until it is killed or fails.
pub(crate) fn run_node(arguments: &NodeArguments) -> Result<CommandResult, CommandError> {
    if arguments.with_parent {
        set_parent_process_death_signal(Some(Signal::KILL)).map_err(CommandError::context("following the parent"))?;
    }
    let engine = EmbeddedEngine::start(Config::load(&arguments.config).map_err(CommandError::new)?)?;
    loop {
        engine.check()?;
        std::thread::sleep(CHECK_PERIOD);
    }
}

/// Creates a cluster, and starts its followers.
pub(crate) fn start_followers(arguments: &LocalClusterArgs, options: ClusterOptions) -> Result<Cluster, CommandError> {
    let program = std::env::current_exe().map_err(CommandError::context("finding this program"))?;
    let mut cluster = arguments.create("bench", options)?;
    cluster.set_program(&program);
    for id in cluster.ids().into_iter().filter(|id| *id != LEADER) {
        cluster.start(id).map_err(CommandError::context("starting a cluster"))?;
    }
    Ok(cluster)
}

impl TakeoverLoad {
    /// Starts the first node and its engine, and waits until that engine leads.
    pub(crate) fn open(shape: LoadShape, cluster: &Cluster, check: CheckFn<'_>) -> Result<TakeoverLoad, CommandError> {
        let engine = EmbeddedEngine::start(cluster.config(LEADER).clone())?;
        let begun = Instant::now();
        while begun.elapsed() < PATIENCE {
            if let Some(epoch) = engine.takeover.wait_until_leading(CHECK_PERIOD) {
                return Ok(TakeoverLoad { engine, epoch, shape, owns_streams: false });
            }
            engine.check()?;
            check()?;
        }
        Err(CommandError(format!("the engine does not lead after {PATIENCE:?}")))
    }

    /// Runs the load for this time, after a second of warm-up.
    pub(crate) fn run(&self, duration: Duration, check: CheckFn<'_>) -> Result<LoadResult, CommandError> {
        let phases = &LoadPhases { counts_from: Instant::now() + WARM_UP, has_ended: AtomicBool::new(false) };
        std::thread::scope(|scope| {
            let streams = self.shape.shards.clone().cycle().take(self.shape.clients as usize);
            let threads: Vec<_> = streams.map(|at| scope.spawn(move || self.submit(ShardId(at), phases))).collect();
            std::thread::sleep(WARM_UP);
            let (checked, pauses) = pauses::during(|| watch(phases.counts_from + duration, check));
            phases.has_ended.store(true, Ordering::Relaxed);
            let seconds = phases.counts_from.elapsed().as_secs_f64();
            let mut latencies = histogram();
            for thread in threads {
                latencies += thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            }
            checked.map(|()| LoadResult { latencies, pauses, seconds })
        })
    }

    /// The loop of one thread. Returns its latencies.
    fn submit(&self, stream: ShardId, phases: &LoadPhases) -> Result<Histogram<u64>, CommandError> {
        let takeover = &self.engine.takeover;
        let payload = payload(self.shape.bytes as usize);
        let owned = self.owns_streams.then(|| takeover.own_stream(stream));
        let mut owned = owned.transpose().map_err(CommandError::new)?;
        let mut latencies = histogram();
        let mut in_flight = VecDeque::new();
        while !phases.has_ended.load(Ordering::Relaxed) {
            while in_flight.len() < self.shape.outstanding as usize {
                let submitted_at = Instant::now();
                let submitted = match &mut owned {
                    Some(owned) => owned.submit(self.epoch, &payload),
                    None => takeover.submit(stream, self.epoch, &payload),
                };
                in_flight.push_back((submitted.map_err(CommandError::new)?, submitted_at));
            }
            let Some((stamp, submitted_at)) = in_flight.pop_front() else { break };
            let fate = takeover.wait(stamp, PATIENCE);
            if fate != SubmitFate::Safe {
                return Err(CommandError(format!("record {stamp} has the fate {fate:?}")));
            }
            let now = Instant::now();
            if now >= phases.counts_from {
                record(&mut latencies, now - submitted_at);
            }
        }
        Ok(latencies)
    }
}

/// Checks the cluster until this time.
fn watch(until: Instant, check: CheckFn<'_>) -> Result<(), CommandError> {
    while let Some(left) = until.checked_duration_since(Instant::now()) {
        std::thread::sleep(left.min(CHECK_PERIOD));
        check()?;
    }
    Ok(())
}
