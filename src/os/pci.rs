//! Reads from sysfs whether DPDK can drive a PCI card. The link's errors and `plimsoll doctor` give the same advice.

use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;

use rustix::fs::{Access, access};

use super::shell::shell_word;

/// Drivers that give a card to DPDK alone.
pub(crate) const USER_DRIVERS: [&str; 3] = ["vfio-pci", "uio_pci_generic", "igb_uio"];

/// Drivers that keep a card in the kernel. DPDK reaches it through the verbs of RDMA.
pub(crate) const SHARING_DRIVERS: [&str; 3] = ["mlx5_core", "mlx4_core", "mana"];

const VENDOR_MELLANOX: &str = "0x15b3";

pub(crate) const RESERVE_HUGE_PAGES: &str = "sysctl vm.nr_hugepages=256";

/// A reason why DPDK cannot drive a card.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CardProblem {
    pub(crate) found: String,
    pub(crate) advice: String,
}

const VENDOR_INTEL: &str = "0x8086";

/// The device ids of Intel's Ethernet 800 series. Its virtual functions have the id 0x1889.
const ICE_MODELS: [RangeInclusive<u16>; 10] = [
    0x0dbd..=0x0dbd,
    0x0dcd..=0x0dcd,
    0x124c..=0x124f,
    0x12d1..=0x12de,
    0x151d..=0x151d,
    0x1591..=0x1593,
    0x1599..=0x159b,
    0x1888..=0x1888,
    0x188a..=0x189a,
    0x579c..=0x579f,
];

/// The directories in which DPDK's driver ice looks for the package of its cards.
const ICE_DIRECTORIES: [&str; 2] = ["lib/firmware/updates/intel/ice/ddp", "lib/firmware/intel/ice/ddp"];

/// Cards whose driver in DPDK needs special care.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CardFamily {
    /// Intel's Ethernet 800 series, without its virtual functions.
    Ice,
    /// ConnectX-4 and later.
    Mlx5,
}

/// Returns the family of a card, on the machine whose files are under `root`.
pub(crate) fn family(root: &Path, address: &str) -> Option<CardFamily> {
    let device = root.join("sys/bus/pci/devices").join(address);
    if link_target(&device.join("driver")).is_some_and(|driver| driver == "mlx5_core") {
        return Some(CardFamily::Mlx5);
    }
    let read = |name| fs::read_to_string(device.join(name)).ok();
    let model = u16::from_str_radix(read("device")?.trim().strip_prefix("0x")?, 16).ok()?;
    let is_ice = ICE_MODELS.iter().any(|models| models.contains(&model));
    (is_ice && read("vendor")?.trim() == VENDOR_INTEL).then_some(CardFamily::Ice)
}

/// The driver opens `ice.pkg`, or a package that is named after the card's serial number. It may not decompress one.
fn has_ice_package(root: &Path) -> bool {
    let is_serial = |text: &str| text.len() == 16 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
    let is_package = |name: &str| {
        let serial = name.strip_prefix("ice-").and_then(|rest| rest.strip_suffix(".pkg"));
        name == "ice.pkg" || serial.is_some_and(is_serial)
    };
    let mut files = ICE_DIRECTORIES.iter().flat_map(|directory| fs::read_dir(root.join(directory))).flatten().flatten();
    files.any(|file| is_package(&file.file_name().to_string_lossy()) && file.path().is_file())
}

/// Returns the full PCI address if `name` is one, such as `0000:01:00.0` or `01:00.0`.
pub(crate) fn parse_address(name: &str) -> Option<String> {
    let is_hex = |part: &str| !part.is_empty() && part.bytes().all(|digit| digit.is_ascii_hexdigit());
    if !name.contains('.') || !name.split([':', '.']).all(is_hex) {
        return None;
    }
    match name.split(':').count() {
        2 => Some(format!("0000:{}", name.to_ascii_lowercase())),
        3 => Some(name.to_ascii_lowercase()),
        _ => None,
    }
}

/// Describes a card that DPDK can drive, on the machine whose files are under `root`.
pub(crate) fn check_card(root: &Path, address: &str, has_huge_pages: bool) -> Result<String, CardProblem> {
    let problem =
        |found: &str, advice: &str| Err(CardProblem { found: format!("{address} {found}"), advice: advice.to_owned() });
    let device = root.join("sys/bus/pci/devices").join(address);
    let Ok(vendor) = fs::read_to_string(device.join("vendor")) else {
        return problem("is no PCI device of this machine", "name a card that dpdk-devbind.py --status lists");
    };
    let driver = link_target(&device.join("driver")).unwrap_or_else(|| "no driver".to_owned());
    if SHARING_DRIVERS.contains(&driver.as_str()) {
        if !device.join("infiniband_verbs").exists() {
            let modules = format!("modprobe -a ib_uverbs {}_ib", driver.trim_end_matches("_core"));
            return problem(&format!("({driver}) has no verbs device"), &modules);
        }
        return Ok(format!("{address} ({driver}, shared with the kernel)"));
    }
    if vendor.trim() == VENDOR_MELLANOX {
        let found = format!("is a ConnectX card with {driver}, but DPDK needs the kernel's driver for it");
        return problem(&found, &format!("dpdk-devbind.py --bind=mlx5_core {}", shell_word(address)));
    }
    if !USER_DRIVERS.contains(&driver.as_str()) {
        let advice = format!(
            "modprobe vfio-pci; dpdk-devbind.py --bind=vfio-pci {}; the kernel loses the card",
            shell_word(address)
        );
        return problem(&format!("is bound to {driver}"), &advice);
    }
    if family(root, address) == Some(CardFamily::Ice) && !has_ice_package(root) {
        let advice = "apt-get install firmware-misc-nonfree, or decompress the ice.pkg.xz or ice.pkg.zst there; give \
                      a container that directory as a volume";
        return problem("needs ice.pkg, which is not in /lib/firmware/intel/ice/ddp", advice);
    }
    // Without an IOMMU, vfio-pci gives the group's file another name.
    let group = link_target(&device.join("iommu_group")).filter(|_| driver == "vfio-pci");
    let Some(group) = group.filter(|group| !root.join(format!("dev/vfio/noiommu-{group}")).exists()) else {
        if !has_huge_pages {
            return problem(&format!("({driver}) has no IOMMU, so DPDK needs huge pages for it"), RESERVE_HUGE_PAGES);
        }
        return Ok(format!("{address} ({driver}, no IOMMU: the node must run as root)"));
    };
    if let Err(error) = access(root.join("dev/vfio").join(&group), Access::READ_OK | Access::WRITE_OK) {
        let advice = "give the node's user access to that file; under systemd, add the drop-in dpdk.conf";
        return problem(&format!("(vfio-pci) needs /dev/vfio/{group}: {error}"), advice);
    }
    Ok(format!("{address} (vfio-pci)"))
}

/// Sums a count of huge pages, such as `free_hugepages`, over all page sizes.
pub(crate) fn huge_pages(root: &Path, count: &str) -> u64 {
    let sizes = fs::read_dir(root.join("sys/kernel/mm/hugepages")).into_iter().flatten().flatten();
    sizes.filter_map(|size| fs::read_to_string(size.path().join(count)).ok()?.trim().parse::<u64>().ok()).sum()
}

/// Returns the last part of the path that a symbolic link names.
fn link_target(link: &Path) -> Option<String> {
    Some(fs::read_link(link).ok()?.file_name()?.to_string_lossy().into_owned())
}
