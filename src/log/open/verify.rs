//! Checks a log from end to end and reports its contents. Changes nothing.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::io::pool::BufferPool;
use crate::io::{DiskError, SegmentSource};
use crate::log::closing_mark::ClosingMark;
use crate::log::format::batch::BatchHeader;
use crate::log::format::record;
use crate::log::open::cases::EndKind;
use crate::log::open::error::{Gap, OpenError};
use crate::log::open::recovery;
use crate::log::open::replay::{LogReplay, ReplayEnd, describe_end};
use crate::log::open::scan::{BatchStatus, ScanPosition, Scanner};
use crate::log::options::LogOptions;
use crate::log::repair::mend::MendedBatch;
use crate::log::shards::disk_extent::BatchRange;
use crate::log::shards::memory_extent::LogPosition;
use crate::log::shards::term_tree::TermTree;
use crate::log::shards::{ShardLog, Shards};
use crate::types::{ClusterId, EntryId, Index, ShardId, Vote};

/// Way in which a log ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogEnd {
    /// Nothing follows the last batch.
    Clean,
    /// The last write is incomplete, and the next opening cuts it off. A crash during the write causes this, but so
    /// does damage to an acknowledged record. Nothing on this disk distinguishes the two cases.
    Torn {
        /// Description of the damage.
        what: String,
    },
    /// Data that had been durable is not readable, and the log has no copy of it. It opens only on a node with peers.
    Corrupt {
        /// Description of the damage.
        what: String,
    },
    /// A segment is missing that the log still needs. The log does not open.
    Missing(Gap),
    /// The disk holds another node's or lane's log, which does not open here.
    Foreign {
        /// Description of the other log.
        what: String,
    },
    /// The log has a format version that this build does not read.
    Version {
        /// Version of the log.
        found: u16,
    },
}

/// Contents of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardReport {
    /// The shard.
    pub shard: ShardId,
    /// Number of entries, without superseded ones.
    pub entries: u64,
    /// First index. Earlier entries were dropped.
    pub first: Index,
    /// Number of entries written, including superseded and rewritten ones.
    pub entries_written: u64,
    /// Last entry.
    pub last: EntryId,
    /// First entry of each term, ascending.
    pub terms: Vec<EntryId>,
    /// Last vote.
    pub vote: Vote,
    /// Number of votes written.
    pub votes_written: u64,
    /// Length of all payloads written.
    pub payload_bytes: u64,
}

/// Contents of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogReport {
    /// Number of segments.
    pub segments: u64,
    /// Number of good batches.
    pub batches: u64,
    /// Number of records in these batches, votes included.
    pub records: u64,
    /// Length of these batches on the disk, padding included.
    pub bytes: u64,
    /// Shards with records, ascending.
    pub shards: Vec<ShardReport>,
    /// Segment in which the log ends. In a corrupt log: the segment of the first damage.
    pub end_segment: u64,
    /// Offset in that segment.
    pub end_offset: u64,
    /// Way in which the log ends.
    pub end: LogEnd,
}

/// Reads a whole log and reports its contents, with all shards that have records. Ignores the shards in `options`.
///
/// # Panics
/// If the pool has no free chunk.
pub fn verify<D: SegmentSource>(disk: &mut D, pool: &BufferPool, options: &LogOptions) -> Result<LogReport, DiskError> {
    verify_closed(disk, pool, options, ClosingMark::default())
}

/// Like [`verify`], and checks that the log reaches this mark.
pub(crate) fn verify_closed<D: SegmentSource>(
    disk: &mut D,
    pool: &BufferPool,
    options: &LogOptions,
    closed: ClosingMark,
) -> Result<LogReport, DiskError> {
    let segments = disk.segments()?.len() as u64;
    let memory = pool.acquire().expect("verifying needs a free chunk");
    let mut shards = Shards::new(&[]);
    shards.adds_shards = true;
    let mut replay = LogReplay::new(Scanner::new(disk, memory, options.identity())?.closed_at(closed), shards, None);
    let mut counts = RecordCounts::default();
    let replayed = replay.run(true, &mut |header, records| counts.add(header, records));
    let (at, end) = match replayed.and_then(|end| judge(&mut replay, &end, &counts)) {
        Ok(found) => found,
        Err(OpenError::Disk(error)) => return Err(error),
        Err(error) => (replay.scanner.next, LogEnd::Corrupt { what: format!("{error}") }),
    };
    let RecordCounts { batches, records, bytes, shards: mut written } = counts;
    let shards = replay.shards.logs.iter().filter_map(|log| Some(report_of(log, &written.remove(&log.shard.0)?)));
    let shards = shards.collect();
    Ok(LogReport { segments, batches, records, bytes, shards, end_segment: at.segment, end_offset: at.offset, end })
}

/// Joins the parts of each shard's log. Returns where and how the log ends.
fn judge<D: SegmentSource>(
    replay: &mut LogReplay<'_, D>,
    end: &ReplayEnd,
    counts: &RecordCounts,
) -> Result<(ScanPosition, LogEnd), OpenError> {
    replay.keep_lost_end(end)?;
    if let Some(gap) = replay.find_gap()? {
        return Ok((end.at, LogEnd::Missing(gap)));
    }
    let (cluster, begins_with) = (ClusterId(replay.scanner.identity.cluster), replay.first_segment());
    recovery::finish_replay(&mut replay.shards, cluster, begins_with)?;
    let mut losses = Vec::new();
    for position in 0..replay.shards.logs.len() {
        replay.shards.link_by_guess(position, cluster, &TermTree::default());
        losses.extend(describe_losses(&replay.shards.logs[position]));
    }
    let has_damaged_batch = replay.mended.iter().any(|batch| {
        let begin = BatchRange::new(&batch.header).begin;
        let is_needed = |&(at, header): &(usize, record::RecordHeader)| {
            let log = &replay.shards.logs[replay.shards.position_of(ShardId(header.shard))];
            relies_on(log, header.id(), begin.plus(at)) && !is_whole_in_extent(log, header.id(), &replay.mended)
        };
        batch.damaged.is_empty() && !is_made_good(batch, &replay.shards, counts) || batch.damaged.iter().any(is_needed)
    });
    if let Some((at, first)) = replay.damage.first().filter(|_| has_damaged_batch || !losses.is_empty()) {
        let more = replay.damage.len() - 1;
        losses.insert(0, if more == 0 { first.clone() } else { format!("{first}; {more} more places are damaged") });
        return Ok((*at, LogEnd::Corrupt { what: join_some(&losses) }));
    }
    let what = describe_end(&end.evidence);
    let kind = match (end.kind, end.evidence.status) {
        (EndKind::Clean, _) => LogEnd::Clean,
        (EndKind::Torn, _) => LogEnd::Torn { what },
        (EndKind::Foreign, _) => LogEnd::Foreign { what },
        (EndKind::Version, BatchStatus::Version(found)) => LogEnd::Version { found },
        (EndKind::Doubtful | EndKind::Damaged | EndKind::Corrupt | EndKind::Version, _) => LogEnd::Corrupt { what },
    };
    Ok((end.at, kind))
}

/// Returns whether the log has replaced a batch together with a hole in its segment: it reads no entry there, and later
/// batches repeat the batch's bases and all votes. A running node does not restore such a batch.
fn is_made_good(batch: &MendedBatch, shards: &Shards, counts: &RecordCounts) -> bool {
    let begin = BatchRange::new(&batch.header).begin;
    let sequence = batch.header.sequence;
    let is_replaced = |&(at, header): &(usize, record::RecordHeader)| match header.kind() {
        Some(record::RecordKind::Vote) => true,
        Some(record::RecordKind::Base) => {
            counts.shards.get(&header.shard).is_some_and(|it| it.base_sequence > sequence)
        }
        _ => !relies_on(&shards.logs[shards.position_of(ShardId(header.shard))], header.id(), begin.plus(at)),
    };
    shards.holes.iter().any(|hole| hole.start.segment == begin.segment)
        && counts.shards.values().all(|shard| shard.vote_sequence > sequence)
        && batch.records.iter().all(is_replaced)
}

/// Returns whether the log reads an entry at this position, and has no loose copy to fall back on.
fn relies_on(log: &ShardLog, id: EntryId, place: LogPosition) -> bool {
    log.holds(id)
        && log.patches.find(id).unwrap_or_else(|| &log.on_disk_from(id.index)[0]).place <= place
        && !log.patches.loose.iter().any(|loose| loose.contains(id))
}

/// Returns whether the replay has found an entry whole in its extent, so that the disk has it without its patches.
fn is_whole_in_extent(log: &ShardLog, id: EntryId, mended: &[MendedBatch]) -> bool {
    let extent = &log.on_disk_from(id.index)[0];
    let places = extent.place..extent.place.plus(extent.len_bytes as usize);
    let damages_it = |batch: &MendedBatch| {
        let mut copies = batch.damaged.iter().filter(|(_, header)| header.shard == log.shard.0 && header.id() == id);
        copies.any(|(at, _)| places.contains(&BatchRange::new(&batch.header).begin.plus(*at)))
    };
    !extent.is_lost() && !mended.iter().any(damages_it)
}

/// Describes what holes have taken of a shard for good.
fn describe_losses(log: &ShardLog) -> Vec<String> {
    let mut losses = Vec::new();
    for lost in log.disk_extents.iter().filter(|extent| extent.is_lost()) {
        for indexes in log.patches.missing(lost.term, lost.indexes()) {
            losses.push(format!("entries {} to {} of shard {} are lost", indexes.start, indexes.end - 1, log.shard));
        }
    }
    if log.is_in_doubt {
        losses.push(format!("shard {} may have lost entries after {}, or a vote", log.shard, log.last.index));
    }
    losses
}

/// Joins the first parts of a description, and counts the rest.
fn join_some(parts: &[String]) -> String {
    const SHOWN: usize = 8;
    let shown = parts[..parts.len().min(SHOWN)].join("; ");
    if parts.len() > SHOWN { format!("{shown}; and {} more", parts.len() - SHOWN) } else { shown }
}

#[derive(Default)]
struct ShardCounts {
    entries_written: u64,
    votes_written: u64,
    payload_bytes: u64,
    /// The sequence of the last whole batch with a vote.
    vote_sequence: u64,
    /// The sequence of the last whole batch with a base.
    base_sequence: u64,
}

#[derive(Default)]
struct RecordCounts {
    batches: u64,
    records: u64,
    bytes: u64,
    shards: BTreeMap<u32, ShardCounts>,
}

impl RecordCounts {
    /// Counts a whole batch and its records.
    fn add(&mut self, batch: &BatchHeader, records: &[u8]) {
        self.batches += 1;
        self.bytes += batch.span_bytes() as u64;
        for record in record::records(records).flatten() {
            self.records += 1;
            let counts = self.shards.entry(record.header.shard).or_default();
            counts.payload_bytes += record.payload.len() as u64;
            match record.header.kind() {
                Some(record::RecordKind::Vote) => {
                    counts.votes_written += 1;
                    counts.vote_sequence = batch.sequence;
                }
                Some(record::RecordKind::Base) => counts.base_sequence = batch.sequence,
                _ => counts.entries_written += 1,
            }
        }
    }
}

fn report_of(log: &ShardLog, counts: &ShardCounts) -> ShardReport {
    ShardReport {
        shard: log.shard,
        entries: log.last.index.0 - log.before.index.0,
        first: log.before.index.next(),
        entries_written: counts.entries_written,
        last: log.last,
        terms: log.terms(),
        vote: log.vote,
        votes_written: counts.votes_written,
        payload_bytes: counts.payload_bytes,
    }
}
