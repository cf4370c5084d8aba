//! The load of an engine that submits through a takeover, and waits until its records are safe.
//!
//! Each process has an embedded node and an engine without tables. This process leads.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use plimsoll::engine::SubmitFate;
use plimsoll::local::Cluster;
use plimsoll::local::program::{CommandError, histogram, record};
use plimsoll::types::{Epoch, ShardId};

use crate::engine_process::{CHECK_PERIOD, EmbeddedEngine, EnginePlan, LEADER, PATIENCE};
use crate::event_loop::EventLoop;
use crate::pauses;
use crate::submitter::{CheckFn, LoadResult, LoadShape, payload};

const WARM_UP: Duration = Duration::from_secs(1);

/// The way in which an engine serves its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EngineStyle {
    /// A thread for each client, which calls `submit`.
    Threads,
    /// A thread for each client, which owns its stream.
    OwningThreads,
    /// One thread for all clients.
    EventLoop,
}

/// The leading engine, and the load that its threads make.
pub(crate) struct TakeoverLoad {
    engine: EmbeddedEngine,
    epoch: Epoch,
    shape: LoadShape,
    style: EngineStyle,
    /// Whether the threads of the load apply the records.
    applies: bool,
}

/// The time in which the threads count their latencies, and the signal to end.
pub(crate) struct LoadPhases {
    pub(crate) counts_from: Instant,
    has_ended: AtomicBool,
}

impl LoadPhases {
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }
}

impl TakeoverLoad {
    /// Starts the nodes of a new cluster and their engines, and waits until the engine of this process leads. The
    /// shards of `shape` are the streams.
    pub(crate) fn open(
        shape: LoadShape,
        style: EngineStyle,
        applies: bool,
        saves: bool,
        cluster: &mut Cluster,
        check: CheckFn<'_>,
    ) -> Result<TakeoverLoad, CommandError> {
        let plan = EnginePlan { saves, ..EnginePlan::following(shape.shards.end) };
        plan.install(cluster)?;
        cluster.create().map_err(CommandError::context("creating the cluster"))?;
        for id in cluster.ids().into_iter().filter(|id| *id != LEADER) {
            cluster.start(id).map_err(CommandError::context("starting a cluster"))?;
        }
        let engine = EmbeddedEngine::start(cluster.config(LEADER).clone(), &plan)?;
        let begun = Instant::now();
        while begun.elapsed() < PATIENCE {
            if let Some(epoch) = engine.takeover.wait_until_leading(CHECK_PERIOD) {
                return Ok(TakeoverLoad { engine, epoch, shape, style, applies });
            }
            engine.check()?;
            check()?;
        }
        Err(CommandError(format!("the engine does not lead after {PATIENCE:?}")))
    }

    /// Runs the load for this time, after a second of warm-up.
    pub(crate) fn run(&mut self, duration: Duration, check: CheckFn<'_>) -> Result<LoadResult, CommandError> {
        // The lead may have changed while the logs were created.
        let epoch = self.engine.takeover.wait_until_leading(PATIENCE);
        self.epoch = epoch.ok_or_else(|| CommandError(format!("the engine does not lead after {PATIENCE:?}")))?;
        let load = &*self;
        let phases = &LoadPhases { counts_from: Instant::now() + WARM_UP, has_ended: AtomicBool::new(false) };
        std::thread::scope(|scope| {
            let count = if load.style == EngineStyle::EventLoop { 1 } else { load.shape.clients as usize };
            let streams = load.shape.shards.clone().cycle().take(count);
            let threads: Vec<_> = streams.map(|at| scope.spawn(move || load.serve(ShardId(at), phases))).collect();
            std::thread::sleep(WARM_UP);
            let (checked, pauses) = pauses::during(|| watch(phases.counts_from + duration, check));
            phases.has_ended.store(true, Ordering::Relaxed);
            let mut results = Vec::new();
            for thread in threads {
                results.push(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
            }
            let seconds = phases.counts_from.elapsed().as_secs_f64();
            let mut latencies = histogram();
            for result in results {
                latencies += result?;
            }
            checked.map(|()| LoadResult { latencies, pauses, seconds })
        })
    }

    fn serve(&self, stream: ShardId, phases: &LoadPhases) -> Result<Histogram<u64>, CommandError> {
        match self.style {
            EngineStyle::EventLoop => {
                EventLoop::new(&self.engine.takeover, self.epoch, &self.shape, self.applies, phases).run()
            }
            EngineStyle::Threads | EngineStyle::OwningThreads => self.submit(stream, phases),
        }
    }

    /// The closed loop of one thread. Returns its latencies.
    fn submit(&self, stream: ShardId, phases: &LoadPhases) -> Result<Histogram<u64>, CommandError> {
        let takeover = &self.engine.takeover;
        let payload = payload(self.shape.bytes as usize);
        let owned = (self.style == EngineStyle::OwningThreads).then(|| takeover.own_stream(stream));
        let mut owned = owned.transpose().map_err(CommandError::new)?;
        let mut latencies = histogram();
        let mut in_flight = VecDeque::new();
        while !phases.has_ended() {
            while in_flight.len() < self.shape.outstanding as usize {
                let submitted_at = Instant::now();
                let submitted = match &mut owned {
                    Some(owned) => owned.submit(self.epoch, &payload),
                    None => takeover.submit(stream, self.epoch, &payload),
                };
                in_flight.push_back((submitted.map_err(CommandError::new)?, submitted_at));
            }
            let Some((stamp, submitted_at)) = in_flight.pop_front() else { break };
            let fate =
                if self.applies { takeover.wait_applying(stamp, PATIENCE) } else { takeover.wait(stamp, PATIENCE) };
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
