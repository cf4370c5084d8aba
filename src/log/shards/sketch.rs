//! A *sketch* of a shard's log: the terms of its entries and the members that they name, without any payload. A node
//! with a hole gets the sketches of its peers.
//!
//! ```text
//! | head | runs, 32 B each | members, each with its term | lost runs, 32 B each | the base as a record, or nothing |
//! ```

use alloc::vec::Vec;
use core::ops::Range;

use bytemuck::{Pod, Zeroable, cast_slice};

use crate::limits::{INDEX_MAX, TERM_MAX};
use crate::log::format::members::NamedMembers;
use crate::types::{EntryId, Index, Term, read_rows};

/// Bits in [`TermRun::flags`]. `CONTINUES`: the previous run of the sketch has the entry before this run.
pub(in crate::log) const CONTINUES: u64 = 1;
pub(in crate::log) const COMMITTED: u64 = 2;
/// The run is the entry after which the log begins.
pub(in crate::log) const BASE: u64 = 4;
/// The entries are [loose](crate::log::format::loose).
pub(in crate::log) const LOOSE: u64 = 8;
/// The run is one of a pair that only says which entry comes before another one. The node may have neither.
pub(in crate::log) const NAMED: u64 = 16;

/// Bits in [`SketchHead::flags`].
const IS_LINKED: u16 = 1;
const IS_LEADER: u16 = 2;
const IS_SUSPENDED: u16 = 4;
const HAS_WRITERS: u16 = 8;
const LACKS_LAST_RECORD: u16 = 16;
const IS_IN_DOUBT: u16 = 32;

/// Maximum number of terms that can have passed without a trace on any disk.
pub(super) const LOST_TERMS_MAX: u64 = 1024;

/// Terms that one start in doubt stands for. Each of 64 nodes may add its lost terms to the terms of another node.
const TERMS_PER_START: u64 = 64 * LOST_TERMS_MAX;

/// Maximum number of runs in an encoded sketch: all that its head can count. It keeps the newest.
const RUNS_MAX: usize = u16::MAX as usize;

/// Maximum number of members, and of lost runs, in an encoded sketch.
pub(super) const ROWS_MAX: usize = 4096;

const _: () = assert!(
    RUNS_MAX * size_of::<TermRun>() + ROWS_MAX * (size_of::<TermMembers>() + size_of::<LostRun>())
        < crate::limits::FRAME_BYTES_MAX - (512 << 10),
    "a sketch leaves room for a base in its frame"
);

/// The number of starts at which a log has left a shard in doubt. It is stored outside the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct DoubtfulStarts(pub(crate) u64);

impl DoubtfulStarts {
    /// Returns the count after another such start, at which no shard in doubt has a term above `term`. The count keeps
    /// up with the terms, because it says nothing about terms above those that it stands for.
    pub(crate) fn next(self, term: Term) -> DoubtfulStarts {
        DoubtfulStarts(self.0.max(term.0 / TERMS_PER_START).saturating_add(1))
    }
}

/// Consecutive entries of one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct TermRun {
    pub(crate) term: u64,
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(in crate::log) flags: u64,
}

/// Members, and the term and index of the entry that names them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(in crate::log) struct TermMembers {
    pub(in crate::log) term: u64,
    pub(in crate::log) named: NamedMembers,
}

/// Unreadable entries of one term that no peer has sent for long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(in crate::log) struct LostRun {
    /// Sent as 0, and ignored.
    reserved: u64,
    pub(in crate::log) term: u64,
    pub(in crate::log) first: u64,
    pub(in crate::log) last: u64,
}

impl LostRun {
    pub(in crate::log) fn new(term: u64, indexes: Range<u64>) -> LostRun {
        LostRun { reserved: 0, term, first: indexes.start, last: indexes.end - 1 }
    }

    pub(super) fn is_within(&self, last: EntryId) -> bool {
        self.term <= last.term.0 && [1, self.first, self.last, last.index.0].is_sorted()
    }
}

#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct SketchHead {
    term: u64,
    last_term: u64,
    last_index: u64,
    last_state: u64,
    runs: u16,
    members: u16,
    flags: u16,
    lost: u16,
    in_force: NamedMembers,
}

/// The knowledge of one node about a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogSketch {
    /// The node's term.
    pub(crate) term: Term,
    /// Its last entry.
    pub(crate) last: EntryId,
    /// Whether its log has no gap, so that `last` is final.
    pub(crate) is_linked: bool,
    pub(crate) is_leader: bool,
    /// Whether the node may have lost a later term.
    pub(crate) is_suspended: bool,
    /// Whether the node may have lost its last entries.
    pub(crate) is_in_doubt: bool,
    /// Whether any shard of its log may have a writer.
    pub(in crate::log) has_writers: bool,
    /// Whether it cannot read the entry that tells the state of the shard's writer.
    pub(crate) lacks_last_record: bool,
    /// The members that its log names last. The index is 0 if it names none.
    pub(crate) in_force: NamedMembers,
    pub(crate) base: Vec<u8>,
    /// The last part of a stored state, or a later entry.
    pub(in crate::log) last_state: Index,
    pub(in crate::log) runs: Vec<TermRun>,
    pub(in crate::log) members: Vec<TermMembers>,
    pub(in crate::log) lost: Vec<LostRun>,
}

impl TermRun {
    pub(in crate::log) fn of(id: EntryId, flags: u64) -> TermRun {
        TermRun { term: id.term.0, first: id.index.0, last: id.index.0, flags }
    }

    pub(in crate::log) fn has(&self, flag: u64) -> bool {
        self.flags & flag != 0
    }

    pub(in crate::log) fn indexes(&self) -> Range<u64> {
        self.first..self.last + 1
    }

    pub(in crate::log) fn contains(&self, id: EntryId) -> bool {
        self.term == id.term.0 && self.indexes().contains(&id.index.0)
    }

    pub(in crate::log) fn id_at(&self, index: u64) -> EntryId {
        EntryId { term: Term(self.term), index: Index(index) }
    }
}

impl LogSketch {
    /// Adds entries that are committed up to `committed`, and joins them with the previous run if possible.
    pub(in crate::log) fn push(&mut self, term: u64, indexes: Range<u64>, committed: Index, mut flags: u64) {
        let middle = committed.next().0.clamp(indexes.start, indexes.end);
        for (part, flag) in [(indexes.start..middle, COMMITTED), (middle..indexes.end, 0)] {
            if part.is_empty() {
                continue;
            }
            let run = TermRun { term, first: part.start, last: part.end - 1, flags: flags | flag };
            let is_alike = |last: &TermRun| last.term == term && last.flags | CONTINUES == run.flags | CONTINUES;
            match self.runs.last_mut() {
                Some(last) if is_alike(last) && last.last + 1 == run.first => last.last = run.last,
                _ => self.runs.push(run),
            }
            flags |= CONTINUES;
        }
    }

    /// States that the node may have lost a later term. That term may itself have skipped lost terms, and every disk
    /// may have lost it. So the stated term grows with each start in doubt.
    pub(crate) fn suspend(&mut self, DoubtfulStarts(count): DoubtfulStarts) {
        self.is_suspended = true;
        self.term = self.term.max(Term(count.saturating_mul(TERMS_PER_START).min(TERM_MAX)));
    }

    /// Returns the highest term in which the node may have asked for votes.
    pub(crate) fn term_max(&self) -> Term {
        Term(TERM_MAX.min(self.term.0 + if self.is_suspended { LOST_TERMS_MAX } else { 0 }))
    }

    /// Returns the entry after which the node's log begins, unless it is whole.
    pub(crate) fn before(&self) -> Option<EntryId> {
        self.runs.iter().find(|run| run.has(BASE)).map(|run| run.id_at(run.last))
    }

    /// Returns the last entry of a linked log in this term or an earlier term. Returns the last of all its entries if
    /// the sketch does not show where the later terms begin.
    pub(in crate::log) fn last_up_to(&self, Term(term): Term) -> EntryId {
        // A log without a base has no run for the place before its first entry.
        if term == 0 || self.runs.first().is_some_and(|run| run.first == 1 && !run.has(NAMED) && run.term > term) {
            return EntryId::default();
        }
        let mut pairs = self.runs.windows(2).filter(|pair| pair[1].has(CONTINUES) && !pair[1].has(NAMED));
        let border = pairs.find(|pair| (pair[0].term..pair[1].term).contains(&term));
        border.map_or(self.last, |pair| pair[0].id_at(pair[0].last))
    }

    /// Leaves out everything about the entries before this index.
    pub(crate) fn keep_from(&mut self, from: Index) {
        let mut is_previous_kept = false;
        self.runs.retain_mut(|run| {
            if !core::mem::replace(&mut is_previous_kept, run.last >= from.0) {
                run.flags &= !CONTINUES;
            }
            is_previous_kept
        });
        self.members.retain(|members| members.named.index >= from.0);
        if self.before().is_none() {
            self.base.clear();
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let members = &self.members[self.members.len().saturating_sub(ROWS_MAX)..];
        let mut runs = self.runs[self.runs.len().saturating_sub(RUNS_MAX)..].to_vec();
        if let Some(first) = runs.first_mut() {
            first.flags &= !CONTINUES;
        }
        let lost = &self.lost[..self.lost.len().min(ROWS_MAX)];
        let flags = [
            (self.is_linked, IS_LINKED),
            (self.is_leader, IS_LEADER),
            (self.is_suspended, IS_SUSPENDED),
            (self.is_in_doubt, IS_IN_DOUBT),
            (self.has_writers, HAS_WRITERS),
            (self.lacks_last_record, LACKS_LAST_RECORD),
        ];
        let head = SketchHead {
            term: self.term.0,
            last_term: self.last.term.0,
            last_index: self.last.index.0,
            last_state: self.last_state.0,
            runs: runs.len() as u16,
            members: members.len() as u16,
            flags: flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).sum(),
            lost: lost.len() as u16,
            in_force: self.in_force,
        };
        [bytemuck::bytes_of(&head), cast_slice(&runs), cast_slice(members), cast_slice(lost), &self.base].concat()
    }

    /// Decodes a peer's sketch, and checks everything but its base.
    pub(crate) fn decode(bytes: &[u8]) -> Option<LogSketch> {
        let (head, rest) = bytes.split_at_checked(size_of::<SketchHead>())?;
        let head: SketchHead = bytemuck::pod_read_unaligned(head);
        let (runs, rest) = rest.split_at_checked(usize::from(head.runs) * size_of::<TermRun>())?;
        let (members, rest) = rest.split_at_checked(usize::from(head.members) * size_of::<TermMembers>())?;
        let (lost, base) = rest.split_at_checked(usize::from(head.lost) * size_of::<LostRun>())?;
        let sketch = LogSketch {
            term: Term(head.term),
            last: EntryId { term: Term(head.last_term), index: Index(head.last_index) },
            is_linked: head.flags & IS_LINKED != 0,
            is_leader: head.flags & IS_LEADER != 0,
            is_suspended: head.flags & IS_SUSPENDED != 0,
            is_in_doubt: head.flags & IS_IN_DOUBT != 0,
            has_writers: head.flags & HAS_WRITERS != 0,
            lacks_last_record: head.flags & LACKS_LAST_RECORD != 0,
            in_force: head.in_force,
            base: base.to_vec(),
            last_state: Index(head.last_state),
            runs: read_rows(runs).collect(),
            members: read_rows(members).collect(),
            lost: read_rows(lost).collect(),
        };
        sketch.is_valid().then_some(sketch)
    }

    fn is_valid(&self) -> bool {
        let is_bounded = |run: &TermRun| (1..=TERM_MAX).contains(&run.term) && 0 < run.first && run.first <= run.last;
        let continues = |pair: &[TermRun]| pair[0].last + 1 == pair[1].first && pair[0].term <= pair[1].term;
        self.term.0 <= TERM_MAX
            && self.last.term <= self.term
            && self.runs.iter().all(|run| is_bounded(run) && run.last <= INDEX_MAX)
            && self.runs.first().is_none_or(|first| !first.has(CONTINUES))
            && self.runs.windows(2).all(|pair| !pair[1].has(CONTINUES) || continues(pair))
            && self.members.iter().all(|members| members.named.members.is_valid())
            && self.lost.iter().all(|run| run.is_within(self.last))
    }
}

/// Builds the sketches of the model of recovery, whose logs have no bytes.
#[cfg(any(feature = "sim", all(test, feature = "node")))]
impl LogSketch {
    /// Adds an entry. `continues` says whether the entry before it was added last.
    pub(crate) fn add_entry(&mut self, id: EntryId, committed: Index, continues: bool) {
        self.push(id.term.0, id.index.0..id.index.next().0, committed, if continues { CONTINUES } else { 0 });
    }

    /// Adds the fact that the header of an entry names the entry before it.
    pub(crate) fn add_predecessor(&mut self, previous: EntryId, id: EntryId) {
        self.runs.extend([TermRun::of(previous, NAMED), TermRun::of(id, NAMED | CONTINUES)]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sketch_of_many_terms_reaches_back_to_an_early_hole() {
        let mut sketch = LogSketch { term: Term(20_000), ..LogSketch::default() };
        for term in 1..=20_000 {
            sketch.push(term, term..term + 1, Index::ZERO, if term > 1 { CONTINUES } else { 0 });
        }
        assert_eq!(LogSketch::decode(&sketch.encode()), Some(sketch));
    }

    #[test]
    fn each_start_in_doubt_states_a_higher_term_even_if_the_log_has_lost_the_earlier_ones() {
        for term in [3, 1 << 20, 1 << 44].map(Term) {
            let mut starts = DoubtfulStarts::default();
            let mut highest = term;
            for found in [term, term, Term(1)] {
                starts = starts.next(found);
                let mut sketch = LogSketch { term: found, ..LogSketch::default() };
                sketch.suspend(starts);
                assert!(sketch.term > highest && sketch.term.0 < term.0 + (1 << 20), "{term}: {}", sketch.term);
                highest = sketch.term_max();
            }
        }
    }
}
