//! Connections of a [`super::TcpLink`], from dialling to closing.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::net::{AddressFamily, SocketFlags, SocketType, connect, ipproto, socket_with};

use super::stream::{FramedStream, StreamError};
use super::{HELLO_TIMEOUT, set_options};
use crate::limits::PEER_OUTGOING_BYTES_MAX;
use crate::link::dscp;
use crate::os::fork;
use crate::os::reactor::{FdOwner, Reactor};
use crate::types::Time;
use crate::wire::hello::{Greeting, Hello};
use crate::wire::seal::FrameKeys;

/// Time after which unacknowledged data ends a connection. Dialling again finds a repaired path sooner than TCP's own
/// retries, whose pauses grow.
pub(super) const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Capacity that the empty buffers of a connection keep.
const KEPT_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// Dialled but not established yet. The number is the peer's index.
    Connecting(usize),
    /// Hello sent.
    AwaitsWelcome(usize),
    /// Accepted. The hello will name the peer.
    AwaitsHello,
    /// The handshake has succeeded.
    Up(usize),
}

#[derive(Debug)]
pub(super) struct PeerConnection {
    pub(super) stream: FramedStream,
    pub(super) address: SocketAddr,
    pub(super) state: Stage,
    /// Deadline for the handshake.
    pub(super) deadline: Time,
    /// A send has failed. The next poll closes the connection.
    pub(super) error: Option<StreamError>,
    /// Read without an event, except from a block of the lane until the reactor reports data.
    pub(super) eager: bool,
    pub(super) watches_writes: bool,
}

impl PeerConnection {
    pub(super) fn is_up(&self) -> bool {
        matches!(self.state, Stage::Up(_))
    }

    /// Accepts every frame from now on, and marks the packets with `dscp`.
    pub(super) fn establish(&mut self, dscp: u8) {
        self.stream.establish();
        if let Err(error) = dscp::mark(self.stream.socket(), dscp) {
            self.error = Some(StreamError::Failed(io::Error::other(format!("cannot set tcp.dscp: {error}"))));
        }
    }

    /// Sends the hello of a dialled connection.
    pub(super) fn send_hello(&mut self, hello: Hello) -> Result<(), StreamError> {
        self.stream.send(&[&Greeting::Hello(hello).encode()]).map(drop)
    }

    /// Reads the connection in every poll from now on.
    pub(super) fn make_eager(&mut self, reactor: &Reactor, slot: usize) {
        let (fd, key) = (self.stream.fd(), slot as u32 + 1);
        reactor.deregister(fd, FdOwner::Link, key);
        self.eager = reactor.register_for_park(fd, FdOwner::Link, key).is_ok();
        if !self.eager && reactor.register(fd, FdOwner::Link, key).is_err() {
            // Without readiness events the connection would hang. It is closed, and dialled again.
            let refused = io::Error::new(io::ErrorKind::OutOfMemory, "the reactor cannot watch the socket");
            self.error = Some(StreamError::Failed(refused));
        }
    }

    /// Tries every write of an eager connection, and every read for which no event would report data.
    pub(super) fn assume_ready(&mut self, reactor: &Reactor) {
        if self.eager {
            self.stream.readable |= self.stream.closed || !reactor.awaits_data(self.stream.fd());
            self.stream.writable = true;
        }
    }

    /// Has the reactor watch for writability while data waits to be sent.
    pub(super) fn watch_writes(&mut self, reactor: &Reactor) {
        let waits = self.stream.outgoing_bytes() > 0;
        if self.eager && waits != self.watches_writes {
            self.watches_writes = waits;
            reactor.watch_writes(self.stream.fd(), waits);
        }
    }

    /// Whether the dialled connection is established.
    pub(super) fn is_connected(&self) -> Result<bool, StreamError> {
        let socket = self.stream.socket();
        if let Some(error) = socket.take_error().map_err(StreamError::Failed)? {
            return Err(StreamError::Failed(error));
        }
        if socket.peer_addr().is_err() {
            return Ok(false);
        }
        // When dialling a free port of this host, the kernel may choose the same port as source. The socket is then
        // connected to itself and blocks the port that the peer wants to listen on.
        if socket.local_addr().ok() == Some(self.address) {
            let itself = io::Error::new(io::ErrorKind::ConnectionRefused, "nobody listens there");
            return Err(StreamError::Failed(itself));
        }
        Ok(true)
    }
}

/// Starts to connect. The socket is writable once it is connected, or has failed to.
pub fn dial(address: SocketAddr) -> io::Result<TcpStream> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = TcpStream::from(fork::own(|| socket_with(family, SocketType::STREAM, flags, Some(ipproto::TCP)))?);
    set_options(&socket, PEER_TIMEOUT)?;
    match connect(&socket, &address) {
        Ok(()) | Err(rustix::io::Errno::INPROGRESS | rustix::io::Errno::INTR) => Ok(socket),
        Err(error) => Err(error.into()),
    }
}

pub(super) fn insert(
    slots: &mut Vec<Option<PeerConnection>>,
    reactor: &Reactor,
    (socket, keys): (TcpStream, Option<FrameKeys>),
    address: SocketAddr,
    state: Stage,
    now: Time,
) -> io::Result<usize> {
    let slot = slots.iter().position(Option::is_none).unwrap_or_else(|| {
        slots.push(None);
        slots.len() - 1
    });
    reactor.register(socket.as_fd(), FdOwner::Link, slot as u32 + 1)?;
    let stream = FramedStream::new(socket, (PEER_OUTGOING_BYTES_MAX, KEPT_BYTES), keys);
    slots[slot] = Some(PeerConnection {
        stream,
        address,
        state,
        deadline: now.plus(HELLO_TIMEOUT),
        error: None,
        eager: false,
        watches_writes: false,
    });
    Ok(slot)
}

pub(super) fn remove(slots: &mut [Option<PeerConnection>], reactor: &Reactor, slot: usize) {
    if let Some(connection) = slots[slot].take() {
        reactor.deregister(connection.stream.fd(), FdOwner::Link, slot as u32 + 1);
    }
}
