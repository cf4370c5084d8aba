//! *Guessed* entries: a hole has taken them, and no node's sketch has had them. Their terms are guesses, and any of
//! them may name members.
//!
//! The node passes no guess on to its peers. Until an entry after the guess names members, it starts no election
//! (`raft/recovery.rs`). It also keeps the guessed entries, because a base would state the earlier members as a fact.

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
    /// Removes these entries from the sketch of a linked log.
    pub(in crate::log) fn leave_out(&mut self, guessed: &[Range<u64>]) {
        for run in core::mem::take(&mut self.runs) {
            for indexes in subtract(run.indexes(), guessed.to_vec()) {
                let mut part = run.with_indexes(indexes);
                if self.runs.last().is_none_or(|previous| previous.last + 1 != part.first) {
                    part.flags &= !CONTINUES;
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
