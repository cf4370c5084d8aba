//! The level of the simulated cluster. In some runs, one member holds the way back until the end.

use super::plan::Plan;
use super::simulator::Simulator;
use crate::types::ClusterLevel;
use crate::types::random::Random;

/// Election timeouts within which a settled cluster must rise after the end of its last hold.
const RISE_TIMEOUTS: u64 = 60;

impl Plan {
    /// Returns the member with a hold. No run removes that member.
    pub(super) fn holding_node(&self) -> Option<usize> {
        let random = &mut Random::new(self.seed ^ 0x686f_6c64);
        let node = random.below(self.nodes as u64) as usize;
        (random.chance(300_000) && !self.changes_members && self.misconfigured.is_none()).then_some(node)
    }
}

impl Simulator {
    /// Checks that no node has risen beside a hold, and that all nodes rise after its end.
    pub(super) fn check_level(&mut self) {
        let Some(holder) = self.plan.holding_node() else { return };
        if self.levels().contains(&ClusterLevel::Own) {
            let what = format!("node {} has a hold, but the levels are {:?}", holder + 1, self.levels());
            return self.env.borrow_mut().oracle.fail(what);
        }
        let is_whole = self.env.borrow().nodes.iter().all(|node| node.up && !node.disk.corrupted && !node.excluded);
        let must_rise = is_whole && self.plan.graph.is_none() && self.plan.reason_to_stall().is_none();
        if !must_rise || !self.env.borrow().oracle.is_on_course() {
            return;
        }
        self.env.borrow().nodes[holder].founding.borrow_mut().saved.level.is_held = false;
        let until_ns = self.env.borrow().now_ns + RISE_TIMEOUTS * self.plan.election_ns + self.plan.backlog_ns();
        if !self.run_until(until_ns, |simulator| !simulator.levels().contains(&ClusterLevel::Last)) {
            let what = format!("the hold has ended, but the levels are {:?}", self.levels());
            self.env.borrow_mut().oracle.stall(what);
        }
    }

    fn levels(&self) -> Vec<ClusterLevel> {
        self.env.borrow().nodes.iter().map(|node| node.founding.borrow().saved.level.cluster).collect()
    }
}
