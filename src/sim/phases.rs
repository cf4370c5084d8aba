//! The course of a run: faults, liveness checks, recovery, and the final checks.

use super::clients::ClientMode;
use super::environment::{Environment, SimEvent, TemporaryFault};
use super::history;
use super::plan::{Fault, SECOND};
use super::simulator::Simulator;
use super::trace::TraceEvent;
use crate::lane::Lane;
use crate::log::record::FLAG_CONTINUES;
use crate::raft::Role;
use crate::types::random::Random;
use crate::types::{Index, ShardId};
use crate::watermark::table::StreamsSummary;
use crate::wire::client::ShardStatus;

/// Election timeouts within which a fully connected majority must serve every shard. A member may first need a whole
/// log over a slow link: see [`super::plan::Plan::backlog_ns`].
const LIVENESS_TIMEOUTS: u64 = 10;

/// Election timeouts within which another node must replace a leader with a hung disk.
pub(super) const TRANSFER_TIMEOUTS: u64 = 10;

/// Election timeouts within which the cluster must settle after the last fault.
const SETTLE_TIMEOUTS: u64 = 100;

impl Simulator {
    /// Runs all phases. The oracle holds the first violation.
    pub(super) fn run(&mut self) {
        self.run_and_check();
        self.check_level();
        self.check_founding();
    }

    fn run_and_check(&mut self) {
        self.drill_founding();
        self.drill_journals();
        self.drill_failover();
        self.drill_link();
        self.drill_bandwidth();
        self.drill_disks();
        self.drill_progress();
        self.drill_growth();
        self.run_faults();
        if self.plan.graph.is_some() {
            self.check_graph_liveness();
        } else if self.plan.reason_to_stall().is_some() {
            self.heal(&Vec::from_iter(0..self.plan.nodes));
            self.resume_checkpoints();
            self.await_served();
        } else {
            let members = self.choose_members();
            self.heal(&members);
            self.resume_checkpoints();
            self.await_all_members();
            self.check_stores();
            self.check_liveness(members);
            self.check_hung_disks();
        }
        self.settle();
        self.drill_engines();
        self.check_repairs();
        self.audit();
        self.check_restore();
        self.check_idle_log();
        // A leader may have handed over meanwhile, for a disk that was slow.
        if self.plan.engine && self.env.borrow().oracle.is_on_course() && self.is_settled().is_err() {
            self.await_settled();
            self.audit();
        }
        let env = &mut *self.env.borrow_mut();
        if env.oracle.violation.is_none()
            && let Err(why) = history::check(&env.oracle)
        {
            env.oracle.fail(why);
        }
        self.producer.check(&mut env.oracle);
        self.writers.check(&self.plan, &mut env.oracle);
        self.takeovers.check(env);
        if let Err(why) = self.engine.check(env) {
            env.oracle.fail(why);
        }
    }

    /// Gives a cluster that need not recover some time under load, in which the last faults can show their effects.
    fn await_served(&mut self) {
        let until_ns = self.env.borrow().now_ns + LIVENESS_TIMEOUTS / 2 * self.plan.election_ns;
        self.run_until(until_ns, |_| false);
        self.check_stores();
    }

    /// Injects faults up to the horizon.
    fn run_faults(&mut self) {
        let begin_ns = match self.plan.graph {
            Some(_) => 12 * self.plan.election_ns,
            None => self.plan.fault_gap_ns,
        };
        // A drill takes no time from the faults.
        let drilled_ns = self.env.borrow().now_ns;
        self.env.borrow_mut().schedule(drilled_ns + begin_ns, SimEvent::Fault);
        let until_ns = drilled_ns + self.plan.horizon_ns.max(begin_ns + 1);
        let last_ns = self.late_drain_ns().map(|before_ns| until_ns.saturating_sub(before_ns));
        if let Some(at_ns) = last_ns {
            self.run_until(at_ns, |_| false);
            let leader = self.env.borrow().oracle.leader(ShardId(0)).unwrap_or(0);
            self.drop_transfers_to_another(leader);
            self.inject_fault(Fault::Drain, leader);
        }
        self.run_until(until_ns, |_| false);
    }

    /// Decides whether a drain starts among the last faults, to end after them. Returns how long before the horizon.
    fn late_drain_ns(&mut self) -> Option<u64> {
        let env = &mut *self.env.borrow_mut();
        let wanted = self.plan.graph.is_none() && self.plan.has(Fault::Drain) && env.random.chance(250_000);
        wanted.then(|| env.random.between(1, 2 * self.plan.election_ns))
    }

    /// In half of the runs, one other node receives no requests to take over leadership, but all other messages.
    fn drop_transfers_to_another(&mut self, leader: usize) {
        let random = &mut Random::new(self.plan.seed ^ 0x6465_6166);
        if self.plan.voters > 2 && random.chance(500_000) {
            let other = (leader + random.between(1, self.plan.nodes as u64 - 1) as usize) % self.plan.nodes;
            self.env.borrow_mut().net.drop_transfers_to(other);
        }
    }

    /// Chooses a majority of nodes without corrupted disks.
    fn choose_members(&mut self) -> Vec<usize> {
        let env = &mut *self.env.borrow_mut();
        if self.plan.changes_members || self.plan.rots || self.plan.stores.is_some() {
            return (0..self.plan.nodes).collect();
        }
        let majority = self.plan.voters / 2 + 1;
        let sound = |node: &usize| !env.nodes[*node].disk.corrupted && !env.nodes[*node].unrecoverable;
        let mut members: Vec<usize> = (0..self.plan.voters).filter(sound).collect();
        if members.len() < majority {
            env.oracle.fail("corrupted disks are not a minority".to_owned());
        }
        let wanted = env.random.between(majority as u64, members.len().max(majority) as u64) as usize;
        while members.len() > wanted {
            let deaf = members.iter().position(|&node| env.net.drops_transfers_to(node));
            let place = deaf.unwrap_or_else(|| env.random.below(members.len() as u64) as usize);
            members.remove(place);
        }
        members
    }

    /// Ends all faults of these nodes, and of the links between them.
    pub(super) fn heal(&mut self, members: &[usize]) {
        {
            let env = &mut *self.env.borrow_mut();
            env.record_event(0, TraceEvent::Phase { name: "a majority has no faults" });
            env.calm = true;
            for &node in members {
                // Otherwise a draining outsider could keep asking this node in vain.
                env.net.pass_transfers_to(node);
                for &other in members {
                    env.net.repair(node, other);
                }
                let disk = &mut env.nodes[node].disk;
                (disk.fail_next_op, disk.no_space_next) = (false, false);
                env.recover(node, TemporaryFault::Paused);
            }
            // A slow node outside of the majority could keep leadership, so no node stays slow.
            for node in 0..self.plan.nodes {
                env.recover(node, TemporaryFault::Slow);
                env.recover(node, TemporaryFault::HungDisk);
                env.recover(node, TemporaryFault::SlowDisk);
            }
            if members.len() < self.plan.nodes && env.random.chance(300_000) {
                env.impede_disk(members);
            }
        }
        for &node in members {
            self.start(node);
        }
    }

    /// Checks that these nodes serve every shard within [`LIVENESS_TIMEOUTS`].
    fn check_liveness(&mut self, members: Vec<usize>) {
        let mut since_ns = self.env.borrow().now_ns;
        // A draining node does not count for the majority until it has restarted.
        let bound_ns = since_ns + crate::lane::DRAIN_BOUND.as_nanos() as u64 + 20 * self.plan.election_ns;
        let draining = |simulator: &mut Simulator| {
            let mut lanes = members.iter().map(|&node| &simulator.lanes[node]);
            lanes.all(|lane| lane.as_ref().is_some_and(|lane| !lane.is_draining()))
        };
        if !draining(self) {
            self.check_drains(&members);
            self.run_until(bound_ns, draining);
            since_ns = self.env.borrow().now_ns;
        }
        let every = (1_u64 << self.plan.plain_shards()) - 1;
        self.clients.mode = ClientMode::Probe { members, since_ns, served: 0 };
        self.env.borrow_mut().schedule(since_ns, SimEvent::Client { client: 0 });
        let until_ns = since_ns + LIVENESS_TIMEOUTS * self.plan.election_ns + self.plan.backlog_ns();
        let served = |simulator: &mut Simulator| matches!(simulator.clients.mode, ClientMode::Probe { served, .. } if served == every);
        let done = self.run_until(until_ns, served)
            || self.checkpoint_wait_ns().is_some_and(|wait_ns| self.run_until(until_ns + wait_ns, served));
        let env = &mut *self.env.borrow_mut();
        if let (false, ClientMode::Probe { members, served, .. }) = (done, &self.clients.mode) {
            let members: Vec<usize> = members.iter().map(|node| node + 1).collect();
            env.oracle.stall(format!(
                "the connected majority {members:?} does not serve within {LIVENESS_TIMEOUTS} election timeouts; shards \
                 served: {served:b}"
            ));
        }
    }

    /// Checks that draining nodes transfer their shards to a connected majority. The bound covers two election timeouts
    /// for other nodes to return, one for each successor that is asked, and some to finish submits and elect.
    fn check_drains(&mut self, members: &[usize]) {
        let drains = |simulator: &Simulator| {
            let mut lanes = members.iter().filter_map(|&node| Some((node, simulator.lanes[node].as_ref()?)));
            lanes.find_map(|(node, lane)| {
                let mut shards = (0..simulator.plan.shards).map(ShardId);
                let leads = |shard: &ShardId| lane.status(*shard).is_some_and(|status| status.role == Role::Leader);
                lane.is_draining().then(|| shards.find(leads)).flatten().map(|shard| (node, shard))
            })
        };
        let bound_ns = (self.plan.nodes as u64 + 8) * self.plan.election_ns;
        let until_ns = self.env.borrow().now_ns + bound_ns;
        let done = self.run_until(until_ns, |simulator| drains(simulator).is_none());
        if let (false, Some((node, shard))) = (done, drains(self)) {
            self.env.borrow_mut().oracle.stall(format!(
                "shard {shard}: node {} drains within a connected majority and still leads after {bound_ns} ns",
                node + 1
            ));
        }
    }

    /// Checks that a leader with a hung disk loses its shards to nodes that can write.
    fn check_hung_disks(&mut self) {
        let leads = |simulator: &Simulator| {
            let env = simulator.env.borrow();
            let hangs = |node: &usize| env.nodes[*node].disk.hung_until_ns > env.now_ns;
            let is_leader = |node: usize| {
                let mut shards = (0..simulator.plan.shards).map(ShardId);
                let lane = simulator.lanes[node].as_ref()?;
                // No probe appends to the writers' shard. Its leader cannot compare its disk without an entry.
                let is_idle = |status: &ShardStatus| {
                    Some(status.shard) == simulator.plan.writer_shard() && status.durable == status.last.index
                };
                shards.find(|shard| lane.status(*shard).is_some_and(|it| it.role == Role::Leader && !is_idle(&it)))
            };
            (0..simulator.plan.nodes).filter(hangs).find_map(|node| is_leader(node).map(|shard| (node, shard)))
        };
        let until_ns = self.env.borrow().now_ns + TRANSFER_TIMEOUTS * self.plan.election_ns;
        if leads(self).is_some()
            && !self.run_until(until_ns, |simulator| leads(simulator).is_none())
            && let Some((node, shard)) = leads(self)
        {
            self.env.borrow_mut().oracle.fail(format!(
                "shard {shard}: node {} keeps leadership with a hung disk, although other nodes can write",
                node + 1
            ));
        }
    }

    /// Keeps the links as they are. Checks that a fully connected majority serves, if there is one.
    fn check_graph_liveness(&mut self) {
        let members = self.connected_majority();
        self.env.borrow_mut().calm = true;
        if let Some(members) = members {
            self.check_liveness(members);
        } else {
            let until_ns = self.env.borrow().now_ns + LIVENESS_TIMEOUTS * self.plan.election_ns;
            self.run_until(until_ns, |_| false);
        }
    }

    /// The largest set of nodes with working links between all of them, if it is a majority.
    fn connected_majority(&self) -> Option<Vec<usize>> {
        let env = self.env.borrow();
        let whole =
            |set: &Vec<usize>| set.iter().all(|&from| set.iter().all(|&to| from == to || !env.net.is_cut(from, to)));
        let sets = (0..1_u32 << self.plan.nodes)
            .map(|set| (0..self.plan.nodes).filter(|node| set >> node & 1 == 1).collect::<Vec<usize>>());
        let largest = sets.filter(whole).max_by_key(Vec::len)?;
        (largest.len() > self.plan.nodes / 2).then_some(largest)
    }

    /// Ends all faults. Checks that every replica then gets all entries, and every request its answer.
    fn settle(&mut self) {
        self.clients.mode = ClientMode::Quiet;
        self.engine.quiet = true;
        self.producer.quiet = true;
        self.takeovers.quiet = true;
        let all: Vec<usize> = (0..self.plan.nodes).collect();
        self.heal(&all);
        self.writers.finish(&mut self.env.borrow_mut(), !self.plan.ends_with_restore());
        self.await_settled();
    }

    pub(super) fn await_settled(&mut self) {
        let now_ns = self.env.borrow().now_ns;
        let settle_ns = SETTLE_TIMEOUTS * self.plan.election_ns;
        let until_ns =
            now_ns + if self.plan.reason_to_stall().is_some() { settle_ns / 3 } else { settle_ns + 20 * SECOND };
        let mut turns = 0_u32;
        let done = self.run_until(until_ns, |simulator| {
            turns += 1;
            turns.is_multiple_of(64) && simulator.is_settled().is_ok()
        });
        if !done && let Err(why) = self.is_settled() {
            self.env.borrow_mut().oracle.stall(why);
        }
    }

    fn is_settled(&self) -> Result<(), String> {
        let env = self.env.borrow();
        let oracle = &env.oracle;
        for (node, state) in
            env.nodes.iter().enumerate().filter(|(_, state)| !state.unrecoverable && !state.disk.corrupted)
        {
            if !state.up {
                return Err(format!("node {} does not restart", node + 1));
            }
            if self.lanes[node].as_ref().is_some_and(Lane::is_draining) {
                return Err(format!("node {} does not finish its drain", node + 1));
            }
            for shard in (0..self.plan.shards).map(ShardId) {
                let (has, all) = (oracle.commit_of(node, shard), oracle.committed_index(shard));
                if has < all {
                    return Err(format!("shard {shard}: node {} stops at commit {has} of {all}", node + 1));
                }
            }
        }
        self.leaders_are_settled(&env)?;
        self.streams_are_settled(&env)?;
        self.producer.is_settled()?;
        self.writers.is_settled()?;
        self.takeovers.is_settled(&env)?;
        self.clients.unanswered().map_or(Ok(()), Err)
    }

    /// Checks that every leader has committed its whole log. A new leader has not: it may have to end the epoch of a
    /// stream, which no watermark table shows yet.
    fn leaders_are_settled(&self, env: &Environment) -> Result<(), String> {
        let is_settled = |shard: &ShardId| {
            let leader = env.oracle.leader(*shard).and_then(|node| self.lanes[node].as_ref());
            leader
                .and_then(|lane| lane.status(*shard))
                .is_some_and(|status| status.role == Role::Leader && status.commit == status.last.index)
        };
        let unsettled = (0..self.plan.shards).map(ShardId).find(|shard| !is_settled(shard));
        unsettled.map_or(Ok(()), |shard| Err(format!("shard {shard}: no leader has committed its whole log")))
    }

    /// Checks that no epoch is closing and that all nodes report the same watermark.
    fn streams_are_settled(&self, env: &Environment) -> Result<(), String> {
        let sound = |node: &usize| env.nodes[*node].up && !env.nodes[*node].disk.corrupted;
        let nodes = (0..self.plan.nodes).filter(sound);
        let tables: Vec<_> = nodes.filter_map(|node| Some((node + 1, self.watermark_tables[node].as_ref()?))).collect();
        let Some((_, first)) = tables.first() else { return Ok(()) };
        for (node, table) in &tables {
            let StreamsSummary { epoch, is_closing, watermark: has, .. } = table.summary();
            if is_closing {
                return Err(format!("node {node}: epoch {epoch} does not close"));
            }
            let all = first.watermark();
            if has != all {
                return Err(format!("node {node} reports the watermark {has}, others {all}"));
            }
        }
        Ok(())
    }

    /// Checks that a restored cluster keeps plain records out, and lets a new writer continue the numbers.
    fn check_restore(&mut self) {
        if !self.plan.ends_with_restore() || !self.env.borrow().oracle.is_on_course() {
            return;
        }
        self.restore_cluster();
        for node in 0..self.plan.nodes {
            self.start(node);
        }
        let until_ns = self.env.borrow().now_ns + LIVENESS_TIMEOUTS * self.plan.election_ns;
        self.run_until(until_ns, |simulator| simulator.is_settled().is_ok());
        self.writers.submit_plain(&mut self.env.borrow_mut());
        self.run_until(until_ns + 2 * self.plan.election_ns, |_| false);
        self.writers.finish(&mut self.env.borrow_mut(), true);
        self.await_settled();
        self.audit();
    }

    fn audit(&mut self) {
        self.clients.mode = ClientMode::Silent;
        self.read_back(Index(1));
        // Entries of a newly elected leader may have come too late for the first reads.
        if !self.unread().is_empty() {
            self.read_back(Index(1));
        }
        // A log may begin inside a record. Readers skip that record's later parts, unless they read from 0.
        let skipped = self.unread();
        if !skipped.is_empty() {
            self.read_back(Index::ZERO);
        }
        let env = &mut *self.env.borrow_mut();
        let is_later_part = |(shard, index): &(ShardId, Index)| {
            let content = env.oracle.shards[shard.0 as usize].get(*index).and_then(|entry| entry.content);
            content.is_some_and(|content| content.flags & FLAG_CONTINUES != 0)
        };
        let unread = skipped.iter().filter(|entry| !is_later_part(entry)).count();
        if unread > 0 {
            env.oracle.stall(format!("{unread} committed entries are on no replica"));
        }
    }

    /// The committed entries that were found on no replica, although not all have dropped them.
    fn unread(&self) -> Vec<(ShardId, Index)> {
        let env = self.env.borrow();
        let oracle = &env.oracle;
        let dropped = |shard| {
            let lanes = self.lanes.iter().zip(&env.nodes).filter(|(_, node)| !node.disk.corrupted);
            let before = lanes.filter_map(|(lane, _)| lane.as_ref()?.before(shard));
            before.map(|before| before.index).min().unwrap_or_default()
        };
        let shards = (0..self.plan.shards).map(ShardId).zip(&oracle.shards);
        let entries =
            shards.flat_map(|(shard, log)| log.between(dropped(shard), log.last_index()).map(move |it| (shard, it)));
        entries.filter(|(_, (_, entry))| entry.content.is_none()).map(|(shard, (id, _))| (shard, id.index)).collect()
    }

    fn read_back(&mut self, from: Index) {
        {
            let env = &mut *self.env.borrow_mut();
            if env.oracle.violation.is_some() {
                return;
            }
            env.record_event(0, TraceEvent::Phase { name: "the replicas are read back" });
            let sound = |node: &usize| env.nodes[*node].up && !env.nodes[*node].disk.corrupted;
            let nodes: Vec<usize> = (0..self.plan.nodes).filter(sound).collect();
            for node in nodes {
                for shard in (0..self.plan.shards).map(ShardId) {
                    self.clients.audit(env, node, shard, from);
                }
            }
        }
        let is_on_course = self.env.borrow().oracle.is_on_course();
        let until_ns = self.env.borrow().now_ns + if is_on_course { 60 * SECOND } else { self.plan.election_ns };
        self.run_until(until_ns, |simulator| simulator.clients.pending_audits == 0);
        // A new leader may have been elected meanwhile, which ends the epoch of its streams on every node.
        self.run_until(until_ns, |simulator| simulator.is_settled().is_ok());
        let env = &mut *self.env.borrow_mut();
        if self.clients.pending_audits > 0 {
            env.oracle.stall("reading back a replica takes more than a minute".to_owned());
        }
    }
}
