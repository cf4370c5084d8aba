//! Continuous backups of tables that are larger than the log, and of shards beside an engine.

use std::fs;
use std::path::{Path, PathBuf};

use plimsoll::backup::{BackupImage, Moment};
use plimsoll::types::{LaneId, Stamp, Timestamp};

use super::fixture::{Member, Observed, assert_equal_tables, commit, leader, start_with_sockets};
use super::saves::overview;
use super::{LONG_BYTES, small};
use crate::series::{await_moments, copy_series, files, follow, fulls, messages, plimsoll};
use crate::support::{KillOnDrop, temp_dir, wait_for};
use crate::*;

also_with_bundles!(
    restore_needs_no_larger_log_than_the_cluster_had,
    stamp_keeps_all_that_precedes_the_next_transaction
);

const BALLAST_BYTES: usize = 3 << 20;

/// Starts an engine beside each node, and waits for the new level. Each checkpoint has this much ballast.
fn start(cluster: &Cluster, ballast_bytes: usize) -> Vec<Member> {
    let start = |id| {
        let node = cluster.embed(id).unwrap();
        let mut member =
            Member::with_tables(node.takeover_options(), Observed { ballast_bytes, ..Observed::default() });
        member.node = Some(node);
        member
    };
    let members = Vec::from_iter(cluster.ids().into_iter().map(start));
    leader(&members);
    wait_for("the level", || overview(cluster).way_back().release.is_none());
    members
}

fn on(cluster: &Cluster, arguments: &str) -> String {
    plimsoll(0, &format!("{arguments} --config {}", cluster.config_path(NODE).display()))
}

/// Commits long records, and waits until the series has them. Returns the last stamp.
fn commit_followed(members: &[Member], series: &Path, count: usize) -> Stamp {
    let last = commit(members, 0, count, LONG_BYTES)[count - 1];
    await_moments(series, |list| list.ranges.iter().flat_map(|range| &range.stamps).any(|it| *it.end() >= last));
    last
}

fn copy_without_work(series: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    let parts = fs::read_dir(series).unwrap().map(|entry| entry.unwrap().path());
    parts.filter(|part| !part.ends_with("unfinished")).for_each(|part| copy_series(&part, to));
}

fn ballasts(series: &Path) -> Vec<PathBuf> {
    files(series).into_iter().filter(|path| fs::read(path).is_ok_and(|it| it.starts_with(&[1; 4096]))).collect()
}

#[test]
fn unchanged_file_is_stored_once_and_again_after_its_decay() {
    let lost = with_streams("tables-shared", small(1, 1));
    let members = start(&lost, BALLAST_BYTES);
    let series = lost.directory().join("series");
    commit(&members, 0, 1, 10);
    on(&lost, "checkpoint");
    let follower = follow(&lost, &series, "");
    while fulls(&series).len() < 3 {
        commit_followed(&members, &series, 20);
    }
    drop(follower);
    let [stored] = &ballasts(&series)[..] else { panic!("{:?}", files(&series)) };
    let file = fs::File::options().write(true).open(stored).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, b"decay", 1 << 20).unwrap();
    assert!(plimsoll(1, &format!("backup --verify {}", series.display())).contains(stored.to_str().unwrap()));
    let follower = follow(&lost, &series, "");
    wait_for("a new copy", || messages(&series).contains("can restore"));
    drop(follower);
    assert!(matches!(&ballasts(&series)[..], [new] if new != stored));
    plimsoll(0, &format!("backup --verify {}", series.display()));

    members[0].observed().ballast_bytes = 0;
    commit(&members, 0, 1, 10);
    on(&lost, "checkpoint");
    let follower = follow(&lost, &series, "--window 1s");
    wait_for("the deletion", || {
        !series.join("files").read_dir().unwrap().any(|it| it.unwrap().metadata().is_ok_and(|it| it.len() > 4096))
    });
    drop(follower);
    plimsoll(0, &format!("backup --verify {}", series.display()));
}

#[test]
fn restore_needs_no_larger_log_than_the_cluster_had() {
    let shape = small(3, 2);
    let lost = with_streams("tables-long", small(1, 2));
    let members = start(&lost, 0);
    let series = lost.directory().join("series");
    let follower = follow(&lost, &series, "");
    await_moments(&series, |list| !list.ranges.is_empty());
    // A full backup of such tables is not due within three laps of the log.
    members[0].observed().ballast_bytes = (3 * shape.capacity_mib as usize) << 20;
    commit(&members, 0, 1, 10);
    on(&lost, "checkpoint");
    let mut last = Stamp::ZERO;
    for _ in 0..15 {
        last = commit_followed(&members, &series, 20);
    }
    drop(follower);
    let expected = members[0].digest();
    drop(members);
    let image = BackupImage::open(&series, Some(Moment::Stamp(last))).unwrap();
    assert!(image.backup.bytes() > 2 * (shape.capacity_mib << 20), "{:?}", fulls(&series));

    let new = with_streams("tables-long-new", shape.clone());
    on(&new, &format!("restore {} --dry-run", series.display()));
    on(&new, &format!("restore {}", series.display()));
    let members = start(&new, 0);
    assert_equal_tables(&members, expected.records);
    assert_eq!(members[0].digest(), expected);
    let segments = || fs::read_dir(new.config(NODE).log_directory(LaneId(0))).unwrap().count() as u64;
    wait_for("a log within its capacity", || {
        commit(&members, 1, 10, LONG_BYTES);
        segments() <= shape.capacity_mib / shape.segment_mib
    });
}

#[test]
fn stamp_keeps_all_that_precedes_the_next_transaction() {
    let lost = with_streams("tables-store", small(1, 3));
    let members = [Member::start(&lost, 1, |options| options.streams = 2)];
    let series = lost.directory().join("series");
    let _follower = follow(&lost, &series, "");
    let right = commit_followed(&members, &series, 1);
    let early = lost.directory().join("early");
    copy_without_work(&series, &early);
    on(&lost, "kv put before it --shard 2");
    let wrong = commit_followed(&members, &series, 1);
    on(&lost, "kv put after it --shard 2");
    commit_followed(&members, &series, 1);
    for through in [right, Stamp::new(wrong.epoch, Timestamp(wrong.timestamp.0 - 1))] {
        let new = with_streams("tables-store-new", small(1, 3));
        on(&new, &format!("restore {} --through {through}", series.display()));
        let members = [Member::start(&new, 1, |options| options.streams = 2)];
        assert_equal_tables(&members, 1);
        assert_eq!(on(&new, "kv list --shard 2 --timeout 60"), "before it\n");
    }
    let open = |series| BackupImage::open(series, Some(Moment::Stamp(right))).unwrap();
    assert!(open(&series).omissions.is_empty());
    let new = with_streams("tables-store-early", small(1, 3));
    let command = format!("restore {} --config {}", early.display(), new.config_path(NODE).display());
    assert!(plimsoll(2, &format!("{command} --through {right}")).contains("this backup ends at"));
    plimsoll(0, &command);
    let has_key = |step: &PathBuf| fs::read(step).unwrap().windows(6).any(|it| it == b"before");
    fs::remove_file(files(&series.join("steps")).into_iter().find(has_key).unwrap()).unwrap();
    assert!(matches!(&open(&series).losses[..], [what] if what.contains("may lack commits")));
}

#[test]
fn stamp_comes_from_the_line_whose_steps_have_it() {
    let lost = with_streams("tables-lines", small(1, 2));
    let members = [Member::start(&lost, 1, |options| options.streams = 1)];
    wait_for("the level", || overview(&lost).way_back().release.is_none());
    let [series, archive] = ["series", "archive"].map(|name| lost.directory().join(name));
    let [right, _] = [("", "kept"), ("--new", "later")].map(|(option, value)| {
        on(&lost, &format!("kv put key {value} --shard 1"));
        let follower = follow(&lost, &series, option);
        await_moments(&series, |list| !list.ranges.is_empty());
        let stamp = commit_followed(&members, &series, 1);
        commit_followed(&members, &series, 1);
        drop(follower);
        copy_without_work(&series, &archive);
        fs::remove_dir_all(&series).unwrap();
        stamp
    });
    let new = with_streams("tables-lines-new", small(1, 2));
    on(&new, &format!("restore {} --through {right}", archive.display()));
    let _member = Member::start(&new, 1, |options| options.streams = 1);
    assert_eq!(on(&new, "kv list --shard 1 --timeout 60"), "key kept\n");
}

/// Returns a cluster whose node 1 has a checkpoint of engine 2, its engines, and a running backup of that checkpoint.
fn follow_with_a_peers_checkpoint(name: &str) -> (Cluster, Vec<Member>, KillOnDrop) {
    let mut lost = with_streams(name, small(3, 1));
    start_with_sockets(&mut lost);
    let attach = |id| {
        let member = Member::attach(&lost, id, |options| options.digest_every = Some(Duration::from_millis(200)));
        member.observed().digest_version = Some(1);
        member
    };
    let members = Vec::from_iter((1..=3).map(attach));
    commit(&members, 0, 5, 10);
    wait_for("the level", || overview(&lost).way_back().release.is_none());
    let mut client = Client::connect(lost.client_options()).unwrap();
    wait_for("a checkpoint", || client.save_checkpoint(NodeId(2), PATIENCE).is_ok());
    wait_for("its copy", || client.resync_engine(NODE, NodeId(2), PATIENCE).is_ok());
    let series = lost.directory().join("series");
    let follower = follow(&lost, &series, "");
    await_moments(&series, |list| !list.ranges.is_empty());
    let manifest = fs::read_to_string(fulls(&series)[0].join("checkpoint/manifest")).unwrap();
    assert_eq!(plimsoll::checkpoint::Manifest::decode(&manifest).unwrap().author.unwrap().node, NodeId(2));
    (lost, members, follower)
}

#[test]
fn series_doubts_a_checkpoint_whose_author_diverges_beside_another_node() {
    let (lost, members, _follower) = follow_with_a_peers_checkpoint("tables-diverged");
    members[1].observed().digest.crc ^= 1;
    wait_for("the doubt", || {
        commit(&members, 0, 1, 10);
        messages(&lost.directory().join("series")).contains("tables may be wrong")
    });
}

#[test]
fn series_doubts_a_checkpoint_whose_author_has_diverged_while_it_was_stopped() {
    let (lost, members, follower) = follow_with_a_peers_checkpoint("tables-missed");
    drop(follower);
    members[1].observed().digest.crc ^= 1;
    let is_reported = || overview(&lost).problems().iter().any(|it| it.contains("differ from the majority"));
    wait_for("the divergence", || {
        commit(&members, 0, 1, 10);
        is_reported()
    });
    let mut client = Client::connect(lost.client_options()).unwrap();
    wait_for("a checkpoint", || client.save_checkpoint(NodeId(3), PATIENCE).is_ok());
    wait_for("the resync", || client.resync_engine(NodeId(2), NodeId(3), PATIENCE).is_ok());
    wait_for("its effect", || !is_reported());
    let series = lost.directory().join("series");
    let _follower = follow(&lost, &series, "");
    wait_for("the doubt", || messages(&series).contains("tables may be wrong"));
    wait_for("a sound full backup", || messages(&series).contains("can restore the moments from"));
}

/// The series has two runs, and two full backups that share a file. Its engine has committed 12 records.
#[test]
fn series_of_format_5_restores() {
    let scratch = temp_dir();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/engine/series-format-5.tar.gz");
    let unpacked = std::process::Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(scratch.path()).status();
    assert!(unpacked.unwrap().success());
    let series = scratch.path().join("series");
    plimsoll(0, &format!("backup --verify {}", series.display()));
    assert!(fulls(&series).len() > 1 && ballasts(&series).len() == 1);
    let new = with_streams("tables-fixture", small(1, 2));
    on(&new, &format!("restore {}", series.display()));
    assert_equal_tables(&start(&new, 0), 12);

    let imported = with_streams("tables-fixture-import", small(1, 2));
    on(&imported, &format!("import {}/checkpoint", fulls(&series).pop().unwrap().display()));
    assert_eq!(ballasts(&imported.config(NODE).data_dir).len(), 1);
}
