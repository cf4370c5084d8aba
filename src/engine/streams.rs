//! The clock and the buffers of all streams. Any thread may use them.
//!
//! A record draws its timestamp while its stream is locked, and is sent before the lock is released. So a thread that
//! holds the lock may promise that the stream is idle up to the clock: every later record gets a later timestamp.

use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, TryLockError};

use crossbeam_utils::CachePadded;

use super::SubmitRefusal;
use super::buffer::{StreamBuffer, StreamPort};
use crate::limits::{CLAIM_TIMESTAMP, RECORD_BYTES_MAX};
use crate::types::{Epoch, ShardId, Stamp, Timestamp};

/// The timestamp with which an engine claims an epoch. Its records follow.
pub(crate) const CLAIM: Timestamp = Timestamp(CLAIM_TIMESTAMP);

#[derive(Debug)]
struct SharedStream<P> {
    buffer: Mutex<StreamBuffer<P>>,
    /// The timestamp of the last entry. Like `has_backlog`, it spares other threads the lock of a busy stream.
    last: AtomicU64,
    has_backlog: AtomicBool,
}

/// All streams of an engine.
#[derive(Debug)]
pub(crate) struct StreamSet<P> {
    streams: Box<[CachePadded<SharedStream<P>>]>,
    /// The timestamp of the last record of the tenure.
    clock: CachePadded<AtomicU64>,
    /// The length of the longest record that the log is sure to have room for.
    pub(crate) log_room_bytes: usize,
}

impl<P: StreamPort> SharedStream<P> {
    fn lock(&self) -> MutexGuard<'_, StreamBuffer<P>> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the stream unless another thread uses it. Waiting would cost that thread a system call.
    fn try_lock(&self) -> Option<MutexGuard<'_, StreamBuffer<P>>> {
        match self.buffer.try_lock() {
            Ok(buffer) => Some(buffer),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    fn is_behind(&self, timestamp: Timestamp) -> bool {
        self.last.load(Ordering::Relaxed) < timestamp.0
    }

    fn note_backlog(&self, buffer: &StreamBuffer<P>) {
        self.has_backlog.store(buffer.has_backlog(), Ordering::Relaxed);
    }
}

impl<P: StreamPort> StreamSet<P> {
    /// Creates a stream for each port, with a buffer of `buffer_bytes`.
    pub(crate) fn new(ports: impl IntoIterator<Item = P>, buffer_bytes: usize) -> StreamSet<P> {
        let streams = ports.into_iter().map(|port| {
            let buffer = Mutex::new(StreamBuffer::new(port, buffer_bytes));
            CachePadded::new(SharedStream { buffer, last: AtomicU64::new(0), has_backlog: AtomicBool::new(false) })
        });
        StreamSet { streams: streams.collect(), clock: CachePadded::default(), log_room_bytes: usize::MAX }
    }

    /// Stamps a record and sends it. The record consists of `parts`.
    #[inline]
    pub(crate) fn submit(&self, stream: ShardId, epoch: Epoch, parts: &[&[u8]]) -> Result<Stamp, SubmitRefusal> {
        let Some(shared) = self.streams.get(stream.0 as usize) else {
            return Err(SubmitRefusal::NoStream { stream, streams: self.streams.len() as u32 });
        };
        let len_bytes = parts.iter().map(|part| part.len()).sum();
        if !(1..=RECORD_BYTES_MAX).contains(&len_bytes) {
            return Err(SubmitRefusal::Size { len_bytes, max: RECORD_BYTES_MAX });
        }
        if len_bytes > self.log_room_bytes {
            return Err(SubmitRefusal::ExceedsLog { len_bytes, max: self.log_room_bytes });
        }
        let mut buffer = shared.lock();
        buffer.poll();
        shared.note_backlog(&buffer);
        if !buffer.is_open_in(epoch) {
            return Err(SubmitRefusal::NotLeading);
        }
        let start = buffer.find_room(len_bytes).ok_or(SubmitRefusal::Busy)?;
        let timestamp = Timestamp(self.clock.fetch_add(1, Ordering::Relaxed) + 1);
        shared.last.store(timestamp.0, Ordering::Relaxed);
        buffer.push(start, timestamp, parts);
        shared.note_backlog(&buffer);
        Ok(Stamp::new(epoch, timestamp))
    }

    /// Advances the streams that are behind `target`, so that the watermark can reach it. Skips a stream that has no
    /// room.
    pub(crate) fn advance_idle(&self, target: Stamp) {
        for shared in self.streams.iter().filter(|shared| shared.is_behind(target.timestamp)) {
            self.advance(shared, &mut shared.lock(), target);
        }
    }

    /// Like [`StreamSet::advance_idle`], but also skips a stream that another thread uses.
    pub(crate) fn advance_unused(&self, target: Stamp) {
        for shared in self.streams.iter().filter(|shared| shared.is_behind(target.timestamp)) {
            if let Some(mut buffer) = shared.try_lock() {
                self.advance(shared, &mut buffer, target);
            }
        }
    }

    fn advance(&self, shared: &SharedStream<P>, buffer: &mut StreamBuffer<P>, target: Stamp) {
        buffer.poll();
        let now = self.clock();
        if buffer.is_sending_in(target.epoch)
            && shared.is_behind(now.min(target.timestamp))
            && let Some(start) = buffer.find_room(0)
        {
            shared.last.store(now.0, Ordering::Relaxed);
            buffer.push(start, now, &[]);
        }
        shared.note_backlog(buffer);
    }

    /// Processes a stream's outcomes and resubmits its rejected records, unless it is in use. Returns false if the
    /// stream is known to have lost a record of the epoch.
    pub(crate) fn resubmit(&self, stream: usize, epoch: Epoch) -> bool {
        let shared = &self.streams[stream];
        let Some(mut buffer) = shared.try_lock() else { return true };
        buffer.poll();
        buffer.resubmit();
        shared.note_backlog(&buffer);
        buffer.is_sending_in(epoch)
    }

    /// Whether entries of a stream wait to be sent.
    pub(crate) fn has_backlog(&self, stream: usize) -> bool {
        self.streams[stream].has_backlog.load(Ordering::Relaxed)
    }

    /// The timestamp of a stream's last entry.
    pub(crate) fn last(&self, stream: usize) -> Timestamp {
        Timestamp(self.streams[stream].last.load(Ordering::Relaxed))
    }

    /// The timestamp of the last record of the tenure.
    pub(crate) fn clock(&self) -> Timestamp {
        Timestamp(self.clock.load(Ordering::Relaxed))
    }

    /// Begins a tenure. All streams are cleared.
    pub(crate) fn open(&self, epoch: Epoch) {
        self.clock.store(CLAIM.0, Ordering::Relaxed);
        for shared in &self.streams {
            let mut buffer = shared.lock();
            shared.last.store(CLAIM.0, Ordering::Relaxed);
            buffer.open(epoch);
        }
    }

    /// Accepts no further records. The clock stands still afterwards.
    pub(crate) fn close(&self) {
        self.for_each(StreamBuffer::close);
    }

    /// Calls `each` with the buffer of each stream.
    pub(crate) fn for_each(&self, mut each: impl FnMut(&mut StreamBuffer<P>)) {
        for shared in &self.streams {
            each(&mut shared.lock());
        }
    }
}
