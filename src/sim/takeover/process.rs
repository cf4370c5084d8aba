//! The process of a simulated engine: the production takeover, with simulated threads.

use std::path::Path;

use super::TakeoverWorld;
use super::checker::{EngineCall, RecordingEngine, SimTables};
use super::connection::{EngineConnection, SimPort, request_number};
use super::rack::rack_bundler;
use super::replica::{SavedTables, SimReplica};
use super::submitters::{SimSubmitters, draw_bundler};
use crate::engine::applier::{Applier, DueSave, StoredTables, TakeoverState, TrialEnd};
use crate::engine::leadership::{Leadership, LeadershipRequest};
use crate::engine::ledger::ApplierTask;
use crate::engine::locks::lock;
use crate::engine::marks::MarkEnd;
use crate::engine::news::DecidedRecords;
use crate::engine::options::LeadershipOptions;
use crate::engine::origins::OriginChoice;
use crate::engine::resync::{ResyncTask, TableResync};
use crate::engine::saves::SaveEnd;
use crate::engine::shortcut::Shortcut;
use crate::engine::streams::{StreamOptions, StreamSet};
use crate::engine::submits::SubmitPath;
use crate::engine::{Bookmark, SubmitFate, TableDigest};
use crate::sim::environment::Environment;
use crate::types::{Epoch, Index, ShardId, Stamp, Time};
use crate::watermark::need::covers;
use crate::wire::client::{Reply, Request, SaveProblem};
use crate::wire::engine::ProofStage;

/// The connections of a process: for submits, for the leadership, for the replica, and for an operator.
pub(super) const CONNECTIONS: usize = 4;
const SUBMITS: usize = 0;
const LEADERSHIP: usize = 1;
const REPLAY: usize = 2;
pub(super) const OPERATOR: usize = 3;

/// The longest record. Buffers hold a few records, so they wrap around and fill up.
const RECORD_BYTES_MAX: u64 = 200;

/// The history of every simulated cluster.
const HISTORY: u64 = 1;

/// The longest time that an engine needs to write a checkpoint, in election timeouts.
const SAVE_TIMEOUTS_MAX: u64 = 12;

/// A checkpoint that is being written.
struct UnfinishedSave {
    until_ns: u64,
    is_blocking: bool,
    /// Whether the engine must load it first, and whether it has tried that before.
    is_on_trial: bool,
    has_left_tables: bool,
    covered: Vec<Index>,
    tables: SavedTables,
    is_wrong: bool,
}

pub(super) struct EngineProcess {
    /// Differs between all processes of a run.
    id: u64,
    node: usize,
    /// The number of shards that are streams, and the number of the engine's streams.
    streams: u32,
    labels: u32,
    pub(super) connections: [EngineConnection; CONNECTIONS],
    pub(super) state: TakeoverState<SimPort>,
    leadership: Leadership,
    applier: Applier<RecordingEngine>,
    replica: SimReplica,
    origins: OriginChoice,
    resync: TableResync,
    shortcut: Shortcut,
    submitters: SimSubmitters,
    /// The probability that a thread takes or gives back its stream before a submit, in parts per million.
    toggle_ppm: u32,
    deferred_bytes_max: usize,
    pub(super) tables: SimTables,
    /// The last bookmark that the engine has got.
    flushed: Bookmark,
    /// The submitted records without a final fate.
    pub(super) pending: Vec<Stamp>,
    /// The apply thread does not run before this time.
    pub(super) stalled_until_ns: u64,
    /// No thread runs before this time.
    pub(super) frozen_until_ns: u64,
    saving: Option<UnfinishedSave>,
    /// The reads that wait for their round, and the record that each must see.
    pub(super) reads: Vec<(u64, Option<Stamp>)>,
}

impl EngineProcess {
    pub(super) fn start(env: &mut Environment, world: &mut TakeoverWorld, node: usize) -> Result<Self, String> {
        let options = LeadershipOptions { first_token: env.random.draw() >> 8, ..world.options(node) };
        let first_client = world.first_client + node * CONNECTIONS;
        let streams = draw_submit_path(env, &options);
        let labels = options.bundled_streams.unwrap_or(options.streams);
        let deferred_bytes_max = env.random.skewed(300, 100_000) as usize;
        let covered = &env.oracle.checkpoints[node];
        let (bookmark, applied) = world.stored[node];
        let bookmark = world.is_durable.then_some(bookmark);
        let engine = RecordingEngine {
            pins_views: world.pins_views,
            syncs_tables: world.marks.are_used,
            bookmark,
            ..RecordingEngine::default()
        };
        let mut process = EngineProcess {
            id: env.random.draw(),
            node,
            streams: options.streams,
            labels,
            connections: core::array::from_fn(|at| EngineConnection::new(first_client + at, node)),
            state: TakeoverState::new(streams),
            leadership: Leadership::new(options, Time(env.now_ns)),
            applier: Applier::new(engine, &options),
            replica: SimReplica::resume(covered, world.checkpoints.get(covered), deferred_bytes_max),
            origins: OriginChoice::default(),
            resync: TableResync::default(),
            shortcut: Shortcut::new(options.tick * env.random.between(1, 8) as u32),
            submitters: SimSubmitters::new(labels),
            toggle_ppm: *env.random.pick(&[0, 0, 20_000, 200_000]),
            deferred_bytes_max,
            tables: SimTables::with_records(applied),
            flushed: bookmark.unwrap_or_default(),
            pending: Vec::new(),
            stalled_until_ns: 0,
            frozen_until_ns: 0,
            saving: None,
            reads: Vec::new(),
        };
        let mut ledger = lock(&process.state.ledger);
        ledger.saves = env.plan.needs_checkpoints();
        ledger.save_report.takes_requests = ledger.saves;
        ledger.audit.restore(world.flaws.mark_of(node));
        ledger.history = HISTORY;
        if world.marks.is_mark(node, &env.oracle.checkpoints[node]) {
            process.applier.saves.marks.restore(&env.oracle.checkpoints[node], &mut ledger);
        }
        if ledger.saves && options.digest_every.is_some() {
            ledger.proof.stage = ProofStage::Able;
        }
        ledger.wants_log_fates = env.random.chance(300_000);
        drop(ledger);
        let owned_ppm = *env.random.pick(&[0, 500_000, 1_000_000]);
        for stream in (0..labels).map(ShardId).filter(|_| env.random.chance(owned_ppm)) {
            process.submitters.toggle(&process.state.streams, stream);
        }
        if let Some(bookmark) = process.applier.ask_bookmark()? {
            process.applier.continue_from(bookmark, HISTORY)?;
        }
        process.load(env, world)?;
        process.attach(env);
        Ok(process)
    }

    /// Whether the node has ended a connection.
    pub(super) fn is_detached(&self) -> bool {
        self.connections.iter().any(EngineConnection::has_ended)
    }

    /// Whether the process has stopped in order.
    pub(super) fn has_stopped(&self) -> bool {
        lock(&self.state.ledger).is_stopping && self.leadership.has_resigned()
    }

    /// Ends all connections, and the tenure with them.
    pub(super) fn detach(&mut self, env: &mut Environment) {
        self.connections.iter_mut().for_each(|connection| connection.close(env));
        self.state.streams.for_each_port(SimPort::end);
        self.replica.on_detached();
        let mut ledger = lock(&self.state.ledger);
        self.leadership.on_detached(&mut ledger);
        self.leadership.step(Time(env.now_ns), &mut ledger, &self.state, &mut Vec::new());
        // The requests of that step were not sent.
        self.leadership.on_detached(&mut ledger);
    }

    pub(super) fn attach(&mut self, env: &mut Environment) {
        self.connections.iter_mut().for_each(|connection| connection.open(env));
        self.state.streams.for_each_port(|port| port.has_ended = false);
    }

    /// Runs the threads of the takeover once, each with this probability.
    pub(super) fn run(
        &mut self,
        env: &mut Environment,
        world: &mut TakeoverWorld,
        runs_ppm: u32,
    ) -> Result<(), String> {
        let streams = &self.state.streams;
        self.connections[SUBMITS].poll(|stream, request, reply| {
            let Reply::Outcome { outcome, .. } = reply else { return };
            with_port(streams, stream, |port| port.on_outcome(request, outcome));
        });
        for (stream, stamp, bytes) in self.submitters.run(env, streams) {
            self.on_submit(env, world, stream, stamp, &bytes)?;
        }
        if env.now_ns >= self.stalled_until_ns && env.random.chance(runs_ppm) {
            let record_ns = world.slow.map_or(0, |slow| slow.record_ns(&env.plan, self.node, &self.tables));
            self.replica.reads_little = record_ns > 0;
            self.applier.engine.records = 0;
            self.run_applier(env, world)?;
            let from_ns = self.stalled_until_ns.max(env.now_ns.saturating_sub(world.options.tick.as_nanos() as u64));
            self.stalled_until_ns = from_ns + self.applier.engine.records * record_ns;
        }
        if env.random.chance(runs_ppm) {
            self.run_leadership(env);
        }
        self.send_submits(env, world);
        world.check_audit(self.node, &mut lock(&self.state.ledger))?;
        self.check_reads(env, world)?;
        self.check_fates(world)
    }

    /// Passes the requests in the ports to the node.
    pub(super) fn send_submits(&self, env: &mut Environment, world: &TakeoverWorld) {
        let rejected_ppm = if env.calm { 0 } else { world.rejected_ppm };
        for stream in (0..self.streams).map(ShardId) {
            let connection = &self.connections[SUBMITS];
            with_port(&self.state.streams, stream, |port| {
                // Also after the last fault: before it, the next record's notices would hide a forgotten one.
                port.reject_notices(env, world.rejected_ppm);
                connection.send_all(env, stream, port, rejected_ppm);
            });
        }
    }

    /// Whether the engine writes a checkpoint.
    pub(super) fn is_saving(&self) -> bool {
        self.saving.is_some()
    }

    /// Begins a read that must be confirmed.
    pub(super) fn begin_read(&mut self, world: &TakeoverWorld) {
        self.reads.push((lock(&self.state.ledger).reads.request_for_reader(), world.checker.last_visible()));
    }

    /// Submits a record if the engine believes that it leads. Returns its stamp.
    pub(super) fn submit(&mut self, env: &mut Environment, world: &mut TakeoverWorld) -> Result<Option<Stamp>, String> {
        let Some(epoch) = self.tables.leading().filter(|epoch| self.state.admit(*epoch).is_ok()) else {
            return Ok(None);
        };
        // The last streams are often idle.
        let stream = ShardId(env.random.skewed(1, self.labels.into()) as u32 - 1);
        let bytes: Vec<u8> = (0..env.random.skewed(1, RECORD_BYTES_MAX)).map(|_| env.random.draw() as u8).collect();
        if env.random.chance(self.toggle_ppm) {
            self.submitters.toggle(&self.state.streams, stream);
        }
        self.submit_bytes(env, world, (stream, epoch), bytes)
    }

    /// Submits a record with these bytes. Returns its stamp if it has got one.
    pub(super) fn submit_bytes(
        &mut self,
        env: &mut Environment,
        world: &mut TakeoverWorld,
        (stream, epoch): (ShardId, Epoch),
        bytes: Vec<u8>,
    ) -> Result<Option<Stamp>, String> {
        let submitted = self.submitters.submit(env, &self.state.streams, (stream, epoch), bytes);
        let Some((stream, stamp, bytes)) = submitted else { return Ok(None) };
        self.on_submit(env, world, stream, stamp, &bytes).map(|()| Some(stamp))
    }

    fn on_submit(
        &mut self,
        env: &mut Environment,
        world: &mut TakeoverWorld,
        stream: ShardId,
        stamp: Stamp,
        bytes: &[u8],
    ) -> Result<(), String> {
        self.pending.push(stamp);
        if let Some(streams) = self.state.streams.sharded().filter(|_| env.random.chance(300_000)) {
            // The thread waits for the record.
            streams.advance_to(stamp);
        }
        world.checker.on_submit(self.id, stream, stamp, bytes)
    }

    fn run_leadership(&mut self, env: &mut Environment) {
        let now = Time(env.now_ns);
        let mut ledger = lock(&self.state.ledger);
        let mut requests = Vec::new();
        let connection = &mut self.connections[LEADERSHIP];
        connection.poll(|stream, _, reply| self.leadership.on_reply(now, stream, &reply, &mut ledger));
        self.leadership.step(now, &mut ledger, &self.state, &mut requests);
        drop(ledger);
        self.leadership.serve(now, &self.state.streams);
        for request in requests {
            self.send(env, request);
        }
    }

    fn send(&mut self, env: &mut Environment, request: LeadershipRequest) {
        let request = match request {
            LeadershipRequest::Control(shard, command) => {
                Request::Stream { request: request_number(shard, 1), shard, command }
            }
            LeadershipRequest::Declare(streams) => {
                Request::Declare { request: request_number(ShardId(0), 1), shard: ShardId(0), streams }
            }
            LeadershipRequest::Transfer(shard, to) => {
                Request::Transfer { request: request_number(shard, 1), shard, to }
            }
            LeadershipRequest::LaneStatus(shard) => Request::LaneStatus { request: request_number(shard, 2), shard },
            LeadershipRequest::Follow(shard) => Request::Subscribe { request: request_number(shard, 0), shard },
            LeadershipRequest::FollowQuietly(shard) => {
                Request::SubscribeQuietly { request: request_number(shard, 0), shard }
            }
            LeadershipRequest::Lease(lease) => {
                let report = self.leadership.lease_report();
                let request = Request::Lease { request: 0, shard: ShardId(0), lease, report: report.into() };
                return self.connections[LEADERSHIP].send(env, &request, report);
            }
            LeadershipRequest::Confirm(shard, token) => Request::Confirm { request: 0, shard, token },
            LeadershipRequest::Report(_) => return,
        };
        self.connections[LEADERSHIP].send(env, &request, &[]);
    }

    fn run_applier(&mut self, env: &mut Environment, world: &mut TakeoverWorld) -> Result<(), String> {
        if let Some(save) = self.saving.take_if(|save| env.now_ns >= save.until_ns) {
            self.finish_save(env, world, save)?;
        }
        if self.saving.as_ref().is_some_and(|save| save.is_blocking || save.is_on_trial) {
            return Ok(());
        }
        self.state.count_step();
        if self.run_resync(env, world)? {
            return self.check_calls(world);
        }
        let flaw = u64::from(world.flaws.tables.contains(&self.node));
        self.applier.engine.digest = self
            .node
            .checked_rem(world.digest_versions)
            .map(|version| TableDigest::new(version as u32, flaw << 60 | (version << 50 | self.tables.applied) as u64));
        self.replica.push_received(&mut self.connections[REPLAY], self.state.streams.bundled().is_some())?;
        if !self.replica.is_compacted() {
            self.shortcut.feed(Time(env.now_ns), &self.state, &mut self.replica);
        }
        self.replica.read_on(env, &self.connections[REPLAY]);
        if let Some(shard) = self.replica.compacted {
            self.state.begin(ApplierTask::Loading);
            self.origins.on_dropped(shard, self.replica.read[shard.0 as usize]);
            if self.saving.is_none() {
                self.load(env, world)?;
            }
        } else {
            let (replay, read, received) = self.replica.pushed();
            self.applier.apply(replay, read, received.chain(self.shortcut.bundles()), &self.state)?;
            lock(&self.state.ledger).wants_checkpoint |= self.origins.on_read(read);
        }
        self.applier.announce(&self.state)?;
        self.check_calls(world)?;
        if env.plan.needs_checkpoints() && !self.replica.is_compacted() {
            self.mark_if_due(env, world);
        }
        let may_save = env.plan.needs_checkpoints() && self.saving.is_none() && !self.replica.is_compacted();
        if may_save
            && let Some(due) = self.applier.due_save(Time(env.now_ns), &self.state, crate::engine::Engine::prepare_save)
        {
            let is_wrong = world.flaws.check_save(self.node)?;
            if matches!(due, DueSave::Refused) {
                let end = SaveEnd::Failed(SaveProblem::Engine);
                self.applier.saves.end(Time(env.now_ns), end, &mut lock(&self.state.ledger));
                let is_right = world.failing_ppm > 0;
                return is_right.then_some(()).ok_or_else(|| "it refuses to save, although no load fails".to_owned());
            }
            let is_on_trial = lock(&self.state.ledger).proof.halts_engine();
            if is_on_trial && self.tables.leading().is_some() {
                return Err("it takes a trial while it leads".to_owned());
            }
            let timeouts = if env.calm { 1 } else { SAVE_TIMEOUTS_MAX };
            self.saving = Some(UnfinishedSave {
                until_ns: env.now_ns + env.random.skewed(1, timeouts * env.plan.election_ns),
                is_blocking: matches!(due, DueSave::Blocking),
                is_on_trial,
                has_left_tables: false,
                covered: self.replica.read.clone(),
                tables: SavedTables::new(self.tables.applied, &self.replica.replay),
                is_wrong,
            });
        }
        Ok(())
    }

    fn mark_if_due(&mut self, env: &mut Environment, world: &mut TakeoverWorld) {
        let Some(synced) = self.applier.sync_if_due(Time(env.now_ns), &self.state) else { return };
        let end = match synced {
            Ok(true) if fails(env, world) || world.without_checkpoints == Some(self.node) => {
                *env.random.pick(&[MarkEnd::Postponed, MarkEnd::Failed])
            }
            Ok(true) => MarkEnd::Marked,
            _ => MarkEnd::Declined,
        };
        let read = &self.replica.read;
        let counted = &mut env.oracle.checkpoints[self.node];
        if end == MarkEnd::Marked && covers(read, counted) && !covers(counted, read) {
            world.stored[self.node] = (self.flushed, self.tables.applied);
            world.marks.on_mark(self.node, counted, read);
            world.checkpoints.insert(read.clone(), SavedTables::new(self.tables.applied, &self.replica.replay));
            counted.clone_from(read);
            env.oracle.counts.marks += 1;
        }
        self.state.begin(ApplierTask::Applying);
        self.applier.saves.marks.end(Time(env.now_ns), end, &mut lock(&self.state.ledger));
    }

    /// Follows an operator's order. Returns whether the engine is halted.
    fn run_resync(&mut self, env: &Environment, world: &TakeoverWorld) -> Result<bool, String> {
        let task = self.resync.step(self.saving.is_some(), &mut self.applier, &self.state)?;
        if let ResyncTask::Load(order) = task {
            let newest = world.marks.served(self.node, &env.oracle.checkpoints[self.node]);
            let replica = SimReplica::resume(newest, world.checkpoints.get(newest), self.deferred_bytes_max);
            if self.resync.load(order, None, replica.replay.epochs(), &mut self.applier, &self.state)? {
                self.replica = replica;
            }
        }
        Ok(task != ResyncTask::None)
    }

    /// Loads a checkpoint on trial. Returns whether it has passed.
    fn load_on_trial(&mut self, env: &mut Environment, world: &mut TakeoverWorld) -> Result<bool, String> {
        self.state.begin(ApplierTask::Loading);
        self.applier.engine.refuses_load = fails(env, world);
        let tables = StoredTables { directory: Path::new(""), digest: self.applier.engine.digest };
        let end = self.applier.load_on_trial(tables, self.replica.replay.epochs(), &self.state);
        self.applier.engine.refuses_load = false;
        for call in self.applier.engine.calls.drain(..) {
            world.checker.on_call(self.id, &mut self.tables, call)?;
            world.stored[self.node] = (Bookmark::default(), 0);
        }
        match end {
            TrialEnd::Passed => Ok(true),
            TrialEnd::Again(_) => Ok(false),
            TrialEnd::Failed(why) => Err(why),
        }
    }

    fn finish_save(
        &mut self,
        env: &mut Environment,
        world: &mut TakeoverWorld,
        save: UnfinishedSave,
    ) -> Result<(), String> {
        let has_failed = fails(env, world) || world.without_checkpoints == Some(self.node);
        if save.is_on_trial && (save.has_left_tables || !has_failed) && !self.load_on_trial(env, world)? {
            self.saving =
                Some(UnfinishedSave { until_ns: env.now_ns + env.plan.election_ns, has_left_tables: true, ..save });
            return Ok(());
        }
        if save.is_blocking {
            self.state.begin(ApplierTask::Applying);
        }
        let end = if has_failed {
            *env.random.pick(&[SaveEnd::Postponed, SaveEnd::Failed(SaveProblem::NoSpace)])
        } else if covers(&save.covered, world.marks.served(self.node, &env.oracle.checkpoints[self.node])) {
            // A later mark goes on counting.
            if covers(&save.covered, &env.oracle.checkpoints[self.node]) {
                env.oracle.checkpoints[self.node].clone_from(&save.covered);
            }
            world.marks.on_checkpoint(self.node, &save.covered);
            world.flaws.on_checkpoint(self.node, &save.covered, save.is_wrong);
            world.checkpoints.insert(save.covered, save.tables);
            env.oracle.counts.checkpoints += 1;
            SaveEnd::Saved
        } else {
            SaveEnd::Overtaken
        };
        self.applier.saves.end(Time(env.now_ns), end, &mut lock(&self.state.ledger));
        Ok(())
    }

    /// Continues from the best origin, if the log may reach any. The engine may refuse all origins but the last.
    fn load(&mut self, env: &mut Environment, world: &mut TakeoverWorld) -> Result<(), String> {
        let newest = env.oracle.checkpoints[self.node].clone();
        world.keep(self.node, &newest);
        let beginning = vec![env.plan.age.last.index; newest.len()];
        let mut origins = Vec::new();
        for covered in world.kept[self.node].iter().chain([&beginning]).filter(|it| self.origins.may_reach(it)) {
            origins.push(SimReplica::resume(covered, world.checkpoints.get(covered), self.deferred_bytes_max));
        }
        let has_tables = |it: &SimReplica| {
            self.applier.keeps_tables(it.replay.epochs()) || !world.marks.is_mark(self.node, &it.resumed)
        };
        if origins.first().is_some_and(|it| it.resumed == newest && !has_tables(it)) {
            return Err("its tables do not reach its mark".to_owned());
        }
        origins.retain(has_tables);
        OriginChoice::rank(&mut origins, |replica| self.applier.keeps_tables(replica.replay.epochs()));
        let count = origins.len();
        for (refused, replica) in origins.into_iter().enumerate() {
            self.applier.leave_tables(&self.state)?;
            self.applier.engine.refuses_load = refused + 1 < count && !world.marks.are_used && fails(env, world);
            let loaded = self.applier.load(None, replica.replay.epochs(), &self.state);
            // An engine that keeps its tables is not asked to load, and must not refuse a later resync instead.
            self.applier.engine.refuses_load = false;
            if loaded.is_ok() {
                self.origins.on_chosen(&replica.resumed, &newest, refused > 0);
                self.replica = replica;
                self.state.begin(ApplierTask::Applying);
                break;
            }
        }
        self.check_calls(world)
    }

    fn check_calls(&mut self, world: &mut TakeoverWorld) -> Result<(), String> {
        for call in self.applier.engine.calls.drain(..) {
            world.checker.on_call(self.id, &mut self.tables, call)?;
            if let EngineCall::StoreBookmark(bookmark) = call {
                self.flushed = bookmark;
            }
            match call {
                EngineCall::Load if world.marks.is_mark(self.node, &self.replica.resumed) => {
                    return Err("it loads a mark".to_owned());
                }
                EngineCall::Load => {
                    self.tables.applied = world.checkpoints.get(&self.replica.resumed).applied;
                    world.stored[self.node] = (Bookmark::default(), 0);
                    world.flaws.on_load(self.node, &self.replica.resumed);
                }
                // The disk of an engine need not have its last batches.
                EngineCall::StoreBookmark(bookmark) if !(self.id ^ bookmark.stamp.timestamp.0).is_multiple_of(3) => {
                    world.stored[self.node] = (bookmark, self.tables.applied);
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn check_reads(&mut self, env: &mut Environment, world: &TakeoverWorld) -> Result<(), String> {
        let ledger = lock(&self.state.ledger);
        let is_confirmed = |(round, _): &mut (u64, _)| ledger.applied().is_some() && *round <= ledger.reads.confirmed();
        for (_, needed) in self.reads.extract_if(.., is_confirmed) {
            env.oracle.counts.confirmed += 1;
            if let Some(needed) = needed.filter(|needed| !world.checker.contains(&self.tables, *needed)) {
                return Err(format!("a confirmed read does not see {needed}, which was visible before the read began"));
            }
        }
        Ok(())
    }

    fn check_fates(&mut self, world: &mut TakeoverWorld) -> Result<(), String> {
        let mut ledger = lock(&self.state.ledger);
        let decided = ledger.take_news().map_or(DecidedRecords::None, |news| news.fates);
        for &stamp in &self.pending {
            if ledger.board.fate(stamp) != SubmitFate::Pending && !decided.contains(stamp) {
                return Err(format!("the fate of {stamp} is decided, but its waiting threads are not woken"));
            }
            world.checker.on_log_fate(stamp, ledger.board.log_fate(stamp))?;
            if ledger.board.fate(stamp) == SubmitFate::Safe && !world.checker.contains(&self.tables, stamp) {
                return Err(format!("{stamp} is reported as safe, but is not in the tables"));
            }
        }
        self.pending.retain(|stamp| ledger.board.fate(*stamp) == SubmitFate::Pending);
        Ok(())
    }
}

/// Draws whether an engine fails to save or to load a checkpoint.
fn fails(env: &mut Environment, world: &TakeoverWorld) -> bool {
    !env.calm && env.plan.needs_checkpoints() && world.failing_ppm > 0 && env.random.chance(world.failing_ppm)
}

fn draw_submit_path(env: &mut Environment, options: &LeadershipOptions) -> SubmitPath<SimPort> {
    if let Some(streams) = options.bundled_streams {
        return SubmitPath::Bundles(if env.plan.is_rack { rack_bundler(streams) } else { draw_bundler(env, streams) });
    }
    let ports = env.random.between(1, 2 * u64::from(options.streams)).min(options.streams.into());
    let stream_options = StreamOptions {
        streams: options.streams,
        buffer_bytes: env.random.skewed(50, 5_000) as usize,
        owned_bytes: env.random.skewed(50, 1_000) as usize,
        log_room_bytes: usize::MAX,
        parking_span: env.random.skewed(1, 1 << 16),
    };
    SubmitPath::Streams(StreamSet::new((0..ports).map(|_| SimPort::default()), stream_options))
}

fn with_port(streams: &SubmitPath<SimPort>, stream: ShardId, mut change: impl FnMut(&mut SimPort)) {
    let mut at = 0;
    streams.for_each_port(|port| {
        if at == stream.0 {
            change(port);
        }
        at += 1;
    });
}
