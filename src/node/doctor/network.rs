//! Checks for the links: sockets, RDMA devices, DPDK.

use super::Report;
use super::machine::Machine;
use crate::node::config::{Config, LinkKind, RdmaConfig};

/// Size of socket buffers that a lane requests.
const SOCKET_BYTES: u64 = 4 << 20;

const INFINIBAND: &str = "sys/class/infiniband";

pub(super) fn examine(machine: &Machine, config: Option<&Config>, report: &mut Report) {
    let is_used = |link| config.is_none_or(|config| config.links.contains(&link));
    if is_used(LinkKind::Udp) {
        udp(machine, report);
    }
    busy_poll(machine, report);
    let has_rdma = is_used(LinkKind::Rdma) && rdma(machine, built_with(LinkKind::Rdma), report);
    let has_dpdk = is_used(LinkKind::Dpdk) && super::dpdk::examine(machine, config.map(|it| &it.dpdk), report);
    if let Some(config) = config {
        let is_wanted = config.links.contains(&LinkKind::Rdma);
        let has_rdma = is_wanted && check_rdma_config(machine, &config.rdma, report) && has_rdma;
        check_links(&config.links, has_rdma, has_dpdk, report);
    }
}

pub(super) const fn built_with(link: LinkKind) -> bool {
    match link {
        LinkKind::Rdma => cfg!(feature = "rdma"),
        LinkKind::Dpdk => cfg!(feature = "dpdk"),
        LinkKind::Udp | LinkKind::Tcp => true,
    }
}

/// Reports an unmet requirement unless one of the links is available.
pub(super) fn check_links(links: &[LinkKind], has_rdma: bool, has_dpdk: bool, report: &mut Report) {
    let has = |link: &LinkKind| match link {
        LinkKind::Rdma => has_rdma,
        LinkKind::Dpdk => has_dpdk,
        LinkKind::Udp | LinkKind::Tcp => true,
    };
    if !links.iter().any(has) {
        let names: Vec<&str> = links.iter().map(|link| link.name()).collect();
        report.unmet.push(format!(
            "link = {names:?}: none of them is available on this machine or in this build (see the missing items above); add \
             \"tcp\" at the end to fall back to it"
        ));
    }
}

pub(super) fn udp(machine: &Machine, report: &mut Report) {
    for (topic, name) in [("UDP receive buffer", "rmem_max"), ("UDP send buffer", "wmem_max")] {
        match machine.number(format!("proc/sys/net/core/{name}")) {
            Some(bytes) if bytes >= SOCKET_BYTES => report.ok(topic, format!("up to {} KiB", bytes >> 10)),
            Some(bytes) => report.suboptimal(
                topic,
                format!("up to {} KiB: a follower that catches up may lose packets", bytes >> 10),
                format!("sysctl net.core.{name}={SOCKET_BYTES}"),
            ),
            None => report.ok(topic, "not visible in this network namespace"),
        }
    }
    let topic = "GSO and GRO";
    match machine.kernel() {
        Some(version) if version >= (5, 0) => {
            report.ok(topic, format!("kernel {}.{} has both for UDP", version.0, version.1))
        }
        Some((major, minor)) => report.missing(topic, format!("kernel {major}.{minor}"), "use Linux 5.0 or later"),
        None => report.missing(topic, "the kernel's version is unknown", "mount /proc"),
    }
}

pub(super) fn busy_poll(machine: &Machine, report: &mut Report) {
    let topic = "busy polling";
    let number = |name: &str| machine.number(format!("proc/sys/net/core/{name}")).unwrap_or(0);
    let (poll, read) = (number("busy_poll"), number("busy_read"));
    let real = |name: &&String| *name != "lo" && machine.has(format!("sys/class/net/{name}/device"));
    let cards = machine.list("sys/class/net");
    let cards: Vec<&String> = cards.iter().filter(real).collect();
    let deferred = cards.iter().any(|name| {
        machine.number(format!("sys/class/net/{name}/napi_defer_hard_irqs")).is_some_and(|count| count > 0)
    });
    let settings = format!("net.core.busy_poll {poll}, busy_read {read}");
    if poll > 0 || read > 0 || deferred {
        report.ok(topic, format!("{settings}; interrupts deferred: {}", if deferred { "yes" } else { "no" }));
    } else {
        let card = cards.first().map_or("eth0", |name| name.as_str());
        report.suboptimal(
            topic,
            settings,
            format!(
                "sysctl net.core.busy_poll=50 net.core.busy_read=50; echo 2 > /sys/class/net/{card}/napi_defer_hard_irqs; \
                 echo 20000 > /sys/class/net/{card}/gro_flush_timeout"
            ),
        );
    }
}

/// Reports the RDMA devices. Returns whether the link over RDMA is available.
pub(super) fn rdma(machine: &Machine, is_built: bool, report: &mut Report) -> bool {
    let topic = "RDMA";
    let base = INFINIBAND;
    let mut active = 0;
    for device in machine.list(base) {
        for port in machine.list(format!("{base}/{device}/ports")) {
            let at = format!("{base}/{device}/ports/{port}");
            // For example "4: ACTIVE".
            let state = machine.read(format!("{at}/state")).unwrap_or_default();
            let layer = machine.read(format!("{at}/link_layer")).unwrap_or_else(|| "unknown layer".to_owned());
            let found = format!("{device} port {port}: {layer}, {state}; GIDs {}", describe_gids(machine, &at));
            if state.ends_with("ACTIVE") {
                active += 1;
                report.ok(topic, found);
            } else {
                report.suboptimal(topic, found, format!("bring its interface up: rdma link show {device}"));
            }
        }
    }
    if active == 0 && machine.list(base).is_empty() {
        report.missing(
            topic,
            "no device",
            "a card with RoCE or InfiniBand and its driver; or rdma link add rxe0 type rxe netdev eth0 (Soft-RoCE, slow)",
        );
    }
    let library = machine.library("libibverbs.so.");
    match &library {
        Some(path) => report.ok("RDMA library", path.clone()),
        None => {
            report.missing("RDMA library", "no libibverbs", "apt-get install libibverbs1 ibverbs-providers librdmacm1")
        }
    }
    if active > 0 && !machine.list("dev/infiniband").iter().any(|name| name.starts_with("uverbs")) {
        report.missing("RDMA verbs", "no /dev/infiniband/uverbs", "modprobe ib_uverbs rdma_ucm");
        return false;
    }
    if !is_built {
        report.missing("RDMA build", "this build lacks the link over RDMA", "cargo build --release --features rdma");
    }
    active > 0 && library.is_some() && is_built
}

/// Reports whether the configured device, port and GID exist, and whether the port is up.
pub(super) fn check_rdma_config(machine: &Machine, wanted: &RdmaConfig, report: &mut Report) -> bool {
    let topic = "RDMA choice";
    let devices = machine.list(INFINIBAND);
    let considered = match &wanted.device {
        Some(name) if !devices.contains(name) => {
            let there = if devices.is_empty() { "none".to_owned() } else { devices.join(", ") };
            let advice = "set rdma.device to one that ibv_devices lists, or remove it";
            report.missing(topic, format!("rdma.device = {name:?}: available: {there}"), advice);
            return false;
        }
        Some(name) => vec![name.clone()],
        None => devices,
    };
    let problems: Vec<String> = considered.iter().filter_map(|device| rdma_problem(machine, device, wanted)).collect();
    let advice = "set rdma.device, rdma.port and rdma.gid_index to values listed above, or remove them";
    if problems.len() == considered.len() {
        if !considered.is_empty() {
            report.missing(topic, problems.join("; "), advice);
        }
        return false;
    }
    if problems.is_empty() {
        report.ok(topic, considered.join(", "));
    } else {
        // Only the library knows which device is the first.
        let found = format!("a node uses the first device, and not every device fits: {}", problems.join("; "));
        report.suboptimal(topic, found, "set rdma.device");
    }
    true
}

/// Returns the reason why a device does not fit the configuration.
fn rdma_problem(machine: &Machine, device: &str, wanted: &RdmaConfig) -> Option<String> {
    let RdmaConfig { port, gid_index, .. } = wanted;
    let at = format!("{INFINIBAND}/{device}/ports/{port}");
    let Some(state) = machine.read(format!("{at}/state")) else {
        return Some(format!("{device} has no port {port}"));
    };
    if !state.ends_with("ACTIVE") {
        return Some(format!("{device} port {port} is not up: {state}"));
    }
    let gids = gids(machine, &at);
    match gid_index {
        None if gids.is_empty() => Some(format!("{device} port {port} has no GID")),
        Some(index) if gids.iter().all(|(found, _)| found != &u32::from(*index)) => {
            Some(format!("{device} port {port} has no GID {index}"))
        }
        _ => None,
    }
}

/// Returns the GIDs of a port that are set, by ascending index.
fn gids(machine: &Machine, port: &str) -> Vec<(u32, String)> {
    let mut indices: Vec<u32> =
        machine.list(format!("{port}/gids")).iter().filter_map(|index| index.parse().ok()).collect();
    indices.sort_unstable();
    let gid = |index: u32| Some((index, machine.read(format!("{port}/gids/{index}"))?));
    let is_set = |(_, gid): &(u32, String)| gid.chars().any(|character| !matches!(character, '0' | ':'));
    indices.into_iter().filter_map(gid).filter(is_set).collect()
}

/// Describes the GIDs of a port, each with its type.
fn describe_gids(machine: &Machine, port: &str) -> String {
    let kind = |index| machine.read(format!("{port}/gid_attrs/types/{index}"));
    let describe =
        |(index, gid): (u32, String)| format!("{index} ({}) {gid}", kind(index).unwrap_or_else(|| "IB".to_owned()));
    let gids: Vec<String> = gids(machine, port).into_iter().map(describe).collect();
    if gids.is_empty() { "none".to_owned() } else { gids.join(", ") }
}
