//! Key-value stores and a reserved shard beside the clients' shards.
//!
//! Each process is a future that runs the production logic of a machine's copy. A crash drops the future.
//!
//! - `access` connects a process to the simulated nodes.
//! - `processes` are the writers of the stores, an operator who releases, and the gateway of the reserved shard.
//! - `ledger` knows which values each key may have.

mod access;
mod ledger;
mod processes;

use core::pin::Pin;
use core::task::{Context, Waker};
use std::rc::Rc;

use self::access::{SimAccess, SimInbox};
use self::ledger::StoreLedger;
use self::processes::{ProcessRole, StoreProcess};
use super::clients::ClientMode;
use super::environment::{Environment, SharedEnvironment, SimEvent};
use super::plan::{Bounds, Plan};
use super::simulator::{SimPlatform, Simulator};
use super::trace::TraceEvent;
use crate::lane::Lane;
use crate::log::Reclaim;
use crate::log::record::STATE_SESSION;
use crate::types::ShardId;
use crate::types::random::Random;

/// The share of the runs without an engine or a drill that have stores, in parts per million.
const RUNS_PPM: u32 = 280_000;

/// Election timeouts within which every store must take writes again after the last fault.
const RECOVERY_TIMEOUTS: u64 = 600;

/// The stores of a run.
#[derive(Clone, Debug)]
pub struct StoresPlan {
    /// The number of stores. They have the last shards before the reserved shard.
    pub stores: u32,
    /// The number of writers of each store.
    pub writers: usize,
    /// The maximum length of a value.
    pub value_bytes: u64,
    /// The length of a state's bytes in one part.
    pub part_bytes: usize,
    /// The share of parts after which their writer crashes, in parts per million.
    pub crash_ppm: u32,
    /// Whether the first node writes the indexes of release 6ba5879 until its log rewrites entries.
    pub has_earlier_indexes: bool,
}

impl Plan {
    /// Gives some runs stores. Progress needs all their replicas, because a full log may need any majority.
    pub(super) fn draw_stores(&mut self, bounds: &Bounds) {
        let random = &mut Random::new(self.seed ^ 0x7374_6f72);
        let is_plain = !self.changes_members && !self.rots && self.misconfigured.is_none() && self.voters == self.nodes;
        let is_plain = !self.engine && !self.has_small_segments() && (is_plain || self.mixes());
        let has_drill = self.has_failover_drill || self.has_link_drill;
        let is_bounded = bounds.graph.is_some() || bounds.disabled_faults == u32::MAX || self.nodes > 5;
        if !is_plain || has_drill || is_bounded || !random.chance(RUNS_PPM) {
            return;
        }
        let stores = *random.pick(&[1, 1, 2]);
        self.stores = Some(StoresPlan {
            stores,
            writers: random.between(2, 5) as usize,
            value_bytes: *random.pick(&[2_000, 60_000, 200_000, 200_000]),
            part_bytes: *random.pick(&[20_000, 100_000, 100_000]),
            crash_ppm: *random.pick(&[0, 20_000, 100_000]),
            has_earlier_indexes: random.chance(400_000),
        });
        self.shards = 1 + stores + 1;
        self.net.datagrams = self.net.datagrams.filter(|_| self.mixes());
        self.net.loss_ppm_max = self.net.loss_ppm_max.min(20_000);
        self.disk.segment_bytes = crate::limits::BATCH_BYTES_MAX as u64;
        self.disk.segments_max = Some(random.between(4, 6));
        self.disk.reclaim = *random.pick(&[Reclaim::Saved, Reclaim::Oldest]);
        self.spare_replicas();
        self.load.bytes_max = random.between(20_000, 100_000);
        self.load.large_ppm = 0;
        self.load.quiet_bytes = None;
    }

    /// The number of shards that are no store, not reserved, and not for writers. They come first.
    pub(super) fn plain_shards(&self) -> u32 {
        self.shards - u32::from(self.writers.is_some()) - self.stores.as_ref().map_or(0, |plan| plan.stores + 1)
    }

    /// The shard that is reserved for a gateway.
    pub(super) fn reserved_shard(&self) -> Option<ShardId> {
        self.stores.as_ref().map(|_| ShardId(self.shards - 1))
    }
}

struct ProcessSlot {
    process: StoreProcess,
    inbox: SimInbox,
    /// `None` between a crash and the next start, and after the end.
    future: Option<Pin<Box<dyn Future<Output = ()>>>>,
    has_ended: bool,
}

/// All processes that use the stores and the reserved shard.
#[derive(Default)]
pub(super) struct SimStores {
    first_client: usize,
    slots: Vec<ProcessSlot>,
    /// Whether the faults have ended. Each store then has one process, which checks that it takes writes.
    is_finishing: bool,
}

impl SimStores {
    pub(super) fn new(env: &mut Environment) -> SimStores {
        let plan = env.plan.clone();
        let (Some(stores), Some(reserved)) = (&plan.stores, plan.reserved_shard()) else { return SimStores::default() };
        let mut roles = vec![(reserved, Rc::default(), ProcessRole::Gateway)];
        for shard in (reserved.0 - stores.stores..reserved.0).map(ShardId) {
            let ledger: Rc<StoreLedger> = Rc::default();
            roles.push((shard, Rc::clone(&ledger), ProcessRole::Operator));
            roles.extend((0..stores.writers).map(|writer| (shard, Rc::clone(&ledger), ProcessRole::Writer(writer))));
        }
        let first_client = env.oracle.submits.len();
        env.oracle.submits.resize(first_client + roles.len(), Vec::new());
        env.gateway_client = Some(first_client);
        let mut slots = Vec::new();
        // In some runs, elections and releases come before the first write.
        let late_ns = env.random.below(2) * 20 * plan.election_ns;
        for (client, (shard, ledger, role)) in (first_client..).zip(roles) {
            let begin_ns = if matches!(role, ProcessRole::Writer(_)) { late_ns } else { 0 };
            let at_ns = begin_ns + env.random.below(5 * plan.election_ns);
            env.schedule(at_ns, SimEvent::Client { client });
            let process = StoreProcess { shard, role, ledger };
            slots.push(ProcessSlot { process, inbox: SimInbox::default(), future: None, has_ended: false });
        }
        SimStores { first_client, slots, is_finishing: false }
    }

    pub(super) fn handles(&self, event: &SimEvent) -> bool {
        let clients = self.first_client..self.first_client + self.slots.len();
        matches!(event, SimEvent::Client { client } | SimEvent::ToClient { client, .. } if clients.contains(client))
    }

    /// Runs a process until it waits again. Starts it if it does not run.
    pub(super) fn on_event(&mut self, env: &SharedEnvironment, event: SimEvent) {
        let (SimEvent::Client { client } | SimEvent::ToClient { client, .. }) = event else { return };
        let slot = &mut self.slots[client - self.first_client];
        if slot.has_ended {
            return;
        }
        if let SimEvent::ToClient { event, .. } = event {
            slot.inbox.inputs.borrow_mut().push_back(event);
        }
        let future = slot.future.get_or_insert_with(|| {
            let access = SimAccess::new(env.clone(), client, slot.process.shard, slot.inbox.clone());
            Box::pin(slot.process.clone().run(access, self.is_finishing))
        });
        let is_done = future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready();
        if is_done || slot.inbox.has_crashed.take() {
            slot.future = None;
            slot.has_ended = is_done && self.is_finishing;
            let env = &mut *env.borrow_mut();
            let at_ns = env.now_ns + env.random.skewed(1, env.plan.election_ns);
            env.schedule(at_ns, SimEvent::Client { client });
        }
    }

    /// Kills all processes, and starts those that check the stores.
    fn finish(&mut self, env: &mut Environment) {
        self.is_finishing = true;
        for (client, slot) in (self.first_client..).zip(&mut self.slots) {
            slot.future = None;
            env.schedule(env.now_ns, SimEvent::Client { client });
        }
    }

    pub(super) fn stop(&mut self) {
        self.slots.clear();
    }
}

impl Simulator {
    /// Checks that every store takes writes again, with all nodes and without faults.
    pub(super) fn check_stores(&mut self) {
        if self.plan.stores.is_none() {
            return;
        }
        self.clients.mode = ClientMode::Quiet;
        let until_ns = {
            let env = &mut *self.env.borrow_mut();
            env.record_event(0, TraceEvent::Phase { name: "the stores must take writes" });
            self.stores.finish(env);
            env.now_ns + RECOVERY_TIMEOUTS * self.plan.election_ns
        };
        self.run_until(until_ns, |simulator| simulator.stores.slots.iter().all(|slot| slot.has_ended));
        let env = &mut *self.env.borrow_mut();
        if let Some(ProcessSlot { process, .. }) = self.stores.slots.iter().find(|slot| !slot.has_ended) {
            let error = process.ledger.last_error.borrow();
            env.oracle.stall(format!("shard {}: it takes no writes after the faults: {error}", process.shard));
        }
    }
}

impl Environment {
    /// Checks that a node which has started knows of the unreleased parts of states in its log.
    pub(super) fn check_states_after_start(&mut self, node: usize, lane: &Lane<SimPlatform>) {
        let log = lane.log();
        for shard in
            (self.plan.plain_shards()..self.plan.shards).map(ShardId).filter(|shard| !log.shard(*shard).holds_state())
        {
            let first = log.shard(shard).released().next().max(log.first(shard));
            let committed = &self.oracle.shards[shard.0 as usize];
            let state = committed.between(first.previous(), committed.last_index()).find_map(|(id, entry)| {
                let is_state = entry.content.is_some_and(|it| it.session == STATE_SESSION);
                (is_state && lane.term_at(shard, id.index) == Some(id.term)).then_some(id.index)
            });
            if let Some(index) = state {
                return self
                    .oracle
                    .fail(format!("shard {shard}: node {} forgets the state at entry {index}", node + 1));
            }
        }
    }
}
