//! Diverged tables: how the engines find them, and how an operator replaces them.

use std::fs;

use plimsoll::client::{CheckpointRequestError, ResyncError};
use plimsoll::{Bookmark, CheckpointStore};

use super::fixture::{Member, Observed, assert_equal_tables, commit, leader, start_with_sockets};
use super::saves::{has_problem, overview};
use super::small;
use super::succession::run;
use crate::support::wait_for;
use crate::*;

also_with_bundles!(diverged_leader_is_barred_across_restarts_until_a_resync, difference_without_a_majority_bars_nobody,);

fn start(cluster: &Cluster, id: u32, tables: Observed) -> Member {
    let mut options = cluster.config(NodeId(id)).takeover_options().unwrap();
    options.node_wait = PATIENCE;
    options.digest_every = Some(Duration::from_millis(200));
    Member::with_tables(options, tables)
}

fn durable_tables(version: u32) -> Observed {
    Observed { digest_version: Some(version), bookmark: Some(Bookmark::default()), ..Observed::default() }
}

fn saved_tables(cluster: &Cluster, id: u32) -> Option<String> {
    let newest = CheckpointStore::new(cluster.config(NodeId(id)).checkpoints()).newest().unwrap()?;
    fs::read_to_string(newest.path().join("digest")).ok()
}

#[test]
fn diverged_leader_is_barred_across_restarts_until_a_resync() {
    let mut cluster = with_streams("takeover-diverged", small(3, 2));
    start_with_sockets(&mut cluster);
    let mut members: Vec<_> = (1..=3).map(|id| start(&cluster, id, durable_tables(1))).collect();
    commit(&members, 1, 20, 10);
    let at = leader(&members).0;
    let id = at as u32 + 1;
    let wrong = members.remove(at);
    wrong.observed().digest.crc ^= 1;
    wait_for("the bar", || wrong.takeover.has_diverged() && has_problem(&cluster, "engine_diverged"));
    commit(&members, 0, 20, 10);

    let _ = wrong.takeover.stop(PATIENCE);
    let Observed { digest, bookmark, .. } = *wrong.observed();
    cluster.kill(NodeId(id)).unwrap();
    cluster.start(NodeId(id)).unwrap();
    // Without digests, only the mark can bar this process.
    let wrong = start(&cluster, id, Observed { digest, bookmark, ..Observed::default() });
    assert!(wrong.takeover.has_diverged());
    wait_for("the state", || overview(&cluster).describe_engines().is_some_and(|line| line.contains("diverged")));
    let read = wrong.takeover.begin_read();
    let mut client = Client::connect(cluster.client_options()).unwrap();
    assert_eq!(client.save_checkpoint(NodeId(id), PATIENCE), Err(CheckpointRequestError::Diverged(NodeId(id))));
    assert!(run(&cluster, &format!("resync --node {id} --from {id}")).1.contains("differ from the majority"));
    assert_eq!(wrong.takeover.poll_read(read), None);

    wait_for("the resync", || run(&cluster, &format!("resync --node {id}")).0);
    assert!(!wrong.takeover.has_diverged());
    wait_for("the read", || wrong.takeover.poll_read(read).is_some());
    wrong.takeover.request_lead();
    wrong.takeover.wait_until_leading(PATIENCE).unwrap();
    members.push(wrong);
    commit(&members, 1, 20, 10);
    assert_equal_tables(&members, 60);
    wait_for("a sound cluster", || overview(&cluster).is_well());
}

#[test]
fn difference_without_a_majority_bars_nobody() {
    let mut cluster = with_streams("takeover-disputed", small(3, 2));
    start_with_sockets(&mut cluster);
    let mut members: Vec<_> =
        [(1, 1), (2, 1), (3, 2)].map(|(id, version)| start(&cluster, id, durable_tables(version))).into();
    commit(&members, 1, 20, 10);
    members[1].observed().digest.crc ^= 1;
    wait_for("the alert", || {
        overview(&cluster).engine_activities().iter().map(|engine| engine.is_disputed).eq([true, true, false])
    });
    assert!(has_problem(&cluster, "tables_differ") && members.iter().all(|member| !member.takeover.has_diverged()));
    assert!(!run(&cluster, "wait --within 1").0, "the stop of the leader could let wrong tables lead");
    members.pop();
    let backup = format!("backup {}", cluster.directory().join("backup").display());
    wait_for("the mark", || cluster.config(NODE).checkpoints().join("disputed").exists());
    assert!(run(&cluster, &backup).1.contains("may be wrong"));
    wait_for("the refusal", || run(&cluster, "resync --node 2").1.contains("--from"));

    let mut client = Client::connect(cluster.client_options()).unwrap();
    members[0].observed().fails_saves = true;
    assert!(matches!(client.resync_engine(NodeId(2), NodeId(1), PATIENCE), Err(ResyncError::NotSaved(_))));
    members[0].observed().fails_saves = false;
    commit(&members, 1, 20, 10);
    wait_for("records after the failed resync", || members[1].digest().records == 40);

    client.save_checkpoint(NodeId(2), PATIENCE).unwrap();
    client.resync_engine(NodeId(2), NodeId(1), PATIENCE).unwrap();
    assert_equal_tables(&members, 40);
    assert_eq!(saved_tables(&cluster, 2), saved_tables(&cluster, 1));
    wait_for("the end of the alert", || !has_problem(&cluster, "tables_differ"));
}

#[test]
fn checkpoints_of_a_diverged_engine_reach_no_peer_and_no_backup() {
    let mut cluster = with_streams("takeover-unshared", small(3, 1));
    start_with_sockets(&mut cluster);
    let members: Vec<_> = (1..=3).map(|id| start(&cluster, id, durable_tables(id))).collect();
    commit(&members, 0, 5, 10);
    wait_for("the first checkpoints", || run(&cluster, "checkpoint").0);
    members[1..].iter().for_each(|member| member.observed().postpones_saves = true);
    commit(&members, 0, 5, 10);
    members[0].observed().digest.crc ^= 1;
    let mut client = Client::connect(cluster.client_options()).unwrap();
    wait_for("a wrong checkpoint", || client.save_checkpoint(NODE, PATIENCE).is_ok());
    for member in &members {
        member.observed().digest_version = Some(1);
    }
    wait_for("the mark", || cluster.config(NODE).checkpoints().join("diverged").exists());
    let (has_succeeded, errors) = run(&cluster, &format!("backup {}", cluster.directory().join("backup").display()));
    assert!(!has_succeeded && errors.contains("use another node"), "{errors}");

    // A node without an engine asks its peers for their checkpoints, node 1 first.
    let _ = members[2].takeover.stop(PATIENCE);
    members[1].observed().postpones_saves = false;
    wait_for("a fetch", || {
        commit(&members, 0, 1, 10);
        client.save_checkpoint(NodeId(2), PATIENCE).is_ok() && cluster.log(NodeId(3)).contains("MiB from node")
    });
    assert!(!cluster.log(NodeId(3)).contains("MiB from node 1"));
}

#[test]
fn resync_is_named_and_halts_neither_a_source_nor_a_sound_leader() {
    let mut cluster = with_streams("takeover-resyncs", small(3, 1));
    start_with_sockets(&mut cluster);
    let members: Vec<_> = (1..=3).map(|id| Member::attach(&cluster, id, |it| it.may_lead = id == 1)).collect();
    commit(&members, 0, 5, 10);
    assert_equal_tables(&members, 5);
    wait_for("the refusal", || run(&cluster, "resync --node 1 --from 9").1.contains("check the id"));
    let resync = |node, source| {
        Client::connect(cluster.client_options()).unwrap().resync_engine(NodeId(node), NodeId(source), PATIENCE)
    };
    members[2].observed().postpones_saves = true;
    std::thread::scope(|scope| {
        let first = scope.spawn(|| resync(2, 3));
        wait_for("the halt", || has_problem(&cluster, "engine_halted"));
        assert_eq!(resync(3, 1), Err(ResyncError::Interrupted(NodeId(3))));
        assert_eq!(resync(1, 2), Err(ResyncError::Interrupted(NodeId(2))));
        members[2].observed().postpones_saves = false;
        assert_eq!(first.join().unwrap(), Ok(()));
    });
}

#[test]
fn failed_digest_is_reported_and_ends_no_engine() {
    let mut cluster = with_streams("takeover-no-digest", small(1, 1));
    start_with_sockets(&mut cluster);
    let members = [start(&cluster, 1, Observed { fails_digests: true, ..durable_tables(1) })];
    wait_for("the problem", || has_problem(&cluster, "digest_failed"));
    commit(&members, 0, 5, 10);
    members[0].observed().fails_digests = false;
    wait_for("its end", || !has_problem(&cluster, "digest_failed"));
}

#[test]
fn idle_leader_replaces_its_checkpoint_when_a_peer_diverges() {
    let mut cluster = with_streams("takeover-idle-leader", small(3, 1));
    start_with_sockets(&mut cluster);
    let members: Vec<_> = (1..=3).map(|id| start(&cluster, id, durable_tables(1))).collect();
    commit(&members, 0, 5, 10);
    wait_for("the checkpoints", || run(&cluster, "checkpoint").0);
    let at = leader(&members).0;
    let saves = members[at].observed().saves;
    members[(at + 1) % 3].observed().digest.crc ^= 1;
    wait_for("the leader's checkpoint", || members[at].observed().saves > saves);
}

#[test]
fn deleted_mark_is_written_again() {
    let mut cluster = with_streams("takeover-deleted-mark", small(3, 1));
    start_with_sockets(&mut cluster);
    let members: Vec<_> = (1..=3).map(|id| start(&cluster, id, durable_tables(1))).collect();
    commit(&members, 0, 5, 10);
    assert_equal_tables(&members, 5);
    members[0].observed().digest.crc ^= 1;
    let mark = cluster.config(NODE).checkpoints().join("diverged");
    wait_for("the mark", || fs::remove_dir(&mark).is_ok());
    wait_for("another mark", || mark.exists());
}
