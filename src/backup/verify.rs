//! Checks every byte of a backup. Writing, verifying and restoring a backup all run this check.

use std::fs;
use std::path::Path;

use ring::digest::{Context, SHA256};

use super::files::read_manifest;
use super::series::SharedFiles;
use super::{Backup, BackupReader, CHECKPOINT, MANIFEST, shard_path};
use crate::checkpoint::{self, Manifest};
use crate::log::record;
use crate::types::{EntryId, ShardId};
use crate::watermark::choice::{base_shows_bundles, entry_shows_bundles};
use crate::watermark::cut::CutOrigin;
use crate::watermark::replay::ReplayQueue;
use crate::watermark::{REGISTRY_SHARD, StreamBase};

/// A SHA-256 of the shards and of the checkpoint's manifest.
pub(super) struct ContentDigest(Context);

impl ContentDigest {
    pub(super) fn new(backup: &Backup) -> ContentDigest {
        let mut digest = ContentDigest(Context::new(&SHA256));
        digest.add(format!("{} {} {}", backup.cluster, backup.streams, backup.shard.len()).as_bytes());
        digest
    }

    pub(super) fn add_base(&mut self, shard: ShardId, before: EntryId, last: u64, state: &[u8]) {
        self.add(format!("{shard} {before} {last} {}", state.len()).as_bytes());
        self.add(state);
    }

    pub(super) fn add(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub(super) fn finish(mut self, checkpoint: Option<&Path>) -> Result<u64, String> {
        if let Some(directory) = checkpoint {
            self.add(read_manifest(directory)?.encode().as_bytes());
        }
        Ok(u64::from_be_bytes(*self.0.finish().as_ref().first_chunk().expect("a SHA-256 has 32 bytes")))
    }
}

/// Gets each piece of entries, and its offset in its file.
type PieceVisitor<'a> = &'a mut dyn FnMut(u64, &[u8]) -> Result<(), String>;

/// Checks the files that a manifest describes, and adds their entries to `digest`.
pub(super) fn check_content(
    directory: &Path,
    backup: &Backup,
    shared: &SharedFiles,
    mut digest: Option<&mut ContentDigest>,
    visit: PieceVisitor<'_>,
) -> Result<(), String> {
    let shards = backup.shard.len() as u32;
    let has_more =
        shard_path(directory, ShardId(shards)).exists() || !backup.checkpoint && directory.join(CHECKPOINT).exists();
    if shards == 0 || has_more {
        return Err(format!("{} is damaged: it does not list all files", directory.join(MANIFEST).display()));
    }
    for shard in (0..shards).map(ShardId) {
        check_shard(directory, backup, shard, digest.as_deref_mut(), visit)?;
    }
    let checkpoint = backup.checkpoint.then(|| directory.join(CHECKPOINT));
    checkpoint.iter().try_for_each(|path| check_checkpoint(path, backup, shared))
}

fn check_shard(
    directory: &Path,
    backup: &Backup,
    shard: ShardId,
    mut digest: Option<&mut ContentDigest>,
    visit: PieceVisitor<'_>,
) -> Result<(), String> {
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
    if let Some(digest) = &mut digest {
        digest.add_base(shard, before, last, &state);
    }
    check_choice(backup, base_shows_bundles(&state))?;
    let mut records = Vec::new();
    loop {
        reader.next_entries(&mut records)?;
        if records.is_empty() {
            return Ok(());
        }
        if let Some(digest) = &mut digest {
            digest.add(&records);
        }
        visit(reader.read_bytes - records.len() as u64, &records)?;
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

/// Reads how far a checkpoint has come in the streams.
pub(super) fn read_origin(checkpoint: &Path) -> Result<CutOrigin, String> {
    let Manifest { covered, files, .. } = read_manifest(checkpoint)?;
    let Some(file) = files.iter().find(|file| file.name == checkpoint::REPLICA) else {
        return Ok(CutOrigin { covered, replica: None });
    };
    let damaged = |what: String| format!("the checkpoint {} is damaged: {}{what}", checkpoint.display(), file.name);
    let state = fs::read(checkpoint.join(&file.name)).map_err(|error| damaged(format!(": {error}")))?;
    if !file.matches(&state[..], &mut |_| true).is_ok_and(|is_whole| is_whole) {
        return Err(damaged(" does not match its checksum".to_owned()));
    }
    Ok(CutOrigin { covered, replica: ReplayQueue::decode(&state, usize::MAX) })
}

fn check_checkpoint(directory: &Path, backup: &Backup, shared: &SharedFiles) -> Result<(), String> {
    let damaged = |what: &str| format!("the checkpoint {} is damaged: {what}", directory.display());
    let manifest = read_manifest(directory)?;
    shared.locate(directory, &manifest).map_err(|what| damaged(&what))?;
    if format!("{:016x}", manifest.cluster.0) != backup.cluster {
        return Err(damaged("it belongs to another cluster than the entries"));
    }
    // New entries would get indexes that the engine takes for replayed.
    let mut shards = (0..).map(ShardId).zip(&backup.shard);
    match shards.find(|(shard, content)| manifest.covered_of(*shard).0 > content.last) {
        Some((shard, _)) => Err(damaged(&format!("it covers entries of shard {shard} that the backup lacks"))),
        None => Ok(()),
    }
}
