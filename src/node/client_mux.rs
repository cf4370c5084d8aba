//! The clients of a lane, over TCP and over rings, as one transport.

use crate::io::{ClientEvent, ClientId, ClientTransport, Flow};
use crate::link::tcp::TcpClientTransport;
use crate::ring::transport::RingClientTransport;
use crate::types::Time;

/// Client transport over TCP and rings. Public for `plimsoll-bench path`.
pub struct ClientMux {
    pub(super) tcp: TcpClientTransport,
    pub(super) rings: RingClientTransport,
    /// Alternates between polls, because the first transport may use up a whole turn.
    rings_first: bool,
}

impl ClientMux {
    /// Combines the transports.
    pub fn new(tcp: TcpClientTransport, rings: RingClientTransport) -> ClientMux {
        ClientMux { tcp, rings, rings_first: false }
    }
}

impl ClientTransport for ClientMux {
    fn poll(&mut self, now: Time, sink: &mut impl FnMut(ClientEvent<'_>) -> Flow) -> usize {
        self.rings_first = !self.rings_first;
        let mut is_enough = false;
        let mut watched = |event: ClientEvent<'_>| {
            let flow = sink(event);
            is_enough = flow == Flow::Stop;
            flow
        };
        let ClientMux { tcp, rings, rings_first } = self;
        let first = if *rings_first { rings.poll(now, &mut watched) } else { tcp.poll(now, &mut watched) };
        if is_enough {
            return first;
        }
        first + if *rings_first { tcp.poll(now, sink) } else { rings.poll(now, sink) }
    }

    fn send(&mut self, to: ClientId, parts: &[&[u8]]) {
        if RingClientTransport::is_ring_client(to) { self.rings.send(to, parts) } else { self.tcp.send(to, parts) }
    }

    fn send_capacity(&mut self, to: ClientId) -> usize {
        if RingClientTransport::is_ring_client(to) { self.rings.send_capacity(to) } else { self.tcp.send_capacity(to) }
    }

    fn retried_frames_max(&self) -> usize {
        self.tcp.retried_frames_max()
    }

    fn is_attached(&self, client: ClientId) -> bool {
        RingClientTransport::is_ring_client(client)
    }

    fn is_remote(client: ClientId) -> bool {
        !RingClientTransport::is_ring_client(client)
    }

    fn close(&mut self, client: ClientId, why: &str) {
        if RingClientTransport::is_ring_client(client) {
            self.rings.close(client, why)
        } else {
            self.tcp.close(client, why)
        }
    }

    #[inline]
    fn take_unfinished_apply(&mut self) -> Option<[u64; 4]> {
        self.rings.take_unfinished_apply()
    }

    fn before_park(&mut self) -> bool {
        self.rings.before_park()
    }

    fn next_wake(&self) -> Time {
        self.tcp.next_wake()
    }
}
