use alloc::collections::VecDeque;
use core::fmt;
use core::time::Duration;

use crate::types::{NodeId, Time};
use crate::wire::DecodeError;
use crate::wire::hello::HelloError;

/// Notices kept until they are read.
const NOTICES_MAX: usize = 64;

/// An event that matters to an operator, displayed as one line. The link itself prints nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum LinkNotice<A> {
    /// A session has begun. The path is known to carry datagrams of `path_bytes`.
    Connected { peer: NodeId, address: A, path_bytes: usize },
    /// A session has ended.
    Ended { peer: NodeId, address: A, why: CloseReason },
    /// A peer does not answer hellos. Reported once until it does.
    Unreachable { peer: NodeId, address: A },
    /// The path does not carry datagrams of the configured length. The link continues with shorter ones.
    PathNarrow { peer: NodeId, wanted_bytes: usize, path_bytes: usize },
    /// The path now carries datagrams of the configured length.
    PathRestored { peer: NodeId, path_bytes: usize },
    /// This node has rejected a greeting. The greeting names `who` as its sender.
    Rejected { who: NodeId, address: A, refusal: HelloError },
    /// A peer has rejected this node.
    RejectedBy { peer: NodeId, address: A, refusal: HelloError },
    /// Another node than expected answers at an address.
    WrongNode { expected: NodeId, address: A, found: NodeId },
    /// A malformed datagram was dropped. Reported at most once per second.
    Malformed { address: A, how: DecodeError },
    /// Number of notices dropped because nobody read them in time.
    LeftOut(u64),
}

/// Reason for the end of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The peer has closed the session.
    ClosedByPeer,
    /// The peer does not know the session: it has restarted, or has given the session up.
    UnknownSession,
    /// The peer's port was reported closed, and the peer has not answered since.
    Unreachable,
    /// The path was reported broken, and the peer has not answered since.
    PathBroken,
    /// The peer was silent for this time.
    TimedOut(Duration),
    /// The peer grants no credits despite repeated requests, so nothing can be sent any more.
    OutOfCredits,
    /// The peer has started a new session.
    Replaced,
}

impl CloseReason {
    /// Whether the peer's process has most likely ended.
    ///
    /// An unknown session does not prove that. The peer may only have given the session up, for example because this
    /// node had paused, and an election would then replace a live leader. The two cases look the same, but little is
    /// lost. The closed port of a killed process is noticed with the next datagram, at most one keepalive interval
    /// later (18 ms with an election timeout of 150 ms). Followers wait for the rest of their election timeout only if
    /// the process restarts before that, or if closed ports are not reported.
    pub fn by_peer(&self) -> bool {
        matches!(self, CloseReason::ClosedByPeer | CloseReason::Unreachable)
    }
}

impl fmt::Display for CloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CloseReason::ClosedByPeer => write!(f, "closed by the peer"),
            CloseReason::UnknownSession => write!(f, "the peer does not know the session any more"),
            CloseReason::Unreachable => write!(f, "the peer's port is closed"),
            CloseReason::PathBroken => write!(f, "the path is broken"),
            CloseReason::TimedOut(time) => write!(f, "nothing received for {time:?}"),
            CloseReason::OutOfCredits => write!(f, "the peer grants no more credits"),
            CloseReason::Replaced => write!(f, "the peer has started a new session"),
        }
    }
}

impl<A: fmt::Debug> fmt::Display for LinkNotice<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LinkNotice::Connected { peer, address, path_bytes } => {
                write!(f, "connected with node {peer} at {address:?} with datagrams of {path_bytes} bytes")
            }
            LinkNotice::Ended { peer, address, why } => {
                write!(f, "connection with node {peer} at {address:?} ended: {why}")
            }
            LinkNotice::Unreachable { peer, address } => {
                write!(f, "node {peer} at {address:?} cannot be reached: no answer to hello")
            }
            LinkNotice::PathNarrow { peer, wanted_bytes, path_bytes } => write!(
                f,
                "the path to node {peer} does not carry datagrams of {wanted_bytes} bytes: continuing with \
                 {path_bytes} or more; correct the configured MTU, or the path"
            ),
            LinkNotice::PathRestored { peer, path_bytes } => {
                write!(f, "the path to node {peer} carries datagrams of {path_bytes} bytes now")
            }
            LinkNotice::Rejected { who, address, refusal } => {
                write!(f, "rejected node {who} at {address:?}: {refusal}")
            }
            LinkNotice::RejectedBy { peer, address, refusal } => {
                write!(f, "node {peer} at {address:?} rejects this node: {refusal}")
            }
            LinkNotice::WrongNode { expected, address, found } => write!(
                f,
                "node {expected} was expected at {address:?}, and node {found} answers there: correct the addresses"
            ),
            LinkNotice::Malformed { address, how } => write!(f, "dropped a datagram from {address:?}: {how}"),
            LinkNotice::LeftOut(count) => write!(f, "{count} more lines like the last ones were left out"),
        }
    }
}

#[derive(Debug)]
pub(super) struct NoticeQueue<A> {
    waiting: VecDeque<LinkNotice<A>>,
    left_out: u64,
    /// When a malformed datagram was last reported.
    malformed_at: Option<Time>,
}

impl<A> NoticeQueue<A> {
    pub(super) fn new() -> NoticeQueue<A> {
        NoticeQueue { waiting: VecDeque::with_capacity(NOTICES_MAX), left_out: 0, malformed_at: None }
    }

    pub(super) fn push(&mut self, notice: LinkNotice<A>) {
        if self.waiting.len() < NOTICES_MAX {
            self.waiting.push_back(notice);
        } else {
            self.left_out += 1;
        }
    }

    pub(super) fn malformed(&mut self, now: Time, address: A, how: DecodeError) {
        if self.malformed_at.is_none_or(|at| now.since(at) >= Duration::from_secs(1)) {
            self.malformed_at = Some(now);
            self.push(LinkNotice::Malformed { address, how });
        }
    }

    pub(super) fn pop(&mut self) -> Option<LinkNotice<A>> {
        let next = self.waiting.pop_front();
        if next.is_none() && self.left_out > 0 {
            return Some(LinkNotice::LeftOut(core::mem::take(&mut self.left_out)));
        }
        next
    }
}
