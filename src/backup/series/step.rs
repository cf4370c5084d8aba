//! The file of one step of a series.
//! ```text
//! pieces    as in a shard's file: a length u64, and consecutive entries of one shard, or a newer base
//! summary   TOML, with the charters as comments
//! end       the length of the summary u32, and its CRC32C u32
//! ```
//! Most steps of format 5 state the last index only of the shards with new entries, so idle shards take no room.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::{BackupSeries, LockedSeries, RunId, StepClock};
use crate::backup::files::{file_error, open_private, to_toml};
use crate::backup::{Backup, FORMAT_WITH_BUNDLES, Moment, charters};
use crate::limits::{FRAME_BYTES_MAX, SHARDS_MAX};
use crate::os::background::write_behind;
use crate::types::{Charter, crc32c, crc32c_append};

/// Longer than the summary of the most shards.
const SUMMARY_BYTES_MAX: u32 = 16 << 20;

const FORMAT_WITH_RUNS: u32 = 5;

/// The most steps between two steps that state the last index of every shard.
const ALL_ENDS_EVERY: u64 = 1000;

/// A follower that catches up ends a step at this length.
pub(crate) const STEP_BYTES_MAX: u64 = 256 << 20;

/// A long step is read and written in parts of about this length.
pub(crate) const PART_BYTES: u64 = 128 << 10;

/// The state of a series after a step.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct StepSummary {
    pub(crate) format: u32,
    /// The ids of the cluster and of its founding, as hex digits.
    pub(crate) cluster: String,
    pub(crate) founding: Option<String>,
    pub(crate) number: u64,
    /// In format 5: the first step of this step's run, and the end of the names of the run before it.
    #[serde(default)]
    pub(crate) run_from: u64,
    pub(crate) previous_run: Option<String>,
    /// A time at which all entries were committed, since 1970, and that time of the previous step.
    pub(crate) time_ms: u64,
    pub(crate) previous_ms: u64,
    /// For how long followers have run in all. A window counts this time, which no change of the clock moves.
    #[serde(default)]
    pub(crate) followed_ms: u64,
    /// The step without entries that ends the last gap, and the number of gaps so far.
    pub(crate) unbroken_from: u64,
    pub(crate) gaps: u64,
    /// The last full backup that was adopted since that gap, and whether it follows no sound full backup.
    pub(crate) full: Option<u64>,
    pub(crate) is_first_full: bool,
    /// The nodes whose engines have saved the checkpoints of the full backups.
    #[serde(default)]
    pub(crate) authors: Vec<u32>,
    /// Identifies the last divergence of one of these engines, or the last resync of the node's engine.
    pub(crate) table_event: Option<String>,
    /// The full backups up to this number began before such an event, so their checkpoints may be wrong.
    #[serde(default)]
    pub(crate) doubted_through: u64,
    /// The first shard that the node's file reserves for Kafka.
    pub(crate) first_reserved: u32,
    /// The last index of each shard. If it is empty, the three next fields stand for it.
    pub(crate) last: Vec<u64>,
    /// The number of shards, and the sum of their last indexes.
    #[serde(default)]
    pub(crate) shards: usize,
    #[serde(default)]
    pub(crate) entries: u64,
    /// Each shard with new entries, and its last index.
    #[serde(default)]
    pub(crate) moved: Vec<(usize, u64)>,
    /// The number of this step's pieces, and their CRC32C.
    pub(crate) pieces: u64,
    pub(crate) crc: u32,
    pub(crate) clock: Option<StepClock>,
    #[serde(skip)]
    pub(crate) charters: Vec<Charter>,
    /// Whether the step has reached its longest length.
    #[serde(skip)]
    pub(crate) is_cut_short: bool,
}

/// A step with a sound summary.
#[derive(Debug)]
pub(crate) struct StepFile {
    pub(crate) summary: StepSummary,
    pub(crate) pieces_bytes: u64,
    path: PathBuf,
    file: File,
}

/// An unfinished step. Dropping it deletes its file.
pub(crate) struct StepWriter {
    path: PathBuf,
    file: File,
    pieces: u64,
    pub(crate) pieces_bytes: u64,
    /// The length at which the file was last sent to its device.
    sent_bytes: u64,
    crc: u32,
}

impl StepSummary {
    pub(crate) fn time(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.time_ms)
    }

    pub(crate) fn has_all_ends(&self) -> bool {
        !self.last.is_empty()
    }

    pub(crate) fn shard_count(&self) -> usize {
        if self.has_all_ends() { self.last.len() } else { self.shards }
    }

    pub(super) fn all_entries(&self) -> u64 {
        if self.has_all_ends() { self.last.iter().sum() } else { self.entries }
    }

    /// Returns the shards whose last index the step states, with that index.
    pub(crate) fn ends(&self) -> impl Iterator<Item = (usize, u64)> {
        self.last.iter().copied().enumerate().chain(self.moved.iter().copied())
    }

    /// Returns the summary for the file. A restart and a restore begin at a step with all ends.
    fn stored_after(&self, previous: &StepSummary) -> StepSummary {
        let mut stored = self.clone();
        let begins_part = [self.run_from, self.unbroken_from].contains(&self.number) || self.full != previous.full;
        if self.format == FORMAT_WITH_RUNS && !begins_part && !self.number.is_multiple_of(ALL_ENDS_EVERY) {
            stored.shards = self.shard_count();
            stored.entries = self.all_entries();
            stored.moved = self.ends().filter(|(at, last)| previous.last.get(*at) != Some(last)).collect();
            stored.last.clear();
        }
        stored
    }

    /// Returns whether a full backup with this founding is of the step's cluster. Old backups state no founding.
    pub(crate) fn shares_history(&self, full: &Backup, founding: Option<&str>) -> bool {
        self.cluster == full.cluster
            && self.shard_count() == full.shard.len()
            && self.founding.as_deref().zip(founding).is_none_or(|(own, other)| own == other)
    }

    /// Fails if another run has written the previous step, in another copy of the series.
    pub(crate) fn check_follows(&self, previous: &StepSummary) -> Result<(), String> {
        if self.previous_ms == previous.time_ms || self.unbroken_from == self.number {
            return Ok(());
        }
        Err(format!("steps {} and {} are from different copies of the backup", previous.number, self.number))
    }

    pub(crate) fn describe_gap(&self) -> String {
        format!("the backup has missed entries before {}", Moment::Time(self.time()))
    }
}

impl StepFile {
    pub(crate) fn open(series: &BackupSeries, number: u64) -> Result<StepFile, String> {
        let path = series.step_path(number);
        let file = File::open(&path).map_err(|error| file_error(&path, &error))?;
        let (pieces_bytes, summary) = read_summary(&file, number).map_err(|error| file_error(&path, &error))?;
        Ok(StepFile { summary, pieces_bytes, path, file })
    }

    /// Reads the whole file, and compares its checksum.
    pub(crate) fn check(&self) -> Result<(), String> {
        let mut crc = 0;
        self.each_piece(|_, piece| {
            crc = crc32c_append(crc, piece);
            Ok(())
        })?;
        if crc == self.summary.crc { Ok(()) } else { Err(file_error(&self.path, &partial())) }
    }

    /// Passes each piece and its offset to `visit`, unchecked.
    pub(crate) fn each_piece(&self, mut visit: impl FnMut(u64, &[u8]) -> Result<(), String>) -> Result<(), String> {
        let mut offset = 0;
        let mut piece = Vec::new();
        while offset < self.pieces_bytes {
            self.read_piece(offset, &mut piece).map_err(|error| file_error(&self.path, &error))?;
            visit(offset + 8, &piece).map_err(|what| format!("{}: {what}", self.path.display()))?;
            offset += 8 + piece.len() as u64;
        }
        Ok(())
    }

    fn read_piece(&self, offset: u64, piece: &mut Vec<u8>) -> io::Result<()> {
        let mut len_bytes = 0_u64;
        self.file.read_exact_at(bytemuck::bytes_of_mut(&mut len_bytes), offset)?;
        if !(1..=FRAME_BYTES_MAX as u64).contains(&len_bytes) || offset + 8 + len_bytes > self.pieces_bytes {
            return Err(partial());
        }
        piece.resize(len_bytes as usize, 0);
        self.file.read_exact_at(piece, offset + 8)
    }
}

fn partial() -> io::Error {
    io::Error::other("the file is partial or damaged")
}

/// Returns the summary and its offset.
fn read_summary(file: &File, number: u64) -> io::Result<(u64, StepSummary)> {
    let end = file.metadata()?.len().checked_sub(8).ok_or_else(partial)?;
    let mut words = [0_u32; 2];
    file.read_exact_at(bytemuck::bytes_of_mut(&mut words), end)?;
    let [len_bytes, crc] = words;
    let offset = end.checked_sub(len_bytes.into()).filter(|_| (1..SUMMARY_BYTES_MAX).contains(&len_bytes));
    let offset = offset.ok_or_else(partial)?;
    let mut text = vec![0; len_bytes as usize];
    file.read_exact_at(&mut text, offset)?;
    let text = str::from_utf8(&text).ok().filter(|_| crc32c(&text) == crc).ok_or_else(partial)?;
    let is_known = |summary: &StepSummary| {
        [FORMAT_WITH_BUNDLES, FORMAT_WITH_RUNS].contains(&summary.format) && summary.shards <= SHARDS_MAX as usize
    };
    let summary = toml::from_str::<StepSummary>(text).ok().filter(is_known);
    let mut summary = summary.ok_or_else(|| io::Error::other("its format is unknown; use a later release"))?;
    if summary.number != number {
        return Err(io::Error::other(format!("the file holds step {}", summary.number)));
    }
    summary.charters = charters::decode(text, summary.shard_count()).map_err(io::Error::other)?;
    summary.is_cut_short = offset >= STEP_BYTES_MAX;
    Ok((offset, summary))
}

impl StepWriter {
    pub(crate) fn create(target: &LockedSeries) -> Result<StepWriter, String> {
        let path = target.work().join("step");
        let file = open_private(&path).and_then(|file| file.set_len(0).map(|()| file));
        let file = file.map_err(|error| file_error(&path, &error))?;
        Ok(StepWriter { path, file, pieces: 0, pieces_bytes: 0, sent_bytes: 0, crc: 0 })
    }

    /// Appends consecutive entries of one shard.
    pub(crate) fn append(&mut self, piece: &[u8]) -> Result<(), String> {
        self.pieces += 1;
        self.pieces_bytes += 8 + piece.len() as u64;
        self.crc = crc32c_append(self.crc, piece);
        self.write([&(piece.len() as u64).to_le_bytes(), piece])?;
        if self.pieces_bytes - self.sent_bytes >= PART_BYTES / 2 {
            self.sent_bytes = self.pieces_bytes;
            write_behind(&self.file);
        }
        Ok(())
    }

    /// Completes the summary, and makes the step durable under its final name.
    pub(crate) fn finish(
        mut self,
        target: &LockedSeries,
        summary: &mut StepSummary,
        previous: &StepSummary,
    ) -> Result<(), String> {
        let series = target.series();
        let (run_from, previous_run) = series.origin_of(summary.number);
        summary.format = if series.is_format_5(summary.number) { FORMAT_WITH_RUNS } else { FORMAT_WITH_BUNDLES };
        summary.run_from = run_from;
        summary.previous_run = previous_run.map(RunId::suffix);
        summary.pieces = self.pieces;
        summary.crc = self.crc;
        let text = charters::encode(&summary.charters) + &to_toml(&summary.stored_after(previous))?;
        self.write([text.as_bytes(), bytemuck::bytes_of(&[text.len() as u32, crc32c(text.as_bytes())])])?;
        self.file.sync_all().map_err(|error| file_error(&self.path, &error))?;
        target.publish(&self.path, &series.step_path(summary.number))
    }

    fn write(&mut self, parts: [&[u8]; 2]) -> Result<(), String> {
        parts.iter().try_for_each(|part| self.file.write_all(part)).map_err(|error| file_error(&self.path, &error))
    }
}

impl Drop for StepWriter {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}
