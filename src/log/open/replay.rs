//! Replays a log from its disk into the state of its shards: for a start, a verification or a backup.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::io::SegmentSource;
use crate::log::format::batch::{BatchHeader, HEADER_BYTES, NUMBERED_LOG, REWRITTEN_LOG};
use crate::log::format::index::{IndexQueue, IndexTrust};
use crate::log::format::members::BaseContent;
use crate::log::format::record::{self, RecordError, RecordHeader, RecordKind, RecordRef};
use crate::log::open::bridge::split_by_segment;
use crate::log::open::cases::{EndKind, decide};
use crate::log::open::error::{Gap, OpenError};
use crate::log::open::scan::{BatchStatus, Evidence, ScanPosition, ScanStep, Scanner, describe, describe_position};
use crate::log::repair::mend;
use crate::log::repair::mend::MendedBatch;
use crate::log::shards::Shards;
use crate::log::shards::disk_extent::BatchRange;
use crate::log::shards::memory_extent::LogPosition;
use crate::types::{ClusterId, Index, ShardId};

/// A scan, and everything that it has found so far.
pub(in crate::log) struct LogReplay<'d, D> {
    pub(in crate::log) scanner: Scanner<'d, D>,
    pub(in crate::log) shards: Shards,
    /// Full segments without an index.
    pub(in crate::log) indexes: IndexQueue,
    /// Whether the scan skips segments with an index, and with which indexes.
    pub(in crate::log) trust: Option<IndexTrust>,
    /// Damaged batches that were replayed from their restored headers.
    pub(in crate::log) mended: Vec<MendedBatch>,
    /// Position and description of each damage that the scan has passed.
    pub(in crate::log) damage: Vec<(ScanPosition, String)>,
    /// The highest incarnation of a proof for a mended batch, and that batch's place in `damage`.
    proof: Option<(u32, usize)>,
    /// Whether the scan has skipped the segment of the last batch.
    is_last_indexed: bool,
    /// The log's first segment after the loss of its end, which may have let earlier segments go.
    first_after_loss: Option<u32>,
}

/// The end of a scan.
pub(in crate::log) struct ReplayEnd {
    pub(in crate::log) at: ScanPosition,
    pub(in crate::log) evidence: Evidence,
    pub(in crate::log) kind: EndKind,
}

impl ReplayEnd {
    pub(in crate::log) fn describe(&self) -> String {
        format!("{}: {}", describe_position(self.at), describe_end(&self.evidence))
    }
}

impl<'d, D: SegmentSource> LogReplay<'d, D> {
    pub(in crate::log) fn new(scanner: Scanner<'d, D>, mut shards: Shards, trust: Option<IndexTrust>) -> Self {
        shards.begins_late = scanner.next.segment > 0;
        let (indexes, mended, damage) = (IndexQueue::default(), Vec::new(), Vec::new());
        LogReplay {
            scanner,
            shards,
            indexes,
            trust,
            mended,
            damage,
            proof: None,
            is_last_indexed: false,
            first_after_loss: None,
        }
    }

    /// Replays the log up to its end, and passes each whole batch that it reads to `visit`. With `goes_on`, it passes
    /// damage as a node with peers does.
    pub(in crate::log) fn run(
        &mut self,
        goes_on: bool,
        visit: &mut dyn FnMut(&BatchHeader, &[u8]),
    ) -> Result<ReplayEnd, OpenError> {
        let cluster = self.scanner.identity.cluster;
        loop {
            self.note_replacements();
            if let Some(trust) = &mut self.trust
                && self.scanner.skip_indexed(&mut self.shards, &mut self.indexes, trust)?
            {
                self.is_last_indexed = true;
                self.shards.earlier_votes.clear();
                continue;
            }
            match self.scanner.step().map_err(OpenError::Disk)? {
                ScanStep::Batch(batch) => {
                    self.is_last_indexed = false;
                    self.indexes.add_batch(&batch.header);
                    visit(&batch.header, batch.records);
                    replay_records(&mut self.shards, cluster, &batch.header, record::records(batch.records))?;
                }
                ScanStep::End(at, mut evidence) => {
                    evidence.is_short = evidence.is_short
                        || evidence.proof.is_none() && self.shows_lost_end().map_err(OpenError::Disk)?;
                    let end = ReplayEnd { at, evidence, kind: decide(&evidence, goes_on) };
                    if end.kind != EndKind::Damaged {
                        return Ok(end);
                    }
                    self.damage.push((at, describe_end(&evidence)));
                    if !self.replay_mended(&evidence)? && !self.pass_hole()? {
                        return Ok(ReplayEnd { kind: EndKind::Corrupt, ..end });
                    }
                }
            }
        }
    }

    fn note_replacements(&mut self) {
        let Some(last) = &self.scanner.previous else { return };
        if let Some(segment) = self.shards.replaced_from.take() {
            self.indexes.note_replaced(segment, last.sequence);
        }
        if core::mem::take(&mut self.shards.is_restarted) {
            self.indexes.note_restarted(last.sequence);
        }
    }

    /// Replays the next batch if all its headers can be restored. Returns whether it did.
    fn replay_mended(&mut self, evidence: &Evidence) -> Result<bool, OpenError> {
        let Some((batch, bytes)) = self.scanner.mend_next().map_err(OpenError::Disk)? else { return Ok(false) };
        // The replay reads the payloads of bases and members.
        if batch.damaged.iter().any(|(_, record)| record.kind() != Some(RecordKind::Data)) {
            return Ok(false);
        }
        let header = batch.header;
        if self.scanner.is_orphan(&header).map_err(OpenError::Disk)? {
            return Ok(false);
        }
        let records = mend::unchecked_records(&bytes[HEADER_BYTES..mend::record_end(&header)]);
        replay_records(&mut self.shards, self.scanner.identity.cluster, &header, records)?;
        let proof = evidence.proof.map(|at| self.scanner.header_at(at)).transpose().map_err(OpenError::Disk)?;
        let incarnation = proof.flatten().map_or(u32::MAX, |it| it.incarnation);
        self.proof = self.proof.max(Some((incarnation, self.damage.len() - 1)));
        self.indexes.add_batch(&header);
        self.scanner.skip_to(header);
        self.mended.push(batch);
        Ok(true)
    }

    /// Continues after the hole at which the scan stands. Returns false if no batch follows it.
    fn pass_hole(&mut self) -> Result<bool, OpenError> {
        let (begin, incarnation) = (LogPosition::from(self.scanner.next), self.last().incarnation);
        let records_end = self.scanner.previous.as_ref().map(|last| BatchRange::new(last).end);
        let Some(end) = self.scanner.bridge_hole().map_err(OpenError::Disk)? else { return Ok(false) };
        // The last batch may be a torn one whose header has returned. Its longer replacement then fills the padding.
        if let Some(padding) = records_end.filter(|end| end.segment == begin.segment) {
            self.add_loose(&(padding..begin), incarnation)?;
        }
        self.indexes.note_restarted(self.scanner.previous.map_or(0, |lost| lost.sequence));
        self.add_hole(begin..end, incarnation).map(|()| true)
    }

    /// Turns the damaged batch at a doubtful end into a hole, which keeps its whole entries. For a salvage.
    #[cfg(any(test, feature = "node", feature = "sim"))]
    pub(in crate::log) fn keep_last_entries(&mut self, end: &ReplayEnd) -> Result<(), OpenError> {
        let (EndKind::Doubtful, BatchStatus::Torn { span_bytes, .. }) = (end.kind, end.evidence.status) else {
            return Ok(());
        };
        let begin = LogPosition::from(end.at);
        self.add_hole(begin..begin.plus(span_bytes), self.last().incarnation)
    }

    /// Notes a hole and its loose entries. `incarnation` is that of the batch before it.
    fn add_hole(&mut self, places: core::ops::Range<LogPosition>, incarnation: u32) -> Result<(), OpenError> {
        for part in split_by_segment(places, self.scanner.disk.segment_bytes()) {
            self.shards.add_hole(part.clone());
            self.add_loose(&part, incarnation)?;
        }
        Ok(())
    }

    /// Notes the loose entries in a part of one segment.
    fn add_loose(&mut self, part: &core::ops::Range<LogPosition>, incarnation: u32) -> Result<(), OpenError> {
        let shards = &mut self.shards;
        let searched = self.scanner.each_loose_entry((part, incarnation), |place, entry| {
            if let Some(position) = shards.find_or_add(ShardId(entry.header.shard)) {
                shards.logs[position].add_loose(&entry, place);
            }
        });
        searched.map_err(OpenError::Disk)
    }

    /// Turns a doubtful end into a hole. The rest of the log may rely on the lost batches: an index omits a vote that
    /// they replace, and their bases let the oldest segment go. The log leaves out a sequence and at least a block, so
    /// that every later start finds the hole as the reason.
    pub(in crate::log) fn keep_lost_end(&mut self, end: &ReplayEnd) -> Result<(), OpenError> {
        let (Some(last), Some(&first)) = (self.scanner.previous, self.scanner.segments.first()) else { return Ok(()) };
        if end.kind != EndKind::Doubtful {
            return Ok(());
        }
        let block = self.scanner.disk.block_bytes() as u64;
        // The whole entries of a damaged batch may be their last copies, so the log continues after that batch.
        let span_bytes =
            if let BatchStatus::Torn { span_bytes, .. } = end.evidence.status { span_bytes as u64 } else { 0 };
        let after_batch = (end.at.offset + span_bytes).next_multiple_of(block);
        let hole_end =
            ScanPosition { offset: after_batch.max(end.at.offset.next_multiple_of(block) + block), ..end.at };
        let next = match self.scanner.next_segment_in_reach() {
            // If the device gave that batch back, a start would follow it past the new batches.
            Some(there) if self.scanner.may_hide_batch(there).map_err(OpenError::Disk)? => there,
            _ => hole_end,
        };
        if hole_end.offset <= self.scanner.disk.segment_bytes() {
            self.shards.add_hole(end.at.into()..hole_end.into());
            self.indexes.note_restarted(last.sequence + 1);
            self.scanner.previous = Some(BatchHeader { sequence: last.sequence + 1, ..last });
            self.scanner.next = next;
            self.first_after_loss = Some(last.first_segment().max(first as u32));
        }
        Ok(())
    }

    /// Returns the segment with which the log must begin at the latest.
    pub(in crate::log) fn first_segment(&self) -> u32 {
        self.first_after_loss.unwrap_or(self.last().first_segment())
    }

    /// Returns the last batch, or an empty header.
    pub(in crate::log) fn last(&self) -> BatchHeader {
        self.scanner.previous.unwrap_or_default()
    }

    /// Returns an error if the log ends in an earlier incarnation than a proof has. The mended batch may then be one
    /// that a crash had torn, and the proof is for its replacement.
    pub(in crate::log) fn confirm_mended(&self) -> Result<(), OpenError> {
        match self.proof {
            Some((incarnation, number)) if self.last().incarnation < incarnation => {
                let (at, what) = self.damage[number].clone();
                Err(OpenError::Corrupt { segment: at.segment, offset: at.offset, what })
            }
            _ => Ok(()),
        }
    }

    /// Returns a segment that is missing although the log needs it. Call it at the end of the log.
    pub(in crate::log) fn find_gap(&self) -> Result<Option<Gap>, OpenError> {
        let disk = &*self.scanner.disk;
        // The lost batches may have let the first segment go, so a gap at the end is the better explanation.
        if let Some(last) = &self.scanner.previous
            && let Some(gap) =
                Gap::find_after(disk, last, self.is_last_indexed, &self.shards).map_err(OpenError::Disk)?
        {
            return Ok(Some(gap));
        }
        Gap::find(disk, self.first_segment()).map_err(OpenError::Disk)
    }
}

pub(in crate::log) fn describe_end(evidence: &Evidence) -> String {
    let found = match evidence.status {
        BatchStatus::Good(_) => String::from("there is a valid batch"),
        BatchStatus::Blank => String::from("there is no batch"),
        BatchStatus::Garbage | BatchStatus::Stale => String::from("there is no valid batch header"),
        BatchStatus::Torn { why, .. } => format!("the batch is damaged ({})", describe(why)),
        BatchStatus::Unreadable { .. } => String::from("the device refuses to read the batch"),
        BatchStatus::Orphaned => String::from("the batch does not follow the previous one"),
        BatchStatus::Foreign(of) => format!("the batch belongs to {of}"),
        BatchStatus::Version(version) => format!("the batch has format version {version}"),
    };
    match evidence.proof {
        Some(proof) => {
            format!("{found}, but the batch in {} proves that data was durable here", describe_position(proof))
        }
        None if evidence.is_short => format!("{found}, but the log was longer when its node last stopped"),
        None => found,
    }
}

fn replay_records<'a>(
    shards: &mut Shards,
    cluster: u64,
    header: &BatchHeader,
    records: impl Iterator<Item = Result<RecordRef<'a>, RecordError>>,
) -> Result<(), OpenError> {
    let batch = BatchRange::new(header);
    let mut place = batch.begin.plus(HEADER_BYTES);
    // The number of copies that follow the last marker, and the index that it names as committed.
    let (mut copies_left, mut committed) = (0, 0);
    shards.begins_late |= header.version >= REWRITTEN_LOG;
    shards.has_writers |= header.version >= NUMBERED_LOG;
    shards.earlier_votes.clear();
    for record in records {
        let entry = record.map_err(|malformed| corrupt(place, malformed))?;
        let RecordRef { header: record, payload } = entry;
        let span_bytes = record::span_bytes(record.len_bytes as usize);
        let Some(position) = shards.find_or_add(ShardId(record.shard)) else {
            return Err(OpenError::Foreign {
                found: format!("records of shard {}", record.shard),
                expected: String::from("only records of this lane's shards"),
            });
        };
        let log = &mut shards.logs[position];
        if !record.has_possible_id() {
            let what = format!("no log has the entry {}", record.id());
            return Err(OpenError::Corrupt { segment: place.segment.into(), offset: place.offset.into(), what });
        }
        let is_copy = record.is_entry() && copies_left > 0;
        let is_uncommitted_copy = is_copy && record.index > committed;
        copies_left -= u64::from(is_copy);
        log.note_predecessor(&record, 0);
        if record.term > log.vote.term.0 || record.kind() == Some(RecordKind::Vote) && record.as_vote() != log.vote {
            shards.earlier_votes.entry(log.shard).or_insert(log.vote);
        }
        match record.kind() {
            Some(RecordKind::Vote) => {
                (copies_left, committed) = (record.announced_entries(), record.timestamp);
                (log.vote, log.vote_segment) = (record.as_vote(), place.segment);
                log.replay_tail(record.tail(), &shards.holes);
                log.replay_commit(Index(record.timestamp));
            }
            Some(RecordKind::Base) => replay_base(shards, position, cluster, (&record, payload), place)?,
            _ if is_uncommitted_copy => log.add_uncommitted_patch(&entry, place),
            _ if is_copy => log.copies.get_or_insert_default().add(&record, payload, place, span_bytes as u32),
            _ => {
                shards.replay_entry(position, record.id(), place)?;
                let log = &mut shards.logs[position];
                log.append_on_disk(record.id(), &batch, place, span_bytes as u32);
                log.note_entry(&record);
                if record.kind() == Some(RecordKind::Members) {
                    log.members.push(record.id().index, payload);
                }
            }
        }
        if record.kind() == Some(RecordKind::Release) && !is_uncommitted_copy {
            let retention = &mut shards.logs[position].retention;
            retention.released = retention.released.max(Index(record.serial));
        }
        place = place.plus(span_bytes);
    }
    Ok(())
}

fn replay_base(
    shards: &mut Shards,
    position: usize,
    cluster: u64,
    (record, payload): (&RecordHeader, &[u8]),
    place: LogPosition,
) -> Result<(), OpenError> {
    if record.session != cluster {
        let found = format!("a log of cluster {}", record.session);
        return Err(OpenError::Foreign { found, expected: format!("cluster {cluster}") });
    }
    let content = BaseContent::split(record.has_members(), payload)
        .ok_or(RecordError::Field("members of a base"))
        .map_err(|malformed| corrupt(place, malformed))?;
    let log = &mut shards.logs[position];
    log.base_segment = place.segment;
    let is_restart = record.epoch != 0;
    shards.is_restarted |= log.replay_base(ClusterId(cluster), record.as_base(), content, is_restart);
    log.replay_commit(Index(record.timestamp));
    Ok(())
}

fn corrupt(place: LogPosition, malformed: RecordError) -> OpenError {
    OpenError::Corrupt { segment: place.segment.into(), offset: place.offset.into(), what: describe(malformed) }
}
