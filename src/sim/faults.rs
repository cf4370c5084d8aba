//! Injects the faults of a plan, one after another.

use super::environment::{Environment, NodeState, SimEvent, TemporaryFault};
use super::net::node_id;
use super::plan::{FAULTS, Fault};
use super::simulator::Simulator;
use super::trace::TraceEvent;
use crate::types::ShardId;

impl Simulator {
    /// Injects the next fault, and schedules the one after it.
    pub(super) fn inject_next_fault(&mut self) {
        let shared = self.env.clone();
        let mut borrowed = shared.borrow_mut();
        let env = &mut *borrowed;
        if env.calm {
            return;
        }
        let plan = self.plan.clone();
        let gap_ns = env.random.skewed(1, 4 * plan.fault_gap_ns);
        env.schedule(env.now_ns + gap_ns, SimEvent::Fault);
        if let Some(graph) = plan.graph {
            env.cut_graph(graph);
            env.oracle.counts.faults += 1;
            return;
        }
        let enabled: Vec<Fault> = FAULTS.iter().copied().filter(|&fault| plan.has(fault)).collect();
        if enabled.is_empty() {
            return;
        }
        let fault = *env.random.pick(&enabled);
        let node = env.choose_node(plan.shards);
        drop(borrowed);
        self.inject_fault(fault, node);
    }

    pub(super) fn inject_fault(&mut self, fault: Fault, node: usize) {
        let shared = self.env.clone();
        let mut borrowed = shared.borrow_mut();
        let env = &mut *borrowed;
        env.record_event(node, TraceEvent::FaultInjected { fault });
        env.record_hash(0xfa << 16 | (fault as u64) << 8 | node as u64);
        env.oracle.counts.faults += 1;
        let loses_disk = matches!(fault, Fault::BitRot | Fault::MisdirectedWrite | Fault::Rollback);
        if loses_disk && env.plan.disk.corrupted_max > 0 && !self.may_lose_disk(env, node) {
            return;
        }
        if !env.inject_network_fault(fault, node) && !env.inject_machine_fault(fault, node) {
            drop(borrowed);
            self.inject_process_fault(fault, node);
        }
    }

    /// Kills or isolates a new leader.
    pub(super) fn attack_new_leader(&mut self, node: usize) {
        let shared = self.env.clone();
        let mut env = shared.borrow_mut();
        if env.calm || !env.nodes[node].up {
            return;
        }
        let fault = *env.random.pick(&[Fault::Kill, Fault::PowerLoss, Fault::Isolate]);
        if !self.plan.has(fault) {
            return;
        }
        env.record_event(node, TraceEvent::FaultInjected { fault });
        env.oracle.counts.faults += 1;
        if env.inject_network_fault(fault, node) {
            return;
        }
        drop(env);
        self.crash(node, fault == Fault::PowerLoss);
    }

    fn inject_process_fault(&mut self, fault: Fault, node: usize) {
        match fault {
            Fault::Kill => self.crash(node, false),
            Fault::PowerLoss => self.crash(node, true),
            Fault::Blackout => (0..self.plan.nodes).for_each(|node| self.crash(node, true)),
            Fault::Drain => {
                if let Some(lane) = &mut self.lanes[node] {
                    lane.drain();
                    let env = &mut *self.env.borrow_mut();
                    env.wake(node, env.now_ns);
                }
            }
            Fault::Rollback => self.roll_back(node),
            Fault::Transfer => {
                let env = &mut *self.env.borrow_mut();
                let shard = ShardId(env.random.below(u64::from(self.plan.shards)) as u32);
                self.clients.transfer(env, shard, node);
            }
            Fault::Disconnect => {
                let env = &mut *self.env.borrow_mut();
                (0..self.clients.count()).for_each(|client| self.clients.disconnect(env, client, node));
                env.disturb_some_lifelines(node);
            }
            _ => unreachable!("{fault:?} is no fault of a process"),
        }
    }

    /// Copies a node's data directory, or kills the node and restores the copy. Peers can detect that only if they know
    /// a newer incarnation than the copy will have.
    fn roll_back(&mut self, node: usize) {
        if !self.env.borrow_mut().can_roll_back(node, self.plan.disk.corrupted_max) {
            return;
        }
        self.crash(node, false);
        let env = &mut *self.env.borrow_mut();
        env.oracle.reset_node(node);
        let state = &mut env.nodes[node];
        let (disk, number) = state.backup.take().expect("can_roll_back requires a backup");
        (state.disk, state.number, state.excluded) = (disk, number, true);
        state.backup_number = Some(number + 1);
        state.disk.corrupted = true;
        env.oracle.counts.rollbacks += 1;
    }

    pub(super) fn crash(&mut self, node: usize, power: bool) {
        self.end_abruptly(node, if power { "power lost" } else { "killed" }, true);
        if power {
            let env = &mut *self.env.borrow_mut();
            env.nodes[node].disk.lose_power(&mut env.random);
        }
    }

    /// Kills a node, which stays down until the caller starts it.
    pub(super) fn kill_without_restart(&mut self, node: usize) {
        self.end_abruptly(node, "killed", false);
    }

    fn end_abruptly(&mut self, node: usize, why: &'static str, restarts: bool) {
        if self.lanes[node].is_some() {
            let env = &mut *self.env.borrow_mut();
            env.oracle.counts.crashes += 1;
            // From here on the node sends nothing, not even that it closes.
            env.nodes[node].up = false;
        }
        self.stop(node, why, restarts);
    }
}

impl Environment {
    fn can_roll_back(&mut self, node: usize, rotten_max: usize) -> bool {
        let state = &mut self.nodes[node];
        let Some((_, number)) = state.backup else {
            // The copy of an only voter leads without any peer that could reject it.
            state.backup = (!state.was_only_voter).then(|| (state.disk.copy(), state.number));
            state.number += u32::from(state.up && !state.excluded);
            return false;
        };
        let is_newer_known = |other: &NodeState| {
            let known = other.registry.borrow().seen(node_id(node), self.nodes[node].store(node));
            known.is_some_and(|known| known.number > number)
        };
        let mut others = self.nodes.iter().enumerate().filter(|&(other, _)| other != node);
        let rotten = self.nodes.iter().filter(|state| state.disk.corrupted).count();
        others.all(|(_, other)| is_newer_known(other)) && !self.nodes[node].disk.corrupted && rotten < rotten_max
    }

    /// Isolates a new leader after a few frames or none. Connects the previous one, with entries of its own.
    pub(super) fn isolate_soon(&mut self, node: usize) {
        pairs(self.nodes.len()).for_each(|(from, to)| self.net.cut(from, to, false));
        let frames = if self.random.chance(500_000) { 0 } else { self.random.between(1, 8) as u32 };
        self.pending_isolation = Some((node, frames));
    }

    /// Counts a frame of `node`. Isolates the node after its last frame, if an isolation is pending.
    pub(super) fn count_frame(&mut self, node: usize) {
        match &mut self.pending_isolation {
            Some((stranded, frames)) if *stranded == node && *frames > 0 => *frames -= 1,
            Some((stranded, _)) if *stranded == node && !self.calm => {
                self.pending_isolation = None;
                self.record_event(node, TraceEvent::FaultInjected { fault: Fault::Isolate });
                self.oracle.counts.faults += 1;
                self.inject_network_fault(Fault::Isolate, node);
            }
            _ => {}
        }
    }

    /// Repairs all links, and makes the disk of one node outside of `members` hang or slow, preferably a leader's.
    pub(super) fn impede_disk(&mut self, members: &[usize]) {
        let count = self.nodes.len();
        pairs(count).for_each(|(from, to)| self.net.repair(from, to));
        let leader = self.oracle.leader(ShardId(0));
        let mut outsiders = (0..count).filter(|node| !members.contains(node)).collect::<Vec<_>>();
        outsiders.sort_by_key(|node| Some(*node) != leader);
        let disk = &mut self.nodes[outsiders[0]].disk;
        if self.random.chance(500_000) {
            disk.hung_until_ns = self.now_ns + 30 * self.plan.election_ns;
        } else {
            disk.is_slow = true;
        }
    }

    /// Picks a node. Every second time it is a leader.
    fn choose_node(&mut self, shards: u32) -> usize {
        let any = self.random.below(self.nodes.len() as u64) as usize;
        let shard = ShardId(self.random.below(u64::from(shards)) as u32);
        let leader = self.oracle.leader(shard).filter(|_| self.random.chance(500_000));
        leader.unwrap_or(any)
    }

    /// Cuts the links whose bits are not set.
    fn cut_graph(&mut self, graph: u64) {
        let count = self.nodes.len();
        for (from, to) in (0..count).flat_map(|from| (0..count).map(move |to| (from, to))) {
            self.net.cut(from, to, graph & 1 << (from * count + to) == 0);
        }
    }

    /// Injects a network fault. Returns false for other faults.
    pub(super) fn inject_network_fault(&mut self, fault: Fault, node: usize) -> bool {
        let count = self.nodes.len();
        let others = || (0..count).filter(move |&other| other != node);
        if matches!(fault, Fault::Partition | Fault::Isolate | Fault::OneWay) && self.random.chance(400_000) {
            // A network failure often closes connections first, so that a live process looks dead.
            self.disconnect_peers(node, true);
        }
        match fault {
            Fault::Partition => {
                let side = self.random.draw();
                for (from, to) in pairs(count) {
                    self.net.cut(from, to, (side >> from & 1) != (side >> to & 1));
                }
            }
            Fault::Isolate => others().for_each(|other| {
                self.net.cut(node, other, true);
                self.net.cut(other, node, true);
            }),
            Fault::OneWay => {
                let is_heard = self.random.chance(500_000);
                let all = self.random.chance(500_000);
                for other in others() {
                    let cut = all || self.random.chance(500_000);
                    self.net.cut(node, other, !is_heard && cut);
                    self.net.cut(other, node, is_heard && cut);
                }
            }
            Fault::Partial => {
                let ppm = self.random.between(50_000, 500_000) as u32;
                for (from, to) in pairs(count) {
                    let cut = self.random.chance(ppm);
                    self.net.cut(from, to, cut);
                }
            }
            Fault::Heal => pairs(count).for_each(|(from, to)| self.net.cut(from, to, false)),
            Fault::SlowLink => {
                let until_ns = self.now_ns + self.random.skewed(1, 8 * self.plan.election_ns);
                for other in others() {
                    if self.random.chance(500_000) {
                        self.net.delay_until(node, other, until_ns);
                    }
                }
            }
            _ => return false,
        }
        true
    }

    /// Injects a fault of a node's machine. Returns false for other faults.
    fn inject_machine_fault(&mut self, fault: Fault, node: usize) -> bool {
        let timeout_ns = self.plan.election_ns;
        let until_ns = self.now_ns + self.random.skewed(timeout_ns / 20, 8 * timeout_ns);
        let state = &mut self.nodes[node];
        match fault {
            Fault::Pause => {
                state.paused = true;
                self.schedule(until_ns, SimEvent::Recover { node, what: TemporaryFault::Paused });
            }
            Fault::Slow => {
                state.slowness = self.random.skewed(10, 5_000);
                self.schedule(until_ns, SimEvent::Recover { node, what: TemporaryFault::Slow });
            }
            Fault::ClockJump => {
                let jump_ns = self.random.skewed(1, 20 * timeout_ns);
                state.clock.jump(self.now_ns, jump_ns);
                state.wake_ns = u64::MAX;
                self.wake(node, self.now_ns);
            }
            Fault::HungDisk => {
                state.disk.hung_until_ns = until_ns;
                self.schedule(until_ns, SimEvent::Recover { node, what: TemporaryFault::HungDisk });
            }
            Fault::SlowDisk => {
                state.disk.is_slow = true;
                self.schedule(until_ns, SimEvent::Recover { node, what: TemporaryFault::SlowDisk });
            }
            Fault::DiskError => state.disk.fail_next_op = true,
            Fault::NoSpace => state.disk.no_space_next = true,
            Fault::BitRot | Fault::MisdirectedWrite => self.corrupt_disk(fault, node),
            _ => return false,
        }
        true
    }

    /// Corrupts a disk. This affects only a minority, so a good copy of everything remains.
    fn corrupt_disk(&mut self, fault: Fault, node: usize) {
        let rotten = self.nodes.iter().filter(|state| state.disk.corrupted).count();
        if !self.nodes[node].disk.corrupted && rotten >= self.plan.disk.corrupted_max {
            return;
        }
        let disk = &mut self.nodes[node].disk;
        let found = match fault {
            Fault::BitRot => disk.flip_bit(&mut self.random),
            _ => disk.misdirect(&mut self.random),
        };
        self.nodes[node].disk.corrupted |= found.is_some();
    }
}

fn pairs(count: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..count).flat_map(move |from| (0..count).filter(move |&to| to != from).map(move |to| (from, to)))
}
