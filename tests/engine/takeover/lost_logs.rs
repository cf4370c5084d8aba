//! Engines beside nodes whose segment files vanish while they run.

use std::fs;
use std::path::PathBuf;

use plimsoll::engine::SubmitFate;

use super::fixture::{Member, assert_equal_tables, commit, leader, start_with_sockets};
use super::saves::has_problem;
use super::small;
use crate::support::{wait_for, wait_for_some};
use crate::*;

also_with_bundles!(transactions_wait_while_all_logs_are_lost_and_the_tables_can_be_saved);

/// Returns the path of a node's first segment, and a path outside its data directory.
fn places(cluster: &Cluster, at: usize) -> [PathBuf; 2] {
    let lane = cluster.lane_directories(cluster.ids()[at]).remove(0);
    [lane.join("segment-00000000.log"), cluster.directory().join(format!("moved-{at}"))]
}

fn take_segment(cluster: &Cluster, at: usize) {
    let [segment, moved] = places(cluster, at);
    fs::rename(segment, moved).unwrap();
}

#[test]
fn transactions_wait_while_all_logs_are_lost_and_the_tables_can_be_saved() {
    let mut cluster = with_streams("takeover-lost-logs", small(3, 2));
    start_with_sockets(&mut cluster);
    let members = [1, 2, 3].map(|id| Member::attach(&cluster, id, |_| {}));
    commit(&members, 1, 5, 10);
    let first = leader(&members).0;
    take_segment(&cluster, first);
    wait_for("a leader with a sound log", || leader(&members).0 != first);
    commit(&members, 1, 5, 10);

    for other in [1, 2] {
        take_segment(&cluster, (first + other) % 3);
    }
    for node in cluster.ids() {
        wait_for("the node's notice", || cluster.log(node).contains("will not start again"));
    }
    wait_for("the outage", || has_problem(&cluster, "no_sound_log"));
    let (at, stamp) = wait_for_some("a submit", || {
        let (at, epoch) = leader(&members);
        Some((at, members[at].takeover.submit(ShardId(1), epoch, b"waits").ok()?))
    });
    Client::connect(cluster.client_options()).unwrap().save_checkpoint(cluster.ids()[at], PATIENCE).unwrap();
    crate::checkpoints::back_up(cluster.config(cluster.ids()[at]), &cluster.directory().join("backup")).unwrap();
    assert_ne!(members[at].takeover.fate(stamp), SubmitFate::Safe);
    assert_equal_tables(&members, 10);

    let [segment, moved] = places(&cluster, first);
    fs::rename(moved, segment).unwrap();
    commit(&members, 1, 5, 10);
    let is_safe = members[at].takeover.wait(stamp, PATIENCE) == SubmitFate::Safe;
    assert_equal_tables(&members, 15 + u64::from(is_safe));
}
