//! An operator's commands on the way back to the last release. A running node notices them by itself.

use std::io;
use std::time::Duration;

use super::founding::read_level;
use super::holds::{self, ENGINE_HOLD, OPERATOR_HOLD};
use super::identity::{self, DataDir};
use crate::config::{CompatibleRelease, Config, ConfigError};
use crate::node::error::StartError;
use crate::node::running::RunningNode;
use crate::types::ClusterLevel;

/// Pause between two readings of the holds by a node at the last level.
pub(crate) const HOLD_PERIOD: Duration = Duration::from_millis(100);

/// Holds the way back to the last release open: the cluster begins no message and no format that this release lacks.
/// The node may run meanwhile, with either release. A hold on one member is enough.
///
/// # Errors
/// If the node has never started on this data directory, the directory cannot be written, or the cluster has already
/// left the level of the last release.
pub fn hold_way_back(config: &Config, release: CompatibleRelease) -> Result<(), ConfigError> {
    check_directory(config)?;
    holds::create(&config.data_dir, OPERATOR_HOLD).map_err(|cause| unwritable(config, OPERATOR_HOLD, &cause))?;
    let level = || read_level(config).map(|standing| standing.cluster).map_err(unusable);
    if level()? == ClusterLevel::Last && RunningNode::find(&config.data_dir).is_some() {
        // The cluster can still rise until the node has read the file and has told its leader.
        std::thread::sleep(10 * HOLD_PERIOD + Duration::from_millis(config.raft.heartbeat_ms.into()));
    }
    if level()? == ClusterLevel::Last {
        return Ok(());
    }
    unhold_way_back(config)?;
    Err(error(format!(
        "the cluster already has the level of release {}, so no node can return to {release}; keep this release",
        ClusterLevel::Own
    )))
}

/// Removes the hold of [`hold_way_back`]. Returns whether there was a hold.
///
/// # Errors
/// If the node has never started on this data directory, or the directory cannot be written.
pub fn unhold_way_back(config: &Config) -> Result<bool, ConfigError> {
    check_directory(config)?;
    holds::remove(&config.data_dir, OPERATOR_HOLD).map_err(|cause| unwritable(config, OPERATOR_HOLD, &cause))
}

/// Lets the node forget that its last engine had the library of the last release. Use it for a node that has no engine
/// any more: an engine that still runs counts again at once. Returns whether the node has remembered such an engine.
///
/// # Errors
/// If the node has never started on this data directory, or the directory cannot be written.
pub fn forget_earlier_engine(config: &Config) -> Result<bool, ConfigError> {
    check_directory(config)?;
    holds::remove(&config.data_dir, ENGINE_HOLD).map_err(|cause| unwritable(config, ENGINE_HOLD, &cause))
}

/// Checks that the directory is this node's. A hold in another directory would have no effect.
fn check_directory(config: &Config) -> Result<(), ConfigError> {
    if identity::inspect(config).map_err(unusable)?.store.is_none() {
        let path = config.data_dir.display();
        return Err(error(format!("no node has started on {path}; correct data_dir, or start the node once")));
    }
    DataDir::check(config).map_err(unusable)
}

fn error(message: String) -> ConfigError {
    ConfigError { file: None, key: String::new(), message }
}

fn unusable(cause: StartError) -> ConfigError {
    error(cause.to_string())
}

fn unwritable(config: &Config, name: &str, cause: &io::Error) -> ConfigError {
    let message = format!("cannot change it: {cause}; run this as root or as the node's user");
    ConfigError { file: Some(config.data_dir.join(name)), ..error(message) }
}
