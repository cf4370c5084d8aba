//! Asks the kernel how much of a peer's connection is still on its way.

#![allow(unsafe_code)]

use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use super::peers::TcpLink;
use super::stream::FramedStream;
use crate::io::LinkQueue;
use crate::types::NodeId;

/// Positions in `struct tcp_info`, in words of 32 bits.
const UNACKED_WORD: usize = 6;
const RTT_WORD: usize = 17;
const BYTES_ACKED_WORD: usize = 30;
const NOTSENT_BYTES_WORD: usize = 36;
const MIN_RTT_WORD: usize = 37;

impl TcpLink {
    /// Returns the queue of the connection to a peer, if there is a connection.
    pub(super) fn queue_of(&mut self, to: NodeId) -> Option<LinkQueue> {
        let slot = self.peers.iter().find(|peer| peer.id == to)?.up?;
        Some(self.slots[slot].as_mut()?.stream.queue())
    }
}

impl FramedStream {
    /// Makes one system call. If the system does not tell, only the stream's own buffer counts.
    fn queue(&mut self) -> LinkQueue {
        let info = tcp_info(self.fd());
        let acknowledged_bytes: u64 = bytemuck::cast([info[BYTES_ACKED_WORD], info[BYTES_ACKED_WORD + 1]]);
        // The kernel also counts the handshakes that came before the stream. An empty socket aligns the two counts.
        if info[UNACKED_WORD] == 0 && info[NOTSENT_BYTES_WORD] == 0 {
            self.sent_bytes = acknowledged_bytes;
        }
        let measured = |micros: u32| Duration::from_micros(if micros == u32::MAX { 0 } else { micros.into() });
        LinkQueue {
            bytes: self.outgoing_bytes() as u64 + self.sent_bytes.saturating_sub(acknowledged_bytes),
            round_trip: measured(info[MIN_RTT_WORD]),
            recent_round_trip: measured(info[RTT_WORD]),
        }
    }
}

/// Returns zeros for whatever the system does not tell.
fn tcp_info(socket: BorrowedFd<'_>) -> [u32; MIN_RTT_WORD + 1] {
    let mut info = [0_u32; MIN_RTT_WORD + 1];
    let mut len = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the array and its length live during the call, and the kernel writes at most that length.
    unsafe {
        libc::getsockopt(socket.as_raw_fd(), libc::SOL_TCP, libc::TCP_INFO, info.as_mut_ptr().cast(), &raw mut len)
    };
    info
}

#[cfg(test)]
mod tests {
    use core::mem::offset_of;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;
    use std::time::Instant;

    use super::*;

    fn wait_for(what: &str, mut has_happened: impl FnMut() -> bool) {
        let began = Instant::now();
        while !has_happened() {
            assert!(began.elapsed() < Duration::from_secs(60), "it has not happened that {what}");
            std::thread::yield_now();
        }
    }

    #[test]
    fn positions_are_those_of_the_c_library() {
        assert_eq!(offset_of!(libc::tcp_info, tcpi_unacked), 4 * UNACKED_WORD);
        assert_eq!(offset_of!(libc::tcp_info, tcpi_rtt), 4 * RTT_WORD);
        assert_eq!(offset_of!(libc::tcp_info, tcpi_bytes_acked), 4 * BYTES_ACKED_WORD);
        assert_eq!(offset_of!(libc::tcp_info, tcpi_notsent_bytes), 4 * NOTSENT_BYTES_WORD);
        assert_eq!(offset_of!(libc::tcp_info, tcpi_min_rtt), 4 * MIN_RTT_WORD);
    }

    #[test]
    fn kernel_counts_the_bytes_that_a_peer_has_not_taken() -> std::io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let mut socket = TcpStream::connect(listener.local_addr()?)?;
        let mut peer = listener.accept()?.0;
        let mut handshake = [0; 3000];
        socket.write_all(&handshake)?;
        peer.read_exact(&mut handshake)?;
        wait_for("the handshake is acknowledged", || tcp_info(socket.as_fd())[UNACKED_WORD] == 0);
        socket.set_nonblocking(true)?;
        let mut stream = FramedStream::new(socket, (1 << 16, 0), None);
        assert_eq!(stream.queue().bytes, 0);
        let mut sent_bytes = 0;
        while matches!(stream.send(&[&[0; 8192]]), Ok(Ok(()))) {
            sent_bytes += 8192;
        }
        assert!(stream.queue().bytes > stream.outgoing_bytes() as u64);
        wait_for("each byte is queued or has arrived", || {
            rustix::io::ioctl_fionread(&peer) == Ok(sent_bytes - stream.queue().bytes)
        });
        Ok(())
    }
}
