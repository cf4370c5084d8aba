//! The clock and the buffers of all streams. Any thread may use them.
//!
//! Stream `s` uses port `s` modulo the number of ports. A record draws its timestamp while its port is locked, and is
//! sent before the lock is released. So a thread that holds the lock may promise that the stream is idle up to the
//! clock: every later record gets a later timestamp. `notices` makes these promises.

mod notices;
#[cfg(test)]
mod tests;

use core::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use crossbeam_utils::CachePadded;

use self::notices::NoticeRounds;
use super::SubmitRefusal;
use super::buffer::{OwnEntry, StreamBuffer};
use super::locks::{lock, try_lock};
use super::port::{CLAIM, RecordLimits, StreamPort, SubmittingThread};
use crate::types::{Epoch, ShardId, Stamp, Timestamp};

/// The attempts of the applier to lock a port. They outlast a short submit.
const LOCK_ATTEMPTS: usize = 64;

/// The settings of a [`StreamSet`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamOptions {
    pub(crate) streams: u32,
    /// The length of the buffer of each port.
    pub(crate) buffer_bytes: usize,
    /// The least length of a buffer once one of its streams has had an owner.
    pub(crate) owned_bytes: usize,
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
    /// Whether the port may have an entry for the applier.
    is_in_use: AtomicBool,
}

/// The use of one stream. Only a thread that holds the lock of its port changes it.
#[derive(Debug, Default)]
struct StreamUse {
    /// The timestamp of the last entry. That of a parked stream may be after the clock.
    last: AtomicU64,
    /// The number of notices since the last record, up to the number at which the stream is parked.
    notices: AtomicU32,
    is_owned: AtomicBool,
}

/// All streams of an engine.
#[derive(Debug)]
pub(crate) struct StreamSet<P> {
    options: StreamOptions,
    ports: Box<[CachePadded<SharedPort<P>>]>,
    uses: Box<[CachePadded<StreamUse>]>,
    /// The timestamp of the last record of the tenure.
    clock: CachePadded<AtomicU64>,
    /// The number of timestamps that the clock has passed over in the tenure.
    skipped: AtomicU64,
    rounds: CachePadded<NoticeRounds>,
}

/// Returns the position for a record, if the buffer accepts it now.
#[inline]
fn admit(buffer: &mut StreamBuffer<impl StreamPort>, epoch: Epoch, len_bytes: usize) -> Result<usize, SubmitRefusal> {
    if !buffer.is_open_in(epoch) {
        return Err(SubmitRefusal::NotLeading);
    }
    buffer.find_room(len_bytes).ok_or(SubmitRefusal::Busy)
}

impl<P: StreamPort> SharedPort<P> {
    /// Processes the outcomes, calls `action`, and publishes the port's state for the threads that do not lock it.
    #[inline]
    fn with_locked<T>(
        &self,
        mut buffer: MutexGuard<'_, StreamBuffer<P>>,
        action: impl FnOnce(&mut StreamBuffer<P>) -> T,
    ) -> T {
        buffer.poll();
        let result = action(&mut buffer);
        self.has_backlog.store(buffer.has_backlog(), Ordering::Relaxed);
        self.is_in_use.store(!buffer.is_empty(), Ordering::Relaxed);
        result
    }
}

impl<P: StreamPort> StreamSet<P> {
    /// Creates the streams. There must be a port.
    pub(crate) fn new(ports: impl IntoIterator<Item = P>, options: StreamOptions) -> StreamSet<P> {
        let ports = Vec::from_iter(ports);
        let streams_per_port = (options.streams as usize).div_ceil(ports.len());
        let ports = ports.into_iter().map(|port| {
            let buffer = Mutex::new(StreamBuffer::new(port, options.buffer_bytes, streams_per_port));
            CachePadded::new(SharedPort { buffer, has_backlog: false.into(), is_in_use: false.into() })
        });
        StreamSet {
            options,
            ports: ports.collect(),
            uses: (0..options.streams).map(|_| CachePadded::default()).collect(),
            clock: CachePadded::default(),
            skipped: AtomicU64::new(0),
            rounds: CachePadded::new(NoticeRounds::new(options.streams)),
        }
    }

    #[inline]
    fn port(&self, stream: usize) -> &SharedPort<P> {
        self.ports.get(stream).unwrap_or_else(|| &self.ports[stream % self.ports.len()])
    }

    #[cfg(feature = "client")]
    pub(crate) fn port_count(&self) -> usize {
        self.ports.len()
    }

    /// Locks the port of a stream, processes its outcomes, and calls `action`.
    #[inline]
    fn with_port<T>(&self, stream: usize, action: impl FnOnce(&mut StreamBuffer<P>) -> T) -> T {
        let port = self.port(stream);
        port.with_locked(lock(&port.buffer), action)
    }

    /// Like [`StreamSet::with_port`]. Returns `None` if another thread uses the port.
    fn with_free_port<T>(&self, stream: usize, action: impl FnOnce(&mut StreamBuffer<P>) -> T) -> Option<T> {
        let port = self.port(stream);
        try_lock(&port.buffer).map(|buffer| port.with_locked(buffer, action))
    }

    /// Checks the stream and the length of a record.
    #[inline]
    fn check(&self, stream: ShardId, len_bytes: usize) -> Result<(), SubmitRefusal> {
        let StreamOptions { streams, log_room_bytes, .. } = self.options;
        RecordLimits { streams, log_room_bytes }.check(stream, len_bytes)
    }

    /// Stamps a record and sends it. The record consists of `parts`.
    #[inline(never)] // Inlined beside the path of bundles, it takes registers from that path.
    pub(crate) fn submit(
        &self,
        submitter: SubmittingThread,
        stream: ShardId,
        epoch: Epoch,
        parts: &[&[u8]],
    ) -> Result<Stamp, SubmitRefusal> {
        let len_bytes = parts.iter().map(|part| part.len()).sum();
        self.check(stream, len_bytes)?;
        self.send(stream, epoch, parts, |buffer| {
            if submitter == SubmittingThread::AnyThread && self.uses[stream.0 as usize].is_owned.load(Ordering::Relaxed)
            {
                return Err(SubmitRefusal::Owned { stream });
            }
            admit(buffer, epoch, len_bytes)
        })
    }

    /// Makes the caller the owner of a stream.
    pub(crate) fn own(&self, stream: ShardId) -> Result<(), SubmitRefusal> {
        self.check(stream, 1)?;
        let at = stream.0 as usize;
        // The lock keeps a running submit of another thread from taking the owner's room.
        self.with_port(at, |buffer| {
            if self.uses[at].is_owned.swap(true, Ordering::Relaxed) {
                return Err(SubmitRefusal::Owned { stream });
            }
            buffer.raise_limit(self.options.owned_bytes);
            Ok(())
        })
    }

    pub(crate) fn disown(&self, stream: ShardId) {
        let at = stream.0 as usize;
        self.with_port(at, |_| self.uses[at].is_owned.store(false, Ordering::Relaxed));
    }

    /// Secures the room for the owner's next record, so that [`StreamSet::publish`] need not wait.
    #[inline]
    pub(crate) fn reserve(&self, stream: ShardId, epoch: Epoch, len_bytes: usize) -> Result<(), SubmitRefusal> {
        self.check(stream, len_bytes)?;
        self.with_port(stream.0 as usize, |buffer| admit(buffer, epoch, len_bytes).map(drop))
    }

    /// Submits a record that is at most as long as the owner's reservation. Never returns [`SubmitRefusal::Busy`].
    #[inline]
    pub(crate) fn publish(&self, stream: ShardId, epoch: Epoch, record: &[u8]) -> Result<Stamp, SubmitRefusal> {
        self.send(stream, epoch, &[record], |buffer| {
            if !buffer.is_open_in(epoch) {
                return Err(SubmitRefusal::NotLeading);
            }
            Ok(buffer.find_reserved_room(record.len()))
        })
    }

    /// Stamps a record, copies it to the position in the buffer that `place` returns, and sends it.
    #[inline]
    fn send(
        &self,
        stream: ShardId,
        epoch: Epoch,
        parts: &[&[u8]],
        place: impl FnOnce(&mut StreamBuffer<P>) -> Result<usize, SubmitRefusal>,
    ) -> Result<Stamp, SubmitRefusal> {
        let at = stream.0 as usize;
        let (stamp, populator) = self.with_port(at, |buffer| {
            let start = place(buffer)?;
            self.activate(at);
            let timestamp = self.draw();
            self.uses[at].last.store(timestamp.0, Ordering::Relaxed);
            buffer.push(start, stream, timestamp, parts);
            Ok((Stamp::new(epoch, timestamp), buffer.port.populator()))
        })?;
        self.after_submit();
        // The record has left and the port is free, so the watermark does not wait for this.
        if let Some(populate) = populator {
            populate();
        }
        Ok(stamp)
    }

    #[inline]
    fn draw(&self) -> Timestamp {
        Timestamp(self.clock.fetch_add(1, Ordering::AcqRel) + 1)
    }

    /// Processes the outcomes of a stream's port and resubmits its rejected entries, unless it is in use. Returns false
    /// if the port is known to have lost a record of the epoch.
    pub(crate) fn resubmit(&self, stream: usize, epoch: Epoch) -> bool {
        let resubmitted = self.with_free_port(stream, |buffer| {
            buffer.resubmit();
            buffer.is_sending_in(epoch)
        });
        resubmitted.unwrap_or(true)
    }

    /// Offers the committed entries to `take`, each stream in its order. An entry for which `take` returns false is
    /// offered again later. Skips a port that another thread holds for long.
    pub(crate) fn take_committed(&self, mut take: impl FnMut(OwnEntry<'_>) -> bool) {
        for port in self.ports.iter().filter(|port| port.is_in_use.load(Ordering::Relaxed)) {
            let attempt = |_| {
                core::hint::spin_loop();
                try_lock(&port.buffer)
            };
            if let Some(buffer) = try_lock(&port.buffer).or_else(|| (0..LOCK_ATTEMPTS).find_map(attempt)) {
                port.with_locked(buffer, |buffer| buffer.take_committed(&mut take));
            }
        }
    }

    /// Whether entries of a stream's port wait to be sent.
    pub(crate) fn has_backlog(&self, stream: usize) -> bool {
        self.port(stream).has_backlog.load(Ordering::Relaxed)
    }

    pub(super) fn has_locked_port(&self) -> bool {
        self.ports.iter().any(|port| try_lock(&port.buffer).is_none())
    }

    /// The timestamp of a stream's last entry.
    pub(crate) fn last(&self, stream: usize) -> Timestamp {
        Timestamp(self.uses[stream].last.load(Ordering::Relaxed))
    }

    /// The timestamp of the last record of the tenure.
    pub(crate) fn clock(&self) -> Timestamp {
        Timestamp(self.clock.load(Ordering::Acquire))
    }

    /// The number of timestamps of the tenure without a record. Read it after the clock: it may then be too high for a
    /// moment, and is never too low.
    pub(crate) fn skipped(&self) -> u64 {
        self.skipped.load(Ordering::Relaxed)
    }

    /// Begins a tenure. All streams are cleared. No stream accepts records at the time of the call.
    pub(crate) fn open(&self, epoch: Epoch) {
        let _rounds = self.begin_rounds(epoch);
        self.skipped.store(0, Ordering::Relaxed);
        self.clock.store(CLAIM.0, Ordering::Release);
        self.for_each(|buffer| buffer.open(epoch));
    }

    /// Accepts no further records. No accepted record is after the clock then.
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
