//! A submit ring that keeps its records after the lane has consumed them, until the engine releases them.
//!
//! The ring has a second reader in the engine. It finds the records as the lane does, by their headers, so the producer
//! tells it nothing. The producer gets its room from this reader, and not from the lane.
#![allow(unsafe_code, reason = "decides which end may access which bytes of a ring")]

use alloc::sync::Arc;
use core::sync::atomic::Ordering;

use super::memory::{RingKind, RingLines};
use super::{Corrupt, EngineEnd, PADDING, Producer, header_word, offset, span_of};
use crate::types::SharedBytes;

/// The engine's reader of its own submit ring.
#[derive(Debug)]
pub(crate) struct RetainedSubmits {
    lines: RingLines,
    lane_lines: RingLines,
    /// The position of the next header.
    position: u64,
    /// The end of the last record that was found. Padding may follow it.
    found: u64,
    released: u64,
}

/// The place of a record in a ring.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetainedRecord {
    position: u64,
    len_bytes: usize,
}

impl RetainedRecord {
    fn end(self) -> u64 {
        self.position + span_of(self.len_bytes)
    }
}

impl EngineEnd {
    /// Lets an unused end retain its submits. Returns their reader, and a second end for the completions. This end
    /// must then read no completions, and the second end must not submit.
    pub(crate) fn retain_submits(&mut self) -> (RetainedSubmits, EngineEnd) {
        assert_eq!(self.submits.position, 0, "nothing was submitted");
        let lines = RingLines::new(Arc::clone(&self.region), RingKind::RetainedSubmits);
        let lane_lines = core::mem::replace(&mut self.submits, Producer::new(lines.clone())).lines;
        let retained = RetainedSubmits { lines, lane_lines, position: 0, found: 0, released: 0 };
        (retained, EngineEnd::new(Arc::clone(&self.region)))
    }
}

impl RetainedSubmits {
    /// Returns the next published record.
    #[inline]
    pub(crate) fn find_next(&mut self) -> Result<Option<RetainedRecord>, Corrupt> {
        loop {
            let at = offset(&self.lines, self.position);
            let header = self.lines.header(at).load(Ordering::Acquire);
            if header as u32 == 0 {
                return Ok(None);
            }
            let record = RetainedRecord { position: self.position, len_bytes: (header as u32 & !PADDING) as usize };
            let fits = span_of(record.len_bytes) <= (self.lines.len_bytes() - at) as u64;
            if header != header_word(self.position, header as u32) || !fits {
                return Err(Corrupt::Header(header));
            }
            self.position = record.end();
            if header as u32 & PADDING == 0 {
                self.found = self.position;
                return Ok(Some(record));
            }
        }
    }

    /// Returns the payload of a record that this reader has found.
    ///
    /// # Panics
    /// If the record was released.
    #[inline]
    pub(crate) fn bytes(&self, record: RetainedRecord) -> SharedBytes<'_> {
        assert!(self.released <= record.position && record.end() <= self.found, "the record is retained");
        // SAFETY: `find_next` has read the header with acquire ordering. The producer does not write there before
        // `release`, which cannot be called while the bytes are borrowed.
        unsafe { self.lines.bytes(offset(&self.lines, record.position), record.len_bytes) }
    }

    /// Whether the lane has consumed all records that were found.
    #[inline]
    pub(crate) fn is_consumed(&self) -> bool {
        self.lane_lines.consumed().load(Ordering::Acquire) >= self.found
    }

    /// Lets the producer overwrite a record and all records before it. The lane must have answered them.
    #[inline]
    pub(crate) fn release(&mut self, record: RetainedRecord) {
        self.released = record.end();
        self.lines.consumed().store(self.released, Ordering::Release);
    }
}
