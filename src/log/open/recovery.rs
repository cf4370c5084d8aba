//! Recovery: decides how a log ends and rebuilds its state.
//!
//! The scan goes from batch to batch until the next one is missing or damaged. Then two questions decide. What is there
//! instead? And does a later batch *prove* that the expected one had been durable? A later batch proves that if it is
//! whole, and its header says that the expected one was durable when the later one was sealed.
//!
//! If a segment is missing that the log still needs, the log does not open, whatever the table says
//! ([`crate::log::open::gap`]).
//!
//! ```text
//! found there                  without proof         with proof
//! zeros                        clean end             corrupt
//! no valid header              torn tail             corrupt
//! the same, circular log       clean end             corrupt
//! a header, damaged records    torn tail             corrupt
//! an orphaned batch            torn tail             corrupt
//! another log's, first place   foreign               foreign
//! another log's, elsewhere     torn tail             corrupt
//! another version's, chained   version               version
//! ```
//! The payloads of a torn write stay after the end, and may hold any header. So nothing but a proof, or a header that
//! names the checksum of the last good batch, keeps a log from opening there.
//!
//! A log with peers continues behind a corrupt batch if it can restore all headers of that batch
//! ([`crate::log::repair::mend`]). It then knows every entry and vote, and repairs the batch once it is open.
//!
//! An *orphaned* batch is whole and of this log, but does not follow the last good one. It is a late write of a process
//! that died with several in flight, and an earlier one did not survive. Nothing in it was ever acknowledged, because
//! acknowledgements follow the contiguous prefix.
//!
//! A *circular* log begins with any segment, and its segments hold old data behind the end
//! ([`crate::log::write::reclaim`]). A shard's first entry is then any one, and a later base must say which was the
//! last that the shard has lost. Or copies of the entries before it must exist ([`crate::log::shards::rewritten`]).
//!
//! Bytes behind the end are not overwritten at once. They must never become part of the log when new batches are
//! written before them. Three fields prevent that. Each batch names the checksum of the previous header. Each header is
//! bound to every byte of its records. Each header carries the log's *incarnation*: at each opening, one more than the
//! highest one on the disk. Incarnations never decrease along the chain, so an earlier one never follows a later one.
//!
//! A log that is idle or closes writes a batch only to prove the others ([`crate::log::write::proof`]). The last
//! batches before a crash under load have no proof. If one is damaged before the opening, it counts as torn, because
//! nothing on this disk tells the difference. Other replicas have its records.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::io::Disk;
use crate::io::pool::{BufferPool, Chunk};
use crate::limits::INDEX_MAX;
use crate::log::format::batch::{BatchHeader, REWRITTEN_LOG};
use crate::log::format::index::{IndexQueue, IndexTrust};
use crate::log::format::members::BaseContent;
use crate::log::open::gap::Gap;
use crate::log::open::scan::{BatchStatus, Evidence, ScanPosition, ScanStep, Scanner, describe, describe_position};
use crate::log::record::{self, RecordError, RecordKind, RecordRef};
use crate::log::repair::mend;
use crate::log::shards::Shards;
use crate::log::shards::disk_extent::BatchRange;
use crate::log::shards::memory_extent::LogPosition;
use crate::log::{LogIdentity, LogOptions, OpenError, RecoveredShard};
use crate::types::{ClusterId, Durable, EntryId, FlushProof, Index, Term, WriteSequence};

/// Way in which a log ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::log) enum EndKind {
    /// Nothing more was written.
    Clean,
    /// The last write is incomplete, and no later batch proves that it was durable.
    Torn,
    /// Data that had been durable is not readable.
    Corrupt,
    /// The disk holds another log.
    Foreign,
    /// The log has another format version.
    Version,
}

/// Applies the decision table. Every combination has exactly one result.
pub(in crate::log) fn decide(evidence: &Evidence) -> EndKind {
    match (evidence.status, evidence.first, evidence.proof.is_some()) {
        (BatchStatus::Good(_), ..) => unreachable!("a good batch does not end a log"),
        (BatchStatus::Version(_), ..) => EndKind::Version,
        (BatchStatus::Foreign(_), true, _) => EndKind::Foreign,
        (_, _, true) => EndKind::Corrupt,
        (BatchStatus::Blank | BatchStatus::Stale, _, false) => EndKind::Clean,
        (BatchStatus::Garbage | BatchStatus::Torn { .. } | BatchStatus::Orphaned, _, false) => EndKind::Torn,
        (BatchStatus::Foreign(_), false, false) => EndKind::Torn,
    }
}

pub(in crate::log) struct RecoveredLog {
    pub(in crate::log) shards: Shards,
    pub(in crate::log) next: ScanPosition,
    pub(in crate::log) sequence: u64,
    pub(in crate::log) previous_crc: u32,
    pub(in crate::log) incarnation: u32,
    /// Id of a circular log.
    pub(in crate::log) log_id: Option<u32>,
    /// Format version of the last batch, or 0.
    pub(in crate::log) version: u8,
    /// The log's first segment according to its last batch.
    pub(in crate::log) begins_with: u32,
    /// Full segments without an index.
    pub(in crate::log) indexes: IndexQueue,
    /// Position and damage of the last write, if that is incomplete.
    pub(in crate::log) torn: Option<String>,
    /// Positions of the batches that need a repair.
    pub(in crate::log) damaged: Vec<LogPosition>,
}

/// Recovers a log. Reads the segments whose indexes do not say where stored states are, and so gives them new indexes.
/// If such a segment is damaged, its index must do.
pub(in crate::log) fn recover_all<D: Disk>(
    disk: &mut D,
    pool: &BufferPool,
    options: &LogOptions,
    has_peers: bool,
) -> Result<RecoveredLog, OpenError> {
    let memory = || pool.acquire().expect("chunks are free");
    let mut shards = Shards::new(&options.shards);
    let mut trust = IndexTrust::default();
    let recovered = recover(disk, memory(), options.identity(), shards, has_peers, &mut trust);
    if recovered.is_ok() || !trust.has_passed_over {
        return recovered;
    }
    shards = Shards::new(&options.shards);
    trust.accepts_earlier = true;
    recover(disk, memory(), options.identity(), shards, has_peers, &mut trust)
}

/// Reads the whole log, replays it, and decides how it ends.
fn recover<D: Disk>(
    disk: &mut D,
    memory: Chunk,
    identity: LogIdentity,
    mut shards: Shards,
    has_peers: bool,
    trust: &mut IndexTrust,
) -> Result<RecoveredLog, OpenError> {
    if let Some(gap) = Gap::find(disk, u32::MAX).map_err(OpenError::Disk)? {
        return Err(OpenError::Missing(gap));
    }
    let mut scanner = Scanner::new(disk, memory, identity).map_err(OpenError::Disk)?;
    shards.begins_late = scanner.next.segment > 0;
    let mut indexes = IndexQueue::default();
    let mut mended = MendedBatches::default();
    let torn = loop {
        if let Some(last) = &scanner.previous {
            if let Some(segment) = shards.replaced_from.take() {
                indexes.note_replaced(segment, last.sequence);
            }
            if core::mem::take(&mut shards.is_restarted) {
                indexes.note_restarted(last.sequence);
            }
        }
        if scanner.skip_indexed(&mut shards, &mut indexes, trust)? {
            continue;
        }
        match scanner.step().map_err(OpenError::Disk)? {
            ScanStep::Batch(batch) => {
                indexes.add_batch(&batch.header);
                replay(&mut shards, identity.cluster, &batch.header, batch.records)?;
            }
            ScanStep::End(at, evidence) => {
                if has_peers && let Some(header) = mended.replay_next(&mut scanner, &mut shards, at, &evidence)? {
                    indexes.add_batch(&header);
                    continue;
                }
                check_end(at, &evidence, identity)?;
                let is_torn = decide(&evidence) == EndKind::Torn;
                break is_torn.then(|| format!("{}: {}", describe_position(at), describe_end(&evidence)));
            }
        }
    };
    let last = scanner.previous.unwrap_or_default();
    let damaged = mended.confirm(&last)?;
    // After four billion openings the incarnation stays the same. Then only the chain keeps orphaned batches out.
    let incarnation = scanner.incarnation_max.saturating_add(1);
    let next = scanner.next;
    let begins_with = last.first_segment();
    if let Some(gap) = Gap::find(disk, begins_with).map_err(OpenError::Disk)? {
        return Err(OpenError::Missing(gap));
    }
    finish_replay(&mut shards, begins_with)?;
    forget_shed_segments(&shards, &mut indexes);
    let (sequence, previous_crc, log_id) = (last.sequence, last.header_crc, last.log_id());
    let version = last.version;
    Ok(RecoveredLog {
        shards,
        next,
        sequence,
        previous_crc,
        incarnation,
        log_id,
        version,
        begins_with,
        indexes,
        torn,
        damaged,
    })
}

/// Writes no index for segments that have lost entries. It would omit them, and later entries would not follow.
fn forget_shed_segments(shards: &Shards, indexes: &mut IndexQueue) {
    if let Some(segment) = shards.logs.iter().filter_map(|log| log.shed_segment).max() {
        indexes.forget_through(segment);
    }
}

/// The corrupt batches that recovery has replayed from their restored headers.
#[derive(Default)]
struct MendedBatches {
    places: Vec<LogPosition>,
    /// The highest incarnation of their proofs, and the error if the log does not reach it.
    proof: Option<(u32, OpenError)>,
}

impl MendedBatches {
    /// Replays the batch at which the scan has ended, if it is corrupt and can be mended. Returns its header then.
    fn replay_next<D: Disk>(
        &mut self,
        scanner: &mut Scanner<'_, D>,
        shards: &mut Shards,
        at: ScanPosition,
        evidence: &Evidence,
    ) -> Result<Option<BatchHeader>, OpenError> {
        let Some(proof) = evidence.proof.filter(|_| decide(evidence) == EndKind::Corrupt) else { return Ok(None) };
        let Some((batch, bytes)) = scanner.mend_next().map_err(OpenError::Disk)? else { return Ok(None) };
        // Recovery reads the payloads of bases and members.
        if batch.damaged.iter().any(|(_, record)| record.kind() != Some(RecordKind::Data)) {
            return Ok(None);
        }
        let header = batch.header;
        let records =
            mend::unchecked_records(&bytes[crate::log::format::batch::HEADER_BYTES..mend::record_end(&header)]);
        replay_records(shards, scanner.identity.cluster, &header, records)?;
        let incarnation = scanner.header_at(proof).map_err(OpenError::Disk)?.map_or(u32::MAX, |it| it.incarnation);
        if self.proof.as_ref().is_none_or(|(highest, _)| *highest < incarnation) {
            let what = describe_end(evidence);
            self.proof = Some((incarnation, OpenError::Corrupt { segment: at.segment, offset: at.offset, what }));
        }
        self.places.push(BatchRange::new(&header).begin);
        scanner.skip_to(header);
        Ok(Some(header))
    }

    /// Returns the positions of the batches. Fails if the log ends in an earlier incarnation than a proof has: then the
    /// mended batch may be one that a crash had torn, and the proof is for its replacement.
    fn confirm(self, last: &BatchHeader) -> Result<Vec<LogPosition>, OpenError> {
        match self.proof {
            Some((incarnation, error)) if last.incarnation < incarnation => Err(error),
            _ => Ok(self.places),
        }
    }
}

/// Joins the parts of each shard's log. Returns an error if a shard begins later than its base says.
pub(in crate::log) fn finish_replay(shards: &mut Shards, begins_with: u32) -> Result<(), OpenError> {
    for log in &mut shards.logs {
        log.join_copies().map_err(|what| OpenError::Corrupt { segment: u64::from(begins_with), offset: 0, what })?;
    }
    let Some(log) = shards.logs.iter().find(|log| log.before.index > Index::ZERO && log.before.term == Term(0)) else {
        return Ok(());
    };
    let what = format!("shard {} begins with entry {}, and no record says why", log.shard, log.before.index.next());
    Err(OpenError::Corrupt { segment: u64::from(begins_with), offset: 0, what })
}

/// Returns an error if the log must not continue from its end.
fn check_end(at: ScanPosition, evidence: &Evidence, identity: LogIdentity) -> Result<(), OpenError> {
    match decide(evidence) {
        EndKind::Clean | EndKind::Torn => Ok(()),
        EndKind::Foreign => {
            let BatchStatus::Foreign(found) = evidence.status else { unreachable!("the table says so") };
            Err(OpenError::Foreign { found: format!("{found}"), expected: format!("{identity}") })
        }
        EndKind::Version => {
            let BatchStatus::Version(found) = evidence.status else { unreachable!("the table says so") };
            Err(OpenError::Version { found })
        }
        EndKind::Corrupt => {
            Err(OpenError::Corrupt { segment: at.segment, offset: at.offset, what: describe_end(evidence) })
        }
    }
}

pub(in crate::log) fn describe_end(evidence: &Evidence) -> String {
    let found = match evidence.status {
        BatchStatus::Good(_) => String::from("there is a valid batch"),
        BatchStatus::Blank => String::from("there is no batch"),
        BatchStatus::Garbage | BatchStatus::Stale => String::from("there is no valid batch header"),
        BatchStatus::Torn { why, .. } => format!("the batch is damaged ({})", describe(why)),
        BatchStatus::Orphaned => String::from("the batch does not follow the previous one"),
        BatchStatus::Foreign(of) => format!("the batch belongs to {of}"),
        BatchStatus::Version(version) => format!("the batch has format version {version}"),
    };
    match evidence.proof {
        Some(proof) => {
            format!("{found}, but the batch in {} proves that data was durable here", describe_position(proof))
        }
        None => found,
    }
}

pub(in crate::log) fn replay(
    shards: &mut Shards,
    cluster: u64,
    header: &BatchHeader,
    records: &[u8],
) -> Result<(), OpenError> {
    replay_records(shards, cluster, header, record::records(records))
}

fn replay_records<'a>(
    shards: &mut Shards,
    cluster: u64,
    header: &BatchHeader,
    records: impl Iterator<Item = Result<RecordRef<'a>, RecordError>>,
) -> Result<(), OpenError> {
    let batch = BatchRange::new(header);
    let mut place = batch.begin.plus(crate::log::format::batch::HEADER_BYTES);
    let mut copies_left = 0;
    shards.begins_late |= header.version >= REWRITTEN_LOG;
    for record in records {
        let corrupt = |what: String| OpenError::Corrupt {
            segment: u64::from(place.segment),
            offset: u64::from(place.offset),
            what,
        };
        let RecordRef { header: record, payload } = record.map_err(|malformed| corrupt(describe(malformed)))?;
        let span_bytes = record::span_bytes(record.len_bytes as usize);
        let Some(position) = shards.find(crate::types::ShardId(record.shard)) else {
            return Err(OpenError::Foreign {
                found: format!("records of shard {}", record.shard),
                expected: String::from("only records of this lane's shards"),
            });
        };
        let log = &mut shards.logs[position];
        match record.kind() {
            Some(RecordKind::Vote) => {
                copies_left = record.announced_entries();
                (log.vote, log.vote_segment) = (record.as_vote(), place.segment);
                log.committed = log.committed.max(Index(record.timestamp));
            }
            Some(RecordKind::Base) if record.session != cluster => {
                return Err(OpenError::Foreign {
                    found: format!("a log of cluster {}", record.session),
                    expected: format!("cluster {cluster}"),
                });
            }
            Some(RecordKind::Base) => {
                let content = BaseContent::split(record.has_members(), payload);
                let content = content.map_err(|malformed| corrupt(describe(malformed)))?;
                log.base_segment = place.segment;
                log.committed = log.committed.max(Index(record.timestamp));
                let is_restart = record.epoch != 0;
                shards.is_restarted |= log.replay_base(ClusterId(cluster), record.as_base(), content, is_restart);
            }
            _ if copies_left > 0 && record.index <= INDEX_MAX => {
                copies_left -= 1;
                log.copies.get_or_insert_default().add(&record, payload, place, span_bytes as u32);
            }
            _ => {
                let id: EntryId = record.id();
                shards.replay_entry(position, id, place)?;
                let log = &mut shards.logs[position];
                log.append_on_disk(id, &batch, place, span_bytes as u32);
                log.note_entry(&record);
                if record.kind() == Some(RecordKind::Members) {
                    log.members.push(id.index, payload);
                }
            }
        }
        if record.kind() == Some(RecordKind::Release) {
            let retention = &mut shards.logs[position].retention;
            retention.released = retention.released.max(Index(record.serial));
        }
        place = place.plus(span_bytes);
    }
    Ok(())
}

/// Returns each shard's state, under the proof that it is durable.
pub(in crate::log) fn recovered_shards(shards: &Shards, proof: &FlushProof) -> Vec<RecoveredShard> {
    let tell = |log: &crate::log::shards::ShardLog| RecoveredShard {
        shard: log.shard,
        vote: Durable::covered_by(proof, log.vote),
        before: log.before,
        committed: log.committed.max(log.retention.released).clamp(log.before.index, log.last.index),
        last: Durable::covered_by(proof, log.last),
        terms: log.terms(),
        members: log.members.last(),
    };
    shards.logs.iter().map(tell).collect()
}

/// Makes everything durable that recovery has read, and returns the proof.
pub(in crate::log) fn sync<D: Disk>(disk: &mut D, sequence: u64) -> Result<FlushProof, OpenError> {
    let proof = disk.sync_blocking(WriteSequence(sequence)).map_err(OpenError::Disk)?;
    assert_eq!(proof.sequence(), WriteSequence(sequence), "a disk confirms the requested sequence");
    Ok(proof)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_end_has_exactly_the_verdict_of_the_table() {
        use EndKind::{Clean, Corrupt, Foreign, Torn, Version};
        let other = LogIdentity { cluster: 1, node: 2, lane: 3, log_id: None };
        // Status; result if not first and if first, without proof; the same with proof.
        let table = [
            (BatchStatus::Blank, [Clean, Clean, Corrupt, Corrupt]),
            (BatchStatus::Garbage, [Torn, Torn, Corrupt, Corrupt]),
            (BatchStatus::Stale, [Clean, Clean, Corrupt, Corrupt]),
            (
                BatchStatus::Torn { span_bytes: 512, why: record::RecordError::Truncated },
                [Torn, Torn, Corrupt, Corrupt],
            ),
            (BatchStatus::Orphaned, [Torn, Torn, Corrupt, Corrupt]),
            (BatchStatus::Foreign(other), [Torn, Foreign, Corrupt, Foreign]),
            (BatchStatus::Version(4), [Version; 4]),
        ];
        for (status, verdicts) in table {
            for (case, verdict) in verdicts.into_iter().enumerate() {
                let proof = (case >= 2).then(ScanPosition::default);
                assert_eq!(decide(&Evidence { status, first: case % 2 == 1, proof }), verdict, "{status:?} {case}");
            }
        }
    }
}
