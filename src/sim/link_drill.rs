//! A drill of the datagram link, with which some runs begin. Keepalives and timeouts end every stall sooner or later,
//! so only a network that is fast and loses nothing shows whether the link recovers by itself.

use super::failover::{SHARD, STEP_NS};
use super::plan::{DatagramPlan, MS, Plan};
use super::simulator::Simulator;
use crate::types::Acks;
use crate::types::random::Random;

/// The share of suitable runs with the drill, in parts per million.
const DRILLS_PPM: u32 = 150_000;

/// The number of datagrams for which a node has credits.
const WINDOW: usize = 32;

/// The time within which a link must go on after a short outage. Keepalives have an interval of 100 ms.
const RECOVERY_NS: u64 = 30 * MS;

impl Plan {
    /// Gives some runs the drill. Their datagrams are plain, because sealed ones also wait for keys after a restart.
    pub(super) fn draw_link_drill(&mut self) {
        let random = &mut Random::new(self.seed ^ 0x6c69_6e6b);
        if random.chance(DRILLS_PPM) {
            let drawn = DatagramPlan::draw(random, self.election_ns, false);
            self.net.datagrams =
                Some(DatagramPlan { window: WINDOW, path_bytes: drawn.bytes_max, reliable: false, ..drawn });
            self.has_link_drill = true;
            self.prepare_drill(random);
        }
    }
}

impl Simulator {
    /// Runs the drill of the link, if the plan has it.
    pub(super) fn drill_link(&mut self) {
        if self.plan.has_link_drill {
            self.drill("the link is drilled", |simulator| {
                simulator.lose_a_window()?;
                simulator.restart_followers()
            });
        }
    }

    /// Loses all datagrams for which the leader has credits. No follower then has a reason to grant more.
    fn lose_a_window(&mut self) -> Result<(), String> {
        let leader = self.await_steady_leader()?;
        let record_bytes = self.plan.net.datagrams.map_or(0, |plan| 2 * WINDOW * plan.bytes_max);
        self.cut_links_from(leader, true);
        self.clients.submit(&mut self.env.borrow_mut(), 0, leader, SHARD, record_bytes, Acks::Quorum);
        self.run_for(10 * STEP_NS);
        self.cut_links_from(leader, false);

        let sent_before = self.env.borrow().oracle.counts.datagrams;
        self.run_for(RECOVERY_NS);
        if self.env.borrow().oracle.counts.datagrams - sent_before >= WINDOW as u64 {
            return Ok(());
        }
        Err(format!("node {} has lost a window of datagrams, and does not go on within {RECOVERY_NS} ns", leader + 1))
    }

    /// Restarts one follower after the other. Their peers must not keep their sessions until those time out.
    fn restart_followers(&mut self) -> Result<(), String> {
        let leader = self.await_steady_leader()?;
        for follower in (0..self.plan.nodes).filter(|node| *node != leader) {
            self.restart(follower)?;
        }
        Ok(())
    }

    fn restart(&mut self, follower: usize) -> Result<(), String> {
        self.crash(follower, false);
        self.start(follower);
        // The shortest timeout of a session is four election timeouts.
        let bound_ns = 3 * self.plan.election_ns;
        let until_ns = self.env.borrow().now_ns + bound_ns;
        let has_leader = |simulator: &mut Simulator| {
            let status = simulator.lanes[follower].as_ref().and_then(|lane| lane.status(SHARD));
            status.is_some_and(|status| status.leader.is_some())
        };
        if self.run_until(until_ns, has_leader) {
            return Ok(());
        }
        Err(format!("node {} has no leader {bound_ns} ns after its restart", follower + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::Bounds;

    #[test]
    fn link_recovers_from_a_lost_window_and_a_restart_without_a_timeout() {
        let plans = (0..).map(|seed| Plan::draw(seed, &Bounds::default())).filter(|plan| plan.has_link_drill);
        for plan in plans.take(30) {
            let seed = plan.seed;
            let followers = plan.nodes as u64 - 1;
            let mut simulator = Simulator::new(plan, false);
            simulator.drill_link();
            let env = simulator.env.borrow();
            assert_eq!(env.oracle.violation, None, "seed {seed}:\n{}", env.trace.lines().join("\n"));
            assert_eq!(env.oracle.counts.crashes, followers, "seed {seed}: the drill has ended early");
        }
    }
}
