//! Handshake of a path's two ends over the side channel: a pure state machine that returns the actions to perform.
//!
//! The node with the lower id is the initiator and offers a queue pair. The other node connects one of its own to it
//! and answers, and the initiator connects to the answer. Each end draws an attempt id per queue pair, so that messages
//! about an earlier one are ignored.
//!
//! An end whose queue pair breaks sends [`HandshakeMessage::Closed`], and the initiator offers a new one after a
//! growing backoff. When the side channel reconnects, the initiator repeats the offer of its current attempt. An
//! unchanged answer confirms the path; a different one means that the peer has restarted.
//!
//! Creating and connecting a queue pair take time, in which further messages arrive. [`PathHandshake::set_up`] or
//! [`PathHandshake::fail`] ends each of these steps.

use std::time::Duration;

use crate::types::Time;
use crate::wire::rdma_handshake::{AttemptId, HandshakeMessage, PeerAttemptId, QueuePairInfo, RejectReason};

/// First backoff before a new offer. It doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Least time after which an unanswered offer is given up. The responder may itself wait a second for an address.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Minimum time between two accepted offers: bounds the queue pairs that a peer can make this end create.
const ACCEPT_INTERVAL: Duration = Duration::from_millis(10);

/// Connection time after which the backoff starts again at [`BACKOFF_MIN`].
const STABLE_AFTER: Duration = Duration::from_secs(5);

/// An action that the handshake asks of its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HandshakeAction {
    /// Create a queue pair, and call [`PathHandshake::set_up`].
    Offer,
    /// Connect the offered queue pair `end` to the peer's queue pair `to`, and call [`PathHandshake::set_up`].
    Connect {
        end: QueuePairInfo,
        to: QueuePairInfo,
    },
    /// Replace any queue pair by a new one, connect it to this one of the peer, and call [`PathHandshake::set_up`].
    Accept(QueuePairInfo),
    Send(HandshakeMessage),
    /// Destroy the queue pair.
    Close(PathCloseReason),
}

/// The step that a created or connected queue pair completes, with the message for the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SetupStep {
    Offered(HandshakeMessage),
    /// The responder is connected.
    Answered(HandshakeMessage),
    /// The initiator is connected.
    Connected,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PathCloseReason {
    Unanswered,
    /// The peer answers with another queue pair, so it has restarted.
    Replaced,
    PeerClosed,
    Rejected(RejectReason),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PathPhase {
    /// No queue pair. The initiator makes no offer before this time.
    Idle(Time),
    /// The initiator's queue pair is being created.
    Creating,
    /// The responder's queue pair is being created and connected.
    Accepting { theirs: AttemptId },
    /// The initiator's queue pair is being connected.
    Connecting { mine: AttemptId, end: QueuePairInfo, theirs: AttemptId },
    /// Waits for an answer until this time.
    Offered { mine: AttemptId, end: QueuePairInfo, until: Time },
    /// Connected at `since`.
    Connected { mine: AttemptId, end: QueuePairInfo, theirs: AttemptId, since: Time },
}

#[derive(Debug)]
pub(super) struct PathHandshake {
    /// Whether this end makes the offers.
    is_initiator: bool,
    phase: PathPhase,
    /// Number of the side channel's last known TCP connection.
    connection: Option<u64>,
    backoff: Duration,
    /// Earliest time for the next accepted offer.
    accept_at: Time,
}

impl PathHandshake {
    pub(super) fn new(is_initiator: bool) -> PathHandshake {
        PathHandshake {
            is_initiator,
            phase: PathPhase::Idle(Time(0)),
            connection: None,
            backoff: BACKOFF_MIN,
            accept_at: Time(0),
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        matches!(self.phase, PathPhase::Connected { .. })
    }

    /// Whether the path neither has a queue pair nor waits for one.
    pub(super) fn is_idle(&self) -> bool {
        matches!(self.phase, PathPhase::Idle(_))
    }

    /// Whether the side channel was connected at the last [`PathHandshake::set_side_channel`].
    pub(super) fn has_side_channel(&self) -> bool {
        self.connection.is_some()
    }

    /// Sets the side channel's current connection. On a new one the initiator repeats its offer, which may be lost.
    pub(super) fn set_side_channel(&mut self, connection: Option<u64>) -> Option<HandshakeAction> {
        if std::mem::replace(&mut self.connection, connection) == connection || connection.is_none() {
            return None;
        }
        match self.phase {
            PathPhase::Offered { mine, end, .. }
            | PathPhase::Connecting { mine, end, .. }
            | PathPhase::Connected { mine, end, .. }
                if self.is_initiator =>
            {
                Some(HandshakeAction::Send(HandshakeMessage::Offer(mine, end)))
            }
            _ => None,
        }
    }

    /// Returns the action that is due at `now`.
    pub(super) fn poll(&mut self, now: Time) -> Option<HandshakeAction> {
        match self.phase {
            PathPhase::Idle(at) if self.is_initiator && self.connection.is_some() && now >= at => {
                self.phase = PathPhase::Creating;
                Some(HandshakeAction::Offer)
            }
            PathPhase::Offered { until, .. } if now >= until => Some(self.close(now, PathCloseReason::Unanswered)),
            _ => None,
        }
    }

    /// Returns the time of the next action of [`PathHandshake::poll`].
    pub(super) fn next_wake(&self) -> Time {
        match self.phase {
            PathPhase::Idle(at) if self.is_initiator && self.connection.is_some() => at,
            PathPhase::Offered { until, .. } => until,
            _ => Time::NEVER,
        }
    }

    /// Records that the queue pair `end` is created or connected, as the last action asked. A new queue pair gets the
    /// id `fresh`.
    pub(super) fn set_up(&mut self, now: Time, fresh: AttemptId, end: QueuePairInfo) -> SetupStep {
        match self.phase {
            PathPhase::Creating => {
                // The time grows with each failure. Otherwise every answer of a slow responder would be too late.
                let until = now.plus(ANSWER_TIMEOUT + 16 * self.backoff);
                self.phase = PathPhase::Offered { mine: fresh, end, until };
                SetupStep::Offered(HandshakeMessage::Offer(fresh, end))
            }
            PathPhase::Accepting { theirs } => {
                self.phase = PathPhase::Connected { mine: fresh, end, theirs, since: now };
                SetupStep::Answered(HandshakeMessage::Answer(fresh, end, PeerAttemptId(theirs.0)))
            }
            PathPhase::Connecting { mine, theirs, .. } => {
                self.phase = PathPhase::Connected { mine, end, theirs, since: now };
                SetupStep::Connected
            }
            phase => unreachable!("a path that leaves a step gives up its queue pair, but it is {phase:?}"),
        }
    }

    /// Handles a message from the peer. Messages that do not fit the current attempt are ignored.
    pub(super) fn receive(&mut self, now: Time, message: HandshakeMessage) -> Option<HandshakeAction> {
        match (message, self.phase) {
            (HandshakeMessage::Offer(theirs, end), _) if !self.is_initiator => Some(match self.phase {
                PathPhase::Connected { mine, end: own, theirs: known, .. } if known == theirs => {
                    HandshakeAction::Send(HandshakeMessage::Answer(mine, own, PeerAttemptId(theirs.0)))
                }
                PathPhase::Accepting { theirs: known } if known == theirs => return None,
                _ if now < self.accept_at => return None,
                _ => {
                    self.accept_at = now.plus(ACCEPT_INTERVAL);
                    self.phase = PathPhase::Accepting { theirs };
                    HandshakeAction::Accept(end)
                }
            }),
            (HandshakeMessage::Answer(theirs, to, answered), PathPhase::Offered { mine, end, .. })
                if answered.0 == mine.0 =>
            {
                self.phase = PathPhase::Connecting { mine, end, theirs };
                Some(HandshakeAction::Connect { end, to })
            }
            (
                HandshakeMessage::Answer(theirs, _, answered),
                PathPhase::Connecting { mine, theirs: known, .. } | PathPhase::Connected { mine, theirs: known, .. },
            ) if answered.0 == mine.0 && theirs != known => Some(self.close(now, PathCloseReason::Replaced)),
            (
                HandshakeMessage::Closed(answered),
                PathPhase::Offered { mine, .. }
                | PathPhase::Connecting { mine, .. }
                | PathPhase::Connected { mine, .. },
            ) if answered.0 == mine.0 => Some(self.close(now, PathCloseReason::PeerClosed)),
            (
                HandshakeMessage::Reject(answered, reason),
                PathPhase::Offered { mine, .. }
                | PathPhase::Connecting { mine, .. }
                | PathPhase::Connected { mine, .. },
            ) if answered.0 == mine.0 => {
                self.backoff = BACKOFF_MAX;
                Some(self.close(now, PathCloseReason::Rejected(reason)))
            }
            _ => None,
        }
    }

    /// Gives up this end's queue pair after an error. Returns the message for the peer, if the peer counts on it.
    pub(super) fn fail(&mut self, now: Time) -> Option<HandshakeMessage> {
        let message = match self.phase {
            PathPhase::Connecting { theirs, .. } | PathPhase::Connected { theirs, .. } => {
                Some(HandshakeMessage::Closed(PeerAttemptId(theirs.0)))
            }
            PathPhase::Accepting { theirs } => {
                Some(HandshakeMessage::Reject(PeerAttemptId(theirs.0), RejectReason::NoDevice))
            }
            PathPhase::Creating | PathPhase::Offered { .. } | PathPhase::Idle(_) => None,
        };
        self.back_off(now);
        message
    }

    fn close(&mut self, now: Time, why: PathCloseReason) -> HandshakeAction {
        self.back_off(now);
        HandshakeAction::Close(why)
    }

    /// Schedules the next offer after a growing backoff.
    fn back_off(&mut self, now: Time) {
        if let PathPhase::Connected { since, .. } = self.phase
            && now.since(since) >= STABLE_AFTER
        {
            self.backoff = BACKOFF_MIN;
        }
        self.phase = PathPhase::Idle(now.plus(self.backoff));
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const fn end(qp: u32) -> QueuePairInfo {
        QueuePairInfo { qp, psn: 1, mtu: 3, slot_bytes: 4096, gid: [1; 16], lid: 0, secret: None }
    }

    fn at(millis: u64) -> Time {
        Time(0).plus(Duration::from_millis(millis))
    }

    fn answer(responder: &mut PathHandshake, attempt: u64, qp: u32) -> HandshakeMessage {
        let step = responder.set_up(at(0), AttemptId(attempt), end(qp));
        let SetupStep::Answered(answer) = step else { panic!("{step:?}") };
        answer
    }

    /// Returns two ends, of which end 1 still connects. It offered as attempt 11, and end 2 answered as attempt 22.
    fn connecting() -> (PathHandshake, PathHandshake) {
        let (mut one, mut two) = (PathHandshake::new(true), PathHandshake::new(false));
        assert_eq!((one.set_side_channel(Some(1)), two.set_side_channel(Some(1))), (None, None));
        assert_eq!((one.poll(at(0)), two.poll(at(0))), (Some(HandshakeAction::Offer), None));
        one.set_up(at(0), AttemptId(11), end(1));
        let offer = HandshakeMessage::Offer(AttemptId(11), end(1));
        assert_eq!(two.receive(at(0), offer), Some(HandshakeAction::Accept(end(1))));
        let answer = answer(&mut two, 22, 2);
        assert_eq!(one.receive(at(0), answer), Some(HandshakeAction::Connect { end: end(1), to: end(2) }));
        assert!(!one.is_connected(), "nothing may be sent while the queue pair is being connected");
        (one, two)
    }

    fn connected() -> (PathHandshake, PathHandshake) {
        let (mut one, two) = connecting();
        assert_eq!(one.set_up(at(0), AttemptId(99), end(1)), SetupStep::Connected);
        assert!(one.is_connected() && two.is_connected());
        (one, two)
    }

    #[test]
    fn one_queue_pair_is_created_at_a_time() {
        let mut one = PathHandshake::new(true);
        one.set_side_channel(Some(1));
        assert_eq!(one.poll(at(0)), Some(HandshakeAction::Offer));
        assert_eq!((one.poll(at(9000)), one.next_wake(), one.set_side_channel(Some(2))), (None, Time::NEVER, None));
        assert_eq!((one.fail(at(9000)), one.next_wake()), (None, at(9020)));
    }

    #[test]
    fn slow_responder_is_awaited_in_the_end() {
        let mut one = PathHandshake::new(true);
        one.set_side_channel(Some(1));
        let (mut now, mut waited) = (at(0), Duration::ZERO);
        for attempt in 1..9 {
            one.poll(now);
            one.set_up(now, AttemptId(attempt), end(1));
            waited = one.next_wake().since(now);
            one.poll(one.next_wake());
            now = one.next_wake();
        }
        assert_eq!(waited, Duration::from_secs(19));
    }

    #[test]
    fn responder_answers_or_rejects_the_newest_offer() {
        let mut two = PathHandshake::new(false);
        let offer = |attempt| HandshakeMessage::Offer(AttemptId(attempt), end(1));
        assert_eq!(two.receive(at(0), offer(11)), Some(HandshakeAction::Accept(end(1))));
        assert_eq!(two.receive(at(500), offer(11)), None, "it is being accepted");
        assert_eq!(two.receive(at(1100), offer(12)), Some(HandshakeAction::Accept(end(1))));
        assert_eq!(two.fail(at(1200)), Some(HandshakeMessage::Reject(PeerAttemptId(12), RejectReason::NoDevice)));
    }

    #[test]
    fn path_can_end_while_it_connects() {
        let (mut one, mut two) = connecting();
        let closed = two.fail(at(1)).unwrap();
        assert_eq!(one.receive(at(1), closed), Some(HandshakeAction::Close(PathCloseReason::PeerClosed)));
        assert_eq!(connecting().0.fail(at(1)), Some(HandshakeMessage::Closed(PeerAttemptId(22))));

        let (mut one, _) = connecting();
        let repeated = HandshakeAction::Send(HandshakeMessage::Offer(AttemptId(11), end(1)));
        assert_eq!(one.set_side_channel(Some(2)), Some(repeated));
        let restarted = HandshakeMessage::Answer(AttemptId(33), end(3), PeerAttemptId(11));
        assert_eq!(one.receive(at(1), restarted), Some(HandshakeAction::Close(PathCloseReason::Replaced)));
    }

    #[test]
    fn without_a_side_channel_nothing_is_offered() {
        let mut one = PathHandshake::new(true);
        assert_eq!((one.poll(at(5000)), one.next_wake()), (None, Time::NEVER));
        one.set_side_channel(Some(1));
        assert_eq!(one.poll(at(5000)), Some(HandshakeAction::Offer));
    }

    #[test]
    fn an_offer_without_an_answer_is_made_anew_after_a_pause_that_grows() {
        let mut one = PathHandshake::new(true);
        one.set_side_channel(Some(1));
        let (mut now, mut pauses) = (at(0), Vec::new());
        for attempt in 1..9 {
            assert_eq!(one.poll(now), Some(HandshakeAction::Offer));
            one.set_up(now, AttemptId(attempt), end(1));
            assert_eq!(one.poll(now), None);
            now = one.next_wake();
            assert_eq!(one.poll(now), Some(HandshakeAction::Close(PathCloseReason::Unanswered)));
            let ended = now;
            now = one.next_wake();
            pauses.push(now.since(ended).as_millis());
            // An answer to an earlier attempt is ignored.
            assert_eq!(one.receive(now, HandshakeMessage::Answer(AttemptId(5), end(2), PeerAttemptId(attempt))), None);
        }
        assert_eq!(pauses, [20, 40, 80, 160, 320, 640, 1000, 1000]);
    }

    #[test]
    fn a_side_channel_that_was_lost_and_made_again_leaves_a_good_path_alone() {
        let (mut one, mut two) = connected();
        assert_eq!((one.set_side_channel(None), two.set_side_channel(None)), (None, None));
        assert!(one.is_connected() && two.is_connected());
        let asked = one.set_side_channel(Some(2)).unwrap();
        assert_eq!(asked, HandshakeAction::Send(HandshakeMessage::Offer(AttemptId(11), end(1))));
        let answer = HandshakeMessage::Answer(AttemptId(22), end(2), PeerAttemptId(11));
        assert_eq!(
            two.receive(at(9), HandshakeMessage::Offer(AttemptId(11), end(1))),
            Some(HandshakeAction::Send(answer))
        );
        assert_eq!(one.receive(at(9), answer), None);
        assert!(one.is_connected() && two.is_connected());
    }

    #[test]
    fn a_peer_that_has_restarted_is_found_by_its_answer() {
        let (mut one, _) = connected();
        let mut again = PathHandshake::new(false);
        one.set_side_channel(Some(2));
        assert_eq!(
            again.receive(at(9), HandshakeMessage::Offer(AttemptId(11), end(1))),
            Some(HandshakeAction::Accept(end(1)))
        );
        let answer = answer(&mut again, 33, 3);
        assert_eq!(one.receive(at(9), answer), Some(HandshakeAction::Close(PathCloseReason::Replaced)));
        assert_eq!(one.poll(one.next_wake()), Some(HandshakeAction::Offer));
    }

    #[test]
    fn a_peer_that_offers_anew_replaces_what_was() {
        let (_, mut two) = connected();
        assert_eq!(two.receive(at(9), HandshakeMessage::Offer(AttemptId(12), end(4))), None, "offers are rate limited");
        assert_eq!(
            two.receive(at(10), HandshakeMessage::Offer(AttemptId(12), end(4))),
            Some(HandshakeAction::Accept(end(4)))
        );
    }

    #[test]
    fn broken_path_is_reported_and_offered_again() {
        let (mut one, mut two) = connected();
        let told = two.fail(at(7)).unwrap();
        assert_eq!((told, two.poll(at(9000))), (HandshakeMessage::Closed(PeerAttemptId(11)), None));
        assert_eq!(one.receive(at(8), told), Some(HandshakeAction::Close(PathCloseReason::PeerClosed)));
        assert_eq!(one.receive(at(8), told), None, "once");
        assert_eq!((one.poll(at(27)), one.poll(at(28))), (None, Some(HandshakeAction::Offer)));

        let (mut one, _) = connected();
        assert_eq!(one.fail(at(6000)), Some(HandshakeMessage::Closed(PeerAttemptId(22))));
        assert_eq!(one.next_wake(), at(6020));
        assert_eq!(one.fail(at(6001)), None, "there is no path to close");
    }

    #[test]
    fn a_refusal_is_heeded_only_by_the_attempt_that_it_names() {
        let mut one = PathHandshake::new(true);
        one.set_side_channel(Some(1));
        one.poll(at(0));
        one.set_up(at(0), AttemptId(11), end(1));
        assert_eq!(one.receive(at(1), HandshakeMessage::Reject(PeerAttemptId(10), RejectReason::NoDevice)), None);
        let refused = HandshakeAction::Close(PathCloseReason::Rejected(RejectReason::NoDevice));
        assert_eq!(
            one.receive(at(1), HandshakeMessage::Reject(PeerAttemptId(11), RejectReason::NoDevice)),
            Some(refused)
        );
        assert_eq!(one.next_wake(), at(1001));
    }

    #[test]
    fn initiator_ignores_offers_and_responder_ignores_answers() {
        let (mut one, mut two) = connected();
        assert_eq!(one.receive(at(1), HandshakeMessage::Offer(AttemptId(9), end(9))), None);
        assert_eq!(two.receive(at(1), HandshakeMessage::Answer(AttemptId(9), end(9), PeerAttemptId(21))), None);
        assert!(one.is_connected() && two.is_connected());
    }
}
