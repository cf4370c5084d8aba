//! The reasons why a node does not start, or stops by itself.

use std::io;
use std::path::{Path, PathBuf};

use crate::address::Address;
use crate::config::ConfigError;
use crate::io::DiskError;
use crate::security::SecurityError;
use crate::types::LaneId;

/// The reason why a node does not start. Existing data is unchanged.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(ConfigError),
    /// The node cannot listen on an address. `purpose` names its users, such as "peers".
    #[error("{}", describe_listen(.address, .purpose, .error))]
    Listen {
        address: Address,
        purpose: &'static str,
        #[source]
        error: io::Error,
    },
    /// The files of `[security]` cannot be used.
    #[error("[security]: {0}")]
    Security(#[source] SecurityError),
    /// The node cannot listen on the socket for engines.
    #[error(
        "cannot listen for engines at {path}: {error}; {}set engine.socket to another path",
        if .error.kind() == io::ErrorKind::NotFound { "create its directory, or " } else { "" }
    )]
    Socket {
        path: PathBuf,
        #[source]
        error: io::Error,
    },
    /// Another process uses the data directory. `holder` is a node's process id, `readers` for a backup or a
    /// verification, or empty if unknown.
    #[error("data directory {path} {}", describe_holder(.holder))]
    DataDirLocked { path: PathBuf, holder: String },
    /// The data directory belongs to another node or configuration.
    #[error(
        "data directory {path} is not this node's: {reason}; nothing was changed. Correct the configuration, or set \
         another data_dir"
    )]
    DataDirMismatch { path: PathBuf, reason: String },
    /// The log of a lane is missing. It was at `path`.
    #[error(
        "the log of lane {lane} is gone: it was in {path}, and without it the node would break its promises to the \
         cluster; restore it, or mount its filesystem"
    )]
    LogLost { path: PathBuf, lane: LaneId },
    /// The data directory cannot be used.
    #[error("{path}: {action}: {error}{}", advise_owner(.error))]
    DataDir {
        path: PathBuf,
        action: &'static str,
        #[source]
        error: io::Error,
    },
    /// A block device cannot be used.
    #[error(transparent)]
    Device { error: DiskError },
    /// A block device holds something other than this node's log.
    #[error("device {path} {reason}; nothing was changed")]
    DeviceMismatch { path: PathBuf, reason: String },
    /// The log of a lane does not open.
    #[error("the log of lane {lane} does not open: {error}")]
    Log {
        lane: LaneId,
        #[source]
        error: crate::log::OpenError,
    },
    /// The gateway for Kafka clients cannot be set up.
    #[error("cannot start the gateway of [kafka]: {0}")]
    Kafka(#[source] io::Error),
    /// A lane cannot be set up.
    #[error("lane {lane}: cannot {action}: {error}")]
    Lane {
        lane: LaneId,
        action: &'static str,
        #[source]
        error: io::Error,
    },
}

/// The reason why a node has stopped by itself. One failed lane stops the whole node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum NodeError {
    /// The disk of a lane has failed.
    #[error("the disk of lane {lane} failed: {error}; this node stops. Check its log with `plimsoll log verify`")]
    Disk {
        lane: LaneId,
        #[source]
        error: DiskError,
    },
    /// The thread of a lane has panicked, because of a bug. The panic message is on standard error.
    #[error("lane {lane} panicked because of a bug; see the messages above; this node stops")]
    Panicked { lane: LaneId },
}

/// The holder of a data directory that only readers have locked.
pub(super) const READERS: &str = "readers";

fn describe_holder(holder: &str) -> String {
    if holder == READERS {
        return "is being read by `plimsoll backup` or `plimsoll log verify`; a node starts after their end".to_owned();
    }
    let process = if holder.is_empty() { "unknown" } else { holder };
    format!("is held by another node (process {process}); stop it, or configure another data_dir")
}

impl StartError {
    /// Whether a backup or a verification reads the data directory. `plimsoll node` waits for its end.
    pub fn is_being_read(&self) -> bool {
        matches!(self, StartError::DataDirLocked { holder, .. } if holder == READERS)
    }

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

fn advise_owner(error: &io::Error) -> &'static str {
    let advice = "; run this as the node's user. If another user has made the files, pass them on with `chown -R`";
    if error.kind() == io::ErrorKind::PermissionDenied { advice } else { "" }
}

fn describe_listen(address: &Address, purpose: &str, error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::AddrInUse {
        let advice = "stop that process, or configure another address";
        return format!("{address} (for {purpose}) is in use by another process, maybe by this node itself; {advice}");
    }
    format!("cannot listen on {address} for {purpose}: {error}; configure an address of this machine")
}
