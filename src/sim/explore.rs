//! Explores every course of a small cluster up to a number of steps, with timeouts at any moment. Messages are lost,
//! duplicated and reordered, and crashes keep any prefix of the writes in flight.
//!
//! A lost message is one that is never delivered, so loss needs no step. Timeouts can happen at every step.
//!
//! From an empty cluster, a few steps do not even elect a leader. Explorations therefore also start from later states,
//! which a fixed course of steps has reached.

use std::collections::BTreeMap;
use std::fmt::{Debug, Write};
use std::rc::Rc;

use super::model::ModelNode;
use super::path_history::PathHistory;
use crate::log::NamedMembers;
use crate::raft::{Input, Message, Role};
use crate::types::random::mix;
use crate::types::{NodeId, NodeSet};

/// The result of an exploration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exploration {
    /// Distinct states.
    pub states: u64,
    /// Steps taken between states.
    pub steps: u64,
    /// States with a committed entry.
    pub committed: u64,
    /// States with a leader.
    pub led: u64,
    /// The length of the longest course.
    pub depth: u32,
}

/// The remaining number of steps of each kind. Deliveries and completed writes are unlimited.
#[derive(Clone, Copy, Debug)]
struct FaultBudget {
    proposals: u32,
    duplicates: u32,
    crashes: u32,
    timeouts: u32,
    drops: u32,
}

#[derive(Clone, Debug)]
struct InFlightMessage {
    from: usize,
    to: usize,
    message: Message,
    /// The members that the entries of an append name.
    members: Vec<NamedMembers>,
    fingerprint: Fingerprint,
}

#[derive(Clone)]
struct ClusterState {
    /// Shared with neighbouring states, in which most nodes are the same.
    nodes: Vec<(Rc<ModelNode>, Fingerprint)>,
    /// A set, ordered by fingerprint. Equal messages are stored once and may be delivered twice.
    messages: Vec<InFlightMessage>,
    budget: FaultBudget,
    /// The voters that the cluster is to have, if they change.
    target: Option<NodeSet>,
}

#[derive(Clone, Copy, Debug)]
enum Transition {
    TimeOut(usize),
    Propose(usize),
    ChangeVoters(usize),
    Written(usize),
    DropCommitted(usize),
    Deliver { message: usize, duplicate: bool },
    Crash { node: usize, kept: usize },
}

struct Explorer {
    budget: FaultBudget,
    /// The number of steps that were explored from each state, plus one.
    seen: BTreeMap<Fingerprint, u32>,
    path: Vec<Transition>,
    explored: Exploration,
}

/// A fixed course. Explorations start from its states.
#[derive(Clone)]
struct Preparation {
    state: ClusterState,
    history: PathHistory,
}

/// Explores all courses of `depth` steps of three nodes with two proposals, from an empty cluster and from one that has
/// just elected its first leader.
///
/// # Errors
/// The first course that violates an invariant.
pub fn explore(depth: u32) -> Result<Exploration, String> {
    let mut explorer = Explorer::new(FaultBudget { proposals: 2, duplicates: 1, crashes: 1, timeouts: 3, drops: 0 });
    let mut cluster = Preparation::new(3, None);
    explorer.explore("an empty cluster", &cluster, depth)?;
    cluster.run(&[Transition::TimeOut(0)], 0, &[1], Some(Role::Leader))?;
    explorer.explore("the first election", &cluster, depth)?;
    Ok(explorer.finish())
}

/// Explores all courses of `depth` steps in which a fourth node replaces a follower or the leader of three nodes.
///
/// Starts when the new voter has caught up, when a step of the change has begun, and during elections in which only
/// some nodes know of that step. A leader that is replaced transfers leadership in place of the last step.
///
/// # Errors
/// The first course that violates an invariant.
pub fn explore_change(depth: u32) -> Result<Exploration, String> {
    use Transition::{ChangeVoters, TimeOut};
    let mut explorer = Explorer::new(FaultBudget { proposals: 0, duplicates: 1, crashes: 1, timeouts: 1, drops: 0 });
    for target in [[1, 2, 4], [2, 3, 4]] {
        let mut cluster = Preparation::new(4, Some(target.map(NodeId).into_iter().collect()));
        cluster.run(&[TimeOut(0)], 0, &[1, 2], None)?;
        // The new voter receives the log, and then proves that it keeps up.
        cluster.run(&[ChangeVoters(0)], 0, &[1, 2, 3], None)?;
        cluster.run(&[ChangeVoters(0)], 0, &[1, 2, 3], None)?;
        explorer.explore("a new voter that has caught up", &cluster, depth)?;
        for step in ["the joint step", "the last step"] {
            let last = cluster.state.nodes[0].0.raft.last();
            cluster.run(&[ChangeVoters(0)], 0, &[], None)?;
            let leader = &cluster.state.nodes[0].0.raft;
            assert!(leader.last() > last || leader.transfer_target().is_some(), "{step} does not begin");
            explorer.explore(step, &cluster, depth)?;
            let ignorant = cluster.elect(2, [1, 3], Role::Leader)?;
            explorer.explore(&format!("a new leader that lacks {step}"), &ignorant, depth)?;
            cluster.run(&[], 0, &[3], None)?;
            let informed = cluster.elect(3, [1, 2], Role::Candidate)?;
            explorer.explore(&format!("a candidate that has {step}"), &informed, depth)?;
            cluster.run(&[], 0, &[1, 2, 3], None)?;
        }
    }
    Ok(explorer.finish())
}

/// Explores all courses of `depth` steps of three nodes that drop committed entries.
///
/// Starts when a former leader has a conflicting entry between its own base and its successor's, and when a leader's
/// base arrives late.
///
/// # Errors
/// The first course that violates an invariant.
pub fn explore_bases(depth: u32) -> Result<Exploration, String> {
    use Transition::{DropCommitted, Propose, TimeOut};
    let mut explorer = Explorer::new(FaultBudget { proposals: 0, duplicates: 0, crashes: 1, timeouts: 1, drops: 1 });
    let mut cluster = Preparation::new(3, None);
    cluster.run(&[TimeOut(0)], 0, &[1, 2], None)?;

    cluster.run(&[DropCommitted(0), Propose(0)], 0, &[], None)?;
    cluster.state.messages.clear();
    let mut cluster = cluster.elect(1, [2, 2], Role::Leader)?;
    cluster.run(&[], 1, &[2], None)?;
    // The first timeout sends a commit notice, and the second a heartbeat with the base.
    cluster.run(&[DropCommitted(1), TimeOut(1), TimeOut(1)], 1, &[2], None)?;
    assert!(cluster.state.messages.iter().any(InFlightMessage::is_base), "no base is in transit");
    explorer.explore("a conflict between two bases", &cluster, depth)?;

    cluster.run(&[], 1, &[0], None)?;
    cluster.run(&[Propose(1)], 1, &[0], None)?;
    explorer.explore("a late base", &cluster, depth)?;
    Ok(explorer.finish())
}

impl InFlightMessage {
    fn is_base(&self) -> bool {
        matches!(self.message, Message::Append { is_beginning: true, .. })
    }
}

impl Preparation {
    /// Starts nodes of which the first three are voters.
    fn new(nodes: usize, target: Option<NodeSet>) -> Preparation {
        let nodes = (0..nodes).map(|id| ModelNode::new(id, 3)).map(|node| (Rc::new(node.clone()), fingerprint(&node)));
        let plenty = u32::MAX;
        let budget = FaultBudget { proposals: plenty, duplicates: 0, crashes: plenty, timeouts: plenty, drops: plenty };
        let state = ClusterState { nodes: nodes.collect(), messages: Vec::new(), budget, target };
        Preparation { state, history: PathHistory::default() }
    }

    /// Restarts two nodes, which then know no leader. Lets a third one campaign with them until it has this role.
    fn elect(&self, candidate: usize, voters: [usize; 2], role: Role) -> Result<Preparation, String> {
        let [first, second] = voters.map(|node| Transition::Crash { node, kept: 0 });
        let mut election = self.clone();
        election.run(&[first, second, Transition::TimeOut(candidate)], candidate, &voters, Some(role))?;
        Ok(election)
    }

    /// Takes these steps. Then completes writes and delivers messages between one node and some others, until that node
    /// has the role or nothing is left to do. Bases stay in transit.
    fn run(&mut self, steps: &[Transition], hub: usize, others: &[usize], role: Option<Role>) -> Result<(), String> {
        let mut steps = steps.iter().copied();
        for _ in 0..200 {
            let ClusterState { nodes, messages, .. } = &self.state;
            let step = steps.next().or_else(|| {
                if Some(nodes[hub].0.raft.role()) == role {
                    return None;
                }
                let has_writes = |node: &usize| nodes[*node].0.has_writes();
                let is_between = |sent: &InFlightMessage| {
                    sent.from == hub && others.contains(&sent.to) || sent.to == hub && others.contains(&sent.from)
                };
                let message = messages.iter().position(|sent| is_between(sent) && !sent.is_base());
                let delivery = message.map(|message| Transition::Deliver { message, duplicate: false });
                others.iter().copied().chain([hub]).find(has_writes).map(Transition::Written).or(delivery)
            });
            let Some(step) = step else { break };
            apply(&mut self.state, step);
            self.history.check(self.state.models()).map_err(|why| format!("{why}, before an exploration"))?;
        }
        let reached = self.state.nodes[hub].0.raft.role();
        assert!(role.is_none_or(|role| role == reached), "node {} is a {reached:?}, not a {role:?}", hub + 1);
        Ok(())
    }
}

impl ClusterState {
    fn models(&self) -> impl Iterator<Item = &ModelNode> + Clone {
        self.nodes.iter().map(|(node, _)| &**node)
    }
}

impl Explorer {
    fn new(budget: FaultBudget) -> Explorer {
        Explorer { budget, seen: BTreeMap::new(), path: Vec::new(), explored: Exploration::default() }
    }

    fn explore(&mut self, start: &str, from: &Preparation, depth: u32) -> Result<(), String> {
        let state = ClusterState { budget: self.budget, ..from.state.clone() };
        self.visit(&state, &from.history, depth).map_err(|why| format!("{why}, from {start}"))
    }

    fn finish(self) -> Exploration {
        Exploration { states: self.seen.len() as u64, ..self.explored }
    }

    fn visit(&mut self, state: &ClusterState, history: &PathHistory, depth: u32) -> Result<(), String> {
        let key = state_fingerprint(state, history);
        let looked_at = self.seen.entry(key).or_insert(0);
        if *looked_at > depth {
            return Ok(());
        }
        let new = *looked_at == 0;
        *looked_at = depth + 1;
        if new {
            self.explored.committed += u64::from(history.has_committed());
            self.explored.led += u64::from(state.models().any(|node| node.raft.role() == Role::Leader));
        }
        self.explored.depth = self.explored.depth.max(self.path.len() as u32);
        if depth == 0 {
            return Ok(());
        }
        for step in steps(state) {
            let mut next = state.clone();
            let mut history = history.clone();
            apply(&mut next, step);
            self.path.push(step);
            self.explored.steps += 1;
            history.check(next.models()).map_err(|why| format!("{why}, after {:?}", self.path))?;
            self.visit(&next, &history, depth - 1)?;
            self.path.pop();
        }
        Ok(())
    }
}

fn steps(state: &ClusterState) -> Vec<Transition> {
    let ClusterState { nodes, messages, budget, target } = state;
    let mut steps = Vec::new();
    for message in 0..messages.len() {
        steps.push(Transition::Deliver { message, duplicate: false });
        if budget.duplicates > 0 {
            steps.push(Transition::Deliver { message, duplicate: true });
        }
    }
    for (node, (state, _)) in nodes.iter().enumerate() {
        if state.has_writes() {
            steps.push(Transition::Written(node));
        }
        if budget.timeouts > 0 {
            steps.push(Transition::TimeOut(node));
        }
        if budget.proposals > 0 && state.raft.role() == Role::Leader {
            steps.push(Transition::Propose(node));
        }
        if target.is_some() && state.raft.role() == Role::Leader {
            steps.push(Transition::ChangeVoters(node));
        }
        if budget.drops > 0 && state.can_drop() {
            steps.push(Transition::DropCommitted(node));
        }
        if budget.crashes > 0 {
            steps.push(Transition::Crash { node, kept: 0 });
            if state.has_writes() {
                steps.push(Transition::Crash { node, kept: 1 });
            }
        }
    }
    steps
}

fn apply(state: &mut ClusterState, step: Transition) {
    let ClusterState { nodes, messages, budget, target } = state;
    let from = match step {
        Transition::TimeOut(node)
        | Transition::Propose(node)
        | Transition::ChangeVoters(node)
        | Transition::Written(node)
        | Transition::DropCommitted(node)
        | Transition::Crash { node, .. } => node,
        Transition::Deliver { message, .. } => messages[message].to,
    };
    let (node, node_fingerprint) = &mut nodes[from];
    let node = Rc::make_mut(node);
    let sent = match step {
        Transition::TimeOut(_) => {
            budget.timeouts -= 1;
            node.time_out()
        }
        Transition::Propose(_) => {
            budget.proposals -= 1;
            node.propose()
        }
        Transition::ChangeVoters(_) => node.change_voters(target.unwrap_or_default()),
        Transition::Written(_) => node.complete_write(),
        Transition::DropCommitted(_) => {
            budget.drops -= 1;
            node.drop_committed()
        }
        Transition::Deliver { message, duplicate } => {
            let received = if duplicate {
                budget.duplicates -= 1;
                messages[message].clone()
            } else {
                messages.remove(message)
            };
            let InFlightMessage { from, message, members, .. } = received;
            node.step(Input::Peer { from: NodeId(from as u32 + 1), message }, &members)
        }
        Transition::Crash { kept, .. } => {
            budget.crashes -= 1;
            node.crash(kept);
            Vec::new()
        }
    };
    *node_fingerprint = fingerprint(&*node);
    for (to, message) in sent {
        let to = to.0 as usize - 1;
        let fingerprint = fingerprint(&(from, to, message));
        if let Err(place) = messages.binary_search_by_key(&fingerprint, |sent| sent.fingerprint) {
            let members = node.members_in(&message);
            messages.insert(place, InFlightMessage { from, to, message, members, fingerprint });
        }
    }
}

/// A fingerprint of everything observable in a state.
fn state_fingerprint(state: &ClusterState, history: &PathHistory) -> Fingerprint {
    let mut all = fingerprint(&(state.budget, history));
    let nodes = state.nodes.iter().map(|(_, print)| *print);
    for (first, second) in nodes.chain(state.messages.iter().map(|sent| sent.fingerprint)) {
        all = (mix(all.0 ^ first), mix(all.1.wrapping_add(second)));
    }
    all
}

/// Two hashes that identify a value.
type Fingerprint = (u64, u64);

fn fingerprint(value: &dyn Debug) -> Fingerprint {
    let mut text = String::with_capacity(4096);
    write!(text, "{value:?}").expect("a string has room");
    text.extend(std::iter::repeat_n(' ', text.len().next_multiple_of(8) - text.len()));
    let (words, _) = text.as_bytes().as_chunks();
    words.iter().fold((1, 2), |(first, second), word| {
        let word = u64::from_le_bytes(*word);
        (mix(first ^ word), (second ^ word).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(29))
    })
}
