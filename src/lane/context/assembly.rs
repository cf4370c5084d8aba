//! The turns of a lane's large records: for memory while their parts arrive, and then for the log.
//!
//! - **Memory.** Half of [`ASSEMBLY_BYTES_MAX`] is kept for the oldest record, so that record always ends. The others
//!   share the rest, and wait while it is used. Only received bytes count, so an announcement takes nothing away.
//! - **The log.** A lane appends one large record at a time, because their first parts together could fill the log.
//!   Other entries of that shard wait meanwhile. The next large record begins after all requests that waited before it.
//!
//! A request waits in its transport, which offers it again in each turn of the lane. A client that stops offering its
//! request delays the others for [`STALL_MAX`].

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use super::Admission;
use super::clients::ClientRef;
use crate::limits::{
    ASSEMBLY_BYTES_MAX, CLIENT_MEMORY_BYTES_MAX, ENTRY_PAYLOAD_BYTES_MAX, FRAME_BYTES_MAX, RECORD_BYTES_MAX,
    RECORD_PARTS_MAX,
};
use crate::log::{NewEntry, record};
use crate::types::{Acks, Stamp, Time};
use crate::wire::client::SubmitRequest;

/// The silence after which a client loses its turn and its memory to a waiting client.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(2);

/// The number of records that may wait for memory. Their frames must leave the transport memory for the oldest record.
pub(crate) const WAITING_MAX: usize = CLIENT_MEMORY_BYTES_MAX / FRAME_BYTES_MAX / 2;

/// The memory of all records except the oldest. The last part of a record needs none before the record has its turn.
const SHARED_BYTES: usize = ASSEMBLY_BYTES_MAX - RECORD_BYTES_MAX - ENTRY_PAYLOAD_BYTES_MAX;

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

    /// Returns whether the record at this place has memory for another part.
    pub(crate) fn has_memory(&self, place: usize, part_bytes: usize) -> bool {
        let free_bytes = if place == 0 { RECORD_BYTES_MAX } else { self.receiving[0].bytes.len() };
        self.len_bytes() + part_bytes <= SHARED_BYTES + free_bytes
    }

    /// Returns the place of the oldest record whose client has stopped sending it.
    pub(crate) fn find_stalled(&self, now: Time) -> Option<usize> {
        self.receiving.iter().position(|parts| now.since(parts.offered_at) >= STALL_MAX)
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
        }
    }

    /// Whether the submit is the next part of a valid record. Does not check its checksum.
    pub(crate) fn is_next_part(&self, submit: &SubmitRequest<'_>) -> bool {
        submit.shard == self.entry.shard
            && submit.payload.len() + submit.more_bytes as usize == self.remaining_bytes
            && self.remaining_bytes <= RECORD_BYTES_MAX
            && self.layout.len() < RECORD_PARTS_MAX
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
