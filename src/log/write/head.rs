//! End of a log: its existing segments, the room that is left, and the last batch of the chain.

use alloc::format;

use crate::io::{Disk, DiskError, SegmentId};
use crate::limits::{BATCH_BYTES_MAX, BLOCK_BYTES_MAX, RECORD_HEADER_BYTES, WRITES_IN_FLIGHT_MAX};
use crate::log::events::NoRoom;
use crate::log::format::batch::{self, HEADER_BYTES, VOTE_RESERVE_BYTES, vote_reserve_bytes};
use crate::log::format::index::index_offset;
use crate::log::format::members::NAMED_MEMBERS_BYTES;
use crate::log::format::record::{self, RecordKind, WRITER_BASE_BYTES};
use crate::log::identity::LogIdentity;
use crate::log::open::recovery::RecoveredLog;
use crate::log::options::LogOptions;
use crate::log::shards::memory_extent::LogPosition;
use crate::log::space::needed::LogLengths;
use crate::log::space::retention::Reclaim;
use crate::log::space::room::FreeRoom;

/// Bytes kept free at a chunk's end for votes and no-ops while writes hold all other chunks.
pub(in crate::log) const CHUNK_RESERVE_BYTES: usize = 2 * WRITES_IN_FLIGHT_MAX * BLOCK_BYTES_MAX;

/// Length from which a batch takes whole blocks of [`BLOCK_BYTES_MAX`], even if the disk accepts smaller ones. Most
/// filesystems and drives use such blocks inside, and write parts of them slowly: ext4 takes two to three times as long
/// in the first pass through a log. For shorter batches the padding would cost more.
const LONG_BATCH_BYTES: usize = 16 << 10;

/// Divisor for the part of a log that leaders leave free: an eighth.
const LEADER_RESERVE: u64 = 8;

/// The number of segments after which a log fails. Segment numbers have 32 bits and never return, and the numbers above
/// this one leave room for sums. A new disk begins at 0.
const SEGMENT_NUMBERS: u64 = (1 << 32) - 16;

/// The number of segments from which on the operator is asked to replace the disk.
const WORN_SEGMENTS: u64 = SEGMENT_NUMBERS / 8 * 7;

/// Maximum number of shards whose votes and bases are appended in one turn.
pub(in crate::log) const COPIES_PER_TURN: usize = 64;

/// Bytes of a vote, and of a base with members and without the state of a stream.
pub(in crate::log) const COPY_BYTES: usize = 2 * RECORD_HEADER_BYTES + NAMED_MEMBERS_BYTES + WRITER_BASE_BYTES;

/// Length of the copied entries in one write, unless a single entry is longer.
const COPIES_WRITE_BYTES: u64 = 256 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::log) enum Priority {
    /// Entries, which can be rejected.
    Normal,
    /// Votes and no-ops. They may use reserved room, and do not wait for writes in flight.
    High,
    /// Rewritten entries. They may use most of the room for votes, because they free a segment.
    Rewrite,
    /// Copies of votes and bases. They may use all room, because only they make a full log shorter.
    Copy,
}

impl Priority {
    /// Returns high priority only for a single no-op. Control records are as short, but an engine may send many.
    pub(in crate::log) fn of_replicated(records: &[u8]) -> Priority {
        if records.len() != RECORD_HEADER_BYTES {
            return Priority::Normal;
        }
        let header: record::RecordHeader = bytemuck::pod_read_unaligned(records);
        if header.kind() == Some(RecordKind::Noop) { Priority::High } else { Priority::Normal }
    }
}

/// End of the log: the existing segments, and the last batch of the chain.
#[derive(Debug)]
pub(in crate::log) struct WriteHead {
    pub(in crate::log) identity: LogIdentity,
    pub(in crate::log) block: usize,
    pub(in crate::log) segment_bytes: u64,
    /// Bytes kept free at the end of the last segment for copies of all votes and bases.
    copy_reserve_bytes: u64,
    pub(in crate::log) segments_max: u64,
    /// The capacity in the options, while `segments_max` exceeds it after a restore.
    pub(super) own_segments_max: Option<u64>,
    /// The number of further segments in which the log keeps entries that it may drop.
    pub(super) stretch: u64,
    /// Whether the whole log is created in advance.
    preallocate: bool,
    /// The existing segments, which have no gaps: from `first` on, up to the one before `end`.
    pub(in crate::log) first: u64,
    pub(in crate::log) end: u64,
    /// Oldest segment with entries that are needed. Earlier ones may be overwritten.
    pub(in crate::log) needed: u32,
    /// Earlier segments are overwritten as soon as their entries are not needed, because one of them is damaged.
    pub(in crate::log) sound_from: u64,
    /// The log's first segment according to new batches. Earlier ones may be gone.
    pub(in crate::log) begins_with: u32,
    pub(in crate::log) reclaim: Reclaim,
    pub(in crate::log) version: u8,
    /// Whether the log holds shard 0 of a cluster with bundles.
    pub(in crate::log) has_bundles: bool,
    pub(in crate::log) log_id: u32,
    pub(in crate::log) is_creating: bool,
    /// Set while the disk has no space for that segment. The disk keeps trying.
    pub(in crate::log) no_space: Option<DiskError>,
    /// Number of segments that the filesystem holds, while the log overwrites its oldest segment for lack of space.
    segments_fitting: Option<u64>,
    /// Whether the segment that is being created waits for space, and can be made from the oldest segment instead.
    is_delayed: bool,
    /// Whether the segment that is being created is made from the oldest segment.
    is_overwriting: bool,
    pub(super) can_discard: bool,
    /// Position of the next batch, if it fits there.
    pub(in crate::log) next: LogPosition,
    pub(in crate::log) sequence: u64,
    /// Sequence of the first batch in the segment of `next`, or an earlier one.
    pub(in crate::log) segment_sequence: u64,
    pub(in crate::log) previous_crc: u32,
    pub(in crate::log) incarnation: u32,
    /// Everything up to this sequence is durable.
    pub(in crate::log) durable: u64,
    /// Sequence of the last proof since the log was opened, or 0: see [`crate::log::write::proof`].
    pub(in crate::log) proof: u64,
    /// Number of writes started since the log was opened, and their bytes.
    pub(in crate::log) writes: u64,
    pub(in crate::log) written_bytes: u64,
    /// The part of those bytes that is neither padding nor the header of a batch.
    pub(in crate::log) record_bytes: u64,
}

impl WriteHead {
    pub(super) fn new(
        disk: &impl Disk,
        options: &LogOptions,
        recovered: &RecoveredLog,
        segments: &[SegmentId],
    ) -> WriteHead {
        let next = LogPosition {
            segment: u32::try_from(recovered.next.segment).expect("a batch names its segment in 32 bits"),
            offset: u32::try_from(recovered.next.offset).expect("offsets in a segment fit 32 bits"),
        };
        let first = segments.first().map_or(0, |segment| segment.0);
        let log_id = recovered.log_id.unwrap_or(options.log_id);
        WriteHead {
            identity: LogIdentity { log_id: Some(log_id), ..options.identity() },
            block: disk.block_bytes(),
            segment_bytes: disk.segment_bytes(),
            copy_reserve_bytes: copies_bytes(options.shards.len(), options.base_state_bytes, disk.block_bytes())
                .min(disk.segment_bytes() / 4),
            segments_max: options.segments_max.min(u64::from(u32::MAX)),
            own_segments_max: None,
            stretch: 0,
            preallocate: options.preallocate,
            first,
            end: first + segments.len() as u64,
            needed: first as u32,
            sound_from: 0,
            begins_with: recovered.begins_with,
            version: recovered.version.max(batch::WHOLE_LOG),
            has_bundles: false,
            reclaim: options.reclaim,
            log_id,
            is_creating: false,
            no_space: None,
            segments_fitting: None,
            is_delayed: false,
            is_overwriting: false,
            can_discard: disk.can_discard(),
            next: LogPosition { offset: next.offset.next_multiple_of(disk.block_bytes() as u32), ..next },
            sequence: recovered.sequence,
            segment_sequence: 0,
            previous_crc: recovered.previous_crc,
            incarnation: recovered.incarnation,
            durable: recovered.sequence,
            proof: 0,
            writes: 0,
            written_bytes: 0,
            record_bytes: 0,
        }
    }

    pub(in crate::log) fn has_segment(&self) -> bool {
        self.end > u64::from(self.next.segment)
    }

    /// Requests another segment if the log needs one. Requests one at a time, in order.
    pub(super) fn create_segments(&mut self, disk: &mut impl Disk) {
        let is_due = self.preallocate || self.needs_segment() || self.no_space.is_some();
        let is_wanted = is_due && !self.has_all_segments() || self.needs_segment() && self.may_stretch();
        if !self.is_creating && (is_wanted || !self.has_segment()) {
            self.is_creating = true;
            disk.create_segment(SegmentId(self.end), None);
        }
    }

    /// Returns whether the oldest segment should go as soon as none of its entries is needed.
    pub(in crate::log) fn is_oldest_due(&self) -> bool {
        if self.is_creating {
            return self.is_delayed && self.end <= u64::from(self.next.segment) + 1;
        }
        self.needs_segment() && self.has_all_segments() && !self.may_stretch()
            || self.is_damaged()
            || self.has_surplus()
    }

    /// Returns whether a new segment may spare the oldest one, which the log could overwrite and has not given up.
    #[inline]
    pub(super) fn may_stretch(&self) -> bool {
        self.stretch > 0
            && self.can_discard
            && self.no_space.is_none()
            && self.segments() < self.segments_max + self.stretch
            && (u64::from(self.begins_with)..self.needed.into()).contains(&self.first)
    }

    /// Makes the oldest segment the newest one, or deletes it if the log has too many.
    pub(super) fn overwrite_oldest(&mut self, disk: &mut impl Disk) {
        assert!(
            self.is_oldest_due() && self.first < u64::from(self.begins_with),
            "the log begins with a later segment"
        );
        let oldest = SegmentId(self.first);
        if self.is_creating {
            (self.is_delayed, self.is_overwriting) = (false, true);
            disk.discard_segment(oldest);
        } else if self.has_surplus() && !self.needs_segment() {
            disk.discard_segment(oldest);
        } else {
            (self.is_creating, self.is_overwriting) = (true, true);
            disk.create_segment(SegmentId(self.end), Some(oldest));
        }
        self.first += 1;
    }

    /// Deletes segments that were created in advance, as long as the log has too many.
    pub(super) fn discard_unused(&mut self, disk: &mut impl Disk) {
        while self.has_surplus() && !self.is_creating && self.end > u64::from(self.next.segment) + 2 {
            self.end -= 1;
            disk.discard_segment(SegmentId(self.end));
        }
    }

    /// Returns whether the log has segments to delete, because its capacity or its stretch was lowered.
    fn has_surplus(&self) -> bool {
        self.segments() > self.segments_max + self.stretch && self.can_discard
    }

    /// Returns whether no segment is ready after the current one, and none is being created.
    pub(in crate::log) fn needs_segment(&self) -> bool {
        !self.is_creating && self.end <= u64::from(self.next.segment) + 1
    }

    /// Returns whether the oldest segment or a later one is damaged.
    pub(in crate::log) fn is_damaged(&self) -> bool {
        self.first < self.sound_from
    }

    /// Returns whether the log has as many segments as it may have.
    pub(in crate::log) fn has_all_segments(&self) -> bool {
        self.end - self.first >= self.segments_max
    }

    /// Returns whether everything before the segment of the next batch is durable.
    pub(in crate::log) fn has_durable_segments(&self) -> bool {
        self.durable + 1 >= self.segment_sequence
    }

    pub(super) fn segment_created(&mut self, segment: SegmentId, disk: &mut impl Disk) {
        assert!(self.is_creating && segment.0 == self.end, "a disk creates the segment that was requested");
        // An overwritten segment does not show that there is space again. A log with all its segments needs none.
        if !self.is_overwriting || self.segments_fitting.is_none_or(|fitting| fitting >= self.segments_max) {
            (self.no_space, self.segments_fitting) = (None, None);
        }
        (self.is_creating, self.is_delayed, self.is_overwriting) = (false, false, false);
        self.end += 1;
        self.create_segments(disk);
    }

    /// Notes that the disk has no space for the requested segment. The disk keeps trying to create it.
    pub(super) fn segment_delayed(&mut self, segment: SegmentId, error: DiskError) {
        assert!(self.is_creating && segment.0 == self.end, "a disk reports on the segment that was requested");
        self.no_space = Some(error);
        if self.can_discard && !self.is_overwriting {
            (self.is_delayed, self.segments_fitting) = (true, Some(self.segments()));
        }
    }

    /// Returns whether the disk has no space for the next segment, and cannot make it from the oldest segment either.
    fn is_out_of_segments(&self) -> bool {
        self.no_space.is_some() && self.segments_fitting.is_none()
    }

    /// Returns the number of segments that the options and the filesystem allow.
    pub(in crate::log) fn segments_allowed(&self) -> u64 {
        self.segments_fitting.map_or(self.segments_max, |fitting| fitting.min(self.segments_max))
    }

    /// Returns the block of a batch. Its length on disk is a multiple of that.
    pub(in crate::log) fn block_of(&self, place: LogPosition, len_bytes: usize) -> usize {
        let is_aligned = place.offset.is_multiple_of(BLOCK_BYTES_MAX as u32);
        if len_bytes >= LONG_BATCH_BYTES && is_aligned { BLOCK_BYTES_MAX } else { self.block }
    }

    /// Returns the length on disk of a batch of `len_bytes`.
    pub(in crate::log) fn span_bytes(&self, place: LogPosition, len_bytes: usize) -> usize {
        // Blocks are powers of two. A division for every record would be slow.
        let mask = self.block_of(place, len_bytes) - 1;
        (len_bytes + mask) & !mask
    }

    /// Returns the position after a batch. Long batches usually follow each other, so a long one aligns the next.
    pub(in crate::log) fn after(&self, place: LogPosition, len_bytes: usize) -> LogPosition {
        let end = place.plus(self.span_bytes(place, len_bytes));
        let block = if len_bytes >= LONG_BATCH_BYTES { BLOCK_BYTES_MAX } else { self.block };
        let mask = block as u32 - 1;
        LogPosition { offset: (end.offset + mask) & !mask, ..end }
    }

    /// Returns the maximum length in bytes of a batch at `place`, in a chunk with `spare_bytes` left.
    #[inline]
    pub(in crate::log) fn capacity(&self, place: LogPosition, spare_bytes: usize, priority: Priority) -> usize {
        let (segment_reserve, chunk_reserve) = match priority {
            Priority::Normal => (self.reserve_bytes(), CHUNK_RESERVE_BYTES),
            Priority::Rewrite => (self.rewrite_reserve_bytes(), CHUNK_RESERVE_BYTES),
            Priority::High => (self.copy_reserve_bytes, 0),
            Priority::Copy => (0, 0),
        };
        let mut segment = index_offset(self.segment_bytes).saturating_sub(u64::from(place.offset));
        if self.end <= u64::from(place.segment) + 1 {
            segment = segment.saturating_sub(segment_reserve);
        }
        let chunk = spare_bytes.saturating_sub(chunk_reserve);
        (segment as usize).min(chunk).min(BATCH_BYTES_MAX)
    }

    pub(in crate::log) fn total_bytes(&self) -> u64 {
        self.segments_allowed().saturating_mul(self.segment_bytes)
    }

    /// Returns the number of existing segments.
    pub(in crate::log) fn segments(&self) -> u64 {
        self.end - self.first
    }

    /// Returns the distance in bytes from the oldest segment that is needed to the next batch.
    pub(in crate::log) fn used_bytes(&self) -> u64 {
        self.bytes_from(self.needed)
    }

    /// Returns the distance in bytes from the beginning of a segment to the next batch. The open batch may lie in a
    /// later segment.
    pub(in crate::log) fn bytes_from(&self, segment: u32) -> u64 {
        u64::from(self.next.segment.saturating_sub(segment)) * self.segment_bytes + u64::from(self.next.offset)
    }

    /// Returns how many bytes are left after the last batch in a log that ends before segment `end`.
    pub(in crate::log) fn left_bytes(&self, end: u64) -> u64 {
        let segments = end.saturating_sub(u64::from(self.next.segment));
        segments.saturating_mul(self.segment_bytes).saturating_sub(u64::from(self.next.offset))
    }

    /// Returns the segment that the log cannot have before it drops more entries.
    pub(in crate::log) fn end_max(&self) -> u64 {
        u64::from(self.needed).saturating_add(self.segments_allowed())
    }

    /// Returns the room before the segment `end`, in a log of `log_bytes`, after an open batch of `open_bytes`.
    fn free_room(&self, end: u64, log_bytes: u64, open_bytes: u64) -> FreeRoom {
        let left_bytes = self.left_bytes(end).saturating_sub(open_bytes);
        FreeRoom { left_bytes, followers_bytes: self.followers_bytes(log_bytes) }
    }

    /// Returns the room that the options and the filesystem allow. The followers' part includes the room for votes.
    pub(in crate::log) fn allowed_room(&self, open_bytes: u64) -> FreeRoom {
        self.free_room(self.end_max(), self.total_bytes(), open_bytes)
    }

    /// Returns the room in the existing segments, if they are the whole log because there is no space for another.
    pub(in crate::log) fn existing_room(&self, open_bytes: u64) -> Option<FreeRoom> {
        let log_bytes = self.segments().saturating_mul(self.segment_bytes);
        self.is_out_of_segments().then(|| self.free_room(self.end, log_bytes, open_bytes))
    }

    pub(in crate::log) fn lengths(&self) -> LogLengths {
        LogLengths {
            segment_bytes: self.segment_bytes,
            total_bytes: self.total_bytes(),
            limit_bytes: self.limit_bytes(),
            used_bytes: self.used_bytes(),
            written_bytes: self.written_bytes,
            needs_old_segment: self.needed < self.next.segment,
        }
    }

    /// Returns the part of a log of this length that leaders leave to followers. A follower may have to keep a whole
    /// segment for a few entries that its leader has in the next one, so that is more than an eighth of a short log.
    pub(in crate::log) fn followers_bytes(&self, log_bytes: u64) -> u64 {
        (log_bytes / LEADER_RESERVE).max((self.segment_bytes + self.reserve_bytes()).min(log_bytes / 8 * 3))
    }

    /// Returns whether this many more bytes would use the followers' part if the segment that is being created finds no
    /// space. Otherwise a fast leader could fill its last segment before it learns of the shortage. The check covers at
    /// most half a segment, so a leader never waits for a segment that is created in time.
    pub(in crate::log) fn may_be_full_for_leaders(&self, laid_bytes: u64) -> bool {
        let kept = self.segments().saturating_mul(self.segment_bytes) / LEADER_RESERVE + self.reserve_bytes();
        self.is_creating
            && self.no_space.is_none()
            && self.left_bytes(self.end).saturating_sub(laid_bytes)
                < kept.min(self.segment_bytes / 2 + self.reserve_bytes())
    }

    /// Returns the bytes kept free at a segment's end until the next segment exists.
    pub(in crate::log) fn reserve_bytes(&self) -> u64 {
        vote_reserve_bytes(self.segment_bytes) + self.copy_reserve_bytes
    }

    /// Returns the part of [`WriteHead::reserve_bytes`] that rewritten entries leave free.
    fn rewrite_reserve_bytes(&self) -> u64 {
        (self.reserve_bytes() - self.copy_reserve_bytes) / 4 + self.copy_reserve_bytes
    }

    /// Returns how many bytes of rewritten entries fit before the log must drop needed entries.
    pub(in crate::log) fn rewrite_room_bytes(&self) -> u64 {
        let end = if self.is_out_of_segments() { self.end } else { self.end_max().max(self.end) };
        let usable_bytes =
            end.saturating_sub(self.next.segment.into()).saturating_mul(index_offset(self.segment_bytes));
        usable_bytes.saturating_sub(u64::from(self.next.offset) + self.rewrite_reserve_bytes())
    }

    /// Returns the used length at which leaders reject records.
    pub(in crate::log) fn limit_bytes(&self) -> u64 {
        self.total_bytes() - self.followers_bytes(self.total_bytes())
    }

    /// Returns whether the log has used most of its segment numbers.
    pub(in crate::log) fn is_worn(&self) -> bool {
        self.end > WORN_SEGMENTS
    }

    /// Returns an error if the log has created a segment beyond its last number.
    pub(in crate::log) fn check_segment_numbers(&self) -> Result<(), DiskError> {
        if self.end <= SEGMENT_NUMBERS {
            return Ok(());
        }
        Err(DiskError {
            operation: "begin another segment".into(),
            location: format!("segment {}", self.end - 1),
            cause: "the log has used all its segment numbers. Its entries are whole. Give this node an empty data \
                    directory with `plimsoll members replace`"
                .into(),
            no_space: false,
        })
    }

    /// Returns the length of the copied entries in one write, unless a single entry is longer.
    pub(in crate::log) fn copies_write_bytes(&self) -> usize {
        COPIES_WRITE_BYTES.min(self.segment_bytes / 16) as usize
    }

    /// Returns whether any shard of the log may have a writer. A cluster with bundles has no writers.
    #[inline]
    pub(in crate::log) fn has_writers(&self) -> bool {
        self.version >= batch::NUMBERED_LOG && !self.has_bundles
    }

    /// Returns the room for copies of this length. Each write has padding, and may leave the end of a segment unused.
    pub(in crate::log) fn copies_room_bytes(&self, bytes: u64) -> u64 {
        self.padded_bytes(bytes) + bytes.min(self.copies_write_bytes() as u64)
    }

    /// Returns the length of copies with the padding of their writes.
    pub(in crate::log) fn padded_bytes(&self, bytes: u64) -> u64 {
        bytes + bytes / 64 + 2 * self.block as u64
    }

    /// Gives new batches at least this format version.
    pub(super) fn require_version(&mut self, version: u8) {
        self.version = self.version.max(version);
    }

    /// Returns the reason why there is no room after `segment`.
    pub(in crate::log) fn no_segment_after(&self, segment: u32) -> NoRoom {
        let is_last = u64::from(segment) + 1 >= self.end_max();
        if is_last || self.is_out_of_segments() { NoRoom::Full } else { NoRoom::Busy }
    }
}

/// Returns an upper bound of [`WriteHead::followers_bytes`]. It allows 1 MiB for the copies of votes and bases.
pub(in crate::log) fn followers_bytes_max(log_bytes: u64, segment_bytes: u64) -> u64 {
    (log_bytes / LEADER_RESERVE).max((segment_bytes + VOTE_RESERVE_BYTES + (1 << 20)).min(log_bytes / 8 * 3))
}

/// Returns the maximum length in bytes of the batches with copies of all shards' votes and bases. `state_bytes` is that
/// of the payloads of all bases.
fn copies_bytes(shards: usize, state_bytes: usize, block: usize) -> u64 {
    let turn_bytes = HEADER_BYTES + shards.min(COPIES_PER_TURN) * COPY_BYTES;
    // A batch that was open before may take another block.
    (block + state_bytes + shards.div_ceil(COPIES_PER_TURN) * turn_bytes.next_multiple_of(block)) as u64
}
