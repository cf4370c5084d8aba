//! Decodes the replies to reads: checks the entries and their order, and assembles records in parts.

use core::ops::Range;

use crate::log::assemble::{AssembledRecord, Assembler, RecordTooLong};
use crate::log::record::{self, FLAG_CONTINUES, RecordHeader, RecordKind};
use crate::types::{EntryId, Epoch, Index, ShardId, Stamp, Timestamp};
use crate::watermark::ControlRecord;

/// A committed record, whole and with verified checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommittedRecord<'a> {
    /// The record's entry in the log; for a record in parts, the last one.
    pub id: EntryId,
    /// Index of the record's first entry.
    pub first: Index,
    /// The engine's commit timestamp.
    pub timestamp: Timestamp,
    /// The engine's epoch.
    pub epoch: Epoch,
    /// The submitting session; 0 for none.
    pub session: u64,
    /// The submit's number in its session.
    pub serial: u64,
    /// The submitted bytes.
    pub payload: &'a [u8],
}

impl<'a> CommittedRecord<'a> {
    /// Creates a record from the header of its last entry.
    pub(crate) fn new(header: &RecordHeader, first: Index, payload: &'a [u8]) -> CommittedRecord<'a> {
        let &RecordHeader { timestamp, epoch, session, serial, .. } = header;
        CommittedRecord {
            id: header.id(),
            first,
            timestamp: Timestamp(timestamp),
            epoch: Epoch(epoch),
            session,
            serial,
            payload,
        }
    }

    /// The record's number, if a [`Writer`](super::Writer) has appended it. The number is also its timestamp.
    pub fn number(&self) -> Option<u64> {
        (self.session == record::WRITER_SESSION).then_some(self.timestamp.0)
    }

    /// Whether the record is a bundle of an engine's transactions. A `TransactionReader` unpacks it.
    pub fn is_bundle(&self) -> bool {
        self.session == crate::log::bundle::BUNDLE_SESSION
    }

    /// The record's meaning for its stream. `None` if it has no stamp, and so belongs to no stream.
    pub fn control_record(&self) -> Option<ControlRecord> {
        let stamp = Stamp::new(self.epoch, self.timestamp);
        stamp.is_submittable().then_some(ControlRecord::Data(stamp))
    }
}

/// Item of a committed log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommittedItem<'a> {
    /// A record.
    Record(CommittedRecord<'a>),
    /// Control record of the shard's stream.
    Control(ControlRecord),
}

#[derive(Clone, Debug)]
pub(super) struct ItemLocation {
    pub(super) header: RecordHeader,
    location: PayloadLocation,
}

#[derive(Clone, Debug)]
enum PayloadLocation {
    Control(ControlRecord),
    Entry(Range<usize>),
    Parts { first: Index },
}

impl ItemLocation {
    pub(super) fn is_record(&self) -> bool {
        !matches!(self.location, PayloadLocation::Control(_))
    }

    /// Whether the item lies in the reply, where it outlasts the next [`Cursor::advance`].
    pub(super) fn is_in_reply(&self) -> bool {
        matches!(self.location, PayloadLocation::Entry(_))
    }
}

/// Reads items from consecutive replies.
#[derive(Debug)]
pub(super) struct Cursor {
    shard: ShardId,
    next: Index,
    bytes: Vec<u8>,
    at: usize,
    parts: Assembler,
    /// Whether the parts of stored states, and the stand-ins for lost entries, count as records.
    pub(super) has_state_parts: bool,
    /// The end of the entries at which the cursor has stopped, because a restore has lost them.
    pub(super) lost_through: Option<Index>,
    /// The index at which the caller has started, until the first part of its record is found.
    start: Option<Index>,
}

impl Cursor {
    /// Starts at `from`, or at any entry if that is 0. If it is inside a record in parts, starts with the record after
    /// it.
    pub(super) fn new(shard: ShardId, from: Index) -> Cursor {
        Cursor {
            shard,
            next: from,
            bytes: Vec::new(),
            at: 0,
            parts: Assembler::default(),
            has_state_parts: false,
            lost_through: None,
            start: None,
        }
    }

    /// Starts with the record that has an entry at `from`. A record in parts has its last part's index, so
    /// the cursor may have to step back.
    pub(super) fn at_record(shard: ShardId, from: Index) -> Cursor {
        Cursor { start: (from > Index(1)).then_some(from), ..Cursor::new(shard, from) }
    }

    /// Starts again like [`Cursor::at_record`]. The cursor of a state machine never steps back into released commands.
    pub(super) fn seek(&mut self, from: Index) {
        let cursor = if self.has_state_parts { Cursor::new } else { Cursor::at_record };
        *self = Cursor { has_state_parts: self.has_state_parts, ..cursor(self.shard, from) };
    }

    /// Gives up the first record if the caller has started just after missing entries, as their error advises. Returns
    /// whether it did. A restore can name an index inside a record.
    pub(super) fn passes_gap_before(&mut self, first: Index) -> bool {
        let passes = self.start.take_if(|start| *start == first && self.next < first).is_some();
        if passes {
            self.next = first;
            self.discard();
        }
        passes
    }

    /// Drops a reply that begins with a later part of the first record, and turns to the entry before it.
    #[cold]
    fn find_first_part(&mut self) -> Result<(), String> {
        match self.check(self.at) {
            Ok((header, _)) if header.flags & FLAG_CONTINUES != 0 && self.next > Index(1) => {
                self.next = self.next.previous();
                self.discard();
            }
            Ok(_) => self.start = None,
            Err(_) if self.lost_through.is_some_and(|last| self.passes_gap_before(last.next())) => {}
            Err(why) => return Err(why),
        }
        Ok(())
    }

    pub(super) fn shard(&self) -> ShardId {
        self.shard
    }

    /// The index at which the next reply must start.
    pub(super) fn position(&self) -> Index {
        self.next
    }

    /// The index after the entries that a restore has lost, if the cursor has failed at them.
    pub(super) fn index_after_loss(&self) -> Option<Index> {
        self.lost_through.map(Index::next).filter(|next| *next > self.next)
    }

    /// Whether the last entry belongs to a record of which more parts are expected.
    pub(super) fn is_within_record(&self) -> bool {
        self.parts.is_incomplete()
    }

    /// Whether the reply is fully read.
    pub(super) fn is_empty(&self) -> bool {
        self.at == self.bytes.len()
    }

    /// Sets the next reply: whole records from [`Cursor::position`] on. An empty one skips to `next`, because the
    /// node's log begins there, and no record came in between.
    pub(super) fn refill(&mut self, records: &[u8], next: Index) {
        assert!(self.is_empty(), "the last reply is fully read");
        if records.is_empty() && next > self.next {
            self.next = next;
            self.start = None;
        }
        self.bytes.clear();
        self.bytes.extend_from_slice(records);
        self.at = 0;
    }

    /// Continues at `next` without a reply. The items of the last reply stay where they are.
    pub(super) fn skip_to(&mut self, next: Index) {
        assert!(self.is_empty(), "the last reply is fully read");
        self.next = self.next.max(next);
    }

    /// Frees the memory of a long reply or record that is fully read.
    pub(super) fn shrink(&mut self) {
        const KEPT_BYTES: usize = 64 << 10;
        if self.is_empty() && !self.is_within_record() {
            self.parts = Assembler::default();
            if self.bytes.capacity() > KEPT_BYTES {
                (self.bytes, self.at) = (Vec::new(), 0);
            }
        }
    }

    /// Takes the reply away, unchecked.
    #[cfg(feature = "client")]
    pub(super) fn take_reply(&mut self) -> Vec<u8> {
        self.at = 0;
        core::mem::take(&mut self.bytes)
    }

    /// Drops the rest of a damaged reply. The next read starts again with the damaged record.
    pub(super) fn discard(&mut self) {
        self.at = self.bytes.len();
    }

    /// Moves to the next item of the reply, which [`Cursor::item`] returns. Fails if the reply's records are invalid.
    pub(super) fn advance(&mut self) -> Result<Option<ItemLocation>, String> {
        if self.start.is_some() && !self.is_empty() {
            self.find_first_part()?;
        }
        while !self.is_empty() {
            let at = self.at;
            let (header, span) = self.check(at)?;
            self.at += span;
            self.next = Index(header.index).next();
            let payload = at + size_of::<RecordHeader>()..at + size_of::<RecordHeader>() + header.len_bytes as usize;
            if self.has_state_parts && header.is_state_part() {
                self.parts = Assembler::default();
                return Ok(Some(ItemLocation { header, location: PayloadLocation::Entry(payload) }));
            }
            if self.has_state_parts && header.lost_through().is_some() {
                self.parts = Assembler::default();
                return Ok(Some(ItemLocation { header, location: PayloadLocation::Parts { first: Index::ZERO } }));
            }
            let assembled = self.parts.push(&record::RecordRef { header, payload: &self.bytes[payload.clone()] });
            let too_long = |RecordTooLong { first }| format!("the record at {first} exceeds the maximum length");
            let location = match assembled.map_err(too_long)? {
                AssembledRecord::Entry => PayloadLocation::Entry(payload),
                AssembledRecord::Parts { first } => PayloadLocation::Parts { first },
                // Every node ignores a control record that no leader writes.
                AssembledRecord::Nothing => match ControlRecord::decode(&header) {
                    Ok(Some(control)) if header.kind() == Some(RecordKind::Control) => {
                        PayloadLocation::Control(control)
                    }
                    _ => continue,
                },
            };
            return Ok(Some(ItemLocation { header, location }));
        }
        Ok(None)
    }

    /// Returns the item that [`Cursor::advance`] has found.
    pub(super) fn item(&self, found: ItemLocation) -> CommittedItem<'_> {
        let ItemLocation { header, location } = found;
        let index = Index(header.index);
        let (first, payload) = match location {
            PayloadLocation::Control(control) => return CommittedItem::Control(control),
            PayloadLocation::Entry(bytes) => (index, &self.bytes[bytes]),
            PayloadLocation::Parts { first } => (first, self.parts.bytes()),
        };
        CommittedItem::Record(CommittedRecord::new(&header, first, payload))
    }

    /// Returns the payload of an item that [`Cursor::advance`] has found.
    pub(super) fn payload(&self, found: &ItemLocation) -> &[u8] {
        match &found.location {
            PayloadLocation::Control(_) => &[],
            PayloadLocation::Entry(bytes) => &self.bytes[bytes.clone()],
            PayloadLocation::Parts { .. } => self.parts.bytes(),
        }
    }

    /// Checks the record at `at`. Returns its header and its length in the log.
    fn check(&mut self, at: usize) -> Result<(RecordHeader, usize), String> {
        let (record, span) =
            record::decode(&self.bytes[at..]).map_err(|malformed| format!("record {}: {malformed:?}", self.next))?;
        let header = record.header;
        let is_next = self.next == Index::ZERO || header.index == self.next.0;
        if header.shard != self.shard.0 || !is_next {
            return Err(format!(
                "record {} of shard {} instead of {} of {}",
                header.index, header.shard, self.next, self.shard
            ));
        }
        if let Some(last) = header.lost_through()
            && !self.has_state_parts
        {
            self.lost_through = Some(last);
            return Err(format!(
                "entries {} to {last} of shard {} were lost with the disk from which the cluster was restored; read on \
                 from entry {}",
                header.index,
                self.shard,
                last.next()
            ));
        }
        Ok((header, span))
    }
}
