//! The reasons why a node does not start, or stops by itself.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use crate::address::Address;
use crate::config::ConfigError;
use crate::io::DiskError;
use crate::security::SecurityError;
use crate::types::LaneId;

/// The reason why a node does not start. Existing data is unchanged.
#[derive(Debug)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum StartError {
    /// The configuration is invalid.
    Config(ConfigError),
    /// The node cannot listen on an address. `purpose` names its users, such as "peers".
    Listen { address: Address, purpose: &'static str, error: io::Error },
    /// The files of `[security]` cannot be used.
    Security(SecurityError),
    /// The node cannot listen on the socket for engines.
    Socket { path: PathBuf, error: io::Error },
    /// Another process uses the data directory. `holder` is its process id, or empty if unknown.
    DataDirLocked { path: PathBuf, holder: String },
    /// The data directory belongs to another node or configuration.
    DataDirMismatch { path: PathBuf, reason: String },
    /// The log of a lane is missing. It was at `path`.
    LogLost { path: PathBuf, lane: LaneId },
    /// The data directory cannot be used.
    DataDir { path: PathBuf, action: &'static str, error: io::Error },
    /// A block device cannot be used.
    Device { error: DiskError },
    /// A block device holds something other than this node's log.
    DeviceMismatch { path: PathBuf, reason: String },
    /// The log of a lane does not open.
    Log { lane: LaneId, error: crate::log::OpenError },
    /// The gateway for Kafka clients cannot be set up.
    Kafka(io::Error),
    /// A lane cannot be set up.
    Lane { lane: LaneId, action: &'static str, error: io::Error },
}

/// The reason why a node has stopped by itself. One failed lane stops the whole node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum NodeError {
    /// The disk of a lane has failed.
    Disk { lane: LaneId, error: DiskError },
    /// The thread of a lane has panicked, because of a bug. The panic message is on standard error.
    Panicked { lane: LaneId },
}

impl StartError {
    /// Whether this machine lacks an address of the node, as before its network is up. A later start may succeed.
    /// `plimsoll node` waits for that.
    pub fn is_address_missing(&self) -> bool {
        use io::ErrorKind::{AddrNotAvailable, NetworkDown};
        let StartError::Listen { error, .. } = self else { return false };
        // The interface of a link-local address is missing.
        let lacks_interface = error.raw_os_error() == Some(libc::ENODEV);
        lacks_interface || matches!(error.kind(), AddrNotAvailable | NetworkDown)
    }

    pub(super) fn data_dir(path: &Path, action: &'static str, error: io::Error) -> StartError {
        StartError::DataDir { path: path.to_owned(), action, error }
    }
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StartError::Config(error) => error.fmt(f),
            StartError::Security(error) => write!(f, "[security]: {error}"),
            StartError::Listen { address, purpose, error } if error.kind() == io::ErrorKind::AddrInUse => write!(
                f,
                "{address} (for {purpose}) is in use by another process, maybe by this node itself; stop that process, or \
                 configure another address"
            ),
            StartError::Listen { address, purpose, error } => {
                write!(f, "cannot listen on {address} for {purpose}: {error}; configure an address of this machine")
            }
            StartError::Socket { path, error } => {
                let help = if error.kind() == io::ErrorKind::NotFound { "create its directory, or " } else { "" };
                let path = path.display();
                write!(f, "cannot listen for engines at {path}: {error}; {help}set engine.socket to another path")
            }
            StartError::DataDirLocked { path, holder } => write!(
                f,
                "data directory {} is held by another node (process {}); stop it, or configure another data_dir",
                path.display(),
                if holder.is_empty() { "unknown" } else { holder }
            ),
            StartError::DataDirMismatch { path, reason } => write!(
                f,
                "data directory {} is not this node's: {reason}; nothing was changed. Correct the configuration, or set \
                 another data_dir",
                path.display()
            ),
            StartError::LogLost { path, lane } => write!(
                f,
                "the log of lane {lane} is gone: it was in {}, and without it the node would break its promises to the cluster; \
                 restore it, or mount its filesystem",
                path.display()
            ),
            StartError::DataDir { path, action, error } => write!(f, "{}: {action}: {error}", path.display()),
            StartError::Kafka(error) => write!(f, "cannot start the gateway of [kafka]: {error}"),
            StartError::Device { error } => error.fmt(f),
            StartError::DeviceMismatch { path, reason } => {
                write!(f, "device {} {reason}; nothing was changed", path.display())
            }
            StartError::Log { lane, error } => write!(f, "the log of lane {lane} does not open: {error}"),
            StartError::Lane { lane, action, error } => write!(f, "lane {lane}: cannot {action}: {error}"),
        }
    }
}

impl std::error::Error for StartError {}

impl fmt::Display for NodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NodeError::Disk { lane, error } => write!(
                f,
                "the disk of lane {lane} failed: {error}; this node stops, and acknowledged records stay durable"
            ),
            NodeError::Panicked { lane } => {
                write!(f, "lane {lane} panicked because of a bug; see the messages above; this node stops")
            }
        }
    }
}

impl std::error::Error for NodeError {}
