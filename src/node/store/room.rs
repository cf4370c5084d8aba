//! Checks that a node's logs can grow to their capacity. The directories of existing lanes may be on several
//! filesystems.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::config::Config;
use crate::disk::free_space::FreeSpace;
use crate::node::error::StartError;
use crate::types::LaneId;

/// The room for the other files of a new lane, such as its journal and the node's identity.
const OTHER_MIB: u64 = 1;
const OTHER_FILES: u64 = 16;

/// A filesystem that is too small for the logs.
pub(crate) struct Shortage {
    pub(crate) found: String,
    pub(crate) advice: &'static str,
}

/// The segments that the logs on one filesystem have yet to create.
struct MissingSegments {
    /// The nearest directory that exists.
    path: PathBuf,
    mib: u64,
    files: u64,
}

/// Returns the shortages of the filesystems with the logs. A log on a raw device has none.
pub(crate) fn shortages(config: &Config) -> Vec<Shortage> {
    let Some(capacity_mib) = config.log.known_capacity_mib().filter(|_| config.log.device.0.is_empty()) else {
        return Vec::new();
    };
    let mut filesystems: BTreeMap<u64, MissingSegments> = BTreeMap::new();
    for lane in (0..config.lanes).map(LaneId) {
        let Ok(path) = std::path::absolute(config.log_directory(lane)) else { continue };
        let Some((existing, found)) = path.ancestors().find_map(|it| Some((it, it.metadata().ok()?))) else { continue };
        let missing_mib = capacity_mib.saturating_sub(held_bytes(&path) >> 20);
        let growth =
            filesystems.entry(found.dev()).or_insert(MissingSegments { path: existing.into(), mib: 0, files: 0 });
        growth.mib = growth.mib.saturating_add(missing_mib);
        growth.files = growth.files.saturating_add(missing_mib.div_ceil(config.log.segment_mib.max(1)));
        if existing != path {
            growth.mib = growth.mib.saturating_add(OTHER_MIB);
            growth.files = growth.files.saturating_add(OTHER_FILES);
        }
    }
    filesystems.into_values().filter_map(|growth| growth.shortage()).collect()
}

/// Refuses a new data directory whose logs cannot fit.
pub(crate) fn check_new(config: &Config) -> Result<(), StartError> {
    let Some(Shortage { found, advice }) = shortages(config).into_iter().next() else { return Ok(()) };
    let error = std::io::Error::new(std::io::ErrorKind::StorageFull, format!("{found}; {advice}"));
    Err(StartError::data_dir(&config.data_dir, "cannot hold the logs", error))
}

/// Returns the free space of the filesystem with this directory, in MiB.
pub(crate) fn free_mib(directory: &Path) -> std::io::Result<u64> {
    Ok(FreeSpace::of(directory)?.bytes >> 20)
}

fn held_bytes(directory: &Path) -> u64 {
    let files = std::fs::read_dir(directory).into_iter().flatten().flatten();
    files.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
}

impl MissingSegments {
    fn shortage(&self) -> Option<Shortage> {
        let MissingSegments { path, mib, files } = self;
        let free = FreeSpace::of(path).ok()?;
        let free_mib = free.bytes >> 20;
        let path = path.display();
        if free_mib < *mib {
            let found = format!("{path} has {free_mib} MiB free, but the logs grow by {mib} MiB");
            return Some(Shortage { found, advice: "free some space there, or lower log.capacity_mib" });
        }
        let found = format!("{path} has {} free inodes, but the logs grow by {files} files", free.inodes);
        (free.inodes < *files).then_some(Shortage { found, advice: "delete files there, or lower log.capacity_mib" })
    }
}
