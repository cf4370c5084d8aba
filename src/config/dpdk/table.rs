//! `[dpdk]` as a file has it. A port's table also has the keys of its network, for which [`DpdkPortConfig`] has no
//! fields: programs build that struct, so it cannot gain any.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::super::{as_text, is_default};
use super::{DpdkConfig, DpdkNetworkConfig, DpdkPeerConfig, DpdkPortConfig, InterfaceAddress, mtu, queue_frames};

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct DpdkTable {
    eal: Vec<String>,
    udp_port: u16,
    #[serde(skip_serializing_if = "is_default")]
    dscp: u8,
    port: Vec<DpdkPortTable>,
    peer: Vec<DpdkPeerConfig>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct DpdkPortTable {
    name: Option<String>,
    id: Option<u16>,
    #[serde(serialize_with = "as_text")]
    address: InterfaceAddress,
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway: Option<Ipv4Addr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    vlan: Option<u16>,
    #[serde(default = "mtu")]
    mtu: u16,
    #[serde(default = "queue_frames")]
    queue_frames: u16,
}

impl Default for DpdkTable {
    fn default() -> DpdkTable {
        DpdkConfig::default().into()
    }
}

impl From<DpdkTable> for DpdkConfig {
    fn from(table: DpdkTable) -> DpdkConfig {
        let DpdkTable { eal, udp_port, dscp, port, peer: peers } = table;
        let mut config = DpdkConfig { eal, udp_port, dscp, peers, ..DpdkConfig::default() };
        for (at, DpdkPortTable { name, id, address, gateway, vlan, mtu, queue_frames }) in port.into_iter().enumerate()
        {
            config.ports.push(DpdkPortConfig { name, id, address, mtu, queue_frames });
            if gateway.is_some() || vlan.is_some() {
                config.networks.insert(at, DpdkNetworkConfig { gateway, vlan });
            }
        }
        config
    }
}

impl From<DpdkConfig> for DpdkTable {
    fn from(config: DpdkConfig) -> DpdkTable {
        let mut port = Vec::new();
        for (at, DpdkPortConfig { name, id, address, mtu, queue_frames }) in config.ports.iter().cloned().enumerate() {
            let DpdkNetworkConfig { gateway, vlan } = config.network(at);
            port.push(DpdkPortTable { name, id, address, gateway, vlan, mtu, queue_frames });
        }
        DpdkTable { eal: config.eal, udp_port: config.udp_port, dscp: config.dscp, port, peer: config.peers }
    }
}
