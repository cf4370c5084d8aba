//! The clock and the buffers of all streams. Any thread may use them.
//!
//! Stream `s` uses port `s` modulo the number of ports. A record draws its timestamp while its port is locked, and is
//! sent before the lock is released. So a thread that holds the lock may promise that the stream is idle up to the
//! clock: every later record gets a later timestamp. `notices` makes these promises.

mod notices;

use core::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, TryLockError};

use crossbeam_utils::CachePadded;

use self::notices::NoticeRounds;
use super::SubmitRefusal;
use super::buffer::{StreamBuffer, StreamPort};
use super::ledger::lock;
use crate::limits::{CLAIM_TIMESTAMP, RECORD_BYTES_MAX};
use crate::types::{Epoch, ShardId, Stamp, Timestamp};

/// The timestamp with which an engine claims an epoch. Its records follow.
pub(crate) const CLAIM: Timestamp = Timestamp(CLAIM_TIMESTAMP);

/// The settings of a [`StreamSet`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamOptions {
    pub(crate) streams: u32,
    /// The length of the buffer of each port.
    pub(crate) buffer_bytes: usize,
    /// The length of the longest record that the log is sure to have room for.
    pub(crate) log_room_bytes: usize,
    /// The number of timestamps that a parked stream promises in advance.
    pub(crate) parking_span: u64,
}

#[derive(Debug)]
struct SharedPort<P> {
    buffer: Mutex<StreamBuffer<P>>,
    /// Spares other threads the lock of a busy port.
    has_backlog: AtomicBool,
}

/// The use of one stream. Only a thread that holds the lock of its port changes it.
#[derive(Debug, Default)]
struct StreamUse {
    /// The timestamp of the last entry. That of a parked stream may be after the clock.
    last: AtomicU64,
    /// The number of notices since the last record, up to the number at which the stream is parked.
    notices: AtomicU32,
}

/// All streams of an engine.
#[derive(Debug)]
pub(crate) struct StreamSet<P> {
    options: StreamOptions,
    ports: Box<[CachePadded<SharedPort<P>>]>,
    uses: Box<[CachePadded<StreamUse>]>,
    /// The timestamp of the last record of the tenure.
    clock: CachePadded<AtomicU64>,
    rounds: CachePadded<NoticeRounds>,
}

/// Locks a mutex unless another thread holds it. Waiting would cost that thread a system call.
fn try_lock<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
    match mutex.try_lock() {
        Ok(guard) => Some(guard),
        Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
        Err(TryLockError::WouldBlock) => None,
    }
}

impl<P: StreamPort> SharedPort<P> {
    fn note_backlog(&self, buffer: &StreamBuffer<P>) {
        self.has_backlog.store(buffer.has_backlog(), Ordering::Relaxed);
    }
}

impl<P: StreamPort> StreamSet<P> {
    /// Creates the streams. There must be a port.
    pub(crate) fn new(ports: impl IntoIterator<Item = P>, options: StreamOptions) -> StreamSet<P> {
        let ports = ports.into_iter().map(|port| {
            let buffer = Mutex::new(StreamBuffer::new(port, options.buffer_bytes));
            CachePadded::new(SharedPort { buffer, has_backlog: AtomicBool::new(false) })
        });
        StreamSet {
            options,
            ports: ports.collect(),
            uses: (0..options.streams).map(|_| CachePadded::default()).collect(),
            clock: CachePadded::default(),
            rounds: CachePadded::new(NoticeRounds::new(options.streams)),
        }
    }

    #[inline]
    fn port(&self, stream: usize) -> &SharedPort<P> {
        self.ports.get(stream).unwrap_or_else(|| &self.ports[stream % self.ports.len()])
    }

    /// Stamps a record and sends it. The record consists of `parts`.
    #[inline]
    pub(crate) fn submit(&self, stream: ShardId, epoch: Epoch, parts: &[&[u8]]) -> Result<Stamp, SubmitRefusal> {
        let at = stream.0 as usize;
        let Some(used) = self.uses.get(at) else {
            return Err(SubmitRefusal::NoStream { stream, streams: self.options.streams });
        };
        let len_bytes = parts.iter().map(|part| part.len()).sum();
        if !(1..=RECORD_BYTES_MAX).contains(&len_bytes) {
            return Err(SubmitRefusal::Size { len_bytes, max: RECORD_BYTES_MAX });
        }
        if len_bytes > self.options.log_room_bytes {
            return Err(SubmitRefusal::ExceedsLog { len_bytes, max: self.options.log_room_bytes });
        }
        let port = self.port(at);
        let mut buffer = lock(&port.buffer);
        buffer.poll();
        port.note_backlog(&buffer);
        if !buffer.is_open_in(epoch) {
            return Err(SubmitRefusal::NotLeading);
        }
        let start = buffer.find_room(len_bytes).ok_or(SubmitRefusal::Busy)?;
        if self.is_parked(at) {
            self.unpark(at);
        }
        let timestamp = Timestamp(self.clock.fetch_add(1, Ordering::AcqRel) + 1);
        used.last.store(timestamp.0, Ordering::Relaxed);
        used.notices.store(0, Ordering::Relaxed);
        buffer.push(start, stream, timestamp, parts);
        port.note_backlog(&buffer);
        Ok(Stamp::new(epoch, timestamp))
    }

    /// Processes the outcomes of a stream's port and resubmits its rejected entries, unless it is in use. Returns false
    /// if the port is known to have lost a record of the epoch.
    pub(crate) fn resubmit(&self, stream: usize, epoch: Epoch) -> bool {
        let port = self.port(stream);
        let Some(mut buffer) = try_lock(&port.buffer) else { return true };
        buffer.poll();
        buffer.resubmit();
        port.note_backlog(&buffer);
        buffer.is_sending_in(epoch)
    }

    /// Whether entries of a stream's port wait to be sent.
    pub(crate) fn has_backlog(&self, stream: usize) -> bool {
        self.port(stream).has_backlog.load(Ordering::Relaxed)
    }

    /// The timestamp of a stream's last entry.
    pub(crate) fn last(&self, stream: usize) -> Timestamp {
        Timestamp(self.uses[stream].last.load(Ordering::Relaxed))
    }

    /// The timestamp of the last record of the tenure.
    pub(crate) fn clock(&self) -> Timestamp {
        Timestamp(self.clock.load(Ordering::Acquire))
    }

    /// Begins a tenure. All streams are cleared. No stream accepts records at the time of the call.
    pub(crate) fn open(&self, epoch: Epoch) {
        let _rounds = self.begin_rounds(epoch);
        self.clock.store(CLAIM.0, Ordering::Release);
        self.for_each(|buffer| buffer.open(epoch));
    }

    /// Accepts no further records. The clock stands still afterwards.
    pub(crate) fn close(&self) {
        self.for_each(StreamBuffer::close);
    }

    /// Calls `each` with the buffer of each port.
    pub(crate) fn for_each(&self, mut each: impl FnMut(&mut StreamBuffer<P>)) {
        for port in &self.ports {
            each(&mut lock(&port.buffer));
        }
    }
}
