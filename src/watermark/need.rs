//! Decides whether a node fetches a checkpoint, and which checkpoints of its peers help.

use alloc::vec::Vec;

use super::table::WatermarkTable;
use crate::types::{Index, ShardId};

/// The reason to fetch a checkpoint. Each list has the last index of each shard.
#[derive(Clone, Debug)]
pub(crate) struct CheckpointNeed {
    /// The entries that the node's newest checkpoint covers.
    pub(crate) saved: Vec<Index>,
    /// The entries that a fetched checkpoint must cover.
    pub(crate) needed: Vec<Index>,
    /// Whether the node cannot go on without such a checkpoint.
    pub(crate) is_missing: bool,
}

/// The use of a peer's checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckpointOffer {
    /// It covers all needed entries.
    Whole,
    /// It covers some of the shards that the node lacks. The node merges it with its own if no peer has more.
    Partial,
    /// It covers none of these shards, and this shard is the first with too few entries.
    Short(ShardId),
    NotNewer,
}

/// Whether a checkpoint covers these entries of each shard.
pub(crate) fn covers(covered: &[Index], needed: &[Index]) -> bool {
    needed.iter().enumerate().all(|(at, needed)| covered.get(at).copied().unwrap_or_default() >= *needed)
}

/// Returns whether a node's log drops entries by its mark, instead of its newest checkpoint. If each is ahead in some
/// shard, the one counts by which the log may have dropped entries already.
pub(crate) fn prefers_mark(table: &WatermarkTable, mark: &[Index], checkpoint: &[Index]) -> bool {
    let dropped = table.once_saved();
    !covers(checkpoint, mark) && (covers(mark, &dropped) || !covers(checkpoint, &dropped) && covers(mark, checkpoint))
}

impl CheckpointNeed {
    /// Returns the need of a node whose log begins after its checkpoint or fills up, or whose checkpoint is damaged
    /// or lost.
    pub(crate) fn take(table: &WatermarkTable, shards: u32, is_damaged: bool) -> Option<CheckpointNeed> {
        if table.hints.ordered_fetch().is_some() {
            return None;
        }
        let saved: Vec<Index> = (0..shards).map(|shard| table.saved(ShardId(shard))).collect();
        let missing = table.missing_checkpoint();
        let is_missing = missing.is_some();
        let needed = missing.unwrap_or_else(|| saved.clone());
        table.look_for_lost_checkpoint();
        let is_wanted = is_missing || is_damaged || table.has_lost_checkpoint() || table.take_log_filling();
        is_wanted.then_some(CheckpointNeed { saved, needed, is_missing })
    }

    /// Returns the need for a checkpoint that replaces the node's newest checkpoint without a merge. It may cover just
    /// the same entries.
    pub(crate) fn replacing(own: Vec<Index>) -> CheckpointNeed {
        CheckpointNeed { saved: alloc::vec![Index::ZERO; own.len()], needed: own, is_missing: true }
    }

    /// Raises the need of a node with a mark, because a mark cannot be merged with a checkpoint. `is_matched`: the
    /// engine's tables reach the mark.
    pub(crate) fn beyond_mark(mut self, mark: &[Index], is_matched: bool) -> CheckpointNeed {
        self.is_missing |= !is_matched && !covers(&self.saved, mark);
        self.needed.iter_mut().zip(mark).for_each(|(needed, marked)| *needed = (*needed).max(*marked));
        self
    }

    /// Returns whether an engine that makes marks must save a checkpoint, if no peer has one that helps.
    pub(crate) fn asks_for_save(&self, table: &WatermarkTable) -> bool {
        self.is_missing || !table.hints.saves()
    }

    /// Judges a checkpoint that covers these entries.
    pub(crate) fn judge(&self, covered: &[Index]) -> CheckpointOffer {
        let covered = |at: usize| covered.get(at).copied().unwrap_or_default();
        let mut shards = 0..self.saved.len();
        match shards.clone().find(|&at| covered(at) < self.needed[at]) {
            Some(_) if shards.any(|at| self.saved[at] < self.needed[at] && self.needed[at] <= covered(at)) => {
                CheckpointOffer::Partial
            }
            Some(at) => CheckpointOffer::Short(ShardId(at as u32)),
            None if shards.any(|at| covered(at) > self.saved[at]) => CheckpointOffer::Whole,
            None => CheckpointOffer::NotNewer,
        }
    }
}
