//! A node that cannot start reports one clear error, exits with 2 and changes nothing on disk.

use std::fs;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::Path;
use std::process::{Command, Output};

use plimsoll::config::{LinkKind, Member, MemberRole};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::{Index, NodeId, ShardId};

use crate::{PATIENCE, binary, cluster, small};

fn run(config: &Path) -> Output {
    Command::new(binary()).args(["node", "--config"]).arg(config).output().unwrap()
}

/// Runs node 1 of the cluster, which must fail to start, and returns its error.
fn start_error(cluster: &Cluster) -> String {
    let output = run(cluster.config_path(NodeId(1)));
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(2), "{error}");
    assert_eq!(error.lines().count(), 1, "more than one line:\n{error}");
    error
}

/// Returns every path below `directory`, with the files' contents.
fn contents(directory: &Path) -> Vec<(String, Vec<u8>)> {
    let mut found = Vec::new();
    let Ok(entries) = fs::read_dir(directory) else { return found };
    for entry in entries.map(Result::unwrap) {
        let path = entry.path();
        if path.is_dir() {
            found.push((path.display().to_string(), Vec::new()));
            found.extend(contents(&path));
        } else {
            found.push((path.display().to_string(), fs::read(&path).unwrap()));
        }
    }
    found.sort();
    found
}

fn one_node() -> ClusterOptions {
    ClusterOptions { nodes: 1, ..small() }
}

#[test]
fn node_does_not_start_if_a_port_is_in_use() {
    type Port = fn(&plimsoll::config::Member) -> SocketAddr;
    let in_use = |port: Port| {
        let cluster = cluster("port", &one_node());
        let config = cluster.config(NodeId(1));
        let address = port(config.own_member().unwrap());
        // Binds the port for TCP and UDP. The node may report either.
        let _taken = (TcpListener::bind(address).unwrap(), UdpSocket::bind(address).unwrap());
        let error = start_error(&cluster);
        assert!(error.contains(&address.to_string()) && error.contains("in use"), "{error}");
        assert!(!config.data_dir.exists(), "the data directory was created");
    };
    // With DPDK alone no socket uses a member's address: the frames go through DPDK's ports.
    let links = cluster("links", &one_node()).config(NodeId(1)).links.clone();
    let has_sockets = links.iter().any(|&kind| kind != LinkKind::Dpdk);
    // In parallel, because the node first waits for the port to become free.
    std::thread::scope(|scope| {
        scope.spawn(|| in_use(|me| me.client.socket_addr().unwrap()));
        if has_sockets {
            in_use(|me| me.peer.socket_addr().unwrap());
        }
    });
}

#[test]
fn node_does_not_start_on_a_directory_in_use() {
    let mut first = cluster("held", &one_node());
    first.start_all().unwrap();
    first.await_leaders().unwrap();
    let mut second = cluster("holder", &one_node());
    let held = first.config(NodeId(1)).clone();
    second
        .reconfigure(NodeId(1), |config| {
            config.cluster = held.cluster.clone();
            config.data_dir = held.data_dir.clone();
        })
        .unwrap();
    let error = start_error(&second);
    assert!(error.contains("held by another node"), "{error}");
    let pid = first.pid(NodeId(1)).unwrap().to_string();
    assert!(error.contains(&pid), "the error does not name the other process, {pid}: {error}");
}

#[test]
fn node_does_not_start_on_a_directory_of_another_identity() {
    let mut cluster = cluster("foreign", &one_node());
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    cluster.kill(NodeId(1)).unwrap();
    let original = cluster.config(NodeId(1)).clone();
    let before = contents(&original.data_dir);
    assert!(before.len() >= 3, "the directory lacks a log or an identity");
    type Change = fn(&mut plimsoll::node::Config);
    let wrong: [(&str, Change); 4] = [
        ("cluster", |config| config.cluster = "another".into()),
        ("node", |config| {
            config.node = 7;
            config.members[0].id = 7;
        }),
        ("shards", |config| config.shards = 3),
        ("engine.streams = false, but the configuration says true", |config| config.engine.streams = true),
    ];
    for (word, change) in wrong {
        cluster.reconfigure(NodeId(1), change).unwrap();
        let error = start_error(&cluster);
        assert!(error.contains("is not this node's") && error.contains(word), "{error}");
        assert_eq!(contents(&original.data_dir), before, "the data directory was changed");
        cluster.reconfigure(NodeId(1), |config| *config = original.clone()).unwrap();
    }
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
}

/// Otherwise nodes with different tables could elect a leader each.
#[test]
fn member_tables_do_not_change_the_voters() {
    let mut cluster = cluster("tables", &one_node());
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    cluster.kill(NodeId(1)).unwrap();
    let add_others = |config: &mut plimsoll::node::Config| {
        // One node alone has no port for DPDK.
        config.links = vec![LinkKind::Tcp];
        for id in [2, 3] {
            let (peer, client) = (format!("127.0.0.1:{id}"), format!("127.0.0.1:1{id}"));
            config.members.push(Member {
                id,
                peer: peer.parse().unwrap(),
                client: client.parse().unwrap(),
                kafka: None,
                role: MemberRole::Voter,
            });
        }
    };
    cluster.reconfigure(NodeId(1), add_others).unwrap();
    cluster.start_all().unwrap();
    assert_eq!(cluster.await_leaders().unwrap(), [NodeId(1)], "it still decides alone");
}

#[test]
fn node_rejects_a_foreign_directory() {
    let cluster = cluster("stranger", &one_node());
    let path = &cluster.config(NodeId(1)).data_dir;
    fs::create_dir(path).unwrap();
    fs::write(path.join("thesis.txt"), "three years of work").unwrap();
    let before = contents(path);
    let error = start_error(&cluster);
    assert!(error.contains("thesis.txt"), "{error}");
    assert_eq!(contents(path), before, "the data directory was changed");
}

#[test]
fn node_does_not_start_with_an_invalid_configuration() {
    let mut cluster = cluster("config", &one_node());
    cluster.reconfigure(NodeId(1), |config| config.raft.heartbeat_ms = config.raft.election_timeout_ms).unwrap();
    let error = start_error(&cluster);
    assert!(error.contains("heartbeat_ms"), "{error}");
    let path = cluster.config_path(NodeId(1)).to_owned();
    let text = fs::read_to_string(&path).unwrap();
    fs::write(&path, format!("colour = \"blue\"\n{text}")).unwrap();
    let error = start_error(&cluster);
    assert!(error.contains("colour"), "{error}");
    assert!(!cluster.config(NodeId(1)).data_dir.exists(), "the data directory was created");
}

#[test]
fn node_that_lost_its_data_does_not_count() {
    // A member whose directory was wiped has an empty log and no votes. If accepted, it could help to elect a leader
    // that lacks acknowledged records. The members name its former directory.
    let mut cluster = cluster("wiped", &small());
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let wiped = cluster.ids().into_iter().find(|&id| id != leader).unwrap();
    // This node has committed an entry, so it is connected, and further commits may count on its disk.
    let mut ledger = crate::ledger::Ledger::open(&cluster, 0);
    let mut client = plimsoll::client::Client::connect(cluster.client_options()).unwrap();
    while client.status(wiped, ShardId(0), PATIENCE).unwrap().commit < Index(1) {}
    ledger.load(4, |ledger| ledger.acknowledged.len() >= 50);
    cluster.kill(wiped).unwrap();
    fs::remove_dir_all(&cluster.config(wiped).data_dir).unwrap();
    cluster.start(wiped).unwrap();
    crate::health::await_findings(&cluster, &[("other_directory", &[wiped.0]), ("no_spare", &[])]);
    ledger.load(4, |ledger| ledger.acknowledged.len() >= 100);
    let status = client.status(wiped, ShardId(0), PATIENCE).unwrap();
    assert_eq!(status.commit.0, 0);
}
