//! A drill in which each write of a journal takes longer than the election timeout, with which some runs begin. Random
//! faults slow down few disks at a time, and end before the cluster has to serve.
//!
//! These runs do not balance their leaders, because each transfer would stop its shard for another election.

use super::failover::SHARD;
use super::plan::{Bounds, Plan};
use super::simulator::Simulator;
use crate::raft::Role;
use crate::types::random::Random;
use crate::types::{Acks, Index, ShardId};

/// The share of suitable runs with the drill, in parts per million.
const DRILLS_PPM: u32 = 400_000;

/// The longest write of a journal, in election timeouts.
const WRITE_TIMEOUTS_MAX: u64 = 16;

/// The share of drills in which some journals stay fast, in parts per million.
const UNEVEN_PPM: u32 = 400_000;

/// The writes within which all shards must serve. An election needs three in a row. With several shards, each of these
/// can wait for an earlier write. The rest is for the write at a node's start, and for split votes.
const SERVING_WRITES: u64 = 20;

/// Election timeouts that the cluster gets in addition, to notice a loss and for the pauses between elections.
const SERVING_TIMEOUTS: u64 = 20;

impl Plan {
    /// Gives the drill to some of the runs that have no other scenario.
    pub(super) fn draw_journal_drill(&mut self, bounds: &Bounds) {
        let random = &mut Random::new(self.seed ^ 0x736c_6f77);
        let is_plain = !self.engine && !self.changes_members && !self.rots && self.misconfigured.is_none();
        let has_scenario = self.has_drill() || self.stores.is_some() || self.writers.is_some();
        let is_bounded = self.graph.is_some() || bounds.disabled_faults == u32::MAX;
        let is_suitable = is_plain && self.is_fit_for_drills() && self.bandwidth.is_none();
        if is_suitable && !has_scenario && !is_bounded && random.chance(DRILLS_PPM) {
            let shards = self.shards;
            self.prepare_drill(random);
            self.shards = shards;
            self.load.quiet_bytes = None;
            self.net.datagrams = None;
            self.slow_journal_ns = Some(random.between(2 * self.election_ns, WRITE_TIMEOUTS_MAX * self.election_ns));
        }
    }
}

impl Simulator {
    /// Runs the drill of slow journals, if the plan has it.
    pub(super) fn drill_journals(&mut self) {
        if self.plan.slow_journal_ns.is_some() {
            self.slow_down_journals();
            self.drill("journals are slow", Simulator::elect_with_slow_journals);
            for node in &mut self.env.borrow_mut().nodes {
                node.disk.journal_delay_ns = 0;
            }
        }
    }

    fn slow_down_journals(&mut self) {
        let env = &mut *self.env.borrow_mut();
        let fast_ppm = if env.random.chance(UNEVEN_PPM) { 300_000 } else { 0 };
        for node in &mut env.nodes {
            node.disk.journal_delay_ns =
                self.plan.slow_journal_ns.filter(|_| !env.random.chance(fast_ppm)).unwrap_or(0);
        }
    }

    /// Requires a first election, a failover after a crash, and a failover from a disk that hangs.
    fn elect_with_slow_journals(&mut self) -> Result<(), String> {
        let crashed = self.await_all_shards("their first start")?;
        self.kill_without_restart(crashed);
        self.await_all_shards("a crash of a leader")?;
        self.start(crashed);
        self.run_for(4 * self.plan.slow_journal_ns.unwrap_or(0));

        let hung = self.await_all_shards("a restart")?;
        let until_ns = self.env.borrow().now_ns + self.serving_bound_ns();
        self.env.borrow_mut().nodes[hung].disk.hung_until_ns = until_ns;
        self.await_all_shards("a hang of a leader's disk")?;
        // The process ends, because the hung operations would otherwise last until the bound.
        self.kill_without_restart(hung);
        self.env.borrow_mut().nodes[hung].disk.hung_until_ns = 0;
        self.start(hung);
        Ok(())
    }

    fn serving_bound_ns(&self) -> u64 {
        SERVING_WRITES * self.plan.slow_journal_ns.unwrap_or(0) + SERVING_TIMEOUTS * self.plan.election_ns
    }

    /// Waits until all shards commit a new record at the same time, with leaders that store it. Returns a leader.
    fn await_all_shards(&mut self, after: &str) -> Result<usize, String> {
        let bound_ns = self.serving_bound_ns();
        let began_ns = self.env.borrow().now_ns;
        while self.env.borrow().now_ns < began_ns + bound_ns && self.env.borrow().oracle.violation.is_none() {
            let shards = (0..self.plan.shards).map(ShardId);
            let probes: Vec<_> = shards.map(|shard| self.probe_leader(shard)).collect();
            self.run_for(self.plan.election_ns / 2);
            if probes.iter().all(|probe| probe.is_some_and(|probe| self.has_committed(probe))) {
                return Ok(self.env.borrow().oracle.leader(SHARD).ok_or("a shard with commits has no leader")?);
            }
        }
        Err(format!("nodes with slow journals do not serve all shards within {bound_ns} ns after {after}"))
    }

    /// Submits a record to the shard's leader, if it has one.
    fn probe_leader(&mut self, shard: ShardId) -> Option<LeaderProbe> {
        let leader = self.env.borrow().oracle.leader(shard)?;
        let status = self.lanes[leader].as_ref()?.status(shard).filter(|status| status.role == Role::Leader)?;
        self.clients.submit(&mut self.env.borrow_mut(), 0, leader, shard, 100, Acks::Quorum);
        Some(LeaderProbe { shard, leader, index: status.last.index.next() })
    }

    fn has_committed(&self, probe: LeaderProbe) -> bool {
        let status = self.lanes[probe.leader].as_ref().and_then(|lane| lane.status(probe.shard));
        status.is_some_and(|status| status.role == Role::Leader && status.commit.min(status.durable) >= probe.index)
    }
}

/// A record that was submitted to a leader, and the first index that it can get.
#[derive(Clone, Copy)]
struct LeaderProbe {
    shard: ShardId,
    leader: usize,
    index: Index,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `PLIMSOLL_DRILLS` raises the number of drills.
    #[test]
    fn slow_journals_elect_leaders_and_replace_lost_ones() {
        let drills = std::env::var("PLIMSOLL_DRILLS").map_or(12, |count| count.parse().expect("a number"));
        let plans = (0..).map(|seed| Plan::draw(seed, &Bounds::default()));
        for plan in plans.filter(|plan| plan.slow_journal_ns.is_some()).take(drills) {
            let seed = plan.seed;
            let mut simulator = Simulator::new(plan, false);
            simulator.drill_journals();
            let env = simulator.env.borrow();
            assert_eq!(env.oracle.violation, None, "seed {seed}:\n{}", env.trace.lines().join("\n"));
            assert_eq!(env.oracle.counts.crashes, 2, "seed {seed}: the drill has ended early");
        }
    }
}
