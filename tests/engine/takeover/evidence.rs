//! The digest in a checkpoint, and the level at which a checkpoint has one.

use plimsoll::{CheckpointStore, TakeoverErrorKind};

use super::fixture::{Member, Observed, assert_equal_tables, commit};
use super::saves::{assert_command, overview};
use super::{LONG_BYTES, small};
use crate::support::{wait_for, wait_for_some};
use crate::*;

fn tables(digest_version: u32, omits_rows: bool) -> Observed {
    Observed { digest_version: Some(digest_version), omits_rows, ..Observed::default() }
}

/// Commits records, and saves until the newest checkpoint has a digest.
fn save_with_digest(cluster: &Cluster, members: &[Member], records: usize, len_bytes: usize) {
    wait_for("the level", || overview(cluster).way_back().release.is_none());
    commit(members, 0, records, len_bytes);
    let store = CheckpointStore::new(cluster.config(NODE).checkpoints());
    wait_for("a digest", || {
        assert_command(cluster, &[], 0, "node 1 has saved");
        store.newest().unwrap().unwrap().manifest().digest.is_some()
    });
}

#[test]
fn engine_replays_the_log_instead_of_an_incomplete_checkpoint() {
    let cluster = with_streams("evidence-replay", small(1, 1));
    let node = cluster.embed(NODE).unwrap();
    let first = [Member::with_tables(node.takeover_options(), tables(1, true))];
    save_with_digest(&cluster, &first, 5, 10);
    let right = first[0].digest();
    drop(first);
    let second = [Member::with_tables(node.takeover_options(), tables(1, false))];
    second[0].takeover.wait_until_leading(PATIENCE).unwrap();
    assert_equal_tables(&second, 5);
    assert_eq!(second[0].digest(), right);
}

#[test]
fn engine_serves_no_incomplete_checkpoint_unless_its_digest_has_another_version() {
    let cluster = with_streams("evidence-refused", small(1, 1));
    let node = cluster.embed(NODE).unwrap();
    let first = [Member::with_tables(node.takeover_options(), tables(1, false))];
    save_with_digest(&cluster, &first, 1, 10);
    first[0].observed().omits_rows = true;
    // The log wraps around.
    save_with_digest(&cluster, &first, 150, LONG_BYTES);
    drop(first);
    let second = Member::with_tables(node.takeover_options(), tables(1, false));
    let failure = wait_for_some("the failure", || second.takeover.failure());
    assert!(
        failure.kind() == TakeoverErrorKind::Engine && failure.to_string().contains("leaves something out"),
        "{failure}"
    );
    assert!(second.observed().led.is_empty());
    drop(second);
    Member::with_tables(node.takeover_options(), tables(2, false)).takeover.wait_until_leading(PATIENCE).unwrap();
}

#[test]
fn held_cluster_keeps_version_1() {
    let cluster = with_streams("evidence-held", small(1, 1));
    cluster.create().unwrap();
    std::fs::write(cluster.config(NODE).data_dir.join("hold-0.1.3"), "").unwrap();
    let node = cluster.embed(NODE).unwrap();
    let members = [Member::with_tables(node.takeover_options(), tables(1, false))];
    commit(&members, 0, 5, 10);
    assert_command(&cluster, &[], 0, "node 1 has saved");
    let newest = CheckpointStore::new(cluster.config(NODE).checkpoints()).newest().unwrap().unwrap();
    assert!(newest.manifest().encode().starts_with("plimsoll-checkpoint 1\n"));
}
