//! `[security]`: the identity of the node, and the roles of others.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{Config, ConfigError, LinkKind, invalid, is_default};
use crate::security::{CertificateRole, Credentials, Roles};
use crate::types::ShardId;

/// The identity of the node, and the roles of others. Without files, all connections are plain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SecurityConfig {
    /// Certificates of the accepted authorities, two during a rotation, and their revocation lists.
    pub ca: Vec<PathBuf>,
    /// Certificate of this node.
    pub certificate: PathBuf,
    /// Private key of the certificate.
    pub key: PathBuf,
    /// A DNS name in the certificate of every node. Clients that use this file accept no server without it.
    pub node_name: Option<String>,
    /// Whether all connections must be sealed. If not, plain ones are accepted, too, while a cluster changes to sealed
    /// ones. `false` also implies [`SecurityConfig::insecure`].
    pub required: bool,
    /// Whether a node without a certificate may listen beyond loopback.
    #[serde(skip_serializing_if = "is_default")]
    pub insecure: bool,
    /// The role of each name in a certificate.
    pub roles: BTreeMap<String, RoleConfig>,
}

/// The role of a certificate's holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", try_from = "toml::Value")]
pub enum RoleConfig {
    /// Replicates, and does everything that clients may do.
    Node,
    /// Transfers leadership, changes members, releases entries, makes backups, and reads.
    Operator,
    /// Reads.
    Reader,
    /// Submits to all shards.
    Writer,
    /// Submits to these shards.
    #[serde(untagged)]
    WriterOf {
        /// The shards.
        writer: Vec<u32>,
    },
}

impl TryFrom<toml::Value> for RoleConfig {
    type Error = &'static str;

    fn try_from(value: toml::Value) -> Result<RoleConfig, &'static str> {
        const CHOICES: &str = r#"choose from "node", "operator", "writer", "reader", or { writer = [0, 1] }"#;
        if let Some(table) = value.as_table() {
            let Some(shards) = table.get("writer").filter(|_| table.len() == 1) else {
                return Err(
                    r#"put a name with a dot in quotes, as in "node1.books" = "node", or give { writer = [0, 1] }"#,
                );
            };
            let shards = shards.as_array().ok_or(CHOICES)?.iter().map(shard_number);
            return Ok(RoleConfig::WriterOf { writer: shards.collect::<Option<_>>().ok_or(CHOICES)? });
        }
        match value.as_str().unwrap_or_default().trim().to_ascii_lowercase().as_str() {
            "node" => Ok(RoleConfig::Node),
            "operator" => Ok(RoleConfig::Operator),
            "reader" => Ok(RoleConfig::Reader),
            "writer" => Ok(RoleConfig::Writer),
            _ => Err(CHOICES),
        }
    }
}

fn shard_number(value: &toml::Value) -> Option<u32> {
    value.as_integer().or_else(|| value.as_str()?.trim().parse().ok())?.try_into().ok()
}

impl Default for SecurityConfig {
    fn default() -> SecurityConfig {
        let (ca, certificate, key, roles) = (Vec::new(), PathBuf::new(), PathBuf::new(), BTreeMap::new());
        SecurityConfig { ca, certificate, key, node_name: None, required: true, insecure: false, roles }
    }
}

impl SecurityConfig {
    /// Whether connections are sealed.
    pub fn is_enabled(&self) -> bool {
        !self.certificate.as_os_str().is_empty()
    }

    /// Returns the files with the identity of this node, if connections are sealed.
    pub fn credentials(&self) -> Option<Credentials> {
        let SecurityConfig { ca, certificate, key, .. } = self.clone();
        self.is_enabled().then_some(Credentials { authorities: ca, certificate, key })
    }

    pub(crate) fn roles(&self) -> Roles {
        let role = |role: &RoleConfig| match role {
            RoleConfig::Node => CertificateRole::Node,
            RoleConfig::Operator => CertificateRole::Operator,
            RoleConfig::Reader => CertificateRole::Reader,
            RoleConfig::Writer => CertificateRole::Writer(None),
            RoleConfig::WriterOf { writer } => {
                CertificateRole::Writer(Some(writer.iter().copied().map(ShardId).collect()))
            }
        };
        Roles(self.roles.iter().map(|(name, found)| (name.clone(), role(found))).collect())
    }

    /// Checks an address at which the node listens for `purpose`. Plain text beyond loopback needs consent.
    pub(crate) fn check_port(&self, address: SocketAddr, purpose: &str) -> Result<(), ConfigError> {
        if address.ip().to_canonical().is_loopback() {
            return Ok(());
        }
        self.check_consent(&format!("listen at {} for {purpose}", address.ip()))
    }

    /// Checks a link. RDMA and DPDK use a network card, even if the node's addresses are on loopback.
    pub(crate) fn check_link(&self, link: LinkKind) -> Result<(), ConfigError> {
        if matches!(link, LinkKind::Udp | LinkKind::Tcp) || !link.is_built() {
            return Ok(());
        }
        self.check_consent(&format!("open the link over {link}"))
    }

    fn check_consent(&self, action: &str) -> Result<(), ConfigError> {
        if self.is_enabled() || self.insecure || !self.required {
            return Ok(());
        }
        let what = format!(
            "is missing, so the node would {action} in plain text, open to everybody on that network; create \
             certificates with `plimsoll cert`, or set security.insecure = true if the network is isolated"
        );
        Err(invalid("security.certificate", what))
    }

    pub(super) fn paths(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        self.ca.iter_mut().chain([&mut self.certificate, &mut self.key])
    }

    pub(super) fn check(&self, config: &Config) -> Result<(), ConfigError> {
        if (SecurityConfig { insecure: false, required: true, ..self.clone() }) == SecurityConfig::default() {
            return Ok(());
        }
        let lacks = [
            ("security.ca", self.ca.is_empty()),
            ("security.certificate", !self.is_enabled()),
            ("security.key", self.key.as_os_str().is_empty()),
        ];
        if let Some((key, _)) = lacks.into_iter().find(|(_, is_missing)| *is_missing) {
            return Err(invalid(key, "is missing; `plimsoll cert` creates the files and this section"));
        }
        if !self.roles.values().any(|role| *role == RoleConfig::Node) {
            return Err(invalid("security.roles", "gives no name the role `node`; the other nodes need one"));
        }
        if config.links.contains(&LinkKind::Udp) && config.links.contains(&LinkKind::Dpdk) {
            return Err(invalid("security", "seals datagrams over udp or dpdk, not both; remove one from `link`"));
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    #[test]
    fn plain_text_beyond_loopback_needs_consent() {
        let check =
            |config: &SecurityConfig, ip: &str| config.check_port((ip.parse::<IpAddr>().unwrap(), 1).into(), "peers");
        let plain = SecurityConfig::default();
        let allowing = [
            SecurityConfig { insecure: true, ..plain.clone() },
            SecurityConfig { required: false, ..plain.clone() },
            SecurityConfig { certificate: "node1.pem".into(), ..plain.clone() },
        ];
        for loopback in ["127.0.0.1", "127.0.1.1", "::1", "::ffff:127.0.0.1"] {
            assert_eq!(check(&plain, loopback), Ok(()), "{loopback}");
        }
        for other in ["10.1.2.3", "192.168.1.1", "192.0.2.1", "fd00::1", "fe80::1", "::ffff:10.0.0.1", "0.0.0.0", "::"]
        {
            assert!(check(&plain, other).unwrap_err().to_string().contains("security.insecure"), "{other}");
            assert!(allowing.iter().all(|config| check(config, other).is_ok()), "{other}");
        }
        for (link, uses_card) in [
            (LinkKind::Rdma, cfg!(feature = "rdma")),
            (LinkKind::Dpdk, cfg!(feature = "dpdk")),
            (LinkKind::Udp, false),
            (LinkKind::Tcp, false),
        ] {
            assert_eq!(plain.check_link(link).is_err(), uses_card, "{link}");
            assert!(allowing.iter().all(|config| config.check_link(link).is_ok()), "{link}");
        }
    }

    #[test]
    fn every_link_can_be_sealed_but_not_udp_beside_dpdk() {
        let mut config = Config::example(1, 3);
        let [ca, certificate, key] = ["ca.pem", "node1.pem", "node1.key"].map(PathBuf::from);
        let roles = [("node1.books".to_owned(), RoleConfig::Node)].into();
        config.security = SecurityConfig { ca: vec![ca], certificate, key, roles, ..SecurityConfig::default() };
        for other in [LinkKind::Udp, LinkKind::Dpdk] {
            config.links = vec![LinkKind::Rdma, other, LinkKind::Tcp];
            assert_eq!(config.security.check(&config), Ok(()));
        }
        config.links = vec![LinkKind::Udp, LinkKind::Dpdk];
        assert!(config.security.check(&config).unwrap_err().to_string().contains("not both"));
    }
}
