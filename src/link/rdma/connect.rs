//! Connects and closes a carrier's paths: performs the actions that [`super::handshake`] decides on.

use super::RdmaCarrier;
use super::handshake::{HandshakeAction, PathCloseReason};
use super::notice::RdmaNotice;
use super::open_device::QueuePairOrder;
use super::verbs::Tag;
use crate::link::datagram::CarrierEvent;
use crate::link::tcp::TcpLink;
use crate::types::{NodeId, Time};
use crate::wire::rdma_handshake::{HandshakeMessage, PeerAttemptId, QueuePairInfo, RdmaHandshake, RejectReason};

impl RdmaCarrier {
    /// Exchanges handshake messages over the side channel. Call it in every turn, after polling `side`.
    pub fn poll_side_channel(&mut self, now: Time, side: &mut TcpLink) {
        for at in 0..self.paths.len() {
            let connection = side.connection_number(self.paths[at].peer);
            let lost = connection.is_none() && self.paths[at].handshake.has_side_channel();
            if lost && self.paths[at].handshake.is_connected() {
                // The peer's process may have ended. Its queue pair would report that much later.
                self.path_events.push_back(CarrierEvent::Unreachable(self.paths[at].peer));
            }
            if connection.is_some() {
                self.set_sealed(now, at, side.is_sealed(self.paths[at].peer));
            }
            let action = self.paths[at].handshake.set_side_channel(connection);
            self.perform(at, action);
        }
        while let Some((from, message)) = side.next_rdma_handshake() {
            self.receive_message(now, from, &message);
        }
        for path in &mut self.paths {
            if !path.handshake.has_side_channel() {
                path.outgoing.clear();
            }
            while let Some(&message) = path.outgoing.front() {
                let handshake = RdmaHandshake { lane: self.options.lane, message };
                if side.send_rdma_handshake(path.peer, &handshake).is_err() {
                    break;
                }
                path.outgoing.pop_front();
            }
        }
    }

    /// Ends the path if the side channel has changed between plain and sealed. The next queue pair will match it.
    fn set_sealed(&mut self, now: Time, at: usize, is_sealed: bool) {
        let path = &mut self.paths[at];
        if std::mem::replace(&mut path.is_sealed, is_sealed) == is_sealed {
            return;
        }
        // A secret must not go over a plain connection.
        path.outgoing.clear();
        if !path.handshake.is_idle() {
            let now_is = if is_sealed { "sealed" } else { "plain" };
            self.disconnect(now, at, &format!("the connection over TCP is {now_is} now"));
        }
    }

    /// Performs the handshake actions that are due at `now`.
    pub(super) fn drive_handshakes(&mut self, now: Time) {
        if self.open.is_none() {
            return;
        }
        for at in 0..self.paths.len() {
            let action = self.paths[at].handshake.poll(now);
            self.perform(at, action);
            if self.paths[at].order.is_some() {
                self.start_order(at);
            }
        }
    }

    fn receive_message(&mut self, now: Time, from: NodeId, message: &RdmaHandshake) {
        let Some(at) = self.paths.iter().position(|path| path.peer == from) else {
            self.counters.misaddressed += 1;
            return;
        };
        if let HandshakeMessage::Offer(attempt, end) | HandshakeMessage::Answer(attempt, end, _) = message.message {
            if end.secret.is_some() != self.paths[at].is_sealed {
                // The message came over an earlier connection of the side channel. The initiator makes a new offer.
                return;
            }
            let reason = if message.lane != self.options.lane {
                self.counters.misaddressed += 1;
                Some(RejectReason::Lane)
            } else if end.slot_bytes as usize != self.options.slot_bytes {
                Some(RejectReason::SlotBytes)
            } else if self.open.is_none() {
                Some(RejectReason::NoDevice)
            } else {
                None
            };
            if let Some(reason) = reason {
                return self.paths[at].send(HandshakeMessage::Reject(PeerAttemptId(attempt.0), reason));
            }
        }
        let was_connected = self.paths[at].handshake.is_connected();
        let action = self.paths[at].handshake.receive(now, message.message);
        if was_connected && matches!(action, Some(HandshakeAction::Accept(_))) {
            self.close(at, PathCloseReason::Replaced);
        }
        self.perform(at, action);
    }

    fn perform(&mut self, at: usize, action: Option<HandshakeAction>) {
        match action {
            None => {}
            Some(HandshakeAction::Send(says)) => self.paths[at].send(says),
            Some(HandshakeAction::Close(why)) => self.close(at, why),
            Some(HandshakeAction::Offer) => self.order_queue_pair(at, None),
            Some(HandshakeAction::Connect { end, to }) => self.start_connect(at, end, to),
            Some(HandshakeAction::Accept(offered)) => self.order_queue_pair(at, Some(offered)),
        }
    }

    /// Replaces the path's queue pair by a new one, which a setup thread creates.
    fn order_queue_pair(&mut self, at: usize, offered: Option<QueuePairInfo>) {
        self.drop_queue_pair(at);
        let psn = self.next_random() as u32 & 0xff_ffff;
        let path = &mut self.paths[at];
        let tag = Tag { path: at as u16, generation: path.generation };
        let is_retry = path.last_error.is_some() || path.last_rejection.is_some();
        path.order = Some(QueuePairOrder { tag, psn, is_sealed: path.is_sealed, is_retry, offered });
    }

    /// Closes the path because of an error at this end, and notifies the peer.
    pub(super) fn disconnect(&mut self, now: Time, at: usize, why: &str) {
        self.drop_queue_pair(at);
        let path = &mut self.paths[at];
        if let Some(says) = path.handshake.fail(now) {
            path.send(says);
        }
        let peer = path.peer;
        self.counters.disconnected += 1;
        self.path_events.push_back(CarrierEvent::PathBroken(peer));
        self.notify(RdmaNotice::Disconnected { peer, why: why.to_owned() });
    }

    /// Closes the path after a message from the peer, or because none came.
    fn close(&mut self, at: usize, why: PathCloseReason) {
        self.drop_queue_pair(at);
        let path = &mut self.paths[at];
        let peer = path.peer;
        self.counters.disconnected += 1;
        self.path_events.push_back(CarrierEvent::PathBroken(peer));
        match why {
            PathCloseReason::Unanswered => {}
            PathCloseReason::Rejected(reason) => {
                if path.last_rejection.replace(reason) != Some(reason) {
                    self.notify(RdmaNotice::Rejected { peer, reason });
                }
            }
            PathCloseReason::Replaced | PathCloseReason::PeerClosed => {
                self.notify(RdmaNotice::Disconnected { peer, why: why.to_string() })
            }
        }
    }

    /// Next xorshift value, never 0.
    pub(super) fn next_random(&mut self) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random
    }
}
