//! Checks for the links: sockets, RDMA devices, DPDK.

use super::Report;
use super::machine::Machine;
use crate::node::config::{Config, LinkKind};

/// Size of socket buffers that a lane requests.
const SOCKET_BYTES: u64 = 4 << 20;

pub(super) fn examine(machine: &Machine, config: Option<&Config>, report: &mut Report) {
    let is_used = |link| config.is_none_or(|config| config.links.contains(&link));
    if is_used(LinkKind::Udp) {
        udp(machine, report);
    }
    busy_poll(machine, report);
    let has_rdma = is_used(LinkKind::Rdma) && super::rdma::examine(machine, config, report);
    let has_dpdk = is_used(LinkKind::Dpdk) && super::dpdk::examine(machine, config.map(|it| &it.dpdk), report);
    if let Some(config) = config {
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
