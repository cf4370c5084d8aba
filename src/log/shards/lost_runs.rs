//! Entries that a node cannot read, as its sketch names them. They tell a peer whether any node has the last record of
//! a shard's writer.

use bytemuck::{Pod, Zeroable};

use super::sketch::LogSketch;
use crate::types::{EntryId, Index};

/// Unreadable entries of one term that no peer has sent for long. The node does not know them to be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(in crate::log) struct LostRun {
    /// The term of the entry before them. Only nodes of release 0.1.2 use it.
    pub(in crate::log) previous_term: u64,
    pub(in crate::log) term: u64,
    pub(in crate::log) first: u64,
    pub(in crate::log) last: u64,
}

impl LostRun {
    pub(super) fn is_within(&self, last: EntryId) -> bool {
        [self.previous_term, self.term, last.term.0].is_sorted() && [1, self.first, self.last, last.index.0].is_sorted()
    }
}

impl LogSketch {
    /// Returns whether the node can read no entry with this index.
    pub(crate) fn lacks_index(&self, index: Index) -> bool {
        let is_lost = self.lost.iter().any(|run| (run.first..=run.last).contains(&index.0));
        self.is_linked && (self.last.index < index || is_lost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Term;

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
    fn node_lacks_its_lost_entries_and_the_entries_after_its_log() {
        let damaged = sketch(&[1, 2, 2], &[2]);
        assert_eq!([1, 2, 3, 4].map(|index| damaged.lacks_index(Index(index))), [false, true, false, true]);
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
