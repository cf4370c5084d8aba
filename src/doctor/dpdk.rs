//! Checks for the link over DPDK: its libraries and its cards.

use super::Report;
use super::machine::Machine;
use crate::config::dpdk::DpdkConfig;
use crate::os::pci::{self, SHARING_DRIVERS, USER_DRIVERS};

const PORTS: &str = "DPDK ports";

/// The libraries of DPDK, as this program finds them.
#[derive(Clone, Debug)]
#[allow(dead_code, reason = "each build creates only some of the variants")]
pub(super) enum DpdkLibrary {
    /// They are loaded, in this version.
    Loaded(String),
    /// They cannot be loaded, for this reason.
    Missing(String),
    /// This build lacks the link.
    NotBuilt,
}

/// Reports what DPDK needs. Returns whether the link is available.
pub(super) fn examine(machine: &Machine, config: Option<&DpdkConfig>, report: &mut Report) -> bool {
    #[cfg(feature = "dpdk")]
    let found = match crate::link::dpdk::load() {
        Ok(version) => DpdkLibrary::Loaded(version),
        Err(error) => DpdkLibrary::Missing(error.to_string()),
    };
    #[cfg(not(feature = "dpdk"))]
    let found = DpdkLibrary::NotBuilt;
    let has_library = library(found, report);
    ports(machine, config, report) && has_library
}

pub(super) fn library(found: DpdkLibrary, report: &mut Report) -> bool {
    let topic = "DPDK";
    let is_loaded = matches!(found, DpdkLibrary::Loaded(_));
    match found {
        DpdkLibrary::Loaded(version) => report.ok(topic, version),
        DpdkLibrary::Missing(why) => report.missing(topic, why, "apt-get install dpdk"),
        DpdkLibrary::NotBuilt => report.missing(
            topic,
            "this build lacks the link over DPDK",
            "install the Debian package; or apt-get install libdpdk-dev; cargo build --release --features dpdk",
        ),
    }
    is_loaded
}

/// Reports the configured ports, or else the machine's cards. Returns `false` if a configured card cannot be used.
pub(super) fn ports(machine: &Machine, config: Option<&DpdkConfig>, report: &mut Report) -> bool {
    let Some(config) = config.filter(|config| !config.ports.is_empty()) else {
        let cards = cards(machine);
        if cards.is_empty() {
            report.missing(
                PORTS,
                "no ConnectX card, and no card is bound to vfio-pci or uio; virtual ports (memif, af_packet) need none",
                "modprobe vfio-pci; dpdk-devbind.py --bind=vfio-pci ADDRESS",
            );
        }
        for address in cards {
            card(machine, &address, report);
        }
        return true;
    };
    let mut is_usable = true;
    for port in &config.ports {
        match (&port.name, port.name.as_deref().and_then(pci::parse_address)) {
            (_, Some(address)) => is_usable &= card(machine, &address, report),
            (Some(name), None) => report.ok(PORTS, format!("{name} is a virtual port, which needs no card")),
            (None, None) => report.suboptimal(
                PORTS,
                format!("port {} is not checked: DPDK numbers its ports when it starts", port.id.unwrap_or_default()),
                "give the card's PCI address as dpdk.port.name",
            ),
        }
    }
    is_usable
}

/// Returns the addresses of the cards whose driver works with DPDK.
fn cards(machine: &Machine) -> Vec<String> {
    let drivers = USER_DRIVERS.iter().chain(&SHARING_DRIVERS);
    let names = drivers.flat_map(|driver| machine.list(format!("sys/bus/pci/drivers/{driver}")));
    names.filter_map(|name| pci::parse_address(&name)).collect()
}

/// Reports one card. Returns whether DPDK can drive it.
fn card(machine: &Machine, address: &str, report: &mut Report) -> bool {
    let root = machine.path("");
    // Reserved pages, because a running node may hold all of them.
    let checked = pci::check_card(&root, address, pci::huge_pages(&root, "nr_hugepages") > 0);
    let is_usable = checked.is_ok();
    match checked {
        Ok(found) => report.ok(PORTS, found),
        Err(problem) => report.missing(PORTS, problem.found, problem.advice),
    }
    is_usable
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::super::Rating;
    use super::super::tests::{FakeMachine, expect, finding};
    use super::*;
    use crate::config::dpdk::{DpdkPortConfig, InterfaceAddress};

    const CARD: &str = "0000:01:00.0";
    const DEVICE: &str = "sys/bus/pci/devices/0000:01:00.0";

    fn machine_with(vendor: &str, driver: &str) -> FakeMachine {
        let bound = format!("sys/bus/pci/drivers/{driver}/{CARD}");
        let fake = FakeMachine::with(&[(&format!("{DEVICE}/vendor"), vendor), (&bound, "")]);
        symlink(format!("../../drivers/{driver}"), fake.machine().path(DEVICE).join("driver")).unwrap();
        symlink("../../iommu_groups/5", fake.machine().path(DEVICE).join("iommu_group")).unwrap();
        fake
    }

    #[track_caller]
    fn expect_port(fake: &FakeMachine, name: &str, standing: Rating, found: &str, advice: &str) {
        let address = InterfaceAddress::try_from("10.9.0.1/24".to_owned()).unwrap();
        let port = DpdkPortConfig { name: Some(name.to_owned()), id: None, address, mtu: 1500, queue_frames: 512 };
        let config = DpdkConfig { ports: vec![port], ..DpdkConfig::default() };
        let mut is_usable = false;
        let result = finding(PORTS, |report| is_usable = ports(&fake.machine(), Some(&config), report));
        expect(&result, standing, found, advice);
        assert_eq!(is_usable, standing == Rating::Ok);
    }

    #[test]
    fn the_link_needs_build_and_libraries() {
        let missing = DpdkLibrary::Missing("no librte_eal.so.23".to_owned());
        let result = finding("DPDK", |report| assert!(!library(missing, report)));
        expect(&result, Rating::Missing, "librte_eal.so.23", "apt-get install dpdk");
        let result = finding("DPDK", |report| assert!(!library(DpdkLibrary::NotBuilt, report)));
        expect(&result, Rating::Missing, "this build lacks the link over DPDK", "--features dpdk");
        assert!(library(DpdkLibrary::Loaded("DPDK 22.11".to_owned()), &mut Report::default()));
    }

    #[test]
    fn a_connectx_card_stays_with_the_kernel() {
        let fake = machine_with("0x15b3", "mlx5_core");
        expect_port(&fake, CARD, Rating::Missing, "no verbs device", "modprobe -a ib_uverbs mlx5_ib");
        fake.put(&format!("{DEVICE}/infiniband_verbs/uverbs0"), "");
        expect_port(&fake, "01:00.0", Rating::Ok, "0000:01:00.0 (mlx5_core, shared with the kernel)", "");
        let unconfigured = finding(PORTS, |report| assert!(ports(&fake.machine(), None, report)));
        expect(&unconfigured, Rating::Ok, "shared with the kernel", "");
        expect_port(&machine_with("0x15b3", "vfio-pci"), CARD, Rating::Missing, "ConnectX", "--bind=mlx5_core");
    }

    #[test]
    fn other_cards_need_vfio_and_its_file() {
        let kernel = machine_with("0x8086", "i40e");
        expect_port(&kernel, CARD, Rating::Missing, "bound to i40e", "--bind=vfio-pci 0000:01:00.0");
        expect_port(&kernel, "0000:02:00.0", Rating::Missing, "no PCI device", "--status");
        expect_port(&kernel, "net_memif0", Rating::Ok, "virtual port", "");
        let unconfigured = finding(PORTS, |report| assert!(ports(&kernel.machine(), None, report)));
        expect(&unconfigured, Rating::Missing, "vfio-pci", "dpdk-devbind.py");
        let fake = machine_with("0x8086", "vfio-pci");
        expect_port(&fake, CARD, Rating::Missing, "needs /dev/vfio/5", "dpdk.conf");
        fake.put("dev/vfio/5", "");
        expect_port(&fake, CARD, Rating::Ok, "0000:01:00.0 (vfio-pci)", "");
    }

    #[test]
    fn an_e810_card_needs_its_package_and_its_virtual_function_does_not() {
        let fake = machine_with("0x8086", "vfio-pci");
        fake.put("dev/vfio/5", "");
        fake.put(&format!("{DEVICE}/device"), "0x1889\n");
        expect_port(&fake, CARD, Rating::Ok, "vfio-pci", "");
        fake.put(&format!("{DEVICE}/device"), "0x1592\n");
        expect_port(&fake, CARD, Rating::Missing, "ice.pkg", "volume");
        fake.put("lib/firmware/intel/ice/ddp/ice.pkg.xz", "");
        expect_port(&fake, CARD, Rating::Missing, "ice.pkg", "decompress");
        fake.put("lib/firmware/intel/ice/ddp/ice.pkg", "");
        expect_port(&fake, CARD, Rating::Ok, "vfio-pci", "");
    }

    #[test]
    fn a_card_without_an_iommu_needs_huge_pages() {
        for driver in ["uio_pci_generic", "vfio-pci"] {
            let fake = machine_with("0x8086", driver);
            fake.put("dev/vfio/noiommu-5", "");
            expect_port(&fake, CARD, Rating::Missing, "no IOMMU, so DPDK needs huge pages", "vm.nr_hugepages");
            fake.put("sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages", "64");
            expect_port(&fake, CARD, Rating::Ok, "must run as root", "");
        }
    }
}
