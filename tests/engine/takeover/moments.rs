//! Backups that follow an engine's cluster, and restores to their moments.

use std::fs;
use std::path::Path;

use plimsoll::backup::{self, BackupError, BackupImage, Moment};
use plimsoll::engine::SubmitFate;
use plimsoll::types::{Stamp, Timestamp};
use rustix::process::{Pid, Signal, kill_process};

use super::fixture::{Digest, Member, assert_equal_tables, commit, leader};
use super::{LONG_BYTES, small};
use crate::loop_device::LoopDevice;
use crate::series::{await_moments, command, copy_series, follow, fulls, messages, plimsoll};
use crate::support::{KillOnDrop, temp_dir, wait_for};
use crate::*;

also_with_bundles!(
    drill_of_the_manual_returns_to_the_moment_before_a_transaction,
    series_outlasts_its_node_and_all_copies_agree_on_a_stamp,
    single_backup_restores_a_stamp_before_its_checkpoint,
);

fn start_all(cluster: &Cluster) -> Vec<Member> {
    cluster.ids().into_iter().map(|id| Member::start(cluster, id.0, |_| ())).collect()
}

/// Commits records, and notes the digest of the tables after each.
fn commit_noted(members: &[Member], history: &mut Vec<(Stamp, Digest)>, stream: u32, count: usize, len_bytes: usize) {
    let bytes = vec![history.len() as u8; len_bytes];
    let end = history.len() + count;
    while history.len() < end {
        let (at, epoch) = leader(members);
        let takeover = &members[at].takeover;
        let submitted = (history.len()..end).map_while(|_| takeover.submit(ShardId(stream), epoch, &bytes).ok());
        for stamp in Vec::from_iter(submitted) {
            let Digest { records, crc } = history.last().map(|(_, digest)| *digest).unwrap_or_default();
            let next = Digest { records: records + 1, crc: crc32c::crc32c_append(crc, &bytes) };
            match takeover.wait(stamp, PATIENCE) {
                SubmitFate::Safe => history.push((stamp, next)),
                fate => assert_eq!(fate, SubmitFate::Dead, "{stamp}"),
            }
        }
    }
}

fn await_stamp(series: &Path, stamp: Stamp) {
    await_moments(series, |list| list.ranges.iter().flat_map(|range| &range.stamps).any(|it| *it.end() >= stamp));
}

/// Starts a restored cluster. Checks that its engines have these tables, and commit.
#[track_caller]
fn assert_serves(cluster: &Cluster, expected: Digest) {
    let members = start_all(cluster);
    assert_eq!(members[leader(&members).0].digest(), expected);
    commit(&members, 1, 1, 10);
    assert_equal_tables(&members, expected.records + 1);
}

/// Restores a node of a new cluster from each copy.
fn restored(copies: &[&Path], arguments: &str) -> Cluster {
    let cluster = with_streams("moment", small(copies.len() as u32, 2));
    let command = |copy: &Path| {
        format!("restore {} --config {} {arguments}", copy.display(), cluster.config_path(NODE).display())
    };
    let moments = copies.iter().map(|copy| plimsoll(0, &format!("{} --dry-run", command(copy))));
    let moments: Vec<_> = moments.map(|text| text.lines().next().map(str::to_owned)).collect();
    assert!(moments.iter().all(|moment| *moment == moments[0]), "{moments:?}");
    plimsoll(0, &command(copies[copies.len() - 1]));
    cluster
}

#[test]
fn drill_of_the_manual_returns_to_the_moment_before_a_transaction() {
    let lost = with_streams("drill", small(1, 2));
    let members = start_all(&lost);
    let series = lost.directory().join("series");
    let follower = follow(&lost, &series, "");
    await_moments(&series, |list| !list.ranges.is_empty());
    // All transactions are to be in one step.
    drop(follower);
    let mut history = Vec::new();
    commit_noted(&members, &mut history, 1, 50, 10);
    let wrong = members[0].takeover.submit(SHARD, leader(&members).1, b"DROP TABLE accounts").unwrap();
    let last = commit(&members, 1, 5, 10)[4];
    let _follower = follow(&lost, &series, "");
    await_stamp(&series, last);

    let new = with_streams("drill-new", small(1, 2));
    let before = Stamp::new(wrong.epoch, Timestamp(wrong.timestamp.0 - 1));
    let (_, drill) =
        include_str!("../../../docs/restore-a-moment.md").split_once("## Undo a wrong transaction").unwrap();
    let commands =
        drill.split("\n## ").next().unwrap().lines().filter_map(|line| line.trim().strip_prefix("plimsoll "));
    let outputs = Vec::from_iter(commands.map(|command| {
        let command = command.replace("3/1400", &history[40].0.to_string()).replace("3/1499", &before.to_string());
        let command = command.replace("/etc/plimsoll/node.toml", new.config_path(NODE).to_str().unwrap());
        plimsoll(0, &command.replace("/var/backups/plimsoll", series.to_str().unwrap()))
    }));
    let lines = Vec::from_iter(outputs[1].lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap()));
    assert_eq!(lines.len(), 16);
    assert!(lines[10]["payload"] == "DROP TABLE accounts" && lines[10]["timestamp"] == wrong.timestamp.0, "{lines:?}");
    assert_serves(&new, history[49].1);
}

#[test]
fn series_outlasts_its_node_and_all_copies_agree_on_a_stamp() {
    let lost = with_streams("series", small(3, 2));
    let mut members = start_all(&lost);
    let [series, early] = ["series", "early"].map(|name| lost.directory().join(name));
    let mut history = Vec::new();
    commit_noted(&members, &mut history, 0, 150, LONG_BYTES);
    drop(members.remove(0));
    let follower = follow(&lost, &series, "");
    await_moments(&series, |list| !list.ranges.is_empty());
    commit_noted(&members, &mut history, 1, 200, 10);
    await_stamp(&series, history[349].0);
    drop(follower);
    copy_series(&series, &early);

    members.push(Member::start(&lost, 1, |_| ()));
    commit_noted(&members, &mut history, 0, 10, 10);
    let _follower = follow(&lost, &series, "");
    while fulls(&series).len() < 2 {
        commit_noted(&members, &mut history, 1, 15, LONG_BYTES);
        await_stamp(&series, history.last().unwrap().0);
    }
    commit_noted(&members, &mut history, 0, 20, 10);
    await_stamp(&series, history.last().unwrap().0);
    drop(members);

    let [(first, at_first), (last, at_last)] = [history[300], history[history.len() - 7]];
    assert_serves(&restored(&[&series, &early], &format!("--through {first}")), at_first);
    assert_serves(&restored(&[&series], &format!("--through {last}")), at_last);
    let digest = |stamp| BackupImage::open(&early, Some(Moment::Stamp(stamp))).map(|image| image.digest);
    assert_ne!(digest(first).unwrap(), digest(history[301].0).unwrap());
    assert!([history[0].0, last].map(digest).iter().all(|it| matches!(it, Err(BackupError::NoSuchMoment { .. }))));
}

#[test]
fn single_backup_restores_a_stamp_before_its_checkpoint() {
    let lost = with_streams("single", small(1, 2));
    let members = start_all(&lost);
    let mut history = Vec::new();
    for stream in [0, 1, 0] {
        commit_noted(&members, &mut history, stream, 40, 10);
    }
    members[0].takeover.request_checkpoint();
    let store = plimsoll::checkpoint::CheckpointStore::new(lost.config(NODE).checkpoints());
    wait_for("the checkpoint", || store.newest().unwrap().is_some());
    let single = lost.directory().join("single");
    plimsoll(0, &format!("backup {} --config {}", single.display(), lost.config_path(NODE).display()));
    assert_serves(&restored(&[&single], &format!("--through {}", history[60].0)), history[60].1);

    let new = with_streams("refused", small(1, 2));
    let command = format!("restore {} --config {} --through 99/5", single.display(), new.config_path(NODE).display());
    assert!(plimsoll(2, &command).contains("it has the stamps from 0/0 to"));
    assert!(!new.config(NODE).data_dir.exists());
}

/// Gives an early backup the second stream of a later backup, as release 0.1.2 could when the lead moved meanwhile.
fn mix(early: &Path, late: &Path) {
    let mut mixed = backup::Backup::load(early).unwrap();
    mixed.shard[1] = backup::Backup::load(late).unwrap().shard[1];
    fs::write(early.join("manifest.toml"), toml::to_string(&mixed).unwrap()).unwrap();
    fs::copy(late.join("shard-00001"), early.join("shard-00001")).unwrap();
}

#[test]
fn backup_with_a_stream_of_a_later_epoch_restores_its_consistent_part() {
    let lost = with_streams("mixed", small(1, 2));
    let scratch = temp_dir();
    let mut history = Vec::new();
    let [early, late] = ["early", "late"].map(|name| {
        let members = start_all(&lost);
        for stream in [0, 1] {
            commit_noted(&members, &mut history, stream, 5, 10);
        }
        let path = scratch.path().join(name);
        plimsoll(0, &format!("backup {} --config {}", path.display(), lost.config_path(NODE).display()));
        path
    });
    mix(&early, &late);
    assert!(plimsoll(0, &format!("backup {} --verify", early.display())).contains("of shard 1 are left out"));
    assert_serves(&restored(&[&early], ""), history[9].1);
}

/// The second stream begins in a later epoch than shard 0 reaches.
#[test]
fn restore_fails_if_no_engine_can_lead() {
    let lost = with_streams("flawed", small(1, 2));
    let scratch = temp_dir();
    let [early, late] = [("early", 1), ("late", 150)].map(|(name, count)| {
        let members = start_all(&lost);
        commit(&members, 1, count, LONG_BYTES);
        let path = scratch.path().join(name);
        plimsoll(0, &format!("backup {} --config {}", path.display(), lost.config_path(NODE).display()));
        path
    });
    mix(&early, &late);
    let new = with_streams("flawed-new", ClusterOptions { capacity_mib: 128, ..small(1, 2) });
    for (option, code) in [("--dry-run", 1), ("", 2)] {
        let command = format!("restore {} --config {} {option}", early.display(), new.config_path(NODE).display());
        assert!(plimsoll(code, &command).contains("no engine will lead"));
    }

    let Some(device) = LoopDevice::attach(134, 512) else { return };
    let [former, new] = ["flawed-former", "flawed-device"].map(|name| {
        let mut cluster = with_streams(name, small(1, 2));
        cluster.reconfigure(NODE, |config| config.log.device.0 = vec![device.path().to_owned()]).unwrap();
        cluster.reconfigure(NODE, |config| config.log.capacity_mib = None).unwrap();
        cluster
    });
    commit(&start_all(&former), 1, 3, 10);
    let command = format!("restore --format {} --config {}", early.display(), new.config_path(NODE).display());
    assert!(plimsoll(2, &command).contains("no engine will lead"));
    assert_equal_tables(&start_all(&former), 3);
}

#[test]
fn backup_leaves_nothing_out_if_the_lead_moves_between_its_shards() {
    let lost = with_streams("moving", ClusterOptions { capacity_mib: 128, ..small(3, 2) });
    let mut members = start_all(&lost);
    commit(&members, 0, 60, LONG_BYTES);
    let at = leader(&members).0;
    let single = lost.directory().join("single");
    let config = lost.config_path(lost.ids()[(at + 1) % 3]);
    let mut backup = KillOnDrop(command("backup").arg(&single).arg("--config").arg(config).spawn().unwrap());
    wait_for("the first shard", || single.join("shard-00000").exists());
    kill_process(Pid::from_child(&backup), Signal::STOP).unwrap();
    drop(members.remove(at));
    commit(&members, 1, 5, 10);
    kill_process(Pid::from_child(&backup), Signal::CONT).unwrap();
    assert!(backup.wait().unwrap().success());
    assert_eq!(backup::verify(&single).unwrap().omissions, [""; 0]);
}

#[test]
fn stamps_after_a_gap_begin_with_the_checkpoint() {
    let lost = with_streams("after-gap", small(1, 2));
    let members = start_all(&lost);
    let series = lost.directory().join("series");
    let follower = follow(&lost, &series, "");
    await_moments(&series, |list| !list.ranges.is_empty());
    drop(follower);
    let mut history = Vec::new();
    commit_noted(&members, &mut history, 0, 150, LONG_BYTES);
    let _follower = follow(&lost, &series, "");
    await_moments(&series, |list| list.ranges.len() == 2);
    assert_serves(&restored(&[&series], &format!("--through {}", history[149].0)), history[149].1);
}

#[test]
fn series_keeps_the_records_that_a_topic_of_streams_can_serve() {
    let lost = with_streams("stream-topic", ClusterOptions { kafka_shards: 2, ..small(1, 4) });
    let members = start_all(&lost);
    commit(&members, 0, 20, 10);
    plimsoll(0, &format!("checkpoint --config {}", lost.config_path(NODE).display()));
    let series = lost.directory().join("series");
    let _follower = follow(&lost, &series, "");
    await_moments(&series, |list| !list.ranges.is_empty());
    let restored = BackupImage::open(&series, None).unwrap().backup;
    assert!(restored.checkpoint && restored.shard[0].first == 1, "{restored:?}");
}

#[test]
fn stamp_outlasts_the_full_backup_that_it_belongs_to() {
    let lost = with_streams("idle", small(1, 2));
    let members = start_all(&lost);
    let series = lost.directory().join("series");
    let mut history = Vec::new();
    commit_noted(&members, &mut history, 0, 5, 10);
    let follower = follow(&lost, &series, "--window 1s");
    wait_for("the first moment", || messages(&series).contains("can restore"));
    wait_for("the window", || fulls(&series).iter().all(|full| !full.to_str().unwrap().contains("full-0000000002")));
    drop(follower);
    assert_serves(&restored(&[&series], &format!("--through {}", history[4].0)), history[4].1);
}

#[test]
fn resync_gives_the_series_the_right_tables() {
    let lost = with_streams("resynced", small(3, 2));
    let members = Vec::from_iter((1..=3).map(|id| Member::start(&lost, id, |it| it.may_lead = id == 2)));
    let mut history = Vec::new();
    commit_noted(&members, &mut history, 0, 5, 10);
    assert_equal_tables(&members, 5);
    members[0].observed().digest.crc ^= 1;
    let mut client = Client::connect(lost.client_options()).unwrap();
    wait_for("a wrong checkpoint", || client.save_checkpoint(NODE, PATIENCE).is_ok());
    let series = lost.directory().join("series");
    let follower = follow(&lost, &series, "");
    await_stamp(&series, history[4].0);
    drop(follower);
    wait_for("the resync", || client.resync_engine(NODE, NodeId(2), PATIENCE).is_ok());
    let follower = follow(&lost, &series, "");
    wait_for("a full backup", || messages(&series).contains("can restore"));
    commit_noted(&members, &mut history, 0, 1, 10);
    await_stamp(&series, history[5].0);
    drop(follower);
    assert_serves(&restored(&[&series], ""), history[5].1);

    // The first full backup stands in for the second, and the restore doubts its tables.
    let paths = fs::read_dir(&series).unwrap().map(|entry| entry.unwrap().path());
    fs::remove_dir_all(paths.filter(|path| path.join("checkpoint").exists()).max().unwrap()).unwrap();
    let warnings = BackupImage::open(&series, Some(Moment::Stamp(history[5].0))).unwrap().omissions.concat();
    assert!(warnings.contains("is left out") && warnings.contains("may be wrong"), "{warnings}");
    assert!(BackupImage::open(&series, None).unwrap().falls_short);
}

#[test]
fn backup_names_a_missing_checkpoint() {
    let lost = with_streams("unsaved", small(1, 2));
    let members = start_all(&lost);
    commit(&members, 0, 150, LONG_BYTES);
    members[0].takeover.stop(PATIENCE).unwrap();
    fs::rename(lost.config(NODE).checkpoints(), lost.directory().join("moved")).unwrap();
    let command = format!("backup {}/single --config {}", lost.directory().display(), lost.config_path(NODE).display());
    assert!(plimsoll(2, &command).contains("has no checkpoint that covers"));
}
