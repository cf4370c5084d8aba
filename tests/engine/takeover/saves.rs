//! Checkpoints that fail or vanish, and the command that requests them.

use std::fs;
use std::process::{Command, Output};

use plimsoll::client::overview::Overview;
use plimsoll::{CheckpointStore, TakeoverErrorKind};

use super::fixture::{
    Member, Observed, assert_equal_tables, commit, has_logged, leader, record_log, start_with_sockets,
};
use super::{LONG_BYTES, small};
use crate::support::{require_success, wait_for, wait_for_some, wait_within};
use crate::*;

also_with_bundles!(
    failed_checkpoint_is_reported_and_repeated,
    deleted_checkpoints_are_saved_again,
    command_waits_for_a_checkpoint_of_each_engine,
);

/// Unmounts a filesystem when it is dropped.
pub(super) struct Mounted<'a>(pub(super) &'a Path);

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.0).status();
    }
}

pub(super) fn overview(cluster: &Cluster) -> Overview {
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let shards = 0..client.shards();
    Overview::collect(&mut client, shards, PATIENCE)
}

pub(super) fn has_problem(cluster: &Cluster, name: &str) -> bool {
    overview(cluster).findings().iter().any(|finding| finding.name == name)
}

/// Returns the number of records in a node's newest checkpoint.
fn saved_records(cluster: &Cluster, id: u32) -> Option<u64> {
    let newest = CheckpointStore::new(cluster.config(NodeId(id)).checkpoints()).newest().unwrap()?;
    fs::read_to_string(newest.path().join("digest")).unwrap().split_once(' ')?.0.parse().ok()
}

fn run_command(cluster: &Cluster, arguments: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(cluster.program());
    command.arg("checkpoint").args(arguments).arg("--config").arg(cluster.config_path(NODE));
    let Output { status, stdout, stderr } = command.output().unwrap();
    (status.code(), String::from_utf8([stdout, stderr].concat()).unwrap())
}

#[track_caller]
pub(super) fn assert_command(cluster: &Cluster, arguments: &[&str], code: i32, text: &str) {
    let found = run_command(cluster, arguments);
    assert!(found.0 == Some(code) && found.1.contains(text), "{found:?}");
}

#[test]
fn failed_checkpoint_is_reported_and_repeated() {
    let mut cluster = with_streams("takeover-failed-save", small(1, 2));
    start_with_sockets(&mut cluster);
    for (pins_views, records) in [(false, 1), (true, 2)] {
        let tables = Observed { pins_views, fails_saves: true, ..Observed::default() };
        let members = [Member::with_tables(cluster.config(NODE).takeover_options().unwrap(), tables)];
        leader(&members);
        assert_command(&cluster, &[], 1, "its engine's `save` fails");
        assert!(has_problem(&cluster, "checkpoint_failed"));
        commit(&members, 1, 1, 10);
        let attempts = members[0].observed().saves;
        wait_for("an attempt with that record", || members[0].observed().saves > attempts);
        members[0].observed().fails_saves = false;
        wait_for("the end of the problem", || !has_problem(&cluster, "checkpoint_failed"));
        assert_eq!(saved_records(&cluster, 1), Some(records));
    }
}

#[test]
fn filesystem_tells_that_a_checkpoint_lacks_space() {
    let cluster = with_streams("takeover-no-space", small(1, 1));
    let members = [Member::start(&cluster, 1, |_| {})];
    commit(&members, 0, 1, 10);
    let store = cluster.config(NODE).checkpoints();
    let mut mount = Command::new("mount");
    mount.args(["-t", "tmpfs", "-o", "size=1m", "plimsoll-test"]).arg(&store);
    if require_success("root", &mut mount).is_none() {
        return;
    }
    let _mounted = Mounted(&store);
    fs::write(store.join("filler"), vec![1; 900 << 10]).unwrap();
    members[0].observed().fails_saves = true;
    commit(&members, 0, 70, LONG_BYTES);
    wait_for("the problems", || has_problem(&cluster, "checkpoint_no_space") && has_problem(&cluster, "log_filling"));
    let problems = overview(&cluster).problems().join("\n");
    assert!(problems.contains("plimsoll checkpoint") && !problems.contains("plimsoll release"), "{problems}");
}

#[test]
fn node_fetches_a_checkpoint_soon_after_its_disk_has_space_again() {
    let mut cluster = with_streams("takeover-fetch-space", small(3, 1));
    let store = cluster.config(NodeId(3)).checkpoints();
    let members = [1, 2].map(|id| Member::start(&cluster, id, |_| {}));
    cluster.start(NodeId(3)).unwrap();
    commit(&members, 0, 1, 10);
    let mut mount = Command::new("mount");
    mount.args(["-t", "tmpfs", "-o", "size=1m", "plimsoll-test"]).arg(&store);
    if require_success("root", &mut mount).is_none() {
        return;
    }
    let _mounted = Mounted(&store);
    fs::write(store.join("filler"), vec![1; 1 << 20]).unwrap();
    commit(&members, 0, 70, LONG_BYTES);
    wait_for("a failed transfer", || cluster.log(NodeId(3)).contains("a fetched checkpoint cannot be stored"));
    fs::remove_file(store.join("filler")).unwrap();
    wait_within(PATIENCE * 2 / 3, "the checkpoint", || saved_records(&cluster, 3));
}

#[test]
fn deleted_checkpoints_are_saved_again() {
    let mut cluster = with_streams("takeover-deleted", small(1, 2));
    start_with_sockets(&mut cluster);
    let members = [Member::attach(&cluster, 1, |_| {})];
    // The log wraps around.
    commit(&members, 1, 150, LONG_BYTES);
    assert_command(&cluster, &[], 0, "node 1 has saved");
    fs::rename(cluster.config(NODE).checkpoints(), cluster.directory().join("deleted")).unwrap();
    wait_for("a checkpoint of the idle engine", || saved_records(&cluster, 1) == Some(150));
    for restarts_node in [false, true] {
        assert_command(&cluster, &[], 0, "node 1 has saved");
        members[0].observed().postpones_saves = true;
        assert_command(&cluster, &["--within", "1"], 1, "has no new checkpoint after");
        if restarts_node {
            cluster.kill(NODE).unwrap();
        }
        let away = cluster.directory().join(format!("deleted-{restarts_node}"));
        fs::rename(cluster.config(NODE).checkpoints(), away).unwrap();
        if restarts_node {
            cluster.start(NODE).unwrap();
        }
        wait_for("the problem", || has_problem(&cluster, "checkpoint_lost"));
        members[0].observed().postpones_saves = false;
        wait_for("its end", || !has_problem(&cluster, "checkpoint_lost"));
    }
    drop(members);
    assert_equal_tables(&[Member::attach(&cluster, 1, |_| {})], 150);
}

#[test]
fn command_waits_for_a_checkpoint_of_each_engine() {
    let mut cluster = with_streams("takeover-command", small(3, 2));
    start_with_sockets(&mut cluster);
    assert_command(&cluster, &[], 2, "no node reports a running engine");
    let members = [Member::attach(&cluster, 1, |_| {}), Member::attach(&cluster, 2, |it| it.may_lead = false)];
    for records in [1, 2] {
        commit(&members, 1, 1, 10);
        members[1].takeover.confirm_read(PATIENCE).unwrap();
        wait_for("a report of each node", || overview(&cluster).engines().len() == 3);
        assert_command(&cluster, &[], 0, "node 3 has no engine");
        assert_eq!([1, 2].map(|id| saved_records(&cluster, id)), [Some(records); 2]);
        // The next process of the node gives its first request the same number.
        cluster.kill(NodeId(2)).unwrap();
        cluster.start(NodeId(2)).unwrap();
    }
    assert_command(&cluster, &["--node", "3"], 1, "no engine runs beside node 3");
    let unsaving = Member::attach(&cluster, 3, |it| it.checkpoints = false);
    unsaving.takeover.confirm_read(PATIENCE).unwrap();
    assert_command(&cluster, &["--node", "3"], 1, "node 3 takes no request");
}

#[test]
fn panic_in_save_ends_the_takeover_and_the_request() {
    let cluster = with_streams("takeover-save-panic", small(1, 1));
    let node = cluster.embed(NODE).unwrap();
    let members =
        [Member::with_tables(node.takeover_options(), Observed { panics_in_save: true, ..Observed::default() })];
    // The trial with empty tables has panicked, too.
    commit(&members, 0, 1, 10);
    assert_command(&cluster, &[], 1, "no engine runs beside node 1");
    assert_eq!(wait_for_some("the failure", || members[0].takeover.failure()).kind(), TakeoverErrorKind::Engine);
}

#[test]
fn stray_file_gets_a_warning_at_the_start_and_fails_the_checkpoint() {
    record_log();
    let cluster = with_streams("takeover-scratch-file", small(1, 1));
    let node = cluster.embed(NODE).unwrap();
    let tables = Observed { leaves_scratch_file: true, ..Observed::default() };
    let members = [Member::with_tables(node.takeover_options(), tables)];
    wait_for("the warning", || has_logged(&["tmp lies outside of the checkpoint's directory; put a slash"]));
    commit(&members, 0, 5, 10);
    assert_ne!(run_command(&cluster, &[]).0, Some(0));
    assert_eq!(saved_records(&cluster, 1), None);
}

#[test]
fn load_cannot_change_its_checkpoint() {
    let cluster = with_streams("takeover-taken-files", small(1, 1));
    let node = cluster.embed(NODE).unwrap();
    let start =
        || [Member::with_tables(node.takeover_options(), Observed { takes_files: true, ..Observed::default() })];
    let first = start();
    commit(&first, 0, 5, 10);
    assert_command(&cluster, &[], 0, "node 1 has saved");
    drop(first);
    let second = start();
    assert_equal_tables(&second, 5);
    let store = CheckpointStore::new(cluster.config(NODE).checkpoints());
    store.newest().unwrap().unwrap().verify().unwrap();
    assert_eq!(second[0].observed().saves, 0);
}

#[test]
fn checkpoint_that_changes_later_is_replaced() {
    let cluster = with_streams("takeover-changed-files", small(1, 1));
    let members = [Member::start(&cluster, 1, |_| {})];
    // The log wraps around.
    commit(&members, 0, 150, LONG_BYTES);
    assert_command(&cluster, &[], 0, "node 1 has saved");
    let store = CheckpointStore::new(cluster.config(NODE).checkpoints());
    fs::write(store.newest().unwrap().unwrap().path().join("digest"), "changed").unwrap();
    wait_for("a whole checkpoint", || store.newest().unwrap().unwrap().verify().is_ok());
}

#[test]
fn hung_view_is_reported_until_it_is_written() {
    let mut cluster = with_streams("takeover-hung-view", small(1, 1));
    start_with_sockets(&mut cluster);
    let mut options = cluster.config(NODE).takeover_options().unwrap();
    options.timeout = Duration::from_millis(500);
    let member =
        Member::with_tables(options, Observed { pins_views: true, blocks: Some("write"), ..Observed::default() });
    member.takeover.request_checkpoint();
    wait_for("the blocked view", || member.observed().is_blocked);
    wait_for("the problem", || has_problem(&cluster, "checkpoint_failed"));
    member.observed().blocks = None;
    wait_for("its end", || !has_problem(&cluster, "checkpoint_failed"));
}
