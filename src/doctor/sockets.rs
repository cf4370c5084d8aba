//! Checks for the links over the kernel's sockets: buffers, busy polling, and the card's interrupts.

use std::collections::BTreeSet;
use std::net::ToSocketAddrs as _;

use super::Report;
use super::machine::{Machine, parse_list};
use super::topology::peer_cards;
use crate::config::{Config, LinkKind, UdpConfig};
use crate::link::udp::buffer_limit_bytes;
use crate::os::shell::shell_word;

pub(super) fn examine(machine: &Machine, config: Option<&Config>, report: &mut Report) {
    if config.is_none_or(|config| config.links.contains(&LinkKind::Udp)) {
        udp(machine, wanted_buffer_bytes(config), report);
    }
    let cards = match config {
        Some(config) => peer_cards(machine, config),
        None => {
            let is_card = |name: &String| machine.has(format!("sys/class/net/{name}/device"));
            machine.list("sys/class/net").into_iter().filter(is_card).collect()
        }
    };
    busy_poll(machine, &cards, config, report);
    if let Some(config) = config {
        interrupts(machine, &cards, &config.cpu.cores, report);
    }
}

/// Returns the limit of socket buffers that a node needs. Without a configuration, assumes three nodes.
fn wanted_buffer_bytes(config: Option<&Config>) -> usize {
    let Some(config) = config else { return buffer_limit_bytes(UdpConfig::default().mtu_bytes as usize, false, 2) };
    let own = config.own_member().and_then(|own| own.peer.to_socket_addrs().ok()?.next());
    let peers = config.members.len().saturating_sub(1);
    buffer_limit_bytes(config.udp.mtu_bytes as usize, own.is_some_and(|own| own.is_ipv6()), peers)
}

fn udp(machine: &Machine, wanted_bytes: usize, report: &mut Report) {
    for (topic, name) in [("UDP receive buffer", "rmem_max"), ("UDP send buffer", "wmem_max")] {
        match machine.number(format!("proc/sys/net/core/{name}")) {
            Some(bytes) if bytes >= wanted_bytes as u64 => report.ok(topic, format!("up to {} KiB", bytes >> 10)),
            Some(bytes) => report.suboptimal(
                topic,
                format!("up to {} KiB: a follower that catches up may lose packets", bytes >> 10),
                format!("sysctl net.core.{name}={wanted_bytes}"),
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

/// A card that defers its interrupts holds packets back until a timer ends, unless a lane polls it.
fn busy_poll(machine: &Machine, cards: &[String], config: Option<&Config>, report: &mut Report) {
    let topic = "busy polling";
    let defers = |card: &&String| machine.number(format!("sys/class/net/{card}/napi_defer_hard_irqs")) > Some(0);
    if config.is_some_and(Config::polls_card) {
        return match cards.iter().find(|card| !defers(card)) {
            Some(card) => report.suboptimal(
                topic,
                format!("lanes poll {card}, which still interrupts for each packet"),
                format!(
                    "echo 2 > /sys/class/net/{0}/napi_defer_hard_irqs; echo 20000 > /sys/class/net/{0}/gro_flush_timeout",
                    shell_word(card)
                ),
            ),
            None if cards.is_empty() => report.ok(topic, "lanes poll their sockets; member.peer is on no card"),
            None => report.ok(topic, format!("lanes poll {}; interrupts are deferred", cards.join(", "))),
        };
    }
    let busy_poll_us = machine.number("proc/sys/net/core/busy_poll").unwrap_or(0);
    if let Some(card) = cards.iter().find(defers) {
        report.suboptimal(
            topic,
            format!("{card} defers its interrupts: packets wait for a timer unless lanes poll it with cpu.busy_poll"),
            format!("echo 0 > /sys/class/net/{}/napi_defer_hard_irqs", shell_word(card)),
        );
    } else if config.is_some_and(|config| config.cpu.busy_poll) {
        report.ok(topic, "lanes never block");
    } else if busy_poll_us > 0 && machine.kernel() >= Some((6, 9)) {
        report.ok(topic, format!("lanes poll the card for {busy_poll_us} us before they block"));
    } else {
        report.suboptimal(
            topic,
            "lanes wait for the card's interrupts",
            "cpu.busy_poll = true, on isolated cores; or with Linux 6.9 or later: sysctl net.core.busy_poll=50",
        );
    }
}

/// Checks that the cards interrupt no lane.
fn interrupts(machine: &Machine, cards: &[String], cores: &[usize], report: &mut Report) {
    let topic = "interrupts";
    let lanes: BTreeSet<usize> = cores.iter().copied().collect();
    let others = &parse_list(&machine.read("sys/devices/system/cpu/online").unwrap_or_default()) - &lanes;
    let Some(other) = others.first().filter(|_| !lanes.is_empty()) else { return };
    for card in cards {
        // A virtio card is a child of the PCI device that has the interrupts.
        let lists = ["device", "device/.."].map(|at| machine.list(format!("sys/class/net/{card}/{at}/msi_irqs")));
        let numbers = lists.concat();
        let targets = |number: &String| machine.read(format!("proc/irq/{number}/effective_affinity_list"));
        let on_lanes = numbers.iter().filter_map(targets).filter(|it| !parse_list(it).is_disjoint(&lanes)).count();
        if on_lanes > 0 {
            let found = format!("{on_lanes} of {} interrupts of {card} arrive on the lanes' cores", numbers.len());
            let advice = format!("/usr/share/doc/plimsoll/examples/nic.sh {} {other}", shell_word(card));
            report.suboptimal(topic, found, advice);
        } else if !numbers.is_empty() {
            report.ok(topic, format!("no interrupt of {card} arrives on the lanes' cores"));
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::doctor::Rating;
    use crate::doctor::tests::{FakeMachine, expect, finding, one};
    use crate::limits::{UDP_MTU_BYTES_MIN, VOTERS_MAX};

    #[test]
    fn socket_buffers_are_rated_by_what_the_node_requests() {
        let fake = FakeMachine::with(&[
            ("proc/sys/net/core/rmem_max", "4194304"),
            ("proc/sys/net/core/wmem_max", "8912896"),
            ("proc/sys/kernel/osrelease", "6.1.0-13-amd64"),
        ]);
        let mut report = Report::default();
        udp(&fake.machine(), wanted_buffer_bytes(Some(&Config::example(1, 3))), &mut report);
        expect(one(&report, "UDP receive buffer"), Rating::Suboptimal, "4096 KiB", "sysctl net.core.rmem_max=8912896");
        expect(one(&report, "UDP send buffer"), Rating::Ok, "up to 8704 KiB", "");
        expect(one(&report, "GSO and GRO"), Rating::Ok, "kernel 6.1 has both", "");
        fake.put("proc/sys/kernel/osrelease", "4.14.0");
        expect(
            &finding("GSO and GRO", |report| udp(&fake.machine(), 1, report)),
            Rating::Missing,
            "kernel 4.14",
            "5.0",
        );
    }

    #[test]
    fn shipped_limit_suffices_for_every_cluster() {
        let settings = include_str!("../../deploy/90-plimsoll.conf");
        let needed = (UDP_MTU_BYTES_MIN..=65_536).map(|mtu| buffer_limit_bytes(mtu, false, VOTERS_MAX - 1)).max();
        for name in ["net.core.rmem_max = ", "net.core.wmem_max = "] {
            let shipped = settings.lines().find_map(|line| line.strip_prefix(name)?.parse().ok());
            assert!(shipped >= needed, "{name}{shipped:?}, needed {needed:?}");
        }
    }

    #[test]
    fn deferred_interrupts_are_advised_only_for_lanes_that_poll() {
        let defer = "sys/class/net/ens5/napi_defer_hard_irqs";
        let fake = FakeMachine::with(&[(defer, "0"), ("proc/sys/kernel/osrelease", "6.12.0")]);
        let rate = |busy_polls, link| {
            let mut config = Config::example(1, 3);
            (config.cpu.busy_poll, config.links) = (busy_polls, vec![link, LinkKind::Tcp]);
            finding("busy polling", |report| busy_poll(&fake.machine(), &["ens5".to_owned()], Some(&config), report))
        };
        expect(&rate(true, LinkKind::Udp), Rating::Suboptimal, "lanes poll ens5", &format!("echo 2 > /{defer}"));
        expect(&rate(true, LinkKind::Rdma), Rating::Ok, "never block", "");
        expect(&rate(false, LinkKind::Udp), Rating::Suboptimal, "wait for the card", "cpu.busy_poll = true");
        fake.put("proc/sys/net/core/busy_poll", "50");
        expect(&rate(false, LinkKind::Udp), Rating::Ok, "for 50 us", "");
        fake.put(defer, "2");
        expect(&rate(true, LinkKind::Udp), Rating::Ok, "lanes poll ens5; interrupts are deferred", "");
        for unpolled in [rate(false, LinkKind::Udp), rate(true, LinkKind::Rdma)] {
            expect(&unpolled, Rating::Suboptimal, "wait for a timer", &format!("echo 0 > /{defer}"));
        }
    }

    #[test]
    fn interrupts_on_the_cores_of_lanes_are_found() {
        let fake = FakeMachine::with(&[
            ("sys/devices/system/cpu/online", "0-3"),
            ("sys/class/net/ens5/device/msi_irqs/40", "msix"),
            ("sys/class/net/ens5/device/msi_irqs/41", "msix"),
            ("proc/irq/40/effective_affinity_list", "0"),
            ("proc/irq/41/effective_affinity_list", "2"),
        ]);
        let cards = ["ens5".to_owned()];
        let rate = |core| finding("interrupts", |report| interrupts(&fake.machine(), &cards, &[core], report));
        expect(&rate(2), Rating::Suboptimal, "1 of 2 interrupts of ens5", "nic.sh ens5 0");
        expect(&rate(3), Rating::Ok, "no interrupt of ens5", "");
    }
}
