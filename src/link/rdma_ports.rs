//! The RDMA ports of a machine as sysfs lists them, and the choice among them. The link and `plimsoll doctor` share it.
//!
//! A card with two ports is often two devices. On Ethernet, a port has one GID for each IP address of its interface and
//! of its VLANs, and each RoCE version. Their indices move when addresses change, so the choice goes by the address.

use std::fs;
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};

/// The directory of the devices, below the root.
const DEVICES: &str = "sys/class/infiniband";

/// The requirements of a configuration for its port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WantedPort {
    pub(crate) device: Option<String>,
    /// Without `device`, 1 allows every port.
    pub(crate) number: u8,
    pub(crate) gid_index: Option<u8>,
    /// The address that the GID must have.
    pub(crate) address: Option<IpAddr>,
    /// The addresses of this node's `member.peer`. A GID with one of them is preferred.
    pub(crate) preferred: Vec<IpAddr>,
    pub(crate) pkey_index: u16,
}

#[derive(Clone, Debug)]
pub(crate) struct ListedPort {
    pub(crate) device: String,
    pub(crate) number: u8,
    /// For example "4: ACTIVE".
    pub(crate) state: String,
    /// "Ethernet" or "InfiniBand".
    pub(crate) layer: String,
    /// Whether the device runs as iWARP, whose queue pairs connect only through `rdma_cm`.
    pub(crate) is_iwarp: bool,
    /// The GIDs that are set, by ascending index.
    pub(crate) gids: Vec<ListedGid>,
    directory: PathBuf,
}

#[derive(Clone, Debug)]
pub(crate) struct ListedGid {
    pub(crate) index: u8,
    pub(crate) address: Ipv6Addr,
    /// For example "RoCE v2".
    pub(crate) kind: String,
}

/// Returns the ports of the machine at `root`, by device name and number.
pub(crate) fn list_ports(root: &Path) -> Vec<ListedPort> {
    let mut ports = Vec::new();
    for device in names::<String>(&root.join(DEVICES)) {
        let of_device = root.join(DEVICES).join(&device);
        let is_iwarp = read(&of_device.join("node_type")).is_some_and(|kind| kind.ends_with("RNIC"));
        for number in names::<u8>(&of_device.join("ports")) {
            let directory = of_device.join(format!("ports/{number}"));
            ports.push(ListedPort {
                device: device.clone(),
                number,
                state: read(&directory.join("state")).unwrap_or_default(),
                layer: read(&directory.join("link_layer")).unwrap_or_else(|| "unknown layer".to_owned()),
                is_iwarp,
                gids: names(&directory.join("gids")).into_iter().filter_map(|at| read_gid(&directory, at)).collect(),
                directory,
            });
        }
    }
    ports
}

fn read_gid(port: &Path, index: u8) -> Option<ListedGid> {
    let address: Ipv6Addr = read(&port.join(format!("gids/{index}")))?.parse().ok()?;
    // An unused entry is zero. On InfiniBand it keeps the subnet prefix.
    if address.to_bits() as u64 == 0 {
        return None;
    }
    let kind = read(&port.join(format!("gid_attrs/types/{index}"))).unwrap_or_else(|| "IB".to_owned());
    Some(ListedGid { index, address, kind })
}

fn read(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

/// Returns the names in a directory that parse as `T`, ascending.
fn names<T: std::str::FromStr + Ord>(directory: &Path) -> Vec<T> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names: Vec<T> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    names.sort_unstable();
    names
}

impl ListedPort {
    pub(crate) fn is_active(&self) -> bool {
        self.state.ends_with("ACTIVE")
    }

    /// Reads the port again, and returns whether it is active and has this GID at the same index.
    #[cfg(feature = "rdma")]
    pub(crate) fn still_serves(&self, gid: &ListedGid) -> bool {
        read(&self.directory.join("state")).is_some_and(|state| state.ends_with("ACTIVE"))
            && read_gid(&self.directory, gid.index)
                .is_some_and(|now| (now.address, &now.kind) == (gid.address, &gid.kind))
    }

    /// Returns whether the port's table has a partition key at `index`. The highest bit is only the membership.
    fn has_partition(&self, index: u16) -> bool {
        let key = read(&self.directory.join(format!("pkeys/{index}"))).unwrap_or_default();
        u16::from_str_radix(key.trim_start_matches("0x"), 16).is_ok_and(|key| key & 0x7fff != 0)
    }
}

impl ListedGid {
    pub(crate) fn ip(&self) -> IpAddr {
        self.address.to_canonical()
    }

    /// Returns whether routers forward the packets, and switches see their DSCP.
    pub(crate) fn is_roce_v2(&self) -> bool {
        self.kind == "RoCE v2"
    }
}

impl WantedPort {
    /// Chooses among the GIDs that the requirements allow. In order of importance: a preferred address, an active port,
    /// RoCE v2, IPv4, an address beyond the local link, and the first one.
    ///
    /// The error names the requirement that no port meets, and a remedy.
    pub(crate) fn choose<'a>(&self, ports: &'a [ListedPort]) -> Result<(&'a ListedPort, &'a ListedGid), String> {
        let ports = self.allowed_ports(ports)?;
        let all: Vec<_> = ports.iter().flat_map(|&port| port.gids.iter().map(move |gid| (port, gid))).collect();
        let allowed = all.iter().filter(|(_, gid)| self.allows(gid));
        // Reversed, because `max_by_key` returns the last of equal elements.
        let Some(&(port, gid)) = allowed.rev().max_by_key(|(port, gid)| self.rank(port, gid)) else {
            return Err(self.describe_missing_gid(&ports));
        };
        if self.pkey_index != 0 && !port.has_partition(self.pkey_index) {
            return Err(format!(
                "{} port {} has no partition key at index {}; set rdma.pkey_index to an entry of {}",
                port.device,
                port.number,
                self.pkey_index,
                port.directory.join("pkeys").display()
            ));
        }
        Ok((port, gid))
    }

    /// Returns whether a GID has one of the addresses of `member.peer`.
    pub(crate) fn prefers(&self, gid: &ListedGid) -> bool {
        self.preferred.iter().any(|address| address.to_canonical() == gid.ip())
    }

    fn allows(&self, gid: &ListedGid) -> bool {
        self.gid_index.is_none_or(|index| index == gid.index)
            && self.address.is_none_or(|address| address.to_canonical() == gid.ip())
    }

    fn rank(&self, port: &ListedPort, gid: &ListedGid) -> [bool; 5] {
        let is_routed = !gid.address.is_unicast_link_local();
        [self.prefers(gid), port.is_active(), gid.is_roce_v2(), gid.ip().is_ipv4(), is_routed]
    }

    fn allowed_ports<'a>(&self, all: &'a [ListedPort]) -> Result<Vec<&'a ListedPort>, String> {
        let mut ports: Vec<&ListedPort> = all.iter().collect();
        if ports.is_empty() {
            return Err("there is no RDMA device".to_owned());
        }
        if let Some(name) = &self.device {
            let available = device_names(&ports);
            ports.retain(|port| port.device == *name);
            if ports.is_empty() {
                return Err(format!("rdma.device = {name:?}: there is no device of this name; available: {available}"));
            }
        }
        let devices = device_names(&ports);
        ports.retain(|port| !port.is_iwarp);
        if ports.is_empty() {
            return Err(format!("{devices}: iWARP is not supported; switch the card to RoCE, or use another link"));
        }
        let devices = device_names(&ports);
        ports.retain(|port| port.number == self.number || (self.device.is_none() && self.number == 1));
        if ports.is_empty() {
            return Err(format!("{devices}: there is no port {}; correct rdma.port", self.number));
        }
        Ok(ports)
    }

    fn describe_missing_gid(&self, ports: &[&ListedPort]) -> String {
        let places: Vec<String> = ports.iter().map(|port| format!("{} port {}", port.device, port.number)).collect();
        let (gid, remedy) = match (self.address, self.gid_index) {
            (Some(address), _) => {
                (format!("GID for {address}"), "give an interface that address, or correct rdma.address")
            }
            (None, Some(index)) => (format!("GID {index}"), "correct or remove rdma.gid_index"),
            (None, None) => ("GID".to_owned(), "bring the interface up, and give it an address"),
        };
        format!("{}: there is no {gid}; {remedy}", places.join(", "))
    }
}

fn device_names(ports: &[&ListedPort]) -> String {
    let mut names: Vec<&str> = ports.iter().map(|port| port.device.as_str()).collect();
    names.dedup();
    names.join(", ")
}
