//! Wrong data directories: an older copy, the directory of another founding, and files that vanish.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use plimsoll::client::{Client, SubmitOutcome};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::{NodeId, ShardId};
use plimsoll::wire::client::BusyReason;

use crate::ledger::Ledger;
use crate::support::PATIENCE;
use crate::{cluster, stable};

/// The findings for a lone node whose log ends with its process.
const LOST_LOG: [(&str, &[u32]); 3] = [("no_sound_log", &[]), ("directory_lost", &[1]), ("log_damaged", &[1])];

pub(crate) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target);
        } else if let Err(error) = fs::copy(entry.path(), target) {
            // A running node renames its files.
            assert_eq!(error.kind(), ErrorKind::NotFound, "{}", entry.path().display());
        }
    }
}

/// Waits until every other node would recognise a start of this copy of a node's data directory.
fn await_newer_number(cluster: &Cluster, node: NodeId, copy: &Path, mut meanwhile: impl FnMut()) {
    let copied: u32 = fs::read_to_string(copy.join("incarnation")).unwrap().trim().parse().unwrap();
    let knows_newer = |id: NodeId| {
        let peers = fs::read_to_string(cluster.config(id).data_dir.join("peers.toml")).unwrap_or_default();
        let entry = peers.split("[[peer]]").find(|entry| entry.contains(&format!("node = {node}\n")));
        let known = entry.and_then(|entry| entry.lines().find_map(|line| line.strip_prefix("incarnation = ")));
        known.is_some_and(|number| number.parse::<u32>().unwrap() > copied)
    };
    crate::wait_for("the peers know a newer incarnation", || {
        meanwhile();
        cluster.ids().into_iter().filter(|&id| id != node).all(knows_newer)
    });
}

/// Kills a node, replaces its data directory by an older copy, and starts it again. Returns the newest directory.
fn restore(cluster: &mut Cluster, node: NodeId, older: &Path, leader: NodeId) -> PathBuf {
    let data_dir = cluster.config(node).data_dir.clone();
    let newest = data_dir.with_extension("newest");
    cluster.kill(node).unwrap();
    fs::rename(&data_dir, &newest).unwrap();
    fs::rename(older, &data_dir).unwrap();
    cluster.start(node).unwrap();
    let is_reported = |id| cluster.log(id).contains("older copy");
    crate::wait_for("both ends report the older copy", || is_reported(node) && is_reported(leader));
    newest
}

fn await_follower(cluster: &Cluster, node: NodeId) {
    let mut client = Client::connect(cluster.client_options()).unwrap();
    crate::wait_for("the node follows", || {
        let status = client.status(node, ShardId(0), Duration::from_secs(5));
        status.is_ok_and(|status| status.leader.is_some_and(|leader| leader != node))
    });
}

#[test]
fn an_older_copy_of_a_data_directory_is_rejected_by_its_peers() {
    let mut cluster = cluster("rolled-back", &stable());
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let node = cluster.ids().into_iter().find(|&id| id != leader).unwrap();
    let data_dir = cluster.config(node).data_dir.clone();
    let older = data_dir.with_extension("older");
    cluster.kill(node).unwrap();
    copy(&data_dir, &older);
    cluster.start(node).unwrap();
    await_follower(&cluster, node);
    let mut ledger = Ledger::open(&cluster, 0);
    ledger.load(4, |ledger| ledger.acknowledged.len() >= 50);
    let mut acknowledged = 50;
    await_newer_number(&cluster, node, &older, || {
        acknowledged += 10;
        ledger.load(4, |ledger| ledger.acknowledged.len() >= acknowledged);
    });
    restore(&mut cluster, node, &older, leader);
    // The peers may have replaced its entries after a loss.
    let read = crate::survivors::run(
        &cluster,
        leader,
        &["read", "--stale", "--node", &node.to_string(), "--timeout", "2"],
        "",
    );
    assert!(!read.status.success() && read.stdout.is_empty(), "{read:?}");
    // The other two nodes keep committing, and no record is lost.
    let others: Vec<NodeId> = cluster.ids().into_iter().filter(|&id| id != node).collect();
    ledger.load(4, |ledger| ledger.acknowledged.len() >= acknowledged + 50);
    ledger.await_outcomes();
    assert!(ledger.check(&cluster, &others) >= 100);
}

/// The node does not start between the copy and its end, so only a number that rises while it runs reveals the copy.
#[test]
fn a_copy_of_a_running_nodes_directory_is_rejected_by_its_peers() {
    let mut cluster = cluster("copied-while-running", &stable());
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let node = cluster.ids().into_iter().find(|&id| id != leader).unwrap();
    let data_dir = cluster.config(node).data_dir.clone();
    let older = data_dir.with_extension("older");
    Ledger::open(&cluster, 0).load(4, |ledger| ledger.acknowledged.len() >= 50);
    copy(&data_dir, &older);
    await_newer_number(&cluster, node, &older, || {});
    let newest = restore(&mut cluster, node, &older, leader);

    cluster.kill(node).unwrap();
    fs::remove_dir_all(&data_dir).unwrap();
    fs::rename(&newest, &data_dir).unwrap();
    cluster.start(node).unwrap();
    await_follower(&cluster, node);
}

fn started_with_records(name: &str) -> Cluster {
    let mut cluster = cluster(name, &stable());
    cluster.start_all().unwrap();
    Ledger::open(&cluster, 0).load(4, |ledger| ledger.acknowledged.len() >= 10);
    cluster
}

fn history(cluster: &Cluster, node: NodeId) -> String {
    fs::read_to_string(cluster.config(node).data_dir.join("history.toml")).unwrap_or_default()
}

/// Waits until a node has saved the whole id of its founding, and returns it.
fn await_founding(cluster: &Cluster, node: NodeId) -> String {
    let saved = || {
        let history = history(cluster, node);
        let id = history.lines().find_map(|line| line.strip_prefix("founding = "))?.trim_matches('"');
        (!id.ends_with("00000000")).then(|| id.to_owned())
    };
    crate::wait_for("the node saves its founding", || saved().is_some());
    saved().unwrap()
}

fn empty(cluster: &mut Cluster, nodes: [NodeId; 2]) {
    for node in nodes {
        cluster.kill(node).unwrap();
        fs::remove_dir_all(&cluster.config(node).data_dir).unwrap();
    }
}

/// The third node is down, so the later run promises nothing to anybody.
#[test]
fn a_peer_that_has_only_seen_a_later_run_rejects_the_older_copy() {
    let mut cluster = started_with_records("only-seen");
    let [witness, node, absent] = [1, 2, 3].map(NodeId);
    for id in [witness, node, absent] {
        cluster.kill(id).unwrap();
    }
    let data_dir = cluster.config(node).data_dir.clone();
    let older = data_dir.with_extension("older");
    copy(&data_dir, &older);
    let pins = cluster.config(witness).data_dir.join("peers.toml");
    let promised = fs::read(&pins).unwrap_or_default();
    let copied: u32 = fs::read_to_string(older.join("incarnation")).unwrap().trim().parse().unwrap();
    cluster.start(witness).unwrap();
    cluster.start(node).unwrap();
    crate::wait_for("the witness saves the later run", || {
        let history = history(&cluster, witness);
        let entry = history.split("[[run]]").find(|entry| entry.contains("node = 2\n"));
        let number = entry.and_then(|entry| entry.lines().find_map(|line| line.strip_prefix("incarnation = ")));
        number.is_some_and(|number| number.parse::<u32>().unwrap() > copied)
    });
    // As if the witness had been a fellow follower of a leader without commits.
    cluster.kill(witness).unwrap();
    fs::write(&pins, promised).unwrap();
    cluster.start(witness).unwrap();
    restore(&mut cluster, node, &older, witness);
}

#[test]
fn clients_tell_two_foundings_apart() {
    let mut cluster = cluster("two-foundings", &ClusterOptions { admin: true, ..stable() });
    let (survivor, emptied) = (NodeId(1), [2, 3].map(NodeId));
    // This client connects before the cluster has been founded.
    cluster.start(survivor).unwrap();
    let mut early = Client::connect(cluster.client_options()).unwrap();
    for node in emptied {
        cluster.start(node).unwrap();
    }
    let first = await_founding(&cluster, survivor);
    crate::wait_for("the client learns the founding", || {
        early.status(survivor, ShardId(0), PATIENCE).unwrap();
        early.founding(survivor).is_some()
    });
    cluster.kill(survivor).unwrap();
    empty(&mut cluster, emptied);
    let mut without_survivor = cluster.config(emptied[0]).clone();
    without_survivor.members.remove(0);
    without_survivor.dpdk.peers.retain(|peer| peer.id != survivor.0);
    plimsoll::Node::create(&without_survivor, false).unwrap();
    for node in emptied {
        cluster.start(node).unwrap();
    }
    // A node that has not joined yet would accept the survivor's connection.
    let [second, _] = emptied.map(|node| await_founding(&cluster, node));
    let names_both = |text: String| text.contains(&first) && text.contains(&second);
    crate::wait_for("the running client refuses the second cluster", || {
        early.status(emptied[0], ShardId(0), PATIENCE).is_err_and(|error| names_both(error.to_string()))
    });

    cluster.start(survivor).unwrap();
    crate::wait_for("the nodes reject each other", || cluster.ids().iter().all(|&id| names_both(cluster.log(id))));
    for command in ["status", "read"] {
        let mut run = std::process::Command::new(crate::binary());
        let output =
            run.args([command, "--timeout", "2", "--config"]).arg(cluster.config_path(survivor)).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!output.status.success() && names_both(text.clone()), "{command}: {text}");
    }
    for node in cluster.ids() {
        crate::wait_for("the node is not ready", || {
            let (status, _, body) = crate::metrics::get(&cluster, node, "/health/ready");
            status == 503 && body.contains("another cluster of the same name")
        });
    }
}

/// Starts a node that must fail, and returns its log.
fn refused_start(cluster: &mut Cluster, node: NodeId) -> String {
    cluster.start(node).unwrap();
    crate::wait_for("the node ends", || cluster.try_wait(node).unwrap().is_some());
    assert!(!cluster.wait(node).unwrap().success());
    cluster.log(node)
}

#[test]
fn changed_digit_in_the_records_of_the_peers_prevents_the_start() {
    let mut cluster = crate::health::started("flipped", stable());
    let node = cluster.await_leaders().unwrap()[0];
    for name in ["history.toml", "peers.toml"] {
        let path = cluster.config(node).data_dir.join(name);
        crate::wait_for(name, || fs::read_to_string(&path).is_ok_and(|text| text.contains("incarnation = ")));
    }
    cluster.kill(node).unwrap();
    for (count, name) in [(1, "history.toml"), (2, "peers.toml")] {
        let path = cluster.config(node).data_dir.join(name);
        let sound = fs::read_to_string(&path).unwrap();
        fs::write(&path, sound.replace("incarnation = ", "incarnation = 9")).unwrap();
        assert_eq!(refused_start(&mut cluster, node).matches("checksum differs").count(), count);
        fs::write(&path, sound).unwrap();
    }
}

#[test]
fn new_cluster_refuses_the_checkpoints_of_an_earlier_one() {
    let cluster = cluster("old-checkpoint", &ClusterOptions { nodes: 1, ..stable() });
    let config = cluster.config(NodeId(1));
    let store = plimsoll::CheckpointStore::new(config.checkpoints());
    store.begin(config.cluster_id(), vec![plimsoll::Index(9)]).unwrap().save().unwrap();
    assert!(cluster.create().unwrap_err().to_string().contains("checkpoints of another log"));
}

#[test]
fn status_names_a_directory_that_has_vanished() {
    let cluster = crate::health::started("vanished", ClusterOptions { nodes: 1, ..stable() });
    fs::remove_file(cluster.config(NodeId(1)).data_dir.join("identity.toml")).unwrap();
    assert_eq!(
        crate::health::await_findings(&cluster, &[("directory_lost", &[1])]).1["findings"][0]["effect"],
        "node_outage"
    );
}

#[test]
fn only_voter_with_an_empty_directory_founds_no_cluster_beside_its_learner() {
    fn tune(config: &mut plimsoll::node::Config) {
        config.members[1].role = plimsoll::config::MemberRole::Learner;
    }
    let voter = NodeId(1);
    let mut cluster = cluster("only-voter", &plimsoll::local::ClusterOptions { nodes: 2, tune, ..crate::small() });
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = crate::ledger::Ledger::with_lengths(&cluster, 0, |_| 100);
    ledger.load(1, |ledger| !ledger.acknowledged.is_empty());
    crate::sectors::check(&cluster, &mut ledger);
    cluster.kill(voter).unwrap();
    std::fs::remove_dir_all(&cluster.config(voter).data_dir).unwrap();
    let earlier_bytes = cluster.log(voter).len();
    cluster.start(voter).unwrap();
    let said = |words: &str| cluster.log(voter)[earlier_bytes..].contains(words);
    crate::wait_for_nodes(&cluster, "the voter decides", || said("waits for the cluster") || said("leads term"));
    assert!(!crate::health::run(&cluster, &["read", "--timeout", "1"]).status.success());
    assert!(!said("leads term"), "{}", cluster.log_tail(voter));
}

#[test]
fn status_names_a_segment_that_has_vanished_until_it_is_back() {
    let cluster = crate::health::started("vanished-segment", ClusterOptions { nodes: 1, ..stable() });
    let segment = cluster.lane_directories(NodeId(1))[0].join("segment-00000000.log");
    let moved = cluster.directory().join("moved");
    fs::rename(&segment, &moved).unwrap();
    assert_eq!(crate::health::await_findings(&cluster, &LOST_LOG).0, Some(1));
    let mut client = Client::connect(cluster.client_options()).unwrap();
    assert_eq!(crate::health::submit(&mut client, b"refused"), SubmitOutcome::Busy(BusyReason::Damaged));
    fs::rename(&moved, &segment).unwrap();
    crate::health::await_findings(&cluster, &[]);
    assert!(crate::health::submit(&mut client, b"kept").is_committed());
}

#[test]
fn renamed_directory_takes_records_until_a_segment_is_deleted() {
    let options = ClusterOptions { nodes: 1, preallocate: true, ..stable() };
    let cluster = crate::health::started("renamed-directory", options);
    crate::wait_for("three segments", || cluster.lane_directories(NodeId(1))[0].join("segment-00000002.log").exists());
    let moved = cluster.directory().join("moved");
    fs::rename(&cluster.config(NodeId(1)).data_dir, &moved).unwrap();
    crate::health::await_findings(&cluster, &[("directory_lost", &[1]), ("log_damaged", &[1])]);
    let mut client = Client::connect(cluster.client_options()).unwrap();
    assert!(crate::health::submit(&mut client, b"kept").is_committed());
    fs::remove_file(moved.join("lane-0000/segment-00000001.log")).unwrap();
    crate::health::await_findings(&cluster, &LOST_LOG);
    assert_eq!(crate::health::submit(&mut client, b"refused"), SubmitOutcome::Busy(BusyReason::Damaged));
}

#[test]
fn lost_log_of_one_lane_stops_the_other_lane() {
    let cluster = crate::health::started("lost-lane", ClusterOptions { nodes: 1, lanes: 2, shards: 2, ..stable() });
    fs::remove_file(cluster.lane_directories(NodeId(1))[1].join("segment-00000000.log")).unwrap();
    let mut client = Client::connect(cluster.client_options()).unwrap();
    crate::wait_for("a rejection in shard 0", || {
        crate::health::submit(&mut client, b"record") == SubmitOutcome::Busy(BusyReason::Damaged)
    });
}

#[test]
fn advice_for_a_damaged_history_brings_the_node_back() {
    let mut cluster = started_with_records("damaged-history");
    let node = NodeId(1);
    let founding = await_founding(&cluster, node);
    cluster.kill(node).unwrap();
    let file = cluster.config(node).data_dir.join("history.toml");
    fs::write(&file, [0xff; 100]).unwrap();
    assert!(refused_start(&mut cluster, node).contains("Remove this file"), "{}", cluster.log_tail(node));
    fs::remove_file(file).unwrap();
    cluster.start(node).unwrap();
    assert_eq!(await_founding(&cluster, node), founding);
}

#[test]
fn older_copy_of_an_only_voter_stops_and_does_not_start_again() {
    fn tune(config: &mut plimsoll::node::Config) {
        config.members[1].role = plimsoll::config::MemberRole::Learner;
    }
    let [voter, learner] = [1, 2].map(NodeId);
    let mut cluster = crate::health::started("older-voter", ClusterOptions { nodes: 2, tune, ..crate::small() });
    let data_dir = cluster.config(voter).data_dir.clone();
    let older = data_dir.with_extension("older");
    cluster.kill(voter).unwrap();
    copy(&data_dir, &older);
    cluster.start(voter).unwrap();
    let mut ledger = Ledger::with_lengths(&cluster, 0, |_| 100);
    ledger.load(1, |ledger| !ledger.acknowledged.is_empty());
    crate::sectors::check(&cluster, &mut ledger);
    let newest = restore(&mut cluster, voter, &older, learner);
    crate::wait_for("the copy stops", || cluster.try_wait(voter).unwrap().is_some());
    assert!(!cluster.wait(voter).unwrap().success());

    cluster.kill(learner).unwrap();
    let earlier_bytes = cluster.log(voter).len();
    assert!(refused_start(&mut cluster, voter)[earlier_bytes..].contains("Put the newest directory back"));
    fs::remove_dir_all(&data_dir).unwrap();
    fs::rename(newest, data_dir).unwrap();
    cluster.start_all().unwrap();
    crate::sectors::check(&cluster, &mut ledger);
}

/// Gives a file a new inode, as a move to another filesystem and back does.
fn replace_by_copy(file: &Path) {
    fs::copy(file, file.with_extension("copy")).unwrap();
    fs::rename(file.with_extension("copy"), file).unwrap();
}

#[test]
fn files_that_copies_replace_are_lost_and_a_backup_saves_their_records() {
    let node = NodeId(1);
    let mut cluster = crate::health::started("replaced-files", ClusterOptions { nodes: 1, ..stable() });
    let data_dir = cluster.config(node).data_dir.clone();
    replace_by_copy(&data_dir.join("lock"));
    crate::health::await_findings(&cluster, &[("directory_lost", &[1])]);
    let segment = cluster.lane_directories(node)[0].join("segment-00000000.log");
    let earlier = cluster.directory().join("earlier");
    fs::copy(&segment, &earlier).unwrap();
    Ledger::open(&cluster, 0).load(1, |ledger| ledger.acknowledged.len() >= 10);
    fs::rename(earlier, segment).unwrap();
    crate::health::await_findings(&cluster, &LOST_LOG);
    replace_by_copy(&data_dir.join("journal-0000-a"));
    crate::wait_for("the outdated journal is removed", || !data_dir.join("journal-0000-a").exists());

    let backup = crate::health::run(&cluster, &["backup", cluster.directory().join("saved").to_str().unwrap()]);
    assert!(backup.status.success(), "{backup:?}");

    cluster.signal(node, rustix::process::Signal::TERM).unwrap();
    cluster.wait(node).unwrap();
    assert!(refused_start(&mut cluster, node).contains("copied while their node ran"), "{}", cluster.log_tail(node));
    fs::remove_file(data_dir.join("closed-0000")).unwrap();
    cluster.start(node).unwrap();
    cluster.await_leaders().unwrap();
}
