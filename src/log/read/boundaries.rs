//! Finds the places between two records. Only the headers of its entries show that a record has several parts.

use crate::io::Disk;
use crate::log::format::record::{FLAG_CONTINUES, FLAG_MORE};
use crate::log::read::fetch::EntryFetcher;
use crate::types::{Index, ShardId};

/// The knowledge about one flag of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EntryFlag {
    Set,
    Clear,
    Fetching,
    Damaged,
}

impl<D: Disk> EntryFetcher<'_, D> {
    /// Lowers `through` until no record has parts on both sides of it, or to the released entries. A damaged entry
    /// counts as a part. Returns false if the search waits for the disk: call it again with the lowered index.
    pub(crate) fn lower_to_record_end(&mut self, shard: ShardId, through: &mut Index) -> bool {
        let log = self.shard(shard);
        let lowest = log.before.index.max(log.released()).next();
        while (lowest..log.last.index).contains(through) {
            let is_inside = match self.flag_of(shard, through.next(), FLAG_CONTINUES) {
                EntryFlag::Damaged => self.flag_of(shard, *through, FLAG_MORE),
                continues => continues,
            };
            match is_inside {
                EntryFlag::Clear => break,
                EntryFlag::Fetching => return false,
                EntryFlag::Set | EntryFlag::Damaged => *through = through.previous(),
            }
        }
        true
    }

    /// Raises `from` past the later parts of a record, at most to the entry after `commit`. Returns false if the search
    /// waits for the disk: call it again with the raised index.
    pub(crate) fn raise_to_record_start(&mut self, shard: ShardId, from: &mut Index, commit: Index) -> bool {
        while *from <= commit {
            match self.flag_of(shard, *from, FLAG_CONTINUES) {
                EntryFlag::Set => *from = from.next(),
                EntryFlag::Fetching => return false,
                EntryFlag::Clear | EntryFlag::Damaged => break,
            }
        }
        true
    }

    /// Returns a flag of a record's entry, and fetches the entry if necessary.
    fn flag_of(&mut self, shard: ShardId, index: Index, flag: u8) -> EntryFlag {
        if self.shard(shard).last_record_through(index) < index {
            return EntryFlag::Clear;
        }
        let entries = self.entries();
        match entries.peek(shard, index).or_else(|| entries.unreadable_header(shard, index)) {
            Some(header) if header.flags & flag != 0 => EntryFlag::Set,
            Some(_) => EntryFlag::Clear,
            None if entries.is_unreadable(shard, index) => EntryFlag::Damaged,
            None => {
                self.fetch(shard, index);
                EntryFlag::Fetching
            }
        }
    }
}
