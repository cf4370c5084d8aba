//! These tests also cover the choice of the link itself, which uses the same function.
#![allow(clippy::unwrap_used)]

use super::super::tests::{FakeMachine, expect, finding, one};
use super::super::{Finding, Rating};
use super::*;
use crate::config::RdmaConfig;

const UNSET: &str = "0000:0000:0000:0000:0000:0000:0000:0000";

fn add_port(fake: &FakeMachine, device: &str, number: u8, state: &str, gids: &[(&str, &str)]) {
    let port = format!("sys/class/infiniband/{device}/ports/{number}");
    let layer = if device.starts_with("ib") { "InfiniBand" } else { "Ethernet" };
    let node_type = if device.starts_with("iw") { "4: RNIC" } else { "1: CA" };
    fake.put(&format!("sys/class/infiniband/{device}/node_type"), node_type);
    fake.put(&format!("{port}/state"), state);
    fake.put(&format!("{port}/link_layer"), layer);
    for (index, (kind, gid)) in gids.iter().enumerate() {
        fake.put(&format!("{port}/gids/{index}"), gid);
        fake.put(&format!("{port}/gid_attrs/types/{index}"), kind);
    }
}

/// An iWARP card, a card whose first port has no cable, and a card with two ports in one device.
fn rack_server() -> FakeMachine {
    let fake = FakeMachine::with(&[("sys/class/infiniband/mlx5_1/ports/1/pkeys/1", "0x8002")]);
    let (v1, v2) = ("IB/RoCE v1", "RoCE v2");
    add_port(&fake, "iwp1", 1, "4: ACTIVE", &[(v1, "0c42:a100:0001:0000:0000:0000:0000:0001")]);
    add_port(&fake, "mlx5_0", 1, "1: DOWN", &[(v2, "::ffff:192.168.8.1")]);
    let gids = [
        (v2, "fe80:0000:0000:0000:0e42:a1ff:fe00:0001"),
        (v2, UNSET),
        (v1, "::ffff:192.168.7.1"),
        (v2, "::ffff:192.168.7.1"),
        (v1, "0000:0000:0000:0000:0000:ffff:0a09:0001"),
        (v2, "0000:0000:0000:0000:0000:ffff:0a09:0001"),
        (v2, "2001:db8::1"),
    ];
    add_port(&fake, "mlx5_1", 1, "4: ACTIVE", &gids);
    add_port(&fake, "roce", 1, "4: ACTIVE", &[(v2, "::ffff:10.1.0.1")]);
    add_port(&fake, "roce", 2, "4: ACTIVE", &[(v2, "::ffff:10.2.0.1")]);
    fake
}

/// Returns the finding on the choice of a node whose `member.peer` has this host.
fn chosen(fake: &FakeMachine, host: &str, change: impl FnOnce(&mut RdmaConfig)) -> Finding {
    let mut config = Config::example(1, 3);
    config.members[0].peer = format!("{host}:7100").parse().unwrap();
    change(&mut config.rdma);
    let mut report = Report::default();
    let is_met = choice(&list_ports(&fake.machine().path("")), &config, &mut report);
    let finding = one(&report, "RDMA choice").clone();
    assert_eq!(is_met, finding.standing != Rating::Missing, "{finding:?}");
    finding
}

#[test]
fn port_and_gid_of_the_peer_address_are_chosen() {
    let fake = rack_server();
    for (host, found) in [
        ("10.9.0.1", "mlx5_1 port 1, GID 5 (RoCE v2) 10.9.0.1"),
        ("[2001:db8::1]", "mlx5_1 port 1, GID 6 (RoCE v2) 2001:db8::1"),
        ("10.2.0.1", "roce port 2, GID 0 (RoCE v2) 10.2.0.1"),
    ] {
        expect(&chosen(&fake, host, |_| ()), Rating::Ok, found, "");
    }
    expect(&chosen(&fake, "10.9.0.1", |rdma| rdma.device = Some("mlx5_1".into())), Rating::Ok, "GID 5", "");
    expect(&chosen(&fake, "192.168.8.1", |_| ()), Rating::Missing, "mlx5_0 port 1, GID 0", "rdma link show mlx5_0");
    let guess = "mlx5_1 port 1, GID 3 (RoCE v2) 192.168.7.1: a guess";
    expect(&chosen(&fake, "172.16.0.1", |_| ()), Rating::Suboptimal, guess, "rdma.address");
}

#[test]
fn keys_override_the_peer_address() {
    let fake = rack_server();
    let with = |change: fn(&mut RdmaConfig)| chosen(&fake, "10.9.0.1", change);
    expect(&with(|rdma| rdma.address = Some([10, 1, 0, 1].into())), Rating::Ok, "roce port 1, GID 0", "");
    expect(&with(|rdma| rdma.gid_index = Some(2)), Rating::Ok, "mlx5_1 port 1, GID 2 (IB/RoCE v1)", "");
    expect(&with(|rdma| rdma.port = 2), Rating::Suboptimal, "roce port 2", "rdma.address");
    expect(&with(|rdma| rdma.pkey_index = 1), Rating::Ok, "mlx5_1", "");
    expect(&chosen(&fake, "10.2.0.1", |rdma| rdma.device = Some("roce".into())), Rating::Suboptimal, "port 1", "");
}

#[test]
fn keys_that_no_port_meets_are_named() {
    let fake = rack_server();
    let refuses = |change: fn(&mut RdmaConfig), why| {
        expect(&chosen(&fake, "10.9.0.1", change), Rating::Missing, why, "[rdma]");
    };
    refuses(|rdma| rdma.device = Some("mlx5_7".into()), "of this name; available: iwp1, mlx5_0, mlx5_1, roce");
    refuses(|rdma| rdma.device = Some("iwp1".into()), "iwp1: iWARP is not supported");
    refuses(|rdma| rdma.port = 3, "mlx5_0, mlx5_1, roce: there is no port 3");
    refuses(|rdma| rdma.gid_index = Some(1), "there is no GID 1");
    refuses(|rdma| rdma.address = Some([10, 9, 0, 2].into()), "there is no GID for 10.9.0.2");
    refuses(|rdma| rdma.pkey_index = 2, "mlx5_1 port 1 has no partition key at index 2");
}

#[test]
fn first_active_infiniband_port_is_chosen() {
    let fake = FakeMachine::with(&[]);
    add_port(&fake, "ib0", 1, "1: DOWN", &[("IB", "fe80::1")]);
    add_port(&fake, "ib1", 1, "4: ACTIVE", &[("IB", "fe80::2"), ("IB", "fe80::")]);
    expect(&chosen(&fake, "10.9.0.1", |_| ()), Rating::Ok, "ib1 port 1, GID 0", "");
    expect(&chosen(&fake, "10.9.0.1", |rdma| rdma.gid_index = Some(1)), Rating::Missing, "no GID 1", "");
    add_port(&fake, "ib2", 1, "4: ACTIVE", &[("IB", "fe80::3")]);
    expect(&chosen(&fake, "10.9.0.1", |_| ()), Rating::Suboptimal, "ib1 port 1", "rdma.device");
}

#[test]
fn ports_are_listed_and_iwarp_does_not_count() {
    let fake = rack_server();
    let ports = list_ports(&fake.machine().path(""));
    let mut report = Report::default();
    assert!(devices(&ports, &mut report));
    expect(&report.findings[0], Rating::Missing, "iwp1 port 1: iWARP", "RoCE");
    expect(&report.findings[1], Rating::Suboptimal, "mlx5_0 port 1: Ethernet, 1: DOWN", "rdma link show mlx5_0");
    let listed = "4: ACTIVE; GIDs 0 (RoCE v2) fe80::e42:a1ff:fe00:1, 2 (IB/RoCE v1) 192.168.7.1, 3 (RoCE v2)";
    expect(&report.findings[2], Rating::Ok, listed, "");
    assert!(!devices(&ports[..2], &mut report), "one is iWARP, and the other is down");
    expect(&finding("RDMA", |report| assert!(!devices(&[], report))), Rating::Missing, "no device", "rdma link add");
}

#[test]
fn library_drivers_verbs_and_build_are_checked() {
    let fake = rack_server();
    let ports = list_ports(&fake.machine().path(""));
    let check = |topic, is_built, is_met| {
        finding(topic, |report| assert_eq!(software(&fake.machine(), &ports, is_built, report), is_met))
    };
    expect(&check("RDMA library", true, false), Rating::Missing, "no libibverbs", "apt-get install libibverbs1");
    fake.put("usr/lib64/libibverbs.so.1.14.44.0", "");
    expect(&check("RDMA library", true, false), Rating::Suboptimal, "names no driver", "ibverbs-providers");
    fake.put("etc/libibverbs.d/mlx5.driver", "driver mlx5");
    expect(&check("RDMA verbs", true, false), Rating::Missing, "uverbs", "modprobe");
    fake.put("dev/infiniband/uverbs0", "");
    expect(&check("RDMA library", true, true), Rating::Ok, "/usr/lib64/libibverbs.so.1", "");
    expect(&check("RDMA build", false, false), Rating::Missing, "lacks the link over RDMA", "--features rdma");
}

#[test]
fn default_traffic_class_gets_advice() {
    let class = |class| finding("RDMA class", |report| traffic_class(class, report));
    expect(&class(0), Rating::Suboptimal, "traffic class 0", "rdma.traffic_class");
    expect(&class(106), Rating::Ok, "DSCP 26", "");
}
