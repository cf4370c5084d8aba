//! Entries that a node cannot read, as its sketch names them. They tell a peer whether any node has the last record of
//! a shard's writer.

use crate::log::shards::sketch::{LogSketch, ROWS_MAX};
use crate::types::Index;

impl LogSketch {
    /// Returns whether the node cannot help the search for a writer over this entry. The node's own search may have
    /// stopped at another entry, so that counts only where the sketch cannot name the lost entry. A node of release
    /// 0.1.3 names no committed entry.
    pub(crate) fn lacks_record(&self, index: Index) -> bool {
        let is_dropped = self.before().is_some_and(|before| before.index >= index);
        let may_be_unlisted = is_dropped || !(1..ROWS_MAX).contains(&self.lost.len());
        self.lacks_index(index) || self.lacks_last_record && may_be_unlisted
    }

    /// Returns whether the node can read no entry with this index.
    pub(crate) fn lacks_index(&self, index: Index) -> bool {
        let is_lost = self.lost.iter().any(|run| (run.first..=run.last).contains(&index.0));
        self.is_linked && (self.last.index < index || is_lost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::shards::sketch::LostRun;
    use crate::types::EntryId;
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
            sketch.lost.push(LostRun::new(term_of(first), first..first + 1));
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
    fn node_whose_search_has_stopped_elsewhere_still_has_the_record() {
        let mut stopped = sketch(&[1, 1, 1], &[2]);
        stopped.lacks_last_record = true;
        assert_eq!([1, 2, 3].map(|index| stopped.lacks_record(Index(index))), [false, true, false]);
        stopped.lost.clear();
        assert!(stopped.lacks_record(Index(3)));
    }

    #[test]
    fn sketch_with_lost_entries_outside_its_log_is_refused() {
        for first in [0, 3] {
            let mut sketch = sketch(&[1, 1], &[]);
            sketch.lost.push(LostRun::new(1, first..first + 1));
            assert_eq!(LogSketch::decode(&sketch.encode()), None);
        }
    }
}
