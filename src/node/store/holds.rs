//! The files that keep a node at the level of the last release. Only their existence counts.
//!
//! The last release ignores these files. Their names have that release, so a forgotten file holds no later upgrade.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

use super::files::if_exists;
use crate::identity::level::LevelStanding;
use crate::types::ClusterLevel;

/// Pause between two readings of the holds by a node at the last level.
pub(crate) const HOLD_PERIOD: Duration = Duration::from_millis(100);

/// The file of `plimsoll way-back hold`.
pub(crate) const OPERATOR_HOLD: &str = "hold-0.1.3";

/// The file that exists while the node's last engine had the library of the last release.
pub(crate) const ENGINE_HOLD: &str = "hold-0.1.3-engine";

/// The hold of release 0.1.3 for an earlier release.
pub(crate) const EXPIRED_HOLD: &str = "way-back";

/// Returns the standing of a directory whose cluster has this level. A file that cannot be checked counts as a hold.
pub(super) fn standing(directory: &Path, cluster: ClusterLevel) -> LevelStanding {
    let holds = |name: &str| cluster == ClusterLevel::Last && directory.join(name).try_exists().unwrap_or(true);
    LevelStanding { cluster, is_held: holds(OPERATOR_HOLD), has_earlier_engine: holds(ENGINE_HOLD) }
}

/// Creates a file durably. Root may run this in a directory that another user can write, so it follows no link there.
pub(crate) fn create(directory: &Path, name: &str) -> io::Result<()> {
    match File::create_new(directory.join(name)) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => File::open(directory)?.sync_all(),
    }
}

/// Removes a file durably. Returns whether it has existed.
pub(crate) fn remove(directory: &Path, name: &str) -> io::Result<bool> {
    let has_existed = if_exists(fs::remove_file(directory.join(name)))?.is_some();
    File::open(directory)?.sync_all()?;
    Ok(has_existed)
}

pub(super) fn write_engine_hold(directory: &Path, is_held: bool) -> io::Result<()> {
    if is_held { create(directory, ENGINE_HOLD) } else { remove(directory, ENGINE_HOLD).map(drop) }
}

/// Ends a hold for a release before the last release. Returns whether there was one. The last release would obey it
/// again after a downgrade, although the data may no longer suit it.
pub(super) fn end_expired(directory: &Path) -> io::Result<bool> {
    Ok(if_exists(fs::remove_file(directory.join(EXPIRED_HOLD)))?.is_some())
}
