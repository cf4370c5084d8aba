//! One verdict for `status`, the page, `/health/ready` and the metrics, on clusters with real faults.

use std::fs;
use std::process::{Command, Output};
use std::time::Duration;

use plimsoll::client::{Client, Submit, SubmitOutcome};
use plimsoll::config::LinkKind;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::{NodeId, ShardId};
use serde_json::{Value, json};

use crate::metrics::get;
use crate::proxy::Proxies;
use crate::{assert_done, binary, cluster, stable, wait_for};

const NODE_1: NodeId = NodeId(1);
const NODE_3: NodeId = NodeId(3);

pub(crate) fn started(name: &str, shape: ClusterOptions) -> Cluster {
    let mut cluster = cluster(name, &ClusterOptions { admin: true, sealed: false, ..shape });
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    cluster
}

pub(crate) fn run(cluster: &Cluster, arguments: &[&str]) -> Output {
    Command::new(binary()).args(arguments).arg("--config").arg(cluster.config_path(NODE_1)).output().unwrap()
}

/// Waits until `status` finds exactly these problems at these nodes. Returns its exit code and its JSON.
#[track_caller]
pub(crate) fn await_findings(cluster: &Cluster, expected: &[(&str, &[u32])]) -> (Option<i32>, Value) {
    let mut last = (None, Value::Null);
    wait_for(format!("status finds {expected:?}"), || {
        let output = run(cluster, &["status", "--json"]);
        last = (output.status.code(), serde_json::from_slice(&output.stdout).unwrap_or_default());
        let findings = last.1["findings"].as_array().into_iter().flatten();
        let found: Vec<Value> = findings.map(|finding| json!([finding["problem"], finding["nodes"]])).collect();
        println!("{:?} {found:?}", last.0);
        !last.1.is_null() && json!(found) == json!(expected)
    });
    last
}

/// Waits until a page of a node has this status and contains this text.
#[track_caller]
pub(crate) fn await_page(cluster: &Cluster, node: NodeId, path: &str, status: u16, text: &str) {
    wait_for(format!("{path} of node {node} answers {status} with {text}"), || {
        let (found, _, body) = get(cluster, node, path);
        found == status && body.contains(text)
    });
}

pub(crate) fn submit(client: &mut Client, payload: &[u8]) -> SubmitOutcome {
    client.submit(Submit::new(ShardId(0), payload)).unwrap();
    let mut ends = Vec::new();
    while ends.is_empty() {
        client.poll(Duration::from_millis(100), &mut ends);
    }
    ends[0].outcome
}

#[test]
fn node_that_has_lost_its_disk_is_reported_everywhere_until_it_is_replaced() {
    let mut cluster = started("health-lost-disk", stable());
    let (code, status) = await_findings(&cluster, &[]);
    assert_eq!((code, &status["is_well"], &status["spare_voters"]), (Some(0), &json!(true), &json!(1)), "{status}");
    await_page(&cluster, NODE_1, "/metrics", 200, "\nplimsoll_health_well 1\n");
    // The peers remember the directory once an entry has committed with its help.
    assert_done(&run(&cluster, &["transfer", "--shard", "0", "--to", "3"]));
    assert_done(&run(&cluster, &["transfer", "--shard", "0", "--to", "1"]));
    assert!(submit(&mut Client::connect(cluster.client_options()).unwrap(), b"kept").is_committed());

    cluster.kill(NODE_3).unwrap();
    fs::remove_dir_all(&cluster.config(NODE_3).data_dir).unwrap();
    cluster.start(NODE_3).unwrap();
    let (code, status) = await_findings(&cluster, &[("other_directory", &[3]), ("no_spare", &[])]);
    assert_eq!((code, &status["is_well"], &status["spare_voters"]), (Some(0), &json!(false), &json!(0)), "{status}");
    await_page(&cluster, NODE_1, "/health/ready", 200, "warning: lane 0: node 3 runs on another data directory");
    await_page(&cluster, NODE_1, "/overview.json", 200, "node 3 runs on another data directory");
    let sample = r#"plimsoll_health_problem{lane="0",problem="other_directory",effect="node_outage",member="3"} 1"#;
    await_page(&cluster, NODE_1, "/metrics", 200, sample);
    await_page(&cluster, NODE_3, "/metrics", 200, "\nplimsoll_health_ready 0\n");
    await_page(&cluster, NODE_3, "/health/ready", 503, "node 3 is no member");
    assert_done(&run(&cluster, &["members", "replace", "3"]));
    assert_eq!(await_findings(&cluster, &[]).1["is_well"], true);
    await_page(&cluster, NODE_3, "/health/ready", 200, "ok\n");
}

#[test]
fn removed_node_is_not_ready_and_two_voters_are_not_well() {
    let cluster = started("health-removed", stable());
    assert_done(&run(&cluster, &["members", "set", "1", "2"]));
    assert_eq!(await_findings(&cluster, &[("no_member", &[3]), ("no_spare", &[])]).0, Some(0));
    await_page(&cluster, NODE_3, "/health/ready", 503, "node 3 is no member");
    await_page(&cluster, NODE_3, "/metrics", 200, "\nplimsoll_shards_without_leader{lane=\"0\"} 1\n");
    await_page(&cluster, NODE_1, "/health/ready", 200, "ok\n");
}

#[test]
fn full_log_is_an_outage_until_entries_are_released() {
    let cluster = started("health-full", ClusterOptions { nodes: 1, segment_mib: 8, capacity_mib: 32, ..stable() });
    let (code, status) = await_findings(&cluster, &[]);
    assert!(status["verdict"].as_str().unwrap().starts_with("records commit, without redundancy"), "{status}");
    assert_eq!((code, &status["is_well"]), (Some(0), &json!(false)));

    let mut client = Client::connect(cluster.client_options()).unwrap();
    for payload in [&[7; 256 << 10][..], &[7; 1000]] {
        while submit(&mut client, payload) != SubmitOutcome::LogFull {}
    }
    let (code, status) = await_findings(&cluster, &[("no_room", &[]), ("log_full", &[1]), ("log_filling", &[1])]);
    assert!(code == Some(1) && status["verdict"].as_str().unwrap().starts_with("records cannot commit"), "{status}");
    await_page(&cluster, NODE_1, "/health/ready", 503, "the leader's log is full");
    assert_eq!(run(&cluster, &["top", "--count", "1"]).status.code(), Some(1));

    let last = status["shards"][0]["commit"].to_string();
    assert_done(&run(&cluster, &["release", "--shard", "0", "--through", &last]));
    assert_eq!(await_findings(&cluster, &[]).0, Some(0));
    await_page(&cluster, NODE_1, "/health/ready", 200, "ok\n");
}

#[test]
fn client_that_reaches_only_one_node_claims_no_outage() {
    let mut cluster = cluster("health-reach", &ClusterOptions { admin: true, sealed: false, ..stable() });
    crate::join_and_stop(&mut cluster);
    // Each node reports the HTTP servers of the others, which are no nodes to a client.
    let servers: Vec<_> = cluster.ids().into_iter().map(|node| cluster.config(node).admin.listen.unwrap()).collect();
    for node in cluster.ids() {
        let misled = cluster.reconfigure(node, |config| {
            for member in config.members.iter_mut().filter(|member| member.id != node.0) {
                member.client = servers[member.id as usize - 1].into();
            }
        });
        misled.unwrap();
    }
    cluster.start_all().unwrap();
    for reached in cluster.ids() {
        let member = format!("{reached}={}", cluster.config(reached).own_member().unwrap().client);
        wait_for("the one node vouches for the commits", || {
            let mut status = Command::new(binary());
            status.args(["status", "--timeout", "1", "--members", &member]);
            let output = status.args(["--cluster", &cluster.config(reached).cluster]).output().unwrap();
            let printed = String::from_utf8_lossy(&output.stdout);
            assert!(!printed.contains("cannot commit"), "{printed}");
            output.status.success() && printed.starts_with("records commit, with problems: 1 of 3 nodes answer")
        });
    }
}

#[test]
fn preferred_link_that_fails_is_reported_until_it_is_back() {
    let links = vec![LinkKind::Udp, LinkKind::Tcp];
    let mut cluster = cluster("health-fallback", &ClusterOptions { admin: true, sealed: false, links, ..stable() });
    let proxies = Proxies::between(&mut cluster);
    cluster.start_all().unwrap();
    await_findings(&cluster, &[]);
    proxies.cut_datagrams(true);
    let (code, status) = await_findings(&cluster, &[("fallback_link", &[1, 2, 3])]);
    assert_eq!((code, &status["is_well"]), (Some(0), &json!(false)), "{status}");
    assert!(status["problems"].to_string().contains("node 3 is not reached over the preferred link udp,"), "{status}");
    let sample = r#"plimsoll_health_problem{lane="0",problem="fallback_link",effect="warning",member="1"} 1"#;
    await_page(&cluster, NODE_1, "/metrics", 200, sample);
    proxies.cut_datagrams(false);
    await_findings(&cluster, &[]);
}

#[test]
fn preferred_link_that_a_machine_lacks_is_reported() {
    let links = vec![LinkKind::Tcp];
    let mut cluster = cluster("health-no-rdma", &ClusterOptions { admin: true, sealed: false, links, ..stable() });
    let prefers_rdma = cluster.reconfigure(NODE_3, |config| {
        config.links = vec![LinkKind::Rdma, LinkKind::Tcp];
        config.security.insecure = true;
        config.rdma.device = Some("absent".to_owned());
    });
    prefers_rdma.unwrap();
    cluster.start_all().unwrap();
    let (_, status) = await_findings(&cluster, &[("fallback_link", &[3])]);
    assert!(status["problems"].to_string().contains("node 3 is not reached over the preferred link rdma,"), "{status}");
    await_page(&cluster, NODE_3, "/health/ready", 200, "warning: lane 0: node 3 is not reached over the preferred");
    await_page(&cluster, NODE_3, "/metrics", 200, r#"plimsoll_link_taken{lane="0",peer="1",link="rdma"} 0"#);
}

#[test]
fn drain_offers_no_shard_to_a_node_that_answers_but_cannot_lead() {
    let mut cluster = cluster("health-drain", &ClusterOptions { shards: 4, ..stable() });
    let proxies = Proxies::between(&mut cluster);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    for shard in ["0", "1", "2", "3"] {
        wait_for("node 1 leads", || run(&cluster, &["transfer", "--shard", shard, "--to", "1"]).status.success());
    }
    proxies.cut(NODE_3);
    wait_for("all shards miss node 3", || {
        let status: Value = serde_json::from_slice(&run(&cluster, &["status", "--json"]).stdout).unwrap_or_default();
        status["findings"][0] == json!({ "problem": "unheard", "effect": "warning", "nodes": [3], "shards": 4 })
    });
    wait_for("node 1 is drained", || {
        let output = run(&cluster, &["transfer", "--all-from", "1"]);
        assert!(!String::from_utf8_lossy(&output.stderr).contains("node 3 cannot take over"), "{output:?}");
        output.status.success()
    });
}
