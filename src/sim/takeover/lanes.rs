//! A further run with several lanes on each node. It checks that the lead settles at a node whose lanes all serve.
//!
//! Each lane is a [`Simulator`] with its own links, disks and oracle, and all of them keep one time. A node's lanes
//! share its table of watermarks, and start and crash together. The engines run in the simulator of lane 0, which
//! passes their requests on to the lane of each shard.

use std::rc::Rc;

use super::PATIENCE_TIMEOUTS;
use crate::sim::environment::{NodeInput, SimEvent};
use crate::sim::plan::{Bounds, Fault, Plan};
use crate::sim::simulator::Simulator;
use crate::sim::trace::TraceEvent;
use crate::types::random::Random;
use crate::types::{LaneId, ShardId};
use crate::wire::frame;

/// Election timeouts within which a sound node must lead. The pauses between moves double up to 16 times the patience.
const SETTLE_TIMEOUTS: u64 = 20 * PATIENCE_TIMEOUTS;

/// Election timeouts for which that node must then keep its epoch.
const STEADY_TIMEOUTS: u64 = 4 * PATIENCE_TIMEOUTS;

const FAULTS: [Fault; 9] = [
    Fault::Partition,
    Fault::Isolate,
    Fault::OneWay,
    Fault::Heal,
    Fault::Heal,
    Fault::HungDisk,
    Fault::SlowDisk,
    Fault::Pause,
    Fault::Kill,
];

/// The lasting fault of the leading engine's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LastingFault {
    CutLane(usize),
    HungDisk(usize),
    /// The node neither saves nor fetches checkpoints, so its logs fill up one after the other.
    NoCheckpoints,
}

pub(in crate::sim) struct LaneSimulators {
    pub(in crate::sim) lanes: Vec<Simulator>,
    random: Random,
}

impl Plan {
    /// Whether the run is followed by a run with several lanes.
    pub fn has_lanes(&self) -> bool {
        self.has_takeover() && !self.has_bundles() && self.graph.is_none()
    }

    /// Returns the shards of the simulated lane.
    pub(in crate::sim) fn lane_shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (self.lane.0.into()..self.shards).step_by(self.lanes.into()).map(ShardId)
    }

    /// Returns the plan of one lane. It has no load but the engines, and no faults of its own.
    fn of_lane(seed: u64, lane: u16, lanes: u16) -> Plan {
        let bounds = Bounds { nodes: Some(3), calm_network: true, disabled_faults: u32::MAX, ..Bounds::default() };
        Plan { lane: LaneId(lane), lanes, shards: u32::from(lanes) + (seed % 2) as u32, ..Plan::small(seed, &bounds) }
    }
}

/// Returns the shard of a frame with one request.
fn shard_of(request: &[u8]) -> ShardId {
    let (_, rows, _) = frame::decode(request).expect("an engine sends valid frames");
    ShardId(bytemuck::pod_read_unaligned(&rows[0][4..8]))
}

impl LaneSimulators {
    pub(in crate::sim) fn new(seed: u64, is_verbose: bool) -> LaneSimulators {
        let mut random = Random::new(seed ^ 0x6c61_6e65);
        let count = *random.pick(&[2, 2, 3]);
        let lanes: Vec<_> =
            (0..count).map(|lane| Simulator::new(Plan::of_lane(seed, lane, count), is_verbose)).collect();
        for lane in &lanes[1..] {
            let env = &mut *lane.env.borrow_mut();
            env.random = Random::new(random.draw());
            for (node, first) in env.nodes.iter_mut().zip(&lanes[0].env.borrow().nodes) {
                node.founding = Rc::clone(&first.founding);
            }
        }
        LaneSimulators { lanes, random }
    }

    /// Runs all phases. The oracle of a lane holds the first violation.
    pub(in crate::sim) fn run(&mut self) {
        for _ in 0..self.random.between(1, 12) {
            let timeouts = self.random.between(1, 8);
            self.run_for(timeouts, |_| false);
            self.inject_fault();
        }
        self.heal();
        let result = self.await_steady_lead(None).and_then(|leader| self.impair(leader)).and_then(|()| self.settle());
        let first = &self.lanes[0];
        match result {
            _ if self.has_failed() => {}
            Ok(()) => first.takeovers.check(&mut first.env.borrow_mut()),
            Err(why) => first.env.borrow_mut().oracle.fail(format!("with {} lanes: {why}", self.lanes.len())),
        }
    }

    fn inject_fault(&mut self) {
        let fault = *self.random.pick(&FAULTS);
        let any = self.random.below(self.lanes[0].plan.nodes as u64) as usize;
        let node = self.lanes[0].leading_engine().filter(|_| self.random.chance(500_000)).unwrap_or(any);
        let at = self.random.below(self.lanes.len() as u64) as usize;
        let hit =
            if matches!(fault, Fault::Kill | Fault::Heal) { &mut self.lanes[..] } else { &mut self.lanes[at..=at] };
        for lane in hit {
            lane.inject_fault(fault, node);
        }
    }

    fn heal(&mut self) {
        let nodes = Vec::from_iter(0..self.lanes[0].plan.nodes);
        for &node in &nodes {
            self.start(node);
        }
        for lane in &mut self.lanes {
            lane.heal(&nodes);
        }
        self.lanes[0].takeovers.end_mishaps();
        self.lanes[0].takeovers.world.without_checkpoints = None;
    }

    fn impair(&mut self, node: usize) -> Result<(), String> {
        let at = self.random.below(self.lanes.len() as u64) as usize;
        let fault =
            *self.random.pick(&[LastingFault::CutLane(at), LastingFault::HungDisk(at), LastingFault::NoCheckpoints]);
        self.lanes[0].env.borrow_mut().record_event(node, TraceEvent::Phase { name: "a lane has a lasting fault" });
        match fault {
            LastingFault::CutLane(at) => self.lanes[at].inject_fault(Fault::Isolate, node),
            LastingFault::HungDisk(at) => {
                let env = &mut *self.lanes[at].env.borrow_mut();
                env.nodes[node].disk.hung_until_ns =
                    env.now_ns + (SETTLE_TIMEOUTS + STEADY_TIMEOUTS) * env.plan.election_ns;
            }
            LastingFault::NoCheckpoints => {
                self.lanes[0].takeovers.world.without_checkpoints = Some(node);
                self.run_for(10 * SETTLE_TIMEOUTS, |lanes| {
                    lanes.iter().flat_map(|lane| &lane.lanes[node]).any(|lane| lane.impairment().is_some())
                });
            }
        }
        self.await_steady_lead(Some(node))
            .map(drop)
            .map_err(|why| format!("{why}, with {fault:?} on node {}", node + 1))
    }

    /// Waits until an engine has kept one epoch for a while, and still commits. Returns its node.
    fn await_steady_lead(&mut self, impaired: Option<usize>) -> Result<usize, String> {
        let steady_ns = STEADY_TIMEOUTS * self.lanes[0].plan.election_ns;
        let mut last = self.lanes[0].takeovers.world.checker.history.last().copied();
        let mut since_ns = self.lanes[0].env.borrow().now_ns;
        let mut leader = None;
        self.run_for(SETTLE_TIMEOUTS + STEADY_TIMEOUTS, |lanes| {
            let now_ns = lanes[0].env.borrow().now_ns;
            let before = core::mem::replace(&mut last, lanes[0].takeovers.world.checker.history.last().copied());
            if before.map(|stamp| stamp.epoch) != last.map(|stamp| stamp.epoch) {
                since_ns = now_ns;
            }
            let is_steady = before != last && now_ns >= since_ns + steady_ns;
            leader = lanes[0].leading_engine().filter(|node| is_steady && Some(*node) != impaired);
            leader.is_some()
        });
        leader.ok_or_else(|| "the lead does not settle at a node that can serve".to_owned())
    }

    fn settle(&mut self) -> Result<(), String> {
        self.heal();
        self.lanes[0].takeovers.quiet = true;
        let check = |lanes: &[Simulator]| lanes[0].takeovers.is_settled(&lanes[0].env.borrow());
        self.run_for(3 * SETTLE_TIMEOUTS, |lanes| check(lanes).is_ok());
        check(&self.lanes)
    }

    fn has_failed(&self) -> bool {
        self.lanes.iter().any(|lane| lane.env.borrow().oracle.violation.is_some())
    }

    /// Processes the events of all lanes in the order of their times, for at most this many election timeouts.
    fn run_for(&mut self, timeouts: u64, mut is_done: impl FnMut(&[Simulator]) -> bool) {
        let until_ns = self.lanes[0].env.borrow().now_ns + timeouts * self.lanes[0].plan.election_ns;
        while !self.has_failed() && !is_done(&self.lanes) {
            let times = self.lanes.iter().map(|lane| lane.env.borrow().next_event_ns());
            let Some((now_ns, at)) = times.zip(0..).min().filter(|(now_ns, _)| *now_ns <= until_ns) else { return };
            for lane in &self.lanes {
                lane.env.borrow_mut().now_ns = now_ns;
            }
            let event = self.lanes[at].env.borrow_mut().next_event(now_ns).expect("its time has come");
            self.route(at, event);
        }
    }

    fn route(&mut self, at: usize, event: SimEvent) {
        match event {
            SimEvent::Client { .. } | SimEvent::Start { .. } | SimEvent::Checkpoint { .. } if at > 0 => {}
            SimEvent::Client { .. } if !self.lanes[0].takeovers.handles(&event) => {}
            SimEvent::Start { node } => self.start(node),
            SimEvent::ToClient { .. } => self.lanes[0].handle_event(event),
            SimEvent::ToNode { event: NodeInput::Frame(_, ref request), .. } => {
                let lane = shard_of(request).lane(self.lanes[0].plan.lanes);
                self.lanes[usize::from(lane.0)].handle_event(event);
            }
            SimEvent::ToNode {
                node,
                generation,
                event: ref input @ (NodeInput::Opened(id) | NodeInput::Closed(id)),
            } => {
                let connections = self.lanes[0].env.borrow().nodes[node].connections.clone();
                for lane in &mut self.lanes {
                    lane.env.borrow_mut().nodes[node].connections.clone_from(&connections);
                    let event =
                        if let NodeInput::Opened(_) = input { NodeInput::Opened(id) } else { NodeInput::Closed(id) };
                    lane.handle_event(SimEvent::ToNode { node, generation, event });
                }
            }
            event => self.in_lane(at, |lane| lane.handle_event(event)),
        }
    }

    fn start(&mut self, node: usize) {
        for at in 0..self.lanes.len() {
            self.lanes[at].watermark_tables[node] = self.lanes[0].watermark_tables[node].clone();
            self.in_lane(at, |lane| lane.start(node));
        }
    }

    /// Lends the engines' submits and checkpoints to the oracle of a lane, while that lane runs.
    fn in_lane(&mut self, at: usize, run: impl FnOnce(&mut Simulator)) {
        self.swap_records(at);
        run(&mut self.lanes[at]);
        self.swap_records(at);
    }

    fn swap_records(&self, at: usize) {
        if at > 0 {
            let [mut first, mut other] = [0, at].map(|at| self.lanes[at].env.borrow_mut());
            core::mem::swap(&mut first.oracle.submits, &mut other.oracle.submits);
            core::mem::swap(&mut first.oracle.checkpoints, &mut other.oracle.checkpoints);
        }
    }
}
