//! Shared memory between a thread of a transaction engine and a lane on the same host. One ring carries submits and the
//! other completions, without a system call for either.
//!
//! Each ring has one producer and one consumer. A record has at most half the ring's length, begins at a cache line,
//! and never wraps. A padding record fills what is left before the end of the ring.
//!
//! ```text
//! 0 length    u32  payload bytes; highest bit: padding; 0: no record yet
//! 4 position  u32  the record's position in lines, lower 32 bits; detects headers of earlier rounds
//! 8 payload
//! ```
//! The producer publishes a record by storing its header last, with release ordering, and the consumer polls that
//! header. A short record and its signal thus share one cache line, and no shared index moves between cores. Aeron's
//! one-to-one ring buffer works the same way.
//!
//! The next header must be clear before a record is published, because it may hold bytes of an earlier round. The
//! producer clears a few lines ahead after each publish, so the next record finds them in this core's cache. It reads
//! the consumer's position, which has its own cache line, only if the ring looks full.
//!
//! The other end may be another process that writes anything at any time. Every word from it is read once and checked
//! before use. An impossible value ends the attachment with [`Corrupt`] and never causes an access outside the ring.
//! Record bytes may change while they are in the ring, so they are copied once and only the copy is checked and used.
//! If an engine modifies a published record, it gets the answer `Invalid`.
//!
//! [`LaneEnd`] and [`EngineEnd`] are the two ends of an attachment. [`wake`] wakes a sleeping end, `doorbell` signals
//! submits to idle rings, `transport` serves all attachments of a lane, and `shared` maps memory into two processes.
#![allow(unsafe_code, reason = "decides which end may access which bytes of a ring")]

#[cfg(feature = "client")]
pub mod attach;
#[cfg(feature = "client")]
mod caller_event;
#[cfg_attr(not(feature = "client"), allow(dead_code, reason = "no transport is built"))]
pub(crate) mod doorbell;
#[cfg(all(test, loom))]
mod loom_tests;
mod memory;
#[cfg(feature = "client")]
pub mod shared;
#[cfg(all(test, not(loom)))]
mod tests;
#[cfg_attr(not(feature = "client"), allow(dead_code, reason = "no transport is built"))]
pub(crate) mod trace;
#[cfg(feature = "client")]
pub mod transport;
pub mod wake;

use alloc::sync::Arc;
use core::ptr::NonNull;
use core::sync::atomic::Ordering;

use self::doorbell::Doorbell;
pub use self::memory::RingRegion;
use self::memory::{RingKind, RingLines};
use crate::limits::{RING_BYTES_MAX, RING_BYTES_MIN};
use crate::types::SharedBytes;

/// Alignment of records: a cache line.
pub(crate) const LINE_BYTES: usize = 64;

/// Size of a record's header.
pub const HEADER_BYTES: usize = 8;

/// Lines after the last record whose headers are cleared in advance, once the consumer has released them.
const LINES_AHEAD: u64 = 4;

/// Bit of a header's length that marks padding: the next record is at the start of the ring.
const PADDING: u32 = 1 << 31;

/// The sizes of an attachment's rings, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RingSizes {
    /// Size of the submit ring.
    pub submit_bytes: usize,
    /// Size of the completion ring. The reply to a read must fit into half of it.
    pub completion_bytes: usize,
}

impl RingSizes {
    /// Whether both sizes are powers of two from [`RING_BYTES_MIN`] to [`RING_BYTES_MAX`].
    pub fn are_valid(self) -> bool {
        [self.submit_bytes, self.completion_bytes]
            .iter()
            .all(|bytes| bytes.is_power_of_two() && (RING_BYTES_MIN..=RING_BYTES_MAX).contains(bytes))
    }
}

impl Default for RingSizes {
    /// Rings for the longest entry and the longest reply.
    fn default() -> RingSizes {
        RingSizes { submit_bytes: 4 << 20, completion_bytes: 4 << 20 }
    }
}

/// Reason why a producer cannot reserve a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReserveError {
    /// The ring is full until the consumer releases records.
    #[error("the ring is full; retry when its consumer has taken records")]
    Full,
    /// The length is 0 or exceeds [`Producer::len_max`].
    #[error("the record is empty, or too long for the ring")]
    InvalidLength,
    /// The consumer's position is impossible.
    #[error(transparent)]
    Corrupt(Corrupt),
}

/// An impossible value from the other end. The attachment must end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Corrupt {
    /// A header whose length exceeds the ring or whose position is wrong.
    #[error("invalid record header in the ring: {0:#018x}")]
    Header(u64),
    /// A consumer position beyond the last published record, or behind an earlier one.
    #[error("invalid consumer position in the ring: {0}")]
    Consumed(u64),
}

/// The writing end of a ring. Positions count bytes from the start and never wrap.
#[derive(Debug)]
pub struct Producer {
    lines: RingLines,
    position: u64,
    consumed: u64,
    /// Every line from `position` to here begins with a clear header.
    cleared: u64,
    /// End of the bytes that an unpublished record may have overwritten.
    written: u64,
}

/// Room for one record. Dropping it without [`ReservedRecord::publish`] discards the record.
#[derive(Debug)]
pub struct ReservedRecord<'a> {
    producer: &'a mut Producer,
    len_bytes: usize,
}

/// The reading end of a ring.
#[derive(Debug)]
pub struct Consumer {
    lines: RingLines,
    position: u64,
    /// Length of the last peeked record with its header, or 0.
    peeked_span: u64,
}

fn span_of(len_bytes: usize) -> u64 {
    (HEADER_BYTES + len_bytes).next_multiple_of(LINE_BYTES) as u64
}

/// Header of a record at `position`. `len` may include [`PADDING`].
fn header_word(position: u64, len: u32) -> u64 {
    u64::from((position / LINE_BYTES as u64) as u32) << 32 | u64::from(len)
}

impl Producer {
    fn new(lines: RingLines) -> Producer {
        // New memory is zeroed, so its headers are clear.
        let cleared = LINES_AHEAD * LINE_BYTES as u64;
        Producer { lines, position: 0, consumed: 0, cleared, written: 0 }
    }

    /// Returns the length of the longest record, in bytes.
    pub fn len_max(&self) -> usize {
        self.lines.len_bytes() / 2 - HEADER_BYTES
    }

    /// Reserves room for a record of `len_bytes`.
    #[inline(always)]
    pub fn reserve(&mut self, len_bytes: usize) -> Result<ReservedRecord<'_>, ReserveError> {
        if !(1..=self.len_max()).contains(&len_bytes) {
            return Err(ReserveError::InvalidLength);
        }
        let (span, rest) = (span_of(len_bytes), (self.lines.len_bytes() - self.at()) as u64);
        let padding = if span <= rest { 0 } else { rest };
        // One line more, because the next header is cleared before the record is published.
        let end = self.position + padding + span + LINE_BYTES as u64;
        let capacity = self.lines.len_bytes() as u64;
        if end > self.consumed + capacity {
            self.refresh_consumed().map_err(ReserveError::Corrupt)?;
            if end > self.consumed + capacity {
                return Err(ReserveError::Full);
            }
        }
        if padding > 0 {
            self.publish(padding, PADDING | (padding as u32 - HEADER_BYTES as u32));
            self.clear_ahead();
        }
        Ok(ReservedRecord { producer: self, len_bytes })
    }

    fn at(&self) -> usize {
        offset(&self.lines, self.position)
    }

    #[cold]
    fn refresh_consumed(&mut self) -> Result<(), Corrupt> {
        let taken = self.lines.consumed().load(Ordering::Acquire);
        let is_possible = (self.consumed..=self.position).contains(&taken);
        if !is_possible || !taken.is_multiple_of(LINE_BYTES as u64) {
            return Err(Corrupt::Consumed(taken));
        }
        self.consumed = taken;
        Ok(())
    }

    #[inline]
    fn publish(&mut self, span: u64, len: u32) {
        let next = self.position + span;
        // A longer record that was discarded may have left bytes where the next headers are expected.
        if self.cleared <= next || self.written > next {
            self.cleared = next;
            self.clear_line();
        }
        self.lines.header(self.at()).store(header_word(self.position, len), Ordering::Release);
        (self.position, self.written) = (next, next);
    }

    /// Clears headers for the next records, as far as the consumer has released the lines.
    #[inline]
    fn clear_ahead(&mut self) {
        let free = self.consumed + self.lines.len_bytes() as u64;
        let until = free.min(self.position + LINES_AHEAD * LINE_BYTES as u64);
        while self.cleared < until {
            self.clear_line();
        }
    }

    #[inline]
    fn clear_line(&mut self) {
        self.lines.header(offset(&self.lines, self.cleared)).store(0, Ordering::Relaxed);
        self.cleared += LINE_BYTES as u64;
    }

    /// Returns the start of the reserved payload, and marks it as written.
    #[inline]
    fn payload_ptr(&mut self, len_bytes: usize) -> NonNull<u8> {
        self.written = self.written.max(self.position + span_of(len_bytes));
        let at = self.at();
        self.lines.payload_ptr(at, len_bytes)
    }
}

fn offset(lines: &RingLines, position: u64) -> usize {
    (position & (lines.len_bytes() as u64 - 1)) as usize
}

impl ReservedRecord<'_> {
    /// Copies `bytes` into the record at offset `at`.
    ///
    /// # Panics
    /// If the bytes do not fit.
    #[inline]
    pub fn write(&mut self, at: usize, bytes: &[u8]) {
        let fits = at <= self.len_bytes && bytes.len() <= self.len_bytes - at;
        assert!(fits, "{} bytes at {at} of a record of {}", bytes.len(), self.len_bytes);
        let room = self.producer.payload_ptr(self.len_bytes);
        // SAFETY: the bounds were just checked. Only this producer writes, to an unpublished record in memory that
        // `reserve` found released. There are no references into a ring, so the source does not overlap.
        unsafe { room.add(at).copy_from_nonoverlapping(NonNull::from(bytes).cast(), bytes.len()) }
    }

    /// Returns the payload, which holds arbitrary bytes until it is written.
    #[inline]
    pub fn bytes(&mut self) -> SharedBytes<'_> {
        let room = self.producer.payload_ptr(self.len_bytes);
        // SAFETY: the memory belongs to this producer, which stays borrowed.
        unsafe { SharedBytes::new(room, self.len_bytes) }
    }

    /// Returns the start of the payload, for writers in other languages. They may write until the record is published
    /// or another one is reserved. To publish the record, reserve the same length again.
    #[inline]
    pub fn into_ptr(self) -> NonNull<u8> {
        self.producer.payload_ptr(self.len_bytes)
    }

    /// Makes the record visible to the consumer.
    #[inline]
    pub fn publish(self) {
        self.publish_then(|| {});
    }

    /// Publishes the record, and calls `signal` before the next lines are cleared. A fence in `signal` would otherwise
    /// wait until these lines have come from memory.
    #[inline]
    fn publish_then(self, signal: impl FnOnce()) {
        self.producer.publish(span_of(self.len_bytes), self.len_bytes as u32);
        signal();
        self.producer.clear_ahead();
    }
}

impl Consumer {
    fn new(lines: RingLines) -> Consumer {
        Consumer { lines, position: 0, peeked_span: 0 }
    }

    /// Returns the oldest record, without a copy. It stays in the ring until [`Consumer::advance`].
    #[inline]
    pub fn peek(&mut self) -> Result<Option<SharedBytes<'_>>, Corrupt> {
        loop {
            let at = offset(&self.lines, self.position);
            let found = self.lines.header(at).load(Ordering::Acquire);
            if found as u32 == 0 {
                return Ok(None);
            }
            let len = found as u32 & !PADDING;
            let (span, rest) = (span_of(len as usize), (self.lines.len_bytes() - at) as u64);
            if found != header_word(self.position, found as u32) || len == 0 || span > rest {
                return Err(Corrupt::Header(found));
            }
            self.peeked_span = span;
            if found as u32 & PADDING == 0 {
                // SAFETY: this is the only consumer, and it has read the header with acquire ordering. `advance`, which
                // releases the record, cannot be called while the bytes are borrowed.
                return Ok(Some(unsafe { self.lines.bytes(at, len as usize) }));
            }
            // Padding reaches the end of the ring, and never fills the whole ring.
            if span != rest || at == 0 {
                return Err(Corrupt::Header(found));
            }
            self.advance();
        }
    }

    /// Whether there is a record, valid or not.
    #[inline]
    pub fn has_record(&self) -> bool {
        self.lines.header(offset(&self.lines, self.position)).load(Ordering::Acquire) as u32 != 0
    }

    /// Releases the last peeked record to the producer.
    #[inline]
    pub fn advance(&mut self) {
        self.position += core::mem::take(&mut self.peeked_span);
        self.lines.consumed().store(self.position, Ordering::Release);
    }
}

/// The lane's end of an attachment.
#[derive(Debug)]
pub struct LaneEnd {
    /// Submits from the engine.
    pub submits: Consumer,
    /// Replies to the engine.
    pub completions: Producer,
    region: Arc<RingRegion>,
}

/// The engine's end of an attachment. Only one thread may use it at a time.
#[derive(Debug)]
pub struct EngineEnd {
    /// Submits to the lane.
    pub submits: Producer,
    /// Replies from the lane.
    pub completions: Consumer,
    region: Arc<RingRegion>,
    doorbell: Option<Doorbell>,
}

/// Returns both ends of a region, for use within one process.
pub fn pair(region: RingRegion) -> (EngineEnd, LaneEnd) {
    let region = Arc::new(region);
    (EngineEnd::new(Arc::clone(&region)), LaneEnd::new(region))
}

impl LaneEnd {
    /// The lane's end of a region that it shares with another process.
    pub fn from_memory(region: RingRegion) -> LaneEnd {
        LaneEnd::new(Arc::new(region))
    }

    fn new(region: Arc<RingRegion>) -> LaneEnd {
        LaneEnd {
            submits: Consumer::new(RingLines::new(Arc::clone(&region), RingKind::Submits)),
            completions: Producer::new(RingLines::new(Arc::clone(&region), RingKind::Completions)),
            region,
        }
    }
}

impl EngineEnd {
    /// The engine's end of a region that it shares with another process.
    pub fn from_memory(region: RingRegion) -> EngineEnd {
        EngineEnd::new(Arc::new(region))
    }

    fn new(region: Arc<RingRegion>) -> EngineEnd {
        EngineEnd {
            submits: Producer::new(RingLines::new(Arc::clone(&region), RingKind::Submits)),
            completions: Consumer::new(RingLines::new(Arc::clone(&region), RingKind::Completions)),
            region,
            doorbell: None,
        }
    }
}
