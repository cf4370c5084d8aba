//! Reliable RDMA connections for a [`DatagramLink`](super::datagram::DatagramLink): [`RdmaCarrier`].
//!
//! **Paths.** Each lane has one queue pair per peer. The TCP link beside it is the side channel over which both ends
//! set the queue pair up, and stays open. [`crate::wire::rdma_handshake`] defines the messages, and
//! [`RdmaCarrier::poll_side_channel`] exchanges them.
//!
//! **Memory.** The lane's buffer pool is registered with the device, which reads records directly from it. A datagram
//! is a gather list of pool slices and of copies in a registered staging ring. Only headers and parts too short for a
//! separate read are copied. Small datagrams go inline. If the system refuses to register the pool, everything is
//! copied, and a notice says so. Receive slots and staging rings are registered when the device is opened, and each new
//! queue pair reuses them.
//!
//! **Threads.** The lane only posts, polls and reads events. Every other call can sleep in the kernel, and runs on a
//! setup thread: `threads.rs` has the threads, `open_device.rs` the calls, and `jobs.rs` connects both with the paths.
//!
//! **Sealing.** If the side channel is sealed, so are the datagrams: see [`crate::wire::seal::QueuePairKeys`]. They
//! are copied into the staging ring and sealed there, because the disk and other peers read the same records.
//!
//! **Receiving** uses SEND into posted slots, not RDMA WRITE WITH IMMEDIATE into a ring. A WRITE also consumes a posted
//! receive per datagram. It needs a key that lets a peer write into this process's memory at any time, even while the
//! bytes are read. It saves no copy, because both designs read the datagram in its slot. Over Soft-RoCE, p50 round
//! trips were equal for 64 bytes and 4 KiB (40 and 157 us), and 1.05 instead of 1.16 ms for 32 KiB.
//!
//! **Completions.** Each lane polls one completion queue, with room for twice the requests in flight. Only some sends
//! request a completion (`verbs/send.rs`). The completion channel, armed after an idle spin, wakes a blocked lane.
//!
//! **Failure.** An error in a completion or an event ends the path, with a notice. Destroying the queue pair releases
//! everything that it held, and a new one follows after a growing backoff. A removed device ends all paths, and is
//! reopened when it is back. [`RdmaCarrier::is_up`] shows when to use another link.
//!
//! **Limits.** The device reports its longest queue and its most gather parts per send. The constructor fails if the
//! queues exceed that; a send with more parts is partly copied.
//!
//! Registered memory counts against the memlock limit unless the process is exempt. Each lane registers its pool, and
//! for each peer 1.25 times `slots * slot_bytes`.

mod carrier;
mod connect;
mod handshake;
mod jobs;
mod notice;
mod open_device;
mod path;
mod staging;
#[cfg(test)]
mod tests;
mod threads;
mod verbs;

use std::net::IpAddr;
use std::time::Duration;

pub use self::carrier::RdmaCarrier;
pub use self::notice::{RdmaError, RdmaNotice};
use super::rdma_ports::WantedPort;
use crate::types::{LaneId, NodeId};

/// Minimum receive slots per peer.
pub const SLOTS_MIN: usize = 64;

/// Maximum receive slots per peer: slot numbers have 15 bits.
pub const SLOTS_MAX: usize = 16_384;

/// Minimum bytes per slot.
pub const SLOT_BYTES_MIN: usize = 4096;

/// Maximum bytes per slot.
pub const SLOT_BYTES_MAX: usize = 1 << 20;

/// Slots per peer beyond the credit window, for handshake datagrams, which need no credits.
const UNCREDITED_SLOTS: usize = 16;

/// Pause between attempts to reopen a lost device.
const REOPEN_PAUSE: Duration = Duration::from_secs(1);

/// Settings of an [`RdmaCarrier`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RdmaOptions {
    /// This node.
    pub node: NodeId,
    /// This node's lane.
    pub lane: LaneId,
    /// The other members.
    pub peers: Vec<NodeId>,
    /// Name of the device. `None` allows every device.
    pub device: Option<String>,
    /// Port of the device, counted from 1. Without `device`, 1 allows every port.
    pub port: u8,
    /// Index of the port's address (GID). `None` allows every index.
    pub gid_index: Option<u8>,
    /// IP address that the GID must have. `None` allows every address.
    pub address: Option<IpAddr>,
    /// IP addresses to prefer. Then come an active port, RoCE v2, and IPv4.
    pub preferred_addresses: Vec<IpAddr>,
    /// Traffic class of the packets. On RoCE v2, its upper six bits are the DSCP, and its lower two the ECN field.
    pub traffic_class: u8,
    /// Service level on InfiniBand, 0 to 15. On RoCE, its lower three bits are the priority in the VLAN tag.
    pub service_level: u8,
    /// Index of the partition key in the port's table.
    pub pkey_index: u16,
    /// Time after which the device sends an unacknowledged packet again: 4.096 us times 2 to this power, 1 to 31.
    /// Devices may wait up to four times as long. The queue pair fails after seven retransmissions.
    pub timeout: u8,
    /// Received datagrams per peer that may wait to be polled: a multiple of 64 from [`SLOTS_MIN`] to [`SLOTS_MAX`].
    pub slots: usize,
    /// Longest datagram, equal at both ends: a power of two from [`SLOT_BYTES_MIN`] to [`SLOT_BYTES_MAX`].
    pub slot_bytes: usize,
    /// Whether the side channel may be sealed. Datagrams are then shorter by the length of a tag.
    pub may_seal: bool,
    /// Time that the lane polls before it blocks. `None`: it never blocks.
    pub spin: Option<Duration>,
    /// Seed of queue pair attempt ids and first packet numbers. Must differ at every start.
    pub seed: u64,
}

impl RdmaOptions {
    /// Options with the default device and bounds that suit most clusters: 128 slots of 32 KiB.
    pub fn new(node: NodeId, lane: LaneId, peers: Vec<NodeId>, seed: u64) -> RdmaOptions {
        RdmaOptions {
            node,
            lane,
            peers,
            device: None,
            port: 1,
            gid_index: None,
            address: None,
            preferred_addresses: Vec::new(),
            traffic_class: 0,
            service_level: 0,
            pkey_index: 0,
            // 34 ms: a lost packet costs about one heartbeat, and a dead path is given up after 0.25 to 1 s.
            timeout: 13,
            slots: 128,
            slot_bytes: 32 << 10,
            may_seal: false,
            spin: Some(Duration::from_micros(50)),
            seed,
        }
    }

    fn wanted_port(&self) -> WantedPort {
        WantedPort {
            device: self.device.clone(),
            number: self.port,
            gid_index: self.gid_index,
            address: self.address,
            preferred: self.preferred_addresses.clone(),
            pkey_index: self.pkey_index,
        }
    }
}

/// Totals of a carrier since its creation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RdmaCounters {
    /// Datagrams received.
    pub datagrams_in: u64,
    /// Bytes in received datagrams.
    pub bytes_in: u64,
    /// Datagrams accepted for sending.
    pub datagrams_out: u64,
    /// Sent bytes that the device read directly from the pool.
    pub gathered_bytes: u64,
    /// Sent bytes that were copied first.
    pub copied_bytes: u64,
    /// Datagrams whose bytes went inline, within the work request.
    pub inline_sends: u64,
    /// Datagrams dropped because there was no path.
    pub lost: u64,
    /// Sends rejected as `Full`.
    pub full: u64,
    /// Sends that requested a completion. Each one also confirms all sends before it.
    pub signaled_sends: u64,
    /// Paths connected.
    pub connected: u64,
    /// Paths that broke or were closed.
    pub disconnected: u64,
    /// Completions of queue pairs that no longer exist.
    pub stale: u64,
    /// Handshake messages from unknown peers or for another lane.
    pub misaddressed: u64,
}
