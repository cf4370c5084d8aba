//! Faults that are aimed at recovery. Random faults almost never destroy the one record that matters, and keep the one
//! node away that knows better.
//!
//! - A voter loses the vote that it has just granted, and its candidate is cut off.
//! - A leader is cut off as it appends members, so that the nodes disagree about them.
//! - A candidate that some node's members omit reaches only one voter, so that no other node learns its term.
//! - One node is cut off for a while. Then all nodes but one lose an entry that it has missed, often an entry with
//!   members, and the node with the last copy is cut off instead.

use super::environment::{Environment, SimEvent};
use super::journal::JournalCopies;
use super::net::node_id;
use super::oracle::CommittedEntry;
use super::plan::Fault;
use super::sectors::LostPart;
use super::simulator::Simulator;
use super::trace::TraceEvent;
use crate::log::record::RecordKind;
use crate::types::{Index, NodeSet, ShardId, Term};

/// The share of granted votes that are lost, in parts per million. A vote is always lost if some node's members omit
/// its candidate, and in most runs the journal is then lost, too.
const VOTES_PPM: u32 = 100_000;

/// The share of the steps of a change at which the leader is cut off, in parts per million.
const STEPS_PPM: u32 = 300_000;

/// An aimed fault, or its preparation.
#[derive(Clone, Copy, Debug)]
pub(super) enum Strike {
    Vote {
        shard: ShardId,
        term: Term,
        voter: usize,
        candidate: usize,
    },
    Candidate {
        shard: ShardId,
        candidate: usize,
    },
    /// Repairs all links.
    Heal,
    /// Lets a node fall behind.
    Lag,
    /// Destroys an entry after this index, which the lagging node has missed.
    Entry {
        shard: ShardId,
        after: Index,
        lagging: usize,
    },
}

impl Environment {
    /// Schedules the first change of the members, the first random damage and the first aimed fault.
    pub(super) fn schedule_damage_and_changes(&mut self) {
        let is_aimed = self.plan.aims_at_damage();
        let events = [
            (self.plan.changes_members, if is_aimed { 3 } else { 10 }, SimEvent::ChangeMembers),
            (self.plan.rots, 5, SimEvent::Rot),
            (is_aimed && self.plan.loses_sectors, 6, SimEvent::Strike(Strike::Lag)),
        ];
        for (_, timeouts, event) in events.into_iter().filter(|(is_planned, ..)| *is_planned) {
            self.schedule(self.now_ns + timeouts * self.plan.election_ns, event);
        }
    }

    /// Notes that a node has sent its vote.
    pub(super) fn aim_at_vote(&mut self, shard: ShardId, term: Term, voter: usize, candidate: usize) {
        if self.plan.aims_at_damage() && !self.calm {
            self.schedule(self.now_ns, SimEvent::Strike(Strike::Vote { shard, term, voter, candidate }));
        }
    }

    /// Notes that a node has become a candidate. It asks for votes once its own vote is durable.
    pub(super) fn aim_at_candidate(&mut self, shard: ShardId, candidate: usize) {
        if self.plan.aims_at_damage() && !self.calm {
            self.schedule(self.now_ns, SimEvent::Strike(Strike::Candidate { shard, candidate }));
        }
    }

    /// Notes that a node has put other members in force. A leader has not sent them yet.
    pub(super) fn aim_at_members(&mut self, shard: ShardId, node: usize) {
        let leads = self.nodes[node].up && self.oracle.leader(shard) == Some(node);
        if self.plan.aims_at_damage() && !self.calm && leads && self.random.chance(STEPS_PPM) {
            self.cut_off_alone(node);
        }
    }

    /// Repairs all links except the links of this node.
    fn cut_off_alone(&mut self, node: usize) {
        self.record_event(node, TraceEvent::FaultInjected { fault: Fault::Isolate });
        self.inject_network_fault(Fault::Heal, node);
        self.inject_network_fault(Fault::Isolate, node);
    }
}

impl Simulator {
    pub(super) fn strike(&mut self, strike: Strike) {
        if self.env.borrow().calm {
            return;
        }
        match strike {
            Strike::Vote { shard, term, voter, candidate } => self.strike_vote(shard, term, voter, candidate),
            Strike::Candidate { shard, candidate } => self.strike_candidate(shard, candidate),
            Strike::Heal => self.inject_fault(Fault::Heal, 0),
            Strike::Lag => self.let_node_lag(),
            Strike::Entry { shard, after, lagging } => self.strike_entry(shard, after, lagging),
        }
    }

    /// Returns the voters according to a node, if it runs and knows some.
    fn electors_of(&self, node: usize, shard: ShardId) -> Option<NodeSet> {
        Some(self.lanes[node].as_ref()?.members(shard)?.electors()).filter(|electors| !electors.is_empty())
    }

    /// Returns whether some node's members omit this candidate.
    fn is_omitted(&self, shard: ShardId, candidate: usize) -> bool {
        (0..self.plan.nodes).filter_map(|node| self.electors_of(node, shard)).any(|it| !it.contains(node_id(candidate)))
    }

    fn strike_candidate(&mut self, shard: ShardId, candidate: usize) {
        let others = (0..self.plan.nodes).filter(|node| *node != candidate);
        let names_both = |node: &usize| {
            self.electors_of(*node, shard)
                .is_some_and(|it| it.contains(node_id(*node)) && it.contains(node_id(candidate)))
        };
        let env = &mut *self.env.borrow_mut();
        let voters = Vec::from_iter(others.clone().filter(names_both).filter(|node| !env.net.is_cut(candidate, *node)));
        if voters.is_empty() || !self.is_omitted(shard, candidate) {
            return;
        }
        let voter = *env.random.pick(&voters);
        env.record_event(candidate, TraceEvent::FaultInjected { fault: Fault::OneWay });
        others.filter(|node| *node != voter).for_each(|node| env.net.cut(candidate, node, true));
    }

    fn strike_vote(&mut self, shard: ShardId, term: Term, voter: usize, candidate: usize) {
        let is_omitted = self.is_omitted(shard, candidate);
        let is_aimed = is_omitted || self.env.borrow_mut().random.chance(VOTES_PPM);
        let place = self.env.borrow().nodes[voter].disk.sectors.first_vote(shard, term).filter(|_| is_aimed);
        if place.is_some_and(|place| self.restart_without(voter, place, LostPart::End)) {
            self.env.borrow_mut().oracle.counts.lost_votes += 1;
            if is_omitted && !self.plan.seed.is_multiple_of(8) {
                self.env.borrow_mut().nodes[voter].disk.journal = JournalCopies::default();
            }
            self.keep_away(candidate);
        }
    }

    fn let_node_lag(&mut self) {
        let election_ns = self.plan.election_ns;
        let mut env = self.env.borrow_mut();
        let shard = ShardId(env.random.below(self.plan.shards.into()) as u32);
        let lagging = env.random.below(self.plan.nodes as u64) as usize;
        let strike = Strike::Entry { shard, after: env.oracle.committed_index(shard), lagging };
        let at_ns = env.now_ns + env.random.between(election_ns / 2, 3 * election_ns);
        env.schedule(at_ns, SimEvent::Strike(strike));
        let next_ns = at_ns + env.random.between(3 * election_ns, 10 * election_ns);
        env.schedule(next_ns, SimEvent::Strike(Strike::Lag));
        env.cut_off_alone(lagging);
        drop(env);
        if self.plan.changes_members {
            self.give_any_command();
        }
    }

    fn strike_entry(&mut self, shard: ShardId, after: Index, lagging: usize) {
        let mut borrowed = self.env.borrow_mut();
        let env = &mut *borrowed;
        let committed = &env.oracle.shards[shard.0 as usize];
        let missed = || committed.between(after, committed.last_index());
        let names_members =
            |entry: &CommittedEntry| entry.content.is_some_and(|it| it.kind == RecordKind::Members as u8);
        let with_members = missed().find(|(_, entry)| names_members(entry));
        let Some((id, _)) = with_members.or_else(|| missed().next_back()) else { return };
        let mut holders: Vec<usize> = (0..self.plan.nodes).filter(|node| self.holds(*node, (shard, id))).collect();
        // The lagging node would never ask a node that does not vote in its view.
        let members = self.lanes[lagging].as_ref().and_then(|lane| lane.members(shard)).copied().unwrap_or_default();
        holders.sort_by_cached_key(|node| (!members.voters.contains(node_id(*node)), env.random.draw()));
        let Some(spared) = holders.pop() else { return };
        holders.truncate(*env.random.pick(&[1, 2, usize::MAX, usize::MAX]));
        let part = *env.random.pick(&[LostPart::End, LostPart::End, LostPart::Batches]);
        let is_members = with_members.is_some();
        drop(borrowed);
        let mut victims = 0;
        for node in holders {
            let place = self.env.borrow().nodes[node].disk.sectors.place_of((shard, Some(id)));
            victims += u64::from(place.is_some_and(|place| self.restart_without(node, place, part)));
        }
        self.keep_away(spared);
        let counts = &mut self.env.borrow_mut().oracle.counts;
        counts.lost_members += u64::from(victims > 0 && is_members);
        counts.shared_losses += u64::from(victims > 1);
    }

    /// Cuts a node off for a few election timeouts, and connects all others.
    fn keep_away(&mut self, node: usize) {
        let env = &mut *self.env.borrow_mut();
        env.cut_off_alone(node);
        let at_ns = env.now_ns + env.random.between(1, 5) * self.plan.election_ns;
        env.schedule(at_ns, SimEvent::Strike(Strike::Heal));
    }
}
