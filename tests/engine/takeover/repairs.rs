//! Engines beside nodes that wait for the repair of an entry.

use std::fs;
use std::os::unix::fs::FileExt as _;

use plimsoll::engine::SubmitFate;

use super::fixture::{Member, assert_equal_tables, commit, has_logged, leader, record_log, start_with_sockets};
use super::small;
use crate::series::{command, plimsoll};
use crate::support::wait_for;
use crate::*;

also_with_bundles!(
    engine_waits_for_a_late_repair,
    joining_nodes_fetch_the_checkpoint_that_covers_a_lost_entry,
    loss_is_not_accepted_beside_an_engine_that_has_applied_it
);

const NEEDLE: &[u8] = b"a transaction that is damaged on all nodes";

/// Overwrites the first byte of the needle in the log of a stopped node.
fn set_first_byte(cluster: &Cluster, id: u32, byte: u8) {
    let path = cluster.lane_directories(NodeId(id))[0].join("segment-00000000.log");
    let rest = &NEEDLE[1..];
    let at = fs::read(&path).unwrap().windows(rest.len()).rposition(|found| found == rest).unwrap() - 1;
    fs::File::options().write(true).open(path).unwrap().write_all_at(&[byte], at as u64).unwrap();
}

fn commit_needle(members: &[Member]) {
    wait_for("a safe transaction", || {
        let (at, epoch) = leader(members);
        let stamp = members[at].takeover.submit(ShardId(1), epoch, NEEDLE);
        stamp.is_ok_and(|stamp| members[at].takeover.wait(stamp, PATIENCE) == SubmitFate::Safe)
    });
}

#[test]
fn engine_waits_for_a_late_repair() {
    record_log();
    let cluster = with_streams("takeover-late-repair", small(3, 2));
    let members = [1, 2, 3].map(|id| Member::start(&cluster, id, |_| {}));
    commit(&members, 1, 1, 10);
    commit_needle(&members);
    commit(&members, 1, 20, 5000);
    assert_equal_tables(&members, 22);
    let tables = members[0].digest();
    drop(members);

    for id in 1..=3 {
        set_first_byte(&cluster, id, 0);
    }
    let start_node = |id| cluster.embed(NodeId(id)).unwrap();
    let members = [Member::start(&cluster, 1, |_| {})];
    let _second = start_node(2);
    let third = start_node(3);
    let damage = format!("of shard {} is damaged", if HAS_BUNDLES.get() { 0 } else { 1 });
    wait_for("the takeover's warning", || {
        assert_eq!(members[0].takeover.failure(), None);
        has_logged(&["the takeover waits until its node has repaired its log", &damage])
    });

    drop(third);
    set_first_byte(&cluster, 3, NEEDLE[0]);
    let _third = start_node(3);
    assert_equal_tables(&members, 22);
    assert_eq!(members[0].digest(), tables);
    commit(&members, 1, 1, 10);
    assert_equal_tables(&members, 23);
}

#[test]
fn joining_nodes_fetch_the_checkpoint_that_covers_a_lost_entry() {
    let cluster = with_streams("takeover-lost-entry", small(1, 2));
    let config = cluster.config_path(NODE).display().to_string();
    let members = [Member::start(&cluster, 1, |_| {})];
    commit_needle(&members);
    commit(&members, 1, 20, 5000);
    plimsoll(0, &format!("checkpoint --config {config}"));
    commit(&members, 1, 1, 10);
    assert_equal_tables(&members, 22);
    let tables = members[0].digest();
    drop(members);
    set_first_byte(&cluster, 1, 0);
    let backup = cluster.directory().join("backup");
    let from = cluster.config(NODE).data_dir.display();
    plimsoll(0, &format!("backup {} --from {from} --config {config}", backup.display()));

    let mut restored = with_streams("takeover-lost-entry-restored", small(3, 2));
    plimsoll::node::Node::restore(&backup, restored.config(NODE), false).unwrap();
    start_with_sockets(&mut restored);
    let members = [2, 3].map(|id| Member::attach(&restored, id, |_| {}));
    assert_equal_tables(&members, 22);
    assert!(members.iter().all(|member| member.digest() == tables));
}

#[test]
fn loss_is_not_accepted_beside_an_engine_that_has_applied_it() {
    let mut cluster = with_streams("takeover-applied-loss", small(1, 2));
    start_with_sockets(&mut cluster);
    let members = [Member::attach(&cluster, 1, |_| {})];
    commit(&members, 1, 5, 10);
    let data_dir = cluster.config(NODE).data_dir.clone();
    let older = data_dir.with_extension("older");
    cluster.kill(NODE).unwrap();
    assert!(std::process::Command::new("cp").arg("-a").args([&data_dir, &older]).status().unwrap().success());
    cluster.start(NODE).unwrap();
    commit(&members, 1, 5, 10);
    assert_equal_tables(&members, 10);
    cluster.kill(NODE).unwrap();
    fs::remove_dir_all(&data_dir).unwrap();
    fs::rename(older, data_dir).unwrap();
    cluster.start(NODE).unwrap();

    let accept = format!("accept-loss --config {}", cluster.config_path(NODE).display());
    wait_for("the node to know of the engine", || {
        let shown = command(&format!("{accept} --dry-run")).output().unwrap();
        String::from_utf8_lossy(&shown.stdout).contains("A program at node 1 has read lost entries")
    });
    assert!(plimsoll(2, &accept).contains("stop it"));
    drop(members);
    wait_for("the consent", || command(&accept).output().unwrap().status.success());
    assert_equal_tables(&[Member::attach(&cluster, 1, |_| {})], 5);
}
