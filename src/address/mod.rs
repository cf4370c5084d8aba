//! Addresses of nodes: an IP address or a DNS name, and a port.
//!
//! The [`Resolver`] resolves a name again for every connection, so it finds a machine that has moved.

mod resolver;

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::str::FromStr;

pub use self::resolver::{Resolution, Resolver};
use crate::types::LaneId;

/// The longest DNS name.
const NAME_BYTES_MAX: usize = 253;

/// An IP address or a DNS name, and a port.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "node", derive(serde::Serialize, serde::Deserialize), serde(try_from = "String", into = "String"))]
pub struct Address {
    host: Host,
    port: u16,
}

/// The machine that an [`Address`] names.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Host {
    /// An IP address.
    Ip(IpAddr),
    /// A DNS name in lower case.
    Name(Box<str>),
}

impl Address {
    /// Returns the machine.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the socket address, or `None` for a DNS name.
    pub fn socket_addr(&self) -> Option<SocketAddr> {
        match &self.host {
            Host::Ip(ip) => Some(SocketAddr::new(*ip, self.port)),
            Host::Name(_) => None,
        }
    }

    /// Returns the DNS name, or `None` for an IP address.
    pub fn dns_name(&self) -> Option<&str> {
        match &self.host {
            Host::Ip(_) => None,
            Host::Name(name) => Some(name),
        }
    }

    /// Returns the address of a lane, given that of lane 0: lane i is at port + i.
    pub fn for_lane(&self, lane: LaneId) -> Address {
        self.with_port(self.port.saturating_add(lane.0))
    }

    /// Returns the address of another port on the same machine.
    pub fn with_port(&self, port: u16) -> Address {
        Address { host: self.host.clone(), port }
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Address {
        Address { host: Host::Ip(address.ip()), port: address.port() }
    }
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Address, String> {
        if let Ok(address) = text.parse::<SocketAddr>() {
            return Ok(address.into());
        }
        let invalid = || format!("{text:?} is not an address; use IP:PORT, [IPV6]:PORT or NAME:PORT");
        let (name, port) = text.rsplit_once(':').ok_or_else(invalid)?;
        if !is_dns_name(name) {
            return Err(invalid());
        }
        let port = port.parse().map_err(|_| invalid())?;
        Ok(Address { host: Host::Name(name.to_ascii_lowercase().into()), port })
    }
}

/// Returns whether `text` can be a DNS name. If the last label has only digits, it is a mistyped IP address instead.
fn is_dns_name(text: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let text = text.strip_suffix('.').unwrap_or(text);
    let last = text.rsplit('.').next().unwrap_or_default();
    text.len() <= NAME_BYTES_MAX && text.split('.').all(is_label) && !last.bytes().all(|byte| byte.is_ascii_digit())
}

impl TryFrom<String> for Address {
    type Error = String;

    fn try_from(text: String) -> Result<Address, String> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> String {
        address.to_string()
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Host::Ip(ip) => ip.fmt(f),
            Host::Name(name) => name.fmt(f),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Ip(ip) => SocketAddr::new(*ip, self.port).fmt(f),
            Host::Name(name) => write!(f, "{name}:{}", self.port),
        }
    }
}

/// Blocks during a DNS lookup.
impl ToSocketAddrs for Address {
    type Iter = std::vec::IntoIter<SocketAddr>;

    fn to_socket_addrs(&self) -> io::Result<Self::Iter> {
        match &self.host {
            Host::Ip(ip) => Ok(vec![SocketAddr::new(*ip, self.port)].into_iter()),
            Host::Name(name) => (&**name, self.port).to_socket_addrs(),
        }
    }
}

/// Replaces a node's address in a list, or appends it.
#[cfg(feature = "node")]
pub(crate) fn set_address(
    list: &mut Vec<(crate::types::NodeId, Address)>,
    node: crate::types::NodeId,
    address: Address,
) {
    match list.iter_mut().find(|(known, _)| *known == node) {
        Some(entry) => entry.1 = address,
        None => list.push((node, address)),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_names_are_read_and_written_alike() {
        for text in ["10.0.0.1:7100", "[2001:db8::1]:7100", "db-1.example:7100", "db_1:1", "a.example.:65535"] {
            let address: Address = text.parse().unwrap();
            assert_eq!(address.to_string(), text);
            assert_eq!(address.dns_name().is_some(), text.starts_with(['d', 'a']), "{text}");
        }
        assert_eq!("DB1.Example:1".parse::<Address>(), "db1.example:1".parse());
        assert_eq!("db1:7100".parse::<Address>().unwrap().for_lane(LaneId(3)).to_string(), "db1:7103");
    }

    #[test]
    fn invalid_addresses_are_rejected_with_their_text() {
        let long = format!("{}:1", ["a"; 200].join("."));
        let texts = ["", "db1", "db1:", "db1:x", "db1:70000", ":7100", "10.0.0:1", "10.0.0.300:1", "::1:7100", "a b:1"];
        for text in texts.into_iter().chain([&*long]) {
            let error = text.parse::<Address>().unwrap_err();
            assert!(error.contains(text) && error.contains("NAME:PORT"), "{error}");
        }
    }
}
