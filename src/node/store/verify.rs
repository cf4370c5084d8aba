//! Reads the logs and checkpoints of a data directory or a block device without changing them.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::FlockOperation;
use serde::Deserialize;

use super::closing::read_mark;
use super::files::hex;
use super::identity::lost_log;
use crate::checkpoint::{Checkpoint, CheckpointStore};
use crate::config::{Config, cluster_id, lane_directory, parse};
use crate::disk::device::{ClaimedDevice, DeviceContents, LaneRegion};
use crate::disk::{parse_segment_name, read_what_is_left, segment_path};
use crate::io::pool::BufferPool;
use crate::io::unreadable::{self, SECTOR_BYTES};
use crate::io::{DiskError, SegmentId, SegmentSource};
use crate::limits::BLOCK_BYTES_MAX;
use crate::log::verify::verify_closed;
pub use crate::log::verify::{LogEnd, LogReport, ShardReport};
use crate::log::{ClosingMark, LogOptions, Reclaim};
use crate::os::flock::LockedFile;
use crate::os::fork;
use crate::types::{ClusterId, LaneId, NodeId};

/// The required fields of a data directory's identity.
#[derive(Deserialize)]
struct IdentityHeader {
    cluster: String,
    node: u32,
    lanes: u16,
    shards: u32,
    segment_mib: u64,
    #[serde(default)]
    bundles: bool,
}

/// A data directory on which no node can start while this value exists.
pub(crate) struct StoppedDirectory {
    path: PathBuf,
    identity: IdentityHeader,
    /// Whether to read what is left of short and missing files, instead of failing.
    is_salvaged: bool,
    _lock: LockedFile,
}

/// The log of one lane, and its owner.
pub(crate) struct ReadOnlyLog {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) lane: LaneId,
    pub(crate) disk: ReadOnlyDisk,
    pub(crate) closed: ClosingMark,
}

/// The result of reading a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointReport {
    /// The checkpoint's directory.
    pub path: PathBuf,
    /// Description of the damage. `None` if all files match their checksums.
    pub damage: Option<String>,
}

/// Verifies the log of each lane. No node can start on the directory meanwhile. Fails if the directory is in use, is
/// not a data directory, or cannot be read. Damage in a log is part of its report instead.
pub fn verify_directory(directory: &Path) -> Result<Vec<(LaneId, LogReport)>, String> {
    let directory = StoppedDirectory::open(directory)?;
    directory.logs("verify that device instead")?.into_iter().map(ReadOnlyLog::verify).collect()
}

/// Verifies the log of each lane on a block device. Fails if the device is in use, holds no log, or cannot be read.
/// Damage in a log is part of its report instead.
pub fn verify_device(path: &Path) -> Result<Vec<(LaneId, LogReport)>, String> {
    open_device(path)?.into_iter().map(ReadOnlyLog::verify).collect()
}

/// Verifies the finished checkpoints of a data directory, oldest first. Fails like [`verify_directory`].
pub fn verify_checkpoints(directory: &Path) -> Result<Vec<CheckpointReport>, String> {
    let directory = StoppedDirectory::open(directory)?;
    let store = directory.checkpoints();
    let mut reports = Vec::new();
    for path in store.finished().map_err(|error| format!("{}: {error}", store.directory().display()))? {
        let damage = match Checkpoint::open_verified(&path, &mut |_| true) {
            Ok(_) => None,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Some(error.to_string()),
            Err(error) => return Err(format!("{}: {error}", path.display())),
        };
        reports.push(CheckpointReport { path, damage });
    }
    Ok(reports)
}

impl StoppedDirectory {
    /// Fails if the directory is in use, or is not a data directory.
    pub(crate) fn open(directory: &Path) -> Result<StoppedDirectory, String> {
        let path = directory.join("identity.toml");
        let text =
            fs::read_to_string(&path).map_err(|error| format!("{}: not a data directory: {error}", path.display()))?;
        let identity = parse(&text).map_err(|what| format!("{}: {what}", path.display()))?;
        Ok(StoppedDirectory {
            path: directory.to_owned(),
            identity,
            is_salvaged: false,
            _lock: lock_shared(directory)?,
        })
    }

    /// Opens a directory for a backup. The configuration takes the place of an identity that is damaged.
    pub(crate) fn salvage(directory: &Path, config: &Config) -> Result<StoppedDirectory, String> {
        let path = directory.join("identity.toml");
        fs::metadata(&path).map_err(|error| format!("{}: not a data directory: {error}", path.display()))?;
        let identity = fs::read_to_string(&path).ok().and_then(|text| parse(&text).ok());
        let identity = identity.unwrap_or_else(|| IdentityHeader {
            cluster: hex(config.cluster_id().0),
            node: config.node,
            lanes: config.lanes,
            shards: config.shards,
            segment_mib: config.log.segment_mib,
            bundles: config.engine.bundles,
        });
        Ok(StoppedDirectory { path: directory.to_owned(), identity, is_salvaged: true, _lock: lock_shared(directory)? })
    }

    pub(crate) fn closing_mark(&self, lane: LaneId) -> ClosingMark {
        read_mark(&self.path, lane)
    }

    /// Returns the copies of a lane's journal. A copy that cannot be read is empty.
    pub(crate) fn journal(&self, lane: LaneId) -> [Vec<u8>; 2] {
        super::journal::files(&self.path, lane).map(|path| crate::disk::read_journal_copy(&path).unwrap_or_default())
    }

    /// Fails if the directory has another number of shards than a configuration.
    pub(crate) fn check_shards(&self, shards: u32) -> Result<(), String> {
        let found = self.identity.shards;
        if found == shards {
            return Ok(());
        }
        Err(format!("{} has {found} shards, but the configuration says shards = {shards}", self.path.display()))
    }

    /// Fails if the directory has another choice of bundles than a configuration.
    pub(crate) fn check_bundles(&self, config: &Config) -> Result<(), String> {
        super::bundles::compare(&self.path.display().to_string(), self.identity.bundles, config)
    }

    pub(crate) fn checkpoints(&self) -> CheckpointStore {
        CheckpointStore::new(self.path.join("checkpoints"))
    }

    /// Fails if the checkpoints must not be copied.
    pub(crate) fn check_checkpoints(&self) -> io::Result<()> {
        self.checkpoints().check_founding(super::founding::read_founding(&self.path))?;
        self.checkpoints().check_standing()
    }

    /// Returns the log of each lane. `device_advice` says what to do if the logs are on a block device.
    pub(crate) fn logs(&self, device_advice: &str) -> Result<Vec<ReadOnlyLog>, String> {
        let lanes = &self.identity.lanes;
        let lost = lost_log(&self.path, *lanes).map_err(|error| error.to_string())?;
        let mut logs = Vec::new();
        for lane in (0..*lanes).map(LaneId) {
            let directory = lane_directory(&self.path, lane);
            let place = directory.display();
            if !directory.exists() {
                return Err(format!("{place}: not found; if this node's log is on a block device, {device_advice}"));
            }
            if lost == Some(lane) && !(self.is_salvaged && *lanes > 1) {
                return Err(format!("{place}: the log of lane {lane} is gone: restore it, or mount its filesystem"));
            }
            logs.extend(self.log_in_files(lane));
        }
        Ok(logs)
    }

    /// Returns the log in a lane's directory, if that exists.
    pub(crate) fn log_in_files(&self, lane: LaneId) -> Option<ReadOnlyLog> {
        let IdentityHeader { cluster, node, segment_mib, .. } = &self.identity;
        let directory = Some(lane_directory(&self.path, lane)).filter(|directory| directory.exists())?;
        let disk = ReadOnlyDisk::Files { directory, segment_bytes: segment_mib << 20, is_salvaged: self.is_salvaged };
        let closed = self.closing_mark(lane);
        Some(ReadOnlyLog { cluster: cluster_id(cluster), node: NodeId(*node), lane, disk, closed })
    }
}

/// Returns the log of each lane on a block device. No node can use the device while one of them exists.
pub(crate) fn open_device(path: &Path) -> Result<Vec<ReadOnlyLog>, String> {
    let claim = ClaimedDevice::read_only(path).map_err(|error| error.to_string())?;
    match claim.contents() {
        DeviceContents::Log(_) => {}
        DeviceContents::Empty => return Err(format!("{}: the device is empty", path.display())),
        DeviceContents::Other(what) => return Err(format!("{}: the device holds {what}", path.display())),
    }
    let device = Arc::new(claim.open().map_err(|error| error.to_string())?);
    let owner = device.superblock().owner;
    let mut logs = Vec::new();
    for lane in (owner.first_lane.0..owner.first_lane.0 + owner.lanes).map(LaneId) {
        let region = LaneRegion::open(Arc::clone(&device), lane, &mut Vec::new());
        let disk = ReadOnlyDisk::Device(region.map_err(|error| error.to_string())?);
        logs.push(ReadOnlyLog { cluster: owner.cluster, node: owner.node, lane, disk, closed: ClosingMark::default() });
    }
    Ok(logs)
}

impl ReadOnlyLog {
    /// Returns options that identify the log. They name no shards.
    pub(crate) fn options(&self) -> LogOptions {
        LogOptions {
            cluster: self.cluster,
            node: self.node,
            lane: self.lane,
            shards: Vec::new(),
            segments_max: u64::MAX,
            preallocate: false,
            reclaim: Reclaim::default(),
            base_state_bytes: 0,
            log_id: 0,
        }
    }

    fn verify(mut self) -> Result<(LaneId, LogReport), String> {
        let options = self.options();
        let report = verify_closed(&mut self.disk, &BufferPool::new(1), &options, self.closed);
        Ok((self.lane, report.map_err(|error| error.to_string())?))
    }
}

fn lock_shared(directory: &Path) -> Result<LockedFile, String> {
    let path = directory.join("lock");
    let file = fork::own(|| File::open(&path)).map_err(|error| format!("{}: {error}", path.display()))?;
    rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared)
        .map_err(|error| format!("{}: in use by a running node ({error}); stop it first", directory.display()))?;
    Ok(LockedFile::new(file))
}

pub(crate) enum ReadOnlyDisk {
    Files { directory: PathBuf, segment_bytes: u64, is_salvaged: bool },
    Device(LaneRegion),
}

fn disk_error(operation: &str, place: &Path, cause: impl ToString) -> DiskError {
    let (operation, place) = (operation.to_owned(), place.display().to_string());
    DiskError { operation, location: place, cause: cause.to_string(), no_space: false }
}

impl SegmentSource for ReadOnlyDisk {
    fn block_bytes(&self) -> usize {
        BLOCK_BYTES_MAX
    }

    fn segment_bytes(&self) -> u64 {
        match self {
            ReadOnlyDisk::Files { segment_bytes, .. } => *segment_bytes,
            ReadOnlyDisk::Device(region) => region.segment_bytes(),
        }
    }

    fn segments(&self) -> Result<Vec<SegmentId>, DiskError> {
        let directory = match self {
            ReadOnlyDisk::Files { directory, .. } => directory,
            ReadOnlyDisk::Device(region) => return Ok(region.segments()),
        };
        let failed = |error: io::Error| disk_error("list segments", directory, error);
        let mut segments = Vec::new();
        for entry in fs::read_dir(directory).map_err(failed)? {
            segments.extend(parse_segment_name(&entry.map_err(failed)?.file_name().to_string_lossy()));
        }
        segments.sort_unstable();
        Ok(segments)
    }

    fn location_of(&self, segment: SegmentId) -> String {
        match self {
            ReadOnlyDisk::Files { directory, .. } => segment_path(directory, segment).display().to_string(),
            ReadOnlyDisk::Device(region) => region.location_of(segment),
        }
    }

    fn read_blocking(&mut self, segment: SegmentId, offset: u64, into: &mut [u8]) -> Result<(), DiskError> {
        let (path, segment_bytes, is_salvaged) = match self {
            ReadOnlyDisk::Files { directory, segment_bytes, is_salvaged } => {
                (segment_path(directory, segment), *segment_bytes, *is_salvaged)
            }
            ReadOnlyDisk::Device(region) => return region.read_at(segment, offset, into),
        };
        let operation = format!("read {} bytes at {offset}", into.len());
        let failed = |error: io::Error| disk_error(&operation, &path, error);
        let file = File::open(&path).map_err(failed)?;
        let found_bytes = file.metadata().map_err(failed)?.len();
        if found_bytes > segment_bytes || found_bytes < segment_bytes && !is_salvaged {
            let what = format!("the file has {found_bytes} bytes, a segment of this log has {segment_bytes}");
            return Err(failed(io::Error::other(what)));
        }
        let left_bytes = found_bytes.saturating_sub(offset).min(into.len() as u64) as usize;
        let (into, missing) = into.split_at_mut(left_bytes - left_bytes % SECTOR_BYTES);
        unreadable::fill(missing);
        read_what_is_left(&file, into, offset, SECTOR_BYTES).map_err(failed)
    }
}
