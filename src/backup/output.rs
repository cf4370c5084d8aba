//! The directory of a backup that is being written. Only its owner may read it.

use std::fs::{self, DirBuilder};
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use super::files::{DIRECTORY_MODE, copy_checked, file_error, lock_directory, open_private, sync, to_toml};
use super::series::{LockedSeries, SharedFiles};
use super::stopped::STOPPED;
use super::{
    Backup, CHECKPOINT, FORMAT, FORMAT_WITH_BUNDLES, FORMAT_WITH_LOSSES, FORMAT_WITH_WRITERS, FOUNDING, MADE_AT,
    MANIFEST, ShardContent, StoppedNode, checksum_line, decode_base, shard_path, verify,
};
use crate::checkpoint::{self, Checkpoint};
use crate::client::overview::gate::BulkGate;
use crate::kafka::CatalogAlignment;
use crate::log::record::{self, WriterState};
use crate::os::background::write_behind;
use crate::os::flock::LockedFile;
use crate::types::{Charter, FoundingId, Index, ShardId};

/// Length up to which entries are joined to one piece.
const PIECE_BYTES: usize = 1 << 20;

/// Maximum length of the entries of all shards that wait for their piece to fill.
const PENDING_BYTES_MAX: usize = 64 << 20;

const UNFINISHED_MANIFEST: &str = "manifest.toml.new";

/// An unfinished backup. Dropping it deletes its files, so that the directory can be used again.
pub(crate) struct BackupOutput {
    directory: PathBuf,
    shards: Vec<ShardFile>,
    pending_bytes: usize,
    /// The oldest format that holds the entries and bases so far.
    format: u32,
    is_finished: bool,
    /// A full backup of a series lies in a work directory, and needs no lock.
    _lock: Option<LockedFile>,
    /// The series that stores the checkpoint's files.
    sharing: Option<Arc<LockedSeries>>,
    /// Set this before the first entry, if shards are reserved for Kafka.
    pub(crate) alignment: CatalogAlignment,
    /// Set this if the cluster has `engine.bundles`.
    pub(crate) has_bundles: bool,
    /// The charter of each shard.
    pub(crate) charters: Vec<Charter>,
    /// Set this for a full backup of a series.
    pub(super) founding: Option<FoundingId>,
    /// Set this if the cluster runs. It paces the copy of the checkpoint.
    pub(super) gate: Option<BulkGate>,
}

struct ShardFile {
    path: PathBuf,
    content: ShardContent,
    /// Entries of the next piece.
    pending: Vec<u8>,
}

impl BackupOutput {
    /// Starts a backup in `directory`, which must be empty or missing.
    pub(crate) fn create(directory: &Path) -> Result<BackupOutput, String> {
        Ok(BackupOutput::new(directory, Some(lock_directory(directory, true)?), None))
    }

    /// Starts a full backup of a series. Fails if another run has deleted the work directory around `directory`.
    pub(super) fn create_full(directory: &Path, sharing: Option<&Arc<LockedSeries>>) -> Result<BackupOutput, String> {
        let _ = fs::remove_dir_all(directory);
        DirBuilder::new().mode(DIRECTORY_MODE).create(directory).map_err(|error| file_error(directory, &error))?;
        Ok(BackupOutput::new(directory, None, sharing.cloned()))
    }

    fn new(directory: &Path, lock: Option<LockedFile>, sharing: Option<Arc<LockedSeries>>) -> BackupOutput {
        BackupOutput {
            directory: directory.to_owned(),
            sharing,
            shards: Vec::new(),
            pending_bytes: 0,
            format: FORMAT,
            is_finished: false,
            _lock: lock,
            alignment: CatalogAlignment::default(),
            has_bundles: false,
            charters: Vec::new(),
            founding: None,
            gate: None,
        }
    }

    /// Starts the file of the next shard, whose entries follow `before`. `base` is empty if its log is whole.
    pub(crate) fn add_shard(&mut self, before: Index, base: &[u8]) -> Result<(), String> {
        let shard = ShardId(self.shards.len() as u32);
        if WriterState::of_base(decode_base(base, shard)?.1) != WriterState::Plain {
            self.format = FORMAT_WITH_WRITERS;
        }
        let path = shard_path(&self.directory, shard);
        let content = ShardContent { first: before.next().0, last: before.0, bytes: 0 };
        let mut file = ShardFile { path, content, pending: base.to_vec() };
        let written = file.write_piece();
        self.shards.push(file);
        written
    }

    /// Appends the next entries of a shard, of which `last` is the last.
    pub(crate) fn append(&mut self, shard: ShardId, records: &[u8], last: Index) -> Result<(), String> {
        if self.pending_bytes > PENDING_BYTES_MAX {
            self.write_pending()?;
        }
        let file = &mut self.shards[shard.0 as usize];
        if !file.pending.is_empty() && file.pending.len() + records.len() > PIECE_BYTES {
            self.pending_bytes -= file.pending.len();
            file.write_piece()?;
        }
        let mut rest = records;
        while let Ok((header, span_bytes)) = record::decode_header(rest) {
            if header.is_numbered() {
                self.format = FORMAT_WITH_WRITERS;
            } else if header.lost_through().is_some() {
                self.format = self.format.max(FORMAT_WITH_LOSSES);
            }
            rest = &rest[span_bytes..];
        }
        self.alignment.add(shard, records);
        file.pending.extend_from_slice(records);
        file.content.last = last.0;
        self.pending_bytes += records.len();
        Ok(())
    }

    fn write_pending(&mut self) -> Result<(), String> {
        self.pending_bytes = 0;
        self.shards.iter_mut().filter(|file| !file.pending.is_empty()).try_for_each(ShardFile::write_piece)
    }

    /// Adds the checkpoint, reads everything back as a restore does, and then writes the manifest. Fills in the shards
    /// of `backup`.
    pub(crate) fn finish(
        mut self,
        mut backup: Backup,
        checkpoint: Option<&Checkpoint>,
        stopped: Option<&StoppedNode>,
    ) -> Result<Backup, String> {
        for (shard, index, entry) in std::mem::take(&mut self.alignment).finish() {
            self.append(shard, &entry, index)?;
        }
        self.write_pending()?;
        backup.format = if self.has_bundles { FORMAT_WITH_BUNDLES } else { self.format };
        for ShardFile { path, content, .. } in &self.shards {
            sync(path)?;
            backup.shard.push(*content);
        }
        if let Some(checkpoint) = checkpoint {
            self.copy_checkpoint(checkpoint)?;
        }
        if let Some(stopped) = stopped {
            write_text(&self.directory.join(STOPPED), &to_toml(stopped)?)?;
        }
        let shared =
            self.sharing.as_ref().map_or_else(|| SharedFiles::beside(&self.directory), |it| it.series().shared);
        verify::check_content(&self.directory, &backup, &shared, None, &mut |_, _| Ok(()))
            .map_err(|what| format!("the backup would not restore: {what}"))?;
        let unfinished = self.directory.join(UNFINISHED_MANIFEST);
        let now = humantime::format_rfc3339_seconds(SystemTime::now().max(SystemTime::UNIX_EPOCH));
        for (charter, content) in self.charters.iter_mut().zip(&backup.shard) {
            // The restored cluster gives the later indexes to other entries.
            charter.given_up = charter.given_up.min(Index(content.last));
        }
        let founding = self.founding.map(|id| format!("{FOUNDING}{id}\n")).unwrap_or_default();
        let manifest =
            format!("{MADE_AT}{now}\n{founding}{}{}", super::charters::encode(&self.charters), to_toml(&backup)?);
        write_text(&unfinished, &format!("{}\n{manifest}", checksum_line(&self.directory, &manifest)?))?;
        sync(&self.directory)?;
        fs::rename(&unfinished, self.directory.join(MANIFEST)).map_err(|error| file_error(&unfinished, &error))?;
        sync(&self.directory)?;
        // The directory may be new. Its parent need not be readable if it is not.
        let _ = sync(&self.directory.join(".."));
        self.is_finished = true;
        Ok(backup)
    }

    fn copy_checkpoint(&self, checkpoint: &Checkpoint) -> Result<(), String> {
        let to = self.directory.join(CHECKPOINT);
        DirBuilder::new().mode(DIRECTORY_MODE).create(&to).map_err(|error| file_error(&to, &error))?;
        let gate = self.gate.as_ref();
        self.sharing.iter().try_for_each(|series| series.share(checkpoint, gate))?;
        for file in checkpoint.manifest().files.iter().filter(|it| self.sharing.is_none() || !SharedFiles::takes(it)) {
            copy_checked(checkpoint, file, &to.join(&file.name), gate)?;
        }
        write_text(&to.join(checkpoint::MANIFEST), &checkpoint.manifest().encode())?;
        sync(&to)
    }
}

impl Drop for BackupOutput {
    fn drop(&mut self) {
        if self.is_finished {
            return;
        }
        let others = [MANIFEST, UNFINISHED_MANIFEST, STOPPED].map(|name| self.directory.join(name));
        for path in others.iter().chain(self.shards.iter().map(|file| &file.path)) {
            let _ = fs::remove_file(path);
        }
        let _ = fs::remove_dir_all(self.directory.join(CHECKPOINT));
    }
}

impl ShardFile {
    /// Opens the file for each piece, because a cluster may have more shards than a process may have open files.
    fn write_piece(&mut self) -> Result<(), String> {
        let piece = std::mem::take(&mut self.pending);
        let written = open_private(&self.path).and_then(|mut file| {
            file.write_all(&(piece.len() as u64).to_le_bytes())?;
            file.write_all(&piece).map(|()| write_behind(&file))
        });
        self.content.bytes += 8 + piece.len() as u64;
        written.map_err(|error| file_error(&self.path, &error))
    }
}

fn write_text(path: &Path, text: &str) -> Result<(), String> {
    let written = open_private(path).and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|error| file_error(path, &error))?;
    sync(path)
}
