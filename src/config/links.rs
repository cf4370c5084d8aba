//! `link`, `[tcp]` and `[udp]`: the links to peers.

use core::fmt;

use serde::{Deserialize, Serialize};

use super::{ConfigError, check_range, invalid, is_default};
use crate::limits::UDP_MTU_BYTES_MIN;

/// Kind of link between the same lanes of two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LinkKind {
    /// Reliable connections over RDMA, set up over TCP. Needs the cargo feature `rdma` and a device.
    Rdma,
    /// Datagrams over ports that DPDK polls. Needs the cargo feature `dpdk`.
    Dpdk,
    /// Datagrams over the kernel's UDP.
    Udp,
    /// Connections over the kernel's TCP. Works everywhere.
    Tcp,
}

/// The highest DSCP, which has six bits.
const DSCP_MAX: u64 = 63;

/// Options of the TCP link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct TcpConfig {
    /// The DSCP of the packets to peers, 0 to 63. Switches choose a queue by it.
    pub dscp: u8,
}

impl TcpConfig {
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        check_range("tcp.dscp", self.dscp.into(), 0..=DSCP_MAX)
    }
}

/// Options of the UDP link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct UdpConfig {
    /// The longest packet that the path to every peer carries, with IP and UDP headers: 1280 (the minimum of IPv6) to
    /// 65535 bytes. The link detects a shorter path, reports it and sends shorter datagrams.
    pub mtu_bytes: u32,
    /// The DSCP of the packets, 0 to 63. Switches choose a queue by it.
    #[serde(skip_serializing_if = "is_default")]
    pub dscp: u8,
}

impl UdpConfig {
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        check_range("udp.dscp", self.dscp.into(), 0..=DSCP_MAX)?;
        check_range("udp.mtu_bytes", self.mtu_bytes.into(), UDP_MTU_BYTES_MIN as u64..=65_535)
    }
}

impl Default for UdpConfig {
    fn default() -> UdpConfig {
        UdpConfig { mtu_bytes: 1500, dscp: 0 }
    }
}

pub(super) fn check(links: &[LinkKind]) -> Result<(), ConfigError> {
    if links.is_empty() {
        return Err(invalid("link", "is empty; name at least one of rdma, dpdk, udp, tcp"));
    }
    match links.iter().enumerate().find(|(at, kind)| links[..*at].contains(kind)) {
        Some((_, twice)) => Err(invalid("link", format!("names {twice} twice; name each once, the preferred first"))),
        None => Ok(()),
    }
}

impl LinkKind {
    /// Whether this build has the link.
    pub(crate) const fn is_built(self) -> bool {
        match self {
            LinkKind::Rdma => cfg!(feature = "rdma"),
            LinkKind::Dpdk => cfg!(feature = "dpdk"),
            LinkKind::Udp | LinkKind::Tcp => true,
        }
    }

    /// The name in a configuration.
    pub fn name(self) -> &'static str {
        match self {
            LinkKind::Rdma => "rdma",
            LinkKind::Dpdk => "dpdk",
            LinkKind::Udp => "udp",
            LinkKind::Tcp => "tcp",
        }
    }
}

impl core::str::FromStr for LinkKind {
    type Err = String;
    fn from_str(name: &str) -> Result<LinkKind, String> {
        let all = [LinkKind::Rdma, LinkKind::Dpdk, LinkKind::Udp, LinkKind::Tcp];
        let found = all.into_iter().find(|kind| kind.name() == name);
        found.ok_or_else(|| format!("{name:?} is not a link; choose from rdma, dpdk, udp, tcp"))
    }
}

impl fmt::Display for LinkKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
