//! An operator who makes mistakes: any command, for any node, at any moment, while faults happen and disks are lost.
//!
//! A disk is lost only where the voters of every shard keep a whole majority. No command may then stop the cluster. In
//! the end the operator follows the leaders' answers, and all nodes must vote again with their present directories.

use super::clients::ClientMode;
use super::environment::SimEvent;
use super::net::{node_id, node_index};
use super::simulator::Simulator;
use crate::types::{ChangeStatus, MemberChange, Members, NodeSet, Refusal, ShardId};

/// Election timeouts within which all nodes must be members again. New ones may need the whole log first.
const RETURN_TIMEOUTS: u64 = 200;

impl Simulator {
    /// Gives the operator's next command, and schedules the one after it.
    pub(super) fn change_members(&mut self) {
        self.check_targets();
        if !self.env.borrow().calm {
            // A lost disk ends all recoveries that wait for it.
            let loss_ppm = if self.plan.aims_at_damage() { 30_000 } else { 400_000 };
            if self.env.borrow_mut().random.chance(loss_ppm) {
                self.lose_disk();
            }
            self.give_any_command();
        } else if self.shard_with_other_members().is_some() {
            self.repair_members();
        } else {
            return;
        }
        let env = &mut *self.env.borrow_mut();
        let gap_ns = env.random.skewed(1, if self.plan.aims_at_damage() { 4 } else { 10 } * self.plan.election_ns);
        env.schedule(env.now_ns + gap_ns, SimEvent::ChangeMembers);
    }

    pub(super) fn give_any_command(&mut self) {
        let change = self.draw_change();
        let only = self.env.borrow_mut().random.below(u64::from(self.plan.shards)) as u32;
        // The shards of a lane share its log. In a short one, shards with other members could leave them no room.
        let is_alike = self.plan.disk.segments_max.is_some();
        for shard in (0..self.plan.shards).filter(|shard| is_alike || *shard == only).map(ShardId) {
            let is_older_client = self.env.borrow_mut().random.chance(300_000);
            match change {
                MemberChange::Set { voters, learners } if is_older_client => {
                    let env = &mut *self.env.borrow_mut();
                    env.requested_voters.push((shard, voters));
                    self.clients.set_members(env, shard, voters, learners);
                }
                _ => drop(self.command(shard, change)),
            }
        }
    }

    /// Draws a command that gives one voter's place to another node. The others can finish it without their leader.
    fn draw_swap(&self) -> Option<MemberChange> {
        let env = &mut *self.env.borrow_mut();
        let Members { voters, learners, .. } =
            *self.lanes[env.oracle.leader(ShardId(0))?].as_ref()?.members(ShardId(0))?;
        let [leaving, joining] = [voters, self.all_nodes().difference(voters)].map(|nodes| {
            let place = env.random.below(nodes.len().max(1) as u64) as usize;
            NodeSet::from_iter(nodes.iter().nth(place))
        });
        let voters = voters.difference(leaving).union(joining);
        (!joining.is_empty()).then_some(MemberChange::Set { voters, learners: learners.difference(joining) })
    }

    fn draw_change(&mut self) -> MemberChange {
        let swaps = self.plan.aims_at_damage() && self.env.borrow_mut().random.chance(500_000);
        if let Some(swap) = swaps.then(|| self.draw_swap()).flatten() {
            return swap;
        }
        let random = &mut self.env.borrow_mut().random;
        if random.chance(300_000) {
            return MemberChange::Replace(node_id(random.below(self.plan.nodes as u64) as usize));
        }
        let (mut voters, mut learners) = (NodeSet::default(), NodeSet::default());
        for node in (0..self.plan.nodes).map(node_id) {
            match random.below(10) {
                0..6 => voters.insert(node),
                6 => learners.insert(node),
                _ => {}
            }
        }
        MemberChange::Set { voters, learners }
    }

    /// Asks for all nodes as voters, and replaces those that a leader names.
    fn repair_members(&mut self) {
        let change = MemberChange::Set { voters: self.all_nodes(), learners: NodeSet::default() };
        for shard in (0..self.plan.shards).map(ShardId) {
            if let Some(Refusal::Strangers(nodes)) = self.command(shard, change).and_then(|status| status.refusal) {
                for node in nodes.iter() {
                    self.command(shard, MemberChange::Replace(node));
                }
            }
        }
    }

    /// Gives a command to the shard's last leader. Returns its answer, unless it cannot decide now.
    pub(super) fn command(&mut self, shard: ShardId, change: MemberChange) -> Option<ChangeStatus> {
        let leader = self.env.borrow().oracle.leader(shard).filter(|node| !self.env.borrow().nodes[*node].paused)?;
        let status = self.lanes[leader].as_mut()?.change_members(shard, change)?;
        let env = &mut *self.env.borrow_mut();
        env.wake(leader, env.now_ns);
        match (status.refusal, change) {
            (Some(_), _) => env.oracle.counts.refused += 1,
            (None, MemberChange::Set { voters, .. }) => env.requested_voters.push((shard, voters)),
            (None, _) => {}
        }
        Some(status)
    }

    /// Checks that every node's target is one that the operator has named. A replacement neither adds nor drops a node.
    fn check_targets(&mut self) {
        let env = &mut *self.env.borrow_mut();
        let lanes = self.lanes.iter().zip(&env.nodes).filter(|(_, node)| !node.excluded);
        let lanes: Vec<_> = lanes.filter_map(|(lane, _)| lane.as_ref()).collect();
        for shard in (0..self.plan.shards).map(ShardId) {
            for target in lanes.iter().filter_map(|lane| Some(lane.members(shard)?.target)) {
                let is_first = target.is_empty() || target == (0..self.plan.voters).map(node_id).collect();
                if !is_first && !env.requested_voters.contains(&(shard, target)) {
                    env.oracle
                        .fail(format!("shard {shard}: the voters are to be {target}, which no command has named"));
                }
            }
        }
    }

    /// Gives some node an empty disk, with which it joins. Does nothing unless every shard keeps a whole majority.
    fn lose_disk(&mut self) {
        let node = self.env.borrow_mut().random.below(self.plan.nodes as u64) as usize;
        let keeps_majority =
            |members: Members| self.whole_voters(&members).without(node_id(node)).len() >= members.voters.majority();
        if !(0..self.plan.shards).all(|shard| self.final_members(ShardId(shard)).is_some_and(keeps_majority)) {
            return;
        }
        if !self.may_lose_disk(&self.env.borrow(), node) || self.env.borrow().nodes[node].disk.corrupted {
            return;
        }
        // An empty directory knows no incarnation, so it would accept an older copy of a peer's directory.
        if self.env.borrow().nodes.iter().any(|node| node.backup_number.is_some()) {
            return;
        }
        self.crash(node, false);
        let env = &mut *self.env.borrow_mut();
        env.give_empty_directory(node);
        env.oracle.counts.replacements += 1;
    }

    /// Returns the shard's members, if no change is in progress and no earlier leader's change can still commit.
    pub(super) fn final_members(&self, shard: ShardId) -> Option<Members> {
        let lane = self.lanes[self.env.borrow().oracle.leader(shard)?].as_ref()?;
        let status = lane.status(shard)?;
        lane.settled_members(shard).filter(|_| lane.term_at(shard, status.commit) == Some(status.term))?;
        lane.members(shard).copied()
    }

    /// Returns the voters that still have the directory that these members name.
    fn whole_voters(&self, members: &Members) -> NodeSet {
        let env = self.env.borrow();
        let tag_of = |node| env.nodes[node_index(node)].store(node_index(node)).tag();
        let is_whole = |node| tag_of(node) == members.stores.of(node) && !env.nodes[node_index(node)].disk.corrupted;
        members.voters.iter().filter(|node| is_whole(*node)).collect()
    }

    fn all_nodes(&self) -> NodeSet {
        (0..self.plan.nodes).map(node_id).collect()
    }

    /// Waits until all nodes vote on every shard.
    pub(super) fn await_all_members(&mut self) {
        if !self.plan.changes_members {
            return;
        }
        let may_hold_back = self.plan.net.datagrams.is_some() || self.plan.needs_releases();
        if !self.have_all_returned() && may_hold_back {
            // New voters never catch up if clients submit faster than a link with a small window carries, or if they
            // fill the logs and release little. Quiet clients release everything.
            self.clients.mode = ClientMode::Quiet;
            self.have_all_returned();
        }
        if let Some(shard) = self.shard_with_other_members() {
            let what = format!("shard {shard}: not all nodes vote again within {RETURN_TIMEOUTS} election timeouts");
            self.env.borrow_mut().oracle.stall(what);
        }
    }

    /// Waits for at most [`RETURN_TIMEOUTS`].
    fn have_all_returned(&mut self) -> bool {
        let until_ns = self.env.borrow().now_ns + RETURN_TIMEOUTS * self.plan.election_ns;
        self.run_until(until_ns, |simulator| simulator.shard_with_other_members().is_none())
    }

    fn shard_with_other_members(&self) -> Option<ShardId> {
        let has_all = |members: Members| self.whole_voters(&members) == self.all_nodes();
        (0..self.plan.shards).map(ShardId).find(|&shard| !self.final_members(shard).is_some_and(has_all))
    }
}
