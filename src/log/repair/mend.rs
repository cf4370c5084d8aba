//! Restores the bytes of a damaged batch in memory, as far as the batch's own checksums allow.
//!
//! A wrong CRC32C tells which byte was changed, if only one was. That restores what no peer has: headers of batches,
//! votes and bases. Noise can look like such a change, the more likely the longer the data is. The payload of an entry
//! that may still count is therefore never corrected here: [`crate::log::repair`] gets it from a peer.

use alloc::vec::Vec;
use core::ops::Range;

use crate::io::{DiskError, SegmentSource};
use crate::log::format::batch::{BLOCK_BYTES_MIN, BatchHeader, DecodedHeader, HEADER_BYTES, MAGIC, extend_digest};
use crate::log::format::record::{self, RecordError, RecordHeader, RecordKind, RecordRef};
use crate::log::identity::LogIdentity;
use crate::log::open::scan::{ScanPosition, Scanner};
use crate::types::crc32c;

/// The polynomial of CRC32C, reflected.
const POLYNOMIAL: u32 = 0x82F6_3B78;

/// Undoes the shift of a CRC's register by one byte, for each value of the register's highest byte.
const UNSHIFT: [u32; 256] = {
    let mut table = [0; 256];
    let mut step = 0;
    while step < 256 * 8 {
        let value = if step % 8 == 0 { (step as u32 / 8) << 24 } else { table[step / 8] };
        table[step / 8] = if value >> 31 == 0 { value << 1 } else { ((value ^ POLYNOMIAL) << 1) | 1 };
        step += 1;
    }
    table
};

/// A batch whose headers are all as they were written.
#[derive(Debug)]
pub(in crate::log) struct MendedBatch {
    pub(in crate::log) header: BatchHeader,
    /// Number of headers, paddings and short payloads that were corrected.
    pub(in crate::log) corrected: u32,
    /// Records whose payload is still damaged, and their offsets in the batch.
    pub(in crate::log) damaged: Vec<(usize, RecordHeader)>,
    /// All records, and their offsets in the batch.
    pub(in crate::log) records: Vec<(usize, RecordHeader)>,
}

/// Returns each position and mask for which a change of one byte explains the difference between two checksums.
fn explanations(len_bytes: usize, difference: u32) -> impl Iterator<Item = (usize, u8)> {
    let mut register = difference;
    (0..len_bytes).rev().filter_map(move |at| {
        register = (register << 8) ^ UNSHIFT[(register >> 24) as usize];
        Some((at, u8::try_from(register).ok()?))
    })
}

/// Applies the change if there is exactly one. Returns whether it did.
fn apply_only(bytes: &mut [u8], mut changes: impl Iterator<Item = (usize, u8)>) -> bool {
    let (Some((at, mask)), None) = (changes.next(), changes.next()) else { return false };
    bytes[at] ^= mask;
    true
}

/// Corrects one byte of the header of a batch or a record. Returns whether it had to, or `None` if more is damaged.
fn correct_header(header: &mut [u8; HEADER_BYTES]) -> Option<bool> {
    let stored: u32 = bytemuck::pod_read_unaligned(&header[..4]);
    let difference = stored ^ crc32c(&header[4..]);
    if difference == 0 {
        return Some(false);
    }
    let in_fields = explanations(HEADER_BYTES - 4, difference).map(|(at, mask)| (at + 4, mask));
    let masks = difference.to_le_bytes().into_iter().enumerate();
    let in_checksum = masks.filter(|&(at, mask)| u32::from(mask) << (8 * at) == difference);
    apply_only(header, in_fields.chain(in_checksum)).then_some(true)
}

/// Corrects one bit of a payload that fails its checksum. Returns whether it did.
pub(in crate::log) fn correct_payload(payload: &mut [u8], payload_crc: u32) -> bool {
    let changes = explanations(payload.len(), payload_crc ^ crc32c(payload));
    apply_only(payload, changes.filter(|(_, mask)| mask.is_power_of_two()))
}

/// Decodes the header of a batch of this log at the front of `block`, even if one of its bytes is damaged.
pub(in crate::log) fn decode_header(block: &[u8], identity: &LogIdentity, at: ScanPosition) -> Option<BatchHeader> {
    let mut bytes = *block.first_chunk::<HEADER_BYTES>()?;
    let found: BatchHeader = bytemuck::pod_read_unaligned(&bytes);
    if (found.magic ^ MAGIC).count_ones() > u8::BITS {
        return None;
    }
    correct_header(&mut bytes)?;
    match BatchHeader::decode(&bytes, identity, at.segment, at.offset) {
        DecodedHeader::Ours(header) => Some(header),
        _ => None,
    }
}

/// Returns the distance in bytes from the beginning of a batch to the end of its last record.
pub(in crate::log) fn record_end(header: &BatchHeader) -> usize {
    HEADER_BYTES + header.len_bytes as usize
}

/// Returns the offsets in its segment that a batch's header and records take.
pub(in crate::log) fn offsets(header: &BatchHeader) -> Range<u32> {
    header.offset..header.offset + record_end(header) as u32
}

/// Returns whether a later process has written a batch into this batch, which was torn in a crash. Restoring the torn
/// batch would destroy the later batch. `bytes` begin with the header, and are whole blocks.
pub(in crate::log) fn is_overwritten(header: &BatchHeader, bytes: &[u8], identity: &LogIdentity) -> bool {
    let blocks = bytes.chunks(BLOCK_BYTES_MIN).take(record_end(header).div_ceil(BLOCK_BYTES_MIN));
    let offsets = (u64::from(header.offset)..).step_by(BLOCK_BYTES_MIN);
    blocks.zip(offsets).any(|(block, offset)| {
        let inner = decode_header(block, identity, ScanPosition { segment: header.segment.into(), offset });
        inner.is_some_and(|inner| inner.incarnation > header.incarnation)
    })
}

/// Corrects the batch at the front of `bytes`. Returns `None` unless the result has exactly the headers that were
/// written. The bytes are then of no use.
pub(in crate::log) fn mend_batch(header: BatchHeader, bytes: &mut [u8]) -> Option<MendedBatch> {
    let bytes = bytes.get_mut(..record_end(&header))?;
    let is_header_damaged = bytes[..HEADER_BYTES] != *bytemuck::bytes_of(&header);
    bytes[..HEADER_BYTES].copy_from_slice(bytemuck::bytes_of(&header));
    let mut mended =
        MendedBatch { header, corrected: is_header_damaged.into(), damaged: Vec::new(), records: Vec::new() };
    let mut digest = 0;
    let mut at = HEADER_BYTES;
    while at < bytes.len() {
        let rest = &mut bytes[at..];
        mended.corrected += u32::from(correct_header(rest.first_chunk_mut()?)?);
        let (record, span_bytes) = record::decode_header(rest).ok()?;
        let (payload, padding) = rest[size_of::<RecordHeader>()..span_bytes].split_at_mut(record.len_bytes as usize);
        mended.corrected += u32::from(padding.iter().any(|byte| *byte != 0));
        padding.fill(0);
        if crc32c(payload) != record.payload_crc {
            // These payloads are short, and a log cannot open without them.
            let is_state = matches!(record.kind(), Some(RecordKind::Base | RecordKind::Members));
            if is_state && correct_payload(payload, record.payload_crc) {
                mended.corrected += 1;
            } else {
                mended.damaged.push((at, record));
            }
        }
        mended.records.push((at, record));
        digest = extend_digest(digest, record.header_crc);
        at += span_bytes;
    }
    (digest == header.records_crc).then_some(mended)
}

/// Decodes the records of a mended batch. Their payloads are not checked.
pub(in crate::log) fn unchecked_records(mut rest: &[u8]) -> impl Iterator<Item = Result<RecordRef<'_>, RecordError>> {
    core::iter::from_fn(move || {
        let (header, span_bytes) = record::decode_header(rest).ok()?;
        let payload = &rest[size_of::<RecordHeader>()..][..header.len_bytes as usize];
        rest = &rest[span_bytes..];
        Some(Ok(RecordRef { header, payload }))
    })
}

impl<D: SegmentSource> Scanner<'_, D> {
    /// Returns the next batch and its mended bytes, if all its headers can be restored.
    pub(in crate::log) fn mend_next(&mut self) -> Result<Option<(MendedBatch, Vec<u8>)>, DiskError> {
        let Some(header) = self.next_header()? else { return Ok(None) };
        let mut bytes = self.bytes(header.segment.into(), header.offset.into(), header.span_bytes())?.to_vec();
        Ok(mend_batch(header, &mut bytes).map(|mended| (mended, bytes)))
    }

    /// Returns the header of the next batch, even if one of its bytes is damaged.
    pub(in crate::log) fn next_header(&mut self) -> Result<Option<BatchHeader>, DiskError> {
        let here = self.next;
        let elsewhere = self.other_positions(here).filter(|_| here.offset > 0);
        let mut newest: Option<BatchHeader> = None;
        for there in core::iter::once(here).chain(elsewhere) {
            // A crash may have left a torn batch that follows the previous batch, too.
            if let Some(header) = self.header_at(there)?
                && self.may_come_next(&header)
                && newest.is_none_or(|newest| header.incarnation > newest.incarnation)
            {
                newest = Some(header);
            }
        }
        match newest {
            Some(header) if self.is_bypassed(&header)? => Ok(None),
            _ => Ok(newest),
        }
    }

    /// Returns whether a later process has written between the last good batch and this batch. A start has then cut
    /// this batch off, and its replacement is lost.
    fn is_bypassed(&mut self, header: &BatchHeader) -> Result<bool, DiskError> {
        let mut at = self.next;
        let end =
            if at.segment == u64::from(header.segment) { header.offset.into() } else { self.disk.segment_bytes() };
        while at.offset < end {
            if self.header_at(at)?.is_some_and(|earlier| earlier.incarnation > header.incarnation) {
                return Ok(true);
            }
            at.offset += BLOCK_BYTES_MIN as u64;
        }
        Ok(false)
    }

    /// Returns the header of a batch of this log at this position, even if one of its bytes is damaged.
    pub(in crate::log) fn header_at(&mut self, at: ScanPosition) -> Result<Option<BatchHeader>, DiskError> {
        let size = self.disk.segment_bytes();
        if !self.segments.contains(&at.segment) || at.offset + BLOCK_BYTES_MIN as u64 > size {
            return Ok(None);
        }
        let identity = self.identity;
        let header = decode_header(self.bytes(at.segment, at.offset, BLOCK_BYTES_MIN)?, &identity, at);
        Ok(header.filter(|header| at.offset + header.span_bytes() as u64 <= size))
    }

    fn may_come_next(&self, header: &BatchHeader) -> bool {
        match &self.previous {
            Some(previous) => header.follows(previous) && header.version >= previous.version,
            None => header.segment > 0 || header.follows(&BatchHeader::default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::random::Random;

    fn sealed_header() -> [u8; HEADER_BYTES] {
        bytemuck::cast(BatchHeader { magic: MAGIC, sequence: 7, ..BatchHeader::default() }.seal())
    }

    #[test]
    fn every_change_of_one_byte_of_a_header_is_undone() {
        for at in 0..HEADER_BYTES {
            for mask in 1..=u8::MAX {
                let mut header = sealed_header();
                header[at] ^= mask;
                assert_eq!((correct_header(&mut header), header), (Some(true), sealed_header()), "{mask} at {at}");
            }
        }
    }

    #[test]
    fn noise_is_not_corrected() {
        let mut random = Random::new(1);
        for _ in 0..1000 {
            let mut header = sealed_header();
            header[40..].fill_with(|| random.below(256) as u8);
            assert_eq!(correct_header(&mut header), None);
            assert!(!correct_payload(&mut header, crc32c(&sealed_header())));
        }
    }
}
