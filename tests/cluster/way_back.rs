//! The level of a cluster, and the holds that keep the way back open.

use std::fs;
use std::process::Output;

use plimsoll::client::Writer;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::{NodeId, ShardId};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::health::{run, started};
use crate::survivors::{self, printed};
use crate::{assert_done, cluster, stable, wait_for};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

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

/// Waits until `status` hears all nodes, and shows this level and these nodes with a hold.
pub(crate) fn await_level(cluster: &Cluster, level: &str, holding: &[u32]) {
    wait_for(format_args!("level {level}, held by {holding:?}"), || {
        let status: Value = serde_json::from_slice(&run(cluster, &["status", "--json"]).stdout).unwrap_or_default();
        let way_back = &status["way_back"];
        way_back["is_known"] == true && status["level"] == level && way_back["holding"] == json!(holding)
    });
}

/// Returns three nodes, of which the second has a hold. A node that has never met its peers has the last level.
fn held_by_two(name: &str) -> Cluster {
    let mut cluster = cluster(name, &stable());
    drop(cluster.embed(TWO).unwrap());
    assert_says(&survivors::run(&cluster, TWO, &["way-back", "hold", "0.1.3"], ""), 0, "node 2 holds the way back");
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    cluster
}

#[test]
fn hold_on_one_member_keeps_the_level_through_restarts_until_it_is_removed() {
    let mut cluster = held_by_two("hold");
    for node in [ONE, TWO] {
        restart(&mut cluster, node);
        assert_done(&run(&cluster, &["wait"]));
        await_level(&cluster, "0.1.3", &[2]);
    }
    assert_says(&run(&cluster, &["status"]), 0, "level: 0.1.3\nway back: open to release 0.1.3; held by node 2");
    assert_says(&survivors::run(&cluster, TWO, &["doctor"], ""), 0, "held for release 0.1.3");
    Writer::open(cluster.client_options(), ShardId(0)).unwrap();

    assert_says(&survivors::run(&cluster, TWO, &["way-back", "unhold"], ""), 0, "no longer");
    assert_says(&survivors::run(&cluster, TWO, &["way-back", "unhold"], ""), 0, "has no hold");
    await_level(&cluster, "0.2.0", &[]);
    assert_says(&run(&cluster, &["status"]), 0, "way back: closed");
}

#[test]
fn running_node_notices_a_hold() {
    let cluster = held_by_two("late-hold");
    assert_done(&run(&cluster, &["way-back", "hold", "0.1.3"]));
    await_level(&cluster, "0.1.3", &[1, 2]);
    assert_done(&survivors::run(&cluster, TWO, &["way-back", "unhold"], ""));
    await_level(&cluster, "0.1.3", &[1]);
}

#[test]
fn hold_fails_while_the_running_node_does_not_confirm_it() {
    let mut cluster = held_by_two("frozen-hold");
    cluster.signal(ONE, Signal::STOP).unwrap();
    assert_says(&run(&cluster, &["way-back", "hold", "0.1.3"]), 2, "has not confirmed it");
    cluster.signal(ONE, Signal::CONT).unwrap();
    await_level(&cluster, "0.1.3", &[1, 2]);
}

#[test]
fn hold_is_refused_on_a_node_that_cannot_save_the_level_of_its_cluster() {
    let cluster = held_by_two("unsaved-level");
    wait_for("node 2 leads", || run(&cluster, &["transfer", "--shard", "0", "--to", "2"]).status.success());
    let obstacle = cluster.config(ONE).data_dir.join("history.toml.new");
    wait_for("the end of a save", || fs::create_dir(&obstacle).is_ok());
    assert_done(&survivors::run(&cluster, TWO, &["way-back", "unhold"], ""));
    await_level(&cluster, "0.2.0", &[]);
    assert_says(&run(&cluster, &["way-back", "hold", "0.1.3"]), 2, "already has the level of release 0.2.0");
}

#[test]
fn hold_is_refused_after_the_rise() {
    let mut cluster = started("risen", single());
    await_level(&cluster, "0.2.0", &[]);
    cluster.kill(ONE).unwrap();
    assert_says(&run(&cluster, &["way-back", "hold", "0.1.3"]), 2, "already has the level of release 0.2.0");
    assert_says(&run(&cluster, &["way-back", "unhold"]), 0, "has no hold");
    assert_says(&run(&cluster, &["doctor"]), 0, "closed: the cluster has the level of release 0.2.0");
}

#[test]
fn hold_for_an_earlier_release_ends_with_the_upgrade() {
    let mut cluster = started("expired-hold", single());
    let file = cluster.config(ONE).data_dir.join("way-back");
    fs::write(&file, "0.1.1\n").unwrap();
    restart(&mut cluster, ONE);
    Writer::open(cluster.client_options(), ShardId(0)).unwrap();
    assert!(!file.exists());
}

#[test]
fn slips_are_errors() {
    let mut cluster = cluster("hold-slips", &single());
    for arguments in [&["way-back", "hold", "0.1.3"][..], &["way-back", "unhold"]] {
        assert_says(&run(&cluster, arguments), 2, "no node has started on");
    }
    drop(cluster.embed(ONE).unwrap());
    for release in ["0.13", "0.1.2", env!("CARGO_PKG_VERSION")] {
        assert_says(&run(&cluster, &["way-back", "hold", release]), 2, "only to the last release; name 0.1.3");
    }
    cluster.reconfigure(ONE, |config| config.cluster = "another".to_owned()).unwrap();
    assert_says(&run(&cluster, &["way-back", "hold", "0.1.3"]), 2, "is not this node's");
}
