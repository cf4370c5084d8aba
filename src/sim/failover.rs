//! A drill of failover, with which some runs begin. Their network and disks are fast, so it can check times.
//!
//! False signals must leave the leader in its term. Then one leader after the other is killed or stopped, with all
//! its connections open. The production client's submits must commit long before any timeout of the cluster or of the
//! client.

use super::plan::{Bounds, Plan, US};
use super::simulator::Simulator;
use super::trace::TraceEvent;
use crate::io::LifelineEvent;
use crate::types::random::Random;
use crate::types::{EntryId, ShardId, Term};

/// The share of suitable runs with the drill, in parts per million.
const DRILLS_PPM: u32 = 200_000;

/// The share of runs that suspect a silent leader early, in parts per million.
const EARLY_SUSPICION_PPM: u32 = 300_000;

/// The longest delay of a frame, and the longest write, in runs with the drill.
pub(super) const STEP_NS: u64 = 200 * US;

/// The number of leaders that one drill loses. Most races of a failover need many attempts.
const LOSSES: usize = 8;

/// Election timeouts after which the client connects to a restarted node again, for its watch.
const REDIAL_TIMEOUTS: u64 = 3;

pub(super) const SHARD: ShardId = ShardId(0);

impl Plan {
    /// Gives some runs the drill, and lets some suspect a silent leader early.
    pub(super) fn draw_failover(&mut self, bounds: &Bounds) {
        let random = &mut Random::new(self.seed ^ 0x6661_696c);
        let is_plain = !self.engine && !self.changes_members && self.misconfigured.is_none() && self.graph.is_none();
        let is_plain = is_plain && self.is_fit_for_drills();
        let has_drill = random.chance(DRILLS_PPM) && bounds.disabled_faults != u32::MAX;
        if has_drill && is_plain && !self.rots && (3..=5).contains(&self.nodes) {
            self.has_failover_drill = true;
            self.net.datagrams = None;
            self.prepare_drill(random);
        } else if is_plain && !self.rots && bounds.disabled_faults != u32::MAX {
            self.draw_link_drill();
        }
        // Over datagrams, heartbeats may wait behind long frames.
        if self.net.datagrams.is_none() && random.chance(EARLY_SUSPICION_PPM) {
            self.suspect_after_ns = Some(random.between(3 * self.heartbeat_ns / 2, 5 * self.heartbeat_ns / 2));
        }
    }

    /// Gives the run one shard, and a network and disks that are fast and lose nothing.
    pub(super) fn prepare_drill(&mut self, random: &mut Random) {
        self.shards = 1;
        self.start_ns.fill(0);
        self.load.large_ppm = 0;
        let net = &mut self.net;
        (net.loss_ppm_max, net.duplicate_ppm, net.straggle_ppm, net.corrupt_ppm) = (0, 0, 0, 0);
        net.delay_min_ns = 10 * US;
        net.delay_max_ns = random.between(20 * US, STEP_NS);
        net.ordered = true;
        self.disk.write_min_ns = 5 * US;
        self.disk.write_max_ns = random.between(10 * US, STEP_NS);
        // A full log would reject the client's submits.
        self.disk.segments_max = None;
        self.load.bytes_max = self.load.bytes_max.min(4_000);
    }
}

impl Simulator {
    /// Runs the drill of failover, if the plan has it.
    pub(super) fn drill_failover(&mut self) {
        if self.plan.has_failover_drill {
            self.drill("failover is drilled", Simulator::lose_leaders);
        }
    }

    /// Runs the steps of a drill without any other fault.
    pub(super) fn drill(&mut self, name: &'static str, steps: fn(&mut Simulator) -> Result<(), String>) {
        self.env.borrow_mut().calm = true;
        self.env.borrow_mut().record_event(0, TraceEvent::Phase { name });
        if let Err(why) = steps(self) {
            self.env.borrow_mut().oracle.fail(why);
        }
        self.env.borrow_mut().calm = false;
    }

    /// Waits until the cluster has served for an election timeout. Returns its leader.
    pub(super) fn await_steady_leader(&mut self) -> Result<usize, String> {
        if !self.submit_and_await(20 * self.plan.election_ns) {
            return Err("a cluster without faults does not serve".to_owned());
        }
        self.run_for(self.plan.election_ns);
        Ok(self.env.borrow().oracle.leader(SHARD).ok_or("a shard with commits has no leader")?)
    }

    fn lose_leaders(&mut self) -> Result<(), String> {
        let leader = self.await_steady_leader()?;
        self.send_false_signals(leader)?;
        for _ in 0..LOSSES {
            let leader = self.await_steady_leader()?;
            self.lose_leader(leader)?;
            self.start(leader);
            self.run_for(REDIAL_TIMEOUTS * self.plan.election_ns);
        }
        Ok(())
    }

    fn lose_leader(&mut self, leader: usize) -> Result<(), String> {
        let election_ns = self.plan.election_ns;
        self.producer.submit_now(&mut self.env.borrow_mut());
        self.await_moment_of_loss(leader);
        let is_killed = self.plan.suspect_after_ns.is_none() || self.env.borrow_mut().random.chance(300_000);
        self.env.borrow_mut().nodes[leader].paused = true;
        if is_killed {
            self.env.borrow_mut().release_lifelines(leader);
        }
        let silence_ns = self.plan.suspect_after_ns.filter(|_| !is_killed).unwrap_or(0);
        let bound_ns = silence_ns + election_ns / 4;
        let has_served = self.submit_and_await(bound_ns);
        self.crash(leader, false);
        let how = if is_killed { "killed" } else { "stopped" };
        has_served.then_some(()).ok_or(format!("no commit within {bound_ns} ns after node {} was {how}", leader + 1))
    }

    /// Lets the leader work on a submit. Every second time it ends right after its appends have left, so that they race
    /// with the signal of its end. Some of those appends have not left yet.
    fn await_moment_of_loss(&mut self, leader: usize) {
        let last = self.last_entry(leader);
        let is_race = self.env.borrow_mut().random.chance(500_000);
        let after_ns = if is_race { 5 * STEP_NS } else { self.env.borrow_mut().random.below(5 * STEP_NS) };
        let until_ns = self.env.borrow().now_ns + after_ns;
        for follower in 0..self.plan.nodes {
            let env = &mut *self.env.borrow_mut();
            let is_left_out = is_race && env.random.chance(300_000);
            env.net.cut(leader, follower, is_left_out);
        }
        self.run_until(until_ns, |simulator| is_race && simulator.last_entry(leader) != last);
        self.cut_links_from(leader, false);
    }

    pub(super) fn cut_links_from(&mut self, node: usize, is_cut: bool) {
        for other in 0..self.plan.nodes {
            self.env.borrow_mut().net.cut(node, other, is_cut);
        }
    }

    fn last_entry(&self, node: usize) -> Option<EntryId> {
        Some(self.lanes[node].as_ref()?.status(SHARD)?.last)
    }

    fn send_false_signals(&mut self, leader: usize) -> Result<(), String> {
        let term = self.newest_term();
        let followers: Vec<usize> = (0..self.plan.nodes).filter(|node| *node != leader).collect();
        for minority in followers.chunks(self.plan.nodes / 2) {
            for &follower in minority {
                self.env.borrow_mut().disturb_lifelines(leader, follower, LifelineEvent::Released);
            }
            self.run_for(5 * STEP_NS);
        }
        self.check_term(term, "one minority after the other has seen its lifelines closed")?;

        for &follower in &followers {
            self.env.borrow_mut().disturb_lifelines(leader, follower, LifelineEvent::Broken);
        }
        self.check_term(term, "all lifelines were reset")?;

        self.env.borrow_mut().disconnect_peers(leader, true);
        self.check_term(term, "all links were closed")?;

        for &follower in &followers {
            let env = &mut *self.env.borrow_mut();
            let of_former_process = env.open_lifeline(leader, follower, u64::MAX);
            env.disturb_lifelines(leader, follower, LifelineEvent::Broken);
            env.send_lifeline_event(follower, of_former_process, LifelineEvent::Released, 0);
        }
        self.check_term(term, "the last lifelines of its former process were closed")
    }

    fn check_term(&mut self, term: Term, after: &str) -> Result<(), String> {
        self.run_for(self.plan.election_ns / 2);
        if self.newest_term() == term { Ok(()) } else { Err(format!("a live leader is replaced after {after}")) }
    }

    fn newest_term(&self) -> Term {
        let terms = self.lanes.iter().flatten().filter_map(|lane| lane.status(SHARD)).map(|status| status.term);
        terms.max().unwrap_or_default()
    }

    /// Lets the production client submit a record. Returns whether all its submits have ended in time.
    fn submit_and_await(&mut self, bound_ns: u64) -> bool {
        self.producer.submit_now(&mut self.env.borrow_mut());
        let until_ns = self.env.borrow().now_ns + bound_ns;
        self.run_until(until_ns, |simulator| simulator.producer.is_idle())
    }

    pub(super) fn run_for(&mut self, duration_ns: u64) {
        let until_ns = self.env.borrow().now_ns + duration_ns;
        self.run_until(until_ns, |_| false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `PLIMSOLL_DRILLS` raises the number of drills.
    #[test]
    fn false_signals_keep_a_leader_and_a_lost_one_is_replaced_without_a_timeout() {
        let drills = std::env::var("PLIMSOLL_DRILLS").map_or(30, |count| count.parse().expect("a number"));
        let plans = (0..).map(|seed| Plan::draw(seed, &Bounds::default())).filter(|plan| plan.has_failover_drill);
        for plan in plans.take(drills) {
            let seed = plan.seed;
            let mut simulator = Simulator::new(plan, false);
            simulator.drill_failover();
            let env = simulator.env.borrow();
            assert_eq!(env.oracle.violation, None, "seed {seed}:\n{}", env.trace.lines().join("\n"));
            assert_eq!(env.oracle.counts.crashes, LOSSES as u64, "seed {seed}: the drill has ended early");
        }
    }
}
