//! Engines whose durable tables let the log go on without checkpoints.

use plimsoll::types::LaneId;
use plimsoll::{Bookmark, CheckpointStore};

use super::fixture::{Member, Observed, assert_equal_tables, commit, leader, start_with_sockets};
use super::saves::{has_problem, overview};
use super::succession::run;
use super::{LONG_BYTES, small};
use crate::support::wait_for;
use crate::*;

also_with_bundles!(
    log_wraps_without_checkpoints_and_engines_keep_their_tables,
    engine_that_has_lost_its_tables_gets_those_of_a_follower,
    logs_keep_the_entries_after_a_checkpoint_that_takes_laps_to_arrive,
);

/// The number of long records with which a small log wraps around.
const LAP: usize = 150;

fn empty_tables() -> Observed {
    Observed { bookmark: Some(Bookmark::default()), syncs: Some(0), pins_views: true, ..Observed::default() }
}

fn start(cluster: &Cluster, id: u32, tables: Observed) -> Member {
    let mut options = cluster.config(NodeId(id)).takeover_options().unwrap();
    options.node_wait = PATIENCE;
    Member::with_tables(options, tables)
}

/// Stops an engine, and returns the tables that it has left on its disk.
fn stop(member: Member) -> Observed {
    member.takeover.stop(PATIENCE).unwrap();
    let observed = member.observed();
    Observed { digest: observed.digest, bookmark: observed.bookmark, ..empty_tables() }
}

fn records(members: &[Member]) -> u64 {
    members.iter().map(|member| member.digest().records).max().unwrap()
}

/// Commits a lap of the log in steps, so that no node falls behind.
fn wrap(members: &[Member]) {
    for _ in 0..LAP / 10 {
        commit(members, 0, 10, LONG_BYTES);
        assert_equal_tables(members, records(members));
    }
}

/// Returns three engines that have saved their first checkpoint, and whose logs have since wrapped around.
fn wrapped(name: &str) -> (Cluster, Vec<Member>) {
    let mut cluster = with_streams(name, small(3, 2));
    start_with_sockets(&mut cluster);
    let members: Vec<_> = (1..=3).map(|id| start(&cluster, id, empty_tables())).collect();
    commit(&members, 0, 1, 10);
    wait_for("the level", || overview(&cluster).way_back().release.is_none());
    wait_for("the first checkpoints", || run(&cluster, "checkpoint").0);
    wrap(&members);
    (cluster, members)
}

fn saves(members: &[Member]) -> Vec<u32> {
    members.iter().map(|member| member.observed().saves).collect()
}

#[test]
fn log_wraps_without_checkpoints_and_engines_keep_their_tables() {
    let (mut cluster, members) = wrapped("marks-wrap");
    let before = saves(&members);
    wrap(&members);
    assert!(members.iter().all(|member| member.observed().syncs > Some(0)));
    assert_eq!(saves(&members), before);

    let count = records(&members);
    let tables: Vec<_> = members.into_iter().map(stop).collect();
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
    }
    cluster.start_all().unwrap();
    let members: Vec<_> = (1..).zip(tables).map(|(id, tables)| start(&cluster, id, tables)).collect();
    commit(&members, 1, 5, 10);
    assert_equal_tables(&members, count + 5);
    assert!(members.iter().all(|member| member.observed().loads == 0));
    wait_for("a sound cluster", || overview(&cluster).is_well());
}

#[test]
fn engine_that_has_lost_its_tables_gets_those_of_a_follower() {
    let (cluster, mut members) = wrapped("marks-lost");
    let at = (leader(&members).0 + 1) % 3;
    let count = records(&members);
    stop(members.remove(at));
    let before = saves(&members);
    for member in &members {
        member.observed().pins_views = false;
        member.observed().postpones_saves = true;
    }
    let late = start(&cluster, at as u32 + 1, empty_tables());
    wait_for("a second request", || saves(&members).iter().zip(&before).any(|(now, before)| *now > before + 1));
    members.iter().for_each(|member| member.observed().postpones_saves = false);
    members.push(late);
    assert_equal_tables(&members, count);
    assert!(members[2].observed().loads > 0);
    wait_for("a sound cluster", || overview(&cluster).is_well());
}

#[test]
fn logs_keep_the_entries_after_a_checkpoint_that_takes_laps_to_arrive() {
    let (mut cluster, mut members) = wrapped("marks-lap");
    let at = (leader(&members).0 + 1) % 3;
    let id = at as u32 + 1;
    let tables = stop(members.remove(at));
    cluster.kill(NodeId(id)).unwrap();
    wrap(&members);
    let logs =
        (1..=3).map(NodeId).filter(|other| other.0 != id).map(|other| cluster.config(other).log_directory(LaneId(0)));
    let logs: Vec<_> = logs.collect();
    let segments = || logs.iter().map(|log| std::fs::read_dir(log).unwrap().count());
    let usual = segments().max().unwrap();
    members.iter().for_each(|member| member.observed().blocks = Some("write"));
    cluster.start(NodeId(id)).unwrap();
    let late = start(&cluster, id, tables);
    wait_for("a requested checkpoint", || members.iter().any(|member| member.observed().is_blocked));
    wait_for("a longer log", || {
        commit(&members, 0, 10, LONG_BYTES);
        segments().all(|count| count >= 3 * usual)
    });
    members.iter().for_each(|member| member.observed().blocks = None);
    members.push(late);
    assert_equal_tables(&members, records(&members));
    wait_for("a log within its capacity", || segments().all(|count| count <= usual));
    assert!(members[2].observed().loads > 0 && !has_problem(&cluster, "outrun"));
}

#[test]
fn engines_that_all_start_with_the_wrong_tables_lose_nothing() {
    let (cluster, members) = wrapped("marks-slip");
    let count = records(&members);
    let tables: Vec<_> = members.into_iter().map(stop).collect();
    let wrong: Vec<_> = (1..=3).map(|id| start(&cluster, id, empty_tables())).collect();
    wait_for("the problem", || has_problem(&cluster, "tables_missing"));
    wait_for("the marks", || {
        (1..=3).all(|id| cluster.config(NodeId(id)).checkpoints().join("mark.unmatched").exists())
    });
    assert!(wrong.iter().all(|member| member.observed().led.is_empty()));
    drop(wrong);
    let members: Vec<_> = (1..).zip(tables).map(|(id, tables)| start(&cluster, id, tables)).collect();
    commit(&members, 0, 5, 10);
    assert_equal_tables(&members, count + 5);
    wait_for("a sound cluster", || overview(&cluster).is_well());
}

#[test]
fn engine_with_a_decayed_mark_gets_a_checkpoint() {
    let (cluster, mut members) = wrapped("marks-decayed");
    let count = records(&members);
    let tables = stop(members.remove(0));
    let mark = cluster.config(NODE).checkpoints().join("mark");
    std::fs::write(&mark, std::fs::read(&mark).unwrap().split_last().unwrap().1).unwrap();
    members.push(start(&cluster, 1, tables));
    commit(&members, 0, 5, 10);
    assert_equal_tables(&members, count + 5);
    wait_for("a sound cluster", || overview(&cluster).is_well());
}

#[test]
fn engine_saves_checkpoints_if_it_does_not_sync_its_bookmark() {
    let (_cluster, members) = wrapped("marks-failing");
    for forgets_bookmarks in [false, true] {
        let before = saves(&members);
        for member in &members {
            member.observed().forgets_bookmarks = forgets_bookmarks;
            member.observed().postpones_syncs = !forgets_bookmarks;
        }
        wrap(&members);
        assert_ne!(saves(&members), before);
    }
}

#[test]
fn backup_requests_the_checkpoint_that_it_needs() {
    let (cluster, members) = wrapped("marks-backup");
    let store = CheckpointStore::new(cluster.config(NODE).checkpoints());
    let before = store.newest().unwrap().unwrap().covered(ShardId(0));
    let (is_done, output) = run(&cluster, &format!("backup {}", cluster.directory().join("backup").display()));
    assert!(is_done, "{output}");
    assert!(store.newest().unwrap().unwrap().covered(ShardId(0)) > before);
    drop(members);
}

#[test]
fn backup_outlasts_the_laps_of_its_checkpoint() {
    let (cluster, members) = wrapped("marks-backup-laps");
    let directory = cluster.directory().join("backup");
    members[0].observed().blocks = Some("write");
    std::thread::scope(|scope| {
        let backup = scope.spawn(|| run(&cluster, &format!("backup {}", directory.display())));
        wait_for("a requested checkpoint", || members[0].observed().is_blocked);
        let saves = members[0].observed().saves;
        let first = || Client::connect(cluster.client_options()).unwrap().base(NODE, ShardId(0)).unwrap().next;
        let pinned = Client::connect(cluster.client_options()).unwrap().read_index(ShardId(0), PATIENCE).unwrap().1;
        let copied = || std::fs::metadata(directory.join("shard-00000")).unwrap().len();
        while first() <= pinned.next() {
            let before = copied();
            commit(&members, 0, 30, LONG_BYTES);
            assert_equal_tables(&members, records(&members));
            wait_for("the backup", || copied() > before);
        }
        members[0].observed().blocks = None;
        let (is_done, output) = backup.join().unwrap();
        assert!(is_done, "{output}");
        assert_eq!(members[0].observed().saves, saves + 1);
    });
    let image = plimsoll::backup::BackupImage::open(&directory, None).unwrap();
    assert!(image.losses.is_empty() && image.stamp >= members[0].observed().applied.last().copied());
}

#[test]
fn damaged_checkpoint_beside_a_mark_is_reported_until_it_is_replaced() {
    let (cluster, members) = wrapped("marks-damage");
    let store = CheckpointStore::new(cluster.config(NODE).checkpoints());
    let damaged = store.newest().unwrap().unwrap().path().to_owned();
    std::fs::write(damaged.join("digest"), "0 0").unwrap();
    wait_for("the report", || cluster.log(NODE).contains("does not match its checksum"));
    wrap(&members);
    let is_replaced = || store.newest().unwrap().is_some_and(|newest| newest.verify().is_ok());
    assert!(has_problem(&cluster, "checkpoint_damaged") || is_replaced());
    wait_for("the checkpoints", || run(&cluster, "checkpoint").0);
    wait_for("a sound cluster", || is_replaced() && overview(&cluster).is_well());
}

#[test]
fn lone_node_keeps_whole_checkpoints() {
    let cluster = with_streams("marks-lone", small(1, 1));
    let node = cluster.embed(NODE).unwrap();
    let members = [Member::with_tables(node.takeover_options(), empty_tables())];
    commit(&members, 0, 2 * LAP, LONG_BYTES);
    assert_eq!(members[0].observed().syncs, Some(0));
}
