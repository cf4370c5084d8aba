//! The entries of one full backup, and of the steps after it. Only their places are kept in memory.

use std::collections::VecDeque;
use std::fs::File;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::files::file_error;
use super::series::{BackupSeries, SharedFiles, StepFile, StepSummary};
use super::{
    Backup, BackupReader, CHECKPOINT, charters, check_entries, decode_base, shard_path, verify, visit_entries,
};
use crate::log::record;
use crate::types::{Charter, EntryId, Epoch, Index, ShardId, Stamp};
use crate::watermark::cut::{CopiedBase, CutOrigin, StreamCut};
use crate::watermark::{REGISTRY_SHARD, StreamBase};

#[derive(Debug)]
pub(super) struct BackupContent {
    /// The full backup.
    pub(super) directory: PathBuf,
    /// The line that the full backup belongs to.
    pub(super) series: Option<BackupSeries>,
    pub(super) shared: SharedFiles,
    pub(super) backup: Backup,
    founding: Option<String>,
    pub(super) digest: u64,
    pub(super) origin: CutOrigin,
    /// Whether the origin is the backup's checkpoint.
    pub(super) has_checkpoint: bool,
    /// The first stamp that any origin allows.
    first: Option<Stamp>,
    pub(super) cut: StreamCut,
    pub(super) shards: Vec<ShardPieces>,
    pub(super) charters: Vec<Charter>,
    /// The last step that was added.
    pub(super) step: Option<StepSummary>,
}

#[derive(Debug)]
pub(super) struct ShardPieces {
    pub(super) before: EntryId,
    pub(super) state: Vec<u8>,
    pub(super) pieces: VecDeque<PiecePlace>,
    pub(super) last: EntryId,
    /// The last index that a step has stated.
    stated_last: u64,
    /// The last base in a step: the cluster had dropped the entries up to it.
    later_base: Option<(EntryId, Vec<u8>)>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PiecePlace {
    /// 0 for the full backup.
    step: u64,
    offset: u64,
    len_bytes: u32,
    pub(super) before: EntryId,
}

pub(crate) fn copied_base(before: EntryId, state: &[u8], charter: &Charter) -> CopiedBase {
    let is_read = charter.is_declared() && !charter.purpose.releases_by_itself();
    CopiedBase { before, state: StreamBase::decode(state).unwrap_or_default(), is_read }
}

impl BackupContent {
    /// Reads the manifest and the bases. A stamp before the checkpoint begins with empty tables, if the log is whole.
    pub(super) fn open(directory: &Path, through: Option<Stamp>) -> Result<BackupContent, String> {
        let backup = Backup::load(directory)?;
        let charters = charters::load(directory, &backup)?;
        let mut shards = Vec::new();
        for shard in (0..backup.shard.len() as u32).map(ShardId) {
            let (_, before, state) = BackupReader::open(directory, &backup, shard)?;
            shards.push(ShardPieces {
                before,
                state,
                pieces: VecDeque::new(),
                last: before,
                stated_last: 0,
                later_base: None,
            });
        }
        let streams = shards.iter().zip(&charters).filter(|_| backup.streams);
        let bases = Vec::from_iter(streams.map(|(shard, charter)| copied_base(shard.before, &shard.state, charter)));
        let first_of = |origin: &CutOrigin| Some(*StreamCut::new(&bases, origin, None).stamps()?.start());
        let saved = backup.checkpoint.then(|| verify::read_origin(&directory.join(CHECKPOINT))).transpose()?;
        let [first_saved, first_empty] = [saved.as_ref().and_then(first_of), first_of(&CutOrigin::empty())];
        let is_too_late = through.is_some_and(|stamp| first_saved.is_none_or(|first| stamp < first));
        let saved = saved.filter(|_| !is_too_late || first_empty.is_none());
        let has_checkpoint = saved.is_some();
        let origin = saved.unwrap_or_else(CutOrigin::empty);
        Ok(BackupContent {
            directory: directory.to_owned(),
            series: None,
            shared: SharedFiles::beside(directory),
            founding: Backup::founding(directory),
            digest: 0,
            has_checkpoint,
            first: first_empty.or(first_saved).filter(|_| backup.streams),
            cut: StreamCut::new(&bases, &origin, through),
            origin,
            backup,
            shards,
            charters,
            step: None,
        })
    }

    /// Like [`BackupContent::open`], for a full backup of a series.
    pub(super) fn open_full(series: &BackupSeries, full: u64, through: Option<Stamp>) -> Result<BackupContent, String> {
        let content = BackupContent::open(&series.full_path(full), through)?;
        Ok(BackupContent { series: Some(series.clone()), shared: series.shared.clone(), ..content })
    }

    /// Checks every byte of the full backup, and adds its entries.
    pub(super) fn scanned(mut self) -> Result<BackupContent, String> {
        let directory = self.directory.clone();
        let backup = self.backup.clone();
        let shared = self.shared.clone();
        let mut digest = verify::ContentDigest::new(&backup);
        let mut add_piece = |offset, piece: &[u8]| self.add_piece(0, offset, piece);
        verify::check_content(&directory, &backup, &shared, Some(&mut digest), &mut add_piece)?;
        self.digest = digest.finish(backup.checkpoint.then(|| directory.join(super::CHECKPOINT)).as_deref())?;
        Ok(self)
    }

    /// Adds the entries of the next step, which has passed [`StepFile::check`].
    pub(super) fn add_step(&mut self, step: StepFile) -> Result<(), String> {
        let summary = &step.summary;
        let foreign = format!("step {} does not continue {}", summary.number, self.directory.display());
        if !summary.shares_history(&self.backup, self.founding.as_deref()) {
            return Err(foreign);
        }
        self.step.iter().try_for_each(|previous| summary.check_follows(previous))?;
        step.each_piece(|offset, piece| self.add_piece(summary.number, offset, piece))?;
        for (at, last) in summary.ends() {
            self.shards.get_mut(at).ok_or_else(|| foreign.clone())?.stated_last = last;
        }
        for ((shard, charter), stated) in self.shards.iter().zip(&mut self.charters).zip(&summary.charters) {
            match shard.last.index.0.cmp(&shard.stated_last) {
                std::cmp::Ordering::Less => return Err(foreign),
                std::cmp::Ordering::Equal if stated.is_declared() => *charter = *stated,
                _ => {}
            }
        }
        self.step = Some(step.summary);
        Ok(())
    }

    fn add_piece(&mut self, step: u64, offset: u64, piece: &[u8]) -> Result<(), String> {
        let (first, _) = record::decode_header(piece).map_err(|error| error.to_string())?;
        let shard = self.shards.get_mut(first.shard as usize).ok_or("it has an unknown shard")?;
        if !first.is_entry() {
            let (before, state) = decode_base(piece, ShardId(first.shard))?;
            shard.later_base = (before.index > shard.before.index).then(|| (before, state.to_vec()));
            return Ok(());
        }
        let known = record::records(piece).flatten().take_while(|entry| entry.header.index <= shard.last.index.0);
        let known_bytes: usize = known.map(|entry| record::span_bytes(entry.payload.len())).sum();
        let new = &piece[known_bytes..];
        if !new.is_empty() {
            let offset = offset + known_bytes as u64;
            shard.pieces.push_back(PiecePlace { step, offset, len_bytes: new.len() as u32, before: shard.last });
            visit_entries(new, ShardId(first.shard), &mut shard.last, u64::MAX, |entry| {
                self.cut.apply(entry);
                if entry.header.lost_through().is_some() {
                    // Empty tables may not reach the checkpoint.
                    self.first = self.first.and(self.cut.stamps()).map(|stamps| *stamps.start());
                }
            })?;
        }
        Ok(())
    }

    /// Lets a shard that no engine reads begin where it began in the cluster, so that it fits the same log. Returns
    /// whether it has a new base.
    pub(super) fn drop_as_cluster(&mut self, shard: ShardId) -> Result<bool, String> {
        let at = shard.0 as usize;
        let Some((before, mut state)) = self.shards[at].later_base.take() else { return Ok(false) };
        if self.backup.streams {
            let is_foreign = shard != REGISTRY_SHARD && self.charters[at].purpose.releases_by_itself();
            let Some(base) = StreamBase::decode(&state).filter(|_| is_foreign) else { return Ok(false) };
            state.clear();
            StreamBase { open_epoch: Epoch(0), ..base }.encode(&mut state);
        }
        let pieces = &mut self.shards[at].pieces;
        let dropped = pieces.partition_point(|place| place.before.index < before.index);
        let place = pieces.drain(..dropped).next_back().ok_or("a step has a base beyond its entries")?;
        let dropped_bytes = self.read(shard, place, before.index)?.len() as u32;
        let held = &mut self.shards[at];
        if dropped_bytes < place.len_bytes {
            let offset = place.offset + u64::from(dropped_bytes);
            held.pieces.push_front(PiecePlace { offset, len_bytes: place.len_bytes - dropped_bytes, before, ..place });
        }
        held.before = before;
        held.state = state;
        Ok(true)
    }

    /// Reads and checks the entries of a piece, up to `last`.
    pub(super) fn read(&self, shard: ShardId, place: PiecePlace, last: Index) -> Result<Vec<u8>, String> {
        let path = match (place.step, &self.series) {
            (step @ 1.., Some(series)) => series.step_path(step),
            _ => shard_path(&self.directory, shard),
        };
        let mut piece = vec![0; place.len_bytes as usize];
        let read = File::open(&path).and_then(|file| file.read_exact_at(&mut piece, place.offset));
        read.map_err(|error| file_error(&path, &error))?;
        let checked = check_entries(&piece, shard, &mut { place.before }, last.0);
        piece.truncate(checked.map_err(|what| format!("{} is damaged: {what}", path.display()))?);
        Ok(piece)
    }

    /// Returns the stamps through which the entries so far can be restored. The range may be empty.
    pub(super) fn stamps(&self) -> Option<RangeInclusive<Stamp>> {
        Some(self.first?..=*self.cut.stamps()?.end())
    }

    /// Returns whether the content has all that any shard had committed before the first transaction after its stamp.
    pub(super) fn has_passed_stamp(&self) -> bool {
        self.cut.has_next_transaction() && self.step.as_ref().is_some_and(StepSummary::is_complete)
    }

    /// Returns whether the cluster has a shard outside the engine.
    pub(super) fn has_other_shards(&self) -> bool {
        (0..self.shards.len() as u32).any(|shard| !self.cut.is_stream(ShardId(shard)))
    }

    /// Returns a time at which all entries so far were committed.
    pub(super) fn time(&self) -> Option<SystemTime> {
        let has_all = self.shards.iter().all(|shard| shard.last.index.0 == shard.stated_last);
        let of_step = self.step.as_ref().filter(|_| has_all).map(StepSummary::time);
        of_step.or_else(|| humantime::parse_rfc3339(&Backup::made_at(&self.directory)?).ok())
    }
}
