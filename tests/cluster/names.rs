//! Members configured by DNS names.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::Duration;

use plimsoll::config::LinkKind;
use plimsoll::local::ClusterOptions;
use plimsoll::node::Config;
use plimsoll::types::NodeId;

use crate::ledger::Ledger;
use crate::operator::follow;
use crate::support::require_success;
use crate::{assert_done, cluster, documented_commands, small, stable, wait_for_nodes};

/// Replaces the members' addresses by a name that every machine resolves.
fn use_names(config: &mut Config) {
    for member in &mut config.members {
        for address in [&mut member.peer, &mut member.client] {
            *address = format!("localhost:{}", address.port()).parse().unwrap();
        }
    }
}

#[test]
fn nodes_and_clients_reach_members_by_name_over_tcp_and_udp() {
    for link in [LinkKind::Tcp, LinkKind::Udp] {
        let shape = ClusterOptions { links: vec![link], tune: use_names, ..small() };
        let mut cluster = cluster("names", &shape);
        cluster.start_all().unwrap();
        let leader = cluster.await_leaders().unwrap()[0];
        let mut ledger = Ledger::open(&cluster, 0);
        ledger.load(8, |ledger| ledger.acknowledged.len() >= 100);
        cluster.kill(leader).unwrap();
        cluster.start(leader).unwrap();
        cluster.await_leaders().unwrap();
        ledger.await_outcomes();
        let ids = cluster.ids();
        ledger.check(&cluster, &ids);
    }
}

#[test]
fn unresolved_name_is_reported_once_and_other_nodes_serve() {
    let mut cluster = cluster("unresolved", &ClusterOptions { links: vec![LinkKind::Tcp], ..small() });
    crate::join_and_stop(&mut cluster);
    let one = NodeId(1);
    let port = cluster.config(one).members[2].peer.port();
    let name = format!("node3.invalid:{port}");
    cluster.reconfigure(one, |config| config.members[2].peer = name.parse().unwrap()).unwrap();
    for id in [one, NodeId(2)] {
        cluster.start(id).unwrap();
    }
    cluster.await_leaders().unwrap();
    let reported = || cluster.log(one).matches(&format!("node 3 at {name} cannot be reached")).count();
    wait_for_nodes(&cluster, "node 1 reports the name", || reported() > 0);
    let mut ledger = Ledger::open(&cluster, 0);
    // Node 1 retries at least once per second.
    ledger.load_for(8, Duration::from_secs(3));
    ledger.await_outcomes();
    assert!(ledger.acknowledged.len() > 10, "{}", ledger.acknowledged.len());
    assert_eq!(reported(), 1, "{}", cluster.log_tail(one));
}

/// A node gets a name, moves to a machine with another IP address, and its name follows. Its peers reach it there
/// without a restart.
#[test]
fn a_machine_moved() {
    let mut cluster = cluster("moved", &ClusterOptions { links: vec![LinkKind::Tcp], ..stable() });
    let (ids, moved) = (cluster.ids(), NodeId(3));
    // The nodes see this file as /etc/hosts.
    let hosts = cluster.directory().join("hosts");
    let resolve_to = |ip: &str| fs::write(&hosts, format!("127.0.0.1 localhost\n{ip} node3.example\n")).unwrap();
    resolve_to("127.0.0.1");
    let with_hosts = cluster.directory().join("plimsoll");
    let mount = r#"mount --bind "$1" /etc/hosts && shift && exec "$@""#;
    let unshare = format!("unshare --user --map-root-user --mount sh -c '{mount}' sh '{}'", hosts.display());
    fs::write(&with_hosts, format!("#!/bin/sh\nexec {unshare} '{}' \"$@\"\n", cluster.program().display())).unwrap();
    fs::set_permissions(&with_hosts, fs::Permissions::from_mode(0o755)).unwrap();
    if require_success("user and mount namespaces", Command::new(&with_hosts).arg("--version")).is_none() {
        return;
    }
    cluster.set_program(&with_hosts);
    cluster.start_all().unwrap();
    let mut ledger = Ledger::open(&cluster, 0);
    ledger.load(4, |ledger| ledger.acknowledged.len() >= 100);

    // The client is outside the namespace, so the client address stays.
    let name = format!("node3.example:{}", cluster.config(moved).members[2].peer.port());
    for &id in &ids {
        cluster.reconfigure(id, |config| config.members[2].peer = name.parse().unwrap()).unwrap();
        for command in documented_commands("Upgrade steps").filter(|command| !command.starts_with("apt install ")) {
            follow(&mut cluster, &mut ledger, id, command);
        }
    }
    for command in documented_commands("Moved machine") {
        match command.split(' ').next().unwrap() {
            "rsync" => {
                let (data, old) = (&cluster.config(moved).data_dir, cluster.directory().join("old-machine"));
                fs::rename(data, &old).unwrap();
                assert_done(&Command::new("cp").arg("-a").args([&old, data]).output().unwrap());
                resolve_to("127.0.0.33");
            }
            // All nodes have the same user here.
            "chown" => {}
            _ => follow(&mut cluster, &mut ledger, moved, command),
        }
    }
    ledger.load(4, |ledger| ledger.acknowledged.len() >= 200);
    ledger.await_outcomes();
    assert!(ledger.check(&cluster, &ids) >= 200, "the moved node has everything");
}

#[test]
fn node_waits_until_its_own_name_resolves() {
    let (mut cluster, one) = (cluster("own-name", &ClusterOptions { nodes: 1, ..small() }), NodeId(1));
    cluster.reconfigure(one, |config| config.members[0].client = "node1.invalid:7200".parse().unwrap()).unwrap();
    cluster.start(one).unwrap();
    wait_for_nodes(&cluster, "node 1 waits", || cluster.log(one).contains("Waiting until this machine has"));
}
