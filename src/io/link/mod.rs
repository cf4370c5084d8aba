//! Implementations of [`crate::io::PeerTransport`] and [`crate::io::ClientTransport`].

#[cfg(feature = "dpdk")]
pub mod dpdk;
mod dscp;
pub mod failover;
#[cfg(feature = "rdma")]
pub mod rdma;
#[cfg(feature = "node")]
pub(crate) mod rdma_ports;
mod read_order;
mod report;
pub mod tcp;
#[cfg(test)]
mod tests;
pub mod udp;

pub(crate) use self::report::translate_log;
pub use self::report::{
    FLUSH_BOUND, Level, LogSink, Reporter, dropped_lines, flush_log, log, log_info, set_log_sink, start_log_writer,
};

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
