//! TCP transports for peers and clients.
//!
//! Each pair of nodes has one connection per lane. It carries frames in both directions, in the order sent. The node
//! with the lower id dials, the other listens. Each connection begins with a handshake ([`crate::wire::hello`]), and no
//! other data is accepted before that succeeds.
//!
//! The cost of strangers is bounded. At most [`HANDSHAKES_MAX`] connections may be without a hello, each for
//! [`HELLO_TIMEOUT`] and with a buffer of 4 KiB. Accepts per poll and log lines per second are limited too. When
//! descriptors run out, accepting pauses instead of spinning.

mod admission;
mod client;
mod client_limits;
mod clients;
mod connection;
mod lifelines;
mod peers;
mod polling;
mod queue;
mod rdma_handshakes;
mod secured;
mod stream;
#[cfg(test)]
mod tests;
mod turn_queue;
mod visitors;

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use rustix::net::sockopt;

pub use self::clients::{TcpClientOptions, TcpClientTransport};
pub use self::connection::dial;
pub use self::peers::{TcpLink, TcpLinkOptions};
pub use self::rdma_handshakes::RDMA_HANDSHAKES_MAX;
pub use self::secured::{DatagramPort, DialRequest, HandshakeResult, Principal, SecurePort, SecuredConnection};
pub use crate::identity::Identity;
use crate::logging::Reporter;
use crate::os::fork;
use crate::os::reactor::{FdOwner, Reactor};
use crate::types::Time;

/// Time allowed for connecting and the handshake together.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(1);

/// Connections that may be without a hello at once. One more closes the oldest.
pub const HANDSHAKES_MAX: usize = 64;

const ACCEPTS_PER_POLL: usize = 16;

/// Pause before accepting again after the system has run out of descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The listener's key at the reactor. Connections have the keys after it.
const LISTENER_KEY: u32 = 0;

/// The origin of a lane's connections.
#[derive(Debug)]
pub enum ConnectionSource {
    /// The lane accepts and dials. The connections are plain.
    Listener(TcpListener),
    /// Another thread accepts, dials and secures the connections.
    Secured(SecurePort),
}

#[derive(Debug)]
struct Acceptor {
    source: ConnectionSource,
    /// Connections may be waiting.
    ready: bool,
    paused_until: Time,
    /// The last accept failed, and a log line has said so.
    is_starved: bool,
}

impl Acceptor {
    fn new(source: ConnectionSource, reactor: &Reactor, owner: FdOwner) -> io::Result<Acceptor> {
        if let ConnectionSource::Listener(listener) = &source {
            listener.set_nonblocking(true)?;
        }
        let acceptor = Acceptor { source, ready: true, paused_until: Time(0), is_starved: false };
        reactor.register(acceptor.fd(), owner, LISTENER_KEY)?;
        Ok(acceptor)
    }

    fn fd(&self) -> BorrowedFd<'_> {
        match &self.source {
            ConnectionSource::Listener(listener) => listener.as_fd(),
            ConnectionSource::Secured(port) => port.event.as_fd(),
        }
    }

    fn address(&self) -> Option<SocketAddr> {
        match &self.source {
            ConnectionSource::Listener(listener) => listener.local_addr().ok(),
            ConnectionSource::Secured(port) => Some(port.address),
        }
    }

    /// Returns the port to dial through, if another thread does that.
    fn secure_port(&self) -> Option<&SecurePort> {
        if let ConnectionSource::Secured(port) = &self.source { Some(port) } else { None }
    }

    /// Passes waiting connections to `take`, [`ACCEPTS_PER_POLL`] at most.
    fn poll(&mut self, now: Time, reporter: &mut Reporter, mut take: impl FnMut(HandshakeResult)) {
        if !self.ready || now < self.paused_until {
            return;
        }
        let listener = match &self.source {
            ConnectionSource::Listener(listener) => listener,
            ConnectionSource::Secured(port) => {
                port.clear();
                let results = std::iter::from_fn(|| port.next()).take(ACCEPTS_PER_POLL);
                self.ready = results.map(&mut take).count() == ACCEPTS_PER_POLL;
                return;
            }
        };
        for _ in 0..ACCEPTS_PER_POLL {
            match fork::own_accepted(|| listener.accept()) {
                Ok((socket, address)) => {
                    self.is_starved = false;
                    take(HandshakeResult::Accepted(SecuredConnection::plain(socket, address)));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.ready = false;
                    return;
                }
                // The connection was closed before it was accepted, or a signal came. Try the next one.
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::Interrupted | io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset
                    ) => {}
                Err(error) => {
                    self.paused_until = now.plus(ACCEPT_PAUSE);
                    if !std::mem::replace(&mut self.is_starved, true) {
                        let line = format_args!("cannot accept connections: {error}; retrying every {ACCEPT_PAUSE:?}");
                        reporter.log(now, line);
                    }
                    return;
                }
            }
        }
    }

    /// When to poll again although the reactor reports nothing.
    fn next_wake(&self) -> Time {
        if self.ready { self.paused_until } else { Time::NEVER }
    }
}

/// Sends small frames at once and detects a dead path. Probes do that while the connection is idle. Otherwise it fails
/// when sent data stays unacknowledged for `timeout`.
fn set_options(socket: &TcpStream, timeout: Duration) -> io::Result<()> {
    sockopt::set_tcp_nodelay(socket, true)?;
    sockopt::set_socket_keepalive(socket, true)?;
    sockopt::set_tcp_keepidle(socket, (timeout / 2).max(Duration::from_secs(1)))?;
    sockopt::set_tcp_keepintvl(socket, Duration::from_secs(1))?;
    sockopt::set_tcp_keepcnt(socket, 3)?;
    sockopt::set_tcp_user_timeout(socket, timeout.as_millis() as u32)?;
    Ok(())
}
