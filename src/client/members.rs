//! The members that the client knows: those that its caller has configured, and those that nodes have reported since.
//! Members change while the cluster runs, so the client subscribes to their addresses over every connection.

use core::time::Duration;

use super::connection_slot::ConnectionSlot;
use super::{Client, ClientError, SubmitOutcome};
use crate::address::Address;
use crate::types::{LaneId, NodeId, NodeSet, ShardId};
use crate::wire::client as wire;
use crate::wire::hello::Versions;

impl Client {
    /// Returns all members that the client knows, with the addresses of their lane 0. The configured ones come first.
    /// Nodes report further ones shortly after the client has connected.
    pub fn known_members(&self) -> &[(NodeId, Address)] {
        &self.options.members
    }

    /// Returns the versions that a node supports, if this client has connected to it.
    pub fn versions(&self, node: NodeId) -> Option<Versions> {
        self.slots[self.slot_index(self.member_index(node).ok()?, LaneId(0))].versions
    }

    /// Starts to give a shard these voters and learners, unless another change is in progress there. Returns whether it
    /// has them. Repeat the call until it does.
    ///
    /// # Errors
    /// If no leader answers within `timeout`, or the leader finds the members invalid or refuses them.
    pub fn align_members(
        &mut self,
        shard: ShardId,
        voters: NodeSet,
        learners: NodeSet,
        timeout: Duration,
    ) -> Result<bool, ClientError> {
        match self.request_members(shard, (voters, learners), timeout) {
            Ok((_, status)) => Ok(status.is_settled),
            Err(ClientError::Rejected { outcome: SubmitOutcome::Busy(_) | SubmitOutcome::Stopping, .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    pub(super) fn member_index(&self, node: NodeId) -> Result<usize, ClientError> {
        let at = self.options.members.iter().position(|(id, _)| *id == node);
        at.ok_or(ClientError::NoSuchMember(node))
    }

    /// Returns the position of the slot for one lane of a member. Slots never move, because epoll and requests refer to
    /// them.
    pub(super) fn slot_index(&self, member: usize, lane: LaneId) -> usize {
        self.submitter.slot_index(member, lane)
    }

    /// Returns the highest number of lanes that the client has believed so far.
    pub(super) fn slots_per_member(&self) -> u16 {
        (self.slots.len() / self.options.members.len()) as u16
    }

    pub(super) fn add_slots(&mut self, member: usize, lanes: core::ops::Range<u16>) {
        for lane in lanes {
            self.submitter.add_slot(member, self.options.members[member].0);
            self.slots.push(ConnectionSlot::new(member, LaneId(lane), self.options.members[member].1.clone()));
        }
    }

    /// Whether the slot's member has an address that has not failed.
    pub(super) fn has_other_address(&self, at: usize) -> bool {
        self.view.lock().addresses(self.slots[at].member).has_untried()
    }

    /// Gives slots to the members that have entered the view.
    pub(super) fn follow_view(&mut self) {
        let version = self.view.version();
        if core::mem::replace(&mut self.view_version, version) == version {
            return;
        }
        let lanes = self.slots_per_member();
        let known = core::mem::replace(&mut self.options.members, self.view.members()).len();
        for member in known..self.options.members.len() {
            self.add_slots(member, 0..lanes);
        }
    }

    /// Adds the members and addresses that the member `reporter` has reported.
    pub(super) fn learn_addresses(&mut self, reporter: usize, list: &str) -> Result<(), String> {
        self.has_learnt_addresses = true;
        for (node, address) in wire::decode_addresses(list).flatten() {
            let invalid = |error: String| format!("it sent invalid data: {error}");
            self.view.on_reported(reporter, node, address.parse().map_err(invalid)?);
        }
        self.follow_view();
        Ok(())
    }
}
