//! Links with a rate and a finite queue, and a drill in which a follower catches up over such a link.

use super::failover::SHARD;
use super::plan::{Bounds, DatagramPlan, Plan};
use super::simulator::Simulator;
use crate::limits::PEER_OUTGOING_BYTES_MAX;
use crate::types::random::Random;
use crate::types::{Acks, ShardId};
use crate::wire::client::ShardStatus;

/// The share of runs with narrow links, and the share of the suitable runs among them with the drill.
const RUNS_PPM: u32 = 250_000;
const DRILLS_PPM: u32 = 400_000;

/// The shard that catches up in the drill.
pub(super) const BULK_SHARD: ShardId = ShardId(1);

pub(super) const RECORD_BYTES: u64 = 16 << 10;

/// The length of the drill's backlog, as heartbeats of the slowest possible link.
const BACKLOG_HEARTBEATS: u64 = 40;

/// The longest time for a commit of a current shard, in heartbeats.
const PAUSE_HEARTBEATS: u64 = 2;

/// The narrow links of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BandwidthPlan {
    /// Bytes that the slowest possible link carries in a heartbeat. Each link draws up to twice as many.
    pub heartbeat_bytes: u64,
    /// The shortest possible queue of a port, in datagrams. Each link draws up to twice as many.
    pub queue_datagrams: u64,
    /// Whether the run begins with the drill.
    pub has_drill: bool,
    /// Whether all links from a node share one port.
    pub is_shared: bool,
}

/// The bottleneck of a directed link.
#[derive(Clone, Debug)]
pub(super) struct NarrowPort {
    bytes_per_s: u64,
    queue_bytes: u64,
    /// The time at which the last accepted byte leaves.
    busy_until_ns: u64,
    /// The length of everything that was offered.
    offered_bytes: u64,
}

/// A port of 100 Gbit/s.
const RACK_PORT: NarrowPort =
    NarrowPort { bytes_per_s: 12_500_000_000, queue_bytes: 8 << 20, busy_until_ns: 0, offered_bytes: 0 };

impl NarrowPort {
    /// Draws the port of the link with this number, if the run has narrow links.
    pub(super) fn draw(plan: &Plan, link: usize) -> Option<NarrowPort> {
        if plan.is_rack {
            return Some(RACK_PORT);
        }
        let BandwidthPlan { heartbeat_bytes, queue_datagrams, .. } = plan.bandwidth?;
        let random = &mut Random::new(plan.seed ^ 0x706f_7274 ^ (link as u64) << 48);
        let bytes_per_s = random.between(heartbeat_bytes, 2 * heartbeat_bytes) * 1_000_000_000 / plan.heartbeat_ns;
        // Other links have flow control, so that only the sender's buffer fills.
        let lossy = plan.net.datagrams.filter(|datagrams| !datagrams.reliable);
        let queue_bytes = lossy.map_or(PEER_OUTGOING_BYTES_MAX as u64, |datagrams| {
            random.between(queue_datagrams, 2 * queue_datagrams) * datagrams.bytes_max as u64
        });
        Some(NarrowPort { bytes_per_s, queue_bytes, busy_until_ns: 0, offered_bytes: 0 })
    }

    pub(super) fn queued_bytes(&self, now_ns: u64) -> u64 {
        self.busy_until_ns.saturating_sub(now_ns) * self.bytes_per_s / 1_000_000_000
    }

    /// Returns the time at which these bytes have left the port, or `None` if its queue is full.
    pub(super) fn offer(&mut self, now_ns: u64, len_bytes: u64) -> Option<u64> {
        self.offered_bytes += len_bytes;
        if self.queued_bytes(now_ns) + len_bytes > self.queue_bytes {
            return None;
        }
        self.busy_until_ns = self.busy_until_ns.max(now_ns) + self.time_for(len_bytes);
        Some(self.busy_until_ns)
    }

    pub(super) fn time_for(&self, len_bytes: u64) -> u64 {
        len_bytes * 1_000_000_000 / self.bytes_per_s
    }
}

impl Plan {
    /// Gives some runs narrow links. A link carries the run's longest entry within a heartbeat.
    pub(super) fn draw_bandwidth(&mut self, bounds: &Bounds) {
        let random = &mut Random::new(self.seed ^ 0x6261_6e64);
        let is_bounded = bounds.graph.is_some() || bounds.calm_network || bounds.disabled_faults == u32::MAX;
        if is_bounded || self.has_failover_drill || self.has_link_drill || !random.chance(RUNS_PPM) {
            return;
        }
        let is_plain = !self.engine && !self.changes_members && !self.rots && self.stores.is_none();
        let is_suitable = is_plain && self.misconfigured.is_none() && self.nodes == 3 && self.is_fit_for_drills();
        let has_drill = is_suitable && random.chance(DRILLS_PPM);
        let heartbeat_bytes = if has_drill { random.between(192, 384) << 10 } else { random.between(2, 8) << 20 };
        let queue_datagrams = random.between(24, 96);
        self.bandwidth = Some(BandwidthPlan { heartbeat_bytes, queue_datagrams, has_drill, is_shared: false });
        if has_drill {
            let drawn = DatagramPlan::draw(random, self.election_ns, false);
            let datagrams = DatagramPlan { bytes_max: 1472, path_bytes: 1472, window: 1024, ..drawn };
            self.net.datagrams = random.chance(600_000).then_some(datagrams);
            self.prepare_drill(random);
            self.shards = 2;
            self.load.quiet_bytes = None;
            self.suspect_after_ns = None;
        }
    }
}

impl Simulator {
    /// Runs the drill, if the plan has it.
    pub(super) fn drill_bandwidth(&mut self) {
        if self.plan.bandwidth.is_some_and(|plan| plan.has_drill) {
            self.drill("a follower catches up over a narrow link", Simulator::catch_up_beside_commits);
        }
    }

    /// Lets a follower catch up while the third node is down, so that the other shard's commits share its link.
    fn catch_up_beside_commits(&mut self) -> Result<(), String> {
        self.await_steady_leader()?;
        self.run_for(4 * self.plan.election_ns);
        let leader = self.env.borrow().oracle.leader(BULK_SHARD).ok_or("a shard without faults has no leader")?;
        let follower = (leader + 1) % 3;
        let third = (leader + 2) % 3;
        let stale = self.view(follower, BULK_SHARD).last.index;
        self.kill_without_restart(follower);
        let records = self.plan.bandwidth.map_or(0, |plan| plan.heartbeat_bytes / RECORD_BYTES);
        for _ in 0..BACKLOG_HEARTBEATS {
            self.submit_bulk(leader, records);
            self.run_for(self.plan.heartbeat_ns);
        }
        self.run_for(4 * self.plan.election_ns);
        self.kill_without_restart(third);
        self.start(follower);
        // The catch-up begins with the first new entry. A redial, and even an election, can precede it.
        let until_ns = self.env.borrow().now_ns + 20 * self.plan.election_ns;
        self.run_until(until_ns, |simulator| simulator.view(follower, BULK_SHARD).last.index > stale);
        let backlog = self.view(leader, BULK_SHARD).last.index.0 - self.view(follower, BULK_SHARD).last.index.0;
        if backlog < BACKLOG_HEARTBEATS * records / 2 {
            return Err(format!("the drill has built a backlog of only {backlog} entries"));
        }
        self.watch_catch_up(leader, follower, records / 4)?;
        self.start(third);
        let last = self.view(leader, BULK_SHARD).last;
        let until_ns = self.env.borrow().now_ns + 30 * self.plan.election_ns;
        let is_level = self.run_until(until_ns, |simulator| simulator.view(third, BULK_SHARD).last >= last);
        is_level.then_some(()).ok_or(format!("node {} does not catch up without any load", third + 1))
    }

    /// Adds `records` in each heartbeat until the follower is level. Checks the commits, the time and the traffic.
    fn watch_catch_up(&mut self, leader: usize, follower: usize, records: u64) -> Result<(), String> {
        let heartbeat_ns = self.plan.heartbeat_ns;
        let begun_ns = self.env.borrow().now_ns;
        let port = self.port(leader, follower);
        let first = self.view(follower, BULK_SHARD).last;
        let mut serving_term = None;
        loop {
            let last = self.view(follower, BULK_SHARD).last.index;
            let carried_bytes = (last.0 - first.index.0) * RECORD_BYTES;
            let now_ns = self.env.borrow().now_ns;
            if now_ns - begun_ns > port.time_for(carried_bytes) * 3 / 2 + 8 * heartbeat_ns {
                return Err(format!("node {} gets {carried_bytes} bytes in {} ns", follower + 1, now_ns - begun_ns));
            }
            if last.0 + records >= self.view(leader, BULK_SHARD).last.index.0 {
                let offered_bytes = self.port(leader, follower).offered_bytes - port.offered_bytes;
                let is_frugal = offered_bytes <= carried_bytes * 3 / 2;
                return is_frugal.then_some(()).ok_or(format!("{offered_bytes} bytes are sent for {carried_bytes}"));
            }
            self.submit_bulk(leader, records);
            // The third node may have led the current shard.
            if let Some(serving) = self.serving_leader([leader, follower]) {
                self.commit_in_time(serving)?;
                serving_term.get_or_insert(self.view(serving, SHARD).term);
            }
            if serving_term.is_some_and(|term| term != self.view(leader, SHARD).term) {
                return Err("a current shard loses its leader during a catch-up".to_owned());
            }
            self.run_until(now_ns + heartbeat_ns, |_| false);
        }
    }

    /// Returns the leader of the current shard, if both nodes follow it.
    fn serving_leader(&self, nodes: [usize; 2]) -> Option<usize> {
        let [one, other] = nodes.map(|node| self.view(node, SHARD));
        let leader = one.leader.filter(|_| (one.leader, one.last) == (other.leader, other.last))?;
        Some(super::net::node_index(leader)).filter(|node| nodes.contains(node))
    }

    fn commit_in_time(&mut self, leader: usize) -> Result<(), String> {
        let last = self.view(leader, SHARD).last.index;
        self.clients.submit(&mut self.env.borrow_mut(), 0, leader, SHARD, 100, Acks::Quorum);
        let bound_ns = PAUSE_HEARTBEATS * self.plan.heartbeat_ns;
        let until_ns = self.env.borrow().now_ns + bound_ns;
        let is_done = self.run_until(until_ns, |simulator| simulator.view(leader, SHARD).commit > last);
        is_done.then_some(()).ok_or(format!("a current shard commits nothing for {bound_ns} ns during a catch-up"))
    }

    pub(super) fn submit_bulk(&mut self, leader: usize, records: u64) {
        for _ in 0..records {
            self.clients.submit(&mut self.env.borrow_mut(), 0, leader, BULK_SHARD, RECORD_BYTES as usize, Acks::None);
        }
    }

    pub(super) fn view(&self, node: usize, shard: ShardId) -> ShardStatus {
        self.lanes[node].as_ref().and_then(|lane| lane.status(shard)).expect("the drill has started the node")
    }

    pub(super) fn port(&self, from: usize, to: usize) -> NarrowPort {
        self.env.borrow().net.port(from, to).expect("the drill has narrow links").clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_drill_passes(plan: Plan) {
        let seed = plan.seed;
        let mut simulator = Simulator::new(plan, false);
        simulator.drill_bandwidth();
        let env = simulator.env.borrow();
        assert_eq!(env.oracle.violation, None, "seed {seed}:\n{}", env.trace.lines().join("\n"));
        assert_eq!(env.oracle.counts.crashes, 2, "seed {seed}: the drill has ended early");
    }

    #[test]
    fn current_shard_commits_while_another_catches_up_over_a_narrow_link() {
        let plans = (0..).map(|seed| Plan::draw(seed, &Bounds::default()));
        for plan in plans.filter(|plan| plan.bandwidth.is_some_and(|it| it.has_drill)).take(8) {
            assert_drill_passes(plan);
        }
    }

    /// With this seed, the leader dials the restarted follower so late that it has to be elected again.
    #[test]
    fn election_before_the_catch_up_is_not_timed() {
        assert_drill_passes(Plan::draw(69_663_738_041_719, &Bounds::default()));
    }
}
