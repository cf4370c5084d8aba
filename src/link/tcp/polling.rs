//! Chooses the connections that a poll of a [`TcpLink`] works on.

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

use super::LISTENER_KEY;
use super::connection::{PeerConnection, Stage};
use super::peers::TcpLink;
use crate::io::PeerEvent;
use crate::link::udp::socket::busy_poll;
use crate::os::reactor::{FdOwner, Reactor};
use crate::types::Time;

/// Up to this number of peers, a lane that has not blocked reads without a readiness event. Waiting for the event would
/// cost a commit one more system call. With more peers, the reads that find nothing would cost more.
const EAGER_PEERS_MAX: usize = 4;

impl PeerConnection {
    /// Decides how the connection is read, once it is established.
    pub(super) fn choose_polling(&mut self, reactor: &Reactor, slot: usize, peers: usize, polls_card: bool) {
        if polls_card {
            // `TcpLink::poll_card` has reported what the system rejects.
            let _ = busy_poll(self.stream.socket());
        }
        if polls_card || peers <= EAGER_PEERS_MAX {
            self.make_eager(reactor, slot);
        }
    }

    /// Whether the connection needs nothing but reads, for which no readiness event comes.
    fn needs_only_reads(&self) -> bool {
        self.eager && self.error.is_none() && self.stream.outgoing_bytes() == 0
    }
}

impl TcpLink {
    /// Lets every poll read all later connections, and every read poll the network card. For a lane that never blocks.
    /// Returns a note for the operator if the system allows only a part of that.
    pub(crate) fn poll_card(&mut self) -> Result<(), String> {
        self.polls_card = true;
        let trial = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None);
        trial.map_or(Ok(()), |socket| busy_poll(&socket))
    }

    /// Passes the reactor's events to the listener and the connections.
    pub(super) fn collect_readiness(&mut self, now: Time) {
        while let Some(ready) = self.reactor.next_ready(FdOwner::Link) {
            if ready.key == LISTENER_KEY {
                self.acceptor.ready = true;
            } else if let Some(Some(connection)) = self.slots.get_mut(ready.key as usize - 1) {
                connection.stream.on_ready(ready);
                if let Stage::Up(peer) = connection.state {
                    self.read_order.activate(peer, now);
                }
            }
        }
    }

    /// Advances handshakes and unsent data, and then reads from peers until one has sent a frame.
    pub(super) fn poll_connections(&mut self, now: Time, sink: &mut impl FnMut(PeerEvent<'_>)) {
        for slot in 0..self.slots.len() {
            if self.slots[slot].as_ref().is_some_and(|connection| !connection.needs_only_reads()) {
                self.advance_or_close(now, slot, sink);
            }
        }
        let mut order = std::mem::take(&mut self.read_order);
        self.unfinished |= order.poll(now, |peer| self.read_peer(now, peer, sink));
        self.read_order = order;
    }

    /// Returns whether the peer has sent a frame.
    fn read_peer(&mut self, now: Time, peer: usize, sink: &mut impl FnMut(PeerEvent<'_>)) -> bool {
        let frames_before = self.counters().frames_in;
        if let Some(slot) = self.peers[peer].up
            && self.slots[slot].as_ref().is_some_and(PeerConnection::needs_only_reads)
        {
            self.advance_or_close(now, slot, sink);
        }
        self.counters().frames_in > frames_before
    }

    fn advance_or_close(&mut self, now: Time, slot: usize, sink: &mut impl FnMut(PeerEvent<'_>)) {
        if let Err(broken) = self.advance(now, slot, sink) {
            self.close_on_error(now, slot, broken, sink);
        }
    }
}
