//! The beginning of a cluster that a command founds on one node, with the slips of an operator.
//!
//! One first member is late. Meanwhile processes are killed, waiting nodes lose their disks, and the members are
//! changed. The late node may have founded a cluster of its own.

use super::environment::Environment;
use super::net::node_id;
use super::plan::Plan;
use super::simulator::Simulator;
use super::trace::TraceEvent;
use crate::types::random::{Random, mix};
use crate::types::{FoundingId, MemberChange, Members, NodeSet, ShardId};

/// The share of the suitable runs whose cluster a command founds, in parts per million.
const RUNS_PPM: u32 = 500_000;

/// Election timeouts within which the first members must have joined, once all of them run.
const JOIN_TIMEOUTS: u64 = 200;

impl Plan {
    /// Returns the node on which a command founds the cluster. `None` if its first election does.
    pub(super) fn founder(&self) -> Option<usize> {
        let random = &mut Random::new(self.seed ^ 0x6372_6561);
        let has_scenario = self.has_drill() || self.has_growth_drill() || self.graph.is_some() || self.is_rack;
        let is_plain = self.lanes == 1 && self.misconfigured.is_none() && !has_scenario;
        let is_suitable = self.nodes > 1 && self.faults != 0 && is_plain;
        (is_suitable && random.chance(RUNS_PPM)).then(|| random.below(self.voters as u64) as usize)
    }
}

impl Environment {
    /// Gives a stopped node an empty directory, with which it joins.
    pub(super) fn give_empty_directory(&mut self, node: usize) {
        self.empty_disk(node);
        let state = &mut self.nodes[node];
        state.backup = None;
        state.replacements += 1;
        state.is_second_founder = false;
    }

    /// Draws the provisional id of a founder.
    pub(super) fn draw_founding(&mut self, node: usize) {
        let id = mix(self.plan.seed ^ mix(self.now_ns) ^ node as u64) | 1;
        let saved = &mut self.nodes[node].founding.borrow_mut().saved;
        saved.founding = FoundingId::new(id).map(FoundingId::provisional);
        saved.exists = true;
    }
}

impl Simulator {
    /// Founds the cluster, and runs it until its first members have joined. The run's damage begins afterwards.
    pub(super) fn drill_founding(&mut self) {
        let Some(founder) = self.plan.founder() else { return };
        let random = &mut Random::new(self.plan.seed ^ 0x6c61_7465);
        let late = (founder + random.between(1, self.plan.nodes as u64 - 1) as usize) % self.plan.nodes;
        // The checks of engines, stores and datagrams know only one cluster.
        let is_plain = !self.plan.engine && self.plan.stores.is_none() && self.plan.net.datagrams.is_none();
        let founds_twice = is_plain && late < self.plan.voters && random.chance(500_000);
        self.env.borrow_mut().record_event(founder, TraceEvent::Phase { name: "a command founds the cluster" });
        for node in 0..self.plan.nodes {
            if node == founder || node == late && founds_twice {
                self.found_on(node);
            } else {
                self.env.borrow_mut().give_empty_directory(node);
            }
        }
        self.env.borrow_mut().nodes[late].is_second_founder = founds_twice;
        if !founds_twice {
            self.hold_down(late);
        }
        for _ in 0..random.below(8) {
            self.run_for_timeouts(random.between(1, 3));
            self.slip(random, founder, late);
            self.check_absent(founder, late);
        }
        self.hold_down(late);
        if founds_twice {
            self.env.borrow_mut().give_empty_directory(late);
        }
        self.release(late);
        self.run_for_timeouts(random.below(10));
        self.heal(&Vec::from_iter(0..self.plan.nodes));
        self.await_first_members();
        let env = &mut *self.env.borrow_mut();
        env.calm = false;
        env.schedule_damage_and_changes();
    }

    fn found_on(&mut self, node: usize) {
        self.restore(node, &self.plan.first_shards(), true).expect("an empty log has room for the members");
        let env = &mut *self.env.borrow_mut();
        env.nodes[node].disk.move_log(self.plan.age.segment, self.plan.age.sequence);
        env.draw_founding(node);
    }

    fn run_for_timeouts(&mut self, timeouts: u64) {
        let until_ns = self.env.borrow().now_ns + timeouts * self.plan.election_ns;
        self.run_until(until_ns, |_| false);
    }

    /// Restarts a node, empties a waiting node, or changes the members.
    fn slip(&mut self, random: &mut Random, founder: usize, late: usize) {
        let node = random.below(self.plan.nodes as u64) as usize;
        let is_waiting = self.env.borrow().nodes[node].founding.borrow().saved.founding.is_none();
        match random.below(4) {
            0 | 1 if self.plan.changes_members => self.remove_from_founding(founder, late),
            2 if self.plan.changes_members => self.give_any_command(),
            _ if node == late => {}
            turn => {
                self.hold_down(node);
                // The members may have named its directory after the late node has left them.
                if turn == 0 && is_waiting && !self.plan.changes_members {
                    self.env.borrow_mut().give_empty_directory(node);
                }
                self.release(node);
            }
        }
    }

    fn remove_from_founding(&mut self, founder: usize, late: usize) {
        for shard in self.plan.clone().lane_shards() {
            let Some(members) = self.members_on(founder, shard) else { continue };
            let learners = members.learners.difference(members.target).without(node_id(late));
            self.command(shard, MemberChange::Set { voters: members.target.without(node_id(late)), learners });
        }
    }

    /// Checks that no shard has completed its founding with a member that has not joined.
    fn check_absent(&mut self, founder: usize, late: usize) {
        let is_complete = |members: Members| !members.is_founding() && members.all().contains(node_id(late));
        let mut shards = self.plan.lane_shards();
        if !self.plan.changes_members && shards.any(|shard| self.members_on(founder, shard).is_some_and(is_complete)) {
            self.env.borrow_mut().oracle.fail(format!("the founding ends without node {}", late + 1));
        }
    }

    fn await_first_members(&mut self) {
        let has_joined = |simulator: &mut Simulator| {
            let is_complete = |members: Members| members.voters != NodeSet::default() && !members.is_founding();
            let has_members = |node, shard| simulator.members_on(node, shard).is_some_and(is_complete);
            simulator.plan.lane_shards().all(|shard| (0..simulator.plan.nodes).any(|node| has_members(node, shard)))
        };
        let until_ns = self.env.borrow().now_ns + JOIN_TIMEOUTS * self.plan.election_ns + self.plan.backlog_ns();
        if !self.run_until(until_ns, has_joined) {
            self.env.borrow_mut().oracle.stall("the first members do not join".to_owned());
        }
    }

    fn members_on(&self, node: usize, shard: ShardId) -> Option<Members> {
        self.lanes[node].as_ref()?.members(shard).copied()
    }
}
