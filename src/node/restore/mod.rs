//! Makes the data directory of a new cluster's node from a backup, or from an engine's database (`import`).

mod directory;
mod import;
mod log_writer;

use std::fs::{self, File};
use std::path::Path;
use std::{io, iter};

use self::directory::{RestoredDirectory, UNFINISHED_CHECKPOINT};
use self::log_writer::write_log;
use super::Node;
use super::store::devices::ClaimedDevices;
use crate::backup::{self, Backup, BackupReader, CHECKPOINT, VerifiedBackup};
use crate::checkpoint::{self, Adoption, CheckpointStore};
use crate::config::Config;
use crate::log::restore::ShardCopy;
use crate::types::{LaneId, ShardId, StoreId};

impl Node {
    /// Makes the data directory of a configuration from the backup in `directory`, without starting the node. Do this
    /// for every node of the new cluster, from the same backup. A node does not talk to others that began differently.
    /// `may_format`: formats block devices for the log that hold something else.
    ///
    /// # Errors
    /// If the configuration does not fit the backup, the data directory is not empty, the backup is damaged, the log
    /// has no room for it, or a file cannot be read or written. No node starts on an incomplete directory, and the next
    /// restore accepts it.
    pub fn restore(directory: &Path, config: &Config, may_format: bool) -> Result<Backup, String> {
        config.check().map_err(|error| error.to_string())?;
        check_config(&Backup::load(directory)?, config)?;
        let restored = RestoredDirectory::begin(config).map_err(|error| error.to_string())?;
        let verified = fill(directory, config, restored.store, may_format).inspect_err(|_| {
            // The next restore tries again, and reports a failure.
            let _ = restored.clear(Some(config.cluster_id()));
        })?;
        restored.finish(config, verified.digest, verified.backup.checksum()).map_err(|error| error.to_string())?;
        Ok(verified.backup)
    }
}

/// Writes the logs and the checkpoint. Formats no device before the whole backup has been verified.
fn fill(directory: &Path, config: &Config, store: StoreId, may_format: bool) -> Result<VerifiedBackup, String> {
    let claims = ClaimedDevices::claim_again(config, may_format, store).map_err(|error| error.to_string())?;
    let verified =
        backup::verify(directory).map_err(|what| format!("{what}; restore another copy, or another backup"))?;
    let devices = claims.open(config, store).map_err(|error| error.to_string())?;
    for lane in (0..config.lanes).map(LaneId) {
        write_log(config, lane, &devices, |shard| open_shard(directory, &verified.backup, shard))?;
    }
    if verified.backup.checkpoint {
        restore_checkpoint(&directory.join(CHECKPOINT), config)?;
    }
    Ok(verified)
}

fn open_shard(
    directory: &Path,
    backup: &Backup,
    shard: ShardId,
) -> Result<ShardCopy<impl Iterator<Item = Result<Vec<u8>, String>> + use<>>, String> {
    let (mut reader, before, state) = BackupReader::open(directory, backup, shard)?;
    let pieces = iter::from_fn(move || {
        let mut records = Vec::new();
        reader.next_entries(&mut records).map(|()| (!records.is_empty()).then_some(records)).transpose()
    });
    Ok(ShardCopy { before, state, pieces })
}

fn check_config(backup: &Backup, config: &Config) -> Result<(), String> {
    if backup.cluster == format!("{:016x}", config.cluster_id().0) {
        return Err(format!(
            "the backup is of the cluster {:?}; give the new cluster another name, so that nodes and clients of the two never \
             mix",
            config.cluster
        ));
    }
    let shards = backup.shard.len();
    if shards != config.shards as usize {
        return Err(format!("the backup has {shards} shards, but the configuration says shards = {}", config.shards));
    }
    if backup.streams != config.engine.streams {
        return Err(format!("the backup needs engine.streams = {}", backup.streams));
    }
    Ok(())
}

/// Gives the checkpoint to the new cluster.
fn restore_checkpoint(from: &Path, config: &Config) -> Result<(), String> {
    let store = CheckpointStore::new(config.checkpoints());
    let to = store.directory().join(UNFINISHED_CHECKPOINT);
    let copy = || {
        fs::create_dir_all(&to)?;
        let text = fs::read_to_string(from.join(checkpoint::MANIFEST))?;
        let manifest = checkpoint::Manifest::decode(&text).map_err(io::Error::other)?;
        for file in &manifest.files {
            // `fs::copy` would keep the backup's mode, and an engine may run as another user than its node.
            let mut copy = File::create(to.join(&file.name))?;
            io::copy(&mut File::open(from.join(&file.name))?, &mut copy)?;
            copy.sync_all()?;
        }
        let manifest = checkpoint::Manifest { cluster: config.cluster_id(), ..manifest };
        checkpoint::write_manifest(&to, &manifest.encode())?;
        match store.adopt(&to)? {
            Adoption::Newest(_) => Ok(()),
            Adoption::Damaged(what) => Err(io::Error::other(format!("the copy is damaged: {what}"))),
        }
    };
    copy().map_err(|error| format!("cannot copy the checkpoint {} to {}: {error}", from.display(), to.display()))
}
