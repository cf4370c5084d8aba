//! The digest and the author in a checkpoint, and the trial of a cluster's first checkpoint.

use std::fs;
use std::process::Command;

use plimsoll::checkpoint::Manifest;
use plimsoll::client::CheckpointRequestError;
use plimsoll::{CheckpointStore, TakeoverErrorKind};

use super::fixture::{Member, Observed, assert_equal_tables, commit, leader, start_with_sockets};
use super::saves::{Mounted, assert_command, has_problem, overview};
use super::{LONG_BYTES, small};
use crate::support::{require_success, wait_for, wait_for_some};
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
    wait_for("the problem", || has_problem(&cluster, "checkpoint_incomplete"));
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
    wait_for("the problem", || has_problem(&cluster, "checkpoint_incomplete"));
    Member::with_tables(node.takeover_options(), tables(2, false)).takeover.wait_until_leading(PATIENCE).unwrap();
}

#[test]
fn held_cluster_keeps_version_1() {
    let cluster = with_streams("evidence-held", small(1, 1));
    cluster.create().unwrap();
    fs::write(cluster.config(NODE).data_dir.join("hold-0.1.3"), "").unwrap();
    let node = cluster.embed(NODE).unwrap();
    let members = [Member::with_tables(node.takeover_options(), tables(1, false))];
    commit(&members, 0, 5, 10);
    assert_command(&cluster, &[], 0, "node 1 has saved");
    let newest = CheckpointStore::new(cluster.config(NODE).checkpoints()).newest().unwrap().unwrap();
    assert!(newest.manifest().encode().starts_with("plimsoll-checkpoint 1\n"));
}

fn beside(cluster: &Cluster, id: u32, tables: Observed) -> Member {
    let mut options = cluster.config(NodeId(id)).takeover_options().unwrap();
    options.node_wait = PATIENCE;
    options.digest_every = Some(Duration::from_millis(200));
    Member::with_tables(options, tables)
}

/// Starts three nodes with engines, and commits 20 records.
fn three_engines(name: &str, tables: impl Fn() -> Observed) -> (Cluster, Vec<Member>) {
    let mut cluster = with_streams(name, small(3, 1));
    start_with_sockets(&mut cluster);
    let members: Vec<_> = (1..=3).map(|id| beside(&cluster, id, tables())).collect();
    commit(&members, 0, 20, 10);
    assert_equal_tables(&members, 20);
    wait_for("a sound cluster", || overview(&cluster).is_well() && overview(&cluster).way_back().release.is_none());
    (cluster, members)
}

fn newest(cluster: &Cluster, id: u32) -> Option<Manifest> {
    Some(CheckpointStore::new(cluster.config(NodeId(id)).checkpoints()).newest().ok()??.manifest().clone())
}

fn save(cluster: &Cluster, at: usize) -> Result<(), CheckpointRequestError> {
    Client::connect(cluster.client_options()).unwrap().save_checkpoint(NodeId(at as u32 + 1), PATIENCE).map(drop)
}

#[test]
fn follower_loads_the_first_checkpoint_before_the_leader_saves() {
    for pins_views in [false, true] {
        let (cluster, members) = three_engines("evidence-trial", || Observed { pins_views, ..tables(1, false) });
        let at = leader(&members).0;
        save(&cluster, at).unwrap();
        assert!(members.iter().any(|member| member.observed().loads == 1) && members[at].observed().loads == 0);
        let author = newest(&cluster, at as u32 + 1).unwrap().author.unwrap();
        assert!(author.is_checked && author.node == NodeId(at as u32 + 1));
        commit(&members, 0, 20, 10);
        assert_equal_tables(&members, 40);
        wait_for("the proof", || overview(&cluster).engine_activities().iter().all(|it| it.are_checkpoints_checked));
    }
}

#[test]
fn trial_empties_only_tables_that_have_had_no_confirmed_read() {
    for has_readers in [false, true] {
        let (cluster, members) = three_engines("evidence-read", || tables(1, false));
        let emptied = || members.iter().map(|member| member.observed().empty_loads).sum::<u32>();
        let at_the_start = emptied();
        for member in members.iter().filter(|_| has_readers) {
            member.takeover.confirm_read(PATIENCE).unwrap();
        }
        let at = leader(&members).0;
        save(&cluster, at).unwrap();
        assert!(newest(&cluster, at as u32 + 1).unwrap().author.unwrap().is_checked);
        assert_eq!(emptied() == at_the_start, has_readers);
    }
}

#[test]
fn failed_trial_keeps_all_records_until_the_engine_is_mended() {
    let (cluster, mut members) = three_engines("evidence-failed", || tables(1, true));
    let at = leader(&members).0;
    assert!(matches!(save(&cluster, at), Err(CheckpointRequestError::Failed { .. })));
    wait_for("the problem", || has_problem(&cluster, "checkpoint_incomplete"));
    let right = members[at].digest();
    wait_for("the mark", || cluster.config(NodeId(at as u32 + 1)).checkpoints().join("load-differs").exists());

    members.clear();
    let lone = [beside(&cluster, at as u32 + 1, tables(1, true))];
    lone[0].takeover.wait_until_leading(PATIENCE).unwrap();
    assert!(matches!(save(&cluster, at), Err(CheckpointRequestError::Failed { .. })));
    assert!((1..=3).all(|id| newest(&cluster, id).is_none()));
    drop(lone);

    members.extend((1..=3).map(|id| beside(&cluster, id, tables(1, false))));
    assert_equal_tables(&members, 20);
    assert_eq!(members[0].digest(), right);
    wait_for("a checkpoint", || save(&cluster, at).is_ok());
    wait_for("a sound cluster", || overview(&cluster).is_well());
    wait_for("no mark", || (1..=3).all(|id| !cluster.config(NodeId(id)).checkpoints().join("load-differs").exists()));
}

#[test]
fn trial_is_repeated_after_a_failed_load() {
    let (cluster, members) = three_engines("evidence-again", || Observed { fails_loads: true, ..tables(1, false) });
    members[leader(&members).0].takeover.request_checkpoint();
    wait_for("a failed load", || members.iter().any(|member| member.observed().failed_loads > 0));
    wait_for("the problem", || has_problem(&cluster, "checkpoint_on_trial"));
    assert!((1..=3).all(|id| newest(&cluster, id).is_none()));
    members.iter().for_each(|member| member.observed().fails_loads = false);
    wait_for("a checkpoint", || (1..=3).any(|id| newest(&cluster, id).is_some()));
    commit(&members, 0, 20, 10);
    assert_equal_tables(&members, 40);
}

#[test]
fn follower_without_room_for_its_trial_keeps_its_tables_and_leaves_the_trial_to_the_next() {
    let (cluster, members) =
        three_engines("evidence-room", || Observed { ballast_bytes: 600 << 10, ..tables(1, false) });
    let at = leader(&members).0;
    let first = usize::from(at == 0);
    let store = cluster.config(NodeId(first as u32 + 1)).checkpoints();
    // The checkpoint fits, and its private copy does not.
    let mut mount = Command::new("mount");
    if require_success("root", mount.args(["-t", "tmpfs", "-o", "size=1m", "plimsoll-test"]).arg(&store)).is_none() {
        return;
    }
    let _mounted = Mounted(&store);
    save(&cluster, at).unwrap();
    assert!(newest(&cluster, at as u32 + 1).unwrap().author.unwrap().is_checked);
    assert!(members[first].observed().saves > 0 && members[first].observed().loads == 0);
    commit(&members, 0, 20, 10);
    assert_equal_tables(&members, 40);
}

#[test]
fn trial_passes_only_with_a_digest_after_its_load() {
    let (cluster, members) =
        three_engines("evidence-no-digest", || Observed { load_spoils_digests: true, ..tables(1, false) });
    members[leader(&members).0].takeover.request_checkpoint();
    wait_for("a second load", || members.iter().any(|member| member.observed().loads > 1));
    assert!((1..=3).all(|id| newest(&cluster, id).is_none()));
    for member in &members {
        member.observed().load_spoils_digests = false;
    }
    wait_for("a checkpoint", || (1..=3).any(|id| newest(&cluster, id).is_some()));
}

fn copy_newest(from: &Cluster, from_id: u32, to: &Cluster, to_id: u32) -> std::path::PathBuf {
    let source = CheckpointStore::new(from.config(NodeId(from_id)).checkpoints()).newest().unwrap().unwrap();
    let store = to.config(NodeId(to_id)).checkpoints();
    fs::create_dir(store.join("copy")).unwrap();
    for file in fs::read_dir(source.path()).unwrap().flatten() {
        fs::copy(file.path(), store.join("copy").join(file.file_name())).unwrap();
    }
    fs::rename(store.join("copy"), store.join("0000000077")).unwrap();
    store
}

fn has_extension(store: &std::path::Path, extension: &str) -> bool {
    fs::read_dir(store).unwrap().flatten().any(|entry| entry.path().extension().is_some_and(|it| it == extension))
}

#[test]
fn checkpoint_of_another_founding_is_neither_loaded_nor_counted() {
    let [earlier, cluster] = [(); 2].map(|()| with_streams("evidence-foreign", small(1, 1)));
    let node = earlier.embed(NODE).unwrap();
    save_with_digest(&earlier, &[Member::with_tables(node.takeover_options(), tables(1, false))], 50, 10);
    let node = cluster.embed(NODE).unwrap();
    commit(&[Member::with_tables(node.takeover_options(), tables(1, false))], 0, 5, 10);
    let store = copy_newest(&earlier, 1, &cluster, 1);
    let members = [Member::with_tables(node.takeover_options(), tables(1, false))];
    members[0].takeover.wait_until_leading(PATIENCE).unwrap();
    assert_equal_tables(&members, 5);
    wait_for("the move", || has_extension(&store, "foreign") && newest(&cluster, 1).is_none());
}

#[test]
fn peer_sets_the_checkpoint_of_a_diverged_engine_aside_until_it_is_replaced() {
    let (cluster, members) = three_engines("evidence-void", || tables(1, false));
    (0..3).for_each(|at| save(&cluster, at).unwrap());
    commit(&members, 0, 5, 10);
    save(&cluster, 0).unwrap();
    members[1..].iter().for_each(|member| member.observed().postpones_saves = true);
    let store = copy_newest(&cluster, 1, &cluster, 2);
    let covered = newest(&cluster, 2).unwrap().covered;
    members[0].observed().digest.crc ^= 1;
    let is_sound = |manifest: &Manifest| manifest.author.unwrap().node != NodeId(1);
    wait_for("the move", || newest(&cluster, 2).is_none_or(|it| is_sound(&it)));
    members[1].observed().postpones_saves = false;
    wait_for("the replacement", || newest(&cluster, 2).is_some_and(|it| is_sound(&it) && it.covered >= covered));
    wait_for("the deletion", || !has_extension(&store, "diverged"));
}
