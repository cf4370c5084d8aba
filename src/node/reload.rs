//! Loads addresses, certificates and roles again while a node runs.

use super::roster::MemberLoader;
use super::tls::credentials::SharedSecurity;
use crate::config::{Config, ConfigError, invalid};
use crate::os::fork::INHERITED;
use crate::security::SecurityError;
use crate::types::NodeId;

/// Gives a running node a changed configuration, from any thread. It does for an embedded node what SIGHUP does for
/// `plimsoll node`.
#[derive(Clone, Debug)]
pub struct Reloader {
    pub(super) security: Option<SharedSecurity>,
    pub(super) members: MemberLoader,
}

impl Reloader {
    /// Applies the members' addresses of `config`, and reads its certificates, roles and Kafka passwords again. New
    /// connections use them, and established connections continue. Other keys take effect at the next start. Returns
    /// the nodes that are new or have another address.
    ///
    /// # Errors
    /// If a file is invalid, `config` belongs to another node, or the change needs a restart. Nothing has changed then.
    pub fn reload(&self, config: &Config) -> Result<Vec<NodeId>, ConfigError> {
        self.members.load_after(config, || match (&self.security, config.security.credentials()) {
            (Some(security), Some(_)) => security.reload(config).map_err(|error| invalid("security", error.0)),
            (None, None) => Ok(()),
            (None, Some(_)) => Err(invalid("security", "was not set when the node started; restart the node")),
            (Some(_), None) => Err(invalid("security", "was set when the node started; set it, or restart the node")),
        })
    }
}

/// Loads the files and roles of `[security]` again, from any thread.
#[derive(Clone, Debug)]
pub struct SecurityReloader(pub(super) Reloader);

impl SecurityReloader {
    /// Applies the files and roles that `config` names to new connections. Established ones continue. After an error,
    /// those from before stay in use. Has no effect if the node started without `[security]`.
    pub fn reload(&self, config: &Config) -> Result<(), SecurityError> {
        if self.0.members.roster.generation.is_inherited() {
            return Err(SecurityError(INHERITED.to_owned()));
        }
        self.0.security.as_ref().map_or(Ok(()), |security| security.reload(config))
    }
}
