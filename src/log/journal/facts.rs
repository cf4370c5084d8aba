//! The facts that a journal holds about one shard.
//!
//! A term has one leader, which never replaces its own entries. So every log that has an entry of a term agrees on the
//! term's first index, on the term before it, and on the entries that name members. These facts stay true when a
//! leader replaces the entries, and the journal keeps them until the log drops their place.
//!
//! ```text
//! fact  0  kind   u32  1: vote; 2: beginning of a term; 3: members; 4: base; 5: charter
//!       4  shard  u32
//!       8  term   u64
//!      16  index  u64  of the entry; 0 in a vote
//!      24  value  u64  vote: the candidate, or 0; beginning of a term: the term of the previous entry; otherwise 0
//!      32  members only: the payload of the entry
//! ```
//! A charter has its three [words](Charter::encode) in the place of term, index and value.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytemuck::{Pod, Zeroable};

use crate::limits::{INDEX_MAX, TERM_MAX};
use crate::log::format::members::NamedMembers;
use crate::log::shards::ShardLog;
use crate::log::shards::sketch::{CONTINUES, LogSketch, NAMED, TermMembers, TermRun};
use crate::types::{Charter, EntryId, Index, Members, NodeId, ShardId, Term, Vote};

const VOTE: u32 = 1;
const TERM_START: u32 = 2;
const MEMBERS: u32 = 3;
const BASE: u32 = 4;
const CHARTER: u32 = 5;

#[derive(Clone, Copy, Debug)]
#[allow(clippy::large_enum_variant, reason = "facts are passed on one by one, and not stored")]
pub(super) enum JournalFact {
    Vote(Vote),
    /// The entry `first` follows an entry of the term `previous`. The journal has all later members of its term.
    TermStart {
        first: EntryId,
        previous: Term,
    },
    Members(TermMembers),
    /// The log begins after this entry.
    Base(EntryId),
    /// It counts even where the journal does not cover the shard.
    Charter(Charter),
}

#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct FactHead {
    kind: u32,
    shard: u32,
    term: u64,
    index: u64,
    value: u64,
}

impl JournalFact {
    pub(super) fn encode(self, ShardId(shard): ShardId, bytes: &mut Vec<u8>) {
        let (kind, term, index, value) = match self {
            JournalFact::Vote(vote) => (VOTE, vote.term.0, 0, vote.candidate.map_or(0, |node| node.0.into())),
            JournalFact::TermStart { first, previous } => (TERM_START, first.term.0, first.index.0, previous.0),
            JournalFact::Members(members) => (MEMBERS, members.term, members.named.index, 0),
            JournalFact::Base(before) => (BASE, before.term.0, before.index.0, 0),
            JournalFact::Charter(charter) => {
                let [term, index, value] = charter.encode();
                (CHARTER, term, index, value)
            }
        };
        bytes.extend_from_slice(bytemuck::bytes_of(&FactHead { kind, shard, term, index, value }));
        if let JournalFact::Members(members) = self {
            bytes.extend_from_slice(bytemuck::bytes_of(&members.named.members));
        }
    }

    /// Takes the first fact off these bytes, if it is valid.
    pub(super) fn decode(bytes: &mut &[u8]) -> Option<(ShardId, JournalFact)> {
        let (head, mut rest) = bytes.split_at_checked(size_of::<FactHead>())?;
        let FactHead { kind, shard, term, index, value } = bytemuck::pod_read_unaligned(head);
        let id = EntryId { term: Term(term), index: Index(index) };
        let fact = match kind {
            CHARTER => JournalFact::Charter(Charter::decode([term, index, value])?),
            _ if term > TERM_MAX || index > INDEX_MAX => return None,
            VOTE => {
                let candidate = NodeId(value.try_into().ok()?);
                JournalFact::Vote(Vote { term: id.term, candidate: (value > 0).then_some(candidate) })
            }
            TERM_START if index > 0 && value <= term => JournalFact::TermStart { first: id, previous: Term(value) },
            MEMBERS => {
                let members: Members = bytemuck::pod_read_unaligned(rest.split_off(..size_of::<Members>())?);
                let named = members.is_valid().then_some(NamedMembers { index, members })?;
                JournalFact::Members(TermMembers { term, named })
            }
            BASE => JournalFact::Base(id),
            _ => return None,
        };
        *bytes = rest;
        Some((ShardId(shard), fact))
    }
}

/// Returns whether a node can have stored `vote` only before `other`.
pub(super) fn precedes(vote: Vote, other: Vote) -> bool {
    (vote.term, vote.candidate.is_some()) < (other.term, other.candidate.is_some())
}

#[derive(Clone, Debug, Default)]
pub(super) struct ShardFacts {
    /// No batch that the log has reported as durable has a later vote.
    pub(super) vote: Vote,
    /// For each term, the first index from which the journal knows it, and the term of the previous entry.
    starts: BTreeMap<Term, (Index, Term)>,
    members: BTreeMap<EntryId, Members>,
}

impl ShardFacts {
    /// Returns the facts of a linked log.
    pub(super) fn of(log: &ShardLog) -> ShardFacts {
        let mut facts = ShardFacts { vote: log.vote, ..ShardFacts::default() };
        facts.apply(JournalFact::Base(log.before));
        let mut previous = log.before.term;
        for first in log.terms() {
            facts.apply(JournalFact::TermStart { first, previous });
            previous = first.term;
        }
        for named in log.members.between(log.before.index.next(), log.last.index) {
            facts.apply(JournalFact::Members(TermMembers { term: log.term_of(Index(named.index)).0, named: *named }));
        }
        facts
    }

    /// Adds a fact. Returns false if it is known already.
    pub(super) fn apply(&mut self, fact: JournalFact) -> bool {
        match fact {
            // A start may cut off the batch with a vote, and a lost write may bring that batch back.
            JournalFact::Vote(vote) if precedes(vote, self.vote) => false,
            JournalFact::Vote(vote) => core::mem::replace(&mut self.vote, vote) != vote,
            // A later beginning follows a base, before which the journal may lack members.
            JournalFact::TermStart { first, .. } if self.starts.contains_key(&first.term) => false,
            JournalFact::TermStart { first, previous } => {
                self.starts.insert(first.term, (first.index, previous));
                true
            }
            JournalFact::Members(TermMembers { term, named }) => {
                self.members.insert(EntryId { term: Term(term), index: Index(named.index) }, named.members).is_none()
            }
            JournalFact::Charter(_) => false,
            JournalFact::Base(before) if before.index == Index::ZERO => false,
            JournalFact::Base(before) => {
                self.starts.retain(|_, (first, _)| *first > before.index);
                self.starts.entry(before.term).or_insert((before.index.next(), before.term));
                self.members.retain(|id, _| id.index > before.index);
                true
            }
        }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = JournalFact> {
        let starts =
            self.term_starts().map(|(first, previous)| JournalFact::TermStart { first, previous: previous.term });
        [JournalFact::Vote(self.vote)].into_iter().chain(starts).chain(self.named_members().map(JournalFact::Members))
    }

    /// Returns the first known entry of each term, and the entry before it.
    pub(super) fn term_starts(&self) -> impl Iterator<Item = (EntryId, EntryId)> {
        self.starts.iter().map(|(&term, &(index, previous))| {
            (EntryId { term, index }, EntryId { term: previous, index: index.previous() })
        })
    }

    fn named_members(&self) -> impl Iterator<Item = TermMembers> {
        self.members
            .iter()
            .map(|(id, &members)| TermMembers { term: id.term.0, named: NamedMembers { index: id.index.0, members } })
    }

    /// Describes the facts for a search backwards from an entry that the log has had. No term in the sketch ends.
    pub(super) fn sketch(&self) -> LogSketch {
        let mut sketch = LogSketch { members: self.named_members().collect(), ..LogSketch::default() };
        for (first, previous) in self.term_starts() {
            sketch.runs.push(TermRun::of(previous, NAMED));
            sketch.runs.push(TermRun { last: INDEX_MAX, ..TermRun::of(first, CONTINUES) });
        }
        sketch
    }
}
