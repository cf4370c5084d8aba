//! The Raft protocol: one group as a pure state machine.
//!
//! # Contract
//! The caller passes in each event ([`Input`]) with the time, and carries out the resulting [`Effects`]. This module
//! has no disk, network, clock, thread or record bytes. It allocates nothing per entry.
//!
//! *Persistence.* After each step the caller appends `effects.vote`, `effects.append_plan` and `effects.noop` to its
//! log, in this order, before it steps the group again. When the disk has confirmed a write, the caller reports it with
//! [`Input::DurableVote`] or [`Input::DurableLog`], in the order of the writes. A write that began before a truncation
//! must not report a truncated entry as durable, even if the same entry was appended again. Messages that promise
//! durability leave only after that report, and carry the proof in their type ([`message::Ack`], [`message::Grant`]).
//!
//! *Sending.* The network may lose, duplicate, reorder and delay messages. [`Raft::replicate`] and ticks repeat them.
//!
//! *Backpressure.* A caller without room for an append's records drops the append, as if the network had lost it.
//!
//! # Where to read
//! `election`, `follower` and `replication` (the leader) hold one role each. They use `progress` (the leader's view of
//! one follower), `suspicion`, `slow_votes`, `membership`, `changes`, `read_index`, `transfer`, `recovery`,
//! `local_log`, `terms` and `quorum`.
//!
//! *Sources.* Log matching, leader completeness and state-machine safety: Ongaro and Ousterhout, "In Search of an
//! Understandable Consensus Algorithm" (2014). Pre-vote, check-quorum, transfer and read index: Ongaro's thesis.

pub mod effects;
pub mod message;
pub(crate) mod quorum;

mod backlog;
mod blocked;
mod changes;
mod election;
mod flow;
mod follower;
mod followers;
mod founding;
mod local_log;
mod membership;
mod progress;
mod read_index;
mod recovery;
mod replication;
mod rest;
mod slow_votes;
pub(crate) mod succession;
mod suspicion;
mod terms;
mod transfer;

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::time::Duration;

pub(crate) use self::backlog::{Backlog, Intake};
pub(crate) use self::blocked::BlockedWatch;
pub(crate) use self::changes::Decision;
pub use self::effects::{AppendPlan, Effects, Entries, Input, LostEntries, ReadId, Role, RoleChange, Span};
use self::election::Campaign;
#[cfg(test)]
pub(crate) use self::flow::FLOW_GAP;
use self::follower::{AppendRequest, Follower};
use self::local_log::LocalLog;
pub use self::membership::ChangeError;
pub use self::message::{Fitness, Message};
pub use self::replication::COMMIT_NOTICE;
use self::replication::Leader;
pub(crate) use self::rest::RestingFollowers;
use self::slow_votes::VoteTiming;
use self::suspicion::LostLeader;
use crate::limits::{NODE_ID_MAX, TERM_JUMP_MAX, TERM_REACH};
use crate::timing::AdaptiveTimeout;
use crate::types::random::Random;
use crate::types::{Durable, EntryId, Index, Members, NodeId, Term, Time, Vote};

/// Options of one Raft group.
#[derive(Clone, Debug)]
pub struct RaftOptions {
    /// This node.
    pub id: NodeId,
    /// The members while no entry of the log names others; at most [`crate::limits::VOTERS_MAX`] voters. Empty on a
    /// node that joins a cluster.
    pub members: Members,
    /// The tag of this node's data directory: see [`crate::types::StoreId::tag`].
    pub store_tag: u32,
    /// Minimum time without a leader before an election; the actual time is random, up to twice this. It grows where
    /// live peers are sometimes silent for longer: see `AdaptiveTimeout`.
    pub election_timeout: Duration,
    /// Interval of heartbeats; more than zero and at most a third of the election timeout.
    pub heartbeat: Duration,
    /// How long a commit waits for an append to carry it to the followers before an empty append does. Zero means no
    /// wait, unless records flow and the next append is expected within 50 us. Values above the heartbeat interval are
    /// reduced to it.
    pub commit_notice: Duration,
    /// Seed of the random timeouts. Must differ between nodes and between shards.
    pub seed: u64,
}

/// State that was recovered from disk at start.
#[derive(Clone, Debug)]
pub struct InitialState {
    /// The last vote.
    pub vote: Durable<Vote>,
    /// The entry before the first one in the log. It is committed. [`EntryId::default`] for a whole log.
    pub before: EntryId,
    /// An index that is known to be committed, from `before` to `last`.
    pub committed: Index,
    /// The last entry; `before` for an empty log.
    pub last: Durable<EntryId>,
    /// The first entry of each term in the log, ascending.
    pub terms: Vec<EntryId>,
}

/// Reason why a proposal was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node does not lead, or must commit the entries of several earlier leaders first.
    #[error("this node does not lead the shard, or not yet; propose to its leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// This node is transferring leadership; the next leader accepts proposals again.
    #[error("the leadership is moving to node {to}; propose there")]
    Transferring {
        /// The transfer target.
        to: NodeId,
    },
}

/// One Raft group on one node.
#[derive(Clone, Debug)]
pub struct Raft {
    id: NodeId,
    store_tag: u32,
    members: Members,
    /// The entry that names the members; 0 if none does.
    members_index: Index,
    timeouts: Timeouts,
    /// How long a peer may be silent: the election timeout, or longer on a machine that is short of CPU time.
    peer_timeout: AdaptiveTimeout,
    random: Random,
    /// The current term and vote. `vote_durable` follows when the disk has confirmed it.
    vote: Vote,
    vote_durable: Durable<Vote>,
    vote_timing: VoteTiming,
    /// Whether to report the vote to its candidate once it is durable.
    is_grant_pending: bool,
    log: LocalLog,
    commit: Index,
    leader: Option<NodeId>,
    /// The term of the last append, and when it arrived.
    last_append: (Term, Time),
    election_at: Time,
    /// The time before which this node starts no election of its own accord.
    abstains_until: Time,
    /// The node votes as if its log reached this entry, and starts no election before it does.
    floor: EntryId,
    suspicion: Option<LostLeader>,
    state: RoleState,
    fitness: Fitness,
    is_stopping: bool,
    reported: RoleChange,
    contradictions: u64,
    /// Committed entries that a leader has lacked. It lasts until a leader has them.
    lost_commit: Option<effects::LostCommit>,
}

#[derive(Clone, Copy, Debug)]
struct Timeouts {
    election: Duration,
    heartbeat: Duration,
    commit_notice: Duration,
    suspect_after: Option<Duration>,
    /// The time that the target of a transfer gets to write its vote, in addition to the election timeout.
    vote_allowance: Duration,
}

/// State that only one role has.
#[derive(Clone, Debug)]
enum RoleState {
    Follower(Follower),
    PreCandidate(Campaign),
    Candidate(Campaign),
    Leader(Box<Leader>),
}

impl Raft {
    /// Creates a follower from the recovered log and vote. A single voter starts its election at the first tick.
    ///
    /// # Panics
    /// If `options` break their documented bounds. If `recovered` is no valid log: terms must ascend, and the last
    /// entry's term must be at most the vote's.
    pub fn new(options: RaftOptions, recovered: InitialState, now: Time) -> Raft {
        let RaftOptions { id, store_tag, members, election_timeout, heartbeat, commit_notice, seed } = options;
        let vote = *recovered.vote.get();
        assert!(!heartbeat.is_zero() && heartbeat * 3 <= election_timeout, "three heartbeats per timeout");
        assert!(recovered.last.get().term <= vote.term, "the last entry's term is at most the vote's");
        let possible = recovered.before.index..=recovered.last.get().index;
        assert!(possible.contains(&recovered.committed), "the log holds its committed entries");
        let mut raft = Raft {
            id,
            store_tag,
            members,
            members_index: Index::ZERO,
            timeouts: Timeouts {
                election: election_timeout,
                heartbeat,
                commit_notice: commit_notice.min(heartbeat),
                suspect_after: None,
                vote_allowance: Duration::ZERO,
            },
            peer_timeout: AdaptiveTimeout::new(election_timeout),
            random: Random::new(seed),
            vote,
            vote_durable: recovered.vote,
            vote_timing: VoteTiming::default(),
            is_grant_pending: false,
            log: LocalLog::new(recovered.before, recovered.terms, recovered.last),
            commit: recovered.committed,
            leader: None,
            last_append: (Term(0), now),
            election_at: now,
            abstains_until: Time(0),
            floor: EntryId::default(),
            suspicion: None,
            state: RoleState::Follower(Follower::new(recovered.committed)),
            fitness: Fitness::Fit,
            is_stopping: false,
            reported: RoleChange { role: Role::Follower, term: vote.term, leader: None },
            contradictions: 0,
            lost_commit: None,
        };
        if !members.is_only_elector(id) {
            raft.reset_election_timer(now);
        }
        raft
    }

    /// Processes one event. Ignores messages that fail [`Message::is_valid`].
    pub fn step(&mut self, now: Time, input: Input, effects: &mut Effects) {
        let contradictions = self.contradictions;
        match input {
            Input::Tick => self.on_tick(now, effects),
            Input::Peer { from, message } => self.on_peer(now, from, (message, false), effects),
            Input::ReorderedReject { from, message } => self.on_peer(now, from, (message, true), effects),
            Input::PeerDown(peer) => self.on_peer_down(now, peer),
            Input::PeerEnded(peer) => self.on_peer_ended(now, peer, effects),
            Input::DurableLog(entry) => self.on_log_durable(now, entry, effects),
            Input::DurableVote(vote) => self.on_vote_durable(now, vote, effects),
            Input::Transfer { to } => self.on_transfer(now, to, effects),
            Input::StepDown => self.on_step_down(now, effects),
            Input::ReadIndex(read) => self.on_read_index(read, effects),
        }
        if self.contradictions > contradictions
            && effects.lost_entries.is_none()
            && let Input::Peer { from, .. } | Input::ReorderedReject { from, .. } = input
        {
            effects.contradicting = Some(from);
        }
        let change = RoleChange { role: self.role(), term: self.vote.term, leader: self.leader };
        if change != self.reported {
            self.reported = change;
            effects.change = Some(change);
        }
    }

    /// Sets how well this node could serve as leader. Its acknowledgements report that to a leader that looks for a
    /// successor. A stalled node starts no elections: it could not win one, and might delay those of others.
    pub fn set_fitness(&mut self, fitness: Fitness) {
        self.fitness = fitness;
    }

    /// Starts no election before `until`, whatever terms this node sees meanwhile. It still votes.
    pub(crate) fn abstain_until(&mut self, until: Time) {
        self.abstains_until = until;
    }

    /// Reports from now on that this node cannot lead, because it is stopping. It still votes.
    pub fn decline_leadership(&mut self) {
        self.is_stopping = true;
    }

    /// Reserves the next entry for a record. The caller must append that record to its log at once.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn propose(&mut self) -> Result<EntryId, ProposeError> {
        self.can_propose()?;
        self.log.append(self.vote.term, 1);
        Ok(self.log.last())
    }

    /// Returns the error with which [`Raft::propose`] would fail.
    pub fn can_propose(&self) -> Result<(), ProposeError> {
        match &self.state {
            RoleState::Leader(leader) => match leader.transfer {
                Some(transfer) => Err(ProposeError::Transferring { to: transfer.to }),
                None if self.is_settling(leader) => Err(ProposeError::NotLeader { leader: None }),
                None => Ok(()),
            },
            _ => Err(ProposeError::NotLeader { leader: self.leader }),
        }
    }

    /// Drops the entries up to `before` from this view of the log. They must be committed and durable.
    pub fn drop_through(&mut self, before: EntryId) {
        assert!(before.index <= self.commit, "dropping up to {before}, committed is {}", self.commit);
        self.log.drop_through(before);
    }

    /// As leader, emits the appends for which followers have room, and opens the round that this turn's reads share.
    /// Call it once per turn, after all proposals. Does nothing on a node that does not lead.
    pub fn replicate(&mut self, now: Time, entries: &mut impl Entries, effects: &mut Effects) {
        self.send_appends(now, entries, effects);
    }

    /// Returns when [`Raft::replicate`] emitted the oldest append in flight to this follower. Returns `None` if nothing
    /// is in flight, if the leader still probes for the point where the logs diverge, or if this node does not lead.
    pub fn oldest_sent_at(&self, to: NodeId) -> Option<Time> {
        self.next_sent_at(to, Index::ZERO)
    }

    /// Like [`Raft::oldest_sent_at`], for the oldest append in flight with an entry after `held`.
    pub(crate) fn next_sent_at(&self, to: NodeId, held: Index) -> Option<Time> {
        let RoleState::Leader(leader) = &self.state else { return None };
        leader.followers.iter().find(|follower| follower.id == to)?.next_sent_at(held)
    }

    /// Extends all deadlines for peers by a time during which this node itself did not run.
    pub fn extend_deadlines(&mut self, by: Duration) {
        self.election_at = self.election_at.plus(by);
        self.last_append.1 = self.last_append.1.plus(by);
        if let RoleState::Leader(leader) = &mut self.state {
            leader.quorum_check_at = leader.quorum_check_at.plus(by);
            for follower in &mut leader.followers {
                follower.heard_at = follower.heard_at.plus(by);
            }
        }
    }

    /// Returns when [`Input::Tick`] is due.
    pub fn next_wake(&self) -> Time {
        match &self.state {
            RoleState::Leader(leader) => leader.next_wake(self.timeouts.commit_notice),
            RoleState::PreCandidate(campaign) | RoleState::Candidate(campaign) => {
                self.election_at.min(campaign.retry_at)
            }
            RoleState::Follower(_) => self.election_at,
        }
    }

    /// Returns the last entry known to be committed and present in this log. It never goes back while the node runs.
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// Returns this node's role.
    pub fn role(&self) -> Role {
        match self.state {
            RoleState::Follower(_) => Role::Follower,
            RoleState::PreCandidate(_) => Role::PreCandidate,
            RoleState::Candidate(_) => Role::Candidate,
            RoleState::Leader(_) => Role::Leader,
        }
    }

    /// Returns this node's term.
    pub fn term(&self) -> Term {
        self.vote.term
    }

    /// Returns the leader, if known. A leader that must first commit the entries of several earlier ones returns
    /// `None`.
    pub fn leader(&self) -> Option<NodeId> {
        match &self.state {
            RoleState::Leader(leader) if self.is_settling(leader) => None,
            _ => self.leader,
        }
    }

    fn is_settling(&self, leader: &Leader) -> bool {
        self.commit < leader.proposes_from
    }

    /// Returns the last entry of the log, durable or not.
    pub fn last(&self) -> EntryId {
        self.log.last()
    }

    /// Returns the entry before the first one in the log. Every member has had it.
    pub fn before(&self) -> EntryId {
        self.log.terms().before()
    }

    /// Returns the term of the entry at `index`, or `None` if the log does not hold it. Also knows the entry before the
    /// first one; its term is 0 at index 0.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.log.terms().term_at(index)
    }

    /// As leader, returns each node that receives the log, this one included, and the last index known to be durable
    /// there.
    pub fn progress(&self) -> impl Iterator<Item = (NodeId, Index)> + '_ {
        let leader = match &self.state {
            RoleState::Leader(leader) => Some(leader),
            _ => None,
        };
        let own = leader.map(|_| (self.id, self.log.durable()));
        let others = leader.into_iter().flat_map(|leader| &leader.followers);
        own.into_iter().chain(others.map(|follower| (follower.id, follower.matched())))
    }

    /// Returns how many messages were dropped because they contradict committed or acknowledged entries. Any value but
    /// 0 means that a member is faulty or has lost data, and operators should look into it.
    pub fn contradictions(&self) -> u64 {
        self.contradictions
    }

    /// Returns whether a received term is damage or a lie. It would use up the terms that later elections need.
    pub(crate) fn is_absurd_term(&self, term: Term) -> bool {
        term.0 > self.vote.term.0.max(TERM_REACH) + TERM_JUMP_MAX
    }

    fn on_tick(&mut self, now: Time, effects: &mut Effects) {
        match self.state {
            RoleState::Leader(_) => return self.on_leader_tick(now, effects),
            _ if now >= self.election_at => self.suspect_leader(now, false, effects),
            _ => {}
        }
        // A candidate outlasts its timeout while it writes its own vote.
        if let RoleState::PreCandidate(Campaign { retry_at, .. }) | RoleState::Candidate(Campaign { retry_at, .. }) =
            self.state
            && now >= retry_at
        {
            self.retry_campaign(now, effects);
        }
    }

    fn on_peer(&mut self, now: Time, from: NodeId, (message, is_reordered): (Message, bool), effects: &mut Effects) {
        if from == self.id || !(1..=NODE_ID_MAX).contains(&from.0) || !message.is_valid() {
            return;
        }
        if self.is_absurd_term(message.term()) {
            self.contradictions += 1;
            return;
        }
        if self.is_from_ended_leader(now, from, &message) {
            return;
        }
        match message {
            // These messages do not raise the term by themselves.
            Message::PreVote { term, last } => return self.on_pre_vote(now, from, term, last, effects),
            Message::PreVoteReply { term, granted } => {
                return self.on_pre_vote_reply(now, from, term, granted, effects);
            }
            Message::RequestVote { term, last, transfer } => {
                return self.on_request_vote(now, from, (term, last, transfer), effects);
            }
            _ => {}
        }
        let term = message.term();
        if term > self.vote.term {
            self.become_follower(now, term, None, effects);
        }
        let is_old = term < self.vote.term;
        match message {
            Message::Append { previous, .. } if is_old => self.on_stale_append(from, term, previous, effects),
            // A voter rejects in its former term until its vote for a rival is durable.
            Message::VoteRejected { .. } if self.suspect(now).is_some() => {
                self.on_vote_reply(now, from, false, effects)
            }
            _ if is_old => {}
            Message::Append { previous, is_beginning, entries_term, count, commit, round, .. } => {
                let request = AppendRequest { previous, is_beginning, entries_term, count, commit, round };
                self.on_append(now, from, request, effects);
            }
            Message::VoteGranted(_) => self.on_vote_reply(now, from, true, effects),
            Message::VoteRejected { .. } => self.on_vote_reply(now, from, false, effects),
            Message::AppendAccepted(ack) => self.on_append_accepted(now, from, ack, effects),
            Message::AppendRejected { rejected, hint, round, .. } => {
                self.on_append_rejected(now, from, (rejected, hint, round), is_reordered, effects);
            }
            Message::TimeoutNow { .. } => self.on_timeout_now(now, from, effects),
            Message::PreVote { .. } | Message::PreVoteReply { .. } | Message::RequestVote { .. } => {}
        }
    }
}

#[cfg(test)]
mod tests;
