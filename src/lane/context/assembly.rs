//! The turns of a lane's large records: for memory while their parts arrive, and then for the log.
//!
//! - **Memory.** A record takes a part only while its whole rest fits into the free part of [`ASSEMBLY_BYTES_MAX`], so
//!   one record can always end. Nothing is reserved, so a slow client holds only the bytes that it has sent. No record
//!   begins while an older record waits.
//! - **The log.** A lane appends one large record at a time, because their first parts together could fill the log.
//!   Other entries of that shard wait meanwhile. The next large record begins after all requests that waited before it.
//!
//! A request waits in its transport, which offers it again in each turn of the lane. A client that stops offering its
//! request delays the others for [`STALL_MAX`].

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use super::Admission;
use super::clients::{AcceptedSubmit, ClientRef};
use crate::limits::{ASSEMBLY_BYTES_MAX, RECORD_BYTES_MAX, RECORD_PARTS_MAX};
use crate::log::record::{FLAG_BUNDLE, FLAG_CONTINUES, FLAG_MORE};
use crate::log::{NewEntry, record};
use crate::types::{Acks, EntryId, Stamp, Time};
use crate::wire::client::SubmitRequest;

/// The silence after which other clients no longer wait for a client.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(2);

/// The received parts of a large record.
pub(crate) struct RecordParts {
    pub(crate) client: ClientRef,
    pub(crate) request: u64,
    pub(crate) acks: Acks,
    /// The fields that all parts share. `id`, `flags` and `payload_crc` are each part's own.
    pub(crate) entry: NewEntry,
    /// The length and the checksum of each part.
    pub(crate) layout: Vec<(usize, u32)>,
    pub(crate) bytes: Vec<u8>,
    remaining_bytes: usize,
    /// The time at which the client has last offered a part.
    pub(crate) offered_at: Time,
    /// Whether that part waits for memory.
    pub(crate) is_waiting: bool,
}

/// The large record that has its turn in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum LogTurn {
    #[default]
    Free,
    /// The shard at this position appends a record of this length.
    Taken { position: usize, len_bytes: usize },
    /// A record has ended in this turn of the lane. The leader's own entries come before the next record.
    Ended,
}

/// The large records of a lane, and the requests that wait for them.
#[derive(Default)]
pub(crate) struct LargeRecords {
    /// The incomplete records, in the order of their first parts.
    pub(crate) receiving: VecDeque<RecordParts>,
    pub(crate) turn: LogTurn,
    /// The number of records that may wait for memory. Each holds a frame of the transport.
    pub(crate) waiting_max: usize,
    /// The clients whose next request waits for the log, in order, each with the time of its last offer.
    waiting: VecDeque<(ClientRef, Time)>,
}

impl LargeRecords {
    /// Returns the place of a client's record in `receiving`.
    pub(crate) fn place_of(&self, client: ClientRef) -> Option<usize> {
        self.receiving.iter().position(|parts| parts.client == client)
    }

    /// Returns the memory of all large records.
    pub(crate) fn len_bytes(&self) -> usize {
        let appending_bytes = if let LogTurn::Taken { len_bytes, .. } = self.turn { len_bytes } else { 0 };
        appending_bytes + self.receiving.iter().map(|parts| parts.bytes.len()).sum::<usize>()
    }

    /// Returns whether the record at this place may take another part.
    pub(crate) fn has_memory(&self, place: usize, now: Time) -> bool {
        let parts = &self.receiving[place];
        let is_next = !parts.bytes.is_empty() || self.waiting_before(place, now) == 0;
        is_next && self.len_bytes() + parts.remaining_bytes <= ASSEMBLY_BYTES_MAX
    }

    /// Returns the number of older records that wait for memory.
    pub(crate) fn waiting_before(&self, place: usize, now: Time) -> usize {
        self.receiving.iter().take(place).filter(|parts| parts.is_waiting && !parts.is_stalled(now)).count()
    }

    /// Returns the client whose record must yield its memory, if only stalled records could go on. That is a stalled
    /// record, or else the youngest. The oldest record stays, because its client may only be slow.
    pub(crate) fn find_yielding(&self, now: Time) -> Option<ClientRef> {
        let mut records = self.receiving.iter().enumerate();
        let goes_on = records.any(|(place, it)| !it.is_stalled(now) && (!it.is_waiting || self.has_memory(place, now)));
        if goes_on || self.turn != LogTurn::Free {
            return None;
        }
        let begun = self.receiving.iter().skip(1).filter(|parts| !parts.bytes.is_empty());
        begun.max_by_key(|parts| parts.is_stalled(now)).map(|parts| parts.client)
    }

    /// Returns whether this client's complete record may begin now.
    pub(crate) fn is_turn_of(&self, client: ClientRef, now: Time) -> bool {
        let mut earlier = self.waiting.iter().take_while(|(waiting, _)| *waiting != client);
        self.turn == LogTurn::Free && earlier.all(|(_, offered_at)| now.since(*offered_at) >= STALL_MAX)
    }

    /// Defers a client's request, and keeps its place.
    #[cold]
    pub(crate) fn defer(&mut self, client: ClientRef, now: Time) -> Admission {
        if let Some(place) = self.place_of(client) {
            self.receiving[place].offered_at = now;
        }
        match self.waiting.iter_mut().find(|(waiting, _)| *waiting == client) {
            Some((_, offered_at)) => *offered_at = now,
            None => self.waiting.push_back((client, now)),
        }
        Admission::Deferred
    }

    /// Frees the place of a client whose request waits no longer.
    #[inline]
    pub(crate) fn end_wait(&mut self, client: ClientRef) {
        if !self.waiting.is_empty() {
            self.waiting.retain(|(waiting, _)| *waiting != client);
        }
    }

    pub(crate) fn remove_client(&mut self, client: ClientRef) {
        self.end_wait(client);
        self.receiving.retain(|parts| parts.client != client);
    }
}

impl RecordParts {
    /// Creates an empty record that expects this submit as its first part.
    pub(crate) fn new(client: ClientRef, submit: &SubmitRequest<'_>, entry: NewEntry, now: Time) -> RecordParts {
        RecordParts {
            client,
            request: submit.request,
            acks: submit.acks,
            entry,
            layout: Vec::new(),
            bytes: Vec::new(),
            remaining_bytes: submit.payload.len() + submit.more_bytes as usize,
            offered_at: now,
            is_waiting: false,
        }
    }

    /// Whether the submit is the next part of a valid record. Does not check its checksum.
    pub(crate) fn is_next_part(&self, submit: &SubmitRequest<'_>) -> bool {
        submit.shard == self.entry.shard
            && submit.payload.len() + submit.more_bytes as usize == self.remaining_bytes
            && self.remaining_bytes <= RECORD_BYTES_MAX
            && self.layout.len() < RECORD_PARTS_MAX
    }

    fn is_stalled(&self, now: Time) -> bool {
        now.since(self.offered_at) >= STALL_MAX
    }

    pub(crate) fn stamp(&self) -> Stamp {
        Stamp::new(self.entry.epoch, self.entry.timestamp)
    }

    /// Copies the next part. Returns false if the copied bytes do not have the announced checksum.
    pub(crate) fn add(&mut self, submit: &SubmitRequest<'_>) -> bool {
        let begin = self.bytes.len();
        submit.payload.append_to(&mut self.bytes);
        self.layout.push((submit.payload.len(), submit.payload_crc));
        self.remaining_bytes -= submit.payload.len();
        record::payload_crc(&self.bytes[begin..]) == submit.payload_crc
    }
}

/// A complete record whose parts are being appended.
pub(crate) struct LargeRecord {
    parts: RecordParts,
    appended_parts: usize,
    appended_bytes: usize,
}

impl LargeRecord {
    pub(crate) fn new(parts: RecordParts) -> LargeRecord {
        assert_eq!(parts.remaining_bytes, 0, "only a complete record is appended");
        LargeRecord { parts, appended_parts: 0, appended_bytes: 0 }
    }

    pub(crate) fn parts(&self) -> &RecordParts {
        &self.parts
    }

    pub(crate) fn appended_parts(&self) -> usize {
        self.appended_parts
    }

    /// Notes that the log has the next part.
    pub(crate) fn advance(&mut self) {
        self.appended_bytes += self.parts.layout[self.appended_parts].0;
        self.appended_parts += 1;
    }

    pub(crate) fn next_part(&self) -> Option<(NewEntry, &[u8])> {
        let &(len_bytes, payload_crc) = self.parts.layout.get(self.appended_parts)?;
        let has_more = self.appended_parts + 1 < self.parts.layout.len();
        let flags = if has_more { FLAG_MORE } else { 0 } | if self.appended_parts > 0 { FLAG_CONTINUES } else { 0 };
        let payload = &self.parts.bytes[self.appended_bytes..self.appended_bytes + len_bytes];
        let flags = flags | self.parts.entry.flags & FLAG_BUNDLE;
        Some((NewEntry { flags, payload_crc, ..self.parts.entry }, payload))
    }

    pub(crate) fn accepted(&self, id: EntryId) -> AcceptedSubmit {
        let RecordParts { client, request, entry, .. } = self.parts;
        AcceptedSubmit { id, client, request, timestamp: entry.timestamp }
    }
}
