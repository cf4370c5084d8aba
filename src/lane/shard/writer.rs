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

use super::Shard;
use crate::io::Disk;
use crate::lane::Platform;
use crate::lane::context::clients::{AcceptedSubmit, ClientRef};
use crate::lane::context::{Admission, Context};
use crate::limits::{ENTRY_BYTES_MAX, EPOCH_MAX};
use crate::log::record::{FLAG_MORE, RecordKind, WRITER_SESSION, WriterState, payload_crc};
use crate::log::{Log, NewEntry, NoRoom, OVERDUE_TICKS, RecordClass};
use crate::raft::{Role, Span};
use crate::types::{Acks, EntryId, Epoch, Index, NodeId, ShardId, Stamp, Term, Timestamp};
use crate::wire::client::{BusyReason, Outcome};

/// The knowledge of a node about a shard's writer.
#[derive(Default)]
pub(crate) struct ShardWriter {
    /// The search in the committed entries.
    committed: StateSearch,
    /// A leader's search in its whole log, until that gives `at_end`.
    uncommitted: Option<StateSearch>,
    /// The state after a leader's last entry.
    at_end: Option<WriterState>,
    /// Refusals that wait for the commit of an entry, ascending, each with the state there.
    pub(super) refusals: VecDeque<(AcceptedSubmit, Stamp)>,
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
    /// Returns the entry that hides the state, if no peer has sent its copy in time.
    pub(crate) fn missing_entry<D: Disk>(&self, log: &Log<D>, shard: ShardId) -> Option<Index> {
        self.unread.filter(|index| is_hopeless(log, shard, *index))
    }

    /// Returns whether this node cannot read the last data entry, or has passed over it.
    pub(crate) fn lacks_entry<D: Disk>(&self, log: &Log<D>, shard: ShardId) -> bool {
        self.unread.into_iter().chain([self.committed.lost]).any(|index| is_hopeless(log, shard, index))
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
}

impl Shard {
    /// Follows the commit index, and tells the log how far it has. Continues after a read of the log.
    #[inline]
    pub(super) fn follow_writer<P: Platform>(&mut self, cx: &mut Context<P>) {
        if self.writer.covered() < self.pending.applied() {
            let found = self.writer.committed.advance(&mut cx.log, self.id, self.pending.applied());
            self.writer.unread = found.err().map(|UnreadEntry(index)| index);
            match self.writer.unread {
                None => cx.log.set_committed(self.id, self.pending.applied()),
                Some(_) => cx.searching.insert(self.position),
            }
        }
        if cx.log.has_writers() && self.raft.role() == Role::Leader && self.find_state_at_end(cx).is_err() {
            cx.searching.insert(self.position);
        }
        let commit = self.pending.applied();
        while let Some((submit, last)) = self.writer.refusals.pop_front_if(|(submit, _)| submit.id.index <= commit) {
            cx.clients.complete_submit(&submit, Outcome::Behind { last });
        }
    }

    /// Forgets the state that this node had as a leader.
    pub(super) fn end_writer_term<P: Platform>(&mut self, cx: &mut Context<P>, leader: Option<NodeId>) {
        self.writer.uncommitted = None;
        self.writer.at_end = None;
        for (submit, _) in self.writer.refusals.drain(..) {
            cx.clients.complete_submit(&submit, Outcome::NotLeader { leader });
        }
    }

    /// Returns the state after this leader's last entry.
    #[inline]
    fn find_state_at_end<P: Platform>(&mut self, cx: &mut Context<P>) -> Result<WriterState, WriterObstacle> {
        let ShardWriter { committed, uncommitted, at_end, .. } = &mut self.writer;
        if let Some(state) = *at_end {
            return Ok(state);
        }
        let search = uncommitted.get_or_insert_with(|| committed.clone());
        match search.advance(&mut cx.log, self.id, self.raft.last().index) {
            Ok(()) => Ok(*at_end.insert(search.state)),
            Err(UnreadEntry(index)) if cx.log.entries().is_unreadable(self.id, index) => {
                Err(WriterObstacle::Rejected(Outcome::Busy(BusyReason::Damaged)))
            }
            Err(_) => Err(WriterObstacle::Searching),
        }
    }

    /// Checks that a record with this session and stamp may be this leader's next record.
    #[inline]
    pub(super) fn check_writer<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        session: u64,
        stamp: Stamp,
    ) -> Result<(), WriterObstacle> {
        let state = self.find_state_at_end(cx);
        if let Err(WriterObstacle::Rejected(outcome)) = &state {
            self.note_rejected(cx, stamp, outcome);
        }
        match (state?, session == WRITER_SESSION) {
            (WriterState::Plain, false) => Ok(()),
            (WriterState::Plain, true) => Err(WriterObstacle::Mismatch(Stamp::ZERO)),
            (WriterState::Numbered(_), false) => Err(WriterObstacle::Rejected(Outcome::Forbidden)),
            (WriterState::Numbered(last), true) if stamp == next_record(last) => Ok(()),
            (WriterState::Numbered(last), true) => Err(WriterObstacle::Mismatch(last)),
        }
    }

    /// Answers a request that has met an obstacle, or defers it.
    #[cold]
    pub(super) fn on_obstacle<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        obstacle: WriterObstacle,
    ) -> Admission {
        match obstacle {
            WriterObstacle::Searching => return Admission::Deferred,
            WriterObstacle::Rejected(outcome) => cx.clients.reject_submit(client, self.id, request, outcome),
            WriterObstacle::Mismatch(last)
                if self.pending.applied() == self.raft.last().index || cx.streams.is_some() =>
            {
                cx.clients.answer(client, request, Outcome::Behind { last });
            }
            WriterObstacle::Mismatch(last) => {
                let submit = AcceptedSubmit { id: self.raft.last(), client, request, timestamp: last.timestamp };
                self.writer.refusals.push_back((submit, last));
                if let Some(client) = cx.clients.slot(client) {
                    client.pending_submits += 1;
                }
            }
        }
        Admission::Done
    }

    /// Begins the writer of this generation, if that is the next generation.
    pub(crate) fn open_writer<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        generation: Epoch,
    ) -> Admission {
        let last = match self.check_opening(cx, client, generation) {
            Ok(last) => last,
            Err(obstacle) => return self.on_obstacle(cx, client, request, obstacle),
        };
        // A log that is full for records still lets a writer start, because that writer may have to release them.
        let appended = match cx.log.room_for_class(Some(self.id), RecordClass::Opening, 0) {
            Ok(()) => self.append(cx, opening_entry(self.id, generation, last), [][..].into()),
            Err(NoRoom::Full) => Err(self.reject_log_full(cx, 0)),
            Err(NoRoom::Busy) => return Admission::Deferred,
        };
        match appended {
            Ok(id) => {
                cx.log.draw_allowance(self.id, 0);
                self.pending.await_acks(
                    &mut cx.clients,
                    Acks::Quorum,
                    AcceptedSubmit { id, client, request, timestamp: last.timestamp },
                );
            }
            Err(outcome) => cx.clients.reject_submit(client, self.id, request, outcome),
        }
        Admission::Done
    }

    /// Returns the state that a writer of this generation would continue.
    fn check_opening<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        generation: Epoch,
    ) -> Result<Stamp, WriterObstacle> {
        // The bases of a cluster with an engine cannot hold a writer's state.
        let is_unsuitable = cx.streams.is_some() || generation.0 > EPOCH_MAX;
        if let Some(outcome) = self.submit_rejection(cx, client, Term(0)).or(is_unsuitable.then_some(Outcome::Invalid))
        {
            return Err(WriterObstacle::Rejected(outcome));
        }
        let last = match self.find_state_at_end(cx)? {
            WriterState::Plain => Stamp::ZERO,
            WriterState::Numbered(last) => last,
        };
        let is_next = last.epoch.0.checked_add(1) == Some(generation.0);
        if is_next { Ok(last) } else { Err(WriterObstacle::Mismatch(last)) }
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
