//! Possible losses that need an operator's consent, and data directories that are file copies.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Output;

use plimsoll::client::Client;
use plimsoll::client::overview::Overview;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::NodeId;
use serde_json::{Value, json};

use crate::directories::copy;
use crate::health::{await_findings, run, started, submit};
use crate::support::PATIENCE;
use crate::survivors::stop_cleanly;
use crate::{assert_done, stable, wait_for_nodes};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

fn printed(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr[..]].concat()).into_owned()
}

fn commit(cluster: &Cluster, record: &str) {
    let mut client = Client::connect(cluster.client_options()).unwrap();
    wait_for_nodes(cluster, record, || submit(&mut client, record.as_bytes()).is_committed());
}

/// Returns the text of all records of shard 0.
fn records(cluster: &Cluster) -> String {
    let output = run(cluster, &["read", "--timeout", "60"]);
    assert_done(&output);
    printed(&output)
}

/// Waits until `status` blames exactly these nodes for a problem, among any other problems.
fn await_problem(cluster: &Cluster, problem: &str, nodes: &[u32]) {
    wait_for_nodes(cluster, problem, || {
        let status: Value = serde_json::from_slice(&run(cluster, &["status", "--json"]).stdout).unwrap_or_default();
        let mut findings = status["findings"].as_array().into_iter().flatten();
        findings.any(|finding| finding["problem"] == problem && finding["nodes"] == json!(nodes))
    });
}

/// Waits until these nodes have stopped a shard at a possible loss.
pub(crate) fn await_stop(cluster: &Cluster, nodes: &[u32]) {
    await_problem(cluster, "possible_loss", nodes);
    let status = run(cluster, &["status"]);
    assert!(status.status.code() == Some(1) && printed(&status).contains("plimsoll accept-loss"), "{status:?}");
}

pub(crate) fn accept_loss(cluster: &Cluster) -> String {
    let output = run(cluster, &["accept-loss", "--timeout", "60"]);
    assert_done(&output);
    printed(&output)
}

fn restart_all(cluster: &mut Cluster) {
    for node in cluster.ids() {
        cluster.kill(node).unwrap();
    }
    cluster.start_all().unwrap();
}

/// Commits a record, and takes it from the end of every log.
fn commit_and_lose(cluster: &mut Cluster, record: &str) {
    commit(cluster, record);
    for node in cluster.ids() {
        let node = node.to_string();
        wait_for_nodes(cluster, "every node has the record", || {
            printed(&run(cluster, &["read", "--stale", "--node", &node])).contains(record)
        });
    }
    for node in cluster.ids() {
        stop_cleanly(cluster, node);
        let segment = cluster.lane_directories(node)[0].join("segment-00000000.log");
        let file = File::options().read(true).write(true).open(segment).unwrap();
        let mut bytes = vec![0; 2 << 20];
        file.read_exact_at(&mut bytes, 0).unwrap();
        let at = bytes.windows(record.len()).position(|window| window == record.as_bytes()).unwrap();
        file.write_all_at(&vec![0; 1 << 20], (at - at % 512) as u64).unwrap();
    }
    cluster.start_all().unwrap();
}

/// Copies the directory of a stopped node, and returns the copy.
fn save(cluster: &Cluster, node: NodeId) -> PathBuf {
    let data_dir = &cluster.config(node).data_dir;
    let saved = data_dir.with_extension("saved");
    copy(data_dir, &saved);
    saved
}

fn replace_directory(cluster: &Cluster, node: NodeId, by: &Path) {
    let data_dir = &cluster.config(node).data_dir;
    fs::remove_dir_all(data_dir).unwrap();
    fs::rename(by, data_dir).unwrap();
}

/// Stops a node, and replaces its directory by a copy.
fn move_directory(cluster: &mut Cluster, node: NodeId) {
    stop_cleanly(cluster, node);
    replace_directory(cluster, node, &save(cluster, node));
}

#[test]
fn known_loss_stops_the_shard_until_that_loss_is_accepted() {
    let mut cluster = started("known-loss", stable());
    commit(&cluster, "kept record");
    restart_all(&mut cluster);
    assert!(accept_loss(&cluster).contains("nothing has changed"), "a crash is no loss");
    let mut earlier = Vec::new();
    for record in ["first lost record", "second lost record"] {
        commit_and_lose(&mut cluster, record);
        await_stop(&cluster, &[1, 2, 3]);
        restart_all(&mut cluster);
        await_stop(&cluster, &[1, 2, 3]);

        let mut client = Client::connect(cluster.client_options()).unwrap();
        for loss in &earlier {
            assert_eq!(client.accept_loss(loss, PATIENCE), Ok(false));
        }
        earlier = Overview::collect(&mut client, 0..1, PATIENCE).possible_losses();
        let shown = run(&cluster, &["accept-loss", "--dry-run"]);
        let last = format!("has index {}", earlier[0].last.index);
        assert!(shown.status.code() == Some(1) && printed(&shown).contains(&last), "{shown:?}");
        await_stop(&cluster, &[1, 2, 3]);

        assert!(accept_loss(&cluster).contains(&last));
        assert!(accept_loss(&cluster).contains("nothing has changed"));
        let found = records(&cluster);
        assert!(found.contains("kept record") && !found.contains("lost record"), "{found}");
        await_findings(&cluster, &[]);
    }
}

#[test]
fn older_copy_undoes_no_commit() {
    for is_written_over in [false, true] {
        let mut cluster = started("older-copy", stable());
        commit(&cluster, "before the copy");
        await_findings(&cluster, &[]);
        stop_cleanly(&mut cluster, THREE);
        stop_cleanly(&mut cluster, TWO);
        let saved = save(&cluster, TWO);
        cluster.start(TWO).unwrap();
        commit(&cluster, "after the copy");
        cluster.kill(ONE).unwrap();
        cluster.kill(TWO).unwrap();
        if is_written_over {
            copy(&saved, &cluster.config(TWO).data_dir);
        } else {
            replace_directory(&cluster, TWO, &saved);
        }
        cluster.start(THREE).unwrap();
        for _ in 0..2 {
            cluster.start(TWO).unwrap();
            await_problem(&cluster, "awaited", &[1]);
            stop_cleanly(&mut cluster, TWO);
        }
        assert_eq!(cluster.log(TWO).matches("is a copy, or was moved").count(), 1, "the log keeps the doubt");
        cluster.start(ONE).unwrap();
        assert!(records(&cluster).contains("after the copy"));
    }
}

#[test]
fn nodes_move_one_after_the_other_without_consent_and_all_at_once_with_it() {
    let mut cluster = started("moved-disks", ClusterOptions { lanes: 2, shards: 3, ..stable() });
    commit(&cluster, "before the moves");
    for node in cluster.ids() {
        await_findings(&cluster, &[]);
        move_directory(&mut cluster, node);
        cluster.start(node).unwrap();
        wait_for_nodes(&cluster, "the doubts end", || cluster.log(node).matches("the terms and votes").count() == 2);
    }
    await_findings(&cluster, &[]);
    commit(&cluster, "between the moves");
    for node in cluster.ids() {
        move_directory(&mut cluster, node);
    }
    cluster.start_all().unwrap();
    await_stop(&cluster, &[1, 2, 3]);
    assert!(accept_loss(&cluster).contains("3 shards go on"));
    let found = records(&cluster);
    assert!(found.contains("before the moves") && found.contains("between the moves"), "{found}");
    await_findings(&cluster, &[]);
}

#[test]
fn moved_lone_node_needs_consent_once_and_keeps_its_records_and_charters() {
    let mut cluster = started("moved-lone-node", ClusterOptions { nodes: 1, ..stable() });
    crate::way_back::await_level(&cluster, "0.2.0", &[]);
    commit(&cluster, "before the move");
    assert_done(&run(&cluster, &["charter", "--shard", "0", "--reclaim", "oldest", "--force"]));
    let charters = run(&cluster, &["charter"]).stdout;
    move_directory(&mut cluster, ONE);
    cluster.start(ONE).unwrap();
    await_findings(&cluster, &[("possible_loss", &[1]), ("no_leader", &[]), ("recovering", &[1])]);
    restart_all(&mut cluster);
    await_stop(&cluster, &[1]);
    accept_loss(&cluster);
    stop_cleanly(&mut cluster, ONE);
    cluster.start(ONE).unwrap();
    assert!(records(&cluster).contains("before the move"));
    assert_eq!(run(&cluster, &["charter"]).stdout, charters);

    // A copy without the journals has lost the charters, as the original would.
    move_directory(&mut cluster, ONE);
    for copy in ["journal-0000-a", "journal-0000-b"] {
        fs::remove_file(cluster.config(ONE).data_dir.join(copy)).unwrap();
    }
    cluster.start(ONE).unwrap();
    await_stop(&cluster, &[1]);
    accept_loss(&cluster);
    wait_for_nodes(&cluster, "the lost charter", || {
        printed(&run(&cluster, &["status", "--json"])).contains("charter_lost")
    });
}

#[test]
fn loss_that_a_checkpoint_covers_is_not_accepted() {
    let tune = |config: &mut plimsoll::Config| config.engine.streams = true;
    let mut cluster = started("loss-checkpoint", ClusterOptions { nodes: 1, tune, ..stable() });
    move_directory(&mut cluster, ONE);
    let config = cluster.config(ONE);
    let store = plimsoll::CheckpointStore::new(config.checkpoints());
    store.begin(config.cluster_id(), vec![plimsoll::Index(1000)]).unwrap().save().unwrap();
    cluster.start(ONE).unwrap();
    wait_for_nodes(&cluster, "the checkpoint is known", || {
        printed(&run(&cluster, &["accept-loss", "--dry-run"])).contains("A checkpoint on node 1 covers lost entries")
    });
    let refused = run(&cluster, &["accept-loss"]);
    assert!(refused.status.code() == Some(2) && printed(&refused).contains("`plimsoll import`"), "{refused:?}");
    await_stop(&cluster, &[1]);
}
