//! Frames over datagrams, shared by the links over UDP, DPDK and RDMA.
//!
//! A [`Carrier`] moves datagrams of bounded length. It may lose, duplicate, delay and reorder them. A [`DatagramLink`]
//! makes it a [`crate::io::PeerTransport`]. This module does no I/O, and also runs in the simulator.
//!
//! **Sessions.** Each end draws a random id for every session. The node with the lower id sends a hello with its id,
//! and the welcome returns the other one. Every later datagram names the id that its receiver drew. A datagram with an
//! unknown id is dropped, and the reply stops its sender from using the session any more. A welcomed session begins
//! only when a datagram names its id, so forged hellos replace nothing. Replies go to the address of the handshake,
//! whatever the source address of later datagrams.
//!
//! **MTU.** Hellos, welcomes and occasional probes are as long as the configured MTU allows. A path that does not carry
//! them is detected and reported, and the link continues with the longest datagrams that arrive.
//!
//! **End of a peer.** A peer's process has ended if the peer closes the session, or if its port is reported closed and
//! it stays silent for some milliseconds. Silence alone, a broken path or an unknown session do not prove that.
//!
//! **Frames.** A frame that fits one datagram is sent as one, and passed on in place. A longer frame is split into
//! fragments, which the receiver reassembles in bounded memory. Short frames pass between the fragments.
//!
//! **Retransmission.** Raft resends lost frames as a whole. With one datagram in a hundred lost, a frame of 700
//! fragments would never arrive. The receiver therefore requests missing fragments (nack) for as long as the sender
//! keeps the frame. It never waits for them: an incomplete frame is a lost frame. In a node, the sender keeps a
//! frame's records in the log's memory. It releases a chunk in the first poll after the log has, whatever peers do.
//! A frame of which nothing has arrived is requested by the number of its last datagram: see `repeats`.
//!
//! **Flow control.** Each datagram grants credits: the limit below which the other end may number its own datagrams.
//! The limit is a window beyond the datagrams received, so a burst never overruns a buffer. A sender without credits
//! repeats its request for more, because grants may be lost. If it may not even do that any more, it ends the session,
//! because a new one begins with fresh credits.
//!
//! **Congestion.** After a loss, fewer fragments may be in flight. Frames that fit one datagram never wait for that.
//!
//! **Hostile input.** Invalid and duplicate datagrams are counted and dropped, and no stranger can make a node allocate
//! memory. A reply costs more than the datagram that causes it. Replies to strangers, to hellos in the name of a live
//! peer, and nacks for frames that never complete are therefore rate-limited. Useless datagrams of a member shrink its
//! window for a while, and datagrams beyond the window are dropped unread. Control datagrams wait for one turn after
//! arrivals, so that no commit waits for them.

mod congestion;
mod counters;
mod flow_control;
mod handshake;
mod keyed_random;
mod link;
mod loans;
mod mtu_search;
mod notice;
mod peer;
mod reassembly;
mod receive;
mod repeats;
mod retransmit;
#[cfg(any(feature = "client", feature = "sim"))]
mod sealed;
#[cfg(test)]
pub(super) mod tests;
mod transmit;

use core::fmt;

pub use self::counters::DatagramCounters;
pub use self::link::{DatagramLink, DatagramOptions};
pub use self::notice::{CloseReason, LinkNotice};
#[cfg(any(feature = "client", feature = "sim"))]
pub use self::sealed::{DatagramSession, DialledPeer, KeyExchange, SealedCarrier};
use crate::io::Full;
use crate::types::{NodeId, Time};

/// Minimum of [`Carrier::datagram_bytes_max`].
pub const DATAGRAM_BYTES_MIN: usize = 512;

/// Minimum of [`Carrier::window`].
pub const WINDOW_MIN: usize = 32;

/// Moves datagrams. A carrier has one owner, which polls it.
pub trait Carrier {
    /// Source or destination of a datagram.
    type Address: Copy + Eq + fmt::Debug;

    /// Whether no datagram is lost, duplicated or reordered while a path is up. If so, none is kept to resend.
    const RELIABLE: bool;

    /// Returns the longest datagram that can be sent and received, in bytes.
    fn datagram_bytes_max(&self) -> usize;

    /// Returns how many datagrams of one peer fit the buffer between two polls. The peer gets as many credits.
    fn window(&self) -> usize;

    /// Passes a bounded number of events to `sink`, and returns that number. Never blocks.
    fn poll(&mut self, now: Time, sink: &mut impl FnMut(CarrierEvent<'_, Self::Address>)) -> usize;

    /// Queues one datagram, given in parts. Parts in the lane's pool may be sent without a copy: see
    /// [`crate::io::pool::BufferPool::slice_ref`]. On `Full` nothing was queued. Without a path the datagram is lost.
    fn send(&mut self, to: Self::Address, parts: &[&[u8]]) -> Result<(), Full<()>>;

    /// Starts to send what is queued.
    fn flush(&mut self);

    /// When to poll again although nothing has arrived.
    fn next_wake(&self) -> Time {
        Time::NEVER
    }

    /// Returns the address to dial a peer at, or `None` if it is not known yet. `before` is the last one.
    fn locate(&mut self, _peer: NodeId, before: Self::Address) -> Option<Self::Address> {
        Some(before)
    }
}

/// An event of a carrier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum CarrierEvent<'a, A> {
    /// A received datagram. `from` is the sender's address, as far as known.
    Datagram { from: A, bytes: &'a [u8] },
    /// No process listens at this address, so the peer's process has most likely ended. A hint, which may be forged.
    Unreachable(A),
    /// Datagrams to this address do not arrive, because of a route, a cable or a device. A hint, which says nothing
    /// about the peer's process.
    PathBroken(A),
    /// A datagram to this address was too long for the path. A hint, which the link verifies.
    TooLong(A),
    /// A path to this address has been established, so a handshake can begin at once.
    Reachable(A),
}
