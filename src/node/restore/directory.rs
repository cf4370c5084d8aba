//! A data directory that is being made from a backup, or from an imported database.
//!
//! The file `restoring` marks it until it has its identity. No node starts on a marked directory. The marker names a
//! cluster only while the directory may hold files that a restore wrote for it. The next restore deletes these files,
//! even if that process was killed.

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

/// Stands in a marker while no checkpoint belongs to a restore.
const NO_CLUSTER: ClusterId = ClusterId(0);

pub(super) struct RestoredDirectory {
    path: PathBuf,
    checkpoints: CheckpointStore,
    /// All attempts use one id, by which they recognise the block devices that an earlier attempt has formatted.
    pub(super) store: StoreId,
    _lock: LockedFile,
}

impl RestoredDirectory {
    /// Marks and clears the data directory for the first write. It must pass [`check_vacant`].
    pub(super) fn begin(config: &Config) -> Result<RestoredDirectory, StartError> {
        let lock = mark(config)?;
        check_vacant(config)?;
        let path = config.data_dir.clone();
        let earlier = read_marker(&path.join(RESTORING));
        let store = earlier.map_or_else(|| identity::new_store(false), |(store, _)| store);
        let checkpoints = CheckpointStore::new(config.checkpoints());
        let directory = RestoredDirectory { path, checkpoints, store, _lock: lock };
        let failed = |action, error| StartError::data_dir(&config.data_dir, action, error);
        directory.clear().map_err(|error| failed("cannot delete the remains of an earlier restore", error))?;
        directory.write_marker(config.cluster_id()).map_err(|error| failed("cannot write there", error))?;
        Ok(directory)
    }

    /// Deletes the files of a failed attempt. If that fails, the next attempt tries again, and reports a failure.
    pub(super) fn abandon(&self) {
        let _ = self.clear().and_then(|()| self.write_marker(NO_CLUSTER));
    }

    fn write_marker(&self, cluster: ClusterId) -> io::Result<()> {
        let text = format!("{:016x} {:016x}\n", self.store.0, cluster.0);
        durable_file::replace(&self.path.join(RESTORING), text.as_bytes())
    }

    /// Deletes everything that a restore has written, except the marker.
    fn clear(&self) -> io::Result<()> {
        let mut remains = vec![self.checkpoints.directory().join(UNFINISHED_CHECKPOINT)];
        remains.extend(self.checkpoints.unfinished()?);
        remains.extend((0..LANES_MAX).map(|lane| lane_directory(&self.path, LaneId(lane))));
        remains.extend(self.checkpoints.finished()?.into_iter().filter(|path| is_restored(&self.path, path)));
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

/// Locks the data directory, and keeps nodes from starting there as an empty cluster. Deletes nothing.
pub(super) fn mark(config: &Config) -> Result<LockedFile, StartError> {
    check_no_log(config)?;
    identity::create(config)?;
    let lock = identity::lock(&config.data_dir)?;
    // Another restore may have finished meanwhile.
    check_unowned(config)?;
    let marker = config.data_dir.join(RESTORING);
    if !marker.exists() {
        durable_file::replace(&marker, b"")
            .map_err(|error| StartError::data_dir(&config.data_dir, "cannot write there", error))?;
    }
    Ok(lock)
}

/// Checks that the data directory is missing, empty, or left by a restore that did not finish. Changes nothing.
pub(super) fn check_vacant(config: &Config) -> Result<(), StartError> {
    check_no_log(config)?;
    let path = &config.data_dir;
    let finished = CheckpointStore::new(config.checkpoints()).finished();
    let finished = finished.map_err(|error| StartError::data_dir(path, "cannot read its checkpoints", error))?;
    if finished.iter().all(|checkpoint| is_restored(path, checkpoint)) {
        return Ok(());
    }
    let reason = "it has checkpoints of another log; move them away, or choose another data_dir".to_owned();
    Err(StartError::DataDirMismatch { path: path.clone(), reason })
}

/// Returns whether an unfinished restore has written a checkpoint.
fn is_restored(data_dir: &Path, checkpoint: &Path) -> bool {
    let cluster = read_marker(&data_dir.join(RESTORING)).map(|(_, cluster)| cluster);
    Checkpoint::open(checkpoint.to_owned()).is_ok_and(|found| Some(found.manifest().cluster) == cluster)
}

/// Like [`check_vacant`], but ignores checkpoints, as a new node does.
fn check_no_log(config: &Config) -> Result<(), StartError> {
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

/// Returns the ids with which an earlier restore has begun to write. Earlier releases recorded none.
fn read_marker(marker: &Path) -> Option<(StoreId, ClusterId)> {
    let text = fs::read_to_string(marker).ok()?;
    let (store, cluster) = text.trim().split_once(' ')?;
    Some((StoreId(u64::from_str_radix(store, 16).ok()?), ClusterId(u64::from_str_radix(cluster, 16).ok()?)))
}
