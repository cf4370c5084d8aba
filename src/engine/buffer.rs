//! The uncommitted entries of the streams that share a port, and their resubmission.
//!
//! After a rejection, the leader rejects all later records of that stream until it gets the missing record again. The
//! buffer therefore waits for all outcomes, and then sends everything that is left, in order.

use std::collections::VecDeque;

use crate::types::{Epoch, ShardId, Stamp, Timestamp};
use crate::wire::client::Outcome;

/// The maximum number of uncommitted entries of a buffer.
pub(crate) const ENTRIES_MAX: usize = 8192;

/// The request of an entry that waits to be sent.
const UNSENT: u64 = u64::MAX;

/// The way from a buffer to the node. The node gets the requests in order.
pub(crate) trait StreamPort {
    /// Sends a record. An empty record means that the stream is idle up to `stamp`. Returns the number of the request,
    /// which ascends. `None`: there is no room or no node, and nothing was sent.
    fn send(&mut self, stream: ShardId, stamp: Stamp, record: &[u8]) -> Option<u64>;

    /// Passes the outcomes that have arrived to `each`. Every request gets one.
    fn poll(&mut self, each: impl FnMut(u64, Outcome));

    /// Whether the node accepts nothing more through this port.
    fn has_ended(&self) -> bool;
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
}

impl SendWindow {
    fn on_outcome(&mut self, request: u64, outcome: Outcome) {
        if self.first_request.is_none_or(|first| request < first) {
            return;
        }
        self.outstanding -= 1;
        let is_oldest = self.entries.front().is_some_and(|entry| entry.request == request);
        let at = if is_oldest { 0 } else { self.entries.partition_point(|entry| entry.request < request) };
        let Some(entry) = self.entries.get_mut(at).filter(|entry| entry.request == request) else {
            self.is_broken = true;
            return;
        };
        match outcome {
            Outcome::Committed { .. } => entry.is_done = true,
            // A rejected notice leaves no gap, so later entries commit without it.
            Outcome::Behind { .. } if entry.len_bytes == 0 => entry.is_done = true,
            Outcome::Busy(_) | Outcome::LogFull | Outcome::NotLeader { .. } => self.is_rejected = true,
            _ => self.is_broken = true,
        }
        while self.entries.pop_front_if(|entry| entry.is_done).is_some() {
            self.sent = self.sent.saturating_sub(1);
        }
    }

    fn is_held(&self) -> bool {
        self.is_rejected || self.is_broken
    }
}

impl<P: StreamPort> StreamBuffer<P> {
    pub(crate) fn new(port: P, capacity_bytes: usize) -> StreamBuffer<P> {
        let window = SendWindow { entries: VecDeque::with_capacity(ENTRIES_MAX), ..SendWindow::default() };
        StreamBuffer { port, epoch: None, is_open: false, window, bytes: vec![0; capacity_bytes.max(1)] }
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
        let entries = &self.window.entries;
        if self.has_backlog() || entries.len() == ENTRIES_MAX {
            return None;
        }
        let (Some(first), Some(last)) = (entries.front(), entries.back()) else {
            if len_bytes > self.bytes.len() {
                self.bytes = vec![0; len_bytes];
            }
            return Some(0);
        };
        let capacity = self.bytes.len();
        let end = last.start + last.len_bytes;
        let start = if end % capacity + len_bytes > capacity { end.next_multiple_of(capacity) } else { end };
        (start + len_bytes - first.start <= capacity).then_some(start)
    }

    /// Copies an entry to the position that [`StreamBuffer::find_room`] has returned, and sends it.
    #[inline]
    pub(crate) fn push(&mut self, start: usize, stream: ShardId, timestamp: Timestamp, parts: &[&[u8]]) {
        let offset = start % self.bytes.len();
        let mut len_bytes = 0;
        for part in parts {
            self.bytes[offset + len_bytes..][..part.len()].copy_from_slice(part);
            len_bytes += part.len();
        }
        let entry = BufferedEntry { stream, timestamp, start, len_bytes, request: UNSENT, is_done: false };
        self.window.entries.push_back(entry);
        self.send_unsent();
    }

    #[inline]
    fn send_unsent(&mut self) {
        let window = &mut self.window;
        let Some(epoch) = self.epoch.filter(|_| !window.is_held()) else { return };
        while let Some(entry) = window.entries.get_mut(window.sent) {
            if !entry.is_done {
                let record = &self.bytes[entry.start % self.bytes.len()..][..entry.len_bytes];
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
