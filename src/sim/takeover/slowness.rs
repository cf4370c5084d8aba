//! A drill with slow engines, after all other faults. It checks that the lead settles at an engine that can serve, and
//! that a spare stays near.

use super::checker::SimTables;
use super::process::EngineProcess;
use super::{LEASE_TIMEOUTS, SPARE_TIMEOUTS, TICKS_PER_ELECTION, TakeoverWorld, YIELD_TIMEOUTS};
use crate::sim::environment::Environment;
use crate::sim::plan::Plan;
use crate::sim::simulator::Simulator;
use crate::sim::trace::TraceEvent;
use crate::types::random::Random;

/// The engines that are slow.
#[derive(Clone, Copy, Debug)]
pub(super) enum SlowEngines {
    /// This node's engine needs longer than its patience for each record, but does not hang.
    Crawler(usize),
    /// The engines that do not lead apply about a third of the records that the leader tries to submit.
    Spares,
}

/// The time that a slow spare needs for a record. A leader has 1.6 ticks in the longest time between two ticks.
fn spare_record_ns(plan: &Plan) -> u64 {
    2 * plan.election_ns / TICKS_PER_ELECTION
}

impl SlowEngines {
    /// The time that a node's engine needs for a record.
    pub(super) fn record_ns(self, plan: &Plan, node: usize, tables: &SimTables) -> u64 {
        match self {
            SlowEngines::Crawler(slow) if slow == node => (LEASE_TIMEOUTS - 1) * plan.election_ns,
            SlowEngines::Spares if tables.leading().is_none() => spare_record_ns(plan),
            _ => 0,
        }
    }

    /// Submits the record of one tick.
    pub(super) fn submit(
        self,
        process: &mut EngineProcess,
        env: &mut Environment,
        world: &mut TakeoverWorld,
    ) -> Result<(), String> {
        if matches!(self, SlowEngines::Spares) || process.pending.is_empty() {
            process.submit(env, world)?;
        }
        Ok(())
    }
}

impl Simulator {
    /// Runs a drill with slow or diverged engines, in the runs that have sound spares.
    pub(in crate::sim) fn drill_engines(&mut self) {
        let plan = &self.plan;
        let has_spares = plan.voters > 1 && !plan.changes_members;
        let is_sound = self.env.borrow().nodes.iter().all(|node| !node.unrecoverable && !node.disk.corrupted);
        let is_serving = self.env.borrow().oracle.is_on_course() && plan.reason_to_stall().is_none();
        let Some(leader) = self.leading_engine().filter(|_| has_spares && is_sound && is_serving) else { return };
        let result = match Random::new(plan.seed ^ 0x736c_6f77).below(4) {
            0 => self.check_yield(leader),
            1 => self.check_spares(),
            _ => self.drill_divergence(leader),
        };
        if let Err(why) = result {
            self.env.borrow_mut().oracle.fail(why);
        }
        self.takeovers.world.slow = None;
        self.takeovers.end_mishaps();
        self.await_settled();
    }

    /// Returns the node whose engine leads in the latest epoch.
    pub(super) fn leading_engine(&self) -> Option<usize> {
        let processes = self.takeovers.processes.iter().enumerate();
        processes.filter_map(|(node, it)| Some((it.as_ref()?.state.board.leading()?, node))).max().map(|(_, node)| node)
    }

    fn slow_down(&mut self, slow: SlowEngines) {
        self.env.borrow_mut().record_event(0, TraceEvent::Phase { name: "engines are slow" });
        self.takeovers.world.slow = Some(slow);
    }

    fn check_yield(&mut self, crawler: usize) -> Result<(), String> {
        self.slow_down(SlowEngines::Crawler(crawler));
        let yield_ns = YIELD_TIMEOUTS * self.plan.election_ns;
        let until_ns = self.env.borrow().now_ns + 6 * yield_ns;
        if !self.run_until(until_ns, |simulator| simulator.leading_engine().is_some_and(|node| node != crawler)) {
            return Err(format!("the engine of node {} crawls, and no other engine leads", crawler + 1));
        }
        let until_ns = self.env.borrow().now_ns + yield_ns;
        if self.run_until(until_ns, |simulator| simulator.leading_engine() == Some(crawler)) {
            return Err(format!("the lead returns to the crawling engine of node {}", crawler + 1));
        }
        Ok(())
    }

    fn check_spares(&mut self) -> Result<(), String> {
        self.slow_down(SlowEngines::Spares);
        let within_ns = SPARE_TIMEOUTS * self.plan.election_ns;
        let until_ns = self.env.borrow().now_ns + 3 * within_ns;
        let before = self.takeovers.world.checker.history.len();
        self.run_until(until_ns, |_| false);
        let records = self.takeovers.world.checker.history.len();
        let voters = self.takeovers.processes[..self.plan.voters].iter().flatten();
        let nearest = voters.filter(|it| it.tables.leading().is_none()).map(|it| it.tables.applied).max().unwrap_or(0);
        let records_within = (within_ns / spare_record_ns(&self.plan)) as usize;
        if records - nearest > 2 * records_within {
            return Err(format!(
                "the nearest spare lacks {} records, and applies {records_within} in its time",
                records - nearest
            ));
        }
        if records - before < records_within {
            return Err(format!("only {} records commit beside slow spares", records - before));
        }
        Ok(())
    }
}
