//! A further run in which committed entries really lose their last copies, beside changes of members.
//!
//! In each episode, some nodes return to an older copy of their directory, or lose the end of their log. No peer
//! recognises the copies. The operator first withholds consent, and repeats the consent to earlier losses. The oracle
//! meanwhile demands every committed entry of each leader. It forgets entries only when the operator accepts a loss,
//! and only those that the node has reported as lost.

use super::disk::DiskState;
use super::environment::SimEvent;
use super::net::node_id;
use super::oracle::ReportedOutcome;
use super::plan::{Bounds, Fault, Plan};
use super::simulator::Simulator;
use super::trace::TraceEvent;
use crate::log::ClosingMark;
use crate::types::random::Random;
use crate::types::{Acks, EntryId, MemberChange, NodeSet, ShardId};

/// The share of seeds with such a run, in parts per million.
const RUNS_PPM: u32 = 100_000;

/// Election timeouts within which a cluster with consent must serve again, and end all doubts.
const RETURN_TIMEOUTS: u64 = 60;

const FAULTS: [Fault; 6] =
    [Fault::Isolate, Fault::Partition, Fault::Heal, Fault::Kill, Fault::PowerLoss, Fault::Blackout];

pub(super) struct LossRun {
    pub(super) simulator: Simulator,
    random: Random,
    changes_members: bool,
    /// The node, the shard and the name of each loss that the operator has accepted.
    accepted: Vec<(usize, ShardId, u64)>,
}

/// An earlier state of a node's disk.
struct EarlierDisk {
    node: usize,
    /// The node's process at that time.
    generation: u32,
    disk: DiskState,
}

impl Plan {
    /// Whether the run is followed by a run in which nodes lose committed entries.
    pub fn has_losses(&self) -> bool {
        self.graph.is_none() && Random::new(self.seed ^ 0x6c6f_7373).chance(RUNS_PPM)
    }

    /// Returns the plan of that run. It has no load and no faults of its own.
    fn of_losses(seed: u64, random: &mut Random) -> Plan {
        let nodes = Some(*random.pick(&[1, 2, 3, 3, 3, 4, 5]));
        let bounds = Bounds { nodes, calm_network: true, disabled_faults: u32::MAX, ..Bounds::default() };
        let mut plan = Plan::small(seed, &bounds);
        plan.is_loss_run = true;
        plan.shards = random.between(1, 2) as u32;
        plan.engine = false;
        plan.stores = None;
        plan.writers = None;
        plan.changes_members = false;
        // A leader may find that a follower lacks entries.
        plan.rots = true;
        plan.loses_sectors = false;
        plan.disk.segments_max = None;
        plan
    }
}

impl LossRun {
    pub(super) fn new(seed: u64, is_verbose: bool) -> LossRun {
        let mut random = Random::new(seed ^ 0x636f_7079);
        let simulator = Simulator::new(Plan::of_losses(seed, &mut random), is_verbose);
        let changes_members = random.chance(500_000);
        LossRun { simulator, random, changes_members, accepted: Vec::new() }
    }

    /// Runs all episodes. The oracle holds the first violation.
    pub(super) fn run(&mut self) {
        let mut serves = self.await_service();
        for _ in 0..self.random.between(2, 4) {
            serves = serves && self.run_episode();
        }
    }

    /// Returns whether the cluster serves afterwards.
    fn run_episode(&mut self) -> bool {
        let nodes = self.simulator.plan.nodes;
        let victims = Vec::from_iter((0..nodes).filter(|_| self.random.chance(650_000)));
        self.note_phase("disks are copied");
        let mut earlier = Vec::new();
        for &node in &victims {
            self.work();
            let state = &self.simulator.env.borrow().nodes[node];
            earlier.push(EarlierDisk { node, generation: state.generation, disk: state.disk.copy() });
        }
        for _ in 0..self.random.between(1, 4) {
            self.work();
        }
        self.note_phase("disks return to their copies");
        let is_at_once = self.random.chance(500_000);
        for disk in earlier {
            self.put_back(disk);
            if !is_at_once {
                self.work();
            }
        }
        self.withhold_consent();
        let consents = self.accepted.len();
        let serves = self.await_service();
        if self.accepted.len() > consents && !self.changes_members && victims.len() <= nodes / 2 {
            self.fail(format!(
                "a shard needs consent, although only {} of {nodes} nodes have lost data",
                victims.len()
            ));
        }
        serves
    }

    /// Submits records, and sometimes injects a fault or changes the members.
    fn work(&mut self) {
        if self.random.chance(250_000) {
            let node = self.any_node();
            self.simulator.inject_fault(*self.random.pick(&FAULTS), node);
        }
        for shard in self.shards() {
            if self.changes_members && self.random.chance(300_000) {
                let change = self.draw_change();
                self.simulator.command(shard, change);
            }
            let env = &mut *self.simulator.env.borrow_mut();
            if let Some(leader) = env.oracle.leader(shard) {
                self.simulator.clients.submit(env, 0, leader, shard, 100, Acks::Quorum);
            }
        }
        self.run_for_up_to(3);
    }

    fn draw_change(&mut self) -> MemberChange {
        let all = (0..self.simulator.plan.nodes).map(node_id);
        let mut voters: NodeSet = all.clone().filter(|_| self.random.chance(600_000)).collect();
        voters.insert(node_id(self.any_node()));
        let learners: NodeSet = all.filter(|_| self.random.chance(500_000)).collect();
        MemberChange::Set { voters, learners: learners.difference(voters) }
    }

    /// Restarts a node on an earlier disk. If the node has run since then, it may instead lose only the end of its log.
    fn put_back(&mut self, EarlierDisk { node, generation, mut disk }: EarlierDisk) {
        let lane = self.simulator.lanes[node].as_ref();
        let mark = lane.map(|lane| ClosingMark { sequence: lane.durable_write(), ..lane.closing_mark() });
        self.simulator.kill_without_restart(node);
        let mut env = self.simulator.env.borrow_mut();
        let state = &mut env.nodes[node];
        // A node without peers does not open a log that has lost its end.
        let may_lose_end = state.generation == generation && self.simulator.plan.nodes > 1;
        if let Some(mark) = mark.filter(|_| may_lose_end && self.random.chance(500_000)) {
            disk.closed = mark;
            disk.journal = state.disk.journal.clone();
        } else {
            disk.copy_state.is_copy = true;
        }
        let is_copy = disk.copy_state.is_copy;
        state.disk = disk;
        env.oracle.counts.copies += u64::from(is_copy);
        drop(env);
        self.simulator.start(node);
        // A crash between the steps of the start, or a restart in doubt.
        if self.random.chance(400_000) {
            self.run_for_up_to(1);
            self.simulator.crash(node, self.random.chance(500_000));
        }
    }

    /// Gives the nodes every chance to go on without the consent that they need.
    fn withhold_consent(&mut self) {
        self.note_phase("consent is withheld");
        for _ in 0..3 {
            if self.random.chance(600_000) {
                self.heal();
            }
            self.work();
            self.run_for(3 * self.simulator.plan.election_ns);
            for (node, shard, name) in self.accepted.clone() {
                self.send_consent(node, shard, name);
            }
        }
    }

    /// Ends all faults, and accepts each loss. Returns whether the cluster serves again.
    fn await_service(&mut self) -> bool {
        self.heal();
        for _ in 0..RETURN_TIMEOUTS {
            self.run_for(self.simulator.plan.election_ns);
            if self.simulator.env.borrow().oracle.violation.is_some() {
                return false;
            }
            if self.shards().all(|shard| self.is_served(shard)) {
                // A node that loses its power before the end of a doubt is durable has that doubt again.
                self.run_for(self.simulator.plan.election_ns);
                return true;
            }
            for shard in self.shards() {
                self.accept_losses(shard);
            }
        }
        if !self.shards().all(|shard| self.is_served(shard) || self.is_best_log_outside(shard)) {
            self.fail(format!("with consent, the cluster does not serve within {RETURN_TIMEOUTS} election timeouts"));
        }
        false
    }

    /// Returns whether a leader has committed its whole log, and no member has a doubt.
    fn is_served(&self, shard: ShardId) -> bool {
        let Some(members) = self.simulator.final_members(shard) else { return false };
        self.simulator
            .lanes
            .iter()
            .enumerate()
            .filter(|(node, _)| members.all().contains(node_id(*node)))
            .all(|(_, lane)| lane.as_ref().is_some_and(|lane| !lane.log().shard(shard).is_in_doubt()))
    }

    /// Returns whether the highest entry is only on nodes that start no election for lack of a vote. The voters in
    /// doubt then keep waiting, because that entry may be committed.
    fn is_best_log_outside(&self, shard: ShardId) -> bool {
        let best = self.best_log(shard).map(|(last, _)| last);
        let rafts = self
            .simulator
            .lanes
            .iter()
            .enumerate()
            .filter_map(|(node, lane)| Some((node, lane.as_ref()?.raft(shard)?)));
        rafts
            .filter(|(_, raft)| Some(raft.last()) == best)
            .all(|(node, raft)| !raft.members().voters.contains(node_id(node)))
    }

    /// Returns the highest last entry of the running nodes, and a node that has it.
    fn best_log(&self, shard: ShardId) -> Option<(EntryId, usize)> {
        let lanes = self.simulator.lanes.iter().enumerate();
        lanes.filter_map(|(node, lane)| Some((lane.as_ref()?.raft(shard)?.last(), node))).max()
    }

    /// Accepts each report that names the last entry that is left. The oracle forgets the entries after it.
    fn accept_losses(&mut self, shard: ShardId) {
        let Some((last, holder)) = self.best_log(shard) else { return };
        for node in 0..self.simulator.plan.nodes {
            let loss = self.simulator.lanes[node].as_ref().and_then(|lane| lane.loss(shard));
            let Some(loss) = loss.filter(|loss| loss.last() == last) else { continue };
            if self.send_consent(node, shard, loss.name) {
                self.accepted.push((node, shard, loss.name));
                let lane = self.simulator.lanes[holder].as_ref().expect("the node runs");
                let oracle = &mut self.simulator.env.borrow_mut().oracle;
                oracle.counts.consents += 1;
                let lost =
                    oracle.shards[shard.0 as usize].forget_end(|id| lane.term_at(shard, id.index) != Some(id.term));
                oracle.counts.accepted_entries += lost;
                // A lost entry may have replaced a record that an older disk still has, and so have rejected it.
                for submit in oracle.submits.iter_mut().flatten().filter(|submit| lost > 0 && submit.shard == shard) {
                    if submit.reported == Some(ReportedOutcome::Rejected) {
                        submit.reported = Some(ReportedOutcome::Unknown);
                    }
                }
            }
        }
    }

    fn send_consent(&mut self, node: usize, shard: ShardId, name: u64) -> bool {
        let is_accepted = self.simulator.lanes[node].as_mut().is_some_and(|lane| lane.accept_loss(shard, name));
        let env = &mut *self.simulator.env.borrow_mut();
        env.wake(node, env.now_ns);
        is_accepted
    }

    fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.simulator.plan.shards).map(ShardId)
    }

    fn any_node(&mut self) -> usize {
        self.random.below(self.simulator.plan.nodes as u64) as usize
    }

    fn heal(&mut self) {
        self.simulator.heal(&Vec::from_iter(0..self.simulator.plan.nodes));
    }

    fn note_phase(&self, name: &'static str) {
        self.simulator.env.borrow_mut().record_event(0, TraceEvent::Phase { name });
    }

    fn fail(&self, what: String) {
        self.simulator.env.borrow_mut().oracle.fail(what);
    }

    fn run_for_up_to(&mut self, timeouts: u64) {
        let longest_ns = timeouts * self.simulator.plan.election_ns;
        let duration_ns = self.random.skewed(longest_ns / 10_000, longest_ns);
        self.run_for(duration_ns);
    }

    /// Processes the events of the nodes. The usual clients and the usual damage never begin.
    fn run_for(&mut self, duration_ns: u64) {
        let env = self.simulator.env.clone();
        let until_ns = env.borrow().now_ns + duration_ns;
        while env.borrow().oracle.violation.is_none() {
            let Some(event) = env.borrow_mut().next_event(until_ns) else { return };
            if !matches!(event, SimEvent::Client { .. } | SimEvent::Checkpoint { .. } | SimEvent::Rot) {
                self.simulator.handle_event(event);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `PLIMSOLL_DRILLS` raises the number of runs.
    #[test]
    fn committed_entries_are_lost_only_with_consent() {
        let runs = std::env::var("PLIMSOLL_DRILLS").map_or(30, |count| count.parse().expect("a number"));
        let mut accepted_entries = 0;
        for seed in 0..runs {
            let mut run = LossRun::new(seed, false);
            run.run();
            let states = run.simulator.describe_nodes();
            let env = run.simulator.env.borrow();
            assert_eq!(env.oracle.violation, None, "seed {seed}:\n{}", [env.trace.lines(), states].concat().join("\n"));
            accepted_entries += env.oracle.counts.accepted_entries;
        }
        assert!(accepted_entries > 0, "no run has lost a committed entry");
    }
}
