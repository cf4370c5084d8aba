//! The clock and the buffers of all streams. Any thread may use them.
//!
//! Stream `s` uses port `s` modulo the number of ports. A record draws its timestamp while its port is locked, and is
//! sent before the lock is released. So a thread that holds the lock may promise that the stream is idle up to the
//! clock: every later record gets a later timestamp. `notices` makes these promises. The owner of a stream takes no
//! lock: see `gates`.

mod gates;
mod notices;
#[cfg(test)]
mod race_tests;
#[cfg(test)]
mod tests;

use core::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use crossbeam_utils::CachePadded;

use self::gates::OwnerGate;
#[cfg(feature = "client")]
pub(crate) use self::gates::RING_RECORDS_MAX;
use self::notices::NoticeRounds;
use super::SubmitRefusal;
use super::buffer::{OwnEntry, StreamBuffer};
use super::locks::{lock, try_lock};
use super::owned::OwnedRecords;
use super::port::{CLAIM, RecordLimits, StreamPort};
use crate::types::{Epoch, ShardId, Stamp, Timestamp};

/// The attempts of the applier to lock a port. They outlast a short submit.
const LOCK_ATTEMPTS: usize = 64;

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
struct SharedPort<P: StreamPort> {
    entries: Mutex<PortEntries<P>>,
    /// Spares other threads the lock of a busy port.
    has_backlog: AtomicBool,
    /// Whether the port may have an entry for the applier.
    is_in_use: AtomicBool,
    /// Whether a stream of the port may have a ring and no owner.
    has_spare_rings: AtomicBool,
}

/// The entries of the streams that share a port.
#[derive(Debug)]
struct PortEntries<P: StreamPort> {
    buffer: StreamBuffer<P>,
    /// The rings of the streams that are owned, or were given back with uncommitted records.
    rings: BTreeMap<usize, OwnedRecords<P::Ring>>,
}

/// The use of one stream. Only a thread that holds the lock of its port changes it.
#[derive(Debug, Default)]
struct StreamUse {
    /// The timestamp of the last entry. That of a parked stream may be after the clock.
    last: AtomicU64,
    /// The number of notices since the last record, up to the number at which the stream is parked.
    notices: AtomicU32,
    gate: OwnerGate,
}

/// All streams of an engine.
#[derive(Debug)]
pub(crate) struct StreamSet<P: StreamPort> {
    options: StreamOptions,
    ports: Box<[CachePadded<SharedPort<P>>]>,
    uses: Box<[CachePadded<StreamUse>]>,
    /// The timestamp of the last record of the tenure.
    clock: CachePadded<AtomicU64>,
    /// The number of timestamps that the clock has passed over in the tenure.
    skipped: AtomicU64,
    rounds: CachePadded<NoticeRounds>,
}

impl<P: StreamPort> StreamSet<P> {
    /// Creates the streams. There must be a port.
    pub(crate) fn new(ports: impl IntoIterator<Item = P>, options: StreamOptions) -> StreamSet<P> {
        let ports = ports.into_iter().map(|port| {
            let buffer = StreamBuffer::new(port, options.buffer_bytes);
            let entries = Mutex::new(PortEntries { buffer, rings: BTreeMap::new() });
            CachePadded::new(SharedPort {
                entries,
                has_backlog: false.into(),
                is_in_use: false.into(),
                has_spare_rings: false.into(),
            })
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

    /// Publishes the state of a port for the threads that do not lock it.
    #[inline]
    fn note_state(&self, port: &SharedPort<P>, entries: &PortEntries<P>) {
        let PortEntries { buffer, rings } = entries;
        let mut has_backlog = buffer.has_backlog() || buffer.has_rejected_notices();
        let mut is_in_use = !buffer.is_empty();
        for (stream, records) in rings {
            has_backlog |= records.has_rejected();
            is_in_use |= !records.is_empty() || self.uses[*stream].gate.is_open();
        }
        port.has_backlog.store(has_backlog, Ordering::Relaxed);
        port.is_in_use.store(is_in_use, Ordering::Relaxed);
    }

    /// Locks the port of a stream, processes the stream's outcomes, and calls `action`.
    #[inline]
    fn with_port<T>(&self, stream: usize, action: impl FnOnce(&mut PortEntries<P>) -> T) -> T {
        let port = self.port(stream);
        self.with_locked(stream, lock(&port.entries), action)
    }

    /// Like [`StreamSet::with_port`]. Returns `None` if another thread uses the port.
    fn with_free_port<T>(&self, stream: usize, action: impl FnOnce(&mut PortEntries<P>) -> T) -> Option<T> {
        try_lock(&self.port(stream).entries).map(|entries| self.with_locked(stream, entries, action))
    }

    #[inline]
    fn with_locked<T>(
        &self,
        stream: usize,
        mut entries: MutexGuard<'_, PortEntries<P>>,
        action: impl FnOnce(&mut PortEntries<P>) -> T,
    ) -> T {
        entries.buffer.poll();
        self.poll_ring(stream, &mut entries);
        let result = action(&mut entries);
        self.note_state(self.port(stream), &entries);
        result
    }

    /// Checks the stream and the length of a record.
    #[inline]
    pub(crate) fn check(&self, stream: ShardId, len_bytes: usize) -> Result<(), SubmitRefusal> {
        let StreamOptions { streams, log_room_bytes, .. } = self.options;
        RecordLimits { streams, log_room_bytes }.check(stream, len_bytes)
    }

    /// Stamps a record and sends it. The record consists of `parts`.
    #[inline]
    pub(crate) fn submit(&self, stream: ShardId, epoch: Epoch, parts: &[&[u8]]) -> Result<Stamp, SubmitRefusal> {
        self.submit_as(false, stream, epoch, parts)
    }

    /// Submits through the port. The stream's owner does that with a record that is too long for its ring.
    #[inline]
    pub(crate) fn submit_as(
        &self,
        is_owner: bool,
        stream: ShardId,
        epoch: Epoch,
        parts: &[&[u8]],
    ) -> Result<Stamp, SubmitRefusal> {
        let len_bytes = parts.iter().map(|part| part.len()).sum();
        self.check(stream, len_bytes)?;
        let at = stream.0 as usize;
        let (stamp, populator) = self.with_port(at, |PortEntries { buffer, rings }| {
            let used = &self.uses[at];
            if used.gate.is_owned() && !is_owner {
                return Err(SubmitRefusal::Owned { stream });
            }
            if !buffer.is_open_in(epoch) {
                return Err(SubmitRefusal::NotLeading);
            }
            if let Some(records) = rings.get(&at) {
                self.close_gate(at);
                if records.has_uncommitted(Some(epoch)) {
                    return Err(SubmitRefusal::Busy);
                }
            }
            let start = buffer.find_room(len_bytes).ok_or(SubmitRefusal::Busy)?;
            self.activate(at);
            let timestamp = self.draw();
            used.last.store(timestamp.0, Ordering::Relaxed);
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
        let resubmitted = self.with_free_port(stream, |PortEntries { buffer, rings }| {
            buffer.resubmit();
            if let Some(records) = rings.get_mut(&stream).filter(|records| records.has_rejected()) {
                records.resubmit(buffer);
            }
            buffer.resubmit_notice(ShardId(stream as u32));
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
                try_lock(&port.entries)
            };
            let Some(mut entries) = try_lock(&port.entries).or_else(|| (0..LOCK_ATTEMPTS).find_map(attempt)) else {
                continue;
            };
            let PortEntries { buffer, rings } = &mut *entries;
            buffer.poll();
            for (stream, records) in rings.iter_mut() {
                if !records.is_empty() || self.uses[*stream].gate.is_open() {
                    self.poll_records(*stream, records, buffer);
                }
            }
            // The notices of an owned stream are in the buffer, and its records are in the ring.
            let mut has_taken = true;
            while has_taken {
                has_taken = buffer.take_committed(&mut take) && !rings.is_empty();
                for records in rings.values_mut() {
                    has_taken |= records.take_committed(&mut take);
                }
            }
            self.note_state(port, &entries);
        }
    }

    /// Whether entries of a stream's port wait to be sent.
    pub(crate) fn has_backlog(&self, stream: usize) -> bool {
        self.port(stream).has_backlog.load(Ordering::Relaxed)
    }

    pub(super) fn has_locked_port(&self) -> bool {
        self.ports.iter().any(|port| try_lock(&port.entries).is_none())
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
        for port in &self.ports {
            let mut entries = lock(&port.entries);
            entries.buffer.close();
            entries.rings.keys().for_each(|stream| self.close_gate(*stream));
        }
    }

    /// Calls `each` with the buffer of each port.
    pub(crate) fn for_each(&self, mut each: impl FnMut(&mut StreamBuffer<P>)) {
        for port in &self.ports {
            each(&mut lock(&port.entries).buffer);
        }
    }
}
