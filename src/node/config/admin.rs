//! `[admin]`: the HTTP server for metrics and health.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The HTTP server for metrics and health.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AdminConfig {
    /// The address that it listens on, if any. Access is neither encrypted nor restricted.
    pub listen: Option<SocketAddr>,
}
