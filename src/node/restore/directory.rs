//! A data directory in which a command founds a cluster: `create`, `restore` or `import`.
//!
//! The file `restoring` marks it until it has its identity. No node starts on a marked directory. The marker names a
//! cluster only while the directory may hold files that a restore wrote for it. The next restore deletes these files,
//! even if that process was killed.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::checkpoint::{Checkpoint, CheckpointStore};
use crate::config::{Config, ConfigError, MemberRole, invalid, lane_directory};
use crate::limits::LANES_MAX;
use crate::node::error::StartError;
use crate::node::store::empty::{self, RESTORING};
use crate::node::store::identity::{self, COMPLETE};
use crate::node::store::notes::BackupNote;
use crate::node::store::{backups, charters, closing, doubts, founding, journal, migration, original, room};
use crate::os::durable_file;
use crate::os::flock::LockedFile;
use crate::types::{ClusterId, LaneId, StoreId};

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
        check_vacant(config)?;
        room::check_new(config)?;
        empty::create(config)?;
        let path = config.data_dir.clone();
        let lock = identity::lock(&path)?;
        // Another command may have finished meanwhile, or a waiting node may have joined.
        check_vacant(config)?;
        let earlier = read_marker(&path.join(RESTORING));
        let waiting = identity::inspect(config)?.store.map(StoreId::untagged);
        let store = earlier.map(|(store, _)| store).or(waiting).unwrap_or_else(empty::first_store);
        let checkpoints = CheckpointStore::new(config.checkpoints());
        let directory = RestoredDirectory { path, checkpoints, store, _lock: lock };
        let failed = |action, error| StartError::data_dir(&config.data_dir, action, error);
        if earlier.is_none() {
            directory.write_marker(NO_CLUSTER).map_err(|error| failed("cannot write there", error))?;
        }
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

    /// Deletes everything that a founding or a waiting node has written, except the marker.
    fn clear(&self) -> io::Result<()> {
        let mut remains = vec![self.checkpoints.directory().join(UNFINISHED_CHECKPOINT)];
        remains.extend(self.checkpoints.unfinished()?);
        remains.extend((0..LANES_MAX).map(|lane| lane_directory(&self.path, LaneId(lane))));
        remains.extend(self.checkpoints.finished()?.into_iter().filter(|path| is_restored(&self.path, path)));
        // The identity goes first. Without the other files, it would not show that its node has only waited.
        let identity = migration::identity_file(&self.path);
        let files =
            [founding::WAITING_FILE, COMPLETE, founding::FILE, founding::RESTORED_FILE, charters::RESTORED_FILE]
                .map(|name| self.path.join(name));
        let of_runs = [journal::INCARNATION_FILE, original::FILE, backups::FILE, BackupNote::BORROWED.0]
            .map(|name| self.path.join(name));
        let lanes = (0..LANES_MAX).map(LaneId);
        let marks = lanes.clone().flat_map(|lane| [closing::file, doubts::file].map(|of| of(&self.path, lane)));
        let journals = lanes.flat_map(|lane| journal::files(&self.path, lane));
        for path in
            [identity].into_iter().chain(marks).chain(journals).chain(of_runs).chain(files).filter(|path| path.exists())
        {
            fs::remove_file(path)?;
        }
        remains.iter().filter(|path| path.exists()).try_for_each(fs::remove_dir_all)
    }

    /// Gives the directory to the node of the configuration, as the founder of a new cluster. `backup` is a checksum of
    /// the restored or imported data, or 0.
    pub(super) fn finish(&self, config: &Config, backup: u16) -> Result<(), StartError> {
        let failed = |error| StartError::data_dir(&self.path, "cannot complete it", error);
        durable_file::replace(&self.path.join(COMPLETE), b"").map_err(failed)?;
        founding::write_new(config, backup != 0).map_err(failed)?;
        identity::write_new(config, self.store, backup)?;
        fs::remove_file(self.path.join(RESTORING)).map_err(failed)
    }
}

/// Checks that the node of a configuration may found a cluster.
pub(super) fn check_founder(config: &Config) -> Result<(), ConfigError> {
    config.check()?;
    if config.cluster.trim() != config.cluster {
        let what = format!("is {:?}, which is another cluster than without the spaces; remove them", config.cluster);
        return Err(invalid("cluster", what));
    }
    if !config.members_as(MemberRole::Voter).any(|voter| voter == config.node_id()) {
        return Err(invalid("node", format!("is {}, a learner; found the cluster on one of its voters", config.node)));
    }
    Ok(())
}

/// Checks that the data directory has no data: it is missing or empty, its node only waits, or a founding did not
/// finish there. Changes nothing.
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
    if has_cluster(config)? {
        let reason = "it belongs to a cluster; stop its node, and move its files away".to_owned();
        return Err(StartError::DataDirMismatch { path: config.data_dir.clone(), reason });
    }
    let marker = config.data_dir.join(RESTORING);
    let is_known = marker.exists() || marker.with_extension("new").exists() || founding::is_waiting(&config.data_dir);
    if is_known { Ok(()) } else { empty::check(&config.data_dir) }
}

/// Returns whether the data directory has founded or joined a cluster.
pub(super) fn has_cluster(config: &Config) -> Result<bool, StartError> {
    Ok(identity::inspect(config)?.store.is_some() && !founding::is_waiting(&config.data_dir))
}

/// Words an error for a founding. The usual text is for a node that starts.
pub(super) fn describe_refusal(error: StartError) -> String {
    match error {
        StartError::DataDirMismatch { path, reason } => {
            format!("a new cluster needs an empty data_dir, and cannot use {}: {reason}", path.display())
        }
        StartError::DataDirLocked { path, .. } => format!(
            "data directory {} is in use; stop its node, repeat this command, and start the node again",
            path.display()
        ),
        error => error.to_string(),
    }
}

/// Returns the ids with which an earlier restore has begun to write. Earlier releases recorded none.
fn read_marker(marker: &Path) -> Option<(StoreId, ClusterId)> {
    let text = fs::read_to_string(marker).ok()?;
    let (store, cluster) = text.trim().split_once(' ')?;
    Some((StoreId(u64::from_str_radix(store, 16).ok()?), ClusterId(u64::from_str_radix(cluster, 16).ok()?)))
}
