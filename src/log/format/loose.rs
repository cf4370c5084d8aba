//! Finds the whole entries that are left in damaged batches.
//!
//! No batch's checksum confirms such a *loose* entry. It may be a part of a lost record's payload, or come from a block
//! that the disk has misplaced. A node therefore uses a loose entry only if no peer has a copy. The search also rejects
//! records that do not end like a batch, or that stand beside the header of another log.

use alloc::vec::Vec;
use core::ops::Range;

use crate::limits::{BLOCK_BYTES_MAX, RECORD_ALIGN_BYTES};
use crate::log::format::batch::{BLOCK_BYTES_MIN, BatchHeader, HEADER_BYTES};
use crate::log::format::record::{self, RecordError, RecordHeader, RecordRef};
use crate::log::identity::LogIdentity;
use crate::log::shards::disk_extent::ReadRegion;
use crate::log::shards::memory_extent::LogPosition;

/// Consecutive whole records.
struct RecordChain<'a> {
    /// The entries among them.
    entries: Vec<(LogPosition, RecordRef<'a>)>,
    end: LogPosition,
    /// Whether the region ends within the next record.
    is_cut_off: bool,
}

impl<'a> ReadRegion<'a> {
    /// Passes each whole entry that begins within `places` to `visit`, with its position. Batches of an incarnation
    /// before `incarnation` do not count: a start has cut them off.
    pub(in crate::log) fn each_loose_entry(
        &self,
        identity: &LogIdentity,
        (places, incarnation): (Range<LogPosition>, u32),
        mut visit: impl FnMut(LogPosition, RecordRef<'a>),
    ) {
        let mut place = places.start;
        while place < places.end && !self.bytes_from(place).is_empty() {
            let header = self.own_header(identity, place);
            let is_batch = header.is_some();
            let begin = if is_batch { place.plus(HEADER_BYTES) } else { place };
            if !is_batch && !may_be_record(self.bytes_from(place)) {
                place = place.plus(RECORD_ALIGN_BYTES);
                continue;
            }
            let chain = self.chain_from(begin, places.end);
            let is_plausible = || {
                !self.follows_other_header(identity, begin, incarnation)
                    && self.ends_like_batch(identity, &chain, places.end)
            };
            if header.map_or_else(is_plausible, |header| header.incarnation >= incarnation) {
                for (at, entry) in chain.entries {
                    visit(at, entry);
                }
            }
            place = chain.end.max(place.plus(RECORD_ALIGN_BYTES));
        }
    }

    fn chain_from(&self, mut place: LogPosition, end: LogPosition) -> RecordChain<'a> {
        let mut entries = Vec::new();
        let is_cut_off = loop {
            match record::decode(self.bytes_from(place)) {
                Ok((record, span_bytes)) if place < end => {
                    let is_entry = record.header.is_entry() && record.header.has_possible_id();
                    entries.extend(is_entry.then_some((place, record)));
                    place = place.plus(span_bytes);
                }
                found => break matches!(found, Ok(_) | Err(RecordError::Truncated)),
            }
        };
        RecordChain { entries, end: place, is_cut_off }
    }

    /// Returns whether the header of a batch that may not count stands right before this position. A misplaced batch of
    /// this very log counts: its last record may end like the record that it has overwritten, and whole entries follow.
    fn follows_other_header(&self, identity: &LogIdentity, place: LogPosition, incarnation: u32) -> bool {
        let before = place.offset.checked_sub(HEADER_BYTES as u32).map(|offset| LogPosition { offset, ..place });
        before.and_then(|before| BatchHeader::sealed(self.bytes_from(before))).is_some_and(|header| {
            let is_own = identity.owns(&header) && identity.log_id.is_some() && header.log_id() == identity.log_id;
            !is_own || header.incarnation < incarnation
        })
    }

    /// Returns whether padding follows the records, and then no header of another log.
    fn ends_like_batch(&self, identity: &LogIdentity, chain: &RecordChain<'_>, end: LogPosition) -> bool {
        if chain.is_cut_off || chain.end >= end {
            return true;
        }
        let rest = self.bytes_from(chain.end);
        let zeros = rest.iter().take(BLOCK_BYTES_MAX).take_while(|byte| **byte == 0).count();
        let padding_bytes = chain.end.offset.next_multiple_of(BLOCK_BYTES_MIN as u32) - chain.end.offset;
        let next = BatchHeader::sealed(&rest[zeros - zeros % RECORD_ALIGN_BYTES..]);
        let is_own = |header: BatchHeader| identity.owns(&header) && identity.has_id_of(&header);
        zeros >= padding_bytes as usize && next.is_none_or(is_own)
    }
}

/// Rules out most positions without computing a checksum.
fn may_be_record(bytes: &[u8]) -> bool {
    let header = bytes.get(..size_of::<RecordHeader>()).map(bytemuck::pod_read_unaligned::<RecordHeader>);
    header.is_some_and(|header| header.reserved == 0 && header.kind().is_some())
}
