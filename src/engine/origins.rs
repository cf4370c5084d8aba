//! Chooses the *origin* from which an engine reads the log: a checkpoint, or the log's beginning.
//!
//! Durable tables stay if an origin lies at or before their bookmark, because the takeover then needs only that
//! origin's state of the streams. Otherwise the engine loads the newest origin that it accepts. Only a read shows
//! whether the log still reaches an origin, so a failed read leads to the next choice.

use crate::types::{Index, ShardId};
use crate::watermark::need::covers;

/// The knowledge about origins that earlier choices have brought. An origin is given by the entries that it covers.
#[derive(Debug, Default)]
pub(crate) struct OriginChoice {
    /// For each shard, the last entry that an origin must cover.
    needed: Vec<Index>,
    /// The node's newest checkpoint, while the engine reads up to it from an earlier origin.
    passed_over: Option<Vec<Index>>,
    /// Whether the engine has refused to load a checkpoint, and has not replaced it yet.
    owes_checkpoint: bool,
}

impl OriginChoice {
    /// Whether the log may still have all records after an origin.
    pub(crate) fn may_reach(&self, covered: &[Index]) -> bool {
        covers(covered, &self.needed)
    }

    /// Puts origins, which are given from the newest on, in the order in which the engine tries them.
    pub(crate) fn rank<T>(origins: &mut [T], keeps_tables: impl Fn(&T) -> bool) {
        origins.sort_by_key(|origin| !keeps_tables(origin));
    }

    /// Notes that the engine reads on from an origin.
    pub(crate) fn on_chosen(&mut self, chosen: &[Index], newest: &[Index], has_refused: bool) {
        self.passed_over = (!covers(chosen, newest)).then(|| newest.to_vec());
        self.owes_checkpoint = has_refused;
    }

    /// Notes that the log has dropped a record of a shard after the entry `read`.
    pub(crate) fn on_dropped(&mut self, ShardId(shard): ShardId, read: Index) {
        let at = shard as usize;
        self.needed.resize(self.needed.len().max(at + 1), Index::ZERO);
        self.needed[at] = self.needed[at].max(read.next());
    }

    /// Notes that an entry cannot be read. Returns whether a later origin may cover it.
    pub(crate) fn on_unreadable(&mut self) -> bool {
        self.passed_over.take().map(|newest| self.needed = newest).is_some()
    }

    /// Notes the entries that the engine has read. Returns true once if its tables must now replace a checkpoint that
    /// it has refused: the log drops the records that this checkpoint covers.
    #[inline]
    pub(crate) fn on_read(&mut self, read: &[Index]) -> bool {
        self.passed_over.take_if(|newest| covers(read, newest));
        self.passed_over.is_none() && core::mem::take(&mut self.owes_checkpoint)
    }
}
