//! The connection to one peer.

use std::collections::VecDeque;

use super::handshake::PathHandshake;
use super::notice::RdmaError;
use super::open_device::QueuePairOrder;
use super::verbs::{QueuePair, WorkCompletion};
use crate::types::NodeId;
use crate::wire::rdma_handshake::{HandshakeMessage, RejectReason};

/// Maximum handshake messages that wait for the side channel. The oldest is dropped, as all are repeated.
const OUTGOING_MAX: usize = 8;

#[derive(Debug)]
pub(super) struct PeerPath {
    pub(super) peer: NodeId,
    pub(super) handshake: PathHandshake,
    /// `None` also while a setup thread has the queue pair.
    pub(super) queue_pair: Option<QueuePair>,
    /// Identifies the current queue pair. It rises when one is given up.
    pub(super) generation: u32,
    /// Unfinished jobs of the setup threads for this path.
    pub(super) jobs: usize,
    /// The queue pair to create once there are no jobs. A path thus occupies one thread, and one set of buffers.
    pub(super) order: Option<QueuePairOrder>,
    /// Completions of the current queue pair that came while a setup thread had it.
    pub(super) early: VecDeque<WorkCompletion>,
    /// Whether the side channel is sealed, and thus the datagrams.
    pub(super) is_sealed: bool,
    /// Whether the current queue pair has received a datagram.
    pub(super) has_received: bool,
    pub(super) last_rejection: Option<RejectReason>,
    /// Last reported reason why a queue pair could not be created.
    pub(super) last_error: Option<RdmaError>,
    pub(super) outgoing: VecDeque<HandshakeMessage>,
}

impl PeerPath {
    pub(super) fn new(peer: NodeId, is_initiator: bool) -> PeerPath {
        PeerPath {
            peer,
            handshake: PathHandshake::new(is_initiator),
            queue_pair: None,
            generation: 0,
            jobs: 0,
            order: None,
            early: VecDeque::new(),
            is_sealed: false,
            has_received: false,
            last_rejection: None,
            last_error: None,
            outgoing: VecDeque::with_capacity(OUTGOING_MAX),
        }
    }

    pub(super) fn send(&mut self, message: HandshakeMessage) {
        if self.outgoing.len() == OUTGOING_MAX {
            self.outgoing.pop_front();
        }
        self.outgoing.push_back(message);
    }

    /// Gives up the current queue pair, wherever it is. Returns it if the lane has it.
    pub(super) fn abandon(&mut self) -> Option<QueuePair> {
        self.generation = self.generation.wrapping_add(1);
        (self.order, self.has_received) = (None, false);
        self.early.clear();
        self.queue_pair.take()
    }

    pub(super) fn connected_queue_pair(&mut self) -> Option<&mut QueuePair> {
        if self.handshake.is_connected() { self.queue_pair.as_mut() } else { None }
    }
}
