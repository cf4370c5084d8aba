//! Sockets, send queue and error handling.

use std::io;
use std::iter;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use super::connected::ConnectedSocket;
use super::queue::UdpSendQueue;
use super::socket::{self, DeliveryError, ReceivedMessage};
use super::{UdpCounters, UdpOptions};
use crate::address::Address;
use crate::limits::UDP_MTU_BYTES_MIN;
use crate::link::datagram::{CarrierEvent, WINDOW_MIN};
use crate::logging::Reporter;
use crate::types::{NodeId, Time};

/// Longest UDP payload over IPv4, because the length of an IP packet has 16 bits.
const DATAGRAM_BYTES_MAX: usize = 65_507;

const MTU_BYTES: std::ops::RangeInclusive<usize> = UDP_MTU_BYTES_MIN..=65_536;

/// Data that one peer should be able to have in flight: a target in bytes, and bounds in datagrams. Without the lower
/// bound, a window for long datagrams would hold too few short ones.
const WINDOW_BYTES: usize = 4 << 20;
const WINDOW_DATAGRAMS: std::ops::RangeInclusive<usize> = 128..=2048;

/// Datagrams are not shortened below this length when memory is scarce. It fits the smallest MTU.
const SHORTENED_BYTES_MIN: usize = 1232;

const QUEUE_BYTES: usize = 2 << 20;
const QUEUE_MESSAGES: usize = 2048;

/// Longest run of joined datagrams that the kernel delivers.
const JOINED_BYTES_MAX: usize = 65_536;

/// Pause before sending again when the kernel had no room.
const RETRY_PAUSE: Duration = Duration::from_micros(500);

/// Time without room after which the messages to an address are dropped. They hold up the messages to all other peers.
const STALL_TIMEOUT: Duration = Duration::from_millis(50);

/// The most addresses without room that are remembered.
const STALLS_MAX: usize = 64;

/// Attempts to send a message while the socket reports errors of earlier ones.
const ATTEMPTS_MAX: u32 = 3;

/// Entries read from the error queues in one poll.
const ERRORS_PER_POLL: usize = 16;

pub(super) struct UdpBase {
    /// The shared socket, for all addresses without their own.
    pub(super) socket: UdpSocket,
    pub(super) connected: Vec<ConnectedSocket>,
    /// Every peer has its own socket, as far as known.
    pub(super) all_connected: bool,
    pub(super) queue: UdpSendQueue,
    pub(super) datagram_bytes_max: usize,
    pub(super) window: usize,
    pub(super) counters: UdpCounters,
    pub(super) notes: Vec<String>,
    pub(super) now: Time,
    /// Nothing is sent before this time.
    pub(super) retry_at: Time,
    /// The addresses for which the kernel has had no room, and since when.
    refused_since: Vec<(SocketAddr, Time)>,
    /// An error queue may hold entries.
    pub(super) has_errors: bool,
    /// Hints for the next poll. The list never grows beyond its capacity.
    hints: Vec<CarrierEvent<'static, SocketAddr>>,
    is_v6: bool,
    joins_received: bool,
    pub(super) reporter: Reporter,
    reported_mtu: bool,
    /// The last send error that was logged.
    reported_send_error: Option<i32>,
    unresolved: Vec<NodeId>,
}

/// Returns the hint that a system error gives about the path to an address. Only a closed port says something about the
/// peer's process. Other errors come from this machine or from the path.
fn hint(error: i32, to: SocketAddr) -> CarrierEvent<'static, SocketAddr> {
    match error {
        libc::ECONNREFUSED => CarrierEvent::Unreachable(to),
        libc::EMSGSIZE => CarrierEvent::TooLong(to),
        _ => CarrierEvent::PathBroken(to),
    }
}

impl UdpBase {
    pub(super) fn new(options: UdpOptions) -> io::Result<UdpBase> {
        let UdpOptions { socket, peers, connected_peers, mtu_bytes, busy_poll, joins, begins_with, .. } = options;
        if !MTU_BYTES.contains(&mtu_bytes) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!(
                    "an MTU of {mtu_bytes} bytes is out of range: set {} to {}",
                    MTU_BYTES.start(),
                    MTU_BYTES.end()
                ),
            ));
        }
        let is_v6 = socket.local_addr()?.is_ipv6();
        let datagram_bytes_max = longest_datagram(mtu_bytes, is_v6);
        let mut notes = Vec::new();
        let connected = connect_all(&socket, connected_peers, &mut notes);
        let all = || connected.iter().map(|connected| &connected.socket).chain([&socket]);
        for socket in all() {
            socket.set_nonblocking(true)?;
            socket::set_path_options(socket, is_v6)?;
        }
        if busy_poll {
            notes.extend(all().try_for_each(socket::busy_poll).err());
        }
        let segments = joins && socket::can_segment(&socket);
        let joins_received = joins && all().all(|socket| socket::join_received(socket, true).is_ok());
        if joins && !(segments && joins_received) {
            notes.push("this kernel cannot join datagrams (UDP_SEGMENT, UDP_GRO: Linux 5.0)".into());
        }
        // Peers without their own socket share this one.
        let (datagram_bytes_max, window) = set_buffers(
            connected.iter().map(|connected| (&connected.socket, 1)).chain([(&socket, peers.max(1))]),
            datagram_bytes_max,
            &mut notes,
        )?;
        if let Some(begins_with) = begins_with
            && let Err(error) =
                all().try_for_each(|socket| socket::attach_length_filter(socket, begins_with, datagram_bytes_max))
        {
            notes.push(format!("the kernel cannot truncate oversized datagrams (SO_ATTACH_FILTER: {error})"));
        }
        Ok(UdpBase {
            socket,
            all_connected: !connected.is_empty() && connected.len() >= peers,
            connected,
            queue: UdpSendQueue::new(QUEUE_BYTES, QUEUE_MESSAGES, segments, is_v6),
            datagram_bytes_max,
            window,
            counters: UdpCounters::default(),
            notes,
            now: Time(0),
            retry_at: Time(0),
            refused_since: Vec::with_capacity(STALLS_MAX),
            has_errors: false,
            hints: Vec::with_capacity(ERRORS_PER_POLL),
            is_v6,
            joins_received,
            reporter: Reporter::default(),
            reported_mtu: false,
            reported_send_error: None,
            unresolved: Vec::new(),
        })
    }

    /// Returns every socket with its key at the reactor: 0 for the shared one, then the peers' in order.
    pub(super) fn sockets(&self) -> impl Iterator<Item = (u32, &UdpSocket)> {
        let connected = self.connected.iter().map(|connected| &connected.socket);
        (0..).zip(iter::once(&self.socket).chain(connected))
    }

    /// Returns the index of the socket connected to this address, if there is one.
    pub(super) fn connected_to(&self, to: SocketAddr) -> Option<usize> {
        self.connected.iter().position(|connected| connected.peer == to)
    }

    /// Returns the connected socket with this index, or the shared one.
    pub(super) fn socket_at(&self, place: Option<usize>) -> &UdpSocket {
        place.map_or(&self.socket, |place| &self.connected[place].socket)
    }

    /// Returns the bytes of memory needed for one received message.
    pub(super) fn receive_bytes(&self) -> usize {
        if self.joins_received { JOINED_BYTES_MAX } else { (self.datagram_bytes_max + 1).next_multiple_of(64) }
    }

    /// Whether a datagram can be sent at all. Counts it as lost otherwise.
    pub(super) fn can_send(&mut self, to: SocketAddr, parts: &[&[u8]]) -> bool {
        let len: usize = parts.iter().map(|part| part.len()).sum();
        if len > self.datagram_bytes_max {
            self.counters.too_long += 1;
            return false;
        }
        let has_family = self.is_v6 || to.is_ipv4();
        if !has_family {
            self.counters.unsent += 1;
            self.queue_hint(CarrierEvent::PathBroken(to));
            if self.reported_send_error.replace(libc::EAFNOSUPPORT).is_none() {
                self.reporter
                    .log(self.now, format_args!("udp: cannot send to {to}, because this node listens on IPv4"));
            }
        }
        has_family
    }

    /// Passes the datagrams of one received message to the sink.
    pub(super) fn deliver(
        &mut self,
        received: &ReceivedMessage<'_>,
        sink: &mut impl FnMut(CarrierEvent<'_, SocketAddr>),
    ) {
        self.counters.messages_in += 1;
        let Some(from) = received.from.address() else {
            self.counters.no_address += 1;
            return;
        };
        if received.is_truncated {
            self.counters.too_long += 1;
            return;
        }
        let segment_bytes = socket::joined_segment(received.control);
        let mut rest = received.bytes;
        // An empty message is an empty datagram.
        loop {
            let (datagram, behind) = rest.split_at(segment_bytes.unwrap_or(rest.len()).min(rest.len()));
            if datagram.len() <= self.datagram_bytes_max {
                self.counters.datagrams_in += 1;
                self.counters.bytes_in += datagram.len() as u64;
                sink(CarrierEvent::Datagram { from, bytes: datagram });
            } else {
                self.counters.too_long += 1;
            }
            rest = behind;
            if rest.is_empty() {
                break;
            }
        }
    }

    pub(super) fn on_sent(&mut self, to: SocketAddr, datagrams: usize, len_bytes: usize) {
        self.refused_since.retain(|(address, _)| *address != to);
        self.counters.messages_out += 1;
        self.counters.datagrams_out += datagrams as u64;
        self.counters.bytes_out += len_bytes as u64;
        self.reported_send_error = None;
    }

    /// Handles a failure to send the oldest message. `attempts` counts its failures. Returns whether to continue.
    pub(super) fn on_send_error(&mut self, error: i32, attempts: u32) -> bool {
        let Some((message, _)) = self.queue.waiting().next() else { return false };
        let (to, datagrams) = (message.to, message.datagrams());
        match error {
            libc::EINTR => return true,
            libc::EAGAIN | libc::ENOBUFS | libc::ENOMEM => {
                if !self.is_stalled(to) {
                    self.retry_at = self.now.plus(RETRY_PAUSE);
                    return false;
                }
                self.counters.unsent += datagrams as u64;
            }
            // The device or path does not support joined datagrams, which the kernel reports in several ways. Or the
            // path's MTU has shrunk, and the shorter datagrams of the message still pass.
            libc::EINVAL | libc::EIO | libc::EOPNOTSUPP | libc::EMSGSIZE if datagrams > 1 => self.send_apart(),
            libc::EMSGSIZE => self.too_long(to, datagrams),
            // The socket reports an error of an earlier datagram once, instead of sending this one.
            _ if attempts < ATTEMPTS_MAX => {
                self.has_errors = true;
                return true;
            }
            _ => {
                self.counters.unsent += datagrams as u64;
                self.queue_hint(hint(error, to));
                if self.reported_send_error.replace(error) != Some(error) {
                    let error = io::Error::from_raw_os_error(error);
                    self.reporter.log(self.now, format_args!("udp: cannot send to {to}: {error}"));
                }
            }
        }
        self.queue.pop();
        true
    }

    /// Notes that the kernel has no room for an address. Returns whether that has lasted too long.
    fn is_stalled(&mut self, to: SocketAddr) -> bool {
        if let Some((_, since)) = self.refused_since.iter().find(|(address, _)| *address == to) {
            return self.now.since(*since) >= STALL_TIMEOUT;
        }
        if self.refused_since.len() == self.refused_since.capacity() {
            self.refused_since.remove(0);
        }
        self.refused_since.push((to, self.now));
        false
    }

    /// Counts datagrams that are too long for the path to this address, and reports the path.
    pub(super) fn too_long(&mut self, to: SocketAddr, datagrams: usize) {
        self.has_errors = true;
        self.counters.too_long += datagrams as u64;
        self.queue_hint(CarrierEvent::TooLong(to));
    }

    /// Logs once that a peer's name does not resolve.
    pub(super) fn not_resolved(&mut self, peer: NodeId, address: &Address, error: &io::Error) {
        if !self.unresolved.contains(&peer) {
            self.unresolved.push(peer);
            self.reporter.log(self.now, format_args!("udp: node {peer} at {address} cannot be reached: {error}"));
        }
    }

    /// Logs the next failed lookup of this peer again.
    pub(super) fn resolved(&mut self, peer: NodeId) {
        self.unresolved.retain(|unresolved| *unresolved != peer);
    }

    fn queue_hint(&mut self, hint: CarrierEvent<'static, SocketAddr>) {
        if self.hints.len() < self.hints.capacity() && !self.hints.contains(&hint) {
            self.hints.push(hint);
        }
    }

    /// Passes hints about earlier sends to the sink.
    pub(super) fn report_errors(&mut self, sink: &mut impl FnMut(CarrierEvent<'_, SocketAddr>)) {
        if self.has_errors {
            self.read_errors();
        }
        if self.hints.is_empty() {
            return;
        }
        for hint in self.hints.drain(..) {
            self.counters.unreachable += u64::from(!matches!(hint, CarrierEvent::TooLong(_)));
            sink(hint);
        }
    }

    fn read_errors(&mut self) {
        let mut left = ERRORS_PER_POLL;
        for place in (0..self.connected.len()).map(Some).chain([None]) {
            while left > 0 {
                let Ok(error) = socket::next_delivery_error(self.socket_at(place)) else { break };
                left -= 1;
                if let Some(error) = error {
                    self.on_delivery_error(&error);
                }
            }
        }
        self.has_errors = left == 0;
    }

    fn on_delivery_error(&mut self, error: &DeliveryError) {
        self.queue_hint(hint(error.errno, error.to));
        if error.errno == libc::EMSGSIZE && !std::mem::replace(&mut self.reported_mtu, true) {
            self.reporter.log(
                self.now,
                format_args!(
                    "udp: the path to {} carries packets of at most {} bytes: set udp.mtu_bytes to that",
                    error.to, error.mtu
                ),
            );
        }
    }
}

/// Creates a connected socket for each known peer. A peer without one uses the shared socket.
fn connect_all(shared: &UdpSocket, known: Vec<SocketAddr>, notes: &mut Vec<String>) -> Vec<ConnectedSocket> {
    let mut made = Vec::with_capacity(known.len());
    for peer in known {
        match ConnectedSocket::new(shared, &made, peer) {
            Ok(connected) => made.push(connected),
            Err(error) => {
                notes.push(format!("no separate socket for {peer}, which makes each datagram cost more: {error}"))
            }
        }
    }
    made
}

/// Bytes that the kernel charges a receive buffer for one datagram: the packet's memory, which drivers allocate in
/// pages, and bookkeeping.
fn charged_bytes(datagram_bytes: usize) -> usize {
    (datagram_bytes + 640).next_multiple_of(2048) + 256
}

fn longest_datagram(mtu_bytes: usize, is_v6: bool) -> usize {
    let headers_bytes = if is_v6 { 48 } else { 28 };
    mtu_bytes.saturating_sub(headers_bytes).clamp(1, DATAGRAM_BYTES_MAX)
}

/// Returns the number of datagrams that one peer should be able to have in flight.
fn wanted_window(longest_bytes: usize) -> usize {
    (WINDOW_BYTES / longest_bytes).clamp(*WINDOW_DATAGRAMS.start(), *WINDOW_DATAGRAMS.end())
}

/// Returns the value of `net.core.rmem_max` and `wmem_max` with which an unprivileged lane gets its buffers.
pub(crate) fn buffer_limit_bytes(mtu_bytes: usize, is_v6: bool, peers: usize) -> usize {
    limit_for(longest_datagram(mtu_bytes, is_v6), peers.max(1))
}

/// The kernel grants twice its limit.
fn limit_for(longest_bytes: usize, sharers: usize) -> usize {
    wanted_window(longest_bytes) * charged_bytes(longest_bytes) * sharers / 2
}

/// Sizes the buffers of sockets, given with the number of peers that share each. Returns the datagram length and the
/// window per peer. If memory is scarce, datagrams are shorter, so that [`WINDOW_MIN`] of them fit.
fn set_buffers<'a>(
    sockets: impl Iterator<Item = (&'a UdpSocket, usize)>,
    longest_bytes: usize,
    notes: &mut Vec<String>,
) -> io::Result<(usize, usize)> {
    let wanted = wanted_window(longest_bytes);
    let (mut given_bytes, mut sharers_max) = (usize::MAX, 0);
    for (socket, sharers) in sockets {
        let wanted_bytes = wanted * charged_bytes(longest_bytes) * sharers;
        given_bytes = given_bytes.min(socket::set_buffer(socket, socket::RECEIVE_BUFFER, wanted_bytes)? / sharers);
        // Datagrams wait in the queue, not in the socket, but a burst should go to the kernel at once.
        socket::set_buffer(socket, socket::SEND_BUFFER, wanted_bytes)?;
        sharers_max = sharers_max.max(sharers);
    }
    let (datagram_bytes, window) = fit(given_bytes, longest_bytes, wanted);
    if (datagram_bytes, window) != (longest_bytes, wanted) {
        notes.push(format!(
            "the receive buffer is too small: it holds {window} datagrams of {datagram_bytes} bytes per peer \
             instead of {wanted} of {longest_bytes} bytes. Set sysctl net.core.rmem_max \
             to {}, or give the process CAP_NET_ADMIN",
            limit_for(longest_bytes, sharers_max)
        ));
    }
    Ok((datagram_bytes, window))
}

/// Returns the length of datagrams, and how many of them fit into `given_bytes`.
fn fit(given_bytes: usize, longest_bytes: usize, wanted: usize) -> (usize, usize) {
    let mut datagram_bytes = longest_bytes;
    while given_bytes / charged_bytes(datagram_bytes) < WINDOW_MIN && datagram_bytes > SHORTENED_BYTES_MIN {
        datagram_bytes = (datagram_bytes / 2).max(SHORTENED_BYTES_MIN);
    }
    // With too many peers for the buffer, some datagrams may be lost and are retransmitted.
    (datagram_bytes, (given_bytes / charged_bytes(datagram_bytes)).clamp(WINDOW_MIN, wanted))
}
