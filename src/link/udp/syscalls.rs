//! Datagrams over recvmmsg and sendmmsg. A spinning lane reads the sockets in the order of [`ReadOrder`]. The reactor
//! watches them only while the lane blocks.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use super::base::UdpBase;
use super::socket::{self, BATCH_MAX, OutgoingMessage, ReceiveBatch};
use crate::link::datagram::CarrierEvent;
use crate::link::read_order::ReadOrder;
use crate::os::reactor::{FdOwner, Reactor};
use crate::types::Time;

/// Calls for one socket in one poll, as long as each returns all that it could.
const CALLS_PER_POLL: usize = 4;

/// Interval between reads of the idle shared socket, if all peers have their own sockets.
const SHARED_PAUSE: Duration = Duration::from_micros(20);

/// Time by which datagrams of peers may postpone that read.
const SHARED_DELAY_MAX: Duration = Duration::from_micros(500);

/// Messages read at once from the shared socket, if all peers have their own. Only strangers send there, and each
/// message costs the lane time.
const SHARED_BATCH_MAX: usize = 4;

pub(super) struct SyscallDriver {
    incoming: ReceiveBatch,
    shared: BatchSizer,
    /// Sizers of the peers' sockets, in the order of [`UdpBase::connected`].
    connected: Box<[BatchSizer]>,
    /// Time of the next read of the shared socket, unless the reactor reports data earlier.
    shared_at: Time,
    read_order: ReadOrder,
    /// The last poll has ended at a datagram, so other sockets may have some too.
    has_skipped: bool,
}

/// Adapts how much is requested from a socket.
#[derive(Clone, Copy, Debug)]
struct BatchSizer {
    /// Messages requested by the next call. In an exchange of single messages there is only one, and looking for a
    /// second would cost time.
    batch: usize,
    batch_max: usize,
    calls_max: usize,
    /// The last call returned all that was requested, so there may be more.
    has_more: bool,
}

impl BatchSizer {
    const PEER: BatchSizer = BatchSizer { batch: 1, batch_max: BATCH_MAX, calls_max: CALLS_PER_POLL, has_more: true };
    const STRANGERS: BatchSizer = BatchSizer { batch_max: SHARED_BATCH_MAX, calls_max: 1, ..BatchSizer::PEER };

    /// Adapts to a call that returned `count` messages. Returns whether to call again in this poll.
    fn on_received(&mut self, count: usize) -> bool {
        self.has_more = count == self.batch;
        self.batch = if self.has_more { (2 * self.batch).min(self.batch_max) } else { 1 };
        // A commit may wait for a single message, so that is processed first. The next turn looks for more.
        self.has_more && count > 1
    }

    fn on_empty(&mut self) {
        (self.has_more, self.batch) = (false, 1);
    }
}

impl SyscallDriver {
    pub(super) fn new(base: &UdpBase) -> SyscallDriver {
        SyscallDriver {
            incoming: ReceiveBatch::new(base.receive_bytes()),
            shared: if base.all_connected { BatchSizer::STRANGERS } else { BatchSizer::PEER },
            connected: base.connected.iter().map(|_| BatchSizer::PEER).collect(),
            shared_at: Time(0),
            read_order: ReadOrder::new(base.connected.len()),
            has_skipped: false,
        }
    }

    /// Reads the shared socket in the batches of a peer's socket.
    pub(super) fn expect_shared_peers(&mut self) {
        self.shared = BatchSizer::PEER;
    }

    fn has_more(&self) -> bool {
        self.has_skipped || self.shared.has_more || self.connected.iter().any(|sizer| sizer.has_more)
    }

    pub(super) fn poll(
        &mut self,
        base: &mut UdpBase,
        reactor: &Reactor,
        now: Time,
        sink: &mut impl FnMut(CarrierEvent<'_, SocketAddr>),
    ) {
        base.now = now;
        while let Some(ready) = reactor.next_ready(FdOwner::Udp) {
            base.has_errors |= ready.closed;
            match ready.key.checked_sub(1) {
                Some(place) => self.read_order.activate(place as usize, now),
                None => self.shared_at = self.shared_at.min(now),
            }
        }
        if !base.queue.is_empty() {
            base.flush();
        }
        base.report_errors(sink);
        let mut order = std::mem::take(&mut self.read_order);
        self.has_skipped = order.poll(now, |place| self.receive(base, Some(place), sink));
        self.read_order = order;
        let is_shared_due = if self.has_skipped {
            now >= self.shared_at.plus(SHARED_DELAY_MAX)
        } else {
            self.shared.has_more || now >= self.shared_at
        };
        if !base.all_connected || is_shared_due {
            self.shared_at = now.plus(SHARED_PAUSE);
            self.receive(base, None, sink);
        }
    }

    /// Passes received datagrams of one socket to the sink, a bounded number. Returns whether there were any.
    fn receive(
        &mut self,
        base: &mut UdpBase,
        place: Option<usize>,
        sink: &mut impl FnMut(CarrierEvent<'_, SocketAddr>),
    ) -> bool {
        let SyscallDriver { incoming, shared, connected, .. } = self;
        let mut has_received = false;
        let sizer = place.map_or(shared, |place| &mut connected[place]);
        for _ in 0..sizer.calls_max {
            match incoming.receive(base.socket_at(place), sizer.batch) {
                Ok(count) => {
                    has_received = true;
                    for at in 0..count {
                        base.deliver(&incoming.take(at), sink);
                    }
                    if !sizer.on_received(count) {
                        break;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    sizer.on_empty();
                    break;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // An error of an earlier send, which the socket reports once.
                Err(_) => (base.has_errors, sizer.has_more) = (true, true),
            }
        }
        has_received
    }

    pub(super) fn next_wake(&self, base: &UdpBase) -> Time {
        if self.has_more() || base.has_errors {
            Time(0)
        } else if base.queue.is_empty() {
            Time::NEVER
        } else {
            base.retry_at
        }
    }
}

impl UdpBase {
    /// Sends waiting messages until the kernel has no room.
    pub(super) fn flush(&mut self) {
        let mut attempts = 0;
        while !self.queue.is_empty() && self.now >= self.retry_at {
            let place = self.queue.waiting().next().and_then(|(first, _)| self.connected_to(first.to));
            let waiting = self.queue.waiting().map_while(|(message, bytes)| {
                (self.connected_to(message.to) == place).then(|| OutgoingMessage {
                    name: place.is_none().then_some(&message.name),
                    bytes,
                    segment_bytes: (message.datagrams() > 1).then_some(message.segment_bytes),
                })
            });
            match socket::send(self.socket_at(place), waiting) {
                Ok(count) => {
                    attempts = 0;
                    for _ in 0..count {
                        let Some((message, _)) = self.queue.waiting().next() else { break };
                        let (datagrams, len_bytes) = (message.datagrams(), message.len_bytes);
                        self.on_sent(message.to, datagrams, len_bytes);
                        self.queue.pop();
                    }
                }
                Err(error) => {
                    attempts += 1;
                    if !self.on_send_error(error.raw_os_error().unwrap_or(0), attempts) {
                        return;
                    }
                }
            }
        }
    }

    /// Sends each datagram of the oldest message separately. Those that fail are lost.
    ///
    /// Joining stops only if all of them succeed. Otherwise the path's MTU has shrunk, which the kernel reports in the
    /// same way. The last datagram may be shorter and still pass.
    pub(super) fn send_apart(&mut self) {
        let Some((&message, bytes)) = self.queue.waiting().next() else { return };
        let socket = self.socket_at(self.connected_to(message.to));
        let (mut sent, mut sent_bytes, mut too_long) = (0, 0, 0);
        for datagram in bytes.chunks(message.segment_bytes) {
            let alone = OutgoingMessage { name: Some(&message.name), bytes: datagram, segment_bytes: None };
            match socket::send(socket, std::iter::once(alone)) {
                Ok(_) => (sent, sent_bytes) = (sent + 1, sent_bytes + datagram.len()),
                Err(error) => too_long += usize::from(error.raw_os_error() == Some(libc::EMSGSIZE)),
            }
        }
        self.counters.unsent += (message.datagrams() - sent - too_long) as u64;
        if too_long > 0 {
            self.too_long(message.to, too_long);
        }
        if sent > 0 {
            self.on_sent(message.to, sent, sent_bytes);
        }
        if sent == message.datagrams() && std::mem::take(&mut self.queue.joins) {
            let line = format_args!("udp: the kernel rejects joined datagrams (UDP_SEGMENT); sending them one by one");
            self.reporter.log(self.now, line);
        }
    }
}
