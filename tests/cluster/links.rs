//! Several links between the same nodes: nodes use the preferred link, leave it when it fails, and return to it.

use std::process::Command;
use std::time::{Duration, Instant};

use plimsoll::config::LinkKind;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::NodeId;

use crate::ledger::Ledger;
use crate::proxy::Proxies;
use crate::{PATIENCE, cluster, small, support, turn, wait_for};

fn shape_with(links: &[LinkKind]) -> ClusterOptions {
    ClusterOptions { links: links.to_vec(), ..small() }
}

/// Returns whether the last message of a node about its links to a peer says that it uses `link`. The messages before
/// it depend on which link came up first, and on whether the machine has stalled.
pub(crate) fn uses_link(cluster: &Cluster, node: NodeId, peer: NodeId, link: LinkKind) -> bool {
    let (log, subject) = (cluster.log(node), format!("] node {peer}: "));
    let is_choice =
        |line: &&str| line.contains(&subject) && (line.contains("using ") || line.contains("no link is up"));
    log.lines().rfind(is_choice).is_some_and(|line| line.contains(&format!("using {link}")))
}

/// Submits records until all nodes use `link` for all their peers.
fn load_until(cluster: &Cluster, ledger: &mut Ledger, link: LinkKind) {
    let (ids, until) = (cluster.ids(), Instant::now() + PATIENCE);
    ledger.load(8, |_| {
        let is_used = |node: &NodeId| ids.iter().all(|peer| peer == node || uses_link(cluster, *node, *peer, link));
        let is_done = ids.iter().all(is_used);
        assert!(is_done || Instant::now() < until, "not all nodes use {link}{}", cluster.all_log_tails());
        is_done
    });
}

#[test]
fn nodes_fail_over_to_the_second_link_and_back() {
    let _turn = turn();
    let mut cluster = cluster("links", &shape_with(&[LinkKind::Udp, LinkKind::Tcp]));
    let proxies = Proxies::between(&mut cluster);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::open(&cluster, 0);
    load_until(&cluster, &mut ledger, LinkKind::Udp);
    let acknowledged = ledger.acknowledged.len();

    proxies.cut_datagrams(true);
    load_until(&cluster, &mut ledger, LinkKind::Tcp);
    let on_tcp = ledger.acknowledged.len();
    ledger.load(8, |ledger| ledger.acknowledged.len() >= on_tcp + 200);

    proxies.cut_datagrams(false);
    load_until(&cluster, &mut ledger, LinkKind::Udp);
    let again = ledger.acknowledged.len();
    ledger.load(8, |ledger| ledger.acknowledged.len() >= again + 200);
    ledger.await_outcomes();
    assert!(acknowledged <= on_tcp && on_tcp + 200 <= again && again + 200 <= ledger.acknowledged.len());
    assert!(ledger.rejected.is_empty(), "{:?}", ledger.rejected);
    let ids = cluster.ids();
    ledger.check(&cluster, &ids);
}

#[test]
fn commits_continue_with_lost_duplicated_and_late_datagrams() {
    let _turn = turn();
    let mut cluster = cluster("unkind", &shape_with(&[LinkKind::Udp]));
    let proxies = Proxies::between(&mut cluster);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::open(&cluster, 0);
    let mut before = 0;
    for percent in [1, 5, 30] {
        proxies.set_fault_permille(10 * percent);
        let until = Instant::now() + Duration::from_secs(3);
        let wanted = ledger.acknowledged.len() + 300;
        let deadline = Instant::now() + 3 * PATIENCE;
        ledger.load(16, |ledger| {
            let enough = ledger.acknowledged.len() >= wanted;
            let has = ledger.acknowledged.len();
            assert!(Instant::now() < deadline, "{percent} %: {has} of {wanted}{}", cluster.all_log_tails());
            enough && Instant::now() >= until
        });
        let faulted = proxies.faulted_datagrams();
        assert!(faulted >= before + 20, "{percent} %: only {} datagrams were faulted", faulted - before);
        before = faulted;
    }
    proxies.set_fault_permille(0);
    ledger.await_outcomes();
    let ids = cluster.ids();
    ledger.check(&cluster, &ids);
}

#[test]
fn missing_links_are_reported_and_the_next_one_is_used() {
    let missing =
        [cfg!(not(feature = "rdma")).then_some(LinkKind::Rdma), cfg!(not(feature = "dpdk")).then_some(LinkKind::Dpdk)];
    let missing: Vec<LinkKind> = missing.into_iter().flatten().collect();
    let mut cluster = cluster("absent", &shape_with(&[&missing[..], &[LinkKind::Udp]].concat()));
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let log = cluster.log(NodeId(1));
    for absent in missing {
        let line = format!("no link over {absent}: ");
        assert_eq!(log.matches(&line).count(), 1, "{log}");
    }
    let mut ledger = Ledger::open(&cluster, 0);
    ledger.load(8, |ledger| ledger.acknowledged.len() >= 200);
    ledger.await_outcomes();
    let ids = cluster.ids();
    ledger.check(&cluster, &ids);
}

#[test]
#[cfg(not(feature = "dpdk"))]
fn node_without_any_configured_link_does_not_start() {
    let mut cluster = cluster("none", &shape_with(&[LinkKind::Dpdk]));
    cluster.start(NodeId(1)).unwrap();
    let status = cluster.wait(NodeId(1)).unwrap();
    assert!(!status.success());
    let log = cluster.log(NodeId(1));
    assert!(log.contains("none of the configured links (dpdk) is available"), "{log}");
}

#[test]
fn sockets_to_peers_have_the_configured_dscp() {
    if !support::has_program("ss") {
        return;
    }
    let tune = |config: &mut plimsoll::node::Config| (config.tcp.dscp, config.udp.dscp) = (46, 26);
    let mut cluster = cluster("dscp", &ClusterOptions { tune, ..shape_with(&[LinkKind::Udp, LinkKind::Tcp]) });
    cluster.start_all().unwrap();
    let port = cluster.config(NodeId(3)).own_member().unwrap().peer.port();
    let marked = |protocol, class| {
        let ends = format!("sport = :{port} or dport = :{port}");
        let sockets = Command::new("ss").args(["--all", "--tos", protocol, &ends]).output().unwrap();
        String::from_utf8_lossy(&sockets.stdout).matches(class).count()
    };
    // Both ends of two connections. UDP also has the shared socket of node 3.
    wait_for("the sockets are marked", || marked("--tcp", "tos:0xb8") == 4 && marked("--udp", "tos:0x68") == 5);
}
