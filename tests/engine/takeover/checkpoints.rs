//! Checkpoints that commits do not wait for, and engines that continue with their own tables.

use plimsoll::CheckpointStore;
use plimsoll::engine::{Bookmark, EngineState, SubmitRefusal, TakeoverOptions};
use plimsoll::node::survivor::{self, SurvivorOptions};
use plimsoll::types::Stamp;

use super::fixture::{Member, Observed, POISON, assert_equal_tables, commit, leader, start_with_sockets};
use super::{LONG_BYTES, small};
use crate::support::{wait_for, wait_for_some};
use crate::*;

also_with_bundles!(
    leader_and_third_copy_get_the_checkpoints_of_a_follower,
    records_commit_while_a_pinned_view_is_written,
    durable_tables_continue_without_a_copy_unless_they_are_too_old,
    tables_with_records_after_the_end_of_their_epoch_are_refused,
    longest_records_of_all_streams_wait_for_checkpoints_and_commit,
    long_record_gets_the_room_that_a_checkpoint_frees_beside_a_busy_stream,
);

fn has_checkpoint(cluster: &Cluster, id: u32) -> bool {
    CheckpointStore::new(cluster.config(NodeId(id)).checkpoints()).newest().unwrap().is_some()
}

/// Stops an engine, and returns the tables that it has left on its disk.
fn stored_tables(member: Member) -> Observed {
    member.takeover.stop(PATIENCE).unwrap();
    let observed = member.observed();
    Observed { digest: observed.digest, bookmark: observed.bookmark, ..Observed::default() }
}

#[test]
fn leader_and_third_copy_get_the_checkpoints_of_a_follower() {
    let mut cluster = with_streams("takeover-leader-last", small(3, 2));
    start_with_sockets(&mut cluster);
    let patient = |options: &mut TakeoverOptions| options.timeout = 10 * PATIENCE;
    let members = [Member::attach(&cluster, 1, patient), Member::attach(&cluster, 2, |it| it.may_lead = false)];
    leader(&members);
    members[1].takeover.confirm_read(PATIENCE).unwrap();
    // Less than half of the log.
    commit(&members, 1, 45, LONG_BYTES);
    wait_for("checkpoints on all nodes", || (1..=3).all(|id| has_checkpoint(&cluster, id)));
    commit(&members, 1, 200, LONG_BYTES);
    assert_equal_tables(&members, 245);
    assert_eq!(members[0].observed().saves, 0);
    assert!(!cluster.log(NODE).contains("because the log is full"), "{}", cluster.log(NODE));
}

#[test]
fn followers_save_in_turns() {
    let cluster = with_streams("takeover-save-turns", small(3, 2));
    let members: Vec<Member> = (1..=3).map(|id| Member::start(&cluster, id, |it| it.may_lead = id == 1)).collect();
    leader(&members);
    for follower in &members[1..] {
        follower.observed().blocks = Some("save");
        follower.takeover.confirm_read(PATIENCE).unwrap();
    }
    commit(&members, 1, 45, LONG_BYTES);
    let first = wait_for_some("a follower that saves", || (1..3).find(|at| members[*at].observed().is_blocked));
    let second = &members[3 - first];
    for _ in 0..200 {
        commit(&members, 0, 1, 10);
        second.takeover.confirm_read(PATIENCE).unwrap();
    }
    assert!(!second.observed().is_blocked);
    members[first].observed().blocks = None;
    wait_for("the turn of the other follower", || second.observed().is_blocked);
}

#[test]
fn engine_that_saves_for_longer_than_its_timeout_keeps_the_lead() {
    let cluster = with_streams("takeover-long-save", small(3, 2));
    let short = |options: &mut TakeoverOptions| options.timeout = Duration::from_millis(500);
    let members: Vec<Member> = (1..=3).map(|id| Member::start(&cluster, id, short)).collect();
    let (at, _) = leader(&members);
    members[at].observed().blocks = Some("save");
    members[at].takeover.request_checkpoint();
    // A follower that hangs from now on shows when the timeout has passed.
    wait_for("the save", || members[at].observed().is_blocked);
    let hung = (at + 1) % 3;
    members[hung].observed().blocks = Some("apply");
    let epoch = members[at].takeover.leading().unwrap();
    members[at].takeover.submit(SHARD, epoch, b"hangs").unwrap();
    let options = cluster.client_options();
    let mut client = Client::connect(options.clone()).unwrap();
    let engines = wait_for_some("the hung follower", || {
        let engines = client::overview::Overview::collect(&mut client, 0..1, options.deadline).engines();
        (engines.get(&NodeId(hung as u32 + 1)) == Some(&EngineState::Behind)).then_some(engines)
    });
    assert_eq!(engines[&NodeId(at as u32 + 1)], EngineState::Leading);
    wait_for("a warning about the save", || {
        let findings = client::overview::Overview::collect(&mut client, 0..2, options.deadline).findings();
        findings.iter().any(|finding| finding.name == "engine_saving")
    });
}

#[test]
fn records_commit_while_a_pinned_view_is_written() {
    let cluster = with_streams("takeover-pinned", small(1, 2));
    let node = cluster.embed(NODE).unwrap();
    let tables = Observed { pins_views: true, blocks: Some("write"), ..Observed::default() };
    let members = [Member::with_tables(node.takeover_options(), tables)];
    commit(&members, 1, 5, 10);
    members[0].takeover.request_checkpoint();
    wait_for("the writer of the view", || members[0].observed().is_blocked);
    commit(&members, 0, 7, 10);
    members[0].observed().blocks = None;
    wait_for("the checkpoint", || has_checkpoint(&cluster, 1));
    let digest = members[0].digest();
    drop(members);

    let members = [Member::beside(node.takeover_options())];
    assert_equal_tables(&members, 12);
    assert_eq!((members[0].digest(), members[0].observed().applied.len()), (digest, 7));
}

#[test]
fn failure_is_reported_while_a_pinned_view_is_written() {
    let cluster = with_streams("takeover-pinned-failure", small(1, 2));
    let node = cluster.embed(NODE).unwrap();
    let tables = Observed { pins_views: true, blocks: Some("write"), ..Observed::default() };
    let members = [Member::with_tables(node.takeover_options(), tables)];
    commit(&members, 1, 1, 10);
    let takeover = &members[0].takeover;
    takeover.request_checkpoint();
    wait_for("the writer of the view", || members[0].observed().is_blocked);
    takeover.submit(SHARD, leader(&members).1, POISON).unwrap();
    let failure = wait_for_some("the failure", || takeover.failure()).to_string();
    assert!(failure.contains("poisoned") && members[0].observed().is_blocked, "{failure}");
}

/// An engine that is stopped while an operator accepts a loss keeps such tables.
#[test]
fn tables_with_records_after_the_end_of_their_epoch_are_refused() {
    let cluster = with_streams("takeover-lost-end", small(1, 2));
    let node = cluster.embed(NODE).unwrap();
    let start = |bookmark| {
        [Member::with_tables(node.takeover_options(), Observed { bookmark: Some(bookmark), ..Observed::default() })]
    };
    let members = start(Bookmark::default());
    commit(&members, 1, 5, 10);
    let [member] = members;
    let stored = stored_tables(member).bookmark.unwrap();
    let members = start(Bookmark::default());
    commit(&members, 1, 5, 10);
    let end = *members[0].observed().ends.iter().find(|end| end.epoch == stored.stamp.epoch).unwrap();
    drop(members);

    let members = start(Bookmark::new(stored.history, end));
    assert!(members[0].takeover.wait_until_leading(PATIENCE).is_some());
    drop(members);

    let members = start(Bookmark::new(stored.history, Stamp::new(end.epoch, Timestamp(end.timestamp.0 + 1))));
    assert_eq!(members[0].takeover.wait_until_leading(PATIENCE), None);
    let failure = wait_for_some("the failure", || members[0].takeover.failure());
    assert_eq!(failure.kind(), plimsoll::TakeoverErrorKind::ForeignTables, "{failure}");
    let observed = members[0].observed();
    assert!(observed.applied.is_empty() && observed.loads + observed.empty_loads == 0);
}

#[test]
fn durable_tables_continue_without_a_copy_unless_they_are_too_old() {
    let cluster = with_streams("takeover-durable", small(1, 2));
    let node = cluster.embed(NODE).unwrap();
    let start = |tables| [Member::with_tables(node.takeover_options(), tables)];
    let members = start(Observed { bookmark: Some(Bookmark::default()), ..Observed::default() });
    commit(&members, 1, 5, 10);
    let [member] = members;
    let old = stored_tables(member);

    let members = start(Observed { digest: old.digest, bookmark: old.bookmark, ..Observed::default() });
    commit(&members, 0, 3, 10);
    members[0].takeover.request_checkpoint();
    wait_for("the checkpoint", || has_checkpoint(&cluster, 1));
    commit(&members, 1, 2, 10);
    assert_equal_tables(&members, 10);
    assert_eq!(members[0].observed().applied.len(), 5);
    let [member] = members;

    let members = start(stored_tables(member));
    commit(&members, 0, 1, 10);
    assert_equal_tables(&members, 11);
    let digest = members[0].digest();
    assert_eq!(members[0].observed().loads, 0);
    drop(members);

    let bookmark = old.bookmark.unwrap();
    let members = start(Observed { digest: old.digest, bookmark: old.bookmark, ..Observed::default() });
    assert_equal_tables(&members, 11);
    assert_eq!(members[0].digest(), digest);
    assert_eq!(members[0].observed().loads, 0, "the log still has all records");
    // The log wraps around.
    commit(&members, 1, 150, LONG_BYTES);
    let digest = members[0].digest();
    drop(members);

    let members = start(old);
    assert_equal_tables(&members, 161);
    assert_eq!(members[0].digest(), digest);
    assert_eq!(members[0].observed().loads, 1);
    drop(members);

    let beyond = Bookmark::new(bookmark.history, Stamp::new(Epoch(1000), Timestamp(5)));
    let members = start(Observed { bookmark: Some(beyond), ..Observed::default() });
    let failure = wait_for_some("the failure", || members[0].takeover.failure()).to_string();
    assert!(failure.contains("but the cluster has only reached"), "{failure}");
    drop(members);

    let foreign = Bookmark::new(bookmark.history ^ 2, bookmark.stamp);
    let members = start(Observed { bookmark: Some(foreign), ..Observed::default() });
    let failure = wait_for_some("the failure", || members[0].takeover.failure()).to_string();
    assert!(failure.starts_with("the engine's tables have history"), "{failure}");
    assert_eq!(members[0].takeover.failure().unwrap().kind(), plimsoll::TakeoverErrorKind::ForeignTables);
    assert_eq!(members[0].observed().loads, 0);
}

#[test]
fn longest_records_of_all_streams_wait_for_checkpoints_and_commit() {
    let cluster = with_streams("takeover-longest", small(1, 3));
    let members = [Member::start(&cluster, 1, |_| {})];
    let refusal = members[0].takeover.submit(SHARD, leader(&members).1, &vec![1; 40 << 20]);
    let Err(SubmitRefusal::ExceedsLog { max, .. }) = refusal else { panic!("{refusal:?}") };
    assert!(max > 16 << 20, "{max}");
    std::thread::scope(|scope| {
        for stream in 0..3 {
            let members = &members;
            scope.spawn(move || commit(members, stream, 1, max));
        }
    });
    // The log is used so little that only the waiting record makes a checkpoint due.
    for len_bytes in [5 << 20, max, 9 << 20, max] {
        commit(&members, 0, 1, len_bytes);
    }
    assert_equal_tables(&members, 7);
}

#[test]
fn status_reports_a_log_without_room_for_the_next_record() {
    let cluster = with_streams("takeover-no-room", small(1, 1));
    let members = [Member::start(&cluster, 1, |_| {})];
    members[0].observed().postpones_saves = true;
    let (takeover, epoch) = (&members[0].takeover, leader(&members).1);
    let options = cluster.client_options();
    let mut client = Client::connect(options.clone()).unwrap();
    wait_for("the outage", || {
        let _ = takeover.try_submit(SHARD, epoch, &[&vec![1; 1_000_000]]);
        let findings = client::overview::Overview::collect(&mut client, 0..1, options.deadline).findings();
        findings.iter().any(|finding| finding.name == "no_room")
    });
    members[0].observed().postpones_saves = false;
    commit(&members, 0, 1, 10);
}

#[test]
fn node_replaces_a_checkpoint_that_its_engine_finds_damaged() {
    let mut cluster = with_streams("takeover-damaged", small(3, 1));
    start_with_sockets(&mut cluster);
    let mut members = vec![Member::attach(&cluster, 1, |_| {}), Member::attach(&cluster, 2, |it| it.may_lead = false)];
    // The logs wrap around.
    commit(&members, 0, 150, LONG_BYTES);
    assert_equal_tables(&members, 150);
    members.pop();
    let store = CheckpointStore::new(cluster.config(NodeId(2)).checkpoints());
    // The node must not fetch a newer checkpoint for another reason.
    members[0].takeover.request_checkpoint();
    let last = Client::connect(cluster.client_options()).unwrap().read_index(SHARD, PATIENCE).unwrap().1;
    let follower = Member::attach(&cluster, 2, |it| it.may_lead = false);
    follower.takeover.confirm_read(PATIENCE).unwrap();
    follower.takeover.request_checkpoint();
    let damaged = wait_for_some("a checkpoint", || store.newest().unwrap().filter(|it| it.covered(SHARD) >= last));
    drop(follower);
    std::fs::write(damaged.path().join("digest"), "0 0").unwrap();
    drop(damaged);

    members.push(Member::attach(&cluster, 2, |it| it.may_lead = false));
    assert_equal_tables(&members, 150);
}

#[test]
fn checkpoint_follows_a_full_disk_and_is_backed_up_from_a_log_that_drops_its_oldest() {
    let mut cluster = with_streams("takeover-full-disk", small(1, 2));
    cluster.reconfigure(NODE, |config| config.log.reclaim = plimsoll::log::Reclaim::Oldest).unwrap();
    let node = cluster.embed(NODE).unwrap();
    let tables = Observed { pins_views: true, lacks_space: true, ..Observed::default() };
    let members = [Member::with_tables(node.takeover_options(), tables)];
    commit(&members, 1, 5, 10);
    members[0].takeover.request_checkpoint();
    wait_for("the first attempt", || !members[0].observed().lacks_space);
    wait_for("the checkpoint", || has_checkpoint(&cluster, 1));

    let backup = cluster.directory().join("backup");
    let mut command = std::process::Command::new(cluster.program());
    assert!(
        command.arg("backup").arg(&backup).arg("--config").arg(cluster.config_path(NODE)).status().unwrap().success()
    );
    assert!(plimsoll::backup::Backup::load(&backup).unwrap().checkpoint);
}

#[test]
fn kafka_cannot_reserve_an_idle_stream() {
    let mut cluster = with_streams("takeover-reserved", small(1, 4));
    // With bundles, only shard 0 is a stream.
    cluster.reconfigure(NODE, |config| config.engine.bundles = false).unwrap();
    let members = [Member::start(&cluster, 1, |_| {})];
    commit(&members, 0, 1, 10);
    let mut client = Client::connect(cluster.client_options()).unwrap();
    wait_for("the last shard is a stream", || {
        client.charter(ShardId(3), PATIENCE).unwrap().is_some_and(|it| it.purpose == plimsoll::types::Purpose::Takeover)
    });
    // This change returns only after the journal has the charter.
    client.change_charter(ShardId(3), client::CharterChange::Keep, PATIENCE).unwrap();
    drop(members);
    let reserve = |config: &mut plimsoll::node::Config| {
        // The node refuses the reservation before it listens.
        config.kafka.listen = Some("127.0.0.1:9".parse().unwrap());
        config.kafka.shards = 2;
    };
    cluster.reconfigure(NODE, reserve).unwrap();
    cluster.start(NODE).unwrap();
    assert!(!cluster.wait(NODE).unwrap().success());
    assert!(cluster.log(NODE).contains("Reserve only the shards after the engine's streams"), "{}", cluster.log(NODE));
}

#[test]
fn stream_of_a_takeover_refuses_the_stamps_of_other_clients() {
    let cluster = with_streams("takeover-stranger", small(1, 1));
    let members = [Member::start(&cluster, 1, |_| {})];
    commit(&members, 0, 1, 10);
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let (epoch, timestamp) = (leader(&members).1, plimsoll::types::Timestamp(1000));
    client.submit(plimsoll::Submit { epoch, timestamp, ..plimsoll::Submit::new(SHARD, b"line") }).unwrap();
    let mut ended = Vec::new();
    client.poll(PATIENCE, &mut ended);
    assert_eq!(ended[0].outcome, client::SubmitOutcome::Forbidden);
    commit(&members, 0, 1, 10);
    assert_equal_tables(&members, 2);
}

#[test]
fn long_record_gets_the_room_that_a_checkpoint_frees_beside_a_busy_stream() {
    let cluster = with_streams("takeover-starved", ClusterOptions { capacity_mib: 64, ..small(1, 2) });
    let members = [Member::start(&cluster, 1, |_| {})];
    members[0].observed().postpones_saves = true;
    commit(&members, 0, 27, 1_000_000);
    let (takeover, epoch) = (&members[0].takeover, leader(&members).1);
    let long = takeover.submit(ShardId(1), epoch, &vec![1; 30 << 20]).unwrap();
    let mut client = Client::connect(cluster.client_options()).unwrap();
    wait_for("its rejection", || client.status(NODE, ShardId(1), PATIENCE).unwrap().log_used_permille >= 750);
    let mut refusals = 0;
    let mut accepted = 0;
    wait_for("the busy stream stands still", || {
        refusals = if takeover.try_submit(SHARD, epoch, &[&vec![1; 300_000]]).is_ok() { 0 } else { refusals + 1 };
        accepted += usize::from(refusals == 0);
        refusals == 100
    });
    // A checkpoint covers only 16 MiB of the records that wait for the watermark.
    assert!(accepted * 300_000 < 16 << 20, "{accepted}");
    members[0].observed().postpones_saves = false;
    wait_for("the long record", || members[0].observed().applied.contains(&long));
}

#[test]
fn save_that_finds_its_disk_full_is_repeated() {
    let cluster = with_streams("takeover-full-save", small(1, 2));
    let node = cluster.embed(NODE).unwrap();
    let members = [Member::with_tables(node.takeover_options(), Observed { lacks_space: true, ..Observed::default() })];
    commit(&members, 1, 5, 10);
    members[0].takeover.request_checkpoint();
    wait_for("the checkpoint", || has_checkpoint(&cluster, 1));
    assert_eq!(members[0].observed().saves, 2);
}

#[test]
fn backup_of_a_stopped_node_has_the_checkpoint_although_the_log_drops_its_oldest() {
    let mut cluster = with_streams("takeover-stopped-oldest", small(1, 1));
    cluster.reconfigure(NODE, |config| config.log.reclaim = plimsoll::log::Reclaim::Oldest).unwrap();
    let node = cluster.embed(NODE).unwrap();
    let members = [Member::with_tables(node.takeover_options(), Observed::default())];
    commit(&members, 0, 5, 10);
    members[0].takeover.request_checkpoint();
    wait_for("the checkpoint", || has_checkpoint(&cluster, 1));
    drop(members);
    node.stopper().stop();
    node.wait().unwrap();

    let directory = cluster.directory().join("backup");
    let (backup, _) = survivor::back_up(cluster.config(NODE), &SurvivorOptions::default(), &directory).unwrap();
    assert!(backup.checkpoint);
}
