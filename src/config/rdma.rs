//! `[rdma]`: the RDMA link.

use std::net::{IpAddr, ToSocketAddrs as _};

use serde::{Deserialize, Serialize};

use super::{Config, ConfigError, check_range, invalid, is_default};
use crate::address::Host;
use crate::link::rdma_ports::WantedPort;

/// Default of [`RdmaConfig::timeout`]: 34 ms.
const TIMEOUT: u8 = 13;

/// Options of the RDMA link. For each peer it registers and locks 1.25 times `slots` × `slot_bytes` of memory, when it
/// first connects. It also locks the lane's buffers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RdmaConfig {
    /// The device's name, as `ibv_devices` prints it. Default: the device with the address, or else the first with an
    /// active port.
    pub device: Option<String>,
    /// The device's port, 1 to 255. Without `device`, 1 allows every port.
    pub port: u8,
    /// The index of the port's address, as in `ibv_devinfo -v`. Indices move, so prefer `address`.
    pub gid_index: Option<u8>,
    /// This node's IP address in the RDMA network. Default: the address of `member.peer`, if a port has it.
    pub address: Option<IpAddr>,
    /// The traffic class of the packets. On RoCE v2, its upper six bits are the DSCP, and its lower two the ECN field.
    #[serde(skip_serializing_if = "is_default")]
    pub traffic_class: u8,
    /// The service level on InfiniBand, 0 to 15. On RoCE, its lower three bits are the priority in the VLAN tag.
    #[serde(skip_serializing_if = "is_default")]
    pub service_level: u8,
    /// The index of the partition key in the port's table.
    #[serde(skip_serializing_if = "is_default")]
    pub pkey_index: u16,
    /// The time after which the device sends an unacknowledged packet again: 4.096 us times 2 to this power, 1 to 31.
    #[serde(skip_serializing_if = "is_default_timeout")]
    pub timeout: u8,
    /// Maximum number of received datagrams of one peer that wait: a multiple of 64, 64 to 16384.
    pub slots: u32,
    /// The longest datagram, equal on every node: a power of two, 4096 to 1048576 bytes.
    pub slot_bytes: u32,
}

impl RdmaConfig {
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        if self.device.as_ref().is_some_and(String::is_empty) {
            return Err(invalid("rdma.device", "is empty; name a device, or remove the key"));
        }
        check_range("rdma.port", self.port.into(), 1..=255)?;
        if let Some(address) = self.address.filter(|address| address.is_unspecified() || address.is_multicast()) {
            return Err(invalid(
                "rdma.address",
                format!("is {address}; set an address of this node, or remove the key"),
            ));
        }
        check_range("rdma.service_level", self.service_level.into(), 0..=15)?;
        check_range("rdma.timeout", self.timeout.into(), 1..=31)?;
        check_range("rdma.slots", self.slots.into(), 64..=16_384)?;
        if !self.slots.is_multiple_of(64) {
            return Err(invalid("rdma.slots", format!("is {}, not a multiple of 64", self.slots)));
        }
        check_range("rdma.slot_bytes", self.slot_bytes.into(), 4096..=1 << 20)?;
        if !self.slot_bytes.is_power_of_two() {
            return Err(invalid("rdma.slot_bytes", format!("is {}, not a power of two", self.slot_bytes)));
        }
        Ok(())
    }

    /// Returns the size of the memory that is locked for each peer of each lane.
    pub fn bytes_per_peer(&self) -> u64 {
        let (slots, slot_bytes) = (u64::from(self.slots), u64::from(self.slot_bytes));
        slots * slot_bytes + (slots * slot_bytes / 4).max(4 * slot_bytes)
    }
}

impl Default for RdmaConfig {
    fn default() -> RdmaConfig {
        RdmaConfig {
            device: None,
            port: 1,
            gid_index: None,
            address: None,
            traffic_class: 0,
            service_level: 0,
            pkey_index: 0,
            timeout: TIMEOUT,
            slots: 128,
            slot_bytes: 32 << 10,
        }
    }
}

fn is_default_timeout(timeout: &u8) -> bool {
    *timeout == TIMEOUT
}

impl Config {
    /// Returns the requirements for the RDMA port. Blocks for a lookup if this node's `member.peer` is a DNS name.
    pub(crate) fn wanted_rdma_port(&self) -> WantedPort {
        let preferred = match self.own_member().map(|member| member.peer.host()) {
            Some(Host::Ip(address)) => vec![*address],
            Some(Host::Name(name)) => (&**name, 0).to_socket_addrs().into_iter().flatten().map(|at| at.ip()).collect(),
            None => Vec::new(),
        };
        let RdmaConfig { port: number, gid_index, address, pkey_index, .. } = self.rdma;
        WantedPort { device: self.rdma.device.clone(), number, gid_index, address, preferred, pkey_index }
    }
}
