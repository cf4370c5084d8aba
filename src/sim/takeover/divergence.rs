//! A drill in which the tables of one engine go wrong, after all other faults. It checks that the engines find that,
//! that only a majority bars an engine, and that an operator can replace the tables.

use std::collections::{BTreeMap, BTreeSet};

use super::process::{EngineProcess, OPERATOR};
use super::{DIGEST_TIMEOUTS, TakeoverWorld};
use crate::engine::ledger::Ledger;
use crate::engine::locks::lock;
use crate::sim::net::node_id;
use crate::sim::simulator::Simulator;
use crate::sim::trace::TraceEvent;
use crate::types::random::Random;
use crate::types::{Index, ShardId};
use crate::watermark::hints::TableStanding;
use crate::wire::client::{Reply, Request, ResyncProblem, ResyncStep};

/// Election timeouts for each step. They allow for several rounds with the longest notice.
const STEP_TIMEOUTS: u64 = 100 * DIGEST_TIMEOUTS;

/// The wrong tables of a run.
#[derive(Debug, Default)]
pub(super) struct TableFlaws {
    /// The nodes whose engine has wrong tables.
    pub(super) tables: BTreeSet<usize>,
    /// The checkpoints with wrong tables, by their node and the entries that they cover.
    checkpoints: BTreeSet<(usize, Vec<Index>)>,
    /// The nodes whose engine has ever had wrong tables.
    ever: BTreeSet<usize>,
    /// The standing on each node's disk.
    marks: BTreeMap<usize, TableStanding>,
}

fn include<T: Ord>(set: &mut BTreeSet<T>, item: T, is_included: bool) {
    if is_included {
        set.insert(item);
    } else {
        set.remove(&item);
    }
}

impl TableFlaws {
    pub(super) fn mark_of(&self, node: usize) -> TableStanding {
        self.marks.get(&node).copied().unwrap_or_default()
    }

    pub(super) fn is_in_checkpoint(&self, node: usize, covered: &[Index]) -> bool {
        self.checkpoints.contains(&(node, covered.to_vec()))
    }

    pub(super) fn on_checkpoint(&mut self, node: usize, covered: &[Index], is_wrong: bool) {
        include(&mut self.checkpoints, (node, covered.to_vec()), is_wrong);
    }

    /// Returns whether a checkpoint that begins now has wrong tables. Fails if its node would offer it to peers.
    pub(super) fn check_save(&self, node: usize) -> Result<bool, String> {
        let is_wrong = self.tables.contains(&node);
        if is_wrong && self.mark_of(node) == TableStanding::Sound {
            return Err("it saves wrong tables that count as sound".to_owned());
        }
        Ok(is_wrong)
    }

    pub(super) fn on_load(&mut self, node: usize, covered: &[Index]) {
        self.set_tables(node, self.is_in_checkpoint(node, covered));
    }

    fn set_tables(&mut self, node: usize, are_wrong: bool) {
        include(&mut self.tables, node, are_wrong);
        self.ever.extend(&self.tables);
    }
}

impl TakeoverWorld {
    /// Stores an engine's mark, and checks that no right tables are blamed.
    pub(super) fn check_audit(&mut self, node: usize, ledger: &mut Ledger) -> Result<(), String> {
        let flaws = &mut self.flaws;
        flaws.marks.insert(node, ledger.audit.standing);
        ledger.audit.stored = ledger.audit.standing;
        if flaws.ever.is_empty() && !ledger.audit.differing.is_empty() {
            return Err(format!("its digest differs from {}, although all tables are right", ledger.audit.differing));
        }
        if ledger.audit.has_diverged() && !flaws.ever.contains(&node) {
            return Err("it counts as diverged, although its tables are right".to_owned());
        }
        Ok(())
    }
}

impl Simulator {
    /// Runs the drill in the runs whose engines have one version of digests.
    pub(super) fn drill_divergence(&mut self, leader: usize) -> Result<(), String> {
        if self.takeovers.world.digest_versions != 1 {
            return Ok(());
        }
        let random = &mut Random::new(self.plan.seed ^ 0x6469_7665);
        let node = if random.chance(500_000) { leader } else { random.below(self.plan.nodes as u64) as usize };
        // Tables that go wrong between a comparison and its checkpoint can spread.
        let is_between_saves = |it: &mut Ledger| it.audit.compared.is_some() && it.audit.before_save.is_none();
        self.await_step("the engines do not compare their tables", |simulator| {
            // An engine that has not heard of its partner's return saves without a comparison.
            let has_partner = simulator.with_ledger(node, |it| it.audit.has_partner);
            has_partner && (0..simulator.plan.nodes).all(|node| simulator.with_ledger(node, is_between_saves))
        })?;
        self.env.borrow_mut().record_event(node, TraceEvent::Mishap { name: "gets wrong tables" });
        self.takeovers.quiet = random.chance(400_000);
        self.takeovers.world.flaws.set_tables(node, true);
        self.with_ledger(node, |ledger| ledger.wants_checkpoint = true);
        let result = self.check_divergence(node);
        self.takeovers.quiet = true;
        if self.takeovers.world.flaws.checkpoints.iter().any(|(holder, _)| *holder != node) {
            return Err(format!("a peer has copied the wrong tables of node {}", node + 1));
        }
        result.map_err(|why| format!("node {} has wrong tables: {why}", node + 1))
    }

    fn check_divergence(&mut self, node: usize) -> Result<(), String> {
        let is_outvoted = self.plan.voters > 2 || node >= self.plan.voters;
        if is_outvoted {
            self.await_step("nobody bars it", |simulator| {
                simulator.takeovers.mark_of(node) == TableStanding::Diverged
            })?;
            self.check_bar(node)?;
        } else {
            self.await_step("nobody notices", |it| it.with_ledger(node, |own| !own.audit.differing.is_empty()))?;
            if self.with_ledger(node, |ledger| ledger.audit.has_diverged()) {
                return Err("it is barred without a majority".to_owned());
            }
        }
        if self.plan.needs_checkpoints() {
            self.resync(node, (node + 1) % self.plan.nodes)?;
        } else {
            self.takeovers.world.flaws.set_tables(node, false);
        }
        let is_sound =
            |it: &mut Ledger| !it.audit.has_diverged() && !it.audit.is_disputed() && it.audit.compared.is_some();
        self.await_step("the alert stays after the repair", |simulator| {
            (0..simulator.plan.nodes).all(|node| simulator.with_ledger(node, is_sound))
        })
    }

    /// Checks that another engine leads, and that the barred engine does not lead even while it is the only engine.
    fn check_bar(&mut self, node: usize) -> Result<(), String> {
        self.await_step("it keeps the lead", |it| it.leading_engine().is_some_and(|leader| leader != node))?;
        let away_ns = 2 * DIGEST_TIMEOUTS * self.plan.election_ns;
        let until_ns = self.env.borrow().now_ns + away_ns;
        self.run_until(until_ns, |_| false);
        if self.watermark_tables[node].as_ref().is_some_and(|table| table.hints.shares_checkpoints()) {
            return Err("its node still offers its checkpoints".to_owned());
        }
        self.takeovers.kill_all(&mut self.env.borrow_mut(), away_ns);
        self.takeovers.away_until_ns[node] = 0;
        for shard in self.plan.lane_shards().filter(|_| node < self.plan.voters) {
            self.clients.transfer(&mut self.env.borrow_mut(), shard, node);
        }
        if self.run_until(until_ns + away_ns, |simulator| simulator.leading_engine() == Some(node)) {
            return Err("it leads after a restart".to_owned());
        }
        self.await_step("the engines do not return", |it| {
            (0..it.plan.nodes).all(|node| it.with_ledger(node, |own| !own.engines.leading.is_empty()))
        })
    }

    /// Replaces the tables as the command does. The first load comes before the source has saved, and may be too old.
    fn resync(&mut self, node: usize, source: usize) -> Result<(), String> {
        let shard = ShardId(0);
        let step = |step| Request::Resync { request: 0, shard, step };
        self.operate(node, &step(ResyncStep::Halt(1)))?;
        self.await_step("a halt outlasts its time", |it| it.with_ledger(node, |own| own.resync_order.number == 0))?;
        self.operate(node, &step(ResyncStep::Halt(u32::MAX)))?;
        let before = self.takeovers.processes[node].as_ref().map(|process| process.tables.applied);
        for attempt in 0..4 {
            if attempt > 0 {
                self.operate(source, &Request::Checkpoint { request: 0, shard })?;
            }
            let code = self.operate(node, &step(ResyncStep::LoadFrom(node_id(source))))?;
            let loaded = self.takeovers.world.checkpoints.get(&self.env.borrow().oracle.checkpoints[node]).applied;
            match code {
                0 if self.takeovers.world.flaws.tables.contains(&node) => return Err("a resync leaves them".to_owned()),
                0 if Some(loaded) < before => return Err("a resync takes records back".to_owned()),
                0 => return Ok(()),
                code if code == ResyncProblem::TooOld as u64 => {}
                code => return Err(format!("a resync fails with code {code}")),
            }
        }
        Err("each checkpoint of the source is too old for a resync".to_owned())
    }

    /// Sends an operator's request to a node, and returns the code of its answer.
    fn operate(&mut self, node: usize, request: &Request<'_>) -> Result<u64, String> {
        let process = self.takeovers.processes[node].as_ref().ok_or("an engine has ended")?;
        process.connections[OPERATOR].send(&mut self.env.borrow_mut(), request, &[]);
        let mut code = None;
        self.await_step(&format!("{request:?} gets no answer"), |simulator| {
            code = simulator.takeovers.processes[node].as_mut().and_then(take_code);
            code.is_some()
        })?;
        Ok(code.unwrap_or_default())
    }

    fn await_step(&mut self, otherwise: &str, is_done: impl FnMut(&mut Simulator) -> bool) -> Result<(), String> {
        let until_ns = self.env.borrow().now_ns + STEP_TIMEOUTS * self.plan.election_ns;
        if self.run_until(until_ns, is_done) { Ok(()) } else { Err(otherwise.to_owned()) }
    }

    fn with_ledger<T: Default>(&self, node: usize, look: impl FnOnce(&mut Ledger) -> T) -> T {
        self.takeovers.processes[node]
            .as_ref()
            .map(|process| look(&mut lock(&process.state.ledger)))
            .unwrap_or_default()
    }
}

fn take_code(process: &mut EngineProcess) -> Option<u64> {
    let mut code = None;
    process.connections[OPERATOR].poll(|_, _, reply| {
        if let Reply::Records { records, .. } = reply {
            code = Some(bytemuck::pod_read_unaligned(records));
        }
    });
    code
}
