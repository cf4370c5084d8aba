//! Checks a log from end to end and reports its contents. Changes nothing.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::io::pool::BufferPool;
use crate::io::{DiskError, SegmentSource};
use crate::log::open::gap::Gap;
use crate::log::open::recovery::{self, EndKind};
use crate::log::open::scan::{BatchStatus, Evidence, ScanPosition, ScanStep, Scanner};
use crate::log::shards::{ShardLog, Shards};
use crate::log::{LogOptions, format::batch, record};
use crate::types::{EntryId, Index, ShardId, Vote};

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
    /// Data that had been durable is not readable. The log does not open.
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
    /// Segment in which the log ends.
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
    let segments = disk.segments()?.len() as u64;
    let memory = pool.acquire().expect("verifying needs a free chunk");
    let mut scanner = Scanner::new(disk, memory, options.identity())?;
    let mut shards = Shards::new(&[]);
    shards.begins_late = scanner.next.segment > 0;
    let mut tally = ReportBuilder { cluster: options.cluster.0, counts: BTreeMap::new(), shards };
    let mut report = LogReport {
        segments,
        batches: 0,
        records: 0,
        bytes: 0,
        shards: Vec::new(),
        end_segment: 0,
        end_offset: 0,
        end: LogEnd::Clean,
    };
    let (at, end) = loop {
        match scanner.step()? {
            ScanStep::Batch(batch) => {
                report.batches += 1;
                report.bytes += batch.header.span_bytes() as u64;
                report.records += tally.count(batch.records);
                if let Err(what) = tally.replay(&batch.header, batch.records) {
                    let at = ScanPosition {
                        segment: u64::from(batch.header.segment),
                        offset: u64::from(batch.header.offset),
                    };
                    break (at, LogEnd::Corrupt { what });
                }
            }
            ScanStep::End(at, evidence) => break (at, end_of(&evidence)),
        }
    };
    let begins_with = scanner.previous.map_or(0, |last| last.first_segment());
    (report.end_segment, report.end_offset, report.end) = (at.segment, at.offset, end);
    if let Some(gap) = Gap::find(disk, begins_with)? {
        report.end = LogEnd::Missing(gap);
    } else if let Err(error) = recovery::finish_replay(&mut tally.shards, begins_with) {
        report.end = LogEnd::Corrupt { what: format!("{error}") };
    }
    report.shards = tally.into_reports();
    Ok(report)
}

fn end_of(evidence: &Evidence) -> LogEnd {
    let what = recovery::describe_end(evidence);
    match (recovery::decide(evidence), evidence.status) {
        (EndKind::Clean, _) => LogEnd::Clean,
        (EndKind::Torn, _) => LogEnd::Torn { what },
        (EndKind::Foreign, _) => LogEnd::Foreign { what },
        (EndKind::Version, BatchStatus::Version(found)) => LogEnd::Version { found },
        (EndKind::Corrupt | EndKind::Version, _) => LogEnd::Corrupt { what },
    }
}

#[derive(Default)]
struct ShardCounts {
    entries_written: u64,
    votes_written: u64,
    payload_bytes: u64,
}

struct ReportBuilder {
    cluster: u64,
    counts: BTreeMap<u32, ShardCounts>,
    shards: Shards,
}

impl ReportBuilder {
    /// Counts a batch's records, which must be valid, and returns their number.
    fn count(&mut self, records: &[u8]) -> u64 {
        let mut count = 0;
        for record in record::records(records).flatten() {
            count += 1;
            let counts = self.counts.entry(record.header.shard).or_default();
            counts.payload_bytes += record.payload.len() as u64;
            match record.header.kind() {
                Some(record::RecordKind::Vote) => counts.votes_written += 1,
                Some(record::RecordKind::Base) => {}
                _ => counts.entries_written += 1,
            }
        }
        count
    }

    /// Replays the batch like an opening does.
    fn replay(&mut self, header: &batch::BatchHeader, records: &[u8]) -> Result<(), String> {
        let shards = &mut self.shards;
        for record in record::records(records).flatten() {
            let shard = ShardId(record.header.shard);
            if let Err(position) = shards.logs.binary_search_by_key(&shard, |log| log.shard) {
                shards.logs.insert(position, ShardLog::new(shard));
            }
        }
        recovery::replay(shards, self.cluster, header, records).map_err(|error| format!("{error}"))
    }

    fn into_reports(mut self) -> Vec<ShardReport> {
        let report = |log: ShardLog| {
            let counts = self.counts.remove(&log.shard.0).unwrap_or_default();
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
        };
        self.shards.logs.into_iter().map(report).collect()
    }
}
