//! The *journal* of a log: each shard's vote, the beginnings of its terms, and its members, in two copies outside the
//! log. A hole in the log then takes no vote, and no entry whose identity is unknown. `src/log/recovery.md` argues why.
//!
//! The journal has one rule: a batch with a new vote, a new term or members counts as durable only after both copies
//! have that fact, and no later batch reaches the disk before. Other batches need no write of the journal.
//!
//! A batch is written *beside* the journal if its only facts are votes, and a no-op that ends the batch and names its
//! predecessor. A start that finds such a batch needs no journal to understand it. Any other batch with facts is
//! written after the journal.
//!
//! The journal also has each shard's [charter](crate::types::Charter). The log itself does not, so its format stays.
//!
//! The journal *covers* a shard from a moment at which the log knows everything about that shard. A shard with a hole
//! and without a journal asks its peers, and stays uncovered meanwhile.

mod facts;
mod frames;

use alloc::vec::Vec;

use self::facts::{JournalFact, ShardFacts, precedes};
use self::frames::{FRAME_ALIGNMENT, FactsKind};
use crate::io::JournalWrite;
use crate::log::format::record::{RecordHeader, RecordKind};
use crate::log::identity::LogIdentity;
use crate::log::shards::sketch::{LogSketch, TermMembers};
use crate::log::shards::term_tree::TermTree;
use crate::log::shards::{ShardLog, Shards};
use crate::types::{NodeId, ShardId, Vote};

/// A copy has room for at least this many times its snapshot, so that snapshots are rare.
const SNAPSHOTS_PER_COPY: usize = 4;

/// The first batch that needs a write of the journal.
#[derive(Clone, Copy, Debug)]
struct AwaitingBatch {
    sequence: u64,
    /// Whether the batch may reach the disk before the journal.
    is_beside: bool,
}

/// The facts of a log's journal, and the progress of their writes.
#[derive(Debug)]
pub(super) struct LogJournal {
    owner: LogIdentity,
    /// The last batch that was sealed. New facts hold back the later batches.
    sealed: u64,
    /// The facts of each covered shard, by its position. Empty if the log keeps no journal.
    shards: Vec<Option<ShardFacts>>,
    /// The encoded facts whose write has not begun.
    pending: Vec<u8>,
    /// Whether the next write must be a snapshot.
    is_snapshot_due: bool,
    /// The first batch that waits for a write which has not begun.
    pending_for: Option<AwaitingBatch>,
    /// The first batch that waits for the write in flight.
    writing_for: Option<AwaitingBatch>,
    /// Whether the open batch begins a term beside the journal.
    has_open_start: bool,
    /// The number of the newest frame.
    number: u64,
    /// The offset of the next frame in each copy.
    offset: usize,
    /// The order in which the copies are written. The copy that reaches furthest by itself comes last, so that a crash
    /// tears it only after the other copy is whole.
    order: [usize; 2],
    /// Whether a start has found two usable copies, of which one lacks the last frames.
    has_lagging_copy: bool,
    /// The length of each copy.
    len_bytes: usize,
}

impl LogJournal {
    /// Creates a journal that keeps nothing until [`LogJournal::open`], for a log that ends with the batch `sealed`.
    pub(super) fn new(owner: LogIdentity, sealed: u64) -> LogJournal {
        LogJournal {
            owner,
            sealed,
            shards: Vec::new(),
            pending: Vec::new(),
            is_snapshot_due: false,
            pending_for: None,
            writing_for: None,
            has_open_start: false,
            number: 0,
            offset: 0,
            order: [0, 1],
            has_lagging_copy: false,
            len_bytes: 0,
        }
    }

    /// Reads the present contents of both copies, and gives the shards their charters. Returns the number of shards
    /// that the copies cover, or `None` if the journal is lost.
    pub(super) fn open(&mut self, copies: [&[u8]; 2], shards: &mut Shards) -> Option<usize> {
        assert!(self.shards.is_empty(), "a journal opens once");
        let (number, facts) = frames::read(&self.owner, copies);
        let [first, second] = copies.map(|copy| frames::readable_through(&self.owner, copy));
        self.number = number;
        self.order = if first >= second { [1, 0] } else { [0, 1] };
        self.has_lagging_copy = first.zip(second).is_some_and(|(first, second)| first != second);
        self.len_bytes = copies[0].len().max(copies[1].len());
        self.shards.resize(shards.logs.len(), None);
        let is_whole = facts.is_some_and(|facts| self.replay(&facts, shards));
        // A snapshot also renews a damaged copy.
        self.request_snapshot();
        is_whole.then(|| self.shards.iter().flatten().count())
    }

    /// Returns the vote with which a shard in doubt enters the journal's term, if its log lacks the journal's vote. In
    /// a shard without doubt, such a vote has never left the node.
    ///
    /// A crash may have left that vote in one copy only. The node therefore does not grant it again, and votes for
    /// itself instead.
    pub(super) fn restored_vote(&self, position: usize, log: &ShardLog) -> Option<Vote> {
        let is_in_doubt = log.is_in_doubt && !self.lacks_vote(position, log);
        let facts = self.shards[position].as_ref().filter(|facts| is_in_doubt && facts.vote != log.vote)?;
        Some(Vote { term: facts.vote.term, candidate: facts.vote.candidate.map(|_| NodeId(self.owner.node)) })
    }

    /// Returns whether a copy that has just opened may lack a vote of the log.
    pub(super) fn is_behind(&self, shards: &Shards) -> bool {
        self.has_lagging_copy || shards.logs.iter().enumerate().any(|(position, log)| self.lacks_vote(position, log))
    }

    /// Returns whether the journal covers the shard, and the log has a later vote.
    fn lacks_vote(&self, position: usize, log: &ShardLog) -> bool {
        self.shards[position].as_ref().is_some_and(|facts| precedes(facts.vote, log.vote))
    }

    /// Adds the facts of a last batch that a crash has kept from the journal, as far as the log knows them.
    pub(super) fn catch_up(&mut self, position: usize, log: &ShardLog) {
        self.note_vote(position, log);
        let terms = if log.is_unlinked() { Vec::new() } else { log.terms() };
        if let Some((&first, earlier)) = terms.split_last().filter(|(first, _)| **first == log.last) {
            let previous = earlier.last().unwrap_or(&log.before).term;
            self.add_fact(position, log.shard, JournalFact::TermStart { first, previous }, false);
        }
    }

    /// Adds all facts of a shard, if the log knows everything about that shard.
    pub(super) fn cover(&mut self, position: usize, log: &ShardLog) {
        let is_known = !log.is_unlinked() && !log.is_in_doubt;
        let Some(facts) = self.shards.get_mut(position).filter(|_| is_known) else { return };
        let facts = facts.get_or_insert_default();
        for fact in ShardFacts::of(log).all() {
            facts.apply(fact);
        }
        self.request_snapshot();
    }

    /// Forgets the votes, terms and members of all shards. A snapshot erases them before the next batch.
    pub(super) fn uncover_all(&mut self) {
        self.shards.fill(None);
        self.request_snapshot();
    }

    pub(super) fn covers(&self, position: usize) -> bool {
        self.shards.get(position).is_some_and(Option::is_some)
    }

    /// Describes the terms and members of a covered shard.
    pub(super) fn sketch(&self, position: usize) -> Option<LogSketch> {
        self.shards.get(position)?.as_ref().map(ShardFacts::sketch)
    }

    /// Notes the shard's present charter.
    pub(super) fn note_charter(&mut self, log: &ShardLog) {
        if log.charter().is_journaled() && !self.shards.is_empty() {
            JournalFact::Charter(log.charter()).encode(log.shard, &mut self.pending);
            self.await_write(false);
        }
    }

    /// Notes the shard's present vote.
    pub(super) fn note_vote(&mut self, position: usize, log: &ShardLog) {
        // A vote names the shard's last entry, and may outlast it.
        if self.has_open_start {
            self.hold_open_batch();
        }
        self.add_fact(position, log.shard, JournalFact::Vote(log.vote), true);
    }

    /// Notes an entry that is about to follow the shard's last entry.
    #[inline]
    pub(super) fn note_entry(&mut self, position: usize, log: &ShardLog, entry: &RecordHeader) {
        if self.has_open_start {
            self.hold_open_batch();
        }
        if entry.term != log.last.term.0 {
            let is_beside = entry.kind() == Some(RecordKind::Noop) && entry.predecessor() == Some(log.last);
            let start = JournalFact::TermStart { first: entry.id(), previous: log.last.term };
            self.has_open_start = self.add_fact(position, log.shard, start, is_beside) && is_beside;
        }
    }

    /// Notes the members that the shard's last entry names.
    pub(super) fn note_members(&mut self, position: usize, log: &ShardLog) {
        let named = log.members.last().expect("the last entry names members");
        self.add_fact(position, log.shard, JournalFact::Members(TermMembers { term: log.last.term.0, named }), false);
    }

    /// Notes that the shard's log has jumped to a peer's base. The journal has not seen the entries before that base.
    pub(super) fn note_jump(&mut self, position: usize, log: &ShardLog) {
        self.add_fact(position, log.shard, JournalFact::Base(log.before), false);
    }

    /// Returns whether the fact is new.
    #[cold]
    fn add_fact(&mut self, position: usize, shard: ShardId, fact: JournalFact, is_beside: bool) -> bool {
        let Some(Some(facts)) = self.shards.get_mut(position) else { return false };
        let is_new = facts.apply(fact);
        if is_new {
            fact.encode(shard, &mut self.pending);
            self.await_write(is_beside);
        }
        is_new
    }

    fn request_snapshot(&mut self) {
        self.is_snapshot_due = true;
        self.await_write(false);
    }

    /// Lets the open batch wait for the next write.
    fn await_write(&mut self, is_beside: bool) {
        let first = self.pending_for.get_or_insert(AwaitingBatch { sequence: self.sealed + 1, is_beside }).sequence;
        assert!(self.writing_for.is_none_or(|earlier| earlier.sequence <= first), "batches wait in order");
        if !is_beside {
            self.hold_open_batch();
        }
    }

    /// Keeps the open batch from the disk until the journal has its facts.
    #[cold]
    fn hold_open_batch(&mut self) {
        self.has_open_start = false;
        for batch in [&mut self.writing_for, &mut self.pending_for].into_iter().flatten() {
            batch.is_beside &= batch.sequence <= self.sealed;
        }
    }

    #[inline]
    pub(super) fn note_sealed(&mut self, sequence: u64) {
        debug_assert_eq!(sequence, self.sealed + 1, "the journal learns of every batch");
        self.sealed = sequence;
        self.has_open_start = false;
    }

    /// Notes that both copies have the write in flight.
    pub(super) fn note_written(&mut self) {
        assert!(self.writing_for.take().is_some(), "a disk confirms only a write of the journal in flight");
    }

    /// Returns the number of the last finished write, and whether another write is in flight.
    pub(super) fn progress(&self) -> (u64, bool) {
        let is_writing = self.writing_for.is_some();
        (self.number - u64::from(is_writing), is_writing)
    }

    /// Returns the first batch that cannot be durable yet, because it needs a write of the journal.
    #[inline]
    pub(super) fn first_awaiting(&self) -> u64 {
        self.writing_for.or(self.pending_for).map_or(u64::MAX, |batch| batch.sequence)
    }

    /// Returns whether the batch with this sequence must not reach the disk yet.
    #[inline]
    pub(super) fn holds_back(&self, sequence: u64) -> bool {
        let holds = |batch: AwaitingBatch| batch.sequence + u64::from(batch.is_beside) <= sequence;
        self.writing_for.is_some_and(holds) || self.pending_for.is_some_and(holds)
    }

    /// Returns the next write, if one is due and none is in flight.
    pub(super) fn next_write(&mut self, shards: &Shards) -> Option<JournalWrite> {
        if self.writing_for.is_some() {
            return None;
        }
        self.writing_for = Some(self.pending_for.take()?);
        self.number += 1;
        let owner = self.owner;
        let addition = frames::encode(&owner, self.number, FactsKind::Addition, &core::mem::take(&mut self.pending));
        let offset = self.offset;
        if !core::mem::take(&mut self.is_snapshot_due) && offset + addition.len() <= self.len_bytes {
            self.offset += addition.len();
            let is_parallel = frames::fits_a_sector(&addition);
            return Some(JournalWrite { order: self.order, is_parallel, offset, bytes: addition });
        }
        let mut snapshot = frames::encode(&owner, self.number, FactsKind::Snapshot, &self.snapshot(shards));
        self.offset = snapshot.len();
        self.len_bytes = self.len_bytes.max(SNAPSHOTS_PER_COPY * snapshot.len()).next_multiple_of(FRAME_ALIGNMENT);
        // The zeros erase all earlier frames, and reserve the space for the later frames.
        snapshot.resize(self.len_bytes, 0);
        Some(JournalWrite { order: self.order, is_parallel: false, offset: 0, bytes: snapshot })
    }

    /// Forgets the dropped entries, and encodes all other facts.
    fn snapshot(&mut self, shards: &Shards) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (facts, log) in self.shards.iter_mut().zip(&shards.logs) {
            if log.retention.charter.is_journaled() {
                JournalFact::Charter(log.retention.charter).encode(log.shard, &mut bytes);
            }
            let Some(facts) = facts else { continue };
            facts.apply(JournalFact::Base(log.before));
            for fact in facts.all() {
                fact.encode(log.shard, &mut bytes);
            }
        }
        bytes
    }

    /// Replays the facts that the copies hold. Returns false and covers no shard if they are incomplete, or older than
    /// the log before its last batch.
    fn replay(&mut self, mut bytes: &[u8], shards: &mut Shards) -> bool {
        while let Some((shard, fact)) = JournalFact::decode(&mut bytes) {
            match (shards.find(shard), fact) {
                (Some(position), JournalFact::Charter(charter)) => shards.logs[position].retention.charter = charter,
                (Some(position), fact) => drop(self.shards[position].get_or_insert_default().apply(fact)),
                (None, _) => {}
            }
        }
        let is_older = |(facts, log): (&Option<ShardFacts>, &ShardLog)| {
            let earlier = shards.earlier_votes.get(&log.shard).unwrap_or(&log.vote);
            facts.as_ref().is_some_and(|facts| precedes(facts.vote, *earlier))
        };
        if !bytes.is_empty() || self.shards.iter().zip(&shards.logs).any(is_older) {
            self.shards.fill(None);
            return false;
        }
        true
    }
}

/// Returns the first bytes of a copy without facts. A log that has never had a journal starts with this copy, because a
/// log without any copy has lost its charters.
#[cfg(any(feature = "node", feature = "sim"))]
pub(crate) fn first_journal(cluster: crate::types::ClusterId, node: NodeId, lane: crate::types::LaneId) -> Vec<u8> {
    let owner = LogIdentity { cluster: cluster.0, node: node.0, lane: lane.0, log_id: None };
    let mut copy = frames::encode(&owner, 0, FactsKind::Snapshot, &[]);
    // Zeros state that no further frame was written.
    copy.resize(copy.len() + FRAME_ALIGNMENT, 0);
    copy
}

/// Returns the terms that these copies of a journal know of each shard, and gives the shards their charters.
#[cfg_attr(not(any(feature = "node", feature = "sim")), allow(dead_code))]
pub(super) fn term_trees(copies: [&[u8]; 2], owner: &LogIdentity, shards: &mut Shards) -> Vec<TermTree> {
    let mut journal = LogJournal::new(*owner, 0);
    journal.open(copies, shards);
    let starts = journal.shards.iter().map(|facts| facts.iter().flat_map(ShardFacts::term_starts));
    starts.map(|starts| TermTree(starts.map(|(first, root)| (first.term, root)).collect())).collect()
}

/// Returns the term of each vote in these copies of a journal.
#[cfg(any(test, feature = "sim"))]
pub(crate) fn journaled_terms(
    options: &crate::log::LogOptions,
    copies: [&[u8]; 2],
) -> alloc::collections::BTreeMap<ShardId, crate::types::Term> {
    let facts = frames::read(&options.identity(), copies).1.unwrap_or_default();
    let mut bytes = facts.as_slice();
    let term_of = |(shard, fact)| if let JournalFact::Vote(vote) = fact { Some((shard, vote.term)) } else { None };
    core::iter::from_fn(|| JournalFact::decode(&mut bytes)).filter_map(term_of).collect()
}
