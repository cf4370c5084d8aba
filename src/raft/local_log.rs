//! This node's own log: its entries' terms, and how much of it is durable.

use alloc::vec::Vec;

use super::message::Ack;
use super::terms::Terms;
use crate::types::{Durable, EntryId, Index, Term};

#[derive(Clone, Debug)]
pub(super) struct LocalLog {
    terms: Terms,
    /// The latest report of the disk about an entry that was in this log at that moment.
    proof: Durable<EntryId>,
    /// The last durable index of this log. Below `proof` after a truncation of durable entries.
    durable: Index,
}

impl LocalLog {
    pub(super) fn new(before: EntryId, runs: Vec<EntryId>, last: Durable<EntryId>) -> LocalLog {
        let durable = last.get().index;
        LocalLog { terms: Terms::new(before, runs, *last.get()), proof: last, durable }
    }

    pub(super) fn append(&mut self, term: Term, count: u64) {
        self.terms.append(term, count);
    }

    /// Drops all entries after `index`. Their durability no longer counts, because other entries will take their place.
    pub(super) fn truncate_after(&mut self, index: Index, commit: Index) {
        assert!(index >= commit, "truncating after {index}, committed is {commit}");
        self.terms.truncate_after(index);
        self.durable = self.durable.min(index);
    }

    /// Drops the entries up to `before`, which must be durable.
    pub(super) fn drop_through(&mut self, before: EntryId) {
        assert!(before.index <= self.durable, "dropping up to {before}, durable is {}", self.durable);
        self.terms.drop_through(before);
    }

    /// Drops all entries. The log then begins after `before`, once the disk has confirmed that.
    pub(super) fn restart_after(&mut self, before: EntryId, commit: Index) {
        self.terms.restart_after(before);
        self.durable = self.durable.min(commit);
    }

    /// Records that the disk has confirmed `entry`. Returns whether the durable index advances. An entry that was
    /// truncated while its write was in flight proves nothing about its replacement.
    pub(super) fn mark_durable(&mut self, entry: Durable<EntryId>) -> bool {
        let EntryId { term, index } = *entry.get();
        if index <= self.durable || self.terms.term_at(index) != Some(term) {
            return false;
        }
        self.durable = index;
        self.proof = entry;
        true
    }

    /// Acknowledges durable entries up to `matched`.
    pub(super) fn ack(&self, term: Term, matched: Index, round: u64) -> Ack {
        assert!(matched <= self.durable, "acknowledging {matched}, durable {}", self.durable);
        Ack::new(term, matched, &self.proof, round)
    }

    pub(super) fn durable(&self) -> Index {
        self.durable
    }

    pub(super) fn last(&self) -> EntryId {
        self.terms.last()
    }

    pub(super) fn terms(&self) -> &Terms {
        &self.terms
    }

    /// Returns the id of the entry at `index`, which must be in the log.
    pub(super) fn entry_id(&self, index: Index) -> EntryId {
        EntryId { term: self.terms.term_at(index).expect("the log has this index"), index }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::tests::entry;

    #[test]
    fn truncation_lowers_the_durable_index_and_late_reports_do_not_raise_it() {
        let mut local = LocalLog::new(EntryId::default(), alloc::vec![entry(1, 1)], Durable::pretend(entry(1, 10)));
        local.truncate_after(Index(5), Index(5));
        local.append(Term(2), 5);
        assert_eq!(local.durable(), Index(5), "entries 6 to 10 were replaced");
        assert!(!local.mark_durable(Durable::pretend(entry(1, 10))), "a late report about a replaced entry");
        assert_eq!(local.durable(), Index(5));
        assert!(local.mark_durable(Durable::pretend(entry(2, 7))));
        assert_eq!(local.ack(Term(2), Index(7), 0).matched(), Index(7));
    }

    #[test]
    #[should_panic(expected = "acknowledging 6, durable 5")]
    fn nothing_is_acknowledged_beyond_the_durable_log() {
        let mut local = LocalLog::new(EntryId::default(), alloc::vec![entry(1, 1)], Durable::pretend(entry(1, 10)));
        local.truncate_after(Index(5), Index(5));
        local.append(Term(2), 5);
        // The disk once had index 6, but of another term. That proof must not count.
        local.ack(Term(2), Index(6), 0);
    }

    #[test]
    #[should_panic(expected = "truncating after 4, committed is 5")]
    fn committed_entries_are_never_truncated() {
        let mut local = LocalLog::new(EntryId::default(), alloc::vec![entry(1, 1)], Durable::pretend(entry(1, 10)));
        local.truncate_after(Index(4), Index(5));
    }
}
