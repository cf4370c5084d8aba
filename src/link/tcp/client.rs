//! State of one TCP client.

use std::net::SocketAddr;
use std::time::Duration;

use super::HANDSHAKES_MAX;
use super::stream::{BUFFER_BYTES, FramedStream, StreamError};
use crate::io::ClientId;
use crate::limits::CLIENTS_MAX;
use crate::types::{Access, StoreId, Time};

/// Silence after which a client may be disconnected: within a long frame if others wait for memory, otherwise if a new
/// client needs its place.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct TcpClient {
    pub(super) id: ClientId,
    pub(super) stream: FramedStream,
    pub(super) address: SocketAddr,
    /// The requests that it may make.
    pub(super) access: Access,
    /// Account of its principal.
    pub(super) account: usize,
    /// The handshake has succeeded.
    pub(super) open: bool,
    /// Identifies the client across its connections. 0 means unknown.
    pub(super) session: StoreId,
    /// Listed in the `TurnQueue`.
    pub(super) queued: bool,
    /// Waits for receive memory, and is not served until then.
    pub(super) stalled: bool,
    /// Has waited for memory, and gets enough for its whole frame.
    pub(super) has_priority: bool,
    /// Deadline for the hello, or for the rest of a long frame.
    pub(super) deadline: Time,
    /// Time of the last request. Within a long frame, the time when another [`BUFFER_BYTES`] had arrived.
    pub(super) received_at: Time,
    /// Bytes received since `received_at`.
    pub(super) heard_bytes: usize,
    /// Reply bytes that wait, as counted in the transport's total.
    pub(super) outgoing_bytes: usize,
    /// When the client last accepted waiting reply bytes.
    pub(super) drained_at: Time,
    /// The client has requested more records and has accepted no reply bytes since.
    pub(super) has_waiting_read: bool,
    /// When to disconnect a client that had to make room for another.
    pub(super) evicted_at: Time,
}

impl TcpClient {
    pub(super) fn is_served(&self) -> bool {
        self.open && self.evicted_at == Time::NEVER
    }

    /// Whether nothing has arrived for [`SILENCE_MAX`] and nothing is unread.
    pub(super) fn is_silent(&self, now: Time) -> bool {
        !self.stream.readable && now.since(self.received_at) >= SILENCE_MAX
    }

    pub(super) fn receive(&mut self, now: Time) -> Result<usize, StreamError> {
        let begins = !self.stream.is_mid_frame();
        let bytes = self.stream.fill()?;
        self.heard_bytes += bytes;
        // A few bytes now and then do not count as progress.
        if begins || self.heard_bytes >= BUFFER_BYTES {
            (self.received_at, self.heard_bytes) = (now, 0);
        }
        Ok(bytes)
    }
}

/// Low bits of a [`ClientId`], which hold the client's slot. The higher bits distinguish its successive clients.
pub(super) const SLOT_BITS: u32 = 16;
const _: () = assert!(CLIENTS_MAX + HANDSHAKES_MAX <= 1 << SLOT_BITS);

pub(super) fn slot_of(id: ClientId) -> usize {
    (id.0 & ((1 << SLOT_BITS) - 1)) as usize
}
