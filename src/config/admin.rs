//! `[admin]`: the HTTP server for metrics and health.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The HTTP server for metrics and health.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AdminConfig {
    /// The address that it listens on, if any.
    pub listen: Option<SocketAddr>,
    /// The readers of the pages of a node with a certificate. Without a certificate, everybody reads them over HTTP.
    #[serde(skip_serializing_if = "super::is_default")]
    pub access: AdminAccess,
}

/// The readers of the page, the health and the metrics of a node with a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum AdminAccess {
    /// Holders of a certificate with a role, over HTTPS.
    #[default]
    Certificate,
    /// Everybody, over HTTPS.
    Tls,
    /// Everybody, over HTTP.
    Plain,
}
