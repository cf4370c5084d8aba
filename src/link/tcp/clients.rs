//! [`TcpClientTransport`]: the TCP clients of one lane.
//!
//! Clients are served in turn (`turn_queue`). Each passes on a few frames and then goes to the end of the queue, until
//! the sink has enough. Further frames stay in the client's buffer, and then in its socket.
//!
//! Memory is bounded. A client has a buffer of 64 KiB. All clients of the lane share the memory for longer frames and
//! waiting replies (`client_limits`). A client with many waiting replies is not read, and beyond
//! [`CLIENT_OUTGOING_BYTES_MAX`] it is disconnected.
//!
//! A poll that returns 0 leaves no work except for future readiness events and deadlines.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, RawFd};
use std::rc::Rc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use super::client::{SLOT_BITS, TcpClient, slot_of};
use super::lifelines::{LIFELINE_KEY, LifelineSockets};
use super::stream::{BUFFER_BYTES, FramedStream, ReadStep, StreamError};
use super::turn_queue::{Accounts, TurnQueue};
use super::{
    Acceptor, ConnectionSource, HANDSHAKES_MAX, HELLO_TIMEOUT, HandshakeResult, Identity, LISTENER_KEY,
    SecuredConnection, set_options,
};
use crate::identity::{PeerRecords, PeerRegistry};
use crate::io::{ClientEvent, ClientId, ClientTransport, Flow};
use crate::limits::{CLIENT_BACKPRESSURE_BYTES, CLIENT_MEMORY_BYTES_MIN, CLIENT_OUTGOING_BYTES_MAX, CLIENTS_MAX};
use crate::link::TcpCounters;
use crate::link::udp::socket::set_option;
use crate::logging::Reporter;
use crate::os::reactor::{FdOwner, Reactor};
use crate::types::{Access, StoreId, Time};
use crate::wire::DecodeError;
use crate::wire::founding::PROVISIONAL_SINCE;
use crate::wire::frame::FrameKind;
use crate::wire::hello::{Greeting, Hello, HelloError, Welcome};

/// Frames and bytes accepted from one client in its turn.
const FRAMES_PER_TURN: usize = 4;
const BYTES_PER_TURN: usize = 256 << 10;
const TURNS_PER_POLL: usize = 256;

const SWEEP_PERIOD: Duration = Duration::from_millis(100);

/// Time after which unacknowledged data ends a connection. A client that reads nothing also has this long.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The kernel accepts no more replies while this many bytes are unsent. Without this limit it would buffer up to 4 MiB
/// for each client that does not read.
const UNSENT_BYTES_MAX: i32 = 128 << 10;

/// Options of a [`TcpClientTransport`].
#[derive(Debug)]
pub struct TcpClientOptions {
    /// Identity of this node and lane.
    pub identity: Identity,
    /// Origin of the connections. The node binds the port, so that one in use is detected at start.
    pub source: ConnectionSource,
    /// Clients served at once, at most [`CLIENTS_MAX`].
    pub clients_max: usize,
    /// Clients whose descriptor is not below this number are rejected as [`HelloError::TooManyClients`]. The remaining
    /// descriptors are reserved for the log and the peers.
    pub fd_limit: RawFd,
    /// Memory for long frames, and as much again for waiting replies. At least [`CLIENT_MEMORY_BYTES_MIN`].
    pub memory_bytes_max: usize,
    /// Gets the connections of peers, which fetch a checkpoint. `None` rejects peers.
    pub peers: Option<SyncSender<SecuredConnection>>,
}

/// Serves the TCP clients of one lane in turn, within bounded memory.
#[derive(Debug)]
pub struct TcpClientTransport {
    pub(super) identity: Identity,
    registry: Rc<dyn PeerRegistry>,
    reactor: Reactor,
    pub(super) acceptor: Acceptor,
    pub(super) clients_max: usize,
    pub(super) clients_below: RawFd,
    pub(super) memory_bytes_max: usize,
    pub(super) peers: Option<SyncSender<SecuredConnection>>,
    pub(super) lifelines: LifelineSockets,
    pub(super) slots: Vec<Option<TcpClient>>,
    vacant: Vec<usize>,
    pub(super) opened: usize,
    handshaking: usize,
    accounts: Accounts,
    /// Clients with work.
    queue: TurnQueue,
    /// Clients that wait for receive memory.
    pub(super) stalled: TurnQueue,
    pub(super) grown_bytes: usize,
    pub(super) outgoing_bytes: usize,
    /// Account of the client whose read has waited for reply memory last.
    pub(super) wants_room: Option<usize>,
    /// Reply memory may have become available.
    pub(super) has_room: bool,
    /// Closed clients that are not reported to the sink yet.
    closed: VecDeque<ClientId>,
    accepted: u64,
    next_sweep: Time,
    pub(super) now: Time,
    pub(super) counters: TcpCounters,
    pub(super) reporter: Reporter,
}

enum ServeResult {
    /// No more frames, or no memory for the next one.
    Done,
    HasMore,
    /// The sink has no room for the next frame. It is offered again in the next poll.
    Postponed,
    /// The sink accepts nothing more in this poll.
    Stopped,
}

impl ClientTransport for TcpClientTransport {
    fn poll(&mut self, now: Time, sink: &mut impl FnMut(ClientEvent<'_>) -> Flow) -> usize {
        self.now = now;
        self.queue.resume_postponed();
        self.collect();
        if self.acceptor.ready {
            self.accept();
        }
        if now >= self.next_sweep {
            self.next_sweep = now.plus(SWEEP_PERIOD);
            self.sweep();
        }
        let mut events = if self.lifelines.is_ready { self.lifelines.poll(sink) } else { 0 };
        if std::mem::take(&mut self.has_room) {
            self.wants_room = None;
            events += 1;
            if sink(ClientEvent::Writable) == Flow::Stop {
                return events;
            }
        }
        while let Some(id) = self.closed.pop_front() {
            events += 1;
            if sink(ClientEvent::Closed(id)) == Flow::Stop {
                return events;
            }
        }
        for _ in 0..TURNS_PER_POLL {
            let Some(slot) = self.queue.pop() else { break };
            if let Some(client) = self.slots[slot].as_mut() {
                client.queued = false;
            }
            match self.serve(slot, &mut events, sink) {
                Ok(ServeResult::Done) => {}
                Ok(ServeResult::HasMore) => self.enqueue(slot),
                Ok(ServeResult::Postponed) => {
                    if let Some(client) = self.slots[slot].as_mut() {
                        client.queued = true;
                        self.queue.postpone(client.account, slot);
                    }
                }
                Ok(ServeResult::Stopped) => {
                    self.enqueue(slot);
                    return events;
                }
                Err(broken) => self.close_on_error(slot, &broken),
            }
        }
        // Remaining work is no event, but the caller must poll again without blocking.
        let left = !self.queue.is_empty() || !self.closed.is_empty() || self.acceptor.next_wake() <= now;
        events.max(usize::from(left))
    }

    fn send(&mut self, to: ClientId, parts: &[&[u8]]) {
        let Some(client) = self.client(to) else { return };
        let sent = client.stream.send(parts);
        let slot = slot_of(to);
        self.count_outgoing(slot);
        match sent {
            Ok(Ok(())) => {
                self.enforce_replies();
                self.counters.frames_out += 1;
                self.counters.bytes_out += parts.iter().map(|part| part.len() as u64).sum::<u64>();
            }
            Ok(Err(_)) => self.drop_unread(slot, "more do not fit"),
            Err(broken) => self.close_on_error(slot, &broken),
        }
    }

    fn retried_frames_max(&self) -> usize {
        self.memory_bytes_max / crate::limits::FRAME_BYTES_MAX / 2
    }

    fn send_capacity(&mut self, to: ClientId) -> usize {
        self.room_for(to)
    }

    fn close(&mut self, client: ClientId, why: &str) {
        if self.client(client).is_some() {
            self.counters.malformed += 1;
            self.drop_client(slot_of(client), format_args!("{why}"));
        }
    }

    fn next_wake(&self) -> Time {
        // Clients that wait for memory depend on the sweep, too.
        let is_due = self.handshaking > 0 || !self.stalled.is_empty() || self.wants_room.is_some();
        let sweep = if is_due { self.next_sweep } else { Time::NEVER };
        sweep.min(self.acceptor.next_wake())
    }
}

impl TcpClientTransport {
    /// Creates a transport that accepts clients. Fails if the system has no descriptor or memory left.
    ///
    /// # Panics
    /// If `clients_max` or `memory_bytes_max` is out of bounds.
    pub fn new(options: TcpClientOptions, reactor: Reactor) -> io::Result<TcpClientTransport> {
        let TcpClientOptions { identity, source, clients_max, fd_limit: clients_below, memory_bytes_max, peers } =
            options;
        assert!((1..=CLIENTS_MAX).contains(&clients_max), "clients_max is out of bounds: {clients_max}");
        assert!(memory_bytes_max >= CLIENT_MEMORY_BYTES_MIN, "memory_bytes_max is too small: {memory_bytes_max}");
        let acceptor = Acceptor::new(source, &reactor, FdOwner::Clients)?;
        Ok(TcpClientTransport {
            identity,
            registry: PeerRecords::unshared(),
            lifelines: LifelineSockets::new(reactor.clone()),
            reactor,
            acceptor,
            clients_max,
            clients_below,
            memory_bytes_max,
            peers,
            slots: Vec::new(),
            vacant: Vec::new(),
            opened: 0,
            handshaking: 0,
            accounts: Accounts::default(),
            queue: TurnQueue::default(),
            stalled: TurnQueue::default(),
            grown_bytes: 0,
            outgoing_bytes: 0,
            wants_room: None,
            has_room: false,
            closed: VecDeque::new(),
            accepted: 0,
            next_sweep: Time(0),
            now: Time(0),
            counters: TcpCounters::default(),
            reporter: Reporter::default(),
        })
    }

    /// Returns the counters since creation.
    pub fn counters(&self) -> &TcpCounters {
        &self.counters
    }

    /// Returns the number of clients served now.
    pub fn clients(&self) -> usize {
        self.opened
    }

    /// Returns a client, or `None` if it was disconnected.
    pub(super) fn client(&mut self, id: ClientId) -> Option<&mut TcpClient> {
        self.slots.get_mut(slot_of(id))?.as_mut().filter(|client| client.id == id)
    }

    #[inline]
    fn collect(&mut self) {
        while let Some(ready) = self.reactor.next_ready(FdOwner::Clients) {
            if ready.key == LISTENER_KEY {
                self.acceptor.ready = true;
                continue;
            }
            self.lifelines.is_ready |= ready.key == LIFELINE_KEY;
            let slot = ready.key as usize - 1;
            if let Some(Some(client)) = self.slots.get_mut(slot) {
                client.stream.on_ready(ready);
                // Waiting replies are sent at once, not only in the client's turn.
                let flushed = client.stream.flush();
                self.count_outgoing(slot);
                match flushed {
                    Ok(()) => self.enqueue(slot),
                    Err(broken) => self.close_on_error(slot, &broken),
                }
            }
        }
    }

    pub(super) fn enqueue(&mut self, slot: usize) {
        if let Some(client) = self.slots[slot].as_mut()
            && !client.queued
        {
            client.queued = true;
            self.queue.push(client.account, slot);
        }
    }

    #[cold]
    fn accept(&mut self) {
        let mut fresh = Vec::new();
        self.acceptor.poll(self.now, &mut self.reporter, |result| {
            if let HandshakeResult::Accepted(connection) = result {
                fresh.push(connection);
            }
        });
        for connection in fresh {
            if self.handshaking >= HANDSHAKES_MAX {
                self.drop_oldest_ungreeted();
            }
            // If the reactor has no room, the connection is closed and the client retries.
            let _ = self.insert(connection);
        }
    }

    fn drop_oldest_ungreeted(&mut self) {
        let waiting = self.slots.iter().flatten().filter(|client| !client.open);
        if let Some(slot) = waiting.min_by_key(|client| client.deadline).map(|client| slot_of(client.id)) {
            self.counters.timeouts += 1;
            self.drop_client(slot, format_args!("no hello yet, and too many other connections wait"));
        }
    }

    fn insert(&mut self, connection: SecuredConnection) -> io::Result<()> {
        let SecuredConnection { socket, address, keys, access, principal } = connection;
        socket.set_nonblocking(true)?;
        set_options(&socket, CLIENT_TIMEOUT)?;
        set_option(&socket, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX)?;
        let slot = self.vacant.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        if let Err(error) = self.reactor.register(socket.as_fd(), FdOwner::Clients, slot as u32 + 1) {
            self.vacant.push(slot);
            return Err(error);
        }
        self.accepted += 1;
        self.slots[slot] = Some(TcpClient {
            id: ClientId(self.accepted << SLOT_BITS | slot as u64),
            stream: FramedStream::new(socket, (CLIENT_OUTGOING_BYTES_MAX, BUFFER_BYTES), keys),
            address,
            access,
            account: self.accounts.join(&principal),
            open: false,
            session: StoreId(0),
            queued: false,
            stalled: false,
            has_priority: false,
            deadline: self.now.plus(HELLO_TIMEOUT),
            received_at: self.now,
            heard_bytes: 0,
            outgoing_bytes: 0,
            drained_at: self.now,
            has_waiting_read: false,
            evicted_at: Time::NEVER,
        });
        self.handshaking += 1;
        self.enqueue(slot);
        Ok(())
    }

    /// Disconnects clients that have missed a deadline or hold resources that others need.
    #[cold]
    fn sweep(&mut self) {
        for slot in 0..self.slots.len() {
            let Some(client) = self.slots[slot].as_ref() else { continue };
            if self.now >= client.evicted_at {
                self.remove(slot);
            } else if self.now >= client.deadline {
                self.counters.timeouts += 1;
                let why = if client.open { "no complete frame" } else { "no hello" };
                self.drop_client(slot, format_args!("{why} within the time allowed"));
            }
        }
        self.drop_stopped_clients();
        self.drop_unread_clients();
    }

    fn serve(
        &mut self,
        slot: usize,
        events: &mut usize,
        sink: &mut impl FnMut(ClientEvent<'_>) -> Flow,
    ) -> Result<ServeResult, StreamError> {
        let (mut frames, mut bytes) = (0, 0);
        loop {
            if frames > 0 && !self.stalled.is_empty() {
                self.return_memory(slot);
            }
            let Some(client) = self.slots[slot].as_mut().filter(|client| !client.stalled) else { break };
            // The client is served again once it has read its replies.
            if client.outgoing_bytes > CLIENT_BACKPRESSURE_BYTES {
                break;
            }
            if frames >= FRAMES_PER_TURN || bytes >= BYTES_PER_TURN {
                return Ok(ServeResult::HasMore);
            }
            match client.stream.next_frame()? {
                ReadStep::Frame(kind, range) => {
                    frames += 1;
                    let flow = if !client.open {
                        let greeting = Greeting::decode(client.stream.bytes(range));
                        self.on_greeting(slot, greeting.map_err(StreamError::Malformed)?, events, sink)?
                    } else if kind == FrameKind::Request {
                        (client.deadline, client.received_at) = (Time::NEVER, self.now);
                        let bytes = client.stream.bytes(range.clone());
                        let flow = sink(ClientEvent::Frame { from: client.id, bytes });
                        if flow == Flow::Retry && client.stream.is_closed() {
                            // The client no longer waits for a reply, and others need its place.
                            return Err(StreamError::Closed);
                        }
                        if flow == Flow::Retry {
                            client.stream.unread(range);
                            return Ok(ServeResult::Postponed);
                        }
                        self.counters.frames_in += 1;
                        self.counters.bytes_in += range.len() as u64;
                        *events += 1;
                        flow
                    } else {
                        return Err(StreamError::Malformed(DecodeError::Field("kind")));
                    };
                    if flow == Flow::Stop {
                        return Ok(ServeResult::Stopped);
                    }
                }
                ReadStep::Grow(bytes) => self.grow(slot, bytes),
                ReadStep::Incomplete if !client.stream.readable => break,
                ReadStep::Incomplete => bytes += client.receive(self.now)?,
            }
        }
        self.return_memory(slot);
        Ok(ServeResult::Done)
    }

    #[cold]
    fn on_greeting(
        &mut self,
        slot: usize,
        greeting: Greeting,
        events: &mut usize,
        sink: &mut impl FnMut(ClientEvent<'_>) -> Flow,
    ) -> Result<Flow, StreamError> {
        let Greeting::Hello(hello) = greeting else {
            return Err(StreamError::Malformed(DecodeError::Field("kind")));
        };
        self.supersede(slot, &hello);
        let Some(client) = self.slots[slot].as_ref() else { return Ok(Flow::Continue) };
        let account = client.account;
        let has_descriptor = client.stream.fd().as_raw_fd() < self.clients_below;
        let has_room = has_descriptor && self.opened < self.clients_max;
        let welcome = self.welcome(&hello);
        let mut admitted = self.identity.check(&hello);
        if let (Ok(()), Some(found)) = (&admitted, hello.node) {
            if client.access == Access::All && self.hand_over(slot, &hello, sink) {
                return Ok(Flow::Continue);
            }
            admitted = Err(HelloError::UnknownNode { found });
        }
        // Descriptors from `clients_below` on are reserved. A freed one serves the client's next attempt.
        let is_one_leaving = || self.slots.iter().flatten().any(|client| client.evicted_at != Time::NEVER);
        let must_retry = !has_descriptor && is_one_leaving();
        if admitted.is_ok() && !has_room && (must_retry || !self.evict_silent_client(account, sink) || !has_descriptor)
        {
            admitted = Err(HelloError::TooManyClients);
        }
        let Some(client) = self.slots[slot].as_mut() else { return Ok(Flow::Continue) };
        if let Err(refusal) = admitted {
            self.counters.rejected += 1;
            client.stream.close_with(&Greeting::Reject(refusal).encode());
            self.drop_client(slot, format_args!("{refusal}"));
            return Ok(Flow::Continue);
        }
        let _ = client.stream.send(&[&Greeting::Welcome(welcome).encode()])?;
        client.stream.establish();
        client.open = true;
        client.session = hello.store;
        (client.deadline, client.received_at) = (Time::NEVER, self.now);
        self.handshaking -= 1;
        self.opened += 1;
        self.counters.reconnects += 1;
        *events += 1;
        let (id, access) = (client.id, client.access.clone());
        sink(ClientEvent::Opened(id));
        let flow = sink(ClientEvent::Marked(id, hello.extensions.kind));
        if access == Access::All { Ok(flow) } else { Ok(sink(ClientEvent::Restricted(id, access))) }
    }

    /// Lets welcomes state the founding that this registry knows.
    pub(crate) fn state_origin_of(&mut self, registry: Rc<dyn PeerRegistry>) {
        self.registry = registry;
    }

    pub(super) fn welcome(&self, hello: &Hello) -> Welcome {
        let origin = self.registry.origin_for_clients();
        // A client of an earlier wire version would keep a provisional id, and refuse the whole id later.
        let is_earlier = hello.extensions.versions.wire_max < PROVISIONAL_SINCE;
        self.identity.welcome().stating(if is_earlier && origin.rival.is_none() { origin.settled() } else { origin })
    }

    /// Closes the client's earlier connection and discards its unserved frames. The client gave them up when it
    /// reconnected, and they must not be served after frames of the new connection. The log shows the sessions of
    /// writers to everybody, so a client that may only read or operate replaces none.
    fn supersede(&mut self, slot: usize, hello: &Hello) {
        let may_write =
            self.slots[slot].as_ref().is_some_and(|client| matches!(client.access, Access::All | Access::Write(_)));
        if hello.node.is_some() || hello.store == StoreId(0) || !may_write {
            return;
        }
        let earlier = self.slots.iter().flatten().find(|client| client.open && client.session == hello.store);
        if let Some(slot) = earlier.map(|client| slot_of(client.id)) {
            self.remove(slot);
        }
    }

    #[cold]
    fn close_on_error(&mut self, slot: usize, broken: &StreamError) {
        self.counters.malformed += u64::from(matches!(broken, StreamError::Malformed(_)));
        match broken {
            // Probes reset their connections, and so do clients that end with unread replies.
            StreamError::Closed | StreamError::Reset(_) => self.remove(slot),
            _ => self.drop_client(slot, format_args!("{broken}")),
        }
    }

    /// Disconnects the clients and lifelines whose certificate a reload has withdrawn.
    pub(crate) fn drop_withdrawn(&mut self) {
        self.lifelines.is_ready |= self.lifelines.has_withdrawn();
        for slot in 0..self.slots.len() {
            if self.slots[slot].as_ref().is_some_and(|client| client.stream.is_withdrawn()) {
                self.drop_client(slot, format_args!("{}", crate::wire::DecodeError::WITHDRAWN));
            }
        }
    }

    pub(super) fn drop_client(&mut self, slot: usize, why: std::fmt::Arguments<'_>) {
        if let Some(client) = self.slots[slot].as_ref() {
            self.reporter.log(self.now, format_args!("disconnected client {}: {why}", client.address));
            self.remove(slot);
        }
    }

    pub(super) fn remove(&mut self, slot: usize) {
        let Some(client) = self.slots[slot].take() else { return };
        self.reactor.deregister(client.stream.fd(), FdOwner::Clients, slot as u32 + 1);
        self.accounts.leave(client.account);
        self.queue.remove(client.account, slot);
        if client.stalled {
            self.stalled.remove(client.account, slot);
        }
        self.grown_bytes -= client.stream.buffer_bytes().saturating_sub(BUFFER_BYTES);
        self.outgoing_bytes -= client.outgoing_bytes;
        self.has_room |= client.outgoing_bytes > 0 && self.wants_room.is_some();
        if client.open {
            self.opened -= usize::from(client.is_served());
            self.closed.push_back(client.id);
        } else {
            self.handshaking -= 1;
        }
        self.vacant.push(slot);
        self.wake_stalled();
    }
}

impl Drop for TcpClientTransport {
    fn drop(&mut self) {
        for slot in 0..self.slots.len() {
            self.remove(slot);
        }
        self.reactor.deregister(self.acceptor.fd(), FdOwner::Clients, LISTENER_KEY);
    }
}

#[cfg(test)]
impl TcpClientTransport {
    pub(super) fn buffer_bytes(&self) -> usize {
        self.slots.iter().flatten().map(|client| client.stream.buffer_bytes()).sum()
    }
}
