//! *Guessed* entries: a hole has taken them, and no node's sketch has had them. Their terms are guesses, and any of
//! them may name members.
//!
//! The node passes no guess on to its peers. Until an entry after the guess names members, it starts no election
//! (`raft/recovery.rs`). It also keeps the guessed entries, because a base would state the earlier members as a fact.
//! If the entries are committed and no node knows later members, the survey settles the guess.

use alloc::vec::Vec;
use core::ops::Range;

use super::ShardLog;
use super::chain::TermChain;
use super::patches::subtract;
use super::sketch::{BASE, CONTINUES, LogSketch, NAMED, TermRun};
use crate::types::Index;

impl TermChain {
    /// Returns the entries of the chain that none of these sketches has.
    pub(crate) fn guesses(&self, sketches: &[&LogSketch]) -> Vec<TermRun> {
        let mut guesses = Vec::new();
        for run in &self.runs {
            let all = sketches.iter().flat_map(|sketch| &sketch.runs);
            let known = all.filter(|known| known.term == run.term && !known.has(NAMED | BASE));
            let unknown = subtract(run.indexes(), known.map(TermRun::indexes).collect());
            guesses.extend(unknown.into_iter().map(|indexes| run.with_indexes(indexes)));
        }
        guesses
    }
}

impl TermRun {
    fn with_indexes(&self, indexes: Range<u64>) -> TermRun {
        TermRun { first: indexes.start, last: indexes.end - 1, ..*self }
    }
}

impl LogSketch {
    /// Removes these entries from the sketch of a linked log. The entry after a guess still names its predecessor, as
    /// its header does. A peer could otherwise take a replaced entry for that predecessor, and notice no guess.
    pub(crate) fn leave_out(&mut self, guessed: &[Range<u64>]) {
        let whole = core::mem::take(&mut self.runs);
        for run in &whole {
            for indexes in subtract(run.indexes(), guessed.to_vec()) {
                let mut part = run.with_indexes(indexes);
                if self.runs.last().is_none_or(|previous| previous.last + 1 != part.first) {
                    part.flags &= !CONTINUES;
                    let index = part.first - 1;
                    if let Some(guess) = whole.iter().find(|guess| guess.indexes().contains(&index)) {
                        self.runs.push(TermRun::of(guess.id_at(index), NAMED));
                        self.runs.push(TermRun::of(part.id_at(part.first), NAMED | CONTINUES));
                    }
                }
                self.runs.push(part);
            }
        }
    }
}

impl ShardLog {
    /// Returns the guessed entries that the log still holds, and of which no copy has arrived. They ascend.
    pub(in crate::log) fn guessed(&self) -> Vec<Range<u64>> {
        let mut guessed = Vec::new();
        for run in &self.guesses {
            let lost = self.disk_extents.iter().filter(|extent| extent.is_lost());
            for part in lost.filter_map(|extent| extent.part(run.term, &run.indexes())) {
                guessed.extend(self.patches.uncovered(run.term, part.indexes()));
            }
        }
        guessed
    }

    /// Returns the first guessed entry after which no committed entry names members.
    pub(in crate::log) fn first_open_guess(&self) -> Option<Index> {
        let named = self.members.at(self.committed).map_or(0, |named| named.index);
        self.guessed().into_iter().map(|indexes| indexes.start).find(|first| *first > named).map(Index)
    }
}

#[cfg(test)]
mod tests {
    use super::super::chain::{ChainMeans, ChainSearch};
    use super::*;
    use crate::types::{EntryId, Term};

    #[test]
    fn replaced_entry_does_not_hide_the_guess_of_a_peer() {
        let mut guesser = LogSketch { term: Term(2), ..LogSketch::default() };
        guesser.push(1, 1..2, Index::ZERO, 0);
        guesser.push(2, 2..5, Index::ZERO, CONTINUES);
        guesser.leave_out(core::slice::from_ref(&(2..3)));
        assert_eq!(LogSketch::decode(&guesser.encode()).as_ref(), Some(&guesser));
        let mut stale = LogSketch::default();
        stale.push(1, 1..3, Index::ZERO, 0);

        let sketches = &[&guesser, &stale];
        let before = EntryId::default();
        let search = ChainSearch { sketches, before, committed: Index::ZERO, lost_max: 9, means: ChainMeans::All };
        let chain = search.ending_with(EntryId { term: Term(2), index: Index(4) }).expect("the search may guess");
        assert_eq!(chain.guesses(sketches), [TermRun { term: 2, first: 2, last: 2, flags: 0 }]);
    }
}
