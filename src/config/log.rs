//! `[log]`: the location and size of each lane's log.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{ConfigError, MIB, check_range, invalid, is_default};
use crate::limits::{SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN};
pub use crate::log::Reclaim;
use crate::types::LaneId;

/// Default capacity of a log in files.
const CAPACITY_MIB: u64 = 4096;

/// Minimum number of segments of a log: the current one and the next.
const SEGMENTS_MIN: u64 = 2;

/// Location and size of each lane's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    /// Raw block devices to use instead of files.
    #[serde(skip_serializing_if = "is_default")]
    pub device: DevicePaths,
    /// Size of a segment in MiB.
    pub segment_mib: u64,
    /// Size of all segments of a lane, in MiB. Default: 4096 in files, and the whole device on a device.
    pub capacity_mib: Option<u64>,
    /// Unit of writes in bytes: 512, 1024, 2048 or 4096. Default: the smallest that suits the disk and its filesystem.
    pub block_bytes: Option<usize>,
    /// Whether the node creates the whole log after its first start, in the background.
    pub preallocate: bool,
    /// Entries that a full log may drop: "saved" (those that clients have released) or "oldest" (all committed ones).
    pub reclaim: Reclaim,
    /// Pause between two searches of the log for damage, in seconds. Default: a day.
    pub scrub_interval_s: Option<u64>,
    /// Highest rate at which each lane's log is searched for damage, in MiB per second. Default: no limit.
    pub scrub_mib_per_s: Option<u64>,
}

/// Block devices for the logs: none (the logs are files in `data_dir`), one for all lanes, or one for each.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "OneOrMore")]
pub struct DevicePaths(pub Vec<PathBuf>);

impl LogConfig {
    /// The size of a segment.
    pub fn segment_bytes(&self) -> u64 {
        self.segment_mib * MIB
    }

    /// The maximum number of segments per lane. `None` if it depends on a device.
    pub fn segments_max(&self) -> Option<u64> {
        self.known_capacity_mib().map(|capacity_mib| capacity_mib / self.segment_mib)
    }

    /// The configured or default capacity. `None` if it depends on a device.
    pub(crate) fn known_capacity_mib(&self) -> Option<u64> {
        self.capacity_mib.or(self.device.0.is_empty().then_some(CAPACITY_MIB))
    }

    /// The maximum number of segments per lane on a device that fits `room`. Fails if the configuration needs more.
    pub fn segments_on(&self, device: &Path, room: u64) -> Result<u64, ConfigError> {
        let segment_mib = self.segment_mib;
        if room < SEGMENTS_MIN {
            let what = format!(
                "is {segment_mib}, but each lane needs {SEGMENTS_MIN} segments, and {} has room for {room}; lower it, or use \
                 a larger device",
                device.display()
            );
            return Err(invalid("log.segment_mib", what));
        }
        match self.segments_max() {
            Some(segments) if segments > room => {
                let what = format!(
                    "is {}, but {} has room for {} in each lane; lower it, or leave it out to use all. Formatting has \
                     fixed that room: replace the node's disk to get more",
                    segments * segment_mib,
                    device.display(),
                    room * segment_mib
                );
                Err(invalid("log.capacity_mib", what))
            }
            segments => Ok(segments.unwrap_or(room)),
        }
    }

    pub(super) fn check(&self, lanes: u16) -> Result<(), ConfigError> {
        let segment_mib = self.segment_mib;
        check_range("log.segment_mib", segment_mib, SEGMENT_BYTES_MIN / MIB..=SEGMENT_BYTES_MAX / MIB)?;
        self.device.check(lanes)?;
        if let Some(block_bytes) = self.block_bytes.filter(|bytes| ![512, 1024, 2048, 4096].contains(bytes)) {
            return Err(invalid("log.block_bytes", format!("is {block_bytes}; give 512, 1024, 2048 or 4096")));
        }
        if let Some(interval_s) = self.scrub_interval_s {
            check_range("log.scrub_interval_s", interval_s, 1..=365 * 24 * 60 * 60)?;
        }
        if let Some(mib_per_s) = self.scrub_mib_per_s {
            check_range("log.scrub_mib_per_s", mib_per_s, 1..=1 << 14)?;
        }
        let Some(capacity_mib) = self.known_capacity_mib() else { return Ok(()) };
        check_range("log.capacity_mib", capacity_mib, SEGMENTS_MIN * segment_mib..=1 << 30).map_err(|error| {
            let rule = format!("a log has at least {SEGMENTS_MIN} segments");
            ConfigError { message: format!("{}; {rule}", error.message), ..error }
        })?;
        if !capacity_mib.is_multiple_of(segment_mib) {
            let what = format!("is {capacity_mib}, not a multiple of log.segment_mib ({segment_mib})");
            return Err(invalid("log.capacity_mib", what));
        }
        Ok(())
    }
}

impl DevicePaths {
    /// The device of a lane, if its log is not in files.
    pub fn for_lane(&self, lane: LaneId) -> Option<&Path> {
        match self.0.as_slice() {
            [one] => Some(one),
            each => each.get(usize::from(lane.0)).map(PathBuf::as_path),
        }
    }

    fn check(&self, lanes: u16) -> Result<(), ConfigError> {
        let paths = &self.0;
        if paths.len() > 1 && paths.len() != usize::from(lanes) {
            let what =
                format!("names {} devices for {lanes} lanes; give one that all share, or one for each", paths.len());
            return Err(invalid("log.device", what));
        }
        if let Some(path) = paths.iter().find(|path| !path.is_absolute()) {
            let what = format!("is {}; give the absolute path, as in \"/dev/disk/by-id/nvme-…\"", path.display());
            return Err(invalid("log.device", what));
        }
        let twice = paths.iter().enumerate().find(|(at, path)| paths[..*at].contains(path));
        match twice {
            Some((_, path)) => Err(invalid("log.device", format!("names {} twice", path.display()))),
            None => Ok(()),
        }
    }
}

impl Default for LogConfig {
    fn default() -> LogConfig {
        LogConfig {
            device: DevicePaths::default(),
            segment_mib: 64,
            capacity_mib: None,
            block_bytes: None,
            preallocate: true,
            reclaim: Reclaim::Saved,
            scrub_interval_s: None,
            scrub_mib_per_s: None,
        }
    }
}

/// A device in the file, or a list of them.
#[derive(Deserialize)]
#[serde(untagged, expecting = "the path of a block device, or a list of them")]
enum OneOrMore {
    One(PathBuf),
    More(Vec<PathBuf>),
}

impl From<OneOrMore> for DevicePaths {
    fn from(paths: OneOrMore) -> DevicePaths {
        match paths {
            OneOrMore::One(path) => DevicePaths(vec![path]),
            OneOrMore::More(paths) => DevicePaths(paths),
        }
    }
}
