//! Asks the kernel how much of a peer's connection is still on its way.

#![allow(unsafe_code)]

use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use super::peers::TcpLink;
use crate::io::LinkQueue;
use crate::types::NodeId;

/// The positions of `tcpi_rtt` and `tcpi_min_rtt` in `struct tcp_info`, in words of 32 bits.
const RTT_WORD: usize = 17;
const MIN_RTT_WORD: usize = 37;

impl TcpLink {
    /// Returns the queue of the connection to a peer, if there is a connection.
    pub(super) fn queue_of(&self, to: NodeId) -> Option<LinkQueue> {
        let slot = self.peers.iter().find(|peer| peer.id == to)?.up?;
        let stream = &self.slots[slot].as_ref()?.stream;
        let bytes = stream.outgoing_bytes() as u64 + unacknowledged_bytes(stream.fd());
        let [round_trip, recent_round_trip] = round_trips(stream.fd());
        Some(LinkQueue { bytes, round_trip, recent_round_trip })
    }
}

/// Returns 0 if the system does not tell. Only the link's own buffer counts then.
fn unacknowledged_bytes(socket: BorrowedFd<'_>) -> u64 {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the request writes one `int`, which lives during the call.
    unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    u64::try_from(bytes).unwrap_or(0)
}

/// Returns the shortest and the smoothed round trip. Zero if the system does not tell, or has not measured one yet.
fn round_trips(socket: BorrowedFd<'_>) -> [Duration; 2] {
    let mut info = [0_u32; MIN_RTT_WORD + 1];
    let mut len = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the array and its length live during the call, and the kernel writes at most that length.
    unsafe {
        libc::getsockopt(socket.as_raw_fd(), libc::SOL_TCP, libc::TCP_INFO, info.as_mut_ptr().cast(), &raw mut len)
    };
    [info[MIN_RTT_WORD], info[RTT_WORD]]
        .map(|micros| if micros == u32::MAX { Duration::ZERO } else { Duration::from_micros(micros.into()) })
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn kernel_counts_the_bytes_that_a_peer_has_not_taken() -> std::io::Result<()> {
        assert_eq!(core::mem::offset_of!(libc::tcp_info, tcpi_min_rtt), 4 * MIN_RTT_WORD);
        assert_eq!(core::mem::offset_of!(libc::tcp_info, tcpi_rtt), 4 * RTT_WORD);
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let mut socket = TcpStream::connect(listener.local_addr()?)?;
        socket.set_nonblocking(true)?;
        assert_eq!(unacknowledged_bytes(socket.as_fd()), 0);
        while socket.write(&[0; 8192]).is_ok() {}
        assert!(unacknowledged_bytes(socket.as_fd()) > 0);
        Ok(())
    }
}
