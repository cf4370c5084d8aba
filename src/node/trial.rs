//! Runs the checks of a node's start, with the node's own functions, and without the steps that change data.
//!
//! A node that runs on the data directory would stop before the next start. Its ports, its socket and its devices
//! therefore count as free.

use std::io::ErrorKind;
use std::path::Path;

use super::attach_server::AttachListener;
use super::error::StartError;
use super::kafka;
use super::listen::{listen, listen_for_admin};
use super::running::RunningNode;
pub(crate) use super::store::charters::check_reservation;
use super::store::devices::ClaimedDevices;
pub(crate) use super::store::founding::{awaits_upgrade, read_level};
pub(crate) use super::store::holds::EXPIRED_HOLD;
use super::store::identity::DataDir;
pub(crate) use super::store::room::{Shortage, shortages};
use super::tls::credentials::SharedSecurity;
use crate::config::Config;
use crate::types::LaneId;

/// The directory that systemd creates for the packaged unit, as long as that runs.
const RUNTIME_DIRECTORY: &str = "/run/plimsoll";

/// Returns the reasons why a node with this configuration would not start.
pub(crate) fn check_start(config: &Config) -> Vec<StartError> {
    // The other checks rely on valid values.
    if let Err(error) = config.check() {
        return vec![StartError::Config(error)];
    }
    let running = RunningNode::find(&config.data_dir);
    let running = running.as_ref();
    let results = [
        SharedSecurity::load(config).map(drop).map_err(StartError::Security),
        check_addresses(config, running),
        config.engine.socket.as_deref().map_or(Ok(()), |path| check_socket(path, running)),
        ClaimedDevices::check(config, running),
        DataDir::check(config),
    ];
    results.into_iter().filter_map(Result::err).collect()
}

/// Returns whether a node runs on the configuration's data directory.
pub(crate) fn is_running(config: &Config) -> bool {
    RunningNode::find(&config.data_dir).is_some()
}

/// Binds all sockets at the same time, as the node does, and closes them again.
fn check_addresses(config: &Config, running: Option<&RunningNode>) -> Result<(), StartError> {
    let lanes = (0..config.lanes).map(|lane| listen(config, LaneId(lane), None, running));
    let _lanes = lanes.collect::<Result<Vec<_>, _>>()?;
    let _admin = listen_for_admin(config, running)?;
    kafka::listen(config, running).map(drop)
}

fn check_socket(path: &Path, running: Option<&RunningNode>) -> Result<(), StartError> {
    let result = match AttachListener::bind(path, &[]) {
        Ok(_listener) => std::fs::remove_file(path),
        Err(error) if error.kind() == ErrorKind::AddrInUse && running.is_some() && is_socket(path) => Ok(()),
        Err(error) if error.kind() == ErrorKind::NotFound && path.parent() == Some(RUNTIME_DIRECTORY.as_ref()) => {
            Ok(())
        }
        Err(error) => Err(error),
    };
    result.map_err(|error| StartError::Socket { path: path.to_owned(), error })
}

fn is_socket(path: &Path) -> bool {
    use std::os::unix::fs::FileTypeExt as _;
    path.symlink_metadata().is_ok_and(|found| found.file_type().is_socket())
}
