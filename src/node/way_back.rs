//! An operator's commands on the way back to the last release. A running node notices them by itself.

use std::io;
use std::time::{Duration, Instant};

use super::error::StartError;
use super::running::RunningNode;
use super::store::founding::read_level;
use super::store::holds::{self, ENGINE_HOLD, HOLD_PERIOD, OPERATOR_HOLD};
use super::store::identity::{self, DataDir};
use crate::client::Client;
use crate::client::overview::Overview;
use crate::config::{CompatibleRelease, Config, ConfigError};
use crate::types::ClusterLevel;

/// Time within which a running node answers.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// Holds the way back to the last release open: the cluster begins no message and no format that this release lacks.
/// The node may run meanwhile, with either release. A hold on one member is enough.
///
/// # Errors
/// If the node has never started on this data directory, the directory cannot be written, the cluster has already left
/// the level of the last release, or the node runs and does not confirm the hold.
pub fn hold_way_back(config: &Config, release: CompatibleRelease) -> Result<(), ConfigError> {
    check_directory(config)?;
    holds::create(&config.data_dir, OPERATOR_HOLD).map_err(|cause| unwritable(config, OPERATOR_HOLD, &cause))?;
    let mut level = read_level(config).map_err(unusable)?.cluster;
    if level == ClusterLevel::Last && RunningNode::find(&config.data_dir).is_some() {
        level = await_hold(config)?;
    }
    if level == ClusterLevel::Last {
        return Ok(());
    }
    unhold_way_back(config)?;
    Err(error(format!(
        "the cluster already has the level of release {}, so no node can return to {release}; keep this release",
        ClusterLevel::Own
    )))
}

/// Waits until the running node reports its hold, because the cluster can rise until the node has told its leader.
/// Returns the highest level that a node reports.
fn await_hold(config: &Config) -> Result<ClusterLevel, ConfigError> {
    let node = config.node_id();
    let unconfirmed = |why: &str| {
        error(format!("node {node} has the file of the hold, but has not confirmed it: {why}; run this again"))
    };
    let options = config.client_options();
    let until = Instant::now() + options.deadline;
    let mut client = Client::connect(options).map_err(|cause| unconfirmed(&cause.to_string()))?;
    loop {
        let way_back = Overview::collect(&mut client, 0..1, ANSWER_TIME).way_back();
        // A node of the last release keeps the level anyway, and obeys the file after its upgrade.
        if way_back.level == ClusterLevel::Own || way_back.holding.union(way_back.earlier_nodes).contains(node) {
            return Ok(way_back.level);
        }
        if Instant::now() >= until {
            return Err(unconfirmed("the node hangs or is starting, see `plimsoll status`"));
        }
        std::thread::park_timeout(HOLD_PERIOD);
    }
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
