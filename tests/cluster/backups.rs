//! Backups of a running cluster, from which another cluster continues.

use std::path::Path;
use std::process::{Command, Output};

use plimsoll::client::Client;
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::log::Reclaim;
use plimsoll::node::Config;
use plimsoll::types::{LaneId, NodeId, ShardId};
use rustix::process::{Pid, Signal, kill_process};

use crate::ledger::Ledger;
use crate::support::KillOnDrop;
use crate::{PATIENCE, assert_done, binary, cluster, run_documented, small};

const LONG: usize = 64 << 10;

/// Records of `LONG` that fill a log of 32 MiB twice.
const TWO_LAPS: usize = 1000;

fn plimsoll(command: &str, directory: &Path, config: &Path) -> Output {
    let paths = [("/backup/", directory), ("/etc/plimsoll/", config)];
    run_documented(binary(), &format!("plimsoll {command} "), &paths)
}

fn assert_refused(output: &Output, why: &str) {
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(2) && error.contains(why), "{error}");
}

#[test]
fn the_backup_was_needed() {
    fn tune(config: &mut Config) {
        relax_timeouts(config);
        config.log.reclaim = Reclaim::Oldest;
    }
    let shape = ClusterOptions { shards: 3, segment_mib: 8, capacity_mib: 32, tune, ..small() };
    let mut lost = cluster("backup", &shape);
    lost.start_all().unwrap();
    lost.await_leaders().unwrap();
    // The log has dropped the oldest records of one shard, and another one is under load.
    let mut quiet = Ledger::with_lengths(&lost, 0, |_| LONG);
    quiet.load(16, |ledger| ledger.acknowledged.len() >= TWO_LAPS);
    quiet.await_outcomes();
    let mut busy = Ledger::with_lengths(&lost, 1, |_| 100);
    busy.load(16, |ledger| ledger.acknowledged.len() >= 200);
    let before = busy.acknowledged.len();

    let directory = lost.directory().join("backup");
    let node = NodeId(2);
    let config = lost.config_path(node);
    std::thread::scope(|scope| {
        let backup = scope.spawn(|| plimsoll("backup", &directory, config));
        busy.load(4, |_| backup.is_finished());
        assert_done(&backup.join().unwrap());
    });
    busy.await_outcomes();
    assert_refused(&plimsoll("backup", &directory, config), "is not empty");
    assert_refused(&plimsoll("restore", &directory, config), "another name");
    for id in lost.ids() {
        lost.kill(id).unwrap();
    }

    let mut restored = cluster("restored", &shape);
    fail_two_restores(&restored, node, &directory);
    assert_done(&plimsoll("restore", &directory, restored.config_path(node)));
    assert_refused(&plimsoll("restore", &directory, restored.config_path(node)), "belongs to a cluster");
    restored.start_all().unwrap();
    restored.await_leaders().unwrap();
    let ids = restored.ids();
    for ledger in [&mut quiet, &mut busy] {
        ledger.client = Client::connect(restored.client_options()).unwrap();
    }
    assert!(quiet.check(&restored, &ids) >= TWO_LAPS / 10, "the log holds the newest records");
    // Records that were acknowledged after the backup had begun may be missing.
    let later = busy.acknowledged.keys().copied().skip(before).collect::<Vec<u64>>();
    busy.acknowledged.retain(|number, _| !later.contains(number));
    busy.unknown.extend(later);
    assert!(busy.check(&restored, &ids) >= before);
    let mut new = Ledger::open(&restored, 2);
    new.load(16, |ledger| ledger.acknowledged.len() >= 100);
    new.await_outcomes();
    new.check(&restored, &ids);
}

#[test]
fn backup_that_is_outrun_in_one_shard_keeps_the_others_whole() {
    fn tune(config: &mut Config) {
        relax_timeouts(config);
        config.log.reclaim = Reclaim::Oldest;
    }
    let shape = ClusterOptions { nodes: 1, shards: 2, segment_mib: 8, capacity_mib: 64, tune, ..small() };
    let cluster = crate::health::started("outrun", shape);
    let mut busy = Ledger::with_lengths(&cluster, 0, |_| 1 << 16);
    busy.load(16, |ledger| ledger.acknowledged.len() >= 1100);
    let mut quiet = Ledger::with_lengths(&cluster, 1, |_| 100);
    let first = quiet.commit_last();
    quiet.load(16, |ledger| ledger.acknowledged.len() >= 100);

    let directory = cluster.directory().join("backup");
    let mut command = Command::new(binary());
    command.arg("backup").arg(&directory).arg("--config").arg(cluster.config_path(NodeId(1)));
    let mut backup = KillOnDrop(command.spawn().unwrap());
    crate::wait_for("the copy begins", || directory.join("shard-00000").exists());
    kill_process(Pid::from_child(&backup), Signal::STOP).unwrap();
    busy.load(16, |ledger| ledger.acknowledged.len() >= 1500);
    kill_process(Pid::from_child(&backup), Signal::CONT).unwrap();
    assert!(backup.wait().unwrap().success());
    assert!(plimsoll::backup::Backup::load(&directory).unwrap().shard[1].first <= first.0);
}

/// No node starts where a restore was killed. The remains stay, because the next restore needs no cleaning up.
fn fail_two_restores(restored: &Cluster, node: NodeId, directory: &Path) {
    let (shard, hidden) = (directory.join("shard-00002"), directory.join("hidden"));
    std::fs::rename(&shard, &hidden).unwrap();
    assert_refused(&plimsoll("restore", directory, restored.config_path(node)), "shard-00002");
    let verify = || Command::new(binary()).arg("backup").arg(directory).arg("--verify").output().unwrap();
    assert_eq!(verify().status.code(), Some(1));
    std::fs::rename(&hidden, &shard).unwrap();
    assert_done(&verify());
    // A restore that is killed leaves a part of a log.
    let remains = restored.config(node).log_directory(LaneId(0));
    std::fs::create_dir_all(&remains).unwrap();
    std::fs::write(restored.config(node).data_dir.join("restoring"), "").unwrap();
    std::fs::write(remains.join("segment-00000000.log"), "half a segment").unwrap();
    let started = Command::new(binary()).args(["node", "--config"]).arg(restored.config_path(node)).output().unwrap();
    assert_refused(&started, "has not finished");
}

/// One machine is enough to continue. The others join it.
#[test]
fn a_restored_node_grows_to_three() {
    let mut lost = cluster("lost", &small());
    lost.start_all().unwrap();
    let mut ledger = Ledger::open(&lost, 0);
    ledger.load(16, |ledger| ledger.acknowledged.len() >= 200);
    ledger.await_outcomes();
    let directory = lost.directory().join("backup");
    let (ids, one) = (lost.ids(), NodeId(1));
    assert_done(&plimsoll("backup", &directory, lost.config_path(one)));
    for &id in &ids {
        lost.kill(id).unwrap();
    }

    let mut grown = cluster("grown", &small());
    let whole = grown.config(one).clone();
    let shorten = |config: &mut Config| {
        config.members.truncate(1);
        config.dpdk.peers.retain(|peer| peer.id == 1);
    };
    grown.reconfigure(one, shorten).unwrap();
    assert_done(&plimsoll("restore", &directory, grown.config_path(one)));
    grown.reconfigure(one, |config| config.clone_from(&whole)).unwrap();
    grown.start_all().unwrap();
    let set = ["members", "set", "1", "2", "3", "--config"];
    assert_done(&Command::new(binary()).args(set).arg(grown.config_path(one)).output().unwrap());
    ledger.client = Client::connect(grown.client_options()).unwrap();
    ledger.load(16, |ledger| ledger.acknowledged.len() >= 300);
    ledger.await_outcomes();
    assert!(ledger.check(&grown, &ids) >= 300);
}

#[test]
fn backups_succeed_beside_a_writer_that_laps_the_log() {
    let shape =
        ClusterOptions { nodes: 1, shards: 1, segment_mib: 8, capacity_mib: 32, tune: relax_timeouts, ..small() };
    let mut cluster = cluster("lapped-backup", &shape);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::with_lengths(&cluster, 0, |_| LONG);
    let mut releaser = Client::connect(cluster.client_options()).unwrap();
    let mut release = |ledger: &Ledger| {
        if let Some(through) = ledger.acknowledged.values().nth_back(16) {
            releaser.release(ShardId(0), *through, PATIENCE).unwrap();
        }
    };
    ledger.load(16, |ledger| {
        release(ledger);
        ledger.acknowledged.len() >= TWO_LAPS
    });
    for number in 0..4 {
        let directory = cluster.directory().join(format!("backup-{number}"));
        let (config, before) = (cluster.config_path(NodeId(1)), ledger.acknowledged.values().next_back().unwrap().0);
        std::thread::scope(|scope| {
            let backup = scope.spawn(|| plimsoll("backup", &directory, config));
            ledger.load(16, |ledger| {
                release(ledger);
                backup.is_finished()
            });
            assert_done(&backup.join().unwrap());
        });
        assert!(plimsoll::backup::verify(&directory).unwrap().backup.shard[0].last >= before);
    }
}
