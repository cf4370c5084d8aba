//! Reads every entry that a stopped node's log still has. Changes nothing.
//!
//! It replays the log like the start of a node with peers, and links each shard from its own fragments. It then reads
//! each extent. A damaged entry comes from a patch, an earlier copy or a loose entry, or else it is lost.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::ops::Range;

use crate::io::SegmentSource;
use crate::io::pool::BufferPool;
use crate::log::closing_mark::ClosingMark;
use crate::log::format::index::IndexTrust;
use crate::log::format::record::{self, RecordHeader};
use crate::log::identity::LogIdentity;
use crate::log::journal::term_trees;
use crate::log::open::bridge::split_by_segment;
use crate::log::open::cases::EndKind;
use crate::log::open::error::Gap;
use crate::log::open::recovery::finish_replay;
use crate::log::open::replay::LogReplay;
use crate::log::open::scan::{Scanner, describe_position};
use crate::log::options::LogOptions;
use crate::log::read::search::read_region;
use crate::log::shards::disk_extent::{DiskExtent, ReadRegion};
use crate::log::shards::memory_extent::LogPosition;
use crate::log::shards::{ShardLog, Shards};
use crate::types::{ClusterId, EntryId, Index, ShardId, Term};

/// The readable part of a log.
pub(crate) struct SalvagedLog<D> {
    disk: D,
    identity: LogIdentity,
    shards: Shards,
    /// For each shard, the highest index that the node knew to be committed. It may lack that entry.
    claimed: Vec<Index>,
    /// For each shard, the entries that a hole may have replaced.
    uncertain: Vec<Vec<Range<u64>>>,
    /// The last write, if a crash has left it incomplete.
    pub(crate) torn: Option<String>,
    /// Descriptions of the damage that the scan has met.
    pub(crate) damage: Vec<String>,
    /// Whether the log may go on after everything that was read.
    is_cut_short: bool,
}

/// The entries of one shard in a [`SalvagedLog`].
pub(crate) struct SalvagedShard {
    pub(crate) shard: ShardId,
    /// The entry before the first one.
    pub(crate) before: EntryId,
    /// The state in the shard's base.
    pub(crate) state: Vec<u8>,
    /// The last entry that the cluster has released.
    pub(crate) released: Index,
    #[cfg(feature = "node")]
    pub(crate) charter: crate::types::Charter,
    /// The last of these entries that the node knew to be committed.
    pub(crate) committed: Index,
    /// The highest index that the node knew to be committed. Damage may have taken the entries after `last`.
    pub(crate) claimed: Index,
    /// Entries of which the lost part of the log may have held replacements.
    pub(crate) uncertain: Vec<Range<u64>>,
    pub(crate) last: EntryId,
    /// Whether the entries include a record that is not released.
    pub(crate) has_records: bool,
    /// Whether damage may have taken further entries.
    pub(crate) is_in_doubt: bool,
    /// Whether any shard of its log may have a writer.
    pub(crate) has_writers: bool,
}

/// An entry of a [`SalvagedLog`], or several lost ones.
pub(crate) enum SalvagedEntry<'a> {
    /// The header and the bytes of an entry.
    Whole(&'a RecordHeader, &'a [u8]),
    /// The term and the indexes of lost entries.
    Lost(Term, Range<u64>),
}

impl<D: SegmentSource> SalvagedLog<D> {
    /// Reads the whole log. Fails if it is not the log that `options` describe, or if no batch is readable.
    /// `journal` has the copies of the log's journal, which may be empty.
    pub(crate) fn read(
        disk: D,
        pool: &BufferPool,
        options: &LogOptions,
        closed: ClosingMark,
        journal: [&[u8]; 2],
    ) -> Result<SalvagedLog<D>, String> {
        SalvagedLog::read_into(Shards::new(&options.shards), disk, pool, options, closed, journal)
    }

    fn read_into(
        shards: Shards,
        mut disk: D,
        pool: &BufferPool,
        options: &LogOptions,
        closed: ClosingMark,
        journal: [&[u8]; 2],
    ) -> Result<SalvagedLog<D>, String> {
        let identity = options.identity();
        let memory = pool.acquire().expect("reading needs a free chunk");
        let scanner = Scanner::new(&mut disk, memory, identity).map_err(|error| error.to_string())?.closed_at(closed);
        let trust = IndexTrust { accepts_earlier: true, has_passed_over: false };
        let is_first_pass = shards.holes.is_empty();
        let mut replay = LogReplay::new(scanner, shards, Some(trust));
        let end = replay.run(true, &mut |_, _| {}).map_err(|error| error.to_string())?;
        let is_gone = replay.scanner.segments.is_empty();
        let is_damaged = matches!(end.kind, EndKind::Corrupt | EndKind::Doubtful);
        if matches!(end.kind, EndKind::Foreign | EndKind::Version) {
            return Err(end.describe());
        } else if is_damaged && replay.scanner.previous.is_none() && !is_gone {
            return Err(format!("the log's first batch is unreadable: {}", end.describe()));
        }
        let gap = replay.find_gap().map_err(|error| error.to_string())?;
        if let Some(gap) =
            gap.as_ref().filter(|gap| is_first_pass && Some(&gap.segment.0) < replay.scanner.segments.first())
        {
            // Only the last batch tells that the first segments are missing. They may have held all of a shard.
            drop(replay);
            let begin = LogPosition { segment: gap.segment.0 as u32, offset: 0 };
            let mut shards = Shards::new(&options.shards);
            for part in
                split_by_segment(begin..LogPosition { segment: gap.next.0 as u32, offset: 0 }, disk.segment_bytes())
            {
                shards.add_hole(part);
            }
            return SalvagedLog::read_into(shards, disk, pool, options, closed, journal);
        }
        replay.keep_last_entries(&end).map_err(|error| error.to_string())?;
        let passed = replay.damage.iter().map(|(at, what)| format!("{}: {what}", describe_position(*at)));
        let missing = gap.as_ref().map(|gap| format!("segment {} is missing ({})", gap.segment.0, gap.location));
        let at_end = if is_gone { Some("all segments are missing".into()) } else { is_damaged.then(|| end.describe()) };
        let damage = passed.chain(at_end).chain(missing).collect();
        let Scanner { segments, next, .. } = &replay.scanner;
        let lacks_next = !segments.contains(&(next.segment + 1)) && segments.last() > Some(&next.segment);
        let lacks_newest = gap.as_ref().is_some_and(|Gap { segment, next, .. }| segment > next);
        let is_cut_short = is_gone || is_damaged || lacks_newest || lacks_next && replay.scanner.is_near_segment_end();
        let (identity, begins_with) = (replay.scanner.identity, replay.last().first_segment());
        let mut shards = replay.shards;
        drop(replay.scanner);
        if let Some(gap) = gap.filter(|_| shards.holes.is_empty()) {
            shards.add_unseen_hole(gap.segment.0 as u32, disk.segment_bytes());
        }
        let claimed = shards.logs.iter().map(|log| log.fragments.as_ref().map_or(Index::ZERO, |it| it.claimed_commit));
        let claimed = claimed.collect();
        let cluster = ClusterId(identity.cluster);
        let trees = term_trees(journal, &identity, &mut shards);
        if shards.holes.is_empty() {
            finish_replay(&mut shards, cluster, begins_with).map_err(|error| error.to_string())?;
        } else {
            shards.logs.iter_mut().for_each(ShardLog::unlink);
        }
        let uncertain = trees.iter().enumerate().map(|(at, tree)| shards.link_by_guess(at, cluster, tree)).collect();
        let torn = (end.kind == EndKind::Torn).then(|| end.describe());
        Ok(SalvagedLog { disk, identity, shards, claimed, uncertain, torn, damage, is_cut_short })
    }

    /// Describes the shards, ascending.
    pub(crate) fn shards(&self) -> impl Iterator<Item = SalvagedShard> {
        self.shards.logs.iter().enumerate().map(|(position, log)| SalvagedShard {
            shard: log.shard,
            before: log.before,
            state: log.base_state().to_vec(),
            released: log.retention.released.min(log.last.index),
            #[cfg(feature = "node")]
            charter: log.retention.charter,
            committed: log.committed.max(log.retention.released).clamp(log.before.index, log.last.index),
            claimed: self.claimed[position],
            uncertain: self.uncertain[position].clone(),
            last: log.last,
            has_records: log.retention.last_data > log.retention.released.max(log.before.index),
            is_in_doubt: log.is_in_doubt || self.is_cut_short,
            has_writers: self.shards.has_writers,
        })
    }

    /// Passes all entries to `visit`, in the order of their shard.
    pub(crate) fn each_entry(
        &mut self,
        mut visit: impl FnMut(ShardId, SalvagedEntry<'_>) -> Result<(), String>,
    ) -> Result<(), String> {
        // Shards share regions, so reading them in the order of the log reads each region about once.
        let mut extents: Vec<(Option<LogPosition>, &ShardLog, &DiskExtent)> = Vec::new();
        for log in &self.shards.logs {
            extents.extend(log.disk_extents.iter().map(|it| ((!it.is_rewritten).then_some(it.place), log, it)));
        }
        extents.sort_by_key(|(place, ..)| *place);
        let mut reader =
            ExtentReader { disk: &mut self.disk, identity: &self.identity, begin: None, bytes: Vec::new() };
        for (_, log, extent) in extents {
            let mut next = extent.first;
            for (header, bytes) in reader.entries_of(log, extent)? {
                if header.index > next {
                    visit(log.shard, SalvagedEntry::Lost(Term(extent.term), next..header.index))?;
                }
                visit(log.shard, SalvagedEntry::Whole(&header, &bytes))?;
                next = header.index + 1;
            }
            if next < extent.end() {
                visit(log.shard, SalvagedEntry::Lost(Term(extent.term), next..extent.end()))?;
            }
        }
        Ok(())
    }
}

/// Reads extents, and keeps the last region.
struct ExtentReader<'a, D> {
    disk: &'a mut D,
    identity: &'a LogIdentity,
    begin: Option<LogPosition>,
    bytes: Vec<u8>,
}

impl<D: SegmentSource> ExtentReader<'_, D> {
    /// Returns the entries of an extent that are whole anywhere on the disk, ascending.
    fn entries_of(&mut self, log: &ShardLog, extent: &DiskExtent) -> Result<Vec<(RecordHeader, Vec<u8>)>, String> {
        let mut entries = Vec::new();
        let mut loose = self.read(log.shard, extent, &mut entries)?;
        let part = |other: &DiskExtent| other.part(extent.term, &extent.indexes());
        if entries.len() < extent.count as usize {
            for patch in log.patches.extents.iter().rev().filter_map(part) {
                loose.append(&mut self.read(log.shard, &patch, &mut entries)?);
            }
            for source in loose.iter().chain(&log.patches.loose).filter_map(part) {
                self.read(log.shard, &source, &mut entries)?;
            }
            // The sort is stable, so the best source of an entry stays.
            entries.sort_by_key(|(header, _)| header.index);
            entries.dedup_by_key(|(header, _)| header.index);
        }
        Ok(entries)
    }

    /// Adds the whole entries of an extent to `entries`. Returns the loose entries in its damaged batches.
    fn read(
        &mut self,
        shard: ShardId,
        extent: &DiskExtent,
        entries: &mut Vec<(RecordHeader, Vec<u8>)>,
    ) -> Result<Vec<DiskExtent>, String> {
        if extent.is_lost() {
            return Ok(Vec::new());
        }
        let end = extent.place.plus(extent.len_bytes as usize);
        let begin = match self.begin.filter(|begin| *begin <= extent.place && end <= begin.plus(self.bytes.len())) {
            Some(begin) => begin,
            None => {
                // The next extents of other shards begin a little later.
                let left_bytes = self.disk.segment_bytes() as u32 - extent.place.offset;
                let wider = DiskExtent { len_bytes: (2 * extent.len_bytes).min(left_bytes), ..*extent };
                let (begin, bytes) = read_region(self.disk, &wider).map_err(|error| error.to_string())?;
                (self.begin, self.bytes) = (Some(begin), bytes);
                begin
            }
        };
        let region = ReadRegion { begin, bytes: &self.bytes };
        let found = region.find(self.identity, shard, core::slice::from_ref(extent));
        for piece in &found.extents {
            let mut rest = &region.bytes_from(piece.place)[..piece.len_bytes as usize];
            while let Ok((header, span_bytes)) = record::decode_header(rest) {
                entries.push((header, rest[..span_bytes].to_vec()));
                rest = &rest[span_bytes..];
            }
        }
        Ok(found.loose)
    }
}
