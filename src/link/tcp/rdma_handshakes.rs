//! RDMA handshake messages, which travel over the TCP link beside Raft frames.

use std::collections::VecDeque;

use super::TcpLink;
use super::stream::StreamError;
use crate::io::Full;
use crate::limits::VOTERS_MAX;
use crate::types::NodeId;
use crate::wire::rdma_handshake::RdmaHandshake;

/// Handshake messages that may wait to be fetched. More of them displace the oldest, which their senders retry.
pub const RDMA_HANDSHAKES_MAX: usize = 8 * VOTERS_MAX;

/// Decodes a handshake message and appends it to `waiting`.
pub(super) fn receive(
    waiting: &mut VecDeque<(NodeId, RdmaHandshake)>,
    from: NodeId,
    frame: &[u8],
) -> Result<(), StreamError> {
    let handshake = RdmaHandshake::decode(frame).map_err(StreamError::Malformed)?;
    if waiting.len() == RDMA_HANDSHAKES_MAX {
        waiting.pop_front();
    }
    waiting.push_back((from, handshake));
    Ok(())
}

impl TcpLink {
    /// Returns the next received handshake message and its sender.
    pub fn next_rdma_handshake(&mut self) -> Option<(NodeId, RdmaHandshake)> {
        self.rdma_handshakes.pop_front()
    }

    /// Sends a handshake message. It is lost if the peer is not connected. On `Full` nothing was sent.
    pub fn send_rdma_handshake(&mut self, to: NodeId, handshake: &RdmaHandshake) -> Result<(), Full<()>> {
        self.send_frame(to, &[&handshake.encode()]).unwrap_or(Ok(()))
    }

    /// Returns the number of the current connection with `peer`, from 1. Each handshake message belongs to one.
    pub fn connection_number(&self, peer: NodeId) -> Option<u64> {
        self.peers.iter().find(|known| known.id == peer && known.up.is_some()).map(|known| known.connections)
    }

    /// Whether the current connection with `peer` is sealed.
    pub fn is_sealed(&self, peer: NodeId) -> bool {
        let slot = self.peers.iter().find(|known| known.id == peer).and_then(|known| known.up);
        slot.and_then(|slot| self.slots[slot].as_ref()).is_some_and(|connection| connection.stream.is_sealed())
    }

    /// Whether a connection with this peer is up.
    pub fn is_up(&self, peer: NodeId) -> bool {
        self.peers.iter().any(|known| known.id == peer && known.up.is_some())
    }
}
