//! The client's connections: opening, greeting, polling and closing them.

use core::ops::Range;
use core::time::Duration;
use std::collections::BTreeSet;
use std::time::Instant;

use rustix::event::{Timespec, epoll};

use super::connection::{ConnectionState, NodeConnection, check_greeting};
use super::connection_end::{CloseCause, ConnectionEnd};
use super::connection_slot::ConnectionSlot;
use super::discovery::UNKNOWN_NODE;
use super::options::RETRY_PAUSE;
use super::requests::PendingRequest;
use super::submitter::RequestSink;
use super::{Client, ClientError};
use crate::address::Resolution;
use crate::types::{LaneId, NodeId, ShardId, StoreId};
use crate::wire::client as wire;
use crate::wire::founding::Origin;
use crate::wire::frame::{self, FrameKind};
use crate::wire::hello::{Hello, Welcome};

/// A connection that was silent for this long may have ended, so it is read before the next submit uses it.
const IDLE_CHECK_AFTER: Duration = Duration::from_millis(100);
/// Maximum number of reads from one connection per turn, so that a busy one does not delay the others.
const READS_PER_TURN: usize = 16;
/// Number of the client's own request for the founding. It matches no request of the caller either.
const FOUNDING_REQUEST: u64 = 1;

impl Client {
    /// Waits until a node reports the number of lanes and shards: any node, or only `only`.
    pub(super) fn learn_topology(&mut self, only: Option<NodeId>) -> Result<(), ClientError> {
        let members = 0..self.configured;
        members.clone().for_each(|member| self.add_slots(member, 0..1));
        let asked = match only {
            Some(node) => self.member_index(node).map(|member| member..member + 1)?,
            None => members.clone(),
        };
        let until = Instant::now() + self.options.deadline;
        while asked.clone().all(|member| self.slots[member].node.is_none()) {
            let now = Instant::now();
            let slots = &self.slots[asked.clone()];
            let refusals = slots.iter().filter(|slot| slot.last_cause == CloseCause::Certificate).count();
            let is_hopeless = refusals > slots.len() / 2 && slots.iter().all(|slot| slot.failures > 0);
            if now >= until || is_hopeless {
                return Err(ClientError::AllFailed(self.connect_errors(asked)));
            }
            // The other members may know where the node has moved.
            let dialled = if self.slots[asked.start].failures > 0 { &members } else { &asked };
            for member in dialled.clone() {
                self.ensure_open(member, LaneId(0), now);
            }
            self.write_all(now);
            self.poll_io(until.min(now + RETRY_PAUSE));
        }
        if only.is_none() {
            self.await_majority(until);
        }
        Ok(())
    }

    /// Returns the reason if most members have refused this client's certificate at their last attempt.
    pub fn refusal(&self) -> Option<&str> {
        let refusing: Vec<&ConnectionSlot> =
            self.slots.iter().filter(|slot| slot.last_cause == CloseCause::Certificate).collect();
        let members: BTreeSet<usize> = refusing.iter().map(|slot| slot.member).collect();
        (members.len() > self.options.members.len() / 2).then(|| refusing[0].last_error.as_str())
    }

    fn connect_errors(&self, asked: Range<usize>) -> String {
        let errors = asked.map(|member| {
            let ((node, address), slot) = (&self.options.members[member], &self.slots[member]);
            let why = if slot.last_error.is_empty() { "no answer" } else { &slot.last_error };
            if *node == UNKNOWN_NODE { format!("{address}: {why}") } else { format!("node {node} at {address}: {why}") }
        });
        errors.collect::<Vec<_>>().join("; ")
    }

    /// Whether a connection to this node's lane for the shard is ready for requests.
    pub(super) fn is_connected(&self, node: NodeId, shard: ShardId) -> bool {
        let slot = self.member_index(node).map(|member| &self.slots[self.slot_index(member, shard.lane(self.lanes))]);
        slot.is_ok_and(ConnectionSlot::is_ready)
    }

    /// Returns the cause of the error that a request for this shard has just got, if its node was unreachable.
    pub(super) fn cause_of(&self, error: &ClientError, shard: ShardId) -> Option<CloseCause> {
        let ClientError::Unreachable { node, .. } = error else { return None };
        Some(self.slots[self.slot_index(self.member_index(*node).ok()?, shard.lane(self.lanes))].last_cause)
    }

    /// Whether this node has shown a certificate that expires within [`EXPIRY_NOTICE`](crate::security::EXPIRY_NOTICE).
    pub(super) fn certificate_expires_soon(&self, node: NodeId) -> bool {
        let Some(identity) = &self.identity else { return false };
        let of_node = |slot: &&ConnectionSlot| self.options.members[slot.member].0 == node;
        let mut connections = self.slots.iter().filter(of_node).filter_map(|slot| slot.connection.as_ref());
        connections.any(|connection| identity.loaded.expire_soon(&connection.certificates))
    }

    /// Whether a ready connection exists. Starts to open one if not.
    pub(super) fn ensure_open(&mut self, member: usize, lane: LaneId, now: Instant) -> bool {
        let at = self.slot_index(member, lane);
        let is_ready = self.submitter.connect(at, self.time(now));
        self.open_requested(now);
        is_ready
    }

    /// Starts to open the connections that the submitter has requested. Returns whether there were any.
    pub(super) fn open_requested(&mut self, now: Instant) -> bool {
        let mut is_any = false;
        while let Some(at) = self.submitter.next_dial() {
            self.open(at, now);
            is_any = true;
        }
        is_any
    }

    fn open(&mut self, at: usize, now: Instant) {
        let ConnectionSlot { member, lane, .. } = self.slots[at];
        // Lane 0 of a node with another number of lanes must still greet, because that number may be right.
        let lanes = if lane != LaneId(0) { self.lanes } else { self.options.lanes };
        let mut hello = Hello::for_client(self.options.cluster, lane, lanes);
        hello.extensions.kind = self.view.kind;
        // A hello may reach another node, as through a load balancer. That node must keep its own connection to this
        // client, so each member gets another name. Names are odd, because 0 is no name.
        let hello = Hello { store: StoreId(self.session.wrapping_add(2 * member as u64)), ..hello };
        self.slots[at].address.clone_from(self.view.lock().addresses(member).best());
        self.options.members[member].1.clone_from(&self.slots[at].address);
        let found = match self.resolver.resolve(&self.slots[at].address.for_lane(lane)) {
            Resolution::Ready(address) => Ok(address),
            Resolution::Failed(error) => Err(error),
            Resolution::Pending => {
                self.slots[at].last_error = "still looking up its name".to_owned();
                return self.submitter.on_postponed(at, self.time(now));
            }
        };
        let has_failed = self.slots[at].failures > 0;
        let opened = found.and_then(|address| {
            let handshake = self.identity.as_mut().map(|identity| identity.dial(has_failed, now));
            let connection = NodeConnection::open(address, hello, handshake, now)?;
            let data = epoll::EventData::new_u64(at as u64);
            let flags = epoll::EventFlags::IN | epoll::EventFlags::OUT;
            epoll::add(&self.epoll, &connection, data, flags)?;
            Ok(connection)
        });
        match opened {
            Ok(connection) => self.slots[at].connection = Some(connection),
            Err(error) => self.close(at, ConnectionEnd::of_dial(&error), now),
        }
    }

    /// Waits until `until` for events, handles them, and expires what is due.
    pub(super) fn poll_io(&mut self, until: Instant) {
        self.follow_view();
        let now = Instant::now();
        let wait = self.next_wait(now, until);
        let timeout = Timespec { tv_sec: wait.as_secs().min(3600) as i64, tv_nsec: wait.subsec_nanos().into() };
        // Room for events of all connections. A node's data must be read before its silence is judged.
        let mut events = Vec::with_capacity(self.slots.len().max(16));
        match epoll::wait(&self.epoll, rustix::buffer::spare_capacity(&mut events), Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => self.last_error = Some(ClientError::System(error.to_string())),
        }
        let now = Instant::now();
        for epoll::Event { data, flags } in events {
            let at = data.u64() as usize;
            if flags.contains(epoll::EventFlags::OUT) || flags.contains(epoll::EventFlags::ERR) {
                self.writable(at, now);
            }
            self.readable(at, now);
        }
        self.check_silence(now);
        while let Some(overdue) = self.submitter.expire(&self.slots, self.time(now)) {
            self.close(overdue.slot, overdue.why.to_owned(), now);
        }
    }

    /// The time until the first timer is due, at most until `until`.
    pub(super) fn next_wait(&self, now: Instant, until: Instant) -> Duration {
        let due = self.requests.values().filter_map(|pending| self.silence_deadline(pending)).fold(until, Instant::min);
        let time = self.time(now);
        due.saturating_duration_since(now).min(self.submitter.next_wake(time).since(time))
    }

    fn writable(&mut self, at: usize, now: Instant) {
        let Some(connection) = self.slots.get_mut(at).and_then(|slot| slot.connection.as_mut()) else {
            return;
        };
        if connection.state == ConnectionState::Connecting
            && let Err(error) = connection.connected()
        {
            return self.close(at, ConnectionEnd::of_dial(&error), now);
        }
        if !self.is_secured(at, now) {
            return;
        }
        let time = self.time(now);
        self.submitter.send_parts(at, &mut self.slots, time);
        self.write(at, now);
    }

    /// Continues the connection's TLS handshake, if it has one. Returns whether frames may follow.
    fn is_secured(&mut self, at: usize, now: Instant) -> bool {
        let Some(connection) = self.slots[at].connection.as_mut() else { return false };
        if connection.carries_frames() {
            return true;
        }
        match connection.secure() {
            Ok(is_secured) => {
                // The hello follows the handshake. Until then the socket has room, but nothing may be written.
                let writes = is_secured || connection.handshake_wants_write();
                self.watch_writes(at, writes, now);
                is_secured
            }
            Err(error) => {
                self.close(at, ConnectionEnd::of_handshake(&error), now);
                false
            }
        }
    }

    /// Writes the outgoing bytes. Watches for room to write exactly as long as bytes are left.
    fn write(&mut self, at: usize, now: Instant) {
        let Some(connection) = self.slots[at].connection.as_mut() else { return };
        if !connection.carries_frames() {
            return;
        }
        let left = match connection.write() {
            Ok(left) => left || self.submitter.has_parts(at),
            Err(error) => {
                // The node has closed the connection. Its last replies may hold the outcomes of some submits.
                while self.read_once(at, now) {}
                return self.close_if_open(at, ConnectionEnd::of_loss(&error), now);
            }
        };
        self.watch_writes(at, left, now);
    }

    /// Has epoll report room to write, or not.
    fn watch_writes(&mut self, at: usize, is_wanted: bool, now: Instant) {
        let Some(connection) = self.slots[at].connection.as_mut() else { return };
        if is_wanted != connection.watches_write {
            connection.watches_write = is_wanted;
            let flags = if is_wanted { epoll::EventFlags::IN | epoll::EventFlags::OUT } else { epoll::EventFlags::IN };
            let data = epoll::EventData::new_u64(at as u64);
            if let Err(error) = epoll::modify(&self.epoll, &*connection, data, flags) {
                self.close(at, format!("cannot poll its socket: {error}"), now);
            }
        }
    }

    pub(super) fn write_all(&mut self, now: Instant) {
        for at in 0..self.slots.len() {
            self.write(at, now);
        }
    }

    fn readable(&mut self, at: usize, now: Instant) {
        for _ in 0..READS_PER_TURN {
            if !self.read_once(at, now) {
                return;
            }
        }
    }

    /// Reads once. Returns whether bytes arrived and the connection is still open.
    fn read_once(&mut self, at: usize, now: Instant) -> bool {
        let Some(connection) = self.slots.get_mut(at).and_then(|slot| slot.connection.as_mut()) else {
            return false;
        };
        if connection.state == ConnectionState::Connecting || !self.is_secured(at, now) {
            return false;
        }
        let Some(connection) = self.slots[at].connection.as_mut() else { return false };
        match connection.receive() {
            Ok(true) => connection.last_received = now,
            Ok(false) => return false,
            Err(error) => {
                self.close(at, ConnectionEnd::of_loss(&error), now);
                return false;
            }
        }
        let incoming = connection.take_incoming();
        self.submitter.on_received(at, self.time(now));
        let outcome = self.handle_frames(at, &incoming, now);
        // A frame may have closed the connection.
        if let Some(connection) = self.slots[at].connection.as_mut() {
            connection.put_incoming(incoming);
        }
        if let Err(reason) = outcome {
            self.close_if_open(at, reason, now);
        }
        self.slots[at].connection.is_some()
    }

    fn handle_frames(&mut self, at: usize, incoming: &[u8], now: Instant) -> Result<(), ConnectionEnd> {
        let invalid = |malformed: crate::wire::DecodeError| format!("it sent invalid data: {malformed}");
        let time = self.time(now);
        loop {
            let Some(connection) = self.slots[at].connection.as_mut() else { return Ok(()) };
            let (lane, greeting) = (connection.lane, connection.state == ConnectionState::Greeting);
            let Some(range) = connection.next_frame(incoming).map_err(invalid)? else { return Ok(()) };
            let frame = &incoming[range];
            if greeting {
                self.handle_greeting(at, lane, frame)?;
                continue;
            }
            let (kind, _, _) = frame::decode(frame).map_err(invalid)?;
            if kind != FrameKind::Reply {
                return Err(format!("it sent a frame of kind {kind:?} to a client").into());
            }
            for reply in wire::decode_replies(frame).map_err(invalid)? {
                match reply {
                    wire::Reply::GoAway => {
                        self.submitter.on_go_away(at, time);
                        self.close(at, "the node is stopping or has no room for this client".to_owned(), now);
                        return Ok(());
                    }
                    wire::Reply::Records { request: FOUNDING_REQUEST, records, .. } => {
                        let founding = Some(wire::decode_founding(records).map_err(invalid)?);
                        let node = self.options.members[self.slots[at].member].0;
                        self.check_founding(node, Origin { founding, ..Origin::UNKNOWN })?;
                    }
                    wire::Reply::Addresses { list, .. } => self.learn_addresses(self.slots[at].member, list)?,
                    answer => {
                        self.submitter.on_reply(at, &answer, time);
                        self.handle_response(at, answer);
                    }
                }
            }
        }
    }

    fn handle_greeting(&mut self, at: usize, lane: LaneId, frame: &[u8]) -> Result<(), ConnectionEnd> {
        let node = self.options.members[self.slots[at].member].0;
        let welcome @ Welcome { extensions, .. } = check_greeting(frame, node, lane)?;
        self.check_founding(node, extensions.origin)?;
        self.check_shape(welcome)?;
        let slot = &mut self.slots[at];
        self.view.lock().addresses(slot.member).on_attempt(&slot.address, true);
        slot.versions = Some(extensions.versions);
        slot.node = Some(welcome.node);
        let Some(connection) = slot.connection.as_mut() else { return Ok(()) };
        connection.state = ConnectionState::Ready;
        self.submitter.on_connected(at);
        // Shard i belongs to lane i.
        let (request, shard) = (wire::UNMATCHED_REQUEST, ShardId(lane.0.into()));
        connection.push(&wire::Request::Addresses { request, shard }, &[]);
        // The node answers once its cluster has been founded.
        if extensions.origin.settled().founding.is_none() {
            connection.push(&wire::Request::Founding { request: FOUNDING_REQUEST, shard }, &[]);
        }
        Ok(())
    }

    /// Detects nodes that have vanished silently.
    ///
    /// A read may wait at its node for hours, and a frozen node is just as silent. After half a deadline of silence,
    /// the client sends a status request to a node that owes an answer. If nothing arrives within a deadline, it closes
    /// the connection.
    fn check_silence(&mut self, now: Instant) {
        let is_late = |pending: &&PendingRequest| self.silence_deadline(pending).is_some_and(|end| now >= end);
        let late: Vec<usize> = self.requests.values().filter(is_late).map(|pending| pending.slot).collect();
        for at in late {
            let Some(connection) = self.slots[at].connection.as_mut() else { continue };
            match connection.unanswered_probe() {
                // A recent probe, sent for another request.
                Some(probed) if now < probed + self.options.deadline => {}
                Some(_) => {
                    let why = format!("no sign of life for {:?}", self.options.deadline);
                    self.close(at, why, now);
                }
                None => {
                    connection.probed_at = Some(now);
                    // The answer is not used. Shard i belongs to lane i.
                    let (request, shard) = (wire::UNMATCHED_REQUEST, ShardId(connection.lane.0.into()));
                    connection.push(&wire::Request::Status { request, shard }, &[]);
                    self.write(at, now);
                }
            }
        }
    }

    /// The time at which the node's silence is too long for an unanswered request.
    fn silence_deadline(&self, pending: &PendingRequest) -> Option<Instant> {
        let connection = self.slots[pending.slot].connection.as_ref().filter(|_| pending.response.is_none())?;
        Some(match connection.unanswered_probe() {
            Some(probed) => probed + self.options.deadline,
            None => connection.last_received.max(pending.sent_at) + self.options.deadline / 2,
        })
    }

    /// Detects idle connections that have ended, before submits are lost on them.
    pub(super) fn check_idle_connections(&mut self, now: Instant) {
        for at in 0..self.slots.len() {
            let heard = self.slots[at].connection.as_ref().map(|connection| connection.last_received);
            let is_idle = heard.is_some_and(|heard| now.saturating_duration_since(heard) > IDLE_CHECK_AFTER);
            if is_idle && !self.submitter.is_standby(at) {
                while self.read_once(at, now) {}
            }
        }
    }

    /// Closes a connection without submits that has been silent for long since a request. Its node's machine may have
    /// vanished, and only a new connection finds the node again.
    pub(super) fn close_if_silent(&mut self, at: usize, asked_at: Instant, now: Instant) {
        let connection = self.slots[at].connection.as_ref().filter(|_| self.slots[at].is_ready());
        let is_silent = connection.is_some_and(|connection| connection.last_received < asked_at);
        if is_silent && now >= asked_at + self.options.connect_timeout / 4 && !self.submitter.has_in_flight(at) {
            self.close(at, "no answer to a request in time".to_owned(), now);
        }
    }

    fn close_if_open(&mut self, at: usize, why: ConnectionEnd, now: Instant) {
        if self.slots[at].connection.is_some() {
            self.close(at, why, now);
        }
    }

    /// Removes a connection from its slot and from epoll. Closing it does not end its events while a child process that
    /// is about to call `exec` has the socket.
    fn take_connection(&mut self, at: usize) -> Option<NodeConnection> {
        let connection = self.slots[at].connection.take()?;
        // An error means that it is not registered, as desired.
        let _ = epoll::delete(&self.epoll, &connection);
        Some(connection)
    }

    /// Closes a connection. Submits in flight on it are in doubt, and its shards switch to another node.
    pub(super) fn close(&mut self, at: usize, reason: impl Into<ConnectionEnd>, now: Instant) {
        let ConnectionEnd { cause, text: why } = reason.into();
        let sent_frames = self.slots.sent_frames(at);
        let slot = &self.slots[at];
        if !slot.is_ready() {
            self.view.lock().addresses(slot.member).on_attempt(&slot.address, false);
        }
        if let Some(connection) = self.take_connection(at) {
            connection.abort();
        }
        let slot = &mut self.slots[at];
        slot.failures += 1;
        slot.last_cause = cause;
        slot.last_error.clone_from(&why);
        let node = self.options.members[slot.member].0;
        let error = ClientError::Unreachable { node, address: slot.address.for_lane(slot.lane), why };
        for pending in self.requests.values_mut().filter(|pending| pending.slot == at) {
            pending.response.get_or_insert_with(|| Err(error.clone()));
        }
        self.last_error = Some(error);
        self.submitter.on_closed(at, sent_frames, self.time(now));
    }
}
