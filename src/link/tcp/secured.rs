//! Connections that another thread has accepted or dialled, and secured: see [`crate::security`].

use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender};

use super::connection::{PEER_TIMEOUT, Stage, insert};
use super::peers::{TcpLink, TcpPeer};
use super::set_options;
use crate::address::Address;
use crate::link::datagram::{DatagramSession, KeyExchange};
use crate::types::{Access, NodeId, Time};
use crate::wire::seal::FrameKeys;

/// A connection whose other end is authenticated, or a plain one where those are allowed.
#[derive(Debug)]
pub struct SecuredConnection {
    /// The socket, right before the first frame.
    pub socket: TcpStream,
    /// Address of the other end.
    pub address: SocketAddr,
    /// Keys of the frames. `None`: they are plain.
    pub keys: Option<FrameKeys>,
    /// The requests that the other end may make as a client.
    pub access: Access,
    /// The other end, as far as its connections share turns and places.
    pub principal: Principal,
}

/// The holder of a certificate, or a host for its clients without one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Principal {
    /// Name in the certificate.
    Certificate(Arc<str>),
    /// Address of the host.
    Host(IpAddr),
}

impl SecuredConnection {
    /// A connection without keys, whose other end may make all requests.
    pub fn plain(socket: TcpStream, address: SocketAddr) -> SecuredConnection {
        let principal = Principal::Host(address.ip());
        SecuredConnection { socket, address, keys: None, access: Access::All, principal }
    }
}

/// A connection for a lane.
#[derive(Debug)]
pub enum HandshakeResult {
    /// Another process has dialled this node.
    Accepted(SecuredConnection),
    /// The lane has requested a connection with this peer.
    Dialled(NodeId, io::Result<SecuredConnection>),
}

/// A lane's request for a connection with a peer.
#[derive(Debug)]
pub struct DialRequest {
    /// The port at which the lane waits for the result.
    pub port: usize,
    /// The peer.
    pub peer: NodeId,
    /// The peer's address.
    pub address: Address,
    /// Whether only keys for datagrams are wanted, and no connection.
    pub is_for_datagrams: bool,
}

/// The lane's end of the thread that does the handshakes.
#[derive(Debug)]
pub struct SecurePort {
    /// Number of the port, for [`DialRequest::port`].
    pub number: usize,
    /// Address of the port.
    pub address: SocketAddr,
    /// Finished handshakes.
    pub results: Receiver<HandshakeResult>,
    /// Number of accepted connections in `results`.
    pub waiting: Arc<AtomicUsize>,
    /// Event that is signalled after each result.
    pub event: OwnedFd,
    /// Gets the requests for connections.
    pub dialler: Sender<DialRequest>,
    /// Event that wakes the thread after a request.
    pub wake: Arc<OwnedFd>,
}

/// The lane's end of that thread for datagrams: see [`crate::link::datagram::SealedCarrier`].
#[derive(Debug)]
pub struct DatagramPort {
    /// Number of the port, for [`DialRequest::port`].
    pub number: usize,
    /// Finished handshakes.
    pub sessions: Receiver<DatagramSession>,
    /// Gets the requests for handshakes.
    pub dialler: Sender<DialRequest>,
    /// Event that wakes the thread after a request.
    pub wake: Arc<OwnedFd>,
    /// Addresses of the peers for the handshake.
    pub peers: Vec<(NodeId, Address)>,
    /// Whether datagrams are sent and accepted without keys, too.
    pub accepts_plain: bool,
}

impl KeyExchange for DatagramPort {
    fn request(&mut self, peer: NodeId) {
        let Some((_, address)) = self.peers.iter().find(|(known, _)| *known == peer) else { return };
        let request = DialRequest { port: self.number, peer, address: address.clone(), is_for_datagrams: true };
        send_request(&self.dialler, &self.wake, request);
    }

    fn next(&mut self) -> Option<DatagramSession> {
        self.sessions.try_recv().ok()
    }

    fn accepts_plain(&self) -> bool {
        self.accepts_plain
    }
}

/// Passes a request to the thread, and wakes it.
fn send_request(dialler: &Sender<DialRequest>, wake: &OwnedFd, request: DialRequest) {
    // Fails only if the node is stopping.
    let _ = dialler.send(request);
    let _ = rustix::io::write(wake, &1_u64.to_ne_bytes());
}

impl SecurePort {
    /// Returns the next finished handshake.
    pub(super) fn next(&self) -> Option<HandshakeResult> {
        let result = self.results.try_recv().ok()?;
        if matches!(result, HandshakeResult::Accepted(_)) {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
        }
        Some(result)
    }

    /// Clears the event. Results that come later signal it again.
    pub(super) fn clear(&self) {
        let _ = rustix::io::read(&self.event, &mut [0; 8]);
    }

    pub(super) fn dial(&self, peer: NodeId, address: Address) {
        let request = DialRequest { port: self.number, peer, address, is_for_datagrams: false };
        send_request(&self.dialler, &self.wake, request);
    }
}

impl TcpLink {
    /// Greets a peer that another thread has dialled, or schedules the next attempt.
    pub(super) fn on_dialled(&mut self, now: Time, peer: NodeId, result: io::Result<SecuredConnection>) {
        let Some(place) = self.peers.iter().position(|known| known.id == peer) else { return };
        self.peers[place].dialing = None;
        let greeted = result.and_then(|SecuredConnection { socket, address, keys, .. }| {
            socket.set_nonblocking(true)?;
            set_options(&socket, PEER_TIMEOUT)?;
            let state = Stage::AwaitsWelcome(place);
            insert(&mut self.slots, &self.reactor, (socket, keys), address, state, now)
        });
        match greeted {
            Ok(slot) => {
                self.peers[place].dialing = Some(slot);
                let hello = self.hello(peer);
                if let Some(connection) = &mut self.slots[slot] {
                    connection.error = connection.send_hello(hello).err();
                }
            }
            Err(error) => self.on_dial_error(now, place, &error),
        }
    }

    pub(super) fn on_dial_error(&mut self, now: Time, place: usize, error: &io::Error) {
        let pause = self.next_backoff(place);
        let peer = &mut self.peers[place];
        peer.redial_at = now.plus(pause);
        if !std::mem::replace(&mut peer.reported_unreachable, true) {
            let TcpPeer { id, address, .. } = peer;
            self.reporter.log(now, format_args!("node {id} at {address} cannot be reached: {error}"));
        }
    }
}
