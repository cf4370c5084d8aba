//! A simulated rack: three polling nodes with the datagram link, and engines with bundles.
//!
//! The rack measures the latency that protocol and timers allow. Code takes no time here, except that a lane begins at
//! most one turn in a microsecond. Disks have no limit of bandwidth.

use std::collections::VecDeque;
use std::time::Duration;

use super::SimTakeovers;
use super::connection::SimPort;
use crate::engine::SubmitFate;
use crate::engine::bundles::{BUNDLE_BYTES, BundleOptions, Bundler, PACE, StreamLimit};
use crate::engine::options::{LeadershipOptions, TICK};
use crate::engine::port::RecordLimits;
use crate::sim::plan::{Bounds, DatagramPlan, MS, Plan, SECOND, US};
use crate::sim::simulator::Simulator;
use crate::types::{ShardId, Stamp};

const ROUND_TRIP_NS: u64 = 5 * US;
const WRITE_NS: u64 = 15 * US;
const JUMBO_BYTES: usize = 8972;

/// One datagram in 500.
const LOSS_PPM: u32 = 2_000;

const SHORT_BYTES: usize = 100;
const LONG_BYTES: usize = 286_000;

/// The number of long transactions in a burst, and in the backlog of a returning voter.
const BURST: usize = 8;
const BACKLOG: usize = 64;

/// The time after which a wait fails.
const PATIENCE_NS: u64 = 5 * SECOND;

/// A measurement in the rack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RackCase {
    /// Clients wait for their transactions, and nothing fails.
    Calm { clients: usize, len_bytes: usize },
    /// Clients wait for their transactions while a voter is down and datagrams are lost.
    Lossy { clients: usize, len_bytes: usize },
    /// Long transactions are submitted at once, after a pause and with a voter down. The sample ends when all are safe.
    Burst,
    /// One client waits for its transactions while a voter catches up.
    CatchUp,
    /// The leading engine is killed while datagrams are lost. The sample ends with the next safe transaction.
    Failover { kills_node: bool },
}

/// The name of each measurement, and its least number of samples.
const CASES: [(&str, RackCase, usize); 12] = [
    ("100 B, 1 client", RackCase::Calm { clients: 1, len_bytes: SHORT_BYTES }, 2_000),
    ("100 B, 64 clients", RackCase::Calm { clients: 64, len_bytes: SHORT_BYTES }, 20_000),
    ("286 KB, 1 client", RackCase::Calm { clients: 1, len_bytes: LONG_BYTES }, 50),
    ("100 B, 1 client, loss, a voter down", RackCase::Lossy { clients: 1, len_bytes: SHORT_BYTES }, 10_000),
    ("100 B, 64 clients, loss, a voter down", RackCase::Lossy { clients: 64, len_bytes: SHORT_BYTES }, 100_000),
    ("20 KB, 1 client, loss, a voter down", RackCase::Lossy { clients: 1, len_bytes: 20_000 }, 3_000),
    ("286 KB, 1 client, loss, a voter down", RackCase::Lossy { clients: 1, len_bytes: LONG_BYTES }, 200),
    ("286 KB, 8 clients, loss, a voter down", RackCase::Lossy { clients: 8, len_bytes: LONG_BYTES }, 200),
    ("8 x 286 KB after a pause, a voter down", RackCase::Burst, 10),
    ("100 B, 1 client, a voter catches up", RackCase::CatchUp, 5_000),
    ("failover: engine killed, loss", RackCase::Failover { kills_node: false }, 100),
    ("failover: engine and node killed, loss", RackCase::Failover { kills_node: true }, 100),
];

/// The result of one measurement in the simulated rack.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct RackFigures {
    /// The number of measured times.
    pub samples: usize,
    /// The median time.
    pub p50: Duration,
    /// The 99.9th percentile. With up to 1,000 samples, it is the longest time.
    pub p999: Duration,
    /// The longest time.
    pub max: Duration,
}

/// Runs the measurements of the simulated rack. Yields each name with its figures, or with a violated invariant.
pub fn measure_rack(seed: u64) -> impl Iterator<Item = (&'static str, Result<RackFigures, String>)> {
    CASES.into_iter().map(move |(name, case, samples)| (name, case.measure(seed, samples)))
}

impl RackCase {
    fn measure(self, seed: u64, samples: usize) -> Result<RackFigures, String> {
        let mut times_ns = Vec::new();
        while times_ns.len() < samples {
            let mut rack = Simulator::new(Plan::of_rack(seed.rotate_left(32) ^ times_ns.len() as u64), false);
            times_ns.extend(self.run(&mut rack, samples)?);
        }
        times_ns.sort_unstable();
        let samples = times_ns.len();
        let at = |rank: usize| Duration::from_nanos(times_ns[rank]);
        Ok(RackFigures { samples, p50: at(samples / 2), p999: at(samples * 999 / 1000), max: at(samples - 1) })
    }

    /// Returns one or more samples from a new rack.
    fn run(self, rack: &mut Simulator, samples: usize) -> Result<Vec<u64>, String> {
        let leader = rack.start_rack()?;
        let follower = (leader + 1) % rack.plan.nodes;
        match self {
            RackCase::Calm { clients, len_bytes } => rack.transact(leader, clients, len_bytes, samples),
            RackCase::Lossy { clients, len_bytes } => {
                rack.kill_without_restart(follower);
                rack.run_for(rack.plan.election_ns);
                rack.env.borrow_mut().net.set_loss(LOSS_PPM);
                rack.transact(leader, clients, len_bytes, samples)
            }
            RackCase::Burst => {
                rack.kill_without_restart(follower);
                rack.transact(leader, 1, LONG_BYTES, BURST)?;
                rack.run_for(rack.plan.election_ns);
                Ok(rack.transact(leader, BURST, LONG_BYTES, BURST)?.split_off(BURST - 1))
            }
            RackCase::CatchUp => {
                rack.kill_without_restart(follower);
                rack.transact(leader, 1, LONG_BYTES, BACKLOG)?;
                rack.start(follower);
                let last = |rack: &Simulator| Some(rack.lanes[follower].as_ref()?.status(ShardId(0))?.last);
                let before = last(rack);
                rack.wait_for("a voter's return", |rack| (last(rack) > before).then_some(()))?;
                rack.transact(leader, 1, SHORT_BYTES, samples)
            }
            RackCase::Failover { kills_node } => Ok(vec![rack.replace_engine(leader, kills_node)?]),
        }
    }
}

impl Plan {
    /// Returns the plan of a rack. It has the default timeouts of a node, and no load or faults of its own.
    fn of_rack(seed: u64) -> Plan {
        let bounds = Bounds { nodes: Some(3), calm_network: true, disabled_faults: u32::MAX, ..Bounds::default() };
        let mut plan = Plan {
            is_rack: true,
            engine: true,
            shards: 1,
            election_ns: 150 * MS,
            heartbeat_ns: 30 * MS,
            turn_ns: US,
            start_ns: vec![0; 3],
            drift_ppm: vec![0; 3],
            suspect_after_ns: None,
            stores: None,
            writers: None,
            ..Plan::small(seed, &bounds)
        };
        plan.load.clients = 0;
        plan.load.quiet_bytes = None;
        plan.net.delay_min_ns = ROUND_TRIP_NS / 2;
        plan.net.delay_max_ns = ROUND_TRIP_NS / 2;
        plan.net.datagrams = Some(DatagramPlan {
            bytes_max: JUMBO_BYTES,
            path_bytes: JUMBO_BYTES,
            window: 1024,
            peer_timeout: Duration::from_nanos(2 * plan.election_ns),
            redial_max: Duration::from_millis(200),
            reliable: false,
            sealed: false,
        });
        plan.disk.write_min_ns = WRITE_NS;
        plan.disk.write_max_ns = WRITE_NS;
        plan.disk.segment_bytes = 8 << 20;
        plan.disk.segments_max = None;
        plan.disk.evict_ppm = 0;
        plan
    }
}

/// Creates a bundler with the size and the pace of a real takeover's bundles.
pub(super) fn rack_bundler(streams: u32) -> Bundler<SimPort> {
    let limit = StreamLimit { bytes: 4 << 20, transactions: 1024 };
    let options = BundleOptions {
        records: RecordLimits { streams, log_room_bytes: usize::MAX },
        bundle_bytes: BUNDLE_BYTES,
        pace: PACE,
        shared_limit: limit,
        owned_limit: limit,
    };
    Bundler::new(SimPort::default(), options)
}

impl SimTakeovers {
    /// Gives the engines a real takeover's tick, and ends their random requests.
    fn prepare_rack(&mut self) {
        self.world.options = LeadershipOptions { first_leader: None, tick: TICK, ..self.world.options };
        self.quiet = true;
    }
}

impl Simulator {
    /// Waits until an engine serves and its spares are ready. Returns its node.
    fn start_rack(&mut self) -> Result<usize, String> {
        self.env.borrow_mut().calm = true;
        self.takeovers.prepare_rack();
        self.wait_for("a leading engine", Simulator::leading_engine)?;
        let pause_ns = self.env.borrow_mut().random.between(self.plan.election_ns, 2 * self.plan.election_ns);
        self.run_for(pause_ns);
        let leader = self.wait_for("a leading engine", Simulator::leading_engine)?;
        self.transact(leader, 1, SHORT_BYTES, 10)?;
        Ok(leader)
    }

    fn wait_for<T>(&mut self, what: &str, find: impl Fn(&Simulator) -> Option<T>) -> Result<T, String> {
        let until_ns = self.env.borrow().now_ns + PATIENCE_NS;
        if find(self).is_none() {
            self.run_until(until_ns, |rack| find(rack).is_some());
        }
        match &self.env.borrow().oracle.violation {
            Some(violation) => Err(violation.clone()),
            None => find(self).ok_or_else(|| format!("the rack has waited {PATIENCE_NS} ns for {what}")),
        }
    }

    /// Lets each client submit whenever its last transaction is safe. Returns the time of each transaction.
    fn transact(&mut self, node: usize, clients: usize, len_bytes: usize, count: usize) -> Result<Vec<u64>, String> {
        let mut times_ns = Vec::new();
        let mut waiting = VecDeque::new();
        loop {
            while waiting.len() < clients.min(count - times_ns.len()) {
                waiting.push_back((self.submit_transaction(node, len_bytes)?, self.env.borrow().now_ns));
            }
            let Some((stamp, submitted_ns)) = waiting.pop_front() else { return Ok(times_ns) };
            self.wait_for("a safe transaction", |rack| {
                let board = &rack.takeovers.processes[node].as_ref()?.state.board;
                (board.fate(stamp) == SubmitFate::Safe).then_some(())
            })?;
            times_ns.push(self.env.borrow().now_ns - submitted_ns);
        }
    }

    fn submit_transaction(&mut self, node: usize, len_bytes: usize) -> Result<Stamp, String> {
        let env = &mut *self.env.borrow_mut();
        let SimTakeovers { processes, world, .. } = &mut self.takeovers;
        let process = processes[node].as_mut().ok_or("the leading engine has ended")?;
        let epoch = process.tables.leading().ok_or("the engine has lost the lead")?;
        let stamp = process.submit_bytes(env, world, (ShardId(0), epoch), vec![7; len_bytes])?;
        process.send_submits(env, world);
        Ok(stamp.ok_or("the leading engine rejects a transaction")?)
    }

    /// Kills the leading engine during a transaction. Returns the time until a transaction of its successor is safe.
    fn replace_engine(&mut self, leader: usize, kills_node: bool) -> Result<u64, String> {
        self.env.borrow_mut().net.set_loss(LOSS_PPM);
        self.submit_transaction(leader, SHORT_BYTES)?;
        let pause_ns = self.env.borrow_mut().random.below(2 * WRITE_NS);
        self.run_for(pause_ns);
        self.fail_over(leader, kills_node)
    }

    /// Kills the leading engine. Returns the time until a transaction of its successor is safe.
    fn fail_over(&mut self, leader: usize, kills_node: bool) -> Result<u64, String> {
        let killed_ns = self.env.borrow().now_ns;
        self.takeovers.away = Some(leader);
        self.takeovers.kill(&mut self.env.borrow_mut(), leader);
        if kills_node {
            self.env.borrow_mut().release_lifelines(leader);
            self.kill_without_restart(leader);
        }
        let successor = self.wait_for("another leading engine", Simulator::leading_engine)?;
        self.transact(successor, 1, SHORT_BYTES, 1)?;
        Ok(self.env.borrow().now_ns - killed_ns)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn transaction_takes_a_round_trip_and_a_write() {
        let figures = RackCase::Calm { clients: 1, len_bytes: SHORT_BYTES }.measure(0, 100).unwrap();
        assert!(figures.p50 >= Duration::from_nanos(ROUND_TRIP_NS + WRITE_NS), "{figures:?}");
        assert!(figures.max < Duration::from_nanos(2 * ROUND_TRIP_NS + WRITE_NS), "{figures:?}");
    }

    #[test]
    fn loss_keeps_the_tail_within_four_medians() {
        for (len_bytes, samples) in [(SHORT_BYTES, 3_000), (20_000, 1_500)] {
            let figures = RackCase::Lossy { clients: 1, len_bytes }.measure(0, samples).unwrap();
            assert!(figures.max > 2 * figures.p50, "nothing was lost: {figures:?}");
            assert!(figures.p999 <= 4 * figures.p50, "{len_bytes} bytes: {figures:?}");
        }
    }

    #[test]
    fn burst_after_a_pause_keeps_the_link_busy() {
        let least_ns = (BURST * LONG_BYTES * 8 / 100) as u64 + ROUND_TRIP_NS + WRITE_NS;
        let figures = RackCase::Burst.measure(0, 1).unwrap();
        assert!(figures.max < Duration::from_nanos(least_ns * 6 / 5), "{figures:?}");
    }

    /// The duration of the slow step, in a rack that counts such steps. The other steps are negligible beside it.
    const SLOW_NS: u64 = 2 * MS;

    /// Returns the most slow steps in sequence between a leader's death and the first transaction of its successor.
    fn steps_of_a_failover(kills_node: bool, slow_down: fn(&mut Plan)) -> u64 {
        let counts = (0..10).map(|seed| {
            let mut plan = Plan::of_rack(seed);
            slow_down(&mut plan);
            let mut rack = Simulator::new(plan, false);
            let leader = rack.start_rack().unwrap();
            rack.run_for(10 * SLOW_NS);
            rack.fail_over(leader, kills_node).unwrap() / SLOW_NS
        });
        counts.max().unwrap()
    }

    #[test]
    fn failover_takes_four_flushes_in_sequence() {
        for kills_node in [false, true] {
            let flushes = steps_of_a_failover(kills_node, |plan| {
                plan.disk.write_min_ns = SLOW_NS;
                plan.disk.write_max_ns = SLOW_NS;
            });
            assert_eq!(flushes, 4, "kills_node: {kills_node}");
        }
    }

    /// The pre-vote, the vote, the no-op, the epoch and the transaction take one each.
    #[test]
    fn failover_takes_five_round_trips_in_sequence() {
        let round_trips = steps_of_a_failover(true, |plan| {
            plan.net.delay_min_ns = SLOW_NS / 2;
            plan.net.delay_max_ns = SLOW_NS / 2;
        });
        assert_eq!(round_trips, 5);
    }

    #[test]
    fn killed_engine_is_replaced_within_a_millisecond() {
        for kills_node in [false, true] {
            let figures = RackCase::Failover { kills_node }.measure(0, 100).unwrap();
            assert!(figures.max < Duration::from_millis(1), "kills_node: {kills_node}: {figures:?}");
        }
    }
}
