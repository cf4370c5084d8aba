//! Links a shard that has no peers to ask, as in a salvage.
//!
//! A shard in doubt may have its last entries only as loose entries or patches, and these may contradict its other
//! entries. A new leader may have sent them as replacements, or a misplaced sector may have brought back entries that
//! were replaced. Each entry that no other entry follows ends a *branch*, and three rules decide between the branches:
//!
//! 1. A branch must continue the last committed entry.
//! 2. The branch that the latest leader had wins, because that leader had every entry that was committed before.
//! 3. The uncommitted entries are uncertain if the disk has an entry of another branch behind them.

use alloc::vec::Vec;
use core::ops::Range;

use super::chain::{ChainMeans, ChainSearch, TermChain};
use super::disk_extent::DiskExtent;
use super::sketch::LOST_TERMS_MAX;
use super::term_tree::TermTree;
use super::{ShardLog, Shards};
use crate::types::{ClusterId, EntryId, Index};

impl Shards {
    /// Links a shard without any peer, if it is unlinked. Returns the entries that a hole may have replaced.
    pub(in crate::log) fn link_by_guess(
        &mut self,
        position: usize,
        cluster: ClusterId,
        tree: &TermTree,
    ) -> Vec<Range<u64>> {
        let own = self.logs[position].sketch();
        let sketches = [&own];
        let search = self.chain_search(position, &sketches, ChainMeans::All);
        let Some(chain) = search.and_then(|search| self.logs[position].best_branch(&search, tree)) else {
            return Vec::new();
        };
        let contested = self.logs[position].contested(&chain);
        self.link(position, cluster, &chain, &[]);
        let patched = self.logs[position].guesses_against_patches(&chain);
        chain.uncertain.iter().cloned().chain(patched).chain(contested).collect()
    }
}

impl ShardLog {
    fn best_branch(&self, search: &ChainSearch<'_>, tree: &TermTree) -> Option<TermChain> {
        let firm = self.firm_chain(|last| search.along(tree, last))?;
        let committed = firm.id_at(search.committed.min(firm.last().index)).unwrap_or(firm.before);
        let term_max = self.vote.term.max(tree.highest()).0 + LOST_TERMS_MAX;
        let later = self.other_ends().filter(|id| *id > firm.last());
        let mut ends: Vec<EntryId> = later.chain(self.ends_behind(firm.last())).collect();
        ends.retain(|id| id.index > committed.index && id.term >= committed.term && id.term.0 <= term_max);
        ends.sort_unstable();

        let mut branches = alloc::vec![firm];
        for end in ends.into_iter().rev() {
            if branches.iter().any(|branch| branch.contains(end)) || tree.leads_to(committed, end) == Some(false) {
                continue;
            }
            // A far entry shows that a hole has taken a base. A loose entry is too weak a reason to drop other entries.
            let is_patch = self.patches.extents.iter().any(|patch| patch.last() == end);
            let may_jump = is_patch || branches.iter().all(|branch| branch.last().index == Index::ZERO);
            let is_sound = |it: &TermChain| it.contains(committed) || may_jump && it.before.index > committed.index;
            let Some(chain) = search.along(tree, end).filter(is_sound) else { continue };
            branches.retain(|branch| branch.last().index > chain.before.index && !chain.contains(branch.last()));
            branches.push(chain);
        }
        branches.into_iter().max_by_key(|branch| (tree.last_holder(branch.last()), branch.last()))
    }

    /// Returns the uncommitted entries of a chain, if entries of another branch may have replaced them.
    fn contested(&self, chain: &TermChain) -> Option<Range<u64>> {
        let committed = self.fragments.as_ref()?.committed.max(chain.before.index);
        let last = chain.last();
        let is_rival = |id: EntryId| id.index > committed && id.term != last.term && !chain.contains(id);
        (committed < last.index && self.ends_behind(last).any(is_rival)).then_some(committed.0 + 1..last.index.0 + 1)
    }

    /// Returns the possible last entries of a shard in doubt that lie behind this entry on the disk.
    fn ends_behind(&self, last: EntryId) -> impl Iterator<Item = EntryId> {
        let others = || self.patches.extents.iter().chain(&self.patches.loose);
        let holders = self.unlinked_extents().chain(others()).filter(|extent| extent.last() == last);
        let place = holders.map(|extent| extent.place).max();
        let firm = self.fragments.as_ref().map(|fragments| fragments.last);
        let ends = self.unlinked_extents().filter(move |extent| Some(extent.last()) == firm).chain(others());
        ends.filter(move |extent| self.is_in_doubt && Some(extent.place) > place).map(DiskExtent::last)
    }

    /// Returns the entries of a guessed chain in whose place a later patch has other entries, and the rest of their
    /// terms. Such a patch shows that the node has learnt better from its peers.
    fn guesses_against_patches(&self, chain: &TermChain) -> impl Iterator<Item = Range<u64>> {
        let is_rival = |patch: &&DiskExtent| {
            let mut overlapping =
                self.disk_extents.iter().filter(|it| it.first < patch.end() && patch.first < it.end());
            chain.is_guessed && overlapping.any(|it| !it.is_lost() && it.term != patch.term && it.place < patch.place)
        };
        self.patches.extents.iter().filter(is_rival).map(|patch| {
            let term = chain.id_at(patch.last().index).map(|id| id.term.0);
            let successors = chain.runs.iter().filter(|run| Some(run.term) == term);
            patch.first..successors.map(|run| run.last + 1).fold(patch.end(), u64::max)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::memory_extent::LogPosition;
    use super::super::rewritten::push_copy;
    use super::*;
    use crate::types::{ShardId, Term};

    /// The content of a block: a hole, or the term and index of an entry.
    #[derive(Clone, Copy)]
    enum Block {
        Hole,
        Firm(u64, u64),
        Loose(u64, u64),
        Patch(u64, u64),
    }
    use Block::{Firm, Hole, Loose, Patch};

    fn id(term: u64, index: u64) -> EntryId {
        EntryId { term: Term(term), index: Index(index) }
    }

    /// Returns the linked log of these blocks, and whether it has uncertain entries.
    fn link(blocks: &[Block], roots: &[(u64, EntryId)]) -> (ShardLog, bool) {
        let mut shards = Shards::new(&[ShardId(0)]);
        for (offset, block) in (0..).step_by(512).zip(blocks) {
            let place = LogPosition { segment: 0, offset };
            if matches!(block, Hole | Loose(..)) {
                shards.add_hole(place..place.plus(512));
            }
            let log = &mut shards.logs[0];
            match *block {
                Hole => {}
                Loose(term, index) => push_copy(&mut log.patches.loose, id(term, index), place, 64),
                Patch(term, index) => push_copy(&mut log.patches.extents, id(term, index), place, 64),
                Firm(term, index) => {
                    let mut extents = Vec::new();
                    push_copy(&mut extents, id(term, index), place, 64);
                    log.prepare_after_hole(id(term, index));
                    log.push_extent(DiskExtent { is_rewritten: false, ..extents[0] });
                }
            }
        }
        shards.logs[0].unlink();
        let tree = TermTree(roots.iter().map(|&(term, root)| (Term(term), root)).collect());
        let uncertain = shards.link_by_guess(0, ClusterId(1), &tree);
        (shards.logs.remove(0), !uncertain.is_empty())
    }

    fn outcome(blocks: &[Block], roots: &[(u64, EntryId)]) -> (EntryId, bool) {
        let (log, is_uncertain) = link(blocks, roots);
        (log.last, is_uncertain)
    }

    #[test]
    fn far_patch_shows_a_lost_base_but_a_far_loose_entry_drops_nothing() {
        const FAR: u64 = 1 << 40;
        assert_eq!(outcome(&[Hole, Patch(7, FAR)], &[]), (id(7, FAR), false));
        assert_eq!(outcome(&[Loose(7, FAR)], &[]), (id(7, FAR), false));
        assert_eq!(outcome(&[Firm(1, 1), Hole, Patch(7, FAR)], &[]), (id(7, FAR), false));
        assert_eq!(outcome(&[Firm(1, 1), Loose(7, FAR)], &[]), (id(1, 1), true));
    }

    #[test]
    fn loose_entry_of_a_far_term_counts_if_the_journal_knows_that_term() {
        assert_eq!(outcome(&[Loose(200_000, 1)], &[]).0, id(0, 0));
        assert_eq!(outcome(&[Loose(200_000, 1)], &[(200_000, id(0, 0))]).0, id(200_000, 1));
    }

    #[test]
    fn journal_tells_which_entries_a_hole_has_replaced() {
        let blocks = [Firm(1, 1), Firm(1, 2), Firm(1, 3), Hole, Firm(3, 5)];
        let (log, is_uncertain) = link(&blocks, &[(1, id(0, 0)), (2, id(1, 1)), (3, id(2, 3))]);
        assert_eq!((log.terms(), is_uncertain), (alloc::vec![id(1, 1), id(2, 2), id(3, 4)], false));
        assert_eq!(outcome(&blocks, &[]), (id(3, 5), true));
    }

    #[test]
    fn branch_of_the_latest_leader_wins_and_is_uncertain_before_a_rival() {
        let roots = [(1, id(0, 0)), (2, id(0, 0)), (3, id(1, 1))];
        assert_eq!(outcome(&[Firm(2, 1), Loose(1, 1)], &roots), (id(1, 1), false));
        assert_eq!(outcome(&[Firm(2, 1), Loose(1, 1)], &[]), (id(2, 1), true));
        assert_eq!(outcome(&[Loose(2, 1), Firm(1, 1)], &roots), (id(1, 1), false));
        assert_eq!(outcome(&[Loose(2, 1), Firm(1, 1)], &[]), (id(2, 1), true));
    }
}
