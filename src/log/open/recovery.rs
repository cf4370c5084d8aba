//! Recovery: decides how a log ends and rebuilds its state.
//!
//! The scan goes from batch to batch until the next one is missing or damaged. [`super::cases`] then decides. If a
//! segment is missing that the log still needs, the log does not open, whatever that table says ([`super::gap`]).
//!
//! A log with peers continues after damage. If it can restore all headers of the batch
//! ([`crate::log::repair::mend`]), it knows every entry and vote, and repairs the batch once it is open. Otherwise the
//! damage is a *hole* ([`super::bridge`]), and [`crate::log::shards::fragments`] keeps track of what is still known.
//!
//! An *orphaned* batch is whole and of this log, but does not follow the last good one. It is a late write of a process
//! that died with several in flight, and an earlier one did not survive. Nothing in it was ever acknowledged, because
//! acknowledgements follow the contiguous prefix.
//!
//! A *circular* log begins with any segment, and its segments hold old data behind the end
//! ([`crate::log::keeper::reclaim`]). A shard's first entry is then any one, and a later base must say which was the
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
use crate::io::pool::BufferPool;
use crate::log::closing_mark::ClosingMark;
use crate::log::events::RecoveredShard;
use crate::log::format::batch::CIRCULAR_LOG;
use crate::log::format::index::{IndexQueue, IndexTrust};
use crate::log::identity::LogIdentity;
use crate::log::open::cases::EndKind;
use crate::log::open::error::{Gap, OpenError};
use crate::log::open::replay::{LogReplay, ReplayEnd, describe_end};
use crate::log::open::scan::{BatchStatus, ScanPosition, Scanner};
use crate::log::options::LogOptions;
use crate::log::shards::disk_extent::BatchRange;
use crate::log::shards::memory_extent::LogPosition;
use crate::log::shards::term_tree::TermTree;
use crate::log::shards::{ShardLog, Shards};
use crate::types::{ClusterId, Durable, FlushProof, Index, Term, WriteSequence};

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
    /// Whether the device refuses to read that write, so that it may have been durable.
    pub(in crate::log) is_end_doubtful: bool,
    /// Positions of the batches that need a repair.
    pub(in crate::log) damaged: Vec<LogPosition>,
}

impl RecoveredLog {
    /// Links all shards. Returns whether the holes have taken nothing but released entries, and records that the log
    /// has elsewhere.
    fn link_without_peers(&mut self, cluster: ClusterId) -> bool {
        self.indexes.note_restarted(self.sequence);
        let mut positions = 0..self.shards.logs.len();
        let is_whole = |position: usize| {
            let base = self.shards.logs[position].newest_base;
            let uncertain = self.shards.link_by_guess(position, cluster, &TermTree::default());
            let log = &self.shards.logs[position];
            let lost = log.disk_extents.iter().filter(|extent| extent.is_lost());
            let mut lost = lost.flat_map(|lost| log.patches.uncovered(lost.term, lost.indexes())).chain(uncertain);
            let is_linked = !log.is_unlinked() && log.newest_base == base;
            is_linked && !log.is_in_doubt && lost.all(|indexes| indexes.end <= log.retention.released.next().0)
        };
        self.damaged.is_empty() && positions.all(is_whole)
    }
}

/// Recovers a log. Reads the segments whose indexes do not say where stored states are, and so gives them new indexes.
/// If such a segment is damaged, its index must do. A log without peers passes only the holes that have cost
/// nothing.
pub(in crate::log) fn recover_all<D: Disk>(
    disk: &mut D,
    pool: &BufferPool,
    options: &LogOptions,
    has_peers: bool,
    closed: ClosingMark,
) -> Result<RecoveredLog, OpenError> {
    if let Some(gap) = Gap::find(disk, u32::MAX).map_err(OpenError::Disk)? {
        return Err(OpenError::Missing(gap));
    }
    let recovered = recover_with_indexes(disk, pool, options, has_peers, closed);
    if !has_peers
        && matches!(recovered, Err(OpenError::Corrupt { .. }))
        && let Ok(mut bridged) = recover_with_indexes(disk, pool, options, true, closed)
        && bridged.link_without_peers(options.cluster)
    {
        return Ok(bridged);
    }
    recovered
}

fn recover_with_indexes<D: Disk>(
    disk: &mut D,
    pool: &BufferPool,
    options: &LogOptions,
    passes_damage: bool,
    closed: ClosingMark,
) -> Result<RecoveredLog, OpenError> {
    let mut trust = IndexTrust::default();
    loop {
        let memory = pool.acquire().expect("chunks are free");
        let scanner = Scanner::new(disk, memory, options.identity()).map_err(OpenError::Disk)?.closed_at(closed);
        let mut replay = LogReplay::new(scanner, Shards::new(&options.shards), Some(trust));
        let recovered = recover(&mut replay, passes_damage);
        if recovered.is_ok() || replay.trust.is_none_or(|trust| !trust.has_passed_over) {
            return recovered;
        }
        trust = IndexTrust { accepts_earlier: true, has_passed_over: false };
    }
}

/// Reads the whole log, replays it, and decides how it ends.
fn recover<D: Disk>(replay: &mut LogReplay<'_, D>, has_peers: bool) -> Result<RecoveredLog, OpenError> {
    let identity = replay.scanner.identity;
    let end = replay.run(has_peers, &mut |_, _| {})?;
    check_end(&end, identity)?;
    replay.confirm_mended()?;
    replay.keep_lost_end(&end)?;
    if let Some(gap) = replay.find_gap()? {
        return Err(OpenError::Missing(gap));
    }
    let last = replay.last();
    let begins_with = replay.first_segment();
    let mut shards = core::mem::replace(&mut replay.shards, Shards::new(&[]));
    let mut indexes = core::mem::take(&mut replay.indexes);
    finish_replay(&mut shards, ClusterId(identity.cluster), begins_with)?;
    for log in shards.logs.iter_mut().filter(|_| end.kind == EndKind::Doubtful) {
        log.is_in_doubt = true;
    }
    if core::mem::take(&mut shards.is_restarted) {
        indexes.note_restarted(last.sequence);
    }
    forget_shed_segments(&shards, &mut indexes);
    Ok(RecoveredLog {
        shards,
        next: replay.scanner.next,
        sequence: last.sequence,
        previous_crc: last.header_crc,
        // After four billion openings the incarnation stays the same. Then only the chain keeps orphaned batches out.
        incarnation: replay.scanner.incarnation_max.saturating_add(1),
        log_id: last.log_id(),
        version: if begins_with > 0 { last.version.max(CIRCULAR_LOG) } else { last.version },
        begins_with,
        indexes,
        torn: (end.kind != EndKind::Clean).then(|| end.describe()),
        is_end_doubtful: end.kind == EndKind::Doubtful,
        damaged: replay.mended.iter().map(|batch| BatchRange::new(&batch.header).begin).collect(),
    })
}

/// Writes no index for segments that have lost entries. It would omit them, and later entries would not follow.
fn forget_shed_segments(shards: &Shards, indexes: &mut IndexQueue) {
    if let Some(segment) = shards.logs.iter().filter_map(|log| log.shed_segment).max() {
        indexes.forget_through(segment);
    }
}

/// Joins the parts of each shard's log. Returns an error if a shard begins later than its base says. In a log with
/// holes, such a shard stays unlinked instead.
pub(in crate::log) fn finish_replay(
    shards: &mut Shards,
    cluster: ClusterId,
    begins_with: u32,
) -> Result<(), OpenError> {
    if !shards.holes.is_empty() {
        shards.link_alone(cluster);
        return Ok(());
    }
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
fn check_end(end: &ReplayEnd, identity: LogIdentity) -> Result<(), OpenError> {
    let ReplayEnd { at, evidence, kind } = end;
    match (kind, evidence.status) {
        (EndKind::Clean | EndKind::Torn | EndKind::Doubtful, _) => Ok(()),
        (EndKind::Foreign, BatchStatus::Foreign(found)) => {
            Err(OpenError::Foreign { found: format!("{found}"), expected: format!("{identity}") })
        }
        (EndKind::Version, BatchStatus::Version(found)) => Err(OpenError::Version { found }),
        _ if evidence.is_short && evidence.proof.is_none() => {
            let advice = "Either the disk has lost writes, or the files were copied while their node ran. Start on the \
                          original files, or continue without the missing records by `plimsoll backup` and \
                          `plimsoll restore`";
            let what = format!("{}. {advice}", describe_end(evidence));
            Err(OpenError::Corrupt { segment: at.segment, offset: at.offset, what })
        }
        _ => Err(OpenError::Corrupt { segment: at.segment, offset: at.offset, what: describe_end(evidence) }),
    }
}

/// Returns a shard's state, under the proof that it is durable.
pub(in crate::log) fn recovered_shard(log: &ShardLog, proof: &FlushProof) -> RecoveredShard {
    RecoveredShard {
        shard: log.shard,
        vote: Durable::covered_by(proof, log.vote),
        before: log.before,
        committed: log.committed.max(log.retention.released).clamp(log.before.index, log.last.index),
        last: Durable::covered_by(proof, log.last),
        terms: log.terms(),
        members: log.members.last(),
    }
}

/// Makes everything durable that recovery has read, and returns the proof.
pub(in crate::log) fn sync<D: Disk>(disk: &mut D, sequence: u64) -> Result<FlushProof, OpenError> {
    let proof = disk.sync_blocking(WriteSequence(sequence)).map_err(OpenError::Disk)?;
    assert_eq!(proof.sequence(), WriteSequence(sequence), "a disk confirms the requested sequence");
    Ok(proof)
}
