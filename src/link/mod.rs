//! Implementations of [`crate::io::PeerTransport`] and [`crate::io::ClientTransport`].

pub mod datagram;
#[cfg(feature = "dpdk")]
pub mod dpdk;
#[cfg(feature = "client")]
mod dscp;
#[cfg(feature = "client")]
pub mod failover;
#[cfg(feature = "rdma")]
pub mod rdma;
#[cfg(feature = "node")]
pub(crate) mod rdma_ports;
#[cfg(feature = "client")]
mod read_order;
#[cfg(feature = "client")]
pub mod tcp;
#[cfg(all(test, feature = "client"))]
mod tests;
#[cfg(feature = "client")]
pub mod udp;

/// Counters of a TCP peer link or client transport since its creation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TcpCounters {
    /// Frames received.
    pub frames_in: u64,
    /// Bytes of the frames received.
    pub bytes_in: u64,
    /// Frames accepted for sending.
    pub frames_out: u64,
    /// Bytes of the frames accepted for sending.
    pub bytes_out: u64,
    /// Peer link: sends rejected as `Full`. Client transport: clients disconnected because they did not read replies.
    pub full: u64,
    /// Connections closed because of malformed data.
    pub malformed: u64,
    /// Hellos rejected, by this node or by its peers.
    pub rejected: u64,
    /// Peer link: connections re-established. Client transport: clients connected.
    pub reconnects: u64,
    /// Connections closed because a hello or the rest of a frame missed its deadline.
    pub timeouts: u64,
}
