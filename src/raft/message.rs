//! Messages between the members of one shard.
//!
//! An [`Message::Append`] carries no bytes here. The frame carries the records, and the shard appends them to its log
//! unchanged. All entries of one append have the same term: the sender starts a new append where the term changes. The
//! protocol therefore needs only that term, a count and the preceding entry.

use crate::limits::{INDEX_MAX, TERM_MAX};
use crate::types::{Durable, EntryId, Index, NodeId, Term, Vote};

/// One message of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message {
    /// Asks for a promise to vote for the sender in `term`. Changes no state on either side (Ongaro's thesis, 9.6).
    PreVote {
        /// The term of the election that may follow: one above the sender's own.
        term: Term,
        /// The last entry of the sender's log.
        last: EntryId,
    },
    /// The answer to [`Message::PreVote`].
    PreVoteReply {
        /// The requested term if granted, else the sender's own.
        term: Term,
        /// Whether the sender would vote for the pre-candidate.
        granted: bool,
    },
    /// Requests the receiver's vote in `term`.
    RequestVote {
        /// The candidate's term.
        term: Term,
        /// The last entry of the sender's log.
        last: EntryId,
        /// Whether the leader requested this election. If so, a live leader is no reason to reject it.
        transfer: bool,
    },
    /// A vote that is durable on the sender's disk.
    VoteGranted(Grant),
    /// A rejected vote request.
    VoteRejected {
        /// The sender's term.
        term: Term,
    },
    /// Log entries; a heartbeat if `count` is 0.
    Append {
        /// The leader's term.
        term: Term,
        /// The entry just before the first one carried.
        previous: EntryId,
        /// Whether the leader's log begins after `previous` and the receiver lacks earlier entries, which no member
        /// needs any more. A receiver without `previous` then begins its log there, too. Such an append carries no
        /// entries.
        is_beginning: bool,
        /// The term of all carried entries; the leader's own if there are none.
        entries_term: Term,
        /// Number of entries carried: `previous.index + 1 ..= previous.index + count`.
        count: u32,
        /// The leader's commit index.
        commit: Index,
        /// The leader's latest confirmation round for reads. The answer echoes it.
        round: u64,
        /// In a heartbeat, the last index that the cluster has released. A follower with a full log could not append
        /// the release itself. The caller sets it and acts on it; the protocol ignores it.
        released: Index,
    },
    /// The sender's durable log agrees with the leader's up to an index.
    AppendAccepted(Ack),
    /// The sender's log does not contain the append's `previous` entry.
    AppendRejected {
        /// The sender's term.
        term: Term,
        /// The `previous.index` of the rejected append, by which the leader recognizes a late rejection.
        rejected: Index,
        /// The last entry that may agree. The leader tries there next.
        hint: EntryId,
        /// The round of the rejected append.
        round: u64,
    },
    /// Transfers leadership: the receiver starts an election at once, without waiting for its timeout.
    TimeoutNow {
        /// The leader's term.
        term: Term,
    },
}

/// How well a node could serve as leader now, best first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Fitness {
    /// Able to lead.
    #[default]
    Fit = 0,
    /// Able to lead, but would reject or delay submits: the log is full or the core is overloaded.
    Impaired = 1,
    /// Unable to lead: its disk finishes no writes, not even a vote for itself, or it is stopping.
    Stalled = 2,
}

/// A follower's promise that its own disk holds the leader's log up to an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    term: Term,
    matched: Index,
    round: u64,
    fitness: Fitness,
    has_spent_reserve: bool,
}

impl Ack {
    /// Acknowledges entries up to `matched`. For its own log, a node has no other way to create an acknowledgement.
    ///
    /// # Panics
    /// If `matched` is beyond `durable`.
    pub fn new(term: Term, matched: Index, durable: &Durable<EntryId>, round: u64) -> Ack {
        assert!(matched <= durable.get().index, "acknowledging {matched}, durable {}", durable.get());
        Ack { term, matched, round, fitness: Fitness::Fit, has_spent_reserve: false }
    }

    /// Creates the acknowledgement that a peer sent.
    pub(crate) fn received(term: Term, matched: Index, round: u64) -> Ack {
        Ack { term, matched, round, fitness: Fitness::Fit, has_spent_reserve: false }
    }

    /// Adds how well the sender could lead.
    pub(crate) fn with_fitness(self, fitness: Fitness) -> Ack {
        Ack { fitness, ..self }
    }

    /// Adds that the sender's log has room only for entries that free it. That impairs the sender.
    pub(crate) fn with_spent_reserve(self) -> Ack {
        Ack { fitness: Fitness::Impaired, has_spent_reserve: true, ..self }
    }

    pub(crate) fn has_spent_reserve(&self) -> bool {
        self.has_spent_reserve
    }

    /// Returns the sender's term.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Returns the last index up to which the logs are known to agree.
    pub fn matched(&self) -> Index {
        self.matched
    }

    /// Returns the highest confirmation round that this acknowledgement answers.
    pub fn round(&self) -> u64 {
        self.round
    }

    /// Returns how well the sender could lead.
    pub fn fitness(&self) -> Fitness {
        self.fitness
    }
}

/// A vote for the receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    term: Term,
}

impl Grant {
    /// Creates the message for a durable vote for `candidate`. A node has no other way to grant its own vote.
    ///
    /// # Panics
    /// If the durable vote is for another candidate.
    pub fn new(vote: &Durable<Vote>, candidate: NodeId) -> Grant {
        assert_eq!(vote.get().candidate, Some(candidate), "the durable vote is for another candidate");
        Grant { term: vote.get().term }
    }

    /// Creates the vote that a peer sent.
    pub(crate) fn received(term: Term) -> Grant {
        Grant { term }
    }

    /// Returns the term in which the vote counts.
    pub fn term(&self) -> Term {
        self.term
    }
}

impl Message {
    /// Returns whether the message answers another one. Such a message can promise something.
    pub fn is_reply(&self) -> bool {
        match self {
            Message::PreVoteReply { .. }
            | Message::VoteGranted(_)
            | Message::VoteRejected { .. }
            | Message::AppendAccepted(_)
            | Message::AppendRejected { .. } => true,
            Message::PreVote { .. }
            | Message::RequestVote { .. }
            | Message::Append { .. }
            | Message::TimeoutNow { .. } => false,
        }
    }

    /// Returns the sender's term; for pre-votes, the requested term.
    pub fn term(&self) -> Term {
        match *self {
            Message::PreVote { term, .. }
            | Message::PreVoteReply { term, .. }
            | Message::RequestVote { term, .. }
            | Message::VoteRejected { term }
            | Message::Append { term, .. }
            | Message::AppendRejected { term, .. }
            | Message::TimeoutNow { term } => term,
            Message::VoteGranted(grant) => grant.term,
            Message::AppendAccepted(ack) => ack.term,
        }
    }

    /// Returns whether a correct peer can send this message. Terms and indices must be within bounds, so that no sum
    /// overflows. Index 0 goes with term 0 only. Terms ascend, up to the message's own.
    #[inline]
    pub fn is_valid(&self) -> bool {
        let term = self.term();
        let is_entry = |entry: EntryId| {
            entry.index.0 <= INDEX_MAX && (entry.index == Index::ZERO) == (entry.term == Term(0)) && entry.term <= term
        };
        let content = match *self {
            Message::PreVote { last, .. } | Message::RequestVote { last, .. } => is_entry(last) && last.term < term,
            Message::Append { previous, is_beginning, entries_term, count, commit, released, .. } => {
                is_entry(previous)
                    && !(is_beginning && (count > 0 || previous.index == Index::ZERO || commit < previous.index))
                    && previous.index.0 + u64::from(count) <= INDEX_MAX
                    && (previous.term..=term).contains(&entries_term)
                    && entries_term > Term(0)
                    && released.0 <= INDEX_MAX
                    && (count == 0 || released == Index::ZERO)
            }
            Message::AppendRejected { rejected, hint, .. } => rejected.0 <= INDEX_MAX && is_entry(hint),
            Message::AppendAccepted(ack) => ack.matched.0 <= INDEX_MAX,
            Message::PreVoteReply { .. }
            | Message::VoteGranted(_)
            | Message::VoteRejected { .. }
            | Message::TimeoutNow { .. } => true,
        };
        term.0 <= TERM_MAX && content
    }
}
