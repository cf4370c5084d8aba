//! Options of a node's DPDK ports.

use core::fmt;
use std::net::Ipv4Addr;
use std::path::Path;

use super::host::{AF_PACKET, MEMIF};
use super::stack::Interface;
use super::{DpdkError, host};
use crate::limits::{
    DPDK_BURST_FRAMES, DPDK_FORWARD_FRAMES_MAX, DPDK_MTU_BYTES_MAX, DPDK_MTU_BYTES_MIN, DPDK_PORTS_MAX,
    DPDK_QUEUE_FRAMES_MAX, DPDK_QUEUE_FRAMES_MIN, LANES_MAX,
};
use crate::os::pci::{self, CardFamily};
use crate::wire::ethernet::{ETHERNET_BYTES, Mac, VLAN_ID_MAX, VLAN_TAG_BYTES};

/// Bytes that drivers add to the MTU when they decide whether a frame fits a buffer: header, two tags and the CRC.
const FRAME_OVERHEAD_BYTES: u16 = (ETHERNET_BYTES + 2 * VLAN_TAG_BYTES + 4) as u16;

/// The driver of older Intel cards, whose buffers have a power of two of bytes.
const E1000_EM: &str = "net_e1000_em";

/// Options of a node's DPDK ports, equal for all of its lanes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DpdkOptions {
    /// Arguments for DPDK, such as `--vdev=...` or `-a ADDRESS`. Equal for all nodes of a process.
    pub eal: Vec<String>,
    /// The ports that every lane uses.
    pub ports: Vec<DpdkPortOptions>,
    /// UDP port of lane 0. Lane i uses the port `udp_port + i`.
    pub udp_port: u16,
    /// Number of lanes.
    pub lanes: u16,
    /// Number of peers, which share a port's ring.
    pub peers: usize,
}

/// Options of one port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DpdkPortOptions {
    /// The port.
    pub device: DpdkDevice,
    /// This node's address on the port.
    pub address: Ipv4Addr,
    /// Length of the network prefix, in bits.
    pub prefix_bits: u8,
    /// Longest IP packet, in bytes.
    pub mtu: u16,
    /// Frames that each queue holds. Rounded up to a power of two, which some drivers require.
    pub queue_frames: u16,
}

/// Options for the network behind a port. The default is one untagged network without a router.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DpdkNetwork {
    /// Router for peers outside the networks of all ports. At most one port has one.
    pub gateway: Option<Ipv4Addr>,
    /// Id in the VLAN tag of every frame.
    pub vlan: Option<u16>,
    /// DSCP of sent datagrams, 0 to 63. Its upper three bits are also the priority in the VLAN tag.
    pub dscp: u8,
}

/// Identifies a port to DPDK.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DpdkDevice {
    /// Name of the port, such as "net_memif0", or the PCI address of a NIC, such as "0000:01:00.0".
    Name(String),
    /// Number of the port.
    Id(u16),
}

impl DpdkOptions {
    /// Checks everything that can be checked without DPDK.
    pub(super) fn check(&self) -> Result<(), DpdkError> {
        let wrong = |what: String| Err(DpdkError(what));
        if self.ports.is_empty() || self.ports.len() > DPDK_PORTS_MAX {
            return wrong(format!("{} DPDK ports; allowed are 1 to {DPDK_PORTS_MAX}", self.ports.len()));
        }
        if self.lanes == 0
            || self.lanes > LANES_MAX
            || self.udp_port.checked_add(self.lanes).is_none()
            || self.udp_port == 0
        {
            return wrong(format!("{} lanes cannot use the UDP ports from {} on", self.lanes, self.udp_port));
        }
        for (at, port) in self.ports.iter().enumerate() {
            let DpdkPortOptions { device, address, prefix_bits, mtu, queue_frames } = port;
            if *prefix_bits > 31 || *prefix_bits == 0 || address.is_unspecified() || address.is_multicast() {
                return wrong(format!("port {device}: {address}/{prefix_bits} is not a host address"));
            }
            if !(DPDK_MTU_BYTES_MIN..=DPDK_MTU_BYTES_MAX).contains(mtu) {
                return wrong(format!(
                    "port {device}: mtu is {mtu}; allowed are {DPDK_MTU_BYTES_MIN} to {DPDK_MTU_BYTES_MAX}"
                ));
            }
            if !(DPDK_QUEUE_FRAMES_MIN..=DPDK_QUEUE_FRAMES_MAX).contains(queue_frames) {
                return wrong(format!(
                    "port {device}: queue_frames is {queue_frames}; allowed are {DPDK_QUEUE_FRAMES_MIN} to \
                     {DPDK_QUEUE_FRAMES_MAX}"
                ));
            }
            let mine = (*address, *prefix_bits);
            if let Some(other) =
                self.ports[..at].iter().find(|other| host::overlap(mine, (other.address, other.prefix_bits)))
            {
                return wrong(format!(
                    "ports {} and {device} have overlapping networks; each peer must be in the network of one \
                     port only",
                    other.device
                ));
            }
        }
        Ok(())
    }

    /// Checks the networks of the ports, one for each.
    pub(super) fn check_networks(&self, networks: &[DpdkNetwork]) -> Result<(), DpdkError> {
        let wrong = |what: String| Err(DpdkError(what));
        if networks.len() != self.ports.len() {
            return wrong(format!(
                "{} networks for {} DPDK ports; give one for each",
                networks.len(),
                self.ports.len()
            ));
        }
        if networks.iter().filter(|network| network.gateway.is_some()).count() > 1 {
            return wrong("several DPDK ports have a gateway; keep one".to_owned());
        }
        for (port, &network) in self.ports.iter().zip(networks) {
            let device = &port.device;
            let interface = port.interface(Mac([0; 6]), network);
            if let Some(gateway) = network.gateway.filter(|&gateway| !interface.is_neighbour(gateway)) {
                return wrong(format!("port {device}: gateway {gateway} is no other host in the port's network"));
            }
            if let Some(vlan) = network.vlan.filter(|vlan| !(1..=VLAN_ID_MAX).contains(vlan)) {
                return wrong(format!("port {device}: vlan is {vlan}; allowed are 1 to {VLAN_ID_MAX}"));
            }
            if network.dscp > 63 {
                return wrong(format!("port {device}: dscp is {}; allowed are 0 to 63", network.dscp));
            }
        }
        Ok(())
    }

    /// Buffers that one lane needs: for full rings, waiting frames, and frames that other lanes hold.
    pub(super) fn frames_per_lane(&self) -> u32 {
        let rings: u32 = self.ports.iter().map(|port| 2 * u32::from(port.rounded_queue_frames())).sum();
        let waiting = (1 + self.ports.len() as u32) * DPDK_BURST_FRAMES as u32;
        // A pool may keep twice its cache size aside for the lane's thread.
        let own_cache = 4 * DPDK_BURST_FRAMES as u32;
        // Each lane that frees forwarded frames keeps them, until it has one and a half times the cache size.
        let other_caches = u32::from(self.lanes.saturating_sub(1)) * 3 * DPDK_BURST_FRAMES as u32;
        rings + waiting + DPDK_FORWARD_FRAMES_MAX + own_cache + other_caches
    }

    /// Memory for the frames and for DPDK itself, without huge pages, in MiB.
    pub(super) fn memory_mib(&self) -> u64 {
        // The drivers are not known yet.
        let longest = self.ports.iter().map(|port| buffer_bytes(port.mtu_max(), E1000_EM)).max().unwrap_or(0);
        let frame_bytes = u64::from(longest) + 512;
        let frames = u64::from(self.frames_per_lane()) * u64::from(self.lanes) * frame_bytes;
        64_u64.max(48 + (frames >> 20))
    }

    /// Returns the driver's id of a memif client port. A memif server does not connect, so it has none here.
    pub(super) fn memif_client_id(&self, name: &str) -> Option<u32> {
        if self.vdev_arguments(name)?.any(|part| matches!(part, "role=server" | "role=master")) {
            return None;
        }
        let id = self.vdev_arguments(name)?.find_map(|part| part.strip_prefix("id="));
        Some(id.and_then(|id| id.parse().ok()).unwrap_or(0))
    }

    /// Returns the kernel interface of an af_packet port.
    pub(super) fn kernel_interface(&self, name: &str) -> Option<String> {
        self.vdev_arguments(name)?.find_map(|part| part.strip_prefix("iface=")).map(str::to_owned)
    }

    /// Returns the kernel interface from which a tap port takes its frames.
    pub(super) fn tap_remote(&self, name: &str) -> Option<String> {
        self.vdev_arguments(name)?.find_map(|part| part.strip_prefix("remote=")).map(str::to_owned)
    }

    /// Returns the ring length of a virtual port: the one in its arguments, or the driver's default. The length
    /// requested for a queue does not change it. `None` for other drivers, which use the requested length.
    pub(super) fn ring_frames(&self, name: &str, driver: &str) -> Option<u16> {
        let argument = |key: &str| -> Option<u32> {
            self.vdev_arguments(name)?.find_map(|part| part.strip_prefix(key)?.strip_prefix('=')?.parse().ok())
        };
        let frames = match driver {
            // The argument is the binary logarithm.
            MEMIF => 1 << argument("rsize").unwrap_or(10).min(14),
            AF_PACKET => argument("framecnt").unwrap_or(512),
            _ => return None,
        };
        Some(u16::try_from(frames).unwrap_or(u16::MAX))
    }

    /// Returns the arguments of a virtual port after its name.
    fn vdev_arguments<'a>(&'a self, name: &str) -> Option<impl Iterator<Item = &'a str>> {
        let own = |argument: &&String| {
            let device = argument.strip_prefix("--vdev=").unwrap_or(argument);
            device.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with(','))
        };
        self.eal.iter().find(own).map(|argument| argument.split(',').skip(1))
    }
}

impl DpdkPortOptions {
    /// The largest MTU that the port may get. A card that the kernel shares may have a larger MTU than `mtu`.
    fn mtu_max(&self) -> u16 {
        let is_shared = |address: String| pci::family(Path::new("/"), &address) == Some(CardFamily::Mlx5);
        match &self.device {
            DpdkDevice::Name(name) if pci::parse_address(name).is_some_and(is_shared) => DPDK_MTU_BYTES_MAX,
            _ => self.mtu,
        }
    }

    pub(super) fn interface(&self, mac: Mac, network: DpdkNetwork) -> Interface {
        Interface { mac, address: self.address, prefix_bits: self.prefix_bits, network }
    }

    pub(super) fn rounded_queue_frames(&self) -> u16 {
        self.queue_frames.next_power_of_two()
    }
}

impl fmt::Display for DpdkDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DpdkDevice::Name(name) => f.write_str(name),
            DpdkDevice::Id(id) => write!(f, "{id}"),
        }
    }
}

/// Returns the length of a buffer that holds a whole frame after the driver has rounded it down. Most round to 128
/// bytes or 1 KiB. A power of two does not suit all: 16 KiB exceed the length field of vmxnet3.
pub(super) fn buffer_bytes(mtu: u16, driver: &str) -> u16 {
    // Some drivers split frames into pieces of 2 KiB.
    let bytes = (mtu + FRAME_OVERHEAD_BYTES).max(2048);
    if driver == E1000_EM { bytes.next_power_of_two() } else { bytes.next_multiple_of(1024) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(mtu: u16, queue_frames: u16) -> DpdkPortOptions {
        let (device, address) = (DpdkDevice::Id(0), Ipv4Addr::new(10, 9, 0, 1));
        DpdkPortOptions { device, address, prefix_bits: 24, mtu, queue_frames }
    }

    #[test]
    fn buffers_hold_a_frame_after_the_driver_has_rounded_them() {
        for mtu in DPDK_MTU_BYTES_MIN..=DPDK_MTU_BYTES_MAX {
            let bytes = buffer_bytes(mtu, "net_ixgbe");
            assert!(bytes / 1024 * 1024 >= mtu + 26 && bytes < 16_384, "{mtu}: {bytes}");
            assert!(1 << buffer_bytes(mtu, E1000_EM).ilog2() >= mtu + 26, "{mtu}");
        }
        assert_eq!(buffer_bytes(1500, E1000_EM), 2048);
    }

    #[test]
    fn pools_cover_the_caches_of_all_lanes() {
        let with = |lanes| DpdkOptions { eal: vec![], ports: vec![port(1500, 512)], udp_port: 1, lanes, peers: 1 };
        assert_eq!(with(9).frames_per_lane() - with(1).frames_per_lane(), 8 * 192);
    }

    #[test]
    fn pools_cover_queues_that_were_rounded_up() {
        let with =
            |frames| DpdkOptions { eal: vec![], ports: vec![port(1500, frames)], udp_port: 1, lanes: 1, peers: 1 };
        assert_eq!(port(1500, 2049).rounded_queue_frames(), 4096);
        assert_eq!(with(2049).frames_per_lane(), with(4096).frames_per_lane());
    }

    #[test]
    fn virtual_ports_hold_what_their_own_arguments_say() {
        let eal =
            ["--no-huge", "--vdev=net_memif0,role=server,rsize=8", "net_memif1,id=3", "net_af_packet0,framecnt=256"];
        let options =
            DpdkOptions { eal: eal.map(str::to_owned).to_vec(), ports: Vec::new(), udp_port: 1, lanes: 1, peers: 2 };
        assert_eq!(options.ring_frames("net_memif0", MEMIF), Some(256));
        assert_eq!(options.ring_frames("net_memif1", MEMIF), Some(1024));
        assert_eq!(options.ring_frames("net_af_packet0", AF_PACKET), Some(256));
        assert_eq!(options.ring_frames("net_af_packet1", AF_PACKET), Some(512));
        assert_eq!(options.ring_frames("0000:01:00.0", "net_mlx5"), None);
    }
}
