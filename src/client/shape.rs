//! The cluster's numbers of lanes and shards. A node with a wrong configuration states other numbers than its peers.
//!
//! Peers reject such a node, so it never learns the cluster's founding. A node that states a founding therefore speaks
//! for a majority. Without such a node, the client believes the numbers that most nodes state.

use std::time::Instant;

use super::Client;
use super::discovery::UNKNOWN_NODE;
use super::options::RETRY_PAUSE;
use crate::types::LaneId;
use crate::wire::hello::Welcome;

impl Client {
    /// Counts a node's welcome, and takes its numbers if they have the most support. Fails if they have not.
    pub(super) fn check_shape(&mut self, welcome: Welcome) -> Result<(), String> {
        self.welcomes.insert(welcome.node, welcome);
        let Welcome { lanes, shards, .. } = welcome;
        if self.support(lanes, shards) > self.support(self.lanes, self.shards) {
            self.set_shape(lanes, shards);
        }
        if (lanes, shards) != (self.lanes, self.shards) {
            return Err(self.describe_other_shape(lanes, shards));
        }
        Ok(())
    }

    /// Returns whether a node has stated in its welcome that the cluster has `engine.bundles`.
    #[cfg(feature = "node")]
    pub(crate) fn has_bundles(&self, node: crate::types::NodeId) -> bool {
        let shape = self.welcomes.get(&node).map_or(0, |welcome| welcome.extensions.shape);
        crate::wire::settings::ClusterSettings::shape_has_bundles(shape)
    }

    /// Waits a moment for further nodes, if the nodes that have greeted may be a minority with a wrong configuration.
    pub(super) fn await_majority(&mut self, until: Instant) {
        let until = until.min(Instant::now() + self.options.connect_timeout.min(self.options.deadline / 4));
        while self.is_shape_in_doubt() && Instant::now() < until {
            let now = Instant::now();
            for member in 0..self.options.members.len() {
                self.ensure_open(member, LaneId(0), now);
            }
            self.write_all(now);
            self.poll_io(until.min(now + RETRY_PAUSE));
        }
    }

    /// Returns whether the cluster is for an engine, because it has `engine.streams`.
    pub fn has_streams(&self) -> bool {
        let stated = self.welcomes.values().map(|welcome| welcome.extensions);
        stated.max_by_key(|stated| stated.origin.founding.is_some()).is_some_and(|stated| stated.shape >> 31 == 1)
    }

    fn is_shape_in_doubt(&self) -> bool {
        let (is_founded, nodes) = self.support(self.lanes, self.shards);
        let is_discovering = self.member_index(UNKNOWN_NODE).is_ok();
        if is_founded || is_discovering {
            return false;
        }
        let mut first_lanes = self.slots.iter().filter(|slot| slot.lane == LaneId(0));
        let is_any_unheard = first_lanes.any(|slot| slot.node.is_none() && slot.failures == 0);
        !self.has_learnt_addresses || is_any_unheard && 2 * nodes <= self.options.members.len()
    }

    /// Returns whether a node with these numbers states a founding, and how many nodes have these numbers.
    fn support(&self, lanes: u16, shards: u32) -> (bool, usize) {
        let agreeing = self.welcomes.values().filter(|welcome| (welcome.lanes, welcome.shards) == (lanes, shards));
        (agreeing.clone().any(|welcome| welcome.extensions.origin.founding.is_some()), agreeing.count())
    }

    /// Changes the numbers, and closes the connections to the nodes with the former numbers.
    fn set_shape(&mut self, lanes: u16, shards: u32) {
        let former_lanes = core::mem::replace(&mut self.lanes, lanes);
        let former_shards = core::mem::replace(&mut self.shards, shards);
        for at in 0..self.slots.len() {
            if self.slots[at].is_ready() {
                self.close(at, self.describe_other_shape(former_lanes, former_shards), Instant::now());
            }
        }
        for lane in self.slots_per_member()..lanes {
            for member in 0..self.options.members.len() {
                self.add_slots(member, lane..lane + 1);
            }
        }
        self.submitter.set_lanes(lanes);
        self.submitter.set_shards(shards);
    }

    fn describe_other_shape(&self, lanes: u16, shards: u32) -> String {
        format!("it has {lanes} lanes and {shards} shards where others have {} and {}", self.lanes, self.shards)
    }
}
