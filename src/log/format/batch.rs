//! Header of a batch: encoding and checks. [The log's docs](crate::log) show its fields.

use bytemuck::{Pod, Zeroable};

use crate::limits::{BATCH_BYTES_MAX, BLOCK_BYTES_MAX, LOG_FORMAT_VERSION, RECORD_ALIGN_BYTES, RECORD_HEADER_BYTES};
use crate::log::format::record::{self, RecordError};
use crate::log::identity::LogIdentity;
use crate::types::{crc32c, crc32c_append};

pub(in crate::log) const HEADER_BYTES: usize = 64;

pub(in crate::log) const MAGIC: u32 = u32::from_le_bytes(*b"PLMB");

/// Newest format version that this build reads.
pub(in crate::log) const VERSION: u8 = LOG_FORMAT_VERSION;

/// No log reaches this sequence. A log may begin with any sequence after a hole, and its readers add to it.
const SEQUENCE_MAX: u64 = 1 << 62;

/// Version of a log that begins with segment 0 and holds no bases.
pub(in crate::log) const WHOLE_LOG: u8 = 1;

/// Version of a log that overwrites its oldest segments, and of its later batches.
pub(in crate::log) const CIRCULAR_LOG: u8 = 2;

/// Version of a circular log from its first rewritten entry on.
pub(in crate::log) const REWRITTEN_LOG: u8 = crate::limits::REWRITTEN_LOG_VERSION;

/// Version of a log from the first entry of a writer on. Only records of a writer may follow that entry.
pub(in crate::log) const NUMBERED_LOG: u8 = crate::limits::NUMBERED_LOG_VERSION;

/// Version of a log that may hold bundles.
pub(in crate::log) const BUNDLED_LOG: u8 = crate::limits::BUNDLED_LOG_VERSION;

/// Smallest block of any disk. Batches begin at multiples of it on every disk.
pub(in crate::log) const BLOCK_BYTES_MIN: usize = 512;

/// Bytes kept free at the end of the last segment for votes and no-ops, so that a full log still elects: a thousand
/// times with blocks of 4 KiB. Small segments keep a quarter of their length.
pub(in crate::log) const VOTE_RESERVE_BYTES: u64 = 4 << 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(in crate::log) struct BatchHeader {
    pub(in crate::log) header_crc: u32,
    pub(in crate::log) magic: u32,
    pub(in crate::log) version: u8,
    pub(in crate::log) block_shift: u8,
    pub(in crate::log) lane: u16,
    pub(in crate::log) node: u32,
    /// In version 1 the cluster; from version 2 on the log's id and its first segment.
    pub(in crate::log) owner: u64,
    pub(in crate::log) sequence: u64,
    pub(in crate::log) durable: u64,
    pub(in crate::log) previous_crc: u32,
    pub(in crate::log) records_crc: u32,
    pub(in crate::log) len_bytes: u32,
    pub(in crate::log) offset: u32,
    pub(in crate::log) segment: u32,
    pub(in crate::log) incarnation: u32,
}

const _: () = assert!(size_of::<BatchHeader>() == HEADER_BYTES);

/// Result of [`BatchHeader::decode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::log) enum DecodedHeader {
    /// The whole block is zero.
    Blank,
    /// No header, or one with a wrong checksum.
    Garbage,
    /// A header with a format version that this build does not read.
    Version(u16),
    /// A valid header of another log.
    Foreign(BatchHeader),
    /// A valid header of this log, at its own position.
    Ours(BatchHeader),
    /// A header of this log that belongs elsewhere, or has a field out of bounds.
    Misplaced,
}

impl BatchHeader {
    /// Returns the distance in bytes from this batch to the earliest position of the next one.
    pub(in crate::log) fn span_bytes(&self) -> usize {
        (HEADER_BYTES + self.len_bytes as usize).next_multiple_of(1 << self.block_shift)
    }

    pub(in crate::log) fn follows(&self, previous: &BatchHeader) -> bool {
        self.sequence == previous.sequence + 1
            && self.previous_crc == previous.header_crc
            && self.incarnation >= previous.incarnation
    }

    /// Returns whether this batch was sealed when the batch after `previous` was durable. A batch of an earlier
    /// incarnation than `previous` is a remnant that an opening has cut off.
    pub(in crate::log) fn proves_successor_of(&self, previous: &BatchHeader) -> bool {
        self.durable > previous.sequence && self.incarnation >= previous.incarnation
    }

    /// Returns whether `inner` may be a part of this batch's payloads. Otherwise it lies elsewhere, or a later process
    /// has written it over this batch.
    pub(in crate::log) fn may_carry(&self, inner: &BatchHeader) -> bool {
        let offsets = self.offset as usize..self.offset as usize + self.span_bytes();
        let is_within = inner.segment == self.segment && offsets.contains(&(inner.offset as usize));
        is_within && inner.incarnation < self.incarnation.saturating_add(1)
    }

    /// Returns the `owner` field of a circular log.
    pub(in crate::log) fn circular_owner(log_id: u32, first_segment: u32) -> u64 {
        u64::from(log_id) | u64::from(first_segment) << 32
    }

    /// Returns the random id of a circular log.
    pub(in crate::log) fn log_id(&self) -> Option<u32> {
        (self.version >= CIRCULAR_LOG).then_some(self.owner as u32)
    }

    /// Returns the segment at which the log began when this batch was sealed. Earlier ones may be gone.
    pub(in crate::log) fn first_segment(&self) -> u32 {
        if self.version >= CIRCULAR_LOG { (self.owner >> 32) as u32 } else { 0 }
    }

    pub(in crate::log) fn seal(mut self) -> BatchHeader {
        self.header_crc = crc32c(&bytemuck::bytes_of(&self)[size_of::<u32>()..]);
        self
    }

    /// Reads the fields at the front of a block, without any check.
    pub(in crate::log) fn read(block: &[u8]) -> BatchHeader {
        bytemuck::pod_read_unaligned(&block[..HEADER_BYTES])
    }

    /// Returns the header at the front of `bytes` if its checksum matches, whatever log and place it names.
    pub(in crate::log) fn sealed(bytes: &[u8]) -> Option<BatchHeader> {
        let header = BatchHeader::read(bytes.get(..HEADER_BYTES)?);
        (header.magic == MAGIC && header.seal().header_crc == header.header_crc).then_some(header)
    }

    pub(in crate::log) fn decode(block: &[u8], identity: &LogIdentity, segment: u64, offset: u64) -> DecodedHeader {
        let header = BatchHeader::read(block);
        if header.magic != MAGIC || header.seal().header_crc != header.header_crc {
            return if is_zero(block) { DecodedHeader::Blank } else { DecodedHeader::Garbage };
        }
        if header.log_id().is_some_and(|id| identity.log_id.is_some_and(|own| id != own)) {
            // A payload in an overwritten segment can imitate a header, but no client knows the log's id.
            return DecodedHeader::Garbage;
        }
        if !(WHOLE_LOG..=VERSION).contains(&header.version) {
            return DecodedHeader::Version(u16::from(header.version));
        }
        if !identity.owns(&header) {
            return DecodedHeader::Foreign(header);
        }
        let shifts = BLOCK_BYTES_MIN.trailing_zeros()..=BLOCK_BYTES_MAX.trailing_zeros();
        let bounded = shifts.contains(&u32::from(header.block_shift))
            && (1..=SEQUENCE_MAX).contains(&header.sequence)
            && header.durable < header.sequence
            && (header.len_bytes as usize).is_multiple_of(RECORD_ALIGN_BYTES)
            && (RECORD_HEADER_BYTES..=BATCH_BYTES_MAX).contains(&(header.len_bytes as usize));
        if u64::from(header.segment) != segment || u64::from(header.offset) != offset || !bounded {
            return DecodedHeader::Misplaced;
        }
        DecodedHeader::Ours(header)
    }

    /// Checks every record, and that the header was sealed over exactly these.
    pub(in crate::log) fn check_records(&self, records: &[u8]) -> Result<(), RecordError> {
        let mut digest = 0;
        for record in record::records(records) {
            digest = extend_digest(digest, record?.header.header_crc);
        }
        if digest == self.records_crc { Ok(()) } else { Err(RecordError::Field("records_crc")) }
    }
}

/// Returns further offsets in the segment at which a batch may begin if the previous one ends at `offset`. They are
/// multiples of larger blocks, for a log that has moved to another device since.
pub(in crate::log) fn later_beginnings(offset: u64) -> impl Iterator<Item = u64> {
    let larger = BLOCK_BYTES_MIN.ilog2() + 1..=BLOCK_BYTES_MAX.ilog2();
    larger.map(move |shift| offset.next_multiple_of(1 << shift)).filter(move |there| *there > offset)
}

/// Returns whether all bytes are zero. This must be fast: opening a log checks every block, and most are zero.
fn is_zero(block: &[u8]) -> bool {
    const ZEROS: [u8; BLOCK_BYTES_MIN] = [0; BLOCK_BYTES_MIN];
    block.chunks(BLOCK_BYTES_MIN).all(|part| part == &ZEROS[..part.len()])
}

/// Adds one record to a batch's digest. A record's header checksum covers its header and, through the payload's
/// checksum, its payload. So four bytes per record bind a batch's header to every byte of its records.
pub(in crate::log) fn extend_digest(digest: u32, header_crc: u32) -> u32 {
    crc32c_append(digest, &header_crc.to_le_bytes())
}

impl LogIdentity {
    /// Returns whether a batch belongs to this log. The cluster of a circular log stands in its bases.
    pub(in crate::log) fn owns(&self, header: &BatchHeader) -> bool {
        let is_cluster = header.log_id().is_some() || header.owner == self.cluster;
        is_cluster && (header.node, header.lane) == (self.node, self.lane)
    }

    /// Returns whether a batch has the id of this log, or one of them has no id.
    pub(in crate::log) fn has_id_of(&self, header: &BatchHeader) -> bool {
        header.log_id().zip(self.log_id).is_none_or(|(found, own)| found == own)
    }

    /// Returns the owner of another log's batch.
    pub(in crate::log) fn of(&self, header: &BatchHeader) -> LogIdentity {
        let cluster = if header.log_id().is_some() { self.cluster } else { header.owner };
        LogIdentity { cluster, node: header.node, lane: header.lane, log_id: None }
    }
}

/// Returns the bytes that are kept for votes and no-ops at the end of the last segment.
pub(in crate::log) fn vote_reserve_bytes(segment_bytes: u64) -> u64 {
    VOTE_RESERVE_BYTES.min(segment_bytes / 4)
}
