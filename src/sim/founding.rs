//! The identity of the simulated cluster: greetings, its founding, and an operator who empties most of its disks.

use std::cell::RefCell;
use std::rc::Rc;

use super::disk::DiskState;
use super::environment::{Environment, NodeState};
use super::net::node_id;
use super::plan::Fault;
use super::simulator::Simulator;
use super::trace::TraceEvent;
use crate::identity::FoundingState;
use crate::identity::{PeerRecords, PeerRegistry};
use crate::lane::Lane;
use crate::raft::Role;
use crate::types::random::Random;
use crate::types::{ClusterLevel, FoundingId, Incarnation, Members, NodeId, ShardId, StoreId};
use crate::wire::founding::Origin;
use crate::wire::hello::{Extensions, HelloError};

/// Election timeouts within which a node must hear of the cluster from a running peer.
const GREETING_TIMEOUTS: u64 = 60;

/// Election timeouts for which nodes with empty disks get the chance to found a second cluster.
const TEMPTATION_TIMEOUTS: u64 = 6;

/// A node's knowledge of its peers and of its founding.
#[derive(Debug)]
pub(super) struct SimRegistry {
    records: Rc<RefCell<PeerRecords>>,
    founding: Rc<RefCell<FoundingState>>,
}

impl PeerRegistry for SimRegistry {
    fn check(&self, peer: NodeId, store: StoreId, incarnation: Incarnation) -> Result<(), HelloError> {
        self.records.check(peer, store, incarnation)
    }

    fn origin(&self) -> Origin {
        self.founding.borrow().origin()
    }

    fn level(&self) -> ClusterLevel {
        self.founding.borrow().saved.level.cluster
    }

    fn review(&self, peer: NodeId, theirs: Origin, verdict: Result<(), HelloError>) -> Result<(), HelloError> {
        self.founding.borrow_mut().review(peer, theirs, verdict)
    }

    fn rejected_by(&self, peer: NodeId, error: HelloError) {
        self.founding.borrow_mut().rejected_by(peer, error);
    }

    fn connected(&self, peer: NodeId, store: StoreId, extensions: Extensions) {
        self.records.connected(peer, store, extensions);
        self.founding.borrow_mut().connected(peer, store, extensions);
    }

    fn pin(&self, peer: NodeId) {
        self.records.pin(peer);
    }
}

impl NodeState {
    pub(super) fn peer_registry(&self) -> SimRegistry {
        SimRegistry { records: Rc::clone(&self.registry), founding: Rc::clone(&self.founding) }
    }
}

impl Environment {
    /// Lets node `here` judge the greeting of `peer`, by the rules of the production links. Returns whether it accepts.
    pub(super) fn greet(&mut self, here: usize, peer: usize) -> bool {
        let (state, registry) = (&self.nodes[peer], self.nodes[here].peer_registry());
        let (id, store, incarnation) = (node_id(peer), state.store(peer), state.incarnation());
        let verdict = registry.check(id, store, incarnation);
        // A node without a process cannot connect. Its disk may just have been replaced.
        if !state.up || !self.nodes[here].up {
            return verdict.is_ok();
        }
        let origin = state.founding.borrow().origin();
        if let Err(error) = registry.review(id, origin, verdict) {
            state.peer_registry().rejected_by(node_id(here), error);
            return false;
        }
        registry.connected(
            id,
            store,
            Extensions { incarnation, origin, shape: self.plan.shards, ..Extensions::CLIENT },
        );
        if state.backup_number.is_some() {
            self.oracle.fail(format!("node {} accepts an older copy of the directory of node {id}", here + 1));
        }
        true
    }

    /// Lets a starting process forget all that its node has not saved about the founding.
    pub(super) fn load_founding(&mut self, node: usize) {
        let peers = self.plan.members_of(node).filter(|peer| *peer != node).map(node_id).collect();
        let NodeState { founding, replacements, .. } = &self.nodes[node];
        let is_empty = *replacements > 0 && founding.borrow().saved.restored.is_none();
        founding.replace_with(|before| FoundingState::new(before.saved, is_empty, peers));
        founding.borrow_mut().saved.level.is_held = self.plan.holding_node() == Some(node);
    }

    /// Checks the members under which a record has committed.
    pub(super) fn check_founded(&mut self, shard: ShardId, members: Option<&Members>) {
        if members.is_some_and(Members::is_founding) {
            self.oracle.fail(format!("shard {shard}: a record commits before the first members have joined"));
        }
    }

    /// Replaces the disk of a stopped node by an empty one.
    pub(super) fn empty_disk(&mut self, node: usize) {
        self.oracle.reset_node(node);
        self.record_event(node, TraceEvent::Stopped { why: "its disk is replaced" });
        let state = &mut self.nodes[node];
        state.disk = DiskState::new(&self.plan);
        state.doubtful_starts = Default::default();
        (state.registry, state.founding) = Default::default();
        (state.number, state.number_at_start) = (0, 0);
    }
}

impl Simulator {
    /// Checks that all sound nodes have arrived at one founding. Some runs then lose or roll back disks.
    pub(super) fn check_founding(&mut self) {
        let until_ns = self.env.borrow().now_ns + GREETING_TIMEOUTS * self.plan.election_ns + self.plan.backlog_ns();
        if self.foundings().contains(&None) && self.env.borrow().oracle.is_on_course() {
            self.run_until(until_ns, |simulator| !simulator.foundings().contains(&None));
        }
        let foundings = self.foundings();
        let what = format!("the nodes know the foundings {foundings:?}");
        if foundings.iter().flatten().min() != foundings.iter().flatten().max() {
            return self.env.borrow_mut().oracle.fail(what);
        } else if foundings.contains(&None) {
            return self.env.borrow_mut().oracle.stall(what);
        }
        let random = &mut Random::new(self.plan.seed ^ 0x666f_756e);
        let is_plain = !self.plan.engine && !self.plan.changes_members && foundings.len() == self.plan.nodes;
        if !is_plain || self.plan.nodes == 1 || !self.env.borrow().oracle.is_on_course() {
            return;
        }
        let node = random.below(self.plan.nodes as u64) as usize;
        let is_tempted = random.chance(300_000);
        let has_joiners = self.env.borrow().nodes.iter().any(|node| node.replacements > 0);
        if is_tempted && has_joiners {
            self.unmount_all_but(node);
        } else if is_tempted {
            self.tempt_to_found(node);
        } else if self.plan.disk.corrupted_max > 0 && self.plan.net.datagrams.is_none() {
            self.roll_back_quietly(node);
        }
    }

    /// Copies a node's directory, restarts the node, and puts the copy back. No client submits, so the later run of a
    /// follower promises nothing. [`Environment::greet`] finds a peer that accepts the copy.
    fn roll_back_quietly(&mut self, node: usize) {
        self.env.borrow_mut().record_event(0, TraceEvent::Phase { name: "a quiet node gets an older copy" });
        self.hold_down(node);
        self.env.borrow_mut().nodes[node].backup = None;
        // The first fault makes the copy, and the second restores it.
        for _ in 0..2 {
            self.inject_fault(Fault::Rollback, node);
            self.release(node);
            let until_ns = self.env.borrow().now_ns + 2 * self.plan.election_ns;
            self.run_until(until_ns, |_| false);
        }
    }

    fn foundings(&self) -> Vec<Option<FoundingId>> {
        let env = self.env.borrow();
        let sound = env.nodes.iter().filter(|node| node.up && !node.disk.corrupted);
        sound.map(|node| node.founding.borrow().saved.founding).collect()
    }

    /// Starts all other nodes with empty directories. They elect nobody, with or without the survivor.
    fn unmount_all_but(&mut self, survivor: usize) {
        self.env.borrow_mut().record_event(0, TraceEvent::Phase { name: "all nodes but one lack their volumes" });
        for node in 0..self.plan.nodes {
            self.hold_down(node);
            if node != survivor {
                self.env.borrow_mut().give_empty_directory(node);
            }
        }
        self.env.borrow_mut().empty_network();
        let others = (0..self.plan.nodes).filter(|node| *node != survivor);
        let is_alone = self.plan.voters == 1 && survivor == 0;
        for starting in [others.collect(), Vec::from_iter((!is_alone).then_some(survivor))] {
            for node in starting {
                self.release(node);
            }
            let until_ns = self.env.borrow().now_ns + TEMPTATION_TIMEOUTS * self.plan.election_ns;
            let leads = |lane: &Lane<_>| lane.status(ShardId(0)).is_some_and(|status| status.role == Role::Leader);
            if self.run_until(until_ns, |simulator| simulator.lanes.iter().flatten().any(leads)) {
                return self.env.borrow_mut().oracle.fail("nodes with empty directories elect a leader".to_owned());
            }
        }
    }

    /// Formats the disks of all other nodes as first members, as Mako's drop-in does, and starts them after each has
    /// met the survivor. The oracle finds a second leader of a term, or a second entry at an index.
    fn tempt_to_found(&mut self, survivor: usize) {
        let others: Vec<usize> = (0..self.plan.nodes).filter(|node| *node != survivor).collect();
        let known = self.env.borrow().nodes[survivor].registry.borrow().clone();
        if others.iter().any(|node| known.pinned(node_id(*node)).is_none()) {
            return;
        }
        self.env.borrow_mut().record_event(0, TraceEvent::Phase { name: "all nodes but one lose their disks" });
        for &node in &others {
            self.hold_down(node);
            let env = &mut *self.env.borrow_mut();
            env.empty_disk(node);
            (env.nodes[node].is_formatted_again, env.nodes[node].excluded) = (true, true);
        }
        for &node in &others {
            self.release(node);
            let until_ns =
                self.env.borrow().now_ns + GREETING_TIMEOUTS * self.plan.election_ns + self.plan.backlog_ns();
            if !self.run_until(until_ns, |simulator| simulator.env.borrow().nodes[node].founding.borrow().saved.exists)
            {
                return self.env.borrow_mut().oracle.fail(format!("node {} never hears of its cluster", node + 1));
            }
            self.hold_down(node);
        }
        self.hold_down(survivor);
        for &node in &others {
            self.release(node);
        }
        let until_ns = self.env.borrow().now_ns + TEMPTATION_TIMEOUTS * self.plan.election_ns;
        self.run_until(until_ns, |_| false);
    }

    /// Stops a node, so that no start that was scheduled earlier has an effect.
    pub(super) fn hold_down(&mut self, node: usize) {
        self.stop(node, "stopped by the operator", false);
        self.env.borrow_mut().nodes[node].unrecoverable = true;
    }

    pub(super) fn release(&mut self, node: usize) {
        self.env.borrow_mut().nodes[node].unrecoverable = false;
        self.start(node);
    }
}
