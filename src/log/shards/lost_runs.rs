//! Entries that a node cannot read, and what they mean for the floor of a peer in doubt.
//!
//! No log can be copied past an entry of which no node has a copy, so a floor beyond that entry would prevent every
//! election. A long wait for a copy does not show that: a partition may hide the node that has one. Only the sketches
//! of all voters show it.

use bytemuck::{Pod, Zeroable};

use super::sketch::LogSketch;
use crate::types::{EntryId, Index, Term};

/// Unreadable entries of one term that no peer has sent for long. The node does not know them to be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(in crate::log) struct LostRun {
    /// The term of the entry before them.
    pub(in crate::log) previous_term: u64,
    pub(in crate::log) term: u64,
    pub(in crate::log) first: u64,
    pub(in crate::log) last: u64,
}

impl LostRun {
    pub(super) fn is_within(&self, last: EntryId) -> bool {
        [self.previous_term, self.term, last.term.0].is_sorted() && [1, self.first, self.last, last.index.0].is_sorted()
    }

    /// Returns the entry before the first of these entries that none of the logs may have.
    fn before_gap(&self, all: &[&LogSketch]) -> Option<EntryId> {
        let id = |index: u64| EntryId {
            term: Term(if index < self.first { self.previous_term } else { self.term }),
            index: Index(index),
        };
        let inner = all.iter().flat_map(|sketch| sketch.edges()).filter(|at| (self.first..=self.last).contains(at));
        let gaps = inner.filter(|at| !all.iter().any(|sketch| sketch.may_have(id(*at))));
        gaps.min().map(|gap| id(gap - 1))
    }
}

impl LogSketch {
    /// Returns the first entry for whose copy the node has waited long.
    pub(crate) fn first_lost(&self) -> Option<Index> {
        self.lost.iter().map(|run| Index(run.first)).min()
    }

    /// Returns whether the node can read no entry with this index.
    pub(crate) fn lacks_index(&self, index: Index) -> bool {
        let is_lost = self.lost.iter().any(|run| (run.first..=run.last).contains(&index.0));
        self.is_linked && (self.last.index < index || is_lost)
    }

    /// Returns the indexes at which the node may begin to lack the entries of a term.
    fn edges(&self) -> impl Iterator<Item = u64> {
        let starts = self.runs.iter().map(|run| run.first).chain(self.lost.iter().map(|run| run.first));
        starts.chain(self.last.index.0.checked_add(1))
    }

    /// Returns whether the node can send this entry, has dropped it, or the sketch does not tell.
    fn may_have(&self, id: EntryId) -> bool {
        let has_other = self.runs.iter().any(|run| run.indexes().contains(&id.index.0) && run.term != id.term.0);
        self.is_linked && self.last >= id && !has_other && !self.lacks_index(id.index)
    }

    /// Returns the last entry of this log that a node can reach with copies from `all` logs, which include it.
    pub(crate) fn last_reachable(&self, all: &[&LogSketch]) -> EntryId {
        self.lost.iter().filter_map(|run| run.before_gap(all)).min().unwrap_or(self.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sketch, as a peer decodes it, of a log with entries of these terms and these lost indexes.
    fn sketch(terms: &[u64], lost: &[u64]) -> LogSketch {
        let term_of = |index: u64| index.checked_sub(1).map_or(0, |at| terms[at as usize]);
        let mut sketch = LogSketch { term: Term(9), is_linked: true, ..LogSketch::default() };
        for index in 1..=terms.len() as u64 {
            sketch.push(term_of(index), index..index + 1, Index::ZERO, 0);
            sketch.last = id(term_of(index), index);
        }
        for &first in lost {
            sketch.lost.push(LostRun { previous_term: term_of(first - 1), term: term_of(first), first, last: first });
        }
        LogSketch::decode(&sketch.encode()).expect("the sketch is valid")
    }

    fn id(term: u64, index: u64) -> EntryId {
        EntryId { term: Term(term), index: Index(index) }
    }

    #[test]
    fn lost_entry_lowers_a_floor_only_if_no_log_has_a_copy() {
        let damaged = sketch(&[1, 2, 2, 4, 4], &[2, 4]);
        let reached = |other: LogSketch| damaged.last_reachable(&[&damaged, &other]);
        assert_eq!(reached(sketch(&[1, 2, 2, 4], &[])), id(4, 5));
        assert_eq!(reached(sketch(&[1, 2, 2, 4], &[1, 3])), id(4, 5), "the logs complete each other");
        assert_eq!(reached(sketch(&[1, 2], &[])), id(2, 3));
        assert_eq!(reached(sketch(&[1], &[])), id(1, 1));
        assert_eq!(reached(sketch(&[1, 2, 2, 4], &[2])), id(1, 1), "both have lost it");
        assert_eq!(reached(sketch(&[1, 3, 3], &[])), id(1, 1), "the other log has another entry there");
        let mut without_terms = sketch(&[1, 3, 3], &[]);
        without_terms.keep_from(Index(u64::MAX));
        assert_eq!(reached(without_terms), id(2, 3), "the other log may have it");
    }

    #[test]
    fn floor_ends_inside_a_lost_run_where_the_other_logs_end() {
        let mut damaged = sketch(&[1, 2, 2, 2, 2, 4], &[2]);
        damaged.lost[0].last = 5;
        let reached = |other: LogSketch| damaged.last_reachable(&[&damaged, &other]);
        let mut dropped = sketch(&[1, 2, 2], &[]);
        dropped.runs.clear();
        assert_eq!(reached(dropped), id(2, 3));
        assert_eq!(reached(sketch(&[1, 2, 3, 3, 3], &[])), id(2, 2));
        assert_eq!(reached(sketch(&[1, 2, 2, 2, 2], &[5])), id(2, 4));
        assert_eq!(reached(sketch(&[1, 2, 2, 2, 2], &[])), id(4, 6));
    }

    #[test]
    fn sketch_with_lost_entries_outside_its_log_is_refused() {
        for first in [0, 3] {
            let mut sketch = sketch(&[1, 1], &[]);
            sketch.lost.push(LostRun { previous_term: 1, term: 1, first, last: first });
            assert_eq!(LogSketch::decode(&sketch.encode()), None);
        }
    }
}
