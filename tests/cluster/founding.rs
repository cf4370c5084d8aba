//! The beginning of a cluster, with the slips of an operator.

use std::fs;

use plimsoll::config::MemberRole;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::NodeId;

use crate::health::await_findings;
use crate::survivors::{append, printed, run, started};
use crate::{cluster, stable, wait_for_nodes};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

/// Returns a cluster that no command has founded.
fn unfounded(name: &str) -> Cluster {
    let cluster = cluster(name, &ClusterOptions { shards: 2, lanes: 2, ..stable() });
    cluster.skip_create();
    cluster
}

fn create(cluster: &Cluster, node: NodeId) {
    printed(&run(cluster, node, &["create"], ""), 0);
}

fn restart_empty(cluster: &mut Cluster, node: NodeId) {
    cluster.kill(node).unwrap();
    fs::remove_dir_all(&cluster.config(node).data_dir).unwrap();
    cluster.start(node).unwrap();
}

fn read(cluster: &Cluster, words: &[&str]) -> String {
    printed(&run(cluster, ONE, &[&["read", "--timeout", "60"], words].concat(), ""), 0)
}

#[track_caller]
fn assert_serves_nothing(cluster: &Cluster) {
    for command in ["append", "read"] {
        let output =
            run(cluster, ONE, &[command, "--timeout", "1"], if command == "append" { "refused\n" } else { "" });
        assert!(!output.status.success(), "{command}: {output:?}");
    }
}

#[test]
fn waiting_nodes_name_the_command_and_one_of_them_can_run_it() {
    let mut cluster = unfounded("waiting");
    cluster.start_all().unwrap();
    let (code, status) = await_findings(&cluster, &[("no_cluster", &[])]);
    assert!(code == Some(1) && status.to_string().contains("`plimsoll create`"), "{status}");
    wait_for_nodes(&cluster, "the advice", || cluster.log(TWO).contains("`plimsoll create`"));
    assert_serves_nothing(&cluster);

    assert!(printed(&run(&cluster, TWO, &["create"], ""), 2).contains("stop its node"));
    cluster.kill(TWO).unwrap();
    create(&cluster, TWO);
    assert!(printed(&run(&cluster, TWO, &["create"], ""), 2).contains("already belongs to a cluster"));
    cluster.start(TWO).unwrap();
    append(&cluster, ONE, "first\n");
    await_findings(&cluster, &[]);

    cluster.kill(THREE).unwrap();
    assert!(printed(&run(&cluster, THREE, &["create"], ""), 2).contains("already belongs to a cluster"));
}

#[test]
fn cluster_waits_for_its_last_member() {
    let mut cluster = unfounded("last-member");
    create(&cluster, ONE);
    cluster.start(ONE).unwrap();
    cluster.start(TWO).unwrap();
    await_findings(&cluster, &[("founding", &[]), ("not_joined", &[3]), ("unreachable", &[3])]);
    assert_serves_nothing(&cluster);
    // A node that has not joined yet may come with another directory.
    restart_empty(&mut cluster, TWO);
    cluster.start(THREE).unwrap();
    append(&cluster, ONE, "first\n");
    await_findings(&cluster, &[]);
    assert_eq!(read(&cluster, &[]), "first\n");
}

#[test]
fn dead_first_member_can_be_removed_before_the_first_record() {
    let mut cluster = unfounded("dead-member");
    create(&cluster, TWO);
    cluster.start(ONE).unwrap();
    cluster.start(TWO).unwrap();
    await_findings(&cluster, &[("founding", &[]), ("not_joined", &[3]), ("unreachable", &[3])]);
    assert!(printed(&run(&cluster, ONE, &["members", "remove", "2"], ""), 2).contains("founder"));
    printed(&run(&cluster, ONE, &["members", "remove", "3"], ""), 0);
    append(&cluster, ONE, "first\n");
}

#[test]
fn learner_founds_nothing_and_is_awaited() {
    let mut cluster = unfounded("first-learner");
    for node in cluster.ids() {
        cluster.reconfigure(node, |config| config.members[2].role = MemberRole::Learner).unwrap();
    }
    assert!(printed(&run(&cluster, THREE, &["create"], ""), 2).contains("a learner"));
    create(&cluster, ONE);
    cluster.start(ONE).unwrap();
    cluster.start(TWO).unwrap();
    await_findings(&cluster, &[("founding", &[]), ("not_joined", &[3]), ("unreachable", &[3])]);
    cluster.start(THREE).unwrap();
    append(&cluster, ONE, "first\n");
    assert_eq!(read(&cluster, &["--node", "3"]), "first\n");
}

#[test]
fn cluster_for_an_engine_begins_empty_only_on_request() {
    let mut cluster = unfounded("engine-tables");
    cluster.reconfigure(ONE, |config| config.engine.streams = true).unwrap();
    assert!(printed(&run(&cluster, ONE, &["create"], ""), 2).contains("`plimsoll import`"));
    assert!(!cluster.config(ONE).data_dir.exists());
    printed(&run(&cluster, ONE, &["create", "--empty"], ""), 0);
}

#[test]
fn empty_majority_serves_nothing_and_its_volumes_return() {
    let mut cluster = started("unmounted", &stable());
    append(&cluster, ONE, "kept\n");
    let volume = |cluster: &Cluster, node| cluster.config(node).data_dir.with_extension("volume");
    for node in [ONE, TWO, THREE] {
        cluster.kill(node).unwrap();
    }
    for node in [ONE, TWO] {
        fs::rename(&cluster.config(node).data_dir, volume(&cluster, node)).unwrap();
        cluster.start(node).unwrap();
    }
    await_findings(&cluster, &[("no_cluster", &[]), ("unreachable", &[3])]);
    assert_serves_nothing(&cluster);
    cluster.start(THREE).unwrap();
    await_findings(&cluster, &[("no_leader", &[]), ("other_directory", &[1, 2])]);
    assert_serves_nothing(&cluster);

    for node in [ONE, TWO] {
        cluster.kill(node).unwrap();
        fs::remove_dir_all(&cluster.config(node).data_dir).unwrap();
        fs::rename(volume(&cluster, node), &cluster.config(node).data_dir).unwrap();
        cluster.start(node).unwrap();
    }
    append(&cluster, ONE, "later\n");
    assert_eq!(read(&cluster, &[]), "kept\nlater\n");
}

#[test]
fn founding_on_a_node_of_a_running_cluster_disturbs_no_client() {
    let mut cluster = started("second-founding", &stable());
    append(&cluster, ONE, "kept\n");
    cluster.kill(ONE).unwrap();
    fs::remove_dir_all(&cluster.config(ONE).data_dir).unwrap();
    create(&cluster, ONE);
    cluster.start(ONE).unwrap();
    assert_eq!(await_findings(&cluster, &[("second_founding", &[1]), ("no_spare", &[])]).0, Some(0));
    append(&cluster, ONE, "later\n");
    assert_eq!(read(&cluster, &[]), "kept\nlater\n");
    assert!(!run(&cluster, ONE, &["read", "--stale", "--node", "1", "--timeout", "1"], "").status.success());

    restart_empty(&mut cluster, ONE);
    printed(&run(&cluster, ONE, &["members", "replace", "1"], ""), 0);
    assert_eq!(read(&cluster, &["--node", "1"]), "kept\nlater\n");
}

#[test]
fn nodes_that_were_all_restored_wait_until_one_founding_is_left() {
    let old = started("restored-source", &ClusterOptions { nodes: 1, ..stable() });
    append(&old, ONE, "kept\n");
    let backup = old.directory().join("backup");
    let backup = backup.to_str().unwrap();
    printed(&run(&old, ONE, &["backup", backup], ""), 0);

    let mut cluster = unfounded("restored-thrice");
    for node in cluster.ids() {
        printed(&run(&cluster, node, &["restore", backup], ""), 0);
    }
    cluster.start_all().unwrap();
    await_findings(&cluster, &[("founding", &[]), ("second_founding", &[1, 2, 3])]);
    for node in cluster.ids() {
        let advice = format!("empty {}", cluster.config(node).data_dir.display());
        wait_for_nodes(&cluster, "the advice", || cluster.log(node).contains(&advice));
    }
    // The emptied node meets both remaining founders, and must stay free for either.
    restart_empty(&mut cluster, THREE);
    await_findings(&cluster, &[("founding", &[]), ("second_founding", &[1, 2])]);
    assert_serves_nothing(&cluster);
    restart_empty(&mut cluster, ONE);
    append(&cluster, ONE, "later\n");
    for node in ["1", "2", "3"] {
        assert_eq!(read(&cluster, &["--node", node]), "kept\nlater\n");
    }
}

#[test]
fn joined_node_refuses_another_value_of_streams() {
    let mut cluster = started("joined-streams", &stable());
    cluster.kill(THREE).unwrap();
    cluster.reconfigure(THREE, |config| config.engine.streams = true).unwrap();
    assert!(printed(&run(&cluster, THREE, &["node"], ""), 2).contains("engine.streams = false"));
}

#[test]
fn directory_of_a_waiting_node_gives_no_backup() {
    let mut cluster = unfounded("waiting-backup");
    cluster.start_all().unwrap();
    await_findings(&cluster, &[("no_cluster", &[])]);
    cluster.kill(ONE).unwrap();
    let refused = crate::survivors::back_up_disk(&cluster, &cluster.directory().join("backup"), &[]);
    assert!(printed(&refused, 2).contains("volume is mounted"));
}
