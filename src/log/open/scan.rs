//! Scan of a log on the disk, batch by batch, up to its end.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::io::pool::Chunk;
use crate::io::unreadable::{SECTOR_BYTES, is_unreadable};
use crate::io::{DiskError, SegmentId, SegmentSource};
use crate::limits::{BATCH_BYTES_MAX, BLOCK_BYTES_MAX};
use crate::log::closing_mark::ClosingMark;
use crate::log::format::batch::{self, BLOCK_BYTES_MIN, BatchHeader, DecodedHeader, HEADER_BYTES, VERSION};
use crate::log::format::index::{SegmentIndex, index_offset};
use crate::log::format::record::RecordError;
use crate::log::identity::LogIdentity;
use crate::log::shards::memory_extent::LogPosition;

/// Length of one read from the disk, unless a batch is longer.
const READ_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::log) struct ScanPosition {
    pub(in crate::log) segment: u64,
    pub(in crate::log) offset: u64,
}

impl ScanPosition {
    /// Returns the earliest position of the batch after this one.
    pub(in crate::log) fn after(header: &BatchHeader) -> ScanPosition {
        ScanPosition { segment: header.segment.into(), offset: u64::from(header.offset) + header.span_bytes() as u64 }
    }
}

impl From<ScanPosition> for LogPosition {
    fn from(at: ScanPosition) -> LogPosition {
        LogPosition { segment: at.segment as u32, offset: at.offset as u32 }
    }
}

/// State of the position where the next batch should be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::log) enum BatchStatus {
    /// The next batch, whole.
    Good(BatchHeader),
    /// Zeros, or the end of the existing segments.
    Blank,
    /// No header, or one with a wrong checksum or fields out of bounds.
    Garbage,
    /// The same in a circular log, where old data remains in a segment that is overwritten.
    Stale,
    /// The next batch's header, followed by damaged records.
    Torn { span_bytes: usize, why: RecordError },
    /// Sectors that the device refuses to read. `is_long`: they begin the log, or fill [`READ_BYTES`].
    Unreadable { is_long: bool },
    /// A valid header of this log that does not follow the last good batch.
    Orphaned,
    /// A valid header of another log.
    Foreign(LogIdentity),
    /// A header with another format version, which follows the last good batch.
    Version(u16),
}

/// Facts that decide how a log ends.
#[derive(Clone, Copy, Debug)]
pub(in crate::log) struct Evidence {
    pub(in crate::log) status: BatchStatus,
    /// Whether no good batch comes before.
    pub(in crate::log) first: bool,
    /// Position of a later batch that proves that the expected one was durable.
    pub(in crate::log) proof: Option<ScanPosition>,
    /// Whether the log's mark covers the expected batch, or the log shows [traces](super::lost_end) of it.
    pub(in crate::log) is_short: bool,
}

/// Reads a log from its beginning, through a window of memory.
pub(in crate::log) struct Scanner<'d, D> {
    pub(in crate::log) disk: &'d mut D,
    pub(in crate::log) identity: LogIdentity,
    pub(in crate::log) segments: Vec<u64>,
    memory: Chunk,
    /// Segment, offset and length of the window.
    window: (u64, u64, usize),
    pub(in crate::log) next: ScanPosition,
    pub(in crate::log) previous: Option<BatchHeader>,
    /// Highest incarnation in any header of this log.
    pub(in crate::log) incarnation_max: u32,
    closed: ClosingMark,
    /// Index of the next segment, and the last segment that was found to have none.
    pub(in crate::log) next_index: Option<SegmentIndex>,
    pub(in crate::log) without_index: Option<u64>,
}

pub(in crate::log) struct Batch<'a> {
    pub(in crate::log) header: BatchHeader,
    pub(in crate::log) records: &'a [u8],
}

/// Result of [`Scanner::step`].
pub(in crate::log) enum ScanStep<'a> {
    Batch(Batch<'a>),
    /// The end of the log, and the evidence that was found there and behind it.
    End(ScanPosition, Evidence),
}

impl<'d, D: SegmentSource> Scanner<'d, D> {
    pub(in crate::log) fn new(
        disk: &'d mut D,
        memory: Chunk,
        identity: LogIdentity,
    ) -> Result<Scanner<'d, D>, DiskError> {
        let segments: Vec<u64> = disk.segments()?.into_iter().map(|segment| segment.0).collect();
        let next = ScanPosition { segment: segments.first().copied().unwrap_or(0), offset: 0 };
        Ok(Scanner {
            disk,
            identity,
            segments,
            memory,
            window: (0, 0, 0),
            next,
            previous: None,
            incarnation_max: 0,
            closed: ClosingMark::default(),
            next_index: None,
            without_index: None,
        })
    }

    /// Tells the scan how far the log has reached.
    pub(in crate::log) fn closed_at(self, closed: ClosingMark) -> Self {
        Scanner { closed, incarnation_max: closed.incarnation, ..self }
    }

    /// Returns whether the next batch may be too long for the rest of the segment.
    pub(in crate::log) fn is_near_segment_end(&self) -> bool {
        self.next.offset + (BATCH_BYTES_MAX + BLOCK_BYTES_MAX) as u64 > index_offset(self.disk.segment_bytes())
    }

    /// Returns the beginning of the next segment, if that exists and the next batch may begin there.
    pub(in crate::log) fn next_segment_in_reach(&self) -> Option<ScanPosition> {
        let there = ScanPosition { segment: self.next.segment + 1, offset: 0 };
        (self.next.offset > 0 && self.is_near_segment_end() && self.segments.contains(&there.segment)).then_some(there)
    }

    /// Returns the next batch, with every byte checked, or the end of the log.
    pub(in crate::log) fn step(&mut self) -> Result<ScanStep<'_>, DiskError> {
        let here = self.next;
        let status = self.find_batch()?;
        let BatchStatus::Good(header) = status else {
            let torn = match status {
                BatchStatus::Torn { .. } => self.header_at(here)?,
                _ => None,
            };
            let status = self.check_readable(here, status)?;
            let status = self.check_next_segment(status)?;
            let proof = self.find_proof(here, torn)?;
            let is_short = self.closed.is_after(&self.previous.unwrap_or_default());
            return Ok(ScanStep::End(here, Evidence { status, first: self.previous.is_none(), proof, is_short }));
        };
        let (segment, begin) = (u64::from(header.segment), self.next.offset);
        self.skip_to(header);
        let range = HEADER_BYTES..HEADER_BYTES + header.len_bytes as usize;
        let records = &self.bytes(segment, begin, header.span_bytes())?[range];
        Ok(ScanStep::Batch(Batch { header, records }))
    }

    /// Returns the status of the next batch. If it is good, the scan is at its beginning.
    pub(in crate::log) fn find_batch(&mut self) -> Result<BatchStatus, DiskError> {
        let here = self.next;
        let status = self.check_batch(here)?;
        if !matches!(status, BatchStatus::Good(_)) && here.offset > 0 {
            for there in self.other_positions(here) {
                if let found @ (BatchStatus::Good(_) | BatchStatus::Version(_)) = self.check_batch(there)? {
                    self.next = there;
                    return Ok(found);
                }
            }
        }
        Ok(status)
    }

    /// Returns the first header of the first later segment that begins with one of this log.
    pub(in crate::log) fn next_in_use(&mut self, segment: u64) -> Option<BatchHeader> {
        let identity = self.identity;
        let later = self.segments.iter().copied().filter(|later| *later > segment).collect::<Vec<_>>();
        later.into_iter().find_map(|later| {
            let block = self.bytes(later, 0, BLOCK_BYTES_MIN).ok()?;
            match BatchHeader::decode(block, &identity, later, 0) {
                DecodedHeader::Ours(header) => Some(header),
                _ => None,
            }
        })
    }

    /// Continues after this batch.
    pub(in crate::log) fn skip_to(&mut self, last: BatchHeader) {
        self.next = ScanPosition::after(&last);
        self.previous = Some(last);
        self.identity.log_id = last.log_id();
        self.incarnation_max = self.incarnation_max.max(last.incarnation);
    }

    /// Returns further positions for the next batch: multiples of larger blocks, in case the log has moved to another
    /// device, and the beginning of the next segment.
    pub(in crate::log) fn other_positions(
        &self,
        here: ScanPosition,
    ) -> impl Iterator<Item = ScanPosition> + use<'d, D> {
        let larger = batch::later_beginnings(here.offset).map(move |offset| ScanPosition { offset, ..here });
        larger.chain([ScanPosition { segment: here.segment + 1, offset: 0 }])
    }

    /// Returns the status of the next batch, if that begins at `here`.
    fn check_batch(&mut self, here: ScanPosition) -> Result<BatchStatus, DiskError> {
        let size = self.disk.segment_bytes();
        if !self.segments.contains(&here.segment) || here.offset + BLOCK_BYTES_MIN as u64 > size {
            return Ok(BatchStatus::Blank);
        }
        let identity = self.identity;
        let is_circular = identity.log_id.is_some();
        let previous_crc = self.previous.map(|previous| previous.header_crc);
        let block = self.bytes(here.segment, here.offset, BLOCK_BYTES_MIN)?;
        // The payload of a torn write may hold a header of any version. That header does not continue the chain.
        let is_chained = previous_crc.is_none_or(|crc| crc == BatchHeader::read(block).previous_crc);
        let header = match BatchHeader::decode(block, &identity, here.segment, here.offset) {
            DecodedHeader::Blank => return Ok(BatchStatus::Blank),
            DecodedHeader::Version(version) if is_chained && (!is_circular || version > VERSION.into()) => {
                return Ok(BatchStatus::Version(version));
            }
            DecodedHeader::Foreign(header) if !is_circular => return Ok(BatchStatus::Foreign(identity.of(&header))),
            DecodedHeader::Ours(header) if !is_circular || header.log_id().is_some() => header,
            // A circular log stays one, so anything else is old data.
            _ if is_circular => return Ok(BatchStatus::Stale),
            _ => return Ok(BatchStatus::Garbage),
        };
        self.incarnation_max = self.incarnation_max.max(header.incarnation);
        // The first batch follows an empty header. The one before the first batch of a circular log is gone.
        let follows = match &self.previous {
            Some(previous) => header.follows(previous),
            None => here.segment > 0 || header.follows(&BatchHeader::default()),
        };
        if !follows {
            return Ok(BatchStatus::Orphaned);
        }
        let span_bytes = header.span_bytes();
        if here.offset + span_bytes as u64 > size {
            return Ok(BatchStatus::Garbage);
        }
        let batch = self.bytes(here.segment, here.offset, span_bytes)?;
        match header.check_records(&batch[HEADER_BYTES..HEADER_BYTES + header.len_bytes as usize]) {
            Ok(()) => Ok(BatchStatus::Good(header)),
            Err(why) => Ok(BatchStatus::Torn { span_bytes, why }),
        }
    }

    /// Returns another status than `found` if the device refuses sectors of the batch at `here`.
    fn check_readable(&mut self, here: ScanPosition, found: BatchStatus) -> Result<BatchStatus, DiskError> {
        let span_bytes = match found {
            BatchStatus::Torn { span_bytes, .. } => span_bytes,
            BatchStatus::Garbage | BatchStatus::Stale => SECTOR_BYTES,
            _ => return Ok(found),
        };
        let left_bytes = self.disk.segment_bytes() - here.offset;
        let len_bytes = left_bytes.min(span_bytes as u64 + READ_BYTES) as usize;
        let is_first = self.previous.is_none();
        let bytes = self.bytes(here.segment, here.offset, len_bytes)?;
        let Some(first) = bytes[..span_bytes].chunks(SECTOR_BYTES).position(is_unreadable) else { return Ok(found) };
        let refused = bytes.chunks(SECTOR_BYTES).skip(first).take_while(|sector| is_unreadable(sector)).count();
        Ok(BatchStatus::Unreadable { is_long: is_first || (refused * SECTOR_BYTES) as u64 >= READ_BYTES })
    }

    /// Returns another status than `found` if the next batch may begin the next segment, and the device refuses that.
    fn check_next_segment(&mut self, found: BatchStatus) -> Result<BatchStatus, DiskError> {
        let (Some(there), BatchStatus::Blank | BatchStatus::Stale) = (self.next_segment_in_reach(), found) else {
            return Ok(found);
        };
        match self.check_readable(there, BatchStatus::Garbage)? {
            refused @ BatchStatus::Unreadable { .. } => Ok(refused),
            _ => Ok(found),
        }
    }

    /// Searches every block from `from` on for a whole batch whose header says that the next batch was durable. `torn`
    /// is the header at `from`, if only its records are damaged.
    fn find_proof(
        &mut self,
        mut from: ScanPosition,
        torn: Option<BatchHeader>,
    ) -> Result<Option<ScanPosition>, DiskError> {
        let previous = self.previous.unwrap_or_default();
        while let Some(header) = self.next_whole_batch(from)? {
            if header.proves_successor_of(&previous) && torn.is_none_or(|torn| !torn.may_carry(&header)) {
                return Ok(Some(ScanPosition { segment: header.segment.into(), offset: header.offset.into() }));
            }
            from = ScanPosition::after(&header);
        }
        Ok(None)
    }

    /// Searches every block from `from` on for a whole batch of this log.
    pub(in crate::log) fn next_whole_batch(&mut self, from: ScanPosition) -> Result<Option<BatchHeader>, DiskError> {
        let size = self.disk.segment_bytes();
        let identity = self.identity;
        for at in self.segments.partition_point(|segment| *segment < from.segment)..self.segments.len() {
            let segment = self.segments[at];
            let first = if segment == from.segment { from.offset } else { 0 };
            for offset in (first..size).step_by(BLOCK_BYTES_MIN) {
                let block = self.bytes(segment, offset, BLOCK_BYTES_MIN)?;
                let header = match BatchHeader::decode(block, &identity, segment, offset) {
                    DecodedHeader::Ours(header) if header.log_id() >= identity.log_id => header,
                    _ => continue,
                };
                self.incarnation_max = self.incarnation_max.max(header.incarnation);
                if offset + header.span_bytes() as u64 > size {
                    continue;
                }
                let batch = self.bytes(segment, offset, header.span_bytes())?;
                if header.check_records(&batch[HEADER_BYTES..HEADER_BYTES + header.len_bytes as usize]).is_ok() {
                    return Ok(Some(header));
                }
            }
        }
        Ok(None)
    }

    /// Returns `len_bytes` from `offset` of `segment`, which must be that long.
    pub(in crate::log) fn bytes(&mut self, segment: u64, offset: u64, len_bytes: usize) -> Result<&[u8], DiskError> {
        let (held, begin, held_bytes) = self.window;
        let end = offset + len_bytes as u64;
        if held != segment || offset < begin || end > begin + held_bytes as u64 {
            let block = self.disk.block_bytes() as u64;
            let size = self.disk.segment_bytes();
            let begin = offset - offset % block;
            let until = end.max(begin + READ_BYTES).min(size).next_multiple_of(block);
            let wanted = (until - begin) as usize;
            self.window = (0, 0, 0);
            let into = self.memory.spare_mut(0..wanted);
            self.disk.read_blocking(SegmentId(segment), begin, into)?;
            self.window = (segment, begin, wanted);
        }
        let at = (offset - self.window.1) as usize;
        Ok(&self.memory.spare()[at..at + len_bytes])
    }
}

pub(in crate::log) fn describe_position(position: ScanPosition) -> String {
    format!("segment {} at byte {}", position.segment, position.offset)
}

pub(in crate::log) fn describe(why: RecordError) -> String {
    format!("{why}")
}
