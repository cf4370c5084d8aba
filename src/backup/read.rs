//! Reads the records and the transactions of a backup, without a cluster.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, RangeInclusive};
use std::path::Path;

use super::content::BackupContent;
use super::files::copy_matching;
use super::series::{BackupSeries, StepFile};
use super::{BackupError, BackupImage};
use crate::client::{CommittedRecord, SafeTransaction};
use crate::log::assemble::{AssembledRecord, Assembler};
use crate::log::bundle::{Bundle, BundleHead, BundledTransaction};
use crate::log::record::{self, RecordRef};
use crate::types::{Index, ShardId, Stamp, Timestamp};
use crate::watermark::ControlRecord;
use crate::watermark::replay::ReplayQueue;

/// Passes the records of a shard to `visit`, from an index on, or from the first record in the backup.
///
/// # Errors
/// If the backup lacks records that were asked for, or a file is missing or damaged. Earlier records were passed.
pub fn read_records(
    directory: &Path,
    shard: ShardId,
    from: Option<Index>,
    mut visit: impl FnMut(&CommittedRecord<'_>) -> ControlFlow<()>,
) -> Result<(), BackupError> {
    let at = shard.0 as usize;
    let has_from = |content: &BackupContent| content.shards.get(at).is_some_and(|it| Some(it.before.index) < from);
    let mut walk = BackupWalk::open(directory, None, has_from)?;
    let count = walk.content.shards.len();
    let held = walk.content.shards.get(at).ok_or_else(|| format!("the backup has {count} shards, counted from 0"))?;
    if from.is_some_and(|from| from.max(Index(1)) <= held.before.index) {
        return Err(format!("shard {shard} begins with entry {}; read from there", held.before.index.next()).into());
    }
    let from = from.unwrap_or_default();
    let mut parts = Assembler::default();
    loop {
        while let Some(piece) = walk.next_piece(shard)? {
            for entry in record::records(&piece).flatten() {
                if entry.header.index >= from.0 {
                    check_not_lost(&entry)?;
                }
                if assemble(&mut parts, &entry)?.is_some_and(|it| it.id.index >= from && visit(&it).is_break()) {
                    return Ok(());
                }
            }
        }
        if !walk.next_step()? {
            return Ok(());
        }
    }
}

/// Passes the safe transactions to `visit`, in the order of their stamps. They begin at `from`, or after the first
/// checkpoint in the backup.
///
/// # Errors
/// If the backup lacks transactions that were asked for, or a file is missing or damaged. Earlier ones were passed.
pub fn read_transactions(
    directory: &Path,
    from: Option<Stamp>,
    mut visit: impl FnMut(&SafeTransaction<'_>) -> ControlFlow<()>,
) -> Result<(), BackupError> {
    let has_from = |content: &BackupContent| {
        content.stamps().is_some_and(|it| from.is_some_and(|from| *it.start() < from || !content.has_checkpoint))
    };
    let before = from.map_or(Stamp::ZERO, |from| Stamp::new(from.epoch, Timestamp(from.timestamp.0.saturating_sub(1))));
    let walk = BackupWalk::open(directory, Some(before), has_from)?;
    if let Some(stamps) = walk.content.stamps().filter(|_| from.is_some() && !has_from(&walk.content)) {
        return Err(format!("the backup has the transactions after {}; read from a later stamp", stamps.start()).into());
    }
    walk.visit_transactions(|it| if Some(it.stamp) >= from { visit(it) } else { ControlFlow::Continue(()) })
}

impl BackupImage {
    /// Copies the files of the checkpoint with which this moment begins into an empty directory, for an engine's
    /// `load`. Returns false if the moment begins with empty tables.
    ///
    /// # Errors
    /// If a file is damaged, or cannot be copied.
    pub fn copy_checkpoint(&self, directory: &Path) -> Result<bool, BackupError> {
        let Some(checkpoint) = self.checkpoint() else { return Ok(false) };
        let (manifest, paths) = self.checkpoint_files(&checkpoint)?;
        for (file, from) in manifest.files.iter().zip(paths) {
            if !copy_matching(file, &from, &directory.join(&file.name), None)? {
                return Err(format!("{} does not match its checksum; use another copy", from.display()).into());
            }
        }
        Ok(true)
    }

    /// Passes the safe transactions after that checkpoint and up to this moment to `visit`, in the order of their
    /// stamps.
    ///
    /// # Errors
    /// If no engine could reach this moment after a restore, or a file is missing or damaged. Earlier transactions
    /// were passed.
    pub fn read_transactions(
        self,
        mut visit: impl FnMut(&SafeTransaction<'_>) -> ControlFlow<()>,
    ) -> Result<(), BackupError> {
        if let Some(flaw) = self.flaw {
            return Err(format!("{flaw}; use another backup, or an earlier moment").into());
        }
        let last = self.stamp.unwrap_or(Stamp::ZERO);
        let walk = BackupWalk { content: self.content, steps: None };
        walk.visit_transactions(|it| if it.stamp <= last { visit(it) } else { ControlFlow::Break(()) })
    }
}

/// Goes through a full backup, and then through one step after another.
struct BackupWalk {
    content: BackupContent,
    /// The series, and the steps that are still to come.
    steps: Option<(BackupSeries, RangeInclusive<u64>)>,
}

impl BackupWalk {
    /// Begins with the newest whole full backup that is early enough, or else with the oldest.
    fn open(
        directory: &Path,
        through: Option<Stamp>,
        is_early: impl Fn(&BackupContent) -> bool,
    ) -> Result<BackupWalk, String> {
        let Some(series) = BackupSeries::find(directory)? else {
            return Ok(BackupWalk { content: BackupContent::open(directory, through)?.scanned()?, steps: None });
        };
        let fulls = series.outline(false)?.unmixed()?.fulls;
        let mut damage = None;
        for &full in fulls.iter().rev() {
            let opened = BackupContent::open_full(&series, full, through).and_then(|content| {
                (is_early(&content) || fulls.first() == Some(&full)).then(|| content.scanned()).transpose()
            });
            match opened {
                Ok(Some(content)) => {
                    let steps = full..=series.last_step()?;
                    return Ok(BackupWalk { content, steps: Some((series, steps)) });
                }
                Ok(None) => {}
                Err(what) => damage = Some(what),
            }
        }
        let what = damage.ok_or_else(|| format!("{} has no whole full backup", directory.display()))?;
        Err(format!("{what}; use another copy, or begin in a later full backup with --from or --from-stamp"))
    }

    fn visit_transactions(
        mut self,
        mut visit: impl FnMut(&SafeTransaction<'_>) -> ControlFlow<()>,
    ) -> Result<(), BackupError> {
        let (Some(_), Some(replica)) = (self.content.stamps(), self.content.origin.replica.take()) else {
            return Err("the backup has no transactions that an engine can reach; read a shard's records"
                .to_owned()
                .into());
        };
        let mut replay = BackupReplay { replica, parts: BTreeMap::new(), safe: Vec::new() };
        loop {
            let is_read = replay.push_lowest(&mut self);
            replay.replica.take(usize::MAX, |stream, stamp, bytes| replay.safe.push((stamp, stream, bytes)));
            replay.safe.sort_unstable_by_key(|&(stamp, stream, _)| (stamp, stream));
            for (stamp, stream, ref bytes) in replay.safe.drain(..) {
                if visit(&SafeTransaction { stream, stamp, bytes }).is_break() {
                    return Ok(());
                }
            }
            if !is_read? && !self.next_step()? {
                return Ok(());
            }
        }
    }

    fn next_piece(&mut self, shard: ShardId) -> Result<Option<Vec<u8>>, String> {
        let place = self.content.shards[shard.0 as usize].pieces.pop_front();
        place.map(|place| self.content.read(shard, place, Index(u64::MAX))).transpose()
    }

    /// Adds the pieces of the next step. Returns false at the end.
    fn next_step(&mut self) -> Result<bool, String> {
        let Some((series, steps)) = &mut self.steps else { return Ok(false) };
        let Some(number) = steps.next() else { return Ok(false) };
        let step = StepFile::open(series, number).and_then(|step| match step.summary.unbroken_from {
            first if first == number => Err(step.summary.describe_gap()),
            _ => step.check().map(|()| step),
        });
        let advice = "`plimsoll backup --moments` shows where the backup goes on";
        // Only a stream whose registration is still to come may need its unread pieces.
        for (shard, held) in (0..).map(ShardId).zip(&mut self.content.shards) {
            if !self.content.cut.awaits_registration(shard) {
                held.pieces.clear();
            }
        }
        self.content.add_step(step.map_err(|what| format!("{what}; {advice}"))?).map(|()| true)
    }
}

/// Replays the streams as an engine does.
struct BackupReplay {
    replica: ReplayQueue,
    parts: BTreeMap<ShardId, Assembler>,
    safe: Vec<(Stamp, ShardId, Box<[u8]>)>,
}

impl BackupReplay {
    /// Reads one piece of the stream that is furthest behind. Returns false if no stream has a piece left.
    fn push_lowest(&mut self, walk: &mut BackupWalk) -> Result<bool, String> {
        let epochs = self.replica.epochs();
        let has_piece =
            |shard: &ShardId| walk.content.shards.get(shard.0 as usize).is_some_and(|it| !it.pieces.is_empty());
        let streams = epochs.registry().streams().chain([ShardId(0)]).filter(has_piece);
        let Some(shard) = streams.min_by_key(|stream| epochs.position(*stream).last()) else { return Ok(false) };
        let covered = walk.content.origin.covered(shard);
        let piece = walk.next_piece(shard)?.unwrap_or_default();
        for entry in record::records(&piece).flatten().filter(|entry| entry.header.index > covered.0) {
            check_not_lost(&entry)?;
            self.push(shard, &entry)
                .map_err(|what| format!("entry {} of shard {shard}: {what}", entry.header.index))?;
        }
        Ok(true)
    }

    fn push(&mut self, shard: ShardId, entry: &RecordRef<'_>) -> Result<(), String> {
        let payload = assemble(self.parts.entry(shard).or_default(), entry)?.map_or(&[][..], |record| record.payload);
        match ControlRecord::decode(&entry.header) {
            Ok(Some(ControlRecord::Data(last))) if entry.header.is_bundle() => {
                let head = BundleHead::decode(last, entry.header.serial);
                let bundle =
                    head.and_then(|head| Bundle::check(head, payload, u32::MAX)).map_err(|it| it.to_string())?;
                let own = |BundledTransaction { stream, stamp, bytes }| (stamp, stream, Box::from(bytes));
                self.safe.extend(bundle.transactions().map(own));
                Ok(())
            }
            Ok(Some(control)) => self.replica.push(shard, &control, payload).map_err(|error| error.to_string()),
            _ => Ok(()),
        }
    }
}

fn check_not_lost(entry: &RecordRef<'_>) -> Result<(), String> {
    entry.header.lost_through().map_or(Ok(()), |last| {
        let record::RecordHeader { index, shard, .. } = entry.header;
        Err(format!(
            "entries {index} to {last} of shard {shard} are lost; its records go on with entry {}",
            last.next()
        ))
    })
}

/// Returns the record that an entry completes.
fn assemble<'a>(parts: &'a mut Assembler, entry: &RecordRef<'a>) -> Result<Option<CommittedRecord<'a>>, String> {
    let header = entry.header;
    let (first, payload) = match parts.push(entry).map_err(|error| error.to_string())? {
        AssembledRecord::Nothing => return Ok(None),
        AssembledRecord::Entry => (Index(header.index), entry.payload),
        AssembledRecord::Parts { first } => (first, parts.bytes()),
    };
    Ok(Some(CommittedRecord::new(&header, first, payload)))
}
