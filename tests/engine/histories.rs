//! Clusters that are founded anew, restored or imported. Earlier positions mean nothing in the new history.

use std::path::PathBuf;
use std::process::Command;

use plimsoll::client::ring::EngineStream;
use plimsoll::client::{ClientOptions, Submit};
use plimsoll::node::Node;

use crate::nodes::{cluster_with_sockets, small};
use crate::support::{wait_for, wait_for_some};
use crate::*;

fn with_socket(name: &str, nodes: u32) -> Cluster {
    let shape = ClusterOptions { nodes, segment_mib: 8, capacity_mib: 32, ..ClusterOptions::default() };
    cluster_with_sockets(name, shape)
}

/// Starts the first node of a new cluster, and follows its shard.
fn follow_first_node(name: &str, nodes: u32) -> (Cluster, EngineStream) {
    let mut cluster = with_socket(name, nodes);
    cluster.start(NODE).unwrap();
    let ring = wait_for_some("the node", || Attachment::connect(socket(&cluster), options(&cluster, 8)).ok());
    let mut stream = EngineStream::new(ring);
    stream.follow(Index(1));
    (cluster, stream)
}

/// Commits and reads a record, and waits until the node has answered the question about its history.
fn read_record(cluster: &mut Cluster, stream: &mut EngineStream) {
    cluster.await_leaders().unwrap();
    let mut client = Client::connect(ClientOptions { deadline: PATIENCE, ..cluster.client_options() }).unwrap();
    client.submit(Submit::new(SHARD, b"record")).unwrap();
    wait_for("the record", || {
        client.poll(Duration::ZERO, &mut Vec::new());
        stream.poll(drop);
        stream.next_item().unwrap().is_some()
    });
    // A follower may state its history a heartbeat after its first record.
    wait_for("only the next read is unanswered", || {
        stream.poll(drop);
        while stream.next_item().unwrap().is_some() {}
        // This call requests the next records, and takes no reply.
        stream.wait(Duration::ZERO);
        stream.attachment().outstanding() == 1
    });
}

/// Founds the cluster anew, and asserts that the stream does not attach to it.
fn assert_new_history_is_refused(cluster: &mut Cluster, stream: &mut EngineStream) {
    replace_data(cluster, |config| Node::create_empty(config, false).unwrap());
    cluster.start_all().unwrap();
    wait_for("the refusal", || {
        let attached = stream.reattach();
        assert!(!matches!(attached, Ok(true)), "the stream continues in another history");
        attached.is_err_and(|error| error.to_string().contains("founded anew"))
    });
}

#[test]
fn stream_keeps_its_history_when_it_moves_to_another_index() {
    let (mut cluster, mut stream) = follow_first_node("history-moved", 1);
    read_record(&mut cluster, &mut stream);
    assert_eq!(stream.watermark(), plimsoll::types::Stamp::ZERO, "only the reads bind the stream to its history");
    stream.follow(Index(3));
    assert_new_history_is_refused(&mut cluster, &mut stream);
}

#[test]
fn stream_that_attaches_before_the_founding_learns_its_history() {
    let (mut cluster, mut stream) = follow_first_node("history-early", 2);
    cluster.start(NodeId(2)).unwrap();
    read_record(&mut cluster, &mut stream);
    assert_new_history_is_refused(&mut cluster, &mut stream);
}

/// Stops all nodes, empties their data directories, and founds a cluster on the first node.
fn replace_data(cluster: &mut Cluster, fill: impl Fn(&Config)) {
    for node in cluster.ids() {
        if cluster.pid(node).is_some() {
            cluster.kill(node).unwrap();
        }
        let _ = std::fs::remove_dir_all(&cluster.config(node).data_dir);
    }
    fill(cluster.config(NODE));
}

/// Returns a cluster of three nodes that have not started, and a backup of another cluster with one record.
fn with_backup(name: &str) -> (Cluster, PathBuf) {
    let (mut source, mut stream) = follow_first_node(&format!("{name}-source"), 1);
    read_record(&mut source, &mut stream);
    let cluster = with_socket(name, 3);
    let backup = cluster.directory().join("backup");
    let mut command = Command::new(source.program());
    let output = command.arg("backup").arg(&backup).arg("--config").arg(source.config_path(NODE)).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    (cluster, backup)
}

/// Makes a cluster twice from the same data. All nodes must learn each id.
fn assert_each_attempt_has_its_founding(cluster: &mut Cluster, fill: impl Fn(&Config)) {
    let founding_of = |cluster: &Cluster, node| {
        wait_for_some("the founding", || {
            let mut client = Client::connect(cluster.client_options()).ok()?;
            client.status(node, SHARD, PATIENCE).ok()?;
            client.founding(node)
        })
    };
    let mut foundings = Vec::new();
    for _ in 0..2 {
        replace_data(cluster, &fill);
        cluster.start_all().unwrap();
        let founding = founding_of(cluster, NODE);
        assert_eq!([2, 3].map(|node| founding_of(cluster, NodeId(node))), [founding; 2]);
        foundings.push(founding);
    }
    assert_ne!(foundings[0], foundings[1]);
}

#[test]
fn each_restore_of_one_backup_has_its_own_founding() {
    let (mut cluster, backup) = with_backup("history-restores");
    assert_each_attempt_has_its_founding(&mut cluster, |config| {
        Node::restore(&backup, config, false).unwrap();
    });
}

#[test]
fn running_client_uses_no_node_of_a_repeated_restore() {
    let (mut cluster, backup) = with_backup("history-running-client");
    let restore = |config: &Config| drop(Node::restore(&backup, config, false).unwrap());
    replace_data(&mut cluster, restore);
    cluster.start_all().unwrap();
    let mut client = wait_for_some("a node", || Client::connect(cluster.client_options()).ok());
    wait_for("the founding", || client.status(NODE, SHARD, PATIENCE).is_ok() && client.founding(NODE).is_some());
    replace_data(&mut cluster, restore);
    cluster.start_all().unwrap();
    wait_for("the refusal", || {
        let status = client.status(NODE, SHARD, Duration::from_secs(1));
        assert!(!status.as_ref().is_ok_and(|status| status.leader.is_some()), "{status:?}");
        status.is_err_and(|error| error.to_string().contains("this client has used founding"))
    });
}

#[test]
fn each_import_of_the_same_files_has_its_own_founding() {
    let mut cluster = with_streams("history-imports", ClusterOptions { segment_mib: 8, capacity_mib: 32, ..small() });
    let database = cluster.directory().join("database");
    std::fs::create_dir(&database).unwrap();
    std::fs::write(database.join("table"), "rows").unwrap();
    assert_each_attempt_has_its_founding(&mut cluster, |config| {
        Node::import(&database, config, false).unwrap();
    });
}

#[test]
fn readers_get_no_restored_record_before_the_members_have_joined() {
    let (mut cluster, backup) = with_backup("history-unknown");
    replace_data(&mut cluster, |config| drop(Node::restore(&backup, config, false).unwrap()));
    cluster.start(NODE).unwrap();
    let ring = wait_for_some("the node", || Attachment::connect(socket(&cluster), options(&cluster, 8)).ok());
    let mut stream = EngineStream::new(ring);
    stream.follow(Index(1));
    let mut has_record = || {
        stream.poll(drop);
        stream.next_item().unwrap().is_some()
    };
    let mut client = Client::connect(cluster.client_options()).unwrap();
    wait_for("the founder's first commit", || {
        assert!(!has_record());
        cluster.log(NODE).contains("leads term") && client.status(NODE, SHARD, PATIENCE).is_ok()
    });
    assert!(!has_record());
    cluster.start_all().unwrap();
    wait_for("the record", has_record);
}
