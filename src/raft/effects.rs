//! Inputs and outputs of the state machine.

use alloc::vec::Vec;

use super::message::Message;
use crate::types::{Durable, EntryId, Index, NodeId, Term, Vote};

/// One event.
#[derive(Clone, Copy, Debug)]
pub enum Input {
    /// Time has passed. Due at [`super::Raft::next_wake`], harmless when early.
    Tick,
    /// A message from a peer. For a [`Message::Append`] the caller has counted the records and checked them: checksum,
    /// shard, consecutive indices from `previous.index + 1`, one term.
    Peer {
        /// The sender.
        from: NodeId,
        /// Its message.
        message: Message,
    },
    /// A [`Message::AppendRejected`] that overtook the appends before it: the link still carries the oldest append
    /// that the sender lacks ([`super::Raft::oldest_sent_at`]). It proves that the follower is alive. The entries that
    /// the follower misses are on their way and are not sent again.
    ReorderedReject {
        /// The sender.
        from: NodeId,
        /// The rejection.
        message: Message,
    },
    /// A peer has closed its connection, most likely because its process ended. This is a hint, not a proof.
    PeerDown(NodeId),
    /// A peer's lifeline was closed, so its process has ended. This is a stronger hint, and still no proof.
    PeerEnded(NodeId),
    /// The disk has this shard's log up to and including this entry.
    DurableLog(Durable<EntryId>),
    /// The disk has this vote.
    DurableVote(Durable<Vote>),
    /// Transfers leadership to this voter once its log has caught up.
    Transfer {
        /// The next leader.
        to: NodeId,
    },
    /// Ends this node's leadership although no successor has caught up. The others elect a leader at once.
    StepDown,
    /// Requests the index at which a linearizable read may be answered (Ongaro's thesis, 6.4).
    ReadIndex(ReadId),
}

/// Identifies a read between its request and its answer. The caller chooses it, unique among waiting reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

/// How a follower applies the entries of the last append to its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendPlan {
    /// If set, first drop all entries after this index: they conflict with the leader's log.
    pub truncate_after: Option<Index>,
    /// Number of carried entries that the log already has.
    pub skip: u32,
    /// Number of entries to append: all that follow the skipped ones.
    pub append: u32,
}

/// Role of a node in one shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// Follows a leader, or waits for one.
    #[default]
    Follower,
    /// Asks whether it would win an election.
    PreCandidate,
    /// Requests votes.
    Candidate,
    /// Leads.
    Leader,
}

/// A change of role, term or leader, for operators and engines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoleChange {
    /// The new role.
    pub role: Role,
    /// The term.
    pub term: Term,
    /// The leader, if known.
    pub leader: Option<NodeId>,
}

/// A follower lacks entries that it had acknowledged. Its disk lost them, or it runs on an older copy of its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostEntries {
    /// The follower.
    pub follower: NodeId,
    /// The last entry that it had acknowledged to this leader.
    pub acknowledged: Index,
    /// An acknowledged entry that it lacks.
    pub missing: Index,
}

/// A leader lacks entries that this node knows to be committed. A disk of the majority that elected it has lost them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostCommit {
    /// The leader.
    pub leader: NodeId,
    /// The leader's term.
    pub term: Term,
    /// A committed entry that the leader lacks, with all later ones. It may lack earlier entries, too.
    pub first: Index,
    /// The last entry that this node knows to be committed.
    pub last: Index,
}

/// Actions that the state machine requests. A step adds to them; the caller carries them out and clears them.
///
/// `vote`, `append_plan`, `restart_after` and `noop` concern the log. The caller carries them out in this order, right
/// after the step. It may send `messages` at any later time: a message that promises durability appears here only once
/// that is true.
#[derive(Debug, Default)]
pub struct Effects {
    /// The vote to append to the log. [`Input::DurableVote`] reports when it is durable.
    pub vote: Option<Vote>,
    /// How to apply the entries of the last append. `None` drops them.
    pub append_plan: Option<AppendPlan>,
    /// Replace the whole log: it now begins after this entry. [`Input::DurableLog`] reports when that is durable.
    pub restart_after: Option<EntryId>,
    /// The new leader's first entry, to append to the log as a no-op.
    pub noop: Option<EntryId>,
    /// Messages to send, each with its receiver.
    pub messages: Vec<(NodeId, Message)>,
    /// Reads that may be answered once the engine has applied all entries up to the index.
    pub reads_ready: Vec<(ReadId, Index)>,
    /// Reads that this node cannot answer: it does not lead, no longer leads, or has too many reads waiting.
    pub reads_rejected: Vec<ReadId>,
    /// The new role, term and leader, if any of them changed.
    pub change: Option<RoleChange>,
    /// A follower's loss of acknowledged entries, if one was found.
    pub lost_entries: Option<LostEntries>,
    /// The sender of a message that was dropped: see [`super::Raft::contradictions`]. `None` with `lost_entries`.
    pub contradicting: Option<NodeId>,
    /// The loss that this message has revealed, once for each leader. Set only together with `contradicting`.
    pub lost_commit: Option<LostCommit>,
}

impl Effects {
    /// Clears all actions and keeps the memory.
    pub fn clear(&mut self) {
        self.vote = None;
        self.append_plan = None;
        self.restart_after = None;
        self.noop = None;
        self.messages.clear();
        self.reads_ready.clear();
        self.reads_rejected.clear();
        self.change = None;
        self.lost_entries = None;
        self.contradicting = None;
        self.lost_commit = None;
    }
}

/// The part of a log that can be sent now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Span {
    /// At least one entry, all of one term.
    Ready {
        /// Number of entries.
        count: u32,
        /// Their size in bytes, headers included.
        bytes: usize,
    },
    /// The entries are being read from disk. Ask again once the disk has answered.
    Fetching,
}

/// The log from which the leader fills appends.
pub trait Entries {
    /// Returns the entries from `from` on that fit `bytes_max`, ending where the term changes. `from` is at most the
    /// last index. `bytes_max` is at least [`crate::limits::ENTRY_BYTES_MAX`], so that one entry always fits.
    fn span(&mut self, from: Index, bytes_max: usize) -> Span;

    /// Like [`Entries::span`], for an append to this follower. [`Span::Fetching`] also holds entries back for now.
    fn span_for(&mut self, follower: NodeId, from: Index, bytes_max: usize) -> Span {
        let _ = follower;
        self.span(from, bytes_max)
    }
}
