//! Checks for the link over RDMA: library, devices, and the port and address that a node would choose.

use super::Report;
use super::machine::Machine;
use crate::config::{Config, LinkKind};
use crate::link::rdma_ports::{ListedGid, ListedPort, list_ports};
use crate::os::shell::shell_word;

#[cfg(test)]
mod tests;

/// Reports the devices, and the choice of a configuration. Returns whether the link over RDMA is available.
pub(super) fn examine(machine: &Machine, config: Option<&Config>, report: &mut Report) -> bool {
    let ports = list_ports(&machine.path(""));
    let has_software = software(machine, &ports, LinkKind::Rdma.is_built(), report);
    let has_port = devices(&ports, report);
    let has_choice = config.is_none_or(|config| !ports.is_empty() && choice(&ports, config, report));
    has_software && has_port && has_choice
}

/// Reports each port. Returns whether the link can use one of them.
fn devices(ports: &[ListedPort], report: &mut Report) -> bool {
    let topic = "RDMA";
    if ports.is_empty() {
        report.missing(
            topic,
            "no device",
            "a card with RoCE or InfiniBand and its driver; or rdma link add rxe0 type rxe netdev eth0 (Soft-RoCE, slow)",
        );
    }
    for port in ports {
        let ListedPort { device, number, layer, state, .. } = port;
        let gids: Vec<String> = port.gids.iter().map(describe_gid).collect();
        let gids = if gids.is_empty() { "none".to_owned() } else { gids.join(", ") };
        let found = format!("{device} port {number}: {layer}, {state}; GIDs {gids}");
        if port.is_iwarp {
            let found = format!("{device} port {number}: iWARP, which the link does not support; nodes skip it");
            report.missing(topic, found, "switch the card to RoCE, or use another link");
        } else if port.is_active() {
            report.ok(topic, found);
        } else {
            report.suboptimal(topic, found, format!("bring its interface up: rdma link show {}", shell_word(device)));
        }
    }
    ports.iter().any(|port| port.is_active() && !port.is_iwarp)
}

fn describe_gid(gid: &ListedGid) -> String {
    format!("{} ({}) {}", gid.index, gid.kind, gid.ip())
}

/// Reports library, drivers, device files and build. Returns whether nothing is missing.
fn software(machine: &Machine, ports: &[ListedPort], is_built: bool, report: &mut Report) -> bool {
    let topic = "RDMA library";
    let has_drivers = machine.list("etc/libibverbs.d").iter().any(|name| name.ends_with(".driver"));
    let library = machine.library("libibverbs.so.");
    match &library {
        Some(path) if has_drivers => report.ok(topic, path.clone()),
        // A library that was built with another prefix finds its drivers there.
        Some(path) => report.suboptimal(
            topic,
            format!("{path}, but /etc/libibverbs.d names no driver"),
            "apt-get install ibverbs-providers",
        ),
        None => report.missing(topic, "no libibverbs", "apt-get install libibverbs1 ibverbs-providers"),
    }
    let has_verbs = machine.list("dev/infiniband").iter().any(|name| name.starts_with("uverbs"));
    if !ports.is_empty() && !has_verbs {
        report.missing("RDMA verbs", "no /dev/infiniband/uverbs", "modprobe ib_uverbs");
    }
    if !is_built {
        report.missing("RDMA build", "this build lacks the link over RDMA", "cargo build --release --features rdma");
    }
    library.is_some() && has_verbs && is_built
}

/// Reports the port and address that the node would use. Returns whether there is one, and it is up.
fn choice(ports: &[ListedPort], config: &Config, report: &mut Report) -> bool {
    let topic = "RDMA choice";
    let wanted = config.wanted_rdma_port();
    let (port, gid) = match wanted.choose(ports) {
        Ok(chosen) => chosen,
        Err(why) => {
            report.missing(topic, why, "set the keys of [rdma] to values listed above, or remove them");
            return false;
        }
    };
    let found = format!("{} port {}, GID {}", port.device, port.number, describe_gid(gid));
    let is_ethernet = port.layer == "Ethernet";
    let is_named = wanted.prefers(gid) || wanted.address.is_some() || wanted.gid_index.is_some();
    let has_rival = ports.iter().filter(|port| port.is_active() && !port.is_iwarp).count() > 1;
    if !port.is_active() {
        let advice =
            format!("check its cable, and bring its interface up: rdma link show {}", shell_word(&port.device));
        report.missing(topic, format!("{found}: the port is not up: {}", port.state), advice);
    } else if is_ethernet && !is_named {
        let found = format!("{found}: a guess, because it is not the address of member.peer");
        report.suboptimal(topic, found, "set rdma.address to this node's address in the RDMA network");
    } else if !is_ethernet && has_rival && wanted.device.is_none() {
        report.suboptimal(topic, format!("{found}: the first of several active ports"), "set rdma.device");
    } else {
        report.ok(topic, found);
    }
    if gid.is_roce_v2() {
        traffic_class(config.rdma.traffic_class, report);
    }
    port.is_active()
}

fn traffic_class(class: u8, report: &mut Report) {
    let topic = "RDMA class";
    if class == 0 {
        report.suboptimal(
            topic,
            "traffic class 0: switches usually put it into a queue that drops packets",
            "set rdma.traffic_class to the fabric's lossless class, often 106 (DSCP 26)",
        );
    } else {
        report.ok(topic, format!("traffic class {class} (DSCP {})", class >> 2));
    }
}
