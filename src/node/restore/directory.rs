//! A data directory that is being made from a backup, or from an imported database.
//!
//! The file `restoring` marks it from before the first write until it has its identity. No node starts on a marked
//! directory. The next restore deletes what the marked one has left, even if that process was killed.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::checkpoint::{Checkpoint, CheckpointStore};
use crate::config::{Config, lane_directory};
use crate::limits::LANES_MAX;
use crate::node::error::StartError;
use crate::node::store::founding;
use crate::node::store::identity::{self, COMPLETE, RESTORING};
use crate::node::store::{charters, closing, doubts};
use crate::os::durable_file;
use crate::os::flock::LockedFile;
use crate::types::{ClusterId, Index, LaneId, StoreId};

/// Directory of the checkpoint while it is copied.
pub(super) const UNFINISHED_CHECKPOINT: &str = "restored.unfinished";

pub(super) struct RestoredDirectory {
    path: PathBuf,
    checkpoints: CheckpointStore,
    /// All attempts use one id, by which they recognise the block devices that an earlier attempt has formatted.
    pub(super) store: StoreId,
    _lock: LockedFile,
}

impl RestoredDirectory {
    /// Locks and marks the data directory, which must be missing, empty, or left by a restore that did not finish.
    pub(super) fn begin(config: &Config) -> Result<RestoredDirectory, StartError> {
        let path = config.data_dir.clone();
        let marker = path.join(RESTORING);
        check_vacant(config)?;
        identity::create(config)?;
        let lock = identity::lock(&path)?;
        // Another restore may have finished meanwhile.
        check_unowned(config)?;
        let earlier = read_marker(&marker);
        let store = earlier.map_or_else(|| identity::new_store(false), |(store, _)| store);
        let checkpoints = CheckpointStore::new(config.checkpoints());
        let directory = RestoredDirectory { path, checkpoints, store, _lock: lock };
        let failed = |action, error| StartError::data_dir(&config.data_dir, action, error);
        if marker.exists() {
            let cleared = directory.clear(earlier.map(|(_, cluster)| cluster));
            cleared.map_err(|error| failed("cannot delete the remains of an earlier restore", error))?;
        }
        let finished =
            directory.checkpoints.finished().map_err(|error| failed("cannot read its checkpoints", error))?;
        if !finished.is_empty() {
            let reason = "it has checkpoints of another log; delete them or choose another data_dir".to_owned();
            return Err(StartError::DataDirMismatch { path: directory.path, reason });
        }
        let text = format!("{:016x} {:016x}\n", store.0, config.cluster_id().0);
        durable_file::replace(&marker, text.as_bytes()).map_err(|error| failed("cannot write there", error))?;
        Ok(directory)
    }

    /// Deletes everything that a restore for `cluster` writes, except the marker.
    pub(super) fn clear(&self, cluster: Option<ClusterId>) -> io::Result<()> {
        let mut remains = vec![self.checkpoints.directory().join(UNFINISHED_CHECKPOINT)];
        remains.extend(self.checkpoints.unfinished()?);
        remains.extend((0..LANES_MAX).map(|lane| lane_directory(&self.path, LaneId(lane))));
        for path in self.checkpoints.finished()? {
            if Checkpoint::open(path.clone()).is_ok_and(|found| Some(found.manifest().cluster) == cluster) {
                remains.push(path);
            }
        }
        let files = [COMPLETE, founding::FILE, founding::RESTORED_FILE, charters::RESTORED_FILE]
            .map(|name| self.path.join(name));
        let marks =
            (0..LANES_MAX).flat_map(|lane| [closing::file, doubts::file].map(|of| of(&self.path, LaneId(lane))));
        for path in marks.chain(files).filter(|path| path.exists()) {
            fs::remove_file(path)?;
        }
        remains.iter().filter(|path| path.exists()).try_for_each(fs::remove_dir_all)
    }

    /// Gives the directory to the node of the configuration. Only nodes from the same backup will talk to it: others
    /// could hold other entries at the same indexes. Nodes compare the `digest` and the `checksum` of the backup.
    /// `last` is the last entry of shard 0.
    pub(super) fn finish(&self, config: &Config, digest: u64, checksum: u16, last: Index) -> Result<(), StartError> {
        let failed = |error| StartError::data_dir(&self.path, "cannot complete it", error);
        durable_file::replace(&self.path.join(COMPLETE), b"").map_err(failed)?;
        founding::write_restored(config, digest, last).map_err(failed)?;
        identity::write_restored(config, self.store, checksum)?;
        fs::remove_file(self.path.join(RESTORING)).map_err(failed)
    }
}

/// Checks that the data directory is missing, empty, or left by a restore that did not finish. Changes nothing.
pub(super) fn check_vacant(config: &Config) -> Result<(), StartError> {
    check_unowned(config)?;
    let marker = config.data_dir.join(RESTORING);
    if marker.exists() || marker.with_extension("new").exists() { Ok(()) } else { identity::check_new(config) }
}

/// Words an error for a restore. The usual text is for a node that starts.
pub(super) fn describe_refusal(error: StartError) -> String {
    match error {
        StartError::DataDirMismatch { path, reason } => {
            format!("a restore needs an empty data_dir, and cannot use {}: {reason}", path.display())
        }
        error => error.to_string(),
    }
}

fn check_unowned(config: &Config) -> Result<(), StartError> {
    if identity::inspect(config)?.store.is_none() {
        return Ok(());
    }
    let reason = "it belongs to a node; stop that node, and move its files away".to_owned();
    Err(StartError::DataDirMismatch { path: config.data_dir.clone(), reason })
}

/// Returns the ids with which an earlier restore has marked a directory. Earlier releases left the marker empty.
fn read_marker(marker: &Path) -> Option<(StoreId, ClusterId)> {
    let text = fs::read_to_string(marker).ok()?;
    let (store, cluster) = text.trim().split_once(' ')?;
    Some((StoreId(u64::from_str_radix(store, 16).ok()?), ClusterId(u64::from_str_radix(cluster, 16).ok()?)))
}
