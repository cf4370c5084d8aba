//! `[engine]`: services for transaction engines.

use core::time::Duration;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{ConfigError, check_range, invalid};

const SOCKET_PATH_BYTES_MAX: usize = 107;

/// Services for transaction engines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EngineConfig {
    /// Whether shards are streams of an engine, with checked stamps and a watermark. Equal on every node.
    pub streams: bool,
    /// Whether the takeover packs the transactions that are ready together into one entry of shard 0. Needs `streams`.
    /// Equal on every node, and chosen when the cluster is founded.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub bundles: bool,
    /// Time that the engine has to end an epoch that closes elsewhere. After it this node cuts the epoch.
    pub epoch_grace_ms: u32,
    /// Path of the socket where engines of other processes attach, if they may.
    pub socket: Option<PathBuf>,
    /// Users whose engines may attach there. Empty: all that the socket's permissions allow.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub users: Vec<String>,
}

impl EngineConfig {
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        check_range("engine.epoch_grace_ms", self.epoch_grace_ms.into(), 0..=60_000)?;
        if self.bundles && !self.streams {
            return Err(invalid("engine.bundles", "needs engine.streams = true; add it, or remove this"));
        }
        let Some(path) = &self.socket else {
            let has_users = !self.users.is_empty();
            return if has_users {
                Err(invalid("engine.users", "needs engine.socket; add it, or remove this"))
            } else {
                Ok(())
            };
        };
        let len_bytes = path.as_os_str().len();
        if !path.is_absolute() || len_bytes > SOCKET_PATH_BYTES_MAX {
            let what = format!("is {path:?}; give an absolute path of at most {SOCKET_PATH_BYTES_MAX} bytes");
            return Err(invalid("engine.socket", what));
        }
        Ok(())
    }

    /// Returns the ids of [`EngineConfig::users`], the node's own user and root. Empty if no user is named.
    ///
    /// # Errors
    /// If this machine lacks one of the users.
    pub fn uids(&self) -> Result<Vec<u32>, ConfigError> {
        let uid_of = |name: &String| match nix::unistd::User::from_name(name) {
            Ok(Some(user)) => Ok(user.uid.as_raw()),
            Ok(None) => Err(invalid("engine.users", format!("has {name:?}; create this user, or remove it here"))),
            Err(error) => Err(invalid("engine.users", format!("has {name:?}, which cannot be looked up: {error}"))),
        };
        let mut uids = self.users.iter().map(uid_of).collect::<Result<Vec<u32>, _>>()?;
        if !uids.is_empty() {
            uids.extend([0, rustix::process::geteuid().as_raw()]);
        }
        Ok(uids)
    }

    /// Returns [`EngineConfig::epoch_grace_ms`] as a duration.
    pub fn epoch_grace(&self) -> Duration {
        Duration::from_millis(self.epoch_grace_ms.into())
    }
}

impl Default for EngineConfig {
    fn default() -> EngineConfig {
        EngineConfig { streams: false, bundles: false, epoch_grace_ms: 100, socket: None, users: Vec::new() }
    }
}
