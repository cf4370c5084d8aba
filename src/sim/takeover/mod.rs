//! An engine beside every node, with the production takeover. `checker` holds its invariants.
//!
//! Engines submit in bursts while they lead, and confirm reads. `mishaps` has their faults. In some runs they end with
//! their node, and in other runs they attach again. When all faults have ended, an engine must lead and commit a
//! record, and all engines must apply it. That engine then fails beside its running node, and the same must happen
//! again, without the help of an election.

mod backups;
mod checker;
mod connection;
mod divergence;
mod lanes;
mod marks;
mod mishaps;
mod process;
mod rack;
mod replica;
mod slowness;
mod submitters;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod transcripts;

use std::ops::Range;
use std::time::Duration;

pub(super) use self::backups::BackupRun;
use self::checker::TakeoverChecker;
use self::divergence::TableFlaws;
pub(super) use self::lanes::LaneSimulators;
use self::marks::SimMarks;
use self::mishaps::LastMishap;
use self::process::{CONNECTIONS, EngineProcess};
pub use self::rack::{RackFigures, measure_rack};
use self::replica::{SavedCheckpoints, SavedTables};
use self::slowness::SlowEngines;
use super::environment::{Environment, SimEvent};
use super::net::node_id;
use super::plan::Plan;
use crate::engine::locks::lock;
use crate::engine::options::LeadershipOptions;
use crate::engine::saves::{CHECKPOINT_PAUSES, COMPARISON_PAUSES, PAUSE_DOUBLINGS_MAX};
use crate::engine::{Bookmark, TakeoverError};
use crate::log::Reclaim;
use crate::types::random::Random;
use crate::types::{Index, Stamp};
use crate::watermark::hints::TableStanding;

/// The share of runs with an engine in which that engine uses the takeover, in parts per million.
const RUNS_PPM: u32 = 400_000;

/// The most streams of an engine with bundles. They may exceed the shards.
const BUNDLED_STREAMS_MAX: u64 = 40;

const TICKS_PER_ELECTION: u64 = 4;

/// The takeover's patience, in election timeouts.
const PATIENCE_TIMEOUTS: u64 = 6;

/// The length of a lease, in election timeouts.
const LEASE_TIMEOUTS: u64 = 10;

/// The time within which a spare must be able to take over, in election timeouts.
const SPARE_TIMEOUTS: u64 = 30;

/// The time after which a lagging leader yields, in election timeouts.
const YIELD_TIMEOUTS: u64 = 20;

/// The pause between two comparisons of the tables, in election timeouts.
const DIGEST_TIMEOUTS: u64 = 10;

/// The probability that an engine begins a read when it gets a reply, or at a tick, in parts per million.
const READS_PPM: u32 = 50_000;

/// The most reads of an engine that wait at once.
const READS_MAX: usize = 8;

const ALWAYS_PPM: u32 = 1_000_000;

/// The state that all processes share.
struct TakeoverWorld {
    first_client: usize,
    options: LeadershipOptions,
    checker: TakeoverChecker,
    checkpoints: SavedCheckpoints,
    /// The share of records that the leader rejects without a cause, in parts per million.
    rejected_ppm: u32,
    /// For each node, the entries that its checkpoints cover, from the newest on.
    kept: Vec<Vec<Vec<Index>>>,
    /// The share of checkpoints that an engine fails to save or to load, in parts per million.
    failing_ppm: u32,
    pins_views: bool,
    /// Whether the tables of an engine survive its process.
    is_durable: bool,
    /// For each node, the bookmark on its engine's disk, and the number of records there.
    stored: Vec<(Bookmark, usize)>,
    /// The engines that a drill slows down.
    slow: Option<SlowEngines>,
    /// The number of versions among the engines' digests. With 0, the engines have no digests.
    digest_versions: usize,
    flaws: TableFlaws,
    marks: SimMarks,
    /// The node whose disk has no room for checkpoints.
    without_checkpoints: Option<usize>,
}

/// The engines of all nodes. There are none unless the plan has a takeover.
pub(super) struct SimTakeovers {
    processes: Vec<Option<EngineProcess>>,
    world: TakeoverWorld,
    /// Whether an engine ends with its node.
    is_embedded: bool,
    /// The probability of each kind of mishap at a tick, in parts per million.
    pub(super) mishap_ppm: u32,
    /// The probability that a thread runs at once after a reply, in parts per million.
    prompt_ppm: u32,
    pub(super) quiet: bool,
    /// The last record that was submitted after all faults had ended.
    last_record: Option<Stamp>,
    /// `None` once it has happened.
    last_mishap: Option<LastMishap>,
    /// The node whose engine stays in its last mishap.
    away: Option<usize>,
    /// For each node, the time before which its engine does not start.
    away_until_ns: Vec<u64>,
    /// The time in which no engine runs, and how often the lead had been passed at its beginning.
    stillness: Option<(Range<u64>, Option<u64>)>,
}

impl Plan {
    /// Whether the engine uses the takeover. It fails on a log that drops records without a checkpoint.
    pub fn has_takeover(&self) -> bool {
        let keeps_records = self.disk.segments_max.is_none() || self.disk.reclaim == Reclaim::Saved;
        let is_drawn = Random::new(self.seed ^ 0x7461_6b65).chance(RUNS_PPM);
        self.is_rack || self.engine && keeps_records && !self.is_charter_run && is_drawn
    }

    /// Whether the takeover packs bundles. Half of its runs do.
    pub fn has_bundles(&self) -> bool {
        self.is_rack || self.has_takeover() && Random::new(self.seed ^ 0x6275_6e64).chance(ALWAYS_PPM / 2)
    }
}

impl From<TakeoverError> for String {
    fn from(error: TakeoverError) -> String {
        error.to_string()
    }
}

impl TakeoverWorld {
    /// Notes a node's newest checkpoint. The node keeps the checkpoint before it, too.
    fn keep(&mut self, node: usize, newest: &[Index]) {
        let kept = &mut self.kept[node];
        if kept.first().is_none_or(|known| known != newest) {
            // A replaced disk has none of its former checkpoints.
            kept.retain(|known| known.iter().zip(newest).all(|(known, newest)| known <= newest));
            kept.truncate(1);
            kept.insert(0, newest.to_vec());
        }
    }

    fn options(&self, node: usize) -> LeadershipOptions {
        LeadershipOptions { node: node_id(node), ..self.options }
    }
}

impl SimTakeovers {
    pub(super) fn new(env: &mut Environment) -> SimTakeovers {
        let plan = env.plan.clone();
        let random = &mut Random::new(plan.seed ^ 0x6f76_6572);
        let first_client = env.oracle.submits.len();
        let nodes = if plan.has_takeover() { plan.nodes } else { 0 };
        env.oracle.submits.resize(first_client + nodes * CONNECTIONS, Vec::new());
        env.attached_clients = first_client..first_client + nodes * CONNECTIONS;
        for node in 0..nodes {
            env.schedule(
                random.below(plan.election_ns),
                SimEvent::Client { client: first_client + node * CONNECTIONS },
            );
        }
        let streams = random.between(plan.shards.div_ceil(2).into(), plan.shards.into()) as u32;
        let options = LeadershipOptions {
            node: node_id(0),
            streams: if plan.has_bundles() { 1 } else { streams.max(plan.lanes.into()) },
            bundled_streams: plan.has_bundles().then(|| random.skewed(1, BUNDLED_STREAMS_MAX) as u32),
            lanes: plan.lanes.into(),
            may_lead: true,
            first_leader: random.chance(300_000).then(|| node_id(random.below(plan.nodes as u64) as usize)),
            first_leader_wait: Duration::from_nanos(15 * plan.election_ns),
            patience: Duration::from_nanos(PATIENCE_TIMEOUTS * plan.election_ns),
            timeout: Duration::from_nanos(LEASE_TIMEOUTS * plan.election_ns),
            spare_within: Some(Duration::from_nanos(SPARE_TIMEOUTS * plan.election_ns)),
            yield_after: Some(Duration::from_nanos(YIELD_TIMEOUTS * plan.election_ns)),
            digest_every: Some(Duration::from_nanos(DIGEST_TIMEOUTS * plan.election_ns)),
            batch_records: Random::new(plan.seed ^ 0x6261_7463).skewed(1, 64) as usize,
            first_token: 0,
            tick: Duration::from_nanos(plan.election_ns / TICKS_PER_ELECTION),
        };
        let mut checkpoints = SavedCheckpoints::default();
        checkpoints.insert(vec![plan.age.last.index; plan.shards as usize], SavedTables::new(0, &plan.age.replica(0)));
        let rejected_ppm = *random.pick(&[0, 10_000, 100_000]);
        let mut takeovers = SimTakeovers {
            processes: (0..nodes).map(|_| None).collect(),
            world: TakeoverWorld {
                first_client,
                options,
                checker: TakeoverChecker::default(),
                checkpoints,
                rejected_ppm,
                kept: vec![Vec::new(); nodes],
                failing_ppm: *Random::new(plan.seed ^ 0x6661_696c).pick(&[0, 0, 100_000, 500_000]),
                pins_views: random.chance(300_000),
                is_durable: random.chance(400_000),
                stored: vec![Default::default(); nodes],
                slow: None,
                digest_versions: *Random::new(plan.seed ^ 0x6469_6765).pick(&[0, 0, 0, 1, 1, 1, 2]),
                flaws: TableFlaws::default(),
                marks: SimMarks::new(plan.lanes == 1 && Random::new(plan.seed ^ 0x6d61_726b).chance(700_000)),
                without_checkpoints: None,
            },
            is_embedded: random.chance(600_000),
            mishap_ppm: *random.pick(&[0, 2_000, 10_000]),
            prompt_ppm: *random.pick(&[ALWAYS_PPM, 900_000, 600_000]),
            quiet: false,
            last_record: None,
            last_mishap: Some(LastMishap::draw(&plan, random)),
            away_until_ns: vec![0; nodes],
            stillness: None,
            away: None,
        };
        takeovers.world.marks.are_used &= takeovers.world.is_durable;
        takeovers
    }

    /// Whether the event is for an engine.
    pub(super) fn handles(&self, event: &SimEvent) -> bool {
        let clients = self.world.first_client..self.world.first_client + self.processes.len() * CONNECTIONS;
        matches!(event, SimEvent::Client { client } | SimEvent::ToClient { client, .. } if clients.contains(client))
    }

    /// Handles an event for an engine.
    pub(super) fn on_event(&mut self, env: &mut Environment, event: SimEvent) {
        let (SimEvent::Client { client } | SimEvent::ToClient { client, .. }) = event else { return };
        let node = (client - self.world.first_client) / CONNECTIONS;
        let result = match (event, &mut self.processes[node]) {
            (SimEvent::ToClient { event, .. }, Some(process)) => {
                process.connections[(client - self.world.first_client) % CONNECTIONS].on_input(event);
                let runs_ppm = if env.calm { ALWAYS_PPM } else { self.prompt_ppm };
                self.run(env, node, runs_ppm)
            }
            (SimEvent::ToClient { .. }, None) => Ok(()),
            _ => {
                let tick_ns = self.world.options.tick.as_nanos() as u64;
                let at_ns = env.now_ns + env.random.between(tick_ns / 4, tick_ns);
                env.schedule(at_ns, SimEvent::Client { client });
                self.on_tick(env, node).and_then(|()| self.run(env, node, ALWAYS_PPM))
            }
        };
        if let Err(why) = result {
            env.oracle.fail(format!("the engine of node {}: {why}", node + 1));
        }
    }

    fn run(&mut self, env: &mut Environment, node: usize, ppm: u32) -> Result<(), String> {
        let Some(process) = &mut self.processes[node] else { return Ok(()) };
        if (self.is_embedded && env.nodes[node].paused) || env.now_ns < process.frozen_until_ns {
            return Ok(());
        }
        let reads = !self.quiet && process.reads.len() < READS_MAX;
        if reads && env.random.chance(READS_PPM) {
            process.begin_read(&self.world);
        }
        if !process.is_detached() {
            let granted = lock(&process.state.ledger).granted;
            process.run(env, &mut self.world, ppm)?;
            // A change of the tenure wakes the applier. Outside of a rack, that may take until the next event.
            if env.plan.is_rack && granted != lock(&process.state.ledger).granted {
                process.run(env, &mut self.world, ppm)?;
            }
        }
        if process.has_stopped() || (process.is_detached() && self.is_embedded) {
            self.kill(env, node);
        } else if process.is_detached() {
            process.detach(env);
        }
        Ok(())
    }

    fn kill(&mut self, env: &mut Environment, node: usize) {
        if let Some(mut process) = self.processes[node].take() {
            process.connections.iter_mut().for_each(|connection| connection.close(env));
            env.oracle.counts.deaths += 1;
        }
    }

    fn on_tick(&mut self, env: &mut Environment, node: usize) -> Result<(), String> {
        self.world.keep(node, &env.oracle.checkpoints[node]);
        let is_up = env.nodes[node].up;
        let has_committed = self.has_committed();
        if has_committed {
            self.end_last_mishap();
        }
        self.check_stillness(env)?;
        let Some(process) = &mut self.processes[node] else {
            let is_away = self.away == Some(node) || env.now_ns < self.away_until_ns[node];
            if is_up && !is_away && (env.calm || env.random.chance(300_000)) {
                self.processes[node] = Some(EngineProcess::start(env, &mut self.world, node)?);
            }
            return Ok(());
        };
        if env.now_ns < process.frozen_until_ns || env.plan.is_rack {
            return Ok(());
        }
        if is_up && process.is_detached() && !self.is_embedded {
            process.detach(env);
            process.attach(env);
        }
        if let Some(slow) = self.world.slow {
            return slow.submit(process, env, &mut self.world);
        }
        if self.quiet {
            // An engine that hangs may still submit, but answers nobody.
            if !has_committed && process.pending.is_empty() && self.away != Some(node) {
                self.last_record = process.submit(env, &mut self.world)?.or(self.last_record);
            } else if has_committed && process.tables.leading().is_some() {
                self.cause_last_mishap(env, node);
            }
            return Ok(());
        }
        let burst_max = if env.plan.has_bundles() { 48 } else { 12 };
        for _ in 1..env.random.skewed(1, burst_max) {
            process.submit(env, &mut self.world)?;
        }
        let mishap_ppm = if process.is_saving() { 20 * self.mishap_ppm } else { 5 * self.mishap_ppm };
        if !env.calm && env.random.chance(mishap_ppm) {
            self.cause_mishap(env, node);
        }
        Ok(())
    }

    /// Whether a record was applied that was submitted after the last fault.
    fn has_committed(&self) -> bool {
        self.last_record.is_some() && self.world.checker.history.last() >= self.last_record.as_ref()
    }

    pub(super) fn has_room_for_checkpoints(&self, node: usize) -> bool {
        self.world.without_checkpoints != Some(node)
    }

    pub(super) fn mark_of(&self, node: usize) -> TableStanding {
        self.world.flaws.mark_of(node)
    }

    /// Returns the checkpoint that each node can give to a peer.
    pub(super) fn served(&self, env: &Environment) -> Vec<Vec<Index>> {
        let counted = env.oracle.checkpoints.iter().enumerate();
        counted.map(|(node, counted)| self.world.marks.served(node, counted).to_vec()).collect()
    }

    /// Notes the checkpoint that a node has fetched. It may be merged from the node's own checkpoint and a peer's.
    pub(super) fn on_fetched(&mut self, env: &Environment, node: usize, source: usize, fetched: &[Index]) {
        if !self.processes.is_empty() {
            let all = &self.served(env);
            self.world.checkpoints.merge(fetched, &env.oracle.checkpoints[node], all);
            self.world.marks.on_checkpoint(node, fetched);
            let flaws = &mut self.world.flaws;
            flaws.on_checkpoint(node, fetched, flaws.is_in_checkpoint(source, &all[source]));
        }
    }

    /// Checks that an engine has committed a record since the last fault, and that all engines have all records.
    pub(super) fn is_settled(&self, env: &Environment) -> Result<(), String> {
        if self.processes.is_empty() {
            return Ok(());
        }
        let history = &self.world.checker.history;
        if !self.has_committed() || self.last_mishap.is_some() {
            return Err("no engine leads and commits a record after the last fault".to_owned());
        }
        for (node, process) in self.processes.iter().enumerate() {
            let is_sound = !env.nodes[node].unrecoverable && !env.nodes[node].disk.corrupted;
            let state = process.as_ref().map(|process| (process.tables.applied, process.pending.first()));
            if is_sound && state != Some((history.len(), None)) {
                let all = history.len();
                return Err(format!("the engine of node {} stops at {state:?} (applied, pending) of {all}", node + 1));
            }
            if is_sound && process.as_ref().is_some_and(|it| !it.reads.is_empty()) {
                return Err(format!("the engine of node {} does not get a read confirmed", node + 1));
            }
        }
        Ok(())
    }

    pub(super) fn checkpoint_pause(&self) -> Duration {
        let mut running = self.processes.iter().flatten();
        let has_failed = running.any(|process| lock(&process.state.ledger).save_report.problem.is_some());
        let doublings = if has_failed { PAUSE_DOUBLINGS_MAX } else { 0 };
        let comparison = if self.world.digest_versions > 0 { COMPARISON_PAUSES } else { 0 };
        CHECKPOINT_PAUSES * (comparison + (1 << doublings)) * self.world.options(0).long_pause()
    }

    /// Describes each running engine, for the report of a failed run.
    pub(super) fn describe(&self) -> Vec<String> {
        let running = (1..).zip(&self.processes).filter_map(|(node, process)| Some((node, process.as_ref()?)));
        running.map(|(node, process)| format!("engine {node}  {:?}", lock(&process.state.ledger))).collect()
    }

    pub(super) fn check(&self, env: &mut Environment) {
        if env.oracle.is_on_course()
            && let Err(why) = self.world.checker.check()
        {
            env.oracle.fail(why);
        }
    }
}
