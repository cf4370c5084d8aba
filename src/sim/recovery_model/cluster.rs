//! The state of one shard on all nodes, the steps that it allows, and their effects.
//!
//! A request arrives with the present state of its sender, at any later step. Replies can be late, because winning and
//! committing are steps of their own. Pre-votes and leader stickiness only remove courses, so the model has neither.

use super::entries::{ENTRIES_MAX, EntryList};
use super::node::{ModelDisk, ModelRole, RecoveringNode};
use super::promises::{BrokenPromise, CoursePromises};
use super::setting::{ModelSetting, NODES_MAX, StepBudget};
use super::step::{CourseAction, CourseStep};

/// The reason why a course does not go on after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CourseEnd {
    /// The node does not take the step.
    Refused,
    /// The step breaks an assumption of `src/log/recovery.md`.
    Excluded,
    Broken(BrokenPromise),
}

impl From<BrokenPromise> for CourseEnd {
    fn from(promise: BrokenPromise) -> CourseEnd {
        CourseEnd::Broken(promise)
    }
}

#[derive(Clone, Hash)]
pub(super) struct ModelCluster {
    pub(super) nodes: Vec<RecoveringNode>,
    pub(super) promises: CoursePromises,
    pub(super) budget: StepBudget,
}

impl ModelCluster {
    /// Returns a cluster in which node 1 leads in term 1, and all nodes have its entries.
    pub(super) fn new(setting: &ModelSetting) -> ModelCluster {
        let mut log = EntryList::default();
        for members in 0..=setting.done {
            log.append(1, members);
        }
        let disk = ModelDisk { term: 1, candidate: 1, commit: if setting.shares_commits { log.len() } else { 0 }, log };
        let ids = 1..=setting.nodes.len() as u8;
        let mut nodes: Vec<_> = ids.map(|id| RecoveringNode { id, disk, ..RecoveringNode::default() }).collect();
        nodes[0].role = ModelRole::Leader([log.len(); NODES_MAX]);
        nodes[0].disk.commit = log.len();
        let promises = CoursePromises::new(&log);
        ModelCluster { nodes, promises, budget: setting.budget }
    }

    pub(super) fn node(&self, id: u8) -> &RecoveringNode {
        &self.nodes[usize::from(id) - 1]
    }

    /// Replaces `steps` by the steps that may come next. [`ModelCluster::take`] can still refuse a step.
    pub(super) fn list_steps(&self, setting: &ModelSetting, steps: &mut Vec<CourseStep>) {
        steps.clear();
        for node in &self.nodes {
            self.list_own_steps(node, setting, steps);
            for peer in self.nodes.iter().filter(|peer| peer.id != node.id) {
                list_exchanges(node, peer, setting, steps);
                let is_new = (node.disk.term, node.disk.candidate) != (peer.disk.term, peer.id);
                if self.budget.crashes > 0 && node.has_journal(setting) && is_new && can_ask(peer, node, setting) {
                    steps.push(CourseStep { action: CourseAction::Tear, numbers: [node.id, peer.id, 0] });
                }
            }
        }
    }

    fn list_own_steps(&self, node: &RecoveringNode, setting: &ModelSetting, steps: &mut Vec<CourseStep>) {
        let budget = &self.budget;
        let log = &node.disk.log;
        let has_room = log.len() < ENTRIES_MAX;
        let can_append = has_room && matches!(node.role, ModelRole::Leader(_));
        let mark = node.mark.as_ref().filter(|_| budget.losses > 0);
        let has_new_vote = |mark: &ModelDisk| mark.term != node.disk.term || mark.candidate != node.disk.candidate;
        let can_mark = budget.marks > 0 && budget.losses > 0 && !node.is_writing();
        let possible = [
            (CourseAction::Campaign, budget.elections > 0 && has_room && !node.is_suspended),
            (CourseAction::Win, node.has_won(setting)),
            (CourseAction::Commit, node.next_commit(setting).is_some()),
            (CourseAction::Propose, can_append && budget.records > 0),
            (CourseAction::Change, can_append && node.may_change(setting)),
            (CourseAction::Flush, node.is_writing()),
            (CourseAction::Crash, budget.crashes > 0 && (node.is_writing() || node.is_in_doubt || !log.is_whole())),
            (CourseAction::Mark, can_mark && node.mark != Some(node.disk)),
            (CourseAction::Lose, mark.is_some()),
            (CourseAction::Forget, mark.is_some_and(|mark| has_new_vote(mark) && mark.log != *log)),
        ];
        for (action, _) in possible.into_iter().filter(|(_, is_possible)| *is_possible) {
            steps.push(CourseStep { action, numbers: [node.id, 0, 0] });
        }
        // Only a vote can tell that the last entry is missing, and such a vote ends a doubt.
        let end = if budget.holes == 0 { 0 } else { node.durable() - u8::from(node.is_in_doubt) };
        for first in 2..=end {
            for last in first..=end {
                steps.push(CourseStep { action: CourseAction::Hole, numbers: [node.id, first, last] });
            }
        }
    }

    /// Takes one of the listed steps. The state is void after an error.
    pub(super) fn take(&mut self, step: CourseStep, setting: &ModelSetting) -> Result<(), CourseEnd> {
        match step.peer() {
            Some(peer) => self.exchange(step, peer, setting)?,
            None => self.take_alone(step, setting)?,
        }
        self.check_assumptions(step, setting)?;
        for at in 0..self.nodes.len() {
            if std::mem::take(&mut self.nodes[at].has_consent) {
                self.promises.accept_loss(&self.nodes);
            }
        }
        Ok(())
    }

    fn take_alone(&mut self, step: CourseStep, setting: &ModelSetting) -> Result<(), CourseEnd> {
        let [id, first, last] = step.numbers;
        let node = &mut self.nodes[usize::from(id) - 1];
        match step.action {
            CourseAction::Campaign if !node.would_campaign(setting) => return Err(CourseEnd::Refused),
            CourseAction::Campaign => {
                self.budget.elections -= 1;
                node.campaign(setting);
            }
            CourseAction::Win => {
                self.promises.on_win(node)?;
                node.role = ModelRole::Leader([0; NODES_MAX]);
                node.append(0, setting);
            }
            CourseAction::Commit => {
                node.disk.commit = node.next_commit(setting).expect("the step was listed");
                self.promises.on_commit(node, setting)?;
            }
            CourseAction::Propose => {
                self.budget.records -= 1;
                node.append(0, setting);
            }
            CourseAction::Change => node.append(node.disk.log.members_position() as u8 + 1, setting),
            CourseAction::Flush => node.flush(),
            CourseAction::Crash => {
                self.budget.crashes -= 1;
                node.restart(setting);
            }
            CourseAction::Mark => {
                self.budget.marks -= 1;
                node.mark = Some(node.disk);
            }
            CourseAction::Lose | CourseAction::Forget => {
                self.budget.losses -= 1;
                node.lose(step.action == CourseAction::Forget, setting);
                self.drop_useless_marks();
            }
            CourseAction::Hole => {
                self.budget.holes -= 1;
                node.make_hole(first, last, setting);
            }
            _ => unreachable!("the step has a peer"),
        }
        Ok(())
    }

    /// Notes the starts and the losses of a step, and checks that the assumptions allow them.
    fn check_assumptions(&mut self, step: CourseStep, setting: &ModelSetting) -> Result<(), CourseEnd> {
        if step.action.is_start() {
            for other in self.nodes.iter_mut().filter(|other| other.id != step.numbers[0]) {
                other.on_start_of_peer(setting);
            }
        } else if step.action != CourseAction::Commit {
            return Ok(());
        }
        let keeps_terms = setting.loses_skips || !self.promises.has_lost_skip(&self.nodes, setting);
        if keeps_terms && self.promises.note_losses(&self.nodes, setting) { Ok(()) } else { Err(CourseEnd::Excluded) }
    }

    /// Drops the marks after the last loss, so that they tell no states apart.
    fn drop_useless_marks(&mut self) {
        for node in self.nodes.iter_mut().filter(|_| self.budget.losses == 0) {
            node.mark = None;
        }
    }

    fn exchange(&mut self, step: CourseStep, peer: u8, setting: &ModelSetting) -> Result<(), CourseEnd> {
        let positions = [step.numbers[0], peer].map(|id| usize::from(id) - 1);
        let [node, peer] = self.nodes.get_disjoint_mut(positions).expect("the nodes differ");
        match step.action {
            CourseAction::Ask => {
                let is_granted = peer.vote_on(node, setting);
                if let ModelRole::Candidate(granted) = &mut node.role {
                    granted[positions[1]] = is_granted;
                }
            }
            CourseAction::Send => {
                send(node, peer, step.numbers[2], setting)?;
                self.promises.check_log(&peer.disk.log)?;
            }
            CourseAction::Tear => {
                self.budget.crashes -= 1;
                node.tear_vote(peer, setting);
            }
            CourseAction::Answer => node.on_answer(peer.id, peer.sketch_source(setting), setting),
            CourseAction::Learn => node.follow(peer.disk.term),
            _ => {
                for index in node.disk.log.indexes() {
                    if can_supply(peer, node, index) {
                        *node.disk.log.at_mut(index) = *peer.disk.log.at(index);
                    }
                }
                self.promises.check_log(&node.disk.log)?;
            }
        }
        Ok(())
    }
}

fn list_exchanges(node: &RecoveringNode, peer: &RecoveringNode, setting: &ModelSetting, steps: &mut Vec<CourseStep>) {
    let mut add = |action, index| steps.push(CourseStep { action, numbers: [node.id, peer.id, index] });
    let log = &node.disk.log;
    let at = usize::from(peer.id) - 1;
    match node.role {
        _ if peer.is_suspended || peer.disk.term > node.disk.term => {}
        _ if can_ask(node, peer, setting) => add(CourseAction::Ask, 0),
        ModelRole::Follower | ModelRole::Candidate(_) => {}
        ModelRole::Leader(matched) => {
            let agreed = log.last_match(&peer.disk.log);
            if agreed > matched[at] || setting.shares_commits && agreed.min(node.disk.commit) > peer.disk.commit {
                add(CourseAction::Send, agreed);
            }
            for index in (agreed + 1..=log.len()).take_while(|index| log.at(*index).is_readable()) {
                add(CourseAction::Send, index);
            }
        }
    }
    if peer.disk.term > node.disk.term && !peer.is_suspended && !node.is_suspended {
        add(CourseAction::Learn, 0);
    }
    if node.awaits_news(peer, setting) {
        add(CourseAction::Answer, 0);
    }
    if log.indexes().any(|index| can_supply(peer, node, index)) {
        add(CourseAction::Fetch, 0);
    }
}

/// Returns whether the node is a candidate that can still get this peer's vote.
fn can_ask(node: &RecoveringNode, peer: &RecoveringNode, setting: &ModelSetting) -> bool {
    let ModelRole::Candidate(granted) = node.role else { return false };
    let is_free = peer.disk.term < node.disk.term
        || peer.disk.term == node.disk.term && [0, node.id].contains(&peer.disk.candidate);
    is_free
        && !peer.is_suspended
        && !granted[usize::from(peer.id) - 1]
        && node.members(setting).electors().contains(peer.node_id())
}

/// Returns whether the peer has a copy of an entry that the node cannot read. Requests name a term and an index.
fn can_supply(peer: &RecoveringNode, node: &RecoveringNode, index: u8) -> bool {
    let entry = node.disk.log.at(index);
    !entry.is_readable() && !node.is_unlinked && !peer.is_unlinked && peer.disk.log.has_copy(index, entry.term)
}

/// Gives a follower the leader's entries up to `last`.
fn send(
    leader: &mut RecoveringNode,
    follower: &mut RecoveringNode,
    last: u8,
    setting: &ModelSetting,
) -> Result<(), CourseEnd> {
    let agreed = leader.disk.log.last_match(&follower.disk.log);
    if last > agreed {
        // A follower keeps the entries that it knows to be committed.
        if agreed < follower.disk.commit {
            return Err(CourseEnd::Refused);
        }
        follower.disk.log.truncate_after(agreed);
    }
    for index in agreed + 1..=last {
        follower.disk.log.push(*leader.disk.log.at(index));
    }
    follower.follow(leader.disk.term);
    if setting.shares_commits {
        follower.disk.commit = follower.disk.commit.max(leader.disk.commit.min(last));
    }
    if let ModelRole::Leader(matched) = &mut leader.role {
        let known = &mut matched[usize::from(follower.id) - 1];
        *known = last.max(*known);
    }
    follower.advance(setting);
    Ok(())
}
