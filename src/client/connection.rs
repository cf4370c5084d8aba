//! A connection to one lane of one node, with bounded buffers.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Instant;

use core::ops::Range;
use core::time::Duration;

use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use rustls::pki_types::CertificateDer;

use super::connection_end::{CloseCause, ConnectionEnd};
use crate::limits::{FRAME_BYTES_MAX, FRAME_HEADER_BYTES};
use crate::os::fork;
use crate::security::{Handshake, TLS_RECORD};
use crate::types::{LaneId, NodeId};
use crate::wire::DecodeError;
use crate::wire::client::Request;
use crate::wire::frame::{self, FrameBuilder, FrameKind};
use crate::wire::hello::{Greeting, Hello, HelloError, NODE_WIRE_MIN, Welcome};
use crate::wire::seal::FrameKeys;

/// No further submit is split into frames while more bytes than this wait to be written.
const OUTGOING_SOFT_BYTES: usize = 2 << 20;
const INCOMING_START_BYTES: usize = 64 << 10;

/// The kernel probes a connection that was idle for this long. After [`KEEPALIVE_PROBES`] unanswered probes, one per
/// second, it closes the connection, and the next submit goes to another node at once.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionState {
    Connecting,
    Greeting,
    Ready,
}

#[derive(Debug)]
pub(super) struct NodeConnection {
    pub(super) lane: LaneId,
    pub(super) state: ConnectionState,
    pub(super) last_received: Instant,
    pub(super) probed_at: Option<Instant>,
    /// Whether epoll reports room to write.
    pub(super) watches_write: bool,
    stream: TcpStream,
    builder: FrameBuilder,
    body: Vec<u8>,
    outgoing: Vec<u8>,
    written: usize,
    frames: u64,
    /// End offsets in `outgoing` of the frames that the kernel has not fully accepted, oldest first.
    unwritten: VecDeque<usize>,
    incoming: Vec<u8>,
    filled: Range<usize>,
    /// The TLS handshake, until it has succeeded.
    handshake: Option<Handshake>,
    /// The successful handshake, until the node's first bytes show that it accepts this client's certificate.
    unconfirmed: Option<Handshake>,
    /// Keys of the frames. `None`: they are plain.
    keys: Option<FrameKeys>,
    /// The node's certificate and those between it and an authority, once the TLS handshake has succeeded.
    pub(super) certificates: Vec<CertificateDer<'static>>,
    /// Received bytes before this offset are opened.
    plain_until: usize,
    is_aborted: bool,
}

/// A client that ends in an orderly way lets the kernel send the rest of its submits.
impl Drop for NodeConnection {
    fn drop(&mut self) {
        if !self.is_aborted {
            // Closing works without this option too.
            let _ = sockopt::set_socket_linger(&self.stream, None);
        }
    }
}

impl NodeConnection {
    /// Closes the connection and discards unsent data. The kernel would otherwise retransmit it for minutes. It could
    /// arrive after submits that were sent later over another connection.
    pub(super) fn abort(mut self) {
        self.is_aborted = true;
    }

    /// Starts to connect. The hello waits in `outgoing`.
    pub(super) fn open(
        address: SocketAddr,
        hello: Hello,
        handshake: Option<Handshake>,
        now: Instant,
    ) -> io::Result<NodeConnection> {
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = fork::own(|| rustix::net::socket_with(family, SocketType::STREAM, flags, None))?;
        match rustix::net::connect(&socket, &address) {
            Ok(()) | Err(rustix::io::Errno::INPROGRESS | rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let stream = TcpStream::from(socket);
        stream.set_nodelay(true)?;
        // The socket of a killed process must not send its records after a successor has read the shard.
        sockopt::set_socket_linger(&stream, Some(Duration::ZERO))?;
        sockopt::set_socket_keepalive(&stream, true)?;
        sockopt::set_tcp_keepidle(&stream, KEEPALIVE_IDLE)?;
        sockopt::set_tcp_keepintvl(&stream, Duration::from_secs(1))?;
        sockopt::set_tcp_keepcnt(&stream, KEEPALIVE_PROBES)?;
        Ok(NodeConnection {
            lane: hello.lane,
            state: ConnectionState::Connecting,
            last_received: now,
            probed_at: None,
            watches_write: true,
            stream,
            builder: FrameBuilder::new(FrameKind::Request),
            body: Vec::new(),
            outgoing: Greeting::Hello(hello).encode().to_vec(),
            written: 0,
            frames: 0,
            unwritten: VecDeque::new(),
            incoming: vec![0; INCOMING_START_BYTES],
            filled: 0..0,
            handshake,
            unconfirmed: None,
            keys: None,
            certificates: Vec::new(),
            plain_until: 0,
            is_aborted: false,
        })
    }

    /// Checks the result of connecting, once the socket is writable.
    pub(super) fn connected(&mut self) -> io::Result<()> {
        if let Some(error) = self.stream.take_error()? {
            return Err(error);
        }
        // The kernel may choose the target port as the local port. The socket is then connected to itself.
        if self.stream.peer_addr()? == self.stream.local_addr()? {
            return Err(io::Error::other("nothing listens there (the socket connected to itself)"));
        }
        self.state = ConnectionState::Greeting;
        Ok(())
    }

    /// Continues the TLS handshake, if there is one. Returns whether it has succeeded.
    pub(super) fn secure(&mut self) -> io::Result<bool> {
        let Some(handshake) = &mut self.handshake else { return Ok(true) };
        let Some(mut keys) = handshake.advance(&self.stream)? else { return Ok(false) };
        self.certificates = handshake.certificates().to_vec();
        // Only the hello waits to be sent.
        keys.seal(&mut self.outgoing);
        self.unconfirmed = self.handshake.take();
        self.keys = Some(keys);
        Ok(true)
    }

    /// Whether the TLS handshake waits for room to write.
    pub(super) fn handshake_wants_write(&self) -> bool {
        self.handshake.as_ref().is_some_and(Handshake::wants_write)
    }

    /// Whether frames can be sent and received.
    pub(super) fn carries_frames(&self) -> bool {
        self.state != ConnectionState::Connecting && self.handshake.is_none()
    }

    pub(super) fn has_room(&self) -> bool {
        self.outgoing.len() - self.written + self.body.len() < OUTGOING_SOFT_BYTES
    }

    /// Adds a request and its payload to the open frame.
    pub(super) fn push(&mut self, request: &Request<'_>, payload: &[u8]) {
        if !self.builder.fits(payload.len()) {
            self.seal();
        }
        self.builder.push(&request.encode(), payload.len());
        self.body.extend_from_slice(payload);
    }

    /// The time of the last liveness probe, unless the node has sent something since.
    pub(super) fn unanswered_probe(&self) -> Option<Instant> {
        self.probed_at.filter(|probed| self.last_received <= *probed)
    }

    /// Number of the frame with the last pushed request, for [`NodeConnection::sent_frames`].
    pub(super) fn last_frame(&self) -> u64 {
        self.frames + 1
    }

    /// The number of frames that the kernel has accepted whole. A node does not act on an incomplete frame.
    pub(super) fn sent_frames(&self) -> u64 {
        self.frames - self.unwritten.len() as u64
    }

    fn seal(&mut self) {
        if !self.builder.is_empty() {
            let begin = self.outgoing.len();
            self.outgoing.extend_from_slice(self.builder.finish());
            self.outgoing.append(&mut self.body);
            if let Some(keys) = &mut self.keys {
                keys.seal(&mut self.outgoing[begin..]);
            }
            self.builder.clear();
            self.frames += 1;
            self.unwritten.push_back(self.outgoing.len());
        }
    }

    /// Writes as much as the kernel accepts. Returns whether something is left.
    pub(super) fn write(&mut self) -> io::Result<bool> {
        self.seal();
        while self.written < self.outgoing.len() {
            match self.stream.write(&self.outgoing[self.written..]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => {
                    self.written += count;
                    while self.unwritten.pop_front_if(|end| *end <= self.written).is_some() {}
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    // Written bytes are dropped now and then, so that the buffer does not grow.
                    if self.written >= OUTGOING_SOFT_BYTES {
                        self.outgoing.drain(..self.written);
                        self.unwritten.iter_mut().for_each(|end| *end -= self.written);
                        self.written = 0;
                    }
                    return Ok(true);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.outgoing.clear();
        self.written = 0;
        Ok(false)
    }

    /// Reads once. Returns whether bytes arrived.
    pub(super) fn receive(&mut self) -> io::Result<bool> {
        if self.filled.end == self.incoming.len() {
            self.make_room();
        }
        match self.stream.read(&mut self.incoming[self.filled.end..]) {
            Ok(count @ 1..) => {
                self.filled.end += count;
                if let Some(mut handshake) = self.unconfirmed.take()
                    && self.incoming[0] == TLS_RECORD
                {
                    return Err(handshake.read_alert(&self.incoming[self.filled.clone()]));
                }
                self.open_frames().map_err(|malformed| io::Error::other(malformed.to_string()))?;
                Ok(true)
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => Ok(false),
            _ if self.keys.is_some() && self.state == ConnectionState::Greeting => Err(io::Error::other(
                "the node closed the connection after the TLS handshake. Check that this is its address for clients, \
                 and not for peers; its log has the reason",
            )),
            Ok(0) => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the node closed the connection")),
            Err(error) => Err(error),
        }
    }

    /// Opens the whole frames that have arrived.
    fn open_frames(&mut self) -> Result<(), DecodeError> {
        let Some(keys) = &mut self.keys else { return Ok(()) };
        while let Some(header) = self.incoming[self.plain_until..self.filled.end].first_chunk::<FRAME_HEADER_BYTES>() {
            let end = self.plain_until + frame::frame_len(header)?;
            if end > self.filled.end {
                break;
            }
            keys.open(&mut self.incoming[self.plain_until..end])?;
            self.plain_until = end;
        }
        Ok(())
    }

    fn make_room(&mut self) {
        self.incoming.copy_within(self.filled.clone(), 0);
        self.plain_until = self.plain_until.saturating_sub(self.filled.start);
        self.filled = 0..self.filled.len();
        if self.filled.end == self.incoming.len() {
            // A long frame, whose length was checked, does not fit yet.
            let grown = (2 * self.incoming.len()).min(FRAME_BYTES_MAX + FRAME_HEADER_BYTES);
            assert!(grown > self.incoming.len(), "a frame within its bound fits the buffer");
            self.incoming.resize(grown, 0);
        }
    }

    /// Returns the range of the next complete frame in the bytes of [`NodeConnection::take_incoming`].
    pub(super) fn next_frame(&mut self, incoming: &[u8]) -> Result<Option<Range<usize>>, DecodeError> {
        let available = &incoming[self.filled.clone()];
        let Some(header) = available.first_chunk::<FRAME_HEADER_BYTES>() else { return Ok(None) };
        let len_bytes = frame::frame_len(header)?;
        if available.len() < len_bytes {
            return Ok(None);
        }
        let frame = self.filled.start..self.filled.start + len_bytes;
        self.filled.start = frame.end;
        Ok(Some(frame))
    }

    /// Moves the received bytes out, to borrow frames from them until [`NodeConnection::put_incoming`].
    pub(super) fn take_incoming(&mut self) -> Vec<u8> {
        core::mem::take(&mut self.incoming)
    }

    pub(super) fn put_incoming(&mut self, incoming: Vec<u8>) {
        self.incoming = incoming;
        if self.filled.is_empty() {
            self.plain_until = 0;
            self.filled = 0..0;
        }
    }
}

impl AsFd for NodeConnection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

/// The remedy in the error for a node of a release before the last release.
pub(crate) const UPGRADE_FIRST: &str = "upgrade that node to 0.1.3 first";

/// Checks a node's greeting. Returns the reason if the connection cannot be used.
pub(super) fn check_greeting(frame: &[u8], expected: NodeId, lane: LaneId) -> Result<Welcome, ConnectionEnd> {
    let text = match Greeting::decode(frame).map_err(|malformed| malformed.to_string())? {
        Greeting::Welcome(welcome) if welcome.node != expected && expected != super::discovery::UNKNOWN_NODE => {
            format!("node {} answers there; correct the members' addresses", welcome.node)
        }
        Greeting::Welcome(welcome) if welcome.lane != lane || welcome.lanes == 0 || welcome.shards == 0 => {
            format!("lane {} of {} answers where lane {lane} was expected", welcome.lane, welcome.lanes)
        }
        Greeting::Welcome(welcome) if welcome.extensions.versions.wire_max < NODE_WIRE_MIN => {
            let found = welcome.extensions.versions.wire_max;
            format!("it has wire version {found}, and this client needs {NODE_WIRE_MIN}; {UPGRADE_FIRST}")
        }
        Greeting::Welcome(welcome) => return Ok(welcome),
        Greeting::Reject(HelloError::Cluster { .. }) => {
            "its cluster has another name; give the value of `cluster` in the node's configuration".to_owned()
        }
        Greeting::Reject(HelloError::NotSecured) => {
            "it accepts only connections with a certificate; give a file with [security], or --certificates and \
             --client"
                .to_owned()
        }
        Greeting::Reject(HelloError::Lanes { expected, found }) => format!("it has {expected} lanes, not {found}"),
        Greeting::Reject(HelloError::Lane { expected, found }) => {
            format!("lane {expected} listens there, not lane {found}")
        }
        Greeting::Reject(error @ HelloError::NO_ROLE) => {
            return Err(ConnectionEnd { cause: CloseCause::Certificate, text: error.to_string() });
        }
        Greeting::Reject(HelloError::TooManyClients) => {
            "it has reached its limit of clients or of open files".to_owned()
        }
        Greeting::Reject(other) => format!("it rejects this client: {other}"),
        Greeting::Hello(_) => "another client answers there".to_owned(),
    };
    Err(text.into())
}
