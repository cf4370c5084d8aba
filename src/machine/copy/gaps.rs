//! Gaps: the entries that a restore from a damaged disk has lost.
//!
//! A stored state after a gap always takes precedence, so that all copies agree. Without such a state, a copy passes
//! the gap only if its program accepts gaps.

use core::ops::RangeInclusive;

use super::MachineCopy;
use crate::machine::StateMachine;
use crate::machine::access::{CopyError, CopyResult, ShardAccess};
use crate::types::Index;

/// A copy's knowledge of its shard's gaps.
#[derive(Debug, Default)]
pub(crate) struct ShardGaps {
    pub(crate) are_accepted: bool,
    /// The gaps that the copy has passed, ascending.
    pub(crate) passed: Vec<RangeInclusive<Index>>,
    /// Whether the search for a stored state has met a lost entry.
    pub(super) may_hide_state: bool,
}

impl<M: StateMachine, A: ShardAccess> MachineCopy<M, A> {
    /// Passes the lost entry that was just read. If a stored state follows, the entry counts as dropped instead.
    pub(super) async fn pass_lost(&mut self, index: Index, through: Index) -> CopyResult<(), A> {
        if self.gaps.passed.is_empty() {
            let found = self.find_state(index).await;
            self.access.seek(self.state.applied.next());
            if found?.is_some() {
                return Err(CopyError::Dropped { first: index });
            }
            if !self.gaps.are_accepted {
                return Err(CopyError::Lost { index, through });
            }
            self.access.seek(index.next());
        }
        self.note_gap(index, index);
        Ok(())
    }

    /// Passes the dropped entries before `first`, whose stored state is lost.
    pub(super) fn pass_lost_state(&mut self, first: Index) -> CopyResult<(), A> {
        let index = self.state.applied.next();
        if !self.gaps.are_accepted {
            return Err(CopyError::Lost { index, through: first.previous() });
        }
        self.access.seek(first);
        self.note_gap(index, first.previous());
        Ok(())
    }

    fn note_gap(&mut self, first: Index, last: Index) {
        let adjacent = self.gaps.passed.pop_if(|gap| gap.end().next() == first);
        self.gaps.passed.push(adjacent.map_or(first, |gap| *gap.start())..=last);
        self.history.note_lost(last);
        self.state.applied = last;
    }

    /// Returns whether this copy has passed a gap after which it knows no stored state.
    pub(crate) fn has_open_gap(&self) -> bool {
        self.gaps.passed.last().is_some_and(|gap| self.history.complete(*gap.end()).is_none())
    }
}
