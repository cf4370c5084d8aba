//! Owned streams: one thread publishes a stream's records in a ring of their own, without a lock.
//!
//! Notices, resubmitted records and records that are too long for the ring go through the stream's port. The node reads
//! the ring and the port in any order, so these rules keep the stamps of the stream ascending:
//! - The owner announces that it draws a timestamp, draws it, and then checks its *gate*. If the gate is closed, it
//!   skips the timestamp and takes the port's lock. Another thread closes the gate, touches the clock, and then checks
//!   for the announcement. The clock orders both threads, so one of them sees the other.
//! - A notice waits until the owner does not draw, and the node has consumed the ring. A later record may overtake the
//!   notice, which is then needless.
//! - The gate is closed while the stream is parked, and while the port has an uncommitted record of the stream. A
//!   record enters the port only after the earlier records in the ring have their outcomes.

use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::{PortEntries, StreamSet, try_lock};
use crate::engine::SubmitRefusal;
use crate::engine::buffer::StreamBuffer;
use crate::engine::owned::{OwnedRecords, OwnedRing};
use crate::engine::port::StreamPort;
use crate::types::{Epoch, ShardId, Stamp};

const CLOSED: u64 = 0;

/// The number of uncommitted records beyond which [`StreamSet::open_gate`] refuses. An owner calls it again before it
/// has published as many more. The node would reject a longer burst, and end the epoch if that goes on.
pub(crate) const RING_RECORDS_MAX: usize = 32_768;

/// The words between the owner of a stream and the threads that lock its port.
#[derive(Debug, Default)]
pub(super) struct OwnerGate {
    is_owned: AtomicBool,
    /// The epoch in which the owner may publish without the lock, plus 1.
    epoch: AtomicU64,
    /// Whether the owner may have a timestamp that is not in the ring yet. Only the owner writes it.
    is_drawing: AtomicBool,
}

impl OwnerGate {
    #[inline]
    pub(super) fn is_owned(&self) -> bool {
        self.is_owned.load(Ordering::Relaxed)
    }

    #[inline]
    pub(super) fn is_open(&self) -> bool {
        self.epoch.load(Ordering::Relaxed) != CLOSED
    }

    #[inline]
    fn is_open_in(&self, epoch: Epoch) -> bool {
        self.epoch.load(Ordering::Relaxed) == u64::from(epoch.0) + 1
    }
}

impl<P: StreamPort> StreamSet<P> {
    /// Makes the caller the owner of a stream. If the stream still has a ring, returns the result of `reuse` for it.
    ///
    /// # Errors
    /// If the stream does not exist, or has an owner.
    pub(crate) fn own<T>(
        &self,
        stream: ShardId,
        reuse: impl FnOnce(&mut P::Ring) -> T,
    ) -> Result<Option<T>, SubmitRefusal> {
        self.check(stream, 1)?;
        let at = stream.0 as usize;
        self.with_port(at, |entries| {
            if self.uses[at].gate.is_owned.swap(true, Ordering::Relaxed) {
                return Err(SubmitRefusal::Owned { stream });
            }
            Ok(entries.rings.get_mut(&at).map(|records| reuse(&mut records.ring)))
        })
    }

    /// Lets every thread submit to the stream again. Its ring stays until its records have committed, and is passed to
    /// `keep` if they have not.
    pub(crate) fn disown(&self, stream: ShardId, keep: impl FnOnce(&mut P::Ring)) {
        let at = stream.0 as usize;
        let unused = self.with_port(at, |PortEntries { buffer, rings }| {
            self.close_gate(at);
            self.uses[at].gate.is_owned.store(false, Ordering::Relaxed);
            let Some(records) = rings.get_mut(&at).filter(|records| records.has_uncommitted(buffer.epoch())) else {
                return rings.remove(&at);
            };
            keep(&mut records.ring);
            self.port(at).has_spare_rings.store(true, Ordering::Relaxed);
            None
        });
        // Freeing a ring takes time, so the port is unlocked first.
        drop(unused);
    }

    /// Drops the rings without an owner whose records have committed or are given up.
    pub(crate) fn drop_spare_rings(&self) {
        for port in self.ports.iter().filter(|port| port.has_spare_rings.load(Ordering::Relaxed)) {
            let Some(mut entries) = try_lock(&port.entries) else { continue };
            let PortEntries { buffer, rings } = &mut *entries;
            let is_spare = |stream: &usize| !self.uses[*stream].gate.is_owned();
            let unused = rings.extract_if(.., |stream, records| {
                self.poll_records(*stream, records, buffer);
                is_spare(stream) && !records.has_uncommitted(buffer.epoch())
            });
            let unused: Vec<_> = unused.collect();
            port.has_spare_rings.store(rings.keys().any(is_spare), Ordering::Relaxed);
            self.note_state(port, &entries);
            drop(entries);
            drop(unused);
        }
    }

    /// Gives an owned stream its ring, or replaces a ring that has ended. `capacity` is the number of records that fit.
    pub(crate) fn set_ring(&self, stream: ShardId, ring: P::Ring, capacity: usize) {
        let at = stream.0 as usize;
        let records = OwnedRecords::new(ring, stream, capacity);
        self.with_port(at, |PortEntries { buffer, rings }| {
            self.close_gate(at);
            if rings.insert(at, records).is_some_and(|ended| ended.has_uncommitted(buffer.epoch())) {
                buffer.mark_broken();
            }
        });
    }

    /// Drops the rings of all streams. No stream accepts records at the time of the call.
    #[cfg(feature = "client")]
    pub(crate) fn drop_rings(&self) {
        for port in &self.ports {
            super::lock(&port.entries).rings.clear();
        }
    }

    /// Whether the owner may write a record of this epoch into its ring. If not, it calls [`StreamSet::open_gate`].
    #[inline]
    pub(crate) fn is_gate_open(&self, stream: ShardId, epoch: Epoch) -> bool {
        self.uses[stream.0 as usize].gate.is_open_in(epoch)
    }

    /// Opens the gate of an owned stream, or returns the reason why it stays closed.
    #[cold]
    pub(crate) fn open_gate(&self, stream: ShardId, epoch: Epoch) -> Result<(), SubmitRefusal> {
        let at = stream.0 as usize;
        self.with_port(at, |PortEntries { buffer, rings }| {
            let records = rings.get_mut(&at).filter(|_| buffer.is_open_in(epoch)).ok_or(SubmitRefusal::NotLeading)?;
            if records.ring.has_ended() {
                buffer.mark_broken();
                return Err(SubmitRefusal::NotLeading);
            }
            if records.len() > RING_RECORDS_MAX {
                records.drop_committed();
            }
            if records.len() > RING_RECORDS_MAX || records.has_rejected() || buffer.has_uncommitted(stream) {
                return Err(SubmitRefusal::Busy);
            }
            self.activate(at);
            self.uses[at].gate.epoch.store(u64::from(epoch.0) + 1, Ordering::Relaxed);
            Ok(())
        })
    }

    /// Frees the room of the committed records in the ring of an owned stream.
    #[cold]
    pub(crate) fn free_ring(&self, stream: ShardId) {
        let at = stream.0 as usize;
        self.with_port(at, |entries| entries.rings.get_mut(&at).map(OwnedRecords::drop_committed));
    }

    /// Draws the stamp of the record that the owner has written since it found its gate open. Returns `None` if the
    /// gate has closed. Otherwise the owner publishes the record, and calls [`StreamSet::end_draw`].
    #[inline]
    pub(crate) fn begin_draw(&self, stream: ShardId, epoch: Epoch) -> Option<Stamp> {
        let gate = &self.uses[stream.0 as usize].gate;
        if !gate.is_open_in(epoch) {
            return None;
        }
        gate.is_drawing.store(true, Ordering::Relaxed);
        let timestamp = self.draw();
        if !gate.is_open_in(epoch) {
            self.end_draw(stream);
            return None;
        }
        Some(Stamp::new(epoch, timestamp))
    }

    #[inline]
    pub(crate) fn end_draw(&self, stream: ShardId) {
        self.uses[stream.0 as usize].gate.is_drawing.store(false, Ordering::Release);
    }

    /// Stamps the record for which [`StreamSet::begin_draw`] has returned nothing, and lets `publish` publish it.
    #[cold]
    pub(crate) fn publish_locked(
        &self,
        stream: ShardId,
        epoch: Epoch,
        publish: impl FnOnce(Stamp),
    ) -> Result<Stamp, SubmitRefusal> {
        let at = stream.0 as usize;
        self.with_port(at, |entries| {
            if !entries.buffer.is_open_in(epoch) {
                return Err(SubmitRefusal::NotLeading);
            }
            // Earlier records may wait for their resubmission. The node then rejects this record, too.
            self.activate(at);
            let stamp = Stamp::new(epoch, self.draw());
            publish(stamp);
            self.poll_ring(at, entries);
            Ok(stamp)
        })
    }

    /// Closes a gate. The caller holds the lock of the stream's port.
    pub(super) fn close_gate(&self, stream: usize) {
        if self.uses[stream].gate.is_open() {
            self.uses[stream].gate.epoch.store(CLOSED, Ordering::Relaxed);
            // With a weaker ordering, the compiler drops an addition of 0 on x86, and later loads pass the store.
            self.clock.fetch_add(0, Ordering::SeqCst);
        }
    }

    #[inline]
    pub(super) fn poll_ring(&self, stream: usize, entries: &mut PortEntries<P>) {
        if let Some(records) = entries.rings.get_mut(&stream) {
            self.poll_records(stream, records, &mut entries.buffer);
        }
    }

    #[inline]
    pub(super) fn poll_records(
        &self,
        stream: usize,
        records: &mut OwnedRecords<P::Ring>,
        buffer: &mut StreamBuffer<P>,
    ) {
        let used = &self.uses[stream];
        if let Some(last) = records.poll(buffer) {
            used.last.fetch_max(last.0, Ordering::Relaxed);
            used.notices.store(0, Ordering::Relaxed);
        }
        let is_open = buffer.epoch().is_some_and(|epoch| buffer.is_open_in(epoch));
        if !is_open || records.has_rejected() || records.ring.has_ended() {
            self.close_gate(stream);
        }
    }

    /// Whether a notice through the port cannot overtake a record of the stream's ring: a record up to a clock that the
    /// caller has read before, or any record if the gate is closed.
    pub(super) fn may_pass_ring(&self, stream: usize, entries: &mut PortEntries<P>) -> bool {
        let is_drawing = self.uses[stream].gate.is_drawing.load(Ordering::Acquire);
        self.poll_ring(stream, entries);
        !is_drawing && entries.rings.get(&stream).is_none_or(|records| records.is_consumed(entries.buffer.epoch()))
    }
}
