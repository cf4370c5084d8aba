//! A drill of recovery: the old voters of a cluster lose the entries that have added the new voters, and cannot reach
//! those. Aimed faults rarely take all steps of a change from a whole majority.
//!
//! The drill only prepares that situation, and ends early if a step does not come about. The oracle checks safety.

use super::failover::SHARD;
use super::journal::JournalCopies;
use super::net::node_id;
use super::plan::{Fault, Plan};
use super::sectors::LostPart;
use super::simulator::Simulator;
use crate::log::record::RecordKind;
use crate::types::{EntryId, MemberChange, NodeSet, ShardId};

/// The number of commands for one change of the voters, an election timeout apart.
const COMMANDS_MAX: usize = 10;

/// Election timeouts for which the old voters stay apart from the new voters.
const SPLIT_TIMEOUTS: u64 = 6;

impl Plan {
    pub(super) fn has_growth_drill(&self) -> bool {
        self.aims_at_damage() && self.loses_sectors && self.changes_members && self.nodes > 2 && self.seed % 4 == 3
    }
}

impl Simulator {
    /// Runs the drill, if the plan has it. The run's damage and its changes of the members begin afterwards.
    pub(super) fn drill_growth(&mut self) {
        if self.plan.has_growth_drill() {
            self.drill("a lost growth is drilled", |simulator| {
                if simulator.plan.nodes < 5 {
                    simulator.strike_founder()
                } else {
                    simulator.strike_two_of_three()
                };
                simulator.inject_fault(Fault::Heal, 0);
                Ok(())
            });
            self.env.borrow_mut().schedule_damage_and_changes();
        }
    }

    /// The former only voter loses its journal, and the growth from the middle of its log.
    fn strike_founder(&mut self) -> Option<()> {
        self.set_voters(1)?;
        let growth = self.grow()?;
        // A start stores a vote, after which the hole leaves no doubt about the log's end.
        self.run_for(self.plan.election_ns);
        self.kill_without_restart(0);
        self.start(0);
        self.run_for(3 * self.plan.election_ns);
        self.lose_growth(0, growth, LostPart::Batches)?;
        self.env.borrow_mut().nodes[0].disk.journal = JournalCopies::default();
        self.split_off(0..1);
        Some(())
    }

    /// One of three voters misses the growth, and the others lose it with the ends of their logs.
    fn strike_two_of_three(&mut self) -> Option<()> {
        self.set_voters(3)?;
        self.inject_fault(Fault::Isolate, 2);
        let growth = self.grow()?;
        for node in 0..2 {
            self.lose_growth(node, growth, LostPart::End)?;
            self.inject_fault(Fault::Isolate, node);
        }
        self.split_off(3..self.plan.nodes);
        Some(())
    }

    /// Makes the first `count` nodes the only members.
    fn set_voters(&mut self, count: usize) -> Option<()> {
        let voters: NodeSet = (0..count).map(node_id).collect();
        for _ in 0..COMMANDS_MAX {
            for shard in (0..self.plan.shards).map(ShardId) {
                self.command(shard, MemberChange::Set { voters, learners: NodeSet::default() });
            }
            self.run_for(self.plan.election_ns);
            if self.final_members(SHARD).is_some_and(|members| members.voters == voters && members.all() == voters) {
                return Some(());
            }
        }
        None
    }

    /// Lets all nodes vote. Returns the first entry of that change.
    fn grow(&mut self) -> Option<EntryId> {
        let before = self.env.borrow().oracle.committed_index(SHARD);
        self.set_voters(self.plan.nodes)?;
        let env = self.env.borrow();
        let committed = &env.oracle.shards[SHARD.0 as usize];
        let mut later = committed.between(before, committed.last_index());
        let (id, _) = later.find(|(_, entry)| entry.content.is_some_and(|it| it.kind == RecordKind::Members as u8))?;
        Some(id)
    }

    /// Restarts a node without this entry, as soon as its disk is idle.
    fn lose_growth(&mut self, node: usize, growth: EntryId, part: LostPart) -> Option<()> {
        let until_ns = self.env.borrow().now_ns + self.plan.election_ns;
        let is_lost = self.run_until(until_ns, |simulator| {
            let place = simulator.env.borrow().nodes[node].disk.sectors.place_of((SHARD, Some(growth)));
            place.is_some_and(|place| simulator.restart_without(node, place, part))
        });
        is_lost.then_some(())
    }

    fn split_off(&mut self, nodes: std::ops::Range<usize>) {
        self.inject_fault(Fault::Heal, 0);
        for node in nodes {
            self.inject_fault(Fault::Isolate, node);
        }
        self.run_for(SPLIT_TIMEOUTS * self.plan.election_ns);
    }
}
