//! Finds the terms of all entries before a known entry, from the [sketches](super::sketch) of several logs.
//!
//! Two logs with the same entry agree in all earlier entries. The search therefore goes backwards. It knows the entry
//! before an entry if
//! - one sketch has both, or the header of the entry names it,
//! - any sketch has that index with the same term, because one leader has then appended both, or
//! - that index is committed, and a sketch has a committed entry there.
//!
//! Only a search without peers guesses, as in a [salvage](super::branches). It then goes on with the highest entry that
//! is left.

use alloc::vec::Vec;
use core::ops::Range;

use super::sketch::{BASE, COMMITTED, CONTINUES, LOOSE, LogSketch, NAMED, TermRun};
use super::term_tree::TermTree;
use crate::types::{EntryId, Index, Term};

/// The means that a search may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ChainMeans {
    /// The entries in the sketches.
    Entries,
    /// Also the base of a peer that has dropped the missing entries.
    Bases,
    /// Also loose entries. A shard with a journal needs no more.
    Loose,
    /// Also guesses. A shard with peers never uses them.
    All,
}

/// The terms of a log from its base to its last entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TermChain {
    /// The entry before the first one.
    pub(crate) before: EntryId,
    /// The number of the sketch with that base, unless it is this node's base or a guess.
    pub(crate) base_of: Option<usize>,
    /// Ascending.
    pub(in crate::log) runs: Vec<TermRun>,
    /// Whether only the journal has some of the entries.
    pub(crate) needs_journal: bool,
    /// Whether no sketch has some of the entries.
    pub(in crate::log) is_guessed: bool,
    /// Entries of the sketches that a hole may have replaced, because the search has guessed there.
    pub(in crate::log) uncertain: Vec<Range<u64>>,
}

impl TermChain {
    pub(crate) fn last(&self) -> EntryId {
        self.runs.last().map_or(self.before, |run| run.id_at(run.last))
    }

    pub(in crate::log) fn contains(&self, id: EntryId) -> bool {
        id == self.before || self.runs.iter().any(|run| run.contains(id))
    }

    pub(crate) fn id_at(&self, index: Index) -> Option<EntryId> {
        self.runs.iter().find(|run| run.indexes().contains(&index.0)).map(|run| run.id_at(index.0))
    }
}

/// The inputs of a search.
#[derive(Clone, Copy)]
pub(crate) struct ChainSearch<'a> {
    /// The sketches of this node and its peers.
    pub(crate) sketches: &'a [&'a LogSketch],
    /// This node's base.
    pub(crate) before: EntryId,
    /// An index that is committed in this node's log.
    pub(crate) committed: Index,
    /// Maximum number of entries that the holes can have taken. Any more were dropped, and their base is lost.
    pub(crate) lost_max: u64,
    pub(crate) means: ChainMeans,
}

impl ChainSearch<'_> {
    /// Returns the chain that ends with this entry, if the sketches and the means suffice.
    pub(crate) fn ending_with(&self, last: EntryId) -> Option<TermChain> {
        self.along(&TermTree::default(), last)
    }

    /// Like [`ChainSearch::ending_with`], but follows this tree through the entries that no sketch has.
    pub(super) fn along(&self, tree: &TermTree, last: EntryId) -> Option<TermChain> {
        let mut chain = TermChain {
            before: self.before,
            base_of: None,
            runs: Vec::new(),
            needs_journal: false,
            is_guessed: false,
            uncertain: Vec::new(),
        };
        let mut next = last;
        while next.index > chain.before.index {
            let known = self.runs().filter(|run| run.contains(next) && !run.has(BASE)).map(|run| run.first).min();
            let first = known.map_or(next.index, Index).max(chain.before.index.next());
            chain.runs.push(TermRun { first: first.0, ..TermRun::of(next, 0) });
            match known {
                Some(_) => {}
                None if self.take_base(next.index, &mut chain) => break,
                None if self.means == ChainMeans::All => chain.is_guessed = true,
                None => return None,
            }
            let first = EntryId { index: first, ..next };
            next = match self.entry_before(first) {
                _ if first.index.previous() == chain.before.index => break,
                Some(previous) => previous,
                None if self.take_base(first.index, &mut chain) => break,
                None if self.means == ChainMeans::All => self.guess_before(first, tree.root_of(first), &mut chain),
                None => return None,
            };
        }
        chain.runs.reverse();
        Some(chain)
    }

    fn runs(&self) -> impl Iterator<Item = &TermRun> {
        self.sketches.iter().flat_map(|sketch| &sketch.runs).filter(|run| self.may_use(run) && !run.has(NAMED))
    }

    fn may_use(&self, run: &TermRun) -> bool {
        !run.has(LOOSE) || self.means >= ChainMeans::Loose
    }

    fn entry_before(&self, id: EntryId) -> Option<EntryId> {
        let index = id.index.previous();
        let mut pairs = self.sketches.iter().flat_map(|sketch| sketch.runs.windows(2));
        let pair =
            pairs.find(|pair| pair[1].has(CONTINUES) && self.may_use(&pair[1]) && pair[1].id_at(pair[1].first) == id);
        let is_certain = |run: &&TermRun| {
            let is_committed = run.has(COMMITTED) && index <= self.committed && run.term <= id.term.0;
            run.indexes().contains(&index.0) && (run.term == id.term.0 || is_committed)
        };
        pair.map(|pair| &pair[0]).or_else(|| self.runs().find(is_certain)).map(|run| run.id_at(index.0))
    }

    /// Lets the chain begin after the earliest base of a peer from this index on. Returns whether there is one.
    fn take_base(&self, index: Index, chain: &mut TermChain) -> bool {
        let bases = self.sketches.iter().enumerate().filter_map(|(number, sketch)| Some((sketch.before()?, number)));
        let earliest = bases.filter(|(before, _)| before.index >= index && self.means >= ChainMeans::Bases).min();
        let Some((before, number)) = earliest else { return false };
        // The base is committed, so a chain with another entry there has nothing of value after it.
        let agrees = chain.runs.iter().all(|run| run.term == before.term.0 || !run.indexes().contains(&before.index.0));
        chain.runs.retain(|run| agrees && run.last > before.index.0 && run.term >= before.term.0);
        if let Some(first) = chain.runs.last_mut() {
            first.first = before.index.next().0;
        }
        (chain.before, chain.base_of) = (before, Some(number));
        true
    }

    /// Returns whether this entry follows an entry in whose place another one has committed.
    fn is_refuted(&self, id: EntryId) -> bool {
        let first_of = |id| self.runs().filter(|run| run.contains(id)).map(|run| run.first).min().unwrap_or(id.index.0);
        let earlier = |id: &EntryId| self.entry_before(EntryId { index: Index(first_of(*id).max(1)), ..*id });
        let rivals = |id: EntryId| self.runs().filter(move |run| run.has(COMMITTED) && run.term != id.term.0);
        core::iter::successors(Some(id), earlier)
            .take_while(|id| id.index > self.before.index)
            .any(|id| rivals(id).any(|run| run.first <= id.index.0 && first_of(id) <= run.last))
    }

    /// Returns the highest entry that can come before this one. The entries in between get the term of this one.
    /// `root` is the entry that this term continues, if that is known.
    fn guess_before(&self, id: EntryId, root: Option<EntryId>, chain: &mut TermChain) -> EntryId {
        let previous = id.index.previous();
        let earlier = || self.runs().filter(|run| run.first <= previous.0 && run.term <= id.term.0);
        let end = |run: &TermRun| run.id_at(run.last.min(previous.0));
        // Nothing has replaced a committed entry, so only later entries can beat it.
        let committed = earlier().filter(|run| run.has(COMMITTED)).map(end).max().unwrap_or_default().max(self.before);
        let later = earlier().map(end).filter(|id| id.index > committed.index && !self.is_refuted(*id));
        let mut highest = match root {
            Some(root) => {
                let lowest = if root.index > self.before.index { root } else { self.before };
                earlier().filter(|run| run.term == id.term.0).map(end).fold(lowest, EntryId::max)
            }
            None => later.fold(committed, EntryId::max),
        };
        if previous.0 - highest.index.0 > self.lost_max {
            highest = EntryId { term: Term(id.term.0), index: Index(previous.0 - self.lost_max) };
            chain.before = highest;
        }
        if highest.term < id.term && root.is_none() {
            // The replacements would all lie in the holes.
            let first = committed.index.0.max(previous.0.saturating_sub(self.lost_max)) + 1;
            chain.uncertain.extend((first <= highest.index.0).then_some(first..highest.index.next().0));
        }
        if highest.index < previous {
            chain.is_guessed = true;
            chain.runs.push(TermRun { term: id.term.0, first: highest.index.next().0, last: previous.0, flags: 0 });
        }
        highest
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn id(term: u64, index: u64) -> EntryId {
        EntryId { term: Term(term), index: Index(index) }
    }

    fn sketch(runs: &[(u64, u64, u64, u64)]) -> LogSketch {
        let runs = runs.iter().map(|&(term, first, last, flags)| TermRun { term, first, last, flags }).collect();
        LogSketch { runs, ..LogSketch::default() }
    }

    fn chain(sketches: &[&LogSketch], means: ChainMeans, last: EntryId) -> Option<TermChain> {
        ChainSearch { sketches, before: id(0, 0), committed: Index(0), lost_max: 100, means }.ending_with(last)
    }

    fn terms(chain: &TermChain) -> Vec<u64> {
        chain.runs.iter().flat_map(|run| run.indexes().map(|_| run.term)).collect()
    }

    #[test]
    fn entries_before_a_hole_count_only_if_a_peer_confirms_them() {
        let own = sketch(&[(1, 1, 4, 0), (3, 5, 6, 0)]);
        assert_eq!(chain(&[&own], ChainMeans::Bases, id(3, 6)), None, "the hole may have replaced entry 4");
        let peer = sketch(&[(1, 1, 2, 0), (2, 3, 4, CONTINUES), (3, 5, 5, CONTINUES)]);
        let found = chain(&[&own, &peer], ChainMeans::Entries, id(3, 6)).unwrap();
        assert_eq!((terms(&found), found.is_guessed), (alloc::vec![1, 1, 2, 2, 3, 3], false));
    }

    #[test]
    fn guess_passes_over_entries_that_follow_a_replaced_entry() {
        let own = sketch(&[
            (2, 1, 2, COMMITTED),
            (4, 3, 3, CONTINUES),
            (6, 4, 4, CONTINUES),
            (5, 3, 3, COMMITTED),
            (9, 6, 6, 0),
        ]);
        assert_eq!(terms(&chain(&[&own], ChainMeans::All, id(9, 6)).unwrap()), [2, 2, 5, 9, 9, 9]);
    }

    #[test]
    fn peers_with_holes_complete_each_other() {
        let logs = [[(1, 1, 1, 0), (1, 5, 9, 0)], [(1, 1, 2, 0), (1, 4, 9, 0)], [(1, 1, 3, 0), (1, 8, 9, 0)]];
        let [own, second, third] = logs.map(|runs| sketch(&runs));
        assert_eq!(chain(&[&own, &second], ChainMeans::Bases, id(1, 9)), None, "entry 3 may name members");
        assert_eq!(terms(&chain(&[&own, &second, &third], ChainMeans::Entries, id(1, 9)).unwrap()), [1; 9]);
    }

    #[test]
    fn base_of_a_peer_replaces_dropped_entries_and_a_contradicting_end() {
        let own = sketch(&[(1, 1, 2, 0), (2, 6, 9, 0)]);
        for (base, last) in [(id(2, 7), id(2, 9)), (id(3, 7), id(3, 7)), (id(2, 20), id(2, 20))] {
            let peer = LogSketch { runs: alloc::vec![TermRun::of(base, BASE | COMMITTED)], ..LogSketch::default() };
            assert_eq!(chain(&[&own, &peer], ChainMeans::Entries, id(2, 9)), None);
            let found = chain(&[&own, &peer], ChainMeans::Bases, id(2, 9)).unwrap();
            assert_eq!((found.before, found.base_of, found.last()), (base, Some(1), last));
        }
    }

    #[test]
    fn entry_before_a_new_term_needs_its_noop_to_name_it() {
        let own = sketch(&[(1, 1, 1, 0), (4, 3, 3, 0)]);
        let [lower, higher] = [2, 3].map(|term| sketch(&[(1, 1, 1, 0), (term, 2, 2, CONTINUES)]));
        assert_eq!(chain(&[&own, &lower], ChainMeans::Loose, id(4, 3)), None);
        let named = sketch(&[(2, 2, 2, NAMED), (4, 3, 3, NAMED | CONTINUES), (1, 1, 1, 0), (4, 3, 3, 0)]);
        assert_eq!(chain(&[&named, &higher], ChainMeans::Bases, id(4, 3)), None, "a name is no copy");
        assert_eq!(terms(&chain(&[&named, &lower, &higher], ChainMeans::Entries, id(4, 3)).unwrap()), [1, 2, 4]);
    }

    #[test]
    fn guess_prefers_the_highest_entry_to_the_longest_log() {
        let own = sketch(&[(1, 1, 1, 0), (2, 2, 2, CONTINUES), (5, 5, 5, 0)]);
        let stale = sketch(&[(1, 1, 4, 0)]);
        let found = chain(&[&own, &stale], ChainMeans::All, id(5, 5)).unwrap();
        assert_eq!((terms(&found), found.is_guessed), (alloc::vec![1, 2, 5, 5, 5], true));
    }
}
