//! The entries of the streams that share a port, and their resubmission. A committed entry stays until the applier
//! takes it, or until its room is needed.
//!
//! After a rejection, the leader rejects all later records of that stream until it gets the missing record again. The
//! buffer therefore waits for all outcomes, and then sends everything that is left, in order.
//!
//! The owner of a stream finds room when it reserves, and copies its record when it publishes. Only notices come
//! between the two in a buffer of one stream, and they take no bytes. In a shared buffer, other streams may take the
//! room, because they must not wait for an open reservation. The record then exceeds the buffer's limit.

use std::collections::VecDeque;

use super::port::{StreamPort, may_resubmit};
use crate::types::{Epoch, Index, ShardId, Stamp, Timestamp};
use crate::wire::client::Outcome;

/// The number of uncommitted entries from which a buffer has no room.
pub(crate) const ENTRIES_MAX: usize = 8192;

/// The request of an entry that waits to be sent.
const UNSENT: u64 = u64::MAX;

/// An entry of this engine that the node has reported as committed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnEntry<'a> {
    pub(crate) stream: ShardId,
    pub(crate) stamp: Stamp,
    /// The place in the log. For a record in parts, the place of the last part.
    pub(crate) index: Index,
    /// Empty for a notice.
    pub(crate) record: &'a [u8],
}

/// A record, or a notice that a stream is idle.
#[derive(Clone, Copy, Debug)]
struct BufferedEntry {
    stream: ShardId,
    timestamp: Timestamp,
    /// The position of the bytes in the buffer, before it is wrapped around.
    start: usize,
    len_bytes: usize,
    /// The last request that has carried the entry. An entry that is done may have the request of the entry before it.
    request: u64,
    /// Whether the entry needs no resubmission. It stays until the entries of other streams before it are done.
    is_done: bool,
    /// The place in the log. 0 unless the entry has committed.
    index: Index,
}

/// Entries in the order of their requests, and how far they were sent.
#[derive(Debug, Default)]
struct SendWindow {
    entries: VecDeque<BufferedEntry>,
    /// The number of entries at the front that were sent.
    sent: usize,
    /// The first request of the tenure. Earlier outcomes are ignored.
    first_request: Option<u64>,
    last_request: u64,
    /// The number of requests of the tenure without an outcome.
    outstanding: usize,
    /// Whether an entry was rejected and must be sent again.
    is_rejected: bool,
    /// Whether an entry may be lost. Nothing is sent any more.
    is_broken: bool,
}

/// The buffer of one port.
#[derive(Debug)]
pub(crate) struct StreamBuffer<P> {
    pub(crate) port: P,
    /// The epoch of the entries. `None` between tenures.
    epoch: Option<Epoch>,
    is_open: bool,
    window: SendWindow,
    bytes: Vec<u8>,
    /// The bytes that the entries may span. Only reserved records exceed it. It is at most the length of `bytes`.
    limit_bytes: usize,
}

impl BufferedEntry {
    /// Returns the entry's record in the bytes of its buffer.
    #[inline]
    fn record<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        &bytes[self.start % bytes.len()..][..self.len_bytes]
    }
}

impl SendWindow {
    fn on_outcome(&mut self, request: u64, outcome: Outcome) {
        if self.first_request.is_none_or(|first| request < first) {
            return;
        }
        self.outstanding -= 1;
        let at = self.find(request);
        let Some(entry) = self.entries.get_mut(at).filter(|entry| entry.request == request) else {
            self.is_broken = true;
            return;
        };
        match outcome {
            Outcome::Committed { id, .. } => (entry.is_done, entry.index) = (true, id.index),
            // A rejected notice leaves no gap, so later entries commit without it.
            Outcome::Behind { .. } if entry.len_bytes == 0 => entry.is_done = true,
            _ if !may_resubmit(outcome) => self.is_broken = true,
            _ => self.is_rejected = true,
        }
    }

    /// Returns the position of the first entry with this request or a later one.
    #[inline]
    fn find(&self, request: u64) -> usize {
        // Requests are consecutive, except after a resubmission.
        let first = self.entries.front().map_or(0, |entry| entry.request);
        let guess = request.saturating_sub(first) as usize;
        let is_at = |at: usize| self.entries.get(at).is_some_and(|entry| entry.request == request);
        if is_at(guess) && (guess == 0 || !is_at(guess - 1)) {
            return guess;
        }
        self.entries.partition_point(|entry| entry.request < request)
    }

    /// Removes the first entries as long as they are done and `take` returns true.
    #[inline]
    fn remove_done(&mut self, mut take: impl FnMut(&BufferedEntry) -> bool) {
        while self.entries.pop_front_if(|entry| entry.is_done && take(entry)).is_some() {
            self.sent = self.sent.saturating_sub(1);
        }
    }

    fn is_held(&self) -> bool {
        self.is_rejected || self.is_broken
    }
}

impl<P: StreamPort> StreamBuffer<P> {
    /// Creates the buffer for this number of streams. Each may have a reserved record beyond [`ENTRIES_MAX`].
    pub(crate) fn new(port: P, limit_bytes: usize, streams: usize) -> StreamBuffer<P> {
        let window = SendWindow { entries: VecDeque::with_capacity(ENTRIES_MAX + streams), ..SendWindow::default() };
        let limit_bytes = limit_bytes.max(1);
        StreamBuffer { port, epoch: None, is_open: false, window, bytes: vec![0; limit_bytes], limit_bytes }
    }

    /// Begins a tenure.
    pub(crate) fn open(&mut self, epoch: Epoch) {
        self.clear();
        self.epoch = Some(epoch);
        self.is_open = true;
    }

    /// Accepts no further records. The accepted records are still sent.
    pub(crate) fn close(&mut self) {
        self.is_open = false;
    }

    /// Ends the tenure, and gives up its entries.
    pub(crate) fn clear(&mut self) {
        let mut entries = core::mem::take(&mut self.window.entries);
        entries.clear();
        self.window = SendWindow { entries, ..SendWindow::default() };
        self.epoch = None;
        self.is_open = false;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.window.entries.is_empty()
    }

    /// Whether the buffer accepts records of this epoch.
    pub(crate) fn is_open_in(&self, epoch: Epoch) -> bool {
        self.is_open && self.is_sending_in(epoch)
    }

    /// Whether the buffer still sends entries of this epoch.
    pub(crate) fn is_sending_in(&self, epoch: Epoch) -> bool {
        self.epoch == Some(epoch) && !self.window.is_broken
    }

    /// Whether entries wait to be sent, for the first time or again.
    pub(crate) fn has_backlog(&self) -> bool {
        self.window.is_held() || self.window.sent < self.window.entries.len()
    }

    /// Processes outcomes, and sends the entries for which the port had no room.
    #[inline]
    pub(crate) fn poll(&mut self) {
        let window = &mut self.window;
        self.port.poll(|request, outcome| window.on_outcome(request, outcome));
        window.is_broken |= self.port.has_ended();
        self.send_unsent();
    }

    /// Sends all entries again after a rejection, once every request has its outcome.
    pub(crate) fn resubmit(&mut self) {
        if self.window.is_rejected && self.window.outstanding == 0 {
            self.window.is_rejected = false;
            self.window.sent = 0;
            self.window.entries.iter_mut().for_each(|entry| entry.request = UNSENT);
            self.send_unsent();
        }
    }

    /// Returns the position for an entry of this length, or `None` if it must wait. Allocates only if the entry is
    /// longer than the whole buffer.
    #[inline]
    pub(crate) fn find_room(&mut self, len_bytes: usize) -> Option<usize> {
        if self.has_backlog() {
            return None;
        }
        if self.window.entries.len() >= ENTRIES_MAX {
            self.window.remove_done(|_| true);
        }
        if self.window.entries.len() >= ENTRIES_MAX {
            return None;
        }
        let start = self.make_room_within(self.limit_bytes, len_bytes)?;
        // Only an empty buffer has room beyond its limit, so the position stays valid.
        self.raise_limit(len_bytes);
        Some(start)
    }

    /// Returns the position for a record for which [`StreamBuffer::find_room`] has found room earlier in the tenure.
    /// Allocates only if other streams have filled the buffer since.
    #[inline]
    pub(crate) fn find_reserved_room(&mut self, len_bytes: usize) -> usize {
        assert!(len_bytes <= self.limit_bytes, "the record was reserved");
        let capacity = self.bytes.len();
        // The limit stays, so the memory stops growing once it holds the limit and a reserved record of each stream.
        self.make_room_within(capacity, len_bytes).unwrap_or_else(|| self.enlarge(2 * capacity))
    }

    /// Returns the position at which an entry lets all entries span at most `span_bytes`, or is the only entry. Drops
    /// committed entries if that is needed.
    #[inline]
    fn make_room_within(&mut self, span_bytes: usize, len_bytes: usize) -> Option<usize> {
        self.find_free_room(span_bytes, len_bytes).or_else(|| {
            // The applier reads these entries from the log.
            self.window.remove_done(|_| true);
            self.find_free_room(span_bytes, len_bytes)
        })
    }

    #[inline]
    fn find_free_room(&self, span_bytes: usize, len_bytes: usize) -> Option<usize> {
        let entries = &self.window.entries;
        let (Some(first), Some(last)) = (entries.front(), entries.back()) else { return Some(0) };
        let capacity = self.bytes.len();
        let end = last.start + last.len_bytes;
        let start = if end % capacity + len_bytes > capacity { end.next_multiple_of(capacity) } else { end };
        (start + len_bytes - first.start <= span_bytes).then_some(start)
    }

    /// Lets the entries span at least this many bytes.
    #[inline]
    pub(crate) fn raise_limit(&mut self, limit_bytes: usize) {
        self.limit_bytes = self.limit_bytes.max(limit_bytes);
        if limit_bytes > self.bytes.len() {
            self.enlarge(limit_bytes);
        }
    }

    /// Moves the entries to the beginning of a longer memory, and returns their end.
    #[cold]
    fn enlarge(&mut self, capacity: usize) -> usize {
        let mut bytes = vec![0; capacity];
        let mut end = 0;
        for entry in &mut self.window.entries {
            bytes[end..][..entry.len_bytes].copy_from_slice(entry.record(&self.bytes));
            entry.start = end;
            end += entry.len_bytes;
        }
        self.bytes = bytes;
        end
    }

    /// Copies an entry to the position that was just found for it, and sends it.
    #[inline]
    pub(crate) fn push(&mut self, start: usize, stream: ShardId, timestamp: Timestamp, parts: &[&[u8]]) {
        let offset = start % self.bytes.len();
        let mut len_bytes = 0;
        for part in parts {
            self.bytes[offset + len_bytes..][..part.len()].copy_from_slice(part);
            len_bytes += part.len();
        }
        let entry =
            BufferedEntry { stream, timestamp, start, len_bytes, request: UNSENT, is_done: false, index: Index::ZERO };
        self.window.entries.push_back(entry);
        self.send_unsent();
    }

    /// Removes the first committed entries, as long as `take` returns true.
    #[inline]
    pub(crate) fn take_committed(&mut self, take: &mut impl FnMut(OwnEntry<'_>) -> bool) {
        let Some(epoch) = self.epoch else { return };
        self.window.remove_done(|entry| {
            let BufferedEntry { stream, timestamp, index, .. } = *entry;
            let record = entry.record(&self.bytes);
            index == Index::ZERO || take(OwnEntry { stream, stamp: Stamp::new(epoch, timestamp), index, record })
        });
    }

    #[inline]
    fn send_unsent(&mut self) {
        let window = &mut self.window;
        let Some(epoch) = self.epoch.filter(|_| !window.is_held()) else { return };
        while let Some(entry) = window.entries.get_mut(window.sent) {
            if !entry.is_done {
                let record = entry.record(&self.bytes);
                let Some(request) = self.port.send(entry.stream, Stamp::new(epoch, entry.timestamp), record) else {
                    return;
                };
                window.first_request.get_or_insert(request);
                window.last_request = request;
                window.outstanding += 1;
            }
            entry.request = window.last_request;
            window.sent += 1;
        }
    }
}
