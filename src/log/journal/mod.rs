//! The *journal* of a log: each shard's vote, the beginnings of its terms, and its members, in two copies outside the
//! log. A hole in the log then takes no vote, and no entry whose identity is unknown. `docs/recovery.md` argues why.
//!
//! The journal has one rule: it is written first. A batch with a new vote, a new term or members reaches the disk only
//! after both copies have that fact. Other batches need no write of the journal.
//!
//! The journal also has each shard's [`Charter`], by the same rule. The log itself does not, so its format stays.
//!
//! The journal *covers* a shard from a moment at which the log knows everything about that shard. A shard with a hole
//! and without a journal asks its peers and guesses, and stays uncovered meanwhile.

mod facts;
mod frames;

use alloc::vec::Vec;

use self::facts::{JournalFact, ShardFacts, precedes};
use self::frames::{FRAME_ALIGNMENT, FactsKind};
use crate::io::{Disk, JournalWrite};
use crate::log::Log;
use crate::log::events::RecoveredShard;
use crate::log::identity::LogIdentity;
use crate::log::shards::sketch::{LogSketch, TermMembers};
use crate::log::shards::term_tree::TermTree;
use crate::log::shards::{ShardLog, Shards};
use crate::types::{Charter, EntryId, NodeId, ShardId, Vote};

/// A copy has room for at least this many times its snapshot, so that snapshots are rare.
const SNAPSHOTS_PER_COPY: usize = 4;

/// The facts of a log's journal, and the progress of their writes.
#[derive(Debug, Default)]
pub(super) struct LogJournal {
    /// The facts of each covered shard, by its position. Empty if the log keeps no journal.
    shards: Vec<Option<ShardFacts>>,
    /// The encoded facts whose write has not begun.
    pending: Vec<u8>,
    /// Whether the next write must be a snapshot.
    is_snapshot_due: bool,
    /// The first batch that waits for a write which has not begun.
    pending_for: Option<u64>,
    /// The first batch that waits for the write in flight.
    writing_for: Option<u64>,
    /// The number of the newest frame.
    number: u64,
    /// The offset of the next frame in each copy.
    offset: usize,
    /// The order in which the copies are written. The copy that reaches furthest by itself comes last, so that a crash
    /// tears it only after the other copy is whole.
    order: [usize; 2],
    /// The length of each copy.
    len_bytes: usize,
}

impl LogJournal {
    /// Returns whether the batch with this sequence must wait for the journal.
    #[inline]
    pub(super) fn holds_back(&self, sequence: u64) -> bool {
        self.writing_for.or(self.pending_for).is_some_and(|first| first <= sequence)
    }

    /// Returns the next write, if one is due and none is in flight.
    fn next_write(&mut self, shards: &Shards, owner: &LogIdentity) -> Option<JournalWrite> {
        if self.writing_for.is_some() {
            return None;
        }
        self.writing_for = Some(self.pending_for.take()?);
        self.number += 1;
        let addition = frames::encode(owner, self.number, FactsKind::Addition, &core::mem::take(&mut self.pending));
        let offset = self.offset;
        if !core::mem::take(&mut self.is_snapshot_due) && offset + addition.len() <= self.len_bytes {
            self.offset += addition.len();
            return Some(JournalWrite { order: self.order, offset, bytes: addition });
        }
        let mut snapshot = frames::encode(owner, self.number, FactsKind::Snapshot, &self.snapshot(shards));
        self.offset = snapshot.len();
        self.len_bytes = self.len_bytes.max(SNAPSHOTS_PER_COPY * snapshot.len()).next_multiple_of(FRAME_ALIGNMENT);
        // The zeros erase all earlier frames, and reserve the space for the later frames.
        snapshot.resize(self.len_bytes, 0);
        Some(JournalWrite { order: self.order, offset: 0, bytes: snapshot })
    }

    /// Forgets the dropped entries, and encodes all other facts.
    fn snapshot(&mut self, shards: &Shards) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (facts, log) in self.shards.iter_mut().zip(&shards.logs) {
            if log.retention.charter.is_declared() {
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

    /// Replays the facts that the copies hold. Covers no shard if they are incomplete, or older than the log.
    fn replay(&mut self, mut bytes: &[u8], shards: &mut Shards) {
        while let Some((shard, fact)) = JournalFact::decode(&mut bytes) {
            match (shards.find(shard), fact) {
                (Some(position), JournalFact::Charter(charter)) => shards.logs[position].retention.charter = charter,
                (Some(position), fact) => drop(self.shards[position].get_or_insert_default().apply(fact)),
                (None, _) => {}
            }
        }
        let is_older = |(facts, log): (&Option<ShardFacts>, &ShardLog)| {
            facts.as_ref().is_some_and(|facts| precedes(facts.vote, log.vote))
        };
        if !bytes.is_empty() || self.shards.iter().zip(&shards.logs).any(is_older) {
            self.shards.fill(None);
        }
    }
}

/// Returns the terms that these copies of a journal know of each shard, and gives the shards their charters.
#[cfg_attr(not(any(feature = "node", feature = "sim")), allow(dead_code))]
pub(super) fn term_trees(copies: [&[u8]; 2], owner: &LogIdentity, shards: &mut Shards) -> Vec<TermTree> {
    let mut journal = LogJournal { shards: alloc::vec![None; shards.logs.len()], ..LogJournal::default() };
    journal.replay(&frames::read(owner, copies).1.unwrap_or_default(), shards);
    let starts = journal.shards.iter().map(|facts| facts.iter().flat_map(ShardFacts::term_starts));
    starts.map(|starts| TermTree(starts.map(|(first, root)| (first.term, root)).collect())).collect()
}

impl<D: Disk> Log<D> {
    /// Lets a log that has just opened keep a journal. `copies` are the present contents of both copies. They must be
    /// durable, and without frames if the log was written without them since.
    ///
    /// Updates the votes in `recovered`. Returns the number of shards that the copies have covered.
    #[cfg_attr(not(any(feature = "node", feature = "sim")), allow(dead_code))]
    pub(crate) fn open_journal(&mut self, copies: [&[u8]; 2], recovered: &mut [RecoveredShard]) -> usize {
        let (number, facts) = frames::read(&self.head.identity, copies);
        let len_bytes = copies[0].len().max(copies[1].len());
        let [first, second] = copies.map(|copy| frames::readable_through(&self.head.identity, copy));
        let order = if first >= second { [1, 0] } else { [0, 1] };
        self.journal = LogJournal { number, order, len_bytes, ..LogJournal::default() };
        self.journal.shards.resize(self.shards.logs.len(), None);
        self.journal.replay(&facts.unwrap_or_default(), &mut self.shards);
        let covered = self.journal.shards.iter().flatten().count();
        for (position, shard) in recovered.iter_mut().enumerate() {
            if self.restore_vote(position) {
                *shard = self.recovered_shard(position);
            }
            self.cover_shard(position);
        }
        // A snapshot also renews a damaged copy.
        self.request_snapshot();
        self.write_journal();
        covered
    }

    /// Lets a shard in doubt enter the journal's term if the log lacks the journal's vote. Returns whether it did. In a
    /// shard without doubt, such a vote has never left the node.
    ///
    /// A crash may have left that vote in one copy only. The node therefore does not grant it again, and votes for
    /// itself instead.
    fn restore_vote(&mut self, position: usize) -> bool {
        let log = &mut self.shards.logs[position];
        let facts = self.journal.shards[position].as_ref();
        let Some(facts) = facts.filter(|facts| log.is_in_doubt && facts.vote != log.vote) else { return false };
        let own = NodeId(self.head.identity.node);
        log.vote = Vote { term: facts.vote.term, candidate: facts.vote.candidate.map(|_| own) };
        true
    }

    /// Adds all facts of a shard to the journal, if the log knows everything about that shard.
    pub(super) fn cover_shard(&mut self, position: usize) {
        let log = &self.shards.logs[position];
        let is_known = !log.is_unlinked() && !log.is_in_doubt && log.guessed().is_empty();
        let Some(facts) = self.journal.shards.get_mut(position).filter(|_| is_known) else { return };
        let facts = facts.get_or_insert_default();
        for fact in ShardFacts::of(log).all() {
            facts.apply(fact);
        }
        self.request_snapshot();
    }

    fn request_snapshot(&mut self) {
        self.journal.is_snapshot_due = true;
        self.journal.pending_for.get_or_insert(self.head.sequence + 1);
    }

    /// Returns whether the journal covers the shard, so that no hole has taken its vote.
    pub(crate) fn is_journaled(&self, shard: ShardId) -> bool {
        self.journal.shards.get(self.shards.position_of(shard)).is_some_and(Option::is_some)
    }

    /// Describes the terms and members that the journal knows of a covered shard.
    pub(super) fn journal_sketch(&self, position: usize) -> Option<LogSketch> {
        self.journal.shards.get(position)?.as_ref().map(ShardFacts::sketch)
    }

    /// Stores the shard's charter, before the open batch and all later batches. [`Log::set_rule`] applies it.
    pub(crate) fn set_charter(&mut self, shard: ShardId, charter: Charter) {
        let position = self.shards.position_of(shard);
        self.shards.logs[position].retention.charter = charter;
        self.update_state_room(position);
        if charter.is_declared() && !self.journal.shards.is_empty() {
            JournalFact::Charter(charter).encode(shard, &mut self.journal.pending);
            self.journal.pending_for.get_or_insert(self.head.sequence + 1);
        }
    }

    /// Notes the shard's present vote.
    pub(super) fn journal_vote(&mut self, position: usize) {
        self.add_fact(position, JournalFact::Vote(self.shards.logs[position].vote));
    }

    /// Notes an entry that is about to follow the shard's last entry, if a term begins with it.
    #[inline]
    pub(super) fn journal_entry(&mut self, position: usize, first: EntryId) {
        let previous = self.shards.logs[position].last.term;
        if first.term != previous {
            self.add_fact(position, JournalFact::TermStart { first, previous });
        }
    }

    /// Notes the members that the shard's last entry names.
    pub(super) fn journal_members(&mut self, position: usize) {
        let log = &self.shards.logs[position];
        let named = log.members.last().expect("the last entry names members");
        self.add_fact(position, JournalFact::Members(TermMembers { term: log.last.term.0, named }));
    }

    /// Notes that the shard's log has jumped to a peer's base. The journal has not seen the entries before that base.
    pub(super) fn journal_jump(&mut self, position: usize) {
        self.add_fact(position, JournalFact::Base(self.shards.logs[position].before));
    }

    #[cold]
    fn add_fact(&mut self, position: usize, fact: JournalFact) {
        let Some(Some(facts)) = self.journal.shards.get_mut(position) else { return };
        if facts.apply(fact) {
            fact.encode(self.shards.logs[position].shard, &mut self.journal.pending);
            self.journal.pending_for.get_or_insert(self.head.sequence + 1);
        }
    }

    /// Starts to write the new facts, unless a write of the journal is in flight.
    #[cold]
    pub(crate) fn write_journal(&mut self) {
        if let Some(write) = self.journal.next_write(&self.shards, &self.head.identity) {
            self.disk.write_journal(write);
        }
    }

    /// Notes that both copies have the write in flight.
    #[cold]
    pub(super) fn journal_written(&mut self) {
        assert!(self.journal.writing_for.take().is_some(), "a disk confirms only a write of the journal in flight");
        self.write_journal();
    }
}
