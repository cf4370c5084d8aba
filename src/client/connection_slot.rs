//! The place of one connection, which outlives each attempt to connect.

use super::connection::{ConnectionState, NodeConnection};
use super::connection_end::CloseCause;
use super::submitter::RequestSink;
use crate::address::Address;
use crate::types::{LaneId, NodeId};
use crate::wire::client as wire;
use crate::wire::hello::Versions;

/// State of the connection to one lane of one node.
#[derive(Debug)]
pub(super) struct ConnectionSlot {
    pub(super) member: usize,
    pub(super) lane: LaneId,
    /// The address of the member's lane 0 at the last attempt to connect.
    pub(super) address: Address,
    pub(super) connection: Option<NodeConnection>,
    pub(super) failures: u64,
    pub(super) last_error: String,
    /// The cause of the last failure.
    pub(super) last_cause: CloseCause,
    /// The versions that the node has stated in its last greeting.
    pub(super) versions: Option<Versions>,
    /// The id that the node has stated in its last greeting.
    pub(super) node: Option<NodeId>,
}

impl ConnectionSlot {
    pub(super) fn new(member: usize, lane: LaneId, address: Address) -> ConnectionSlot {
        ConnectionSlot {
            member,
            lane,
            address,
            connection: None,
            failures: 0,
            last_error: String::new(),
            last_cause: CloseCause::Other,
            versions: None,
            node: None,
        }
    }

    /// Whether the node has answered the greeting.
    pub(super) fn is_ready(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.state == ConnectionState::Ready)
    }
}

impl RequestSink for Vec<ConnectionSlot> {
    fn has_room(&self, slot: usize) -> bool {
        self[slot].connection.as_ref().is_some_and(NodeConnection::has_room)
    }

    fn push(&mut self, slot: usize, request: &wire::Request<'_>, payload: &[u8]) -> u64 {
        let connection = self[slot].connection.as_mut().expect("the submitter uses only connected slots");
        connection.push(request, payload);
        connection.last_frame()
    }

    fn sent_frames(&self, slot: usize) -> u64 {
        self[slot].connection.as_ref().map_or(0, NodeConnection::sent_frames)
    }
}
