//! Writers: a leader appends a writer's record only if it has the newest generation and the next number.
//!
//! Nodes keep no table of writers. The last data entry of a log tells the state ([`WriterState`]), or else its base.
//! - Every node knows the state after its committed entries before it drops them, because its bases carry that state.
//! - A leader knows the state after its last entry before it accepts a record.
//! - A refusal names the state. It waits until that state is committed, because a writer takes it for an answer.
//!
//! A log that has never held a writer's entry is not searched. A search passes over an entry only if no node has a
//! copy.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::ops::Range;

use crate::io::Disk;
use crate::lane::context::clients::AcceptedSubmit;
use crate::limits::ENTRY_BYTES_MAX;
use crate::log::record::{FLAG_MORE, RecordKind, WRITER_SESSION, WriterState, payload_crc};
use crate::log::{Log, NewEntry, OVERDUE_TICKS};
use crate::raft::{Raft, Role, Span};
use crate::types::{EntryId, Epoch, Index, ShardId, Stamp, Timestamp};
use crate::wire::client::{BusyReason, Outcome};

/// The knowledge of a node about a shard's writer.
#[derive(Default)]
pub(crate) struct ShardWriter {
    shard: ShardId,
    /// The search in the committed entries.
    committed: StateSearch,
    /// A leader's search in its whole log, until that gives `at_end`.
    uncommitted: Option<StateSearch>,
    /// The state after a leader's last entry.
    at_end: Option<WriterState>,
    /// Refusals that wait for the commit of an entry, ascending, each with the state there.
    refusals: VecDeque<(AcceptedSubmit, Stamp)>,
    /// The entry for which the search in the committed entries waits.
    unread: Option<Index>,
}

/// Finds the state after an entry. It reads backwards, and usually needs only that entry.
#[derive(Clone, Debug, Default)]
struct StateSearch {
    /// The last entry after which the state is known.
    through: Index,
    state: WriterState,
    /// Later entries that leave the state unchanged.
    passed: Range<u64>,
    /// No node has a copy of this entry. Earlier entries that have been unreadable for as long count as lost, too.
    lost: Index,
}

/// The entry that a search cannot read yet.
struct UnreadEntry(Index);

/// The reason why a record is not appended now.
pub(super) enum WriterObstacle {
    /// The leader is reading its last record.
    Searching,
    Rejected(Outcome),
    /// The record does not follow this state.
    Mismatch(Stamp),
}

impl StateSearch {
    fn advance<D: Disk>(&mut self, log: &mut Log<D>, shard: ShardId, to: Index) -> Result<(), UnreadEntry> {
        if to <= self.through {
            return Ok(());
        }
        if log.has_writers() {
            self.state = self.read_back(log, shard, to)?;
        }
        self.through = to;
        Ok(())
    }

    fn read_back<D: Disk>(&mut self, log: &mut Log<D>, shard: ShardId, to: Index) -> Result<WriterState, UnreadEntry> {
        let before = log.first(shard).previous();
        let mut index = to;
        loop {
            index = log.shard(shard).last_record_through(index);
            if index <= self.through.max(before) {
                let is_known = self.through > before;
                return Ok(if is_known { self.state } else { WriterState::of_base(log.shard(shard).base_state()) });
            }
            if self.passed.contains(&index.0) {
                index = Index(self.passed.start - 1);
                continue;
            }
            let header = match log.span(shard, index, ENTRY_BYTES_MAX) {
                Span::Ready { .. } => log.entries().peek(shard, index),
                Span::Fetching => log.entries().unreadable_header(shard, index),
            };
            let Some(header) = header else {
                if index <= self.lost && is_hopeless(log, shard, index) {
                    index = index.previous();
                    continue;
                }
                self.passed = index.next().0..to.next().0;
                return Err(UnreadEntry(index));
            };
            if let Some(state) = WriterState::of_entry(&header) {
                return Ok(state);
            }
            index = index.previous();
        }
    }
}

/// Returns whether peers have had enough time to send a copy of an unreadable entry.
fn is_hopeless<D: Disk>(log: &Log<D>, shard: ShardId, index: Index) -> bool {
    log.entries().unreadable_ticks(shard, index).is_some_and(|ticks| ticks >= 2 * OVERDUE_TICKS)
}

impl ShardWriter {
    pub(super) fn new(shard: ShardId) -> ShardWriter {
        ShardWriter { shard, ..ShardWriter::default() }
    }

    /// Returns the entry that hides the state, if no peer has sent its copy in time.
    pub(crate) fn missing_entry<D: Disk>(&self, log: &Log<D>) -> Option<Index> {
        self.unread.filter(|index| is_hopeless(log, self.shard, *index))
    }

    /// Returns whether this node cannot read the last data entry, or has passed over it.
    pub(crate) fn lacks_entry<D: Disk>(&self, log: &Log<D>) -> bool {
        self.unread.into_iter().chain([self.committed.lost]).any(|index| is_hopeless(log, self.shard, index))
    }

    /// Takes the state from the entries before one of which no node has a copy.
    pub(crate) fn give_up(&mut self, lost: Index) {
        self.committed.lost = lost;
        self.uncommitted = None;
        self.unread = None;
    }

    /// Returns whether a committed entry has opened a writer.
    pub(super) fn is_open(&self) -> bool {
        self.committed.state != WriterState::Plain
    }

    /// Returns the last committed entry that the log may drop without losing the state.
    pub(super) fn covered(&self) -> Index {
        self.committed.through
    }

    /// Appends the state for a base.
    pub(crate) fn encode_base(&self, into: &mut Vec<u8>) {
        self.committed.state.encode(into);
    }

    /// Notes a data entry that this leader has appended.
    #[inline]
    pub(super) fn note_appended(&mut self, entry: &NewEntry) {
        self.at_end = Some(WriterState::after(entry.session, entry.flags, Stamp::new(entry.epoch, entry.timestamp)));
    }

    /// Follows the commit index, and tells the log how far it has. Returns whether a search waits for a read.
    #[inline]
    pub(super) fn follow<D: Disk>(&mut self, log: &mut Log<D>, raft: &Raft, applied: Index) -> bool {
        let mut is_searching = false;
        if self.covered() < applied {
            self.unread = self.committed.advance(log, self.shard, applied).err().map(|UnreadEntry(index)| index);
            match self.unread {
                None => log.set_committed(self.shard, applied),
                Some(_) => is_searching = true,
            }
        }
        is_searching | (log.has_writers() && raft.role() == Role::Leader && self.find_state_at_end(log, raft).is_err())
    }

    /// Returns the state after this leader's last entry.
    #[inline]
    fn find_state_at_end<D: Disk>(&mut self, log: &mut Log<D>, raft: &Raft) -> Result<WriterState, WriterObstacle> {
        if let Some(state) = self.at_end {
            return Ok(state);
        }
        let search = self.uncommitted.get_or_insert_with(|| self.committed.clone());
        match search.advance(log, self.shard, raft.last().index) {
            Ok(()) => Ok(*self.at_end.insert(search.state)),
            Err(UnreadEntry(index)) if log.entries().is_unreadable(self.shard, index) => {
                Err(WriterObstacle::Rejected(Outcome::Busy(BusyReason::Damaged)))
            }
            Err(_) => Err(WriterObstacle::Searching),
        }
    }

    /// Checks that a record with this session and stamp may be this leader's next record.
    #[inline]
    pub(super) fn check<D: Disk>(
        &mut self,
        log: &mut Log<D>,
        raft: &Raft,
        session: u64,
        stamp: Stamp,
    ) -> Result<(), WriterObstacle> {
        match (self.find_state_at_end(log, raft)?, session == WRITER_SESSION) {
            (WriterState::Plain, false) => Ok(()),
            (WriterState::Plain, true) => Err(WriterObstacle::Mismatch(Stamp::ZERO)),
            (WriterState::Numbered(_), false) => Err(WriterObstacle::Rejected(Outcome::Forbidden)),
            (WriterState::Numbered(last), true) if stamp == next_record(last) => Ok(()),
            (WriterState::Numbered(last), true) => Err(WriterObstacle::Mismatch(last)),
        }
    }

    /// Returns the entry that begins this generation, without its index and term, and the state that it continues.
    pub(super) fn opening<D: Disk>(
        &mut self,
        log: &mut Log<D>,
        raft: &Raft,
        generation: Epoch,
    ) -> Result<(NewEntry, Stamp), WriterObstacle> {
        let last = match self.find_state_at_end(log, raft)? {
            WriterState::Plain => Stamp::ZERO,
            WriterState::Numbered(last) => last,
        };
        if last.epoch.0.checked_add(1) != Some(generation.0) {
            return Err(WriterObstacle::Mismatch(last));
        }
        Ok((opening_entry(self.shard, generation, last), last))
    }

    /// Lets a refusal wait until the state `last` is committed.
    pub(super) fn hold_refusal(&mut self, submit: AcceptedSubmit, last: Stamp) {
        let is_ascending = self.refusals.back().is_none_or(|(earlier, _)| earlier.id.index <= submit.id.index);
        assert!(is_ascending, "shard {}: waiting refusals ascend by index", self.shard);
        self.refusals.push_back((submit, last));
    }

    /// Removes the next refusal whose state is committed.
    #[inline]
    pub(super) fn pop_refusal(&mut self, commit: Index) -> Option<(AcceptedSubmit, Stamp)> {
        self.refusals.pop_front_if(|(submit, _)| submit.id.index <= commit)
    }

    pub(super) fn held_refusals(&self) -> usize {
        self.refusals.len()
    }

    /// Forgets the state that this node had as a leader. Returns the submits whose refusals have waited.
    pub(super) fn end_term(&mut self) -> impl Iterator<Item = AcceptedSubmit> {
        self.uncommitted = None;
        self.at_end = None;
        self.refusals.drain(..).map(|(submit, _)| submit)
    }
}

fn next_record(last: Stamp) -> Stamp {
    Stamp::new(last.epoch, Timestamp(last.timestamp.0.saturating_add(1)))
}

/// Returns the entry with which a generation begins, without its index and term.
fn opening_entry(shard: ShardId, generation: Epoch, last: Stamp) -> NewEntry {
    NewEntry {
        shard,
        id: EntryId::default(),
        kind: RecordKind::Data,
        flags: FLAG_MORE,
        timestamp: next_record(last).timestamp,
        epoch: generation,
        session: WRITER_SESSION,
        serial: 0,
        payload_crc: payload_crc(&[]),
    }
}
