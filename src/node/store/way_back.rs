//! The hold on the way back: a file in the data directory that stands for the key `compatible_with`.
//!
//! Programs of an earlier release read the node's configuration, and reject a key or a value that they do not know.
//! They ignore this file. It has the name of a release, such as `0.1.2`, on one line.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

use super::files::if_exists;
use super::identity::{self, DataDir};
use crate::config::{CompatibleRelease, Config, ConfigError};

const NO_WAY_BACK: &str = "a cluster with engine.bundles has no way back, because no earlier release reads its data";

/// Returns the path of the file.
pub(crate) fn hold_file(config: &Config) -> PathBuf {
    config.data_dir.join("way-back")
}

fn error(config: &Config, message: String) -> ConfigError {
    ConfigError { file: Some(hold_file(config)), key: String::new(), message }
}

/// Returns the release that the file names, or `None` without the file.
pub(crate) fn read_hold(config: &Config) -> Result<Option<CompatibleRelease>, ConfigError> {
    let text = match if_exists(fs::read_to_string(hold_file(config))) {
        Ok(Some(text)) => text,
        Ok(None) => return Ok(None),
        // The checks of the data directory report a directory that cannot be searched.
        Err(_) if fs::symlink_metadata(config.data_dir.join(".")).is_err() => return Ok(None),
        Err(cause) => {
            return Err(error(config, format!("cannot read it: {cause}; run `plimsoll way-back hold` again")));
        }
    };
    if config.engine.bundles {
        return Err(error(config, format!("{NO_WAY_BACK}; remove that key, or run `plimsoll way-back unhold`")));
    }
    let release = text.trim().parse::<CompatibleRelease>();
    release.map(Some).map_err(|cause| error(config, format!("{} in `plimsoll way-back hold`", cause.message)))
}

/// Returns the configuration with which a node runs. Its `compatible_with` is the earlier of the releases that the key
/// and the file name, so [`Config::format_max`] covers both.
pub(crate) fn with_hold(mut config: Config) -> Result<Config, ConfigError> {
    let held = read_hold(&config)?.into_iter().chain(config.compatible_with);
    config.compatible_with = held.min_by_key(|release| release.format_max());
    Ok(config)
}

/// Holds the way back to an earlier release open, from the node's next start on. It has the effect of
/// [`Config::compatible_with`], but lies in the data directory, where programs of earlier releases do not see it.
/// The node may run meanwhile. Replaces an earlier hold.
///
/// # Errors
/// If the node has never started on this data directory, the directory cannot be written, or the configuration has
/// `engine.bundles`.
pub fn hold_way_back(config: &Config, release: CompatibleRelease) -> Result<(), ConfigError> {
    if config.engine.bundles {
        return Err(error(config, format!("is not written: {NO_WAY_BACK}")));
    }
    check_directory(config)?;
    write_as_owner(&config.data_dir, &hold_file(config), &format!("{release}\n"))
        .map_err(|cause| error(config, format!("cannot write it: {cause}; run this as root or as the node's user")))
}

/// Removes the hold of [`hold_way_back`], from the node's next start on. Returns whether there was a hold.
///
/// # Errors
/// If the node has never started on this data directory, or the directory cannot be written.
pub fn unhold_way_back(config: &Config) -> Result<bool, ConfigError> {
    let failed = |cause| error(config, format!("cannot remove it: {cause}; run this as root or as the node's user"));
    if if_exists(fs::remove_file(hold_file(config))).map_err(failed)?.is_none() {
        return check_directory(config).map(|()| false);
    }
    File::open(&config.data_dir).and_then(|directory| directory.sync_all()).map_err(failed)?;
    Ok(true)
}

/// Checks that the directory is this node's. A hold in another directory would have no effect.
fn check_directory(config: &Config) -> Result<(), ConfigError> {
    let failed = |message| ConfigError { file: None, key: String::new(), message };
    if identity::inspect(config).map_err(|cause| failed(cause.to_string()))?.store.is_none() {
        let path = config.data_dir.display();
        return Err(failed(format!("no node has started on {path}; correct data_dir, or start the node once")));
    }
    DataDir::check(config).map_err(|cause| failed(cause.to_string()))
}

/// Replaces a file durably, and gives it to the owner of its directory. Root may run this in a directory that another
/// user can write, so it follows no link there.
fn write_as_owner(directory: &Path, file: &Path, text: &str) -> io::Result<()> {
    let directory = File::open(directory)?;
    let owner = directory.metadata()?;
    let fresh = file.with_extension("new");
    if_exists(fs::remove_file(&fresh))?;
    let mut output = File::create_new(&fresh)?;
    if rustix::process::geteuid().is_root() {
        fchown(&output, Some(owner.uid()), Some(owner.gid()))?;
    }
    output.write_all(text.as_bytes())?;
    output.sync_all()?;
    fs::rename(&fresh, file)?;
    directory.sync_all()
}
