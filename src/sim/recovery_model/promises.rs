//! The promises that a course has made so far, and the assumption under which the nodes must keep them.

use super::entries::EntryList;
use super::node::RecoveringNode;
use super::setting::ModelSetting;
use crate::types::Term;

/// A broken promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum BrokenPromise {
    /// Two different entries with one id need this violation first, so they need no check of their own.
    #[error("two leaders in a term")]
    TwoLeaders,
    #[error("two entries at one committed index")]
    TwoEntries,
    #[error("a leader lacks a committed entry")]
    LostCommit,
}

#[derive(Clone, Copy, Hash)]
struct PromisedEntry {
    term: u32,
    /// The term of the leader that has first committed the entry.
    committed_in: u32,
    /// Whether that leader was the only voter.
    is_lone: bool,
}

#[derive(Clone, Hash)]
pub(super) struct CoursePromises {
    /// The terms that have had a leader, ascending.
    led: Vec<u32>,
    committed: Vec<PromisedEntry>,
    /// Whether the course has had a *gap*: a committed entry, but not the last, has lost its last copy.
    has_gap: bool,
}

impl CoursePromises {
    /// Returns the promises of a cluster whose first leader has committed this log on all nodes.
    pub(super) fn new(log: &EntryList) -> CoursePromises {
        let entry = PromisedEntry { term: 1, committed_in: 1, is_lone: false };
        CoursePromises { led: vec![1], committed: vec![entry; log.len().into()], has_gap: false }
    }

    fn entries(&self) -> impl DoubleEndedIterator<Item = (u8, &PromisedEntry)> + Clone {
        self.committed.iter().enumerate().map(|(at, entry)| (at as u8 + 1, entry))
    }

    pub(super) fn has_gap(&self) -> bool {
        self.has_gap
    }

    pub(super) fn on_win(&mut self, leader: &RecoveringNode) -> Result<(), BrokenPromise> {
        let term = leader.disk.term;
        let Err(at) = self.led.binary_search(&term) else { return Err(BrokenPromise::TwoLeaders) };
        self.led.insert(at, term);
        let mut earlier = self.entries().filter(|(_, entry)| entry.committed_in <= term);
        let is_complete = earlier.all(|(index, entry)| entry.is_in(&leader.disk.log, index));
        if is_complete { Ok(()) } else { Err(BrokenPromise::LostCommit) }
    }

    pub(super) fn on_commit(&mut self, leader: &RecoveringNode, setting: &ModelSetting) -> Result<(), BrokenPromise> {
        let log = &leader.disk.log;
        if !self.entries().take(leader.disk.commit.into()).all(|(index, entry)| entry.is_in(log, index)) {
            return Err(BrokenPromise::TwoEntries);
        }
        let is_lone = leader.members(setting).is_only_elector(leader.node_id());
        for index in self.committed.len() as u8 + 1..=leader.disk.commit {
            let term = log.term_at(index);
            self.committed.push(PromisedEntry { term, committed_in: leader.disk.term, is_lone });
        }
        Ok(())
    }

    /// Checks that a log can read only committed entries before a committed entry. Readers get these entries.
    pub(super) fn check_log(&self, log: &EntryList) -> Result<(), BrokenPromise> {
        let mut earlier = self.entries().rev().skip_while(|(index, entry)| log.term_at(*index) != entry.term);
        let differs = earlier.any(|(index, entry)| log.at(index).is_readable() && !entry.is_in(log, index));
        if differs { Err(BrokenPromise::TwoEntries) } else { Ok(()) }
    }

    /// Returns whether a leader's term is above the stated terms of all nodes. Its leader has then lost a term that it
    /// has reached by the count of another node.
    pub(super) fn has_lost_skip(&self, nodes: &[RecoveringNode], setting: &ModelSetting) -> bool {
        self.led.last().is_some_and(|led| nodes.iter().all(|node| node.stated_term(setting) < Term((*led).into())))
    }

    /// Gives up the last committed entries that have no copy, and the entries of earlier terms that they have
    /// committed. Nothing protects such an entry from a leader of a term in between.
    pub(super) fn accept_loss(&mut self, nodes: &[RecoveringNode]) {
        let is_safe =
            |(index, entry): &(u8, &PromisedEntry)| entry.term == entry.committed_in && entry.has_copy(nodes, *index);
        let kept = self.entries().rfind(is_safe).map_or(0, |(index, _)| index);
        self.committed.truncate(kept.into());
    }

    /// Notes the committed entries that have lost their last copy. Returns whether the assumption still holds.
    ///
    /// Some node must be able to read each committed entry. There are three exceptions. An only voter may lose the
    /// last entries that it has committed alone. A setting may allow that for all voters, if no log holds these entries
    /// any more. A setting may also allow gaps before an entry with a copy.
    pub(super) fn note_losses(&mut self, nodes: &[RecoveringNode], setting: &ModelSetting) -> bool {
        let last = self.committed.len();
        let mut has_later_copy = false;
        for (at, entry) in self.committed.iter().enumerate().rev() {
            let has_copy = entry.has_copy(nodes, at as u8 + 1);
            let is_cut_off = setting.loses_ends && nodes.iter().all(|node| !entry.is_in(&node.disk.log, at as u8 + 1));
            let may_vanish = if has_later_copy { setting.allows_gaps } else { entry.is_lone || is_cut_off };
            if !has_copy && !may_vanish {
                return false;
            }
            has_later_copy |= has_copy;
            self.has_gap |= !has_copy && at + 1 < last;
        }
        true
    }
}

impl PromisedEntry {
    fn has_copy(&self, nodes: &[RecoveringNode], index: u8) -> bool {
        nodes.iter().any(|node| index <= node.durable() && node.disk.log.has_copy(index, self.term))
    }

    /// Returns whether a log holds this entry, even if it cannot read the entry.
    fn is_in(&self, log: &EntryList, index: u8) -> bool {
        log.term_at(index) == self.term
    }
}
