//! Errors and notices of a carrier, worded for operators.

use std::fmt;
use std::net::Ipv6Addr;

use super::handshake::PathCloseReason;
use super::verbs::VerbError;
use crate::types::NodeId;
use crate::wire::rdma_handshake::{QueuePairInfo, RejectReason};

/// Reason why a carrier cannot open its device, with advice where a remedy is known.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RdmaError(pub String);

impl RdmaError {
    pub(super) fn from_verb(error: &VerbError) -> RdmaError {
        let advice = match error.call {
            // This call fails if the process may not lock that much memory, or if memory is short.
            "ibv_reg_mr" => "; raise the memlock limit (ulimit -l, LimitMEMLOCK=), or lower rdma.slots",
            "ibv_get_device_list" => "; load the kernel modules: ib_uverbs and the driver of the device",
            "load libibverbs" => "; install it and its drivers: apt-get install libibverbs1 ibverbs-providers",
            _ => "",
        };
        RdmaError(format!("{error}{advice}"))
    }

    /// Describes the failure to connect the queue pair `from` to the peer's queue pair `to`.
    pub(super) fn from_connect(error: &VerbError, from: &QueuePairInfo, to: &QueuePairInfo) -> RdmaError {
        let [from, to] = [from, to].map(|end| Ipv6Addr::from(end.gid).to_canonical());
        RdmaError(format!("{error}; check that {from} reaches {to}: cables, VLANs, and rdma.address on both nodes"))
    }
}

/// An event that an operator should see. The carrier itself prints nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RdmaNotice {
    /// The device was opened.
    Opened {
        /// Name of the device.
        device: String,
        /// Port number, from 1.
        port: u8,
        /// The port's address.
        gid: [u8; 16],
        /// Whether the port is up.
        active: bool,
    },
    /// The pool's memory cannot be registered, so records are copied before they are sent.
    PoolNotRegistered(RdmaError),
    /// A queue pair was connected.
    Connected {
        /// The node at the other end.
        peer: NodeId,
    },
    /// A connected path ended.
    Disconnected {
        /// The node at the other end.
        peer: NodeId,
        /// Reason, in words.
        why: String,
    },
    /// The peer rejected the offered queue pair.
    Rejected {
        /// The node that rejected it.
        peer: NodeId,
        /// Its reason.
        reason: RejectReason,
    },
    /// Creating or connecting a queue pair failed. Reported once per reason.
    QueuePairFailed {
        /// The node that it was for.
        peer: NodeId,
        /// The failed call, with advice.
        why: RdmaError,
    },
    /// The device is gone. The carrier tries to reopen it.
    DeviceLost {
        /// Name of the device.
        device: String,
        /// Evidence that it is gone.
        why: String,
    },
    /// Reopening the device failed. Reported once per reason.
    DeviceNotFound(RdmaError),
    /// The port went down or came up.
    PortState {
        /// Whether the port is up.
        up: bool,
    },
    /// The port's address or packet size changed. New queue pairs use the new values.
    PortChanged {
        /// The port's new address.
        gid: [u8; 16],
        /// Maximum payload bytes per packet.
        packet_bytes: u32,
    },
    /// Number of notices dropped because the queue of unread notices was full.
    Suppressed(u64),
}

impl fmt::Display for RdmaNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RdmaNotice::Opened { device, port, gid, active } => {
                let gid = Ipv6Addr::from(*gid);
                let state = if *active { "" } else { ", port is down" };
                write!(f, "opened device {device}, port {port}, GID {gid}{state}")
            }
            RdmaNotice::PoolNotRegistered(why) => {
                write!(f, "records are copied before they are sent: cannot register their memory: {why}")
            }
            RdmaNotice::Connected { peer } => write!(f, "connected to node {peer}"),
            RdmaNotice::Disconnected { peer, why } => write!(f, "path to node {peer} ended: {why}"),
            RdmaNotice::Rejected { peer, reason } => write!(f, "node {peer} rejects the connection: {reason}"),
            RdmaNotice::QueuePairFailed { peer, why } => write!(f, "cannot create a queue pair for node {peer}: {why}"),
            RdmaNotice::DeviceLost { device, why } => {
                write!(f, "lost device {device}: {why}; trying to reopen it every second")
            }
            RdmaNotice::DeviceNotFound(why) => write!(f, "cannot reopen the device: {why}; trying again every second"),
            RdmaNotice::PortState { up: true } => f.write_str("port is up"),
            RdmaNotice::PortState { up: false } => f.write_str("port is down"),
            RdmaNotice::PortChanged { gid, packet_bytes } => {
                let gid = Ipv6Addr::from(*gid);
                write!(f, "port changed: GID {gid}, packets of {packet_bytes} bytes")
            }
            RdmaNotice::Suppressed(count) => write!(f, "{count} more notices were dropped"),
        }
    }
}

impl fmt::Display for PathCloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PathCloseReason::Unanswered => f.write_str("the peer does not answer over TCP"),
            PathCloseReason::Replaced => f.write_str("the peer has restarted"),
            PathCloseReason::PeerClosed => f.write_str("the peer closed its queue pair"),
            PathCloseReason::Rejected(reason) => write!(f, "the peer rejects the connection: {reason}"),
        }
    }
}
