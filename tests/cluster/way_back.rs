//! The hold on the way back that lies in the data directory.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::process::Output;

use plimsoll::client::{Writer, WriterError};
use plimsoll::config::CompatibleRelease;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::node::{Node, hold_way_back, unhold_way_back};
use plimsoll::types::{NodeId, ShardId};
use serde_json::{Value, json};

use crate::health::{run, started};
use crate::support::skip;
use crate::survivors::{self, printed};
use crate::{assert_done, cluster, stable, wait_for};

const ONE: NodeId = NodeId(1);

fn single() -> ClusterOptions {
    ClusterOptions { nodes: 1, ..stable() }
}

#[track_caller]
fn assert_says(output: &Output, code: i32, text: &str) {
    let said = printed(output, code);
    assert!(said.contains(text), "{said}");
}

fn restart(cluster: &mut Cluster, node: NodeId) {
    cluster.kill(node).unwrap();
    cluster.start(node).unwrap();
    cluster.await_leaders().unwrap();
}

fn open_writer(cluster: &Cluster) -> Result<(), WriterError> {
    Writer::open(cluster.client_options(), ShardId(0)).map(drop)
}

/// Waits until `status` hears all nodes, and returns the release that is held and the nodes that lack a hold.
fn hold_in_status(cluster: &Cluster) -> Value {
    let mut way_back = Value::Null;
    wait_for("all nodes answer", || {
        let status: Value = serde_json::from_slice(&run(cluster, &["status", "--json"]).stdout).unwrap_or_default();
        way_back = status["way_back"].clone();
        way_back["is_known"] == true
    });
    json!([way_back["held_for"], way_back["without_hold"]])
}

#[test]
fn hold_lasts_through_restarts_until_it_is_removed() {
    let mut cluster = started("hold", single());
    let configuration = fs::read(cluster.config_path(ONE)).unwrap();
    assert_says(&run(&cluster, &["doctor"]), 0, "not held");
    assert_says(&run(&cluster, &["way-back", "hold", "0.1.1"]), 0, "from its next start on");
    assert_says(&run(&cluster, &["doctor"]), 0, "holds it for release 0.1.1");
    assert_eq!(hold_in_status(&cluster), json!([null, []]), "the running node has no hold");
    for _ in 0..2 {
        restart(&mut cluster, ONE);
        assert_eq!(open_writer(&cluster), Err(WriterError::EarlierRelease { node: ONE }));
        assert_eq!(hold_in_status(&cluster), json!(["0.1.1", []]));
    }
    assert_eq!(fs::read(cluster.config_path(ONE)).unwrap(), configuration);

    assert_says(&run(&cluster, &["way-back", "unhold"]), 0, "may begin formats");
    assert_says(&run(&cluster, &["way-back", "unhold"]), 0, "has no hold");
    restart(&mut cluster, ONE);
    assert_eq!(open_writer(&cluster), Ok(()));
    assert_eq!(hold_in_status(&cluster), json!([null, []]));
}

#[test]
fn status_names_the_nodes_without_a_hold_and_one_hold_refuses_writers() {
    let mut cluster = started("one-hold", stable());
    let two = NodeId(2);
    assert_done(&survivors::run(&cluster, two, &["way-back", "hold", "0.1.1"], ""));
    restart(&mut cluster, two);
    assert_done(&run(&cluster, &["wait"]));
    assert_eq!(hold_in_status(&cluster), json!([null, [1, 3]]));
    assert_says(&run(&cluster, &["status"]), 0, "for now; nodes 1, 3 have no hold");
    assert_done(&run(&cluster, &["transfer", "--shard", "0", "--to", "1"]));
    assert_eq!(open_writer(&cluster), Err(WriterError::EarlierRelease { node: two }));
}

#[test]
fn earlier_of_key_and_file_counts() {
    let mut cluster = started("key-and-hold", single());
    for (key, file) in [(CompatibleRelease::V0_1_2, "0.1.1"), (CompatibleRelease::V0_1_1, "0.1.2")] {
        cluster.reconfigure(ONE, |config| config.compatible_with = Some(key)).unwrap();
        assert_done(&run(&cluster, &["way-back", "hold", file]));
        restart(&mut cluster, ONE);
        assert_eq!(hold_in_status(&cluster), json!(["0.1.1", []]));
    }
    assert_says(&run(&cluster, &["doctor"]), 0, "run `plimsoll way-back hold 0.1.1`, and remove the key");
    assert_says(&run(&cluster, &["way-back", "unhold"]), 2, "still holds the way back with compatible_with");
}

#[test]
fn key_for_the_last_release_allows_writers() {
    let mut cluster = cluster("last-key", &single());
    cluster.reconfigure(ONE, |config| config.compatible_with = Some(CompatibleRelease::V0_1_2)).unwrap();
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    assert_eq!(open_writer(&cluster), Ok(()));
    assert_says(&run(&cluster, &["status"]), 0, "way back: open to release 0.1.2; a hold keeps it open to 0.1.2");
}

#[test]
fn embedded_node_has_the_hold_and_a_reload_notices_only_its_change() {
    let cluster = cluster("embedded-hold", &single());
    let config = cluster.config(ONE);
    drop(Node::start(config.clone()).unwrap());
    hold_way_back(config, CompatibleRelease::V0_1_1).unwrap();
    let node = Node::start(config.clone()).unwrap();
    assert_eq!(hold_in_status(&cluster), json!(["0.1.1", []]));
    assert_eq!(node.reloader().apply(config).unwrap().restart_keys, [""; 0]);
    assert_eq!(unhold_way_back(config), Ok(true));
    assert_eq!(node.reloader().apply(config).unwrap().restart_keys, ["compatible_with"]);
}

#[test]
fn slips_are_errors() {
    let mut cluster = cluster("hold-slips", &single());
    let file = cluster.config(ONE).data_dir.join("way-back");
    for arguments in [&["way-back", "hold", "0.1.2"][..], &["way-back", "unhold"]] {
        assert_says(&run(&cluster, arguments), 2, "no node has started on");
    }
    drop(Node::start(cluster.config(ONE).clone()).unwrap());
    for release in ["0.12", env!("CARGO_PKG_VERSION")] {
        assert_says(&run(&cluster, &["way-back", "hold", release]), 2, "name one of 0.1.0, 0.1.1, 0.1.2");
    }
    assert!(!file.exists());

    for text in ["0,1.2\n", ""] {
        fs::write(&file, text).unwrap();
        let reason = format!("way-back: {:?} is no earlier release", text.trim());
        assert_says(&run(&cluster, &["doctor"]), 1, &reason);
        assert_says(&run(&cluster, &["node"]), 2, &reason);
    }
    cluster.reconfigure(ONE, |config| config.cluster = "another".to_owned()).unwrap();
    assert_says(&run(&cluster, &["way-back", "hold", "0.1.2"]), 2, "is not this node's");
}

#[test]
fn cluster_with_bundles_refuses_a_hold() {
    let mut cluster = cluster("hold-bundles", &single());
    cluster.reconfigure(ONE, |config| config.engine.streams = true).unwrap();
    cluster.reconfigure(ONE, |config| config.engine.bundles = true).unwrap();
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    assert_says(&run(&cluster, &["status"]), 0, "way back: closed");
    assert!(!cluster.log(ONE).contains("has ended"), "{}", cluster.log(ONE));
    cluster.kill(ONE).unwrap();
    let reason = "engine.bundles has no way back";
    assert_says(&run(&cluster, &["way-back", "hold", "0.1.2"]), 2, reason);
    fs::write(cluster.config(ONE).data_dir.join("way-back"), "0.1.2\n").unwrap();
    assert_says(&run(&cluster, &["node"]), 2, reason);
    assert_done(&run(&cluster, &["way-back", "unhold"]));
    drop(Node::start(cluster.config(ONE).clone()).unwrap());
}

#[test]
fn hold_by_root_belongs_to_the_owner_of_the_directory() {
    if !rustix::process::geteuid().is_root() {
        return skip("root");
    }
    let cluster = cluster("hold-owner", &single());
    let directory = &cluster.config(ONE).data_dir;
    drop(Node::start(cluster.config(ONE).clone()).unwrap());
    chown(directory, Some(4711), Some(4712)).unwrap();
    assert_done(&run(&cluster, &["way-back", "hold", "0.1.2"]));
    let file = fs::metadata(directory.join("way-back")).unwrap();
    assert_eq!([file.uid(), file.gid()], [4711, 4712]);
}
