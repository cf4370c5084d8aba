//! The loss of journals in a [`CharterRun`], and the commands with which the operator states the rules again.

use super::CharterRun;
use super::users::{MACHINE, SHARDS};
use crate::log::Reclaim;
use crate::types::ShardId;
use crate::wire::client::{CharterChange, Request, Symptom};

/// The attempts to state a lost rule, one in each election timeout.
const ATTEMPTS: u32 = 60;

impl CharterRun {
    /// Loses the journals of one node, of all nodes, or of all but a node that has missed a command.
    pub(super) fn lose_journals(&mut self) {
        // The simulated nodes cannot tell Kafka's records by their content, so their files must name its shards.
        self.correct_files();
        self.await_agreement();
        let chosen = self.any_node();
        let all = 0..self.simulator.plan.nodes;
        match self.random.below(3) {
            0 => {
                self.restart_without_journals(&[chosen]);
                self.await_agreement();
                return self.check_no_loss("although only one journal was lost");
            }
            1 => self.restart_without_journals(&Vec::from_iter(all)),
            _ => {
                self.simulator.kill_without_restart(chosen);
                self.command();
                self.restart_without_journals(&Vec::from_iter(all.filter(|node| *node != chosen)));
                self.simulator.start(chosen);
            }
        }
        self.await_agreement();
        self.work();
        self.work();
        for shard in (0..SHARDS).map(ShardId) {
            self.state_rule(shard);
        }
        self.await_agreement();
        self.check_no_loss("after the operator has stated the rules");
    }

    /// The nodes may restart again before they have a leader, and then find their new journals.
    fn restart_without_journals(&mut self, nodes: &[usize]) {
        for &node in nodes {
            self.simulator.kill_without_restart(node);
            self.simulator.env.borrow_mut().nodes[node].disk.journal.lose();
        }
        for &node in nodes {
            self.simulator.start(node);
        }
        if self.random.chance(500_000) {
            self.run_for(self.simulator.plan.election_ns / 2);
            for &node in nodes {
                self.simulator.kill_without_restart(node);
                self.simulator.start(node);
            }
        }
    }

    fn state_rule(&mut self, shard: ShardId) {
        if !self.is_lost(shard) {
            return;
        }
        let drops = shard < MACHINE && self.agreed.reclaim == Reclaim::Oldest && !self.is_pinned[shard.0 as usize];
        let change = if drops { CharterChange::DropOldest } else { CharterChange::Keep };
        for _ in 0..ATTEMPTS {
            self.send(shard, |request| Request::Charter { request, shard, change });
            self.run_for(self.simulator.plan.election_ns);
            if !self.is_lost(shard) {
                break;
            }
        }
        self.is_pinned[shard.0 as usize] = !drops;
    }

    /// Returns whether `status` would report the shard's rule as lost.
    fn is_lost(&self, shard: ShardId) -> bool {
        let mut reports = self.simulator.lanes.iter().flatten().flat_map(|lane| lane.health_reports());
        reports.any(|(status, report)| status.shard == shard && report.has(Symptom::CharterLost))
    }

    pub(super) fn check_no_loss(&mut self, occasion: &str) {
        if let Some(shard) = (0..SHARDS).map(ShardId).find(|shard| self.is_lost(*shard)) {
            self.simulator.env.borrow_mut().oracle.fail(format!("the rule of shard {shard} is lost {occasion}"));
        }
    }
}
