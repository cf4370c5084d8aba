//! UDP sockets that are connected to one peer, on the port of the shared socket.
//!
//! The kernel looks up the route of a connected socket once, and otherwise for every datagram. Over loopback this saves
//! 0.7 us per round trip. A peer's datagrams also have a receive buffer of their own, which a flood from strangers
//! cannot fill.

use std::io;
use std::net::{SocketAddr, UdpSocket};

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, connect, socket_with, sockopt};

use crate::os::fork;

#[derive(Debug)]
pub(super) struct ConnectedSocket {
    pub(super) peer: SocketAddr,
    pub(super) socket: UdpSocket,
}

impl ConnectedSocket {
    /// Creates a socket on the address of `shared` and of those `made` before.
    pub(super) fn new(shared: &UdpSocket, made: &[ConnectedSocket], peer: SocketAddr) -> io::Result<ConnectedSocket> {
        let own = shared.local_addr()?;
        let whereto = match peer {
            SocketAddr::V4(v4) if own.is_ipv6() => (v4.ip().to_ipv6_mapped(), v4.port()).into(),
            _ => peer,
        };
        let family = if own.is_ipv6() { AddressFamily::INET6 } else { AddressFamily::INET };
        let socket = UdpSocket::from(fork::own(|| socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, None))?);
        // A port can have several sockets only if each of them has SO_REUSEPORT set when the next one is bound.
        // Afterwards it is cleared, so that another node configured for this port gets an error.
        let share = |on| {
            let made = made.iter().map(|connected| &connected.socket);
            made.chain([shared, &socket]).try_for_each(|socket| sockopt::set_socket_reuseport(socket, on))
        };
        let bound = share(true).and_then(|()| bind(&socket, &own));
        share(false)?;
        bound?;
        connect(&socket, &whereto)?;
        Ok(ConnectedSocket { peer, socket })
    }
}
