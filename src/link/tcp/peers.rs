//! [`TcpLink`]: frames to and from the same lane of every peer.
//!
//! The node with the lower id dials, so only the path from it to the higher id has to be open. After a connection ends,
//! the dialer retries with growing, random pauses of up to a second. A new connection replaces the dialer's earlier one
//! once its hello is accepted: the dialer has restarted, or has noticed a dead connection before this end.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use super::connection::{PEER_TIMEOUT, PeerConnection, Stage, dial, insert, remove};
use super::stream::{ReadStep, StreamError};
use super::{
    Acceptor, ConnectionSource, HANDSHAKES_MAX, HandshakeResult, Identity, LISTENER_KEY, SecuredConnection,
    rdma_handshakes, set_options,
};
use crate::address::{Address, Resolution, Resolver};
use crate::identity::PeerRegistry;
use crate::io::{Full, LinkQueue, PeerEvent, PeerTransport};
use crate::limits::VOTERS_MAX;
use crate::link::TcpCounters;
use crate::link::read_order::ReadOrder;
use crate::logging::Reporter;
use crate::os::random::random_u64;
use crate::os::reactor::{FdOwner, Reactor};
use crate::types::random::Random;
use crate::types::{Incarnation, NodeId, StoreId, Time};
use crate::wire::DecodeError;
use crate::wire::frame::FrameKind;
use crate::wire::hello::{Extensions, Greeting, HelloError};
use crate::wire::rdma_handshake::RdmaHandshake;

/// Frames and bytes accepted from one peer per poll. The rest waits for the next poll.
const FRAMES_PER_POLL: usize = 64;
const BYTES_PER_POLL: usize = 1 << 20;

/// Minimum pause before the first redial. The actual pause is up to twice as long, and doubles up to [`REDIAL_MAX`].
const REDIAL_MIN: Duration = Duration::from_millis(20);

/// Maximum pause before redialling.
const REDIAL_MAX: Duration = Duration::from_secs(1);

/// Time after the start within which peers with lower ids should have dialled this node.
const FIRST_DIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Slot of a connection that another thread is dialling.
const DIALLED_ELSEWHERE: usize = usize::MAX;

/// Options of a [`TcpLink`].
#[derive(Debug)]
pub struct TcpLinkOptions {
    /// Identity of this node and lane.
    pub identity: Identity,
    /// Origin of the connections. The node binds the port, so that one in use is detected at start.
    pub source: ConnectionSource,
    /// Addresses of the other members for this lane. Names are resolved at every dial.
    pub peers: Vec<(NodeId, Address)>,
    /// Records of the peers' data directories, shared by all links of this node.
    pub registry: Rc<dyn PeerRegistry>,
}

#[derive(Debug)]
pub(super) struct TcpPeer {
    pub(super) id: NodeId,
    pub(super) address: Address,
    /// Incarnation of the process that was connected last.
    pub(super) incarnation: Incarnation,
    pub(super) up: Option<usize>,
    pub(super) dials: bool,
    pub(super) dialing: Option<usize>,
    /// When to dial next. For a peer that dials, when to report that it has not.
    pub(super) redial_at: Time,
    redial_base: Duration,
    pub(super) reported_unreachable: bool,
    reported_error: Option<HelloError>,
    /// Number of connections established so far.
    pub(super) connections: u64,
}

/// Exchanges frames with the same lane of every peer over TCP.
#[derive(Debug)]
pub struct TcpLink {
    pub(super) identity: Identity,
    pub(super) reactor: Reactor,
    pub(super) acceptor: Acceptor,
    pub(super) peers: Vec<TcpPeer>,
    pub(super) slots: Vec<Option<PeerConnection>>,
    pub(super) registry: Rc<dyn PeerRegistry>,
    /// Received RDMA handshake messages that were not fetched yet.
    pub(super) rdma_handshakes: VecDeque<(NodeId, RdmaHandshake)>,
    resolver: Resolver,
    random: Random,
    /// Work is left that no readiness event will report.
    pub(super) unfinished: bool,
    pub(super) read_order: ReadOrder,
    /// Whether reads poll the network card.
    pub(super) polls_card: bool,
    counters: TcpCounters,
    pub(super) reporter: Reporter,
    /// DSCP of established connections.
    pub(crate) dscp: u8,
}

impl PeerTransport for TcpLink {
    fn poll(&mut self, now: Time, sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
        self.unfinished = false;
        self.collect_readiness(now);
        if self.acceptor.ready {
            self.accept(now);
        }
        let mut events = 0;
        self.poll_connections(now, &mut |event| {
            events += 1;
            sink(event);
        });
        if self.peers.iter().any(|peer| peer.up.is_none()) {
            self.dial_due(now);
        }
        events
    }

    fn send(&mut self, to: NodeId, parts: &[&[u8]]) -> Result<(), Full<()>> {
        let sent = self.send_frame(to, parts);
        match &sent {
            Some(Ok(())) => {
                self.counters.frames_out += 1;
                self.counters.bytes_out += parts.iter().map(|part| part.len() as u64).sum::<u64>();
            }
            Some(Err(_)) => self.counters.full += 1,
            None => {}
        }
        sent.unwrap_or(Ok(()))
    }

    fn queue_to(&mut self, to: NodeId, _is_urgent: bool) -> Option<LinkQueue> {
        Some(self.queue_of(to).unwrap_or_default())
    }

    fn pin_peers(&mut self) {
        self.peers.iter().filter(|peer| peer.up.is_some()).for_each(|peer| self.registry.pin(peer.id));
    }

    fn next_wake(&self) -> Time {
        if self.unfinished {
            return Time(0);
        }
        let dials = self.peers.iter().filter(|peer| peer.waits_to_dial()).map(|peer| peer.redial_at);
        let greetings = self.slots.iter().flatten().filter(|c| !c.is_up()).map(|c| c.deadline);
        dials.chain(greetings).min().unwrap_or(Time::NEVER).min(self.acceptor.next_wake())
    }
}

impl TcpLink {
    /// Creates a link that listens, and dials at its first poll. Fails if the system has no descriptor or memory left.
    ///
    /// # Panics
    /// If this node's id is 0 or among `peers`.
    pub fn new(options: TcpLinkOptions, reactor: Reactor) -> io::Result<TcpLink> {
        let TcpLinkOptions { identity, source, peers, registry } = options;
        assert!(identity.node != NodeId(0), "node id 0 is invalid");
        assert!(peers.iter().all(|(id, _)| *id != identity.node), "a node cannot be its own peer");
        let acceptor = Acceptor::new(source, &reactor, FdOwner::Link)?;
        let peers = peers.into_iter().map(|(id, address)| TcpPeer::new(identity.node, id, address));
        Ok(TcpLink {
            read_order: ReadOrder::new(peers.len()),
            peers: peers.collect(),
            slots: Vec::with_capacity(HANDSHAKES_MAX + 2 * VOTERS_MAX),
            registry,
            rdma_handshakes: VecDeque::new(),
            resolver: Resolver::default(),
            random: Random::new(random_u64()),
            unfinished: true,
            polls_card: false,
            counters: TcpCounters::default(),
            reporter: Reporter::default(),
            dscp: 0,
            identity,
            reactor,
            acceptor,
        })
    }

    /// Returns the counters since creation.
    pub fn counters(&self) -> &TcpCounters {
        &self.counters
    }

    #[cold]
    fn accept(&mut self, now: Time) {
        let TcpLink { acceptor, reporter, reactor, slots, counters, .. } = self;
        let mut dialled = Vec::new();
        acceptor.poll(now, reporter, |result| {
            let SecuredConnection { socket, address, keys, .. } = match result {
                HandshakeResult::Accepted(connection) => connection,
                HandshakeResult::Dialled(peer, result) => return dialled.push((peer, result)),
            };
            let good = socket.set_nonblocking(true).and_then(|()| set_options(&socket, PEER_TIMEOUT));
            if good.is_err() {
                return;
            }
            let waiting = |c: &PeerConnection| c.state == Stage::AwaitsHello;
            if slots.iter().flatten().filter(|c| waiting(c)).count() >= HANDSHAKES_MAX {
                let oldest = (0..slots.len())
                    .filter(|&slot| slots[slot].as_ref().is_some_and(waiting))
                    .min_by_key(|&slot| slots[slot].as_ref().map(|c| c.deadline));
                if let Some(slot) = oldest {
                    counters.timeouts += 1;
                    remove(slots, reactor, slot);
                }
            }
            // If the reactor has no room, the connection is closed and the dialer retries.
            let _ = insert(slots, reactor, (socket, keys), address, Stage::AwaitsHello, now);
        });
        for (peer, result) in dialled {
            self.on_dialled(now, peer, result);
        }
        self.unfinished |= self.acceptor.ready && self.acceptor.paused_until <= now;
    }

    /// Sends a frame over the connection with a peer. Returns `None` if there is none, so that the frame is lost.
    pub(super) fn send_frame(&mut self, to: NodeId, parts: &[&[u8]]) -> Option<Result<(), Full<()>>> {
        let slot = self.peers.iter().find(|peer| peer.id == to)?.up?;
        let connection = self.slots[slot].as_mut().filter(|connection| connection.error.is_none())?;
        let sent = connection.stream.send(parts);
        connection.watch_writes(&self.reactor);
        if sent.is_err() {
            self.unfinished = true;
        }
        sent.map_err(|broken| connection.error = Some(broken)).ok()
    }

    pub(super) fn advance(
        &mut self,
        now: Time,
        slot: usize,
        sink: &mut impl FnMut(PeerEvent<'_>),
    ) -> Result<(), StreamError> {
        let Some(connection) = self.slots[slot].as_mut() else { return Ok(()) };
        if let Some(broken) = connection.error.take() {
            return Err(broken);
        }
        if let Stage::Connecting(peer) = connection.state {
            let stream = &mut connection.stream;
            let told = stream.readable || stream.writable;
            (stream.readable, stream.writable) = (false, false);
            if told && connection.is_connected()? {
                (connection.stream.readable, connection.stream.writable) = (true, true);
                connection.state = Stage::AwaitsWelcome(peer);
                let hello = self.identity.hello(self.peers[peer].id).stating(self.registry.origin());
                connection.send_hello(hello)?;
            } else if now < connection.deadline {
                return Ok(());
            }
        }
        connection.assume_ready(&self.reactor);
        if connection.stream.outgoing_bytes() > 0 {
            connection.stream.flush()?;
            connection.watch_writes(&self.reactor);
        }
        self.receive(now, slot, sink)?;
        // A greeting that was unread while this lane did not run is in time.
        if self.slots[slot].as_ref().is_some_and(|c| !c.is_up() && now >= c.deadline) {
            self.counters.timeouts += 1;
            let late = io::Error::new(io::ErrorKind::TimedOut, "no greeting within the time allowed");
            return Err(StreamError::Failed(late));
        }
        Ok(())
    }

    fn receive(&mut self, now: Time, slot: usize, sink: &mut impl FnMut(PeerEvent<'_>)) -> Result<(), StreamError> {
        let (mut frames, mut bytes) = (0, 0);
        while let Some(connection) = self.slots[slot].as_mut() {
            if frames >= FRAMES_PER_POLL || bytes >= BYTES_PER_POLL {
                self.unfinished = true;
                break;
            }
            match connection.stream.next_frame()? {
                ReadStep::Frame(kind, range) => {
                    frames += 1;
                    match connection.state {
                        Stage::Up(peer) if kind.is_for_lane() => {
                            self.counters.frames_in += 1;
                            self.counters.bytes_in += range.len() as u64;
                            sink(PeerEvent::Frame { from: self.peers[peer].id, bytes: connection.stream.bytes(range) });
                        }
                        Stage::Up(peer) if kind == FrameKind::RdmaHandshake => {
                            // The RDMA link fetches it after this poll.
                            self.unfinished = true;
                            let (from, frame) = (self.peers[peer].id, connection.stream.bytes(range));
                            rdma_handshakes::receive(&mut self.rdma_handshakes, from, frame)?;
                        }
                        _ => {
                            let greeting = Greeting::decode(connection.stream.bytes(range));
                            let greeting = greeting.map_err(StreamError::Malformed)?;
                            self.on_greeting(now, slot, greeting, sink)?;
                        }
                    }
                }
                // This memory is bounded: only established connections get here, at most one per peer.
                ReadStep::Grow(bytes) => connection.stream.grow(bytes),
                ReadStep::Incomplete if !connection.stream.readable => break,
                ReadStep::Incomplete => bytes += connection.stream.fill()?,
            }
        }
        Ok(())
    }

    #[cold]
    fn on_greeting(
        &mut self,
        now: Time,
        slot: usize,
        greeting: Greeting,
        sink: &mut impl FnMut(PeerEvent<'_>),
    ) -> Result<(), StreamError> {
        let Some(connection) = self.slots[slot].as_mut() else { return Ok(()) };
        let address = connection.address;
        match (connection.state, greeting) {
            // A frame that follows the hello marks a repetition by 0.1.3. Its next attempt states its versions again.
            (Stage::AwaitsHello, Greeting::Hello(hello))
                if hello.has_first_version() && connection.stream.is_mid_frame() =>
            {
                return Err(StreamError::Closed);
            }
            (Stage::AwaitsHello, Greeting::Hello(hello)) => match self.admit(&hello) {
                Ok(peer) => {
                    let welcome = Greeting::Welcome(self.welcome()).encode();
                    if let Some(connection) = self.slots[slot].as_mut() {
                        let _ = connection.stream.send(&[&welcome])?;
                    }
                    self.establish(now, slot, (peer, hello.store, hello.extensions), sink);
                }
                Err(refusal) => {
                    let who = hello.node.map_or(0, |node| node.0);
                    self.reject(now, slot, who, refusal);
                }
            },
            (Stage::AwaitsWelcome(peer), Greeting::Welcome(welcome)) => match self.check_welcome(peer, &welcome) {
                Ok(()) => {
                    self.establish(now, slot, (peer, welcome.store, welcome.extensions), sink);
                }
                Err(refusal) => self.reject(now, slot, welcome.node.0, refusal),
            },
            (Stage::AwaitsWelcome(place) | Stage::Up(place), Greeting::Reject(refusal)) => {
                self.counters.rejected += 1;
                let peer = &mut self.peers[place];
                if peer.reported_error.replace(refusal) != Some(refusal) {
                    let id = peer.id;
                    match refusal {
                        HelloError::WrongNode { expected, .. } => self.report_wrong_node(now, id, address, expected),
                        _ => {
                            self.reporter.log(now, format_args!("node {id} at {address} rejects this node: {refusal}"))
                        }
                    }
                }
                self.registry.rejected_by(self.peers[place].id, refusal);
                match refusal {
                    HelloError::RolledBack { .. } | HelloError::AlreadyRunning => {}
                    _ => self.peers[place].redial_base = REDIAL_MAX / 2,
                }
                self.close(now, slot, true, sink);
            }
            _ => return Err(StreamError::Malformed(DecodeError::Field("kind"))),
        }
        Ok(())
    }

    fn establish(
        &mut self,
        now: Time,
        slot: usize,
        (place, store, extensions): (usize, StoreId, Extensions),
        sink: &mut impl FnMut(PeerEvent<'_>),
    ) {
        if let Some(old) = self.peers[place].up {
            self.close(now, old, false, sink);
        }
        let Some(connection) = self.slots[slot].as_mut() else { return };
        connection.state = Stage::Up(place);
        connection.establish(self.dscp);
        connection.choose_polling(&self.reactor, slot, self.peers.len(), self.polls_card);
        let peer = &mut self.peers[place];
        self.registry.connected(peer.id, store, extensions);
        if peer.connections > 0 && peer.incarnation != extensions.incarnation {
            sink(PeerEvent::Down { peer: peer.id, by_peer: true });
        }
        peer.incarnation = extensions.incarnation;
        self.counters.reconnects += u64::from(peer.connections > 0);
        (peer.up, peer.dialing) = (Some(slot), None);
        peer.connections += 1;
        (peer.redial_base, peer.reported_unreachable, peer.reported_error) = (REDIAL_MIN, false, None);
        self.reporter.log(now, format_args!("connected with node {} at {}", peer.id, connection.address));
        sink(PeerEvent::Up(peer.id));
    }

    /// Rejects a connection because of its greeting. Informs the other end and the operator.
    fn reject(&mut self, now: Time, slot: usize, who: u32, refusal: HelloError) {
        self.counters.rejected += 1;
        let Some(connection) = self.slots[slot].as_mut() else { return };
        connection.stream.close_with(&Greeting::Reject(refusal).encode());
        let address = connection.address;
        let dialed = if let Stage::AwaitsWelcome(peer) = connection.state { Some(peer) } else { None };
        let known = dialed.or_else(|| self.peers.iter().position(|peer| peer.id.0 == who));
        let told = known.and_then(|peer| self.peers[peer].reported_error.replace(refusal));
        if told != Some(refusal) {
            match (dialed.map(|peer| self.peers[peer].id), refusal) {
                (Some(expected), HelloError::UnknownNode { found }) => {
                    self.report_wrong_node(now, expected, address, found);
                }
                _ => self.reporter.log(now, format_args!("rejected node {who} at {address}: {refusal}")),
            }
        }
        if let Some(peer) = dialed {
            self.peers[peer].redial_base = REDIAL_MAX / 2;
        }
        self.close(now, slot, false, &mut |_| {});
    }

    fn report_wrong_node(&mut self, now: Time, expected: NodeId, address: SocketAddr, found: NodeId) {
        self.reporter.log(
            now,
            format_args!(
                "node {expected} was expected at {address}, and node {found} answers there: correct the addresses"
            ),
        );
    }

    /// Closes a broken connection and logs the reason.
    #[cold]
    pub(super) fn close_on_error(
        &mut self,
        now: Time,
        slot: usize,
        broken: StreamError,
        sink: &mut impl FnMut(PeerEvent<'_>),
    ) {
        let Some(connection) = self.slots[slot].as_ref() else { return };
        let address = connection.address;
        let malformed = matches!(broken, StreamError::Malformed(_));
        self.counters.malformed += u64::from(malformed);
        match connection.state {
            Stage::Up(peer) => {
                let id = self.peers[peer].id;
                self.reporter.log(now, format_args!("connection with node {id} at {address} ended: {broken}"));
            }
            // A TLS alert is shorter than the header of a frame.
            Stage::AwaitsWelcome(peer)
                if connection.stream.is_sealed() && matches!(broken, StreamError::ClosedMidFrame { .. }) =>
            {
                let id = self.peers[peer].id;
                let what = "rejects this node's certificate; its log says why";
                self.reporter.log(now, format_args!("node {id} at {address} {what}"));
            }
            Stage::Connecting(peer) | Stage::AwaitsWelcome(peer) => {
                let peer = &mut self.peers[peer];
                if !peer.reported_unreachable || malformed {
                    peer.reported_unreachable = true;
                    let id = peer.id;
                    self.reporter.log(now, format_args!("node {id} at {address} cannot be reached: {broken}"));
                }
            }
            // A connection that closes without a hello is harmless, for example a port check.
            Stage::AwaitsHello if matches!(broken, StreamError::Closed | StreamError::Reset(_)) => {}
            Stage::AwaitsHello => {
                self.reporter.log(now, format_args!("dropped a connection from {address} at the peer port: {broken}"));
            }
        }
        self.close(now, slot, broken.by_peer(), sink);
    }

    /// Removes a connection and schedules the next dial.
    fn close(&mut self, now: Time, slot: usize, by_peer: bool, sink: &mut impl FnMut(PeerEvent<'_>)) {
        let Some(state) = self.slots[slot].as_ref().map(|connection| connection.state) else { return };
        remove(&mut self.slots, &self.reactor, slot);
        let (Stage::Connecting(place) | Stage::AwaitsWelcome(place) | Stage::Up(place)) = state else {
            return;
        };
        let pause = self.next_backoff(place);
        let peer = &mut self.peers[place];
        peer.redial_at = now.plus(pause);
        if peer.dialing == Some(slot) {
            peer.dialing = None;
        }
        if peer.up == Some(slot) {
            peer.up = None;
            sink(PeerEvent::Down { peer: peer.id, by_peer });
        }
    }

    pub(super) fn next_backoff(&mut self, place: usize) -> Duration {
        let base = self.peers[place].redial_base;
        self.peers[place].redial_base = (base * 2).min(REDIAL_MAX / 2);
        self.random.duration(base, 2 * base)
    }

    /// Reports a peer that should have dialled this node since the start. Its configuration may hold another address of
    /// this node.
    fn report_absent(&mut self, now: Time, place: usize) {
        let peer = &mut self.peers[place];
        if peer.connections > 0 || peer.reported_unreachable {
            return;
        }
        if peer.redial_at == Time(0) {
            peer.redial_at = now.plus(FIRST_DIAL_TIMEOUT);
        }
        if now >= peer.redial_at
            && let Some(own) = self.acceptor.address()
        {
            peer.reported_unreachable = true;
            let advice = "check that it runs, and this node's address in its configuration";
            self.reporter.log(now, format_args!("node {} has not connected to {own} yet; {advice}", peer.id));
        }
    }

    #[cold]
    fn dial_due(&mut self, now: Time) {
        for place in 0..self.peers.len() {
            let peer = &self.peers[place];
            if !peer.dials {
                self.report_absent(now, place);
            }
            let peer = &self.peers[place];
            if !peer.waits_to_dial() || now < peer.redial_at {
                continue;
            }
            if let Some(port) = self.acceptor.secure_port() {
                port.dial(peer.id, peer.address.clone());
                self.peers[place].dialing = Some(DIALLED_ELSEWHERE);
                continue;
            }
            let dialed = match self.resolver.resolve(&peer.address) {
                Resolution::Ready(address) => dial(address).and_then(|socket| {
                    insert(&mut self.slots, &self.reactor, (socket, None), address, Stage::Connecting(place), now)
                }),
                Resolution::Pending => {
                    self.peers[place].redial_at = now.plus(REDIAL_MIN);
                    continue;
                }
                Resolution::Failed(error) => Err(error),
            };
            match dialed {
                Ok(slot) => self.peers[place].dialing = Some(slot),
                Err(error) => self.on_dial_error(now, place, &error),
            }
        }
    }
}

impl Drop for TcpLink {
    fn drop(&mut self) {
        for slot in 0..self.slots.len() {
            remove(&mut self.slots, &self.reactor, slot);
        }
        self.reactor.deregister(self.acceptor.fd(), FdOwner::Link, LISTENER_KEY);
    }
}

impl TcpPeer {
    pub(super) fn new(own: NodeId, id: NodeId, address: Address) -> TcpPeer {
        TcpPeer {
            id,
            address,
            incarnation: Incarnation::UNKNOWN,
            up: None,
            dials: own < id,
            dialing: None,
            redial_at: Time(0),
            redial_base: REDIAL_MIN,
            reported_unreachable: false,
            reported_error: None,
            connections: 0,
        }
    }

    fn waits_to_dial(&self) -> bool {
        self.dials && self.up.is_none() && self.dialing.is_none()
    }
}

#[cfg(test)]
impl TcpLink {
    /// Returns the bytes of all receive buffers, and of all data that waits to be sent.
    pub(super) fn memory_bytes(&self) -> (usize, usize) {
        let streams = || self.slots.iter().flatten().map(|connection| &connection.stream);
        (
            streams().map(super::stream::FramedStream::buffer_bytes).sum(),
            streams().map(super::stream::FramedStream::outgoing_bytes).sum(),
        )
    }
}
