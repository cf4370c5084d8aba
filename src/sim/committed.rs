//! The committed entries of a shard, as the oracle knows them.

use super::oracle::CommittedEntry;
use crate::log::record::{FLAG_CONTINUES, RecordHeader};
use crate::types::{EntryId, Index};

/// The content of an entry as its header describes it. The payload's checksum stands for the payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryContent {
    pub(super) payload_crc: u32,
    pub(super) len_bytes: u32,
    pub(super) session: u64,
    pub(super) serial: u64,
    pub(super) timestamp: u64,
    pub(super) epoch: u32,
    pub(super) kind: u8,
    pub(super) flags: u8,
}

impl EntryContent {
    pub(super) fn of(header: &RecordHeader) -> EntryContent {
        let RecordHeader { payload_crc, len_bytes, session, serial, timestamp, epoch, kind, flags, .. } = *header;
        EntryContent { payload_crc, len_bytes, session, serial, timestamp, epoch, kind, flags }
    }
}

/// The entries that have committed during a run.
#[derive(Clone, Debug)]
pub(super) struct CommittedLog {
    /// The last entry before the run. All nodes have dropped it.
    pub(super) before: Index,
    entries: Vec<CommittedEntry>,
}

impl CommittedLog {
    pub(super) fn new(before: Index) -> CommittedLog {
        CommittedLog { before, entries: Vec::new() }
    }

    pub(super) fn last_index(&self) -> Index {
        Index(self.before.0 + self.entries.len() as u64)
    }

    pub(super) fn push(&mut self, entry: CommittedEntry) {
        self.entries.push(entry);
    }

    /// Forgets the last entries as long as they are lost. Returns their number.
    pub(super) fn forget_end(&mut self, is_lost: impl Fn(EntryId) -> bool) -> u64 {
        let count = self.iter().rev().take_while(|(id, _)| is_lost(*id)).count();
        self.entries.truncate(self.entries.len() - count);
        count as u64
    }

    pub(super) fn get(&self, index: Index) -> Option<&CommittedEntry> {
        self.entries.get(index.0.checked_sub(self.before.0 + 1)? as usize)
    }

    pub(super) fn get_mut(&mut self, index: Index) -> Option<&mut CommittedEntry> {
        self.entries.get_mut(index.0.checked_sub(self.before.0 + 1)? as usize)
    }

    /// Returns whether this entry has committed, during the run or before.
    pub(super) fn contains(&self, id: EntryId) -> bool {
        id.index <= self.before || self.get(id.index).is_some_and(|entry| entry.term == id.term)
    }

    /// Returns whether a release ends inside a record that reaches beyond the highest `requested` release.
    pub(super) fn cuts(&self, through: Index, requested: Index) -> bool {
        (through.0..=requested.max(through).0).all(|index| self.is_later_part(Index(index).next()))
    }

    /// Returns whether an entry is known to be a later part of a record.
    fn is_later_part(&self, index: Index) -> bool {
        self.get(index).and_then(|entry| entry.content).is_some_and(|content| content.flags & FLAG_CONTINUES != 0)
    }

    /// Returns all entries with their ids.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (EntryId, &CommittedEntry)> + Clone {
        self.between(Index::ZERO, self.last_index())
    }

    /// Returns the entries after `after` and up to `last`, with their ids.
    pub(super) fn between(
        &self,
        after: Index,
        last: Index,
    ) -> impl DoubleEndedIterator<Item = (EntryId, &CommittedEntry)> + Clone {
        let places =
            after.max(self.before).0 - self.before.0..last.clamp(self.before, self.last_index()).0 - self.before.0;
        places.map(|at| {
            let entry = &self.entries[at as usize];
            (EntryId { term: entry.term, index: Index(self.before.0 + at + 1) }, entry)
        })
    }
}
