//! Checks every byte of a backup. Writing, verifying and restoring a backup all run this check.

use std::fs;
use std::path::Path;

use ring::digest::{Context, SHA256};

use super::{Backup, BackupReader, CHECKPOINT, MANIFEST, StoppedNode, shard_path};
use crate::checkpoint::{self, Manifest};
use crate::log::record;
use crate::types::ShardId;
use crate::watermark::choice::{base_shows_bundles, entry_shows_bundles};
use crate::watermark::{REGISTRY_SHARD, StreamBase};

/// A backup that was read from end to end, and restores.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct VerifiedBackup {
    /// The manifest.
    pub backup: Backup,
    /// Identifies the content: the beginning of a SHA-256 of all entries, and of the checkpoint's manifest.
    pub digest: u64,
    /// The state of the node, if the backup is of a stopped node.
    pub stopped: Option<StoppedNode>,
}

/// Reads the whole backup in `directory`, and compares all its checksums. Changes nothing.
///
/// # Errors
/// If the backup is incomplete or damaged, or cannot be read. The error names the file.
pub fn verify(directory: &Path) -> Result<VerifiedBackup, String> {
    let backup = Backup::load(directory)?;
    let digest = check_content(directory, &backup)?;
    Ok(VerifiedBackup { backup, digest, stopped: StoppedNode::load(directory)? })
}

/// Checks the files that a manifest describes. Returns the digest of their content.
pub(super) fn check_content(directory: &Path, backup: &Backup) -> Result<u64, String> {
    let shards = backup.shard.len() as u32;
    let has_more =
        shard_path(directory, ShardId(shards)).exists() || !backup.checkpoint && directory.join(CHECKPOINT).exists();
    if shards == 0 || has_more {
        return Err(format!("{} is damaged: it does not list all files", directory.join(MANIFEST).display()));
    }
    let mut digest = Context::new(&SHA256);
    digest.update(format!("{} {} {shards}", backup.cluster, backup.streams).as_bytes());
    for shard in (0..shards).map(ShardId) {
        check_shard(directory, backup, shard, &mut digest)?;
    }
    if backup.checkpoint {
        digest.update(check_checkpoint(&directory.join(CHECKPOINT), backup)?.encode().as_bytes());
    }
    Ok(u64::from_be_bytes(*digest.finish().as_ref().first_chunk().expect("a SHA-256 has 32 bytes")))
}

fn check_shard(directory: &Path, backup: &Backup, shard: ShardId, digest: &mut Context) -> Result<(), String> {
    let (mut reader, before, state) = BackupReader::open(directory, backup, shard)?;
    let last = backup.shard[shard.0 as usize].last;
    if backup.streams && before.index.0 > 0 {
        let covered = before.index.0..=last;
        if !StreamBase::decode(&state).is_some_and(|base| covered.contains(&base.scanned.0)) {
            return Err(format!(
                "the state of stream {shard} does not fit its entries after {} up to {last}",
                before.index
            ));
        }
    }
    digest.update(format!("{shard} {before} {last} {}", state.len()).as_bytes());
    digest.update(&state);
    check_choice(backup, base_shows_bundles(&state))?;
    let mut records = Vec::new();
    loop {
        reader.next_entries(&mut records)?;
        if records.is_empty() {
            return Ok(());
        }
        digest.update(&records);
        if shard == REGISTRY_SHARD {
            let mut entries = record::records(&records).flatten();
            check_choice(backup, entries.find_map(|entry| entry_shows_bundles(&entry.header)))?;
        }
    }
}

/// Fails if a part of shard 0 shows another choice of bundles than the manifest.
fn check_choice(backup: &Backup, shown: Option<bool>) -> Result<(), String> {
    match shown {
        Some(has_bundles) if has_bundles != backup.has_bundles() => Err(format!(
            "shard 0 belongs to a cluster with engine.bundles = {has_bundles}, but the backup was made with another \
             configuration"
        )),
        _ => Ok(()),
    }
}

fn check_checkpoint(directory: &Path, backup: &Backup) -> Result<Manifest, String> {
    let damaged = |what: &str| format!("the checkpoint {} is damaged: {what}", directory.display());
    let path = directory.join(checkpoint::MANIFEST);
    let text = fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    let manifest = Manifest::decode(&text).map_err(|what| damaged(&what))?;
    if let Some(what) = manifest.find_damage(directory, |_| true, &mut |_| true).map_err(|error| error.to_string())? {
        return Err(damaged(&what));
    }
    if format!("{:016x}", manifest.cluster.0) != backup.cluster {
        return Err(damaged("it belongs to another cluster than the entries"));
    }
    // New entries would get indexes that the engine takes for replayed.
    let mut shards = (0..).map(ShardId).zip(&backup.shard);
    match shards.find(|(shard, content)| manifest.covered_of(*shard).0 > content.last) {
        Some((shard, _)) => Err(damaged(&format!("it covers entries of shard {shard} that the backup lacks"))),
        None => Ok(manifest),
    }
}
