//! Decides between a salvaged shard's last entries and their *rivals*: loose entries and patches that lie behind them
//! in the log, and contradict them.
//!
//! A new leader may have sent the rivals as replacements, or a misplaced sector may have brought back entries that were
//! replaced. The journal decides, because the leader of its highest term had every entry that was committed before.

use alloc::vec::Vec;
use core::ops::Range;

use super::ShardLog;
use super::chain::TermChain;
use super::disk_extent::DiskExtent;
use super::sketch::TermRun;
use crate::types::EntryId;

impl ShardLog {
    /// Returns the chain of an unlinked shard's last rival, if the journal prefers it to this chain.
    pub(super) fn chain_of_rival(&self, chain: &TermChain) -> Option<TermChain> {
        let fragments = self.fragments.as_ref()?;
        let branch = &fragments.highest_branch;
        let has = |id: &EntryId| branch.iter().any(|run| run.contains(*id));
        let first = chain.before.index.next().0;
        let is_overruled = branch.first()?.term > chain.last().term.0 && !has(&chain.last());
        let keeps_committed = chain.id_at(fragments.committed.min(chain.last().index)).is_none_or(|id| has(&id));
        if !is_overruled || !keeps_committed || !has(&chain.before) {
            return None;
        }
        let last = self
            .others_behind(chain.last())
            .filter(|id| has(id) && id.index.0 >= first && !chain.contains(*id))
            .max()?;
        let clip = |run: &TermRun| TermRun { first: run.first.max(first), last: run.last.min(last.index.0), ..*run };
        let runs = branch.iter().rev().map(clip).filter(|run| run.first <= run.last).collect();
        Some(TermChain { runs, is_guessed: false, uncertain: Vec::new(), ..*chain })
    }

    /// Returns the uncommitted entries of a linked shard, if a rival of another term may have replaced them.
    #[cfg_attr(not(any(feature = "node", feature = "sim")), allow(dead_code))]
    pub(in crate::log) fn contested(&self) -> Option<Range<u64>> {
        let is_rival = |id: EntryId| id.index > self.committed && id.term != self.last.term && !self.holds(id);
        let uncommitted = self.committed.next().0..self.last.index.next().0;
        (!uncommitted.is_empty() && self.others_behind(self.last).any(is_rival)).then_some(uncommitted)
    }

    /// Returns the last entry of each loose extent and patch behind this entry, unless a vote has stated the log's end.
    fn others_behind(&self, last: EntryId) -> impl Iterator<Item = EntryId> {
        let others = || self.patches.extents.iter().chain(&self.patches.loose);
        let all = self.unlinked_extents().chain(&self.disk_extents).chain(others());
        let end = all.filter(|extent| extent.last() == last).map(|extent| extent.place).max();
        others().filter(move |extent| self.is_in_doubt && Some(extent.place) > end).map(DiskExtent::last)
    }
}
