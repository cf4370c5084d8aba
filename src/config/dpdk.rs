//! `[dpdk]`: ports for the link over DPDK.
//!
//! Shared-memory ports (memif, `--vdev=net_memif0,role=client,id=0,socket=...`):
//! - Each client port of a node needs its own `id`, 0 if not given. The driver identifies a rejected connection only by
//!   it.
//! - Use `socket-abstract=no` and a path that only the nodes can reach. Any process that connects and leaves early ends
//!   the listening process. In DPDK 22.11 the driver closes the descriptor but leaves it with the interrupt thread,
//!   which then panics.
//!
//! Unless `eal` says otherwise, DPDK gets no threads of its own, private files and no telemetry. Without huge pages it
//! also gets `--no-huge`, with as much memory as the ports need.

mod table;

use core::fmt;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use serde::{Deserialize, Serialize};

use self::table::DpdkTable;
use super::{Config, ConfigError, LinkKind, as_text, check_range, invalid};
use crate::limits::{
    DPDK_MTU_BYTES_MAX, DPDK_MTU_BYTES_MIN, DPDK_PORTS_MAX, DPDK_QUEUE_FRAMES_MAX, DPDK_QUEUE_FRAMES_MIN,
};
use crate::types::{LaneId, NodeId};
use crate::wire::ethernet::VLAN_ID_MAX;

const EAL_ARGUMENTS_MAX: usize = 64;

/// Roles of a memif port that listens. The other ports connect.
const SERVER_ROLES: [&str; 2] = ["role=server", "role=master"];

/// Configuration of the link over DPDK. Without ports, only a single node may name the link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "DpdkTable", into = "DpdkTable")]
pub struct DpdkConfig {
    /// Arguments for DPDK itself.
    pub eal: Vec<String>,
    /// UDP port of lane 0, on every node.
    pub udp_port: u16,
    /// DSCP of the datagrams, 0 to 63.
    pub dscp: u8,
    /// The ports.
    pub ports: Vec<DpdkPortConfig>,
    /// Gateway and VLAN of the ports that have one, by their index in `ports`.
    pub networks: BTreeMap<usize, DpdkNetworkConfig>,
    /// Addresses of the other nodes.
    pub peers: Vec<DpdkPeerConfig>,
}

/// A port, identified by `name` or `id`, but not both.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DpdkPortConfig {
    /// DPDK's name of the port.
    pub name: Option<String>,
    /// DPDK's number of the port.
    pub id: Option<u16>,
    /// This node's address on the port.
    #[serde(serialize_with = "as_text")]
    pub address: InterfaceAddress,
    /// Maximum length of an IP packet, in bytes.
    #[serde(default = "mtu")]
    pub mtu: u16,
    /// Number of frames in each queue of the port. The link rounds it up to a power of two.
    #[serde(default = "queue_frames")]
    pub queue_frames: u16,
}

/// The keys of a port for the network behind it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DpdkNetworkConfig {
    /// Router for peers outside the networks of all ports.
    pub gateway: Option<Ipv4Addr>,
    /// Id in the VLAN tag of every frame.
    pub vlan: Option<u16>,
}

/// Address of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DpdkPeerConfig {
    /// The node's id.
    pub id: u32,
    /// The node's address, in the network of one of the ports or behind a gateway.
    pub address: Ipv4Addr,
}

/// An address and its network, as in `10.9.0.1/24`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct InterfaceAddress {
    /// The address.
    pub address: Ipv4Addr,
    /// The length of the network's prefix: 1 to 31 bits.
    pub prefix_bits: u8,
}

impl Default for DpdkConfig {
    fn default() -> DpdkConfig {
        DpdkConfig {
            eal: Vec::new(),
            udp_port: 7100,
            dscp: 0,
            ports: Vec::new(),
            networks: BTreeMap::new(),
            peers: Vec::new(),
        }
    }
}

impl DpdkConfig {
    /// Returns the address of a node's lane, if it is configured.
    pub fn address_of(&self, node: NodeId, lane: LaneId) -> Option<SocketAddrV4> {
        let peer = self.peers.iter().find(|peer| peer.id == node.0)?;
        Some(SocketAddrV4::new(peer.address, self.udp_port.saturating_add(lane.0)))
    }

    /// Returns the options of the link.
    #[cfg(feature = "dpdk")]
    pub fn link_options(&self, lanes: u16) -> crate::link::dpdk::DpdkOptions {
        use crate::link::dpdk::{DpdkDevice, DpdkOptions, DpdkPortOptions};
        let port = |port: &DpdkPortConfig| DpdkPortOptions {
            device: match (&port.name, port.id) {
                (Some(name), _) => DpdkDevice::Name(name.clone()),
                (None, id) => DpdkDevice::Id(id.unwrap_or_default()),
            },
            address: port.address.address,
            prefix_bits: port.address.prefix_bits,
            mtu: port.mtu,
            queue_frames: port.queue_frames,
        };
        let ports = self.ports.iter().map(port).collect();
        DpdkOptions { eal: self.eal.clone(), ports, udp_port: self.udp_port, lanes, peers: self.peers.len() }
    }

    /// Returns the network of each port, for the link.
    #[cfg(feature = "dpdk")]
    pub(crate) fn link_networks(&self) -> Vec<crate::link::dpdk::DpdkNetwork> {
        let dscp = self.dscp;
        let networks = (0..self.ports.len()).map(|at| self.network(at));
        networks.map(|it| crate::link::dpdk::DpdkNetwork { gateway: it.gateway, vlan: it.vlan, dscp }).collect()
    }

    fn network(&self, port: usize) -> DpdkNetworkConfig {
        self.networks.get(&port).copied().unwrap_or_default()
    }

    pub(super) fn check(&self, config: &Config) -> Result<(), ConfigError> {
        // A single node needs no link.
        if self.ports.is_empty() && config.links.contains(&LinkKind::Dpdk) && config.members.len() > 1 {
            let what = "names dpdk, but there is no [[dpdk.port]]; add one, or remove dpdk from link";
            return Err(invalid("link", what));
        }
        if *self == DpdkConfig::default() {
            return Ok(());
        }
        check_range("dpdk.port (their number)", self.ports.len() as u64, 1..=DPDK_PORTS_MAX as u64)?;
        check_range("dpdk.eal (its length)", self.eal.len() as u64, 0..=EAL_ARGUMENTS_MAX as u64)?;
        if self.eal.iter().any(|argument| argument.is_empty() || argument.contains('\0')) {
            return Err(invalid("dpdk.eal", "has an empty argument, or a zero byte in one; remove it"));
        }
        check_range("dpdk.udp_port", self.udp_port.into(), 1..=u64::from(u16::MAX - config.lanes))?;
        check_range("dpdk.dscp", self.dscp.into(), 0..=63)?;
        self.check_memif_ids()?;
        self.check_ports()?;
        self.check_networks()?;
        self.check_udp_link(config)?;
        self.check_peers(config)
    }

    /// Checks that memif clients have different ids.
    fn check_memif_ids(&self) -> Result<(), ConfigError> {
        let mut seen: Vec<(&str, &str)> = Vec::new();
        for argument in &self.eal {
            let device = argument.strip_prefix("--vdev=").unwrap_or(argument);
            let mut parts = device.split(',');
            let name = parts.next().filter(|name| name.starts_with("net_memif"));
            let Some(name) = name else { continue };
            if parts.clone().any(|part| part == "zero-copy=yes") {
                let what = format!(
                    "has {name} with zero-copy=yes: the other process could change frames while they are read; remove \
                     it out"
                );
                return Err(invalid("dpdk.eal", what));
            }
            if parts.clone().any(|part| SERVER_ROLES.contains(&part)) {
                continue;
            }
            let id = parts.find_map(|part| part.strip_prefix("id=")).unwrap_or("0");
            if let Some((other, _)) = seen.iter().find(|(_, seen)| *seen == id) {
                let what = format!("has the memif clients {other} and {name} with one id, {id}; give each its own");
                return Err(invalid("dpdk.eal", what));
            }
            seen.push((name, id));
        }
        Ok(())
    }

    fn check_ports(&self) -> Result<(), ConfigError> {
        for (at, port) in self.ports.iter().enumerate() {
            let key = |field: &str| format!("dpdk.port {at} {field}");
            match (&port.name, port.id) {
                (Some(name), None) if !name.is_empty() && name.len() < 64 && !name.contains('\0') => {}
                (None, Some(_)) => {}
                (Some(_), None) => {
                    return Err(invalid(&key("name"), "is empty or longer than 63 bytes; give DPDK's name for it"));
                }
                _ => return Err(invalid(&key("name"), "or id must identify the port; give exactly one")),
            }
            check_range(&key("mtu"), port.mtu.into(), DPDK_MTU_BYTES_MIN.into()..=DPDK_MTU_BYTES_MAX.into())?;
            let frames = DPDK_QUEUE_FRAMES_MIN.into()..=DPDK_QUEUE_FRAMES_MAX.into();
            check_range(&key("queue_frames"), port.queue_frames.into(), frames)?;
            let network = port.address;
            if !network.is_host(network.address) {
                return Err(invalid(&key("address"), format!("{network} is not a host address; give this node's own")));
            }
            if let Some(other) = self.ports[..at].iter().find(|other| other.address.overlaps(network)) {
                let what = format!(
                    "{network} overlaps {} of another port: a peer is reached over the port whose network it is in",
                    other.address
                );
                return Err(invalid(&key("address"), what));
            }
        }
        Ok(())
    }

    fn check_networks(&self) -> Result<(), ConfigError> {
        let mut routed = None;
        for (&at, network) in &self.networks {
            let key = |field: &str| format!("dpdk.port {at} {field}");
            let Some(port) = self.ports.get(at) else {
                return Err(invalid(&key("network"), "belongs to no port; add the port, or remove the network"));
            };
            if let Some(vlan) = network.vlan {
                check_range(&key("vlan"), vlan.into(), 1..=VLAN_ID_MAX.into())?;
            }
            let Some(gateway) = network.gateway else { continue };
            if !port.address.is_host(gateway) || gateway == port.address.address {
                let what = format!("{gateway} is no other host in {}; give the router's address there", port.address);
                return Err(invalid(&key("gateway"), what));
            }
            if let Some(other) = routed.replace(at) {
                return Err(invalid(&key("gateway"), format!("is the second, after that of port {other}; keep one")));
            }
        }
        Ok(())
    }

    /// Checks that a port with the kernel's address does not take the datagrams of the link over UDP.
    fn check_udp_link(&self, config: &Config) -> Result<(), ConfigError> {
        let own = config.members.iter().find(|member| member.id == config.node);
        let own = own.and_then(|member| member.peer.socket_addr()).filter(|_| config.links.contains(&LinkKind::Udp));
        let Some(own) = own.filter(|_| config.links.contains(&LinkKind::Dpdk)) else { return Ok(()) };
        let is_memif = |port: &&DpdkPortConfig| port.name.as_ref().is_some_and(|name| name.starts_with("net_memif"));
        let has_address = self.ports.iter().filter(|port| !is_memif(port)).any(|port| port.address.address == own.ip());
        if has_address && own.port().abs_diff(self.udp_port) < config.lanes {
            let what = format!("{} takes the datagrams of the link over udp at {own}; choose another", self.udp_port);
            return Err(invalid("dpdk.udp_port", what));
        }
        Ok(())
    }

    fn check_peers(&self, config: &Config) -> Result<(), ConfigError> {
        for (at, peer) in self.peers.iter().enumerate() {
            let key = format!("dpdk.peer {}", peer.id);
            if peer.id == config.node || !config.members.iter().any(|member| member.id == peer.id) {
                return Err(invalid(&key, "is not another [[member]]; give the id of one"));
            }
            if self.peers[..at].iter().any(|other| other.id == peer.id || other.address == peer.address) {
                return Err(invalid(&key, "or its address is given twice; each member has one of its own"));
            }
            let reaches =
                |port: &DpdkPortConfig| port.address.is_host(peer.address) && port.address.address != peer.address;
            let is_routed = self.networks.values().any(|network| network.gateway.is_some())
                && !is_special(peer.address)
                && !self.ports.iter().any(|port| port.address.contains(peer.address));
            if !self.ports.iter().any(reaches) && !is_routed {
                let what = format!(
                    "{}: no dpdk.port has a network with this host; correct the address, or give a port a gateway",
                    peer.address
                );
                return Err(invalid(&key, what));
            }
        }
        Ok(())
    }
}

impl InterfaceAddress {
    fn mask(self) -> u32 {
        u32::MAX.checked_shl(32 - u32::from(self.prefix_bits)).unwrap_or(0)
    }

    /// Whether this is the address of a host in the network.
    fn is_host(self, address: Ipv4Addr) -> bool {
        let host = address.to_bits() & !self.mask();
        let one = self.prefix_bits == 31 || (host != 0 && host != !self.mask());
        self.contains(address) && one && !is_special(address)
    }

    fn contains(self, address: Ipv4Addr) -> bool {
        (address.to_bits() ^ self.address.to_bits()) & self.mask() == 0
    }

    fn overlaps(self, other: InterfaceAddress) -> bool {
        (self.address.to_bits() ^ other.address.to_bits()) & self.mask() & other.mask() == 0
    }
}

impl TryFrom<String> for InterfaceAddress {
    type Error = String;

    fn try_from(text: String) -> Result<InterfaceAddress, String> {
        let parsed = text.split_once('/').and_then(|(address, bits)| {
            let prefix_bits = bits.parse::<u8>().ok().filter(|bits| (1..=31).contains(bits))?;
            Some(InterfaceAddress { address: address.parse().ok()?, prefix_bits })
        });
        parsed.ok_or_else(|| format!("{text:?} is not an IPv4 address with its network's bits, as in \"10.9.0.1/24\""))
    }
}

impl fmt::Display for InterfaceAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix_bits)
    }
}

/// Whether no host on a network can have this address.
fn is_special(address: Ipv4Addr) -> bool {
    address.is_unspecified() || address.is_multicast() || address.is_loopback() || address.is_broadcast()
}

fn mtu() -> u16 {
    1500
}

fn queue_frames() -> u16 {
    512
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
cluster = "books"
node = 1
data_dir = "d"
lanes = 2
shards = 2

[[member]]
id = 1
peer = "127.0.0.1:7100"
client = "127.0.0.1:7200"

[[member]]
id = 2
peer = "127.0.0.1:7110"
client = "127.0.0.1:7210"

[dpdk]
eal = ["--no-pci", "--vdev=net_memif0,role=server,id=0,socket=/run/a"]
udp_port = 7300

[[dpdk.port]]
name = "net_memif0"
address = "10.9.0.1/24"

[[dpdk.port]]
id = 3
address = "10.9.1.1/30"
mtu = 9000
queue_frames = 1024

[[dpdk.peer]]
id = 2
address = "10.9.1.2"
"#;

    #[test]
    fn ports_and_peers_are_read_and_written() {
        let config = Config::from_toml(GOOD).unwrap();
        let dpdk = &config.dpdk;
        assert_eq!((dpdk.ports.len(), dpdk.ports[0].mtu, dpdk.ports[1].id), (2, 1500, Some(3)));
        assert_eq!(dpdk.address_of(NodeId(2), LaneId(1)).unwrap().to_string(), "10.9.1.2:7301");
        assert_eq!(dpdk.address_of(NodeId(3), LaneId(0)), None);
        assert_eq!(Config::from_toml(&config.to_toml().unwrap()).unwrap(), config);
        let without = Config { dpdk: DpdkConfig::default(), ..config };
        assert!(!without.to_toml().unwrap().contains("dpdk"));
    }

    /// Regression: such a configuration was accepted, although no machine could provide the link.
    #[test]
    fn dpdk_link_needs_a_port_unless_the_node_is_alone() {
        let mut config = Config::from_toml(GOOD).unwrap();
        config.links = vec![LinkKind::Dpdk, LinkKind::Tcp];
        config.check_values().unwrap();
        config.dpdk = DpdkConfig::default();
        let error = config.check_values().unwrap_err();
        assert_eq!(error.key, "link");
        assert!(error.message.contains("[[dpdk.port]]") && error.message.contains("remove dpdk"), "{error}");
        config.members.pop();
        config.check_values().unwrap();
    }

    #[test]
    fn a_gateway_reaches_peers_outside_the_networks() {
        let far = GOOD.replace("\"10.9.1.2\"", "\"10.20.0.2\"");
        assert!(Config::from_toml(&far).unwrap_err().to_string().contains("give a port a gateway"));
        let routed = far.replace("mtu = 9000", "gateway = \"10.9.1.2\"\nvlan = 7");
        let config = Config::from_toml(&routed).unwrap();
        let network = DpdkNetworkConfig { gateway: Some(Ipv4Addr::new(10, 9, 1, 2)), vlan: Some(7) };
        assert_eq!(config.dpdk.networks, [(1, network)].into());
        assert_eq!(Config::from_toml(&config.to_toml().unwrap()).unwrap(), config);
        for (from, to, part) in [
            ("10.20.0.2", "10.9.0.255", "dpdk.peer 2 10.9.0.255"),
            ("10.20.0.2", "224.0.0.1", "dpdk.peer 2 224.0.0.1"),
            ("10.9.1.2", "10.9.0.2", "dpdk.port 1 gateway 10.9.0.2 is no other host in 10.9.1.1/30"),
            ("10.9.1.2", "10.9.1.1", "dpdk.port 1 gateway 10.9.1.1"),
            ("1/24\"", "1/24\"\ngateway = \"10.9.0.9\"", "dpdk.port 1 gateway is the second"),
            ("vlan = 7", "vlan = 0", "dpdk.port 1 vlan is 0; allowed is 1 to 4094"),
            ("vlan = 7", "vlan = 4095", "dpdk.port 1 vlan is 4095"),
        ] {
            let error = Config::from_toml(&routed.replacen(from, to, 1)).unwrap_err().to_string();
            assert!(error.contains(part), "{to}: {error}");
        }
    }

    #[test]
    fn a_shared_address_needs_other_udp_ports_than_the_udp_link() {
        let mut config = Config::from_toml(&GOOD.replace("127.0.0.1:7100", "10.9.1.1:7301")).unwrap();
        config.links = vec![LinkKind::Dpdk, LinkKind::Udp];
        assert_eq!(config.check_values().unwrap_err().key, "dpdk.udp_port");
        config.dpdk.udp_port = 7299;
        config.check_values().unwrap();
    }

    #[test]
    fn invalid_values_are_rejected() {
        for (from, to, part) in [
            ("10.9.0.1/24", "10.9.0.1", "10.9.0.1/24"),
            ("10.9.0.1/24", "10.9.0.1/0", "as in"),
            ("10.9.0.1/24", "10.9.0.0/24", "dpdk.port 0 address"),
            ("10.9.0.1/24", "10.9.0.1/16", "dpdk.port 1 address 10.9.1.1/30 overlaps 10.9.0.1/16"),
            ("mtu = 9000", "mtu = 9001", "dpdk.port 1 mtu is 9001; allowed is 576 to 9000"),
            ("queue_frames = 1024", "queue_frames = 63", "dpdk.port 1 queue_frames"),
            ("id = 3\n", "", "dpdk.port 1 name or id"),
            ("id = 3\n", "id = 3\nname = \"x\"\n", "dpdk.port 1 name or id"),
            ("\"net_memif0\"", "\"\"", "dpdk.port 0 name is empty"),
            ("udp_port = 7300", "udp_port = 65534", "dpdk.udp_port"),
            ("udp_port = 7300", "dscp = 64", "dpdk.dscp is 64"),
            ("\"--no-pci\"", "\"\"", "dpdk.eal"),
            ("role=server", "role=client\", \"--vdev=net_memif1", "net_memif0 and net_memif1 with one id, 0"),
            ("role=server", "role=client,zero-copy=yes", "net_memif0 with zero-copy=yes"),
            ("\"10.9.1.2\"", "\"10.9.1.4\"", "dpdk.peer 2 10.9.1.4: no dpdk.port"),
            ("\"10.9.1.2\"", "\"10.9.1.1\"", "dpdk.peer 2"),
            ("[[dpdk.peer]]\nid = 2", "[[dpdk.peer]]\nid = 1", "dpdk.peer 1 is not another"),
            ("[[dpdk.port]]", "[[dpdk.ports]]", "unknown field `ports`"),
        ] {
            let text = GOOD.replacen(from, to, 1);
            assert_ne!(text, GOOD, "{from}");
            let error = Config::from_toml(&text).unwrap_err().to_string();
            assert!(error.contains(part), "{to}: {error}");
        }
    }
}
