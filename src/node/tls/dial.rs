//! Blocking connections to a peer's port for clients, for threads other than lanes.

use std::io;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use rustix::io::{Errno, retry_on_intr};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

use super::credentials::SharedSecurity;
use crate::address::Address;
use crate::os::fork;
use crate::security::{FrameSocket, Handshake};
use crate::wire::hello::{Greeting, Hello, Welcome};
use crate::wire::seal::FrameKeys;

/// Time that a peer has for each answer. A node that stops waits no longer.
pub(crate) const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Connects to a peer. With `security`, seals the connection.
pub(crate) fn connect(address: &Address, security: Option<&SharedSecurity>) -> io::Result<FrameSocket> {
    let socket = connect_plain(address)?;
    let Some(shared) = security else { return Ok(FrameSocket::new(socket, None)) };
    let security = shared.get();
    let admit = |(keys, handshake): (FrameKeys, Handshake)| {
        shared.admit(handshake.certificates(), true).map(|admission| keys.until(admission.withdrawal))
    };
    match security.dial(&socket, PEER_TIMEOUT).and_then(admit) {
        Ok(keys) => Ok(FrameSocket::new(socket, Some(keys))),
        // The peer may still accept only plain connections.
        Err(_) if security.accepts_plain => Ok(FrameSocket::new(connect_plain(address)?, None)),
        Err(error) => Err(error),
    }
}

pub(super) fn connect_plain(address: &Address) -> io::Result<TcpStream> {
    let mut connected = Err(io::Error::other("its name has no address"));
    for resolved in address.to_socket_addrs()? {
        connected = connected.or_else(|_| connect_in_time(resolved));
    }
    let socket = connected?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(PEER_TIMEOUT))?;
    Ok(socket)
}

/// Connects like [`TcpStream::connect_timeout`], with a socket that a forked child does not keep.
fn connect_in_time(address: SocketAddr) -> io::Result<TcpStream> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = TcpStream::from(fork::own(|| socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None))?);
    // Linux applies this limit to `connect`, too.
    socket.set_write_timeout(Some(PEER_TIMEOUT))?;
    match retry_on_intr(|| rustix::net::connect(&socket, &address)) {
        Ok(()) | Err(Errno::ISCONN) => Ok(socket),
        Err(Errno::INPROGRESS | Errno::ALREADY) => Err(io::Error::new(io::ErrorKind::TimedOut, "connection timed out")),
        Err(error) => Err(error.into()),
    }
}

/// Sends the hello, and returns the peer's welcome. The caller checks it.
pub(crate) fn greet(socket: &mut FrameSocket, hello: Hello) -> io::Result<Welcome> {
    socket.send(&Greeting::Hello(hello).encode(), &[])?;
    let mut frame = Vec::new();
    socket.receive(&mut frame)?;
    match Greeting::decode(&frame).map_err(|malformed| io::Error::other(malformed.to_string()))? {
        Greeting::Welcome(welcome) => Ok(welcome),
        Greeting::Reject(rejection) => Err(io::Error::other(rejection.to_string())),
        Greeting::Hello(_) => Err(io::Error::other("another client answers there")),
    }
}
