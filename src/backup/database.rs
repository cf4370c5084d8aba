//! Finds the engine's database in a backup, for an import. An import takes no records, so the checkpoint must hold
//! every transaction of the backup.

use std::path::{Path, PathBuf};

use super::{Backup, BackupImage, BackupReader, CHECKPOINT, MANIFEST};
use crate::checkpoint::Checkpoint;
use crate::log::record::{self, RecordHeader};
use crate::types::{Index, ShardId, Stamp};
use crate::watermark::{ControlRecord, StreamBase};

const REMEDY: &str = "stop the engine's clients, call `request_checkpoint` in the leading engine, and back up its node \
                      when it has saved";

/// Returns the directory of the checkpoint, or `None` if `directory` is no backup. Fails if the backup is damaged, has
/// losses, or has transactions that its checkpoint lacks.
pub(crate) fn complete_checkpoint(directory: &Path) -> Result<Option<PathBuf>, String> {
    let path = directory.join(CHECKPOINT);
    let is_backup = (path.is_dir() && directory.join(MANIFEST).exists()) || Backup::load(directory).is_ok();
    if !is_backup {
        return Ok(None);
    }
    let image = BackupImage::open(directory, None);
    let image = image.map_err(|error| format!("{error}; import another copy of the backup"))?;
    let backup = Backup::load(directory)?;
    if !backup.checkpoint {
        return Err(format!("the backup {} has no checkpoint; {REMEDY}", directory.display()));
    }
    if !image.losses.is_empty() {
        return Err(format!(
            "the backup {} has a loss: {}. Use another backup if you can. To begin with the tables of its checkpoint, \
             import {}",
            directory.display(),
            image.losses.join("; "),
            path.display()
        ));
    }
    let checkpoint = Checkpoint::open(path.clone()).map_err(|error| error.to_string())?;
    let replica = checkpoint.read_replica(usize::MAX).map_err(|error| error.to_string())?;
    let mut is_complete = replica.deferred_bytes() == 0;
    for shard in (0..backup.shard.len() as u32).map(ShardId) {
        is_complete = is_complete && !has_transactions_after(directory, &backup, shard, checkpoint.covered(shard))?;
    }
    if !is_complete {
        return Err(format!(
            "the backup {} has transactions after its checkpoint, which an import would lose; {REMEDY}. To begin \
             without these transactions, import {}",
            directory.display(),
            path.display()
        ));
    }
    Ok(Some(path))
}

/// Returns whether a shard has a transaction after the entry `covered`, or may have dropped or lost one.
fn has_transactions_after(directory: &Path, backup: &Backup, shard: ShardId, covered: Index) -> Result<bool, String> {
    let (mut reader, before, state) = BackupReader::open(directory, backup, shard)?;
    let stream = StreamBase::decode(&state).filter(|base| base.position.last() > Stamp::ZERO);
    if stream.is_some_and(|base| base.last_used.min(before.index) > covered) {
        return Ok(true);
    }
    let mut records = Vec::new();
    loop {
        reader.next_entries(&mut records)?;
        if records.is_empty() {
            return Ok(false);
        }
        let mut headers = record::records(&records).flatten().map(|entry| entry.header);
        if headers.any(|header| header.index > covered.0 && may_be_transaction(&header)) {
            return Ok(true);
        }
    }
}

fn may_be_transaction(header: &RecordHeader) -> bool {
    matches!(ControlRecord::decode(header), Ok(Some(ControlRecord::Data(_)))) || header.lost_through().is_some()
}
