//! The cards that a node uses, and whether they and its disks are on the NUMA node of its lanes.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::Report;
use super::machine::{Machine, parse_list};
use crate::config::{Config, LinkKind};
use crate::types::LaneId;

const MEMORY_NODES: &str = "sys/devices/system/node";

/// Limit for devices that are built of other devices, such as a VLAN on a bond of cards.
const LAYERS_MAX: usize = 8;

/// A disk or card, with the cores of the lanes that use it.
struct UsedDevice {
    name: String,
    /// Its directory in sysfs.
    path: PathBuf,
    cores: Vec<usize>,
}

pub(super) fn examine(machine: &Machine, config: &Config, report: &mut Report) {
    if config.cpu.cores.is_empty() || memory_nodes(machine).len() < 2 {
        return;
    }
    for device in disks(machine, config).iter().chain(&cards(machine, config)) {
        compare(machine, device, report);
    }
}

/// Returns the cards below the interface that has this node's address for peers.
pub(super) fn peer_cards(machine: &Machine, config: &Config) -> Vec<String> {
    let own = config.own_member().and_then(|own| own.peer.to_socket_addrs().ok()?.next());
    own.map(|own| cards_of(machine, own.ip())).unwrap_or_default()
}

fn cards_of(machine: &Machine, address: IpAddr) -> Vec<String> {
    let mut names = Vec::from_iter(interface_of(machine, address));
    let mut cards = BTreeSet::new();
    for _ in 0..LAYERS_MAX {
        cards.extend(names.iter().filter(|name| machine.has(format!("sys/class/net/{name}/device"))).cloned());
        let entries = names.iter().flat_map(|name| machine.list(format!("sys/class/net/{name}")));
        names = entries.filter_map(|entry| entry.strip_prefix("lower_").map(str::to_owned)).collect();
    }
    cards.into_iter().collect()
}

/// Returns the interface with this IPv6 address, or with the narrowest route to this IPv4 address.
fn interface_of(machine: &Machine, address: IpAddr) -> Option<String> {
    match address {
        _ if address.is_loopback() => None,
        IpAddr::V4(address) => {
            let routes = machine.read("proc/net/route")?;
            let matching = routes.lines().filter_map(|route| match_route(route, address));
            matching.max_by_key(|(bits, _)| *bits).map(|(_, name)| name.to_owned())
        }
        IpAddr::V6(address) => {
            let (addresses, digits) = (machine.read("proc/net/if_inet6")?, format!("{:032x}", address.to_bits()));
            let line = addresses.lines().find(|line| line.starts_with(&digits))?;
            line.split_whitespace().next_back().map(str::to_owned)
        }
    }
}

/// Returns the length of a route's prefix and its interface, if it leads to the address.
fn match_route(route: &str, address: Ipv4Addr) -> Option<(u32, &str)> {
    let fields: Vec<&str> = route.split_whitespace().collect();
    let number = |at: usize| u32::from_str_radix(fields.get(at)?, 16).ok();
    let (destination, mask) = (number(1)?, number(7)?);
    (u32::from_ne_bytes(address.octets()) & mask == destination).then(|| (mask.count_ones(), fields[0]))
}

fn cards(machine: &Machine, config: &Config) -> Vec<UsedDevice> {
    let mut named: Vec<(String, &str)> =
        peer_cards(machine, config).into_iter().map(|name| (name, "sys/class/net")).collect();
    if config.links.contains(&LinkKind::Rdma) {
        named.extend(config.rdma.device.clone().map(|name| (name, "sys/class/infiniband")));
        let cards = config.rdma.address.into_iter().flat_map(|address| cards_of(machine, address));
        named.extend(cards.map(|name| (name, "sys/class/net")));
    }
    if config.links.contains(&LinkKind::Dpdk) {
        named.extend(config.dpdk.ports.iter().filter_map(|port| Some((port.name.clone()?, "sys/bus/pci/devices"))));
    }
    named.dedup();
    let describe = |(name, directory): (String, &str)| UsedDevice {
        path: machine.path(directory).join(&name),
        name: format!("card {name}"),
        cores: config.cpu.cores.clone(),
    };
    named.into_iter().map(describe).collect()
}

fn disks(machine: &Machine, config: &Config) -> Vec<UsedDevice> {
    let mut disks: Vec<UsedDevice> = Vec::new();
    for lane in (0..config.lanes).map(LaneId) {
        let log = config.log.device.for_lane(lane).unwrap_or(&config.data_dir);
        let Some(path) = block_directory(machine, log) else { continue };
        let cores = Vec::from_iter(config.core_of(lane));
        match disks.iter_mut().find(|disk| disk.path == path) {
            Some(disk) => disk.cores.extend(cores),
            None => {
                let name = format!("disk {}", path.file_name().unwrap_or_default().display());
                disks.push(UsedDevice { name, path, cores });
            }
        }
    }
    disks
}

/// Returns the directory in sysfs of a block device, or of the device on which a path is or would be created.
fn block_directory(machine: &Machine, path: &Path) -> Option<PathBuf> {
    let found = std::path::absolute(path).ok()?.ancestors().find_map(|path| path.metadata().ok())?;
    let number = if found.file_type().is_block_device() { found.rdev() } else { found.dev() };
    machine
        .path(format!("sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number)))
        .canonicalize()
        .ok()
}

fn compare(machine: &Machine, device: &UsedDevice, report: &mut Report) {
    let topic = "NUMA placement";
    let nodes = nodes_of(machine, &device.path, LAYERS_MAX);
    if nodes.is_empty() {
        return;
    }
    let near: BTreeSet<usize> = nodes.iter().flat_map(|node| cores_of(machine, *node)).collect();
    let far: Vec<usize> = device.cores.iter().copied().filter(|core| !near.contains(core)).collect();
    let numbers: Vec<String> = nodes.iter().map(u64::to_string).collect();
    let found = format!("{} is on NUMA node {}", device.name, numbers.join(" and "));
    if far.is_empty() {
        report.ok(topic, format!("{found}, as are its lanes"));
    } else {
        let advice = format!("choose cpu.cores from {:?}, or use another slot", Vec::from_iter(near));
        report.suboptimal(topic, format!("{found}, but the cores {far:?} are not"), advice);
    }
}

/// Returns the NUMA nodes of the hardware behind a directory of sysfs. Empty if the firmware names none.
fn nodes_of(machine: &Machine, path: &Path, layers: usize) -> BTreeSet<u64> {
    let Some(path) = path.canonicalize().ok().filter(|_| layers > 0) else { return BTreeSet::new() };
    if let Some(node) = path.ancestors().find_map(|device| machine.number(device.join("numa_node"))) {
        return [node].into();
    }
    // A volume lists its disks. A disk of an NVMe subsystem lies beside the links to its controllers.
    let mut parts = Vec::new();
    for device in path.ancestors().take(3) {
        parts.extend(machine.list(device.join("slaves")).iter().map(|name| device.join("slaves").join(name)));
        if device.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"nvme-subsys")) {
            let is_controller = |name: &&String| name.strip_prefix("nvme").is_some_and(|it| it.parse::<u32>().is_ok());
            parts.extend(machine.list(device).iter().filter(is_controller).map(|name| device.join(name)));
        }
    }
    parts.iter().flat_map(|part| nodes_of(machine, part, layers - 1)).collect()
}

fn memory_nodes(machine: &Machine) -> Vec<u64> {
    machine.list(MEMORY_NODES).iter().filter_map(|name| name.strip_prefix("node")?.parse().ok()).collect()
}

fn cores_of(machine: &Machine, node: u64) -> BTreeSet<usize> {
    parse_list(&machine.read(format!("{MEMORY_NODES}/node{node}/cpulist")).unwrap_or_default())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::doctor::Rating;
    use crate::doctor::tests::{FakeMachine, expect};

    fn link(fake: &FakeMachine, path: &str, target: &str) {
        let (path, target) = (fake.machine().path(path), fake.machine().path(target));
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(target, path).unwrap();
    }

    /// The log is on a volume over a disk of an NVMe subsystem on node 0. The address is on a VLAN of a card on node 1.
    #[test]
    fn cores_are_compared_with_disk_and_card() {
        let hex = |octets: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(octets));
        let routes = format!(
            "Iface Destination\neth0 00000000 0 3 0 0 0 00000000\nvlan7 {} 0 1 0 0 0 {}",
            hex([10, 9, 0, 0]),
            hex([255, 255, 255, 0])
        );
        let fake = FakeMachine::with(&[
            ("sys/devices/system/node/node0/cpulist", "0-1"),
            ("sys/devices/system/node/node1/cpulist", "2-3"),
            ("proc/net/route", &routes),
            ("sys/class/net/vlan7/lower_ens5", ""),
            ("sys/devices/pci1/card/numa_node", "1"),
            ("sys/devices/pci1/card/net/ens5/device", ""),
            ("sys/devices/pci0/disk/numa_node", "0"),
            ("sys/devices/pci0/disk/nvme/nvme0/model", ""),
            ("sys/devices/virtual/nvme-subsys0/nvme0n1/nvme0n1p1/start", "2048"),
            ("sys/devices/virtual/block/dm-0/size", ""),
        ]);
        link(&fake, "sys/class/net/ens5", "sys/devices/pci1/card/net/ens5");
        link(&fake, "sys/devices/virtual/nvme-subsys0/nvme0", "sys/devices/pci0/disk/nvme/nvme0");
        link(&fake, "sys/devices/virtual/block/dm-0/slaves/p1", "sys/devices/virtual/nvme-subsys0/nvme0n1/nvme0n1p1");
        let mut config = Config::example(1, 3);
        config.members[0].peer = "10.9.0.1:7100".parse().unwrap();
        config.data_dir = fake.machine().path("data");
        config.cpu.cores = vec![1];
        let number = fake.machine().path("").metadata().unwrap().dev();
        let block = format!("sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
        link(&fake, &block, "sys/devices/virtual/block/dm-0");

        let mut report = Report::default();
        examine(&fake.machine(), &config, &mut report);
        let [disk, card] = &report.findings[..] else { panic!("{report:?}") };
        expect(disk, Rating::Ok, "disk dm-0 is on NUMA node 0, as are its lanes", "");
        expect(card, Rating::Suboptimal, "card ens5 is on NUMA node 1, but the cores [1] are not", "from [2, 3]");
    }

    #[test]
    fn ipv6_address_names_its_interface() {
        let fake = FakeMachine::with(&[("proc/net/if_inet6", "fd000000000000000000000000000002 02 40 00 80     ens5")]);
        let interface = |address: &str| interface_of(&fake.machine(), address.parse().unwrap());
        assert_eq!((interface("fd00::2"), interface("fd00::3")), (Some("ens5".to_owned()), None));
    }
}
