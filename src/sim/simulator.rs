//! Runs the nodes of a cluster in virtual time, and passes every turn to the oracles.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::charters::NodeFile;
use super::client_transport::SimClientTransport;
use super::clients::{ClientMode, SimClients};
use super::clock::SimClock;
use super::committed::EntryContent;
use super::disk::SimDisk;
use super::engine::SimEngine;
use super::environment::{Environment, SharedEnvironment, SimEvent, TemporaryFault};
use super::host::SimHost;
use super::net::{NetEvent, SimLink, node_id, node_index};
use super::observer::SimObserver;
use super::plan::Plan;
use super::producer::SimProducer;
use super::stores::SimStores;
use super::takeover::SimTakeovers;
use super::trace::TraceEvent;
use super::writers::SimWriters;
use crate::io::pool::BufferPool;
use crate::io::{Parker, PeerTransport};
use crate::lane::{Lane, LaneOptions, StopReason, SurveyBranch};
use crate::log::record::RecordKind;
use crate::log::{self, Log, OpenError};
use crate::raft::COMMIT_NOTICE;
use crate::types::random::mix;
use crate::types::{ClusterId, EntryId, Incarnation, Index, Members, ShardId};
use crate::watermark::StreamBase;
use crate::watermark::encoding::Decoder;
use crate::watermark::table::WatermarkTable;
use crate::wire;

/// The simulated environment of a lane.
pub(super) struct SimPlatform;

impl crate::lane::Platform for SimPlatform {
    type Disk = SimDisk;
    type PeerTransport = SimLink;
    type ClientTransport = SimClientTransport;
    type Clock = SimClock;
    type Parker = SimParker;
    type Observer = SimObserver;

    const HAS_PROBES: bool = true;
}

/// Never blocks. The simulator runs a lane when an event or a timer is due.
pub(super) struct SimParker;

impl Parker for SimParker {
    fn poll(&mut self) {}
    fn submit_io(&mut self) {}
    fn park(&mut self, _timeout: Duration) {
        unreachable!("the simulator runs the turns")
    }
}

/// The maximum number of pending requests in a lane: all that clients can have in flight, plus room for reconnects.
const PENDING_REQUESTS_MAX: usize = 4096;

const POOL_CHUNKS: usize = log::POOL_CHUNKS_MIN + 2;

/// Runs with narrow links have a node's default pool, with which a catch-up reads ahead.
const ROOMY_POOL_CHUNKS: usize = 16;

thread_local! {
    /// Buffer pools of earlier runs. Zeroing new memory takes longer than many a run.
    static POOLS: RefCell<Vec<BufferPool>> = const { RefCell::new(Vec::new()) };
}

fn take_pool(chunks: usize) -> BufferPool {
    let used = POOLS.with_borrow_mut(|pools| pools.extract_if(.., |pool| pool.chunk_count() == chunks).next());
    used.unwrap_or_else(|| BufferPool::new(chunks))
}

pub(super) struct Simulator {
    pub(super) plan: Rc<Plan>,
    pub(super) env: SharedEnvironment,
    pub(super) clients: SimClients,
    pub(super) engine: SimEngine,
    pub(super) producer: SimProducer,
    pub(super) takeovers: SimTakeovers,
    pub(super) stores: SimStores,
    pub(super) writers: SimWriters,
    pub(super) watermark_tables: Vec<Option<Arc<WatermarkTable>>>,
    pub(super) lanes: Vec<Option<Lane<SimPlatform>>>,
    pub(super) pools: Vec<BufferPool>,
    pub(super) files: Vec<NodeFile>,
}

impl Simulator {
    pub(super) fn new(plan: Plan, verbose: bool) -> Simulator {
        let plan = Rc::new(plan);
        let mut env = Environment::new(plan.clone(), verbose);
        let clients = SimClients::new(&mut env);
        let engine = SimEngine::new(&mut env, clients.count() + 1);
        let producer = SimProducer::new(&mut env);
        let takeovers = SimTakeovers::new(&mut env);
        let stores = SimStores::new(&mut env);
        let writers = SimWriters::new(&mut env);
        for (node, &at_ns) in plan.start_ns.iter().enumerate() {
            env.schedule(at_ns, SimEvent::Start { node });
        }
        for node in (0..plan.nodes).filter(|_| plan.needs_checkpoints()) {
            env.schedule(plan.election_ns, SimEvent::Checkpoint { node });
        }
        if !plan.has_growth_drill() && plan.founder().is_none() {
            env.schedule_damage_and_changes();
        }
        let chunks = if plan.bandwidth.is_some() { ROOMY_POOL_CHUNKS } else { POOL_CHUNKS };
        let pools = (0..plan.nodes).map(|_| take_pool(chunks)).collect();
        let lanes = plan.start_ns.iter().map(|_| None).collect();
        let watermark_tables = vec![None; plan.nodes];
        let env = Rc::new(RefCell::new(env));
        let mut simulator = Simulator {
            env,
            clients,
            engine,
            producer,
            takeovers,
            stores,
            writers,
            watermark_tables,
            lanes,
            pools,
            files: (0..plan.nodes).map(|node| NodeFile::draw(&plan, node)).collect(),
            plan,
        };
        simulator.age_disks();
        simulator
    }

    /// Processes events up to `until_ns`, until `done` returns true, or until a violation. Returns whether `done` did.
    pub(super) fn run_until(&mut self, until_ns: u64, mut done: impl FnMut(&mut Simulator) -> bool) -> bool {
        loop {
            let mut env = self.env.borrow_mut();
            if env.oracle.violation.is_some() {
                return false;
            }
            let Some(event) = env.next_event(until_ns) else { return false };
            drop(env);
            self.handle_event(event);
            if done(self) {
                return true;
            }
        }
    }

    pub(super) fn handle_event(&mut self, event: SimEvent) {
        match event {
            SimEvent::Wake { node } => {
                let mut env = self.env.borrow_mut();
                let now_ns = env.now_ns;
                let state = &mut env.nodes[node];
                let due = state.wake_ns == now_ns;
                if due {
                    state.wake_ns = u64::MAX;
                }
                let runs = due && state.up && !state.paused;
                drop(env);
                if runs {
                    self.run_turn(node);
                }
            }
            SimEvent::Fault => self.inject_next_fault(),
            SimEvent::ChangeMembers => self.change_members(),
            SimEvent::Rot => self.rot(),
            SimEvent::Strike(strike) => self.strike(strike),
            SimEvent::AttackLeader { node } => self.attack_new_leader(node),
            SimEvent::Start { node } => self.start(node),
            SimEvent::Checkpoint { node } => self.checkpoint(node),
            SimEvent::Client { client } if client == self.producer.client => {
                self.producer.on_timer(&mut self.env.borrow_mut());
            }
            SimEvent::ToClient { client, event } if client == self.producer.client => {
                self.producer.on_input(&mut self.env.borrow_mut(), event);
            }
            event if self.stores.handles(&event) => self.stores.on_event(&self.env, event),
            event if self.writers.handles(&event) => self.writers.on_event(&mut self.env.borrow_mut(), event),
            event if self.takeovers.handles(&event) => {
                self.takeovers.on_event(&mut self.env.borrow_mut(), event);
            }
            event => {
                let mut env = self.env.borrow_mut();
                dispatch(&mut env, &mut self.clients, &mut self.engine, event);
            }
        }
    }

    /// Runs one turn of a node's lane, and checks the result.
    fn run_turn(&mut self, node: usize) {
        self.announce_incarnation(node);
        self.attend_to_doubts(node);
        let Some(lane) = &mut self.lanes[node] else { return };
        let forget_ppm = self.plan.disk.evict_ppm;
        if forget_ppm > 0 && self.env.borrow_mut().random.chance(forget_ppm) {
            lane.evict_durable();
        }
        let result = lane.turn();
        self.observe(node);
        match result {
            Ok(turn) => {
                let mut env = self.env.borrow_mut();
                env.record_hash((node as u64) << 32 | turn.work as u64);
                let busy_ns = self.plan.turn_ns * env.nodes[node].slowness;
                let free_ns = env.now_ns + busy_ns;
                env.nodes[node].busy_until_ns = free_ns;
                let timer_ns = env.nodes[node].clock.world_ns(turn.next_wake);
                env.wake(node, if turn.work > 0 { free_ns } else { timer_ns });
            }
            Err(StopReason::Drained(_)) => {
                self.check_stopped_log(node);
                self.stop_cleanly(node);
            }
            Err(StopReason::Disk(_)) => {
                self.env.borrow_mut().oracle.counts.disk_stops += 1;
                self.stop(node, "its disk failed", true);
                // The disk failed while the node was paused, before the faults of this majority ended.
                if matches!(&self.clients.mode, ClientMode::Probe { members, .. } if members.contains(&node)) {
                    self.start(node);
                }
            }
        }
    }

    /// Sends the number of a node's data directory to its peers now and then, if it has risen since the start.
    fn announce_incarnation(&mut self, node: usize) {
        let mut env = self.env.borrow_mut();
        let state = &env.nodes[node];
        let raised = Incarnation { number: state.number, ..state.incarnation() };
        if raised == state.incarnation() || !env.random.chance(50_000) {
            return;
        }
        drop(env);
        let Some(lane) = &mut self.lanes[node] else { return };
        let frame = wire::incarnation::encode(raised);
        for peer in self.plan.members_of(node).filter(|&peer| peer != node) {
            let _ = lane.link_mut().send(node_id(peer), &[&frame]);
        }
    }

    fn observe(&mut self, node: usize) {
        let env = &mut *self.env.borrow_mut();
        let Some(lane) = self.lanes[node].as_ref().filter(|_| !env.nodes[node].is_second_founder) else { return };
        for shard in self.plan.lane_shards().filter(|shard| !lane.is_suspended(*shard)) {
            if env.oracle.is_suspended(node, shard) {
                check_started(env, node, lane, shard);
            }
            let status = lane.status(shard).expect("the shard lives in the lane");
            let before = lane.before(shard).expect("the shard lives in the lane").index;
            let members = lane.members_index(shard).expect("the shard lives in the lane");
            let (from, to) = env.oracle.on_turn(node, &status, (before, members), |index| lane.term_at(shard, index));
            env.nodes[node].was_only_voter |= lane.members(shard).is_some_and(|it| it.is_only_elector(node_id(node)));
            self.producer.checker.on_turn(env.now_ns, &status, before);
            let scanned = Decoder(lane.log().shard(shard).base_state()).u64().filter(|_| self.plan.engine);
            if scanned.is_some_and(|scanned| scanned < lane.log().first(shard).previous().0) {
                env.oracle.fail(format!("shard {shard}: the base of node {} lacks dropped entries", node + 1));
            }
            let named_by = (members > before).then(|| lane.peek(shard, members)).flatten();
            if named_by.is_some_and(|header| header.kind() != Some(RecordKind::Members)) {
                env.oracle.fail(format!("shard {shard}: node {} has members that its log does not name", node + 1));
            }
            if from == to {
                continue;
            }
            env.trace.add(env.now_ns, node, TraceEvent::Committed { shard, index: to });
            // Entries that the log has lost were committed by other nodes.
            for index in (from.max(before).0 + 1..=to.0).map(Index) {
                let Some(term) = lane.term_at(shard, index) else {
                    env.oracle.fail(format!("shard {shard}: node {} commits {index} without having it", node + 1));
                    break;
                };
                let content = lane.peek(shard, index).map(|header| EntryContent::of(&header));
                env.oracle.on_committed(node, shard, EntryId { term, index }, content);
                if index > members && content.is_some_and(|it| it.kind == RecordKind::Data as u8) {
                    env.check_founded(shard, lane.members(shard));
                }
            }
        }
        env.oracle.branches |= lane.survey_branches();
        let has_taken = |branch: SurveyBranch| env.calm && env.oracle.branches >> branch as u8 & 1 == 1;
        if has_taken(SurveyBranch::AnswersInsufficient) && self.has_unknown_loss(env)
            || has_taken(SurveyBranch::BelowFloor) && self.is_floor_beyond_last_copy(env)
        {
            env.oracle.excuse_stalls();
        }
        // That check needs the logs of all shards.
        if let Some(table) = self.watermark_tables[node].as_ref().filter(|_| self.plan.lanes == 1) {
            self.engine.observe(env, node, Some(table));
        }
        if let Err(what) = lane.log().check_invariants() {
            env.oracle.fail(format!("the log of node {}: {what}", node + 1));
        }
        let segments = env.nodes[node].disk.segment_count();
        let stretch = if self.plan.has_takeover() { super::checkpoints::STRETCH_SEGMENTS_MAX } else { 0 };
        if let Some(capacity) = self.plan.disk.segments_max.filter(|&capacity| segments > capacity + stretch) {
            env.oracle.fail(format!("node {} has {segments} segments, but a capacity of {capacity}", node + 1));
        }
        if lane.pending_requests() > PENDING_REQUESTS_MAX {
            env.oracle.fail(format!("node {} has {} pending requests", node + 1, lane.pending_requests()));
        }
    }

    /// Ends the process of a node. With `restarts` it starts again after a random time.
    pub(super) fn stop(&mut self, node: usize, why: &'static str, restarts: bool) {
        if self.lanes[node].take().is_none() {
            return;
        }
        let env = &mut *self.env.borrow_mut();
        env.record_event(node, TraceEvent::Stopped { why });
        env.record_hash(0xdead << 16 | node as u64);
        let kept_ppm = self.plan.disk.crash_kept_ppm;
        let state = &mut env.nodes[node];
        state.up = false;
        state.paused = false;
        state.wake_ns = u64::MAX;
        state.inbox.clear();
        state.sessions.clear();
        state.client_inbox.clear();
        state.disk.crash(&mut env.random, kept_ppm);
        self.engine.on_node_stop(env, node);
        env.close_connections(node);
        env.stop_lifelines(node);
        if env.random.chance(500_000) {
            let by_peer = env.random.chance(800_000);
            env.disconnect_peers(node, by_peer);
        }
        if restarts {
            let after_ns = env.random.skewed(1, 15 * self.plan.election_ns);
            env.schedule(env.now_ns + after_ns, SimEvent::Start { node });
        }
    }

    pub(super) fn start(&mut self, node: usize) {
        let mut env = self.env.borrow_mut();
        let state = &mut env.nodes[node];
        if state.up || state.unrecoverable {
            return;
        }
        state.generation += 1;
        // Peers reject an older copy of the data directory, so its starts no longer count.
        state.number += u32::from(state.backup_number.is_none_or(|first| state.number < first));
        state.number_at_start = state.number;
        let generation = state.generation;
        let closed = state.disk.closed;
        state.disk.set_opening(true);
        env.load_founding(node);
        env.record_event(node, TraceEvent::Started { generation });
        drop(env);

        let disk = SimDisk { env: self.env.clone(), node };
        let opened = Log::open_as(disk, self.pools[node].clone(), self.log_options(node), self.plan.nodes > 1, closed);
        self.env.borrow_mut().nodes[node].disk.set_opening(false);
        match opened {
            Ok(mut opened) => {
                self.env.borrow_mut().nodes[node].disk.cut_off(opened.0.writer().durable_write());
                self.open_journal(node, &mut opened.0, &mut opened.1);
                if let Some(term) = opened.0.doubtful_term() {
                    let starts = &mut self.env.borrow_mut().nodes[node].doubtful_starts;
                    *starts = starts.next(term);
                }
                if node == 0 && self.plan.stores.as_ref().is_some_and(|stores| stores.has_earlier_indexes) {
                    opened.0.writer_mut().write_earlier_indexes();
                }
                self.start_lane(node, generation, opened);
            }
            Err(error) => {
                let mut env = self.env.borrow_mut();
                env.nodes[node].unrecoverable = true;
                env.record_event(node, TraceEvent::Stopped { why: "its log does not open" });
                env.oracle.counts.disk_stops += 1;
                if !env.nodes[node].disk.corrupted || !matches!(error, OpenError::Corrupt { .. }) {
                    env.oracle.fail(format!("node {} cannot open its own log: {error}", node + 1));
                }
            }
        }
    }

    /// Describes the state of each running node.
    pub(super) fn describe_nodes(&self) -> Vec<String> {
        let lanes = self.lanes.iter().enumerate().filter_map(|(node, lane)| Some((node + 1, lane.as_ref()?)));
        lanes
            .flat_map(|(node, lane)| lane.describe().into_iter().map(move |line| format!("node {node}  {line}")))
            .chain(self.takeovers.describe())
            .collect()
    }

    pub(super) fn log_options(&self, node: usize) -> log::LogOptions {
        let plan = &self.plan;
        log::LogOptions {
            cluster: ClusterId(plan.seed),
            node: node_id(node),
            lane: plan.lane,
            shards: plan.lane_shards().collect(),
            segments_max: plan.disk.segments_max.unwrap_or(1 << 20),
            preallocate: false,
            reclaim: self.files[node].reclaim,
            base_state_bytes: if plan.engine { StreamBase::bytes_max(plan.shards as usize) * 2 } else { 0 },
            log_id: mix(plan.seed ^ node as u64) as u32,
        }
    }

    fn start_lane(&mut self, node: usize, generation: u32, opened: (Log<SimDisk>, Vec<log::RecoveredShard>)) {
        let plan = &self.plan;
        let store_tag = self.env.borrow().nodes[node].store(node).tag();
        let options = LaneOptions {
            node: node_id(node),
            members: match store_tag {
                0 => plan.first_members(node),
                _ => Members::default(),
            },
            store_tag,
            peers: plan.members_of(node).filter(|&other| other != node).map(node_id).collect(),
            addresses: String::new(),
            lane: plan.lane,
            balance_leaders: plan.bandwidth.is_none_or(|plan| !plan.has_drill) && plan.slow_journal_ns.is_none(),
            election_timeout: Duration::from_nanos(plan.election_ns),
            heartbeat: Duration::from_nanos(plan.heartbeat_ns),
            commit_notice: if plan.engine { Duration::ZERO } else { COMMIT_NOTICE },
            seed: mix(plan.seed ^ (node as u64) << 40 ^ u64::from(generation) << 8),
            spin: Duration::ZERO,
            busy_poll: plan.is_rack,
            epoch_grace: Duration::from_nanos(plan.election_ns),
            shares_core: false,
        };
        let env = || self.env.clone();
        let mut lane = Lane::new(
            options,
            opened,
            SimLink::new(env(), node, &self.pools[node]),
            SimClientTransport { env: env(), node },
            SimClock { env: env(), node },
            SimParker,
            SimObserver { env: env(), node, host: SimHost { env: env(), node } },
        );
        if let Some(reserved) = self.files[node].first_reserved {
            lane.reserve_shards(reserved.0..plan.shards);
        }
        if let Some(silence_ns) = plan.suspect_after_ns {
            lane.suspect_leaders_after(Duration::from_nanos(silence_ns));
        }
        if plan.engine {
            let of_first_lane = self.watermark_tables[node].take().filter(|_| plan.lane.0 > 0);
            let table = of_first_lane
                .unwrap_or_else(|| Arc::new(WatermarkTable::new(plan.shards).with_bundles(plan.has_bundles())));
            lane.serve_engine(Arc::clone(&table));
            self.watermark_tables[node] = Some(table);
            self.engine.observe(&mut self.env.borrow_mut(), node, None);
        }
        self.run_lane(node, lane);
    }

    /// Checks what a new lane has recovered, and schedules its first turn.
    fn run_lane(&mut self, node: usize, lane: Lane<SimPlatform>) {
        let plan = &self.plan;
        let env = &mut *self.env.borrow_mut();
        env.check_states_after_start(node, &lane);
        let is_checked = !env.nodes[node].is_second_founder;
        for shard in plan.lane_shards().filter(|_| is_checked) {
            if lane.is_suspended(shard) {
                let is_lost = |id| env.nodes[node].disk.is_whole((shard, Some(id)), u64::MAX) == Some(false);
                env.oracle.on_suspended(node, shard, lane.log(), is_lost);
            } else {
                check_started(env, node, &lane, shard);
            }
        }
        env.nodes[node].up = true;
        env.open_lifelines(node);
        env.nodes[node].busy_until_ns = env.now_ns;
        env.wake(node, env.now_ns);
        self.lanes[node] = Some(lane);
    }
}

fn check_started(env: &mut Environment, node: usize, lane: &Lane<SimPlatform>, shard: ShardId) {
    let status = lane.status(shard).expect("the shard lives in the lane");
    let before = lane.before(shard).expect("the shard lives in the lane").index;
    let members = lane.members_index(shard).expect("the shard lives in the lane");
    env.oracle.on_started(node, &status, (before, members), |index| lane.term_at(shard, index));
}

impl Drop for Simulator {
    fn drop(&mut self) {
        self.lanes.clear();
        self.stores.stop();
        // Disks and networks hold buffers of the pools. Nothing else holds the environment now.
        self.env.borrow_mut().nodes.clear();
        POOLS.with_borrow_mut(|pools| pools.append(&mut self.pools));
    }
}

fn dispatch(env: &mut Environment, clients: &mut SimClients, engine: &mut SimEngine, event: SimEvent) {
    match event {
        SimEvent::Net { to, event } => {
            if let NetEvent::Frame { from, .. } | NetEvent::Datagram { from, .. } = &event {
                env.net.on_arrival(node_index(*from), to);
            }
            let fits = match &event {
                NetEvent::Datagram { from, .. } => env.accepts_datagram(*from, to),
                _ => true,
            };
            if fits && env.nodes[to].up {
                env.nodes[to].inbox.push(event);
                env.wake(to, env.now_ns);
            }
        }
        SimEvent::Keys { dialler, acceptor } => env.finish_handshake(dialler, acceptor),
        SimEvent::Disk { node, generation, op } => env.finish_op(node, generation, op),
        SimEvent::ToNode { node, generation, event } => {
            if env.nodes[node].up && env.nodes[node].generation == generation {
                env.nodes[node].client_inbox.push(event);
                env.wake(node, env.now_ns);
            }
        }
        SimEvent::ToClient { client, event } => match engine.thread_of(client) {
            Some(thread) => engine.on_input(env, thread, event),
            None => clients.on_input(env, client, event),
        },
        SimEvent::Client { client } => match engine.thread_of(client) {
            Some(thread) => engine.on_timer(env, thread),
            None => clients.on_timer(env, client),
        },
        SimEvent::Recover { node, what } => env.recover(node, what),
        SimEvent::Wake { .. }
        | SimEvent::Fault
        | SimEvent::ChangeMembers
        | SimEvent::Rot
        | SimEvent::Strike(_)
        | SimEvent::AttackLeader { .. }
        | SimEvent::Start { .. }
        | SimEvent::Checkpoint { .. } => {
            unreachable!("the simulator handles these events")
        }
    }
}

impl Environment {
    pub(super) fn recover(&mut self, node: usize, what: TemporaryFault) {
        match what {
            TemporaryFault::Paused => self.nodes[node].paused = false,
            TemporaryFault::Slow => self.nodes[node].slowness = 1,
            TemporaryFault::HungDisk => self.nodes[node].disk.hung_until_ns = 0,
            TemporaryFault::SlowDisk => self.nodes[node].disk.is_slow = false,
        }
        self.nodes[node].wake_ns = u64::MAX;
        self.wake(node, self.now_ns);
    }
}
